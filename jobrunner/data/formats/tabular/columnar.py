"""The common part of the input formats that have named, typed columns."""

from __future__ import annotations

import io
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, BinaryIO, ClassVar, cast

import msgspec

from jobrunner.data.formats.column_names import check_same_columns
from jobrunner.data.formats.column_options import with_stored_columns
from jobrunner.data.formats.detection import HEAD_BYTES
from jobrunner.data.formats.dict_rows import RowConversionError, repeated_name, rows_of
from jobrunner.data.formats.file_checks import map_files, refuse_files, sample_of
from jobrunner.data.formats.inputs import FileInputFormat, FileSource, FormatWrapper, SeekingFormat, overrides
from jobrunner.data.formats.lazy_imports import arrow, pa
from jobrunner.data.formats.markers import find_marker
from jobrunner.data.formats.options import check_choice
from jobrunner.data.formats.read_context import ByteRange, ReadContext, planning_of
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.scans import TableSize
from jobrunner.data.storage.blobs import is_blob_name
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.partition_columns import file_column_types, file_columns
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput, SpecError, TaskError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import InputFile

BATCH_ROWS = 1 << 17
VARIANT = "VARIANT"
TIME_ADVICE = "pass nanoseconds='drop' to truncate such times, or omit the column with columns="

# Sized so that the dicts are still in the CPU cache when they are mapped.
_LIST_ROWS = 1 << 10

_TAIL_BYTES = 8
_MEASURED_MEMORY_MAX = 64 << 20


class ColumnFormat(SeekingFormat):
    """Base class of the built-in formats with columns. Each is a msgspec.Struct with `columns` and `nanoseconds`."""

    __slots__ = ()
    has_large_blocks: ClassVar[bool] = True  # A small byte range rarely has any records.
    head_bytes: ClassVar[int] = HEAD_BYTES
    columns: tuple[str, ...]
    nanoseconds: str  # What to do with times finer than a microsecond: "fail", or "drop" the extra digits.

    def __post_init__(self) -> None:
        check_choice("nanoseconds", self.nanoseconds, ("fail", "drop"))
        if not isinstance(self.columns, tuple | list) or not all(isinstance(column, str) for column in self.columns):
            raise SpecError(f"columns= must be a list of names, not {self.columns!r}")

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return self.open_source().read_columns(stream, byte_range, None)

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        from jobrunner.data.formats.tabular.widening import unified_schema

        return unified_schema(self._matching_schemas(files, context))

    def _matching_schemas(self, files: Sequence[InputFile], context: ReadContext) -> list[tuple[str, pa.Schema]]:
        """Return the URL and the schema of each file. Raises SpecError if they disagree about the names."""

        def columns_of(file: InputFile) -> tuple[str, Sequence[str], pa.Schema]:
            with io.BufferedReader(cast(io.RawIOBase, open_input(file))) as stream:
                reader = self.open_source().read_columns(stream, ByteRange(file, 0, file.bytes, context), None)
                return file.url, *reader.names_and_schema()

        columns = list(map_files(columns_of, [file for file in files if file.bytes]))
        check_same_columns(((url, names) for url, names, _ in columns), selected=self.columns)
        return [(url, schema) for url, _, schema in columns]

    def with_columns(self, schema: pa.Schema) -> FileInputFormat:
        without_selection = msgspec.structs.replace(cast(Any, self), columns=())
        return _ColumnSubset(without_selection, bytes(schema.serialize()))

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        types = file_column_types(file)
        return {name: kind for name, kind in types.items() if not self.columns or name in self.columns}

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        if getattr(self, "schema", None) is not None:
            raise SpecError(f"input_format: {type(self).__name__}(schema=...) is only for output")
        unsplittable = super().check_files(files, context)
        concatenated = [
            f"{file.url} holds several files"
            for file in files
            # Piped input is shipped as a blob.
            if is_blob_name(file.url) and self._is_concatenated(file)
        ]
        refuse_files(
            concatenated, "one file in a pipe, because only the last footer would be read; pass the files by name"
        )
        expected = f"complete {self.description}"
        if self.columns:
            expected += " with the requested columns"
        refuse_files(list(self._footer_problems(files, context)), expected)
        # With `columns`, a task refuses each file that lacks one.
        is_checked = bool(self.columns) or planning_of(context).has_compared_columns
        if len(files) > 1 and not is_checked and not overrides(self, "read"):
            # The task that reads a file reports these.
            with suppress(TaskError, PermissionError):
                self._matching_schemas(files, context)
        return unsplittable

    def _footer_problems(self, files: Sequence[InputFile], context: ReadContext) -> Iterator[str]:
        """Yield the problems of local files that look truncated, and of the first file if `columns` is set."""
        for number, file in enumerate(sample_of([file for file in files if file.bytes])):
            must_parse = bool(self.columns) and not number
            if must_parse or (self.open_source().magic and is_local(file.url)):
                try:
                    with open_input(file) as stream:
                        stream.seek(max(0, file.bytes - _TAIL_BYTES))
                        if must_parse or self.open_source().magic not in stream.read(_TAIL_BYTES):
                            stream.seek(0)
                            # Reading an empty range parses only the file's metadata.
                            list(self.read(stream, ByteRange(file, file.bytes, file.bytes, context)))
                except BadInput as error:
                    yield error.message
                except PermissionError:
                    # Workers may have permissions that this client lacks.
                    continue

    def _is_concatenated(self, file: InputFile) -> bool:
        """Return True for concatenated files, as from `cat *.parquet`, which look like one file with fewer rows."""
        with open_input(file) as stream:
            end = 0
            if self.open_source().concatenation_marker:
                end = file.bytes - len(self.open_source().concatenation_marker) - 1
            return find_marker(stream, self.open_source().concatenation_marker, start=0, end=end) is not None

    def open_source(self) -> ColumnarSource:
        return ColumnarSource(self)


