"""Integers, decimals and times as NumPy integers, for arithmetic that neither overflows nor rounds.

*Units* are the unscaled integers, such as 1250 for the decimal 12.50. The units of a time are also called *ticks*.

Each vector carries a bound on its magnitudes. While the bound fits in 64 bits, as it does for most data whatever its
declared precision, an operation is one pass over int64. Beyond that the same code runs on Python's integers.
"""

from collections.abc import Callable
from typing import Any, TypeAlias

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, array_of, stored, validity
from jobrunner.data.columns.types import Family, family, unscaled_range
from jobrunner.dataset.expressions.arrays import Numbers, both_valid, fail_where, is_true, map_distinct

INT64_MAX = 2**63 - 1

# A float64 represents every integer up to this limit exactly.
FLOAT_INTEGER_MAX = 2**53

# A float64 represents every power of ten up to this exponent exactly.
FLOAT_SCALE_MAX = 22

# An int64 holds any number with this many digits.
WORD_DIGITS = 18

_WORD_BITS = 64
_WORD_MASK = 2**64 - 1


class ScaledIntegers(msgspec.Struct, frozen=True, eq=False):
    """The numbers `units / 10**scale`. No unit exceeds `bound` in magnitude, even in a null row.

    `units` has the dtype int64 or object, and is object if `bound` exceeds INT64_MAX.
    """

    units: Numbers
    scale: int
    bound: int
    valid: Mask | None  # False for null rows. None if there are no nulls.

    def __len__(self) -> int:
        return len(self.units)

    def units_up_to(self, bound: int) -> Numbers:
        """Return the units in a dtype in which results up to `bound` cannot overflow."""
        if bound > INT64_MAX:
            return self.units.astype(object, copy=False)
        return self.units

    def times(self, factor: int) -> "ScaledIntegers":
        """Multiply the units by a positive number."""
        if factor == 1:
            return self
        bound = max(self.bound, 1) * factor
        return ScaledIntegers(self.units_up_to(bound) * factor, self.scale, bound, self.valid)

    def divided(self, divisor: int, reason: str) -> "ScaledIntegers":
        """Divide the units by a positive number. A remainder raises NoResult, with the row and `reason`."""
        if divisor == 1:
            return self
        units = self.units_up_to(divisor)
        fail_where(units % divisor != 0, self.valid, reason)
        return scaled_integers(units // divisor, self.scale, self.valid)

    def at_scale(self, scale: int) -> "ScaledIntegers":
        """Return the same numbers with another scale. Raises NoResult if digits would be lost."""
        if scale >= self.scale:
            scaled = self.times(10 ** (scale - self.scale))
        else:
            reason = f"the value has more than {scale} decimal places; round() it first (for a product, its factors)"
            scaled = self.divided(10 ** (self.scale - scale), reason)
        return msgspec.structs.replace(scaled, scale=scale)


class DeferredArray(msgspec.Struct, frozen=True, eq=False):
    """Numbers that fit `type`, and that become an Arrow array only if the next operation needs one."""

    numbers: ScaledIntegers
    type: pa.DataType

    def __len__(self) -> int:
        return len(self.numbers)


Operand: TypeAlias = pa.Array | DeferredArray


def scaled_integers(units: Numbers, scale: int, valid: Mask | None) -> ScaledIntegers:
    """Build ScaledIntegers from integers of any dtype. Null rows are zeroed, and the exact bound is computed."""
    if valid is not None:
        units = np.where(valid, units, units.dtype.type(0))
    bound = max(int(units.max(initial=0)), -int(units.min(initial=0)))
    if bound > INT64_MAX:
        return ScaledIntegers(units.astype(object, copy=False), scale, bound, valid)
    return ScaledIntegers(units.astype(np.int64, copy=False), scale, bound, valid)


def with_python_rest(
    converted: ScaledIntegers,
    array: pa.Array,
    convert: Callable[[Any], int],
    *,
    null_on: tuple[type[ValueError], ...] = (),
) -> ScaledIntegers:
    """Complete what a kernel has made of `array`: call `convert` for the values that it has left null.

    Raises NoResult for the first row for which `convert` raises ValueError, except that `null_on` gives null.
    """
    valid = validity(array)
    if converted.valid is None or (converted.valid if valid is None else converted.valid[valid]).all():
        return msgspec.structs.replace(converted, valid=valid)

    rest = array.take(array_of(np.arange(len(array)), pa.int64(), ~converted.valid))
    results = map_distinct(rest, convert, object, none_on=null_on)
    if null_on:
        has_result = np.not_equal(results, np.array(None))
        results[~has_result] = 0
        valid = both_valid(valid, has_result, len(array))

    units = np.where(converted.valid, converted.units, results)
    return scaled_integers(units, converted.scale, valid)


def to_exact(operand: Operand) -> ScaledIntegers:
    """Convert a boolean, integer, decimal or temporal operand to ScaledIntegers with a non-negative scale."""
    if isinstance(operand, DeferredArray):
        return operand.numbers
    data_type = operand.type
    valid = validity(operand)
    if pa.types.is_boolean(data_type):
        return scaled_integers(is_true(operand).view(np.int8), 0, valid)
    if pa.types.is_decimal(data_type):
        return scaled_integers(_decimal_units(operand, valid), data_type.scale, valid).at_scale(max(data_type.scale, 0))
    return scaled_integers(stored(operand, _integer_dtype(data_type)), 0, valid)


def _integer_dtype(data_type: pa.DataType) -> str:
    if pa.types.is_unsigned_integer(data_type):
        return f"u{data_type.byte_width}"
    return f"i{data_type.byte_width}"


def decimal_words(array: pa.Array) -> Numbers:
    """Return a view of a decimal128 or decimal256 array with a row of int64 for each value, least significant first."""
    return stored(array, (np.int64, array.type.bit_width // _WORD_BITS))


def _decimal_units(array: pa.Array, valid: Mask | None) -> Numbers:
    if array.type.bit_width <= _WORD_BITS:
        return stored(array, _integer_dtype(array.type))
    words = decimal_words(array)
    low = np.ascontiguousarray(words[:, 0])
    if array.type.precision <= WORD_DIGITS:
        return low

    # A value is wide if its higher words are more than a sign extension.
    is_wide = words[:, 1:] != (low >> 63)[:, None]
    if valid is not None:
        is_wide &= valid[:, None]
    if not is_wide.any():
        return low
    units = words[:, -1].astype(object)
    for position in reversed(range(words.shape[1] - 1)):
        units = (units << _WORD_BITS) | words[:, position].astype(np.uint64).astype(object)
    return units


def scale_of(data_type: pa.DataType) -> int:
    if pa.types.is_decimal(data_type):
        return int(data_type.scale)
    return 0


def exact_array(numbers: ScaledIntegers, data_type: pa.DataType) -> DeferredArray:
    """Convert numbers to an integer, decimal or temporal type. Raises NoResult if a value does not fit exactly."""
    numbers = numbers.at_scale(scale_of(data_type))
    least, greatest = unscaled_range(data_type)
    if numbers.bound > min(greatest, -least, INT64_MAX):
        numbers = scaled_integers(numbers.units, numbers.scale, numbers.valid)
    if numbers.bound > min(greatest, -least):
        units = numbers.units
        reason = f"the result does not fit {data_type}"
        if data_type == pa.int64():
            reason += "; cast() an operand to a decimal or a float"
        elif scale_of(data_type) > 0:
            reason += "; round() an operand to fewer places, or cast() it to a float"
        fail_where((units < least) | (units > greatest), numbers.valid, reason)
    return DeferredArray(numbers, data_type)


def as_array(operand: Operand) -> pa.Array:
    if not isinstance(operand, DeferredArray):
        return operand
    return array_of_units(operand.numbers.units, operand.type, operand.numbers.valid)


def array_of_units(units: Numbers, data_type: pa.DataType, valid: Mask | None = None) -> pa.Array:
    """Build an Arrow array from unscaled values, which must be within the `unscaled_range` of the type."""
    if data_type.bit_width <= _WORD_BITS:
        return array_of(units.astype(_integer_dtype(data_type), copy=False), data_type, valid)
    words = np.empty((len(units), data_type.bit_width // _WORD_BITS), np.int64)
    if units.dtype == object:
        for position in range(words.shape[1]):
            word = (units >> (position * _WORD_BITS)) & _WORD_MASK
            words[:, position] = word.astype(np.uint64).view(np.int64)
    else:
        words[:, 0] = units
        # Loop over the words, because NumPy is slow along a short axis.
        for position in range(1, words.shape[1]):
            np.right_shift(units, 63, out=words[:, position])
    return array_of(words, data_type, valid)


def to_common_scale(left: ScaledIntegers, right: ScaledIntegers) -> tuple[ScaledIntegers, ScaledIntegers]:
    scale = max(left.scale, right.scale)
    return left.at_scale(scale), right.at_scale(scale)


def nearest_floats(numbers: ScaledIntegers) -> Numbers:
    if numbers.scale == 0:
        return numbers.units.astype(np.float64)
    divisor = 10**numbers.scale
    if numbers.bound <= FLOAT_INTEGER_MAX and numbers.scale <= FLOAT_SCALE_MAX:
        # Both operands are exact; only the quotient rounds.
        return numbers.units.astype(np.float64) / float(divisor)
    quotients: Numbers = numbers.units.astype(object) / divisor
    return quotients.astype(np.float64)


def floats_of(operand: Operand) -> tuple[Numbers, Mask | None]:
    """Convert a numeric operand to float64, and return the values and their validity mask."""
    if not isinstance(operand, DeferredArray) and family(operand.type) is Family.FLOAT:
        return stored(operand, np.float64), validity(operand)
    numbers = to_exact(operand)
    return nearest_floats(numbers), numbers.valid
