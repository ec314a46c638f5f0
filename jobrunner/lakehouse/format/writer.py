"""The data files of a table: their layout (schema and partitioning), and their validation before a commit.

Rows for an existing table are converted to its schema. The types of new columns are inferred as for Parquet output,
and every task derives the same stored types and field ids from them. With the option `schema_mode`, a job may add
columns to the table ("merge") or replace its schema ("overwrite").
"""

import io
import json
import re
from collections.abc import Iterable, Sequence
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq
from msgspec.structs import replace

from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import arrow_type
from jobrunner.data.formats.outputs import BadOutput, RowWriter
from jobrunner.data.formats.tabular.parquet import Compression, ParquetRowWriter, leaf_columns
from jobrunner.data.formats.values.known_columns import NEW_COLUMN_FIX
from jobrunner.data.formats.values.row_buffer import as_bad_output
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.partition_columns import check_partition_names, path_columns, typed_value
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.format.evolution import (
    conversion_schema,
    drop_untyped,
    evolved_schema,
    missing_column,
    schema_problem,
    with_stored_types,
)
from jobrunner.lakehouse.format.schemas import (
    encode_schema,
    map_fields,
    schema_mismatch,
    walk,
    with_only_ids,
)
from jobrunner.lakehouse.format.table import (
    CatalogTableSink,
    DataFile,
    LakehouseTarget,
    PartitionField,
    TableAddress,
    TableLayout,
    TableSink,
)
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.system.imports import pc

# In the footer, a JSON list of the columns with a NaN outside lists and maps. Parquet's own statistics ignore NaN.
NAN_COLUMNS = b"jobrunner.nan_columns"

# The column types that each transform accepts. Directory names can hold only text, integers and dates.
_SOURCE_TYPES = {
    "identity": ("string", "integer", "date32"),
    "void": ("string", "integer", "date32", "timestamp"),
    "truncate": ("string", "integer"),
    "hour": ("timestamp",),
    "year": ("date32", "timestamp"),
    "month": ("date32", "timestamp"),
    "day": ("date32", "timestamp"),
    "bucket": ("string", "integer", "date32", "timestamp", "binary"),
}
_LABELS = {"string": "text", "integer": "integers", "date32": "dates", "timestamp": "datetimes", "binary": "bytes"}


# --- in the submitter ------------------------------------------------------------------------------------------------


def plan_layout(target: LakehouseTarget, *, declared: pa.Schema | None, derived: pa.Schema | None) -> LakehouseTarget:
    """Check a target against the existing table, and fill in the layout of the job's files. Raises SpecError.

    `declared` is the option `schema`, and `derived` is the schema of the rows if the job knows it.
    """
    if target.layout is not None:  # The table exists.
        _check_partitioning(target, target.layout)
        target = replace(target, partition=target.layout.partition)
    if target.mode == "overwrite_partitions" and not target.partition:
        state = "does not exist, and partition_by is empty"
        if target.layout:
            state = "has no partitions"
        raise SpecError(f'cannot use mode="overwrite_partitions", because {target.address} {state}; use "overwrite"')

    row_schema = declared or derived
    if row_schema is None:
        return target

    layout = target.layout
    # Columns that have only None become strings. With schema_mode="merge", they are left out until they have a value.
    if declared is None and target.schema_mode != "merge":
        null_columns = {field.name for field in conversion_schema(target, row_schema) if pa.types.is_null(field.type)}
        fields = [field.with_type(pa.string()) if field.name in null_columns else field for field in row_schema]
        row_schema = pa.schema(fields)

    if layout is None or target.schema_mode:
        layout = _evolved_layout(target, row_schema)
    if declared is not None and target.layout is not None and target.schema_mode != "overwrite":
        _check_declared(target, declared, layout)

    # Keep the old layout, and record the schema to which tasks convert their rows.
    if target.schema_mode:
        return replace(target, encoded_rows=encode_schema(conversion_schema(target, row_schema)))
    return replace(target, layout=layout)


def _check_partitioning(target: LakehouseTarget, layout: TableLayout) -> None:
    address = target.address
    if target.partition not in ((), layout.partition):
        requested = ", ".join(map(str, target.partition))
        existing = ", ".join(map(str, layout.partition)) or "none"
        raise SpecError(f"partition_by= must match the partitioning of {address}, which is {existing}, not {requested}")
    if reason := _partitioning_problem(layout.schema, layout.partition):
        raise SpecError(f"{address} cannot be written by jobrunner: {reason}")
    if not isinstance(address.sink, CatalogTableSink):
        check_partition_names([field.column for field in layout.partition])


