"""Commits to in-memory stores of each kind, with store defects and with faults injected at each step."""

import errno
import itertools
import threading
from collections.abc import Iterator

import pytest

from jobrunner.commit.committer import ObjectStoreCommitter
from jobrunner.commit.object_store.checks import caveats
from jobrunner.commit.recovery import StoreOutput
from jobrunner.errors import CommitRefused, CorruptData, JobrunnerError, Refused, StageGone, StorageFailed
from jobrunner.failpoints import NAMES, arm
from jobrunner.protocol.worker import Winners
from jobrunner.storage.capabilities import probe
from jobrunner.storage.object_store import Kind, Staged, to_os_error
from tests.support.commit_fixtures import prepare, run_attempt, run_job, run_job_with_failpoint
from tests.support.stores.fakes import (
    FakeStore,
    LostResponses,
    RepeatedRequests,
    StaleListings,
    WeakAborts,
    WithoutConditions,
)
from tests.support.stores.jobs import OUTPUT, expected, files, make_commit, seen_by_readers

KINDS: list[Kind] = ["multipart", "move", "manifest"]
STORES = [*((FakeStore, kind) for kind in KINDS), *((LostResponses, kind) for kind in KINDS),
          *((RepeatedRequests, kind) for kind in KINDS), (WeakAborts, "multipart")]  # fmt: skip
POINTS = [name for name in NAMES if name.startswith("commit.") and "retract" not in name and name != "commit.sealed"]


@pytest.fixture(params=STORES, ids=lambda p: f"{p[0].__name__}-{p[1]}")
def store(request: pytest.FixtureRequest) -> Iterator[FakeStore]:
    made, kind = request.param
    yield made(kind)
    arm("")


class Stopped(BaseException):
    """Simulates SIGKILL of the process that sends the next request."""


def stop_at(store: FakeStore, index: int) -> list[str]:
    """Allow `index` requests and crash at the next. Return a live list of the requests."""
    seen: list[str] = []

    def gate(request: str, path: str) -> None:
        if len(seen) == index:
            raise Stopped
        seen.append(f"{request} {path}")

    store.gate = gate
    return seen


def go_on(store: FakeStore) -> None:
    store.gate = lambda request, path: None


def test_publication_is_atomic(store: FakeStore) -> None:
    """A reader that sees _SUCCESS sees every part, and only listed files remain under the output."""
    commit = make_commit(store)
    winners = prepare(commit, 3)
    assert seen_by_readers(store) is None
    assert [name for name in files(store) if not name.startswith("_jobrunner/")] == []
    commit.publish(winners)
    commit.clean_up()
    assert seen_by_readers(store) == expected(commit, 3)
    assert len(files(store)) == 4 and not store.pending


def test_every_step_is_idempotent(store: FakeStore) -> None:
    """A step is reassigned whenever its response is lost."""
    commit = make_commit(store)
    winners = prepare(commit)
    commit.set_up()
    commit.publish(winners)
    steps = (commit.set_up, lambda: commit.publish(winners), commit.clean_up, commit.clean_up)
    for step in steps:
        step()
        assert seen_by_readers(store) == expected(commit)
    commit.publish(winners)
    assert commit.retract() == "published"
    assert seen_by_readers(store) == expected(commit)


def test_replace_swaps_entire_output(store: FakeStore) -> None:
    """Old parts left among the new ones would be read as results."""
    run_job(make_commit(store, 1), 3)
    commit = make_commit(store, 2)
    run_job(commit, 2)
    assert seen_by_readers(store) == expected(commit, 2)
    assert len(files(store)) == 3


def test_losing_attempt_is_withdrawn_and_attempt_runs_once(store: FakeStore) -> None:
    """Only the winners in the log may be released, and no path is written twice."""
    commit = make_commit(store)
    commit.set_up()
    run_attempt(commit, 0, attempt=0, token=5)
    winner = run_attempt(commit, 0, attempt=1, token=100)
    with pytest.raises(Refused, match="has run before"):
        run_attempt(commit, 0, attempt=1, token=100)
    commit.publish(Winners([winner], {}))
    commit.clean_up()
    assert seen_by_readers(store) == expected(commit, 1, attempt=1) and len(files(store)) == 2
    with pytest.raises(StageGone):
        commit.open_attempt(1, 0, 101)


@pytest.mark.parametrize("point", POINTS)
def test_step_failing_at_any_point_is_finished_by_retry(store: FakeStore, point: str) -> None:
    """Each step must be safe to repeat after an interruption at any point."""
    old = make_commit(store, 1)
    run_job(old, 3)
    commit = make_commit(store, 2)
    arm(f"{point}=error")
    run_job_with_failpoint(commit)
    found = seen_by_readers(store)
    assert found is not None and found[0] == commit.paths.job and len(found[1]) == 2
    assert len(files(store)) == 5


