"""The lifecycle of the embedded cluster for each job outcome, and the agreement of Python and the command line."""

import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Client, Job, Sum
from jobrunner.cli.commands import run as command
from jobrunner.client.launch import job_cluster as module
from jobrunner.client.launch.progress import Outcome
from jobrunner.client.remote.client import remote_cluster
from jobrunner.client.remote.handle import JobHandle
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.cluster.run_directory import RunDirectory
from jobrunner.engine.planner.build import BuiltJob
from jobrunner.protocol.client import JobState, KillJob
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import ClusterUnavailable, JobKilled, SpecError, TaskError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.support.commits import commit_fixtures
from tests.support.fakes.cli import WORDCOUNT, FakeMasters, client_over, invoke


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
    is_reusable: bool = False
    ray_workers: None = None
    ui_url: str = "http://a:1/"

    @property
    def settings(self) -> Settings:
        return Settings()

    def on_crash_loop(self, callback: Callable[[str], None]) -> None:
        pass

    def begin_job(self, job: str, output: str) -> None:
        pass

    def web_ui_line(self) -> str:
        return "web UI: http://a:1/"

    def wait_for_masters(self) -> None:
        pass

    def job_committed(self, lineage: str) -> None:
        pass

    def job_cleaned_up(self) -> None:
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

    def start(self, settings: Settings, *, masters: int, workers: int, slots: int, ray: None = None) -> FakeCluster:
        self.started = {"masters": masters, "workers": workers, "slots": slots}
        return self.cluster

    def discard(self) -> None:
        self.discarded = True


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch) -> FakeMasters:
    fake = FakeMasters()
    monkeypatch.setattr(module, "RemoteCluster", lambda *_, **__: remote_cluster(client_over(fake)))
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
    return prepare(request, Settings(), slots=lambda: 2)


def run(preforked: FakePreforked, built: BuiltJob, **more: Any) -> Outcome:
    with preforked.start(Settings(), masters=3, workers=1, slots=2) as cluster:
        return module.run_planned_embedded(cluster, built, **more)


def test_committed_job_leaves_nothing_behind(masters: FakeMasters, preforked: FakePreforked, built: BuiltJob) -> None:
    """Leaking a temporary directory per run would eventually fill the disk."""
    seen: list[JobState] = []
    end = run(preforked, built, on_status=lambda status: seen.append(status.state))
    assert (end.status.state, end.kept_directory, preforked.cluster.kept) == (JobState.COMMITTED, None, False)
    assert preforked.cluster.stopped == 1 and seen[-1] is JobState.COMMITTED
    assert preforked.started == {"masters": 3, "workers": 1, "slots": 2}


def test_failed_job_keeps_and_reports_cluster_directory(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob
) -> None:
    """The directory contains the logs."""
    masters.states = [JobState.FAILED]
    end = run(preforked, built)
    assert end.kept_directory == preforked.cluster.directory
    assert preforked.cluster.kept and preforked.cluster.stopped == 1


def test_cluster_error_keeps_and_reports_cluster_directory(
    masters: FakeMasters, preforked: FakePreforked, built: BuiltJob
) -> None:
    """The masters' logs are needed for diagnosis."""
    masters.fail_submit = ClusterUnavailable("no leader")
    with pytest.raises(ClusterUnavailable) as caught:
        run(preforked, built)
    assert str(preforked.cluster.directory) in caught.value.__notes__[0]
    assert preforked.cluster.kept and preforked.cluster.stopped == 1