def _check_declared(target: LakehouseTarget, declared: pa.Schema, layout: TableLayout) -> None:
    stored = with_stored_types(declared, target.address.sink)
    table = [map_fields(field, lambda inner: inner.remove_metadata()) for field in layout.schema]
    fix = NEW_COLUMN_FIX if target.schema_mode is None else ""
    if reason := schema_mismatch(list(stored), table, new_column_fix=fix):
        raise SpecError(f"schema: it does not fit {target.address}, because {reason}")


def _evolved_layout(target: LakehouseTarget, row_schema: pa.Schema) -> TableLayout:
    """Return the layout of the files for a table that is new, or has a `schema_mode`. Raises SpecError."""
    schema = evolved_schema(target, row_schema)
    old = target.layout
    if old is not None and schema.equals(old.schema, check_metadata=True):
        return old
    reason = schema_problem(schema, target.address.sink)
    if old is None:
        if not schema.names:
            reason = "no column has a value, so the types are unknown: declare them with schema="
        if reason := reason or _partitioning_problem(schema, target.partition):
            raise SpecError(f"{target.address} cannot be created: {reason}")
        return TableLayout(encode_schema(schema), target.partition)
    if reason := reason or missing_column(old, schema) or _partitioning_problem(schema, target.partition):
        raise SpecError(f"schema_mode: {target.address} cannot get the schema of the rows: {reason}")
    return replace(old, encoded_schema=encode_schema(schema))


def _partitioning_problem(schema: pa.Schema, partition: Sequence[PartitionField]) -> str:
    for field in partition:
        if field.column not in schema.names:
            return f"partition_by has {field}, but there is no column {field.column!r}"
        data_type = schema.field(field.column).type
        sources = _SOURCE_TYPES[field.transform.partition("[")[0]]
        if not any(getattr(pa.types, f"is_{source}")(data_type) for source in (*sources, "null")):
            return f"partitioning by {field} needs {' or '.join(_LABELS[name] for name in sources)}, not {data_type}"
    return ""


# --- in a task -------------------------------------------------------------------------------------------------------


class TableRowWriter(RowWriter):
    """A writer of one data file. `schema` is the table's schema, or an inferred schema to convert to storable types."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema, target: LakehouseTarget) -> None:
        self._stored_schema = None
        if target.layout is None or target.schema_mode:
            # Delta's files lack the partition columns.
            names = set(schema.names)
            evolved = evolved_schema(target, schema)
            schema = self._stored_schema = pa.schema([field for field in evolved if field.name in names])
            fits_table = target.layout is not None and not schema_mismatch(list(schema), list(target.layout.schema))
            if not fits_table and (reason := schema_problem(schema, target.address.sink, is_final=False)):
                raise BadOutput(reason)
        self._file = target.address.sink.open_file(stream, schema)

    def write_batch(self, batch: pa.RecordBatch) -> None:
        if self._stored_schema is not None:
            columns = [_convert_column(batch, field) for field in self._stored_schema]
            batch = pa.RecordBatch.from_arrays(columns, schema=self._stored_schema)
        self._file.write_batch(batch)

    def needs_new_file(self, batch: pa.RecordBatch) -> bool:
        return hasattr(self._file, "needs_new_file") and bool(self._file.needs_new_file(batch))

    def close(self) -> None:
        self._file.close()


class DataFileWriter(ParquetRowWriter):
    """A writer of a table's Parquet file, which records the columns that have a NaN."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema, compression: Compression = "snappy") -> None:
        super().__init__(stream, schema, compression)
        self._nan_columns = set[str]()

    def write_batch(self, batch: pa.RecordBatch) -> None:
        self.record_nan_columns(batch)
        if self._nan_columns and self._writer is None:
            leaves = leaf_columns(self._schema)
            self._statistics = sorted({leaf.path for leaf in leaves} - float_leaves(leaves, self._nan_columns))
        super().write_batch(batch)

    def needs_new_file(self, batch: pa.RecordBatch) -> bool:
        """Return whether the batch has a column's first NaN. Statistics cannot be disabled once a file is open."""
        return any(_has_nan(batch.column(name)) for name in batch.schema.names if name not in self._nan_columns)

    def record_nan_columns(self, batch: pa.RecordBatch) -> None:
        """Record the columns with NaN. They get no min/max statistics, which would make Spark skip the NaN rows."""
        self._nan_columns.update(name for name in batch.schema.names if _has_nan(batch.column(name)))

    def close(self) -> None:
        if self._nan_columns:
            self._ensure_writer().add_key_value_metadata({NAN_COLUMNS: json.dumps(sorted(self._nan_columns))})
        super().close()


