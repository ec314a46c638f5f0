"""Parquet: dicts or record batches on input, and rows or the columns `key` and `value` on output.

A row group belongs to the byte range that contains its first byte, so a file with several row groups is read in
parallel. Spark and Impala timestamps (INT96) are read as microseconds, because Arrow's nanoseconds cover only the years
1677 to 2262.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import accumulate
from typing import Any, BinaryIO, Literal, get_args

import msgspec

from jobrunner.data.formats.column_options import ColumnOptions, ColumnOptionSource
from jobrunner.data.formats.detection import require_magic
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, conversion, pa, pq, value_texts
from jobrunner.data.formats.options import check_choice
from jobrunner.data.formats.outputs import (
    BadOutput,
    DataSink,
    ReadBatches,
    RecordWriter,
    RowWriter,
    duckdb_hint,
    refuse_input_options,
)
from jobrunner.data.formats.read_context import ByteRange, ReadContext, planning_of, record_index_range
from jobrunner.data.formats.tabular.columnar import TIME_ADVICE, ColumnarReader, ColumnarSource, ColumnFormat
from jobrunner.data.formats.tabular.parquet_calendar import ParquetCalendar, UncertainTime
from jobrunner.data.formats.tabular.parquet_groups import (
    TRAILER_BYTES,
    RowGroupReader,
    checked_batches,
    first_byte,
    open_parquet,
    row_counts,
    rows_between,
)
from jobrunner.data.formats.tabular.parquet_types import ParquetTypes, types_of
from jobrunner.data.formats.tabular.tables import ColumnarSink, TableFormat, open_pairs
from jobrunner.data.storage.read_ahead import RemoteFile, borrowed_buffer
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile, RecordShares

Compression = Literal["snappy", "zstd", "gzip", "lz4", "brotli", "none"]

_FILE_BYTES_MIN = 1 << 16
_WRITE_BUFFER_BYTES = 1 << 16
_SAMPLE_ROWS = 4_096

# A column gets no dictionary if a larger fraction of its sample is distinct.
_DISTINCT_FRACTION_MAX = 7 / 8


class Parquet(TableFormat, ColumnOptions, ColumnFormat, frozen=True):
    """Parquet files, which are split at row groups.

    Args:
        columns: For input, the columns to read. By default, all.
        nanoseconds: For input, "drop" truncates times to microseconds. With "fail", a finer time fails the job if it
            must become a Python value.
        compression: For output, "snappy", "zstd", "gzip", "lz4", "brotli" or "none".
        max_file_bytes: For output, the size in bytes at which a task starts its next file. A single row may exceed it.
        types: For input, a pyarrow type or its alias for some columns. Text is parsed as in `Csv`, integers may become
            text, and any other value must fit its type.
        partition_by: For output, the fields whose values name the directories of the parts, as in `day=2026-12-20/`.
        schema: For output, the schema that all rows must fit. By default, it is inferred from the rows.

    Raises:
        SpecError: If an option is invalid.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"
    compression: Compression = "snappy"
    max_file_bytes: int | None = None
    types: dict[str, Any] = msgspec.field(default_factory=dict)

    extension = ".parquet"
    description = "Parquet files"
    preload = ("pyarrow.parquet",)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_column_options()
        check_choice("compression", self.compression, get_args(Compression))
        limit = self.max_file_bytes
        if limit is not None and (type(limit) is not int or limit < _FILE_BYTES_MIN):
            raise SpecError(f"max_file_bytes= must be an integer of at least {_FILE_BYTES_MIN}, not {limit!r}")

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        if self.compression != "snappy" or self.max_file_bytes:
            raise SpecError("input_format: the options compression and max_file_bytes of Parquet are only for output")
        return super().check_files(files, context)

    def validate(self, file: InputFile, head: bytes) -> None:
        # PARE means encrypted; the reader reports it.
        require_magic(head, (b"PAR1", b"PARE"), what="a Parquet file")

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return ParquetRowWriter(stream, schema, self.compression)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        # One field of each type is enough, which matters for a wide table.
        first_fields: dict[str, pa.Field] = {}
        for field in schema:
            first_fields.setdefault(str(field.type), field)

        for field in first_fields.values():
            ParquetRowWriter(io.BytesIO(), pa.schema([field])).close()  # Raises if Parquet cannot store the type.
        return schema

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        # `is_exact` rejects an empty dict, which would otherwise be read back as None.
        return open_pairs(stream, schema, partial(ParquetRowWriter, compression=self.compression, is_exact=True))

    def check_output_options(self) -> None:
        refuse_input_options(self, "schema", "compression", "max_file_bytes")

    def open_source(self) -> ParquetSource:
        return ParquetSource(self)

    def open_sink(self) -> DataSink:
        return ParquetSink(self)