def test_publisher_killed_at_any_request_is_finished_by_another(store: FakeStore) -> None:
    """Manifest readers see the old output, possibly nothing, then the new output, but never a mixture."""
    index, is_done = 0, False
    while not is_done:
        old = make_commit(store, 1)
        run_job(old, 3)
        commit = make_commit(store, 2)
        winners = prepare(commit)
        stop_at(store, index)
        try:
            commit.publish(winners)
            is_done = True
        except Stopped:
            pass
        go_on(store)
        assert seen_safely(store) in (None, expected(old, 3), expected(commit))
        make_commit(store, 2).publish(winners)
        assert seen_by_readers(store) == expected(commit)
        make_commit(store, 2).clean_up()
        assert len(files(store)) == 3
        store.objects.clear()
        store.pending.clear()
        index += 1
    assert index > 10


@pytest.mark.parametrize("has_old", [False, True])
@pytest.mark.parametrize("number", [errno.EAGAIN, errno.EACCES])
def test_request_that_is_applied_but_answered_with_an_error(store: FakeStore, number: int, has_old: bool) -> None:
    """The publisher retries after the first kind of error, and is retracted after the second."""
    for index in itertools.count():
        old = make_commit(store, 1)
        if has_old:
            run_job(old, 3)
        commit = make_commit(store, 2)
        winners = prepare(commit)
        requests = itertools.count()

        def after(request: str, path: str, index: int = index, requests: Iterator[int] = requests) -> None:
            if next(requests) == index:
                raise OSError(number, "the gateway's reason")

        store.after = after
        outcome = "published"
        try:
            commit.publish(winners)
        except CommitRefused:
            outcome = commit.retract()
        store.after = lambda request, path: None
        commit.clean_up()
        if outcome == "published":
            assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3, index
        else:
            assert number == errno.EACCES
            assert seen_by_readers(store) == (expected(old, 3) if has_old else None), index
            assert len(files(store)) == 4 * has_old, index
        store.objects.clear()
        store.pending.clear()
        if next(requests) <= index:
            break
    assert index > 5


def seen_safely(store: FakeStore) -> object:
    """Return `seen_by_readers`, treating an output that is replaced mid-read as absent."""
    try:
        return seen_by_readers(store)
    except (AssertionError, FileNotFoundError):
        return "damaged"


class Zombie:
    """A publisher of job 2 that pauses before its n-th request until the test resumes it."""

    def __init__(
        self, store: FakeStore, winners: Winners, index: int, meanwhile: object, commit: str | None = None
    ) -> None:
        self.error: BaseException | None = None
        self.is_done = True
        count = 0

        def gate(request: str, path: str) -> None:
            nonlocal count
            if count == index:
                self.is_done = False
                go_on(store)
                meanwhile()  # type: ignore[operator]
            count += 1

        store.gate = gate
        try:
            make_commit(store, 2, commit=commit).publish(winners)
        except (JobrunnerError, OSError) as error:
            self.error = error
        go_on(store)


@pytest.mark.parametrize("until", ["published", "cleaned up", "replaced", "retracted"])
def test_stale_publisher_changes_nothing(store: FakeStore, until: str) -> None:
    """It could otherwise remove the next job's output or publish a failed job."""
    if until == "retracted" and (store.kind == "manifest" or isinstance(store, WeakAborts)):
        pytest.skip("this store cannot withdraw a reservation; see retract_store")
    index, is_done = 0, False
    while not is_done:
        run_job(make_commit(store, 1), 3)
        winners = prepare(make_commit(store, 2))
        after: list[object] = []

        def meanwhile(winners: Winners = winners, after: list[object] = after) -> None:
            commit = make_commit(store, 2)
            if until == "retracted":
                assert commit.retract() in ("withdrawn", "published")
            else:
                commit.publish(winners)
            if until != "published":
                commit.clean_up()
            if until == "replaced":
                run_job(make_commit(store, 3), 1)
            after.append(seen_safely(store))

        zombie = Zombie(store, winners, index, meanwhile)
        is_done = zombie.is_done
        if after:
            assert seen_safely(store) == after[0], (index, zombie.error)
            if until in ("cleaned up", "replaced"):
                assert not [name for name in files(store) if "/data/" not in name and name.startswith("_jobrunner/")]
            assert until == "retracted" or after[0] != "damaged"
        assert zombie.error is None or isinstance(zombie.error, CommitRefused | CorruptData | StageGone), zombie.error
        store.objects.clear()
        store.pending.clear()
        index += 1
    assert index > 10


