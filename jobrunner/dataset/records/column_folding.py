"""Counts, sums, means and extremes of parsed JSON by key, whose groups stay in columns until the output.

    chunks ─► FoldColumns ─► shuffle ─► sort by key ─► MergeColumns ─► FinishColumns ─► chunks

The partial result of a sum, a minimum or a maximum is a value like its inputs, so one function folds both. A count is a
sum of ones, and a mean is a sum and a count. Python runs for each group only if a column has mixed or unusual types.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import batch_of, number_column, numbers_of
from jobrunner.data.columns.object_reuse import item_bytes
from jobrunner.dataset.operators import OnBatches, Operator, slices_of
from jobrunner.dataset.origins import yield_buffered
from jobrunner.dataset.plan import Key
from jobrunner.dataset.records.chunk_folding import can_fold
from jobrunner.dataset.records.chunks import Chunk, chunk_without_positions
from jobrunner.dataset.records.evaluation import ChunkEvaluator
from jobrunner.dataset.records.folds import AggregateField
from jobrunner.dataset.records.key_columns import canonical_keys
from jobrunner.dataset.records.mixed_columns import ArrowColumn, MixedColumn, PackedColumn, ValueColumn
from jobrunner.dataset.records.transport import UNPACKED_ROWS_MAX
from jobrunner.dataset.tables import folding
from jobrunner.dataset.tables.aggregation import ColumnKernel, kernel_for
from jobrunner.dataset.tables.batches import concatenated, piece_bytes
from jobrunner.dataset.tables.exchange import KEY
from jobrunner.dataset.tables.keys import Groups, groups_of, is_comparable
from jobrunner.dataset.tables.packing import PACKED_PREFIX
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.functions.reducers import Count, Sum, first_rejected_value
from jobrunner.support.system.imports import pc


def can_fold_columns(reducer: Aggregate) -> bool:
    kernel = kernel_for(reducer)
    return kernel is not None and kernel.fold in ("count", "sum", "min", "max")


class FoldColumns(Operator, frozen=True):
    """Yield batches of groups. Each has the column KEY, and then the packed key fields and partial results."""

    key: Key
    inputs: Key
    results: tuple[AggregateField, ...]

    takes = "chunks"
    gives = "batches"

    def run(self, items: Iterator[Chunk]) -> Iterator[pa.RecordBatch]:
        states = _states(self.results)
        for buffered in self._buffers(items, states):
            # An error must not be blamed on the record that was read last.
            for columns in yield_buffered(list(map(_concatenated, zip(*buffered, strict=True)))):
                groups = self._groups(columns[: len(self.key.fields)])
                yield _folded(columns, groups, states, is_tuple=self.key.is_tuple)

    def _buffers(self, chunks: Iterator[Chunk], states: Sequence[AggregateField]) -> Iterator[list[list[MixedColumn]]]:
        """Yield the columns of as many chunks as fit in memory."""
        keys = ChunkEvaluator(self.key.method, self.key.values)
        inputs = ChunkEvaluator(self.inputs.method, self.inputs.values)
        buffered = []
        size = 0
        for chunk in chunks:
            columns = keys.evaluate(chunk)
            values = inputs.evaluate(chunk)
            columns += [_initial_state(state, values, rows=len(chunk)) for state in states]

            for position, column in enumerate(columns):
                if (array := column.simple_array()) is None:
                    size += item_bytes(column.values())
                else:
                    # This frees the Python values.
                    columns[position] = ArrowColumn([array])
                    size += array.get_total_buffer_size() or len(array)

            buffered.append(columns)
            if size >= piece_bytes():
                yield buffered
                buffered = []
                size = 0

        if buffered:
            yield buffered

    def _groups(self, keys: Sequence[MixedColumn]) -> Groups:
        arrays: list[pa.Array] = [column.simple_array() for column in keys]
        if not all(array is not None and is_comparable(array.type) for array in arrays):
            arrays = [encode_keys(_keys(keys, is_tuple=self.key.is_tuple))]

        columns = {str(number): array for number, array in enumerate(arrays)}
        return groups_of(batch_of(columns, len(arrays[0])), list(columns))


class MergeColumns(OnBatches, frozen=True):
    """Merge the rows of `FoldColumns` that have the same key. They arrive and leave in the order of their keys."""

    results: tuple[AggregateField, ...]
    is_tuple: bool

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # The last group of a batch may continue in the next one.
        last_group: list[pa.RecordBatch] = []
        for batch in filter(len, items):
            rows = concatenated([*last_group, batch])
            groups = _sorted_groups(rows[KEY])
            merged = _folded(_packed_columns(rows), groups, _states(self.results), is_tuple=self.is_tuple)
            last_group = [merged.slice(len(merged) - 1)]
            if len(merged) > 1:
                yield merged.slice(0, len(merged) - 1)
        yield from last_group


class FinishColumns(Operator, frozen=True):
    """Turn the merged groups into the rows of the result."""

    results: tuple[AggregateField, ...]
    key_names: tuple[str, ...]

    takes = "batches"
    gives = "chunks"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Chunk]:
        for batch in slices_of(items, UNPACKED_ROWS_MAX):
            columns = iter(_packed_columns(batch))
            computed = {name: next(columns) for name in self.key_names}
            for result in self.results:
                computed[result.name] = column = next(columns)
                if _kernel(result).is_mean:
                    pairs = zip(column.values(), next(columns).values(), strict=True)
                    means = [result.fold.finish((total, count)) if count else None for total, count in pairs]
                    computed[result.name] = ValueColumn(means)
            yield replace(chunk_without_positions([{}] * len(batch)), computed=computed)


def _kernel(result: AggregateField) -> ColumnKernel:
    kernel = kernel_for(result.reducer)
    assert kernel is not None, result.reducer
    return kernel


def _states(results: Sequence[AggregateField]) -> list[AggregateField]:
    """Describe each column of partial results. Its `fold` takes single values and partial results alike."""
    states = []
    for result in results:
        kernel = _kernel(result)
        states.append(replace(result, fold=Sum()) if kernel.fold == "count" or kernel.is_mean else result)
        if kernel.is_mean:
            states.append(replace(result, reducer=Count(), fold=Sum()))
    return states


def _initial_state(state: AggregateField, inputs: Sequence[MixedColumn], *, rows: int) -> MixedColumn:
    if _kernel(state).fold != "count":
        return inputs[state.column]
    if not state.field:
        return ArrowColumn([number_column(np.ones(rows, np.int64))])
    if (array := inputs[state.column].simple_array()) is not None:
        return ArrowColumn([array.is_valid().cast(pa.int64())])
    return ValueColumn([int(value is not None) for value in inputs[state.column].values()])


def _concatenated(parts: Sequence[MixedColumn]) -> MixedColumn:
    arrays = [array for part in parts if (array := part.simple_array()) is not None]
    data_type, *other_types = {array.type for array in arrays} - {pa.null()} or {pa.null()}
    if other_types or len(arrays) < len(parts):
        return ValueColumn(list(chain.from_iterable(part.values() for part in parts)))

    typed = [array if array.type == data_type else pa.nulls(len(array), data_type) for array in arrays]
    return ArrowColumn([pa.concat_arrays(typed)])


def _packed_columns(batch: pa.RecordBatch) -> list[MixedColumn]:
    return [PackedColumn(batch[name]) for name in batch.schema.names if name.startswith(PACKED_PREFIX)]


def _keys(columns: Sequence[MixedColumn], *, is_tuple: bool) -> Sequence[object]:
    fields = [canonical_keys(column.values()) for column in columns]
    return list(zip(*fields, strict=True)) if is_tuple else fields[0]


def _sorted_groups(keys: pa.Array) -> Groups:
    """Group sorted keys, and number the groups in that order."""
    starts_group = np.append(True, numbers_of(pc.not_equal(keys[1:], keys[:-1])))
    return Groups(np.cumsum(starts_group) - 1, np.flatnonzero(starts_group))


def _folded(
    columns: Sequence[MixedColumn], groups: Groups, states: Sequence[AggregateField], *, is_tuple: bool
) -> pa.RecordBatch:
    """Return one row for each group. `columns` has the key fields, followed by one column for each of `states`."""
    key_count = len(columns) - len(states)
    folded = [column.take(groups.first_rows) for column in columns[:key_count]]
    keys = _keys(folded, is_tuple=is_tuple)
    for state, column in zip(states, columns[key_count:], strict=True):
        folded.append(_fold_in_arrow(state, column, groups) or _fold_in_python(state, column, groups, keys))
        task().progress()

    packed = {f"{PACKED_PREFIX}{number}": column.packed() for number, column in enumerate(folded)}
    return batch_of({KEY: encode_keys(keys), **packed}, len(keys))


def _fold_in_arrow(state: AggregateField, column: MixedColumn, groups: Groups) -> MixedColumn | None:
    kernel = _kernel(state)
    fold = "sum" if kernel.fold == "count" else kernel.fold
    array = column.simple_array()
    if array is None or not can_fold(fold, array.type):
        return None
    if array.null_count == len(array):
        return ArrowColumn([pa.nulls(len(groups.first_rows))])
    if fold != "sum":
        return ArrowColumn([folding.min_or_max(array, groups, is_largest=fold == "max")])

    totals = folding.total(array, groups, folding.sum_type(array.type))
    # Python adds the integers whose sum needs more than 64 bits.
    with suppress(pa.ArrowInvalid):
        return ArrowColumn([totals.cast(pa.int64()) if pa.types.is_integer(array.type) else totals])
    return None


def _fold_in_python(state: AggregateField, column: MixedColumn, groups: Groups, keys: Sequence[object]) -> MixedColumn:
    """Fold each group with the aggregate's own methods. Raises NonRetryableError."""
    fold = state.fold
    in_group_order = iter(column.take(np.argsort(groups.ids, kind="stable")).values())
    results: list[Any] = []
    for key, size in zip(keys, groups.sizes.tolist(), strict=True):
        values = [value for value in islice(in_group_order, size) if value is not None]
        try:
            results.append(fold.finish(fold.fold_values(values)) if values else None)
        except fold.value_errors as error:
            raise state.value_error(key, first_rejected_value(values, fold.fold_values), error) from None
    return ValueColumn(results)
