"""Named locks with real processes: holders, leaders and whole groups are killed or paused while a lock is held."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.client.remote.client import Client
from jobrunner.client.remote.lease import LeaseState
from jobrunner.support.errors import LockBusy, LockInDoubt, LockLost, OutputBusy
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import check_no_temporary_files, cluster_for, make_text
from tests.support.jobs.crash_jobs import wordcount
from tests.support.preloading.forked_python import FORKED_PYTHON

HOLDER = """
import sys, time
from jobrunner import Client
with Client.from_dir(sys.argv[1]) as client:
    with client.lock("x", ttl=float(sys.argv[2]), delay=float(sys.argv[3])) as lock:
        print(lock.token, flush=True)
        time.sleep(600)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("locks"), workers=1) as running:
        yield running


@pytest.fixture(autouse=True)
def _whole(cluster: LocalCluster) -> None:
    """Restore all three masters, regardless of what the previous test killed."""
    cluster.start_missing()


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client.from_dir(cluster.directory) as made:
        yield made


def lock_command(cluster: LocalCluster, *words: str) -> list[str]:
    return [sys.executable, "-m", "jobrunner", "lock", *words[:-1], "--dir", str(cluster.directory), "--",
            "sh", "-c", words[-1]]  # fmt: skip


def alive(pid: int) -> bool:
    """Return whether the process is running. An orphaned zombie that awaits reaping does not count."""
    try:
        return (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]) != "Z"
    except OSError:
        return False


