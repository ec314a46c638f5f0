"""A format-independent form of a column's statistics in a file or a row group.

A bound is the value as Arrow stores it: an integer for dates, times and decimals, and bytes for text. It may thus be
outside the range of Python's types, and a truncated string need not be valid UTF-8.
"""

import math
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import binary_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import unscaled_range

Bound = int | float | bytes | None

_BINARY_TYPES = {
    pa.string(): pa.binary(),
    pa.binary(): pa.binary(),
    pa.large_string(): pa.large_binary(),
    pa.large_binary(): pa.large_binary(),
}
_FLOAT_TYPES = {pa.float32(): np.float32, pa.float64(): np.float64}


class ValueRange(msgspec.Struct, frozen=True, gc=False):
    """The statistics of a column. All values except NaN are between `low` and `high`. A bound of None is unknown."""

    low: Bound = None
    high: Bound = None
    may_have_nulls: bool = True
    may_have_values: bool = True
    is_constant: bool = False  # All rows are exactly `low`, even if that is NaN or None.


UNKNOWN = ValueRange()


class KeyRange(msgspec.Struct, frozen=True):
    """The range of keys that a join can match in a column, after the column is cast to `type`. Nulls never match."""

    column: str
    type: pa.DataType
    low: Any
    high: Any

    def excludes(self, values: ValueRange) -> bool:
        are_above = values.low is not None and values.low > self.high
        are_below = values.high is not None and values.high < self.low
        return are_above or are_below or not values.may_have_values

    def excludes_constant(self, value: pa.Array) -> bool:
        (bound,) = bounds_of(conform(value, self.type))
        return self.excludes(constant_range(bound))


def value_range(*, low: Any, high: Any, nulls: int | None, rows: int) -> ValueRange:
    """Return the range for recorded statistics, ignoring bounds that are NaN or reversed. `rows` is 0 if unknown."""
    has_nan = any(isinstance(bound, float) and math.isnan(bound) for bound in (low, high))
    if has_nan or (low is not None and high is not None and low > high):
        low = high = None
    has_only_nulls = nulls == rows > 0 and low is None and high is None
    return ValueRange(low=low, high=high, may_have_nulls=nulls != 0, may_have_values=not has_only_nulls)


def constant_range(value: Bound) -> ValueRange:
    is_null = value is None
    return ValueRange(low=value, high=value, may_have_nulls=is_null, may_have_values=not is_null, is_constant=True)


def has_bounds(data_type: pa.DataType) -> bool:
    """Return True for the types that `array_of_bounds` and `bounds_of` support."""
    return (
        data_type in _BINARY_TYPES
        or data_type in _FLOAT_TYPES
        or data_type == pa.bool_()
        or _is_stored_as_integer(data_type)
    )


def _is_stored_as_integer(data_type: pa.DataType) -> bool:
    is_time = pa.types.is_temporal(data_type) and not pa.types.is_interval(data_type)
    return bool(is_time or pa.types.is_integer(data_type) or pa.types.is_decimal(data_type))


def checked_bound(value: int, data_type: pa.DataType) -> int | None:
    """Return `value` if it is in range for this integer, decimal or temporal type, and otherwise None."""
    least, greatest = unscaled_range(data_type)
    if least <= value <= greatest:
        return value
    return None


def array_of_bounds(bounds: Sequence[Any], data_type: pa.DataType) -> pa.Array:
    is_known = np.array([bound is not None for bound in bounds], bool)
    validity = pa.py_buffer(np.packbits(is_known, bitorder="little"))
    if data_type in _BINARY_TYPES:
        column = binary_column([bound or b"" for bound in bounds], _BINARY_TYPES[data_type])
        return pa.Array.from_buffers(data_type, len(bounds), [validity, *column.buffers()[1:]])
    numbers = [0 if bound is None else bound for bound in bounds]
    if data_type in _FLOAT_TYPES:
        with np.errstate(over="ignore"):
            data = np.array(numbers, _FLOAT_TYPES[data_type]).tobytes()
    elif data_type == pa.bool_():
        data = np.packbits(np.array(numbers, bool), bitorder="little").tobytes()
    else:
        width = data_type.bit_width // 8
        is_signed = not pa.types.is_unsigned_integer(data_type)
        data = b"".join(number.to_bytes(width, "little", signed=is_signed) for number in numbers)
    return pa.Array.from_buffers(data_type, len(bounds), [validity, pa.py_buffer(data)])


def bounds_of(array: pa.Array) -> list[Any]:
    """Convert an array to a list of bounds. This is the inverse of `array_of_bounds`."""
    kind = array.type
    if kind in _BINARY_TYPES:
        return list(array.view(_BINARY_TYPES[kind]).to_pylist())
    if not _is_stored_as_integer(kind):
        return list(array.to_pylist())
    is_signed = not pa.types.is_unsigned_integer(kind)
    raw_values = array.view(pa.binary(kind.bit_width // 8)).to_pylist()
    return [None if raw is None else int.from_bytes(raw, "little", signed=is_signed) for raw in raw_values]
