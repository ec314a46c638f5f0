"""Publication of a job's output on a file system, and its rollback (retraction). Runs in worker processes.

    COMMIT.json ──► winners' files into final/ ──► _SUCCESS ──► (old output moved away) ──► rename(final, output)

final/ and old/ are in a randomly named subdirectory of the staging directory, the instance (see paths.py).

Any process may run or repeat any step after an arbitrary pause. This is safe because each operation either touches only
paths private to this job, or is one of two renames that can succeed only once: output → old/output, and `final` →
output.

Many files or directories are handled concurrently, but one step ends before the next begins. Within a step, the order
does not matter: a crash leaves some operations done and others not, just as a concurrent publisher does.

All of this assumes that the host sees the job's storage, which the committer verifies before reporting a refusal.
"""

import errno
import os
import uuid
from collections.abc import Callable, Iterable
from itertools import groupby

import msgspec

from jobrunner.commit.directory.disk import Disk, is_directory, rename_unless_occupied
from jobrunner.commit.directory.paths import (
    PLACEHOLDER,
    SUCCESS,
    InstanceDirectory,
    StagingPaths,
    directories_of,
    hidden_name,
)
from jobrunner.commit.directory.replacement import protect_like, read_old_output
from jobrunner.commit.directory.staging import (
    find_instance,
    hide_replaced_output,
    hide_withdrawn_output,
    move_to_trash,
    settle_trash,
)
from jobrunner.commit.listing import LISTING
from jobrunner.commit.manifest import (
    CommitRecord,
    Manifest,
    decode_manifest,
    encode_manifest,
    encode_record,
    listed_directories,
    listed_names,
    make_manifest,
    refuse_dropped_partitions,
    refuse_same_key,
    with_all_files,
)
from jobrunner.data.storage.client_cache import refreshing_once
from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId

# A round is retried only if another process made progress, so a few suffice.
_ROUNDS_MAX = 20


class OutputState(msgspec.Struct, frozen=True):
    """The state of an output path.

    `is_free` means that the path is absent or an empty directory. `manifest` is set if a job's output is there.
    Neither is set if anything else occupies the path.
    """

    is_free: bool = False
    manifest: Manifest | None = None

    @property
    def job(self) -> JobId | None:
        if self.manifest is None:
            return None
        return self.manifest.job


def inspect_output(path: str, disk: Disk) -> OutputState:
    """Return the state of `path` at some instant during this call."""
    status = disk.stat(path)
    if status is None:
        return OutputState(is_free=True)
    if not is_directory(status):
        return OutputState()

    success_path = os.path.join(path, SUCCESS)
    # The output may be published between the read and the listing.
    for _ in range(2):
        try:
            return OutputState(manifest=decode_manifest(disk.read(success_path), where=success_path))
        except CorruptData, IsADirectoryError:
            return OutputState()
        except FileNotFoundError, NotADirectoryError:
            pass

        try:
            if not disk.list(path):
                return OutputState(is_free=True)
        except FileNotFoundError:
            return OutputState(is_free=True)
        except NotADirectoryError:
            return OutputState()
    return OutputState()


@refreshing_once()
def describe_incomplete(path: str, manifest: Manifest, disk: Disk) -> str:
    """Return a message if the output at `path` lacks parts of its manifest, or else "". Raises OSError.

    _SUCCESS alone proves a commit only if directories are renamed atomically, which a mount may merely pretend.
    """
    sizes = {part.path or part.name: part.bytes for part in manifest.files}
    # Only a listing proves that a part is absent, because the mount itself may disappear.
    present = _list_directories(path, directories_of(sizes), disk)
    statuses = map_concurrently(disk.stat, [os.path.join(path, name) for name in sizes])
    missing = [
        name
        for name, status in zip(sizes, statuses, strict=True)
        if name not in present or (status is not None and status.st_size != sizes[name])
    ]

    # The parts are also gone if another job has replaced the output meanwhile.
    if not missing or inspect_output(path, disk).job != manifest.job:
        return ""
    return (
        f"{path} has the {SUCCESS} of job {manifest.job}, but lacks {first_few(missing, 1)}: parts were changed, or "
        "the file system does not rename directories atomically; delete the output, and run the job again"
    )


