"""Formatting whole columns as text and as JSON, with exactly the characters that Python gives for each value.

A float32, which Python lacks, gets the fewest digits that identify it.

The functions raise NeedsPython for a type or a value that they do not know to be right. The caller then formats those
rows in Python, which also reports any value that cannot be written.
"""

import json
from collections.abc import Callable
from datetime import time, timedelta, timezone
from decimal import Decimal
from itertools import groupby
from typing import TypeVar

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    array_of,
    binary_contents,
    binary_spans,
    decoded,
    fit_python_dates,
    integers_of,
    number_column,
    numbers_of,
    offsets_of,
    python_values,
    text_column,
    text_scalar,
    validity,
)
from jobrunner.data.columns.conversion import as_list, child_arrays, with_child_arrays
from jobrunner.data.columns.types import (
    Family,
    children,
    contains_type,
    family,
    is_list,
    is_nested,
    value_type,
    with_fields,
)
from jobrunner.data.columns.utc_offsets import DAY_S, utc_offsets
from jobrunner.support.system.imports import pc

T = TypeVar("T")
Parts = list[pa.Array | str]  # String columns and constants, which are to be concatenated in each row.

_SECOND_US = 1_000_000
_DATE_CHARS = len("2026-01-31")

# Arrow may write a decimal with more places with an exponent.
_PLAIN_SCALE_MAX = 6

# `repr` writes magnitudes outside this range with an exponent.
_PLAIN_FLOAT_MIN = 1e-4

_PLAIN_FLOAT_END = 1e16
_JSON_LITERALS = frozenset({Family.NULL, Family.BOOL, Family.INTEGER, Family.FLOAT})

# The backslash comes first, so that the backslashes of the other escapes stay single.
_JSON_ESCAPES = {character: json.dumps(character)[1:-1] for character in ["\\", '"', *map(chr, range(0x20))]}


class NeedsPython(Exception):
    """A column must be formatted value by value."""


def scalar_texts(column: pa.Array, *, separator: str = "T", format_decimal: Callable[[Decimal], str] = str) -> pa.Array:
    """Format floats like `repr`, and times like `isoformat(separator)`. Nulls stay null.

    `format_decimal` gets only the decimals for which `str` would use an exponent.
    """
    try:
        column = decoded(column)
        if family(column.type) in (Family.NULL, Family.BOOL, Family.INTEGER, Family.TEXT):
            return column.cast(pa.string())

        texts = _non_null_texts(column.drop_null(), separator, format_decimal)
    except pa.ArrowException as error:
        raise NeedsPython from error

    valid = validity(column)
    return texts if valid is None else texts.take(array_of(np.cumsum(valid) - 1, pa.int64(), valid))


def _non_null_texts(column: pa.Array, separator: str, format_decimal: Callable[[Decimal], str]) -> pa.Array:
    if not len(column):
        return pa.nulls(0, pa.string())

    match family(column.type):
        case Family.FLOAT:
            return _float_texts(with_short_floats(column))
        case Family.DECIMAL if 0 <= column.type.scale <= _PLAIN_SCALE_MAX:
            return column.cast(pa.string())
        case Family.DECIMAL if 0 < column.type.scale <= column.type.precision:
            texts = column.cast(pa.string())
            has_exponent = numbers_of(pc.match_substring(texts, "E")).view(np.bool_)
            return _corrected(texts, has_exponent, column, format_decimal)
        case Family.DATE if fit_python_dates(integers_of(column.cast(pa.date32())), "D"):
            return column.cast(pa.date32()).cast(pa.string())
        case Family.TIME:
            texts = _local_texts(integers_of(column.cast(pa.time64("us"))))
            return pc.binary_replace_slice(texts, 0, _DATE_CHARS + 1, "")
        case Family.DATETIME | Family.INSTANT:
            return pc.binary_replace_slice(_timestamp_texts(column), _DATE_CHARS, _DATE_CHARS + 1, separator)
    raise NeedsPython


def _corrected(texts: pa.Array, is_wrong: Mask, column: pa.Array, format: Callable[[T], str]) -> pa.Array:
    """Format some rows of a column again, in Python."""
    if not is_wrong.any():
        return texts

    mask = array_of(is_wrong, pa.bool_())
    corrections = text_column(list(map(format, python_values(column.filter(mask)))))
    return pc.replace_with_mask(texts, mask, corrections)


