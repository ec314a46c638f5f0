"""Tests for jobs on a real cluster that compete with other tools for external locks."""

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import Client, Job, JobHandle, Sum
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.integration.external_locks.servers import KINDS, Etcd, LockServer, missing


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=3, workers=1) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=KINDS)
def lock_service(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LockServer]:
    lock_service = request.param(tmp_path_factory.mktemp("guard"))
    yield lock_service
    lock_service.kill()


def count(line: str) -> Iterator[tuple[str, int]]:
    """Block until the file named by `line` exists."""
    while not Path(line).exists():
        time.sleep(0.02)
    yield "lines", 1


class Scenario:
    """A job whose map task finishes when `go` is called. `lock` is its lock name as other tools spell it."""

    def __init__(self, cluster: LocalCluster, lock_service: LockServer, tmp_path: Path) -> None:
        self._gate = tmp_path / "gate"
        (tmp_path / "input").write_text(f"{self._gate}\n")
        self.output = tmp_path / "out"
        self.lock = f"{'' if lock_service.kind == 'consul' else '/'}jobs/{str(self.output).replace('/', ':')}"
        self._cluster, self._guard = cluster, lock_service

    def submit(self) -> JobHandle:
        with Client.from_dir(self._cluster.directory, settings={"output.external_lock": self._guard.url}) as client:
            id = client.submit(Job(map=count, reduce=Sum()), input=self.output.parent / "input", output=self.output).id
        return self._cluster.client.job(id)

    def go(self) -> None:
        self._gate.touch()


def runs(handle: JobHandle) -> bool:
    stage = handle.status().stages[0]
    return stage.running == 1


def waits(handle: JobHandle) -> str:
    """Return the job's wait reason if it is waiting for its lock."""
    waiting = handle.status().waiting_for or ""
    return waiting.partition(", ")[2] if waiting.startswith("the lock") else ""


def test_job_and_external_tool_are_mutually_exclusive(
    cluster: LocalCluster, lock_service: LockServer, tmp_path: Path
) -> None:
    life = Scenario(cluster, lock_service, tmp_path)
    first = lock_service.want(life.lock)
    wait_until(lambda: first.is_held, what="the other tool's lock")
    handle = life.submit()
    wait_until(lambda: waits(handle).startswith(f"held by {lock_service.holder}"), what="the reason")
    assert handle.status().state == "queued" and [path.name for path in tmp_path.glob("*out*")] == [
        f".out.jr-{handle.id}-check"
    ]
    first.release()
    wait_until(lambda: runs(handle), what="the map")
    second = lock_service.want(life.lock)
    wait_until(lambda: second.has_requested, what="the other tool")
    assert not second.is_held
    life.go()
    wait_until(lambda: second.is_held, what="the other tool to acquire the lock")
    assert handle.status().state == "committed"
    second.release()
    assert not lock_service.names(life.lock)


def test_job_keeps_lock_across_leader_and_lock_service_crashes(
    cluster: LocalCluster, lock_service: LockServer, tmp_path: Path
) -> None:
    """The new leader must resume the old leader's session instead of waiting for it to expire."""
    life = Scenario(cluster, lock_service, tmp_path)
    handle = life.submit()
    wait_until(lambda: runs(handle), what="the map")
    names = lock_service.names(life.lock)
    cluster.kill_leader()
    wait_until(lambda: (lock := handle.status().lock) and lock.state == "held", what="the new leader's lock")
    assert lock_service.names(life.lock) == names
    cluster.start_missing()
    lock_service.kill()
    wait_until(lambda: (lock := handle.status().lock) and lock.state == "in doubt", what="the lock to be in doubt")
    life.go()
    wait_until(lambda: waits(handle) == "which cannot be reached: Connection refused", what="the reason")
    assert [stage.done for stage in handle.status().stages] == [1, handle.status().stages[1].tasks]
    assert not life.output.exists()
    lock_service.start()
    handle.wait()
    wait_until(lambda: handle.status().lock is None, what="the release")
    assert not lock_service.names(life.lock)


@pytest.mark.ci_cases("etcd")
def test_output_written_by_interim_lock_holder_is_not_overwritten(
    cluster: LocalCluster, lock_service: LockServer, tmp_path: Path
) -> None:
    life = Scenario(cluster, lock_service, tmp_path)
    handle = life.submit()
    wait_until(lambda: runs(handle), what="the map")
    other = lock_service.want(life.lock)
    wait_until(lambda: other.has_requested, what="the other tool")
    lock_service.revoke(life.lock)
    wait_until(lambda: other.is_held, what="the other tool's lock")
    wait_until(lambda: (lock := handle.status().lock) and lock.state == "waiting", what="the loss")
    life.go()
    wait_until(lambda: waits(handle).startswith(f"held by {lock_service.holder}"), what="the reason")
    life.output.mkdir()
    (life.output / "theirs").write_text("precious")
    other.release()
    status = handle.ended(60)
    assert status.error is not None and "is not a jobrunner output" in status.error.message
    assert (life.output / "theirs").read_text() == "precious"


@pytest.mark.skipif(bool(missing(Etcd)), reason=missing(Etcd))
def test_local_run_releases_lock_and_reports_lock_service_errors(tmp_path: Path) -> None:
    """Without the release, the next cron job would wait for 30 seconds."""
    etcd = Etcd(tmp_path)
    (tmp_path / "job.py").write_text("from jobrunner import Job\njob = Job(map=lambda line: [(line, 1)])\n")

    def run(url: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "jobrunner", "run", "job.py", "job.py", "--output", "out", "--mode",
                   "overwrite", "--set", f"output.external_lock={url}"]  # fmt: skip
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    try:
        etcd.ask("user", "add", "root:pin1234")
        etcd.ask("auth", "enable")
        secret = tmp_path / "secret"
        secret.write_text("root:wrong")
        refused = run(f"{etcd.url}?auth={secret}")
        assert refused.returncode == 1 and "authentication failed" in refused.stderr and "wrong" not in refused.stderr
        secret.write_text("root:pin1234\n")
        assert run(f"{etcd.url}?auth={secret}").returncode == 0
        assert etcd.ask("--user", "root:pin1234", "get", "/jobs/", "--prefix", "--keys-only") == []
    finally:
        etcd.kill()