class ParquetSink(ColumnarSink):
    format: Parquet
    is_lossless = True

    def file_bytes_max(self) -> int | None:
        return self.format.max_file_bytes

    def batch_reader(self) -> ReadBatches:
        return _read_batches

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        options = ", hive_partitioning=True" if self.format.partition_by else ""
        polars = f"polars.read_parquet({parts!r}{options})"
        return f"{duckdb_hint('read_parquet', parts)} or {polars}"

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> str:
        return "parquet"


class ParquetSource(ColumnOptionSource, ColumnarSource):
    format: Parquet
    magic = b"PAR1"
    concatenation_marker = b"\0PAR1PAR1\x15"  # The end of a footer's length, two magic numbers, and a page's start.

    def selected_schema(self, file: InputFile, stored: pa.Schema, undecoded: Mapping[str, str]) -> pa.Schema:
        from jobrunner.data.columns.metadata import metadata_of, with_metadata  # Lazy: it imports pyarrow.

        declared = {name: value_texts.named_type(kind) for name, kind in self.format.types.items()}
        selected = super().selected_schema(file, stored, undecoded)
        retyped = pa.schema([field.with_type(declared.get(field.name, field.type)) for field in selected])
        kept_metadata = {name: column for name, column in metadata_of(selected).items() if name not in declared}
        return with_metadata(retyped, kept_metadata)

    @property
    def can_seek_to_row(self) -> bool:
        # A subclass may have its own reader.
        return type(self.format) is Parquet

    def read_columns(self, stream: BinaryIO, byte_range: ByteRange, wanted: pa.Schema | None) -> ColumnarReader:
        return ParquetReader(stream, byte_range, self.format, wanted)

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange, wanted: pa.Schema | None = None) -> None:
        with borrowed_buffer(stream) as buffered:
            ParquetReader(buffered, byte_range, self.format, wanted).open_groups()


class ParquetRowWriter(RowWriter):
    """A writer of one row group for each batch. Methods raise BadOutput.

    Parquet cannot store a struct without fields, the type of empty dicts. It is written as null, or rejected if
    `is_exact` is set.
    """

    def __init__(
        self, stream: BinaryIO, schema: pa.Schema, compression: Compression = "snappy", *, is_exact: bool = False
    ) -> None:
        self._has_empty_structs = not is_exact and "struct<>" in str(schema.types)
        if self._has_empty_structs:
            fields = [field.with_type(_null_empty_structs(pa.nulls(0, field.type)).type) for field in schema]
            schema = pa.schema(fields, schema.metadata)
        # The writer makes four calls for each column of a row group.
        self._stream = pa.BufferedOutputStream(pa.PythonFile(stream, mode="w"), _WRITE_BUFFER_BYTES)
        self._schema = schema
        self._compression = compression
        self._statistics: list[str] | bool = True  # The paths of the columns that get statistics, or True for all.
        self._writer: pq.ParquetWriter | None = None

    def write_batch(self, batch: pa.RecordBatch) -> None:
        if self._has_empty_structs:
            batch = pa.RecordBatch.from_arrays(list(map(_null_empty_structs, batch.columns)), names=batch.schema.names)
        self._ensure_writer(batch).write_batch(batch)
        self._stream.flush()

    def close(self) -> None:
        self._ensure_writer().close()
        self._stream.detach()

    def _ensure_writer(self, first_batch: pa.RecordBatch | None = None) -> pq.ParquetWriter:
        if self._writer is not None:
            return self._writer
        try:
            self._writer = pq.ParquetWriter(
                self._stream,
                self._schema,
                compression=self._compression,
                use_dictionary=_dictionary_columns(first_batch),
                write_statistics=self._statistics,
                # This is faster, and matches Spark and the Iceberg specification.
                store_decimal_as_integer=True,
                # Version 2 encodes booleans in a way that Spark's default reader of Iceberg tables refuses.
                data_page_version="1.0",
            )
        except (pa.ArrowException, OSError) as error:
            # If the stream has failed, the caller reports that instead.
            columns = ", ".join(f"{field.name!r} ({field.type})" for field in self._schema)
            raise BadOutput(f"Parquet has no type for one of the columns {columns}: {error}") from error
        return self._writer


def _dictionary_columns(batch: pa.RecordBatch | None) -> list[str] | bool:
    """Return the paths of the columns that a dictionary may make smaller, or True for all.

    The Parquet writer abandons a useless dictionary only once it is large, and starts a new one in each row group.
    """
    if batch is None:
        return True
    samples = [sample for column in batch.columns for sample in _leaf_samples(column)]
    are_distinct = list(map(_is_mostly_distinct, samples))
    if not any(are_distinct):
        return True
    leaves = zip(leaf_columns(batch.schema), are_distinct, strict=True)
    return [leaf.path for leaf, is_distinct in leaves if not is_distinct]


