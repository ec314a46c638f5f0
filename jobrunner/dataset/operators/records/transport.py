"""The operators that take records to the table operators and back, for sort, shuffle, distinct, join and windows.

    chunks ─► Pack ─► keys and packed records ─► table operators ─► Unpack ─► chunks
               └─ headers ─► MergeSummaries ─ broadcast ─────────────┘

The table operators compare only the keys, which are byte strings. So they are planned without the records' types.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import reduce
from itertools import chain, compress, islice
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, number_column, numbers_of, validity
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError, NoCommonType, wider_type
from jobrunner.dataset.expressions.tree import WindowCall
from jobrunner.dataset.operators.chain import OnBatches, Operator, slices_of
from jobrunner.dataset.operators.fields import FieldStep, known_fields
from jobrunner.dataset.operators.origins import yield_buffered
from jobrunner.dataset.operators.records.chunks import Chunk, chunk_of_packed
from jobrunner.dataset.operators.records.columns import with_dicts
from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator
from jobrunner.dataset.operators.records.key_columns import (
    ChunkKeys,
    TupleKeys,
    canonical_keys,
    distinct_keys,
    join_keys,
    key_families,
    sort_keys,
)
from jobrunner.dataset.operators.records.key_families import check_families
from jobrunner.dataset.operators.records.key_numbers import KeyNumbers, check_numbers, numbers_in, numbers_in_parts
from jobrunner.dataset.operators.records.mixed_columns import ArrowColumn, PackedColumn
from jobrunner.dataset.operators.records.summaries import Summary, summaries
from jobrunner.dataset.operators.tables.aggregation import FoldRows
from jobrunner.dataset.operators.tables.batches import (
    chunks,
    concatenated,
    piece_bytes,
    select_columns,
    take,
    with_columns,
)
from jobrunner.dataset.operators.tables.exchange import KEY, ByHash, Part, Partitioner
from jobrunner.dataset.operators.tables.hot_keys import note_hot_key
from jobrunner.dataset.operators.tables.keys import SortKey, groups_of, sort_order
from jobrunner.dataset.operators.tables.packing import PACKED_PREFIX, PLAIN_TYPES, unpacked
from jobrunner.dataset.operators.tables.sorting import ByRange
from jobrunner.dataset.operators.tables.windows import (
    DropHighRanks,
    FoldPartitions,
    WindowOperator,
    as_aggregate,
    window_operator,
)
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, Directions, Key
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.functions.reducers import Count
from jobrunner.support.errors import NonRetryableError, SpecError
from jobrunner.support.system.imports import pc

ORDER = f"{HIDDEN_PREFIX}order"
RECORD = f"{PACKED_PREFIX}record"
RIGHT_RECORD = f"{PACKED_PREFIX}right"
ARGUMENT = f"{PACKED_PREFIX}argument"  # Of a window.

UNPACKED_ROWS_MAX = 8_192

# Before a shuffle, choosing the first rows pays only if at most this share of them remains.
_KEPT_SHARE_MAX = 0.75


class Pack(Operator, frozen=True):
    """Turn chunks into batches, pass those through the operators `then`, and write a `Summary` as the header."""

    then: tuple[Operator, ...] = ()  # The last one is a partitioner. Without any, only the header is written.
    key: Key | None = None  # For the column KEY, which is compared for equality.
    order: Key | None = None  # For the column ORDER.
    descending: Directions = False
    count: int = 0  # If nonzero, only the first `count` records in that order are needed.
    argument: Key | None = None  # For the column ARGUMENT.
    needs_argument_type: bool = False
    needs_dicts: bool = False  # See `WindowNode.is_for_filter`.
    name: str | None = RECORD  # The column for the records, if they are needed.
    used_fields: tuple[str, ...] | None = None  # The fields that later operators use, or None if unknown.
    is_join_side: bool = False
    steps: tuple[FieldStep, ...] = ()  # How the stage's earlier operators change the field names.

    takes = "chunks"
    gives = "partitioned"

    def run(self, items: Iterator[Chunk]) -> Iterator[Part]:
        summary = Summary()
        results: Iterator[Any] = (batch for batch, _ in chunks(self._batches(items, summary), piece_bytes()))
        for operator in self.then:
            results = operator.run(results)
        yield from results

        summary.known = known_fields(self.steps)
        yield task().output_partitions, summary.to_batch()

    def _batches(self, items: Iterator[Chunk], summary: Summary) -> Iterator[pa.RecordBatch]:
        readers = {name: ChunkKeys(key) for name, key in ((KEY, self.key), (ORDER, self.order)) if key}
        evaluator = self.argument and ChunkEvaluator(self.argument.method, self.argument.values)
        # Records stay whole until all used names have been seen, because the error for a misspelled one lists all.
        unseen = set(() if self.is_join_side else self.used_fields or ())

        for chunk in chain.from_iterable(map(Chunk.pieces, items)):
            if self.needs_dicts and not chunk.are_dicts:
                raise NonRetryableError(
                    "filter: a window would turn these records into dicts; if that is fine, add it as a column with "
                    "with_columns(), and filter on that"
                )

            # An unsupported key must not be blamed on the chunk's first record.
            for keys in yield_buffered({name: reader.read(chunk) for name, reader in readers.items()}):
                columns = {name: self._encoded(name, keys[name], summary) for name in keys}
                if self._shuffles_all_rows_by_key:
                    _note_hot_key(keys[KEY], columns[KEY])

            if self.count:
                rows = np.sort(sort_order(batch_of(columns, len(chunk)), [SortKey(ORDER)])[: self.count])
                chunk = chunk.take(rows)
                columns[ORDER] = columns[ORDER].take(number_column(rows))
            if evaluator:
                (argument,) = evaluator.evaluate(chunk)
                columns[ARGUMENT] = argument.packed()
                if self.needs_argument_type:
                    summary.argument_types |= dict.fromkeys(
                        evaluator.converted(argument, str(self.argument), chunk).types
                    )

            if self.is_join_side and (self.name or not self.then):
                summary.add_chunk(chunk)
            if unseen and chunk.are_dicts:
                unseen.difference_update(chunk.computed, *chunk.records)
            if self.name:
                columns[self.name] = chunk.packed(None if unseen else self.used_fields)
            if self.then:
                yield batch_of(columns, len(chunk))

    @property
    def _shuffles_all_rows_by_key(self) -> bool:
        drops_repeats = any(isinstance(operator, FoldRows | FirstInOrder | DropHighRanks) for operator in self.then)
        return not drops_repeats and any(isinstance(operator, ByHash) for operator in self.then)

    def _encoded(self, name: str, keys: Sequence[object], summary: Summary) -> pa.Array:
        if name == KEY and not self.is_join_side:
            summary.key_numbers.update(_numbers_in_keys(keys))
            return distinct_keys(keys)
        summary.key_families |= key_families(keys)
        return join_keys(keys) if name == KEY else sort_keys(keys, self.descending)


def _numbers_in_keys(keys: Sequence[object]) -> Iterator[KeyNumbers]:
    if isinstance(keys, TupleKeys):
        return numbers_in_parts(keys.fields, "the key")
    return numbers_in(keys, "the key")


def _note_hot_key(keys: Sequence[object], encoded: pa.Array) -> None:
    # A join divides its null keys among all tasks.
    if (valid := validity(encoded)) is not None:
        keys = list(compress(keys, valid.tolist()))
    note_hot_key(batch_of({KEY: encoded.drop_null()}, len(keys)), [KEY], keys.__getitem__)


class FirstInOrder(OnBatches, frozen=True):
    """Keep the earliest row with the least ORDER for each KEY. Unless the rows are sorted by KEY, others remain too."""

    is_sorted: bool

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # The last key of a batch may continue in the next one.
        last_row: list[pa.RecordBatch] = []
        for batch in filter(len, items):
            if self.is_sorted:
                kept = self._first_rows(concatenated([*last_row, batch]))
                last_row = [kept.slice(len(kept) - 1)]
                yield from filter(len, [kept.slice(0, len(kept) - 1)])
            else:
                yield self._first_rows(batch)
        yield from last_row

    def _first_rows(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        groups = groups_of(batch, [KEY])
        if not self.is_sorted and len(groups.first_rows) > _KEPT_SHARE_MAX * len(batch):
            return batch

        order = numbers_of(pc.sort_indices(batch[ORDER])).astype(np.int64)
        first_ranks = np.full(len(groups.first_rows), len(batch))
        np.minimum.at(first_ranks, groups.ids[order], np.arange(len(batch)))
        return take(batch, np.sort(order[first_ranks]))


class WithoutOrder(Partitioner, frozen=True):
    """Partition records by range, and leave out their column ORDER wherever `RestoreOrder` can derive it from text."""

    partitioner: ByRange
    key: Key

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        for partitions, batch in self.partitioner.run(items):
            has_key_text = bool(_key_columns(batch[RECORD], self.key))
            yield partitions, select_columns(batch, [RECORD]) if has_key_text else batch


class RestoreOrder(OnBatches, frozen=True):
    key: Key
    descending: Directions

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in items:
            if ORDER in batch.schema.names:
                yield batch
                continue
            fields = [canonical_keys(unpacked(column)) for column in _key_columns(batch[RECORD], self.key)]
            order = sort_keys(TupleKeys(fields) if self.key.is_tuple else fields[0], self.descending)
            yield batch_of({ORDER: order, RECORD: batch[RECORD]}, len(batch))


def _key_columns(records: pa.Array, key: Key) -> list[pa.Array]:
    """Return the packed columns that make up a key if they are plain and one has text. Otherwise return []."""
    if key.is_whole_record:
        columns = [] if key.is_tuple else [records]
    elif pa.types.is_struct(records.type) and not (records.null_count or key.expressions):
        fields = dict(zip(records.type.names, records.flatten(), strict=True))
        columns = [fields[name] for name in key.names] if fields.keys() >= set(key.fields) else []
    else:
        return []

    types = {column.type for column in columns}
    return columns if types.issubset(PLAIN_TYPES) and not types.isdisjoint((pa.string(), pa.binary())) else []


class MergeSummaries(Operator, frozen=True):
    """Store one summary for each input. Fail if the values of `order` cannot be ordered."""

    edge_counts: tuple[int, ...]  # The number of parent stages that make up each input.
    order: Key | None = None

    takes = "stored"
    gives = "partitioned"

    @property
    def functions(self) -> tuple[object, ...]:
        return ()

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        for count in self.edge_counts:
            summary = Summary.merged(chain.from_iterable(islice(items, count)))
            check_numbers(summary.key_numbers)
            if self.order is not None:
                check_families(self.order.method, self.order, summary.key_families)
            yield 0, summary.to_batch()


class Unpack(Operator, frozen=True):
    summary_edge: int

    takes = "batches"
    gives = "chunks"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Chunk]:
        (summary,) = summaries(self.summary_edge)
        # Later operators of this stage start from these field names.
        task().noted_fields[0] = summary.known.copy
        return map(self.chunk_of, slices_of(items, UNPACKED_ROWS_MAX))

    def chunk_of(self, batch: pa.RecordBatch) -> Chunk:
        return chunk_of_packed(batch.column(RECORD))


# --- windows ---------------------------------------------------------------------------------------------------------


class PackedWindow(OnBatches, frozen=True):
    """Add the column `name` to sorted batches. Sums and the like get their type here, from those of all tasks."""

    window: WindowCall
    name: str
    summary_edge: int

    @property
    def functions(self) -> tuple[object, ...]:
        return ()

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        (summary,) = summaries(self.summary_edge)
        window = self.window
        try:
            source_type = self._common_type(list(summary.argument_types))
            yield from self._apply(packed_window_operator(window, self.name, source_type), items, source_type)
        except ColumnTypeError as error:
            raise NonRetryableError(f"{window}: {error.reason or error}") from None
        except SpecError as error:
            raise NonRetryableError(str(error)) from None

    def _apply(
        self, operator: WindowOperator, items: Iterator[pa.RecordBatch], source_type: pa.DataType
    ) -> Iterator[pa.RecordBatch]:
        return operator.run(self._with_typed_argument(items, source_type))

    def _with_typed_argument(self, items: Iterator[pa.RecordBatch], data_type: pa.DataType) -> Iterator[pa.RecordBatch]:
        if not self.window.arguments or self.window.name == "shift":
            return items
        return (with_columns(rows, {ARGUMENT: self._converted(rows[ARGUMENT], data_type)}) for rows in items)

    def _converted(self, column: pa.Array, data_type: pa.DataType) -> pa.Array:
        if not computes_with_values(self.window):
            # A count skips the missing values of pandas and NumPy too.
            return column_of([None if value is None else True for value in canonical_keys(unpacked(column))])
        return column if column.type == data_type else column_of(unpacked(column), data_type)

    def _common_type(self, types: Sequence[pa.DataType]) -> pa.DataType:
        # In UTC, a time could fall on another day.
        if sum(map(pa.types.is_timestamp, types)) <= 1:
            with suppress(NoCommonType):
                return reduce(wider_type, types, pa.null())
        raise ColumnTypeError(f"the values have the types {', '.join(map(str, types))}; cast() them to one")


class FoldPackedWindow(PackedWindow, frozen=True):
    """The map side of the aggregate that computes a reducer over a window."""

    def _apply(
        self, operator: WindowOperator, items: Iterator[pa.RecordBatch], source_type: pa.DataType
    ) -> Iterator[pa.RecordBatch]:
        return FoldPartitions(as_aggregate([operator]).grouping).run(self._with_typed_argument(items, source_type))


class MergePackedWindow(PackedWindow, frozen=True):
    """The reduce side of that aggregate."""

    takes = "stored"

    def _apply(
        self, operator: WindowOperator, items: Iterator[StoredBatches], source_type: pa.DataType
    ) -> Iterator[pa.RecordBatch]:
        return as_aggregate([operator]).run(items)


def packed_window_operator(window: WindowCall, name: str, source_type: pa.DataType) -> WindowOperator:
    return window_operator(
        window,
        name,
        keys=(KEY,) if window.partition else (),
        order=(ORDER,) if window.order else (),
        source=ARGUMENT if window.arguments else None,
        source_type=source_type,
    )


def computes_with_values(window: WindowCall) -> bool:
    """Return whether a window needs its argument in one Arrow type. The others only move or count values."""
    return bool(window.arguments) and window.name != "shift" and window.options.get("reducer") is not Count


class UnpackWindow(Unpack, frozen=True):
    column: str  # The result of `PackedWindow`.
    name: str  # The field that it becomes.

    def chunk_of(self, batch: pa.RecordBatch) -> Chunk:
        chunk = with_dicts(super().chunk_of(batch), "window")
        array = batch.column(self.column)
        results = PackedColumn(array) if self.column.startswith(PACKED_PREFIX) else ArrowColumn([array])
        return msgspec.structs.replace(chunk, computed=chunk.computed | {self.name: results})
