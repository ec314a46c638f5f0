"""Comparisons, `is_in` and three-valued logic. They are exact for all comparable types, and never overflow."""

import math
import operator
from collections.abc import Callable, Sequence
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Any, cast

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, stored, validity
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import EXACT, MOMENTS, NUMBERS, TEMPORAL, WALL_CLOCK, Family, family, unscaled_range
from jobrunner.dataset.expressions.arguments import shown_value
from jobrunner.dataset.expressions.arrays import boolean, both_valid, broadcast
from jobrunner.dataset.expressions.constants import adapt_constant, constant_array
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import (
    FLOAT_INTEGER_MAX,
    WORD_DIGITS,
    array_of_units,
    decimal_words,
    floats_of,
    nearest_floats,
    scale_of,
    to_common_scale,
    to_exact,
)
from jobrunner.dataset.expressions.times import tick_ns
from jobrunner.support.system.imports import pc

_KERNELS = {"==": "equal", "!=": "not_equal", "<": "less", "<=": "less_equal", ">": "greater", ">=": "greater_equal"}
_OPERATORS: dict[str, Callable[[Any, Any], Any]] = {
    "==": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip
_MIRRORED = {"==": "==", "!=": "!=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}  # For swapped operands.
# The operator to use if the constant was rounded down to the column's type.
_AFTER_ROUNDING = {"<": "<=", "<=": "<=", ">": ">", ">=": ">"}
_INCOMPARABLE = frozenset({Family.LIST, Family.STRUCT, Family.OTHER})

# The families (kinds of types) that are stored as integers, including decimals.
_INTEGER_BACKED = EXACT | TEMPORAL


def _check_comparable(families: set[Family]) -> None:
    if families & _INCOMPARABLE:
        raise Mismatch("nested values cannot be compared; use .struct.field(), .list.len() or jr.apply()")
    if len(families) == 1 or families <= NUMBERS or families <= WALL_CLOCK:  # Dates and timestamps without a zone.
        return
    if families == {Family.DATE, Family.INSTANT}:
        raise Mismatch("a date has no time zone; compare it with .dt.date() of the timestamp")
    if families <= MOMENTS:  # Dates and all timestamps.
        raise Mismatch("only one side has a time zone; give a datetime a tzinfo or none, or cast() a column")
    if families == {Family.TEXT, Family.INSTANT}:
        constant = "datetime(2026, 1, 31, tzinfo=UTC)"
        raise Mismatch(f"write a constant as {constant}, or parse text with .str.to_datetime(time_zone=...)")
    if Family.TEXT in families and families & MOMENTS:
        raise Mismatch("write a constant as date(2026, 1, 31) or datetime(...), or parse text with .str.to_date()")
    raise Mismatch("both sides must be of one kind; change the constant, or cast() a column")


def compare(symbol: str, left: pa.Array, right: pa.Array) -> pa.Array:
    """Apply a comparison operator, such as "<=". Raises Mismatch."""
    families = {family(left.type), family(right.type)}
    length = max(len(left), len(right))
    if Family.NULL not in families:
        _check_comparable(families)
    if left.null_count == len(left) or right.null_count == len(right):
        return pa.nulls(length, pa.bool_())

    if families == {Family.BOOL}:
        return _compare_directly(symbol, left.cast(pa.int8()), right.cast(pa.int8()))
    if left.type == right.type or not families & _INTEGER_BACKED:
        return _compare_directly(symbol, left, right)

    # A decimal with places becomes a float, as in arithmetic. Otherwise the 19.99 of a CSV file would be less than the
    # 19.99 of a database. This precedes the rules for constants, since a column may have only one row.
    if Family.FLOAT in families and max(scale_of(left.type), scale_of(right.type)) > 0:
        return _compare_directly(symbol, _to_float64(left), _to_float64(right))

    if len(right) == 1:
        return _compare_with_constant(symbol, left, _exact_value(right))
    if len(left) == 1:
        return _compare_with_constant(_MIRRORED[symbol], right, _exact_value(left))

    if family(left.type) is Family.FLOAT:
        return _compare_with_floats(_MIRRORED[symbol], right, left)
    if family(right.type) is Family.FLOAT:
        return _compare_with_floats(symbol, left, right)

    if families <= TEMPORAL:
        finest_ns = min(tick_ns(left.type), tick_ns(right.type))
        first = to_exact(left).times(tick_ns(left.type) // finest_ns)
        second = to_exact(right).times(tick_ns(right.type) // finest_ns)
    else:
        first, second = to_common_scale(to_exact(left), to_exact(right))
    valid = both_valid(first.valid, second.valid, length)
    return array_of(_OPERATORS[symbol](first.units, second.units), pa.bool_(), valid)


def _to_float64(numbers: pa.Array) -> pa.Array:
    values, valid = floats_of(numbers)
    return array_of(values, pa.float64(), valid)


def _compare_directly(symbol: str, left: pa.Array, right: pa.Array) -> pa.Array:
    """Compare operands that need no conversion: they have the same type, or both are text or bytes."""
    # Decimals of up to 18 digits fit in their low 64 bits, whereas Arrow would compare all 128.
    if family(left.type) is Family.DECIMAL and left.type.precision <= WORD_DIGITS:
        results = _OPERATORS[symbol](decimal_words(left)[:, 0], decimal_words(right)[:, 0])
        return array_of(results, pa.bool_(), both_valid(validity(left), validity(right), len(results)))

    # Arrow refuses negative scales. Both sides have the same scale, so drop it.
    if scale_of(left.type) < 0:
        unscaled = pa.decimal256(left.type.precision)
        if pa.types.is_decimal128(left.type):
            unscaled = pa.decimal128(left.type.precision)
        return _compare_directly(symbol, left.view(unscaled), right.view(unscaled))
    return pc.call_function(_KERNELS[symbol], broadcast(left, right))


@lru_cache(maxsize=256)
def _unit(data_type: pa.DataType) -> Fraction:
    """Return the value of one stored unit, in nanoseconds for a temporal type."""
    if family(data_type) in TEMPORAL:
        return Fraction(tick_ns(data_type))
    return Fraction(10) ** -scale_of(data_type)


def _exact_value(constant: pa.Array) -> Fraction | float:
    """Return a constant as a Fraction (of nanoseconds for a temporal type), or as a float if it is not finite."""
    data_type = constant.type
    if family(data_type) is Family.FLOAT:
        return _fraction(float(stored(constant, np.float64)[0]))
    data = stored(constant, (np.uint8, data_type.byte_width)).tobytes()
    return int.from_bytes(data, "little", signed=not pa.types.is_unsigned_integer(data_type)) * _unit(data_type)


def _fraction(number: float | Decimal) -> Fraction | float:
    if isinstance(number, float) and not math.isfinite(number):
        return number
    return Fraction(number)


def _constant_result(result: bool, column: pa.Array) -> pa.Array:
    return array_of(np.full(len(column), result), pa.bool_(), validity(column))


def _compare_with_constant(symbol: str, column: pa.Array, number: Fraction | float) -> pa.Array:
    """Compare a column with a constant. The constant is rounded down to the column's type, to avoid a cast."""
    constant, is_exact = _rounded_down(number, column.type)
    if constant is None:
        # The number is out of range, so every value compares with it as 0 does.
        return _constant_result(_OPERATORS[symbol](0, number), column)
    if is_exact:
        return _compare_directly(symbol, column, constant)
    if symbol in _AFTER_ROUNDING:
        return _compare_directly(_AFTER_ROUNDING[symbol], column, constant)
    return _constant_result(symbol == "!=", column)


@lru_cache(maxsize=256)
def _rounded_down(number: Fraction | float, data_type: pa.DataType) -> tuple[pa.Array | None, bool]:
    """Round `number` down to a type. Return the result, or None if it is out of range, and whether it is exact."""
    if isinstance(number, float):
        return None, False
    if family(data_type) is Family.FLOAT:
        rounded = float(number)
        if rounded > number:
            rounded = math.nextafter(rounded, -math.inf)
        return array_of(np.array([rounded]), data_type), rounded == number
    units = number / _unit(data_type)
    least, greatest = unscaled_range(data_type)
    if not least <= units <= greatest:
        return None, False
    return array_of_units(np.array([math.floor(units)], object), data_type), units.denominator == 1


def _compare_with_floats(symbol: str, exact: pa.Array, floats: pa.Array) -> pa.Array:
    """Compare whole numbers with floats. Rounding keeps the order, so only ties need an exact check."""
    numbers = to_exact(exact)
    nearest = nearest_floats(numbers)
    float_values = stored(floats, np.float64)
    with np.errstate(invalid="ignore"):
        results = _OPERATORS[symbol](nearest, float_values)
    if numbers.bound > FLOAT_INTEGER_MAX:
        for row in np.flatnonzero(nearest == float_values).tolist():
            results[row] = _OPERATORS[symbol](int(numbers.units[row]), int(float_values[row]))
    return array_of(results, pa.bool_(), both_valid(numbers.valid, validity(floats), len(exact)))


# --- is_in -----------------------------------------------------------------------------------------------------------


class ValueSet(msgspec.Struct, frozen=True, eq=False):
    """The constants of `is_in`, converted to a column's type. Those that the type cannot hold are omitted."""

    values: pa.Array
    has_null: bool

    def test(self, column: pa.Array) -> pa.Array:
        if family(column.type) is Family.NULL:
            return pa.nulls(len(column), pa.bool_())
        is_member = pc.is_in(column, value_set=self.values)
        unknown = pa.nulls(1, pa.bool_())[0]
        if self.has_null:
            return pc.if_else(is_member, boolean(True), unknown)
        if column.null_count:
            return pc.if_else(column.is_valid(), is_member, unknown)
        return is_member


def make_value_set(constants: Sequence[object], data_type: pa.DataType) -> ValueSet:
    """Prepare `is_in` for a column of plain values, not dictionary-encoded ones. Raises Mismatch."""
    non_null = [value for value in constants if value is not None]
    has_null = len(non_null) < len(constants)
    column_family = family(data_type)
    if column_family is Family.NULL:
        return ValueSet(pa.nulls(0), has_null)
    _check_comparable({column_family})
    examples = {(type(value), getattr(value, "tzinfo", None) is None): value for value in non_null}
    for example in examples.values():
        try:
            _check_comparable({column_family, family(constant_array(example).type)})
        except Mismatch as error:
            raise Mismatch(f"the list has {shown_value(example)}: {error}") from None
    if column_family not in _INTEGER_BACKED and column_family is not Family.FLOAT:
        return ValueSet(column_of(non_null).cast(data_type), has_null)

    # A list of ids may be long, and fractions are slow.
    if column_family is Family.INTEGER and {int}.issuperset(map(type, examples.values())):
        return ValueSet(_fitting_units(cast("list[int]", non_null), data_type), has_null)

    numbers = [_constant_number(adapt_constant(value, [data_type])) for value in non_null]
    if column_family is Family.FLOAT:
        # This also drops NaN.
        floats = [float(number) for number in numbers if float(number) == number]
        if 0.0 in floats:
            # Arrow compares bit patterns, so 0.0 would not match -0.0.
            floats.append(-0.0)
        return ValueSet(array_of(np.array(floats, np.float64), data_type), has_null)
    unit = _unit(data_type)
    units = [number / unit for number in numbers if isinstance(number, Fraction)]
    return ValueSet(_fitting_units([int(count) for count in units if count.denominator == 1], data_type), has_null)


def _fitting_units(units: list[int], data_type: pa.DataType) -> pa.Array:
    least, greatest = unscaled_range(data_type)
    return array_of_units(np.array([count for count in units if least <= count <= greatest], object), data_type)


def _constant_number(value: object) -> Fraction | float:
    if isinstance(value, int | float | Decimal):
        return _fraction(value)
    return _exact_value(constant_array(value))


# --- logic -----------------------------------------------------------------------------------------------------------


def as_condition(array: pa.Array) -> pa.Array:
    """Return a boolean or null operand as a boolean array. Raises Mismatch for any other type."""
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.bool_())
    if family(array.type) is not Family.BOOL:
        raise Mismatch("a condition must be a boolean; write each comparison in parentheses, as in (a > 1) & (b < 2)")
    return array


def both(left: pa.Array, right: pa.Array) -> pa.Array:
    return pc.and_kleene(*broadcast(as_condition(left), as_condition(right)))


def either(left: pa.Array, right: pa.Array) -> pa.Array:
    return pc.or_kleene(*broadcast(as_condition(left), as_condition(right)))


def invert(array: pa.Array) -> pa.Array:
    return pc.invert(as_condition(array))
