"""The common part of table formats, which store rows in their own columns, and pairs in the columns `key` and `value`.

All part files of an output share one schema, although separate tasks write them. A writer of pairs starts from the
schema of the sealed parts, widens it to fit all its pairs, and only then writes them; `rows.py` does the same for rows.
Once all parts are sealed, the masters rerun the tasks whose schema is too narrow (`master.apply.transitions`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, BinaryIO

from jobrunner.errors import SpecError
from jobrunner.formats.inputs import NoRows, rows_of
from jobrunner.formats.lazy import np, object_reuse, pa, row_values, value_types
from jobrunner.formats.outputs import (
    BadOutput,
    ChunkedWriter,
    FileStats,
    PartitionedFormat,
    RowWriter,
    StoredPart,
)
from jobrunner.formats.values.spool import Spool, Workspace
from jobrunner.spec.column_types import ColumnType, encode_schema, merge_types
from jobrunner.storage.partition_columns import PARTITION_TYPES, describe_hidden_field

_ROWS = 1 << 16  # Rows per row group or record batch of pairs.
_HELD_BYTES = 1 << 25  # Maximum size of the tables in memory. The others wait in a spool.
_TABLE_BYTES = 1 << 10  # Memory overhead of an empty table.
_READ_ROWS = 4_096
_NAMES = ("key", "value")

Types = list[ColumnType]  # The key type and the value type.


class TableFormat(PartitionedFormat, frozen=True, kw_only=True):
    """Base class of the built-in formats with the keyword-only options `schema` and `partition_by`."""

    schema: Any = None  # A pyarrow.Schema. In a decoded plan or manifest, it is serialized.

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.schema is None or _is_serialized(self.schema):
            return
        word = type(self).__name__
        if not isinstance(self.schema, pa.Schema):
            allowed = 'a pyarrow.Schema, such as pyarrow.schema([("id", "int64")])'
            raise SpecError(f"{word}: found schema {self.schema!r:.200}, allowed: {allowed}")
        names = self.schema.names
        if len(set(names)) < len(names) or not set(names) > set(self.partition_by):
            allowed = "different names, which include those of partition_by and at least one more"
            raise SpecError(f"{word}: found a schema with the fields {names}, allowed: {allowed}")
        if reason := describe_hidden_field(self.partition_by, names):
            raise SpecError(f"{word}: {reason}")
        for field in map(self.schema.field, self.partition_by):
            if str(row_values.row_type(field.type)) not in PARTITION_TYPES:
                found = f"partition_by {field.name!r} of type {field.type}"
                raise SpecError(f"{word}: found {found}, allowed: text, integers and dates (date32)")

    def row_schema(self) -> pa.Schema | None:
        if _is_serialized(self.schema):
            return row_values.decode_arrow_schema(self.schema["arrow"])
        return self.schema

    def described_schema(self) -> Any:
        """Return `schema` as a JSON value."""
        if self.schema is None or _is_serialized(self.schema):
            return self.schema
        return {"arrow": row_values.encode_arrow_schema(self.schema)}


def _is_serialized(schema: Any) -> bool:
    return type(schema) is dict and list(schema) == ["arrow"] and type(schema["arrow"]) is str


class TableRowWriter(RowWriter):
    """A writer of rows through a pyarrow writer that has `write_batch` and `close`."""

    def __init__(self, writer: Any) -> None:
        self._writer = writer

    def write_batch(self, batch: pa.RecordBatch) -> None:
        self._writer.write_batch(batch)

    def close(self) -> None:
        self._writer.close()


def read_table_rows(part: StoredPart, read_batches: Callable[[BinaryIO], Iterable[Any]]) -> Iterator[dict[str, Any]]:
    """Yield the rows of a part. `read_batches` reads the record batches of a file. Raises SpecError."""
    with part.open() as file:
        for batch in read_batches(file):
            types = {name: part.columns.get(name, "null") for name in batch.schema.names}
            restore = value_types.restorer(types, value_types.FROM_ARROW)
            for start in range(0, len(batch), _READ_ROWS):
                try:
                    rows = rows_of(batch.slice(start, _READ_ROWS))
                except NoRows as error:
                    raise part.unreadable(f"{error}; read it with arrow()") from error
                yield from map(restore, rows) if restore else rows


class TableWriter(ChunkedWriter):
    """Base class for writers that batch pairs into tables. `schema` is the schema of the parts sealed so far."""

    def __init__(self, stream: BinaryIO, schema: str) -> None:
        super().__init__(stream)
        self._pairs: tuple[list[Any], list[Any]] = [], []
        self._array_bytes = 0  # Estimated size of the numpy arrays in `_pairs`.
        workspace = getattr(stream, "workspace", None) or Workspace()
        self._spool = Spool(workspace)
        self._progress = workspace.progress
        self._spooled: list[tuple[Types, int]] = []  # With positions in the spool.
        self._held: list[tuple[Types, Any]] = []  # With tables, which follow those in the spool.
        self._held_bytes = 0
        self._types: Types = json.loads(schema) if schema else ["null", "null"]

    def _new_writer(self, schema: pa.Schema) -> Any:
        """Return a pyarrow writer on `_file` that has `write_table` and `close`. Raises BadOutput."""
        raise NotImplementedError

    def _form(self, key: Any, value: Any) -> tuple[Any, Any]:
        return object_reuse.copy_if_mutable(key), object_reuse.copy_if_mutable(value)

    def _write_chunk(self, forms: list[tuple[Any, Any]]) -> None:
        for column, some in zip(self._pairs, zip(*forms, strict=True), strict=True):
            column.extend(some)
        self._array_bytes += forms[-1][1].nbytes * len(forms) if isinstance(forms[-1][1], np.ndarray) else 0
        if len(self._pairs[0]) >= _ROWS or self._array_bytes >= _HELD_BYTES:
            self._flush()

    def write_columns(self, keys: Any, values: Any) -> bool:
        self._flush()
        types = [value_types.type_of_arrow(column.type) for column in (keys, values)]
        if None in types:
            return False
        self._write(types, keys, values)
        return True

    def close(self) -> FileStats:
        self._flush()
        schema = pa.schema(zip(_NAMES, map(value_types.arrow_type, self._types), strict=True))
        writer = self._new_writer(schema)
        spooled = ((types, self._spool.read(position)) for types, position in self._spooled)
        for types, table in chain(spooled, self._held):
            writer.write_table(pa.table(self._fitted(types, table.columns), schema=schema))
            self._progress()
        writer.close()
        return FileStats(schema=encode_schema(self._types))

    def _flush(self) -> None:
        pairs = self._pairs
        self._pairs = ([], [])
        self._array_bytes = 0
        if pairs[0]:
            types = self._merged([_type_of(values, name, pairs[0]) for values, name in zip(pairs, _NAMES, strict=True)])
            self._write(types, *_columns(pairs, types))

    def _write(self, types: Types, keys: Any, values: Any) -> None:
        self._types = self._merged(types)
        table = pa.table([keys, values], _NAMES)
        self._held.append((types, table))
        self._held_bytes += max(table.nbytes, _TABLE_BYTES)
        if self._held_bytes >= _HELD_BYTES:
            self._spooled += [(kinds, self._spool.add(held)) for kinds, held in self._held]
            self._held = []
            self._held_bytes = 0

    def _merged(self, types: Types) -> Types:
        """Return the current types widened to include `types`. Raises BadOutput if they are incompatible."""
        merged = [merge_types(pair) for pair in zip(self._types, types, strict=True)]
        if None in merged:
            self._refuse(types)
        return merged

    def _refuse(self, types: Types) -> None:
        raise BadOutput(
            f"pairs of types {_shown(types)} after pairs of types {_shown(self._types)}: a column must have one type, "
            "the same in all parts; yield values of one type"
        )

    def _fitted(self, types: Types, columns: Sequence[Any]) -> list[Any]:
        """Convert columns to the file's schema."""
        fitted = []
        for column, column_type, kind, name in zip(columns, types, self._types, _NAMES, strict=True):
            if column_type != kind:
                restore = value_types.restorer(column_type, value_types.FROM_ARROW)
                values = column.to_pylist()
                column = _column(list(map(restore, values)) if restore else values, kind, name, columns[0])
            fitted.append(column)
        return fitted


