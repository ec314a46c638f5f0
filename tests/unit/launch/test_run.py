"""Lifecycle of the embedded cluster and its directory for each job outcome."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Client, Job, Sum
from jobrunner.errors import JobKilled, SpecError, TaskError, Unavailable
from jobrunner.launch import run as module
from jobrunner.planner.build import BuiltJob
from jobrunner.protocol.client import JobState, JobStatus, KillJob
from jobrunner.spec.settings import Settings
from jobrunner.submission.prepare import make_request, prepare
from tests.support.cli_fakes import FakeMasters


def words(line: str) -> Iterator[tuple[str, int]]:
    yield line, 1


JOB = Job(map=words, reduce=Sum())


@dataclass
class FakeCluster:
    directory: Path
    addresses: list[str] = field(default_factory=lambda: ["a:1"])
    cluster_id: str = "c"
    token: str = "t"
    kept: bool = False
    stopped: int = 0
    is_deleted: bool = False
    keeps_finished_work: bool = True

    @property
    def settings(self) -> Settings:
        return Settings()

    def on_crash_loop(self, callback: Callable[[str], None]) -> None:
        pass

    def begin_job(self, job: str, output: str, *, is_unique: bool) -> None:
        pass

    def wait_for_masters(self) -> None:
        pass

    def job_committed(self, lineage: str) -> None:
        pass

    def keep(self) -> None:
        self.kept = True

    def __enter__(self) -> "FakeCluster":
        return self

    def __exit__(self, *exc: object) -> None:
        self.stopped += 1


@dataclass
class FakePreforked:
    cluster: FakeCluster
    started: dict[str, Any] | None = None
    discarded: bool = False

    def start(self, settings: Settings, *, masters: int, workers: int, slots: int) -> FakeCluster:
        self.started = {"masters": masters, "workers": workers, "slots": slots}
        return self.cluster

    def discard(self) -> None:
        self.discarded = True


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch) -> FakeMasters:
    fake = FakeMasters()
    monkeypatch.setattr(module, "Client", lambda *_, **__: Client.over(fake))
    return fake


@pytest.fixture
def preforked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakePreforked:
    fake = FakePreforked(FakeCluster(tmp_path / "temporary"))
    embedded = type(sys)("jobrunner.cluster.embedded")
    embedded.prefork_embedded = lambda **_: fake  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "jobrunner.cluster.embedded", embedded)
    return fake


@pytest.fixture
def built(tmp_path: Path) -> BuiltJob:
    (tmp_path / "in.txt").write_text("a\n")
    request = make_request(JOB, input=tmp_path / "in.txt", output=tmp_path / "out")
    return prepare(JOB, request, Settings(), slots=lambda: 2)


def run(preforked: FakePreforked, built: BuiltJob, **more: Any) -> module.EmbeddedEnd:
    with preforked.start(Settings(), masters=3, workers=1, slots=2) as cluster:
        return module.run_embedded(cluster, built, **more)


def test_committed_job_leaves_nothing_behind(masters: FakeMasters, preforked: FakePreforked, built: BuiltJob) -> None:
    """Leaking a temporary directory per run would eventually fill the disk."""
    seen: list[JobState] = []
    end = run(preforked, built, on_status=lambda status: seen.append(status.state))
    assert (end.status.state, end.kept, preforked.cluster.kept) == (JobState.COMMITTED, None, False)
    assert preforked.cluster.stopped == 1 and seen[-1] is JobState.COMMITTED
    assert preforked.started == {"masters": 3, "workers": 1, "slots": 2}


def test_failed_job_keeps_and_reports_cluster_directory(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob
) -> None:
    """The directory contains the logs."""
    masters.states = [JobState.FAILED]
    end = run(preforked, built)
    assert end.kept == preforked.cluster.directory and preforked.cluster.kept and preforked.cluster.stopped == 1


def test_cluster_error_keeps_and_reports_cluster_directory(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob
) -> None:
    """The masters' logs are needed for diagnosis."""
    masters.fail_submit = Unavailable("no leader")
    with pytest.raises(Unavailable) as caught:
        run(preforked, built)
    assert str(preforked.cluster.directory) in caught.value.__notes__[0]
    assert preforked.cluster.kept and preforked.cluster.stopped == 1


