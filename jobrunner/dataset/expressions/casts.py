"""`cast`, and the common type of the branches of `when` and `coalesce`. Each function raises Mismatch or NoResult.

A result never depends on the size or unit of the value's type, which a Python row does not keep.
"""

import re
from collections.abc import Sequence
from datetime import time
from decimal import Decimal
from fractions import Fraction
from functools import partial, reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.data.columns.arrow import array_of, cast_bytes, python_values, text_column, validity
from jobrunner.data.columns.conversion import conform, with_child_arrays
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
    wider_type,
)
from jobrunner.dataset.expressions.arrays import Numbers, convert_rows, fail_where, map_distinct, plain
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.exact_numbers import (
    FLOAT_SCALE_MAX,
    WORD_DIGITS,
    ScaledIntegers,
    as_array,
    exact_of,
    fitted,
    floats_of,
    measured,
    scale_of,
)
from jobrunner.dataset.expressions.parsing import parse_timestamps, to_date
from jobrunner.dataset.expressions.text import all_match
from jobrunner.dataset.expressions.times import DAY_NS, SECOND_NS, in_ticks, tick_ns
from jobrunner.dataset.expressions.zones import zone_named

_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,3})?", re.ASCII)
_EXACT_DIGITS = {16: 3, 32: 6, 64: 15}  # A float of this many bits keeps any number with this many digits.
_PLAUSIBLE = {  # Every text that can be cast to a family matches its pattern.
    **dict.fromkeys(NUMBERS, r"[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|nan.*|inf.*)"),
    **dict.fromkeys(MOMENTS, r"\d{4}.*"),
    Family.BOOL: "true|false|0|1",
}
_NESTED = frozenset({Family.LIST, Family.STRUCT, Family.OTHER})


def cast(array: pa.Array, *, type: pa.DataType, strict: bool = True) -> pa.Array:
    """Convert a plain array. Unless `strict`, a value that cannot be converted becomes null."""
    if not strict:
        return _cast_or_null(array, type)
    source = family(array.type)
    target = family(type)
    if array.type == type:
        return array
    if pa.types.is_timestamp(type) and type.tz:
        zone_named(type.tz)  # Arrow accepts any name, and would write a misspelled one to the output.
    if source is Family.NULL:
        return pa.nulls(len(array), type)
    if pa.types.is_dictionary(type):
        array = cast(array, type=type.value_type)
    elif target is Family.TEXT and source not in _NESTED:
        return cast_bytes(_to_text(array), type)
    elif source is Family.TEXT and target not in _NESTED:
        return _from_text(array, type)
    elif (source in NUMBERS or source is Family.BOOL) and (target in NUMBERS or target is Family.BOOL):
        return _convert_numbers(array, type)
    elif source in TEMPORAL or target in TEMPORAL:
        return _convert_times(array, type)
    converted: pa.Array = convert_rows(partial(conform, target=type), array)
    return converted


