"""Hadoop SequenceFiles of (key, value) pairs.

    header        key and value classes, codec, a sync marker of 16 random bytes
    segments      records, or one compressed block of records, separated by ff ff ff ff and the sync marker

A segment belongs to the byte range in which it starts, so several map tasks can read one large file. Based on Hadoop's
SequenceFile, format version 6.
"""

from __future__ import annotations

import io
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import msgspec

from jobrunner.data.formats.detection import require_magic
from jobrunner.data.formats.inputs import SeekingFormat
from jobrunner.data.formats.lazy_imports import arrow, compression, pa
from jobrunner.data.formats.markers import find_marker, sync_marker
from jobrunner.data.formats.options import check_choice
from jobrunner.data.formats.outputs import BadOutput, DataSink, OutputFormat, PartSink, RecordWriter, RowWriter
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.tabular.tables import open_pairs
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import InputFile

MAGIC = b"SEQ\x06"
_INT = struct.Struct(">i")
_SYNC_ESCAPE = b"\xff\xff\xff\xff"
_MARKER_BYTES = 16

# A compressed block always yields one list, regardless of size.
_RECORDS_PER_LIST = 4_096

_BLOCK_BYTES = 1 << 20  # The uncompressed size of a written block, as in Hadoop.
CODECS = {
    "DefaultCodec": "deflate",
    "DeflateCodec": "deflate",
    "GzipCodec": "gzip",
    "BZip2Codec": "bz2",
    "SnappyCodec": "snappy",
    "Lz4Codec": "lz4_hadoop",
    "ZStandardCodec": "zstd",
}

_Segments = Iterator[tuple[list[bytes], list[bytes]]]


