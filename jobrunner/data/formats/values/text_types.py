"""Type inference and parsing for string columns, such as CSV fields and the values in directory names.

    infer_type(sample) ──► type ──► parse_texts(texts, type, is_inferred=True)

A type is inferred only if the conversion is lossless, so `007`, `+4712345678` and a 20-digit id remain strings. A
declared type accepts a leading zero or plus sign. Whether a string fits a type never depends on the rest of its column.
"""

import json
import math
import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import cast

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Bytes,
    Integers,
    Mask,
    number_column,
    numbers_of,
    python_values,
    text_column,
    text_scalar,
    validity_bitmap,
)
from jobrunner.data.columns.conversion import CONVERSION_ERRORS, conform, first_failure
from jobrunner.data.columns.rows import column_of, decode_arrow_schema, encode_arrow_schema
from jobrunner.data.columns.types import Family, family
from jobrunner.support.system.imports import pc

_INFERRED_TYPES = (  # The first that fits wins.
    pa.int64(),
    pa.float64(),
    pa.bool_(),
    pa.date32(),
    pa.timestamp("us"),
    pa.timestamp("us", "UTC"),
    pa.time64("us"),
)

# Every value of those types starts like this. Trying them all would be slow for many columns of text.
_START_OF_TYPED = re.compile(rb"[-+.0-9]|true|false|[tf]$|nan|inf", re.IGNORECASE)

# Arrow is slow to reject a long column, so a type is first tried on a few strings.
_PROBE_ROWS = 64
_PROBE_BYTES = 1 << 14
_WORD = r"(?i)^[^(]*[b-dghj-mo-su-xz]"  # No number has these letters, not even Infinity or nan(ind).

# Each level of a search for bad values converts the good ones again, so halving would be slow.
_SEARCHED_PARTS = 16

_DECIMAL_DIGITS = {32: 9, 64: 18, 128: 38, 256: 76}  # The maximum precision of a decimal, by its width in bits.
_DECIMAL_ALIAS = re.compile(r"decimal(?:128)?\((\d+), ?(\d+)\)")
_ZONED_ALIAS = re.compile(r"timestamp\[(s|ms|us|ns), ?tz=([^\]]+)\]")  # The form that pyarrow prints.
_TRAILING_ZEROS = r"(:\d\d:\d\d)(?:(\.\d*[1-9])|\.)0+($|[Z+-])"  # Groups: the time, its other digits, what follows.
_ENCODED_PREFIX = "arrow "  # Prefix of the name of a type that has no alias.

# A float64 preserves any 15 significant digits. Programs print floats with up to 17, so these are accepted too, but
# only below _PRINTED_FLOAT_MAX: in a larger number, the last digits may be cents or part of an id.
_SHORT_FLOAT = r"(?i)^-?(nan|inf|infinity|[0.]*(\d\.?){0,15}[0.]*(e[+-]?\d\d?)?)$"
_PRINTED_FLOAT = r"(?i)^-?[0.]*(\d\.?){0,17}[0.]*(e[+-]?\d\d?)?$"
_PRINTED_FLOAT_MAX = 1e13


class TextParseError(ValueError):
    """A string cannot be parsed as the requested type. `row` is its index in the column."""

    def __init__(self, row: int, text: str) -> None:
        super().__init__(row, text)
        self.row = row
        self.text = text


def infer_type(texts: pa.Array) -> pa.DataType:
    """Return the type of a string column: int64, float64, bool, date32, a timestamp or time64, or else string.

    Nulls and empty strings fit every type. A column that has nothing else is a string column.
    """
    non_blank = blank_as_null(pc.ascii_trim_whitespace(texts)).drop_null()
    if not len(non_blank) or not _START_OF_TYPED.match(_characters(non_blank[:1]).data):
        return pa.string()
    for kind in _INFERRED_TYPES:
        try:
            _parse(non_blank[:_PROBE_ROWS], kind, is_inferred=True)
            _parse(non_blank, kind, is_inferred=True)
        except CONVERSION_ERRORS:
            continue
        if kind == pa.float64() and not _any_match(non_blank, r"\d"):  # Only words, such as the name "Nan".
            break
        if kind == pa.float64() and not _any_match(non_blank, r"[^-\d]"):  # Integers that are too large.
            break
        return kind
    return pa.string()


def widened_for(texts: pa.Array, earlier: pa.DataType) -> pa.DataType:
    """Return an inferred type after more values: integers may become floats, and dates timestamps, but none text."""
    if earlier == pa.int64():
        # Other text is a bad value either way. The added digit shows that "nan" is not a word here.
        numbers = pa.concat_arrays([text_column(["0"]), texts.filter(are_numbers(texts))])
        return pa.float64() if infer_type(numbers) == pa.float64() else earlier
    if earlier == pa.date32() and infer_type(texts) == pa.timestamp("us"):
        return pa.timestamp("us")
    return earlier