class ColumnarSource(FileSource):
    format: ColumnFormat
    magic: bytes = b""  # A complete file has these bytes near its end.
    concatenation_marker: bytes = b""  # The bytes at the boundary of two concatenated files.
    measured_bytes_max: int = 16 << 20  # `table_size` reads no more than this.
    is_cheap_to_repeat = True

    def read_columns(self, stream: BinaryIO, byte_range: ByteRange, wanted: pa.Schema | None) -> ColumnarReader:
        """Like `read`. If the projection `wanted` is given, read only those of its columns that the file has."""
        raise NotImplementedError

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange, wanted: pa.Schema | None = None) -> None:
        super().prefetch_range(stream, byte_range)

    def table_size(self, files: Sequence[InputFile], schema: pa.Schema, context: ReadContext) -> TableSize | None:
        """Measure small files by reading them, because their metadata lacks the uncompressed size."""
        if sum(file.bytes for file in files) > self.measured_bytes_max:
            return None
        format = self.format.with_columns(schema)
        unpartitioned = msgspec.structs.replace(context, partitioned=False)
        rows = 0
        size = 0
        for file in files:
            for batch in open_range(format, ByteRange(file, 0, file.bytes, unpartitioned)).batches():
                rows += len(batch)
                size += batch.nbytes
                if size > _MEASURED_MEMORY_MAX:
                    return None
        return TableSize(rows=rows, bytes=size)

    def selected_schema(self, file: InputFile, stored: pa.Schema, undecoded: Mapping[str, str]) -> pa.Schema:
        """Return the schema of a file's selected columns, with the types that the reader yields. Raises BadInput."""
        fields = [field for field in stored if not self.format.columns or field.name in self.format.columns]
        self._check_decodable(file, [field.name for field in fields], undecoded)
        if repeated := repeated_name(fields):
            fix = "rename one, or omit both with columns="
            raise BadInput(f"{shown_url(file.url)}: has two columns named {repeated}; {fix}", url=file.url, offset=0)
        if self.format.nanoseconds == "drop":
            fields = [field.with_type(arrow.in_microseconds(field.type)) for field in fields]
        return pa.schema(fields, stored.metadata)

    def columns_to_read(
        self, file: InputFile, names: Sequence[str], undecoded: Mapping[str, str], wanted: pa.Schema | None
    ) -> list[str] | None:
        """Return which of a file's columns to read, or None for all. Raises BadInput for a missing column.

        `undecoded` maps each column that jobrunner cannot decode to the name of its unsupported type.
        `wanted`, if given, has the columns that a dataset needs. The file may lack some of those.
        """
        stored_names = set(names)
        if wanted is not None:
            available_names = [name for name in wanted.names if name in stored_names]
            self._check_decodable(file, available_names, undecoded)
            return available_names
        self._check_decodable(file, self.format.columns or names, undecoded)
        if missing := [
            name for name in self.format.columns if name not in stored_names and name not in file_columns(file)
        ]:
            message = f"{shown_url(file.url)}: has no column {', '.join(missing)} (it has {', '.join(names)})"
            raise BadInput(message, url=file.url, offset=0)
        if not self.format.columns:
            return None
        return [name for name in self.format.columns if name in stored_names]

    def _check_decodable(self, file: InputFile, names: Sequence[str], undecoded: Mapping[str, str]) -> None:
        for name, type_name in undecoded.items():
            if name in names:
                reason = describe_undecoded(name, type_name=type_name)
                raise BadInput(f"{shown_url(file.url)}: {reason}", url=file.url, offset=0)

    def stored_columns_format(self, file: InputFile, names: set[str], context: ReadContext) -> FileInputFormat | None:
        return with_stored_columns(self.format, file, names, context)


class _ColumnSubset(msgspec.Struct, FormatWrapper, SeekingFormat, frozen=True):
    """A wrapper that makes `format` read only the columns of `encoded_schema`."""

    format: ColumnFormat
    encoded_schema: bytes

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return self.format.open_source().read_columns(stream, byte_range, arrow.schema_of(self.encoded_schema))

    def open_source(self) -> FileSource:
        return _ColumnSubsetSource(self)


