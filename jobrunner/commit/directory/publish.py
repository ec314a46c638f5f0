"""Publish a decided output on a file system, or retract it. Runs in worker processes.

    COMMIT.json ──► winners' files into final/ ──► _SUCCESS ──► (old output moved away) ──► rename(final, output)

Any process may do or repeat any step, after a pause of any length. This is safe because each operation either touches
only paths that belong to this job alone, or is one of two renames:

- rename(final, output): there is only one `final`. After the rename it is gone, and nobody can make it again.
- rename(output, old/output): `old/output` is occupied before the output gets its name, even if nothing was replaced. So
  this rename can never take away our own output. After the staging directory has become trash, it can take away no
  later output either.

A publisher may lose the staging directory at any point, because another process has published or retracted, and has
cleaned up. The publisher then gets FileNotFoundError and looks again: first at the staging directory, then at the
output. If the staging directory is gone at the first look, and the output is not ours at the second, this can never
change.

Files get their part names by the move into final/. Those of the old output lose them when the rename is durable, and
not before, because a retraction must be able to put the old output back by one rename.

All this assumes that the host sees the job's storage. The committer proves that before it reports a refusal.
"""

import errno
import os
import uuid
from collections.abc import Callable

import msgspec

from jobrunner.commit.directory.disk import Disk, is_directory, rename_unless_occupied
from jobrunner.commit.directory.paths import BAD_RECORDS, PLACEHOLDER, SUCCESS, Instance, StagingPaths, staged_name
from jobrunner.commit.directory.staging import (
    find_instance,
    hide_replaced_output,
    hide_withdrawn_output,
    move_to_trash,
    restore_old_output,
)
from jobrunner.commit.manifest import (
    CommitRecord,
    decode_manifest,
    encode_manifest,
    encode_record,
    listed_names,
    make_manifest,
)
from jobrunner.errors import CommitRefused, CorruptData
from jobrunner.failpoints import failpoint
from jobrunner.ids import JobId
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner

_ROUNDS_MAX = 20  # A round ends early only if another process got further meanwhile, so a few are enough.


class OutputState(msgspec.Struct, frozen=True):
    """The state of an output's path.

    `is_free`: nothing is there, or an empty directory. `job`: the job whose output is there. Neither is set if anything
    else is there.
    """

    is_free: bool = False
    job: JobId | None = None


def inspect_output(path: str, disk: Disk) -> OutputState:
    """Return what stood at `path` at some moment during this call."""
    status = disk.stat(path)
    if status is None:
        return OutputState(is_free=True)
    if not is_directory(status):
        return OutputState()
    success = os.path.join(path, SUCCESS)
    for _ in range(2):  # The output may be published between the read and the listing.
        try:
            return OutputState(job=decode_manifest(disk.read(success), where=success).job)
        except CorruptData:
            return OutputState()
        except (FileNotFoundError, NotADirectoryError):
            pass
        except IsADirectoryError:
            return OutputState()
        try:
            if not disk.list(path):
                return OutputState(is_free=True)
        except FileNotFoundError:
            return OutputState(is_free=True)
        except NotADirectoryError:
            return OutputState()
    return OutputState()


def find_foreign_files(path: str, disk: Disk) -> list[str]:
    """Return files that somebody else has put into an output of ours. Replacing the output would delete them."""
    listed, present = listed_names(disk.read(os.path.join(path, SUCCESS))), set(disk.list(path))
    if BAD_RECORDS in present & listed:
        present |= {f"{BAD_RECORDS}/{name}" for name in disk.list(os.path.join(path, BAD_RECORDS))}
    return sorted(present - listed)