def are_numbers(texts: pa.Array) -> pa.Array:
    return pc.match_substring_regex(
        texts.view(pa.binary()), r"(?i)^\s*[-+]?((\d+\.?\d*|\.\d+)(e[-+]?\d+)?|nan|inf)\s*$"
    )


def is_blank(texts: pa.Array) -> bool:
    return bool(blank_as_null(pc.ascii_trim_whitespace(texts)).null_count == len(texts))


def parse_texts(texts: pa.Array, data_type: pa.DataType, *, is_inferred: bool = False) -> pa.Array:
    """Convert a string column to any type. Raises TextParseError for the first string that does not fit.

    Unless the type is text or bytes, spaces around a value are ignored, and an empty string is null. Dates and times
    are in ISO 8601, a duration is a number of its units, and a list, struct or map is JSON. With `is_inferred`, a
    string fits only if `infer_type` would accept it for this type.
    """

    def parse(chunk: pa.Array) -> pa.Array:
        return _parse(chunk, data_type, is_inferred=is_inferred)

    with suppress(*CONVERSION_ERRORS):
        return parse(texts)
    row = first_failure(len(texts), lambda start, end: parse(texts[start:end]))
    raise TextParseError(row, python_values(texts[row : row + 1])[0])


def parse_fitting(texts: pa.Array, data_type: pa.DataType, *, is_inferred: bool) -> tuple[pa.Array, Integers]:
    """Like `parse_texts`, but the strings that do not fit become null. Also return their rows."""

    def parse(chunk: pa.Array) -> pa.Array:
        return _parse(chunk, data_type, is_inferred=is_inferred)

    is_misfit = np.zeros(len(texts), bool)
    for find_suspects in (_rows_with_rare_characters, lambda column: np.arange(len(column))):
        with suppress(*CONVERSION_ERRORS):
            return parse(texts), np.flatnonzero(is_misfit)
        suspects = find_suspects(texts)
        if pa.types.is_integer(data_type) or pa.types.is_floating(data_type):
            # Parsing many different words one by one would be slow.
            are_words = pc.match_substring_regex(texts.take(number_column(suspects)).view(pa.binary()), _WORD)
            is_misfit[suspects[numbers_of(pc.indices_nonzero(are_words))]] = True
            suspects = suspects[~is_misfit[suspects]]
        is_misfit[suspects[_fail_to_parse(texts.take(number_column(suspects)), parse)]] = True
        is_valid = ~is_misfit & numbers_of(texts.is_valid()).view(bool)
        buffers = [validity_bitmap(is_valid), pa.py_buffer(_offsets(texts)), texts.buffers()[2]]
        texts = pa.Array.from_buffers(pa.string(), len(texts), buffers)
    return parse(texts), np.flatnonzero(is_misfit)


def _rows_with_rare_characters(texts: pa.Array) -> Integers:
    """Return the rows that most likely do not fit. Finding them this way is much faster than bisecting a column."""
    characters = _characters(texts)
    is_rare = np.bincount(characters[:_PROBE_BYTES], minlength=256) < _PROBE_BYTES // 512
    is_rare[ord("0") : ord("9") + 1] = False
    offsets = _offsets(texts)
    positions = np.flatnonzero(np.frombuffer(characters.tobytes().translate(is_rare.tobytes()), bool))
    return np.unique(np.searchsorted(offsets, positions.astype(offsets.dtype) + offsets[0], side="right") - 1)


def _fail_to_parse(texts: pa.Array, parse: Callable[[pa.Array], object]) -> Mask:
    """Return which strings `parse` raises for. Equal strings are tried only once."""
    encoded = texts.dictionary_encode("encode")
    values = encoded.dictionary
    is_bad = np.zeros(len(values), bool)
    is_bad[list(failures(range(len(values)), lambda rows: parse(values[rows.start : rows.stop])))] = True
    return cast(Mask, is_bad[numbers_of(encoded.indices)])


