"""File operations behind an interface, and the atomic replacement of a file.

The simulator implements the same interface with a disk that loses data. After a crash, only two things are certain: the
bytes that were written before `sync` of a file, and the names that existed at `sync_dir` of their directory. Everything
else may have become durable in part and in any order.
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

from jobrunner.system import sync_data

_BUFFER_BYTES = 1 << 18


@contextmanager
def name_in_errors(path: str | None) -> Iterator[None]:
    """Add `path` to an OSError that names no file."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = path
        raise


def make_directories(path: str | os.PathLike[str], *, levels: int) -> None:
    """Make the missing ones of the last `levels` directories of `path`. Raises FileNotFoundError if more are missing.

    os.makedirs would bring back a cluster's or a worker's directory that somebody has deleted.
    """
    with contextlib.suppress(FileExistsError):
        try:
            os.mkdir(path, 0o700)
        except FileNotFoundError:
            if levels <= 1:
                raise
            make_directories(os.path.dirname(path), levels=levels - 1)
            os.mkdir(path, 0o700)


def start_of(offset: int, size: int) -> int:
    """Return where a read begins in `size` bytes. A negative offset counts from the end."""
    return max(0, size + offset) if offset < 0 else min(offset, size)


class _NamedFile(io.FileIO):
    def write(self, data: Any) -> int:
        with name_in_errors(str(self.name)):
            return super().write(data) or 0


def open_named(path: str | os.PathLike[str], mode: str = "w") -> io.BufferedWriter:
    """Open a buffered binary file whose write errors name it. `mode` is w, x or a."""
    return io.BufferedWriter(_NamedFile(os.fspath(path), mode), _BUFFER_BYTES)


logger = logging.getLogger(__name__)
T = TypeVar("T")

TEMPORARY = ".tmp"
_DESCRIPTOR_S = 0.02  # Between two tries to get a file descriptor.
_WARN_TRIES = 250


class File(Protocol):
    """An open file."""

    def append(self, data: bytes | bytearray) -> None: ...

    def write(self, offset: int, data: bytes | bytearray) -> None:
        """Write `data` at `offset`, which is at most the size of the file.

        After a crash before `sync`, each sector has its old or its new content. Writing the same bytes again makes them
        durable at the next `sync`, even if the kernel dropped them after a failed one. A crash never changes bytes that
        are durable.
        """
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes, fewer at the end of the file."""
        ...

    def size(self) -> int: ...

    def truncate(self, length: int) -> None: ...

    def sync(self) -> None: ...

    def close(self) -> None: ...


class Files(Protocol):
    """File operations. All of them raise OSError."""

    def make_dir(self, directory: str) -> None:
        """Make a directory with mode 0700, and its parents. It may exist."""
        ...

    def lock(self, path: str) -> File:
        """Open `path` and lock it until the file is closed. Raises BlockingIOError if another process has the lock."""
        ...

    def list(self, directory: str) -> list[str]:
        """Return the names in `directory`, sorted."""
        ...

    def create(self, path: str) -> File:
        """Create an empty file, or empty an existing one."""
        ...

    def open(self, path: str) -> File: ...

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
        self._fd = -1  # Closing the number again could close another file.


def _with_descriptor(path: str, action: Callable[[], T]) -> T:
    """Run `action`. While there is no free file descriptor, wait and try again."""
    tries = 0
    while True:
        try:
            return action()
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            if tries % _WARN_TRIES == 0:
                logger.warning("%s: waits until it can be opened: %s", path, error.strerror)
        tries += 1
        time.sleep(_DESCRIPTOR_S)


class RealFiles:
    """The operating system's file operations.

    While the process has no free file descriptor, wait for one: this says nothing about the disk. With `waits` False,
    raise the error instead.
    """

    def __init__(self, *, waits: bool = True) -> None:
        self._waits = waits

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
        return _with_descriptor(directory, lambda: sorted(os.listdir(directory)))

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
        def open_file() -> int:
            return os.open(path, flags | os.O_CLOEXEC, 0o600)

        return _with_descriptor(path, open_file) if self._waits else open_file()


def write_atomically(
    path: str,
    *pieces: bytes | bytearray,
    files: Files | None = None,
    sync_file: bool = True,
    sync_name: bool = True,
) -> None:
    """Replace the file at `path`. A reader finds the old content or the new one, never a part. Raises OSError.

    The new file is durable on return, unless `sync_file` or `sync_name` is False. Without `sync_name`, a power cut may
    bring back the old file. Without `sync_file`, it may leave a damaged one.
    """
    files = files or RealFiles(waits=False)
    temporary = f"{path}.{os.getpid()}.{get_ident()}{TEMPORARY}"  # Others may write the same file now.
    with name_in_errors(path):
        try:
            with contextlib.closing(files.create(temporary)) as file:
                file.append(b"".join(pieces))
                if sync_file:
                    file.sync()
            files.rename(temporary, path)
        except OSError:
            with contextlib.suppress(OSError):  # A partial file would keep a full disk full.
                files.unlink(temporary)
            raise
        if sync_name:
            files.sync_dir(os.path.dirname(path))


def empty_directory(path: str) -> None:
    """Delete everything in a directory, if it exists, but not the directory itself.

    To create and delete a directory takes longer than a short attempt.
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
    """Delete a directory or a file, also directories that user code made read-only. Return False if some is left."""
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