def test_lock_of_killed_holder_is_regranted_after_ttl_and_delay(cluster: LocalCluster, client: Client) -> None:
    """An early handover could race with the holder's last writes, but kill -9 must not block the lock forever."""
    holder = subprocess.Popen(
        [*FORKED_PYTHON, HOLDER, str(cluster.directory), "6", "1"], stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None
        token = int(holder.stdout.readline())
        time.sleep(0.5)
        killed_at = time.monotonic()
        holder.kill()
        with client.lock("x", timeout=60) as lock:
            waited_s = time.monotonic() - killed_at
            assert lock.token > token
        # Keepalives are sent every quarter TTL, later on a busy machine.
        assert waited_s >= 6 * 0.4 + 1
    finally:
        holder.kill()
        holder.wait()
        assert holder.stdout is not None
        holder.stdout.close()


def test_lock_stays_held_across_leader_failure(cluster: LocalCluster, client: Client) -> None:
    """An election must not invalidate locks."""
    with Client.from_dir(cluster.directory) as other, client.lock("leader", ttl=8) as lock:
        cluster.kill_leader()
        assert other.locks("leader").locks
        with pytest.raises(LockBusy):
            other.lock("leader", timeout=0).acquire()
        end = time.monotonic() + 9  # Longer than the TTL.
        while time.monotonic() < end:
            lock.check()
            time.sleep(0.1)
    assert lock.state is LeaseState.LOST  # Released.


def test_mutual_exclusion_holds_while_leaders_are_killed(cluster: LocalCluster) -> None:
    """Holders never overlap, and fencing tokens increase in grant order."""
    inside: list[str] = []
    grants: list[int] = []
    problems: list[str] = []
    stop = threading.Event()

    def contend(name: str) -> None:
        with Client.from_dir(cluster.directory) as own:
            while not stop.is_set():
                try:
                    with own.lock("contended", ttl=8, timeout=30) as lock:
                        inside.append(name)
                        grants.append(lock.token)
                        if len(inside) != 1:
                            problems.append(f"{inside} are inside")
                        time.sleep(0.01)
                        lock.check()
                        inside.remove(name)
                except LockLost as error:  # Possible on a very slow machine.
                    problems.append(f"{name}: {error}")
                    return

    threads = [threading.Thread(target=contend, args=(name,)) for name in "ab"]
    for thread in threads:
        thread.start()
    try:
        for _ in range(2):
            count = len(grants)
            wait_until(lambda count=count: len(grants) > count + 5, what="five grants")  # type: ignore[misc]
            cluster.kill_leader()
            wait_until(lambda count=len(grants): len(grants) > count + 5, what="grants of a new leader")  # type: ignore[misc]
            cluster.start_missing()
    finally:
        stop.set()
        for thread in threads:
            thread.join(120)
    assert not problems
    assert grants == sorted(set(grants))


def test_command_under_lock_is_killed_when_masters_are_unresponsive(cluster: LocalCluster, tmp_path: Path) -> None:
    """Once the masters resume they may grant the lock to another client, so the command must have stopped writing."""
    pids = tmp_path / "pids"
    script = f"(echo $$; sleep 600 & echo $!) > {pids}.new; mv {pids}.new {pids}; echo $JOBRUNNER_LOCK_TOKEN; sleep 600"
    command = lock_command(cluster, "silent", "--ttl", "2", "--connect-timeout", "20", script)
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stopped: list[int] = []

    try:
        wait_until(pids.exists, what="the command")
        members = [int(line) for line in pids.read_text().split()]
        assert all(alive(pid) for pid in members)

        for master in cluster.masters:
            stopped += cluster.pause(master)
        stopped_at = time.monotonic()
        wait_until(lambda: not any(alive(pid) for pid in members), what="the command to exit")
        assert time.monotonic() - stopped_at < 15  # Well before the timeout for reaching the masters.

        out, error = process.communicate(timeout=90)
        assert process.returncode == 3
        assert int(out) > 0
        assert "lock silent was lost" in error
    finally:
        cluster.resume(stopped)
        process.kill()
        process.communicate()


def test_lock_is_in_doubt_during_master_pause_and_recovers(cluster: LocalCluster, client: Client) -> None:
    """The holder must not act while in doubt, but keeps the lock because the pause expires no session."""
    turns: list[LeaseState] = []
    lock = client.lock("pause", ttl=2, on_in_doubt=lambda lock: turns.append(lock.state))
    lock.acquire()
    stopped = [pid for master in cluster.masters for pid in cluster.pause(master)]
    try:
        wait_until(lambda: lock.state is LeaseState.IN_DOUBT, what="the lock to be in doubt")
        wait_until(lambda: LeaseState.IN_DOUBT in turns, what="the callback")
        with pytest.raises(LockInDoubt):
            lock.check()
    finally:
        cluster.resume(stopped)
    wait_until(lambda: lock.state is not LeaseState.IN_DOUBT, what="the doubt to clear")
    lock.release()


@pytest.mark.parametrize(("script", "status"), [("exit 0", 0), ("exit 7", 7), ("kill -TERM $$", 128 + signal.SIGTERM)])
def test_command_exit_status_is_propagated(cluster: LocalCluster, script: str, status: int) -> None:
    result = subprocess.run(lock_command(cluster, "status", script), capture_output=True, text=True, check=False)
    assert result.returncode == status, result.stderr


def test_cli_lists_and_force_releases_locks(cluster: LocalCluster, client: Client) -> None:
    """This is the operator's remedy when a client hangs while holding a lock."""

    def locks(*words: str, status: int = 0) -> str:
        where = ["--dir", str(cluster.directory)]
        command = [sys.executable, "-m", "jobrunner", "locks", *words, *where]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == status, result.stderr
        return result.stdout

    lock = client.lock("shown/here", ttl=4, delay=0)
    lock.acquire()
    shown = locks()
    assert "shown/here" in shown and f":{os.getpid()}" in shown
    assert f'"token": {lock.token}' in locks("--json")
    locks("release", "shown/here", "--reason", "it hangs")
    wait_until(lambda: lock.state is LeaseState.LOST, what="the holder to detect the loss")
    with pytest.raises(LockLost):
        lock.check()
    assert "it hangs" in locks()
    locks("release", "shown/here", "--reason", "again", status=2)


def test_output_lock_excludes_both_jobs_and_clients(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    """Jobs take the lock named `output:` plus the directory's canonical URL."""
    text = make_text(tmp_path / "in", files=2, slow=0)
    output = tmp_path / "out"
    with client.lock(f"output:{output}"), pytest.raises(OutputBusy):
        client.submit(wordcount, input=[text.directory], output=output)
    handle = client.submit(wordcount, input=[text.directory], output=output)
    assert handle.ended(120, cleanup=True).output == str(output)
    check_no_temporary_files(output)
    with client.lock(f"output:{output}", timeout=0):
        pass


def test_keys_survive_leader_failure_and_ephemeral_keys_expire_with_client(
    cluster: LocalCluster, client: Client
) -> None:
    """Stored keys must not depend on one master, and a dead client must be detectable."""
    kv = client.kv
    with Client.from_dir(cluster.directory) as other:
        first = kv.put("config/a", "1")
        assert first is not None
        other.kv.put("alive/other", b"", ephemeral=True)
        watch = kv.watch("", revision=first.modified)
        cluster.kill_leader()
        assert kv.put("config/a", "2", if_modified=0) is None
        assert kv.put("config/a", "2", if_modified=first.modified)
        assert [item.key for item in kv.list("alive/")] == ["alive/other"]
    seen = [next(watch) for _ in range(4)]
    assert [(change.key, change.value) for change in seen] == [
        ("config/a", b"1"), ("alive/other", b""), ("config/a", b"2"), ("alive/other", None),
    ]  # fmt: skip
    assert kv.get("alive/other") is None
