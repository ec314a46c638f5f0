"""Object stores: the operations that publishing an output needs, and an implementation for any fsspec filesystem.

    store.stage(target, source) ──► write ──► Staged ──► release(staged): the file has its path    (or withdraw)

`kind` says what a staged file is. Anybody may repeat a release at any time, because the first one uses up the source:

    multipart  an unfinished upload to the final path; a release completes it (S3)
    move       an object at a path of its own; a release moves it (GCS)
    manifest   an object that keeps the path where it was written; the manifest says that it counts (all other stores)

Paths are those that fsspec uses ("bucket/key"). A version is the store's etag or generation, or "" if it has none.
All errors of a store's library become OSError. Its errno says whether a later try may succeed.
"""

import contextlib
import errno
from typing import Any, Literal, Protocol

import msgspec

from jobrunner.errors import CommitRefused, JobrunnerError
from jobrunner.storage.urls import shown_url
from jobrunner.system import REMOTE_IO_ERROR

Kind = Literal["multipart", "move", "manifest"]

# On these stores, fsspec creates a file by one conditional request. On others it checks first and writes later.
_ATOMIC_CREATE = frozenset({"abfs", "memory"})
_WRITE_BYTES = 8 << 20
_ROUNDS_MAX = 20
# Errors from servers that do not know a request, or a condition in it.
UNKNOWN_REQUEST = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP})


class Head(msgspec.Struct, frozen=True):
    """Status of an object. `metadata` was passed to `stage`; it is {} if the store keeps none."""

    bytes: int
    version: str
    metadata: dict[str, str]


class Staged(msgspec.Struct, frozen=True):
    """A complete and durable file that is not released yet. Anybody can release it with this value."""

    target: str  # Its final path.
    source: str  # Id of the upload, or path of the object.
    pieces: list[str] = []  # Etags of the upload's parts.


def create_or_read(store: "ObjectStore", path: str, data: bytes) -> tuple[bytes, str]:
    """Create a file unless it exists. Return its content, and its version if this call has not created it.

    If several callers with different data do this at once, one gets its own data back, and the others get the same.
    """
    for _ in range(_ROUNDS_MAX):
        if store.create(path, data):
            return data, ""
        with contextlib.suppress(FileNotFoundError):  # The file was deleted since, or another creation is not complete.
            return store.read(path)
    raise OSError(errno.EAGAIN, "the file keeps changing", path)


class Sink(Protocol):
    """A file that is being written."""

    @property
    def staged(self) -> Staged: ...
    def write(self, data: memoryview) -> None: ...
    def sync(self) -> None:
        """Make the whole file durable. No write may follow."""
        ...

    def close(self) -> None:
        """Discard the file unless it was synced. Safe to repeat."""
        ...


class ObjectStore(Protocol):
    @property
    def kind(self) -> Kind: ...
    @property
    def honours_create(self) -> bool:
        """True if the library sends `create` as one conditional request. The store may still ignore the condition."""
        ...

    @property
    def can_withdraw(self) -> bool:
        """True if `withdraw` works on a reservation: filling or releasing it later does nothing."""
        ...

    def read(self, path: str) -> tuple[bytes, str]:
        """Return content and version. Raises FileNotFoundError."""
        ...

    def head(self, path: str) -> Head | None: ...
    def put(self, path: str, data: bytes) -> None: ...
    def create(self, path: str, data: bytes) -> bool:
        """Return False if the file exists, perhaps because the library sent this request twice. See
        `create_or_read`."""
        ...

    def replace(self, path: str, data: bytes, version: str) -> bool:
        """Return False if the file has another version."""
        ...

    def delete(self, path: str) -> None:
        """Delete any version. Does nothing if the file does not exist."""
        ...

    def delete_version(self, path: str, version: str) -> bool: ...
    def list_files(self, prefix: str) -> list[str]:
        """Return the sorted paths of all files below a directory, which is given without a slash at its end."""
        ...

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        """Reserve a small file that will be released at most once. Pass the result to `fill`."""
        ...

    def fill(self, target: str, reserved: str, data: bytes) -> Staged:
        """Write the content of a reserved file. Safe to repeat. Raises FileNotFoundError if it was withdrawn."""
        ...

    def uploads(self, prefix: str) -> list[Staged]:
        """Return all unfinished uploads to paths below a directory, or [] if the store has no uploads."""
        ...

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> Sink: ...
    def release(self, staged: Staged, *, if_absent: bool = False) -> bool:
        """Give a file its final path. Return False if `if_absent` is set and another file is there.

        Raises FileNotFoundError if the source is used up or withdrawn.
        """
        ...

    def withdraw(self, staged: Staged) -> None:
        """Prevent all later releases. Does nothing if the file was released or withdrawn before."""
        ...


def to_os_error(error: BaseException, path: str) -> Exception:
    """Convert any error of a store's library to an OSError. Its errno says whether a later try may succeed."""
    if isinstance(error, JobrunnerError):
        return error
    text = " ".join(shown_url(str(error)).split()) or type(error).__name__
    if isinstance(error, FileNotFoundError):
        return FileNotFoundError(errno.ENOENT, text, path)
    if isinstance(error, FileExistsError):
        return FileExistsError(errno.EEXIST, text, path)
    if isinstance(error, PermissionError) or "redential" in type(error).__name__:
        return PermissionError(errno.EACCES, text, path)
    if isinstance(error, OSError) and error.errno is not None:
        return OSError(error.errno, text, path)
    return OSError(REMOTE_IO_ERROR, f"{type(error).__name__}: {text}", path)


