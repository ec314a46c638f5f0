"""Folding of shuffle rows: the states of an aggregate that have equal keys are merged into one row.

The aggregate's own methods do that, unless it has a *kernel* that accepts the column of states.

Sums never overflow: int64 is used only if max(abs) * rows is below 2^63, and Python ints otherwise. Floats are added in
row order, so the sum is the same on every machine.
"""

from itertools import pairwise

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, aggregate, number_column, numbers_of
from jobrunner.engine.functions.aggregate import Aggregate, defines
from jobrunner.engine.functions.reducers import (
    Count,
    CountDistinct,
    First,
    Max,
    Mean,
    Min,
    Sum,
    bad_value,
    first_rejected_value,
)
from jobrunner.engine.shuffle.kernels.columns import (
    KeyColumns,
    is_mean,
    key_prefixes,
    keys_of,
    make_rows,
    mean_column,
    value_column,
    values_list,
)
from jobrunner.engine.shuffle.kernels.key_counts import count_rows
from jobrunner.engine.shuffle.kernels.sorting import sort_rows
from jobrunner.support.system.imports import pc

_DECODED_ROWS = 4_096


class FoldKernel:
    """A vectorized `merge` of an aggregate, which must give exactly the same states."""

    def start(self, numbers: np.ndarray) -> pa.Array:
        """Return the state of each value of an int64 or float64 array, which it may modify."""
        return number_column(numbers)

    def accepts(self, states: pa.Array) -> bool:
        raise NotImplementedError

    def fold(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return one row for each key, in any order. The column `original` may be left out."""
        raise NotImplementedError

    def fold_sorted(self, rows: pa.RecordBatch, first_rows: Integers) -> pa.Array:
        """Return the state of each key of sorted rows, given each key's first row."""
        return sort_rows(self.fold(rows)).column("value")


class _SumKernel(FoldKernel):
    def start(self, numbers: np.ndarray) -> pa.Array:
        if numbers.dtype == np.float64:
            # Normalizes -0.0 to 0.0, as Sum does for Python values.
            numbers += 0.0
        return number_column(numbers)

    def accepts(self, states: pa.Array) -> bool:
        return bool(pa.types.is_float64(states.type) or (pa.types.is_int64(states.type) and _sums_fit(states)))

    def fold(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        shared_value = constant_value(rows.column("value"))
        if shared_value is None:
            return make_rows(*aggregate("sum", rows.column("key"), rows.column("value")))

        # Counting keys is faster than summing values.
        counted = count_rows(rows.column("key"))
        totals = numbers_of(counted.column("value")) * shared_value
        return make_rows(counted.column("key"), number_column(totals))

    def fold_sorted(self, rows: pa.RecordBatch, first_rows: Integers) -> pa.Array:
        states = rows.column("value")
        # numpy does not add floats in row order.
        if not pa.types.is_int64(states.type):
            return super().fold_sorted(rows, first_rows)
        return number_column(np.add.reduceat(numbers_of(states), first_rows))


class _MeanKernel(_SumKernel):
    """A kernel for (total, count) structs."""

    def start(self, numbers: np.ndarray) -> pa.Array:
        return mean_column(super().start(numbers))

    def accepts(self, states: pa.Array) -> bool:
        return is_mean(states) and super().accepts(states.field(0))

    def fold(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        keys, totals, counts = aggregate("sum", rows.column("key"), *rows.column("value").flatten())
        return make_rows(keys, mean_column(totals, counts))


class _ExtremeKernel(FoldKernel):
    def __init__(self, arrow_function: str, ufunc: np.ufunc) -> None:
        self._arrow_function = arrow_function
        self._ufunc = ufunc

    def accepts(self, states: pa.Array) -> bool:
        if not pa.types.is_float64(states.type):
            return bool(pa.types.is_int64(states.type))

        # For NaNs and signed zeros, Arrow's result depends on its version and the CPU. Python's does not.
        floats = numbers_of(states)
        is_special = np.isnan(floats) | ((floats == 0) & np.signbit(floats))
        return not is_special.any()

    def fold(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        return make_rows(*aggregate(self._arrow_function, rows.column("key"), rows.column("value")))

    def fold_sorted(self, rows: pa.RecordBatch, first_rows: Integers) -> pa.Array:
        return number_column(self._ufunc.reduceat(numbers_of(rows.column("value")), first_rows))


class _FirstKernel(FoldKernel):
    def accepts(self, states: pa.Array) -> bool:
        return True

    def fold(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        return fold_sorted(sort_rows(rows), First())

    def fold_sorted(self, rows: pa.RecordBatch, first_rows: Integers) -> pa.Array:
        return rows.column("value").take(number_column(first_rows))


KERNELS: dict[type[Aggregate], FoldKernel] = {
    Sum: _SumKernel(),
    Count: _SumKernel(),
    Mean: _MeanKernel(),
    Min: _ExtremeKernel("min", np.minimum),
    Max: _ExtremeKernel("max", np.maximum),
    First: _FirstKernel(),
    # The values of CountDistinct are part of the keys, so this only removes duplicate rows.
    CountDistinct: _ExtremeKernel("min", np.minimum),
}


def kernel_for(reducer: Aggregate, states: pa.Array | None = None) -> FoldKernel | None:
    """Return an aggregate's kernel, or None if it has none, or none that accepts the given states."""
    kernel = KERNELS.get(type(reducer))
    if kernel is None or states is None or kernel.accepts(states):
        return kernel
    return None


def fold_rows(rows: pa.RecordBatch, reducer: Aggregate) -> pa.RecordBatch:
    """Fold states into one row per key, in no particular order. Raises BadValue naming key and value."""
    if len(rows) == 0:
        return rows
    if kernel := kernel_for(reducer, rows.column("value")):
        return with_first_originals(kernel.fold(rows), keys_of(rows))
    return fold_sorted(sort_rows(rows), reducer)


def with_first_originals(folded: pa.RecordBatch, keys: KeyColumns) -> pa.RecordBatch:
    """Add the `original` column to folded rows: each key as user code emitted it, from its first row in `keys`."""
    if keys.originals is None:
        return folded
    first_rows = pc.index_in(folded.column("key"), value_set=keys.encoded)
    return make_rows(folded.column("key"), folded.column("value"), keys.originals.take(first_rows))


def fold_sorted(rows: pa.RecordBatch, reducer: Aggregate) -> pa.RecordBatch:
    """Fold non-empty rows that are sorted by key, as `fold_rows` does, keeping the result sorted."""
    first_rows = group_starts(rows.column("key"))
    values = rows.column("value")
    if len(first_rows) == len(rows):
        return rows

    keys = keys_of(rows).take(number_column(first_rows))
    if kernel := kernel_for(reducer, values):
        return keys.with_values(kernel.fold_sorted(rows, first_rows))
    return keys.with_values(_fold_in_python(keys, values, first_rows, reducer))


def _fold_in_python(keys: KeyColumns, column: pa.Array, first_rows: Integers, reducer: Aggregate) -> pa.Array:
    """Merge the serialized states of each of the distinct `keys`, which start at `first_rows` in `column`."""

    def merge_serialized(group: list[object]) -> object:
        # map() would mistake a StopIteration from user code for the end.
        states = (reducer.deserialize(data) for data in group)
        return reducer.serialize(reducer.merge_states(states))

    fold = merge_serialized if defines(reducer, "serialize") else reducer.merge_states
    folded: list[object] = []
    values: list[object] = []
    decoded_start = 0  # The row of the first of `values`.
    for start, end in pairwise([*first_rows.tolist(), len(column)]):
        # Python objects are much larger than rows, so decode a few at a time.
        if end > decoded_start + len(values):
            decoded_start = start
            values = values_list(column.slice(start, max(end - start, _DECODED_ROWS)))
        group = values[start - decoded_start : end - decoded_start]
        try:
            folded.append(fold(group) if len(group) > 1 else group[0])
        except Exception as error:
            (key,) = keys.take(number_column(np.array([len(folded)]))).to_list()
            if isinstance(error, reducer.value_errors):
                raise bad_value(reducer, key=key, value=first_rejected_value(group, fold), error=error) from error
            error.add_note(f"(at key {key!r:.200})")
            raise
    return value_column(folded)


def count_distinct(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Count the values of each key, in sorted, distinct rows whose `key` column encodes both a key and a value."""
    keys = key_prefixes(rows.column("key"))
    first_rows = group_starts(keys)
    counts = number_column(np.add.reduceat(numbers_of(rows.column("value")), first_rows))
    return KeyColumns(keys, keys_of(rows).originals).take(number_column(first_rows)).with_values(counts)


def group_starts(keys: pa.Array) -> Integers:
    """Return the index of the first row of each key (int64 array) in a sorted, non-empty column."""
    count = len(keys)
    changes = numbers_of(pc.not_equal(keys.slice(1), keys.slice(0, count - 1)))
    return np.concatenate(([0], np.flatnonzero(changes) + 1))


def constant_value(values: pa.Array) -> int | None:
    """Return the value of a constant int64 column, or None for any other column."""
    if not pa.types.is_int64(values.type):
        return None
    numbers = numbers_of(values)
    if numbers.min() == numbers.max():
        return int(numbers[0])
    return None


def _sums_fit(values: pa.Array) -> bool:
    """Return True if no sum of these int64 values can overflow."""
    numbers = numbers_of(values)
    largest = max(-int(numbers.min()), int(numbers.max()))
    return largest * len(values) < 1 << 63
