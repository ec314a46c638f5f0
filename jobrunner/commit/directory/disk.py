"""The file operations that a commit uses, and their retry policy.

`Disk` is an interface so that tests can inject pauses, crashes and failures between any two operations. Each operation
is atomic to other processes, except `remove_tree`, which only deletes paths private to one job.
"""

import contextlib
import errno
import math
import os
import shutil
import stat
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import Protocol, TypeVar

import msgspec

from jobrunner.commit.directory.paths import is_sentinel
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.permissions import DIRECTORY_MODE, FILE_MODE, make_output_directory
from jobrunner.data.storage.protection import Protection, protect, read_protection
from jobrunner.support.errors import CommitRefused, StorageFailed
from jobrunner.support.system.files import name_in_errors

T = TypeVar("T")

# The rename's target is in use.
_OCCUPIED_ERRORS = frozenset({errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR})

PERMANENT_ERRORS = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EXDEV,
     errno.ENAMETOOLONG,
     # After a failed fsync, the next one may succeed even though the data was lost.
     errno.EIO}
)  # fmt: skip

# Start a background sync after this many bytes.
BACKGROUND_SYNC_BYTES = 1 << 25

_ROUNDS_MAX = 1000  # Retry limit for deleting a tree that other processes are modifying.


class WritableFile(Protocol):
    def write(self, data: memoryview) -> None: ...
    def sync(self) -> None:
        """Make all data durable."""

    def close(self) -> None: ...


def write_and_close(sink: WritableFile, data: bytes) -> None:
    """Write `data`, then sync and close the file. The file is closed even if OSError is raised."""
    try:
        sink.write(memoryview(data))
        sink.sync()
    finally:
        sink.close()


class FileSink:
    """A local file open for writing. A background thread syncs it periodically, so the final `sync` is short.

    Merely starting kernel write-back is not enough: a disk with a write cache holds the data until it is synced.
    """

    sync_bytes: float = BACKGROUND_SYNC_BYTES

    def __init__(self, descriptor: int, path: str | None = None) -> None:
        """Wrap a descriptor. `path` appears in errors, so that users can tell which disk is full."""
        self._descriptor = descriptor
        self.path = path
        self._written = self._written_at_last_sync = 0  # In bytes.
        self._thread: ThreadPoolExecutor | None = None
        self._last_sync: Future[None] | None = None  # The most recent background sync.

    def write(self, data: memoryview) -> None:
        with name_in_errors(self.path):
            rest = data
            # A write may be short.
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        self._written += len(data)
        is_due = self._written - self._written_at_last_sync >= self.sync_bytes
        if is_due and (self._last_sync is None or self._last_sync.done()):
            self._wait_for_thread()
            self._thread = self._thread or ThreadPoolExecutor(1, "sync")
            self._last_sync = self._thread.submit(os.fsync, self._descriptor)
            self._written_at_last_sync = self._written

    def sync(self) -> None:
        with name_in_errors(self.path):
            self._wait_for_thread()
            os.fsync(self._descriptor)

    def _wait_for_thread(self) -> None:
        """Wait for the background sync. Its error is re-raised on every call, since the kernel reports it only once."""
        if self._last_sync is not None:
            self._last_sync.result()

    def close(self) -> None:
        if self._thread is not None:
            # The thread must finish before the descriptor number can be reused.
            self._thread.shutdown()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class Disk(Protocol):
    """File system operations. Errors are raised as the corresponding system calls raise them."""

    @property
    def must_verify(self) -> bool:
        """True if a rename may report success without effect, as on HDFS, so that the caller must check it."""

    def mkdir(self, path: str) -> None: ...
    def make_protected(self, path: str, protection: Protection) -> None:
        """Give a directory this protection, and first create it unless it exists."""

    def protection(self, path: str) -> Protection | None:
        """Return a path's protection, or None if the file system has none. The path must exist."""

    def protect(self, path: str, protection: Protection) -> None: ...
    def claim(self, path: str) -> None:
        """Create a directory exclusively: one caller succeeds, and all others get FileExistsError."""

    def make_parents(self, path: str) -> None:
        """Durably create `path` and any missing parents. Does nothing if `path` exists."""

    def rename(self, source: str, target: str) -> None: ...
    def rename_idempotently(self, source: str, target: str) -> None:
        """Rename a file whose target, if it exists, has identical content."""

    def write_new(self, path: str, data: bytes) -> None:
        """Create a file and sync its content, but not its directory entry."""

    def open_new(self, path: str) -> WritableFile:
        """Create a file for writing."""

    def read(self, path: str) -> bytes: ...
    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""

    def stat(self, path: str) -> os.stat_result | None:
        """Return a path's status without following symlinks, or None if it does not exist."""

    def sync_directory(self, path: str) -> None: ...
    def rmdir(self, path: str) -> None:
        """Delete a directory only if it is empty."""

    def remove_tree(self, path: str) -> None:
        """Delete a tree, tolerating concurrent deletion. Does nothing if it does not exist."""


