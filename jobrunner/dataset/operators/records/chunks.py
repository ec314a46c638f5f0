"""Chunks: batches of records without a schema, which are passed between operators that evaluate expressions.

Only the fields that an operator names are converted to Arrow. The others stay in their records, whatever they hold.

The buffering is invisible to later functions. While they handle a record, `task().split` and the position
in a failure report are those of the input record that it came from.
"""

from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence, Set
from functools import cache
from itertools import chain, groupby, islice, repeat
from operator import countOf, methodcaller, setitem
from types import NoneType
from typing import Any, TypeVar

import msgspec
import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import Integers, struct_of
from jobrunner.data.columns.object_reuse import CopiedRecords, item_bytes
from jobrunner.data.columns.rows import shared_fields
from jobrunner.data.formats.textual.json_shapes import JsonStruct
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.operators.fields import FieldReader, blame
from jobrunner.dataset.operators.origins import mark_of_row, task_cursor
from jobrunner.dataset.operators.records.copies import copied_lists
from jobrunner.dataset.operators.records.mixed_columns import ArrowColumn, MixedColumn, PackedColumn, ValueColumn
from jobrunner.dataset.operators.records.pruned_columns import PrunedColumn
from jobrunner.dataset.operators.tables.batches import columns_of
from jobrunner.dataset.operators.tables.packing import are_field_names, packed, pickled, unpacked
from jobrunner.dataset.plan.graph import Projection
from jobrunner.engine.functions.context import SplitInfo, UnknownSplit, task
from jobrunner.engine.runtime.cursor import CursorMark
from jobrunner.engine.runtime.progress import Steps

_Error = TypeVar("_Error", bound=BaseException)

_FIRST_CHUNK_ROWS = 16
_CHUNK_ROWS_MAX = 4_096