@refreshing_once()
def find_foreign_files(path: str, disk: Disk) -> list[str]:
    """Return the files in a job output that its manifest does not list. Replacing the output would delete them."""
    listed = listed_names(disk.read(os.path.join(path, SUCCESS)))
    return sorted(_list_directories(path, listed_directories(listed), disk) - listed)


def _list_directories(path: str, directories: Iterable[str], disk: Disk) -> set[str]:
    """Return the relative paths of the entries in an output, and in those of these subdirectories that exist."""
    present = set(disk.list(path))
    for directory in sorted(directories):  # Parents come first.
        if directory in present:
            present |= {f"{directory}/{name}" for name in disk.list(os.path.join(path, directory))}
    return present


def read_listing(paths: StagingPaths, disk: Disk, winner: Winner) -> bytes:
    """Return a winner's file listing. Raises FileNotFoundError if it was cleaned up."""
    directory = paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
    return disk.read(os.path.join(directory, LISTING))


class Publisher:
    """The publisher of one commit record. Several processes may publish concurrently."""

    def __init__(self, paths: StagingPaths, record: CommitRecord, disk: Disk) -> None:
        assert paths.job == record.job
        self._paths = paths
        self._record = record
        self._disk = disk

    def publish(self) -> None:
        """Durably move the winners' files to the output path.

        Raises CommitRefused if that is impossible, CorruptData if a winner's file is lost, and OSError if a retry may
        succeed.
        """
        for _ in range(_ROUNDS_MAX):
            try:
                if self._publish_once():
                    break
            except FileNotFoundError:
                # Another process may have published or retracted the job, and removed the staging directory. The next
                # round finds out what happened.
                continue
        else:
            raise OSError(errno.EAGAIN, "the output keeps changing", self._paths.output)
        # Sync even if another publisher made the rename. It may have died before its own sync, and a power failure
        # would then undo a commit that this process has reported.
        self._disk.sync_directory(self._paths.parent)
        if self._record.mode != "error":
            # This must follow the sync. If a power failure undid the rename, a retraction would restore an old output
            # whose files had hidden names.
            hide_replaced_output(self._paths, self._disk)
        failpoint("commit.publish.reported")

    def _publish_once(self) -> bool:
        """Try to publish. Return False if another process interfered and the caller should retry."""
        # Read the staging directory before the output. In the other order, a second publisher could rename `final`
        # between the two reads, and we would find the files in neither place and refuse a job that is committed.
        instance = find_instance(self._paths, self._disk)
        has_final = instance is not None and self._disk.stat(instance.final) is not None
        current = inspect_output(self._paths.output, self._disk)

        if current.manifest is not None and current.job == self._paths.job:
            if problem := describe_incomplete(self._paths.output, current.manifest, self._disk):
                raise CommitRefused(problem, url=self._paths.output)
            return True
        if instance is None:
            message = f"nothing was published: the staging directory {self._paths.staging} was deleted"
            raise CommitRefused(message, url=self._paths.output)
        if not has_final:
            return self._refuse_if_removed()

        self._refuse_unless_free(current)
        self._read_listings(instance)
        if current.manifest is not None:
            refuse_dropped_partitions(self._record, current.manifest.files)

        # Write COMMIT.json before moving anything. If the whole cluster is lost while the old output is moved away,
        # `recover` needs the list of winners to put the new output in its place.
        self._write_record()
        self._fill_final(instance)
        if self._record.mode != "error" and not self._move_old_output(current, instance):
            return False

        failpoint("commit.publish.before")
        # This rename is the commit. It consumes the only `final`, so a publisher that wakes up late cannot repeat it.
        # It also fails if the target is not empty, so an output that another cluster has just published survives.
        if not rename_unless_occupied(self._disk, instance.final, self._paths.output):
            return False
        failpoint("commit.publish.after")
        return not self._disk.must_verify or inspect_output(self._paths.output, self._disk).job == self._paths.job

    def _refuse_if_removed(self) -> bool:
        """Handle a missing `final` when the output does not belong to this job. Return False to retry.

        Either the staging directory was renamed for deletion, or the output was removed after publication.
        """
        if find_instance(self._paths, self._disk) is not None:
            message = f"{self._paths.output} was published but has since been removed"
            raise CommitRefused(message, url=self._paths.output)
        return False

    def _refuse_unless_free(self, current: OutputState) -> None:
        output = self._paths.output
        if current.is_free:
            return
        if current.job is None:
            raise CommitRefused(f"{output} exists and is not a jobrunner output", url=output)
        refuse_same_key(self._record, current.manifest)
        if self._record.mode == "error":
            raise CommitRefused(f"{output} exists (the output of {current.job})", url=output)

    @refreshing_once()
    def _read_listings(self, instance: InstanceDirectory) -> None:
        try:
            self._record = with_all_files(self._record, lambda winner: read_listing(self._paths, self._disk, winner))
        except FileNotFoundError as error:
            if self._disk.stat(instance.final) is None:
                raise
            raise CorruptData(f"the file listing {error.filename} is lost", url=self._paths.output) from error

    def _write_record(self) -> None:
        """Write COMMIT.json, after which any process can finish the job without the masters. Idempotent."""
        temporary = self._write_temporary(encode_record(self._record))
        failpoint("commit.record.temp")
        self._disk.rename_idempotently(temporary, self._paths.record)
        self._disk.sync_directory(self._paths.staging)
        failpoint("commit.record.after")

    @refreshing_once()
    def _fill_final(self, instance: InstanceDirectory) -> None:
        """Durably move the winners' files and _SUCCESS into final/.

        Globs match a file as soon as it is moved, so all slow or fallible work happens before the first move.
        """
        directories = self._directories(instance)
        for _, level in groupby(sorted(directories, key=_depth), key=_depth):
            map_concurrently(self._make_directory, list(level))
        # Sync the parents of the new directories, or a power failure could lose a directory and its files.
        map_concurrently(self._disk.sync_directory, sorted(set(map(os.path.dirname, directories))))
        files = [(winner, file) for winner in self._record.winners for file in winner.files]
        sources = map_concurrently(lambda entry: self._find_file(*entry, instance), files)
        success_path = self._write_temporary(encode_manifest(make_manifest(self._record)))
        failpoint("commit.success.temp")
        map_concurrently(lambda number: self._move_file(sources[number], *files[number], instance), range(len(files)))
        failpoint("commit.move.all")
        self._disk.rename_idempotently(success_path, os.path.join(instance.final, SUCCESS))
        self._protect_final(instance, directories, [SUCCESS, *(file.file for _, file in files)])
        # Without these syncs, a power failure could keep the rename of final/ but lose some of the moves into it.
        map_concurrently(self._disk.sync_directory, [*directories, instance.final])
        failpoint("commit.success.after")

    def _protect_final(self, instance: InstanceDirectory, directories: list[str], files: list[str]) -> None:
        """Give final/ the protection of the old output. If that has been moved away, a publisher has done so before."""
        if old := read_old_output(self._paths.output, self._disk):
            relative = [os.path.relpath(path, instance.final) for path in directories]
            protect_like(old, instance.final, directories=relative, files=files, disk=self._disk)

    def _move_file(self, source: str, winner: Winner, file: OutputFile, instance: InstanceDirectory) -> None:
        """Move a winner's file into final/, unless another process has."""
        target = os.path.join(instance.final, file.file)
        try:
            if source != target:
                self._disk.rename(source, target)
        except FileNotFoundError:
            # The view of the caller is older than the other process's move.
            with refreshing_once():
                if self._find_file(winner, file, instance) != target:
                    raise
        failpoint("commit.move.one")

    def _directories(self, instance: InstanceDirectory) -> list[str]:
        """Return the subdirectories of final/, parents first. With several outputs, even empty outputs get one."""
        names = directories_of(file.file for winner in self._record.winners for file in winner.files)
        if len(self._record.formats) > 1:
            names |= {entry.output for entry in self._record.formats}
        return [os.path.join(instance.final, name) for name in sorted(names)]

    def _make_directory(self, path: str) -> None:
        """Create a directory in final/ by a rename, since on some stores mkdir would recreate a missing `final`."""
        if self._disk.stat(path) is None:
            rename_unless_occupied(self._disk, self._make_temporary(), path)

    def _find_file(self, winner: Winner, file: OutputFile, instance: InstanceDirectory) -> str:
        """Locate a winner's file in its attempt directory or in final/, and check its size."""
        directory = self._paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
        source = os.path.join(directory, hidden_name(file.file))
        for path in (source, os.path.join(instance.final, file.file)):
            status = self._disk.stat(path)
            if status is None:
                continue
            if status.st_size != file.bytes:
                message = f"{path} of attempt {_describe(winner)} has {status.st_size} bytes, not {file.bytes}"
                raise CorruptData(message, url=path)
            return path
        # Files only move from source to target. If neither exists but `final` does, the file is lost.
        if self._disk.stat(instance.final) is None:
            raise FileNotFoundError(errno.ENOENT, "another process has moved it", instance.final)
        message = f"{file.file}, written and synced by attempt {_describe(winner)}, is neither in {directory} nor moved"
        raise CorruptData(message, url=source)

    def _move_old_output(self, current: OutputState, instance: InstanceDirectory) -> bool:
        """Move any previous job output to old/output, or occupy that path with a placeholder. Return False to retry."""
        if current.job is not None:
            if not rename_unless_occupied(self._disk, self._paths.output, instance.old):
                self._refuse_if_still_there(current.job)
                return False
            failpoint("commit.replace.moved")

            # A rename takes whatever is at the path, and a user or another cluster may have replaced the output since
            # we inspected it. Check what was really moved, because cleanup is going to delete it.
            moved = inspect_output(instance.old, self._disk)
            if moved.job is None:
                message = f"{self._paths.output} was modified concurrently"
                raise CommitRefused(message, url=self._paths.output)  # Retraction restores it.
            refuse_same_key(self._record, moved.manifest)
            return True

        # A paused publisher may have seen an old output that has since been deleted. If old/output stayed free, that
        # publisher would wake up and move this job's own output there. A rename replaces an empty directory, so the
        # placeholder directory must not be empty.
        placeholder = self._make_temporary()
        self._disk.mkdir(os.path.join(placeholder, PLACEHOLDER))
        rename_unless_occupied(self._disk, placeholder, instance.old)
        return True

    def _refuse_if_still_there(self, job: JobId) -> None:
        """Refuse if the old output is back at the output path, although old/output shows that it was moved away."""
        if inspect_output(self._paths.output, self._disk).job == job:
            message = f"{self._paths.output} (the output of {job}) reappeared after it was moved away"
            raise CommitRefused(message, url=self._paths.output)

    def _make_temporary(self) -> str:
        path = os.path.join(self._paths.temporary, uuid.uuid4().hex)
        self._disk.mkdir(path)
        return path

    def _write_temporary(self, data: bytes) -> str:
        path = os.path.join(self._paths.temporary, uuid.uuid4().hex)
        self._disk.write_new(path, data)
        return path


