"""Committing to a store in memory: every kind, every way in which stores are wrong, every step struck or doubled."""

import errno
import threading
from collections.abc import Iterator

import pytest

from jobrunner.commit.committer import ObjectStoreCommitter
from jobrunner.commit.recovery import StoreOutput
from jobrunner.errors import CommitRefused, CorruptData, JobrunnerError, Refused, StageGone
from jobrunner.failpoints import NAMES, arm
from jobrunner.protocol.worker import Winners
from jobrunner.spec.plan_values import CommitKind
from jobrunner.storage.capabilities import probe
from jobrunner.storage.object_store import Kind, Staged, to_os_error
from tests.support.commit_fixtures import prepare, run_attempt, run_job, run_job_struck
from tests.support.stores.fakes import FakeStore, LateAnswers, StaleListings, WeakAborts, WithoutConditions
from tests.support.stores.jobs import OUTPUT, expected, files, make_commit, seen_by_readers

KINDS: list[Kind] = ["multipart", "move", "manifest"]
STORES = [*((FakeStore, kind) for kind in KINDS), *((LateAnswers, kind) for kind in KINDS),
          (WeakAborts, "multipart")]  # fmt: skip
POINTS = [name for name in NAMES if name.startswith("commit.") and "retract" not in name and name != "commit.sealed"]


@pytest.fixture(params=STORES, ids=lambda p: f"{p[0].__name__}-{p[1]}")
def store(request: pytest.FixtureRequest) -> Iterator[FakeStore]:
    made, kind = request.param
    yield made(kind)
    arm("")


class Stopped(BaseException):
    """kill -9 of the process that sends the next request."""


def stop_at(store: FakeStore, index: int) -> list[str]:
    """Let so many requests pass and stop at the next; returns the requests as they come."""
    seen: list[str] = []

    def gate(request: str, path: str) -> None:
        if len(seen) == index:
            raise Stopped
        seen.append(f"{request} {path}")

    store.gate = gate
    return seen


def go_on(store: FakeStore) -> None:
    store.gate = lambda request, path: None


def test_nothing_is_visible_before_and_everything_after_publication(store: FakeStore) -> None:
    """A reader that finds _SUCCESS finds every part; what is left below the output is what it lists."""
    commit = make_commit(store)
    winners = prepare(commit, 3)
    assert seen_by_readers(store) is None
    assert [name for name in files(store) if not name.startswith("_jobrunner/")] == []
    commit.publish(winners)
    commit.clean_up()
    assert seen_by_readers(store) == expected(commit, 3)
    assert len(files(store)) == 4 and not store.pending


def test_every_step_may_be_repeated_at_once_and_after_the_end(store: FakeStore) -> None:
    """Steps are assigned again whenever their answer is lost."""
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


def test_an_output_replaces_another_whole(store: FakeStore) -> None:
    """Parts of the old one among the new ones would be read as results."""
    run_job(make_commit(store, 1), 3)
    commit = make_commit(store, 2)
    run_job(commit, 2)
    assert seen_by_readers(store) == expected(commit, 2)
    assert len(files(store)) == 3


def test_a_loser_is_withdrawn_and_an_attempt_runs_once(store: FakeStore) -> None:
    """Only what the log chose may be released; one name is written once."""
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
def test_a_step_that_fails_at_any_point_is_finished_by_another(store: FakeStore, point: str) -> None:
    """Each step must be safe to repeat from wherever it was cut off."""
    old = make_commit(store, 1)
    run_job(old, 3)
    commit = make_commit(store, 2)
    arm(f"{point}=error")
    run_job_struck(commit)
    found = seen_by_readers(store)
    assert found is not None and found[0] == commit.paths.job and len(found[1]) == 2
    assert len(files(store)) == 5


def test_a_publisher_stopped_at_any_request_is_followed_by_another(store: FakeStore) -> None:
    """Readers that trust the manifest see the old output, perhaps none, the new one; never a mixture."""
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


def seen_safely(store: FakeStore) -> object:
    """As seen_by_readers: what was replaced under a reader's eyes is no output."""
    try:
        return seen_by_readers(store)
    except (AssertionError, FileNotFoundError):
        return "damaged"


