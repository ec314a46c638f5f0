"""Operator procedures on real masters while jobs run: replace, remove, back up, restore and recover."""

import http.client
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from jobrunner.cluster.directory import create_cluster_dir
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.client import JobState
from jobrunner.protocol.cluster import AddMaster, MasterList
from jobrunner.protocol.status import MasterInfo
from jobrunner.support.errors import MemberRefused
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import (
    SETTINGS,
    Text,
    check_no_temporary_files,
    entries,
    make_text,
    read_counts,
)
from tests.support.clusters.operator_commands import cluster_of, jobrunner
from tests.support.clusters.protocols import FLEXIBLE, RAFT
from tests.support.clusters.testbed import Testbed
from tests.support.jobs.crash_jobs import slow_reduce

COPIES = "master-?/blobs/*/" + "?" * 64


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, protocol: dict[str, object]) -> Iterator[Testbed]:
    with Testbed.running(tmp_path_factory.mktemp("members"), SETTINGS | protocol, files=6, lines=40) as testbed:
        yield testbed


@pytest.fixture
def testbed(shared: Testbed) -> Testbed:
    shared.ready()
    assert len(shared.cluster.masters) == 3
    return shared


def a_follower(cluster: LocalCluster) -> MasterInfo:
    return next(master for master in cluster.status().masters if master.role == "follower")


def roles(cluster: LocalCluster) -> list[str]:
    return sorted(master.role for master in cluster.status().masters)


def test_lost_leader_is_replaced_while_job_runs(testbed: Testbed) -> None:
    """Its disk is lost too. The replacement is a full voter, so the group survives losing another original master."""
    cluster = testbed.cluster
    handle = testbed.submit_until("reduce")
    lost = cluster.kill_leader()
    shutil.rmtree(cluster.directory / f"master-{lost}")
    text = jobrunner(cluster.directory, "cluster", "up", status=5)
    assert f"masters add --replace {lost}" in text
    assert "is removed" in jobrunner(cluster.directory, "masters", "add", "--replace", str(lost))
    assert roles(testbed.cluster) == ["follower", "follower", "leader"]
    other = next(master.id for master in cluster.status().masters if master.id != lost)
    cluster.kill_master(other)
    testbed.check(handle)
    assert "nothing to replace" in jobrunner(cluster.directory, "masters", "add", "--replace", str(lost))


