"""Integers, decimals and the ticks of times as NumPy integers, for arithmetic that neither wraps nor rounds.

Each vector carries a bound on its values. While the bound fits in 64 bits, as it does for most data whatever its
declared precision, an operation is one pass over int64. Beyond that the same code runs on Python's integers.
"""

from typing import TypeAlias

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, array_of, stored, validity
from jobrunner.data.columns.types import Family, family
from jobrunner.dataset.expressions.arrays import Numbers, fail_where, is_true

INT64_MAX = 2**63 - 1
FLOAT_INTEGER_MAX = 2**53  # A float64 holds every integer up to this one.
FLOAT_SCALE_MAX = 22  # A float64 holds every power of ten up to this exponent.
WORD_DIGITS = 18  # An int64 holds any number with this many digits.

_WORD_BITS = 64
_WORD_MASK = 2**64 - 1


class ScaledIntegers(msgspec.Struct, frozen=True, eq=False):
    """The numbers `units / 10**scale`. No unit exceeds `bound` in magnitude, even in a null row.

    `units` has the dtype int64 or object, and is object if `bound` exceeds INT64_MAX.
    """

    units: Numbers
    scale: int
    bound: int
    valid: Mask | None

    def __len__(self) -> int:
        return len(self.units)

    def units_up_to(self, bound: int) -> Numbers:
        """Return the units in a dtype in which results up to `bound` cannot wrap."""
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
        """Divide the units by a positive number. Raises NoResult if there is a remainder."""
        if divisor == 1:
            return self
        units = self.units_up_to(divisor)
        fail_where(units % divisor != 0, self.valid, reason)
        return measured(units // divisor, self.scale, self.valid)

    def at_scale(self, scale: int) -> "ScaledIntegers":
        """Return the same numbers with another scale. Raises NoResult if digits would be lost."""
        if scale >= self.scale:
            scaled = self.times(10 ** (scale - self.scale))
        else:
            reason = f"the value has more than {scale} decimal places; round() it first, or the factors of a product"
            scaled = self.divided(10 ** (self.scale - scale), reason)
        return msgspec.structs.replace(scaled, scale=scale)


class DeferredArray(msgspec.Struct, frozen=True, eq=False):
    """Numbers that fit `type`, and that become an Arrow array only if the next operation needs one."""

    numbers: ScaledIntegers
    type: pa.DataType

    def __len__(self) -> int:
        return len(self.numbers)


Operand: TypeAlias = pa.Array | DeferredArray


def measured(units: Numbers, scale: int, valid: Mask | None) -> ScaledIntegers:
    """Wrap integers of any dtype, with their tightest bound and with zeros in the null rows."""
    if valid is not None:
        units = np.where(valid, units, units.dtype.type(0))
    bound = max(int(units.max(initial=0)), -int(units.min(initial=0)))
    if bound > INT64_MAX:
        return ScaledIntegers(units.astype(object, copy=False), scale, bound, valid)
    return ScaledIntegers(units.astype(np.int64, copy=False), scale, bound, valid)


def exact_of(operand: Operand) -> ScaledIntegers:
    """Convert booleans, integers, decimals or the ticks of a temporal type. The scale is never negative."""
    if isinstance(operand, DeferredArray):
        return operand.numbers
    kind = operand.type
    valid = validity(operand)
    if pa.types.is_boolean(kind):
        return measured(is_true(operand).view(np.int8), 0, valid)
    if pa.types.is_decimal(kind):
        return measured(_decimal_units(operand, valid), kind.scale, valid).at_scale(max(kind.scale, 0))
    return measured(stored(operand, _integer_dtype(kind)), 0, valid)


def _integer_dtype(kind: pa.DataType) -> str:
    if pa.types.is_unsigned_integer(kind):
        return f"u{kind.byte_width}"
    return f"i{kind.byte_width}"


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
    is_wide = words[:, 1:] != (low >> 63)[:, None]
    if valid is not None:
        is_wide &= valid[:, None]
    if not is_wide.any():
        return low
    units = words[:, -1].astype(object)
    for position in reversed(range(words.shape[1] - 1)):
        units = (units << _WORD_BITS) | words[:, position].astype(np.uint64).astype(object)
    return units


def scale_of(kind: pa.DataType) -> int:
    if pa.types.is_decimal(kind):
        return int(kind.scale)
    return 0


def unit_range(kind: pa.DataType) -> tuple[int, int]:
    """Return the least and the greatest unit of an integer, decimal or temporal type."""
    if pa.types.is_decimal(kind):
        greatest = 10**kind.precision - 1
        return -greatest, greatest
    if pa.types.is_unsigned_integer(kind):
        return 0, 2**kind.bit_width - 1
    half = 2 ** (kind.bit_width - 1)
    return -half, half - 1


def fitted(numbers: ScaledIntegers, kind: pa.DataType) -> DeferredArray:
    """Give numbers an integer, decimal or temporal type. Raises NoResult if one does not fit exactly."""
    numbers = numbers.at_scale(scale_of(kind))
    least, greatest = unit_range(kind)
    if numbers.bound > min(greatest, -least, INT64_MAX):
        numbers = measured(numbers.units, numbers.scale, numbers.valid)
    if numbers.bound > min(greatest, -least):
        units = numbers.units
        reason = f"the result does not fit {kind}"
        if kind == pa.int64():
            reason += "; cast() an operand to a decimal or a float"
        elif scale_of(kind) > 0:
            reason += "; round() an operand to fewer places, or cast() it to a float"
        fail_where((units < least) | (units > greatest), numbers.valid, reason)
    return DeferredArray(numbers, kind)


def as_array(operand: Operand) -> pa.Array:
    if not isinstance(operand, DeferredArray):
        return operand
    return array_of_units(operand.numbers.units, operand.type, operand.numbers.valid)


def array_of_units(units: Numbers, kind: pa.DataType, valid: Mask | None = None) -> pa.Array:
    """Convert units that are within the `unit_range` of `kind`."""
    if kind.bit_width <= _WORD_BITS:
        return array_of(units.astype(_integer_dtype(kind), copy=False), kind, valid)
    words = np.empty((len(units), kind.bit_width // _WORD_BITS), np.int64)
    if units.dtype == object:
        for position in range(words.shape[1]):
            word = (units >> (position * _WORD_BITS)) & _WORD_MASK
            words[:, position] = word.astype(np.uint64).view(np.int64)
    else:
        words[:, 0] = units
        for position in range(1, words.shape[1]):  # NumPy is slow along a short axis.
            np.right_shift(units, 63, out=words[:, position])
    return array_of(words, kind, valid)


def aligned(left: ScaledIntegers, right: ScaledIntegers) -> tuple[ScaledIntegers, ScaledIntegers]:
    scale = max(left.scale, right.scale)
    return left.at_scale(scale), right.at_scale(scale)


def nearest_floats(numbers: ScaledIntegers) -> Numbers:
    """Return the float64 that is nearest to each number."""
    if numbers.scale == 0:
        return numbers.units.astype(np.float64)
    divisor = 10**numbers.scale
    if numbers.bound <= FLOAT_INTEGER_MAX and numbers.scale <= FLOAT_SCALE_MAX:
        return numbers.units.astype(np.float64) / float(divisor)  # Both are exact, so there is one rounding.
    quotients: Numbers = numbers.units.astype(object) / divisor
    return quotients.astype(np.float64)


def floats_of(operand: Operand) -> tuple[Numbers, Mask | None]:
    """Return plain numbers of any type as float64, and which of them are not null."""
    if not isinstance(operand, DeferredArray) and family(operand.type) is Family.FLOAT:
        return stored(operand, np.float64), validity(operand)
    numbers = exact_of(operand)
    return nearest_floats(numbers), numbers.valid