class Chunk(msgspec.Struct):
    """One or more records from the same file, and `computed` fields, which `rows` merges into the records."""

    records: list[Any]  # The records are never modified.
    numbers: Integers  # The index that each record had when the chunk was read, before any filter.
    mark: Callable[[int], CursorMark]  # Converts one of `numbers` to an input position, for failure reports.
    computed: dict[str, MixedColumn] = {}
    extracted: dict[str, MixedColumn] = {}  # A cache of the fields that operators have read so far.
    are_dicts: bool = False

    def __post_init__(self) -> None:
        self.are_dicts = self.are_dicts or countOf(map(type, self.records), dict) == len(self.records)

    def __len__(self) -> int:
        return len(self.records)

    @property
    def has_own_fields(self) -> bool:
        """False if the rows consist of computed fields alone, so that the records may all be one empty dict."""
        return not (self.computed and self.are_dicts) or any(self.records)

    def column(self, name: str, reader: FieldReader) -> MixedColumn:
        """Return a field, and let `reader` report whether any record has it. Raises NonRetryableError."""
        if self.computed and name in reader.unseen:
            # No earlier record of this task had the field.
            reader.field(self.records[0] | self.computed, name)
        if name in self.computed:
            return self.computed[name]
        if name in reader.unseen or name not in self.extracted:
            values = reader.column(self.records, name, are_dicts=self.are_dicts)
            self.extracted.setdefault(name, ValueColumn(values))
        return self.extracted[name]

    def take(self, rows: Integers) -> "Chunk":
        """Return the chunk of these rows, which are in order, and may be repeated."""
        has_repeats = not np.diff(rows).all()
        if len(rows) == len(self) and not has_repeats:
            return self

        take = methodcaller("repeated" if has_repeats else "take", rows)
        return Chunk(
            records=list(map(self.records.__getitem__, rows.tolist())) if self.has_own_fields else [{}] * len(rows),
            numbers=self.numbers[rows],
            mark=self.mark,
            are_dicts=self.are_dicts,
            computed={name: take(column) for name, column in self.computed.items()},
            extracted={} if has_repeats else {name: take(column) for name, column in self.extracted.items()},
        )

    def pieces(self) -> Iterator["Chunk"]:
        """Cut a chunk so that each piece fits in memory even if repeated rows no longer share their values."""
        step = len(self)
        if not np.diff(self.numbers).all():
            most_repeated = np.searchsorted(self.numbers, [np.bincount(self.numbers).argmax()])
            step = 1 + task().buffer_bytes // (1 + item_bytes(*self.take(most_repeated).rows()))
        return map(self.take, np.split(np.arange(len(self)), range(step, len(self), step)))

    def exploded(self, name: str, lists: Sequence[Any], item_column: type[ValueColumn]) -> Iterator["Chunk"]:
        """Yield chunks with a row for each item of each row's list, which becomes the field `name`."""
        lengths = np.fromiter(map(len, lists), np.int64, len(lists))
        parents = np.repeat(np.arange(len(self)), lengths)
        items = chain.from_iterable(lists)

        # The lists themselves need not be repeated.
        others = replace(self, computed=self.computed | {name: ArrowColumn([pa.nulls(len(self))])})

        for start in range(0, len(parents), _CHUNK_ROWS_MAX):
            chunk = others.take(parents[start : start + _CHUNK_ROWS_MAX])
            task().progress()
            yield replace(chunk, computed=chunk.computed | {name: item_column(list(islice(items, len(chunk))))})

    def reshaped(self, projection: Projection) -> "Chunk | None":
        """Drop, rename or unnest whole columns. Return None if the rows differ in their fields, or if names clash."""
        try:
            columns = _shared_fields(self.records) | self.computed
            computed = projection.other_columns(columns, lambda _, column: _fields_of(column))
        except _UnequalFields, ExpressionError:
            return None
        return Chunk([{}] * len(self), self.numbers, self.mark, computed=computed, are_dicts=True) if computed else None

    def columns(self, names: Container[object] | None = None) -> dict[str, MixedColumn] | None:
        """Return the fields among `names`, by default all. Return None unless all records are dicts with the same."""
        try:
            columns = _shared_fields(self.records) | self.computed
        except _UnequalFields:
            return None
        return {name: column for name, column in columns.items() if names is None or name in names}

    def packed(self, names: Container[object] | None) -> pa.Array:
        """Return the records as a packed column without nulls. Dicts keep only the fields `names`, if it is given."""
        columns = self.columns(names)
        if columns is not None and are_field_names(list(columns)):
            # Chunks that differ in the order of their fields would be pickled. Only whole records show that order.
            order = list(columns) if names is None else sorted(columns)
            return struct_of({name: columns[name].packed() for name in order}, len(self))

        records = self.rows()
        if names is not None and self.are_dicts:
            records = [{name: row[name] for name in row if name in names} for row in records]
        return pickled(records) if NoneType in map(type, records) else packed(records)

    def rows(self) -> list[Any]:
        """Return the records with their computed fields. Raises NonRetryableError."""
        if not self.computed:
            return self.records
        rows = list(map(dict.copy, self.records))
        for name, column in self.computed.items():
            deque(map(setitem, rows, repeat(name), column.values()), maxlen=0)  # Faster than a Python loop.
        return rows

    def replay(self, steps: Steps) -> Iterator[Any]:
        """Yield the rows, so that a failure is reported at each one's input position. `steps` reports progress."""
        cursor = task_cursor()
        # If set, a failure report shows this position instead of the reader's.
        pinned_before = cursor.pinned
        rows = chain.from_iterable(steps.of([self.rows()]))
        for row, cursor.pinned in zip(rows, map(self.mark, self.numbers.tolist()), strict=True):
            yield row
        cursor.pinned = pinned_before

    def blame(self, error: _Error, index: int) -> _Error:
        """Make the failure report show a record and its position, and return the error."""
        task_cursor().pinned = self.mark(int(self.numbers[index]))
        (row,) = self.take(np.array([index])).rows()
        return blame(error, row)


class _UnequalFields(Exception):
    pass