def float_leaves(leaves: pq.ParquetSchema, columns: Iterable[str]) -> set[str]:
    """Return the paths of the floats in these columns."""
    prefixes = tuple(f"{name}." for name in columns)
    floats = [leaf.path for leaf in leaves if leaf.physical_type in ("FLOAT", "DOUBLE")]
    return {path for path in floats if f"{path}.".startswith(prefixes)}


def _has_nan(column: pa.Array) -> bool:
    if pa.types.is_struct(column.type):
        return any(map(_has_nan, column.flatten()))
    return bool(pa.types.is_floating(column.type) and pc.is_nan(column).true_count)


def _convert_column(batch: pa.RecordBatch, field: pa.Field) -> pa.Array:
    column = batch.column(field.name)
    batch_field = batch.schema.field(field.name)
    # The table omits struct fields that have only None.
    if len(list(walk([batch_field]))) > len(list(walk([field]))):
        (typed,) = drop_untyped([map_fields(batch_field, lambda inner: inner.with_nullable(True))])
        column = column.cast(typed.type)
    with as_bad_output():
        return conform(column, field.type, field.name)


def partition_values(batch: pa.RecordBatch, target: LakehouseTarget) -> list[pa.Array]:
    """Return the values of the derived partition fields for each row. Raises BadOutput."""
    arrays = []
    for field in target.partition:
        # A later batch may have a missing column. If none does, the commit fails.
        if field.column not in batch.schema.names:
            arrays.append(pa.nulls(len(batch)))
            continue
        source = with_stored_types(pa.schema([batch.schema.field(field.column)]), target.address.sink)
        if reason := _partitioning_problem(source, [field]):
            raise BadOutput(reason)
        arrays.append(_apply_transform(_convert_column(batch, source.field(0)), field.transform, target.address.sink))
    return arrays


def _apply_transform(column: pa.Array, transform: str, sink: TableSink) -> pa.Array:
    if transform == "identity":
        return column
    if transform == "void" or pa.types.is_null(column.type):
        return pa.nulls(len(column))
    assert isinstance(sink, CatalogTableSink)
    return sink.transform(column, transform, _result_type(column.type, transform))


def _result_type(source: pa.DataType, transform: str) -> pa.DataType:
    if re.match("identity|truncate", transform):
        return source
    if transform == "day":
        return pa.date32()
    return pa.int32()


# --- at the commit ---------------------------------------------------------------------------------------------------


def written_layout(target: LakehouseTarget, schemas: Iterable[str]) -> TableLayout:
    """Return the layout of a job's files, given the column types (JSON) that attempts reported. Raises SpecError."""
    if target.layout is not None and target.schema_mode is None:
        return target.layout

    if target.rows is not None:
        # The schema of the rows was known in advance.
        return _evolved_layout(target, target.rows)
    # Row schemas are JSON objects.
    row_types = [json.loads(schema) for schema in schemas if schema.startswith("{")]
    types = max(row_types, key=len, default=None)
    if not types and target.layout is not None:
        return target.layout
    if not types:
        fix = "declare the types with schema="
        raise SpecError(f"{target.address} cannot be created: the job has no rows, so the columns are unknown: {fix}")
    return _evolved_layout(target, pa.schema(list(arrow_type(types))))


def inspect_file(
    location: str, path: str, address: TableAddress, layout: TableLayout, *, size: int, records: int
) -> DataFile:
    """Describe a data file for a commit. Raises CorruptData if it differs from the attempt's report, or OSError."""
    url = f"{location}/{path}"
    schema = layout.schema
    try:
        with io.BufferedReader(open_input(url)) as stream:  # type: ignore[type-var]
            actual_size = stream.seek(0, io.SEEK_END)
            footer = None
            if actual_size == size:
                stream.seek(0)
                footer = address.sink.read_footer(url, stream)
    except (FileNotFoundError, pa.ArrowInvalid) as error:
        raise CorruptData(f"{shown_url(url)} is missing or damaged; was the table vacuumed?", url=url) from error
    if footer is None or footer.rows != records:
        raise CorruptData(
            f"{shown_url(url)} is not the file of {size} bytes and {records} rows that was written", url=url
        )

    omitted = []
    if not isinstance(address.sink, CatalogTableSink):
        omitted = [field.column for field in layout.partition]
    expected = [field for field in schema if field.name not in omitted]
    if reason := schema_mismatch(list(with_only_ids(footer.schema)), expected):
        raise CorruptData(f"{shown_url(url)} does not fit the table: {reason}", url=url)

    values = [
        typed_value(text, str(_result_type(schema.field(field.column).type, field.transform)))
        for text, field in zip(path_columns(path).values(), layout.partition, strict=True)
    ]
    return DataFile(path, size, tuple(values), footer.details)
