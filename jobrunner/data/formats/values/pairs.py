"""Pairs in formats with typed columns, such as Parquet, where a pair is a row with the fields `key` and `value`.

    pairs ──► inferred types ──► Arrow columns ──► RowBuffer ──► RowWriter

Pairs differ from other rows only in their types. The types are inferred from the Python values instead of from the
Arrow columns, so that they distinguish tuples from lists, and `open_output` can restore both.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any, BinaryIO

import pyarrow as pa

from jobrunner.data.columns.arrow import struct_of
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.inference import type_of, type_of_arrow
from jobrunner.data.columns.object_reuse import copy_if_mutable, item_bytes
from jobrunner.data.columns.rows import arrow_type, check_text, column_of, row_type
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.outputs import BadOutput, ChunkedWriter, FileStats, OutputFormat, RowWriter
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.formats.values.spool import WriterContext
from jobrunner.support.spec.column_types import NO_PAIRS, ColumnType, encode_schema, merge_types

# The number of pairs converted at once, and the limit for a row group or record batch.
_BATCH_PAIRS = 1 << 16

_BUFFER_BYTES_MAX = 1 << 25  # The memory limit for unconverted pairs, and separately for converted pairs.
_FIELDS = ("key", "value")

Types = dict[str, ColumnType]  # The types of the fields `key` and `value`.


class PairWriter(ChunkedWriter):
    """A writer of pairs through the RowWriter that `open_rows` returns, once the schema is known.

    `schema` is the schema of the parts completed so far, or "".
    """

    def __init__(self, stream: BinaryIO, schema: str, open_rows: Callable[[BinaryIO, pa.Schema], RowWriter]) -> None:
        super().__init__(stream)
        self._open_rows = open_rows
        self._workspace = getattr(stream, "workspace", None) or WriterContext()  # Spill directory, progress callback.
        self._buffer = _PairRowBuffer(schema, self._workspace)
        self._keys: list[object] = []
        self._values: list[object] = []
        self._pending_bytes = 0  # The estimated memory size of `_values`.

    def _convert_pair(self, key: object, value: object) -> tuple[object, object]:
        return copy_if_mutable(key), copy_if_mutable(value)

    def _write_chunk(self, pairs: list[tuple[object, object]]) -> None:
        keys, values = zip(*pairs, strict=True)
        self._keys += keys
        self._values += values
        self._pending_bytes += item_bytes(values[-1]) * len(values)
        if len(self._keys) >= _BATCH_PAIRS or self._pending_bytes >= _BUFFER_BYTES_MAX:
            self._flush()

    def write_columns(self, keys: pa.Array | pa.ChunkedArray, values: pa.Array | pa.ChunkedArray) -> bool:
        self._flush()
        return self._buffer.add_columns(keys, values)

    def close(self) -> FileStats:
        self._flush()
        writer = self._open_rows(self._file, self._buffer.file_schema())
        for _, batches in self._buffer.parts():
            for batch in batches:
                for start in range(0, len(batch), _BATCH_PAIRS):
                    writer.write_batch(batch.slice(start, _BATCH_PAIRS))
                    self._workspace.progress()
        writer.close()
        return FileStats(schema=self._buffer.schema)

    def _flush(self) -> None:
        if self._keys:
            self._buffer.add_pairs(self._keys, self._values)
        self._keys = []
        self._values = []
        self._pending_bytes = 0


class _PairRowBuffer(RowBuffer):
    """A RowBuffer with the types of pairs. Methods raise BadOutput and OSError."""

    def __init__(self, schema: str, workspace: WriterContext) -> None:
        super().__init__(OutputFormat(), workspace=workspace, bytes_max=_BUFFER_BYTES_MAX)
        self._types = dict(zip(_FIELDS, json.loads(schema or NO_PAIRS), strict=True))

    @property
    def schema(self) -> str:
        return encode_schema(list(self._types.values()))

    def add_pairs(self, keys: list[object], values: list[object]) -> None:
        self._widen({"key": _common_type("key", keys, keys), "value": _common_type("value", values, keys)})
        for column in self._convert(keys, values):
            self._store(column)

    def add_columns(self, keys: pa.Array | pa.ChunkedArray, values: pa.Array | pa.ChunkedArray) -> bool:
        """Add Arrow columns, or return False if their types are not those of Python scalars."""
        types = {"key": type_of_arrow(keys.type), "value": type_of_arrow(values.type)}
        if None in types.values():
            return False
        self._widen(types)
        for batch in pa.table([keys, values], _FIELDS).to_batches():
            self._store(batch.to_struct_array())
        return True

    def _widen(self, types: Types) -> None:
        merged = {name: merge_types([self._types[name], types[name]]) for name in _FIELDS}
        if None in merged.values():
            raise BadOutput(
                f"pairs of types {_shown(types)} after pairs of types {_shown(self._types)}: a column must have one "
                "type, the same in all parts; yield values of one type"
            )
        self._types = merged

    def _struct_type(self) -> pa.StructType:
        return arrow_type(self._types)

    def _conform(self, column: pa.StructArray, target: pa.StructType) -> pa.StructArray:
        try:
            return conform(column, target)
        except ColumnTypeError:
            # Retry via Python: a tuple's type changed between list and struct, or the error must name a bad value.
            keys = [_with_tuples(key, self._types["key"]) for key in column.field("key").to_pylist()]
            values = [_with_tuples(value, self._types["value"]) for value in column.field("value").to_pylist()]
            return pa.concat_arrays(list(self._convert(keys, values)))

    def _convert(self, keys: Sequence[object], values: Sequence[object]) -> Iterator[pa.StructArray]:
        """Convert pairs to the current types. On failure, bisect them to find the pair that does not fit."""
        columns = {}
        for name, field_values in zip(_FIELDS, (keys, values), strict=True):
            kind = self._types[name]
            try:
                columns[name] = column_of(field_values, arrow_type(kind), name)
                check_text(columns[name], name)
            except ColumnTypeError as error:
                if len(keys) == 1:
                    bad_value = _describe_value(name, key=keys[0], value=field_values[0])
                    shown = kind if isinstance(kind, str) else arrow_type(kind)
                    raise BadOutput(f"{bad_value} is not a value of type {shown}: {error}") from error
                break
        else:
            yield struct_of(columns, len(keys))
            return
        middle = len(keys) // 2
        yield from self._convert(keys[:middle], values[:middle])
        yield from self._convert(keys[middle:], values[middle:])


def _with_tuples(value: Any, kind: ColumnType) -> object:
    """Turn the Arrow lists and structs in a value into tuples wherever `kind` has a list or a tuple."""
    if value is None or isinstance(kind, str):
        return value
    if isinstance(kind, dict):
        return {name: _with_tuples(item, kind[name]) for name, item in value.items()}
    if isinstance(value, dict):
        value = value.values()

    # `kind` is ["list", item type], or else "tuple" followed by the type of each item.
    if kind[0] == "list":
        return tuple(map(_with_tuples, value, repeat(kind[1])))
    return tuple(map(_with_tuples, value, kind[1:]))


def _common_type(name: str, values: Sequence[object], keys: Sequence[object]) -> ColumnType:
    """Return the type of the field `name`. Raises BadOutput."""
    try:
        kind = type_of(values, type_of_maps=lambda maps: row_type(column_of(maps).type))
    except (ColumnTypeError, RecursionError) as error:
        raise BadOutput(f"{_first_without_type(name, values, keys)} cannot be stored in a column: {error}") from error
    if kind is None:
        examples = {type(value).__name__: value for value in reversed(values)}
        shown = ", ".join(f"{value!r:.80} ({class_name})" for class_name, value in examples.items())
        raise BadOutput(f"column {name} has values of incompatible types: {shown}")
    return kind


def _first_without_type(name: str, values: Sequence[object], keys: Sequence[object]) -> str:
    for key, value in zip(keys, values, strict=True):
        try:
            type_of([value])
        except ColumnTypeError, RecursionError:
            return _describe_value(name, key=key, value=value)
    return f"column {name}: one of these values"


def _describe_value(name: str, *, key: object, value: object) -> str:
    if name == "key":
        return f"column key: {key!r:.200}"
    return f"column {name}, key {key!r:.200}: {value!r:.200}"


def _shown(types: Types) -> str:
    return ", ".join(str(arrow_type(kind)) for kind in types.values())
