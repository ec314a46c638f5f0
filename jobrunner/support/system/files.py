"""A file system interface, atomic file replacement, and directory helpers.

The simulator implements the same interface with a disk that loses data. Only two things are guaranteed after a crash:
the bytes written before a file's `sync`, and the names that existed at their directory's `sync_dir`. Everything else
may have been persisted partially and in any order.
"""

import contextlib
import errno
import fcntl
import io
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any, Protocol, TypeVar

from jobrunner.support.system.disk_limit import claim_space
from jobrunner.support.system.portability.files_and_sockets import sync_data

_BUFFER_BYTES = 1 << 18


@contextmanager
def name_in_errors(path: str | None) -> Iterator[None]:
    """Add `path` to an OSError that has no file name."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = path
        raise


def make_directories(path: str | os.PathLike[str], *, levels: int) -> None:
    """Create up to `levels` missing trailing directories of `path`. Raises FileNotFoundError if more are missing.

    Unlike os.makedirs, this does not recreate a deleted cluster or worker directory.
    """
    with contextlib.suppress(FileExistsError):
        try:
            os.mkdir(path, 0o700)
        except FileNotFoundError:
            if levels <= 1:
                raise
            make_directories(os.path.dirname(path), levels=levels - 1)
            os.mkdir(path, 0o700)


def clamp_offset(offset: int, size: int) -> int:
    """Clamp a read offset to `size` bytes. A negative offset is relative to the end."""
    if offset < 0:
        return max(0, size + offset)
    return min(offset, size)


class _NamedFile(io.FileIO):
    def write(self, data: Any) -> int:
        claim_space(str(self.name), memoryview(data).nbytes)
        with name_in_errors(str(self.name)):
            return super().write(data) or 0


def open_with_named_errors(path: str | os.PathLike[str], mode: str = "w") -> io.BufferedWriter:
    """Open a buffered binary file that keeps to the disk limit, and whose errors have its path. `mode` is w, x or a."""
    return io.BufferedWriter(_NamedFile(os.fspath(path), mode), _BUFFER_BYTES)


logger = logging.getLogger(__name__)
T = TypeVar("T")

TEMPORARY = ".tmp"

# Retry interval while file descriptors are exhausted.
_DESCRIPTOR_RETRY_S = 0.02

_TRIES_PER_WARNING = 250


class FileHandle(Protocol):
    """An open file."""

    def append(self, data: bytes | bytearray) -> None: ...

    def write(self, offset: int, data: bytes | bytearray) -> None:
        """Write `data` at `offset`, which must not exceed the file size.

        After a crash before `sync`, each sector has either its old or its new content. After a failed `sync`, the
        kernel may drop unwritten bytes. Writing the same bytes again makes them durable at the next `sync`. Bytes that
        were already durable survive a crash during such a rewrite.
        """

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes, fewer at the end of the file."""

    def size(self) -> int: ...

    def truncate(self, length: int) -> None: ...

    def sync(self) -> None: ...

    def close(self) -> None: ...


