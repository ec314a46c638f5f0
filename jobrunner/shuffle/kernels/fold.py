"""Vectorized built-in reducers, which fold rows with equal keys into one row.

Sums never overflow: int64 is used only if max(abs) * rows is below 2^63, and Python ints otherwise. Floats are added in
row order, so the sum is the same on every machine.
"""

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import aggregate, binary_column, number_column, numbers_of
from jobrunner.functions.keys import decode_key, decode_keys
from jobrunner.functions.reducers import BuiltinReducer, Count, Distinct, First, Max, Min, Sum, TopK
from jobrunner.shuffle.kernels.columns import is_mean, make_rows, mean_column, value_column, values_list
from jobrunner.shuffle.kernels.key_counts import as_array, count_rows
from jobrunner.shuffle.kernels.sorting import sort_rows

_KERNELS: dict[type[BuiltinReducer], str] = {Sum: "sum", Count: "sum", Min: "min", Max: "max", Distinct: "min"}
_UFUNCS: dict[type[BuiltinReducer], Any] = {
    Sum: np.add,
    Count: np.add,
    Min: np.minimum,
    Max: np.maximum,
    Distinct: np.minimum,
}


def fold_rows(rows: Any, reducer: BuiltinReducer) -> Any:
    """Fold partial results into one row per key, in no particular order. Raises BadValue naming key and value."""
    if len(rows) == 0:
        return rows
    if isinstance(reducer, First):
        return _fold_firsts(sort_rows(rows))
    if vectorises(rows.column("value"), reducer):
        if is_mean(rows.column("value")):
            return _fold_means(rows)
        if isinstance(reducer, Sum | Count) and (each := constant(rows.column("value"))) is not None:
            counted = count_rows(rows.column("key"))
            return make_rows(counted.column("key"), number_column(numbers_of(counted.column("value")) * each))
        kernel = _KERNELS[type(reducer)]
        grouped = aggregate(pa.Table.from_batches([rows]), [("value", kernel)])
        grouped = grouped.combine_chunks()
        return make_rows(as_array(grouped.column("key")), as_array(grouped.column(f"value_{kernel}")))
    return _fold_one_by_one(rows, reducer)


def fold_sorted(rows: Any, reducer: BuiltinReducer) -> Any:
    """Fold rows that are sorted by key, as `fold_rows` does, keeping the result sorted."""
    if isinstance(reducer, First):
        return _fold_firsts(rows)
    if len(rows) < 2 or not vectorises(rows.column("value"), reducer):
        return _fold_one_by_one(rows, reducer)
    if is_mean(rows.column("value")):
        return sort_rows(_fold_means(rows))
    if pa.types.is_float64(rows.column("value").type) and isinstance(reducer, Sum):
        # numpy does not add in row order. Arrow does, but does not preserve key order.
        return sort_rows(fold_rows(rows, reducer))
    firsts = group_starts(rows.column("key"))
    if len(firsts) == len(rows):
        return rows
    folded = _UFUNCS[type(reducer)].reduceat(numbers_of(rows.column("value")), firsts)
    return make_rows(rows.column("key").take(number_column(firsts)), number_column(folded))


def _fold_firsts(rows: Any) -> Any:
    """Return the first row of each key, from sorted rows."""
    return rows.take(number_column(group_starts(rows.column("key")))) if len(rows) > 1 else rows


def _fold_means(rows: Any) -> Any:
    """Fold columnar partial results of Mean(). Keys may be in any order."""
    totals, counts = rows.column("value").field(0), rows.column("value").field(1)
    table = pa.table({"key": rows.column("key"), "total": totals, "count": counts})
    grouped = aggregate(table, [("total", "sum"), ("count", "sum")])
    means = mean_column(as_array(grouped.column("total_sum")), as_array(grouped.column("count_sum")))
    return make_rows(as_array(grouped.column("key")), means)


def gather_rows(rows: Any, reducer: TopK) -> Any:
    """Convert map values to partial results, one row per key, sorted by key. Raises BadValue naming the key."""
    rows = sort_rows(rows)
    if len(rows) == 0:
        return rows
    firsts = group_starts(rows.column("key"))
    keys = rows.column("key").take(number_column(firsts))
    values, ends = values_list(rows.column("value")), [*firsts.tolist()[1:], len(rows)]
    gathered: list[Any] = []
    for start, end in zip(firsts.tolist(), ends, strict=True):
        try:
            gathered.append(reducer.gather(values[start:end]))
        except TypeError as error:
            raise reducer.refuse(decode_keys(keys)[len(gathered)], values[start:end], error) from error
    return make_rows(keys, value_column(gathered))


def count_groups(rows: Any) -> Any:
    """Return a sorted (key, row count) row for each key of sorted rows."""
    firsts = group_starts(rows.column("key"))
    counts = np.diff(np.append(firsts, len(rows)))
    return make_rows(rows.column("key").take(number_column(firsts)), number_column(counts.astype(np.int64)))


def group_starts(keys: Any) -> Any:
    """Return the index of the first row of each key (int64 array) in a sorted, non-empty column."""
    count = len(keys)
    changes = numbers_of(pc.not_equal(keys.slice(1), keys.slice(0, count - 1)))
    return np.concatenate(([0], np.flatnonzero(changes) + 1))


def vectorises(values: Any, reducer: BuiltinReducer) -> bool:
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
        doubtful = np.isnan(floats) | ((floats == 0) & np.signbit(floats))
        return isinstance(reducer, Min | Max) and not bool(doubtful.any())
    if not pa.types.is_int64(values.type):
        return False
    return isinstance(reducer, Min | Max | Distinct) or _sums_fit(values)


def constant(values: Any) -> int | None:
    """Return the value of a constant int64 column, or None for any other column."""
    if not pa.types.is_int64(values.type):
        return None
    numbers = numbers_of(values)
    return int(numbers[0]) if numbers.min() == numbers.max() else None


def _sums_fit(values: Any) -> bool:
    """Return True if no sum of these numbers can overflow. Always True for floats."""
    if pa.types.is_float64(values.type):
        return True
    numbers = numbers_of(values)
    return max(-int(numbers.min()), int(numbers.max())) * len(values) < 1 << 63


def _fold_one_by_one(rows: Any, reducer: BuiltinReducer) -> Any:
    totals: dict[bytes, Any] = {}
    merge = reducer.merge
    for key, value in zip(rows.column("key").to_pylist(), values_list(rows.column("value")), strict=True):
        if key in totals:
            try:
                totals[key] = merge(totals[key], value)
            except TypeError as error:
                raise reducer.refuse(decode_key(key), value, error) from error
        else:
            totals[key] = value
    return make_rows(binary_column(list(totals)), value_column(list(totals.values())))
