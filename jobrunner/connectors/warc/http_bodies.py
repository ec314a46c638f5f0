"""Decoding of archived HTTP bodies: chunked transfer encoding and compression.

The WARC libraries silently return damaged bodies. These decoders raise EOFError for incomplete input, and ValueError
for invalid input.
"""

import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from jobrunner.data.formats.lazy_imports import pa

GZIP_MAGIC = b"\x1f\x8b\x08"
_CHUNK_HEADER = re.compile(rb"[ \t]*([0-9a-fA-F]{1,16})[ \t]*(?:;[^\r\n]*)?\r?\n")
_TRUNCATED_CHUNK_HEADER = re.compile(rb"[ \t]*[0-9a-fA-F]{0,16}[ \t]*(?:;[^\r\n]*)?\r?")
# Encoding names that mean "not encoded". Most are invalid, but servers send them and browsers ignore them.
_NO_CODING = ("", "identity", "none", "binary", "8bit", "utf-8", "utf8")

# Reads are small, because Arrow discards all output of a read that fails.
_READ_BYTES = 1 << 12


def decode_body(body: bytes, headers: Mapping[str, str], *, bytes_max: int) -> tuple[bytes, str]:
    """Undo the transfer and content codings of a body. `headers` have names in lower case.

    Return the decoded body and a message that says why it is truncated ("" if it is complete). Raises ValueError if the
    body is invalid, has an unknown coding, or decodes to more than `bytes_max` bytes.
    """
    names = f"{headers.get('content-encoding', '')},{headers.get('transfer-encoding', '')}".lower()
    codings = [name for name in map(str.strip, names.split(",")) if name not in _NO_CODING]

    length = headers.get("content-length", "").partition(",")[0]
    truncation = ""
    if "chunked" not in codings and length.isdecimal() and len(body) < int(length):
        truncation = f"the HTTP body has {len(body)} of {length} bytes"

    for coding in reversed(codings):
        if coding not in _DECODERS:
            raise ValueError(f"the HTTP body has the encoding {coding!r:.50}; jobrunner decodes {', '.join(_DECODERS)}")

        decoded = bytearray()
        try:
            for data in _DECODERS[coding](body, bytes_max + 1):
                decoded += data
                if len(decoded) > bytes_max:
                    raise ValueError(f"it decodes to more than input.line_bytes_max = {bytes_max} bytes")
        except EOFError:
            truncation = truncation or f"the HTTP body ({coding}) is incomplete"
        except (ValueError, zlib.error) as error:
            raise ValueError(f"the HTTP body ({coding}) cannot be decoded: {error}") from error
        body = bytes(decoded)

    return body, truncation


# Some crawlers store the decoded body with the original headers. The next two functions pass such a body through.


def _decode_chunked(body: bytes, size_max: int) -> Iterator[bytes]:
    offset = 0
    while header := _CHUNK_HEADER.match(body, offset):
        if not (size := int(header[1], 16)):
            # Trailer fields may follow.
            return
        offset = header.end() + size
        yield body[header.end() : offset]
        if body[offset : offset + 2] in (b"", b"\r"):
            raise EOFError
        if not body.startswith((b"\r\n", b"\n"), offset):
            raise ValueError("a chunk is longer than its size")
        offset = body.index(b"\n", offset) + 1
    if _TRUNCATED_CHUNK_HEADER.fullmatch(body, offset):
        raise EOFError
    if offset:
        raise ValueError("a chunk has no size")
    yield body


def _decode_gzip(body: bytes, size_max: int) -> Iterator[bytes]:
    if GZIP_MAGIC.startswith(body):
        raise EOFError
    if not body.startswith(GZIP_MAGIC[:2]):
        yield body

    # Browsers ignore other data after the last member.
    while body.startswith(GZIP_MAGIC[:2]):
        stream = zlib.decompressobj(16 + zlib.MAX_WBITS)
        yield stream.decompress(body, size_max)
        if not stream.eof:
            raise EOFError
        body = stream.unused_data


def _decode_deflate(body: bytes, size_max: int) -> Iterator[bytes]:
    """Decode zlib data, as the standard specifies, or raw deflate data, as some servers send."""
    # RFC 1950: a zlib header has the method in its low four bits, and its two bytes are a multiple of 31.
    has_header = len(body) > 1 and body[0] & 0x0F == zlib.DEFLATED and int.from_bytes(body[:2]) % 31 == 0
    stream = zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
    yield stream.decompress(body, size_max)
    if not stream.eof:
        raise EOFError


def _decompress_with_arrow(codec: str, body: bytes, size_max: int) -> Iterator[bytes]:
    stream = pa.CompressedInputStream(pa.BufferReader(body), codec)
    try:
        yield from iter(partial(stream.read, _READ_BYTES), b"")
    except OSError as error:
        if "Truncated" in str(error):
            raise EOFError(str(error)) from error
        raise ValueError(str(error)) from error


_DECODERS: dict[str, Callable[[bytes, int], Iterator[bytes]]] = {
    "chunked": _decode_chunked,
    "gzip": _decode_gzip,
    "x-gzip": _decode_gzip,
    "deflate": _decode_deflate,
    "br": partial(_decompress_with_arrow, "brotli"),
    "zstd": partial(_decompress_with_arrow, "zstd"),
}
