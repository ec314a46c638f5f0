"""Arrow IPC: dicts or record batches on input, and rows or the columns `key` and `value` on output.

The file format, which is also Feather version 2, has an index of its record batches. pyarrow does not report their
offsets, so batch i of n belongs to the byte range that contains the fraction i / n of the file. A stream has no index,
and is read whole.

pyarrow opens the file format on its I/O threads, which should not own Python objects (see `arrow.native_reader`). So it
gets a Python file only for the batches of a remote input, which a task reads long before its process exits.
"""

from __future__ import annotations

import io
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any, BinaryIO, Literal

from jobrunner.data.formats.detection import require_magic
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, pa
from jobrunner.data.formats.outputs import DataSink, ReadBatches, RecordWriter, RowWriter, refuse_input_options
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.tabular.columnar import VARIANT, ColumnarReader, ColumnarSource, ColumnFormat, has_variant
from jobrunner.data.formats.tabular.tables import ColumnarSink, TableFormat, open_pairs
from jobrunner.data.formats.values.spool import open_ipc_stream
from jobrunner.data.storage.read_ahead import innermost_file
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile

_FILE_MAGIC = b"ARROW1"
_FILE_HEADER = _FILE_MAGIC + bytes(2)

# A file ends with the size of its footer, and the magic.
_TRAILER = struct.Struct("<I6x")

_STREAM_MAGIC = b"\xff\xff\xff\xff"
_END_OF_STREAM = _STREAM_MAGIC + bytes(4)

# The offset of `recordBatches` in the vtable of the footer. See File.fbs in the specification.
_BATCHES_SLOT = 10

_BLOCK = struct.Struct("<qi4xq")  # A batch's offset, and the sizes of its metadata and body.


