"""The mapping of Arrow types to PostgreSQL types, and the CSV encoding for COPY. Functions raise ColumnTypeError.

The server rejects values that are too large or malformed. This module rejects values that it would silently alter.
"""

import re
from collections.abc import Callable, Sequence
from itertools import islice

import numpy as np
import pyarrow as pa
import pyarrow.csv as pa_csv

from jobrunner.connectors.database.writing import texts
from jobrunner.connectors.database.writing.parts import TargetColumn
from jobrunner.data.columns.arrow import python_values, text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import Family, decimal_with, family, field_error, is_list, is_nested
from jobrunner.support.system.imports import pc

# The server truncates longer names.
NAME_BYTES_MAX = 63

_NEW_COLUMN_TYPES = {  # The type of a new table's column, by Arrow type.
    "null": "text", "bool": "boolean", "int8": "smallint", "uint8": "smallint", "int16": "smallint",
    "uint16": "integer", "int32": "integer", "uint32": "bigint", "int64": "bigint", "uint64": "numeric(20,0)",
    "halffloat": "real", "float": "real", "double": "double precision", "text": "text", "bytes": "bytea",
    "date": "date", "time": "time without time zone", "datetime": "timestamp without time zone",
    "instant": "timestamp with time zone", "duration": "interval", "nested": "jsonb",
    "month_day_nano_interval": "interval", "extension<arrow.uuid>": "uuid", "extension<arrow.json>": "jsonb",
}  # fmt: skip

# The column types for which a lossless conversion to an Arrow type is the only check.
_ARROW_TYPES = {
    "boolean": pa.bool_(), "smallint": pa.int16(), "integer": pa.int32(), "bigint": pa.int64(),
    "double precision": pa.float64(),
}  # fmt: skip
# The types for which the server parses a string exactly, or else refuses it.
_SERVER_PARSED_TYPES = frozenset(
    {"text", "citext", "bpchar", "uuid", "enum", "xml", "inet", "cidr", "macaddr", "macaddr8", "bit", "bit varying"}
)

# The Arrow type into which input text is parsed, by column type.
_TYPES_FOR_PARSING = {
    **_ARROW_TYPES, "real": pa.float64(), "uuid": pa.uuid(), "date": pa.date32(),
    "time without time zone": pa.time64("us"), "timestamp without time zone": pa.timestamp("us"),
    "timestamp with time zone": pa.timestamp("us", "UTC"),
}  # fmt: skip
_MODIFIERS = re.compile(r"\((-?\d+(?:,-?\d+)?)\)")
_ZONED_TIME = re.compile(r"\d\d?:\d\d(:\d\d(\.\d+)?)? ?(Z|[+-]\d\d(:?\d\d){0,2})")
_SYSTEM_COLUMNS = ("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid")
_FRACTION = re.compile(r"\.(\d*[1-9])")


def new_column_type(data_type: pa.DataType, name: str) -> str:
    if name in _SYSTEM_COLUMNS:
        raise field_error(name, "PostgreSQL has a system column of this name; rename the field")
    if pa.types.is_dictionary(data_type):
        return new_column_type(data_type.value_type, name)
    # Nested lists become jsonb, because an array of several dimensions must be rectangular.
    if is_list(data_type) and not is_nested(data_type.value_type):
        return f"{new_column_type(data_type.value_type, name)}[]"
    if pa.types.is_decimal(data_type):
        return f"numeric({data_type.precision - min(data_type.scale, 0)},{max(data_type.scale, 0)})"
    type_name = texts.type_name(data_type)
    if type_name not in _NEW_COLUMN_TYPES:
        raise field_error(name, f"PostgreSQL has no type for {data_type}")
    return _NEW_COLUMN_TYPES[type_name]


def source_type(column: TargetColumn) -> pa.DataType | None:
    """Return the Arrow type to parse input text into for this column, or None if the column does not imply one."""
    if column.type.endswith("[]") or column.type.startswith(("interval", "bytea")):
        return None
    if digits := re.fullmatch(r"numeric\((\d+),(\d+)\)", column.type):
        return decimal_with(int(digits[1]), int(digits[2])) or pa.string()
    return _TYPES_FOR_PARSING.get(_MODIFIERS.sub("", column.type), pa.string())