def _depth(path: str) -> int:
    return path.count(os.sep)


def _describe(winner: Winner) -> str:
    return f"{winner.attempt} of partition {winner.partition}"


def retract(paths: StagingPaths, disk: Disk, prove_access: Callable[[], None] = lambda: None) -> bool:
    """Fence off publication after a refusal. Return True if the output was already published.

    False means that it is not and never will be published, and that any replaced output has been restored. The result
    is durable. `prove_access` raises if this host cannot see the job's storage.
    """
    is_published = _retract_once(paths, disk)
    if is_published is None:
        # Either the job's files were deleted, or a mount was missing.
        prove_access()
        is_published = _retract_once(paths, disk)
        prove_access()
    if disk.stat(paths.parent) is not None:
        # The masters end the job based on this result, so a power failure must undo neither the fence nor the
        # publication.
        disk.sync_directory(paths.parent)
    hide_withdrawn_output(paths, disk)
    failpoint("commit.retract.after")
    return bool(is_published)


def _retract_once(paths: StagingPaths, disk: Disk) -> bool | None:
    """Return whether the job is published, or None if the files give no evidence either way."""
    # Fence first, and check afterwards. Once the trash is settled, both renames of a paused publisher fail, so it can
    # neither publish a job that we report as withdrawn nor remove the restored output.
    move_to_trash(paths, disk)
    failpoint("commit.retract.trash")
    try:
        is_withdrawn = settle_trash(paths, disk)
    except FileNotFoundError:
        is_withdrawn = False
    manifest = inspect_output(paths.output, disk).manifest
    if manifest is not None and manifest.job == paths.job:
        return not describe_incomplete(paths.output, manifest, disk)
    if is_withdrawn:
        return False
    return None