class Publisher:
    """Publishes one commit record. Several processes may do so at once."""

    def __init__(self, paths: StagingPaths, record: CommitRecord, disk: Disk) -> None:
        assert paths.job == record.job
        self._paths = paths
        self._record = record
        self._disk = disk

    def publish(self) -> None:
        """Move the winners' files to the output's path, durably.

        Raises CommitRefused if this is impossible, CorruptData if a winner's file is lost, and OSError if a later try
        may succeed.
        """
        for _ in range(_ROUNDS_MAX):
            try:
                if self._publish_once():
                    break
            except FileNotFoundError:
                continue
        else:
            raise OSError(errno.EAGAIN, "the output keeps changing", self._paths.output)
        self._disk.sync_directory(self._paths.parent)
        if self._record.if_exists == "replace":
            hide_replaced_output(self._paths, self._disk)
        failpoint("commit.publish.reported")

    def _publish_once(self) -> bool:
        """Return False if another process interfered: look again."""
        instance = find_instance(self._paths, self._disk)
        has_final = instance is not None and self._disk.stat(instance.final) is not None
        current = inspect_output(self._paths.output, self._disk)
        if current.job == self._paths.job:
            return True
        if instance is None:
            message = f"nothing was published: somebody has deleted the staging directory {self._paths.staging}"
            raise CommitRefused(message, url=self._paths.output)
        if not has_final:
            return self._refuse_if_removed()
        self._refuse_unless_free(current)
        self._write_record()
        self._fill_final(instance)
        if self._record.if_exists == "replace" and not self._move_old_output(current, instance):
            return False
        failpoint("commit.publish.before")
        if not rename_unless_occupied(self._disk, instance.final, self._paths.output):
            return False
        failpoint("commit.publish.after")
        return not self._disk.must_verify or inspect_output(self._paths.output, self._disk).job == self._paths.job

    def _refuse_if_removed(self) -> bool:
        """`final` is gone, and the output is not ours: either the staging directory has become trash, or somebody has
        removed the output after it was published."""
        if find_instance(self._paths, self._disk) is not None:
            message = f"{self._paths.output} was published, and somebody has removed it since"
            raise CommitRefused(message, url=self._paths.output)
        return False

    def _refuse_unless_free(self, current: OutputState) -> None:
        output = self._paths.output
        if current.is_free:
            return
        if current.job is None:
            raise CommitRefused(f"{output} exists and is not an output of jobrunner", url=output)
        if self._record.if_exists == "error":
            raise CommitRefused(f"{output} exists (the output of {current.job})", url=output)

    def _write_record(self) -> None:
        """Write COMMIT.json. From now on anybody can finish the job without the masters. Each try writes equal
        bytes."""
        temporary = self._write_temporary(encode_record(self._record))
        failpoint("commit.record.temp")
        self._disk.rename_record(temporary, self._paths.record)
        self._disk.sync_directory(self._paths.staging)
        failpoint("commit.record.after")

    def _fill_final(self, instance: Instance) -> None:
        """Move the winners' files and _SUCCESS into final/, durably.

        Globs find a file from its move on. So everything that takes time or may fail comes before the first move.
        """
        directories = self._directories(instance)
        for directory in directories:
            self._make_directory(directory)
        if directories:
            self._disk.sync_directory(instance.final)  # Otherwise a power cut may take a directory and its files.
        files = [(winner, file) for winner in self._record.winners for file in winner.files]
        sources = [self._find_file(winner, file, instance) for winner, file in files]
        success = self._write_temporary(encode_manifest(make_manifest(self._record)))
        failpoint("commit.success.temp")
        for source, (winner, file) in zip(sources, files, strict=True):
            target = os.path.join(instance.final, file.file)
            try:
                if source != target:
                    self._disk.rename(source, target)
            except FileNotFoundError:
                if self._find_file(winner, file, instance) != target:
                    raise
            failpoint("commit.move.one")
        failpoint("commit.move.all")
        self._disk.rename_record(success, os.path.join(instance.final, SUCCESS))
        for directory in (*directories, instance.final):
            self._disk.sync_directory(directory)
        failpoint("commit.success.after")

    def _directories(self, instance: Instance) -> set[str]:
        """Return the directories in final/ that winners' files need."""
        names = {os.path.dirname(file.file) for winner in self._record.winners for file in winner.files}
        return {os.path.join(instance.final, name) for name in names if name}

    def _make_directory(self, path: str) -> None:
        """Make a directory in final/ by a rename, which fails if `final` is gone. On some stores mkdir would make
        `final` again."""
        if self._disk.stat(path) is None:
            rename_unless_occupied(self._disk, self._make_temporary(), path)

    def _find_file(self, winner: Winner, file: OutputFile, instance: Instance) -> str:
        """Return the path of a winner's file, in its attempt's directory or in final/, and check its size.

        The file has a hidden name unless an older version has planned the job.
        """
        directory = self._paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
        sources = [os.path.join(directory, staged_name(file.file, is_hidden=is_hidden)) for is_hidden in (True, False)]
        for path in (*sources, os.path.join(instance.final, file.file)):
            status = self._disk.stat(path)
            if status is None:
                continue
            if status.st_size != file.bytes:
                what = f"{path} of attempt {_describe(winner)} has {status.st_size} bytes, not {file.bytes}"
                raise CorruptData(what, url=path)
            return path
        # Files move only from source to target. If neither exists, but `final` still does, the file is lost.
        if self._disk.stat(instance.final) is None:
            raise FileNotFoundError(errno.ENOENT, "moved on", instance.final)
        what = f"{file.file}, written and synced by attempt {_describe(winner)}, is neither in {directory} nor moved"
        raise CorruptData(what, url=sources[0])

    def _move_old_output(self, current: OutputState, instance: Instance) -> bool:
        """Move an old output of ours to old/output, and occupy that path in any case. Return False to look again."""
        if current.job is not None:
            if not rename_unless_occupied(self._disk, self._paths.output, instance.old):
                self._refuse_if_still_there(current.job)
                return False
            failpoint("commit.replace.moved")
            if inspect_output(instance.old, self._disk).job is None:
                message = f"{self._paths.output} was changed by somebody else meanwhile"
                raise CommitRefused(message, url=self._paths.output)  # A retraction puts it back.
            return True
        occupant = self._make_temporary()
        self._disk.mkdir(os.path.join(occupant, PLACEHOLDER))
        rename_unless_occupied(self._disk, occupant, instance.old)
        return True

    def _refuse_if_still_there(self, job: JobId) -> None:
        """old/output is occupied, so the old output was moved away before. Refuse if it is at the output's path
        again."""
        if inspect_output(self._paths.output, self._disk).job == job:
            message = f"{self._paths.output} (the output of {job}) came back after it was moved away"
            raise CommitRefused(message, url=self._paths.output)

    def _make_temporary(self) -> str:
        """Make a directory that will be renamed."""
        path = os.path.join(self._paths.temporary, uuid.uuid4().hex)
        self._disk.mkdir(path)
        return path

    def _write_temporary(self, data: bytes) -> str:
        path = os.path.join(self._paths.temporary, uuid.uuid4().hex)
        self._disk.write_new(path, data)
        return path