def with_short_floats(column: pa.Array) -> pa.Array:
    """Replace each float32, at any depth, by the float64 that prints with the fewest digits that identify it."""
    if not contains_type(column.type, lambda inner: value_type(inner) == pa.float32()):
        return column

    column = decoded(column)
    if column.type == pa.float32():
        # Arrow finds the digits, but does not lay them out as `repr` does.
        return column.cast(pa.string()).cast(pa.float64())
    if not is_nested(column.type):
        return column

    arrays = list(map(with_short_floats, child_arrays(column)))
    fields = [field.with_type(array.type) for field, array in zip(children(column.type), arrays, strict=True)]
    return with_child_arrays(column, with_fields(column.type, fields), arrays)


def numpy_with_short_floats(value: object) -> object:
    """Like `with_short_floats`, for a NumPy scalar or array. Other values are returned unchanged."""
    if isinstance(value, np.float32):
        return np.float64(np.format_float_scientific(value))
    if not isinstance(value, np.ndarray) or value.dtype != np.float32:
        return value

    # The copy keeps the shape and any mask.
    widened = value.astype(np.float64)
    items = array_of(np.asarray(value).ravel(), pa.float32())
    np.asarray(widened)[...] = numbers_of(with_short_floats(items)).reshape(value.shape)
    return widened


def _float_texts(column: pa.Array) -> pa.Array:
    """Cut a JSON array into its numbers. Unlike Arrow, msgspec writes 1.0 and 12345678901.5 as `repr` does."""
    with np.errstate(invalid="ignore"):
        floats = numbers_of(column).astype(np.float64, copy=False)

    data = np.frombuffer(msgspec.json.encode(floats.tolist()), np.uint8)
    commas = np.flatnonzero(data == ord(","))
    texts = binary_spans(data, starts=np.append(1, commas + 1), ends=np.append(commas, len(data) - 1))

    magnitudes = np.abs(floats)
    is_plain = (magnitudes == 0) | ((magnitudes >= _PLAIN_FLOAT_MIN) & (magnitudes < _PLAIN_FLOAT_END))
    return _corrected(texts.view(pa.string()), ~is_plain, column, repr)


def _timestamp_texts(column: pa.Array) -> pa.Array:
    zone = column.type.tz
    microseconds = integers_of(column.cast(pa.timestamp("us", zone)))
    if not zone:
        return _local_texts(microseconds)

    # `utc_offsets` is not exact in the first and the last days of Python's calendar.
    seconds = microseconds // _SECOND_US
    if not fit_python_dates(np.array([seconds.min() - 7 * DAY_S, seconds.max() + 7 * DAY_S]), "s"):
        raise NeedsPython

    offsets = utc_offsets(seconds, pa.lib.string_to_tzinfo(zone))
    distinct, positions = np.unique(offsets, return_inverse=True)
    midnights = (time(tzinfo=timezone(timedelta(seconds=offset))) for offset in distinct.tolist())
    suffixes = text_column([midnight.isoformat().removeprefix("00:00:00") for midnight in midnights])
    return concatenated_texts(
        _local_texts(microseconds + offsets * _SECOND_US), suffixes.take(number_column(positions))
    )


def _local_texts(microseconds: Integers) -> pa.Array:
    """Format times since 1970. Only those with a fraction of a second show one."""
    if not fit_python_dates(microseconds, "us"):
        raise NeedsPython

    seconds, fractions = np.divmod(microseconds, _SECOND_US)
    whole = array_of(seconds, pa.timestamp("s"), fractions == 0).cast(pa.string())
    if not whole.null_count:
        return whole
    return pc.coalesce(whole, array_of(microseconds, pa.timestamp("us")).cast(pa.string()))


def concatenated_texts(*parts: pa.Array | str) -> pa.Array:
    """Concatenate string columns and constants in each row. The result is null where any part is."""
    operands = [text_scalar(part) if isinstance(part, str) else part for part in parts]
    return pc.binary_join_element_wise(*operands, text_scalar(""))


# --- JSON ------------------------------------------------------------------------------------------------------------


def json_texts(column: pa.Array, end: str = "") -> pa.Array:
    """Format values like `json.dumps(ensure_ascii=False) + end`, with decimals and times as strings.

    Nulls stay null.
    """
    try:
        return _joined([*_json_parts(decoded(column)), end])
    except pa.ArrowException as error:
        raise NeedsPython from error