class Arrow(TableFormat, ColumnFormat, frozen=True, kw_only=True, omit_defaults=True):
    """Arrow IPC files, also known as Feather. On input, they are split at record batches, and streams are read too.

    Args:
        columns: For input, the columns to read. By default, all.
        nanoseconds: For input, "drop" truncates times to microseconds. With "fail", finer times cannot reach Python.
        schema: For output, the schema that all rows must fit. By default, it is inferred from the rows.
        partition_by: For output, the fields whose values name the directories of the parts, as in `day=2026-12-20/`.

    Raises:
        SpecError: If an option is invalid.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"

    extension = ".arrow"
    description = "Arrow IPC files and streams"

    def validate(self, file: InputFile, head: bytes) -> None:
        require_magic(head, (_FILE_MAGIC, _STREAM_MAGIC), what="an Arrow file")

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return not head.startswith(_STREAM_MAGIC)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return open_pairs(stream, schema, self.open_rows)

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return ArrowRowWriter(pa.ipc.new_file(stream, schema))

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        """Return `schema` without dictionaries, because an Arrow file cannot replace a dictionary between batches."""
        fields = [field.with_type(arrow_types.without_dictionaries(field.type)) for field in schema]
        return pa.schema(fields, schema.metadata)

    def check_output_options(self) -> None:
        refuse_input_options(self, "schema")
        schema = self.row_schema()
        if schema is not None and "dictionary<" in str(schema.types):
            reason = "an Arrow file cannot change a dictionary between batches"
            raise SpecError(f"Arrow: schema= cannot have a dictionary type, because {reason}; use its value type")

    def open_source(self) -> ArrowSource:
        return ArrowSource(self)

    def open_sink(self) -> DataSink:
        return ArrowSink(self)


class ArrowSink(ColumnarSink):
    format: Arrow
    is_lossless = True

    def batch_reader(self) -> ReadBatches:
        return _read_part

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        if self.format.partition_by:
            return f"polars.scan_ipc({parts!r}, hive_partitioning=True)"
        return f"polars.read_ipc({parts!r})"

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> str:
        return "ipc"


class ArrowSource(ColumnarSource):
    format: Arrow
    magic = _FILE_MAGIC
    concatenation_marker = b"\0ARROW1ARROW1\0\0"  # Occurs where one file was appended to another.

    def read_columns(self, stream: BinaryIO, byte_range: ByteRange, wanted: pa.Schema | None) -> ColumnarReader:
        return ArrowReader(stream, byte_range, self.format, wanted)


class ArrowStream(Arrow, frozen=True):
    """Output in the IPC stream format, which keeps dictionaries. It is internal: `Dataset.to_arrow` reads it back."""

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        return schema

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return ArrowRowWriter(pa.ipc.new_stream(stream, schema))

    def open_sink(self) -> DataSink:
        return _ArrowStreamSink(self)


class _ArrowStreamSink(ArrowSink):
    def batch_reader(self) -> ReadBatches:
        return _read_stream


class ArrowRowWriter(RowWriter):
    keeps_categories = True  # `to_pandas` needs the unused categories. Only ArrowStream writes dictionaries.

    def __init__(self, writer: pa.ipc.RecordBatchStreamWriter | pa.ipc.RecordBatchFileWriter) -> None:
        self._writer = writer

    def write_batch(self, batch: pa.RecordBatch) -> None:
        self._writer.write_batch(batch)

    def close(self) -> None:
        self._writer.close()


class ArrowReader(ColumnarReader):
    """A reader of lists of dicts or record batches. `position` is an estimate of the current batch's offset."""

    def _stored_columns(self) -> tuple[pa.Schema, dict[str, str]]:
        if self._is_file_format():
            schema = pa.ipc.open_file(arrow.native_reader(_FILE_HEADER + self._footer)).schema
        else:
            schema = self._open(is_file=False, fields=[]).schema
        return schema, {field.name: VARIANT for field in schema if has_variant(field)}  # Undecodable columns.

    def _is_file_format(self) -> bool:
        self._stream.seek(0)
        return self._stream.read(len(_FILE_MAGIC)) == _FILE_MAGIC

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        is_file = self._is_file_format()
        if not is_file:
            if self._range.start:
                return
            self._stream.seek(max(0, self.file.bytes - len(_END_OF_STREAM)))
            # pyarrow would silently accept a truncated stream.
            if self._stream.read() != _END_OF_STREAM:
                raise self._invalid_data_error("the stream is truncated, or its writer was not closed")

        schema, undecoded = self._stored_columns()
        names = schema.names
        if is_file and not self._range.start:
            self._check_footer()

        columns = self._source.columns_to_read(self.file, names, undecoded, self._wanted)
        read_names = columns
        if columns == []:
            # Only the number of rows is needed.
            read_names = names[:1]
        source = self._open(is_file, [index for index, name in enumerate(names) if name in (read_names or ())])

        # Row numbers are known only in the first range: the footer has no row counts.
        if not self._range.start:
            self._rows_before = 0
        batches = self._file_batches(source) if is_file else source
        for batch in batches:
            # The format has no checksums, and Arrow trusts the offsets in an array.
            batch.validate(full=True)
            if columns is not None:
                batch = batch.select(columns)
            yield from (batch.slice(start, rows) for start in range(0, len(batch), rows))

        if not is_file and self._stream.read(1):
            raise self._invalid_data_error("more data follows the end of the stream")

    def _open(self, is_file: bool, fields: list[int]) -> pa.RecordBatchFileReader | pa.RecordBatchStreamReader:
        """Return pyarrow's reader for the columns with these indices, or for all columns if `fields` is empty."""
        self._stream.seek(0)
        options = pa.ipc.IpcReadOptions(use_threads=False, included_fields=fields or None)
        if not is_file:
            return pa.ipc.open_stream(self._stream, options=options)
        raw = innermost_file(self._stream)
        if isinstance(raw, io.FileIO) and isinstance(raw.name, str):
            return pa.ipc.open_file(pa.OSFile(os.fsencode(raw.name)), options=options)
        return pa.ipc.open_file(self._stream, options=options)

    @cached_property
    def _footer(self) -> bytes:
        """The footer with the trailer that follows it. Raises BadInput if the file is truncated."""
        self._stream.seek(max(0, self.file.bytes - _TRAILER.size))
        trailer = self._stream.read()
        if len(trailer) != _TRAILER.size or not trailer.endswith(_FILE_MAGIC):
            raise self._invalid_data_error("the file is truncated, or its writer was not closed")
        (size,) = _TRAILER.unpack(trailer)
        start = self.file.bytes - _TRAILER.size - size
        if start < len(_FILE_HEADER):
            raise self._invalid_data_error("the footer is larger than the file")
        self._stream.seek(start)
        return self._stream.read()

    def _check_footer(self) -> None:
        """Raise BadInput if the file has more batches than its footer lists."""
        batches_end = self._end_of_batches()
        self._refuse_concatenated(batches_end + len(self._footer) - _TRAILER.size)

        # Only dictionaries may follow, or the schema if there is no batch.
        self._stream.seek(batches_end or len(_FILE_HEADER))
        # The search ends at anything that is no message. Polars writes its schema without a length.
        with suppress(EOFError, OSError, pa.ArrowInvalid):
            while self._stream.tell() + len(_END_OF_STREAM) < self.file.bytes - len(self._footer):
                if pa.ipc.read_message(self._stream).type == "record batch":
                    raise self._invalid_data_error("the footer omits a record batch")

    def _end_of_batches(self) -> int:
        """Return the end of the last batch that the footer lists, or 0. pyarrow has already verified the footer."""
        footer = self._footer

        def read_integer(code: str, offset: int) -> int:
            return int(struct.unpack_from("<" + code, footer, offset)[0])

        # The footer is a FlatBuffers table, whose vtable holds the offsets of its fields.
        table = read_integer("I", 0)
        vtable = table - read_integer("i", table)
        if read_integer("H", vtable) <= _BATCHES_SLOT:
            # The vtable is too short to have the field.
            return 0
        field = read_integer("H", vtable + _BATCHES_SLOT)
        if not field:
            return 0
        vector = table + field + read_integer("I", table + field)
        blocks = footer[vector + 4 :][: read_integer("I", vector) * _BLOCK.size]
        return int(max(map(sum, _BLOCK.iter_unpack(blocks)), default=0))

    def _file_batches(self, source: pa.RecordBatchFileReader) -> Iterator[pa.RecordBatch]:
        for number in range(source.num_record_batches):
            offset = self.file.bytes * number // source.num_record_batches
            if self._range.start <= offset < self._range.end:
                self._offset = offset
                yield source.get_batch(number)


def _read_part(file: BinaryIO) -> Iterator[pa.RecordBatch]:
    # A file that pyarrow wrote holds a complete stream after its header.
    file.seek(len(_FILE_HEADER))
    return _read_stream(file)


def _read_stream(file: BinaryIO) -> Iterator[pa.RecordBatch]:
    yield from open_ipc_stream(file)
