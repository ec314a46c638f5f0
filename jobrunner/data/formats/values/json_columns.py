"""Columns of a declared type from decoded JSON values.

They are converted like other Python values, except for the types that JSON lacks: dates and times are parsed from
strings, and top-level decimals from strings or numbers.
"""

from collections.abc import Sequence
from functools import lru_cache
from types import GenericAlias
from typing import Any, TypedDict, cast

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError, contains_type, is_list, map_children
from jobrunner.data.formats.values.text_types import TextParseError, parse_texts


def json_column(values: Sequence[object], field: pa.Field, *, skips_other_fields: bool = False) -> pa.Array:
    """Convert the values of one field. For a decimal field, floats must be given as their text.

    With `skips_other_fields`, an object may have more fields than its struct. Raises ColumnTypeError.
    """
    if skips_other_fields and contains_type(field.type, pa.types.is_struct):
        try:
            values = msgspec.convert(values, _annotation(pa.list_(field.type)))
        except msgspec.ValidationError as error:
            raise ColumnTypeError(f"field {field.name!r}: the value is not a valid {field.type}: {error}") from None

    if pa.types.is_decimal(field.type):
        column = text_column([None if value is None else str(value) for value in values])
    else:
        column = column_of(values, _type_in_json(field.type), field.name)
    if column.type != field.type:
        column = conform(_parse_strings(column, field), field.type, field.name)
    if column.null_count and not field.nullable:
        raise ColumnTypeError(f"field {field.name!r}: it is missing or None, but the schema does not allow nulls")
    return column


@lru_cache(maxsize=256)
def _annotation(data_type: pa.DataType) -> Any:
    """Return the type with which msgspec drops the fields that no struct names, and leaves all else unchanged."""
    if pa.types.is_struct(data_type):
        members = {field.name: _annotation(field.type) for field in data_type}
        return cast(Any, TypedDict)("Fields", members, total=False) | None
    if is_list(data_type):
        return GenericAlias(list, _annotation(data_type.value_type)) | None
    if pa.types.is_map(data_type):
        return GenericAlias(dict, (str, _annotation(data_type.item_type))) | list | None
    return Any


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
