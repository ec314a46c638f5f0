"""Columns of a declared type from decoded JSON values.

They are converted like other Python values, except for the types that JSON lacks: dates and times are parsed from
strings, and top-level decimals from strings or numbers.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from types import GenericAlias, NoneType
from typing import Any, TypedDict, cast

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError, contains_type, is_list, map_children
from jobrunner.data.formats.values.text_types import TextParseError, failures, parse_fitting, parse_texts

_NOT_NULLABLE = "it is missing or None, but the schema does not allow nulls"
_RARE_DIVISOR = 50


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
        raise ColumnTypeError(f"field {field.name!r}: {_NOT_NULLABLE}")
    return column


def fitting_column(
    values: list[object], field: pa.Field, *, skips_other_fields: bool
) -> tuple[pa.Array, dict[int, str]]:
    """Like `json_column`, but the values that do not fit become None, also in `values`. Also return why, by row."""
    convert = partial(json_column, skips_other_fields=skips_other_fields)
    errors: dict[int, Exception] = {}
    if not field.nullable:
        missing = [row for row, value in enumerate(values) if value is None]
        errors = dict.fromkeys(missing, ColumnTypeError(f"field {field.name!r}: {_NOT_NULLABLE}"))
        field = field.with_nullable(True)

    def try_rows(rows: range) -> object:
        return convert(values[rows.start : rows.stop], field)

    for find_suspects in (_rows_of_rare_classes, partial(_other_suspects, data_type=field.type)):
        with suppress(ColumnTypeError):
            return convert(values, field), {row: str(error) for row, error in errors.items()}
        for suspects in find_suspects(values):
            errors |= failures(suspects, try_rows)
        for row in errors:
            values[row] = None
    return convert(values, field), {row: str(error) for row, error in errors.items()}


def _other_suspects(values: list[Any], data_type: pa.DataType) -> list[range]:
    if _type_in_json(data_type) == pa.string() and set(map(type, values)) <= {str, NoneType}:
        _, misfits = parse_fitting(text_column(values), data_type, is_inferred=False)
        return [range(row, row + 1) for row in misfits.tolist()] or [range(len(values))]
    return [range(len(values))]


def _rows_of_rare_classes(values: list[object]) -> Iterator[range]:
    """Yield the rows that most likely do not fit, such as one with text among numbers."""
    classes = list(map(type, values))
    for kind, count in Counter(classes).items():
        row = -1
        for _ in range(count if count <= len(values) // _RARE_DIVISOR and kind is not NoneType else 0):
            row = classes.index(kind, row + 1)
            yield range(row, row + 1)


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
