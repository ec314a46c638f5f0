"""Real functions such as `sqrt`, and the extremes of several operands. They raise Mismatch or NoResult."""

import math

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, stored, validity
from jobrunner.data.columns.types import NUMBERS, Family, family
from jobrunner.dataset.expressions.arrays import fail_where, is_true, of_equal_length
from jobrunner.dataset.expressions.casts import branch_type, to_branch_type, to_float64
from jobrunner.dataset.expressions.comparisons import compare
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.support.system.imports import pc

_LOGARITHMS = {math.e: "ln", 2: "log2", 10: "log10"}


def _as_floats(array: pa.Array) -> pa.Array:
    if family(array.type) not in NUMBERS | {Family.NULL}:
        raise Mismatch('the method needs a number; convert the value with .cast("float64")')
    return to_float64(array)


def real_function(name: str, array: pa.Array) -> pa.Array:
    """Apply the Arrow function `name`. A row fails where Python's `math` would raise."""
    floats = _as_floats(array)
    results = pc.call_function(name, [floats])

    arguments = stored(floats, np.float64)
    values = stored(results, np.float64)
    is_undefined = np.isnan(values) & ~np.isnan(arguments)
    overflows = np.isinf(values) & np.isfinite(arguments)
    reason = "the result is not a finite real number; protect it with jr.when() or an earlier filter()"
    fail_where(is_undefined | overflows, validity(floats), reason)
    return results


def logarithm(array: pa.Array, *, base: float = math.e) -> pa.Array:
    if base in _LOGARITHMS:
        return real_function(_LOGARITHMS[base], array)
    return pc.divide(real_function("ln", array), array_of(np.array([math.log(base)]), pa.float64())[0])


def is_nan(array: pa.Array) -> pa.Array:
    return pc.is_nan(_as_floats(array))


def extreme(symbol: str, *arrays: pa.Array) -> pa.Array:
    """Return each row's least operand for "<", or its greatest for ">". NaN wins only over None."""
    data_type = branch_type(arrays)
    best, *others = of_equal_length([to_branch_type(array, data_type) for array in arrays])

    for other in others:
        fills_gap = pc.and_(pc.is_null(best, nan_is_null=True), other.is_valid())
        is_better = is_true(compare(symbol, other, best)) | is_true(fills_gap)
        best = pc.if_else(array_of(is_better, pa.bool_()), other, best)
    return best
