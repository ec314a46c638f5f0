"""The common part of table formats, which store pairs in the columns `key` and `value`.

All part files of an output share one schema, although separate tasks write them. A writer starts from the schema of the
sealed parts and widens it to fit its first pairs. Once all parts are sealed, the masters rerun the tasks whose schema
is too narrow (`jobrunner.master.apply.transitions`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

from jobrunner.formats.lazy import np, object_reuse, pa, value_types
from jobrunner.formats.outputs import (
    BadOutput,
    ChunkedWriter,
    FileStats,
    StoredPart,
)
from jobrunner.spec.column_types import ColumnType, encode_schema, merge_types

_ROWS = 1 << 16  # Rows per row group or record batch, and the sample size for type inference.
_HELD_BYTES = 1 << 25  # Maximum size of the tables buffered until the schema is fixed.
_TABLE_BYTES = 1 << 10  # Memory overhead of an empty table.
_NAMES = ("key", "value")

Types = list[ColumnType]  # The key type and the value type.


class TableWriter(ChunkedWriter):
    """Base class for writers that batch pairs into tables. `schema` is the schema of the parts sealed so far."""

    def __init__(self, stream: BinaryIO, schema: str) -> None:
        super().__init__(stream)
        self._pairs: tuple[list[Any], list[Any]] = [], []
        self._array_bytes = 0  # Estimated size of the numpy arrays in `_pairs`.
        self._first: list[tuple[Types, Any]] = []  # Tables buffered until the schema is fixed.
        self._first_rows = self._first_bytes = 0
        self._types: Types = json.loads(schema) if schema else ["null", "null"]
        self._writer: Any = None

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
        if self._writer is None:
            self._open(self._types)
        self._writer.close()
        return FileStats(schema=encode_schema(self._types))

    def _flush(self) -> None:
        pairs, self._pairs, self._array_bytes = self._pairs, ([], []), 0
        if not pairs[0]:
            return
        types = [_type_of(values, name, pairs[0]) for values, name in zip(pairs, _NAMES, strict=True)]
        if self._writer is None:
            self._write(types, *_columns(pairs, types))
        else:
            self._check(types)
            self._append(_columns(pairs, self._types))

    def _write(self, types: Types, keys: Any, values: Any) -> None:
        if self._writer is not None:
            self._check(types)
            self._append(self._fitted(types, [keys, values]))
            return
        self._types = self._merged(types)
        table = pa.table([keys, values], _NAMES)
        self._first.append((types, table))
        self._first_rows += len(table)
        self._first_bytes += max(table.nbytes, _TABLE_BYTES)
        if (self._first_rows >= _ROWS and "null" not in self._types) or self._first_bytes >= _HELD_BYTES:
            self._open(self._types)

    def _open(self, types: Types) -> None:
        """Fix the schema and write the buffered tables. Raises BadOutput."""
        self._types = types
        self._schema = pa.schema(
            [(name, value_types.arrow_type(kind)) for name, kind in zip(_NAMES, types, strict=True)]
        )
        self._writer = self._new_writer(self._schema)
        tables, self._first = self._first, []
        for table_types, table in tables:
            self._append(self._fitted(table_types, table.columns))

    def _merged(self, types: Types) -> Types:
        """Return the current types widened to include `types`. Raises BadOutput if they are incompatible."""
        merged = [merge_types(pair) for pair in zip(self._types, types, strict=True)]
        if None in merged:
            self._refuse(types)
        return merged

    def _check(self, types: Types) -> None:
        if self._merged(types) != self._types:
            self._refuse(types)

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

    def _append(self, columns: list[Any]) -> None:
        self._writer.write_table(pa.table(columns, schema=self._schema))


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
        shown = kind if isinstance(kind, str) else value_types.arrow_type(kind)
        raise BadOutput(f"{wrong} is not a value of type {shown}: {error}") from error


def _first_bad(values: list[Any], name: str, keys: Any, check: Callable[[Any], object]) -> str:
    """Describe the first value that fails `check`, and its key, both truncated."""
    for row, value in enumerate(values):
        try:
            check(value)
        except (value_types.NoColumn, RecursionError):
            if name == "key":
                return f"column key: {value!r:.200}"
            key = keys[row] if isinstance(keys, list) else keys[row].as_py()
            return f"column {name}, key {key!r:.200}: {value!r:.200}"
    return f"column {name}: one of these values"
