"""`recover` and `gc` on a file system with atomic renames. paths.py describes the directories.

A job is "decided" once its COMMIT.json lists the winners. Its trash is its staging directory, renamed for deletion.
An instance directory, commit/<random name>/ in the staging directory, holds final/ (the new output) and old/ (the
replaced output, or PLACEHOLDER if there was none). `paths.record` is COMMIT.json. The sentinel is an empty directory
that the submitter creates, so that workers can check that they see the same storage.
"""

import contextlib
import os

import msgspec

from jobrunner.commit.directory.disk import Disk, PosixDisk, RetryPolicy, is_directory
from jobrunner.commit.directory.paths import (
    PLACEHOLDER,
    InstanceDirectory,
    StagingPaths,
    parse_staging_path,
    staging_paths_at,
)
from jobrunner.commit.directory.publish import Publisher, describe_incomplete, inspect_output, retract
from jobrunner.commit.directory.staging import clean_up, delete_sentinel, find_instance, find_sentinel, move_to_trash
from jobrunner.commit.manifest import Manifest, decode_record
from jobrunner.commit.recovery import RETRY, Leftover, RecoveryOutcome, RecoveryResult, refuse_if_older
from jobrunner.data.storage.urls import local_path
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.ids import JobId
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.system.ownership import other_owner


class DirectoryLocation(msgspec.Struct, frozen=True):
    """An output whose staging directories are its siblings."""

    path: str
    disk: Disk

    def leftovers(self) -> list[Leftover]:
        leftovers = []
        for job, paths in sorted(_staging_paths_by_job(self.path, self.disk).items()):
            files = self._count_staged(paths)
            candidates = (paths.staging, paths.trash, next(paths.sentinels()))
            path = next((path for path in candidates if self.disk.stat(path) is not None), paths.staging)
            leftovers.append(Leftover(job, files, is_decided=self._is_decided(paths), path=path))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        clean_up(staging_paths_at(self.path, leftover.job), self.disk)

    def discard(self, job: JobId) -> None:
        paths = staging_paths_at(self.path, job)
        if self._is_published(paths):
            # Make the new output durable before deleting the old output.
            self.disk.sync_directory(paths.parent)
            clean_up(paths, self.disk)
            return
        if self._is_decided(paths):
            return
        # A surviving publisher can write COMMIT.json until the move to the trash, so look for it again afterwards.
        is_moved = self.disk.stat(paths.staging) is not None and move_to_trash(paths, self.disk)
        if is_moved and self.disk.stat(paths.trashed(paths.record)) is not None:
            self.disk.rename(paths.trash, paths.staging)
        else:
            clean_up(paths, self.disk)

    def delete_if_ended(self, job: JobId) -> bool:
        paths = staging_paths_at(self.path, job)
        # In a shared directory, another user could plant these directories, and a cleanup would restore their content
        # as the output.
        if isinstance(self.disk, PosixDisk) and (other_owner(paths.staging) or other_owner(paths.trash)):
            return False
        was_cleaning_up = self.disk.stat(paths.staging) is None and self._is_published(paths)
        # The sentinel is created first and deleted last. Only a delayed setup task creates directories after that.
        is_stale = find_sentinel(paths, self.disk) is None and not self._count_staged(paths)
        if was_cleaning_up or is_stale:
            self.discard(job)
        return was_cleaning_up or is_stale

    def recover(self) -> list[RecoveryResult]:
        return recover(self.path, disk=self.disk)

    def recover_key(self, key: str) -> None:
        # There is no parent, or a job has ended.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            for _, paths in sorted(_staging_paths_by_job(self.path, self.disk).items()):
                if self._decided_key(paths) == key:
                    _recover_job(paths, self.disk, RETRY)

    def manifest(self) -> Manifest | None:
        return inspect_output(self.path, self.disk).manifest

    def describe_incomplete(self) -> str:
        """Return a message if the output lacks parts of its manifest, or else ""."""
        manifest = self.manifest()
        return describe_incomplete(self.path, manifest, self.disk) if manifest else ""

    def _decided_key(self, paths: StagingPaths) -> str | None:
        # Another user may have planted it.
        if isinstance(self.disk, PosixDisk) and other_owner(paths.staging):
            return None
        try:
            return text_of(decode_record(self.disk.read(paths.record), where=paths.record).key)
        except FileNotFoundError, NotADirectoryError, CorruptData:
            return None

    def _is_published(self, paths: StagingPaths) -> bool:
        if inspect_output(self.path, self.disk).job == paths.job:
            return True
        # The output may have been replaced since. Publishing moves final/ away, which leaves only the old output.
        listings = (set(self._names_in(instance.path)) for instance in self._instances(paths))
        return any(names and names <= {"old", "obsolete"} for names in listings)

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
        except FileNotFoundError, NotADirectoryError:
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
        except FileNotFoundError, NotADirectoryError:
            return 0


def recover(output_or_staging: str, *, disk: Disk | None = None, retry: RetryPolicy = RETRY) -> list[RecoveryResult]:
    """Publish every decided job at an output, or the job of one staging directory. Return the results by job id.

    Idempotent. Raises CorruptData if a COMMIT.json or a winner's file is corrupt, and StorageFailed or OSError on disk
    errors.
    """
    disk = disk or PosixDisk()
    path = os.path.abspath(local_path(output_or_staging, "output"))
    parsed = parse_staging_path(path)
    if parsed is not None:
        return [_recover_job(parsed, disk, retry)]
    jobs = _staging_paths_by_job(path, disk)
    return [_recover_job(paths, disk, retry) for _, paths in sorted(jobs.items())]


def _staging_paths_by_job(output: str, disk: Disk) -> dict[JobId, StagingPaths]:
    """Return the jobs that have a staging or trash directory next to an output."""
    parent = os.path.dirname(output)
    parsed = (parse_staging_path(os.path.join(parent, name)) for name in disk.list(parent))
    return {paths.job: paths for paths in filter(None, parsed) if paths.output == output}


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

    # As in the publisher, read `final` before the output, because the job's own cluster may be publishing right now.
    instance = find_instance(paths, disk)
    was_published = instance is not None and disk.stat(instance.final) is None
    current_job = inspect_output(paths.output, disk).job
    if was_published and current_job != paths.job:
        clean_up(paths, disk)
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED, "and replaced or removed since")

    refusal = refuse_if_older(record, current_job, output=paths.output, staging=paths.staging)
    if refusal is not None:
        return refusal

    # Publish next to the staging directory, not at the recorded path: mount points may differ between hosts.
    try:
        retry.run(Publisher(paths, record, disk).publish, step="publish", url=paths.output)
    except CommitRefused as error:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.REFUSED, error.message)

    clean_up(paths, disk)
    return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED)


def _finish_trash(paths: StagingPaths, disk: Disk) -> RecoveryResult:
    """Finish an interrupted retraction or cleanup. Retracting a published job is a no-op that reports success."""
    if disk.stat(paths.trash) is None and inspect_output(paths.output, disk).job != paths.job:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.UNDECIDED, f"there is no {paths.staging}")
    published = retract(paths, disk)
    clean_up(paths, disk)
    if published:
        return RecoveryResult(paths.job, paths.output, RecoveryOutcome.PUBLISHED)
    return RecoveryResult(paths.job, paths.output, RecoveryOutcome.WITHDRAWN)