def _cast_or_null(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Cast, with null for failures. Failures are slow, so rule out values in bulk and try the others only once."""
    try:
        return cast(array, type=kind)
    except NoResult as failure:
        if failure.is_bad is not None:
            others = array_of(np.arange(len(array)), pa.int64(), ~np.asarray(failure.is_bad))
            return _cast_or_null(array.take(others), kind)
    if is_list(array.type) and is_list(kind):
        items = _cast_or_null(plain(array.flatten()), kind.value_type)
        array = with_child_arrays(array, pa.large_list(items.type), [items])
    if array.type.num_fields:
        return _cast_in_pieces(array, kind)
    if family(array.type) is Family.TEXT and family(kind) in _PLAUSIBLE:
        is_plausible = pc.match_substring_regex(array, f"(?i)^({_PLAUSIBLE[family(kind)]})$")
        array = pc.if_else(is_plausible, array, pa.nulls(len(array), array.type))
    encoded = array.dictionary_encode()
    return _cast_in_pieces(encoded.dictionary, kind).take(encoded.indices)


def _cast_in_pieces(array: pa.Array, kind: pa.DataType) -> pa.Array:
    pieces = [pa.nulls(0, kind)]
    size = 1
    while len(array):
        try:
            pieces.append(cast(array[:size], type=kind))
            size *= 2
        except NoResult as failure:
            size = max(1, failure.row)
            if failure.row:
                continue
            pieces.append(pa.nulls(1, kind))
        array = array[len(pieces[-1]) :]
    return pa.concat_arrays(pieces)


# --- numbers ---------------------------------------------------------------------------------------------------------


def _convert_numbers(array: pa.Array, kind: pa.DataType) -> pa.Array:
    if family(kind) is Family.BOOL:
        floats, valid = floats_of(array)
        return array_of(floats != 0, kind, valid)
    if family(kind) is Family.FLOAT:
        return _to_floats(array, kind)
    if family(array.type) is Family.FLOAT:
        return as_array(fitted(_from_floats(array, max(scale_of(kind), 0)), kind))
    if pa.types.is_decimal(kind) and kind.id == array.type.id:
        only_widens = kind.scale == array.type.scale and kind.precision >= array.type.precision
        if only_widens:
            return array.view(kind)
    return as_array(fitted(exact_of(array), kind))


def _to_floats(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert numbers to floats. An integer or decimal must equal its float, or the `repr` of that float."""
    floats, valid = floats_of(array)
    with np.errstate(all="ignore"):
        narrow = floats.astype(f"f{kind.byte_width}")
    fail_where(np.isinf(narrow) & np.isfinite(floats), valid, f"the value is too large for a {kind}")
    if family(array.type) in EXACT:
        numbers = exact_of(array)
        may_be_inexact = np.abs(numbers.units) >= 10 ** _EXACT_DIGITS[kind.bit_width]
        may_be_inexact |= (np.abs(narrow) < np.finfo(narrow.dtype).smallest_normal) & (numbers.units != 0)
        for row in np.flatnonzero(may_be_inexact).tolist():
            number = Fraction(int(numbers.units[row]), 10**numbers.scale)
            if number != float(narrow[row]) and number != Decimal(str(narrow[row])):
                raise NoResult(row, f"the value has more digits than a {kind}; divide by 1 to get the nearest float64")
    return array_of(narrow, kind, valid)


def _from_floats(array: pa.Array, scale: int) -> ScaledIntegers:
    """Convert whole floats exactly, and other floats to the decimal number of their `repr`."""
    floats, valid = floats_of(array)
    if valid is not None:
        floats = np.where(valid, floats, 0.0)
    if scale <= FLOAT_SCALE_MAX:
        factor = float(10**scale)
        with np.errstate(all="ignore"):
            units = np.rint(floats * factor)
            is_exact = (np.abs(units) < 10.0 ** _EXACT_DIGITS[64]) & (units / factor == floats)
        if is_exact.all():
            return measured(units.astype(np.int64), scale, valid)
    return measured(map_distinct(array, partial(_units_of_float, scale=scale), object), scale, valid)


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
        texts: pa.Array = convert_rows(lambda part: part.cast(pa.string()), array)
        return texts
    values = convert_rows(python_values, array)
    if source is Family.DECIMAL:
        return text_column([None if value is None else f"{value:f}" for value in values])
    return text_column([None if value is None else str(value) for value in values])


def _from_text(texts: pa.Array, kind: pa.DataType) -> pa.Array:
    target = family(kind)
    valid = validity(texts)
    if target in EXACT:
        return as_array(fitted(_parse_numbers(texts, max(scale_of(kind), 0)), kind))
    if target is Family.FLOAT:
        floats = convert_rows(lambda part: part.cast(pa.float64()), texts)
        is_infinite = np.isinf(floats_of(floats)[0])
        if is_infinite.any():
            has_digits = exact_of(pc.match_substring_regex(texts, r"\d")).units == 1
            fail_where(is_infinite & has_digits, valid, f"the value is too large for a {kind}")
        return _to_floats(floats, kind)
    if target is Family.DATE:
        return cast(to_date(texts, format=None), type=kind)
    if target in MOMENTS:
        return parse_timestamps(texts, kind)
    if target is Family.TIME:
        nanoseconds = measured(map_distinct(texts, _nanoseconds_of_day, np.int64), 0, valid)
        return as_array(fitted(in_ticks(nanoseconds, source_ns=1, target_ns=tick_ns(kind)), kind))
    if target is Family.BYTES:
        texts = texts.cast(pa.large_binary())
    elif target is not Family.BOOL:
        raise Mismatch(f"text cannot be cast to {kind}; use jr.apply()")
    converted: pa.Array = convert_rows(partial(cast_bytes, kind=kind), texts)
    return converted


def _parse_numbers(texts: pa.Array, scale: int) -> ScaledIntegers:
    """Parse numbers. Arrow gets only the simplest, because it also accepts hexadecimal and misses some overflows."""
    if scale == 0 and all_match(texts, rf"-?\d{{1,{WORD_DIGITS}}}"):
        return exact_of(texts.cast(pa.int64()))
    if 0 < scale <= WORD_DIGITS and all_match(texts, rf"-?\d{{1,{WORD_DIGITS}}}(\.\d{{1,{scale}}})?"):
        return exact_of(texts.cast(pa.decimal128(DIGITS_MAX, scale)))
    units: Numbers = map_distinct(texts, partial(_units_of_text, scale=scale), object)
    return measured(units, scale, validity(texts))


def _nanoseconds_of_day(text: str) -> int:
    parts = re.fullmatch(r"(\d\d:\d\d)(?:(:\d\d)(?:\.(\d{1,9}))?)?", text, re.ASCII)
    if parts is None:
        raise ValueError("the text is not a time of day such as 23:59:30")
    clock = time.fromisoformat(parts[1] + (parts[2] or ""))
    seconds = clock.hour * 3_600 + clock.minute * 60 + clock.second
    return seconds * SECOND_NS + int((parts[3] or "").ljust(9, "0"))


# --- times -----------------------------------------------------------------------------------------------------------


def _convert_times(array: pa.Array, kind: pa.DataType) -> pa.Array:
    source = family(array.type)
    target = family(kind)
    families = {source, target}
    if families == {Family.DATE, Family.INSTANT}:
        raise Mismatch('a date has no time zone; use .dt.date(), or .cast("string").str.to_datetime(time_zone=)')
    if target is Family.DATE and kind != pa.date32():
        return cast(array, type=pa.date32()).cast(kind)
    if len(families) == 1 or families <= MOMENTS:
        ticks = in_ticks(exact_of(array), source_ns=tick_ns(array.type), target_ns=tick_ns(kind))
        return as_array(fitted(ticks, kind))
    if source is Family.INTEGER or (source is Family.DATE and target is Family.INTEGER):
        ticks = exact_of(array)
        if target is Family.TIME:
            is_outside = (ticks.units < 0) | (ticks.units >= DAY_NS // tick_ns(kind))
            fail_where(is_outside, ticks.valid, "the value is not a time of day")
        return as_array(fitted(ticks, kind))
    if target in NUMBERS:
        raise Mismatch("name the unit by dividing a duration, as in (end - start) / timedelta(seconds=1)")
    raise Mismatch(f"{source.value} cannot be cast to {kind}; use jr.apply()")


# --- branches --------------------------------------------------------------------------------------------------------


def branch_type(branches: Sequence[pa.Array]) -> pa.DataType:
    """Return the common type of all branches. Numbers get the size that arithmetic gives them."""
    kinds = [branch.type for branch in branches if family(branch.type) is not Family.NULL]
    if kinds and isinstance(kinds[0], pa.BaseExtensionType) and all(kind == kinds[0] for kind in kinds):
        return kinds[0]
    kinds = [plain(branch.slice(0, 0)).type for branch in branches]
    try:
        kind = reduce(partial(wider_type, is_computed=True), kinds)
    except NoCommonType:
        raise Mismatch("the values must be of one kind; change the constant, or cast() a column") from None
    if family(kind) in EXACT and kind != pa.uint64():
        return wider_type(kind, pa.int64(), is_computed=True)
    return kind


def to_branch_type(branch: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert a branch to its `branch_type`. As in arithmetic, a number beside a float is rounded to a float."""
    if branch.type == kind:
        return branch
    if family(kind) is Family.FLOAT:
        return to_float64(branch)
    return cast(plain(branch), type=kind)


def to_float64(array: pa.Array) -> pa.Array:
    """Convert numbers of any type to the nearest float64, as Python's `float` does. Nulls stay null."""
    array = plain(array)
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.float64())
    floats, valid = floats_of(array)
    return array_of(floats, pa.float64(), valid)
