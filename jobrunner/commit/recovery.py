"""Output maintenance without masters: finish decided commits (`recover`), and list or delete leftovers (`gc`).

COMMIT.json exists only once a commit has been decided, so finishing such a job is always safe, even concurrently with
the cluster. Staging files without COMMIT.json may belong to a running job; delete them only if none is running.
"""

import contextlib
import os
from enum import StrEnum
from typing import Protocol

import msgspec

from jobrunner.commit.directory.disk import Disk, PosixDisk, RetryPolicy, is_directory
from jobrunner.commit.directory.paths import (
    PLACEHOLDER,
    InstanceDirectory,
    StagingPaths,
    parse_staging_path,
    staging_paths_at,
)
from jobrunner.commit.directory.publish import Publisher, inspect_output, retract
from jobrunner.commit.directory.staging import clean_up, delete_sentinel, find_instance, find_sentinel, move_to_trash
from jobrunner.commit.manifest import CommitRecord, Manifest, decode_record
from jobrunner.commit.object_store.paths import ROOT, StorePaths, job_of_staging_path
from jobrunner.commit.object_store.publish import StorePublisher, clean_up_store, find_lock_holder, retract_store
from jobrunner.commit.object_store.staging import inspect_store_output, read_marker, withdraw_all
from jobrunner.data.storage.object_store import ManifestStore, ObjectStore, StagedObject
from jobrunner.data.storage.urls import local_path, shown_url
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.ids import JobId
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.system.ownership import other_owner

_RETRY = RetryPolicy(tries_max=10, retry_ms=500)


class RecoveryOutcome(StrEnum):
    PUBLISHED = "published"  # The output was published (and possibly replaced since). No staging files remain.
    WITHDRAWN = "withdrawn"  # The commit was refused and any old output restored. No staging files remain.
    REFUSED = "refused"  # The output cannot be published now. The staging files are kept.
    UNDECIDED = "undecided"  # No COMMIT.json, so nothing was ever visible. The staging files are kept.


class RecoveryResult(msgspec.Struct, frozen=True):
    job: JobId
    output: str
    outcome: RecoveryOutcome
    detail: str = ""


class Leftover(msgspec.Struct, frozen=True):
    """One job's files that are not part of an output, or unfinished uploads, which have no job id.

    `is_decided` means that only `recover` may remove the files, because the job can still be published or holds the
    output that it replaces. `path` is their location, for display.
    """

    job: JobId
    files: int = 0
    uploads: tuple[StagedObject, ...] = ()
    is_decided: bool = False
    path: str = ""


class OutputLocation(Protocol):
    """An output path, together with the files that jobs have left there."""

    def leftovers(self) -> list[Leftover]: ...
    def delete(self, leftover: Leftover) -> None: ...

    def discard(self, job: JobId) -> None:
        """Delete the files of a job whose masters are permanently gone, unless `recover` needs them. Raises OSError."""
        ...

    def delete_if_over(self, job: JobId) -> bool:
        """Delete a job's leftovers and return True if they prove that the job has ended, on whichever cluster."""
        ...

    def recover(self) -> list[RecoveryResult]: ...
    def delete_lone_sentinel(self, job: JobId) -> None:
        """Delete a finished job's sentinel, unless the job has other files here."""
        ...


# --- file systems with atomic rename ---------------------------------------------------------------------------------


