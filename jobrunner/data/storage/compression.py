"""Streaming compression and decompression.

A compressed file is read from its start. Output consists of independently compressed members of about 1 MiB, which
standard tools read as one file. Zstandard output is a single frame instead, because Daft reads only the first one.
Output is deterministic. Offsets in error messages refer to the decompressed data.

Hadoop writes `.lz4` and `.snappy` files in its own block format, which has no magic number:

    block   uncompressed size (4 bytes) ─► one or more chunks: size (4 bytes), compressed bytes

The `lz4` command writes LZ4 frames instead. The Hadoop formats follow BlockCompressorStream and DefaultCodec.
"""

import bz2
import gzip
import io
import lzma
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, BinaryIO, TypeVar, cast

from jobrunner.data.storage.filesystem import BlockStream, read_exactly
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.encoding.lz4_blocks import decompress_lz4
from jobrunner.support.errors import TaskError
from jobrunner.support.system.imports import pa

T = TypeVar("T")

_igzip: Any
_zlib: Any
try:
    from isal import igzip as _igzip  # Several times faster than gzip.
    from isal import isal_zlib as _zlib
except ImportError:
    # No wheel is available for this platform.
    _igzip = gzip
    _zlib = zlib

DECOMPRESSION_ERRORS = (EOFError, ValueError, lzma.LZMAError, zlib.error, _zlib.error)  # For corrupt data.
MEMBER_BYTES = 1 << 20

# Small, because some codecs allocate this much for each value of a SequenceFile.
_STEP_BYTES = 1 << 16

# Leaves room in Hadoop's default 256 KiB buffer if compression expands a chunk.
_HADOOP_BLOCK_BYTES = 1 << 17

_LENGTH = struct.Struct(">I")

# xz allows null bytes after each stream, and some tools append a trailing newline.
_PADDING = b"\0\r\n"

_OPENERS: dict[str, Callable[[BinaryIO], Any]] = {
    "gzip": _igzip.open,
    "bz2": lambda file: BlockStream(_padded_blocks(file, bz2.BZ2Decompressor)),
    "xz": lambda file: BlockStream(_padded_blocks(file, lzma.LZMADecompressor)),
    "zstd": lambda file: pa.CompressedInputStream(pa.PythonFile(file, "r"), "zstd"),
    "lz4": lambda file: pa.CompressedInputStream(pa.PythonFile(file, "r"), "lz4"),
    "lz4_hadoop": lambda file: BlockStream(_hadoop_blocks(file, decompress_lz4)),
    "snappy": lambda file: BlockStream(_hadoop_blocks(file, decompress_snappy)),
    "deflate": lambda file: BlockStream(_zlib_blocks(file)),
    "zip": lambda file: _open_zip(file),  # noqa: PLW0108 - defined below
}


class BadCompression(TaskError):
    """A truncated or corrupt compressed file. Has the field `url`."""


class DecompressedFile:
    """A sequential reader for a file compressed with the codec `kind`. Raises BadCompression or OSError."""

    def __init__(self, file: BinaryIO, url: str, kind: str) -> None:
        self._url = url
        self._file = self._call(lambda: _OPENERS[kind](file))

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or everything if `size` is negative. Short reads are possible."""
        # Arrow streams reject a negative size.
        if size < 0 and not isinstance(self._file, BlockStream):
            return b"".join(iter(lambda: self.read(_STEP_BYTES), b""))
        return bytes(self._call(lambda: self._file.read(size)))

    def _call(self, action: Callable[[], T]) -> T:
        try:
            return action()
        except (*DECOMPRESSION_ERRORS, OSError) as error:
            if isinstance(error, OSError) and error.errno is not None:
                # A real I/O error. For corrupt data, libraries raise OSError without an errno.
                raise
            text = f"{shown_url(self._url)}: cannot decompress, the file is corrupt or truncated: {error}"
            raise BadCompression(text, url=self._url) from error


def _open_zip(file: BinaryIO) -> object:
    # Few jobs need zipfile.
    from jobrunner.data.storage.zip_files import ZipMemberReader

    return ZipMemberReader(file)


def gzip_decompressor() -> Any:
    """Return an object like `zlib.decompressobj()` for one gzip member."""
    # Adding 16 selects the gzip format.
    return _zlib.decompressobj(16 + zlib.MAX_WBITS)


def _padded_blocks(file: BinaryIO, decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """Decompress concatenated xz or bzip2 streams. Raises EOFError and decompressor errors.

    LZMAFile and BZ2File do not skip padding, and they mistake a corrupt later stream for the end of the file.
    """
    data = b""
    while True:
        stream = decompressor()
        yield stream.decompress(data, _STEP_BYTES)
        while not stream.eof:
            data = b""
            if stream.needs_input and not (data := file.read(MEMBER_BYTES)):
                raise EOFError("unexpected end of file in a stream")
            yield stream.decompress(data, _STEP_BYTES)
        data = stream.unused_data
        while not (data := data.lstrip(_PADDING)):
            if not (data := file.read(MEMBER_BYTES)):
                return


def decompressed_blocks(blocks: Iterable[bytes], url: str) -> Iterator[bytes]:
    """Yield a file's blocks, decompressed if its extension indicates compression."""
    if not compression_of(url):
        yield from blocks
        return
    stream = cast(BinaryIO, io.BufferedReader(BlockStream(blocks)))
    file = DecompressedFile(stream, url, compression_of(url))
    while data := file.read(MEMBER_BYTES):
        yield data


