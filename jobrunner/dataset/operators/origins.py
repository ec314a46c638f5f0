"""Tracing the rows of a batch back to their positions in the input, for error reports.

    the source's batch ─► filter ─► projection ─► join ─► dicts for a function
           row 7       ◄── row 2 ◄──── row 2   ◄─ row 5

An operator yields a batch through `derived`, which maps its rows to the input batch while the next operator runs.
Nothing is looked up unless a row fails. For a batch without a recorded origin, the report names only the file.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

from jobrunner.data.formats.record_reader import KnownPositions, RecordReader
from jobrunner.engine.functions.context import OutsideTask, SplitInfo, task
from jobrunner.engine.runtime.cursor import CursorMark, RecordCursor
from jobrunner.support.ids import RecordPosition

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.data.columns.arrow import Integers

T = TypeVar("T")


class _SelectedPositions(RecordReader):
    """The input positions of a subset of rows: row `i` here is row `rows[i]` of `source`."""

    def __init__(self, source: RecordReader, rows: Integers | range) -> None:
        self._source = source
        self._rows = rows

    def position(self, record: int) -> RecordPosition | None:
        return self._source.position(int(self._rows[record]))

    def positions(self, count: int) -> RecordReader:
        return _SelectedPositions(self._source.positions(count), self._rows)


class _JoinedPositions(RecordReader):
    def __init__(self, marks: Sequence[CursorMark], starts: Sequence[int]) -> None:
        self._marks = marks
        self._starts = starts

    def position(self, record: int) -> RecordPosition | None:
        piece = bisect_right(self._starts, record) - 1
        mark = self._marks[piece]
        return CursorMark(mark.source, mark.index + record - self._starts[piece]).position()

    def positions(self, count: int) -> RecordReader:
        return self


def with_joined_origins(
    batches: Iterable[pa.RecordBatch], marks: Sequence[CursorMark], starts: Sequence[int]
) -> Iterator[pa.RecordBatch]:
    """Yield batches that were joined from pieces. Each piece has a durable mark for its first row, and its index."""
    origins = task_cursor().origins
    joined = _JoinedPositions(marks, starts)
    start = 0
    for batch in batches:
        origins[id(batch)] = _SelectedPositions(joined, range(start, start + len(batch)))
        try:
            yield batch
        finally:
            del origins[id(batch)]
        start += len(batch)


def mark_of_row(batch: pa.RecordBatch, row: int) -> CursorMark:
    """Return a durable mark for a row of a batch that is in use."""
    origin = task_cursor().origins.get(id(batch))
    return CursorMark(origin and origin.positions(len(batch)), row)


def yield_buffered(rows: T) -> Iterator[T]:
    """Yield buffered rows. Until the consumer is done, errors refer to the whole split, not to the last record read."""
    context = task()
    cursor = task_cursor()
    split_before = context.split
    pinned_before = cursor.pinned
    split = context.split = context.whole_split
    # A pinned mark overrides the cursor's own position in failure reports.
    cursor.pinned = CursorMark()
    if isinstance(split, SplitInfo) and split.length:
        cursor.pinned = CursorMark(KnownPositions([RecordPosition(split.path, -1)]))
    yield rows
    context.split = split_before
    cursor.pinned = pinned_before


def task_cursor() -> RecordCursor:
    """Return the cursor of the running task, or else a cursor without a position."""
    try:
        return task().cursor or RecordCursor()
    except OutsideTask:
        return RecordCursor()


def derived(
    batch: pa.RecordBatch, parent: pa.RecordBatch, rows: Integers | range | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield `batch`, and record that it derives from the given `rows` of `parent` (by default, all rows)."""
    origins = task_cursor().origins
    origin = origins.get(id(parent))
    if origin is None or batch is parent:
        yield batch
        return
    if rows is not None:
        origin = _SelectedPositions(origin, rows)
    origins[id(batch)] = origin
    try:
        yield batch
    finally:
        del origins[id(batch)]


def slice_with_origin(batch: pa.RecordBatch, start: int, length: int) -> Iterator[pa.RecordBatch]:
    piece = batch.slice(start, length)
    return derived(piece, batch, range(start, start + len(piece)))


def blame_batch_row(batch: pa.RecordBatch, row: int, record: object) -> None:
    """Make the failure report show `record` at the input position of a batch's row, if that position is known."""
    cursor = task_cursor()
    if origin := cursor.origins.get(id(batch)):
        cursor.pinned = CursorMark(origin, row, record)
