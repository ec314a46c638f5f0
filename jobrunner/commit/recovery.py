"""Look after an output without any master: finish decided jobs (`recover`), and list or delete leftovers (`gc`).

COMMIT.json exists only for a job whose commit was decided. So finishing such a job is always right, even while a master
does the same. Staging files without COMMIT.json may belong to a running job: only delete them if you know that none
runs.
"""

import os
from enum import StrEnum
from typing import Protocol

import msgspec

from jobrunner.commit.directory.disk import Disk, PosixDisk, RetryPolicy, is_directory
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.paths import PLACEHOLDER, Instance, StagingPaths, parse_staging_path, staging_paths_at
from jobrunner.commit.directory.publish import Publisher, inspect_output, retract
from jobrunner.commit.directory.staging import clean_up, delete_sentinel, find_instance, move_to_trash
from jobrunner.commit.manifest import CommitRecord, decode_record
from jobrunner.commit.object_store.paths import ROOT, StorePaths, check_store_url, job_of_staging_path
from jobrunner.commit.object_store.publish import StorePublisher, clean_up_store
from jobrunner.commit.object_store.staging import inspect_store_output, withdraw_all
from jobrunner.errors import CommitRefused, CorruptData
from jobrunner.ids import JobId
from jobrunner.storage.capabilities import open_store
from jobrunner.storage.hdfs import RENAME_SCHEMES, open_tree
from jobrunner.storage.object_store import ManifestStore, ObjectStore, Staged
from jobrunner.storage.urls import canonical_url, is_local, local_path, refuse_password, scheme_of, shown_url

_RETRY = RetryPolicy(tries_max=10, retry_ms=500)


class RecoveryOutcome(StrEnum):
    PUBLISHED = "published"  # The output is complete, or was published and replaced since. Nothing is left beside it.
    WITHDRAWN = "withdrawn"  # The commit had been refused. An old output is back, and nothing is left beside it.
    REFUSED = "refused"  # The output cannot be published now. The staging files are kept.
    UNDECIDED = "undecided"  # There is no COMMIT.json, so nothing was ever visible. The staging files are kept.


class Recovered(msgspec.Struct, frozen=True):
    job: JobId
    output: str
    outcome: RecoveryOutcome
    detail: str = ""


class Leftover(msgspec.Struct, frozen=True):
    """Files that one job has left and that are not part of an output, or unfinished uploads, which name no job.

    `is_decided`: only `recover` may remove the files, because the job can still be published or holds the output that
    it replaces. `path`: where the files are, for people.
    """

    job: JobId
    files: int = 0
    uploads: tuple[Staged, ...] = ()
    is_decided: bool = False
    path: str = ""


class OutputLocation(Protocol):
    """The path of an output, with the files that jobs have left there."""

    def leftovers(self) -> list[Leftover]: ...
    def delete(self, leftover: Leftover) -> None: ...

    def discard(self, job: JobId) -> None:
        """Delete the files of a job whose masters are gone for good, unless it is decided. Raises OSError."""
        ...

    def recover(self) -> list[Recovered]: ...
    def delete_lone_sentinel(self, job: JobId) -> None:
        """Delete the sentinel of an ended job, unless the job has other files here."""
        ...


def open_location(url: str) -> OutputLocation:
    """Raises SpecError if no output can be at this URL."""
    refuse_password(url, "OUTPUT")
    output = canonical_url(url)
    if is_local(url):
        return DirectoryOutput(output, PosixDisk())
    check_store_url(output)
    store, path = open_store(output)
    if scheme_of(output) in RENAME_SCHEMES and not store.list_files(f"{path}/{ROOT}"):
        return DirectoryOutput(path, RenameDisk(open_tree(output)[0], refuses=False))  # False is safe on all of them.
    return StoreOutput(output, path, store)


# --- file systems that rename directories -----------------------------------------------------------------------------


