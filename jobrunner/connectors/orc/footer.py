"""The metadata of an ORC file that neither pyarrow nor pyorc reports, such as its calendar.

    stripes (each ends with a stripe footer) | statistics | footer | postscript | size of the postscript (1 byte)

Footers and the postscript are Protocol Buffers messages. The field numbers are those of `orc_proto.proto` in the ORC
specification, version 1.
"""

import io
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Any, BinaryIO

import msgspec

from jobrunner.data.formats.lazy_imports import compression
from jobrunner.data.storage.read_ahead import Span
from jobrunner.support.encoding.lz4_blocks import decompress_lz4

_CODECS: dict[int, Callable[[bytes, int], bytes]] = {  # By the value of the enum CompressionKind.
    1: lambda data, _: zlib.decompress(data, -zlib.MAX_WBITS),
    2: lambda data, size_max: compression.decompress_snappy(data, size_max),  # noqa: PLW0108 - imported lazily
    4: decompress_lz4,
    5: lambda data, _: compression.DecompressedFile(io.BytesIO(data), "ORC footer", "zstd").read(),
}
_OTHER_CODECS = {3: "LZO", 6: "Brotli"}
_JAVA_WRITER = 0
_UNKNOWN_CALENDAR = 0
_JULIAN_CALENDAR = 1
_POSTSCRIPT_BYTES_MAX = 256
_FIXED_BYTES = {1: 8, 5: 4}  # The size of each fixed-width wire type of Protocol Buffers.


class OrcTypeKind(IntEnum):
    """The ORC types whose values need more than pyarrow's conversion."""

    SHORT = 2
    INT = 3
    LONG = 4
    TIMESTAMP = 9
    DATE = 15
    CHAR = 17
    TIMESTAMP_INSTANT = 18


class OrcType(msgspec.Struct, frozen=True):
    """A column, or a value nested in one."""

    kind: int
    children: "tuple[OrcType, ...]"
    spark_type: str  # The type in Spark, if it wrote the file and recorded one.
    bounds: tuple[int, int] | None  # The smallest and largest integer or timestamp (in milliseconds), if recorded.
    is_variant: bool
    number: int  # The column id, which is the index in the footer's list of types.

    def walk(self) -> "Iterator[OrcType]":
        yield self
        for child in self.children:
            yield from child.walk()


class Stripe(msgspec.Struct, frozen=True):
    offset: int
    footer_offset: int
    footer_bytes: int
    rows: int


class OrcFooter:
    """The footer of an open ORC file. Raises ValueError or IndexError if it is corrupt, and NotImplementedError.

    is_java, is_spark: The program that wrote the file.
    is_julian:         True if the file uses Java's legacy calendar.
    described_bytes:   The size of the file according to the footer.
    """

    def __init__(self, file: BinaryIO, size: int) -> None:
        self._file = file
        file.seek(max(0, size - _POSTSCRIPT_BYTES_MAX))
        tail = file.read()
        postscript_bytes = tail[-1]
        postscript = _ProtobufMessage(tail[-1 - postscript_bytes : -1])
        footer_bytes = postscript.get(1)
        magic = postscript.get(8000, b"ORC")
        if magic != b"ORC" or not 0 < footer_bytes < size - postscript_bytes:
            raise ValueError("the footer is missing")

        self._codec = postscript.get(2)
        self._block_bytes = postscript.get(3, 1 << 18)
        if self._codec and self._codec not in _CODECS:
            raise NotImplementedError(f"{_OTHER_CODECS.get(self._codec, 'its')} compression is not supported")

        footer = self._read_message(size - 1 - postscript_bytes - footer_bytes, footer_bytes)
        if footer.get(10):  # Field 10: encryption.
            # Readers would return masked values.
            raise NotImplementedError("encrypted columns are not supported")

        # Fields 1 to 5: offset, indexLength, dataLength, footerLength, numberOfRows.
        self.stripes = [
            Stripe(entry.get(1), entry.get(1) + entry.get(2) + entry.get(3), entry.get(4), rows=entry.get(5))
            for entry in footer.messages(3)
        ]
        rows = sum(stripe.rows for stripe in self.stripes)
        if footer.get(6, rows) != rows:  # Field 6: numberOfRows.
            raise ValueError(f"the footer records {footer.get(6)} rows, but its stripes have {rows}")

        data_end = max((stripe.footer_offset + stripe.footer_bytes for stripe in self.stripes), default=len(b"ORC"))
        statistics_bytes = postscript.get(5)
        self.described_bytes = data_end + statistics_bytes + footer_bytes + postscript_bytes + 1
        if data_end > size:
            raise ValueError("the footer places a stripe outside the file")

        self.columns = _parse_type(0, types=footer.messages(4), statistics=footer.messages(7)).children
        self.is_java = footer.get(9) == _JAVA_WRITER
        self.is_spark = any(item.get(1) == b"org.apache.spark.version" for item in footer.messages(5))  # User metadata.
        calendar = footer.get(11)
        self.is_julian = calendar == _JULIAN_CALENDAR or (calendar == _UNKNOWN_CALENDAR and self.is_java)

    def time_zone(self, stripe: Stripe) -> str:
        """Return the time zone of a stripe's writer, or "" if it is not recorded."""
        return str(self._read_message(stripe.footer_offset, stripe.footer_bytes).get(3, b""), "utf-8")

    def spans(self, stripe: Stripe, columns: Iterable[OrcType]) -> list[Span]:
        """Return the byte ranges of a stripe's footer and of the streams of these columns."""
        column_numbers = {0, *(kind.number for column in columns for kind in column.walk())}
        spans = [(stripe.footer_offset, stripe.footer_offset + stripe.footer_bytes)]
        start = stripe.offset
        for stream in self._read_message(stripe.footer_offset, stripe.footer_bytes).messages(1):
            # Field 3 is the length, and 2 the column id.
            end = min(start + stream.get(3), stripe.footer_offset)
            if stream.get(2) in column_numbers:
                spans.append((start, end))
            start = end
        return spans

    def _read_message(self, offset: int, size: int) -> "_ProtobufMessage":
        self._file.seek(offset)
        data = self._file.read(size)
        if not self._codec:
            return _ProtobufMessage(data)
        chunks = []
        position = 0
        # Each chunk has a header of 3 bytes: 2 * length + is_uncompressed.
        while position < len(data):
            length, is_uncompressed = divmod(int.from_bytes(data[position : position + 3], "little"), 2)
            chunk = data[position + 3 : position + 3 + length]
            position += 3 + length
            try:
                if not is_uncompressed:
                    chunk = _CODECS[self._codec](chunk, self._block_bytes)
            except (zlib.error, compression.BadCompression) as error:
                raise ValueError("a footer cannot be decompressed") from error
            chunks.append(chunk)
        return _ProtobufMessage(b"".join(chunks))


