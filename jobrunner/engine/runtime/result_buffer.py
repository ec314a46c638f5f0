"""Memory that a slot shares with its children. The results in it cost no system call, and survive a child's death."""

import mmap
import time

_CAPACITY_BYTES = 1 << 20


class ResultBuffer:
    """Pickled rows, and the time at which the current call began. Create it before forking.

    A slot waits for one child at a time, and takes the rows only once that child has responded or died.
    """

    def __init__(self) -> None:
        self._data = mmap.mmap(-1, _CAPACITY_BYTES)
        self._size = memoryview(mmap.mmap(-1, 8)).cast("q")
        self._call_began_at = memoryview(mmap.mmap(-1, 8)).cast("d")

    def begin_call(self) -> float:
        """Record and return the current monotonic time."""
        now = self._call_began_at[0] = time.monotonic()
        return now

    def call_duration_s(self) -> float:
        return time.monotonic() - self._call_began_at[0]

    def append(self, rows: bytes) -> bool:
        """Add the rows of one call, or return False if they do not fit."""
        start = self._size[0]
        end = start + len(rows)
        if end > _CAPACITY_BYTES:
            return False

        self._data[start:end] = rows
        self._size[0] = end
        return True

    def take(self) -> bytes:
        rows = self._data[: self._size[0]]
        self._size[0] = 0
        return rows