def _joined(parts: Parts) -> pa.Array:
    """Concatenate the parts. Arrow's time grows with their number, so adjacent constants become one."""
    merged: Parts = []
    for is_constant, run in groupby(parts, lambda part: isinstance(part, str)):
        if not is_constant:
            merged += run
        elif constant := "".join(run):
            merged.append(constant)
    return merged[0] if len(merged) == 1 else concatenated_texts(*merged)


def _json_parts(column: pa.Array) -> Parts:
    """Return the parts of a column's JSON. Joining them here would copy each text once for every level above it."""
    kind = family(column.type)
    if column.type.num_fields:
        parts = _object_parts(column) if kind is Family.STRUCT else [_collections(column)]
        if not column.null_count:
            return parts
        return [pc.if_else(column.is_valid(), _joined(parts), pa.nulls(len(column), pa.string()))]

    if kind is Family.FLOAT and not np.isfinite(numbers_of(column.drop_null())).all():
        raise NeedsPython

    texts = scalar_texts(column)
    if kind in _JSON_LITERALS:
        return [texts]
    return ['"', _escaped(texts) if kind is Family.TEXT else texts, '"']


def _member_parts(column: pa.Array) -> Parts:
    parts = _json_parts(decoded(column))
    if any(not isinstance(part, str) and part.null_count for part in parts):
        return [pc.coalesce(_joined(parts), text_scalar("null"))]
    return parts


def _members(column: pa.Array) -> pa.Array:
    return _joined(_member_parts(column))


def _escaped(strings: pa.Array) -> pa.Array:
    if not len(strings):
        return strings

    # This raises for undecodable input, which JSON cannot hold.
    data = binary_contents(strings)[0].tobytes()
    if not data.isascii():
        strings.validate(full=True)

    for character, escape in _JSON_ESCAPES.items():
        if ord(character) in data:
            strings = pc.replace_substring(strings, character, escape)
    return strings


def _object_parts(structs: pa.StructArray) -> Parts:
    names = [json.dumps(field.name, ensure_ascii=False) for field in structs.type]
    if len(set(names)) < len(names):
        raise NeedsPython

    parts: Parts = []
    for name, field in zip(names, structs.flatten(), strict=True):
        parts += [f", {name}: " if parts else f"{{{name}: ", *_member_parts(field)]
    return [*parts, "}"]


def _collections(column: pa.Array) -> pa.Array:
    """Format lists as arrays, and maps as objects."""
    is_map = pa.types.is_map(column.type)
    if not is_map and not is_list(column.type):
        raise NeedsPython

    lists = as_list(column)
    lengths = integers_of(pc.list_value_length(lists))
    items = _entries(lists.flatten(), lengths) if is_map else _members(lists.flatten())

    grouped = pa.LargeListArray.from_arrays(number_column(offsets_of(lengths)), items)
    joined = pc.binary_join(grouped, text_scalar(", "))
    return concatenated_texts("{", joined, "}") if is_map else concatenated_texts("[", joined, "]")


def _entries(entries: pa.StructArray, lengths: Integers) -> pa.Array:
    keys, items = entries.flatten()

    # To restore other values, an output records a type for each key.
    is_restored = contains_type(items.type, lambda part: pa.types.is_temporal(part) or pa.types.is_decimal(part))
    if family(keys.type) is not Family.TEXT or is_restored:
        raise NeedsPython

    # Python refuses a map that has a key twice.
    rows = np.repeat(np.arange(len(lengths)), lengths)
    codes = np.sort(rows * len(keys) + numbers_of(keys.dictionary_encode().indices))
    if not np.diff(codes).all():
        raise NeedsPython

    return concatenated_texts(json_texts(keys), ": ", _members(items))


def example_value(column: pa.Array) -> object:
    """Return one Python value with the types of a whole column: no part of it is None, unless it is in every row."""
    column = decoded(column)
    if column.null_count == len(column):
        return None
    if pa.types.is_struct(column.type):
        return {field.name: example_value(child) for field, child in zip(column.type, column.flatten(), strict=True)}
    if is_list(column.type):
        return [example_value(column.flatten())]

    valid = validity(column)
    return python_values(column.slice(0 if valid is None else int(valid.argmax()), 1))[0]