class SequenceFile(msgspec.Struct, SeekingFormat, OutputFormat, frozen=True, kw_only=True, omit_defaults=True):
    """Pairs of Hadoop's Text, numbers, BytesWritable and NullWritable. Output is compressed in blocks, with zlib.

    Args:
        key_class: For output, the Writable of the keys, such as "IntWritable". By default, it is inferred: Text,
            BytesWritable, LongWritable, DoubleWritable, BooleanWritable or NullWritable.
        value_class: The same for the values.

    Raises:
        SpecError: If a class is not supported.
    """

    key_class: str = ""
    value_class: str = ""

    extension = ".seq"
    head_bytes = 4_096  # Enough for the header, including its class names.
    description = "SequenceFiles"

    def __post_init__(self) -> None:
        for option, name in (("key_class", self.key_class), ("value_class", self.value_class)):
            if name != "":
                check_choice(option, name, list(_ENCODERS))

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return open_pairs(stream, schema, self._open_blocks)

    def _open_blocks(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        """Choose the Writable classes from the shared schema, because Hadoop requires them to match in all parts."""
        chosen_classes = (self.key_class, self.value_class)
        return _SequenceBlockWriter(stream, list(map(_choose_writable, schema, chosen_classes)))

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return SequenceReader(stream, byte_range)

    def validate(self, file: InputFile, head: bytes) -> None:
        require_magic(head, MAGIC[:3], what="a SequenceFile")
        try:
            header = read_header(io.BytesIO(head))
        except (EOFError, ValueError, struct.error) as error:
            raise ValueError(f"not a SequenceFile: {error}") from error
        for name, allowed in ((header.key, WRITABLES), (header.value, WRITABLES), (header.codec, CODECS)):
            if name and name not in allowed:
                raise ValueError(f"a SequenceFile with {name}; supported: {', '.join(allowed)}")

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {}

    def open_sink(self) -> DataSink:
        return _SequenceSink(self)


class _SequenceSink(PartSink):
    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        return f"spark.sparkContext.sequenceFile({parts!r})"


class SequenceHeader(msgspec.Struct, frozen=True):
    """A SequenceFile header. Class and codec names omit the package."""

    key: str  # The Writable class of the keys, such as "Text".
    value: str
    has_blocks: bool  # Block compression rather than per-record compression.
    codec: str  # "" if uncompressed.
    marker: bytes
    end: int  # Offset of the first record.


class SequenceReader(RecordReader):
    def __init__(self, stream: BinaryIO, byte_range: ByteRange) -> None:
        self.url = byte_range.file.url
        self._stream = stream
        self._range = byte_range
        self._bytes_max = byte_range.context.line_bytes_max
        self._segment_offset = 0

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self.url, self._segment_offset)

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of pairs. Raises InputChanged, BadInput, BadCompression, OSError."""
        try:
            yield from self._read(self._stream)
        except (EOFError, ValueError, struct.error) as error:
            raise self._error(f"corrupt or truncated: {error}") from error

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches with the columns `key` and `value`."""
        for pairs in self:
            keys = _to_column([key for key, _ in pairs])
            values = _to_column([value for _, value in pairs])
            yield pa.record_batch([keys, values], ["key", "value"])

    def _read(self, file: BinaryIO) -> Iterator[list[Any]]:
        header = read_header(file)
        read_key = self._writable_reader(header.key)
        read_value = self._writable_reader(header.value)
        if self._range.start > 0 and not self._find_segment(file, header):
            return
        unpack = self._decompressor(header)
        segments = self._blocks if header.has_blocks else self._records
        for keys, values in segments(file, header, unpack):
            yield list(zip(map(read_key, keys), map(read_value, values), strict=True))

    def _find_segment(self, file: BinaryIO, header: SequenceHeader) -> bool:
        """Seek to the first segment that starts in the byte range. Return False if there is none."""
        start = max(self._range.start, header.end)
        segment_offset = find_marker(file, _SYNC_ESCAPE + header.marker, start=start, end=self._range.end)
        if segment_offset is None:
            return False
        self._segment_offset = file.seek(segment_offset)
        return True

    def _writable_reader(self, name: str) -> Callable[[bytes], object]:
        if name not in WRITABLES:
            raise self._error(f"it holds {name}, but jobrunner reads only {', '.join(WRITABLES)}")
        return WRITABLES[name]

    def _decompressor(self, header: SequenceHeader) -> Callable[[bytes], bytes]:
        if not header.codec:
            return bytes
        if header.codec not in CODECS:
            raise self._error(f"it is compressed by {header.codec}, but jobrunner reads only {', '.join(CODECS)}")
        codec = CODECS[header.codec]

        def unpack(data: bytes) -> bytes:
            if not data:
                return b""
            return compression.DecompressedFile(io.BytesIO(data), self.url, codec).read()

        return unpack

    def _read_bytes(self, file: BinaryIO, size: int) -> bytes:
        """Read the bytes of a record or compressed block. Raises EOFError, ValueError, BadInput."""
        if size < 0:
            raise ValueError(f"invalid length {size}")
        if size > self._bytes_max:
            raise self._error(f"a record has {size} bytes, more than input.line_bytes_max = {self._bytes_max}")
        data = file.read(size)
        if len(data) < size:
            raise EOFError(f"unexpected end of file in a record of {size} bytes")
        return data

    def _records(self, file: BinaryIO, header: SequenceHeader, unpack: Callable[[bytes], bytes]) -> _Segments:
        """Yield keys and values up to the first segment that starts after the byte range."""
        keys: list[bytes] = []
        values: list[bytes] = []
        while head := file.read(_INT.size):
            length = _INT.unpack(head)[0]
            if length == -1:
                # This is _SYNC_ESCAPE, so a sync marker follows.
                segment_offset = file.tell() - _INT.size
                _check_marker(file, header)
                if segment_offset >= self._range.end:
                    break
                if keys:
                    yield keys, values
                    keys = []
                    values = []
                self._segment_offset = segment_offset
                continue

            key_length = _INT.unpack(self._read_bytes(file, _INT.size))[0]
            keys.append(self._read_bytes(file, key_length))
            values.append(unpack(self._read_bytes(file, length - key_length)))
            if len(keys) >= _RECORDS_PER_LIST:
                yield keys, values
                keys = []
                values = []

        if keys:
            yield keys, values

    def _blocks(self, file: BinaryIO, header: SequenceHeader, unpack: Callable[[bytes], bytes]) -> _Segments:
        """Like `_records`, for blocks: a record count, then key lengths, keys, value lengths and values."""
        while head := file.read(_INT.size):
            segment_offset = file.tell() - _INT.size
            if head != _SYNC_ESCAPE:
                raise ValueError("missing sync marker before a block")
            _check_marker(file, header)
            if segment_offset >= self._range.end:
                return
            self._segment_offset = segment_offset
            count = _read_vint(file)
            buffers = [unpack(self._read_bytes(file, _read_vint(file))) for _ in range(4)]
            key_lengths, keys, value_lengths, values = buffers
            if count or key_lengths:
                yield _split_by_lengths(keys, key_lengths, count), _split_by_lengths(values, value_lengths, count)

    def _error(self, reason: str) -> BadInput:
        text = f"{shown_url(self.url)}: SequenceFile, from byte {self._segment_offset}: {reason}"
        return BadInput(text, url=self.url, offset=self._segment_offset)