def test_deleted_cluster_directory_is_reported(masters: FakeMasters, preforked: FakePreforked, built: BuiltJob) -> None:
    """If /tmp is emptied mid-run, the error must not blame the masters or point to deleted logs."""
    preforked.cluster.is_deleted = True
    masters.fail_submit = Unavailable("no leader")
    with pytest.raises(Unavailable, match=f"{preforked.cluster.directory} was deleted"):
        run(preforked, built)
    assert not preforked.cluster.kept


def test_interrupt_kills_job_before_stopping_cluster(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob
) -> None:
    """Ctrl-C must leave neither a partial output nor a staging directory."""

    def interrupt(status: JobStatus) -> None:
        assert preforked.cluster.stopped == 0
        raise KeyboardInterrupt

    masters.states = [JobState.RUNNING]
    with pytest.raises(KeyboardInterrupt):
        run(preforked, built, on_status=interrupt)
    assert any(isinstance(message, KillJob) for message in masters.received)
    assert [status.state for status in masters.jobs.values()] == [JobState.KILLED]
    assert preforked.cluster.stopped == 1 and not preforked.cluster.kept


def test_interrupt_after_commit_waits_for_cleanup_and_reports_commit(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the staging files would be leaked, and the user would not know that the output exists."""
    from jobrunner.client.handle import JobHandle

    ended, asked = JobHandle.ended, []

    def interrupted_once(self: JobHandle, timeout: float | None = None, *, cleanup: bool = False) -> JobStatus:
        asked.append(preforked.cluster.stopped)
        if len(asked) == 1:
            raise KeyboardInterrupt
        return ended(self, timeout, cleanup=cleanup)

    monkeypatch.setattr(JobHandle, "ended", interrupted_once)
    with pytest.raises(KeyboardInterrupt, match=r"too late: job j-.* is committed, its output is .*/out"):
        run(preforked, built, on_status=lambda _: None)
    assert asked == [0, 0] and preforked.cluster.stopped == 1


def test_job_run_returns_result_or_raises(masters: FakeMasters, preforked: FakePreforked, tmp_path: Path) -> None:
    """Covers the README one-liner."""
    (tmp_path / "in.txt").write_text("a\n")
    asked = {"input": [tmp_path / "in.txt"], "output": tmp_path / "out"}
    assert JOB.run(**asked, slots=4, workers=2).output == str(tmp_path / "out")
    assert preforked.started == {"masters": None, "workers": 2, "slots": 4}
    for state, error in ((JobState.FAILED, TaskError), (JobState.KILLED, JobKilled)):
        masters.states = [state]
        masters.jobs.clear()
        with pytest.raises(error):
            JOB.run(**asked)


def test_invalid_run_leaves_nothing_behind(masters: FakeMasters, preforked: FakePreforked, tmp_path: Path) -> None:
    """Validation comes first, and the preforked processes are discarded."""
    (tmp_path / "in.txt").write_text("a\n")
    (tmp_path / "logs.zip").write_bytes(b"PK")  # Reading it as text would yield garbage with exit status 0.
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "caf\udce9.txt").write_text("a\n")  # A Latin-1 file name.
    good: dict[str, Any] = {"input": tmp_path / "in.txt", "output": tmp_path / "out"}
    for wrong in (
        {"reducers": 0},
        {"input": tmp_path / "none"},
        {"input": [3]},
        {"input": b"in.txt"},
        {"input": "in\0.txt"},
        {"output": None},
        {"params": ["a"]},
        {"job_id": 5},
        {"input": tmp_path / "foreign"},
        {"input": tmp_path / "logs.zip"},
        {"params": {"name": "\udcff"}},
        {"settings": {"raft.nothing": 1}},
        {"if_exists": "append"},
    ):
        preforked.discarded, preforked.started, preforked.cluster.stopped = False, None, 0
        with pytest.raises(SpecError):
            JOB.run(**{**good, **wrong})
        assert preforked.discarded if preforked.started is None else preforked.cluster.stopped == 1
        assert not preforked.cluster.kept


def test_interrupt_during_kill_still_stops_cluster(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second Ctrl-C must exit promptly."""
    from jobrunner.client.handle import JobHandle

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(JobHandle, "kill", interrupt)
    masters.states = [JobState.RUNNING]
    with pytest.raises(KeyboardInterrupt):
        run(preforked, built, on_status=interrupt)
    assert preforked.cluster.stopped == 1
