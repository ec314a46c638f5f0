"""The properties of the commit protocol, for the committers of files and databases, on every kind of storage.

What is particular to one committer is tested in tests/unit/commit. Tables have their own properties, because jobs add
to them: see tests/integration/stores/connectors/test_table_commits.py. Faults inside the steps of a database's
committer are in test_database_commits.py beside it.
"""

import contextlib
import itertools
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import fsspec
import pytest

from jobrunner.commit.committer import OutputRequest, retract_job
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import BUILT_IN, choose_committer, committer_named
from jobrunner.data.storage import capabilities
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, CorruptData, JobrunnerError, RequestRefused, SpecError, StagingGone
from jobrunner.support.failpoints import NAMES, arm
from jobrunner.support.ids import job_id_from_number
from tests.support.commits.actors import Killed
from tests.support.commits.commit_fixtures import prepare, run_attempt, run_job, run_job_with_failpoint, set_up
from tests.support.commits.outputs import (
    BucketOutput,
    FaultyOutput,
    LocalOutput,
    Output,
    RegisteredOutput,
    TreeOutput,
    Workers,
    do_nothing,
)
from tests.support.stores.databases import DatabaseOutput, new_database
from tests.support.stores.fakes import FakeStore, LostResponses, RepeatedRequests, WeakAborts
from tests.support.stores.postgres import Postgres, postgres
from tests.support.stores.trees import FakeTree, FalseSuccess, LostRenameResponses, MovesInside

KINDS = ("multipart", "move", "manifest")
TREES = {tree.__name__: tree for tree in (FakeTree, MovesInside, FalseSuccess, LostRenameResponses)}
# The class of a store, its kind, and the committer.
STORES = {
    f"{store.__name__}-{kind}-{commit}": (store, kind, commit)
    for store, kind, commit in [
        *((store, kind, kind) for store in (FakeStore, LostResponses, RepeatedRequests) for kind in KINDS),
        *((store, kind, "manifest") for store in (FakeStore, RepeatedRequests) for kind in ("multipart", "move")),
        (WeakAborts, "multipart", "multipart"),
    ]
}
FAULTY = ["local", *TREES, *STORES]
DATABASES = ["postgresql", "sqlite"]
POINTS = [name for name in NAMES if name.startswith("commit.") and "retract" not in name and name != "commit.sealed"]

NOTHING = "nothing"
OLD = "an old output"
EMPTY = "an empty directory"
DELETED = "an old output that is deleted by hand"
# Each storage, and what is at the output when job 2 starts.
STARTS = [*((name, NOTHING) for name in FAULTY), *((name, OLD) for name in FAULTY if name != "MovesInside")]

with_faults = pytest.mark.parametrize("output", FAULTY, indirect=True)
with_faults_from_each_start = pytest.mark.parametrize(("output", "before"), STARTS, indirect=["output"])


