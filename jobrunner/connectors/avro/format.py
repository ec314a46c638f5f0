"""Avro object container files: dicts on input, and rows or the fields `key` and `value` on output.

    header        schema, codec, a sync marker of 16 bytes
    blocks        number of records, size, compressed records, the sync marker

A block belongs to the byte range in which the marker before it starts. fastavro decodes the records. This module reads
the blocks, because fastavro ignores Snappy's checksums and some truncated blocks, and needs more packages for codecs.
"""

from __future__ import annotations

import io
import json
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, date, datetime, timedelta
from functools import cached_property
from typing import Any, BinaryIO, Literal, cast
from uuid import UUID

from jobrunner.connectors.avro.library import fastavro
from jobrunner.connectors.avro.writer import AvroRowWriter, avro_schema, logical_type
from jobrunner.data.formats.detection import require_magic
from jobrunner.data.formats.lazy_imports import compression, pa, value_types
from jobrunner.data.formats.markers import find_marker
from jobrunner.data.formats.outputs import (
    BadOutput,
    DataSink,
    PartSink,
    RecordWriter,
    RowWriter,
    StoredPart,
    refuse_input_options,
)
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.tabular.calendars import DAY_US, UTC_NAMES, ZONE_RULES_START_US, from_julian
from jobrunner.data.formats.tabular.columnar import TIME_ADVICE, VARIANT, ColumnarReader, ColumnarSource, ColumnFormat
from jobrunner.data.formats.tabular.tables import TableFormat, open_pairs
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.extras import Extra, NeedsExtra
from jobrunner.support.spec.plan_values import InputFile

MAGIC = b"Obj\x01"
_EXTRA = Extra("avro", ("fastavro",))
_MARKER_BYTES = 16
_DURATION_FIELDS = ("months", "days", "milliseconds")
_LARGE_INTEGER_RESTORERS = {"uint": int, "bigint": int}  # The column types that are stored as decimals.
_STREAM_CODECS = {"bzip2": "bz2", "xz": "xz", "zstandard": "zstd"}
_CODECS = ("null", "deflate", "snappy", *_STREAM_CODECS)
_DATA_ERRORS = (EOFError, ValueError, LookupError, OverflowError, struct.error, zlib.error)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LOCAL_EPOCH = datetime(1970, 1, 1)

# Our own logical type, and the schema key that stores its conversion function.
_CUSTOM_LOGICAL_TYPE = "jobrunner"

# By type and logical type. None keeps the value.
Converters = dict[tuple[str, str], Callable[[Any], Any] | None]


