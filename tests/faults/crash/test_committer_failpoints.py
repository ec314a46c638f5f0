"""Each commit step is killed or failed at each failpoint and then retried, while a concurrent reader watches."""

import errno
import gc
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.disk import RetryPolicy
from jobrunner.commit.directory.maintenance import recover
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, RequestRefused, StorageFailed
from jobrunner.support.failpoints import NAMES, arm
from tests.support.commits.commit_fixtures import (
    FaultyDisk,
    beside,
    contents,
    make_commit,
    no_sleep,
    prepare,
    run_attempt,
    run_job,
)

ATTEMPT = ["commit.setup.before", "commit.setup.after", "commit.attempt.mkdir", "commit.attempt.written",
           "commit.attempt.synced"]  # fmt: skip
PUBLISH = ["commit.record.temp", "commit.record.after", "commit.move.one", "commit.move.all", "commit.success.temp",
           "commit.success.after", "commit.replace.moved", "commit.publish.before", "commit.publish.after",
           "commit.publish.reported", "commit.cleanup.trash", "commit.cleanup.after"]  # fmt: skip
RETRACT = ["commit.retract.trash", "commit.retract.after", "commit.cleanup.trash", "commit.cleanup.after"]

Crash = Callable[[str, Callable[[], None]], None]


def by_signal(name: str, steps: Callable[[], None]) -> None:
    """Run `steps` in a subprocess that receives SIGKILL at the failpoint."""
    child = os.fork()
    if child == 0:
        try:
            # The garbage of earlier tests may have finalizers that wait for threads.
            gc.disable()
            arm(f"{name}=kill")
            steps()
        finally:
            os._exit(99)
    _, status = os.waitpid(child, 0)
    assert os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGKILL, f"failpoint {name} was not hit"


def by_error(name: str, steps: Callable[[], None]) -> None:
    """Run `steps` in this process until the failpoint raises."""
    arm(f"{name}=error")
    try:
        with pytest.raises(StorageFailed, match=name):
            steps()
    finally:
        arm("")


