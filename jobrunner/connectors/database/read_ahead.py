"""Reading a result at the database's pace, so that the time of a job's functions does not count against its timeouts.

    connection ─► a thread ─► a few batches in memory, and the others in a temporary file ─► the task

The task starts with the first batch and may stop at any time, so a `limit` does not wait for the whole result.
The thread shares the interpreter's lock with the task. A function that computes therefore slows the transfer, and a
native call that keeps the lock pauses it.
"""

import os
import pickle
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from queue import Queue
from typing import IO, Generic, TypeVar

from jobrunner.data.storage.spill import spill_directory
from jobrunner.support.system.disk_limit import disk_status

T = TypeVar("T")

_BATCHES_IN_MEMORY = 2
_STOP_WAIT_S = 1.0

# A driver gives up the interpreter's lock for every few kilobytes. At Python's default of 5 ms, a function that
# computes would make the transfer take several times as long.
_SWITCH_INTERVAL_S = 0.0005


def read_ahead(
    batches: Iterable[T], resources: ExitStack, connection: object, directory: Callable[[], str | None]
) -> Generator[T, None, None]:
    """Yield the batches, and then raise the error that has ended them, if any.

    `resources` holds the `connection`, and is closed as soon as the last batch has arrived. `directory` returns the
    place for the temporary file, or None for the system's default.
    """
    backlog = _Backlog[T](directory)
    reader = threading.Thread(target=backlog.fill, args=(batches, resources), name="database-reader", daemon=True)
    reader.start()
    try:
        yield from backlog.drain()
    finally:
        backlog.close()
        if not backlog.is_complete:
            _interrupt(connection)
        reader.join(_STOP_WAIT_S)


def _interrupt(connection: object) -> None:
    """Stop the connection's statement, if the driver can. Otherwise it runs until the next batch has arrived."""
    for method in ("cancel", "interrupt"):
        # The driver may lack the method, and the connection may be closed by now.
        with suppress(Exception):
            getattr(connection, method)()


class _Backlog(Generic[T]):
    """The batches that have arrived and that the task has not taken yet. One thread fills it, and another drains it."""

    def __init__(self, directory: Callable[[], str | None]) -> None:
        self.is_complete = False  # Nothing more will be added.
        self._directory = directory
        self._loaders = Queue[Callable[[], T] | None]()  # A function that returns each batch, and finally None.
        self._error: BaseException | None = None
        self._changed = threading.Condition()  # Guards the fields below.
        self._in_memory = 0
        self._in_file = 0
        self._file: IO[bytes] | None = None
        self._is_closed = False

    def fill(self, batches: Iterable[T], resources: ExitStack) -> None:
        usual_interval_s = sys.getswitchinterval()
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        try:
            with resources:
                for batch in batches:
                    if not self._add(batch):
                        break
        except BaseException as error:
            self._error = error
        # Another reader may have been running at the start, and have restored the interval since.
        sys.setswitchinterval(max(usual_interval_s, sys.getswitchinterval()))
        self.is_complete = True
        self._loaders.put(None)

    def drain(self) -> Iterator[T]:
        while load := self._loaders.get():
            yield load()
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify()
            if self._file is not None:
                # A forked child may have the file open too, and would keep its space.
                self._file.truncate(0)
                self._file.close()

    def _add(self, batch: T) -> bool:
        """Add a batch, or return False if the task has stopped. If the file cannot take it, wait for the task."""
        with self._changed:
            if self._in_memory >= _BATCHES_IN_MEMORY and not self._is_closed:
                # The disk may be short of space, and a driver's values may not be picklable.
                with suppress(Exception):
                    self._loaders.put(self._store(batch))
                    return True
            self._changed.wait_for(lambda: self._in_memory < _BATCHES_IN_MEMORY or self._is_closed)
            self._in_memory += 1
            self._loaders.put(partial(self._release, batch))
            return not self._is_closed

    def _release(self, batch: T) -> T:
        with self._changed:
            self._in_memory -= 1
            self._changed.notify()
        return batch

    def _store(self, batch: T) -> Callable[[], T]:
        """Append a batch to the file, and return the function that loads it."""
        scratch = self._directory()
        directory = scratch or spill_directory()
        if self._file is None:
            # A worker counts only files with a name toward `worker.disk_bytes`, and deletes them after the attempt.
            # Elsewhere, a file without a name cannot outlive a killed process.
            create = tempfile.NamedTemporaryFile if scratch else tempfile.TemporaryFile
            self._file = create(dir=directory, buffering=0)
        position = self._file.seek(0, os.SEEK_END)
        data = pickle.dumps(batch, pickle.HIGHEST_PROTOCOL)
        disk = disk_status(directory)
        # Leave half of the space for the task's own output, and for other tasks.
        if position + len(data) > disk.f_bavail * disk.f_frsize - len(data):
            raise OSError("the disk is short of space")
        if self._file.write(data) < len(data):
            raise OSError("the disk is full")
        self._in_file += 1
        return partial(self._load, self._file, position, len(data))

    def _load(self, file: IO[bytes], position: int, size: int) -> T:
        with self._changed:
            data = os.pread(file.fileno(), size, position)
            self._in_file -= 1
            if not self._in_file:
                file.truncate(0)
        batch: T = pickle.loads(data)
        return batch