def convert_column(values: pa.Array, column: TargetColumn) -> pa.Array:
    """Return an array that Arrow's CSV writer formats as the server expects it."""
    values = texts.to_plain_values(values)
    name = column.name
    if pa.types.is_null(values.type):
        return pa.nulls(len(values), pa.string())
    if column.type.endswith("[]"):
        return _format_arrays(values, TargetColumn(name, column.type.removesuffix("[]")))
    type_name = _MODIFIERS.sub("", column.type)
    modifiers = []
    if match := _MODIFIERS.search(column.type):
        modifiers = list(map(int, match[1].split(",")))
    if type_name in _ARROW_TYPES:
        return conform(values, _ARROW_TYPES[type_name], name)
    if type_name in _SERVER_PARSED_TYPES:
        return _convert_strings(values, name)

    # pgvector's schema may not be on the search path.
    if type_name.rpartition(".")[2] in ("vector", "halfvec"):
        return _format_vectors(values, name, *modifiers)
    if type_name not in _CONVERTERS:
        raise field_error(name, "jobrunner cannot write this type of column")
    return _CONVERTERS[type_name](values, name, *modifiers)


def encode(columns: Sequence[pa.Array]) -> memoryview:
    """Return the CSV of converted columns. Arrow quotes every string, so only a null is an empty field."""
    batch = pa.RecordBatch.from_arrays(columns, names=list(map(str, range(len(columns)))))
    sink = pa.BufferOutputStream()
    pa_csv.write_csv(batch, sink, pa_csv.WriteOptions(include_header=False, batch_size=8_192))
    return memoryview(sink.getvalue())


def _convert_reals(values: pa.Array, name: str) -> pa.Array:
    """Convert to float32. A double is accepted if it is exact, or prints with the same digits, as 0.1 does."""
    float32_values = conform(values, pa.float32(), name)
    if values.type == pa.float64():
        is_exact = pc.equal(float32_values.cast(pa.float64()), values)
        prints_same = pc.equal(float32_values.cast(pa.string()).cast(pa.float64()), values)
        is_acceptable = pc.or_(pc.or_(is_exact, prints_same), pc.is_nan(values))
        rounded = values.filter(pc.invert(is_acceptable))
        if len(rounded):
            raise field_error(name, f"{rounded[0].as_py()} would be rounded; cast the field to float32 to allow that")
    return float32_values


def _convert_numerics(values: pa.Array, name: str, precision: int | None = None, scale: int | None = None) -> pa.Array:
    data_type = values.type
    if pa.types.is_decimal(data_type):
        fits_scale = scale is None or data_type.scale <= scale
    elif pa.types.is_integer(data_type):
        fits_scale = scale is None or scale >= 0
    elif pa.types.is_floating(data_type) or family(data_type) is Family.TEXT:
        fits_scale = scale is None
    else:
        raise field_error(name, f"the values must be numbers, not {data_type}")
    digits = values.cast(pa.string())
    if not fits_scale:
        assert scale is not None
        for text in python_values(digits.drop_null().unique()):
            texts.check_scale(text, name, scale=scale)
    return digits


def _convert_strings(values: pa.Array, name: str, characters_max: int | None = None) -> pa.Array:
    strings = conform(values, pa.string(), name)
    # One scan for NUL is faster than one per value.
    codes = np.frombuffer(strings.buffers()[2] or b"", np.uint8)
    if codes.min(initial=1) == 0 and pc.any(pc.match_substring(strings, "\0")).as_py():
        raise field_error(name, "a value has the character NUL, which PostgreSQL cannot store")

    # The server would drop spaces beyond the limit.
    if characters_max is not None:
        longest = pc.max(pc.utf8_length(strings)).as_py() or 0
        if longest > characters_max:
            raise field_error(name, f"a value has {longest} characters")
    return strings


def _format_bytes(values: pa.Array, name: str) -> pa.Array:
    return texts.format_each(conform(values, pa.binary(), name), lambda data: f"\\x{data.hex()}")


def _convert_zoned_times(values: pa.Array, name: str, digits: int = 6) -> pa.Array:
    """Validate times of day with a UTC offset. They are strings, because Arrow has no such type."""
    strings = conform(values, pa.string(), name)
    for text in python_values(strings.drop_null().unique()):
        # The server would add its own zone, or drop a date.
        if not _ZONED_TIME.fullmatch(text):
            raise field_error(name, f"{text!r:.100} is not a time with an offset, such as 12:00:00+01:00")
        if (fraction := _FRACTION.search(text)) and len(fraction[1]) > digits:
            raise field_error(name, f"{text} would be rounded to {digits} decimal places of a second")
    return strings