class Reader:
    """A reader that polls an output and records each distinct state it observes."""

    def __init__(self, output: Path) -> None:
        self.output = output
        self.seen: list[dict[str, str] | None] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "Reader":
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        last = False
        while not last:
            last = self._stop.is_set()
            try:
                found = self._read()
            except OSError:
                # The output was moved mid-read, so start over as a real reader would.
                continue
            if not self.seen or self.seen[-1] != found:
                self.seen.append(found)

    def _read(self) -> dict[str, str] | None:
        try:
            directory = os.open(self.output, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            return None
        try:
            found = {}
            for name in os.listdir(directory):
                with open(os.open(name, os.O_RDONLY, dir_fd=directory)) as file:
                    found[name] = file.read()
            if os.fstat(directory).st_ino != os.stat(self.output).st_ino:
                raise OSError("moved away")
            return found
        finally:
            os.close(directory)


@pytest.fixture(params=[by_signal, by_error], ids=["kill", "error"])
def crash(request: pytest.FixtureRequest) -> Iterator[Crash]:
    yield request.param
    arm("")


@pytest.fixture
def output(tmp_path: Path) -> Path:
    return tmp_path / "out"


def test_all_commit_failpoints_are_covered() -> None:
    """A new failpoint must be added to these tests. The last one is in the agent."""
    ours = {name for name in NAMES if name.startswith("commit.")}
    assert ours == {*ATTEMPT, *PUBLISH, *RETRACT, "commit.sealed"}


@pytest.mark.parametrize("name", ATTEMPT)
def test_crash_in_setup_or_attempt_loses_only_that_attempt(output: Path, name: str, crash: Crash) -> None:
    """Leftover files must neither block the next attempt nor be published."""
    commit = make_commit(output)
    commit.write_sentinel()

    def steps() -> None:
        commit.set_up()
        run_attempt(commit, 0, token=1)

    crash(name, steps)
    assert not output.exists()
    commit.set_up()
    if name in ("commit.attempt.written", "commit.attempt.synced") and crash is by_signal:
        with pytest.raises(RequestRefused, match="has run before"):
            commit.open_attempt(0, 0, 1)
    commit.publish(Winners([run_attempt(commit, 0, attempt=1, token=2, text="second\n")], {}))
    commit.clean_up()
    assert contents(output)["part-00000.txt"] == "second\n"
    assert set(contents(output)) == {"_SUCCESS", "part-00000.txt"} and beside(output) == []


@pytest.mark.parametrize(
    ("name", "replace"),
    [(name, replace) for name in PUBLISH for replace in (False, True) if replace or name != "commit.replace.moved"],
)
def test_crashed_publication_is_resumed_and_atomic_for_readers(
    output: Path, name: str, replace: bool, crash: Crash
) -> None:
    """Readers must never see partial output. During a replacement they see the old output, nothing, or the new one."""
    expected = complete_output(output.parent / "elsewhere", replace)
    if replace:
        run_job(make_commit(output, 1), 3)
    before = contents(output) if replace else None
    winners = prepare(make_commit(output, 2, mode="overwrite" if replace else "error"))

    def steps() -> None:
        commit = make_commit(output, 2, mode="overwrite" if replace else "error")
        commit.publish(winners)
        commit.clean_up()

    with Reader(output) as reader:
        crash(name, steps)
        steps()
    assert contents(output) == expected and beside(output) == ["elsewhere"]
    assert [found for found in reader.seen if found is not None] in ([before, expected], [before], [expected])
    assert reader.seen[-1] == expected


@pytest.mark.parametrize("name", PUBLISH[1:])
def test_output_is_recovered_from_commit_record_without_masters(output: Path, name: str, crash: Crash) -> None:
    """All masters may be lost permanently between CommitJob and the end of the job."""
    if name == "commit.replace.moved":
        run_job(make_commit(output, 1), 3)
    expected = complete_output(output.parent / "elsewhere", True)
    commit = make_commit(output, 2, mode="overwrite")
    winners = prepare(commit)

    def steps() -> None:
        commit.publish(winners)
        commit.clean_up()

    crash(name, steps)
    recovered = recover(str(output), retry=RetryPolicy(3, 1, no_sleep))
    assert [found.outcome for found in recovered] in ([RecoveryOutcome.PUBLISHED], [])
    assert contents(output) == expected and beside(output) == ["elsewhere"]
    assert recover(str(output)) == []


@pytest.mark.parametrize("name", RETRACT)
def test_crashed_retraction_is_resumed(output: Path, name: str, crash: Crash) -> None:
    """After a crash between trashing and restoring the old output, cleanup must not delete it with the trash."""
    run_job(make_commit(output, 1), 3)
    before = contents(output)
    refused = refuse_after_move(output)

    def steps() -> None:
        assert refused.retract() == "withdrawn"
        refused.clean_up()

    with Reader(output) as reader:
        crash(name, steps)
        # The masters request cleanup only after this outcome.
        if name.startswith("commit.retract."):
            assert refused.retract() == "withdrawn"
        refused.clean_up()
    assert contents(output) == before and beside(output) == []
    assert [found for found in reader.seen if found is not None] == [before]


def complete_output(directory: Path, replace: bool) -> dict[str, str]:
    """Return the output of job 2 in a fault-free run."""
    directory.mkdir()
    run_job(make_commit(directory / "out", 2, mode="overwrite" if replace else "error"))
    return contents(directory / "out")


def refuse_after_move(output: Path) -> DirectoryCommitter:
    """Return a committer for job 2 whose publication was refused after the old output was moved aside."""
    refusing = FaultyDisk(
        lambda name, path: OSError(errno.EROFS, "") if (name, path) == ("rename", str(output)) else None
    )
    commit = make_commit(output, 2, mode="overwrite", disk=refusing)
    with pytest.raises(CommitRefused):
        commit.publish(prepare(commit))
    assert not output.exists()
    return make_commit(output, 2, mode="overwrite")