def read_pairs(part: StoredPart, read_batches: Callable[[BinaryIO], Iterable[Any]]) -> Iterator[tuple[Any, Any]]:
    """Yield the pairs of a part with their original types. `read_batches` reads the record batches of a file."""
    makes = [value_types.restorer(kind, value_types.FROM_ARROW) for kind in part.types]
    with part.open() as file:
        for batch in read_batches(file):
            columns = [column.to_pylist() for column in batch.columns]
            yield from zip(
                *[map(make, some) if make else some for make, some in zip(makes, columns, strict=True)], strict=True
            )


def _shown(types: Types) -> str:
    return ", ".join(str(value_types.arrow_type(kind)) for kind in types)


def _type_of(values: list[Any], name: str, keys: list[Any]) -> ColumnType:
    try:
        kind = value_types.type_of(values)
    except (value_types.NoColumn, RecursionError) as error:
        wrong = _first_bad(values, name, keys, lambda value: value_types.type_of([value]))
        raise BadOutput(f"{wrong} cannot be stored in a column: {error}") from error
    if kind is None:
        shown = {type(value).__name__: value for value in reversed(values)}
        found = ", ".join(f"{value!r:.80} ({kind})" for kind, value in shown.items())
        raise BadOutput(f"column {name} has values of incompatible types: {found}")
    return kind


def _columns(pairs: Sequence[list[Any]], kinds: Types) -> list[Any]:
    return [_column(values, kind, name, pairs[0]) for values, kind, name in zip(pairs, kinds, _NAMES, strict=True)]


def _column(values: list[Any], kind: ColumnType, name: str, keys: Any) -> Any:
    """Build an Arrow array. `keys` (a list or Arrow array) is used in error messages. Raises BadOutput."""
    try:
        return value_types.to_column(values, kind)
    except value_types.NoColumn as error:
        wrong = _first_bad(values, name, keys, lambda value: value_types.to_column([value], kind))
        if isinstance(kind, str):
            shown = kind
        else:
            shown = value_types.arrow_type(kind)
        raise BadOutput(f"{wrong} is not a value of type {shown}: {error}") from error


def _first_bad(values: list[Any], name: str, keys: Any, check: Callable[[Any], object]) -> str:
    """Describe the first value that fails `check`, and its key, both truncated."""
    for row, value in enumerate(values):
        try:
            check(value)
        except (value_types.NoColumn, RecursionError):
            if name == "key":
                return f"column key: {value!r:.200}"
            if isinstance(keys, list):
                key = keys[row]
            else:
                key = keys[row].as_py()
            return f"column {name}, key {key!r:.200}: {value!r:.200}"
    return f"column {name}: one of these values"
