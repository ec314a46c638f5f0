"""HDFS and WebHDFS, which rename a directory atomically.

    hdfs://     RPC to a NameNode             renaming onto an existing directory fails
    webhdfs://  HTTP to a NameNode or HttpFS  likewise, but HttpFS moves the source into that directory instead

The response to a rename cannot be trusted: WebHDFS reports failure with status 200, a proxy may drop the response to a
successful rename, and some servers report success without doing anything. `rename_and_check` therefore verifies the
result.
"""

from __future__ import annotations

import contextlib
import errno
import posixpath
import uuid
from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.object_store import os_errors, retry_call, to_os_error
from jobrunner.data.storage.urls import scheme_of

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

T = TypeVar("T")

# Stores with atomic directory rename. Never add a store where fsspec copies and deletes (S3, adlfs): no probe can prove
# that a rename is atomic.
RENAME_SCHEMES = frozenset({"hdfs", "webhdfs"})


class FileStatus(msgspec.Struct, frozen=True):
    bytes: int
    is_directory: bool


class RenameResult(Enum):
    """The observed effect of a rename, regardless of the server's response."""

    DONE = "done"
    OCCUPIED = "the target exists, and nothing has changed"
    INSIDE = "the source moved into the directory at the target, and was moved back"
    GONE = "the source does not exist"
    NOTHING = "nothing has changed"


class FileTree(Protocol):
    """A file system with absolute paths. All methods raise OSError."""

    def info(self, path: str) -> FileStatus | None: ...
    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""

    def read(self, path: str) -> bytes: ...
    def write(self, path: str) -> Any:
        """Create a file for writing. It is complete once closed."""

    def make(self, path: str) -> None:
        """Create a directory and any missing parents. Does nothing if it exists."""

    def rename(self, source: str, target: str) -> None:
        """Send a rename request. Neither an error nor success is conclusive; see `rename_and_check`."""

    def delete(self, path: str) -> None:
        """Delete a file or, recursively, a directory. Does nothing if it does not exist."""

    def delete_empty(self, path: str) -> None:
        """Delete a directory non-recursively, failing if it is not empty."""


def call_webhdfs(
    filesystem: AbstractFileSystem, operation: str, path: str, *, method: str = "get", **parameters: str
) -> Any:
    """Send a WebHDFS request that fsspec has no method for, and return the HTTP response.

    This is the only use of the private API of fsspec's WebHDFS client, which holds the session and credentials.
    """
    return filesystem._call(operation, method=method, path=path, **parameters)


class FsspecTree:
    def __init__(self, filesystem: AbstractFileSystem, scheme: str) -> None:
        self._filesystem = filesystem
        self._is_web = scheme == "webhdfs"

    def _send(self, path: str, request: Callable[[], T]) -> T:
        """Call the library under the retry policy. Even a rename may be repeated, since its effect is verified."""
        with os_errors(path):
            return retry_call(self._filesystem, path, request)

    def info(self, path: str) -> FileStatus | None:
        try:
            info = self._send(path, lambda: self._filesystem.info(path))
        except FileNotFoundError:
            return None
        return FileStatus(int(info.get("size") or 0), info.get("type") == "directory")

    def list(self, path: str) -> list[str]:
        entry = self.info(path)
        if entry is None:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        if not entry.is_directory:
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        names = self._send(path, lambda: self._filesystem.ls(path, detail=False))
        return sorted(posixpath.basename(name.rstrip("/")) for name in names)

    def read(self, path: str) -> bytes:
        return bytes(self._send(path, lambda: self._filesystem.cat_file(path)))

    def write(self, path: str) -> Any:
        with os_errors(path):
            return self._filesystem.open(path, "wb")

    def make(self, path: str) -> None:
        self._send(path, lambda: self._filesystem.makedirs(path, exist_ok=True))

    def rename(self, source: str, target: str) -> None:
        if self._is_web:
            arguments = {"destination": target, "renameoptions": "NONE"}
            self._send(target, lambda: call_webhdfs(self._filesystem, "RENAME", source, method="put", **arguments))
        else:
            self._send(target, lambda: self._filesystem.mv(source, target))

    def delete(self, path: str) -> None:
        if self.info(path) is None:
            return
        with contextlib.suppress(FileNotFoundError):
            self._send(path, lambda: self._filesystem.rm(path, recursive=True))

    def delete_empty(self, path: str) -> None:
        if self._is_web:
            self._send(path, lambda: call_webhdfs(self._filesystem, "DELETE", path, method="delete", recursive="false"))
        else:
            self._send(path, lambda: self._filesystem.rmdir(path))