def failures(rows: range, convert: Callable[[range], object]) -> dict[int, Exception]:
    """Return the error of each row that `convert` raises for. It is fast if there are few."""
    try:
        convert(rows)
    except CONVERSION_ERRORS as error:
        if len(rows) < 2:
            return dict.fromkeys(rows, error)
        step = -(-len(rows) // _SEARCHED_PARTS)
        parts = (rows[start : start + step] for start in range(0, len(rows), step))
        return {row: error for part in parts for row, error in failures(part, convert).items()}
    return {}


def type_name(data_type: pa.DataType) -> str:
    """Return the string that represents a type in a plan: its alias, or else its serialized form."""
    if data_type == pa.float32():
        return "float32"  # `Csv.types` refuses "float".
    with suppress(ValueError):
        if pa.type_for_alias(str(data_type)) == data_type:
            return str(data_type)
    return _ENCODED_PREFIX + encode_arrow_schema(pa.schema([("", data_type)]))


def named_type(name: str) -> pa.DataType:
    """Return the type for an alias or a result of `type_name`. Raises ValueError."""
    if name.startswith(_ENCODED_PREFIX):
        return decode_arrow_schema(name.removeprefix(_ENCODED_PREFIX)).field(0).type
    if decimal := _DECIMAL_ALIAS.fullmatch(name):
        return pa.decimal128(int(decimal[1]), int(decimal[2]))
    if zoned := _ZONED_ALIAS.fullmatch(name):
        return pa.timestamp(zoned[1], zoned[2])
    return pa.type_for_alias(name)


def _parse(texts: pa.Array, data_type: pa.DataType, *, is_inferred: bool) -> pa.Array:
    """Convert strings to a type. Raises one of CONVERSION_ERRORS if any string does not fit."""
    if data_type == pa.string():
        return texts
    if pa.types.is_dictionary(data_type):
        return conform(_parse(texts, data_type.value_type, is_inferred=is_inferred), data_type)
    if data_type in (pa.large_string(), pa.string_view()):
        return conform(texts, data_type)
    if is_inferred and family(data_type) is Family.BYTES and _any_match(texts, r"\\"):
        raise ValueError("the bytes may be escaped")
    if data_type in (pa.binary(), pa.large_binary(), pa.binary_view()):
        return conform(texts.view(pa.binary()), data_type)
    if pa.types.is_fixed_size_binary(data_type):
        return blank_as_null(texts).view(pa.binary()).cast(data_type)
    if (_characters(texts) <= ord(" ")).any():
        texts = pc.ascii_trim_whitespace(texts)
    texts = blank_as_null(texts)
    if texts.null_count == len(texts):
        return pa.nulls(len(texts), data_type)
    column = _parse_values(texts, data_type)
    if is_inferred and _is_lossy(texts, column):
        raise ValueError("parsing would lose information")
    return column


def _parse_values(texts: pa.Array, data_type: pa.DataType) -> pa.Array:
    if pa.types.is_integer(data_type):
        return _parse_integers(texts, data_type)
    if pa.types.is_floating(data_type):
        return conform(texts.cast(pa.float64()), data_type)
    if pa.types.is_decimal(data_type):
        return _parse_decimals(texts, data_type)

    # PostgreSQL writes t and f.
    if pa.types.is_boolean(data_type) and (np.diff(_offsets(texts)) == 1).any():
        texts = pc.replace_substring_regex(texts, "(?i)^t$", "1")
        return pc.replace_substring_regex(texts, "(?i)^f$", "0").cast(data_type)

    if pa.types.is_duration(data_type):
        return _parse_integers(texts, pa.int64()).cast(data_type)
    if pa.types.is_time(data_type):
        # Arrow accepts an hour alone.
        if _any_match(texts, r"^..$"):
            raise ValueError("a time has no minutes")
        timestamps = pc.binary_join_element_wise(text_scalar("1970-01-01"), texts, text_scalar("T"))
        return _parse_timestamps(timestamps, pa.timestamp(data_type.unit)).cast(data_type)
    if pa.types.is_timestamp(data_type):
        return _parse_timestamps(texts, data_type)

    if pa.types.is_nested(data_type):
        return column_of([json.loads(text or "null") for text in python_values(texts)], data_type)
    if isinstance(data_type, pa.BaseExtensionType):
        if data_type.extension_name == "arrow.uuid":
            return conform(texts, data_type)
        return pa.ExtensionArray.from_storage(data_type, _parse_values(texts, data_type.storage_type))
    return texts.cast(data_type)


def _parse_timestamps(texts: pa.Array, data_type: pa.DataType) -> pa.Array:
    # Arrow rejects more digits than the unit has, even if they are zeros. It is slow to do so for a long column.
    with suppress(pa.ArrowInvalid):
        texts[:_PROBE_ROWS].cast(data_type)
        return texts.cast(data_type)

    return pc.replace_substring_regex(texts, _TRAILING_ZEROS, r"\1\2\3").cast(data_type)


def _parse_integers(texts: pa.Array, data_type: pa.DataType) -> pa.Array:
    characters = _characters(texts)
    # Arrow would read 0xFFFFFFFFFFFFFFFF as -1.
    if (characters >= ord("X")).any() and ((characters | 32) == ord("x")).any() and _any_match(texts, "[xX]"):
        raise ValueError("an integer is hexadecimal")
    if (characters == ord("+")).any():
        texts = pc.replace_substring_regex(texts, r"^\+(\d)", r"\1")
    return texts.cast(data_type)


def _parse_decimals(texts: pa.Array, data_type: pa.DataType) -> pa.Array:
    """Parse decimals. Long values need Python, because Arrow overflows silently when it appends zeros to them."""
    digits_max = _DECIMAL_DIGITS[data_type.bit_width] - abs(data_type.scale)
    if np.diff(_offsets(texts)).max() <= digits_max and not _any_match(texts, "[^-+.0-9]"):
        return texts.cast(data_type)
    context = Context(prec=data_type.precision, traps=[Inexact, InvalidOperation])
    unit = Decimal(1).scaleb(-data_type.scale)
    plain = [text and f"{Decimal(text).quantize(unit, context=context):f}" for text in python_values(texts)]
    return text_column(plain).cast(data_type)


def _is_lossy(texts: pa.Array, column: pa.Array) -> bool:
    """Return True if parsing has lost information, such as a leading zero, so that the type must not be inferred."""
    if pa.types.is_boolean(column.type):
        # 0, 1, t and f may mean something other than a boolean.
        return _any_match(texts, "^.$")
    if pa.types.is_integer(column.type):
        return _has_plus_or_leading_zero(texts)
    if pa.types.is_floating(column.type):
        return _has_plus_or_leading_zero(texts) or _has_excess_digits(texts.drop_null(), numbers_of(column.drop_null()))
    return False


def _has_plus_or_leading_zero(numbers: pa.Array) -> bool:
    """Return True if a number starts with + or a leading zero. A regular expression would be slower than parsing."""
    offsets = _offsets(numbers)
    characters = np.frombuffer(numbers.buffers()[2], np.uint8)
    first = characters.take(offsets[:-1], mode="clip")
    # The signs precede the digits in ASCII.
    rows = np.flatnonzero(first <= ord("0"))
    if not len(rows):
        return False
    if numbers.null_count:
        rows = rows[numbers_of(numbers.is_valid())[rows] == 1]
    signs = first[rows]
    starts = offsets[rows] + (signs == ord("-"))
    is_zero = characters.take(starts, mode="clip") == ord("0")
    second = characters.take(starts + 1, mode="clip")
    has_second_digit = (starts + 1 < offsets[rows + 1]) & (second >= ord("0")) & (second <= ord("9"))
    return bool((signs == ord("+")).any() or (is_zero & has_second_digit).any())


def _has_excess_digits(texts: pa.Array, floats: np.ndarray) -> bool:
    """Return True if parsing any string as a float has lost significant digits. Neither column has nulls."""
    lengths = np.diff(_offsets(texts))
    magnitudes = np.abs(floats)
    is_moderate = (magnitudes < _PRINTED_FLOAT_MAX) & (magnitudes > 1e-99)
    is_plain_zero = (magnitudes == 0) & (lengths <= len("-0.00"))
    long_texts = texts.take(number_column(np.flatnonzero(is_moderate & (lengths > 18))))  # 17 digits and a point.
    extreme_texts = texts.take(number_column(np.flatnonzero(~is_moderate & ~is_plain_zero)))
    for candidates, exact_pattern in ((long_texts, _PRINTED_FLOAT), (extreme_texts, _SHORT_FLOAT)):
        unmatched = candidates.filter(pc.invert(pc.match_substring_regex(candidates, exact_pattern)))
        if not all(map(_round_trips_as_float, unmatched.to_pylist())):
            return True
    return False


def _round_trips_as_float(text: str) -> bool:
    number = float(text)
    if not math.isfinite(number):
        return False
    exact = Decimal(text)
    digits = bytes(exact.as_tuple().digits).rstrip(b"\0")
    places = max(0, len(digits) - 1)
    return exact in (Decimal(repr(number)), Decimal(f"{number:.{places}e}"))


def _any_match(texts: pa.Array, pattern: str) -> bool:
    return bool(pc.match_substring_regex(texts.view(pa.binary()), pattern).true_count)


def blank_as_null(texts: pa.Array) -> pa.Array:
    offsets = _offsets(texts)
    is_present = offsets[1:] > offsets[:-1]
    if is_present.all():
        return texts
    if texts.null_count:
        is_present &= numbers_of(texts.is_valid()).view(bool)
    valid = validity_bitmap(is_present)
    return pa.Array.from_buffers(pa.string(), len(texts), [valid, pa.py_buffer(offsets), texts.buffers()[2]])


def _offsets(texts: pa.Array) -> Integers:
    if not len(texts):
        return np.zeros(1, np.int32)
    return np.frombuffer(texts.buffers()[1], np.int32, len(texts) + 1, 4 * texts.offset)


def _characters(texts: pa.Array) -> Bytes:
    """Return the concatenated bytes of all strings."""
    offsets = _offsets(texts)
    return np.frombuffer(texts.buffers()[2] or b"", np.uint8)[offsets[0] : offsets[-1]]