class PosixDisk:
    """A local or mounted file system. No operation relies on names that a network client has cached."""

    must_verify = False
    _sink_class = FileSink

    def mkdir(self, path: str) -> None:
        refresh(path)
        make_output_directory(path)

    def make_protected(self, path: str, protection: Protection) -> None:
        refresh(path)
        with contextlib.suppress(FileExistsError):
            make_output_directory(path, DIRECTORY_MODE if protection.is_public else stat.S_IRWXU)
        self.protect(path, protection)

    def protection(self, path: str) -> Protection | None:
        refresh(path)
        return read_protection(path)

    def protect(self, path: str, protection: Protection) -> None:
        protect(path, protection)

    def claim(self, path: str) -> None:
        self.mkdir(path)

    def make_parents(self, path: str) -> None:
        make_parents(self, path, self.list_up_to_two)

    def list_up_to_two(self, path: str) -> list[str]:
        """Return up to two entries of a directory, which may have millions. Jobs' sentinel markers are skipped."""
        with os.scandir(path) as entries:
            names = (entry.name for entry in entries if not is_sentinel(entry.name))
            return list(islice(names, 2))

    def rename(self, source: str, target: str) -> None:
        refresh(source)
        refresh(target)
        os.rename(source, target)

    def rename_idempotently(self, source: str, target: str) -> None:
        self.rename(source, target)

    def write_new(self, path: str, data: bytes) -> None:
        write_and_close(self.open_new(path), data)

    def open_new(self, path: str) -> WritableFile:
        return self._sink_class(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE), path)

    def read(self, path: str) -> bytes:
        refresh(path)
        with open(path, "rb") as file:
            return file.read()

    def list(self, path: str) -> list[str]:
        refresh(path)
        return sorted(os.listdir(path))

    def stat(self, path: str) -> os.stat_result | None:
        refresh(path, with_size=True)
        try:
            return os.lstat(path)
        except FileNotFoundError:
            return None

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def rmdir(self, path: str) -> None:
        refresh(path)
        os.rmdir(path)

    def remove_tree(self, path: str) -> None:
        refresh(path)
        # rmtree cannot delete an empty directory that only its owner may list.
        with contextlib.suppress(OSError):
            os.rmdir(path)
            return
        for _ in range(_ROUNDS_MAX):
            try:
                shutil.rmtree(path)
            except FileNotFoundError:
                if self.stat(path) is None:
                    return
            except OSError as error:
                if error.errno != errno.ENOTEMPTY:
                    raise
        raise OSError(errno.ENOTEMPTY, "another process keeps writing there", path)


class _VolatileSink(FileSink):
    sync_bytes = math.inf

    def sync(self) -> None:
        pass


class VolatileDisk(PosixDisk):
    """The disk of a temporary output, which only a program on the same machine reads. Nothing is synced."""

    _sink_class = _VolatileSink

    def sync_directory(self, path: str) -> None:
        pass


def is_directory(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISDIR(status.st_mode)


def make_parents(disk: Disk, path: str, list_entries: Callable[[str], list[str]]) -> None:
    """Create `path` and any missing parents, syncing each new entry before creating its children.

    Another process may have just created some of the ancestors without syncing them. Those form a chain of otherwise
    empty directories, so the entries of such a chain are synced too. To recognize the chain, `list_entries` needs to
    return only two names, not counting sentinels.
    """
    missing = []
    while disk.stat(path) is None:
        missing.append(path)
        path = os.path.dirname(path)
    expected_names: list[str] = []
    while path != os.path.dirname(path) and _holds_only(list_entries, path, expected_names):
        expected_names = [os.path.basename(path)]
        path = os.path.dirname(path)
        _sync_if_allowed(disk, path)
    for path in reversed(missing):
        mkdir_if_missing(disk, path)
        _sync_if_allowed(disk, os.path.dirname(path))


def _holds_only(list_entries: Callable[[str], list[str]], path: str, names: list[str]) -> bool:
    try:
        return [name for name in list_entries(path) if not is_sentinel(name)] == names
    except PermissionError:
        return False


def _sync_if_allowed(disk: Disk, path: str) -> None:
    # A writable but unreadable directory cannot be synced.
    with contextlib.suppress(PermissionError):
        disk.sync_directory(path)


def mkdir_if_missing(disk: Disk, path: str) -> None:
    with contextlib.suppress(FileExistsError):
        disk.mkdir(path)


def rename_unless_occupied(disk: Disk, source: str, target: str) -> bool:
    """Rename a directory. Return False, changing nothing, if the target is a file or a non-empty directory."""
    try:
        disk.rename(source, target)
    except OSError as error:
        if error.errno in _OCCUPIED_ERRORS:
            return False
        raise
    return True


def remove_unless_occupied(disk: Disk, path: str) -> bool:
    """Delete a directory. Return False, changing nothing, if it is a file or is not empty."""
    try:
        disk.rmdir(path)
    except OSError as error:
        if error.errno in _OCCUPIED_ERRORS:
            return False
        raise
    return True


def _describe(error: OSError) -> str:
    if error.strerror:
        return error.strerror
    if error.errno:
        return os.strerror(error.errno)
    return str(error)


class RetryPolicy(msgspec.Struct, frozen=True):
    """The retry policy for transient errors, such as a full disk or a busy server."""

    tries_max: int
    retry_ms: int
    sleep: Callable[[float], None] = time.sleep

    def run(self, action: Callable[[], T], *, step: str, url: str) -> T:
        """Call the idempotent `action`, with retries. Raises CommitRefused for a permanent or persistent OSError."""
        for tries in range(1, self.tries_max + 1):
            try:
                return action()
            except OSError as error:
                if error.errno in PERMANENT_ERRORS or tries == self.tries_max:
                    message = f"cannot {step} {url}: {_describe(error)}: {error.filename or url}"
                    if tries > 1:
                        message += f" (tried {tries} times)"
                    raise CommitRefused(message, url=url) from error
            self.sleep(self.retry_ms / 1000)
        raise AssertionError("tries_max is at least 1")

    def run_mandatory(self, action: Callable[[], T], *, step: str, url: str) -> T:
        """Like `run`, for work that must finish, such as cleanup. Raises StorageFailed, so the masters reassign it."""
        try:
            return self.run(action, step=step, url=url)
        except CommitRefused as error:
            raise StorageFailed(error.message, url=url) from error
