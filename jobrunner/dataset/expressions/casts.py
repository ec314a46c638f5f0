"""`cast`, and the common type of the branches of `when` and `coalesce`.

Each function raises Mismatch for wrong types, or NoResult for a row that fails.
A result never depends on the bit width or time unit of the input type, because Python values preserve neither.
The exception is the text of a float32.
Integers and decimals are *exact* numbers. `to_exact` represents them as integer `units`, to be divided by 10**scale.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import time
from decimal import Decimal
from fractions import Fraction
from functools import partial, reduce

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, python_values, text_column, validity
from jobrunner.data.columns.conversion import conform, with_child_arrays
from jobrunner.data.columns.texts import NeedsPython, concatenated_texts, scalar_texts, with_short_floats
from jobrunner.data.columns.types import (
    DIGITS_MAX,
    EXACT,
    MOMENTS,
    NUMBERS,
    TEMPORAL,
    Family,
    NoCommonType,
    family,
    is_list,
    value_type,
    wider_type,
)
from jobrunner.dataset.expressions.arrays import convert_or_null, convert_rows, fail_where, map_distinct, to_plain
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.exact_numbers import (
    FLOAT_SCALE_MAX,
    WORD_DIGITS,
    ScaledIntegers,
    as_array,
    exact_array,
    floats_of,
    scale_of,
    scaled_integers,
    to_exact,
    with_python_rest,
)
from jobrunner.dataset.expressions.parsing import ISO_TIME, parse_timestamps, to_date
from jobrunner.dataset.expressions.text import all_match, full_matches, only_matching
from jobrunner.dataset.expressions.times import DAY_NS, SECOND_NS, convert_ticks, tick_ns
from jobrunner.dataset.expressions.zones import zone_named
from jobrunner.support.system.fallback_time import fallback_time
from jobrunner.support.system.imports import pc

_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,3})?", re.ASCII)

# The number of decimal digits that a float preserves, by bit width.
_EXACT_DIGITS = {16: 3, 32: 6, 64: 15}

# A string can be cast to a type family only if it matches the family's pattern.
_CASTABLE_PATTERNS = {
    **dict.fromkeys(NUMBERS, r"[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|nan.*|inf.*)"),
    Family.BOOL: "true|false|0|1",
}
_NESTED_FAMILIES = frozenset({Family.LIST, Family.STRUCT, Family.OTHER})


def cast_stored(array: pa.Array, *, type: pa.DataType, strict: bool = True) -> pa.Array:
    """Like `cast`, for an array in any encoding. As text, a float32 has the fewest digits that identify it."""
    plain = to_plain(array)
    if pa.types.is_float32(value_type(array.type)) and family(value_type(type)) is Family.TEXT:
        plain = with_short_floats(plain.cast(pa.float32()))
    return cast(plain, type=type, strict=strict)


def cast(array: pa.Array, *, type: pa.DataType, strict: bool = True) -> pa.Array:
    """Cast an array that has no dictionary or other encoding. Unless `strict`, a value that fails becomes null."""
    if not strict:
        return _cast_or_null(array, type)

    source = family(array.type)
    target = family(type)
    if array.type == type:
        return array
    if pa.types.is_timestamp(type) and type.tz:
        # Arrow accepts any name, and would write a misspelled one to the output.
        zone_named(type.tz)
    if source is Family.NULL:
        return pa.nulls(len(array), type)

    if pa.types.is_dictionary(type):
        array = cast(array, type=type.value_type)
    elif target is Family.TEXT and source not in _NESTED_FAMILIES:
        return _to_text(array).cast(type)
    elif source is Family.TEXT and target not in _NESTED_FAMILIES:
        return _from_text(array, type)
    elif (source in NUMBERS or source is Family.BOOL) and (target in NUMBERS or target is Family.BOOL):
        return _convert_numbers(array, type)
    elif source in TEMPORAL or target in TEMPORAL:
        return _convert_times(array, type)

    converted: pa.Array = convert_rows(partial(conform, target=type), array)
    return converted


def _cast_or_null(array: pa.Array, data_type: pa.DataType) -> pa.Array:
    if is_list(array.type) and is_list(data_type):
        with suppress(NoResult):
            return cast(array, type=data_type)
        items = _cast_or_null(to_plain(array.flatten()), data_type.value_type)
        array = with_child_arrays(array, pa.large_list(items.type), [items])

    if family(array.type) is Family.TEXT and family(data_type) in MOMENTS:
        return _from_text(array, data_type, strict=False)
    if family(array.type) is Family.TEXT and family(data_type) in _CASTABLE_PATTERNS:
        array = only_matching(pc.ascii_trim_whitespace(array), f"(?is)^({_CASTABLE_PATTERNS[family(data_type)]})$")
    return convert_or_null(partial(cast, type=data_type), array)


# --- numbers ---------------------------------------------------------------------------------------------------------


def _convert_numbers(array: pa.Array, data_type: pa.DataType) -> pa.Array:
    if family(data_type) is Family.BOOL:
        floats, valid = floats_of(array)
        return array_of(floats != 0, data_type, valid)
    if family(data_type) is Family.FLOAT:
        return _to_floats(array, data_type)
    if family(array.type) is Family.FLOAT:
        return as_array(exact_array(_from_floats(array, max(scale_of(data_type), 0)), data_type))
    if pa.types.is_decimal(data_type) and data_type.id == array.type.id:
        only_widens = data_type.scale == array.type.scale and data_type.precision >= array.type.precision
        if only_widens:
            return array.view(data_type)
    return as_array(exact_array(to_exact(array), data_type))


def _to_floats(array: pa.Array, data_type: pa.DataType) -> pa.Array:
    """Convert numbers to floats. An integer or decimal must equal the resulting float, or that float's `repr`."""
    floats, valid = floats_of(array)
    with np.errstate(all="ignore"):
        narrow = floats.astype(f"f{data_type.byte_width}")
    fail_where(np.isinf(narrow) & np.isfinite(floats), valid, f"the value is too large for a {data_type}")
    if family(array.type) in EXACT:
        numbers = to_exact(array)
        may_be_inexact = np.abs(numbers.units) >= 10 ** _EXACT_DIGITS[data_type.bit_width]
        may_be_inexact |= (np.abs(narrow) < np.finfo(narrow.dtype).smallest_normal) & (numbers.units != 0)
        for row in np.flatnonzero(may_be_inexact).tolist():
            number = Fraction(int(numbers.units[row]), 10**numbers.scale)
            if number != float(narrow[row]) and number != Decimal(str(narrow[row])):
                raise NoResult(
                    row, f"the value has more digits than a {data_type}; divide by 1 to get the nearest float64"
                )
    return array_of(narrow, data_type, valid)


