"""The text forms of values for PostgreSQL and SQLite. Functions raise ColumnTypeError for the column `name`."""

import math
from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from typing import Any
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NUMPY, NoPythonValue, from_numpy, python_values, text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import Family, family, field_error, is_nested
from jobrunner.support.system.imports import pc

_SUPPORTED_DAYS = range(-719_162, 2_932_897)  # The years 1 to 9999, in days since 1970.
_DAY_MICROSECONDS = 86_400_000_000
_json_encoder = msgspec.json.Encoder(decimal_format="number")


def to_plain_values(values: pa.Array) -> pa.Array:
    """Decode a dictionary, and convert UUIDs and JSON to strings."""
    if pa.types.is_dictionary(values.type):
        return to_plain_values(values.dictionary_decode())
    extension = getattr(values.type, "extension_name", "")
    if extension == "arrow.json":
        return values.storage
    if extension == "arrow.uuid":
        return format_each(values.storage, lambda data: str(UUID(bytes=data)))
    return values


def type_name(data_type: pa.DataType) -> str:
    """Return the key of an Arrow type in each database's `_NEW_COLUMN_TYPES`, such as "int32" or "text"."""
    if is_nested(data_type):
        return "nested"
    if family(data_type) in (Family.INTEGER, Family.FLOAT, Family.OTHER):
        return str(data_type).partition("[")[0]
    return family(data_type).name.lower()


def format_each(values: pa.Array, to_text: Callable[[Any], str]) -> pa.Array:
    """Return a string column with the result of a function for each Python value other than None."""
    return text_column([None if value is None else to_text(value) for value in python_values(values)])


def json_texts(values: pa.Array, name: str) -> pa.Array:
    """Convert values to JSON. Strings are taken to be JSON already."""
    if family(values.type) is Family.TEXT:
        return conform(values, pa.string(), name)
    try:
        return format_each(values, lambda value: json_text(value, name))
    except NoPythonValue as error:
        raise field_error(name, str(error)) from None


def json_text(value: object, name: str) -> str:
    try:
        return _json_encoder.encode(_json_compatible(value)).decode()
    except (TypeError, ValueError) as error:
        raise field_error(name, f"a value cannot be written as JSON: {error}") from None


def _json_compatible(value: object) -> object:
    """Return a value without numpy objects. Raises ValueError for NaN and infinity, which would become null."""
    if isinstance(value, dict):
        return {key: _json_compatible(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_json_compatible, value))
    if isinstance(value, NUMPY):
        return _json_compatible(from_numpy(value))
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"JSON cannot represent {value}")
    return value


def date_texts(values: pa.Array, name: str) -> pa.Array:
    dates = _conform_or_parse(values, pa.date32(), name)
    _check_years(dates.view(pa.int32()), name, units_per_day=1)
    return dates.cast(pa.string())


def time_texts(values: pa.Array, name: str, digits: int = 6) -> pa.Array:
    times = conform(values, pa.time64("us"), name)
    _check_digits(times.view(pa.int64()), name, digits=digits)
    return times.cast(pa.string())


def timestamp_texts(values: pa.Array, name: str, digits: int = 6, *, has_zone: bool = False) -> pa.Array:
    """Convert timestamps to text without an offset. Those with a time zone are given in UTC."""
    kind = pa.timestamp("us")
    if has_zone:
        kind = pa.timestamp("us", "UTC")
    microseconds = _conform_or_parse(values, kind, name).view(pa.int64())
    _check_years(microseconds, name, units_per_day=_DAY_MICROSECONDS)
    _check_digits(microseconds, name, digits=digits)
    return microseconds.view(pa.timestamp("us")).cast(pa.string())


def _conform_or_parse(values: pa.Array, data_type: pa.DataType, name: str) -> pa.Array:
    """Convert values exactly, and parse ISO 8601 strings, such as dates from JSON. Arrow's parser never rounds."""
    if family(values.type) is not Family.TEXT:
        return conform(values, data_type, name)
    try:
        return conform(values, pa.string(), name).cast(data_type)
    except pa.ArrowInvalid as error:
        raise field_error(name, str(error)) from None


def _check_digits(microseconds: pa.Array, name: str, *, digits: int) -> None:
    """Raise ColumnTypeError if a time has more than `digits` decimal places of a second."""
    if digits >= 6:
        return
    numbers = np.array(python_values(microseconds.drop_null()), np.int64)
    if np.any(numbers % 10 ** (6 - digits)):
        raise field_error(name, f"a value would be rounded to {digits} decimal places of a second")


def check_scale(text: str, name: str, *, scale: int) -> None:
    """Raise ColumnTypeError unless `text` is a number with at most `scale` decimal places."""
    try:
        _, digits, exponent = Decimal(text).as_tuple()
    except InvalidOperation:
        raise field_error(name, f"{text!r:.100} is not a number") from None
    if not isinstance(exponent, int):  # NaN or infinity.
        return
    if exponent < -scale and any(digits[exponent + scale :]):
        raise field_error(name, f"{text} would be rounded to {scale} decimal places")


def _check_years(numbers: pa.Array, name: str, *, units_per_day: int) -> None:
    for number in pc.min_max(numbers).as_py().values():
        if number is not None and number // units_per_day not in _SUPPORTED_DAYS:
            raise field_error(name, "a value is outside the years 1 to 9999")
