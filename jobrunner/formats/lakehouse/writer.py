"""The data files of a table: their layout, their partitions, and the check that they fit before they are committed.

Rows for an existing table are converted to its schema. For a new table, the schema is inferred as for Parquet output,
and every task derives the same column types and field ids from it.
"""

import io
import json
import re
from collections.abc import Iterable, Sequence
from datetime import date
from typing import BinaryIO

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from jobrunner.errors import CorruptData, SpecError
from jobrunner.formats.lakehouse.schemas import encode_schema, mismatch, new_table_schema, rebuild, unstorable
from jobrunner.formats.lakehouse.table import DataFile, Kind, Layout, PartitionField, Target
from jobrunner.formats.outputs import BadOutput
from jobrunner.formats.tabular.parquet import ParquetRowWriter
from jobrunner.formats.values.row_buffer import as_bad_output
from jobrunner.formats.values.rows import arrow_type, conform
from jobrunner.storage.filesystem import open_input
from jobrunner.storage.partition_columns import check_partition_names, path_columns
from jobrunner.storage.urls import shown_url

# In the footer, a JSON list of the columns with a NaN outside lists and maps. Parquet's own statistics ignore NaN.
NAN_COLUMNS = b"jobrunner.nan_columns"

# The sources that each transform takes. Directory names can hold only text, integers and dates.
_SOURCES = {
    "identity": ("string", "integer", "date32"),
    "void": ("string", "integer", "date32", "timestamp"),
    "truncate": ("string", "integer"),
    "hour": ("timestamp",),
    "year": ("date32", "timestamp"),
    "month": ("date32", "timestamp"),
    "day": ("date32", "timestamp"),
    "bucket": ("string", "integer", "date32", "timestamp", "binary"),
}
_SHOWN = {"string": "text", "integer": "integers", "date32": "dates", "timestamp": "datetimes", "binary": "bytes"}


# --- in the submitter ------------------------------------------------------------------------------------------------


def plan_layout(target: Target, declared: pa.Schema | None) -> Target:
    """Complete a target that has the user's partitioning and an existing table's layout. Raises SpecError."""
    address = target.address
    layout = target.layout
    stored = None
    if declared is not None:
        stored = new_table_schema(declared, address.kind)
    if layout is None and stored is not None:
        layout = _new_layout(stored, target)
    elif layout is not None:
        if target.partition not in ((), layout.partition):
            found = ", ".join(map(str, target.partition))
            own = ", ".join(map(str, layout.partition)) or "none"
            raise SpecError(f"partition_by: found {found}, allowed: the partitioning of {address}, which is {own}")
        if stored is not None and (reason := mismatch(_without_ids(stored), _without_ids(layout.schema))):
            raise SpecError(f"schema: it does not fit {address}, because {reason}")
        if reason := _unpartitionable(layout.schema, layout.partition):
            raise SpecError(f"{address} cannot be written by jobrunner: {reason}")
        if address.kind == "delta":
            check_partition_names(str(address), [field.column for field in layout.partition])
    partition = target.partition
    if layout is not None:
        partition = layout.partition
    if target.mode == "overwrite_partitions" and not partition:
        state = "does not exist, and partition_by is empty"
        if target.layout:
            state = "has no partitions"
        raise SpecError(f"mode: found overwrite_partitions, but {address} {state}; allowed: overwrite")
    return Target(
        address=address, mode=target.mode, partition=partition, layout=layout, read_version=target.read_version
    )


def _without_ids(schema: pa.Schema) -> list[pa.Field]:
    return [rebuild(field, lambda one: one.remove_metadata()) for field in schema]


def _new_layout(schema: pa.Schema, target: Target) -> Layout:
    if reason := unstorable(schema, target.address.kind) or _unpartitionable(schema, target.partition):
        raise SpecError(f"{target.address} cannot be created: {reason}")
    return Layout(encode_schema(schema), target.partition)


def _unpartitionable(schema: pa.Schema, partition: Sequence[PartitionField]) -> str:
    for field in partition:
        if field.column not in schema.names:
            return f"partition_by has {field}, but there is no column {field.column!r}"
        kind = schema.field(field.column).type
        sources = _SOURCES[field.transform.partition("[")[0]]
        if not any(getattr(pa.types, f"is_{source}")(kind) for source in (*sources, "null")):
            return f"partitioning by {field} needs {' or '.join(_SHOWN[one] for one in sources)}, but found {kind}"
    return ""


# --- in a task -------------------------------------------------------------------------------------------------------


