"""The object store interface for publishing outputs, and a generic implementation for any fsspec filesystem.

    store.stage(target, source) ──► write ──► StagedObject ──► release(staged): visible at its path    (or withdraw)

`kind` determines how files are staged. A release is safe to repeat at any time, because the first release consumes the
source:

    multipart  an incomplete upload to the final path; a release completes it (S3)
    move       an object at a temporary path; a release moves it (GCS)
    manifest   an object that stays where it was written; the manifest makes it part of the output (all other stores)

Paths are fsspec paths ("bucket/key"). A version is the store's etag or generation, or "" if it has none. All client
library errors are converted to OSError, whose errno indicates whether a retry may succeed.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar

import msgspec

from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.data.storage.retries import send
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.errors import CommitRefused, JobrunnerError
from jobrunner.support.system.portability.selection import REMOTE_IO_ERROR

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

T = TypeVar("T")

Kind = Literal["multipart", "move", "manifest"]

# An entry of a listing by fsspec. Its keys vary by store.
Info = dict[str, Any]

# On these stores, fsspec creates a file with one conditional request. Elsewhere it checks first and then writes.
_ATOMIC_CREATE = frozenset({"abfs", "memory"})
_WRITE_BYTES = 8 << 20
_CREATE_TRIES_MAX = 20
# Errors from servers that do not support a request or its precondition.
NOT_SUPPORTED = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP})


class ObjectStatus(msgspec.Struct, frozen=True):
    """The status of an object. `metadata` is what was passed to `stage`, or {} if the store does not keep it."""

    bytes: int
    version: str
    metadata: dict[str, str]


class StagedObject(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A handle to a complete, durable file that has not been released yet. Any process can release it."""

    target: str  # The final path.
    source: str  # The upload id or the object's path.
    pieces: list[str] = []  # Etags of the upload's parts.


def create_or_read(store: ObjectStore, path: str, data: bytes) -> tuple[bytes, str]:
    """Create a file unless it exists. Return its content, and its version if it already existed.

    If several callers race with different data, all of them get the winner's data.
    """
    for _ in range(_CREATE_TRIES_MAX):
        if store.create(path, data):
            return data, ""

        # The file may have been deleted in the meantime, or a concurrent create may be incomplete.
        with contextlib.suppress(FileNotFoundError):
            return store.read(path)
    raise OSError(errno.EAGAIN, "the file keeps changing", path)


class ObjectSink(Protocol):
    """A staged file that is open for writing."""

    @property
    def staged(self) -> StagedObject: ...
    def write(self, data: memoryview) -> None: ...
    def sync(self) -> None:
        """Make the whole file durable. No writes are allowed afterward."""

    def close(self) -> None:
        """Discard the file unless it was synced. Idempotent."""


class ObjectStore(Protocol):
    @property
    def kind(self) -> Kind: ...
    @property
    def endpoint(self) -> str:
        """The URL of the server, or "" if it is unknown."""

    @property
    def sends_conditional_create(self) -> bool:
        """True if the library sends `create` as one conditional request. The store may still ignore the condition."""

    @property
    def can_withdraw(self) -> bool:
        """True if a file from `reserve` can be withdrawn (cancelled), so that a later fill or release has no effect."""

    def read(self, path: str) -> tuple[bytes, str]:
        """Return the content and version. Raises FileNotFoundError."""

    def head(self, path: str) -> ObjectStatus | None: ...
    def put(self, path: str, data: bytes) -> None: ...
    def create(self, path: str, data: bytes) -> bool:
        """Create a file. Return False if it exists, possibly because the library retried; see `create_or_read`."""

    def replace(self, path: str, data: bytes, version: str) -> bool:
        """Replace the given version of a file. Return False if the current version differs."""

    def delete(self, path: str) -> None:
        """Delete a file regardless of its version. Does nothing if it does not exist."""

    def delete_many(self, paths: Sequence[str]) -> None:
        """Like `delete`, in any order, and in as few requests as the store allows."""

    def delete_version(self, path: str, version: str) -> bool:
        """Delete a file if `version` is its current version. Otherwise return False."""

    def list_sizes(self, prefix: str) -> dict[str, int]:
        """Like `list_files`, with the size of each file, in any order."""

    def list_files(self, prefix: str) -> list[str]:
        """Return the sorted paths of all files below a directory, given without a trailing slash."""

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        """Stage a small file before its content is known. It is released at most once. Pass the result to `fill`."""

    def fill(self, target: str, reserved: str, data: bytes) -> StagedObject:
        """Write the content of a reserved file. Idempotent. Raises FileNotFoundError if it was withdrawn."""

    def uploads(self, prefix: str) -> list[StagedObject]:
        """Return all incomplete uploads below a directory, or [] if the store has no multipart uploads."""

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink: ...
    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        """Make a file visible at its final path. Return False if `if_absent` is set and the path is taken.

        Raises FileNotFoundError if the source was already consumed or withdrawn.
        """

    def withdraw(self, staged: StagedObject) -> None:
        """Prevent any later release. Does nothing if the file was already released or withdrawn."""