def _parse_type(number: int, types: "list[_ProtobufMessage]", statistics: "list[_ProtobufMessage]") -> OrcType:
    message = types[number]
    children: list[int] = []
    for subtypes in message.fields[2]:
        if type(subtypes) is int:
            children.append(subtypes)
        else:  # A packed list.
            children += _varints(subtypes)
    if any(child <= number for child in children):
        raise ValueError("a type contains itself")
    bounds = None
    if number < len(statistics):
        bounds = _parse_bounds(statistics[number])
    attributes = {pair.get(1): pair.get(2, b"") for pair in message.messages(7)}
    spark_type = attributes.get(b"spark.sql.catalyst.type", b"").decode()
    is_variant = spark_type == "variant" or attributes.get(b"iceberg.struct-type") == b"VARIANT"
    child_types = tuple(_parse_type(child, types, statistics) for child in children)
    return OrcType(message.get(1), child_types, spark_type, bounds, is_variant=is_variant, number=number)


def _parse_bounds(statistics: "_ProtobufMessage") -> tuple[int, int] | None:
    bounds = None
    # Field numbers in the statistics of integers and timestamps.
    for field, low, high in ((2, 1, 2), (9, 3, 4)):
        for summary in statistics.messages(field):
            if low in summary.fields and high in summary.fields:
                bounds = _decode_zigzag(summary.get(low)), _decode_zigzag(summary.get(high))
    return bounds


class _ProtobufMessage:
    """A decoded Protocol Buffers message. `fields` has the integers or byte strings of each field number."""

    def __init__(self, data: bytes) -> None:
        self.fields: defaultdict[int, list[Any]] = defaultdict(list)
        offset = 0
        while offset < len(data):
            tag, offset = _varint(data, offset)
            number, wire_type = divmod(tag, 8)
            if wire_type == 0:  # A varint.
                value, offset = _varint(data, offset)
                self.fields[number].append(value)
                continue

            if wire_type == 2:
                # A length, followed by that many bytes.
                size, offset = _varint(data, offset)
            else:
                # An unknown wire type fails below.
                size = _FIXED_BYTES.get(wire_type, len(data))
            if offset + size > len(data):
                raise ValueError("the footer is missing or corrupt")
            self.fields[number].append(data[offset : offset + size])
            offset += size

    def get(self, number: int, default: Any = 0) -> Any:
        return self.fields.get(number, [default])[-1]

    def messages(self, number: int) -> "list[_ProtobufMessage]":
        return list(map(_ProtobufMessage, self.fields.get(number, ())))


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the integer at an offset, and the offset after it."""
    value = 0
    shift = 0
    while data[offset] & 0x80:
        value |= (data[offset] & 0x7F) << shift
        shift += 7
        offset += 1
    return value | data[offset] << shift, offset + 1


def _varints(data: bytes) -> Iterator[int]:
    offset = 0
    while offset < len(data):
        value, offset = _varint(data, offset)
        yield value


def _decode_zigzag(zigzag: int) -> int:
    return zigzag >> 1 ^ -(zigzag & 1)