def _from_floats(array: pa.Array, scale: int) -> ScaledIntegers:
    """Convert whole floats exactly, and other floats to the decimal number of their `repr`."""
    floats, valid = floats_of(array)
    if valid is not None:
        floats = np.where(valid, floats, 0.0)

    factor = float(10**scale)
    with np.errstate(all="ignore"):
        units = np.rint(floats * factor)
        is_exact = (np.abs(units) < 10.0 ** _EXACT_DIGITS[64]) & (units / factor == floats) & (scale <= FLOAT_SCALE_MAX)
        exact = scaled_integers(units.astype(np.int64), scale, is_exact)
    return with_python_rest(exact, array, partial(_units_of_float, scale=scale))


def _units_of_float(number: float, *, scale: int) -> int:
    if number.is_integer():
        return _units_of_text(str(int(number)), scale=scale)
    return _units_of_text(repr(number), scale=scale)


def _units_of_text(text: str, *, scale: int) -> int:
    if not _NUMBER.fullmatch(text):
        raise ValueError("the value is not a finite number")
    numerator, denominator = Decimal(text).as_integer_ratio()
    units, remainder = divmod(numerator * 10**scale, denominator)
    if remainder:
        raise ValueError(f"the value has more than {scale} decimal places; round() it first")
    return int(units)


# --- text ------------------------------------------------------------------------------------------------------------


def _to_text(array: pa.Array) -> pa.Array:
    source = family(array.type)
    if source is Family.TEXT:
        return array
    if source in (Family.BOOL, Family.INTEGER, Family.BYTES):
        strings: pa.Array = convert_rows(lambda part: part.cast(pa.string()), array)
        return strings

    with suppress(NeedsPython):
        return scalar_texts(array, separator=" ", format_decimal="{:f}".format)

    format: Callable[[object], str] = "{:f}".format if source is Family.DECIMAL else str
    with fallback_time.measuring():
        return text_column([None if value is None else format(value) for value in convert_rows(python_values, array)])


def _from_text(strings: pa.Array, data_type: pa.DataType, *, strict: bool = True) -> pa.Array:
    """Parse text. `strict` applies only to dates and timestamps."""
    target = family(data_type)
    valid = validity(strings)
    if target is not Family.BYTES:
        strings = pc.ascii_trim_whitespace(strings)

    if target in EXACT:
        return as_array(exact_array(_parse_numbers(strings, max(scale_of(data_type), 0)), data_type))
    if target is Family.FLOAT:
        floats = convert_rows(lambda part: part.cast(pa.float64()), strings)
        is_infinite = np.isinf(floats_of(floats)[0])
        if is_infinite.any():
            has_digits = to_exact(pc.match_substring_regex(strings, r"\d")).units == 1
            fail_where(is_infinite & has_digits, valid, f"the value is too large for a {data_type}")
        return _to_floats(floats, data_type)

    if target is Family.DATE:
        return cast(to_date(strings, format=None, strict=strict), type=data_type)
    if target in MOMENTS:
        return parse_timestamps(strings, data_type, strict=strict)

    if target is Family.TIME:
        moments = concatenated_texts("1970-01-01 ", full_matches(strings, ISO_TIME).cast(pa.string()))
        nanoseconds = with_python_rest(to_exact(moments.cast(pa.timestamp("ns"))), strings, _nanoseconds_of_day)
        return as_array(exact_array(convert_ticks(nanoseconds, source_ns=1, target_ns=tick_ns(data_type)), data_type))

    if target is Family.BYTES:
        strings = strings.cast(pa.large_binary())
    elif target is not Family.BOOL:
        raise Mismatch(f"text cannot be cast to {data_type}; use jr.apply()")
    converted: pa.Array = convert_rows(partial(pc.cast, target_type=data_type), strings)
    return converted


