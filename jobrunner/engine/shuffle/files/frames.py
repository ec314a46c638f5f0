"""Frames: a compact columnar encoding of rows, with no schema or padding. A block is a series of frames.

    header (16 bytes) │ body, which may be compressed as a whole

    body:   null masks, if any value is null    one bit for each column, in whole bytes for each row
            each column in turn                 fixed width: the values; booleans take a byte each
                                                strings and bytes: a u32 length for each row, then the data

Every section of a body can be appended to the same section of another. Copying bytes is therefore enough to cut a batch
into many small frames, or to join them into one batch. No Arrow or NumPy call is needed for each frame.

Before zstd, the bytes of each fixed-width section are transposed: the first byte of every value, then the second, and
so on, as in Parquet's BYTE_STREAM_SPLIT. Such a body ends with a list of those sections.
"""

import struct
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate, pairwise
from operator import add
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Integers, numbers_of
from jobrunner.support.errors import CorruptData, TaskError

# Codec, whether the body starts with null masks, layout (an id of the column types), rows, stored size, full size.
HEADER = struct.Struct("<B?HIII")
LAYOUTS_MAX = 1 << 16

_CODEC_NUMBERS = {"none": 0, "lz4": 1, "zstd": 2}
_ZSTD = _CODEC_NUMBERS["zstd"]
_ARROW_CODECS = {1: "lz4_raw", 2: "zstd"}
_FRAME_BYTES_MAX = (1 << 32) - 1

# A smaller body gains too little.
_COMPRESSED_BYTES_MIN = 512

_COMPRESSED_BYTES_MAX = 3 << 29  # The input of LZ4 must be smaller than 2 GiB.

# A smaller body is compressed without first testing a sample.
_LARGE_BODY_BYTES = 1 << 18

# Transposing fewer rows gains too little.
_TRANSPOSED_ROWS_MIN = 64
_TRANSPOSED_WIDTHS = (2, 4, 8, 16)

_SAMPLE_BYTES = 1 << 14
_LENGTH_BYTES = 4

_OffsetType = type[np.signedinteger[Any]]
_OFFSET_TYPES: dict[int, _OffsetType] = {
    pa.binary().id: np.int32,
    pa.string().id: np.int32,
    pa.large_binary().id: np.int64,
    pa.large_string().id: np.int64,
}


class FrameHeader(NamedTuple):
    codec: int
    has_nulls: bool
    layout: int  # The index of the frame's column types, in a list that depends on the kind of block.
    rows: int
    stored_bytes: int
    size: int  # The length of the uncompressed body.


class Frame(msgspec.Struct, frozen=True):
    header: FrameHeader
    stored: memoryview

    def body(self) -> memoryview:
        """Return the uncompressed body."""
        if not self.header.codec:
            return self.stored
        if self.header.codec == _ZSTD:
            return _decompress_transposed(self.stored, self.header)
        return memoryview(_codec(self.header.codec).decompress(self.stored, self.header.size))


def is_flat(data_type: pa.DataType) -> bool:
    """Return True if `ColumnEncoder` supports the type."""
    types = pa.types
    is_number = types.is_integer(data_type) or types.is_floating(data_type) or types.is_decimal(data_type)
    is_fixed = (
        is_number
        or types.is_temporal(data_type)
        or types.is_fixed_size_binary(data_type)
        or types.is_boolean(data_type)
    )
    return bool(is_fixed or data_type.id in _OFFSET_TYPES)


# --- writing ---------------------------------------------------------------------------------------------------------


class ColumnEncoder:
    """Encodes flat columns as frame bodies. Body i has the rows from `bounds[i]` up to `bounds[i + 1]`."""

    def __init__(self, columns: Sequence[pa.Array], bounds: list[int]) -> None:
        self.has_nulls = any(column.null_count for column in columns)
        self._bounds = np.array(bounds)
        self._positions: dict[int, list[int]] = {}  # Of the bounds, by the width of a value.
        self._sections: list[tuple[memoryview, list[int]]] = []  # The bytes, and the position of each bound in them.
        if self.has_nulls:
            masks = _null_masks(columns)
            self._add_fixed(masks.reshape(-1).data, width=masks.shape[1])
        for column in columns:
            self._add_column(column)

    def _add_column(self, column: pa.Array) -> None:
        data_type = column.type
        buffers = column.buffers()
        if data_type.id in _OFFSET_TYPES:
            all_offsets = np.frombuffer(buffers[1], _OFFSET_TYPES[data_type.id], column.offset + len(column) + 1)
            offsets: Integers = all_offsets[column.offset :]
            # The lengths are read as u32, so overflow is safe.
            lengths = (offsets[1:] - offsets[:-1]).astype(np.int32, copy=False)
            self._add_fixed(lengths.view(np.uint8).data, width=_LENGTH_BYTES)
            self._sections.append((memoryview(buffers[2] or b""), offsets[self._bounds].tolist()))
        elif pa.types.is_boolean(data_type):
            values = pa.Array.from_buffers(data_type, len(column), [None, buffers[1]], offset=column.offset)
            self._add_fixed(numbers_of(values).data, width=1)
        else:
            width = data_type.byte_width
            self._add_fixed(memoryview(buffers[1] or b"")[column.offset * width :], width=width)

    def _add_fixed(self, data: memoryview, *, width: int) -> None:
        if width not in self._positions:
            self._positions[width] = (self._bounds * width).tolist()
        self._sections.append((data, self._positions[width]))

    def pieces(self, number: int) -> list[memoryview]:
        """Return the body for the rows from `bounds[number]` to the next bound."""
        return [data[positions[number] : positions[number + 1]] for data, positions in self._sections]


