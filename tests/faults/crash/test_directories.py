"""Operator accidents: interrupted commands, deleted directories and killed runs."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from jobrunner import Client
from jobrunner.cluster.directory import ClusterDir, add_worker, free_ports
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.system.portability.process_info import process_alive
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import make_text, read_counts
from tests.support.jobs.crash_jobs import slow_reduce, wordcount

SMALL = ("--masters", "1", "--workers", "1", "--slots", "1")

# The tests find processes by their command lines.
pytestmark = pytest.mark.fresh_interpreters


def jobrunner(*words: str | Path, status: int = 0, cwd: Path | None = None) -> str:
    """Run a command, check its exit status and return its stderr. A new cluster may take two minutes to start."""
    result = subprocess.run(
        [sys.executable, "-m", "jobrunner", *map(str, words)],
        capture_output=True, text=True, timeout=250, check=False, cwd=cwd,
        env={**os.environ, "JOBRUNNER_CLUSTER__START_TIMEOUT_MS": "120000"},
    )  # fmt: skip
    assert result.returncode == status, result
    return result.stderr


def processes_of(directory: Path) -> list[int]:
    """Return the pids of processes whose command line contains the directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                words = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if str(directory).encode() in words and process_alive(int(entry.name)):
                found.append(int(entry.name))
    return found


