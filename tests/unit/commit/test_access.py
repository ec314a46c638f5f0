"""Commit steps report no outcome on hosts that cannot see the job's storage, and never delete the only output."""

import contextlib
import errno
import os
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.disk import Disk
from jobrunner.commit.manifest import decode_manifest
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.data.storage.object_store import Kind, StagedObject
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, JobrunnerError, StagingGone, StorageFailed
from tests.support.commits.commit_fixtures import (
    FaultyDisk,
    beside,
    contents,
    make_plan,
    no_sleep,
    open_location,
    prepare,
    run_job,
)
from tests.support.commits.disk import CommitDisk
from tests.support.stores.fakes import FakeStore
from tests.support.stores.jobs import OUTPUT, expected, files, seen_by_readers


def committer(output: Path | str, number: int, disk: Disk | None = None) -> DirectoryCommitter:
    return DirectoryCommitter(make_plan(number, str(output), "overwrite"), disk=disk, sleep=no_sleep)


def store_committer(store: FakeStore, number: int, kind: str | None = None) -> ObjectStoreCommitter:
    plan = make_plan(number, f"s3://{OUTPUT}", "overwrite", kind or store.kind)
    return ObjectStoreCommitter(plan, store=store, sleep=no_sleep)


class Killed(BaseException):
    pass


class Mount:
    """A host's view of a disk, which appears as an empty mount point for the operation indices in `gone`."""

    must_verify = False

    def __init__(self, shared: CommitDisk, gone: range = range(0), *, killed_at: str = "") -> None:
        self._shared, self._local, self._gone, self._killed_at = shared, CommitDisk(), gone, killed_at
        self._local.mkdir("/mnt")
        self.operations = 0

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def operation(*arguments: Any) -> Any:
            if name == "rename" and arguments[1] == self._killed_at:
                raise Killed
            self.operations += 1
            return getattr(self._local if self.operations in self._gone else self._shared, name)(*arguments)

        return operation


def replacement(*, is_published: bool) -> tuple[CommitDisk, Winners]:
    """Return a disk on which the publisher of job 2 died, before or after its last rename."""
    disk = CommitDisk()
    disk.mkdir("/mnt")
    run_job(committer("/mnt/out", 1, disk))
    winners = prepare(committer("/mnt/out", 2, disk))
    with contextlib.suppress(Killed):
        committer("/mnt/out", 2, Mount(disk, killed_at="" if is_published else "/mnt/out")).publish(winners)
    return disk, winners


def job_at_output(disk: CommitDisk) -> int | None:
    if disk.stat("/mnt/out") is None:
        return None
    return int(decode_manifest(disk.read("/mnt/out/_SUCCESS"), where="").job[-1])


@pytest.mark.parametrize("is_published", [False, True])
@pytest.mark.parametrize("step", ["publish", "retract", "clean_up"])
@pytest.mark.long
def test_step_outcome_is_correct_whenever_mount_disappears(step: str, is_published: bool) -> None:
    """The mount disappears at each operation in turn, and returns a few operations later or never."""
    for first in count(1):
        for length in (1, 2, 3, 5, 8, 13, 10_000):
            disk, winners = replacement(is_published=is_published)
            mount = Mount(disk, range(first, first + length))
            outcome = "failed"
            with contextlib.suppress(JobrunnerError):
                arguments = [winners] if step == "publish" else []
                outcome = getattr(committer("/mnt/out", 2, mount), step)(*arguments)
            if outcome in (None, "published"):
                assert job_at_output(disk) == 2, (first, length)
            if outcome == "withdrawn":
                assert job_at_output(disk) == 1, (first, length)
            committer("/mnt/out", 2, disk).clean_up()
            assert job_at_output(disk) in ((2,) if is_published else (1, 2)), (first, length)
            assert disk.list("/mnt") == ["out"]
        if mount.operations < first:
            break
    assert first > 5


