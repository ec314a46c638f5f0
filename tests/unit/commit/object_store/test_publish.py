"""Commits to object stores with defects. tests/contract/test_committers.py has the common properties."""

import errno
import threading
from collections.abc import Iterator

import pytest

from jobrunner.commit.object_store.checks import caveats
from jobrunner.commit.object_store.maintenance import StoreLocation
from jobrunner.data.storage.capabilities import probe
from jobrunner.data.storage.object_store import Kind, StagedObject, to_os_error
from jobrunner.support.errors import CommitRefused, CorruptData, StagingGone, StorageFailed
from jobrunner.support.failpoints import arm
from tests.support.commits.commit_fixtures import prepare, run_job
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


@pytest.fixture(params=STORES, ids=lambda p: f"{p[0].__name__}-{p[1]}")
def store(request: pytest.FixtureRequest) -> Iterator[FakeStore]:
    made, kind = request.param
    yield made(kind)
    arm("")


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
    with pytest.raises(StagingGone):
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


def test_output_written_while_the_job_ran_is_kept() -> None:
    """The other job has outranked this job's upload of one part. Releasing the rest would destroy both outputs."""
    store = FakeStore("multipart")
    slow, fast = make_commit(store, 1), make_commit(store, 2)
    winners = prepare(slow, 3)
    run_job(fast, 1)
    with pytest.raises(CommitRefused, match=f"written by {fast.paths.job} while this job ran"):
        slow.publish(winners)
    assert slow.retract() == "withdrawn"
    slow.clean_up()
    assert seen_by_readers(store) == expected(fast, 1) and len(files(store)) == 2 and not store.pending


@pytest.mark.parametrize(("kind", "commit"), [("multipart", "manifest"), ("move", "move")])
def test_output_written_while_the_job_ran_is_replaced_if_parts_are_not_uploads(kind: Kind, commit: str) -> None:
    store = FakeStore(kind)
    slow = make_commit(store, 1, commit=commit)
    winners = prepare(slow)
    run_job(make_commit(store, 2, commit=commit))
    slow.publish(winners)
    assert seen_by_readers(store) == expected(slow)


def test_outranked_part_is_noticed_before_the_old_output_is_overwritten() -> None:
    store = FakeStore("multipart")
    old, new = make_commit(store, 1), make_commit(store, 2)
    run_job(old, 1)
    winners = prepare(new, 2)
    store.delete(f"{OUTPUT}/part-00001.txt")
    with pytest.raises(CorruptData, match=r"part-00001\.txt"):
        new.publish(winners)
    assert new.retract() == "withdrawn"
    assert seen_by_readers(store) == expected(old, 1)


def test_manifest_is_written_after_the_old_one_was_deleted_by_hand() -> None:
    store = FakeStore("multipart")
    run_job(make_commit(store, 1, commit="manifest"))
    commit = make_commit(store, 2, commit="manifest")
    winners = prepare(commit)
    store.delete(f"{OUTPUT}/_SUCCESS")
    commit.publish(winners)
    assert seen_by_readers(store) == expected(commit)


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
            # Nor does a delete outrank the upload.
            self._changed_at.clear()
            done = super().release(staged, if_absent=if_absent)  # type: ignore[arg-type]
            self.pending = kept
            return done

    assert probe(Keeps(), "test/probe").kind == "manifest"


def test_store_without_move_falls_back_to_manifest() -> None:
    """fake-gcs-server returns 400 for moveTo, which would fail the job after all its work."""

    class Unmoved(FakeStore):
        def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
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
    place = StoreLocation(f"s3://{OUTPUT}", OUTPUT, store)
    for leftover in place.leftovers():
        place.delete(leftover)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


def test_probe_detects_non_atomic_conditional_write() -> None:
    """Sequential requests look correct on such a store, but two clusters could both publish."""

    class Hasty(FakeStore):
        def create(self, path: str, data: bytes) -> bool:
            is_absent = self.head(path) is None
            if path.endswith(".lock"):
                # Both have checked the condition.
                together.wait()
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
    commit = make_commit(store, mode="error", conditions=False)
    run_job(commit)
    assert seen_by_readers(store) == expected(commit)


@pytest.mark.parametrize("kind", KINDS)
def test_repeated_requests_do_not_change_the_probe(kind: Kind) -> None:
    store = RepeatedRequests(kind)
    assert probe(store, f"{OUTPUT}/probe") == probe(FakeStore(kind), f"{OUTPUT}/probe")


@pytest.mark.parametrize("point", ["commit.cleanup.trash", "commit.cleanup.after"])
def test_published_job_that_died_in_its_cleanup_is_deleted(store: FakeStore, point: str) -> None:
    """Once STAGE.json is gone, the files alone prove that the job is over. Before that, its masters must be gone."""
    run_job(make_commit(store, 1), 3)
    commit = make_commit(store, 2)
    commit.publish(prepare(commit))
    arm(f"{point}=error")
    with pytest.raises(StorageFailed):
        commit.clean_up()
    location = StoreLocation(f"s3://{OUTPUT}", OUTPUT, store)
    if point == "commit.cleanup.trash":
        assert not location.delete_if_ended(commit.paths.job)
        location.discard(commit.paths.job)
    else:
        assert location.delete_if_ended(commit.paths.job)
    assert seen_by_readers(store) == expected(commit) and len(files(store)) == 3


def test_files_of_a_stale_setup_are_deleted_once_the_sentinel_is_gone(store: FakeStore) -> None:
    commit = make_commit(store)
    commit.write_sentinel()
    commit.set_up()
    location = StoreLocation(f"s3://{OUTPUT}", OUTPUT, store)
    assert not location.delete_if_ended(commit.paths.job)
    commit.delete_sentinel()
    assert location.delete_if_ended(commit.paths.job) and files(store) == []