def wait_for_no_processes(directory: Path) -> None:
    """Wait for all processes to exit. A worker's children are killed on its exit and may outlive `cluster down`."""
    wait_until(lambda: not processes_of(directory), timeout_s=30, what="all processes to exit")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """Yield a cluster directory, and terminate any process that a failed test leaves running there."""
    yield tmp_path / "cluster"
    for pid in processes_of(tmp_path):
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize(("number", "daemons"), [(signal.SIGKILL, 1), (signal.SIGKILL, 2), (signal.SIGINT, 2)])
@pytest.mark.ci_cases("9-2")
def test_interrupted_start_leaves_no_orphaned_daemon(home: Path, number: signal.Signals, daemons: int) -> None:
    """Regression test: a daemon missing from cluster.json blocked `up` and was invisible to `down`."""
    words = [sys.executable, "-m", "jobrunner", "cluster", "up", "--dir", str(home), *SMALL]
    starting = subprocess.Popen(words, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    children = Path(f"/proc/{starting.pid}/task/{starting.pid}/children")
    wait_until(lambda: len(children.read_text().split()) >= daemons, what="the first daemon")
    starting.send_signal(number)
    starting.wait(60)
    assert "accepts jobs" in jobrunner("cluster", "up", "--dir", home, *SMALL)
    jobrunner("cluster", "down", "--dir", home)
    wait_for_no_processes(home)


def test_worker_starts_fresh_after_its_directory_is_deleted(home: Path) -> None:
    """Regression test: the worker stayed live and failed every attempt of every later job."""
    text = make_text(home.parent / "in", files=2, lines=10)
    jobrunner("cluster", "up", "--dir", home, *SMALL)
    shutil.rmtree(home / "worker-0")
    with Client.from_dir(home) as client:
        client.submit(wordcount, input=[text.directory], output=home.parent / "out").wait()
    assert read_counts(home.parent / "out") == text.counts
    assert "was deleted" in (home / "worker-0" / "worker.log").read_text()
    jobrunner("cluster", "down", "--dir", home)
    wait_for_no_processes(home)


@pytest.mark.extended
def test_master_exits_with_error_after_its_directory_is_deleted(home: Path) -> None:
    """Regression test: the master kept voting although its state was no longer durable."""
    jobrunner("cluster", "up", "--dir", home, "--masters", "3", "--workers", "0")
    cluster = ClusterDir.read(home)
    shutil.rmtree(home / "master-1")
    wait_until(lambda: not cluster.master(1).alive, timeout_s=20, what="master 1 to exit")
    assert "was deleted" in (home / "master-1" / "master.log").read_text()
    assert "masters add --replace 1" in jobrunner("cluster", "up", "--dir", home, status=5)
    jobrunner("masters", "add", "--replace", "1", "--dir", home)
    jobrunner("cluster", "down", "--dir", home)


@pytest.mark.extended
def test_all_daemons_exit_after_cluster_directory_is_deleted(home: Path) -> None:
    """Regression test: `rm -rf .jobrunner` left daemons that no command could find."""
    jobrunner("cluster", "up", "--dir", home, "--masters", "3", "--workers", "2", "--slots", "1")
    while home.exists():
        # Daemons are still writing there.
        shutil.rmtree(home, ignore_errors=True)
    wait_until(lambda: not processes_of(home), timeout_s=20, what="all daemons to exit")
    assert not home.exists()


@pytest.mark.parametrize("held", ["map", "reduce"])
@pytest.mark.extended
def test_error_names_deleted_staging_directory(home: Path, held: str) -> None:
    """Regression test: the error wrongly claimed that the job was over or invisible to the host."""
    text, gate = make_text(home.parent / "in", files=1, lines=10), home.parent / "gate"
    jobrunner("cluster", "up", "--dir", home, *SMALL)
    with Client.from_dir(home) as client:
        handle = client.submit(
            slow_reduce, input=[text.directory], output=home.parent / "new" / "out", params={f"{held}_gate": str(gate)}
        )
        wait_until(lambda: any(s.running for s in handle.status().stages if s.name == held), what=f"a {held}")
        [stage] = (home.parent / "new").glob(".out.jr-*")
        shutil.rmtree(stage)
        gate.touch()
        error = handle.ended(120).error
    assert error is not None and f"{stage} is gone" in error.message
    jobrunner("cluster", "down", "--dir", home)


def test_run_fails_promptly_after_its_directory_is_deleted(tmp_path: Path) -> None:
    """Regression test: the run waited a minute for masters that had already exited, and sometimes blamed a worker."""
    text, temporary = make_text(tmp_path / "in", files=1, lines=10), tmp_path / "tmp"
    temporary.mkdir()
    (tmp_path / "waits.py").write_text(
        "import time\nfrom jobrunner import Job\n\ndef forever(line):\n    print('in map', flush=True)\n"
        "    time.sleep(600)\n    yield line\n\njob = Job(map=forever)\n"
    )

    words = [sys.executable, "-m", "jobrunner", "run", "waits.py", text.directory, "--output", "out"]
    run = subprocess.Popen(
        words, cwd=tmp_path, env={**os.environ, "TMPDIR": str(temporary)}, stderr=subprocess.PIPE, text=True
    )
    try:
        wait_until(lambda: any(temporary.glob("*/jobs/*/logs/map/*/*/*")), timeout_s=60, what="the map task")
        [directory] = temporary.glob("jobrunner-*")
        # Its processes are still writing there.
        shutil.rmtree(directory, ignore_errors=True)
        _, told = run.communicate(timeout=30)  # Half the timeout for reaching the masters.
    finally:
        run.kill()

    assert run.returncode == 3
    assert f"\njobrunner: {directory} was deleted" in f"\n{told}"
    assert not directory.exists()


@pytest.mark.extended
def test_moved_cluster_starts_and_copy_is_rejected(home: Path) -> None:
    """Regression test: a moved cluster did not start, and a copy's daemons wrote to the original directory."""
    small = ("--masters", "1", "--workers", "0")
    jobrunner("cluster", "up", "--dir", home, *small)
    jobrunner("kv", "put", "k", "v", "--dir", home)
    copy, moved = home.with_name("copy"), home.with_name("moved")
    shutil.copytree(home, copy)
    for stopped in (False, True):
        for words in (("cluster", "up"), ("cluster", "down"), ("masters", "add"), ("masters", "remove", "0")):
            assert f"is a copy of the cluster directory {home}" in jobrunner(*words, "--dir", copy, status=2)
        if not stopped:
            jobrunner("cluster", "down", "--dir", home)
    home.rename(moved)
    jobrunner("cluster", "up", "--dir", moved, *small)
    jobrunner("kv", "get", "k", "--dir", moved)
    assert not home.exists()
    jobrunner("cluster", "down", "--dir", moved)


@pytest.mark.extended
def test_cluster_with_drained_worker_restarts(home: Path) -> None:
    """Regression test: `up` timed out waiting for the worker and stopped all masters, leaving the cluster unusable."""
    jobrunner("cluster", "up", "--dir", home, *SMALL)
    jobrunner("workers", "drain", "0", "--wait", "60", "--dir", home)
    jobrunner("cluster", "down", "--dir", home)
    jobrunner("cluster", "up", "--dir", home, *SMALL)
    jobrunner("workers", "resume", "0", "--dir", home)
    assert "worker 0" in jobrunner("cluster", "down", "--dir", home)


@pytest.mark.extended
def test_worker_start_failure_is_reported_and_others_keep_running(home: Path) -> None:
    """Regression test: `up` stopped everything it had started and did not point to the relevant log."""
    jobrunner("cluster", "up", "--dir", home, "--masters", "1", "--workers", "0", "--slots", "1")
    cluster = ClusterDir.read(home)
    for port in free_ports("127.0.0.1", 3):
        add_worker(cluster, port=port)
    _, hanging, ending = cluster.file.workers
    arguments, hanging.argv[2:4] = hanging.argv[2:4], ["-c", "import time; time.sleep(600)"]
    ending.argv[2:4] = ["-c", "exit('no such library')"]
    cluster.write()
    settings = cluster.settings()
    soon = replace(settings, cluster=replace(settings.cluster, start_timeout_ms=5_000))
    (home / "cluster.toml").write_text(dump_toml(soon))
    told = jobrunner("cluster", "up", "--dir", home, status=3)
    before = ClusterDir.read(home).file.workers
    assert f"worker 1 (pid {before[1].pid})" in told and f"{home}/worker-1/worker.log" in told
    assert "(status 1): no such library" in told
    assert f"jobrunner cluster up --dir {home}" in told
    assert before[0].alive

    os.kill(before[1].pid, signal.SIGKILL)
    cluster = ClusterDir.read(home)
    for daemon in cluster.file.workers[1:]:
        daemon.argv[2:4] = arguments
    cluster.write()
    (home / "cluster.toml").write_text(dump_toml(settings))
    jobrunner("cluster", "up", "--dir", home)
    after = ClusterDir.read(home)
    assert after.file.masters[0].pid == cluster.file.masters[0].pid
    assert [old.pid == new.pid for old, new in zip(before, after.file.workers, strict=True)] == [True, False, False]
    jobrunner("cluster", "down", "--dir", home)
    wait_for_no_processes(home)