def _shared_fields(records: list[Any]) -> dict[str, MixedColumn]:
    """Return the columns of dicts that have the same names in the same order. Raises _UnequalFields."""
    fields = shared_fields(records) if countOf(map(type, records), dict) == len(records) else None
    if fields is None:
        raise _UnequalFields
    return {name: ValueColumn(values) for name, values in fields.items()}


def _fields_of(column: MixedColumn) -> dict[str, MixedColumn]:
    """Return the columns of a field that is unnested. Raises _UnequalFields."""
    fields = column.fields() if isinstance(column, PrunedColumn) else None
    return fields or _shared_fields(column.values())


def records_in_chunks(chunks: Iterator[Chunk]) -> Iterator[object]:
    steps = Steps()
    return chain.from_iterable(chunk.replay(steps) for chunk in chunks)


def chunk_of_list(records: list[object]) -> Chunk:
    """Wrap the list that the task's reader has just returned. The records are not shared, so they are not copied."""
    positions = task_cursor().mark().source
    numbers = np.arange(len(records))

    def mark(number: int) -> CursorMark:
        return CursorMark(positions, number, records[number])

    # JSON objects that were decoded as structs become columns instead.
    if not isinstance(records[0], JsonStruct):
        return Chunk(records, numbers, mark)
    if (columns := PrunedColumn(records).fields()) is not None:
        return Chunk([{}] * len(records), numbers, mark, computed=columns, are_dicts=True)

    # A column could not tell a missing field from None.
    return Chunk(msgspec.to_builtins(records), numbers, mark, are_dicts=True)


def chunk_of_batch(batch: pa.RecordBatch) -> Chunk:
    columns: dict[str, MixedColumn] = {name: ArrowColumn([array]) for name, array in columns_of(batch).items()}
    chunk = replace(chunk_without_positions([{}] * len(batch)), computed=columns)
    source = mark_of_row(batch, 0).source
    rows = cache(chunk.rows)
    return replace(chunk, mark=lambda number: CursorMark(source, number, rows()[number])) if source else chunk


def chunk_without_positions(records: list[Any]) -> Chunk:
    mark = task_cursor().mark()
    return Chunk(records, np.arange(len(records)), lambda number: mark)


def chunk_of_packed(records: pa.Array) -> Chunk:
    """Undo `Chunk.packed`."""
    if records.null_count or not pa.types.is_struct(records.type) or not records.type.num_fields:
        return chunk_without_positions(unpacked(records))
    return replace(chunk_without_positions([{}] * len(records)), computed=fields_of_packed(records))


def fields_of_packed(rows: pa.StructArray) -> dict[str, MixedColumn]:
    return {field.name: PackedColumn(array) for field, array in zip(rows.type, rows.flatten(), strict=True)}


def chunk_of_copies(copies: CopiedRecords, used: Set[str] | None) -> Chunk:
    columns = copies.columns()
    if columns is None:
        return chunk_without_positions(copies.records())

    # The error for a misspelled name lists all fields.
    kept = used if used is not None and columns.keys() >= used else columns
    computed = {name: ValueColumn(values) for name, values in columns.items() if name in kept}
    return replace(chunk_without_positions([{}] * len(copies)), computed=computed)


def chunks_of(records: Iterator[object], used: Set[str] | None = None) -> Iterator[Chunk]:
    """Yield chunks of copies of the records, with their input positions. They need only have the `used` fields."""
    context = task()
    cursor = task_cursor()
    splits: list[SplitInfo | UnknownSplit | None] = []
    marks: list[CursorMark] = []
    traced_records = cursor.traced(records, marks, splits)

    # Before it reads on, `copied_lists` restores the split and the cursor.
    for copies in copied_lists(traced_records, first_size=_FIRST_CHUNK_ROWS, used=used, as_dicts=False):
        chunk = replace(chunk_of_copies(copies, used), mark=marks.copy().__getitem__)
        start = 0
        for context.split, same_split in groupby(splits):
            end = start + len(list(same_split))
            cursor.pinned = marks[start]
            yield chunk.take(np.arange(start, end))
            start = end

        splits.clear()
        marks.clear()