class _ColumnSubsetSource(FileSource):
    format: _ColumnSubset

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange) -> None:
        self.format.format.open_source().prefetch_range(stream, byte_range, arrow.schema_of(self.format.encoded_schema))


class ColumnarReader(RecordReader):
    """Base class for readers of record batches, which become dicts for functions that are not marked `@batch`.

    A subclass implements `_read`. At the start of each row group, stripe or batch, it sets `_offset` to the position in
    the file, and `_rows_before` to the number of preceding rows, if known. Avro decodes to dicts,
    so its reader replaces `__iter__` and `batches` instead.
    """

    def __init__(
        self, stream: BinaryIO, byte_range: ByteRange, options: ColumnFormat, wanted: pa.Schema | None
    ) -> None:
        self._wanted = wanted  # The columns that a dataset needs, or None to follow the option `columns`.
        self.file = byte_range.file
        self.url = byte_range.file.url
        self._stream = stream
        self._range = byte_range
        self._options = options
        self._source = options.open_source()
        self._drops_nanoseconds = options.nanoseconds == "drop"
        self._offset = byte_range.start
        self._rows_before: int | None = None  # The file's rows before the current batch.

    def __iter__(self) -> Iterator[list[Any]]:
        return map(self._rows, self._batches(_LIST_ROWS))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches. Raises InputChanged, BadInput, OSError."""
        return self._batches(BATCH_ROWS)

    def position(self, record: int) -> RecordPosition:
        if self._rows_before is None:
            return RecordPosition(self.url, self._offset)
        return RecordPosition(self.url, self._offset, row=self._rows_before + record + 1)

    def positions(self, count: int) -> RecordReader:
        return copy(self)

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        """Yield the record batches of the byte range, with at most `rows` rows each."""
        raise NotImplementedError

    def names_and_schema(self) -> tuple[Sequence[str], pa.Schema]:
        """Return the names of all columns, and the selected ones with the types that are yielded. Raises BadInput."""
        with self._data_errors():
            stored, undecoded = self._stored_columns()
            return stored.names, self._source.selected_schema(self.file, stored, undecoded)

    def _stored_columns(self) -> tuple[pa.Schema, Mapping[str, str]]:
        """Return the schema of all columns as `_read` yields them, and the type names of undecodable columns."""
        raise NotImplementedError

    def _refuse_concatenated(self, described_bytes: int) -> None:
        """Raise BadInput for concatenated files, given a lower bound on the size of the file that the footer describes.

        The footer belongs to the last file, so the boundary can only lie before the final `described_bytes`. That
        prefix is normally short or empty. Only the reader of the first byte range needs to call this.
        """
        end = self.file.bytes - described_bytes
        if find_marker(self._stream, self._source.concatenation_marker, start=0, end=end) is not None:
            raise self._error("holds several concatenated files, of which only one would be read; pass the originals")

    def _batches(self, rows: int) -> Iterator[pa.RecordBatch]:
        with self._data_errors():
            for batch in map(self._drop_nanoseconds, filter(len, self._read(rows))):
                yield batch
                if self._rows_before is not None:
                    self._rows_before += len(batch)

    @contextmanager
    def _data_errors(self) -> Iterator[None]:
        try:
            yield
        except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
            if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno is not None):
                # Not the file's fault. For corrupt data, Arrow raises OSError without an errno.
                raise
            raise self._invalid_data_error(error) from error

    def _rows(self, batch: pa.RecordBatch) -> list[Any]:
        try:
            return rows_of(batch)
        except RowConversionError as error:
            if error.fields["is_duplicate"]:
                advice = "rename one, omit both with columns=, or read them by position in a @batch function"
            else:
                advice = "columns= can omit the column"
            raise self._error(f"{error}; {advice}") from error

    def _drop_nanoseconds(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        if not (self._drops_nanoseconds and batch.num_columns):
            return batch
        columns = [column.cast(arrow.in_microseconds(column.type), safe=False) for column in batch.columns]
        return pa.RecordBatch.from_arrays(columns, names=batch.schema.names)

    def _invalid_data_error(self, reason: object) -> BadInput:
        return self._error(f"invalid {type(self._options).__name__} data at byte {self._offset}: {reason}")

    def _error(self, reason: str) -> BadInput:
        return BadInput(f"{shown_url(self.url)}: {reason}", url=self.url, offset=self._offset)


def describe_undecoded(column: str, *, type_name: str) -> str:
    fix = "omit it with columns=, or write it again as text or as a struct"
    return f"column {column} has the type {type_name}, which jobrunner cannot decode: {fix}"


def has_variant(field: pa.Field) -> bool:
    """Return True if a field is or contains a VARIANT, as Arrow's extension type or with the annotation of Spark."""
    metadata = field.metadata or {}
    extension = getattr(field.type, "extension_name", "").encode() or metadata.get(b"ARROW:extension:name", b"")
    is_annotated = field.name == "metadata" and metadata.get(b"variant") == b"true"
    if extension.endswith(b"parquet.variant") or is_annotated:
        return True
    return any(has_variant(field.type.field(index)) for index in range(field.type.num_fields))
