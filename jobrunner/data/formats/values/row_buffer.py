"""The rows that one attempt writes to one output, from the function that yields them to the part files.

    rows, tables ──► Arrow arrays ──► in memory ──► grouped by partition ──► spool file ──► one part per partition

Here, a partition is the set of rows of one partition directory, not a partition of the shuffle.

A part's schema must be known before its first byte, and the last row may still widen it. Nothing is therefore written
until the function has finished. Parts are then written one after another, so each partition gets one file from an
attempt, and neither memory nor the number of open files depends on the number of partitions. If the schema is fixed and
there are no partitions, Arrow tables are streamed to the single part instead.

After a shuffle, every task may have a few rows for every partition. Instead of writing them, such a task serializes
them (`RowBuffer.regrouped`), and another task collects and writes all rows of a partition.

The initial schema is that of the parts that other tasks have completed. Once all parts are complete, the masters
have those converted whose schema is narrower than the job's (`jobrunner.master.apply.output_schemas`).
"""

import copy
import json
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice, pairwise
from typing import Any, Protocol, TypeVar

import numpy as np
import pyarrow as pa

from jobrunner.data.columns import rows as row_values
from jobrunner.data.columns.arrow import (
    Integers,
    NoPythonValue,
    decoded,
    join_batches,
    number_column,
    numbers_of,
    python_values,
    struct_of,
)
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.missing_text import clear_nans, fields_of_only_nans
from jobrunner.data.columns.object_reuse import item_bytes
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.data.formats.outputs import BadOutput, DerivedPartitionSink, OutputFormat, RowTextEncoder, part_sink
from jobrunner.data.formats.values.known_columns import extend_type
from jobrunner.data.formats.values.spool import TableSpool, WriterContext, decode_table, encode_table
from jobrunner.data.storage.partition_columns import PARTITION_TYPES, describe_hidden_field, partition_directory
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.spec.column_types import ColumnType, encode_schema, is_row_schema, shown_type

_CHUNK_ROWS_MIN = 16
_CHUNK_ROWS_MAX = 4_096
_CHUNK_BYTES = 1 << 21
_COLUMN_BYTES = 1 << 11
_ARRAY_OVERHEAD_BYTES = 1 << 9  # Memory overhead of each column of a buffered array.

# Small batches are joined once they have this many columns in total.
_ARRAYS_MAX = 1 << 12

_SERIALIZED_BYTES = 1 << 20  # The target size of each batch that `regrouped` serializes.

# Knuth's multiplier. It spreads the correlated CRCs of similar names.
_HASH_MULTIPLIER = 2_654_435_761

T = TypeVar("T")
U = TypeVar("U")

# The fields' original types (only for a text format), and an IPC stream.
SerializedRows = tuple[str, bytes]


@contextmanager
def as_bad_output() -> Iterator[None]:
    try:
        yield
    except (ColumnTypeError, RowConversionError, NoPythonValue) as error:
        raise BadOutput(str(error)) from None


def map_columns(function: Callable[[T], U], columns: Iterable[T]) -> list[U]:
    """Return the result for each column, or raise one BadOutput for all that fail."""
    results = []
    problems = []
    for column in columns:
        try:
            results.append(function(column))
        except (BadOutput, ColumnTypeError) as error:
            problems.append(str(error))
    if problems:
        raise BadOutput("; ".join(dict.fromkeys(problems)))
    return results


def written_schema(format: OutputFormat, batch_schema: pa.Schema) -> pa.Schema:
    """Return the schema with which a format writes batches of `batch_schema`. Raises BadOutput, SpecError."""
    declared = format.row_schema()
    known_columns = part_sink(format).known_columns()

    def check_types(*fields: pa.Field) -> None:
        (empty,) = row_values.capture_table(pa.Table.from_batches([], pa.schema(fields, batch_schema.metadata)))
        row_values.check_widths(row_values.row_type(empty.type))
        if known_columns is not None:
            known_columns.convert(empty)
        elif declared is not None:
            conform(empty, pa.struct(list(declared)))

    with as_bad_output():
        try:
            check_types(*batch_schema)
        except ColumnTypeError:
            # Check each column alone, to report all that fail.
            map_columns(check_types, batch_schema)
            raise
    schema = batch_schema if declared is None else declared
    partition_by = () if isinstance(part_sink(format), DerivedPartitionSink) else format.partitioning()
    for name in partition_by:
        if name not in schema.names:
            raise BadOutput(f"partition_by: there is no column {name!r}, only {', '.join(schema.names)}")
        _check_partition_type(name, row_values.row_type(schema.field(name).type))
    _check_fields(schema.names, partition_by, is_empty=len(schema) == len(partition_by))
    stored = format.stored_schema(schema)
    if declared is None:
        return stored
    return declared