def check_decodable(encoding: str | None, path: str) -> None:
    """Raise OSError for an encoding that readers cannot detect, and would take for text."""
    if encoding in ("br", "deflate", "compress") and encoding != compression_of(path):
        raise OSError(errno.EIO, f"the server sends Content-Encoding {encoding}: use a decoded copy", shown_url(path))


def is_denial(error: BaseException) -> bool:
    """Return True for a permission error. aiohttp and Azure report it as a status code, and gcsfs only in a message."""
    status = getattr(error, "status", None) or getattr(error, "status_code", None)
    return isinstance(error, PermissionError) or status in (401, 403) or str(error).startswith("Forbidden")


def to_os_error(error: BaseException, path: str) -> Exception:
    """Convert a client library's error to an OSError whose errno indicates whether a retry may succeed."""
    if isinstance(error, JobrunnerError):
        return error
    text = " ".join(shown_url(str(error)).split()) or type(error).__name__
    if isinstance(error, FileNotFoundError):
        return FileNotFoundError(errno.ENOENT, text, path)
    if isinstance(error, FileExistsError):
        return FileExistsError(errno.EEXIST, text, path)
    if is_denial(error) or "redential" in type(error).__name__:  # Matches "Credential" and "credential".
        return PermissionError(errno.EACCES, text, path)
    if isinstance(error, OSError) and error.errno is not None:
        return OSError(error.errno, text.removeprefix(f"[Errno {error.errno}] "), path)
    return OSError(REMOTE_IO_ERROR, f"{type(error).__name__}: {text}", path)


@contextlib.contextmanager
def os_errors(path: str) -> Iterator[None]:
    """Apply `to_os_error` to any error, because each client library has its own exception types."""
    try:
        yield
    except Exception as error:
        raise to_os_error(error, path) from error


def retry_call(filesystem: AbstractFileSystem, path: str, call: Callable[[], T]) -> T:
    """Call a filesystem under the retry policy, unless the filesystem already retries its own requests."""
    if getattr(filesystem, "has_retry_policy", False):
        return call()
    return send(filesystem.unstrip_protocol(path), call)


def find_files(filesystem: AbstractFileSystem, path: str) -> dict[str, int]:
    """Return the sizes of all files below a directory, by path. Propagates the client library's errors."""
    # An object store lists all keys with a prefix at once.
    if filesystem.async_impl or has_protocol(filesystem, "s3"):
        entries = filesystem.find(path, detail=True)
        # For a file, adlfs returns a list.
        sizes = {name: entries[name]["size"] for name in entries if name != path}
        return {name: size for name, size in sizes.items() if size or not name.endswith("/")}  # Skip folder markers.
    files = {}
    directories = [path]
    # The loop also visits the directories that it appends. fsspec's own walk would hide errors.
    for directory in directories:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            for info in filesystem.ls(directory, detail=True):
                if info["type"] != "directory":
                    files[info["name"]] = info["size"]
                elif info["name"].strip("/") != directory.strip("/"):
                    directories.append(info["name"])
    return files


class FsspecSink:
    """A sink that writes through fsspec. The file appears at `staged.source` when it is closed."""

    def __init__(
        self, filesystem: AbstractFileSystem, staged: StagedObject, options: dict[str, Any] | None = None
    ) -> None:
        self.staged = staged
        self._filesystem = filesystem
        self._options = options or {}
        self._file: Any = None
        self._data = bytearray()

    def write(self, data: memoryview) -> None:
        self._data += data
        if len(self._data) >= _WRITE_BYTES:
            self._write()

    def sync(self) -> None:
        with os_errors(self.staged.source):
            self._write()
            self._file.close()
            self._file = None

    def close(self) -> None:
        self._data.clear()
        file = self._file
        self._file = None
        if file is not None:
            # Some filesystems cannot discard a partial file. It then appears, and cleanup deletes it.
            with os_errors(self.staged.source):
                if hasattr(file, "discard"):
                    file.discard()
                else:
                    file.close()

    def _write(self) -> None:
        with os_errors(self.staged.source):
            if self._file is None:
                self._file = self._filesystem.open(self.staged.source, "wb", **self._options)
            self._file.write(bytes(self._data))
        self._data.clear()