class Zombie:
    """A publisher of job 2 that is stopped before its n-th request, and wakes when the test says so."""

    def __init__(
        self, store: FakeStore, winners: Winners, index: int, meanwhile: object, commit: CommitKind | None = None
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
def test_a_publisher_that_wakes_late_changes_nothing(store: FakeStore, until: str) -> None:
    """The next job's output would vanish, or a failed job's appear."""
    if until == "retracted" and (store.kind == "manifest" or isinstance(store, WeakAborts)):
        pytest.skip("there is no place to withdraw; said at retract_store")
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
def test_a_manifest_is_retracted_for_good_where_a_place_can_be_withdrawn(kind: Kind, old: bool) -> None:
    """A publisher that wakes after its job has failed would create a _SUCCESS that lists what is deleted."""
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


def test_a_refused_publication_is_withdrawn_and_its_files_are_gone(store: FakeStore) -> None:
    """What comes to the output's name meanwhile is not ours, and stays; of ours nothing becomes visible."""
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
def test_a_foreign_file_at_a_parts_name_is_not_overwritten(kind: Kind) -> None:
    """Another program knows nothing of our path lock."""
    store = FakeStore(kind)
    commit = make_commit(store)
    winners = prepare(commit)
    store.put(f"{OUTPUT}/part-00001.txt", b"mine")
    with pytest.raises(CommitRefused, match="does not belong to this job"):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert files(store) == ["part-00001.txt"] and store.read(f"{OUTPUT}/part-00001.txt")[0] == b"mine"


def test_a_lost_winner_is_damage_and_not_a_new_run(store: FakeStore) -> None:
    """A lifecycle rule may eat a pending upload; a run that skips it would commit half an output."""
    commit = make_commit(store)
    winners = prepare(commit)
    store.pending.clear()
    for path in [path for path in store.objects if "/data/" in path]:
        del store.objects[path]
    with pytest.raises(CorruptData, match="is lost"):
        commit.publish(winners)
    assert seen_by_readers(store) is None


def test_stale_listings_cost_leftovers_and_nothing_else() -> None:
    """Only clean-up lists; what it does not see, a later one finds."""
    store = StaleListings("multipart")
    commit = make_commit(store)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)
    commit.clean_up()
    commit.clean_up()
    assert len(store.objects) == 3


@pytest.mark.parametrize("kind", KINDS)
def test_a_probe_finds_out_what_a_store_ignores(kind: Kind) -> None:
    """A condition that is sent and ignored is worse than none: it looks like a promise."""
    good = probe(FakeStore(kind), "test/probe")
    assert (good.kind, good.create, good.swap) == (kind, True, True)
    weak = probe(WithoutConditions(kind), "test/probe")
    assert (weak.kind, weak.create, weak.swap) == (kind, False, False)
    assert any("conditional" in text for text in weak.missing()) and len(weak.missing()) == 3


def test_a_store_that_completes_an_upload_twice_gets_a_manifest_only() -> None:
    """A late completion would bring a deleted file back."""

    class Keeps(FakeStore):
        def release(self, staged: object, *, if_absent: bool = False) -> bool:
            kept = dict(self.pending)
            done = super().release(staged, if_absent=if_absent)  # type: ignore[arg-type]
            self.pending = kept
            return done

    assert probe(Keeps(), "test/probe").kind == "manifest"


def test_a_store_that_cannot_move_is_found_before_any_work_and_gets_a_manifest() -> None:
    """fake-gcs-server answers 400 to moveTo: the job would fail when all its work is done."""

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
def test_gc_keeps_what_a_manifest_lists_where_the_store_could_do_more(kind: Kind) -> None:
    """gc knows the store, not how the dead job wrote there: it must not take a committed file for a pending one."""
    store = FakeStore(kind)
    commit = make_commit(store, commit="manifest")
    commit.publish(prepare(commit))
    place = StoreOutput(f"s3://{OUTPUT}", OUTPUT, store)
    for leftover in place.leftovers():
        place.delete(leftover)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


def test_a_store_that_decides_a_condition_before_it_writes_is_found_out() -> None:
    """One request after another looks right there; two clusters would both publish."""

    class Hasty(FakeStore):
        def create(self, path: str, data: bytes) -> bool:
            is_absent = self.head(path) is None
            if path.endswith(".lock"):
                together.wait()  # Both have looked.
            if is_absent:
                self.put(path, data)
            return is_absent

    together = threading.Barrier(2, timeout=30)
    found = probe(Hasty(), "test/probe")
    assert (found.create, found.swap) == (False, False) and any("conditional" in text for text in found.missing())


def test_a_probe_takes_a_creation_that_is_not_complete_for_no_failure() -> None:
    """S3 refuses the second of two creations with 409 while the first is still at work: nothing can be read yet."""

    class Conflicts(FakeStore):
        def create(self, path: str, data: bytes) -> bool:
            if path.endswith(".lock") and not refused:
                refused.append(path)
                return False
            return super().create(path, data)

    refused: list[str] = []
    assert probe(Conflicts(), "test/probe").create and refused


def test_the_words_of_a_store_are_in_the_refusal(store: FakeStore) -> None:
    """ "Remote I/O error" says neither what was asked nor why it was refused."""
    commit = make_commit(store)
    winners = prepare(commit)

    def gate(request: str, path: str) -> None:
        if path.endswith("COMMIT.json"):
            raise to_os_error(RuntimeError("the bucket's\n quota is used up"), path)

    store.gate = gate
    with pytest.raises(CommitRefused, match="RuntimeError: the bucket's quota is used up"):
        commit.publish(winners)


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_runs_on_a_store_without_conditions(kind: Kind) -> None:
    """It is said before; the job itself still ends with all or nothing."""
    store = WithoutConditions(kind)
    commit = make_commit(store, if_exists="error", conditions=False)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)


def test_a_manifest_output_on_a_store_that_could_do_more() -> None:
    """output.commit = manifest: files stay where they were written, and one request swaps the output."""
    store = FakeStore("multipart")
    for number, parts in ((1, 3), (2, 2)):
        commit = make_commit(store, number, commit="manifest")
        run_job(commit, parts)
        assert seen_by_readers(store) == expected(commit, parts)
    assert len(files(store)) == 3 and isinstance(commit, ObjectStoreCommitter)