def _compress_snappy(data: bytes) -> bytes:
    """Compress data in Hadoop's block format, with one chunk per block."""
    codec = pa.Codec("snappy")
    if not data:
        return _LENGTH.pack(0)
    pieces: list[bytes] = []
    for start in range(0, len(data), _HADOOP_BLOCK_BYTES):
        block = data[start : start + _HADOOP_BLOCK_BYTES]
        chunk = codec.compress(block, asbytes=True)
        pieces += [_LENGTH.pack(len(block)), _LENGTH.pack(len(chunk)), chunk]
    return b"".join(pieces)


_COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "bz2": bz2.compress,
    "deflate": zlib.compress,
    "snappy": _compress_snappy,
}


class _UnclosedBuffer(io.BytesIO):
    def close(self) -> None:
        """Keep the bytes that Arrow writes just before it closes its sink."""


class _ZstdWriter:
    """A writer of one Zstandard frame. Arrow writes to a buffer, so that an abandoned writer never touches `file`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._buffer = _UnclosedBuffer()
        self._stream = pa.CompressedOutputStream(pa.PythonFile(self._buffer, "w"), "zstd")

    def write(self, data: bytes | bytearray | memoryview) -> int:
        self._stream.write(data)
        if self._buffer.tell() >= MEMBER_BYTES:
            self._drain()
        return len(data)

    def close(self) -> None:
        self._stream.close()
        self._drain()

    def _drain(self) -> None:
        self._file.write(self._buffer.getvalue())
        self._buffer.seek(0)
        self._buffer.truncate()


class _MemberWriter:
    """A writer of independently compressed members."""

    def __init__(self, file: BinaryIO, kind: str) -> None:
        self._file = file
        self._compress = _COMPRESSORS.get(kind) or partial(pa.Codec(kind).compress, asbytes=True)
        self._buffered: list[bytes] = []
        self._size = 0
        self._has_member = False  # A file without any member would count as truncated.

    def write(self, data: bytes | bytearray | memoryview) -> int:
        self._buffered.append(bytes(data))
        self._size += len(data)
        if self._size >= MEMBER_BYTES:
            self._write_member()
        return len(data)

    def close(self) -> None:
        self._write_member()

    def _write_member(self) -> None:
        data = b"".join(self._buffered)
        self._buffered = []
        self._size = 0
        if data or not self._has_member:
            self._file.write(self._compress(data))
            self._has_member = True


def compressing_writer(file: BinaryIO, kind: str) -> _ZstdWriter | _MemberWriter:
    """Return a writer that compresses into `file`. Close the writer before the file."""
    return _ZstdWriter(file) if kind == "zstd" else _MemberWriter(file, kind)


def _hadoop_blocks(file: BinaryIO, decompress: Callable[[bytes, int], bytes]) -> Iterator[bytes]:
    """Decompress Hadoop's block format. Raises EOFError or ValueError for corrupt data.

    `decompress` takes the compressed bytes and an upper bound on the size of the result.
    """
    while length := read_exactly(file, _LENGTH.size):
        remaining = _decode_length(length)  # Uncompressed bytes remaining in the block.
        while remaining:
            compressed_bytes = _decode_length(read_exactly(file, _LENGTH.size))
            data = read_exactly(file, compressed_bytes)
            if len(data) < compressed_bytes:
                raise EOFError(f"unexpected end of file in a block of {compressed_bytes} bytes")
            text = decompress(data, remaining)
            remaining -= len(text)
            yield text


def _decode_length(data: bytes) -> int:
    if len(data) < _LENGTH.size:
        raise EOFError("unexpected end of file in a block length")
    length = int(_LENGTH.unpack(data)[0])
    if length >= 1 << 31:
        raise ValueError(f"invalid block length {length}")
    return length


def _zlib_blocks(file: BinaryIO) -> Iterator[bytes]:
    """Decompress concatenated zlib streams. Raises EOFError, zlib.error."""
    stream = zlib.decompressobj()
    data = b""
    while data or (data := file.read(_STEP_BYTES)):
        if stream.eof:
            stream = zlib.decompressobj()
        yield stream.decompress(data, MEMBER_BYTES)
        data = stream.unused_data or stream.unconsumed_tail

    # No flush is needed: zlib consumes the final checksum only after it has returned all data.
    if not stream.eof:
        raise EOFError("unexpected end of file in a stream")


def decompress_snappy(data: bytes, size_max: int) -> bytes:
    """Decompress a raw Snappy chunk. Raises ValueError, OSError."""
    size = shift = 0
    for byte in data[:5]:  # The uncompressed size, as a little-endian varint.
        size |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    if size > size_max:
        raise ValueError(f"{size} bytes in a block of {size_max}")
    text: bytes = pa.Codec("snappy").decompress(data, size, asbytes=True)
    return text