def _check_partition_type(name: str, kind: ColumnType) -> None:
    if not isinstance(kind, str) or kind not in PARTITION_TYPES:
        raise BadOutput(
            f"partition_by: field {name!r} has values of type {shown_type(kind)}, which readers disagree on as "
            "directory names; convert it to text, an integer or a date, for example with str() or .date()"
        )


def _check_fields(names: Iterable[str], partition_by: Sequence[str], *, is_empty: bool) -> None:
    """Raise BadOutput if a partition column hides a field, or if the files would have no columns."""
    if reason := describe_hidden_field(partition_by, names):
        raise BadOutput(reason)
    if is_empty:
        besides = " besides partition_by" if partition_by else ""
        raise BadOutput(f"the rows have no fields{besides}")


class RowScreen(Protocol):
    """Sets aside the rows that cannot be written. See `engine/runtime/bad_results.py`."""

    def each(self, convert: Callable[[Any], Any], results: Iterable[object]) -> Iterator[Any]: ...
    def traced(self, results: Iterator[Any]) -> Iterator[Any]: ...
    def start_batch(self) -> None: ...
    def good_ranges(
        self, count: int, check: Callable[[slice], object], result_at: Callable[[int], object]
    ) -> list[slice]: ...


class RowBuffer:
    """The rows of one output. Add all of them, then iterate over `parts`. Methods raise BadOutput and OSError.

    schema:    The schema of the parts completed so far, or "".
    planned:   The serialized Arrow schema with which the rows are written, or "" if the plan does not know the schema.
    bytes_max: The size of the rows that are held in memory. Grouping them needs three times that memory.
    """

    def __init__(
        self,
        format: OutputFormat,
        schema: str = "",
        *,
        planned: str = "",
        workspace: WriterContext = WriterContext(),
        bytes_max: int = 1 << 25,
    ) -> None:
        self.records = 0
        self.copies: list[dict[str, Any]] | None = None  # If set, collects a copy of every row.
        self.screen: RowScreen | None = None  # Without one, a row that cannot be written raises BadOutput.
        self._chunk_rows = _CHUNK_ROWS_MIN  # How many rows to copy at once, given the size of the previous ones.
        self._format = format
        self._sink = part_sink(format)
        self._bytes_max = bytes_max

        self._directory_names = list(format.partitioning())
        self._partition_by: list[str] = []  # The directory names that are fields of the rows.
        if not isinstance(self._sink, DerivedPartitionSink):
            self._partition_by = self._directory_names
        self._unseen_columns = set(self._partition_by)  # The partition columns that no row has had yet.

        self._text_encoder = self._sink.row_text_encoder()
        self._known_columns = self._sink.known_columns()  # Converts rows to the column types of an output table.
        self._declared_schema = format.row_schema()
        if planned and self._declared_schema is None and self._text_encoder is None:
            self._declared_schema = row_values.decode_arrow_schema(planned)

        self._declared_type: pa.StructType | None = None  # The declared schema as a type.
        self._types: ColumnType = {}
        if self._declared_schema is not None:
            self._declared_type = pa.struct(list(self._declared_schema))
            self._types = row_values.row_type(self._declared_type)
        elif is_row_schema(schema):
            self._types = json.loads(schema)
        elif self._known_columns is not None:
            self._types = row_values.row_type(self._known_columns.type)
        if planned and self._text_encoder is not None:
            self._declare_text_columns(self._text_encoder, row_values.decode_arrow_schema(planned))

        is_fixed = bool(planned) or self._declared_schema is not None
        # Whether the rows of another task may make the schema of these parts too narrow.
        self.may_widen = not is_fixed and (self._known_columns is None or self._known_columns.can_grow)
        self._can_stream = is_fixed and not self._directory_names
        self._streamed_tables: Iterable[pa.Table | pa.RecordBatch] | None = None  # `parts` consumes them.

        self._last_type = None if self._partition_by else self._declared_type  # `_types` already covers it.
        self._buffered: list[pa.StructArray] = []
        self._buffered_bytes = 0
        self._spool = TableSpool(workspace)
        self._progress = workspace.progress
        self._spool_positions: dict[str, array[int]] = {}  # The positions in `_spool` of each directory's batches.
        self._row_counts = Counter[str]()  # By partition directory.
        self._bytes = 0  # The total size of all rows.

    def _declare_text_columns(self, encoder: RowTextEncoder, schema: pa.Schema) -> None:
        """Set the columns of a text format by encoding a row of nulls, which gives the same columns as any row."""
        encoder.declare(schema)
        columns = encoder.encode([dict.fromkeys(schema.names)], self._partition_by)
        self._add_text_fields([*columns, *self._partition_by])

    def add_all(self, rows: Iterable[object]) -> None:
        """Add rows as user code yields them."""
        captured = map(row_values.capture_row, rows)  # Each is copied before the next, as user code may reuse it.
        source = self.screen.traced(self.screen.each(row_values.capture_row, rows)) if self.screen else captured
        while True:
            with as_bad_output():
                chunk = list(islice(source, self._chunk_rows))
                # The first chunk is short. If all its text is missing, the field would become one of floats.
                if chunk and not self.records and fields_of_only_nans(chunk):
                    fitting_rows = self._bytes_max // max(map(item_bytes, chunk))
                    chunk += islice(source, min(_CHUNK_ROWS_MAX, fitting_rows))
            if not chunk:
                return
            self.add_rows(chunk)
            if self.screen:
                self.screen.start_batch()

    def add_rows(self, rows: list[dict[str, Any]]) -> None:
        """Add a non-empty list of rows, which `capture_rows` has copied from the user's objects."""
        # The format may convert values in place.
        self._sink.adapt_rows(rows)
        for name in filter(self._has_text_in, fields_of_only_nans(rows)):
            clear_nans(rows, name)
        with as_bad_output():
            encoder = copy.copy(self._text_encoder) if self.screen else None
            try:
                column = self._encode(rows, self._text_encoder)
            except BadOutput, ColumnTypeError:
                if self.screen is None:
                    raise
                # The types of the bad rows must not reach the manifest.
                self._text_encoder = encoder
                if not (rows := self._writable(rows, self.screen)):
                    return
                column = self._encode(rows, self._text_encoder)
            size = self._widen_and_store(column)
        self._unseen_columns = {name for name in self._unseen_columns if not any(name in row for row in rows)}
        if self.copies is not None:
            self.copies += rows
        # Each chunk costs time for each column, so wide rows get larger ones.
        chunk_bytes = max(_CHUNK_BYTES, _COLUMN_BYTES * column.type.num_fields)
        fitting_rows = len(rows) * chunk_bytes // (size + 1)
        self._chunk_rows = max(1, min(_CHUNK_ROWS_MAX, 4 * len(rows), fitting_rows))

    def _has_text_in(self, name: str) -> bool:
        if self._text_encoder is not None:
            return self._text_encoder.has_text_in(name)
        return bool(self._types.get(name) == "str")

    def _encode(self, rows: list[dict[str, Any]], text_encoder: RowTextEncoder | None) -> pa.StructArray:
        if text_encoder is None:
            column = self._column_of(rows)
            row_values.check_text(column)
            return column
        columns = text_encoder.encode(rows, self._partition_by)
        for name in self._partition_by:
            columns[name] = row_values.column_of(row_values.field_values(rows, name), None, name)
            row_values.check_text(columns[name], name)
        return struct_of(columns, len(rows))

    def _writable(self, rows: list[dict[str, Any]], screen: RowScreen) -> list[dict[str, Any]]:
        def check(part: slice) -> None:
            try:
                self._encode(rows[part], self._sink.row_text_encoder())
            except ColumnTypeError:
                if self._known_columns is None:
                    raise
                # A row that only differs from the table's columns is a matter for the table's own `on_error`.
                row_values.check_text(row_values.column_of(rows[part], None))

        return [row for part in screen.good_ranges(len(rows), check, rows.__getitem__) for row in rows[part]]

    def _column_of(self, rows: list[dict[str, Any]]) -> pa.StructArray:
        if self._known_columns is None:
            return row_values.column_of(rows, self._declared_type)
        return self._known_columns.convert_rows(rows)

    def add_table(self, table: pa.Table | pa.RecordBatch) -> None:
        """Add a table or a record batch. An empty one still contributes its columns."""
        self._unseen_columns -= set(table.schema.names)
        with as_bad_output():
            for column in row_values.capture_table(table):
                if self._text_encoder is None:
                    for part in self._writable_parts(column):
                        self._add_column(part)
                elif not len(column) and self._sink.shares_schema:
                    # Even an empty part must have all columns.
                    self._add_text_fields(table.schema.names)
                else:
                    self._add_as_text(self._text_encoder, column)

    def add_tables(self, tables: Iterable[pa.Table | pa.RecordBatch]) -> None:
        """Add the final tables. If they can be streamed, they are consumed lazily, while `parts` is iterated."""
        if self._can_stream:
            self._streamed_tables = tables
            return
        for table in tables:
            self.add_table(table)

    def _add_as_text(self, encoder: RowTextEncoder, column: pa.StructArray) -> None:
        for start in range(0, len(column), _CHUNK_ROWS_MAX):
            # A slice would report the parent's size.
            chunk = pa.concat_arrays([column.slice(start, _CHUNK_ROWS_MAX)])
            batch = pa.RecordBatch.from_struct_array(chunk)
            columns = encoder.encode_batch(batch, self._partition_by)
            for name in self._partition_by:
                columns[name] = pa.nulls(len(batch))
                if name in batch.schema.names:
                    columns[name] = batch.column(name)
                row_values.check_text(columns[name], name)
            self._widen_and_store(struct_of(columns, len(batch)))
            if self.copies is not None:
                self.copies += rows_of(batch)

    def _writable_parts(self, column: pa.StructArray) -> list[pa.StructArray]:
        def check(part: slice) -> None:
            row_values.check_text(column[part])
            if self._declared_type is not None and self._known_columns is None:
                conform(column[part], self._declared_type)

        if self.screen is None or not len(column):
            return [column]
        ranges = self.screen.good_ranges(len(column), check, lambda row: python_values(column[row : row + 1])[0])
        return [column[part] for part in ranges]

    def _add_column(self, column: pa.StructArray) -> None:
        row_values.check_text(column)
        if self._known_columns is not None:
            self._widen_and_store(self._known_columns.convert(column))
        elif self._declared_type is None:
            self._widen_and_store(column)
        else:
            self._widen_and_store(conform(column, self._declared_type))
        if self.copies is not None:
            self.copies += column.to_pylist()

    def _add_text_fields(self, names: list[str]) -> None:
        """Add the columns of an empty table to the header of a text format."""
        kinds = {name: "str" for name in names if name not in self._types}
        for name in kinds.keys() & self._partition_by:
            kinds[name] = "null"
        self._types = row_values.widened(self._types, kinds)

    def add_serialized(self, serialized: SerializedRows) -> None:
        """Add rows that another buffer with the same format has serialized with `regrouped`."""
        types, data = serialized
        self._unseen_columns.clear()
        with as_bad_output():
            if self._text_encoder is not None:
                self._text_encoder.add_types(types)
            for batch in decode_table(data).to_batches():
                self._widen_and_store(pa.concat_arrays([batch.to_struct_array()]))  # Copy, for an exact size.

    def _widen_and_store(self, column: pa.StructArray) -> int:
        if self._last_type is None or column.type != self._last_type:
            self._types = row_values.widened(self._types, row_values.row_type(column.type))
            self._last_type = column.type
            for name in self._partition_by:
                _check_partition_type(name, self._types.get(name, "null"))
        return self._store(column)

    def _store(self, column: pa.StructArray) -> int:
        """Store a struct array that fits the current types, and return its size in bytes."""
        size: int = column.get_total_buffer_size()
        self.records += len(column)
        self._bytes += size
        if len(column):
            self._buffered.append(column)
        self._buffered_bytes += size + _ARRAY_OVERHEAD_BYTES * column.type.num_fields
        if self._buffered_bytes >= self._bytes_max and self._streamed_tables is None:
            for directory, batch in self._drain_by_directory():
                self._spool_positions.setdefault(directory, array("q")).append(self._spool.add(batch))
        return size

    @property
    def schema(self) -> str:
        """The types of all fields, on which the parts of the output must agree."""
        return encode_schema(self._types)

    @property
    def types(self) -> str:
        """The original types of the fields if the format writes them as text, otherwise ""."""
        if self._text_encoder is None:
            return ""
        return self._text_encoder.encoded_types()

    def file_schema(self) -> pa.Schema:
        full_schema = self._declared_schema
        if full_schema is None:
            full_schema = pa.schema(list(self._struct_type()))
        if not self._partition_by:
            return full_schema
        return pa.schema([field for field in full_schema if field.name not in self._partition_by], full_schema.metadata)

    def parts(self) -> Iterator[tuple[str, Iterator[pa.RecordBatch]]]:
        """Yield the directory of each part, such as "day=1/" or "", and its record batches, which have `file_schema`.

        An output without partitions has one part even if it has no rows.
        """
        in_memory = self._finish()
        schema = self.file_schema()
        directories = [""]
        if self._directory_names:
            directories = sorted(self._row_counts)
        for directory in directories:
            pieces = chain(self._pieces(directory, in_memory), self._streamed_pieces())
            yield directory, self._batches(pieces, schema, self._bytes_max // 2)

    def _streamed_pieces(self) -> Iterator[pa.RecordBatch]:
        for table in self._streamed_tables or ():
            self.add_table(table)
            yield from map(pa.RecordBatch.from_struct_array, self._buffered)
            self._buffered = []

    def regrouped(self, task: int, tasks: int, file_bytes: int) -> Iterator[Iterator[SerializedRows]]:
        """Yield the serialized rows for each of `tasks` writers. Use instead of `parts`. `task` is this task's index.

        A partition has one writer for every `file_bytes` of its rows in all buffers, assuming buffers of equal size.
        The writers are chosen by a hash of the directory's name, so all buffers agree on them.
        """
        in_memory = self._finish()
        schema = pa.schema(list(self._struct_type()))
        directories: list[list[str]] = [[] for _ in range(tasks)]
        for directory, count in sorted(self._row_counts.items()):
            writers = 1 + count * self._bytes * tasks // (self.records * file_bytes)
            hashed = crc32(directory.encode(), 0) * _HASH_MULTIPLIER % (1 << 32)
            first_writer = (hashed * tasks) >> 32
            directories[(first_writer + task % writers) % tasks].append(directory)
        for writer_directories in directories:
            pieces = chain.from_iterable(self._pieces(directory, in_memory) for directory in writer_directories)
            yield self._serialize(self._batches(pieces, schema, _SERIALIZED_BYTES))

    def _serialize(self, batches: Iterator[pa.RecordBatch]) -> Iterator[SerializedRows]:
        types = self.types
        for batch in batches:
            rows = max(1, 2 * _SERIALIZED_BYTES * len(batch) // pa.ipc.get_record_batch_size(batch))
            for start in range(0, len(batch), rows):
                yield types, encode_table(batch.slice(start, rows)).to_pybytes()

    def _finish(self) -> dict[str, list[pa.RecordBatch]]:
        """Validate the rows as a whole, and return those that are still in memory, by partition directory."""
        if self.records and self._unseen_columns:
            name = min(self._unseen_columns)
            raise BadOutput(f"partition_by: no row has the field {name!r}; yield it in every row, as None for a null")
        fields = json.loads(self.types) if self.types else self._types
        _check_fields(fields, self._partition_by, is_empty=bool(self.records) and not len(self.file_schema()))
        in_memory: dict[str, list[pa.RecordBatch]] = {}
        with as_bad_output():
            for directory, batch in self._drain_by_directory():
                in_memory.setdefault(directory, []).append(batch)
        return in_memory

    def _struct_type(self) -> pa.StructType:
        if self._declared_type is not None:
            return self._declared_type
        inferred = row_values.arrow_type(self._types)
        if self._known_columns is None:
            return inferred
        return extend_type(self._known_columns.type, inferred)

    def _conform(self, column: pa.StructArray, target: pa.StructType) -> pa.StructArray:
        """Convert stored rows to `_struct_type`, which may have widened since. Raises ColumnTypeError."""
        return conform(column, target)

    def _pieces(self, directory: str, in_memory: dict[str, list[pa.RecordBatch]]) -> Iterator[pa.RecordBatch]:
        """Yield the record batches of a partition in their original order, converted to the final type."""
        struct_type = None
        if directory in self._spool_positions:
            struct_type = self._struct_type()
        for position in self._spool_positions.pop(directory, ()):
            for batch in self._spool.read(position).to_batches():
                with as_bad_output():
                    column = self._conform(batch.to_struct_array(), struct_type)
                yield pa.RecordBatch.from_struct_array(column)
        yield from in_memory.pop(directory, ())

    def _batches(self, pieces: Iterator[pa.RecordBatch], schema: pa.Schema, bytes_min: int) -> Iterator[pa.RecordBatch]:
        """Join small batches, since each becomes a row group or a shuffle record, and keep the columns of `schema`."""
        pending = []
        size = 0
        for piece in pieces:
            self._progress()
            pending.append(_with_schema(piece, schema))
            size += size_of(piece)
            if size < bytes_min and len(pending) * len(schema) < _ARRAYS_MAX:
                continue
            pending = join_batches(pending)
            # Joining removes padding and repeated dictionaries, so measure again.
            size = sum(map(size_of, pending))
            if 2 * size >= bytes_min or len(pending) > 1:
                yield from pending
                pending = []
                size = 0
        yield from join_batches(pending)

    def _drain_by_directory(self) -> Iterator[tuple[str, pa.RecordBatch]]:
        """Remove the in-memory rows from the buffer, and yield them as (partition directory, record batch)."""
        self._buffered_bytes = 0
        for batch in self._drain_batches():
            yield from self._by_directory(batch)

    def _by_directory(self, batch: pa.RecordBatch) -> Iterator[tuple[str, pa.RecordBatch]]:
        if not self._directory_names:
            self._row_counts[""] += len(batch)
            yield "", batch
            return
        keys = self._partition_keys(batch)
        order, starts = _group_rows(keys)
        first_rows = number_column(order[starts])
        partitions = zip(*(python_values(key.take(first_rows)) for key in keys), strict=True)
        batch = batch.take(number_column(order))
        for values, (start, end) in zip(partitions, pairwise([*starts.tolist(), len(order)]), strict=True):
            directory = self._directory_of(values)
            self._row_counts[directory] += end - start
            yield directory, batch.slice(start, end - start)

    def _drain_batches(self) -> list[pa.RecordBatch]:
        if not self._buffered:
            return []
        struct_type = self._struct_type()
        batches = []
        for column in self._buffered:
            if column.type != struct_type:
                column = self._conform(column, struct_type)
            batches.append(pa.RecordBatch.from_struct_array(column))
        self._buffered = []
        return join_batches(batches)

    def _partition_keys(self, batch: pa.RecordBatch) -> list[pa.Array]:
        if isinstance(self._sink, DerivedPartitionSink):
            return self._sink.derive_partitions(batch)
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        return [columns.get(name, pa.nulls(len(batch))) for name in self._partition_by]

    def _directory_of(self, values: Iterable[Any]) -> str:
        try:
            partition = zip(self._directory_names, values, strict=True)
            names = [partition_directory(name, value) for name, value in partition]
        except ValueError as error:
            raise BadOutput(f"partition_by: {error}") from None
        return "/".join(names) + "/"


def _with_schema(batch: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """Keep the columns of `schema`, which already have its types."""
    if batch.schema.equals(schema, check_metadata=True):
        return batch
    return pa.RecordBatch.from_arrays([batch.column(name) for name in schema.names], schema=schema)


def size_of(batch: pa.RecordBatch) -> int:
    """Return the bytes of a batch or a slice, with its dictionaries."""
    size: int = pa.ipc.get_record_batch_size(batch)
    for number, kind in enumerate(batch.schema.types):
        if pa.types.is_dictionary(kind):
            size += batch.column(number).dictionary.get_total_buffer_size()
    return size


def _group_rows(keys: list[pa.Array]) -> tuple[Integers, Integers]:
    """Return the row numbers, stably ordered by group of equal keys, and where each group starts among them."""
    codes = np.zeros(len(keys[0]), np.int64)
    count = 1
    for key in keys:
        if key.null_count < len(key):
            encoded = decoded(key).dictionary_encode(null_encoding="encode")
            codes = codes * len(encoded.dictionary) + numbers_of(encoded.indices)
            count *= len(encoded.dictionary)

        # Renumber the groups densely, so that the next multiplication cannot overflow.
        if count > len(codes):
            distinct, codes = np.unique(codes, return_inverse=True)
            count = len(distinct)
    # Small types get a radix sort.
    order = np.argsort(codes.astype(np.min_scalar_type(count - 1)), kind="stable")
    return order, np.flatnonzero(np.diff(codes[order], prepend=-1))
