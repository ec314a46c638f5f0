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
import stat
import uuid
from collections.abc import Callable, Sequence
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.object_store import os_errors, retry_call, to_os_error
from jobrunner.data.storage.protection import Protection
from jobrunner.data.storage.urls import scheme_of

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

T = TypeVar("T")

# Stores with atomic directory rename. Never add a store where fsspec copies and deletes (S3, adlfs): no probe can prove
# that a rename is atomic.
RENAME_SCHEMES = frozenset({"hdfs", "webhdfs"})

_PERMISSION_BITS = 0o1777  # HDFS uses higher ones as flags.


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

    def protection(self, path: str) -> Protection | None:
        """Return the protection of an existing path, or None if the server reports none."""

    def protect(self, path: str, protection: Protection) -> None:
        """Give a path this protection. It keeps its owner."""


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

    def protection(self, path: str) -> Protection | None:
        info = self._send(path, lambda: self._filesystem.info(path))
        if "permission" not in info:
            return None
        bits = int(info["permission"], 8) if self._is_web else info["permission"]
        kind = stat.S_IFDIR if info["type"] == "directory" else stat.S_IFREG
        entries = self._acl_entries(path, info)
        acl = ",".join(entry for entry in entries if not entry.startswith("default:"))
        default_acl = ",".join(entry for entry in entries if entry.startswith("default:"))
        return Protection(kind | bits & _PERMISSION_BITS, "", info["group"], acl.encode(), default_acl.encode())

    def _acl_entries(self, path: str, info: dict[str, Any]) -> Sequence[str]:
        """Return entries such as "user:ann:r-x". Those that the permission bits hold are left out."""
        if not self._is_web:
            return list(self._send(path, lambda: self._filesystem.acl_entries(path)))
        if not info.get("aclBit"):
            return []
        response = self._send(path, lambda: call_webhdfs(self._filesystem, "GETACLSTATUS", path))
        return list(response.json()["AclStatus"]["entries"])

    def protect(self, path: str, protection: Protection) -> None:
        current = self.protection(path)
        if current is None or current == protection:
            return
        mode = protection.mode & _PERMISSION_BITS
        if current.group != protection.group:
            try:
                self._change(path, "SETOWNER", group=str(protection.group))
            except PermissionError:
                mode = current.narrowed(protection).mode & mode
        if (current.acl, current.default_acl) != (protection.acl, protection.default_acl):
            # Setting only an access ACL would leave the default one. The mode fills in the first two entries.
            self._change(path, "REMOVEACL")
            entries = [b"user::rwx,other::---", protection.acl or b"group::---", protection.default_acl]
            self._change(path, "SETACL", aclspec=b",".join(filter(None, entries)).decode())
        self._change(path, "SETPERMISSION", permission=f"{mode:o}")

    def _change(self, path: str, operation: str, **parameters: str) -> None:
        if self._is_web:
            self._send(path, lambda: call_webhdfs(self._filesystem, operation, path, method="put", **parameters))
        else:
            self._send(path, lambda: self._filesystem.change_protection(path, operation, *parameters.values()))


def open_tree(url: str) -> tuple[FileTree, str]:
    """Return the tree for a URL and the path in it. The scheme must be in RENAME_SCHEMES. Raises SpecError, OSError."""
    try:
        filesystem, path = open_filesystem(url)
    except OSError as error:
        raise to_os_error(error, url) from error
    return FsspecTree(filesystem, scheme_of(url)), path.rstrip("/")


def close_to_readers(url: str) -> None:
    """Close a directory to the classes of users that cannot write to it. Raises SpecError, OSError."""
    tree, path = open_tree(url)
    if current := tree.protection(path):
        closed = (stat.S_IRWXG | stat.S_IRWXO) & ~current.writer_bits
        tree.protect(path, msgspec.structs.replace(current, mode=current.mode & ~closed))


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
        except FileNotFoundError, NotADirectoryError:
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
    except FileNotFoundError, NotADirectoryError:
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