def test_corrupt_log_is_rejected_and_master_is_replaced(testbed: Testbed) -> None:
    """The master exits with 5, reporting file and offset. The others continue, and the suggested remedy works."""
    cluster, master_id = testbed.cluster, a_follower(testbed.cluster).id
    handle = testbed.submit_until("reduce")
    cluster.kill_master(master_id)
    segment = cluster.directory / f"master-{master_id}" / "00000001.log"
    data = bytearray(segment.read_bytes())
    # The middle of the records; the rest is preallocated.
    data[len(data.rstrip(b"\0")) // 2] ^= 0xFF
    segment.write_bytes(data)
    text = jobrunner(cluster.directory, "cluster", "up", status=5)
    assert "00000001.log: " in text and "at offset" in text and f"masters add --replace {master_id}" in text
    assert roles(testbed.cluster) == ["down", "follower", "leader"]
    jobrunner(cluster.directory, "masters", "add", "--replace", str(master_id))
    testbed.check(handle)
    assert roles(testbed.cluster) == ["follower", "follower", "leader"]


def test_resumed_removed_master_does_not_disrupt_group(testbed: Testbed) -> None:
    """It was paused during its removal and still considers itself one of three."""
    cluster, info = testbed.cluster, a_follower(testbed.cluster)
    daemon = cluster._cluster.master(info.id)
    pids = cluster.pause(daemon)
    cluster.client.remove_master(info.member)
    cluster.client.remove_master(info.member)  # A retry, as after a lost response.
    handle = testbed.submit_until("reduce")
    epoch = cluster.status().epoch
    cluster.resume(pids)
    wait_until(lambda: not daemon.alive, what="the removed master to exit")
    testbed.check(handle)
    assert cluster.status().epoch == epoch
    log = (cluster.directory / f"master-{info.id}" / "master.log").read_text()
    assert "was removed from the group" in log
    jobrunner(cluster.directory, "masters", "remove", str(info.id))  # Deletes its entry and directory.
    assert not (cluster.directory / f"master-{info.id}").exists()
    jobrunner(cluster.directory, "masters", "add", "--id", str(info.id))
    assert roles(testbed.cluster) == ["follower", "follower", "leader"]


def test_leader_can_be_removed_and_new_master_added(testbed: Testbed) -> None:
    """Leadership moves before the response. Clients and workers discover an address they were not configured with."""
    cluster = testbed.cluster
    handle = testbed.submit_until("reduce")
    lost = cluster.leader()
    jobrunner(cluster.directory, "masters", "remove", str(lost.id))
    assert lost.member not in {master.member for master in cluster.status().masters}
    jobrunner(cluster.directory, "masters", "add")
    # Repeating it is a no-op.
    jobrunner(cluster.directory, "masters", "add", "--id", str(cluster.masters[-1].id))
    assert roles(testbed.cluster) == ["follower", "follower", "leader"]
    testbed.check(handle)
    assert "'77'" in jobrunner(cluster.directory, "masters", "remove", "77", status=2)


def test_removal_that_would_break_quorum_is_rejected(testbed: Testbed) -> None:
    """A change that cannot be committed would leave the group permanently unavailable."""
    cluster, info = testbed.cluster, a_follower(testbed.cluster)
    dead = next(m for m in cluster.status().masters if m.role == "follower" and m.id != info.id)
    cluster.kill_master(dead.id)
    with pytest.raises(MemberRefused):
        cluster.client.remove_master(info.member)
    assert cluster.client.jobs() is not None


def test_learner_that_is_down_does_not_break_status(testbed: Testbed) -> None:
    """It is not a voter."""
    cluster, learner = testbed.cluster, "f" * 32
    cluster.client._connection.call(AddMaster(7, learner, "127.0.0.1:1"), MasterList)
    try:
        info = cluster.status()
        assert (info.masters[-1].role, info.consensus.voters) == ("down", 3)
    finally:
        cluster.client.remove_master(learner)


def failed_checks(address: str) -> list[str]:
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", "/readyz?verbose")
        return re.findall("(.*): failed", connection.getresponse().read().decode())


def test_supervised_master_replaces_lost_one_automatically(tmp_path: Path, protocol: dict[str, object]) -> None:
    """No operator is involved: the supervisor only restarts `master --join` with an empty disk.

    The new master is neither ready nor a voter while it lacks the shipped data of a waiting job.
    """
    settings = {**SETTINGS, **protocol, "raft.replace_after_ms": 1000}
    with cluster_of(tmp_path, settings, workers=0) as cluster:
        lost = next(m for m in cluster.status().masters if m.role == "follower")
        cluster.client.submit(slow_reduce, items=[os.urandom(1 << 20).hex()], output=tmp_path / "out")
        wait_until(lambda: len(entries(cluster.directory, COPIES)) == 3, what="three copies")
        cluster.kill_master(lost.id)
        shutil.rmtree(cluster.directory / f"master-{lost.id}")
        # A file in place of the directory delays the copy.
        obstacle = cluster.directory / f"master-{lost.id}/blobs"
        words = ["master", "--config", str(cluster.directory / "cluster.toml"), "--id", str(lost.id), "--join"]
        others = [daemon.pid for daemon in cluster.masters if daemon.id != lost.id]
        for pid in others:
            os.kill(pid, signal.SIGSTOP)
        with open(cluster.directory / "joined.log", "wb") as log:
            process = subprocess.Popen([sys.executable, "-m", "jobrunner", *words], stdout=log, stderr=log)
        try:
            try:
                wait_until((obstacle.parent / "member.json").exists, what="the new directory")
                obstacle.touch()
            finally:
                for pid in others:
                    os.kill(pid, signal.SIGCONT)
            wait_until(lambda: "still copying the data" in cluster.logs(), what="a postponed promotion")
            assert f"master {lost.id} has yet to copy 1 file" in jobrunner(cluster.directory, "masters", "list")
            assert "learner" in [m.role for m in cluster.status().masters]
            assert failed_checks(lost.address) == ["shipped data", "voter"]
            obstacle.unlink()

            def replaced() -> bool:
                masters = cluster.status().masters
                return sorted(m.role for m in masters) == ["follower", "follower", "leader"]

            wait_until(replaced, what="the replacement")
            assert len(entries(cluster.directory, COPIES)) == 3
            assert failed_checks(lost.address) == []
            assert lost.member not in {m.member for m in cluster.status().masters}
            assert process.pid in {m.pid for m in cluster.status().masters}
        finally:
            process.terminate()
            process.wait(60)


def test_restored_backup_keeps_jobs_locks_and_keys_with_higher_tokens(
    tmp_path: Path, protocol: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The running job continues without its program's arguments, and previous lock holders are fenced off."""
    monkeypatch.setattr(sys, "argv", ["program.py", "--argument"])
    text = make_text(tmp_path / "in", files=4, lines=40)
    gate, file = tmp_path / "gate", tmp_path / "state.backup"
    with cluster_of(tmp_path, SETTINGS | protocol) as cluster:
        held = cluster.client.lock("orders", ttl=60)
        held.acquire()
        token = held.token
        cluster.client.kv.put("rate", b"7")
        handle = cluster.client.submit(
            slow_reduce, input=[text.directory], output=tmp_path / "o" / "out", reducers=2,
            params={"reduce_gate": str(gate)},
        )  # fmt: skip
        wait_until(lambda: any(s.done for s in handle.status().stages), what="a map")

        jobrunner(cluster.directory, "masters", "backup", str(file))
        assert (file.stat().st_mode & 0o777) == 0o600
        kill_all(cluster)

    new = tmp_path / "new"
    jobrunner(new, "masters", "restore", str(file))
    jobrunner(new, "masters", "restore", str(file), status=2)

    with cluster_of(tmp_path, SETTINGS | protocol, directory=new) as restored:
        found = restored.client.kv.get("rate")
        assert found is not None and found.value == b"7"
        with restored.client.lock("orders", timeout=30) as lock:
            assert lock.token > token + (1 << 40)

        gate.touch()
        status = restored.client.job(handle.id).ended(120, cleanup=True)
        check_counts(status.state, Path(status.output), text)


def test_group_recovers_from_one_of_three_masters(tmp_path: Path, protocol: dict[str, object]) -> None:
    """The survivor's state is kept, possible data loss is reported, and the two lost masters cannot rejoin."""
    text = make_text(tmp_path / "in", files=4, lines=40)
    gate = tmp_path / "gate"
    with cluster_of(tmp_path, SETTINGS | protocol) as cluster:
        handle = cluster.client.submit(
            slow_reduce, input=[text.directory], output=tmp_path / "o" / "out", reducers=2,
            params={"reduce_gate": str(gate)},
        )  # fmt: skip
        wait_until(lambda: any(s.running for s in handle.status().stages if s.name == "reduce"), what="a reduce")
        with cluster.client.lock("orders") as lock:
            token = lock.token

        jobrunner(cluster.directory, "masters", "recover", "--yes", status=2)
        kill_all(cluster)
        last = cluster.masters[2]
        for master_id in (0, 1):
            shutil.rmtree(cluster.directory / f"master-{master_id}")

        said = jobrunner(cluster.directory, "masters", "recover", status=2)
        assert "1 of 3 masters" in said and "lost" in said and "nothing was changed" in said
        assert cluster.masters[2] == last

        jobrunner(cluster.directory, "masters", "recover", "--yes")
        cluster.reopen()
        assert sorted(master.role for master in cluster.status().masters) == ["follower", "follower", "leader"]
        with cluster.client.lock("orders", timeout=30) as lock:
            assert lock.token > token + (1 << 40)

        gate.touch()
        status = cluster.client.job(handle.id).ended(120, cleanup=True)
        check_counts(status.state, Path(status.output), text)
        maps = next(stage for stage in status.stages if stage.name == "map")
        assert maps.attempts["started"] == maps.tasks, "existing map output was not reused"


@pytest.mark.parametrize(
    ("settings", "masters", "lost"),
    [(RAFT, 2, 1), *(pytest.param(*case, marks=pytest.mark.extended) for case in [(RAFT, 3, 2), (FLEXIBLE, 5, 2)])],
)
def test_cluster_up_suggests_recovery_without_an_election_quorum(
    tmp_path: Path, settings: dict[str, object], masters: int, lost: int
) -> None:
    """Replacing a master needs a leader."""
    cluster = create_cluster_dir(
        tmp_path, checked_settings({**settings, "cluster.masters": masters}), workers=0, slots=1
    )
    for master_id in range(masters):
        cluster.init_master(master_id)
    cluster.write()
    for master_id in range(lost):
        shutil.rmtree(tmp_path / f"master-{master_id}")
    assert "jobrunner masters recover" in jobrunner(tmp_path, "cluster", "up", "--workers", "0", status=5)
    jobrunner(tmp_path, "masters", "recover", "--yes")


def kill_all(cluster: LocalCluster) -> None:
    """Kill every process, as in a power loss."""
    for daemon in [*cluster.masters, *cluster.workers]:
        os.kill(daemon.pid, signal.SIGKILL)
    wait_until(lambda: not any(daemon.alive for daemon in [*cluster.masters, *cluster.workers]), what="them to exit")


def check_counts(state: JobState, output: Path, text: Text) -> None:
    assert state == JobState.COMMITTED
    assert read_counts(output) == text.counts
    report = verify_output(str(output))
    assert report.ok, report.problems
    check_no_temporary_files(output)