def _to_column(values: list[Any]) -> pa.Array:
    """Convert the values of one Writable, which all have the same type."""
    if type(values[0]) is str:
        return arrow.text_column(values)
    return pa.array(values)


def _check_marker(file: BinaryIO, header: SequenceHeader) -> None:
    if file.read(_MARKER_BYTES) != header.marker:
        raise ValueError("sync marker does not match the header")


def _split_by_lengths(data: bytes, lengths: bytes, count: int) -> list[bytes]:
    sizes = io.BytesIO(lengths)
    offset = 0
    parts = []
    for _ in range(count):
        size = _read_vint(sizes)
        parts.append(data[offset : offset + size])
        offset += size
    if offset != len(data):
        raise ValueError(f"the record lengths add up to {offset} bytes, but the block has {len(data)}")
    return parts


def read_header(file: BinaryIO) -> SequenceHeader:
    """Read the header. Raises EOFError, ValueError or struct.error unless the file is a version 6 SequenceFile."""
    if file.read(len(MAGIC)) != MAGIC:
        raise ValueError("missing version 6 header")
    key = _read_class_name(file)
    value = _read_class_name(file)
    is_compressed, has_blocks = file.read(2)
    codec = ""
    if is_compressed:
        codec = _read_class_name(file)
    (metadata_pairs,) = _INT.unpack(file.read(_INT.size))
    for _ in range(2 * metadata_pairs):
        file.read(_read_vint(file))
    marker = file.read(_MARKER_BYTES)
    if len(marker) < _MARKER_BYTES:
        raise EOFError("unexpected end of file in the header")
    return SequenceHeader(key, value, has_blocks=bool(has_blocks), codec=codec, marker=marker, end=file.tell())


def _read_class_name(file: BinaryIO) -> str:
    return file.read(_read_vint(file)).decode().rpartition(".")[2]


def _read_vint(file: BinaryIO) -> int:
    """Read a Hadoop variable-length integer: one byte, or a sign and length byte followed by the value."""
    head = file.read(1)
    if not head:
        raise EOFError("unexpected end of file in an integer")
    first = head[0]
    # Java's bytes are signed.
    if first > 127:
        first -= 256
    if first >= -112:
        return first

    # -121 to -128 precede a negative number of 1 to 8 bytes, and -113 to -120 a positive one.
    if first < -120:
        return ~int.from_bytes(file.read(-120 - first), "big")
    return int.from_bytes(file.read(-112 - first), "big")


def _decode_text(data: bytes) -> str:
    # The string is prefixed by its length.
    first = data[0]
    start = 1
    if first >= 128:
        # The length follows in further bytes, as in `_read_vint`.
        start += 256 - 112 - first
    return data[start:].decode("utf-8", "surrogateescape")


def _struct_reader(struct_format: str) -> Callable[[bytes], object]:
    unpack = struct.Struct(struct_format).unpack
    return lambda data: unpack(data)[0]


WRITABLES: dict[str, Callable[[bytes], object]] = {
    "Text": _decode_text,
    "BytesWritable": lambda data: data[_INT.size :],
    "IntWritable": _struct_reader(">i"),
    "LongWritable": _struct_reader(">q"),
    "ShortWritable": _struct_reader(">h"),
    "ByteWritable": _struct_reader(">b"),
    "VIntWritable": lambda data: _read_vint(io.BytesIO(data)),
    "VLongWritable": lambda data: _read_vint(io.BytesIO(data)),
    "FloatWritable": _struct_reader(">f"),
    "DoubleWritable": _struct_reader(">d"),
    "BooleanWritable": _struct_reader(">?"),
    "NullWritable": lambda data: None,
}


# --- writing ---------------------------------------------------------------------------------------------------------


