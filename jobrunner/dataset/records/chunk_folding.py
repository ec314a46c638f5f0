"""The map side of `aggregate` for chunks, which are batches of Python records.

Rows are *folded* (pre-aggregated) in Arrow if each field has one simple type, and each reducer has a kernel.
Tasks may see different types, so their partial results are merged as Python values, like all other rows.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.arrow import BATCH_ROWS, batch_of, python_values
from jobrunner.dataset.operators import Pair
from jobrunner.dataset.plan import Key, expression_of
from jobrunner.dataset.records.chunks import Chunk
from jobrunner.dataset.records.evaluation import ChunkEvaluator
from jobrunner.dataset.records.folds import ROWS_PER_GROUP_MIN, AggregateField, Partials
from jobrunner.dataset.records.key_columns import canonical_keys
from jobrunner.dataset.records.mixed_columns import ArrowColumn, MixedColumn
from jobrunner.dataset.tables import folding
from jobrunner.dataset.tables.aggregation import ColumnKernel, Fold, kernel_for
from jobrunner.dataset.tables.batches import concatenated, piece_bytes, take
from jobrunner.dataset.tables.keys import Groups, groups_of, is_comparable

_BUFFERED_ROWS_MAX = 8 * BATCH_ROWS


class ChunkFolder:
    """The state of `FoldChunks` in one task. Its batches have the key columns, followed by the reducers' inputs."""

    def __init__(self, key: Key, inputs: Key, results: Sequence[AggregateField]) -> None:
        self._key = key
        self._inputs = inputs
        self._results = results
        self._key_count = len(self._key.fields)
        self._buffered: list[pa.RecordBatch] = []
        self._buffered_rows = self._buffered_bytes = 0
        self._rows_max = BATCH_ROWS
        self._kernels = [kernel for result in results if (kernel := kernel_for(result.reducer))]
        self._should_fold = len(self._kernels) == len(results)

    def pairs(self, chunks: Iterator[Chunk]) -> Iterator[Iterable[Pair]]:
        keys = ChunkEvaluator(self._key.method, list(map(expression_of, self._key.fields)))
        inputs = ChunkEvaluator(self._inputs.method, list(map(expression_of, self._inputs.fields)))
        for chunk in chunks:
            columns = [*keys.evaluate(chunk), *inputs.evaluate(chunk)]
            batch = self._foldable_batch(columns, len(chunk))
            is_full = self._buffered_rows >= self._rows_max or self._buffered_bytes >= piece_bytes()
            if self._buffered and (batch is None or is_full or batch.schema != self._buffered[0].schema):
                yield self._fold_buffered()
            if batch is None:
                yield self._unfolded_pairs(columns, len(chunk))
            else:
                self._buffered.append(batch)
                self._buffered_rows += len(batch)
                self._buffered_bytes += batch.nbytes
        if self._buffered:
            yield self._fold_buffered()

    def _foldable_batch(self, columns: Sequence[MixedColumn], rows: int) -> pa.RecordBatch | None:
        if not self._should_fold:
            return None
        arrays = [column.simple_array() for column in columns]
        if not all(array is not None and is_comparable(array.type) for array in arrays):
            return None
        batch = batch_of({str(number): array for number, array in enumerate(arrays)}, rows)
        for result, kernel in zip(self._results, self._kernels, strict=True):
            if result.field and not can_fold(kernel.fold, batch.column(self._key_count + result.column).type):
                return None
        return batch

    def _fold_buffered(self) -> Iterable[Pair]:
        batch = concatenated(self._buffered)
        self._buffered = []
        self._buffered_rows = self._buffered_bytes = 0
        groups = groups_of(batch, batch.schema.names[: self._key_count])
        count = len(groups.first_rows)
        if count * ROWS_PER_GROUP_MIN > len(batch):
            # Stop trying once a full batch has had too many groups.
            self._should_fold = len(batch) < BATCH_ROWS
            return self._unfolded_pairs(_columns_of(batch), len(batch))

        # Folding pays, and a larger buffer sends each key less often.
        self._rows_max = _BUFFERED_ROWS_MAX

        partials = []
        for result, kernel in zip(self._results, self._kernels, strict=True):
            column = batch.column(self._key_count + result.column) if result.field else None
            partials.append(_partials(kernel, column, groups))
        keys = self._keys(_columns_of(take(batch, groups.first_rows)), count)
        return zip(keys, map(Partials, _zip_columns(partials, count, is_tuple=True)), strict=True)

    def _unfolded_pairs(self, columns: Sequence[MixedColumn], rows: int) -> Iterable[Pair]:
        inputs = [column.values() for column in columns[self._key_count :]]
        values = _zip_columns(inputs or [[None] * rows], rows, is_tuple=self._inputs.is_tuple)
        return zip(self._keys(columns, rows), values, strict=True)

    def _keys(self, columns: Sequence[MixedColumn], rows: int) -> Iterable[object]:
        fields = [canonical_keys(column.values()) for column in columns[: self._key_count]]
        return _zip_columns(fields, rows, is_tuple=self._key.is_tuple)


def _columns_of(batch: pa.RecordBatch) -> list[MixedColumn]:
    return [ArrowColumn([array]) for array in batch.columns]


def _zip_columns(columns: Sequence[Sequence[Any]], rows: int, *, is_tuple: bool) -> Iterable[Any]:
    if not columns:
        return repeat((), rows)
    if is_tuple:
        return zip(*columns, strict=True)
    return columns[0]


def can_fold(fold: Fold, data_type: pa.DataType) -> bool:
    is_number = pa.types.is_integer(data_type) or pa.types.is_floating(data_type) or pa.types.is_null(data_type)
    if fold in ("min", "max"):
        return bool(is_number or data_type in (pa.string(), pa.date32(), pa.timestamp("us")))
    return fold in ("count", "first") or (fold == "sum" and is_number)


def _partials(kernel: ColumnKernel, column: pa.Array | None, groups: Groups) -> list[tuple[object, ...]]:
    """Return one reducer's partial result for each group, as a tuple of one item, or () if there is none."""
    counts = python_values(folding.count(column, groups))
    if column is None or kernel.fold == "count":
        return list(zip(counts))
    if kernel.fold == "first":
        return list(zip(ArrowColumn([column]).take(groups.first_rows).values()))
    if kernel.fold in ("min", "max"):
        states = python_values(folding.min_or_max(column, groups, is_largest=kernel.fold == "max"))
    else:
        states = python_values(folding.total(column, groups, folding.sum_type(column.type)))
        if pa.types.is_integer(column.type):
            states = [int(total or 0) for total in states]
        if kernel.is_mean:
            states = list(zip(states, counts, strict=True))
    return [(state,) if count else () for state, count in zip(states, counts, strict=True)]
