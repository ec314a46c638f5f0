"""The base of formats with typed columns. They store a row's fields as columns, and a pair as `key` and `value`.

All part files of an output share one schema, although separate tasks write them. `formats.values.row_buffer` explains
how this works for rows, and `formats.values.pairs` for pairs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO

from msgspec.structs import force_setattr

from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, pa, row_values, value_types
from jobrunner.data.formats.outputs import PartitionedFormat, PartSink, RecordWriter, RowWriter, StoredPart
from jobrunner.data.formats.schemas import declared_schema, is_serialized_schema, load_schema
from jobrunner.data.storage.partition_columns import PARTITION_TYPES, describe_hidden_field
from jobrunner.support.errors import SpecError

_READ_ROWS = 4_096


class TableFormat(PartitionedFormat, frozen=True, kw_only=True):
    """Base class of the built-in formats with the keyword-only options `schema` and `partition_by`."""

    schema: Any = None  # A pyarrow.Schema, or its serialized form if the format was loaded from a plan or manifest.

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.schema is None or is_serialized_schema(self.schema):
            return
        force_setattr(self, "schema", declared_schema(self.schema))
        names = self.schema.names
        if not set(names) > set(self.partition_by):
            raise SpecError(f"schema= must have the partition_by fields and at least one more: {names}")
        if reason := describe_hidden_field(self.partition_by, names):  # Finds names that differ only in case.
            raise SpecError(reason)
        for field in map(self.schema.field, self.partition_by):
            if str(row_values.row_type(field.type)) not in PARTITION_TYPES:
                problem = f"cannot partition by {field.name!r} of type {field.type}"
                raise SpecError(f"{problem}; use text, integers or dates (date32)")

    def row_schema(self) -> pa.Schema | None:
        return load_schema(self.schema)


class ColumnarSink(PartSink):
    def _part_batches(self, part: StoredPart) -> Iterator[pa.RecordBatch]:
        read_batches = self.batch_reader()
        assert read_batches is not None, "a format without a batch reader overrides _read_rows and _read_back"
        with part.open() as file:
            yield from read_batches(file)

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        for batch in self._part_batches(part):
            types = {name: part.columns.get(name, "null") for name in batch.schema.names}
            restore = value_types.restorer(types, value_types.FROM_ARROW)  # Restores the original Python types.
            for start in range(0, len(batch), _READ_ROWS):
                try:
                    rows = rows_of(batch.slice(start, _READ_ROWS))
                except RowConversionError as error:
                    raise part.unreadable(f"{error}; read it with arrow()") from error
                yield from map(restore, rows) if restore else rows

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        restorers = [value_types.restorer(kind, value_types.FROM_ARROW) for kind in part.types]
        for batch in self._part_batches(part):
            keys, values = map(_restore_values, batch.columns, restorers)
            yield from zip(keys, values, strict=True)


def _restore_values(column: pa.Array, restore: Callable[[object], object] | None) -> Iterable[object]:
    has_maps = arrow_types.contains_type(column.type, pa.types.is_map)
    values: list[object] = arrow.python_values(column) if has_maps else column.to_pylist()
    if restore is None:
        return values
    return map(restore, values)


def open_pairs(stream: BinaryIO, schema: str, open_rows: Callable[[BinaryIO, pa.Schema], RowWriter]) -> RecordWriter:
    """Return a writer that passes pairs to a RowWriter, as rows with the fields `key` and `value`."""
    from jobrunner.data.formats.values.pairs import PairWriter  # Lazy: it imports pyarrow.

    return PairWriter(stream, schema, open_rows)