def _parse_numbers(strings: pa.Array, scale: int) -> ScaledIntegers:
    """Parse numbers. Arrow parses only simple forms, because it accepts hexadecimal and misses some overflows."""
    parse = partial(_units_of_text, scale=scale)
    if scale > WORD_DIGITS:
        return scaled_integers(map_distinct(strings, parse, object), scale, validity(strings))

    digits = rf"\d{{1,{WORD_DIGITS}}}"
    if scale == 0 and all_match(strings, f"-?{digits}"):
        return to_exact(strings.cast(pa.int64()))

    simple = full_matches(strings, rf"[+-]?{digits}(\.\d{{0,{scale}}}0{{0,{WORD_DIGITS - scale}}})?")
    return with_python_rest(to_exact(simple.cast(pa.decimal128(DIGITS_MAX, scale))), strings, parse)


def _nanoseconds_of_day(text: str) -> int:
    parts = re.fullmatch(r"(\d\d:\d\d)(?:(:\d\d)(?:\.(\d{1,9}))?)?", text, re.ASCII)
    if parts is None:
        raise ValueError("the text is not a time of day such as 23:59:30")
    clock = time.fromisoformat(parts[1] + (parts[2] or ""))
    seconds = clock.hour * 3_600 + clock.minute * 60 + clock.second
    return seconds * SECOND_NS + int((parts[3] or "").ljust(9, "0"))


# --- times -----------------------------------------------------------------------------------------------------------


def _convert_times(array: pa.Array, data_type: pa.DataType) -> pa.Array:
    source = family(array.type)
    target = family(data_type)
    families = {source, target}
    if families == {Family.DATE, Family.INSTANT}:
        raise Mismatch('a date has no time zone; use .dt.date(), or .cast("string").str.to_datetime(time_zone=)')
    if target is Family.DATE and data_type != pa.date32():
        return cast(array, type=pa.date32()).cast(data_type)
    if len(families) == 1 or families <= MOMENTS:
        ticks = convert_ticks(to_exact(array), source_ns=tick_ns(array.type), target_ns=tick_ns(data_type))
        return as_array(exact_array(ticks, data_type))
    if source is Family.INTEGER or (source is Family.DATE and target is Family.INTEGER):
        ticks = to_exact(array)
        if target is Family.TIME:
            is_outside = (ticks.units < 0) | (ticks.units >= DAY_NS // tick_ns(data_type))
            fail_where(is_outside, ticks.valid, "the value is not a time of day")
        return as_array(exact_array(ticks, data_type))
    if target in NUMBERS:
        raise Mismatch("to get a number, divide a duration by a unit, as in (end - start) / timedelta(seconds=1)")
    raise Mismatch(f"{source.value} cannot be cast to {data_type}; use jr.apply()")


# --- branches --------------------------------------------------------------------------------------------------------


def branch_type(branches: Sequence[pa.Array]) -> pa.DataType:
    """Return the common type of all branches. Numeric types are widened as in arithmetic."""
    data_types = [branch.type for branch in branches if family(branch.type) is not Family.NULL]
    is_extension = bool(data_types) and isinstance(data_types[0], pa.BaseExtensionType)
    if is_extension and all(data_type == data_types[0] for data_type in data_types):
        return data_types[0]
    data_types = [to_plain(branch.slice(0, 0)).type for branch in branches]
    try:
        data_type = reduce(partial(wider_type, is_computed=True), data_types)
    except NoCommonType:
        raise Mismatch("the values must be of one kind; change the constant, or cast() a column") from None
    if family(data_type) in EXACT and data_type != pa.uint64():
        return wider_type(data_type, pa.int64(), is_computed=True)
    return data_type


def to_branch_type(branch: pa.Array, data_type: pa.DataType) -> pa.Array:
    """Convert a branch to the result of `branch_type`. As in arithmetic, converting to a float may round."""
    if branch.type == data_type:
        return branch
    if family(data_type) is Family.FLOAT:
        return to_float64(branch)
    return cast(to_plain(branch), type=data_type)


def to_float64(array: pa.Array) -> pa.Array:
    """Convert numbers of any type to the nearest float64, as Python's `float` does. Nulls stay null."""
    array = to_plain(array)
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.float64())
    floats, valid = floats_of(array)
    return array_of(floats, pa.float64(), valid)
