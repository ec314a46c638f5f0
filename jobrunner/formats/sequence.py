"""Hadoop SequenceFiles, read as (key, value) pairs.

    header        key and value classes, codec, a sync marker of 16 random bytes
    segments      records, or one compressed block of records, separated by ff ff ff ff and the sync marker

A segment belongs to the byte range in which it starts, so several map tasks can read one large file. Based on Hadoop's
SequenceFile.Reader, format version 6.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import msgspec

from jobrunner.errors import BadInput
from jobrunner.formats.encoding import require_magic
from jobrunner.formats.inputs import (
    ByteRange,
    RecordReader,
    SeekingFormat,
)
from jobrunner.formats.lazy import arrow, compression, pa
from jobrunner.formats.markers import find_marker
from jobrunner.ids import RecordPosition
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.urls import shown_url

MAGIC = b"SEQ\x06"
_INT = struct.Struct(">i")
_ESCAPE = b"\xff\xff\xff\xff"
_MARK_BYTES = 16
_RECORDS = 4_096  # Records per list. A compressed block always yields one list, regardless of size.
_CODECS = {
    "DefaultCodec": "deflate", "DeflateCodec": "deflate", "GzipCodec": "gzip", "BZip2Codec": "bz2",
    "SnappyCodec": "snappy", "Lz4Codec": "lz4_hadoop", "ZStandardCodec": "zstd",
}  # fmt: skip


class SequenceFile(msgspec.Struct, SeekingFormat, frozen=True):
    """Input only: pairs of Hadoop's Text, numbers, BytesWritable and NullWritable."""

    head_bytes = 4_096  # Enough for the header, including its class names.
    description = "SequenceFiles"

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return SequenceReader(stream, byte_range)

    def validate(self, file: InputFile, head: bytes) -> None:
        require_magic(head, MAGIC[:3], what="a SequenceFile")
        try:
            header = read_header(io.BytesIO(head))
        except (EOFError, ValueError, struct.error) as error:
            raise ValueError(f"not a SequenceFile: {error}") from error
        for name, allowed in ((header.key, WRITABLES), (header.value, WRITABLES), (header.codec, _CODECS)):
            if name and name not in allowed:
                raise ValueError(f"a SequenceFile with {name}; supported: {', '.join(allowed)}")

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {}


class SequenceHeader(msgspec.Struct, frozen=True):
    """A SequenceFile header. Class and codec names omit the package."""

    key: str
    value: str
    blocks: bool  # Block compression rather than per-record compression.
    codec: str  # "" if uncompressed.
    mark: bytes
    end: int  # Offset of the first record.


class SequenceReader(RecordReader):
    """A reader of lists of pairs or record batches. `position` refers to the current segment."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange) -> None:
        self.url = byte_range.file.url
        self._stream, self._range, self._bytes_max = stream, byte_range, byte_range.context.line_bytes_max
        self._segment = 0

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self.url, self._segment)

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of pairs. Raises InputChanged, BadInput, BadCompression, OSError."""
        try:
            yield from self._read(self._stream)
        except (EOFError, ValueError, struct.error) as error:
            raise self._bad(f"corrupt or truncated: {error}") from error

    def batches(self) -> Iterator[Any]:
        """Yield non-empty record batches with the columns `key` and `value`."""
        kinds = {
            str: arrow.text_column,
            int: pa.array,
            float: pa.array,
            bool: pa.array,
            bytes: pa.array,
            type(None): pa.array,
        }
        for pairs in self:
            columns = [[pair[i] for pair in pairs] for i in range(2)]
            yield pa.record_batch([kinds[type(column[0])](column) for column in columns], ["key", "value"])

    def _read(self, file: BinaryIO) -> Iterator[list[Any]]:
        header = read_header(file)
        read_key, read_value = (self._reader(name) for name in (header.key, header.value))
        if self._range.start > 0 and not self._find_segment(file, header):
            return
        unpack = self._unpacker(header)
        segments = _blocks if header.blocks else _records
        for keys, values in segments(file, header, self._range.end, self, unpack):
            yield list(zip(map(read_key, keys), map(read_value, values), strict=True))

    def _find_segment(self, file: BinaryIO, header: SequenceHeader) -> bool:
        """Seek to the first segment that starts in the byte range. Return False if there is none."""
        start = max(self._range.start, header.end)
        segment = find_marker(file, _ESCAPE + header.mark, start=start, end=self._range.end)
        if segment is not None:
            self._segment = file.seek(segment)
        return segment is not None

    def _reader(self, name: str) -> Callable[[bytes], Any]:
        if name not in WRITABLES:
            raise self._bad(f"holds {name}, allowed: {', '.join(WRITABLES)}")
        return WRITABLES[name]

    def _unpacker(self, header: SequenceHeader) -> Callable[[bytes], bytes]:
        if not header.codec:
            return bytes
        if header.codec not in _CODECS:
            raise self._bad(f"is compressed by {header.codec}, allowed: {', '.join(_CODECS)}")
        kind, url = _CODECS[header.codec], self.url
        return lambda data: compression.DecompressedFile(io.BytesIO(data), url, kind).read() if data else b""

    def take(self, file: BinaryIO, size: int) -> bytes:
        """Read the bytes of a record or compressed block. Raises EOFError, ValueError, BadInput."""
        if size < 0:
            raise ValueError(f"invalid length {size}")
        if size > self._bytes_max:
            raise self._bad(f"a record has {size} bytes, more than input.line_bytes_max = {self._bytes_max}")
        data = file.read(size)
        if len(data) < size:
            raise EOFError(f"unexpected end of file in a record of {size} bytes")
        return data

    def begins(self, segment: int) -> None:
        self._segment = segment

    def _bad(self, why: str) -> BadInput:
        text = f"{shown_url(self.url)}: SequenceFile, from byte {self._segment}: {why}"
        return BadInput(text, url=self.url, offset=self._segment)


