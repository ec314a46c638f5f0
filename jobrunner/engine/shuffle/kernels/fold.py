"""Vectorized built-in reducers, which fold rows with equal keys into one row.

Sums never overflow: int64 is used only if max(abs) * rows is below 2^63, and Python ints otherwise. Floats are added in
row order, so the sum is the same on every machine.
"""

from collections.abc import Callable
from itertools import pairwise

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, aggregate, number_column, numbers_of
from jobrunner.engine.functions.reducers import (
    BuiltinReducer,
    Count,
    Distinct,
    First,
    Max,
    Min,
    Sum,
    TopK,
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
_KERNELS: dict[type[BuiltinReducer], str] = {Sum: "sum", Count: "sum", Min: "min", Max: "max", Distinct: "min"}
_UFUNCS: dict[str, np.ufunc] = {"sum": np.add, "min": np.minimum, "max": np.maximum}


def fold_rows(rows: pa.RecordBatch, reducer: BuiltinReducer) -> pa.RecordBatch:
    """Fold partial results into one row per key, in no particular order. Raises BadValue naming key and value."""
    if len(rows) == 0:
        return rows
    if isinstance(reducer, First) or not can_vectorize(rows.column("value"), reducer):
        return fold_sorted(sort_rows(rows), reducer)
    return with_first_originals(_fold_by_hash(rows, reducer), keys_of(rows))


def _fold_by_hash(rows: pa.RecordBatch, reducer: BuiltinReducer) -> pa.RecordBatch:
    # The partial results of Mean are (total, count) structs.
    if is_mean(rows.column("value")):
        keys, totals, counts = aggregate("sum", rows.column("key"), *rows.column("value").flatten())
        return make_rows(keys, mean_column(totals, counts))
    if isinstance(reducer, Sum | Count):
        shared_value = constant_value(rows.column("value"))
        # Counting keys is faster than summing values.
        if shared_value is not None:
            counted = count_rows(rows.column("key"))
            totals = numbers_of(counted.column("value")) * shared_value
            return make_rows(counted.column("key"), number_column(totals))
    return make_rows(*aggregate(_KERNELS[type(reducer)], rows.column("key"), rows.column("value")))


def with_first_originals(folded: pa.RecordBatch, keys: KeyColumns) -> pa.RecordBatch:
    """Add the `original` column to folded rows: each key as user code emitted it, from its first row in `keys`."""
    if keys.originals is None:
        return folded
    first_rows = pc.index_in(folded.column("key"), value_set=keys.encoded)
    return make_rows(folded.column("key"), folded.column("value"), keys.originals.take(first_rows))


def fold_sorted(rows: pa.RecordBatch, reducer: BuiltinReducer) -> pa.RecordBatch:
    """Fold non-empty rows that are sorted by key, as `fold_rows` does, keeping the result sorted."""
    first_rows = group_starts(rows.column("key"))
    values = rows.column("value")
    if len(first_rows) == len(rows):
        return rows
    if isinstance(reducer, First):
        return rows.take(number_column(first_rows))
    if not can_vectorize(values, reducer):
        return _fold_in_python(rows, first_rows, reducer, reducer._fold)
    if is_mean(values) or (pa.types.is_float64(values.type) and isinstance(reducer, Sum)):
        # numpy does not add in row order. Arrow does, but does not preserve key order.
        return sort_rows(fold_rows(rows, reducer))
    folded = _UFUNCS[_KERNELS[type(reducer)]].reduceat(numbers_of(values), first_rows)
    return keys_of(rows).take(number_column(first_rows)).with_values(number_column(folded))


def gather_rows(rows: pa.RecordBatch, reducer: TopK) -> pa.RecordBatch:
    """Convert map values to partial results, one row per key, sorted by key. Raises BadValue naming the key."""
    if len(rows) == 0:
        return rows
    rows = sort_rows(rows)
    return _fold_in_python(rows, group_starts(rows.column("key")), reducer, reducer._gather)


def _fold_in_python(
    rows: pa.RecordBatch, first_rows: Integers, reducer: BuiltinReducer, fold: Callable[[list[object]], object]
) -> pa.RecordBatch:
    """Apply `fold` to the values of each key of sorted rows. `first_rows` holds the first row of each key."""
    keys = keys_of(rows).take(number_column(first_rows))
    column = rows.column("value")
    folded: list[object] = []
    values: list[object] = []
    decoded_start = 0  # The row of the first of `values`.
    for start, end in pairwise([*first_rows.tolist(), len(rows)]):
        # Python objects are much larger than rows, so decode a few at a time.
        if end > decoded_start + len(values):
            decoded_start = start
            values = values_list(column.slice(start, max(end - start, _DECODED_ROWS)))
        group = values[start - decoded_start : end - decoded_start]
        try:
            folded.append(fold(group))
        except TypeError as error:
            (key,) = keys.take(number_column(np.array([len(folded)]))).to_list()
            raise reducer._refuse(key, first_rejected_value(group, fold), error) from error
    return keys.with_values(value_column(folded))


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


def can_vectorize(values: pa.Array, reducer: BuiltinReducer) -> bool:
    """Return True if vectorized kernels produce exactly the same results as Python for these partial results."""
    if isinstance(reducer, First):
        return True
    if is_mean(values):
        return _sums_fit(values.field(0))
    if pa.types.is_float64(values.type):
        if isinstance(reducer, Sum):
            return True
        # For NaNs and signed zeros, Arrow's result depends on its version and the CPU. Python's does not.
        floats = numbers_of(values)
        is_special = np.isnan(floats) | ((floats == 0) & np.signbit(floats))
        return isinstance(reducer, Min | Max) and not bool(is_special.any())
    if not pa.types.is_int64(values.type):
        return False
    return isinstance(reducer, Min | Max | Distinct) or _sums_fit(values)


def constant_value(values: pa.Array) -> int | None:
    """Return the value of a constant int64 column, or None for any other column."""
    if not pa.types.is_int64(values.type):
        return None
    numbers = numbers_of(values)
    if numbers.min() == numbers.max():
        return int(numbers[0])
    return None


def _sums_fit(values: pa.Array) -> bool:
    """Return True if no sum of these numbers can overflow. Always True for floats."""
    if pa.types.is_float64(values.type):
        return True
    numbers = numbers_of(values)
    largest = max(-int(numbers.min()), int(numbers.max()))
    return largest * len(values) < 1 << 63
