"""Arithmetic with Python's rules, on numbers, times and text.

Each function raises Mismatch for wrong types, or NoResult for a row that fails. *Units* are unscaled integers, such as
1250 for 12.50, and *ticks* are the units of a time. A *moment* is a date or timestamp; an *instant* has a time zone.
"""

import operator
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, array_of, stored, text_scalar
from jobrunner.data.columns.types import DIGITS_MAX, EXACT, MOMENTS, NUMBERS, WALL_CLOCK, Family, family
from jobrunner.dataset.expressions.arrays import Numbers, both_valid, broadcast, fail_where
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.exact_numbers import (
    FLOAT_INTEGER_MAX,
    FLOAT_SCALE_MAX,
    WORD_DIGITS,
    DeferredArray,
    Operand,
    ScaledIntegers,
    as_array,
    decimal_words,
    exact_array,
    floats_of,
    scale_of,
    scaled_integers,
    to_common_scale,
    to_exact,
)
from jobrunner.dataset.expressions.times import DAY_NS, common_unit, tick_ns, ticks_of
from jobrunner.support.system.imports import pc

_OPERATORS: dict[str, Callable[[Numbers, Numbers], Numbers]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "//": operator.floordiv,
    "%": operator.mod,
}
_ARROW_FUNCTIONS = {"+": "add", "-": "subtract", "*": "multiply"}
_DIVISIONS = ("/", "//", "%")
_DIVISION_BY_ZERO = "division by zero; protect it with jr.when() or an earlier filter()"
_NUMBERS_AND_BOOL = NUMBERS | {Family.BOOL}

# Above this, only the powers of -1, 0 and 1 fit in 38 digits.
_EXPONENT_MAX = 128

# The limit on a product's decimal places. Of 38 digits, it leaves 18 before the point.
_PRODUCT_SCALE_MAX = 20

# More decimal places than any float or decimal has.
_PLACES_MAX = 400


def calculate(symbol: str, left: Operand, right: Operand) -> Operand:
    """Apply an arithmetic operator, such as "+" or "//"."""
    families = {family(left.type), family(right.type)}
    if Family.NULL in families:
        if symbol == "/" and families <= _NUMBERS_AND_BOOL | {Family.NULL}:
            return pa.nulls(max(len(left), len(right)), pa.float64())
        return pa.nulls(max(len(left), len(right)))

    if families <= _NUMBERS_AND_BOOL:
        if symbol == "**":
            return _power(left, right)
        if Family.FLOAT in families:
            return _calculate_floats(symbol, left, right)
        if symbol == "/":
            return _quotient(to_exact(left), to_exact(right))

        scales = [scale_of(left.type), scale_of(right.type)]
        scale_max = max(_PRODUCT_SCALE_MAX, *scales)
        drops_places = symbol == "*" and sum(scales) > scale_max
        if symbol in _ARROW_FUNCTIONS and not drops_places and (_wide_bound(left) or _wide_bound(right)):
            # Some result might need more than 38 digits.
            with suppress(pa.ArrowInvalid):
                return _calculate_wide(symbol, left, right)
        return _as_decimal_or_int64(_calculate_exactly(symbol, to_exact(left), to_exact(right)), families, scale_max)

    if families == {Family.TEXT} and symbol == "+":
        return _concatenate(as_array(left), as_array(right))
    if Family.TEXT in families:
        raise Mismatch('text can only be added to text; convert an operand with .cast("int64") or .cast("string")')
    return _calculate_times(symbol, left, right)


def _as_decimal_or_int64(numbers: ScaledIntegers, families: set[Family], scale_max: int = DIGITS_MAX) -> DeferredArray:
    if Family.DECIMAL in families:
        return exact_array(numbers, pa.decimal128(DIGITS_MAX, min(numbers.scale, scale_max, DIGITS_MAX)))
    return exact_array(numbers, pa.int64())


def _valid_in_both(left: ScaledIntegers, right: ScaledIntegers) -> Mask | None:
    return both_valid(left.valid, right.valid, max(len(left), len(right)))


def _nonzero_divisors(divisors: Numbers, valid: Mask | None) -> Numbers:
    """Raise NoResult for a zero divisor. In rows whose result is null anyway, replace zeros with ones."""
    is_zero = divisors == 0
    if not is_zero.any():
        return divisors
    fail_where(is_zero, valid, _DIVISION_BY_ZERO)
    return np.where(is_zero, 1, divisors)