def open_tree(url: str) -> tuple[FileTree, str]:
    """Return the tree for a URL and the path in it. The scheme must be in RENAME_SCHEMES. Raises SpecError, OSError."""
    try:
        filesystem, path = open_filesystem(url)
    except OSError as error:
        raise to_os_error(error, url) from error
    return FsspecTree(filesystem, scheme_of(url)), path.rstrip("/")


def rename_and_check(tree: FileTree, source: str, target: str) -> RenameResult:
    """Rename a path and return the effect. Re-raises the server's error if nothing changed, to allow a retry.

    A directory must not be empty, because its contents identify it. If the source ended up inside a directory at the
    target, it is moved back, unless another process has already done so.
    """
    entry = tree.info(source)
    if entry is None:
        return RenameResult.GONE

    children = []
    if entry.is_directory:
        try:
            children = tree.list(source)
        except (FileNotFoundError, NotADirectoryError):
            return RenameResult.GONE

    rename_error: OSError | None = None
    try:
        tree.rename(source, target)
    except OSError as error:
        rename_error = error

    if tree.info(source) is None:
        return _check_target(tree, source, target, children)
    if tree.info(target) is not None:
        return RenameResult.OCCUPIED
    if rename_error is not None:
        raise rename_error
    return RenameResult.NOTHING


def _check_target(tree: FileTree, source: str, target: str, children: list[str]) -> RenameResult:
    """Return the effect of a rename whose source no longer exists. `children` lists the source's entries."""
    entry = tree.info(target)
    if entry is None:
        return RenameResult.GONE
    if not entry.is_directory:
        if children:
            return RenameResult.GONE
        return RenameResult.DONE
    moved_inside = f"{target}/{posixpath.basename(source)}"
    if _contains_all(tree, moved_inside, children):
        tree.rename(moved_inside, source)
        return RenameResult.INSIDE
    if children and _contains_all(tree, target, children):
        return RenameResult.DONE
    return RenameResult.GONE


def _contains_all(tree: FileTree, directory: str, names: list[str]) -> bool:
    """Return whether the path is a directory that contains all `names`. Without names, it must be a file."""
    entry = tree.info(directory)
    if entry is None or entry.is_directory != bool(names):
        return False
    try:
        return not names or set(names) <= set(tree.list(directory))
    except (FileNotFoundError, NotADirectoryError):
        return False


def probe_renames(tree: FileTree, directory: str) -> RenameResult:
    """Return the effect of renaming onto a non-empty directory, tested inside the existing `directory`.

    Only OCCUPIED and INSIDE are safe for publishing. Raises OSError if `directory` is not writable.
    """
    probe = f"{directory}/.jr-probe-{uuid.uuid4().hex}"
    try:
        tree.make(f"{probe}/a/x")
        tree.make(f"{probe}/b/y")
        if rename_and_check(tree, f"{probe}/a", f"{probe}/c") is not RenameResult.DONE:
            return RenameResult.NOTHING
        result = rename_and_check(tree, f"{probe}/c", f"{probe}/b")
        # Try again, because a failed request also looks like OCCUPIED.
        if result is RenameResult.OCCUPIED:
            result = rename_and_check(tree, f"{probe}/c", f"{probe}/b")
        if tree.list(f"{probe}/b") == ["y"]:
            return result
        return RenameResult.DONE
    finally:
        tree.delete(probe)
