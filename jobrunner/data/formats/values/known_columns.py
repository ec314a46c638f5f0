"""The conversion of rows to a table's column types. If its schema may evolve, rows may have additional fields.

    rows ──► the types of the fields that the table lacks ──► `extend_type` ──► a struct array of that type

Fields can be added to the row, and to structs inside structs and lists. They cannot be added to structs inside maps,
because deltalake could then no longer read the older files.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import pyarrow as pa

from jobrunner.data.columns import rows as row_values
from jobrunner.data.columns.arrow import NoPythonValue, python_values, struct_of
from jobrunner.data.columns.conversion import UnknownField, conform, first_failure
from jobrunner.data.columns.types import ColumnTypeError, Family, child_path_of, family, is_list
from jobrunner.support.spec.error_policy import BAD_ROW_FIX
from jobrunner.support.system.imports import pc

NEW_COLUMN_FIX = 'schema_mode="merge" adds it to the table'
_MAP_FIX = "schema_mode cannot add fields to the values of a map"


class KnownColumns:
    """A converter of rows to a table's columns. With `can_grow`, unknown fields are appended with inferred types.

    A blank string becomes null in a non-string column, because a `Job` reads empty CSV fields as strings. This does not
    apply to the `checked` columns (None means all), whose values a data check has already accepted as non-null. Methods
    raise ColumnTypeError.
    """

    def __init__(
        self,
        schema: pa.Schema,
        can_grow: bool,
        *,
        fix: str = NEW_COLUMN_FIX,
        shows_rows: bool = True,
        checked: Sequence[str] | None = (),
    ) -> None:
        """`fix` is the advice in the error for an unknown field. With `shows_rows`, other errors quote the bad row."""
        self._shows_rows = shows_rows
        self._fix = fix
        if can_grow:
            self._fix = _MAP_FIX
        self.type = pa.struct(list(schema))
        self.can_grow = can_grow
        self._checked = checked
        unchecked = [field for field in schema if checked is not None and field.name not in checked]
        self._blank_is_null = {field.name for field in unchecked if family(field.type) is not Family.TEXT}

    def all_optional(self) -> "KnownColumns":
        schema = pa.schema([field.with_nullable(True) for field in self.type])
        return KnownColumns(schema, self.can_grow, fix=self._fix, shows_rows=self._shows_rows, checked=self._checked)

    def convert_rows(self, rows: Sequence[dict[str, Any]]) -> pa.StructArray:
        """Convert a non-empty list of rows, which have been copied from the user's objects to plain dicts."""
        try:
            return self._convert_rows(rows)
        except ColumnTypeError:
            return self._convert_or_explain(self._convert_rows, list(map(self._without_blanks, rows)))

    def _convert_rows(self, rows: Sequence[dict[str, Any]]) -> pa.StructArray:
        target = self.type
        if self.can_grow:
            target = extend_type(target, _new_fields(rows, target, ""))
        return row_values.column_of(rows, target)

    def _without_blanks(self, row: dict[str, Any]) -> dict[str, Any]:
        blank_names = [name for name, value in row.items() if name in self._blank_is_null and _is_blank(value)]
        return row | dict.fromkeys(blank_names)

    def convert(self, rows: pa.StructArray) -> pa.StructArray:
        """Convert a struct array without nulls."""
        candidates = [field for field in rows.type if field.name in self._blank_is_null]
        blank_names = {field.name for field in candidates if _are_blank(rows, field)}
        if blank_names:
            columns = {field.name: rows.field(field.name) for field in rows.type if field.name not in blank_names}
            rows = struct_of(columns, len(rows))
        target = self.type
        if self.can_grow:
            target = extend_type(target, rows.type)
        return self._convert_or_explain(lambda chunk: conform(chunk, target), rows)

    def _convert_or_explain(self, convert: Callable[[Any], pa.StructArray], rows: Any) -> pa.StructArray:
        """Convert a list or an array of rows. On failure, add the bad row or advice to the error message."""
        try:
            return convert(rows)
        except UnknownField as error:
            raise ColumnTypeError(f"{error}; {self._fix}") from None
        except ColumnTypeError as error:
            if self._shows_rows and len(rows):
                _raise_for_first_bad_row(convert, rows)
            elif self._shows_rows and all(field.type == pa.string() for field in rows.type):
                fix = "on_error= does not apply to a CSV column that an earlier step uses; declare it in types="
                raise ColumnTypeError(f"{error}; {fix}") from None
            raise


def _raise_for_first_bad_row(convert: Callable[[Any], pa.StructArray], rows: Any) -> None:
    """Raise ColumnTypeError for the first row that fails by itself, if there is one."""
    first = first_failure(len(rows), lambda start, end: convert(rows[start:end]))
    single_row = rows[first : first + 1]
    try:
        convert(single_row)
    except ColumnTypeError as error:
        with suppress(NoPythonValue):
            (row,) = single_row if isinstance(single_row, list) else python_values(single_row)
            if not isinstance(error, UnknownField):
                raise ColumnTypeError(f"{error}, in the row {row!r:.300}; {BAD_ROW_FIX}") from None


def extend_type(known: pa.DataType, other: pa.DataType) -> pa.DataType:
    """Return `known` with the fields that only `other` has, outside maps. Where their types differ, `known` wins."""
    if pa.types.is_struct(known) and pa.types.is_struct(other):
        others = {field.name: field for field in other}
        fields = [_extend_field(field, others.pop(field.name, field)) for field in known]
        return pa.struct([*fields, *others.values()])
    if pa.types.is_list(known) and is_list(other):
        return pa.list_(_extend_field(known.value_field, other.value_field))
    return known


def _extend_field(known: pa.Field, other: pa.Field) -> pa.Field:
    return known.with_type(extend_type(known.type, other.type))


def _new_fields(values: Sequence[Any], known: pa.DataType, path: str) -> pa.DataType:
    """Return a type with the fields of `values` that `known` lacks. Its other leaves have the type null."""
    if pa.types.is_list(known) and known.value_type.num_fields:
        items = chain.from_iterable(value for value in values if isinstance(value, list | tuple))
        return pa.list_(_new_fields(list(items), known.value_type, path))
    if not pa.types.is_struct(known):
        return pa.null()
    rows = [value for value in values if isinstance(value, dict)]
    if not rows:
        return pa.null()
    types = {field.name: field.type for field in known}
    fields = []
    for name in row_values.field_names(rows, path):
        inner_path = child_path_of(path, name)
        if name not in types:
            column = row_values.column_of(row_values.field_values(rows, name), None, inner_path)
            fields.append((name, column.type))
        elif types[name].num_fields:
            fields.append((name, _new_fields(row_values.field_values(rows, name), types[name], inner_path)))
    return pa.struct(fields)


def _is_blank(value: object) -> bool:
    return isinstance(value, str) and not value.strip()


def _are_blank(rows: pa.StructArray, field: pa.Field) -> bool:
    """Return True if a column has only blank strings. Return False without rows, so that schema checks see its type."""
    if not len(rows) or family(field.type) is not Family.TEXT:
        return False
    texts = pc.unique(rows.field(field.name).drop_null())
    return all(map(_is_blank, python_values(texts)))
