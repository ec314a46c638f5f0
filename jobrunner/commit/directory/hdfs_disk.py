"""Commit file operations on HDFS and similar systems, whose renames are atomic but lack POSIX semantics.

The differences, and how they are handled:

- A rename onto an existing directory may move the source into it, report success without effect, or report failure
  after succeeding. Each rename is therefore verified, and undone if it moved into a directory (storage/hdfs.py).
- A rename cannot overwrite a file. COMMIT.json and _SUCCESS are deterministic, so an existing copy is kept.
- mkdir creates missing parents, so a stale attempt can leave an empty staging directory, which `jobrunner gc` deletes.
  It cannot be published, because it lacks the directory final/ (see paths.py), which only the job's setup creates.
- A closed file is as durable as the store guarantees, so there is nothing to sync.

`can_replace` means that a probe has shown that the store rejects a rename onto an existing directory. Only then can an
output be replaced; otherwise a stale publisher could move the new output away.
"""

import errno
import os
import posixpath
import stat
import uuid

from jobrunner.commit.directory.disk import WritableFile, mkdir_if_missing, write_and_close
from jobrunner.data.storage.hdfs import FileTree, RenameResult, rename_and_check
from jobrunner.data.storage.object_store import os_errors
from jobrunner.data.storage.protection import Protection
from jobrunner.support.errors import CommitRefused

_TRIES = 3  # For renames that report success but have no effect.
_MODES = {True: stat.S_IFDIR | 0o755, False: stat.S_IFREG | 0o644}  # Keyed by `is_directory`.


class RenameDisk:
    """The file operations of the directory committer (its `Disk` interface), on an HDFS client (a `FileTree`)."""

    must_verify = True  # The publisher must check the output after renaming it.

    def __init__(self, tree: FileTree, *, can_replace: bool) -> None:
        self._tree = tree
        self._can_replace = can_replace

    def mkdir(self, path: str) -> None:
        self._require_parent(path)
        if self._tree.info(path) is not None:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self._tree.make(path)

    def make_protected(self, path: str, protection: Protection) -> None:
        mkdir_if_missing(self, path)
        self.protect(path, protection)

    def protection(self, path: str) -> Protection | None:
        return self._tree.protection(path)

    def protect(self, path: str, protection: Protection) -> None:
        self._tree.protect(path, protection)

    def claim(self, path: str) -> None:
        """Create a directory exclusively by renaming a temporary directory to `path`. Only one rename can succeed."""
        self._require_parent(path)
        unique_name = uuid.uuid4().hex
        candidate = f"{posixpath.dirname(path)}/.{unique_name}"
        self._tree.make(f"{candidate}/{unique_name}")
        try:
            self.rename(candidate, path)
        except OSError as error:
            self._tree.delete(candidate)
            if error.errno == errno.ENOTEMPTY:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path) from error
            raise

    def make_parents(self, path: str) -> None:
        self._tree.make(path)

    def rename(self, source: str, target: str) -> None:
        if not self._can_replace:
            self._clear_target(source, target)

        # Retrying is safe, because the source can be moved only once.
        for _ in range(_TRIES):
            result = rename_over_empty(self._tree, source, target)
            if result is not RenameResult.NOTHING:
                break
        if result is RenameResult.GONE:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
        if result is RenameResult.NOTHING:
            raise OSError(errno.EAGAIN, "the rename reported success but had no effect", target)
        if result is RenameResult.INSIDE and self._can_replace:
            message = f"{target}: a rename moved into a directory that exists, although the store refused that before"
            raise CommitRefused(message, url=target)
        if result is not RenameResult.DONE:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)

    def rename_idempotently(self, source: str, target: str) -> None:
        try:
            self.rename(source, target)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            # The target exists and has the same content.
            self._tree.delete(source)

    def write_new(self, path: str, data: bytes) -> None:
        write_and_close(self.open_new(path), data)

    def open_new(self, path: str) -> WritableFile:
        self._require_parent(path)
        return TreeSink(self._tree, path)

    def read(self, path: str) -> bytes:
        entry = self._tree.info(path)
        if entry is not None and entry.is_directory:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return self._tree.read(path)

    def list(self, path: str) -> list[str]:
        return self._tree.list(path)

    def stat(self, path: str) -> os.stat_result | None:
        entry = self._tree.info(path)
        if entry is None:
            return None
        return os.stat_result((_MODES[entry.is_directory], 0, 0, 1, 0, 0, entry.bytes, 0, 0, 0))  # Mode and size.

    def sync_directory(self, path: str) -> None:
        if self._tree.info(path) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def rmdir(self, path: str) -> None:
        if self._tree.list(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._tree.delete_empty(path)

    def remove_tree(self, path: str) -> None:
        self._tree.delete(path)

    def _require_parent(self, path: str) -> None:
        parent = posixpath.dirname(path)
        if self._tree.info(parent) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), parent)

    def _clear_target(self, source: str, target: str) -> None:
        """Delete an empty target and reject any other, since the rename would move `source` inside an existing one."""
        entry = self._tree.info(target)
        if entry is None or self._tree.info(source) is None:
            return
        if not entry.is_directory:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
        self.rmdir(target)


def rename_over_empty(tree: FileTree, source: str, target: str) -> RenameResult:
    """Rename a path. As on POSIX, a directory replaces an empty one."""
    result = rename_and_check(tree, source, target)
    if result is not RenameResult.OCCUPIED:
        return result
    try:
        if tree.list(target):
            return result
        tree.delete_empty(target)
    except OSError:
        return result
    return rename_and_check(tree, source, target)


class TreeSink:
    """A file open for writing. `sync` closes it, because only a closed file is complete."""

    def __init__(self, tree: FileTree, path: str) -> None:
        self._path = path
        self._file = tree.write(path)

    def write(self, data: memoryview) -> None:
        with os_errors(self._path):
            self._file.write(bytes(data))

    def sync(self) -> None:
        self.close()

    def close(self) -> None:
        with os_errors(self._path):
            self._file.close()