class GenericStore:
    """A store on any fsspec filesystem. Files stay where they were written."""

    kind: Kind = "manifest"
    can_withdraw = False
    endpoint = ""

    def __init__(self, filesystem: AbstractFileSystem, scheme: str) -> None:
        self.filesystem = filesystem
        self.sends_conditional_create = scheme in _ATOMIC_CREATE

    def _send(self, path: str, request: Callable[[], T]) -> T:
        """Call the library under the retry policy. Raises OSError."""
        self.filesystem.invalidate_cache()
        with os_errors(path):
            return retry_call(self.filesystem, path, request)

    def read(self, path: str) -> tuple[bytes, str]:
        head = self.head(path)
        if head is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", path)
        return bytes(self._send(path, lambda: self.filesystem.cat_file(path))), head.version

    def head(self, path: str) -> ObjectStatus | None:
        try:
            info = self._send(path, lambda: self.filesystem.info(path))
        except FileNotFoundError:
            return None
        if info.get("type") == "directory":
            return None
        version = info.get("generation") or info.get("etag") or info.get("ETag") or ""
        return ObjectStatus(int(info.get("size") or 0), str(version), dict(info.get("metadata") or {}))

    def put(self, path: str, data: bytes) -> None:
        self._send(path, lambda: self.filesystem.pipe_file(path, data))

    def create(self, path: str, data: bytes) -> bool:
        try:
            self._send(path, lambda: self.filesystem.pipe_file(path, data, mode="create"))
        except FileExistsError:
            return False
        return True

    def replace(self, path: str, data: bytes, version: str) -> bool:
        raise CommitRefused(f"{path}: this kind of store cannot replace one version of a file", url=path)

    def delete(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._send(path, lambda: self.filesystem.rm_file(path))

    def delete_many(self, paths: Sequence[str]) -> None:
        map_concurrently(self.delete, paths, serial_max=1)

    def delete_version(self, path: str, version: str) -> bool:
        raise CommitRefused(f"{path}: this kind of store cannot delete one version of a file", url=path)

    def list_files(self, prefix: str) -> list[str]:
        return sorted(self.list_sizes(prefix))

    def list_sizes(self, prefix: str) -> dict[str, int]:
        try:
            sizes = self._send(prefix, lambda: find_files(self.filesystem, prefix))
        except FileNotFoundError:
            return {}
        # Some filesystems add a leading slash to the names that they return.
        stripped_prefix = prefix.strip("/")
        relative = {name.strip("/").removeprefix(stripped_prefix): size for name, size in sizes.items()}
        return {prefix + name: size for name, size in relative.items() if name}

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        return source

    def fill(self, target: str, reserved: str, data: bytes) -> StagedObject:
        """Write nothing. This store cannot reserve a file, so the committer calls `create` instead."""
        return StagedObject(target, reserved)

    def uploads(self, prefix: str) -> list[StagedObject]:
        return []

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink:
        return FsspecSink(self.filesystem, StagedObject(target, source))

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        if self.head(staged.source) is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", staged.source)
        return True

    def withdraw(self, staged: StagedObject) -> None:
        self.delete(staged.source)


class ManifestStore:
    """An adapter that presents another store as kind `manifest`: staged files stay where they were written.

    A staged file's target and source are equal. The underlying store still releases reserved files (_SUCCESS).
    """

    kind: Kind = "manifest"

    def __init__(self, store: ObjectStore) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink:
        return _ManifestSink(self._store, source)

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        if staged.target != staged.source:
            return self._store.release(staged, if_absent=if_absent)
        if self.head(staged.source) is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", staged.source)
        return True

    def withdraw(self, staged: StagedObject) -> None:
        if staged.target == staged.source:
            self.delete(staged.source)
        else:
            self._store.withdraw(staged)


class DeferredSink:
    """A sink that buffers a small file until `sync`, so that all its requests can be sent from another thread."""

    def __init__(self, begin: Callable[[], ObjectSink]) -> None:
        self._begin = begin
        self._sink: ObjectSink | None = None
        self._data = bytearray()

    def write(self, data: memoryview) -> None:
        if self._sink is None and len(self._data) + len(data) < _WRITE_BYTES:
            self._data += data
        else:
            self._open_sink().write(data)

    def sync(self) -> None:
        self._open_sink().sync()

    def close(self) -> None:
        self._data = bytearray()
        if self._sink is not None:
            self._sink.close()

    def _open_sink(self) -> ObjectSink:
        if self._sink is None:
            self._sink = self._begin()
            self._sink.write(memoryview(self._data))
            self._data = bytearray()
        return self._sink


class _ManifestSink(DeferredSink):
    """A sink that releases its file as soon as it is synced. A small file takes one request."""

    def __init__(self, store: ObjectStore, path: str) -> None:
        super().__init__(lambda: store.stage(path, path, {}))
        self.staged = StagedObject(path, path)
        self._store = store

    def sync(self) -> None:
        if self._sink is None:
            self._store.put(self.staged.source, bytes(self._data))
            return
        self._sink.sync()
        if self._sink.staged.source == self.staged.source:
            return
        try:
            self._store.release(self._sink.staged)
        except FileNotFoundError:
            # If the request was repeated, the first one has consumed the source.
            if self._store.head(self.staged.source) is None:
                raise
        self._sink = None

    def close(self) -> None:
        super().close()
        if self._sink is not None and self._sink.staged.source != self.staged.source:
            self._store.withdraw(self._sink.staged)


def has_protocol(filesystem: AbstractFileSystem, name: str) -> bool:
    names = filesystem.protocol
    return name == names if isinstance(names, str) else name in names