def _describe(winner: Winner) -> str:
    return f"{winner.attempt} of partition {winner.partition}"


def retract(paths: StagingPaths, disk: Disk, prove_access: Callable[[], None] = lambda: None) -> bool:
    """Make publication impossible after a refusal. Return True if the output had been published before.

    False means that it is not published and never will be, and that an output that was moved away is back.
    The result is durable. `prove_access` raises if this host does not see the job's storage.
    """
    is_published = _retract_once(paths, disk)
    if is_published is None:  # Either somebody has deleted the job's files, or a mount was missing.
        prove_access()
        is_published = _retract_once(paths, disk)
        prove_access()
    if disk.stat(paths.parent) is not None:
        disk.sync_directory(paths.parent)
    hide_withdrawn_output(paths, disk)
    failpoint("commit.retract.after")
    return bool(is_published)


def _retract_once(paths: StagingPaths, disk: Disk) -> bool | None:
    """Return whether the job is published, or None if no file shows it."""
    move_to_trash(paths, disk)
    failpoint("commit.retract.trash")
    try:
        is_withdrawn = restore_old_output(paths, disk)
    except FileNotFoundError:
        is_withdrawn = False
    if inspect_output(paths.output, disk).job == paths.job:
        return True
    return False if is_withdrawn else None