def test_deleted_cluster_directory_is_reported(masters: FakeMasters, preforked: FakePreforked, built: BuiltJob) -> None:
    """If /tmp is emptied mid-run, the error must not blame the masters or point to deleted logs."""
    preforked.cluster.is_deleted = True
    masters.fail_submit = ClusterUnavailable("no leader")
    with pytest.raises(ClusterUnavailable, match=f"{preforked.cluster.directory} was deleted"):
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
    ended, asked = JobHandle.ended, []

    def interrupted_once(self: JobHandle, timeout: float | None = None, *, cleanup: bool = False) -> JobStatus:
        asked.append(preforked.cluster.stopped)
        if len(asked) == 1:
            raise KeyboardInterrupt
        return ended(self, timeout, cleanup=cleanup)

    monkeypatch.setattr(JobHandle, "ended", interrupted_once)
    with pytest.raises(KeyboardInterrupt, match=r"too late: job j-.* is committed, its output is .*/out") as raised:
        run(preforked, built, on_status=lambda _: None)
    # There is nothing to resume.
    assert not hasattr(raised.value, "__notes__")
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
    # Reading it as text would yield garbage with exit status 0.
    (tmp_path / "logs.zip").write_bytes(b"PK")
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
        {"mode": "append"},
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

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(JobHandle, "kill", interrupt)
    masters.states = [JobState.RUNNING]
    with pytest.raises(KeyboardInterrupt):
        run(preforked, built, on_status=interrupt)
    assert preforked.cluster.stopped == 1


# --- Python and the command line --------------------------------------------------------------------------------------

PLACES: dict[str, dict[str, Any]] = {"embedded": {}, "inline": {"inline": True}, "cluster": {"cluster": "here"}}


@pytest.fixture(params=["python", "command"])
def launch(
    request: pytest.FixtureRequest,
    masters: FakeMasters,
    preforked: FakePreforked,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[..., str]:
    """A function that runs a job through one front end, and returns its error message if `status` expects one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Client, "from_dir", lambda *_, **__: client_over(masters))
    monkeypatch.setattr(command, "open_client", lambda *_, **__: client_over(masters))
    Path("in.txt").write_text("a\n")
    Path("wordcount.py").write_text(WORDCOUNT)
    Path("data").mkdir()

    def from_python(status: int = 0, **options: Any) -> str:
        if not status:
            JOB.run(input="in.txt", output="data/out", **options)
            return ""
        with pytest.raises({2: SpecError, 130: KeyboardInterrupt}[status]) as caught:
            JOB.run(input="in.txt", output="data/out", **options)
        return str(caught.value)

    def from_command(status: int = 0, **options: Any) -> str:
        flags = [f"--{name}" if value is True else f"--{name}={value}" for name, value in options.items()]
        return invoke("run", "wordcount.py", "in.txt", "--output", "data/out", *flags, status=status)[1]

    return from_python if request.param == "python" else from_command


@pytest.mark.parametrize("place", PLACES)
def test_leftovers_of_killed_run_are_deleted(
    launch: Callable[..., str], place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    Path("jobrunner-run").mkdir()
    RunDirectory(tmp_path / "jobrunner-run").record_job(job_id_from_number(2), str(tmp_path / "data/out"))
    commit = commit_fixtures.make_commit(tmp_path / "data/out", 2)
    commit_fixtures.prepare(commit)
    assert Path(commit.paths.staging).exists()
    launch(**PLACES[place])
    assert not Path(commit.paths.staging).exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cluster": "here", "workers": 2}, "cluster cannot be combined with workers"),
        ({"cluster": "here", "slots": 2}, "cluster cannot be combined with slots"),
        ({"cluster": "here", "ray": True}, "ray cannot be combined with cluster"),
        ({"cluster": "here", "inline": True}, "inline cannot be combined with cluster"),
        ({"inline": True, "masters": 1}, "inline cannot be combined with masters"),
        ({"inline": True, "resume": True}, "inline cannot be combined with resume"),
    ],
)
def test_option_without_effect_is_refused(launch: Callable[..., str], options: dict[str, Any], message: str) -> None:
    assert message in launch(status=2, **options).replace("--", "").replace("=", "")


def test_interrupt_leaves_job_on_running_cluster(
    launch: Callable[..., str], masters: FakeMasters, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(JobHandle, "ended", interrupt)
    monkeypatch.setattr(JobHandle, "_poll_statuses", interrupt)
    message = launch(status=130, cluster="here")
    (job,) = masters.jobs
    assert f"still running: `jobrunner wait {job}" in message
    assert not any(isinstance(one, KillJob) for one in masters.received)


def test_argument_of_job_given_to_run_points_to_job() -> None:
    with pytest.raises(TypeError, match=r"Job\(depends_on=\.\.\.\)"):
        JOB.run(input="in", output="out", depends_on=["a"])  # type: ignore[call-arg]