def _format_zoned_timestamps(values: pa.Array, name: str, digits: int = 6) -> pa.Array:
    naive = texts.timestamp_texts(values, name, has_zone=True, digits=digits)
    offset, separator = text_column(["+00", ""])
    return pc.binary_join_element_wise(naive, offset, separator)


def _format_intervals(values: pa.Array, name: str, digits: int = 6) -> pa.Array:
    def text_of_parts(parts: tuple[int, int, int]) -> str:
        months, days, nanoseconds = parts
        if nanoseconds % 10 ** (9 - digits):
            raise field_error(name, f"a value would be rounded to {digits} decimal places of a second")
        seconds, fraction = divmod(abs(nanoseconds) // 1_000, 1_000_000)
        minutes, seconds = divmod(seconds, 60)
        hours, minutes = divmod(minutes, 60)
        # With a sign on each part, IntervalStyle does not matter.
        sign = "-" if nanoseconds < 0 else "+"
        return f"{months:+} months {days:+} days {sign}{hours}:{minutes:02}:{seconds:02}.{fraction:06}"

    def text_of_duration(microseconds: int) -> str:
        days, rest = divmod(abs(microseconds), 86_400_000_000)
        sign = -1 if microseconds < 0 else 1
        return text_of_parts((0, sign * days, sign * rest * 1_000))

    if values.type == pa.month_day_nano_interval():
        return texts.format_each(values, text_of_parts)
    return texts.format_each(conform(values, pa.duration("us"), name).view(pa.int64()), text_of_duration)


def _format_vectors(values: pa.Array, name: str, dimensions: int | None = None) -> pa.Array:
    """Format vectors for pgvector. Unlike other numbers, their items may be rounded to the column's precision."""
    if isinstance(values.type, pa.FixedShapeTensorType) and len(values.type.shape) == 1:
        values = values.storage
    if family(values.type) is Family.TEXT:
        return _convert_strings(values, name)
    lists = conform(values, pa.list_(pa.float32()), name)
    items = lists.flatten()
    if pc.is_finite(items).true_count < len(items):
        raise field_error(name, "a vector cannot hold None, NaN or infinity")
    for length in python_values(pc.list_value_length(lists).drop_null().unique()):
        if dimensions not in (None, length):
            raise field_error(name, f"a vector must have {dimensions} numbers, not {length}")
    opening, comma, closing, no_separator = text_column(["[", ",", "]", ""])
    numbers = pc.binary_join(pa.concat_arrays([lists]).cast(pa.list_(pa.string())), comma)
    return pc.binary_join_element_wise(opening, numbers, closing, no_separator)


def _format_arrays(values: pa.Array, item: TargetColumn) -> pa.Array:
    if not is_list(values.type):
        raise field_error(item.name, f"the values must be lists, not {values.type}")
    items = values.flatten()
    if is_list(items.type) and item.type not in ("json", "jsonb"):
        literals = python_values(_format_arrays(items, item))
        if None in literals or "{}" in literals:
            raise field_error(item.name, "an array cannot hold a list that is empty or None")
    else:
        literals = list(map(_format_array_item, python_values(convert_column(items, item).cast(pa.string()))))
    rest = iter(literals)
    lengths = python_values(pc.list_value_length(values))
    return text_column([None if length is None else "{" + ",".join(islice(rest, length)) + "}" for length in lengths])


def _format_array_item(text: str | None) -> str:
    if text is None:
        return "NULL"
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


# Each converter takes the values, the column's name, and the type modifiers, such as 10 and 2 for numeric(10,2).
_CONVERTERS: dict[str, Callable[..., pa.Array]] = {
    "real": _convert_reals,
    "numeric": _convert_numerics,
    "character": _convert_strings,
    "character varying": _convert_strings,
    "bytea": _format_bytes,
    "json": texts.json_texts,
    "jsonb": texts.json_texts,
    "date": texts.date_texts,
    "time without time zone": texts.time_texts,
    "time with time zone": _convert_zoned_times,
    "timestamp without time zone": texts.timestamp_texts,
    "timestamp with time zone": _format_zoned_timestamps,
    "interval": _format_intervals,
}