def _choose_writable(column: pa.Field, chosen: str) -> str:
    """Return the name of the Writable for the keys or values. `chosen` is the user's choice. Raises BadOutput."""
    kind = str(column.type)
    compatible = [name for name, (kinds, _) in _ENCODERS.items() if kind in kinds]
    # A part without pairs has no types.
    if chosen and (chosen in compatible or kind == "null"):
        return chosen
    if chosen or not compatible:
        subject = "no Writable can"
        if chosen:
            subject = f"{chosen} cannot"
        fix = "convert it to text or bytes, or write Avro or Parquet"
        if compatible:
            fix = f"use {' or '.join(compatible)}"
        raise BadOutput(f"SequenceFile: {subject} hold a {column.name} of type {kind}; {fix}")
    return compatible[0]


class _SequenceBlockWriter(RowWriter):
    """A writer of batches with a key and a value column. Methods raise BadOutput."""

    def __init__(self, file: BinaryIO, classes: list[str]) -> None:
        self._file = file
        self._classes = classes
        self._marker = b""  # Set once the header is written.

    def write_batch(self, batch: pa.RecordBatch) -> None:
        rows = max(1, len(batch) * _BLOCK_BYTES // max(1, batch.nbytes))
        for start in range(0, len(batch), rows):
            keys, values = map(_encode, batch.slice(start, rows).columns, self._classes, batch.column_names)
            buffers = []
            for encoded in (keys, values):
                lengths = b"".join(map(_encode_vint, map(len, encoded)))
                buffers += [zlib.compress(lengths), zlib.compress(b"".join(encoded))]
            block = _encode_vint(len(keys)) + b"".join(_encode_vint(len(data)) + data for data in buffers)
            self._write_header(block)
            self._file.write(_SYNC_ESCAPE + self._marker + block)

    def close(self) -> None:
        self._write_header(b"")

    def _write_header(self, first_block: bytes) -> None:
        if self._marker:
            return
        self._marker = sync_marker(first_block)
        names = (*self._classes, "compress.DefaultCodec")
        key, value, codec = (_encode_text(f"org.apache.hadoop.io.{name}") for name in names)
        flags = bytes([True, True])  # Compressed, and in blocks.
        metadata_pairs = _INT.pack(0)
        self._file.write(MAGIC + key + value + flags + codec + metadata_pairs + self._marker)


def _encode(column: pa.ChunkedArray, name: str, role: str) -> list[bytes]:
    """Serialize a column as the Writable `name`. `role` is "key" or "value". Raises BadOutput."""
    if column.null_count and name != "NullWritable":
        raise BadOutput(f"SequenceFile: a {role} is None, which a {name} cannot hold; yield a {role} in every pair")
    _, encode = _ENCODERS[name]
    try:
        return list(map(encode, column.to_pylist()))
    except (struct.error, OverflowError) as error:
        raise BadOutput(f"SequenceFile: a {role} does not fit the class {name}: {error}") from error


def _encode_vint(number: int) -> bytes:
    # `_read_vint` explains the ranges.
    if -112 <= number <= 127:
        return bytes([number & 0xFF])
    if number < 0:
        magnitude = ~number
        base = -120
    else:
        magnitude = number
        base = -112
    size = (magnitude.bit_length() + 7) // 8
    return bytes([(base - size) & 0xFF]) + magnitude.to_bytes(size, "big")


def _encode_text(text: str) -> bytes:
    data = text.encode()
    return _encode_vint(len(data)) + data


# The Arrow types that each class can hold, and its encoder. The first class for a type is its default.
_ENCODERS: dict[str, tuple[tuple[str, ...], Callable[[Any], bytes]]] = {
    "Text": (("string",), _encode_text),
    "BytesWritable": (("binary",), lambda data: _INT.pack(len(data)) + data),
    "LongWritable": (("int64",), struct.Struct(">q").pack),
    "IntWritable": (("int64",), _INT.pack),
    "ShortWritable": (("int64",), struct.Struct(">h").pack),
    "VLongWritable": (("int64",), _encode_vint),
    "DoubleWritable": (("double",), struct.Struct(">d").pack),
    "FloatWritable": (("double",), struct.Struct(">f").pack),
    "BooleanWritable": (("bool",), struct.Struct(">?").pack),
    "NullWritable": (("null",), lambda _: b""),
}