_Segments = Iterator[tuple[list[bytes], list[bytes]]]


def _records(
    file: BinaryIO, header: SequenceHeader, end: int, reader: SequenceReader, unpack: Callable[[bytes], bytes]
) -> _Segments:
    """Yield keys and values up to the first segment that starts at or after `end`."""
    keys: list[bytes] = []
    values: list[bytes] = []
    while head := file.read(_INT.size):
        length = _INT.unpack(head)[0]
        if length == -1:
            segment = file.tell() - _INT.size
            _check_mark(file, header)
            if segment >= end:
                break
            if keys:
                yield keys, values
                keys, values = [], []
            reader.begins(segment)
            continue
        key_length = _INT.unpack(reader.take(file, _INT.size))[0]
        keys.append(reader.take(file, key_length))
        values.append(unpack(reader.take(file, length - key_length)))
        if len(keys) >= _RECORDS:
            yield keys, values
            keys, values = [], []
    if keys:
        yield keys, values


def _blocks(
    file: BinaryIO, header: SequenceHeader, end: int, reader: SequenceReader, unpack: Callable[[bytes], bytes]
) -> _Segments:
    """Like `_records`, for blocks: a record count, then key lengths, keys, value lengths and values."""
    while head := file.read(_INT.size):
        segment = file.tell() - _INT.size
        if head != _ESCAPE:
            raise ValueError("missing sync marker before a block")
        _check_mark(file, header)
        if segment >= end:
            return
        reader.begins(segment)
        count = _read_vint(file)
        parts = [unpack(reader.take(file, _read_vint(file))) for _ in range(4)]
        if count:
            yield _cut(parts[1], parts[0], count), _cut(parts[3], parts[2], count)


def _check_mark(file: BinaryIO, header: SequenceHeader) -> None:
    if file.read(_MARK_BYTES) != header.mark:
        raise ValueError("sync marker does not match the header")


def _cut(data: bytes, lengths: bytes, count: int) -> list[bytes]:
    sizes, at, parts = io.BytesIO(lengths), 0, []
    for _ in range(count):
        size = _read_vint(sizes)
        parts.append(data[at : at + size])
        at += size
    if at != len(data):
        raise ValueError(f"{at} bytes of records in {len(data)}")
    return parts


def read_header(file: BinaryIO) -> SequenceHeader:
    """Read the header. Raises EOFError, ValueError or struct.error unless the file is a version 6 SequenceFile."""
    if file.read(len(MAGIC)) != MAGIC:
        raise ValueError("missing version 6 header")
    key, value = _last_name(file), _last_name(file)
    packed, blocks = file.read(2)
    codec = _last_name(file) if packed else ""
    for _ in range(2 * _INT.unpack(file.read(_INT.size))[0]):  # Skip the metadata.
        file.read(_read_vint(file))
    mark = file.read(_MARK_BYTES)
    if len(mark) < _MARK_BYTES:
        raise EOFError("unexpected end of file in the header")
    return SequenceHeader(key, value, bool(blocks), codec, mark, file.tell())


def _last_name(file: BinaryIO) -> str:
    return file.read(_read_vint(file)).decode().rpartition(".")[2]


def _read_vint(file: Any) -> int:
    """Read a Hadoop variable-length integer: one byte, or a sign and length byte followed by the value."""
    head = file.read(1)
    if not head:
        raise EOFError("unexpected end of file in an integer")
    first = head[0] - 256 if head[0] > 127 else head[0]
    if first >= -112:
        return int(first)
    negative = first < -120
    number = int.from_bytes(file.read(-120 - first if negative else -112 - first), "big")
    return ~number if negative else number


def _text(data: bytes) -> str:
    """Decode a length-prefixed string."""
    first = data[0]
    start = 1 if first < 128 else 1 + 256 - 112 - first
    return data[start:].decode("utf-8", "surrogateescape")


def _fixed(form: str) -> Callable[[bytes], Any]:
    unpack = struct.Struct(form).unpack
    return lambda data: unpack(data)[0]


WRITABLES: dict[str, Callable[[bytes], Any]] = {
    "Text": _text,
    "BytesWritable": lambda data: data[_INT.size :],
    "IntWritable": _fixed(">i"),
    "LongWritable": _fixed(">q"),
    "ShortWritable": _fixed(">h"),
    "ByteWritable": _fixed(">b"),
    "VIntWritable": lambda data: _read_vint(io.BytesIO(data)),
    "VLongWritable": lambda data: _read_vint(io.BytesIO(data)),
    "FloatWritable": _fixed(">f"),
    "DoubleWritable": _fixed(">d"),
    "BooleanWritable": _fixed(">?"),
    "NullWritable": lambda data: None,
}
