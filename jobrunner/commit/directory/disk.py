"""File operations of a commit, and retries of operations that fail.

`Disk` is an interface, so that tests can stop, crash or fail between any two operations. Other processes see the effect
of each operation at once. `remove_tree` is the exception, and only deletes paths that belong to one job.
"""

import contextlib
import errno
import os
import shutil
import stat
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import Protocol, TypeVar

import msgspec

from jobrunner.errors import CommitRefused, StorageFailed
from jobrunner.files import name_in_errors

T = TypeVar("T")

OCCUPIED = frozenset({errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR})  # A directory cannot be renamed to this target.
DEFINITE = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EXDEV,
     errno.ENAMETOOLONG,
     errno.EIO}  # After a failed sync, the next one may succeed although the data was never written.
)  # fmt: skip
AHEAD_BYTES = 1 << 25  # A file is synced each time that so much was written to it.
_ROUNDS_MAX = 1000  # Tries to delete a tree in which others delete or still create files.


class SinkLike(Protocol):
    """A file that is being written."""

    def write(self, data: memoryview) -> None: ...
    def sync(self) -> None:
        """Make all data durable."""
        ...

    def close(self) -> None: ...


def fill(sink: SinkLike, data: bytes) -> None:
    """Write a whole file, sync and close it. Raises OSError; the file is closed then too."""
    try:
        sink.write(memoryview(data))
        sink.sync()
    finally:
        sink.close()


class FileSink:
    """A local file that is being written. A thread syncs it meanwhile, so that `sync` has little left to wait for.

    Asking the kernel to start write-back would not do: a disk with its own cache keeps the data there until a sync.
    """

    def __init__(self, descriptor: int, path: str | None = None) -> None:
        """`path` is for errors: a user must know which disk is full."""
        self._descriptor = descriptor
        self._path = path
        self._written = self._sync_begun = 0  # In bytes.
        self._thread: ThreadPoolExecutor | None = None
        self._last_sync: Future[None] | None = None  # In the thread.

    def write(self, data: memoryview) -> None:
        with name_in_errors(self._path):
            write_all(self._descriptor, data)
        self._written += len(data)
        is_due = self._written - self._sync_begun >= AHEAD_BYTES
        if is_due and (self._last_sync is None or self._last_sync.done()):
            self._wait_for_thread()
            self._thread = self._thread or ThreadPoolExecutor(1, "sync")
            self._last_sync, self._sync_begun = self._thread.submit(os.fsync, self._descriptor), self._written

    def sync(self) -> None:
        with name_in_errors(self._path):
            self._wait_for_thread()
            os.fsync(self._descriptor)

    def _wait_for_thread(self) -> None:
        """Raise the error of the thread's last sync, at each call, because the kernel reports an error only once."""
        if self._last_sync is not None:
            self._last_sync.result()

    def close(self) -> None:
        if self._thread is not None:
            self._thread.shutdown()  # The thread must be done before another file gets this descriptor's number.
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class Disk(Protocol):
    """Raises OSError as the system calls do."""

    @property
    def must_verify(self) -> bool:
        """True if the caller must check the result of a rename."""
        ...

    def mkdir(self, path: str) -> None: ...
    def claim(self, path: str) -> None:
        """Make a directory. Only one caller ever succeeds; others get FileExistsError."""
        ...

    def make_parents(self, path: str) -> None:
        """Make `path` and the missing directories above it, durably. Does nothing if `path` exists."""
        ...

    def rename(self, source: str, target: str) -> None: ...
    def rename_record(self, source: str, target: str) -> None:
        """Rename a file. If the target exists, it has the same content."""
        ...

    def write_new(self, path: str, data: bytes) -> None:
        """Create a file and sync its content, but not its name."""
        ...

    def open_new(self, path: str) -> SinkLike:
        """Create a file for writing."""
        ...

    def read(self, path: str) -> bytes: ...
    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def stat(self, path: str) -> os.stat_result | None:
        """Return the status of a path, or None if it does not exist. Does not follow a link."""
        ...

    def sync_directory(self, path: str) -> None: ...
    def remove_tree(self, path: str) -> None:
        """Delete a tree, even while others delete it too. Does nothing if it does not exist."""
        ...