def _null_masks(columns: Sequence[pa.Array]) -> Bytes:
    masks = np.zeros((len(columns[0]), _mask_bytes(len(columns))), np.uint8)
    for number, column in enumerate(columns):
        if column.null_count:
            byte, bit = divmod(number, 8)
            masks[:, byte] |= numbers_of(column.is_null()) * np.uint8(1 << bit)
    return masks


def _mask_bytes(columns: int) -> int:
    return (columns + 7) // 8


def encode_frame(
    pieces: list[memoryview], *, layout: int, rows: int, has_nulls: bool, compression: str
) -> list[bytes | memoryview]:
    """Return the pieces of a frame whose body consists of `pieces`.

    The body is stored as it is if it compresses poorly. Raises TaskError if it has 4 GiB or more.
    """
    size = sum(map(len, pieces))
    if size > _FRAME_BYTES_MAX:
        raise TaskError(f"cannot shuffle a batch of {size} bytes whose {rows} rows cannot be divided: 4 GiB at most")
    codec = _CODEC_NUMBERS[compression]
    if codec and _is_worth_compressing(pieces, size, codec):
        compressed = _compress_transposed(pieces, rows) if codec == _ZSTD else _codec(codec).compress(b"".join(pieces))
        if len(compressed) < size:
            return [HEADER.pack(codec, has_nulls, layout, rows, len(compressed), size), memoryview(compressed)]

    header = HEADER.pack(0, has_nulls, layout, rows, size, size)
    if size < _LARGE_BODY_BYTES:
        return [b"".join([header, *pieces])]
    return [header, *pieces]


def _is_worth_compressing(pieces: list[memoryview], size: int, codec: int) -> bool:
    """For a large body, estimate from samples whether compression saves 20%, the minimum that is worth the CPU time."""
    if not _COMPRESSED_BYTES_MIN <= size <= _COMPRESSED_BYTES_MAX:
        return False
    # zstd is for networks, where any saving counts.
    if codec == _ZSTD or size < max(_LARGE_BODY_BYTES, len(pieces) * _SAMPLE_BYTES):
        return True
    estimate = 0
    for piece in filter(len, pieces):
        middle = len(piece) // 2
        sample = piece[middle : middle + _SAMPLE_BYTES]
        estimate += len(piece) * len(_codec(codec).compress(sample)) // len(sample)
    return estimate * 5 < size * 4


def _compress_transposed(pieces: list[memoryview], rows: int) -> bytes:
    """Return the zstd frames of a body, and then the start and width of each transposed section, and their number."""
    parts: list[bytes | memoryview] = []
    sections = []
    start = 0
    for piece in pieces:
        width, rest = divmod(len(piece), max(1, rows))
        if rows >= _TRANSPOSED_ROWS_MIN and width in _TRANSPOSED_WIDTHS and not rest:
            sections += [start, width]
            parts.append(np.frombuffer(piece, np.uint8).reshape(rows, width).T.tobytes())
        else:
            parts.append(piece)
        start += len(piece)

    compressed: bytes = _codec(_ZSTD).compress(b"".join(parts), asbytes=True)
    return compressed + np.array([*sections, len(sections)], "<u4").tobytes()


def _decompress_transposed(stored: memoryview, header: FrameHeader) -> memoryview:
    count = int.from_bytes(stored[-_LENGTH_BYTES:], "little")
    end = len(stored) - (count + 1) * _LENGTH_BYTES
    sections = np.frombuffer(stored, "<u4", count, offset=end).reshape(-1, 2)

    decompressed = _codec(_ZSTD).decompress(stored[:end], header.size)
    body = np.frombuffer(decompressed, np.uint8)
    for start, width in sections.tolist():
        planes = body[start : start + width * header.rows]
        planes[:] = planes.reshape(width, header.rows).T.ravel()
    return memoryview(decompressed)