class DirectoryOutput(msgspec.Struct, frozen=True):
    """An output with staging directories beside it."""

    path: str
    disk: Disk

    def leftovers(self) -> list[Leftover]:
        leftovers = []
        for job, paths in sorted(_staging_of(self.path, self.disk).items()):
            files = self._count_files(paths.staging) + self._count_files(paths.trash)
            places = (paths.staging, paths.trash, next(paths.sentinels()))
            path = next((place for place in places if self.disk.stat(place) is not None), paths.staging)
            leftovers.append(Leftover(job, files, is_decided=self._is_decided(paths), path=path))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        clean_up(staging_paths_at(self.path, leftover.job), self.disk)

    def discard(self, job: JobId) -> None:
        paths = staging_paths_at(self.path, job)
        if self._is_decided(paths):
            return
        # A publisher may outlive its masters for a moment. After the rename it can do nothing, so look again.
        is_moved = self.disk.stat(paths.staging) is not None and move_to_trash(paths, self.disk)
        if is_moved and self.disk.stat(paths.trashed(paths.record)) is not None:
            self.disk.rename(paths.trash, paths.staging)
        else:
            clean_up(paths, self.disk)

    def recover(self) -> list[Recovered]:
        return recover(self.path, disk=self.disk)

    def _is_decided(self, paths: StagingPaths) -> bool:
        if self.disk.stat(paths.record) is not None:
            return True
        # A retraction that was killed has left the replaced output in the trash.
        instances = [
            Instance(f"{commit}/{name}")
            for commit in (paths.commit, paths.trashed(paths.commit))
            for name in self._names_in(commit)
        ]
        return any(self._names_in(instance.old) not in ([], [PLACEHOLDER]) for instance in instances)

    def _names_in(self, directory: str) -> list[str]:
        try:
            return self.disk.list(directory)
        except (FileNotFoundError, NotADirectoryError):
            return []

    def delete_lone_sentinel(self, job: JobId) -> None:
        paths = staging_paths_at(self.path, job)
        if self.disk.stat(paths.staging) is None and self.disk.stat(paths.trash) is None:
            delete_sentinel(paths, self.disk)

    def _count_files(self, path: str) -> int:
        """Count files below a directory, even while others change it."""
        status = self.disk.stat(path)
        if not is_directory(status):
            return int(status is not None)
        try:
            return sum(self._count_files(f"{path}/{name}") for name in self.disk.list(path))
        except (FileNotFoundError, NotADirectoryError):
            return 0


def recover(output_or_staging: str, *, disk: Disk | None = None, retry: RetryPolicy = _RETRY) -> list[Recovered]:
    """Publish every decided job at an output, or the job of one staging directory. The result is sorted by job id.

    Safe to repeat. Raises CorruptData if a COMMIT.json or a winner's file is damaged, and StorageFailed or OSError if
    the disk fails.
    """
    disk = disk or PosixDisk()
    path = os.path.abspath(local_path(output_or_staging, "output"))
    own = parse_staging_path(path)
    jobs = {own[0].job: own[0]} if own else _staging_of(path, disk)
    return [_recover_job(paths, disk, retry) for _, paths in sorted(jobs.items())]


def _staging_of(output: str, disk: Disk) -> dict[JobId, StagingPaths]:
    """Return the jobs that have a staging directory, or its trash, beside an output."""
    parent = os.path.dirname(output)
    parsed = (parse_staging_path(os.path.join(parent, name)) for name in disk.list(parent))
    return {paths.job: paths for paths, _ in filter(None, parsed) if paths.output == output}


def _recover_job(paths: StagingPaths, disk: Disk, retry: RetryPolicy) -> Recovered:
    if disk.stat(paths.record) is None:
        if disk.stat(paths.staging) is not None:
            return Recovered(paths.job, paths.output, RecoveryOutcome.UNDECIDED, f"{paths.staging} has no COMMIT.json")
        return _finish_trash(paths, disk)
    record = decode_record(disk.read(paths.record), where=paths.record)
    if record.job != paths.job:
        raise CorruptData(f"{paths.record} is of {record.job}", url=paths.record)
    instance = find_instance(paths, disk)
    was_published = instance is not None and disk.stat(instance.final) is None
    current = inspect_output(paths.output, disk).job
    if was_published and current != paths.job:
        clean_up(paths, disk)
        return Recovered(paths.job, paths.output, RecoveryOutcome.PUBLISHED, "and replaced or removed since")
    refused = _refuse_older(record, current, output=paths.output, staging=paths.staging)
    if refused is not None:
        return refused
    try:  # Publish beside the staging directory, not at the recorded path: this host may mount the disk elsewhere.
        retry.run(Publisher(paths, record, disk).publish, what="publish", url=paths.output)
    except CommitRefused as error:
        return Recovered(paths.job, paths.output, RecoveryOutcome.REFUSED, error.message)
    clean_up(paths, disk)
    return Recovered(paths.job, paths.output, RecoveryOutcome.PUBLISHED)