@pytest.mark.parametrize("kind", ["multipart", "move"])
@pytest.mark.parametrize("old", [False, True])
def test_manifest_retraction_is_final_if_reservation_can_be_withdrawn(kind: Kind, old: bool) -> None:
    """Otherwise a failed job's stale publisher could create a _SUCCESS that lists deleted files."""
    index, is_done = 0, False
    while not is_done:
        store = FakeStore(kind)
        if old:
            run_job(make_commit(store, 1, commit="manifest"), 3)
        winners = prepare(make_commit(store, 2, commit="manifest"))
        after: list[object] = []

        def meanwhile(store: FakeStore = store, after: list[object] = after) -> None:
            commit = make_commit(store, 2, commit="manifest")
            after.append(commit.retract())
            commit.clean_up()
            after.append(seen_by_readers(store))

        zombie = Zombie(store, winners, index, meanwhile, "manifest")
        is_done = zombie.is_done
        if after:
            first = expected(make_commit(store, 1), 3) if old else None
            assert after[1] == (expected(make_commit(store, 2)) if after[0] == "published" else first)
            assert seen_by_readers(store) == after[1], (index, zombie.error)
        index += 1
    assert index > 10


def test_refused_publication_is_withdrawn_and_its_files_deleted(store: FakeStore) -> None:
    """Foreign files that appear at the output are preserved, and none of the job's files become visible."""
    commit = make_commit(store, 2)
    winners = prepare(commit)
    store.put(f"{OUTPUT}/_SUCCESS", b"foreign")
    with pytest.raises(CommitRefused, match="not written by jobrunner"):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert files(store) == ["_SUCCESS"] and store.read(f"{OUTPUT}/_SUCCESS")[0] == b"foreign"
    store.delete(f"{OUTPUT}/_SUCCESS")
    with pytest.raises(StageGone):
        commit.publish(winners)
    assert files(store) == []


@pytest.mark.parametrize("kind", ["multipart", "move"])
def test_foreign_file_at_part_path_is_not_overwritten(kind: Kind) -> None:
    """Other programs do not honor the path lock."""
    store = FakeStore(kind)
    commit = make_commit(store)
    winners = prepare(commit)
    store.put(f"{OUTPUT}/part-00001.txt", b"mine")
    with pytest.raises(CommitRefused, match="does not belong to this job"):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert files(store) == ["part-00001.txt"] and store.read(f"{OUTPUT}/part-00001.txt")[0] == b"mine"


def test_missing_winner_file_is_corruption_and_not_rerun(store: FakeStore) -> None:
    """A lifecycle rule may delete a pending upload, and skipping it would commit a partial output."""
    commit = make_commit(store)
    winners = prepare(commit)
    store.pending.clear()
    for path in [path for path in store.objects if "/data/" in path]:
        del store.objects[path]
    with pytest.raises(CorruptData, match="is lost"):
        commit.publish(winners)
    assert seen_by_readers(store) is None


def test_stale_listings_only_cause_leftovers() -> None:
    """Only cleanup uses listings, and a later cleanup finds what an earlier one missed."""
    store = StaleListings("multipart")
    commit = make_commit(store)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)
    commit.clean_up()
    commit.clean_up()
    assert len(store.objects) == 3


@pytest.mark.parametrize("kind", KINDS)
def test_probe_detects_ignored_conditions(kind: Kind) -> None:
    """A silently ignored condition gives a false sense of safety."""
    good = probe(FakeStore(kind), "test/probe")
    assert (good.kind, good.create, good.swap) == (kind, True, True)
    weak = probe(WithoutConditions(kind), "test/probe")
    assert (weak.kind, weak.create, weak.swap) == (kind, False, False)
    assert any("conditional" in text for text in caveats(weak)) and len(caveats(weak)) == 3


def test_store_that_completes_upload_twice_falls_back_to_manifest() -> None:
    """A delayed completion would resurrect a deleted file."""

    class Keeps(FakeStore):
        def release(self, staged: object, *, if_absent: bool = False) -> bool:
            kept = dict(self.pending)
            done = super().release(staged, if_absent=if_absent)  # type: ignore[arg-type]
            self.pending = kept
            return done

    assert probe(Keeps(), "test/probe").kind == "manifest"


def test_store_without_move_falls_back_to_manifest() -> None:
    """fake-gcs-server returns 400 for moveTo, which would fail the job after all its work."""

    class Unmoved(FakeStore):
        def release(self, staged: Staged, *, if_absent: bool = False) -> bool:
            raise OSError(errno.EINVAL, "Metadata in the request couldn't decode", staged.target)

    store = Unmoved("move")
    found = probe(store, "test/probe")
    assert (found.kind, found.create, found.withdraw) == ("manifest", True, False) and not store.objects
    commit = make_commit(store, commit="manifest", can_withdraw=False)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


