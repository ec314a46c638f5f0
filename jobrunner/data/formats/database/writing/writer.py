"""The writer of a database's parts, and the check of a schema against the table. Functions raise BadOutput."""

import re
from collections.abc import Callable, Sequence
from datetime import time
from functools import lru_cache, partial
from numbers import Number
from types import ModuleType
from typing import BinaryIO

import pyarrow as pa

from jobrunner.data.columns.types import ColumnTypeError, misfit, value_type
from jobrunner.data.formats.database.address import Kind
from jobrunner.data.formats.database.writing import postgresql_values, sqlite_values
from jobrunner.data.formats.database.writing.parts import DatabaseTarget, TargetColumn, write_block
from jobrunner.data.formats.database.writing.texts import json_text
from jobrunner.data.formats.outputs import BadOutput, RowWriter
from jobrunner.data.formats.values.row_buffer import as_bad_output, map_columns, size_of

_BLOCK_BYTES = 1 << 21  # Of Arrow data.
_ZONED_TIME = re.compile(r"time(\(\d\))? with time zone")
_NUMERIC = re.compile(r"numeric(\(.*\))?")
_VALUES: dict[str, ModuleType] = {"postgresql": postgresql_values, "sqlite": sqlite_values}


class BlockWriter(RowWriter):
    """A writer that converts rows for the columns of the same names."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema, target: DatabaseTarget) -> None:
        self._stream = stream
        self._target = target
        self._columns = columns_for(schema, target)
        self._has_rows = False

    def write_batch(self, batch: pa.RecordBatch) -> None:
        for name in self._target.merge.on if self._target.merge else ():
            keyless = batch.filter(batch.column(name).is_null())
            for row in keyless.slice(0, 1).to_pylist():
                raise BadOutput(f"merge: the row {row!r:.500} has None for the key {name!r}; filter() such rows out")
        rows_max = max(1, len(batch) * _BLOCK_BYTES // size_of(batch))
        for start in range(0, len(batch), rows_max):
            rows = batch.slice(start, rows_max)
            converted = map_columns(partial(_converted, self._target, rows), self._columns)
            data = _VALUES[self._target.address.kind].encode(converted)
            write_block(self._stream, self._columns, len(rows), data)
            self._has_rows = True

    def close(self) -> None:
        if not self._has_rows:
            write_block(self._stream, self._columns, 0, memoryview(b""))


def check_schema(schema: pa.Schema, target: DatabaseTarget) -> None:
    """Check all that a schema tells about a job's rows."""
    columns_for(schema, target)
    if target.merge is not None:  # Only the rows that it inserts need the required columns.
        return
    for column in target.columns or ():
        if column.is_required and column.name not in schema.names:
            raise BadOutput(f"the rows lack the field {column.name!r}, which {target.table} requires")


def source_types(kind: Kind, columns: Sequence[TargetColumn]) -> dict[str, pa.DataType]:
    types = {column.name: _VALUES[kind].source_type(column) for column in columns}
    return {name: type for name, type in types.items() if type is not None}


def columns_for(schema: pa.Schema, target: DatabaseTarget) -> tuple[TargetColumn, ...]:
    """Return the column for each field. One error names all fields whose names or types do not fit."""
    if target.columns is None and target.address.kind == "sqlite":
        _check_cases(schema.names)
    existing = {column.name: column for column in target.columns or ()}
    empty = pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in schema.types], names=schema.names)

    def column_for(field: pa.Field) -> TargetColumn:
        name = field.name
        if not target.stores(name):
            if value_type(field.type) not in (pa.bool_(), pa.null()):
                raise BadOutput(f"delete_if: found {name!r} of type {field.type}, allowed: a column of booleans")
            return TargetColumn(name, "boolean")
        column = _new_column(field, target) if target.columns is None else existing.get(name)
        if column is None:
            found = f"{target.table} has no such column, only {', '.join(existing)}"
            raise BadOutput(f"field {name!r}: {found}; drop or rename the field, or add the column")
        if column.is_generated:
            raise BadOutput(f"field {name!r}: {target.table} always generates this column; drop the field")
        _converted(target, empty, column)
        return column

    return tuple(map_columns(column_for, schema))


def _new_column(field: pa.Field, target: DatabaseTarget) -> TargetColumn:
    values = _VALUES[target.address.kind]
    name = field.name
    if not 0 < len(name.encode()) <= values.NAME_BYTES_MAX or "\0" in name:
        allowed = f"1 to {values.NAME_BYTES_MAX} bytes without NUL"
        raise BadOutput(f"field {name!r}: the name of a column must have {allowed}; rename the field")
    return TargetColumn(name, values.new_type(field.type, name))


def _check_cases(names: Sequence[str]) -> None:
    seen: dict[bytes, str] = {}
    for name in names:
        other = seen.setdefault(name.encode().lower(), name)  # SQLite ignores the case of ASCII letters only.
        if other != name:
            raise BadOutput(f"field {name!r}: SQLite cannot tell this name from {other!r}; rename the field")


def _converted(target: DatabaseTarget, rows: pa.RecordBatch, column: TargetColumn) -> pa.Array:
    try:
        return _VALUES[target.address.kind].converted(rows.column(column.name), column)
    except (ColumnTypeError, pa.ArrowException) as error:
        raise BadOutput(f"{error} ({target.table}.{column.name} has the type {column.type})") from None


def adapt_rows(rows: list[dict[str, object]], target: DatabaseTarget) -> None:
    """Convert the values to text that have no Arrow type, or would be changed by having to share one."""
    for column in target.columns or ():
        name = column.name
        to_text = _text_function(target.address.kind, column.type)
        if to_text is None or not target.stores(name):
            continue
        with as_bad_output():
            for row in rows:
                value = row.get(name)
                if value is not None and not isinstance(value, str):
                    row[name] = to_text(value, name)


@lru_cache(maxsize=256)
def _text_function(kind: Kind, type: str) -> Callable[[object, str], object] | None:
    if type.lower() in ("json", "jsonb", "json text"):
        return json_text
    if type in ("json[]", "jsonb[]"):
        return _json_items
    if _ZONED_TIME.fullmatch(type):
        return _zoned_time_text
    if kind == "postgresql" and _NUMERIC.fullmatch(type):
        return _number_text
    return None


def _json_items(value: object, name: str) -> object:
    if not isinstance(value, list | tuple):
        return value
    items = list(value)
    for position, item in enumerate(items):
        if item is not None and not isinstance(item, str):
            items[position] = json_text(item, name)
    return items


def _zoned_time_text(value: object, name: str) -> str:
    if not isinstance(value, time) or value.utcoffset() is None:
        raise misfit(name, f"found {value!r:.100}, allowed: a time with an offset")
    return value.isoformat()


def _number_text(value: object, name: str) -> str:
    if not isinstance(value, Number) or isinstance(value, bool):
        raise misfit(name, f"found {value!r:.100}, allowed: a number")
    return str(value)