class Avro(TableFormat, ColumnFormat, frozen=True, kw_only=True):
    """Avro files, which are split at blocks. Needs the extra `avro`.

    Args:
        columns: For input, the fields to read. By default, all.
        nanoseconds: For input, a timestamp that is finer than a microsecond is a bad record, unless this is "drop".
        schema: For output, the `pyarrow.Schema` that all rows must fit. By default, it is inferred from the rows.
        partition_by: For output, the fields whose values name the directories of the parts, as in `day=2026-12-20/`.

    Raises:
        SpecError: If an option is invalid.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"

    extension = ".avro"
    description = "Avro files"
    preload = ("fastavro",)

    def validate(self, file: InputFile, head: bytes) -> None:
        require_magic(head, MAGIC, what="an Avro file")

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        # It imports pyarrow.
        from jobrunner.connectors.avro import types as avro_types

        try:
            return super().table_schema(files, context)
        except BadInput as error:
            if isinstance(error.__cause__, avro_types.NoArrowType):
                # The records can still be read as Python values.
                return None
            raise

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return open_pairs(stream, schema, self.open_rows)

    def reader(self) -> Avro:
        return Avro()

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return AvroRowWriter(stream, schema)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        avro_schema([field for field in schema if field.name not in self.partition_by])  # Raises for unsupported types.
        return schema

    def check_output_options(self) -> None:
        refuse_input_options(self, "schema")
        # A serialized schema has been checked, and decoding it needs pyarrow.
        if isinstance(self.schema, dict | None):
            return
        try:
            self.stored_schema(self.schema)
        except BadOutput as error:
            raise SpecError(f"output_format: {error}") from None

    def open_source(self) -> AvroSource:
        return AvroSource(self)

    def open_sink(self) -> DataSink:
        return AvroSink(self)


class AvroSink(PartSink, NeedsExtra):
    format: Avro
    required_extra = _EXTRA

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        pairs = ((record["key"], record["value"]) for record in self._stored_records(part))
        return map(value_types.restorer(["tuple", *part.types], _LARGE_INTEGER_RESTORERS) or tuple, pairs)

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        types = {name: kind for name, kind in part.columns.items() if name not in self.format.partition_by}
        return map(value_types.restorer(types, _LARGE_INTEGER_RESTORERS) or dict, self._stored_records(part))

    def _stored_records(self, part: StoredPart) -> Iterator[Any]:
        _EXTRA.require("the format Avro")
        return PartSink.read_back(self, part)

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        if self.format.partition_by:
            return ""
        return f"spark.read.format('avro').load({parts!r})"


class AvroSource(ColumnarSource):
    format: Avro
    measured_bytes_max = 1 << 19  # Larger sources are not read to find their decoded size: decoding is slow.
    is_cheap_to_repeat = False

    def read_columns(self, stream: BinaryIO, byte_range: ByteRange, wanted: pa.Schema | None) -> ColumnarReader:
        return AvroReader(stream, byte_range, self.format, wanted)


class AvroReader(ColumnarReader):
    """A reader of one list of records per block. `position` refers to the current block."""

    _options: Avro

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield non-empty lists of records. Raises InputChanged, BadInput, BadCompression, OSError."""
        with self._data_errors():
            yield from filter(None, self._blocks(self._stream))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield a batch for each block. If a dataset selects columns, they get the types that the file declares."""
        if self._wanted is None:
            return RecordReader.batches(self)
        return self._declared_batches()

    def _declared_batches(self) -> Iterator[pa.RecordBatch]:
        # It imports pyarrow.
        from jobrunner.connectors.avro import types as avro_types

        schema, _ = self._stored_columns()
        self._stream.seek(0)
        for records in self:
            try:
                batch = avro_types.batch_of_records(records, schema)
            except ValueError as error:
                raise self._error(str(error)) from error
            yield batch

    def _stored_columns(self) -> tuple[pa.Schema, dict[str, str]]:
        """Return the schema and the undecodable columns. The schema has only the columns that are to be read."""
        # It imports pyarrow.
        from jobrunner.connectors.avro import types as avro_types

        names = self._options.columns or None
        if self._wanted is not None:
            names = self._wanted.names
        with self._data_errors():
            declared = json.loads(self._read_metadata(self._stream)["avro.schema"])
            try:
                return avro_types.arrow_schema(declared, names), _undecodable_columns(declared["fields"])
            except avro_types.NoArrowType as error:
                raise self._error(str(error)) from error

    @contextmanager
    def _data_errors(self) -> Iterator[None]:
        try:
            yield
        except (*_DATA_ERRORS, fastavro.schema.SchemaParseException, OSError) as error:
            if isinstance(error, OSError) and error.errno is not None:
                # A real I/O error. For corrupt data, Arrow's codecs raise OSError without an errno.
                raise
            raise self._error(f"corrupt or truncated: {str(error) or 'unexpected end of file'}") from error

    def _read_metadata(self, file: BinaryIO) -> dict[str, bytes]:
        if file.read(len(MAGIC)) != MAGIC:
            raise self._error("not an Avro file")
        return cast(dict[str, bytes], fastavro.schemaless_reader(file, {"type": "map", "values": "bytes"}))

    def _blocks(self, file: BinaryIO) -> Iterator[list[Any]]:
        metadata = self._read_metadata(file)
        marker = _read_bytes(file, _MARKER_BYTES)
        codec = metadata.get("avro.codec", b"null").decode()
        if codec not in _CODECS:
            raise self._error(f"it is compressed by {codec}, but jobrunner reads only {', '.join(_CODECS)}")

        decoder = _AvroBlockDecoder(metadata, self._range, self._options, self._wanted)
        end = self._range.end
        first = find_marker(file, marker, start=max(self._range.start, file.tell() - _MARKER_BYTES), end=end)
        if first is None:
            return

        self._offset = file.seek(first + _MARKER_BYTES)
        while self._offset - _MARKER_BYTES < end and self._offset < self.file.bytes:
            count = _read_long(file)
            size = _read_long(file)
            if count < 0 or not 0 <= size <= self.file.bytes - file.tell():
                raise EOFError(f"a block of {count} records and {size} bytes does not fit in the file")

            data = file.read(size)
            if _read_bytes(file, _MARKER_BYTES) != marker:
                raise ValueError("the sync marker does not match the header")
            # The next task would mistake a marker in the data for a block boundary.
            if file.tell() > end and marker in data:
                raise self._error(
                    "a record contains the file's sync marker, so it cannot be split: raise input.split_bytes"
                )

            yield decoder.decode(self._decompress(data, codec), count, self._offset)
            self._offset = file.tell()

    def _decompress(self, data: bytes, codec: str) -> bytes:
        if codec in _STREAM_CODECS:
            return compression.DecompressedFile(io.BytesIO(data), self.url, _STREAM_CODECS[codec]).read()
        # The last four bytes are the CRC-32 of the decompressed data.
        if codec == "snappy":
            records = compression.decompress_snappy(data[:-4], self._range.context.line_bytes_max)
            if crc32(records, 0) != int.from_bytes(data[-4:], "big"):
                raise ValueError("the checksum of a block does not match")
            return records
        if codec == "deflate":
            return zlib.decompress(data, -zlib.MAX_WBITS)
        return data

    def _error(self, reason: str) -> BadInput:
        return super()._error(f"Avro, from byte {self._offset}: {reason}")


class _AvroBlockDecoder:
    def __init__(
        self, metadata: dict[str, bytes], byte_range: ByteRange, options: Avro, wanted: pa.Schema | None
    ) -> None:
        for kind in ("int", "long", "fixed"):
            fastavro.read.LOGICAL_READERS[f"{kind}-{_CUSTOM_LOGICAL_TYPE}"] = _convert
        self._url = byte_range.file.url
        self._context = byte_range.context
        self._schema = json.loads(metadata["avro.schema"])
        fields = []
        if isinstance(self._schema, dict):
            fields = self._schema.get("fields", [])
        self._columns = options.open_source().columns_to_read(
            byte_range.file, [field["name"] for field in fields], _undecodable_columns(fields), wanted
        )
        converters = _converters(metadata, options)
        schema: Any = _rewrite_schema(self._schema, converters)
        for number, field in enumerate(fields):
            # Skip converting unused fields.
            if self._columns is not None and field["name"] not in self._columns:
                schema["fields"][number]["type"] = _rewrite_schema(field["type"], None, named=converters)
        # A block is encoded like an array. Decoding it as one is much faster than decoding each record.
        records = {"name": "records", "type": {"type": "array", "items": schema}}
        self._block_schema = fastavro.parse_schema({"type": "record", "name": "JobrunnerBlock", "fields": [records]})

    def decode(self, data: bytes, count: int, offset: int) -> list[Any]:
        """Return the records of a block, except for bad ones that the job skips. Raises BadRecord, _DATA_ERRORS."""
        try:
            records = self._decode(data, count) if count or data else []
        except _DATA_ERRORS:
            records = list(self._decode_each(data, count, offset))
        if self._columns is None:
            return records
        return [{name: record[name] for name in self._columns} for record in records]

    def _decode(self, data: bytes, count: int) -> list[Any]:
        source = io.BytesIO(_encode_long(count) + data + _encode_long(0))
        block: Any = fastavro.schemaless_reader(source, self._block_schema, handle_unicode_errors=self._context.errors)
        records: list[Any] = block["records"]
        if len(records) != count or source.read(1):
            raise ValueError(f"a block does not consist of {count} records")
        return records

    def _decode_each(self, data: bytes, count: int, offset: int) -> Iterator[Any]:
        source = io.BytesIO(data)
        for _ in range(count):
            start = source.tell()
            stored = fastavro.schemaless_reader(source, self._plain_schema, handle_unicode_errors="backslashreplace")
            try:
                yield from self._decode(data[start : source.tell()], 1)
            except (ValueError, OverflowError) as error:
                self._context.bad_record(self._url, offset, text=repr(stored), reason=str(error))
        if source.read(1):
            raise ValueError(f"a block does not consist of {count} records")

    @cached_property
    def _plain_schema(self) -> Any:
        return fastavro.parse_schema(_rewrite_schema(self._schema, None))


def _undecodable_columns(fields: list[dict[str, Any]]) -> dict[str, str]:
    variants: set[str] = set()
    return {field["name"]: VARIANT for field in fields if _has_variant(field["type"], variants)}


def _has_variant(schema: Any, variant_names: set[str]) -> bool:
    """Return True if a type is or contains a VARIANT (semi-structured data). Add such types to `variant_names`."""
    if isinstance(schema, str):
        return schema.rpartition(".")[2] in variant_names
    if isinstance(schema, list):
        # Any branch may define a name.
        results = [_has_variant(branch, variant_names) for branch in schema]
        return any(results)
    if not isinstance(schema, dict):  # fastavro rejects it.
        return False
    child_types = [schema[key] for key in ("type", "items", "values") if key in schema]
    child_types += [field["type"] for field in schema.get("fields", ())]
    has_variant = _has_variant(child_types, variant_names) or logical_type(schema) == "variant"
    if has_variant and "name" in schema:
        variant_names.add(schema["name"].rpartition(".")[2])
    return has_variant


def _convert(value: Any, writer_schema: Any, reader_schema: Any) -> Any:
    return writer_schema[_CUSTOM_LOGICAL_TYPE](value)


def _rewrite_schema(schema: Any, converters: Converters | None, *, named: Converters | None = None) -> Any:
    """Copy a schema, replacing fastavro's logical types by `converters`, or removing them all if that is None.

    If given, the converters `named` are used for named types, since other fields may refer to those types.
    """
    if isinstance(schema, list):
        return [_rewrite_schema(branch, converters, named=named) for branch in schema]
    if not isinstance(schema, dict):
        return schema
    if named and "name" in schema:
        converters = named

    # Older writers accepted invalid defaults, and reading needs none.
    result = {key: value for key, value in schema.items() if key != "default"}
    for key in {"type", "items", "values"} & schema.keys():
        result[key] = _rewrite_schema(schema[key], converters, named=named)
    if "fields" in schema:
        result["fields"] = [
            {"name": field["name"], "type": _rewrite_schema(field["type"], converters)} for field in schema["fields"]
        ]

    logical = logical_type(schema)
    if converters is None or (str(schema["type"]), logical) in converters:
        result.pop("logicalType", None)
        if converters and (convert := converters[schema["type"], logical]):
            result |= {"logicalType": _CUSTOM_LOGICAL_TYPE, _CUSTOM_LOGICAL_TYPE: convert}
    return result


def _converters(metadata: dict[str, bytes], options: Avro) -> Converters:
    """Return the conversions of the logical types that fastavro lacks or gets wrong. They raise ValueError."""

    def from_nanoseconds(epoch: datetime, nanoseconds: int) -> datetime:
        if nanoseconds % 1_000 and options.nanoseconds != "drop":
            raise ValueError(f"a timestamp has sub-microsecond precision; {TIME_ADVICE}")
        return epoch + timedelta(microseconds=nanoseconds // 1_000)

    converters: Converters = {
        ("long", "timestamp-nanos"): lambda value: from_nanoseconds(_EPOCH, value),
        ("long", "local-timestamp-nanos"): lambda value: from_nanoseconds(_LOCAL_EPOCH, value),
        ("long", "interval"): lambda value: timedelta(microseconds=value),  # Spark's day-time intervals.
        # Keys, columns and outputs have no type for a UUID.
        ("string", "uuid"): None,
        ("fixed", "uuid"): lambda value: str(UUID(bytes=value)),
        # fastavro counts every month as 30 days.
        ("fixed", "duration"): lambda value: dict(zip(_DURATION_FIELDS, struct.unpack("<3I", value), strict=True)),
    }
    is_old_spark = metadata.get("org.apache.spark.version", b"").startswith(b"2.")
    is_declared_legacy = "org.apache.spark.legacyDateTime" in metadata or metadata.get("writer.proleptic") == b"false"
    if not (is_old_spark or is_declared_legacy):
        return converters
    zone = (metadata.get("org.apache.spark.timeZone") or metadata.get("writer.time.zone") or b"its time zone").decode()

    def from_legacy(microseconds: int) -> datetime:
        if microseconds < ZONE_RULES_START_US and zone not in UTC_NAMES:
            raise ValueError(f"a timestamp is before 1900, when Java's rules for {zone} differ from everyone else's")
        return _EPOCH + timedelta(microseconds=from_julian(microseconds, per_day=DAY_US))

    return converters | {
        ("int", "date"): lambda days: date(1970, 1, 1) + timedelta(from_julian(days)),
        ("long", "timestamp-millis"): lambda value: from_legacy(value * 1_000),
        ("long", "timestamp-micros"): from_legacy,
    }


def _read_bytes(file: BinaryIO, size: int) -> bytes:
    data = file.read(size)
    if len(data) < size:
        raise EOFError
    return data


def _read_long(file: BinaryIO) -> int:
    return cast(int, fastavro.schemaless_reader(file, "long"))


def _encode_long(value: int) -> bytes:
    """Encode a non-negative integer as a zigzag varint."""
    value <<= 1
    data = bytearray()
    while value >= 0x80:
        data.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*data, value])