def _calculate_exactly(symbol: str, left: ScaledIntegers, right: ScaledIntegers) -> ScaledIntegers:
    valid = _valid_in_both(left, right)
    if symbol == "*":
        # A limit on the units. `units_up_to` picks a dtype that can hold it.
        bound = left.bound * right.bound
        return ScaledIntegers(left.units_up_to(bound) * right.units, left.scale + right.scale, bound, valid)
    left, right = to_common_scale(left, right)
    if symbol == "//":
        return ScaledIntegers(left.units // _nonzero_divisors(right.units, valid), 0, left.bound, valid)
    if symbol == "%":
        return scaled_integers(left.units % _nonzero_divisors(right.units, valid), left.scale, valid)
    bound = left.bound + right.bound
    return ScaledIntegers(_OPERATORS[symbol](left.units_up_to(bound), right.units), left.scale, bound, valid)


def _wide_bound(operand: Operand) -> int | None:
    """Return a bound on the unscaled values of a decimal128 array if they exceed 64 bits, and otherwise None."""
    data_type = operand.type
    if isinstance(operand, DeferredArray) or not pa.types.is_decimal128(data_type):
        return None
    if data_type.precision <= WORD_DIGITS or data_type.scale < 0:
        return None
    high_words = decimal_words(operand)[:, 1]
    high_word_bound = max(int(high_words.max(initial=0)) + 1, -int(high_words.min(initial=0)))
    if high_word_bound == 1:
        return None
    return high_word_bound << 64


def _calculate_wide(symbol: str, left: Operand, right: Operand) -> pa.Array:
    """Calculate in Arrow, which is faster than Python's integers. Raises ArrowInvalid.

    Arrow decides from the precisions whether a result fits, so each operand gets the smallest precision that holds its
    values.
    """
    operands = []
    for operand in (left, right):
        bound = _wide_bound(operand)
        if bound is None:
            numbers = to_exact(operand)
            operands.append(as_array(exact_array(numbers, _decimal_type(numbers.bound, numbers.scale))))
        else:
            operands.append(as_array(operand).view(_decimal_type(bound, operand.type.scale)))
    result = pc.call_function(_ARROW_FUNCTIONS[symbol], broadcast(*operands))
    return result.view(pa.decimal128(DIGITS_MAX, result.type.scale))


def _decimal_type(bound: int, scale: int) -> pa.DataType:
    digits = max(len(str(bound)), scale)
    if digits > DIGITS_MAX:
        raise pa.ArrowInvalid(f"{digits} digits")
    return pa.decimal128(digits, scale)


def _quotient(left: ScaledIntegers, right: ScaledIntegers) -> pa.Array:
    """Return the floats that are nearest to the exact quotients."""
    valid = _valid_in_both(left, right)
    left, right = to_common_scale(left, right)
    dividends = left.units
    # NumPy would round the operands first.
    if max(left.bound, right.bound) > FLOAT_INTEGER_MAX:
        dividends = dividends.astype(object)
    quotients = dividends / _nonzero_divisors(right.units, valid)
    return array_of(quotients.astype(np.float64, copy=False), pa.float64(), valid)


def _calculate_floats(symbol: str, left: Operand, right: Operand) -> pa.Array:
    left_floats, left_valid = floats_of(left)
    right_floats, right_valid = floats_of(right)
    valid = both_valid(left_valid, right_valid, max(len(left), len(right)))
    with np.errstate(all="ignore"):
        if symbol in _DIVISIONS:
            right_floats = _nonzero_divisors(right_floats, valid)
        return array_of(_OPERATORS[symbol](left_floats, right_floats), pa.float64(), valid)


def _power(base: Operand, exponent: Operand) -> Operand:
    """Raise integers to integer powers exactly. Any other power is a float."""
    families = {family(base.type), family(exponent.type)}
    if families <= {Family.INTEGER, Family.BOOL}:
        return _as_decimal_or_int64(_exact_power(to_exact(base), to_exact(exponent), 0), families)
    bases, bases_valid = floats_of(base)
    exponents, exponents_valid = floats_of(exponent)
    valid = both_valid(bases_valid, exponents_valid, max(len(base), len(exponent)))
    arguments = broadcast(array_of(bases, pa.float64()), array_of(exponents, pa.float64()))
    # Use Arrow, because NumPy's last digit depends on the CPU.
    powers = stored(pc.power(*arguments), np.float64)
    is_undefined = np.isfinite(bases) & np.isfinite(exponents) & ~np.isfinite(powers)
    fail_where(is_undefined, valid, "the power is not a finite real number")
    return array_of(powers, pa.float64(), valid)


def decimal_power(base: Operand, exponent: int) -> Operand:
    """Raise a decimal to a power. The result's scale depends on the exponent, which must therefore be a constant."""
    if exponent > _EXPONENT_MAX:
        raise Mismatch(f"the exponent of a decimal must be at most {_EXPONENT_MAX}; cast() the base to a float")
    bases = to_exact(base)
    exponents = scaled_integers(np.array([exponent][: len(bases)], np.int64), 0, None)
    powers = _exact_power(bases, exponents, bases.scale * exponent)
    return _as_decimal_or_int64(powers, {Family.DECIMAL}, max(_PRODUCT_SCALE_MAX, bases.scale))


def _exact_power(bases: ScaledIntegers, exponents: ScaledIntegers, scale: int) -> ScaledIntegers:
    valid = _valid_in_both(bases, exponents)
    fail_where(exponents.units < 0, valid, "an integer has no negative power; write the exponent as a float")
    # Cap the exponents, but keep them odd or even, which decides the sign of a power of -1.
    capped = np.where(exponents.units > _EXPONENT_MAX, _EXPONENT_MAX + exponents.units % 2, exponents.units)
    capped = np.maximum(capped, 0).astype(np.int64)
    bound = max(bases.bound, 1) ** int(capped.max(initial=1))
    return ScaledIntegers(bases.units_up_to(bound) ** capped, scale, bound, valid)


def _concatenate(left: pa.Array, right: pa.Array) -> pa.Array:
    if left.type != right.type:
        left = left.cast(pa.large_string())
        right = right.cast(pa.large_string())
    return pc.binary_join_element_wise(*broadcast(left, right), text_scalar("").cast(left.type))


# --- times -----------------------------------------------------------------------------------------------------------


def _calculate_times(symbol: str, left: Operand, right: Operand) -> Operand:
    left_family = family(left.type)
    right_family = family(right.type)
    families = {left_family, right_family}
    unit = common_unit(left.type, right.type)

    if symbol == "+" and left_family is Family.DURATION and right_family in MOMENTS:
        return _calculate_times(symbol, right, left)
    if symbol == "*" and left_family in EXACT and right_family is Family.DURATION:
        return _calculate_times(symbol, right, left)

    if symbol in ("+", "-") and left_family in MOMENTS and right_family is Family.DURATION:
        return _shift(symbol, left, right, unit)
    if symbol == "-" and (families <= WALL_CLOCK or families == {Family.INSTANT}):
        # Neither or both have a zone.
        return exact_array(_calculate_exactly("-", ticks_of(left, unit), ticks_of(right, unit)), pa.duration(unit))

    if families == {Family.DURATION} and symbol not in ("*", "**"):
        if symbol == "/":
            return _quotient(ticks_of(left, unit), ticks_of(right, unit))
        result = _calculate_exactly(symbol, ticks_of(left, unit), ticks_of(right, unit))
        if symbol == "//":
            return exact_array(result, pa.int64())
        return exact_array(result, pa.duration(unit))

    if left_family is Family.DURATION and right_family in EXACT and symbol in ("*", "/", "//"):
        return exact_array(_scale_duration(symbol, ticks_of(left, unit), to_exact(right)), pa.duration(unit))

    if symbol == "-" and families <= MOMENTS:
        raise Mismatch("only one operand has a time zone; cast() one to the type of the other")
    if families & (MOMENTS | {Family.DURATION}):
        raise Mismatch(
            "add or subtract a duration, such as timedelta(days=1), or multiply one by an integer or decimal"
        )
    raise Mismatch("arithmetic needs numbers, dates, timestamps or durations")


def _shift(symbol: str, moments: Operand, durations: Operand, unit: str) -> DeferredArray:
    ticks = _calculate_exactly(symbol, ticks_of(moments, unit), ticks_of(durations, unit))
    if family(moments.type) is not Family.DATE:
        return exact_array(ticks, pa.timestamp(unit, moments.type.tz))
    reason = 'a date moves only by whole days; .cast("timestamp[us]") it first'
    return exact_array(ticks.divided(DAY_NS // tick_ns(pa.duration(unit)), reason), pa.date32())


def _scale_duration(symbol: str, ticks: ScaledIntegers, factors: ScaledIntegers) -> ScaledIntegers:
    """Multiply or divide durations, and round the results to whole ticks as `timedelta` does."""
    if symbol == "//":
        return _calculate_exactly("//", ticks, factors)
    if symbol == "*":
        return _round_exactly(_calculate_exactly("*", ticks, factors), 0)
    valid = _valid_in_both(ticks, factors)
    ticks, factors = to_common_scale(ticks, factors)
    bound = 2 * max(ticks.bound, factors.bound, 1)
    divisors = _nonzero_divisors(factors.units_up_to(bound), valid)
    dividends = np.where(divisors < 0, -ticks.units, ticks.units)
    return scaled_integers(_divide_half_even(dividends, np.abs(divisors)), 0, valid)


# --- one operand -----------------------------------------------------------------------------------------------------


def negate(operand: Operand) -> Operand:
    return _change_sign(operand, np.negative)


def absolute(operand: Operand) -> Operand:
    return _change_sign(operand, np.absolute)


def _change_sign(operand: Operand, change: Callable[[Numbers], Numbers]) -> Operand:
    operand_family = family(operand.type)
    if operand_family is Family.NULL:
        return operand
    if operand_family is Family.FLOAT:
        floats, valid = floats_of(operand)
        return array_of(change(floats), pa.float64(), valid)
    if operand_family not in EXACT and operand_family is not Family.DURATION:
        raise Mismatch("the operand must be a number or a duration; to negate a condition write ~")
    numbers = to_exact(operand)
    changed = ScaledIntegers(change(numbers.units), numbers.scale, numbers.bound, numbers.valid)
    if operand_family is Family.DURATION:
        return exact_array(changed, operand.type)
    return _as_decimal_or_int64(changed, {operand_family})


def round_to(operand: Operand, *, decimals: int) -> Operand:
    operand_family = family(operand.type)
    places = max(-_PLACES_MAX, min(decimals, _PLACES_MAX))
    if operand_family is Family.NULL:
        return operand
    if operand_family is Family.FLOAT:
        floats, valid = floats_of(operand)
        return array_of(_round_floats(floats, valid, places), pa.float64(), valid)
    if operand_family not in EXACT:
        raise Mismatch("the operand must be a number; for times there is .dt.truncate()")
    return _as_decimal_or_int64(_round_exactly(to_exact(operand), places), {operand_family})


def to_whole(operand: Operand, *, is_upward: bool) -> Operand:
    """Round up or down to a whole number."""
    operand_family = family(operand.type)
    if operand_family is Family.NULL:
        return operand
    if operand_family is Family.FLOAT:
        return pc.ceil(operand) if is_upward else pc.floor(operand)
    if operand_family not in EXACT:
        raise Mismatch("the operand must be a number; for times there is .dt.truncate()")

    numbers = to_exact(operand)
    divisor = 10**numbers.scale
    units = numbers.units_up_to(divisor)
    wholes = -(-units // divisor) if is_upward else units // divisor
    return _as_decimal_or_int64(scaled_integers(wholes, 0, numbers.valid), {operand_family})


def _divide_half_even(dividends: Numbers, divisors: Numbers | int) -> Numbers:
    """Divide by positive numbers, and round to the nearest integer, with ties to even."""
    quotients = dividends // divisors
    twice_remainders = dividends % divisors * 2
    rounds_up = (twice_remainders > divisors) | ((twice_remainders == divisors) & (quotients % 2 == 1))
    rounded: Numbers = quotients + rounds_up.astype(np.int64)
    return rounded


def _round_exactly(numbers: ScaledIntegers, places: int) -> ScaledIntegers:
    if places >= numbers.scale:
        return numbers
    divisor = 10 ** (numbers.scale - places)
    rounded = _divide_half_even(numbers.units_up_to(2 * divisor), divisor)
    return scaled_integers(rounded, places, numbers.valid).at_scale(max(places, 0))


def _round_floats(floats: Numbers, valid: Mask | None, places: int) -> Numbers:
    rounded: Numbers
    with np.errstate(all="ignore"):
        if places == 0:
            rounded = np.rint(floats)
            return rounded

        if 0 < places <= FLOAT_SCALE_MAX:
            factor = float(10**places)
            scaled = floats * factor
            rounded = np.rint(scaled) / factor
            distance_to_half = np.abs(scaled - np.floor(scaled) - 0.5)
            # True where the rounding error of `scaled` is too small to change the result.
            is_certain = distance_to_half > np.abs(scaled) * 2.0**-50
        else:
            rounded = floats.copy()
            is_certain = ~np.isfinite(floats)

    if valid is not None:
        is_certain |= ~valid
    for row in np.flatnonzero(~is_certain).tolist():
        try:
            rounded[row] = round(float(floats[row]), places)
        except OverflowError:
            raise NoResult(row, "the result does not fit a float") from None
    return rounded
