"""The mapping of Arrow types to SQLite types, and the parameters of an INSERT. Functions raise ColumnTypeError.

SQLite converts a value to the affinity of its column, which follows from the declared type. So text may become a
number, and a number may lose digits. Source: https://www.sqlite.org/datatype3.html
"""

import re
from collections.abc import Sequence
from decimal import Decimal

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.connectors.database.writing import texts
from jobrunner.connectors.database.writing.parts import TargetColumn
from jobrunner.data.columns.arrow import number_column, python_values, text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import Family, decimal_with, family, field_error, is_nested
from jobrunner.support.system.imports import pc

# SQLite has no practical limit on the length of a name.
NAME_BYTES_MAX = 1_000_000

# The declared types of a new table's columns. The word TEXT in a type gives the column text affinity.
_NEW_COLUMN_TYPES = {
    "null": "", "bool": "BOOLEAN", "halffloat": "REAL", "float": "REAL", "double": "REAL", "date": "DATE",
    "time": "TIME", "datetime": "TIMESTAMP", "instant": "TIMESTAMPTZ", "duration": "INTERVAL", "text": "TEXT",
    "bytes": "BLOB", "nested": "JSON TEXT", "extension<arrow.uuid>": "UUID TEXT", "extension<arrow.json>": "JSON TEXT",
}  # fmt: skip
_AFFINITIES = (("INT", "INTEGER"), ("CHAR|CLOB|TEXT", "TEXT"), ("BLOB|^$", "BLOB"), ("REAL|FLOA|DOUB", "REAL"))
_AFFINITY_TYPES = {"TEXT": pa.string(), "INTEGER": pa.int64(), "REAL": pa.float64()}
_DECIMAL_TEXT = re.compile(r"DECIMAL TEXT ?\((\d+), ?(\d+)\)")
_NUMBER_PATTERN = r"^\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*$"

# A double represents every integer up to this value exactly.
_EXACT_INTEGER_MAX = 1 << 53


def new_column_type(data_type: pa.DataType, name: str) -> str:
    if pa.types.is_dictionary(data_type):
        return new_column_type(data_type.value_type, name)
    if pa.types.is_integer(data_type):
        return "INTEGER"
    if pa.types.is_decimal(data_type):
        return f"DECIMAL TEXT({data_type.precision - min(data_type.scale, 0)},{max(data_type.scale, 0)})"
    type_name = texts.type_name(data_type)
    if type_name not in _NEW_COLUMN_TYPES:
        raise field_error(name, f"SQLite has no type for {data_type}")
    return _NEW_COLUMN_TYPES[type_name]


def source_type(column: TargetColumn) -> pa.DataType | None:
    """Return the Arrow type to parse input text into for this column, or None if the column has no single type."""
    if match := _DECIMAL_TEXT.fullmatch(column.type.upper()):
        return decimal_with(int(match[1]), int(match[2])) or pa.string()
    return _AFFINITY_TYPES.get(_affinity(column.type.upper()))


def _affinity(declared: str) -> str:
    return next((affinity for words, affinity in _AFFINITIES if re.search(words, declared)), "NUMERIC")


def convert_column(values: pa.Array, column: TargetColumn) -> pa.Array:
    """Convert values to integers, doubles, strings or bytes that the column stores unchanged."""
    values = texts.to_plain_values(values)
    name = column.name
    declared = column.type.upper()
    affinity = _affinity(declared)
    if pa.types.is_null(values.type):
        return values

    if declared.startswith("JSON"):
        stored = texts.json_texts(values, name)
    elif match := _DECIMAL_TEXT.fullmatch(declared):
        stored = _format_decimals(values, name, precision=int(match[1]), scale=int(match[2]))
    elif pa.types.is_decimal(values.type) and affinity in ("TEXT", "BLOB"):
        stored = texts.format_each(values, "{:f}".format)
    else:
        stored = _to_storage_class(values, name)

    if affinity == "TEXT" and stored.type != pa.binary():
        return conform(stored, pa.string(), name)
    if affinity in ("INTEGER", "REAL"):
        return conform(stored, _AFFINITY_TYPES[affinity], name)
    if affinity == "NUMERIC" and stored.type == pa.string():
        numbers = stored.filter(pc.match_substring_regex(stored, _NUMBER_PATTERN))
        if len(numbers):
            raise field_error(name, f"the text {numbers[0].as_py()!r:.100} would become a number")
    return stored


def encode(columns: Sequence[pa.Array]) -> memoryview:
    return memoryview(msgspec.msgpack.encode(list(map(python_values, columns))))


def _to_storage_class(values: pa.Array, name: str) -> pa.Array:
    data_type = values.type
    if pa.types.is_boolean(data_type):
        return values.cast(pa.int64())
    if pa.types.is_integer(data_type):
        return conform(values, pa.int64(), name)
    if pa.types.is_floating(data_type):
        doubles = conform(values, pa.float64(), name)
        if pc.any(pc.is_nan(doubles)).as_py():
            raise field_error(name, "SQLite would store NaN as a null; replace it with None")
        return doubles
    if pa.types.is_decimal(data_type):
        return _decimals_to_numbers(values, name)

    if family(data_type) is Family.TEXT:
        return conform(values, pa.string(), name)
    if family(data_type) is Family.BYTES:
        return conform(values, pa.binary(), name)

    if is_nested(data_type):
        return texts.json_texts(values, name)
    if pa.types.is_duration(data_type):
        return conform(values, pa.duration("us"), name).view(pa.int64())
    return _format_temporals(values, name)


def _format_temporals(values: pa.Array, name: str) -> pa.Array:
    """Format dates and times like Python's `isoformat(" ")` and SQLite's functions, so that equality tests work."""
    data_type = values.type
    if pa.types.is_date(data_type):
        return texts.date_texts(values, name)
    if pa.types.is_time(data_type):
        return pc.replace_substring(texts.time_texts(values, name), ".000000", "")
    if not pa.types.is_timestamp(data_type):
        raise field_error(name, f"SQLite has no type for {data_type}")
    naive = pc.replace_substring(texts.timestamp_texts(values, name, has_zone=bool(data_type.tz)), ".000000", "")
    if not data_type.tz:
        return naive
    offset, separator = text_column(["+00:00", ""])
    return pc.binary_join_element_wise(naive, offset, separator)


def _decimals_to_numbers(values: pa.Array, name: str) -> pa.Array:
    """Convert decimals to integers if their scale allows it, and otherwise to doubles that print the same digits."""
    if values.type.scale <= 0:
        return conform(values, pa.int64(), name)
    decimals = python_values(values)
    for value in decimals:
        if value is not None and (Decimal(repr(float(value))) != value or abs(value) > _EXACT_INTEGER_MAX):
            raise field_error(name, f"{value} would be rounded to a double")
    doubles = number_column(np.array([float(value or 0) for value in decimals], np.float64))
    return pc.if_else(values.is_valid(), doubles, pa.nulls(len(values), pa.float64()))


def _format_decimals(values: pa.Array, name: str, *, precision: int, scale: int) -> pa.Array:
    """Format numbers with exactly `scale` decimal places, so that equal numbers become equal strings."""

    def text_of(value: object) -> str:
        texts.check_scale(str(value), name, scale=scale)
        number = Decimal(str(value))
        if not number.is_finite() or (number and number.adjusted() >= precision - scale):
            raise field_error(name, f"{value} does not fit")

        # z drops the sign of a negative zero.
        return f"{number:z.{scale}f}"

    return texts.format_each(values, text_of)