class FileSystem(Protocol):
    """File operations. All of them raise OSError."""

    def make_dir(self, directory: str) -> None:
        """Create a directory with mode 0700, and its parents, unless it exists."""

    def lock(self, path: str) -> FileHandle:
        """Open `path` and lock it until the file is closed. Raises BlockingIOError if another process has the lock."""

    def list(self, directory: str) -> list[str]:
        """Return the names in `directory`, sorted."""

    def create(self, path: str) -> FileHandle:
        """Create a file, or truncate an existing one."""

    def open(self, path: str) -> FileHandle: ...

    def rename(self, old: str, new: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def sync_dir(self, directory: str) -> None: ...


class RealFile:
    def __init__(self, fd: int) -> None:
        self._fd = fd

    def append(self, data: bytes | bytearray) -> None:
        self.write(self.size(), data)

    def write(self, offset: int, data: bytes | bytearray) -> None:
        written = os.pwrite(self._fd, data, offset)
        while written < len(data):
            written += os.pwrite(self._fd, memoryview(data)[written:], offset + written)

    def read(self, offset: int, length: int) -> bytes:
        data = os.pread(self._fd, length, offset)
        while len(data) < length and (more := os.pread(self._fd, length - len(data), offset + len(data))):
            data += more
        return data

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def truncate(self, length: int) -> None:
        os.ftruncate(self._fd, length)

    def sync(self) -> None:
        sync_data(self._fd)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
        # A second close could hit a reused descriptor.
        self._fd = -1


class _VolatileFile(RealFile):
    def sync(self) -> None:
        pass


class RealFileSystem:
    """File operations on the real file system.

    Descriptor exhaustion does not indicate a disk failure, so operations wait for a free descriptor. If `waits` is
    False, they raise instead.
    """

    def __init__(self, *, waits: bool = True, file_mode: int = 0o600) -> None:
        self._waits = waits
        self._file_mode = file_mode

    def make_dir(self, directory: str) -> None:
        os.makedirs(directory, mode=0o700, exist_ok=True)

    def lock(self, path: str) -> RealFile:
        fd = self._open(path, os.O_RDWR | os.O_CREAT)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            os.close(fd)
            raise
        return RealFile(fd)

    def list(self, directory: str) -> list[str]:
        return self._with_descriptor(directory, lambda: sorted(os.listdir(directory)))

    def create(self, path: str) -> RealFile:
        return RealFile(self._open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC))

    def open(self, path: str) -> RealFile:
        return RealFile(self._open(path, os.O_RDWR))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_dir(self, directory: str) -> None:
        fd = self._open(directory, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def _open(self, path: str, flags: int) -> int:
        return self._with_descriptor(path, lambda: os.open(path, flags | os.O_CLOEXEC, self._file_mode))

    def _with_descriptor(self, path: str, operation: Callable[[], T]) -> T:
        tries = 0
        while True:
            try:
                return operation()
            except OSError as error:
                if not self._waits or error.errno not in (errno.EMFILE, errno.ENFILE):
                    raise
                if tries % _TRIES_PER_WARNING == 0:
                    logger.warning("%s: waiting for a free file descriptor: %s", path, error.strerror)
            tries += 1
            time.sleep(_DESCRIPTOR_RETRY_S)


class VolatileFileSystem(RealFileSystem):
    """Operations on files that must survive the crash of a process, but not that of the machine. Nothing is synced."""

    def create(self, path: str) -> RealFile:
        return _VolatileFile(self._open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC))

    def open(self, path: str) -> RealFile:
        return _VolatileFile(self._open(path, os.O_RDWR))

    def sync_dir(self, directory: str) -> None:
        pass


def user_cache() -> str:
    """Return the directory for the caches of this user's programs, which may not exist."""
    return os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")


def write_atomically(
    path: str,
    *chunks: bytes | bytearray,
    files: FileSystem | None = None,
    sync_file: bool = True,
    sync_name: bool = True,
) -> None:
    """Replace the file at `path` atomically: readers see either the old or the new content. Raises OSError.

    The new file is durable on return, unless `sync_file` or `sync_name` is False. Without `sync_name`, a power failure
    may restore the old file. Without `sync_file`, it may leave a corrupt one.
    """
    files = files or RealFileSystem(waits=False)
    temporary = f"{path}.{os.getpid()}.{get_ident()}{TEMPORARY}"  # Unique per concurrent writer.
    with name_in_errors(path):
        try:
            with contextlib.closing(files.create(temporary)) as file:
                file.append(b"".join(chunks))
                if sync_file:
                    file.sync()
            files.rename(temporary, path)
        except OSError:
            # A partial file would keep a full disk full.
            with contextlib.suppress(OSError):
                files.unlink(temporary)
            raise
        if sync_name:
            files.sync_dir(os.path.dirname(path))


def empty_directory(path: str) -> None:
    """Delete the contents of a directory, if it exists.

    The directory itself is kept, because creating and deleting one takes longer than a short attempt.
    """
    try:
        scan = os.scandir(path)
    except FileNotFoundError:
        return
    with scan as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                remove_tree(entry.path)
            else:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(entry.path)


def remove_tree(path: str) -> bool:
    """Delete a file or directory tree, including read-only directories. Return False if anything remains."""
    with contextlib.suppress(OSError):
        os.unlink(path)
    shutil.rmtree(path, ignore_errors=True)
    if os.path.isdir(path):
        _make_writable(path)
        for parent, directories, _ in os.walk(path):
            for name in directories:
                _make_writable(os.path.join(parent, name))
        shutil.rmtree(path, ignore_errors=True)
    return not os.path.lexists(path)


def _make_writable(directory: str) -> None:
    if not os.path.islink(directory):
        with contextlib.suppress(OSError):
            os.chmod(directory, 0o700)