@pytest.mark.parametrize("is_published", [False, True])
def test_host_without_mount_reports_no_outcome(is_published: bool) -> None:
    disk, winners = replacement(is_published=is_published)
    blind = committer("/mnt/out", 2, Mount(disk, range(10_000)))
    for step in (blind.prove_access, blind.set_up, lambda: blind.publish(winners), blind.retract):
        with pytest.raises(StagingGone, match="/mnt is not the directory that the submitter saw"):
            step()
    assert not blind.clean_up()


def test_deleted_staging_directory_is_refusal_if_sentinel_is_visible() -> None:
    disk = CommitDisk()
    commit = committer("/out", 1, disk)
    winners = prepare(commit)
    disk.remove_tree(commit.paths.staging)
    with pytest.raises(CommitRefused, match=r"the staging directory .* was deleted"):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"
    assert commit.clean_up() and disk.list("/") == []


def test_cleanup_without_retraction_restores_old_output(tmp_path: Path) -> None:
    output = tmp_path / "out"
    run_job(committer(output, 1))
    old = contents(output)
    winners = prepare(committer(output, 2))
    read_only = FaultyDisk(lambda name, path: OSError(errno.EROFS, "") if path == str(output) else None)
    with pytest.raises(CommitRefused):
        committer(output, 2, read_only).publish(winners)
    with pytest.raises(StorageFailed):
        committer(output, 2, read_only).clean_up()
    assert not output.exists()
    committer(output, 2).clean_up()
    assert contents(output) == old and beside(output) == []


def test_sentinel_creates_no_parents_and_is_deleted_after_job(tmp_path: Path) -> None:
    """A parent that the submitter creates might not be writable for the workers' user."""
    commit = committer(tmp_path / "a" / "b" / "out", 1)
    commit.write_sentinel()
    assert os.listdir(tmp_path) == [f".out.jr-{commit.paths.job}-check"]
    run_job(commit)
    assert os.listdir(tmp_path) == ["a"] and os.listdir(tmp_path / "a" / "b") == ["out"]


def test_gc_deletes_sentinel_of_job_that_never_started(tmp_path: Path) -> None:
    commit = committer(tmp_path / "out", 1)
    commit.write_sentinel()
    location = open_location(str(tmp_path / "out"))
    (leftover,) = location.leftovers()
    assert (leftover.job, leftover.is_decided) == (commit.paths.job, False)
    location.delete(leftover)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("kind", ["multipart", "move", "manifest"])
def test_worker_with_different_store_at_url_reports_no_outcome(kind: Kind) -> None:
    store, other = FakeStore(kind), FakeStore(kind)
    winners = prepare(store_committer(store, 1))
    blind = store_committer(other, 1)
    for step in (blind.set_up, lambda: blind.publish(winners), blind.retract):
        with pytest.raises(StagingGone, match="not in the store that the submitter saw"):
            step()
    assert not blind.clean_up() and files(other) == []
    commit = store_committer(store, 1)
    assert commit.retract() == commit.retract() == "withdrawn"
    assert commit.clean_up() and files(store) == []


class FailingReleases(FakeStore):
    is_down = False

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        if self.is_down and staged.target.endswith("part-00001.txt"):
            raise OSError(errno.EREMOTEIO, "503 Slow Down")
        return super().release(staged, if_absent=if_absent)


@pytest.mark.parametrize("kind", ["multipart", "move"])
def test_partial_replacement_is_rolled_forward(kind: Kind) -> None:
    """Rolling back would leave neither the old nor the new output."""
    store = FailingReleases(kind)
    run_job(store_committer(store, 1))
    commit = store_committer(store, 2)
    winners = prepare(commit)
    store.is_down = True
    with pytest.raises(CommitRefused, match="Slow Down"):
        commit.publish(winners)
    with pytest.raises(StorageFailed, match="Slow Down"):
        commit.retract()
    with pytest.raises(StorageFailed, match="jobrunner recover"):
        commit.clean_up()
    store.is_down = False
    assert commit.retract() == "published"
    commit.clean_up()
    assert seen_by_readers(store) == expected(commit)
    assert files(store) == ["_SUCCESS", "part-00000.txt", "part-00001.txt"]
