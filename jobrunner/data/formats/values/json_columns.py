"""Columns of a declared type from decoded JSON values.

They are converted like other Python values, except for the types that JSON lacks: dates and times are parsed from
strings, and top-level decimals from strings or numbers.
"""

from collections.abc import Sequence

import pyarrow as pa

from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError, map_children
from jobrunner.data.formats.values.text_types import TextParseError, parse_texts


def json_column(values: Sequence[object], field: pa.Field) -> pa.Array:
    """Convert the values of one field. For a decimal field, floats must be given as their text.

    Raises ColumnTypeError.
    """
    if pa.types.is_decimal(field.type):
        column = text_column([None if value is None else str(value) for value in values])
    else:
        column = column_of(values, _type_in_json(field.type), field.name)
    if column.type != field.type:
        column = conform(_parse_strings(column, field), field.type, field.name)
    if column.null_count and not field.nullable:
        raise ColumnTypeError(f"field {field.name!r}: it is missing or None, but the schema does not allow nulls")
    return column


def _parse_strings(column: pa.Array, field: pa.Field) -> pa.Array:
    try:
        if pa.types.is_nested(field.type):
            return column.cast(field.type)
        return parse_texts(column, field.type)
    except TextParseError as error:
        raise ColumnTypeError(f"field {field.name!r}: {error.text!r:.100} is not a valid {field.type}") from None
    except pa.ArrowException as error:
        raise ColumnTypeError(f"field {field.name!r}: {error}") from None


def _type_in_json(data_type: pa.DataType) -> pa.DataType:
    if pa.types.is_date(data_type) or pa.types.is_timestamp(data_type) or pa.types.is_time(data_type):
        return pa.string()
    return map_children(data_type, _type_in_json)