def _refuse_older(record: CommitRecord, current: JobId | None, *, output: str, staging: str) -> Recovered | None:
    """Refuse to replace the output of a job that was submitted later: nobody wants the older output back."""
    is_newer = current is not None and current > record.job  # Ids sort by time, unless users chose them.
    if record.if_exists != "replace" or not is_newer:
        return None
    reason = f"{shown_url(output)} is the output of {current}, which is newer"
    detail = f"{reason}: delete {shown_url(staging)}, or move that output away to have this one"
    return Recovered(record.job, output, RecoveryOutcome.REFUSED, detail)


def _finish_trash(paths: StagingPaths, disk: Disk) -> Recovered:
    """Finish a retraction or a clean-up. Retracting a published job changes nothing and says that it is published."""
    if disk.stat(paths.trash) is None and inspect_output(paths.output, disk).job != paths.job:
        return Recovered(paths.job, paths.output, RecoveryOutcome.UNDECIDED, f"there is no {paths.staging}")
    published = retract(paths, disk)
    clean_up(paths, disk)
    return Recovered(paths.job, paths.output, RecoveryOutcome.PUBLISHED if published else RecoveryOutcome.WITHDRAWN)


# --- object stores ----------------------------------------------------------------------------------------------------


class StoreOutput(msgspec.Struct, frozen=True):
    """An output with staging files below it. `path` is the path that fsspec uses."""

    url: str
    path: str
    store: ObjectStore

    def leftovers(self) -> list[Leftover]:
        """Return leftovers by job. A file that the output's manifest lists is none, whichever job wrote it."""
        files = self.store.list_files(f"{self.path}/{ROOT}")
        uploads = self.store.uploads(self.path)
        counted = self._counted_files()
        jobs = {job for file in files if (job := job_of_staging_path(file)) is not None and file not in counted}
        leftovers = []
        for job in sorted(jobs):
            paths = self._paths(job)
            left = [file for file in files if file.startswith(f"{paths.staging}/") and file not in counted]
            # COMMIT.json alone was written by a publisher that woke up after the job was cleaned up.
            is_decided = paths.record in left and (paths.marker in left or paths.replaced in left)
            leftovers.append(
                Leftover(job, len(left), is_decided=is_decided, path=f"{shown_url(self.url)}/{ROOT}/{job}")
            )
        if uploads:
            leftovers.append(Leftover(JobId(""), uploads=tuple(uploads)))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        """Withdraw and delete. The job must not run. Raises OSError."""
        if leftover.job:
            clean_up_store(self._paths(leftover.job), self.store)
        for upload in leftover.uploads:
            self.store.withdraw(upload)

    def discard(self, job: JobId) -> None:
        def is_undecided() -> bool:
            return any(one.job == job and not one.is_decided for one in self.leftovers())

        if is_undecided():
            # A publisher may outlive its masters for a moment. Without its reservation it leaves the old output alone.
            withdraw_all(self._paths(job), self.store)
            if is_undecided():
                self.delete(Leftover(job))

    def recover(self, retry: RetryPolicy = _RETRY) -> list[Recovered]:
        """Publish every decided job. The result is sorted by job id. Safe to repeat. Raises CorruptData, OSError."""
        return [self._recover_job(leftover, retry) for leftover in self.leftovers() if leftover.job]

    def delete_lone_sentinel(self, job: JobId) -> None:
        paths = self._paths(job)
        if self.store.list_files(paths.staging) == [paths.sentinel]:
            self.store.delete(paths.sentinel)

    def _recover_job(self, leftover: Leftover, retry: RetryPolicy) -> Recovered:
        job, paths = leftover.job, self._paths(leftover.job)
        if not leftover.is_decided:
            detail = f"{shown_url(paths.staging)} has no COMMIT.json"
            return Recovered(job, self.url, RecoveryOutcome.UNDECIDED, detail)
        record = decode_record(self.store.read(paths.record)[0], where=paths.record)
        current = inspect_store_output(paths, self.store).job
        refused = _refuse_older(record, current, output=self.url, staging=paths.staging)
        if refused is not None:
            return refused
        store = self.store if record.commit == self.store.kind else ManifestStore(self.store)
        try:
            retry.run(StorePublisher(paths, record, store).publish, what="publish", url=self.url)
        except CommitRefused as error:
            return Recovered(job, self.url, RecoveryOutcome.REFUSED, error.message)
        clean_up_store(paths, store)
        return Recovered(job, self.url, RecoveryOutcome.PUBLISHED)

    def _paths(self, job: JobId) -> StorePaths:
        return StorePaths(self.url, self.path, job)

    def _counted_files(self) -> set[str]:
        """Return staging files that the output's manifest lists: those of a `manifest` output."""
        paths = self._paths(JobId(""))
        return {paths.part(part.path) for part in inspect_store_output(paths, self.store).parts if part.path}
