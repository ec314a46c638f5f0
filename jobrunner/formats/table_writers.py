"""Parquet and Arrow writers for pairs, with the columns `key` and `value`.

All part files of an output share one schema, although separate tasks write them. A writer starts from the schema of the
sealed parts and widens it to fit its first pairs. Once all parts are sealed, the masters rerun the tasks whose schema
is too narrow (`jobrunner.master.apply.transitions`).
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa

from jobrunner.formats.record_writers import PairWriter
from jobrunner.formats.text import BadOutput
from jobrunner.formats.values.object_reuse import copy_if_mutable
from jobrunner.formats.values.types import FROM_ARROW, NoColumn, arrow_type, restorer, to_column, type_of, type_of_arrow
from jobrunner.spec.column_types import ColumnType, encode_schema, merge_types

_ROWS = 1 << 16  # Rows per row group or record batch, and the sample size for type inference.
_HELD_BYTES = 1 << 25  # Maximum size of the tables buffered until the schema is fixed.
_TABLE_BYTES = 1 << 10  # Memory overhead of an empty table.
_NAMES = ("key", "value")

Types = list[ColumnType]  # The key type and the value type.


class TableWriter(PairWriter):
    """A writer that batches pairs into tables. `schema` is the schema of the parts sealed so far."""

    def __init__(self, file: BinaryIO, *, parquet: bool, schema: str = "") -> None:
        super().__init__(file)
        self._sink = _Sink(file)
        self._parquet = parquet
        self._pairs: tuple[list[Any], list[Any]] = [], []
        self._array_bytes = 0  # Estimated size of the numpy arrays in `_pairs`.
        self._first: list[tuple[Types, Any]] = []  # Tables buffered until the schema is fixed.
        self._first_rows = self._first_bytes = 0
        self._types: Types = json.loads(schema) if schema else ["null", "null"]
        self._writer: Any = None

    @property
    def schema(self) -> str:
        return encode_schema(self._types)

    def _form(self, key: Any, value: Any) -> tuple[Any, Any]:
        return copy_if_mutable(key), copy_if_mutable(value)

    def _write_chunk(self, forms: list[tuple[Any, Any]]) -> None:
        for column, some in zip(self._pairs, zip(*forms, strict=True), strict=True):
            column.extend(some)
        self._array_bytes += forms[-1][1].nbytes * len(forms) if isinstance(forms[-1][1], np.ndarray) else 0
        if len(self._pairs[0]) >= _ROWS or self._array_bytes >= _HELD_BYTES:
            self._flush()

    def write_columns(self, keys: Any, values: Any) -> bool:
        self._flush()
        types = [type_of_arrow(column.type) for column in (keys, values)]
        if None in types:
            return False
        self._write(types, keys, values)
        self.records += len(keys)
        return True

    def close(self) -> None:
        self._flush()
        if self._writer is None:
            self._open(self._types)
        self._writer.close()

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
        self._schema = pa.schema([(name, arrow_type(kind)) for name, kind in zip(_NAMES, types, strict=True)])
        if self._parquet:
            import pyarrow.parquet

            if "timedelta" in json.dumps(types):
                raise BadOutput("Parquet has no type for a timedelta: use its total_seconds()")
            try:
                self._writer = pyarrow.parquet.ParquetWriter(self._sink, self._schema)
            except pa.ArrowException as error:
                raise BadOutput(f"Parquet has no type for pairs of {_shown(types)}: {error}") from error
        else:
            self._writer = pa.ipc.new_file(self._sink, self._schema)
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
                restore = restorer(column_type, FROM_ARROW)
                values = column.to_pylist()
                column = _column(list(map(restore, values)) if restore else values, kind, name, columns[0])
            fitted.append(column)
        return fitted

    def _append(self, columns: list[Any]) -> None:
        self._writer.write_table(pa.table(columns, schema=self._schema))


class _Sink:
    """A file wrapper that pyarrow can close without closing the underlying file."""

    def __init__(self, file: BinaryIO) -> None:
        self.closed = False
        self._file = file
        self._position = 0

    def write(self, data: Any) -> int:
        count = self._file.write(data)
        self._position += count
        return count

    def tell(self) -> int:
        return self._position

    def flush(self) -> None:
        pass

    def close(self) -> None:
        self.closed = True

    def writable(self) -> bool:
        return True

    def readable(self) -> bool:
        return False

    def seekable(self) -> bool:
        return False


def _shown(types: Types) -> str:
    return ", ".join(str(arrow_type(kind)) for kind in types)


def _type_of(values: list[Any], name: str, keys: list[Any]) -> ColumnType:
    try:
        kind = type_of(values)
    except (NoColumn, RecursionError) as error:
        wrong = _first_bad(values, name, keys, lambda value: type_of([value]))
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
        return to_column(values, kind)
    except NoColumn as error:
        wrong = _first_bad(values, name, keys, lambda value: to_column([value], kind))
        shown = kind if isinstance(kind, str) else arrow_type(kind)
        raise BadOutput(f"{wrong} is not a value of type {shown}: {error}") from error


def _first_bad(values: list[Any], name: str, keys: Any, check: Callable[[Any], object]) -> str:
    """Describe the first value that fails `check`, and its key, both truncated."""
    for row, value in enumerate(values):
        try:
            check(value)
        except (NoColumn, RecursionError):
            if name == "key":
                return f"column key: {value!r:.200}"
            key = keys[row] if isinstance(keys, list) else keys[row].as_py()
            return f"column {name}, key {key!r:.200}: {value!r:.200}"
    return f"column {name}: one of these values"