class DataFileWriter(ParquetRowWriter):
    """A writer of one data file. `schema` is the table's, or else inferred and still to be given the table's types."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema, target: Target) -> None:
        self._with_nan = set[str]()
        self._stored = None
        if target.layout is None:
            schema = self._stored = new_table_schema(schema, target.address.kind)
            if reason := unstorable(schema, target.address.kind, is_final=False):
                raise BadOutput(reason)
        super().__init__(stream, schema)

    def write_batch(self, batch: pa.RecordBatch) -> None:
        if self._stored is not None:
            columns = [_conformed(batch, field) for field in self._stored]
            batch = pa.RecordBatch.from_arrays(columns, schema=self._stored)
        super().write_batch(batch)
        self._with_nan.update(name for name in batch.schema.names if _has_nan(batch.column(name)))

    def close(self) -> None:
        if self._with_nan:
            self._opened().add_key_value_metadata({NAN_COLUMNS: json.dumps(sorted(self._with_nan))})
        super().close()


def _has_nan(column: pa.Array) -> bool:
    if pa.types.is_struct(column.type):
        return any(map(_has_nan, column.flatten()))
    return bool(pa.types.is_floating(column.type) and pc.is_nan(column).true_count)


def _conformed(batch: pa.RecordBatch, field: pa.Field) -> pa.Array:
    with as_bad_output():
        return conform(batch.column(field.name), field.type, field.name)


def partition_values(batch: pa.RecordBatch, partition: Sequence[PartitionField]) -> list[pa.Array]:
    """Return the values of Iceberg's partition fields for each row. Raises BadOutput."""
    arrays = []
    for field in partition:
        if field.column not in batch.schema.names:  # So far. The publisher rejects a column that never appears.
            arrays.append(pa.nulls(len(batch)))
            continue
        source = new_table_schema(pa.schema([batch.schema.field(field.column)]), "iceberg")
        if reason := _unpartitionable(source, [field]):
            raise BadOutput(reason)
        arrays.append(_transformed(_conformed(batch, source.field(0)), field.transform))
    return arrays


def _transformed(column: pa.Array, transform: str) -> pa.Array:
    if transform == "identity":
        return column
    if transform == "void" or pa.types.is_null(column.type):
        return pa.nulls(len(column))
    from pyiceberg import transforms, types

    kind = column.type
    source: types.IcebergType = types.LongType()
    if pa.types.is_string(kind):
        source = types.StringType()
    elif pa.types.is_timestamp(kind):
        source = types.TimestampType()
        column = column.view(pa.int64())
    elif pa.types.is_date32(kind):
        source = types.DateType()
        column = column.view(pa.int32())
    elif pa.types.is_binary(kind):
        source = types.BinaryType()
    function = transforms.parse_transform(transform).transform(source)
    encoded = column.dictionary_encode()
    values = pa.array(list(map(function, encoded.dictionary.to_pylist())), _result_type(kind, transform))
    return values.take(encoded.indices)


def _result_type(source: pa.DataType, transform: str) -> pa.DataType:
    if re.match("identity|truncate", transform):
        return source
    if transform == "day":
        return pa.date32()
    return pa.int32()


# --- in the publisher ------------------------------------------------------------------------------------------------


def written_layout(target: Target, schemas: Iterable[str]) -> Layout:
    """Return the layout of a job's files, given their `OutputFile.schema`. Raises SpecError."""
    if target.layout is not None:
        return target.layout
    row_types = [json.loads(schema) for schema in schemas if schema.startswith("{")]
    types = max(row_types, key=len, default=None)
    if not types:
        fix = f"pass schema= to {target.address.kind.title()}()"
        raise SpecError(f"{target.address} cannot be created: the job has no rows, so the columns are unknown: {fix}")
    inferred = pa.schema(list(arrow_type(types)))
    return _new_layout(new_table_schema(inferred, target.address.kind), target)


def inspect_file(location: str, path: str, kind: Kind, layout: Layout, *, size: int, records: int) -> DataFile:
    """Describe a data file for a commit. Raises CorruptData unless it is what its attempt reported, or OSError."""
    url = f"{location}/{path}"
    schema = layout.schema
    try:
        with io.BufferedReader(open_input(url)) as stream:  # type: ignore[type-var]
            found = stream.seek(0, io.SEEK_END)
            footer = None
            if found == size:
                footer = pq.read_metadata(stream)
    except (FileNotFoundError, pa.ArrowInvalid) as error:
        raise CorruptData(f"{shown_url(url)} is missing or damaged; was the table vacuumed?", url=url) from error
    if footer is None or footer.num_rows != records:
        raise CorruptData(
            f"{shown_url(url)} is not the file of {size} bytes and {records} rows that was written", url=url
        )
    omitted = []
    if kind == "delta":  # It stores partition values only in the log.
        omitted = [field.column for field in layout.partition]
    expected = [field for field in schema if field.name not in omitted]
    if reason := mismatch(list(footer.schema.to_arrow_schema()), expected):
        raise CorruptData(f"{shown_url(url)} does not fit the table: {reason}", url=url)
    values = [
        _parsed(text, _result_type(schema.field(field.column).type, field.transform))
        for text, field in zip(path_columns(path).values(), layout.partition, strict=True)
    ]
    return DataFile(path, size, tuple(values), footer)


def _parsed(text: str | None, kind: pa.DataType) -> str | int | date | None:
    if text is None or pa.types.is_string(kind):
        return text
    if pa.types.is_date32(kind):
        return date.fromisoformat(text)
    return int(text)