def _leaf_samples(column: pa.Array) -> list[pa.Array]:
    """Return the first values of each column that Parquet makes of an array, such as the numbers in its lists."""
    sample = column.slice(0, _SAMPLE_ROWS)
    if isinstance(sample, pa.ExtensionArray):
        return _leaf_samples(sample.storage)
    if not arrow_types.is_nested(sample.type):
        return [sample]
    return [leaf for child in conversion.child_arrays(sample) for leaf in _leaf_samples(child)]


def leaf_columns(schema: pa.Schema) -> pq.ParquetSchema:
    empty = io.BytesIO()
    pq.ParquetWriter(empty, schema).close()
    return pq.read_metadata(empty).schema


def _is_mostly_distinct(column: pa.Array) -> bool:
    if len(column) < _SAMPLE_ROWS or column.type.num_fields or isinstance(column.type, pa.DictionaryType):
        return False
    try:
        return len(column.unique()) > _DISTINCT_FRACTION_MAX * len(column)
    except pa.ArrowNotImplementedError:
        return False


def _read_batches(file: BinaryIO) -> Iterator[pa.RecordBatch]:
    yield from checked_batches(open_parquet(file))


def _null_empty_structs(column: pa.Array) -> pa.Array:
    kind = column.type
    if pa.types.is_struct(kind) and not kind.num_fields:
        return pa.nulls(len(column))
    if pa.types.is_struct(kind):
        children = list(map(_null_empty_structs, column.flatten()))
        return pa.StructArray.from_arrays(children, [field.name for field in kind], mask=column.is_null())
    if pa.types.is_list(kind):
        # `from_arrays` rejects the offsets of a slice.
        column = pa.concat_arrays([column])
        return pa.ListArray.from_arrays(column.offsets, _null_empty_structs(column.values), mask=column.is_null())
    return column