class PosixDisk:
    """A file system of the operating system."""

    must_verify = False

    def mkdir(self, path: str) -> None:
        os.mkdir(path)

    def claim(self, path: str) -> None:
        self.mkdir(path)

    def make_parents(self, path: str) -> None:
        make_parents(self, path, self.list_two)

    def list_two(self, path: str) -> list[str]:
        """Return up to two of the names in a directory, which may have millions."""
        with os.scandir(path) as entries:
            return [entry.name for entry in islice(entries, 2)]

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def rename_record(self, source: str, target: str) -> None:
        self.rename(source, target)

    def write_new(self, path: str, data: bytes) -> None:
        fill(self.open_new(path), data)

    def open_new(self, path: str) -> SinkLike:
        return FileSink(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666), path)

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def list(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def stat(self, path: str) -> os.stat_result | None:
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

    def remove_tree(self, path: str) -> None:
        with contextlib.suppress(OSError):  # rmtree cannot delete an empty directory that only its owner may list.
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
        raise OSError(errno.ENOTEMPTY, "somebody keeps writing there", path)


def write_all(descriptor: int, data: bytes | bytearray | memoryview) -> None:
    """Write every byte. One call of os.write may write less."""
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def is_directory(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISDIR(status.st_mode)


def make_parents(disk: Disk, path: str, list_some: Callable[[str], list[str]]) -> None:
    """Make `path` and the missing directories above it. Sync each new name before anything is made below it.

    An existing directory that is empty, or holds only such a directory, may have a name that is not durable yet: its
    maker may sync it later, or never. So this syncs such names too. `list_some` may stop after two names.
    """
    missing = []
    while disk.stat(path) is None:
        missing.append(path)
        path = os.path.dirname(path)
    below: list[str] = []
    while path != os.path.dirname(path) and _holds_only(list_some, path, below):
        path, below = os.path.dirname(path), [os.path.basename(path)]
        _sync_if_allowed(disk, path)
    for path in reversed(missing):
        mkdir_unless_there(disk, path)
        _sync_if_allowed(disk, os.path.dirname(path))


def _holds_only(list_some: Callable[[str], list[str]], path: str, names: list[str]) -> bool:
    try:
        return list_some(path) == names
    except PermissionError:
        return False


def _sync_if_allowed(disk: Disk, path: str) -> None:
    with contextlib.suppress(PermissionError):  # A directory that we may write but not read cannot be synced.
        disk.sync_directory(path)


def mkdir_unless_there(disk: Disk, path: str) -> None:
    with contextlib.suppress(FileExistsError):
        disk.mkdir(path)


def rename_unless_occupied(disk: Disk, source: str, target: str) -> bool:
    """Rename a directory. Return False, and change nothing, if the target is a file or a directory that is not
    empty."""
    try:
        disk.rename(source, target)
    except OSError as error:
        if error.errno in OCCUPIED:
            return False
        raise
    return True


class RetryPolicy(msgspec.Struct, frozen=True):
    """How often to try an operation that may succeed later, as on a full disk or a busy server."""

    tries_max: int
    retry_ms: int
    sleep: Callable[[float], None] = time.sleep

    def run(self, action: Callable[[], T], *, what: str, url: str) -> T:
        """Call `action`, which must be safe to repeat. Raises CommitRefused if its OSError is definite or persists."""
        for tried in range(1, self.tries_max + 1):
            try:
                return action()
            except OSError as error:
                if error.errno in DEFINITE or tried == self.tries_max:
                    text = error.strerror or (os.strerror(error.errno) if error.errno else str(error))
                    often = f" (tried {tried} times)" if tried > 1 else ""
                    message = f"cannot {what} {url}: {text}: {error.filename or url}{often}"
                    raise CommitRefused(message, url=url) from error
            self.sleep(self.retry_ms / 1000)
        raise AssertionError("tries_max is at least 1")

    def run_unrefusable(self, action: Callable[[], T], *, what: str, url: str) -> T:
        """Like `run`, for a step that must be done: raises StorageFailed, and the masters assign the step again."""
        try:
            return self.run(action, what=what, url=url)
        except CommitRefused as error:
            raise StorageFailed(error.message, url=url) from error