class DirectoryOutput(msgspec.Struct, frozen=True):
    """An output whose staging directories are its siblings."""

    path: str
    disk: Disk

    def leftovers(self) -> list[Leftover]:
        leftovers = []
        for job, paths in sorted(_staging_of(self.path, self.disk).items()):
            files = self._count_staged(paths)
            places = (paths.staging, paths.trash, next(paths.sentinels()))
            path = next((place for place in places if self.disk.stat(place) is not None), paths.staging)
            leftovers.append(Leftover(job, files, is_decided=self._is_decided(paths), path=path))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        clean_up(staging_paths_at(self.path, leftover.job), self.disk)

    def discard(self, job: JobId) -> None:
        paths = staging_paths_at(self.path, job)
        if self._is_published(paths):
            self.disk.sync_directory(paths.parent)  # The old output may go only once the new one is durable.
            clean_up(paths, self.disk)
            return
        if self._is_decided(paths):
            return
        # A publisher may briefly outlive its masters. The rename fences it, so check again afterwards.
        is_moved = self.disk.stat(paths.staging) is not None and move_to_trash(paths, self.disk)
        if is_moved and self.disk.stat(paths.trashed(paths.record)) is not None:
            self.disk.rename(paths.trash, paths.staging)
        else:
            clean_up(paths, self.disk)

    def delete_if_over(self, job: JobId) -> bool:
        paths = staging_paths_at(self.path, job)
        # In a shared directory, anyone can create these names, and a cleanup would restore what they hold.
        if isinstance(self.disk, PosixDisk) and (other_owner(paths.staging) or other_owner(paths.trash)):
            return False
        was_cleaning_up = self.disk.stat(paths.staging) is None and self._is_published(paths)
        # The sentinel is created first and deleted last. Only a stale setup creates directories after that.
        is_stale = find_sentinel(paths, self.disk) is None and not self._count_staged(paths)
        if was_cleaning_up or is_stale:
            self.discard(job)
        return was_cleaning_up or is_stale

    def recover(self) -> list[RecoveryResult]:
        return recover(self.path, disk=self.disk)

    def finish_key(self, key: str) -> None:
        """Finish the decided commits of jobs with this key."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # There is no parent, or a job has ended.
            for _, paths in sorted(_staging_of(self.path, self.disk).items()):
                if self._decided_key(paths) == key:
                    _recover_job(paths, self.disk, _RETRY)

    def manifest(self) -> Manifest | None:
        return inspect_output(self.path, self.disk).manifest

    def _decided_key(self, paths: StagingPaths) -> str | None:
        if isinstance(self.disk, PosixDisk) and other_owner(paths.staging):  # Anyone can create such a name.
            return None
        try:
            return text_of(decode_record(self.disk.read(paths.record), where=paths.record).key)
        except (FileNotFoundError, NotADirectoryError, CorruptData):
            return None

    def _is_published(self, paths: StagingPaths) -> bool:
        if inspect_output(self.path, self.disk).job == paths.job:
            return True
        return any(self._names_in(instance.path) == ["old"] for instance in self._instances(paths))

    def _is_decided(self, paths: StagingPaths) -> bool:
        if self.disk.stat(paths.record) is not None:
            return True
        # An interrupted retraction may have left the replaced output in the trash.
        return any(self._names_in(instance.old) not in ([], [PLACEHOLDER]) for instance in self._instances(paths))

    def _instances(self, paths: StagingPaths) -> list[InstanceDirectory]:
        commits = (paths.commit, paths.trashed(paths.commit))
        return [InstanceDirectory(f"{commit}/{name}") for commit in commits for name in self._names_in(commit)]

    def _names_in(self, directory: str) -> list[str]:
        try:
            return self.disk.list(directory)
        except (FileNotFoundError, NotADirectoryError):
            return []

    def delete_lone_sentinel(self, job: JobId) -> None:
        paths = staging_paths_at(self.path, job)
        if self.disk.stat(paths.staging) is None and self.disk.stat(paths.trash) is None:
            delete_sentinel(paths, self.disk)

    def _count_staged(self, paths: StagingPaths) -> int:
        return self._count_files(paths.staging) + self._count_files(paths.trash)

    def _count_files(self, path: str) -> int:
        """Count the files under a directory, tolerating concurrent changes."""
        status = self.disk.stat(path)
        if not is_directory(status):
            return int(status is not None)
        try:
            return sum(self._count_files(f"{path}/{name}") for name in self.disk.list(path))
        except (FileNotFoundError, NotADirectoryError):
            return 0


def recover(output_or_staging: str, *, disk: Disk | None = None, retry: RetryPolicy = _RETRY) -> list[RecoveryResult]:
    """Publish every decided job at an output, or the job of one staging directory. Return the results by job id.

    Idempotent. Raises CorruptData if a COMMIT.json or a winner's file is corrupt, and StorageFailed or OSError on disk
    errors.
    """
    disk = disk or PosixDisk()
    path = os.path.abspath(local_path(output_or_staging, "output"))
    parsed = parse_staging_path(path)
    if parsed is not None:
        paths, _ = parsed
        return [_recover_job(paths, disk, retry)]
    jobs = _staging_of(path, disk)
    return [_recover_job(paths, disk, retry) for _, paths in sorted(jobs.items())]


def _staging_of(output: str, disk: Disk) -> dict[JobId, StagingPaths]:
    """Return the jobs that have a staging or trash directory next to an output."""
    parent = os.path.dirname(output)
    parsed = (parse_staging_path(os.path.join(parent, name)) for name in disk.list(parent))
    return {paths.job: paths for paths, _ in filter(None, parsed) if paths.output == output}


def _recover_job(paths: StagingPaths, disk: Disk, retry: RetryPolicy) -> RecoveryResult:
    if disk.stat(paths.record) is None:
        if disk.stat(paths.staging) is not None:
            return RecoveryResult(
                paths.job, paths.output, RecoveryOutcome.UNDECIDED, f"{paths.staging} has no COMMIT.json"
            )
        return _finish_trash(paths, disk)
    record = decode_record(disk.read(paths.record), where=paths.record)
    if record.job != paths.job:
        raise CorruptData(f"{paths.record} belongs to {record.job}", url=paths.record)
    instance = find_instance(paths, disk)
    was_published = instance is not None and disk.stat(instance.final) is None
    current = inspect_output(paths.output, disk).job
    if was_published and current != paths.job:
        clean_up(paths, disk)
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED, "and replaced or removed since")
    refused = _refuse_older(record, current, output=paths.output, staging=paths.staging)
    if refused is not None:
        return refused
    try:  # Publish next to the staging directory, not at the recorded path: mount points may differ between hosts.
        retry.run(Publisher(paths, record, disk).publish, what="publish", url=paths.output)
    except CommitRefused as error:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.REFUSED, error.message)
    clean_up(paths, disk)
    return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED)


def _refuse_older(record: CommitRecord, current: JobId | None, *, output: str, staging: str) -> RecoveryResult | None:
    """Refuse to replace the output of a more recently submitted job."""
    is_newer = current is not None and current > record.job  # Generated job ids sort by time.
    if record.if_exists == "error" or not is_newer:
        return None
    reason = f"{shown_url(output)} is the output of {current}, which is newer"
    detail = f"{reason}: delete {shown_url(staging)}, or move that output away to publish this one"
    return RecoveryResult(record.job, output, RecoveryOutcome.REFUSED, detail)


def _finish_trash(paths: StagingPaths, disk: Disk) -> RecoveryResult:
    """Finish an interrupted retraction or cleanup. Retracting a published job is a no-op that reports success."""
    if disk.stat(paths.trash) is None and inspect_output(paths.output, disk).job != paths.job:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.UNDECIDED, f"there is no {paths.staging}")
    published = retract(paths, disk)
    clean_up(paths, disk)
    if published:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED)
    return RecoveryResult(paths.job, paths.output, RecoveryOutcome.WITHDRAWN)


# --- object stores ----------------------------------------------------------------------------------------------------


class StoreOutput(msgspec.Struct, frozen=True):
    """An output whose staging files are stored under it. `path` is the fsspec path."""

    url: str
    path: str
    store: ObjectStore

    def leftovers(self) -> list[Leftover]:
        """Return the leftovers by job. Files listed in the output's manifest are excluded, whichever job wrote them."""
        files = self.store.list_files(f"{self.path}/{ROOT}")
        uploads = self.store.uploads(self.path)
        counted = self._counted_files()
        files = [file for file in files if file not in counted]
        jobs = set(filter(None, map(job_of_staging_path, files)))
        leftovers = []
        for job in sorted(jobs):
            paths = self._paths(job)
            left = [file for file in files if file.startswith(f"{paths.staging}/")]
            # A lone COMMIT.json comes from a stale publisher that resumed after cleanup.
            is_decided = paths.record in left and (paths.marker in left or paths.replaced in left)
            leftovers.append(
                Leftover(job, len(left), is_decided=is_decided, path=f"{shown_url(self.url)}/{ROOT}/{job}")
            )
        if uploads:
            leftovers.append(Leftover(JobId(""), uploads=tuple(uploads)))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        """Withdraw and delete a leftover, whose job must not be running. Raises OSError."""
        if leftover.job:
            clean_up_store(self._paths(leftover.job), self.store)
        for upload in leftover.uploads:
            self.store.withdraw(upload)

    def discard(self, job: JobId) -> None:
        def is_undecided() -> bool:
            return any(one.job == job and not one.is_decided for one in self.leftovers())

        if self._is_published(job):
            self.delete(Leftover(job))
        elif is_undecided():
            # A publisher may briefly outlive its masters. Without its reservation it cannot touch the old output.
            withdraw_all(self._paths(job), self.store)
            if is_undecided():
                self.delete(Leftover(job))

    def delete_if_over(self, job: JobId) -> bool:
        paths = self._paths(job)
        left = set(self.store.list_files(paths.staging))
        was_cleaning_up = paths.marker not in left and self._is_published(job)
        # The sentinel is written first and deleted last. Only a stale setup writes these files after that.
        is_stale = left <= {paths.marker, paths.staged_success} and self.store.head(paths.sentinel) is None
        if was_cleaning_up or is_stale:
            self.delete(Leftover(job))
        return was_cleaning_up or is_stale

    def _is_published(self, job: JobId) -> bool:
        return inspect_store_output(self._paths(job), self.store).job == job

    def recover(self, retry: RetryPolicy = _RETRY) -> list[RecoveryResult]:
        """Publish every decided job and return the results by job id. Idempotent. Raises CorruptData or OSError."""
        return [self._recover_job(leftover, retry) for leftover in self.leftovers() if leftover.job]

    def finish_key(self, key: str) -> None:
        """Finish the decided commits of jobs with this key."""
        for leftover in self.leftovers():
            if not leftover.job:
                continue
            paths = self._paths(leftover.job)
            marker = read_marker(paths, self.store)
            if marker is None or marker.key != key:
                continue
            if leftover.is_decided:
                with contextlib.suppress(FileNotFoundError):  # Its own cluster has finished it.
                    self._recover_job(leftover, _RETRY)
            elif find_lock_holder(self._paths(JobId("")), self.store) == leftover.job:
                # It has stopped between the lock and COMMIT.json, and would block every repeat. It has released
                # nothing. Its files stay, because its cluster needs them to end the job if it is only paused.
                retract_store(paths, self.store, can_swap=False)

    def manifest(self) -> Manifest | None:
        return inspect_store_output(self._paths(JobId("")), self.store).manifest

    def delete_lone_sentinel(self, job: JobId) -> None:
        paths = self._paths(job)
        if self.store.list_files(paths.staging) == [paths.sentinel]:
            self.store.delete(paths.sentinel)

    def _recover_job(self, leftover: Leftover, retry: RetryPolicy) -> RecoveryResult:
        job = leftover.job
        paths = self._paths(job)
        if not leftover.is_decided:
            detail = f"{shown_url(paths.staging)} has no COMMIT.json"
            return RecoveryResult(job, self.url, RecoveryOutcome.UNDECIDED, detail)
        record = decode_record(self.store.read(paths.record)[0], where=paths.record)
        current = inspect_store_output(paths, self.store).job
        refused = _refuse_older(record, current, output=self.url, staging=paths.staging)
        if refused is not None:
            return refused
        if record.commit == self.store.kind:
            store = self.store
        else:
            store = ManifestStore(self.store)
        try:
            retry.run(StorePublisher(paths, record, store).publish, what="publish", url=self.url)
        except CommitRefused as error:
            return RecoveryResult(job, self.url, RecoveryOutcome.REFUSED, error.message)
        clean_up_store(paths, store)
        return RecoveryResult(job, self.url, RecoveryOutcome.PUBLISHED)

    def _paths(self, job: JobId) -> StorePaths:
        return StorePaths(self.url, self.path, job)

    def _counted_files(self) -> set[str]:
        """Return the staging files that the manifest lists, which exist only for `manifest` outputs."""
        paths = self._paths(JobId(""))
        return {paths.part(part.path) for part in inspect_store_output(paths, self.store).parts if part.path}