def mount(store: FakeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve `store` at fake://, for committers and for readers."""

    class Files(fsspec.AbstractFileSystem):  # type: ignore[misc]
        protocol, cachable = "fake", False

        def ls(self, path: str, detail: bool = True, **_: Any) -> list[dict[str, Any]]:
            children = {name.removeprefix(f"{path}/").partition("/")[0] for name in store.list_files(path)}
            return [self.info(f"{path}/{child}") for child in sorted(children)]

        def info(self, path: str, **_: Any) -> dict[str, Any]:
            if store.list_files(path):
                return {"name": path, "type": "directory", "size": 0}
            return {"name": path, "type": "file", "size": len(store.read(path)[0])}

        def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
            return store.read(path)[0][start:end]

    fsspec.register_implementation("fake", Files, clobber=True)
    monkeypatch.setattr(capabilities, "GenericStore", lambda filesystem, scheme: store)


@pytest.fixture(autouse=True)
def disarm_failpoints() -> Iterator[None]:
    yield
    arm("")


@pytest.fixture
def memory() -> Iterator[Path]:
    """A directory on a RAM disk if there is one, since some tests run thousands of operations."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as directory:
        yield Path(directory)


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres() as server:
        yield server


@pytest.fixture(params=[*BUILT_IN, *FAULTY, *DATABASES])
def output(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Output:
    """A committer that does not support local paths needs a URL here."""
    name = request.param
    if name in DATABASES:
        return DatabaseOutput(new_database(name, tmp_path, lambda: request.getfixturevalue("server")))
    if name == "local":
        return LocalOutput(request.getfixturevalue("memory"))
    if name in TREES:
        return TreeOutput(TREES[name]())
    if name in STORES:
        store, kind, commit = STORES[name]
        return BucketOutput(store(kind), commit)
    if name == "rename":
        return RegisteredOutput(name, f"{request.getfixturevalue('hdfs').urls['hdfs']}/contract/{tmp_path.name}")
    if name in KINDS:
        mount(FakeStore(name), monkeypatch)
        return RegisteredOutput(name, "fake://bucket/out")
    return RegisteredOutput(name, str(tmp_path / "out"))


def whole(number: int, parts: int = 2) -> list[str]:
    """Return the lines of a job whose first attempts have all won."""
    return [f"{job_id_from_number(number)}\t{partition}-0-{100 + partition}" for partition in range(parts)]


def second_job(output: Output, before: str) -> Workers:
    """Return job 2, which starts with `before` at the output."""
    if before == NOTHING:
        return output.job(2)
    if before == EMPTY:
        output.path.mkdir()
    else:
        run_job(output.job(1), 3)
    return output.job(2, "overwrite")


def collect_garbage(output: Output) -> None:
    for leftover in output.location().leftovers():
        assert not leftover.is_decided
        output.location().delete(leftover)
    assert output.leftovers() == []


# --- whole steps -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("parts", [0, 3])
def test_output_appears_whole_when_it_is_published(output: Output, parts: int) -> None:
    if isinstance(output, DatabaseOutput) and not parts:
        pytest.skip("a new table needs columns")
    job = output.job()
    winners = prepare(job, parts)
    assert output.lines() is None
    if isinstance(output, FaultyOutput):
        assert output.visible() == []
    job.publish(winners)
    assert output.lines() == whole(1, parts)
    job.clean_up()
    assert output.lines() == whole(1, parts) and output.leftovers() == []
    if isinstance(output, DatabaseOutput):
        assert job.stored_commit().report.rows_inserted == parts
        return
    manifest = output.manifest()
    assert [part.name for part in manifest.parts] == [f"part-{number:05d}.txt" for number in range(parts)]
    assert (manifest.commit, manifest.counters, manifest.inputs[0].url) == (output.commit, {"lines": 7}, "/data/a.txt")


def test_steps_are_idempotent(output: Output) -> None:
    """A step is reassigned whenever its response is lost."""
    job = output.job()
    winners = prepare(job)
    job.set_up()
    job.prove_access()
    job.check_writable(thorough=True)
    for step in (lambda: job.publish(winners), job.set_up, lambda: job.publish(winners)):
        step()
        assert output.lines() == whole(1)
    assert job.retract() == job.retract() == "published"
    assert [job.clean_up(), job.clean_up()] == [True, False]
    job.prove_access()
    job.publish(winners)
    assert job.retract() == "published"
    assert output.lines() == whole(1) and output.leftovers() == []


def test_late_access_check_creates_no_directory(output: Output) -> None:
    """A stale attempt checks its access when it fails, and may be killed before it can delete a probe."""
    job = output.job()
    job.publish(prepare(job))
    job.clean_up()

    with mock.patch.object(RenameDisk, "mkdir") as mkdir:
        job.check_writable(thorough=True)
    mkdir.assert_not_called()


def test_submitter_deletes_the_sentinel_that_no_worker_can_see(output: Output) -> None:
    output.job().write_sentinel()
    output.location().delete_lone_sentinel(job_id_from_number(1))
    assert output.leftovers() == []


def test_only_winning_attempt_is_published(output: Output) -> None:
    """A losing attempt may seal its files at any time."""
    job = output.job()
    set_up(job)
    _, winner, _, discarded = (run_attempt(job, 0, attempt=number, token=5 + number) for number in range(4))
    for _ in range(2):
        job.discard_attempt(0, discarded.attempt, discarded.token)
    job.publish(Winners([winner], {}))
    job.clean_up()
    assert output.lines() == [f"{job.paths.job}\t0-1-6"] and output.leftovers() == []


def test_attempt_runs_once_and_never_after_its_job(output: Output) -> None:
    """A second run could change a winner's files, and a late one would leak files next to the output."""
    job = output.job()
    winners = prepare(job)
    with pytest.raises(RequestRefused, match="has run before"):
        run_attempt(job, 0)
    job.publish(winners)
    job.clean_up()
    with pytest.raises(StagingGone):
        job.open_attempt(0, 1, 200)
    assert output.lines() == whole(1) and output.leftovers() == []


def test_replacement_leaves_no_old_files(output: Output) -> None:
    """Old parts among the new ones would be read as results."""
    if not output.can_replace:
        pytest.skip("this storage cannot replace an output")
    run_job(second_job(output, OLD))
    assert output.lines() == whole(2) and output.leftovers() == []


def test_only_one_of_two_jobs_is_published(output: Output) -> None:
    """Jobs in different clusters share no lock, and both have passed validation."""
    first = output.job(1)
    second = output.job(2)
    winners = prepare(first, 1)
    late = prepare(second)
    first.publish(winners)
    first.clean_up()
    reason = r"exists \(the output of j-0+1\)"
    if isinstance(output, DatabaseOutput):
        reason = "the table exists"
    with pytest.raises(CommitRefused, match=reason):
        second.publish(late)
    assert second.retract() == "withdrawn"
    second.clean_up()
    assert output.lines() == whole(1, 1) and output.leftovers() == []
    if isinstance(output, RegisteredOutput):
        with pytest.raises(SpecError, match="exists"):
            output.job(3)


def test_zombies_cannot_change_published_output(output: Output) -> None:
    """Workers that were presumed dead resume each kind of step after the job has finished."""
    job = output.job()
    winners = prepare(job)
    with job.open_attempt(0, 1, 999) as paused:
        writer = paused.create("part-00000.txt")
        job.publish(winners)
        job.clean_up()

        for step in (
            lambda: (writer.write(b"zombie\n", records=1), paused.seal()),
            job.set_up,
            lambda: run_attempt(job, 0, attempt=2, token=1000),
            lambda: job.publish(winners),
            job.clean_up,
        ):
            with contextlib.suppress(JobrunnerError, OSError):
                step()
            assert output.lines() == whole(1)

    if committer_named(output.commit).discards_eagerly:
        job.discard_attempt(0, 0, winners.winners[0].token)
    collect_garbage(output)
    assert output.lines() == whole(1)


@pytest.mark.parametrize("step", ["retract", "clean_up"])
def test_aborted_job_cannot_be_published(output: Output, step: str) -> None:
    """Once the job has failed, a stale publisher must find nothing to publish."""
    job = output.job()
    winners = prepare(job)
    if step == "retract":
        assert job.retract() == "withdrawn"
        with pytest.raises(CommitRefused, match="nothing was published"):
            job.publish(winners)
    else:
        assert job.clean_up()
        # Without the sentinel, the publisher cannot prove that it sees the storage.
        with pytest.raises(StagingGone):
            job.publish(winners)
    job.clean_up()
    assert output.lines() is None and output.leftovers() == []
    run_job(output.job(2))
    assert output.lines() == whole(2)


@pytest.mark.parametrize("last_step", ["write_sentinel", "seal", "publish"])
def test_crash_between_steps_leaves_whole_output_or_none(output: Output, last_step: str) -> None:
    """The cluster is lost, and an operator runs `recover` and then `gc`."""
    job = output.job()
    job.write_sentinel()
    expected = None
    outcome = RecoveryOutcome.UNDECIDED
    if last_step != "write_sentinel":
        winners = prepare(job)
    if last_step == "publish":
        job.publish(winners)
        expected = whole(1)
        outcome = RecoveryOutcome.PUBLISHED
    assert output.lines() == expected
    assert [(one.job, one.outcome) for one in output.location().recover()] == [(job.paths.job, outcome)]
    collect_garbage(output)
    assert output.lines() == expected


# --- faults inside a step --------------------------------------------------------------------------------------------


class Fault:
    """A hook that calls `action` once, at the request with the given index."""

    def __init__(self, index: int, action: Callable[[], None]) -> None:
        self._index = index
        self._action = action
        self._requests = itertools.count()
        self.has_struck = False

    def __call__(self) -> None:
        if next(self._requests) == self._index:
            self.has_struck = True
            self._action()


def at_each_request(output: FaultyOutput, action: Callable[[], None], *, requests_min: int = 6) -> Iterator[Fault]:
    """Yield a fault for each request of a step, and then one that comes too late. Each gets an empty storage."""
    for index in itertools.count():
        print(f"fault at request {index}")
        fault = Fault(index, action)
        yield fault
        output.before = output.after = do_nothing
        output.clear()
        if not fault.has_struck:
            assert index >= requests_min
            return


@with_faults
def test_missing_winner_file_is_corruption(output: FaultyOutput) -> None:
    """The file was sealed, so its absence means data loss. Skipping it would publish a partial output."""
    job = output.job()
    winners = prepare(job)
    output.lose_staged_files()
    with pytest.raises(CorruptData, match="attempt 0 of partition 0"):
        job.publish(winners)
    assert output.lines() is None


@with_faults_from_each_start
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.ci_cases("*-local-*", "*-FakeTree-*", "*-FakeStore-*-an old output")
def test_step_failing_at_any_point_is_finished_by_retry(output: FaultyOutput, before: str, point: str) -> None:
    job = second_job(output, before)
    arm(f"{point}=error")
    run_job_with_failpoint(job)
    manifest = output.manifest()
    assert (manifest.job, len(output.lines()), len(manifest.files)) == (job.paths.job, 2, 4)  # With the bad records.
    assert output.leftovers() == []


@with_faults_from_each_start
@pytest.mark.ci_cases(
    "local-*", "*Tree-*", "MovesInside-*", "FalseSuccess-*", "FakeStore-*", "Lost*-nothing", "WeakAborts-*"
)
def test_publisher_killed_at_any_request_is_finished_by_another(output: FaultyOutput, before: str) -> None:
    """Readers see the old output, nothing, or the new output, but never a mixture."""

    def kill() -> None:
        raise Killed

    for fault in at_each_request(output, kill):
        job = second_job(output, before)
        old = output.lines()
        winners = prepare(job)
        output.before = fault
        with contextlib.suppress(Killed):
            job.publish(winners)
        output.before = do_nothing
        assert output.lines() in (old, None, whole(2))
        job.publish(winners)
        assert output.lines() == whole(2)
        job.clean_up()
        assert output.lines() == whole(2) and output.leftovers() == []


@pytest.mark.parametrize(
    "output", ["local", "FakeTree", *(f"FakeStore-{kind}-{kind}" for kind in KINDS)], indirect=True
)
@pytest.mark.parametrize("before", [NOTHING, OLD])
@pytest.mark.parametrize("is_lost", [True, False], ids=["lost cluster", "late cluster"])
@pytest.mark.ci_cases("late cluster-*", "*-local")
def test_repeat_of_job_killed_at_any_request_commits_once(output: FaultyOutput, before: str, is_lost: bool) -> None:
    """The repeat finishes the first run or runs again. If the first run goes on later, it accepts the outcome."""

    def kill() -> None:
        raise Killed

    mode = "overwrite" if before == OLD else "error"
    winners_seen = set()
    for fault in at_each_request(output, kill):
        if before == OLD:
            run_job(output.job(1), 3)
        first = output.job(2, mode, "night")
        winners = prepare(first)
        output.before = fault
        with contextlib.suppress(Killed):
            first.publish(winners)
        output.before = do_nothing
        output.location().recover_key("night")
        found = output.location().manifest()
        winner = 2
        if found is None or found.key is None:
            winner = 3
            run_job(output.job(3, mode, "night"))
        winners_seen.add(winner)
        assert output.lines() == whole(winner)
        if not is_lost:
            try:
                report = first.publish(winners)
            except CommitRefused:
                outcome, report = retract_job(first, first._plan)
                assert (outcome, report.outcome) == ("published", "already committed")
            first.clean_up()
            assert report.committed_by == job_id_from_number(winner)
            assert output.lines() == whole(winner) and output.leftovers() == []
    assert winners_seen == {2, 3}


@pytest.mark.parametrize("output", list(BUILT_IN), indirect=True)
def test_directory_remembers_only_the_key_of_its_content(output: RegisteredOutput) -> None:
    committer = committer_named(output.commit)
    request = OutputRequest(output.url, "error")
    assert committer.locate(request) == committer.validate(request).url
    assert committer.find_commit(request, "monday") is None
    first = output.job(1, "error", "monday")
    report = first.publish(prepare(first))
    first.clean_up()
    assert (report.rows_inserted, committer.find_commit(request, "monday").report) == (2, report)
    assert committer.find_commit(request, "tuesday") is None
    if output.can_replace:
        run_job(output.job(2, "overwrite", "tuesday"))
        assert committer.find_commit(request, "monday") is None


# LostRenameResponses does this at every rename.
@pytest.mark.parametrize("output", ["local", *STORES], indirect=True)
@pytest.mark.parametrize("before", [NOTHING, OLD])
@pytest.mark.ci_cases("*-local", "nothing-FakeStore-*", "nothing-WeakAborts-*", "*-FakeStore-manifest-*")
def test_request_that_is_applied_but_answered_with_an_error(output: FaultyOutput, before: str) -> None:
    """Whether the publisher retries or is retracted, the outcome agrees with what readers see."""
    for number in (*output.transient_errors, *output.final_errors):

        def fail(number: int = number) -> None:
            raise OSError(number, os.strerror(number))

        for fault in at_each_request(output, fail, requests_min=5):
            job = second_job(output, before)
            old = output.lines()
            winners = prepare(job)
            output.after = fault
            outcome = "published"
            try:
                job.publish(winners)
            except CommitRefused:
                assert number in output.final_errors
                outcome = job.retract()
            output.after = do_nothing
            job.clean_up()
            assert output.lines() == {"published": whole(2), "withdrawn": old}[outcome]
            assert output.leftovers() == []


@pytest.mark.parametrize(("output", "before"), [*STARTS, ("local", EMPTY), ("local", DELETED)], indirect=["output"])
@pytest.mark.parametrize("until", ["published", "cleaned up", "replaced", "retracted"])
@pytest.mark.ci_cases(
    "*-local-*",
    "replaced-FakeStore-*-an old output",
    "retracted-Fake*",
    "retracted-WeakAborts-*-an old output",
    "cleaned up-FakeStore-*-nothing",
)
def test_stale_publisher_changes_nothing(output: FaultyOutput, before: str, until: str) -> None:
    """It pauses before a request while other workers go on. It could remove a later output or publish a failed job."""
    if until == "retracted" and not output.can_fence:
        pytest.skip("this store cannot withdraw a reservation; see retract_store")
    if until == "replaced" and not output.can_replace:
        pytest.skip("this storage cannot replace an output")
    seen: list[list[str] | None] = []

    def overtake() -> None:
        allowed = [old]
        if before == DELETED and output.lines() == old:
            shutil.rmtree(output.path)
            allowed = [None]

        # Another thread of the publisher may overwrite an old part.
        if output.commit in ("multipart", "move"):
            allowed.append(None)
        if until != "retracted":
            job.publish(winners)
        if until != "retracted" or job.retract() == "published":
            allowed = [whole(2)]
        if until != "published":
            job.clean_up()
        if until == "replaced":
            run_job(output.job(3, "overwrite"), 1)
            allowed = [whole(3, 1)]
        assert output.lines() in allowed
        seen.append(output.lines())

    for fault in at_each_request(output, overtake):
        seen.clear()
        job = second_job(output, before)
        old = output.lines()
        winners = prepare(job)
        output.before = fault
        with contextlib.suppress(CommitRefused, CorruptData, StagingGone):
            job.publish(winners)
        if not fault.has_struck:
            continue
        assert [output.lines()] == seen
        if until in ("published", "retracted") or output.creates_parents:
            job.clean_up()
        assert [output.lines()] == seen
        leftovers = output.leftovers()
        if before == OLD and seen == [None]:
            # An old part was overwritten during the retraction. The others stay.
            leftovers = [name for name in leftovers if output.files()[name].decode().strip() not in old]
        assert leftovers == []


@with_faults
def test_stale_setup_does_not_disturb_running_job(output: FaultyOutput) -> None:
    """It pauses before a request while another setup and the attempts run."""
    job = output.job()
    prepared: list[Winners] = []
    for fault in at_each_request(output, lambda: prepared.append(prepare(job)), requests_min=4):
        job.write_sentinel()
        output.before = fault
        job.set_up()
        output.before = do_nothing
        if not fault.has_struck:
            prepared.append(prepare(job))
        job.publish(prepared.pop())
        job.clean_up()
        assert output.lines() == whole(1) and output.leftovers() == []


# --- the registry ----------------------------------------------------------------------------------------------------


def test_unknown_committer_error_lists_known_ones() -> None:
    with pytest.raises(SpecError, match="one of auto, directory, rename, multipart, move, manifest, not 'delta'"):
        choose_committer("/out", "delta")


def test_preferred_committer_applies_only_to_urls_it_supports() -> None:
    assert choose_committer("/out", "manifest") is DirectoryCommitter
    assert choose_committer("hdfs://host/out", "manifest") is committer_named("manifest")
    assert choose_committer("hdfs://host/out") is committer_named("rename")