@pytest.mark.parametrize("kind", ["multipart", "move"])
def test_gc_keeps_manifest_parts_on_store_that_supports_release(kind: Kind) -> None:
    """gc does not know the dead job's commit kind, and must not treat committed files as pending."""
    store = FakeStore(kind)
    commit = make_commit(store, commit="manifest")
    commit.publish(prepare(commit))
    place = StoreOutput(f"s3://{OUTPUT}", OUTPUT, store)
    for leftover in place.leftovers():
        place.delete(leftover)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


def test_probe_detects_non_atomic_conditional_write() -> None:
    """Sequential requests look correct on such a store, but two clusters could both publish."""

    class Hasty(FakeStore):
        def create(self, path: str, data: bytes) -> bool:
            is_absent = self.head(path) is None
            if path.endswith(".lock"):
                together.wait()  # Both have checked the condition.
            if is_absent:
                self.put(path, data)
            return is_absent

    together = threading.Barrier(2, timeout=30)
    found = probe(Hasty(), "test/probe")
    assert (found.create, found.swap) == (False, False) and any("conditional" in text for text in caveats(found))


def test_probe_tolerates_conflict_with_incomplete_create() -> None:
    """S3 rejects a concurrent create with 409 while the first is in progress and not yet readable."""

    class Conflicts(FakeStore):
        def create(self, path: str, data: bytes) -> bool:
            if path.endswith(".lock") and not refused:
                refused.append(path)
                return False
            return super().create(path, data)

    refused: list[str] = []
    assert probe(Conflicts(), "test/probe").create and refused


def test_refusal_includes_store_error_message(store: FakeStore) -> None:
    """A bare "Remote I/O error" identifies neither the request nor the cause."""
    commit = make_commit(store)
    winners = prepare(commit)

    def gate(request: str, path: str) -> None:
        if path.endswith("COMMIT.json"):
            raise to_os_error(RuntimeError("the bucket's\n quota is used up"), path)

    store.gate = gate
    with pytest.raises(CommitRefused, match="RuntimeError: the bucket's quota is used up"):
        commit.publish(winners)


@pytest.mark.parametrize("kind", KINDS)
def test_job_runs_on_store_without_conditional_requests(kind: Kind) -> None:
    """The limitation is reported in advance, and the commit is still all-or-nothing."""
    store = WithoutConditions(kind)
    commit = make_commit(store, if_exists="error", conditions=False)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)


@pytest.mark.parametrize("kind", KINDS)
def test_repeated_requests_change_neither_the_probe_nor_a_manifest_commit(kind: Kind) -> None:
    store = RepeatedRequests(kind)
    assert probe(store, f"{OUTPUT}/probe") == probe(FakeStore(kind), f"{OUTPUT}/probe")
    commit = make_commit(store, commit="manifest")
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)


@pytest.mark.parametrize("point", ["commit.cleanup.trash", "commit.cleanup.after"])
def test_published_job_that_died_in_its_cleanup_is_deleted(store: FakeStore, point: str) -> None:
    """Once STAGE.json is gone, the files alone prove that the job is over. Before that, its masters must be gone."""
    run_job(make_commit(store, 1), 3)
    commit = make_commit(store, 2)
    commit.write_sentinel()
    commit.publish(prepare(commit))
    arm(f"{point}=error")
    with pytest.raises(StorageFailed):
        commit.clean_up()
    location = StoreOutput(f"s3://{OUTPUT}", OUTPUT, store)
    if point == "commit.cleanup.trash":
        assert not location.delete_if_over(commit.paths.job)
        location.discard(commit.paths.job)
    else:
        assert location.delete_if_over(commit.paths.job)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


def test_files_of_a_stale_setup_are_deleted_once_the_sentinel_is_gone(store: FakeStore) -> None:
    commit = make_commit(store)
    commit.write_sentinel()
    commit.set_up()
    location = StoreOutput(f"s3://{OUTPUT}", OUTPUT, store)
    assert not location.delete_if_over(commit.paths.job)
    commit.delete_sentinel()
    assert location.delete_if_over(commit.paths.job) and files(store) == []


def test_manifest_commit_on_store_that_supports_release() -> None:
    """With output.commit = manifest, files stay where they were written and one request swaps the output."""
    store = FakeStore("multipart")
    for number, parts in ((1, 3), (2, 2)):
        commit = make_commit(store, number, commit="manifest")
        run_job(commit, parts)
        assert seen_by_readers(store) == expected(commit, parts)
    assert len(files(store)) == 3 and isinstance(commit, ObjectStoreCommitter)