@cache
def _codec(number: int) -> pa.Codec:
    return pa.Codec(_ARROW_CODECS[number])


# --- reading ---------------------------------------------------------------------------------------------------------


def frames_in(data: memoryview, source: str) -> Iterator[Frame]:
    """Yield the frames of a block. Raises CorruptData, which names `source`."""
    position = 0
    while position < len(data):
        start = position + HEADER.size
        header = parse_header(data[position:start], bytes_left=len(data) - position, source=source)
        position = start + header.stored_bytes
        yield Frame(header, data[start:position])


def parse_header(data: bytes | memoryview, *, bytes_left: int, source: str) -> FrameHeader:
    """Parse the header of a frame that must end within `bytes_left` bytes. Raises CorruptData."""
    if len(data) == HEADER.size:
        header = FrameHeader._make(HEADER.unpack(data))
        if HEADER.size + header.stored_bytes <= bytes_left:
            return header
    raise CorruptData(f"{source}: a frame of rows is incomplete", path=source)


def decode_columns(frames: Sequence[Frame], types: Sequence[pa.DataType]) -> list[pa.Array]:
    """Return the rows of all frames, which have the same layout, as one array for each of the flat `types`."""
    reader = _SectionReader(frames)
    masks = reader.null_masks(_mask_bytes(len(types)))
    columns = []
    for number, data_type in enumerate(types):
        validity = None
        if masks is not None:
            validity = _validity(masks, number)
        columns.append(pa.Array.from_buffers(data_type, reader.rows, [validity, *reader.buffers(data_type)]))
    return columns


def _validity(masks: Bytes, column: int) -> pa.Buffer | None:
    byte, bit = divmod(column, 8)
    is_null = masks[:, byte] & np.uint8(1 << bit)
    if not is_null.any():
        return None
    return pa.py_buffer(np.packbits(is_null == 0, bitorder="little"))


class _SectionReader:
    """A cursor in the bodies of several frames, which reads the same section of all of them."""

    def __init__(self, frames: Sequence[Frame]) -> None:
        self._frames = frames
        self._bodies = [frame.body() for frame in frames]
        self._positions = [0] * len(frames)
        self._counts = [frame.header.rows for frame in frames]
        self._bounds = [0, *accumulate(self._counts)]
        self.rows = self._bounds[-1]

    def null_masks(self, width: int) -> Bytes | None:
        """Read the masks as a matrix with a row of `width` bytes for each row. Return None if there are no nulls."""
        sizes = [frame.header.has_nulls * frame.header.rows * width for frame in self._frames]
        if not any(sizes):
            return None
        pieces = zip(self._take(sizes), self._counts, strict=True)
        joined = b"".join([piece or bytes(count * width) for piece, count in pieces])
        return np.frombuffer(joined, np.uint8).reshape(self.rows, width)

    def buffers(self, data_type: pa.DataType) -> list[pa.Buffer]:
        """Read a column, and return its buffers except for the validity bitmap."""
        if data_type.id in _OFFSET_TYPES:
            return self._binary_buffers(_OFFSET_TYPES[data_type.id])
        if pa.types.is_boolean(data_type):
            values = np.frombuffer(self._read_fixed_width(1), np.uint8)
            return [pa.py_buffer(np.packbits(values, bitorder="little"))]
        return [pa.py_buffer(self._read_fixed_width(data_type.byte_width))]

    def _binary_buffers(self, offset_type: _OffsetType) -> list[pa.Buffer]:
        lengths = np.frombuffer(self._read_fixed_width(_LENGTH_BYTES), np.uint32)
        offsets: Integers = np.empty(self.rows + 1, offset_type)
        offsets[0] = 0
        offsets[1:] = lengths
        np.add.accumulate(offsets, dtype=offset_type, out=offsets)
        sizes = [end - start for start, end in pairwise(offsets[self._bounds].tolist())]
        pieces = self._take(sizes)
        # A view keeps the whole body alive, so use one only if it covers most of the body.
        if len(pieces) == 1 and 4 * sizes[0] > 3 * len(self._bodies[0]):
            return [pa.py_buffer(offsets), pa.py_buffer(pieces[0])]
        return [pa.py_buffer(offsets), pa.py_buffer(b"".join(pieces))]

    def _read_fixed_width(self, width: int) -> bytes:
        """Read `width` bytes for each row. The copy is aligned, unlike the section."""
        return b"".join(self._take([count * width for count in self._counts]))

    def _take(self, sizes: list[int]) -> list[memoryview]:
        starts = self._positions
        self._positions = list(map(add, starts, sizes))
        return [body[start:end] for body, start, end in zip(self._bodies, starts, self._positions, strict=True)]
