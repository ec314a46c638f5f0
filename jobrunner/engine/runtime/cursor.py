"""The place in the input of the record or batch that a function is processing, for errors and kept records."""

from collections.abc import Iterator
from operator import length_hint
from typing import TYPE_CHECKING

import msgspec

from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.functions.context import SplitInfo, UnknownSplit, task
from jobrunner.support.error_text import shorten
from jobrunner.support.ids import RecordPosition

if TYPE_CHECKING:
    import pyarrow as pa

RECORD_CHARS_MAX = 500


class CursorMark(msgspec.Struct, frozen=True, gc=False):
    """A saved position of a RecordCursor. Each record that is read ahead needs a mark, so it must be cheap."""

    source: RecordReader | None = None
    index: int = 0  # The record's position in the source's latest record list.
    record: object = msgspec.UNSET  # Unset for a batch.

    def position(self) -> RecordPosition | None:
        if self.source is None:
            return None
        return self.source.position(max(0, self.index))

    def shown_record(self) -> str:
        if self.record is msgspec.UNSET:
            return ""
        return shown_record_of(self.record)


class BatchPositions(RecordReader):
    """The file positions of the rows in a source's current batch, saved once and shared by all slices of the batch."""

    def __init__(self, source: RecordReader, rows: int) -> None:
        self._source = source
        self._rows = rows
        self._saved: RecordReader | None = None

    def position(self, record: int) -> RecordPosition | None:
        return self._source.position(record)

    def positions(self, count: int) -> RecordReader:
        if self._saved is None:
            self._saved = self._source.positions(self._rows)
        return self._saved


class TracedBatch(msgspec.Struct, frozen=True):
    """The argument of a `map_batches` function, and where its rows come from."""

    rows: "pa.RecordBatch"
    rows_before: int  # The rows in the function's earlier batches in this task.
    origin: RecordReader  # The input positions of the rows, from the index `start` on.
    start: int = 0

    def halves(self) -> "tuple[TracedBatch, TracedBatch]":
        middle = len(self.rows) // 2
        first = TracedBatch(self.rows.slice(0, middle), self.rows_before, self.origin, self.start)
        second = TracedBatch(self.rows.slice(middle), self.rows_before + middle, self.origin, self.start + middle)
        return first, second

    def position(self, row: int = 0) -> RecordPosition | None:
        return self.origin.position(self.start + row)

    def describe(self) -> str:
        first = self.position()
        last = self.position(len(self.rows) - 1)
        if first and last and first.url == last.url and first.row and last.row:
            return f"rows {first.row} to {last.row} of the file"

        numbers = f"rows {self.rows_before + 1} to {self.rows_before + len(self.rows)} of this task"
        if first and last:
            return f"{numbers}, from {shown_url(str(first))} to {shown_url(str(last))}"
        return numbers


class RecordCursor:
    """The position of the record that the map function is processing."""

    def __init__(self) -> None:
        self._source: RecordReader | None = None
        self._end = 0  # End index of the current step in the source's latest record list.
        self._step: Iterator[object] = iter(())
        self._records: list[object] = []  # Records of the current step.
        self._count = 0  # The length of the source's latest record list.
        self._positions: RecordReader | None = None  # That list's file positions, for marks that outlive the list.
        self.pinned: CursorMark | None = None  # If set, errors name this record instead of the one read last.
        self.origins: dict[int, RecordReader] = {}  # The positions of the rows of batches in use, by the batch's id.

    def enter(self, source: RecordReader, count: int = 1) -> None:
        """Start a new batch, or a list of `count` records, from `source`."""
        self._source = source
        self._end = 0
        self._step = iter(())
        self._records = []
        self._count = count
        self._positions = None

    def leave(self) -> None:
        """Clear the current record until the next `enter`."""
        self._source = None
        self._step = iter(())

    def step(self, records: list[object], end: int) -> Iterator[object]:
        """Return an iterator over a slice of the record list that ends at index `end`."""
        self._end = end
        self._step = iter(records)
        self._records = records
        return self._step

    def mark(self, is_durable: bool = True) -> CursorMark:
        """Return a mark for the current record. Unless `is_durable`, it is valid only until the cursor advances."""
        if self.pinned is not None:
            return self.pinned
        if self._source is None:
            return CursorMark()
        if self._positions is None and is_durable:
            self._positions = self._source.positions(self._count)
        source = self._positions if is_durable else self._source
        from_end = length_hint(self._step) + 1
        if from_end > len(self._records):
            return CursorMark(source, self._end - from_end)
        return CursorMark(source, self._end - from_end, self._records[-from_end])

    def traced(
        self, records: Iterator[object], marks: list[CursorMark], splits: list[SplitInfo | UnknownSplit | None]
    ) -> Iterator[object]:
        """Yield records that derive from the cursor's, and append the `mark()` and the task's split of each.

        Calling `mark()` for each record would take as long as a cheap user function.
        """
        context = task()
        step = source = None
        for record in records:
            if step is self._step and self.pinned is None:
                last = ~length_hint(step)
                mark = CursorMark(source, self._end + last, self._records[last])
            else:
                mark = self.mark()
                is_in_step = self.pinned is None and mark.record is not msgspec.UNSET
                step = self._step if is_in_step else None
                source = mark.source

            marks.append(mark)
            splits.append(context.reader_split)
            yield record


def shown_record_of(record: object) -> str:
    try:
        if isinstance(record, str):
            text = record[: RECORD_CHARS_MAX + 1]
        else:
            text = repr(record)
    except Exception:
        # __repr__ may be user code.
        return ""
    return escape_surrogates(shorten(text, RECORD_CHARS_MAX))
