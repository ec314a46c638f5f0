"""The interface through which a task receives the records of a split."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from jobrunner.data.formats.lazy_imports import pa, value_batches
from jobrunner.support.ids import RecordPosition


class RecordReader:
    """A reader that produces many records at once. A format can return one instead of yielding records.

    This is faster, because records are not copied, and lets errors report the exact position of a record.
    """

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of records, which the reader must not modify afterwards."""
        raise NotImplementedError

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches for a `@batch` function. By default, the lists are converted."""
        return chain.from_iterable(map(value_batches.batches_of, filter(None, self)))

    def position(self, record: int) -> RecordPosition | None:
        """Return the position of a record, given its index in the last list or batch, or None if it is unknown."""
        return None

    def positions(self, count: int) -> RecordReader:
        """Return a reader whose `position` still refers to the last list, of `count` records, after the next is read.

        Async map functions need this. Override it if `position` is too slow to be called for every record.
        """
        return KnownPositions([self.position(record) for record in range(count)])


class KnownPositions(RecordReader):
    def __init__(self, positions: list[RecordPosition | None]) -> None:
        self._positions = positions

    def position(self, record: int) -> RecordPosition | None:
        return self._positions[record]
