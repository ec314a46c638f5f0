"""Chunks: batches of records without a schema, which are passed between operators that evaluate expressions.

Only the fields that an operator names are converted to Arrow. The others stay in their records, whatever they hold.

The buffering is invisible to later functions. While they handle a record, `task().split` and the position
in a failure report are those of the input record that it came from.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, groupby, islice, repeat
from operator import attrgetter, countOf, setitem
from typing import Any, TypeVar

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers
from jobrunner.data.columns.object_reuse import copy_if_mutable, item_bytes
from jobrunner.data.columns.rows import shared_fields
from jobrunner.data.formats.textual.jsonl import JsonStruct
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.fields import FieldReader, blame
from jobrunner.dataset.origins import task_cursor
from jobrunner.dataset.plan import Projection
from jobrunner.dataset.records.mixed_columns import ArrowColumn, MixedColumn, ValueColumn
from jobrunner.dataset.tables.batches import columns_of
from jobrunner.engine.functions.context import task
from jobrunner.engine.runtime.user_code import CursorMark, Steps

_Error = TypeVar("_Error", bound=BaseException)

_FIRST_CHUNK_ROWS = 16
_CHUNK_ROWS_MAX = 2_048
_CHUNK_BYTES = 8 << 20

# Records between size samples. It is odd, in case large and small records alternate.
_SIZE_SAMPLE_INTERVAL = 17

_struct_fields = lru_cache(msgspec.structs.fields)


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

    def column(self, name: str, reader: FieldReader) -> MixedColumn:
        """Return a field, and let `reader` report whether any record has it. Raises Fatal."""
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
        if len(rows) == len(self):
            return self
        return Chunk(
            records=list(map(self.records.__getitem__, rows.tolist())),
            numbers=self.numbers[rows],
            mark=self.mark,
            are_dicts=self.are_dicts,
            computed={name: column.take(rows) for name, column in self.computed.items()},
            extracted={name: column.take(rows) for name, column in self.extracted.items()},
        )

    def exploded(self, name: str, lists: Sequence[Any]) -> Iterator["Chunk"]:
        """Yield chunks with a row for each item of each row's list, which becomes the field `name`."""
        lengths = np.fromiter(map(len, lists), np.int64, len(lists))
        parents = np.repeat(np.arange(len(self)), lengths)
        items = chain.from_iterable(lists)

        for start in range(0, len(parents), _CHUNK_ROWS_MAX):
            rows = parents[start : start + _CHUNK_ROWS_MAX]
            values = ValueColumn(list(islice(items, len(rows))))
            computed = {other: values if other == name else self.computed[other].take(rows) for other in self.computed}
            records = list(map(self.records.__getitem__, rows.tolist()))

            task().progress()
            yield Chunk(records, self.numbers[rows], self.mark, computed=computed | {name: values}, are_dicts=True)

    def unnested(self, projection: Projection) -> "Chunk | None":
        """Unnest dicts as whole columns. Return None if the rows differ in their fields, or if names clash."""
        try:
            columns = _shared_fields(self.records) | self.computed
            computed = projection.other_columns(columns, lambda _, column: _shared_fields(column.values()))
        except (_UnequalFields, ExpressionError):
            return None
        return Chunk([{}] * len(self), self.numbers, self.mark, computed=computed, are_dicts=True)

    def rows(self) -> list[Any]:
        """Return the records with their computed fields. Raises Fatal."""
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
    columns: dict[str, MixedColumn] = {}
    for field in _struct_fields(type(records[0])):
        columns[field.encode_name] = ValueColumn(list(map(attrgetter(field.name), records)))
    return Chunk([{}] * len(records), numbers, mark, computed=columns, are_dicts=True)


def chunk_of_batch(batch: pa.RecordBatch) -> Chunk:
    mark = task_cursor().mark()
    columns: dict[str, MixedColumn] = {name: ArrowColumn([array]) for name, array in columns_of(batch).items()}
    return Chunk([{}] * len(batch), np.arange(len(batch)), lambda number: mark, computed=columns)


def chunks_without_copies(records: Iterator[object]) -> Iterator[Chunk]:
    """Yield chunks of records that nothing will modify, and that have no position in the input."""
    no_position = CursorMark()
    while True:
        rows: list[object] = []
        estimated_bytes = 0
        while estimated_bytes <= _CHUNK_BYTES and len(rows) < _CHUNK_ROWS_MAX:
            if not (step := list(islice(records, _SIZE_SAMPLE_INTERVAL))):
                break
            rows += step
            estimated_bytes += item_bytes(step[0]) * len(step)

        if not rows:
            return
        yield Chunk(rows, np.arange(len(rows)), lambda number: no_position)


def chunks_of(records: Iterator[object]) -> Iterator[Chunk]:
    """Yield chunks of copies of the records. The copies share no mutable value with the originals."""
    context = task()
    cursor = task_cursor()
    rows_max = _FIRST_CHUNK_ROWS

    while True:
        splits = []
        marks = []
        copies = []
        estimated_bytes = 0
        for record in islice(records, rows_max):
            splits.append(context.split)
            marks.append(cursor.mark())
            copies.append(copy_if_mutable(record))
            if len(copies) % _SIZE_SAMPLE_INTERVAL == 1:
                estimated_bytes += item_bytes(record) * _SIZE_SAMPLE_INTERVAL
                if estimated_bytes > _CHUNK_BYTES:
                    break
        if not copies:
            return

        rows_max = min(4 * rows_max, _CHUNK_ROWS_MAX)
        split_before = context.split
        pinned_before = cursor.pinned

        start = 0
        for split, same_split in groupby(splits):
            end = start + len(list(same_split))
            context.split = split
            cursor.pinned = marks[start]
            yield Chunk(copies[start:end], np.arange(start, end), marks.__getitem__)
            start = end

        context.split = split_before
        cursor.pinned = pinned_before