class ParquetReader(ColumnarReader):
    """A reader of the row groups that start in a byte range."""

    def _batches(self, rows: int) -> Iterator[pa.RecordBatch]:
        types = getattr(self._options, "types", {})
        for batch in super()._batches(rows):
            retyped = batch
            for index, name in enumerate(batch.schema.names):
                if name in types:
                    column = self._convert_column(name, batch.column(index), value_texts.named_type(types[name]))
                    retyped = retyped.set_column(index, name, column)
                elif name in self._pruned_types:
                    column = conversion.conform(
                        batch.column(index), self._pruned_types[name], name, is_stored=True, prunes=True
                    )
                    retyped = retyped.set_column(index, name, column)
            yield retyped

    def _convert_column(self, name: str, column: pa.Array, data_type: pa.DataType) -> pa.Array:
        string_types = (pa.string(), pa.large_string(), pa.string_view())
        column = arrow.decoded(column)
        try:
            if column.type in string_types or (pa.types.is_integer(column.type) and data_type in string_types):
                return value_texts.parse_texts(column.cast(pa.string()), data_type)
            return conversion.conform(column, data_type, name)
        except value_texts.TextParseError as error:
            raise self._error(f"column {name}: {error.text!r:.100} is not a valid {data_type}") from None
        except arrow_types.ColumnTypeError as error:
            raise self._error(f"{error}; leave it out of types=, and use cast()") from None

    def _stored_columns(self) -> tuple[pa.Schema, dict[str, str]]:
        types = types_of(open_parquet(self._stream))
        return types.schema, types.undecoded

    def open_groups(self) -> tuple[pq.ParquetFile, ParquetTypes, RowGroupReader, Sequence[int]]:
        """Read the footer and prefetch the data. Return the file, its types, a reader and the row group indices."""
        source = open_parquet(self._stream)
        metadata = source.metadata
        types = types_of(source)
        columns = self._source.columns_to_read(self.file, types.schema.names, types.undecoded, self._wanted)
        encoded = planning_of(self._range.context).hints.encoded
        groups = RowGroupReader(self._stream, source, columns, encoded, wanted=self._pruned_types)
        head_bytes = 0
        # Also prefetch the bytes that are searched for signs of concatenated files.
        if not self._range.start:
            head_bytes = self.file.bytes - _described_bytes(metadata)
        group_numbers = self._groups_to_read(source)
        groups.prefetch(group_numbers, head_bytes=head_bytes and head_bytes + len(self._source.concatenation_marker))
        return source, types, groups, group_numbers

    @cached_property
    def _pruned_types(self) -> dict[str, pa.DataType]:
        """The nested columns in which a dataset has given the null type to the fields that it does not use."""
        nested = [field for field in self._wanted or () if field.type.num_fields]
        return {field.name: field.type for field in nested if arrow_types.contains_type(field.type, pa.types.is_null)}

    def _groups_to_read(self, source: pq.ParquetFile) -> Sequence[int]:
        groups = map(source.metadata.row_group, range(source.num_row_groups))
        offsets = {number: first_byte(group) for number, group in enumerate(groups) if group.num_rows}
        # No byte range would have such a row group.
        if not all(0 <= offset < self.file.bytes for offset in offsets.values()):
            raise pa.ArrowInvalid("the footer places a row group outside the file")

        numbers = [number for number, offset in offsets.items() if self._should_read(offset)]
        declared = getattr(self._options, "types", {})
        hints = planning_of(self._range.context).hints
        if key_ranges := [keys for keys in hints.key_ranges if keys.column not in declared]:
            # It imports pyarrow.
            from jobrunner.data.formats.tabular.parquet_footers import groups_within

            return groups_within(source, numbers, key_ranges)
        return numbers

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        source, types, groups, group_numbers = self.open_groups()
        if not self._range.start:
            self._refuse_concatenated(_described_bytes(source.metadata))
        calendar = ParquetCalendar(source)
        rows_before = [0, *accumulate(row_counts(source.metadata))]
        int96_paths = [] if self._drops_nanoseconds else _int96_paths(source, groups.leaves)
        for number in group_numbers:
            self._offset = first_byte(source.metadata.row_group(number))
            self._rows_before = rows_before[number]
            self._check_int96(self._stream, source, number, int96_paths)
            try:
                restored = map(types.restore, map(calendar.restore, groups.read(number, rows)))
                yield from self._slice_to_row_range(restored)
            except UncertainTime as error:
                raise self._error(str(error)) from error

    def _should_read(self, offset: int) -> bool:
        """Return True if the row group at an offset is in the byte range, and no filter has ruled it out."""
        if self._row_ranges is not None:
            return offset in self._row_ranges
        return self._range.start <= offset < self._range.end and self._passes_filters(offset)

    def _passes_filters(self, offset: int) -> bool:
        """Return False if the submitter found that the row group at this offset cannot match the dataset's filters."""
        return not self.file.spans or any(start <= offset < end for start, end in self.file.spans)

    @cached_property
    def _row_ranges(self) -> dict[int, range] | None:
        """The rows to read from each row group, by its offset. None unless the file is split by row numbers."""
        if not isinstance(self.file.cut, RecordShares) or self._range.end - self._range.start >= self.file.bytes:
            return None
        metadata = open_parquet(self._stream).metadata
        groups = map(metadata.row_group, range(metadata.num_row_groups))
        filtered_groups = [group for group in groups if self._passes_filters(first_byte(group))]
        first, end = record_index_range(self._range, sum(group.num_rows for group in filtered_groups))
        row_ranges = {}
        for group in filtered_groups:
            if rows := range(max(0, first), min(group.num_rows, end)):
                row_ranges[first_byte(group)] = rows
            first -= group.num_rows
            end -= group.num_rows
        return row_ranges

    def _slice_to_row_range(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        if self._row_ranges is None:
            return batches
        rows = self._row_ranges[self._offset]
        assert self._rows_before is not None
        self._rows_before += rows.start
        return rows_between(batches, rows)

    def _check_int96(self, file: BinaryIO, source: pq.ParquetFile, number: int, names: Sequence[str]) -> None:
        """Raise BadInput if these INT96 columns of a row group have timestamps with sub-microsecond precision."""
        for name in names:
            nanos = pq.ParquetFile(file, pre_buffer=False).read_row_group(number, [name], use_threads=False)
            micros = source.read_row_group(number, [name], use_threads=False)
            # Overflow affects both sides alike.
            if (_leaf_integers(nanos) != _leaf_integers(micros) * 1_000).any():
                raise self._error(f"column {name}: INT96 timestamps with sub-microsecond precision; {TIME_ADVICE}")


def _int96_paths(source: pq.ParquetFile, leaves: Sequence[int]) -> list[str]:
    return [leaf.path for leaf in map(source.schema.column, leaves) if leaf.physical_type == "INT96"]


def _leaf_integers(table: pa.Table) -> arrow.Integers:
    column = table.column(0).combine_chunks()
    while pa.types.is_nested(column.type):
        if pa.types.is_struct(column.type):
            column = column.flatten()[0]
        else:
            column = column.flatten()
    numbers: arrow.Integers = column.drop_null().view(pa.int64()).to_numpy()
    return numbers


def _described_bytes(metadata: pq.FileMetaData) -> int:
    """Return the size of the row groups and the footer. Page indexes and Bloom filters may lie between them."""
    size = int(metadata.serialized_size) + TRAILER_BYTES
    if metadata.num_row_groups:
        last = metadata.row_group(metadata.num_row_groups - 1)
        size += first_byte(last) + sum(last.column(number).total_compressed_size for number in range(last.num_columns))
    return size
