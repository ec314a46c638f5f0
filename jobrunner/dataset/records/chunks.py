"""Reading records ahead, for operators that work on many at once.

The functions that follow such an operator must not notice. While they handle a record, `task().split` and the position
in a failure report are those of the input record that it came from.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from typing import Any, TypeVar

from jobrunner.data.columns.object_reuse import item_bytes, own_copy
from jobrunner.dataset.fields import blame
from jobrunner.dataset.origins import task_cursor
from jobrunner.engine.functions.context import task
from jobrunner.engine.runtime.user_code import CursorMark, RecordCursor

_Item = TypeVar("_Item")
_Error = TypeVar("_Error", bound=BaseException)

_FIRST_CHUNK_ROWS = 16
_CHUNK_ROWS_MAX = 2_048
_CHUNK_BYTES = 8 << 20  # Estimated from a few rows of the previous chunk.
_SAMPLED_ROWS = 8


class Chunk:
    """Copies of one or more consecutive records of one file, which share no mutable value with the originals."""

    def __init__(self, records: list[Any], marks: list[CursorMark], cursor: RecordCursor) -> None:
        self.records = records
        self._marks = marks
        self._cursor = cursor

    def replay(self, items: Iterable[_Item]) -> Iterator[_Item]:
        """Yield one item for each record, with the task's cursor at that record."""
        cursor = self._cursor
        for mark, item in zip(self._marks, items, strict=True):
            cursor.pinned = mark
            yield item

    def blame(self, error: _Error, index: int) -> _Error:
        """Make the failure report show a record and its position, and return the error."""
        self._cursor.pinned = self._marks[index]
        return blame(error, self.records[index])


def chunks_of(records: Iterator[object]) -> Iterator[Chunk]:
    current = task()
    cursor = task_cursor()
    rows = _FIRST_CHUNK_ROWS
    while True:
        splits = []
        marks = []
        copies = []
        for record in islice(records, rows):
            splits.append(current.split)
            marks.append(cursor.mark())
            copies.append(own_copy(record))
        if not copies:
            return
        sample = copies[:: len(copies) // _SAMPLED_ROWS + 1]
        fitting_rows = _CHUNK_BYTES // max(1, *map(item_bytes, sample))
        rows = max(1, min(4 * rows, _CHUNK_ROWS_MAX, fitting_rows))
        split_before = current.split
        pinned_before = cursor.pinned
        start = 0
        for split, run in groupby(splits):
            end = start + len(list(run))
            current.split = split
            cursor.pinned = marks[start]
            yield Chunk(copies[start:end], marks[start:end], cursor)
            start = end
        current.split = split_before
        cursor.pinned = pinned_before