class FsspecSink:
    """Writes a file through fsspec. It appears at `staged.source` when it is closed."""

    def __init__(self, filesystem: Any, staged: Staged, options: dict[str, Any] | None = None) -> None:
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
        try:
            self._write()
            self._file.close()
            self._file = None
        except Exception as error:
            raise to_os_error(error, self.staged.source) from error

    def close(self) -> None:
        self._data.clear()
        file, self._file = self._file, None
        if file is not None:
            try:  # Some filesystems can only close an incomplete file. Then it appears, and clean-up deletes it.
                file.discard() if hasattr(file, "discard") else file.close()
            except Exception as error:
                raise to_os_error(error, self.staged.source) from error

    def _write(self) -> None:
        try:
            if self._file is None:
                self._file = self._filesystem.open(self.staged.source, "wb", **self._options)
            self._file.write(bytes(self._data))
        except Exception as error:
            raise to_os_error(error, self.staged.source) from error
        self._data.clear()


class GenericStore:
    """Any fsspec filesystem. Files keep the paths where they were written."""

    kind: Kind = "manifest"
    can_withdraw = False

    def __init__(self, filesystem: Any, scheme: str) -> None:
        self.filesystem = filesystem
        self.honours_create = scheme in _ATOMIC_CREATE

    def read(self, path: str) -> tuple[bytes, str]:
        head = self.head(path)
        if head is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", path)
        try:
            return bytes(self.filesystem.cat_file(path)), head.version
        except Exception as error:
            raise to_os_error(error, path) from error

    def head(self, path: str) -> Head | None:
        try:
            self.filesystem.invalidate_cache()
            info = self.filesystem.info(path)
        except FileNotFoundError:
            return None
        except Exception as error:
            raise to_os_error(error, path) from error
        if info.get("type") == "directory":
            return None
        version = info.get("generation") or info.get("etag") or info.get("ETag") or ""
        return Head(int(info.get("size") or 0), str(version), dict(info.get("metadata") or {}))

    def put(self, path: str, data: bytes) -> None:
        try:
            self.filesystem.pipe_file(path, data)
        except Exception as error:
            raise to_os_error(error, path) from error

    def create(self, path: str, data: bytes) -> bool:
        try:
            self.filesystem.pipe_file(path, data, mode="create")
        except FileExistsError:
            return False
        except Exception as error:
            raise to_os_error(error, path) from error
        return True

    def replace(self, path: str, data: bytes, version: str) -> bool:
        raise CommitRefused(f"{path}: this kind of store cannot replace one version of a file", url=path)

    def delete(self, path: str) -> None:
        try:
            self.filesystem.rm_file(path)
        except FileNotFoundError:
            pass
        except Exception as error:
            raise to_os_error(error, path) from error

    def delete_version(self, path: str, version: str) -> bool:
        raise CommitRefused(f"{path}: this kind of store cannot delete one version of a file", url=path)

    def list_files(self, prefix: str) -> list[str]:
        try:
            self.filesystem.invalidate_cache()
            names = self.filesystem.find(prefix)
        except FileNotFoundError:
            return []
        except Exception as error:
            raise to_os_error(error, prefix) from error
        # Some filesystems add a slash before names that were given without one.
        below = prefix.strip("/")
        return sorted(f"{prefix}{name.strip('/').removeprefix(below)}" for name in names if name.strip("/") != below)

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        return source

    def fill(self, target: str, reserved: str, data: bytes) -> Staged:
        """Write nothing: without reservations, the publisher calls `create` instead."""
        return Staged(target, reserved)

    def uploads(self, prefix: str) -> list[Staged]:
        return []

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> Sink:
        return FsspecSink(self.filesystem, Staged(target, source))

    def release(self, staged: Staged, *, if_absent: bool = False) -> bool:
        if self.head(staged.source) is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", staged.source)
        return True

    def withdraw(self, staged: Staged) -> None:
        self.delete(staged.source)


class ManifestStore:
    """Uses another store as one of kind `manifest`: staged files keep the paths where they were written.

    Target and source of such a file are equal. A reserved file (_SUCCESS) is released as on the other store.
    """

    kind: Kind = "manifest"

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self.can_withdraw = store.can_withdraw
        self.reserve, self.fill = store.reserve, store.fill
        self.read, self.head, self.put, self.create = store.read, store.head, store.put, store.create
        self.replace, self.delete, self.delete_version = store.replace, store.delete, store.delete_version
        self.list_files, self.uploads = store.list_files, store.uploads

    @property
    def honours_create(self) -> bool:
        return self._store.honours_create

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> Sink:
        return _ManifestSink(self._store, Staged(source, source), self._store.stage(source, source, metadata))

    def release(self, staged: Staged, *, if_absent: bool = False) -> bool:
        if staged.target != staged.source:
            return self._store.release(staged, if_absent=if_absent)
        if self.head(staged.source) is None:
            raise FileNotFoundError(errno.ENOENT, "no such object", staged.source)
        return True

    def withdraw(self, staged: Staged) -> None:
        if staged.target == staged.source:
            self.delete(staged.source)
        else:
            self._store.withdraw(staged)


class _ManifestSink:
    """Releases the file as soon as it is synced."""

    def __init__(self, store: ObjectStore, staged: Staged, sink: Sink) -> None:
        self.staged = staged
        self._store, self._sink = store, sink

    def write(self, data: memoryview) -> None:
        self._sink.write(data)

    def sync(self) -> None:
        self._sink.sync()
        if self._sink.staged.source != self.staged.source:
            self._store.release(self._sink.staged)

    def close(self) -> None:
        self._sink.close()
        if self._sink.staged.source != self.staged.source:
            self._store.withdraw(self._sink.staged)
