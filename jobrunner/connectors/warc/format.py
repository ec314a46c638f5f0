"""Web archives (WARC, and Common Crawl's WET and WAT), read as one dict per record.

    record        WARC/1.0, headers with Content-Length, an empty line, the block, two line ends
    .warc.gz      gzip members, usually one per record

A payload can contain anything, including another archive, so the text of a header does not mark a split boundary.

- In a gzip file, a member that starts with a record belongs to the byte range in which it starts. A payload may contain
  gzip members too, but they appear verbatim only inside an uncompressed deflate block, which has less than 64 KiB.
  So consecutive valid members that span more than 64 KiB belong to the archive itself.
- In an uncompressed file, a task follows the lengths of all records from the start of the file, and skips their blocks.

warcio parses the headers. It does not read the records, because it hides truncation and corrupt data.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any, BinaryIO, cast

import msgspec

from jobrunner.connectors.warc.http_bodies import GZIP_MAGIC, decode_body
from jobrunner.data.formats.detection import (
    HEAD_BYTES,
    UNBOUNDED_SIZE,
    decompress_head,
    detect_compression,
    require_magic,
)
from jobrunner.data.formats.inputs import FileInputFormat, FileSource
from jobrunner.data.formats.lazy_imports import compression, pa
from jobrunner.data.formats.markers import find_marker
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.filesystem import BlockStream
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.extras import Extra, NeedsExtra
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

MAGIC = b"WARC/"
_TYPES = ("warcinfo", "response", "resource", "request", "metadata", "revisit", "conversion", "continuation")
_LINE_ENDS = (b"\r\n", b"\n")
_BUFFER_BYTES = 1 << 16

# Larger than any uncompressed deflate block. See the module docstring.
_VERIFIED_BYTES_MIN = 1 << 16

_HEADER_BYTES_MAX = 1 << 24

# With n ranges, the headers of an uncompressed file are read about n / 2 times.
_UNCOMPRESSED_RANGES_MAX = 16

_LIST_RECORDS_MAX = 4_096
_LIST_BYTES_MAX = 1 << 21
_SHOWN_BYTES = 1 << 16  # How much of a bad record's block is reported.


class Warc(msgspec.Struct, FileInputFormat, frozen=True, kw_only=True):
    """Input only: WARC, WET and WAT files, which may be compressed. Needs the extra `warc`.

    Each record is a dict:

        type          "response", "request", "warcinfo" and so on
        url           the target URI, or None
        headers       the WARC headers, with names in lower case
        method        of an HTTP request, or None
        status        of an HTTP response, as an int, or None
        http_headers  the HTTP headers, with names in lower case; empty if the record is not an HTTP message
        payload       the HTTP body or, without HTTP, the record's whole block, as bytes
        truncated     None, or the reason why the crawler stored only the start of the payload

    Args:
        record_types: The types of the records to read, such as `["response"]`. By default, all.
        decode: If false, an HTTP body is returned as it is stored: possibly chunked, compressed or incomplete.
    """

    record_types: tuple[str, ...] = ()
    decode: bool = True

    decompress = False  # The reader decompresses the file itself, because it needs the gzip members' offsets.
    has_large_blocks = True  # A small byte range rarely has a record, so range partitioning must sample whole files.
    description = "WARC files"
    preload = ("warcio.statusandheaders",)

    def __post_init__(self) -> None:
        if not isinstance(self.record_types, tuple | list) or not all(kind in _TYPES for kind in self.record_types):
            raise SpecError(f"record_types= must be a list of {', '.join(_TYPES)}, not {self.record_types!r}")

    def validate(self, file: InputFile, head: bytes) -> None:
        if head.startswith(b"\x5d\x2a\x4d\x18"):
            raise ValueError("compressed with a Zstandard dictionary: unpack it")
        text = decompress_head(head, file.url)
        if text.startswith(b"filedesc://"):
            raise ValueError("an ARC file: `warcio recompress` converts it to WARC")
        require_magic(text, MAGIC[: len(text)], what="a WARC file")

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return detect_compression(head, file.url) in ("", "gzip")

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return WarcReader(stream, byte_range, self)

    def open_source(self) -> FileSource:
        return _WarcSource(self)


class _WarcSource(FileSource, NeedsExtra):
    required_extra = Extra("warc", ("warcio",))


class WarcReader(RecordReader):
    """A reader of lists of dicts or record batches. In a gzip file, the position of a record is that of its member."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: Warc) -> None:
        from warcio.statusandheaders import StatusAndHeadersParser

        self._file = stream
        self._range = byte_range
        self._options = options
        self._url = byte_range.file.url
        self._context = byte_range.context
        self._parser = StatusAndHeadersParser([], verify=False)
        self._offset = 0  # Where the current record starts.
        self._offsets: list[int] = []  # The offset of each record in the list that was last yielded.

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self._url, self._offsets[record])

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield non-empty lists of records. Raises InputChanged, BadInput, BadCompression, OSError."""
        records: list[dict[str, Any]] = []
        offsets: list[int] = []
        size = 0
        for record in self._records():
            records.append(record)
            offsets.append(self._offset)
            size += len(record["payload"])
            if len(records) >= _LIST_RECORDS_MAX or size >= _LIST_BYTES_MAX:
                self._offsets = offsets
                yield records
                records = []
                offsets = []
                size = 0
        self._offsets = offsets
        if records:
            yield records

    def batches(self) -> Iterator[pa.RecordBatch]:
        text = pa.string()
        headers = pa.map_(pa.string(), pa.string())
        columns = {
            "type": text,
            "url": text,
            "headers": headers,
            "method": text,
            "status": pa.int64(),
            "http_headers": headers,
            "payload": pa.binary(),
            "truncated": text,
        }
        schema = pa.schema(columns)
        return (pa.RecordBatch.from_pylist(records, schema) for records in self)

    def _records(self) -> Iterator[dict[str, Any]]:
        codec = detect_compression(self._file.read(HEAD_BYTES), self._url)
        self._file.seek(0)
        if codec:
            starts = self._compressed_starts(codec)
        else:
            starts = self._uncompressed_starts()

        try:
            for text, is_wanted in starts:
                headers, block = self._read_record(text, is_wanted=is_wanted)
                if self._context.progress:
                    self._context.progress()
                if block is None:
                    continue

                try:
                    record = self._build_record(headers, block)
                except ValueError as error:
                    shown = block[:_SHOWN_BYTES].decode("utf-8", "backslashreplace")
                    reason = f"{headers.get('warc-target-uri', 'no URL')}: {error}"
                    self._context.bad_record(self._url, self._offset, text=shown, reason=reason)
                else:
                    yield record
        except compression.DECOMPRESSION_ERRORS as error:
            raise self._error(f"corrupt or truncated: {error}") from error

    def _uncompressed_starts(self) -> Iterator[tuple[BinaryIO, bool]]:
        """Seek to each record up to the range's end. Yield the file, and whether the record is in the range."""
        step = max(1, self._range.file.bytes // _UNCOMPRESSED_RANGES_MAX)
        start = -(-self._range.start // step) * step  # Rounded up to a multiple of the step.
        end = -(-self._range.end // step) * step
        while start < end and _has_record(self._file) and self._file.tell() < end:
            self._offset = self._file.tell()
            yield self._file, self._offset >= start

    def _compressed_starts(self, codec: str) -> Iterator[tuple[BinaryIO, bool]]:
        """Yield the decompressed stream and True for each record in the range, positioned at the record's start."""
        file = self._file
        size = self._range.file.bytes
        is_splittable = codec == "gzip" and size != UNSIZED

        first_member: int | None = 0
        if self._range.start:
            if not is_splittable:
                # The first range has all records.
                return
            first_member = _find_member(file, start=self._range.start, end=self._range.end)
        if first_member is None:
            return

        stop = None  # The first member of the next range.
        if is_splittable:
            stop = _find_member(file, start=self._range.end, end=size)

        self._offset = file.seek(first_member)
        if codec == "gzip":
            raw = _DecompressedText(_gzip_blocks(file))
        else:
            decompressed = compression.DecompressedFile(file, self._url, codec)
            raw = _DecompressedText((0, data) for data in iter(lambda: decompressed.read(_BUFFER_BYTES), b""))
        text = cast(BinaryIO, io.BufferedReader(raw, _BUFFER_BYTES))

        while _has_record(text) and raw.member < (stop or UNBOUNDED_SIZE):
            self._offset = raw.member
            yield text, True

        if stop is not None and (raw.member, raw.member_position) != (stop, text.tell()):
            raise self._error(
                "a gzip member starts inside a record, so the file cannot be split: raise input.split_bytes"
            )

    def _read_record(self, text: BinaryIO, *, is_wanted: bool) -> tuple[dict[str, str], bytes | None]:
        """Read the headers and the block, or None for a block that is not wanted. Raises EOFError, ValueError."""
        header = bytearray(text.readline(_HEADER_BYTES_MAX))
        if not header.startswith(MAGIC):
            raise ValueError(f"there is {bytes(header[:40])!r} instead of a record")
        while (line := text.readline(_HEADER_BYTES_MAX - len(header))) not in _LINE_ENDS:
            if not line:
                raise EOFError("the headers of a record do not end")
            header += line

        headers = _header_dict(self._parser.parse(io.BytesIO(header)))
        if not headers.get("content-length", "").isdecimal():
            raise ValueError("a record has no valid Content-Length")

        size = int(headers["content-length"])
        block = None
        if is_wanted and self._options.record_types:
            is_wanted = headers.get("warc-type", "").lower() in self._options.record_types
        if is_wanted:
            size_max = self._context.line_bytes_max
            if size > size_max:
                raise self._error(f"a record has {size} bytes, more than input.line_bytes_max = {size_max}")
            block = text.read(size)
        elif text.seekable():
            text.seek(min(size, UNBOUNDED_SIZE), io.SEEK_CUR)
        else:
            while size and (data := text.read(min(size, _LIST_BYTES_MAX))):
                size -= len(data)

        line_end = text.readline(2)
        if line_end not in _LINE_ENDS or text.readline(2) != line_end:
            raise EOFError(f"a record does not end after its Content-Length of {headers['content-length']} bytes")
        return headers, block

    def _build_record(self, headers: dict[str, str], block: bytes) -> dict[str, Any]:
        """Return the record that the map function receives. Raises ValueError for a bad record."""
        record_type = headers.get("warc-type", "").lower()
        url = headers.get("warc-target-uri")
        # The grammar of WARC 1.0 has these brackets, and wget writes them.
        if url and url[0] + url[-1] == "<>":
            url = url[1:-1]

        record: dict[str, Any] = {
            "type": record_type,
            "url": url,
            "headers": headers,
            "method": None,
            "status": None,
            "http_headers": {},
            "payload": block,
            "truncated": headers.get("warc-truncated"),
        }

        if "warc-segment-number" in headers and self._options.decode:
            raise ValueError("the record is a segment of a larger one; Warc(decode=False) returns the segments")

        is_http = "application/http" in headers.get("content-type", "") or (url or "").startswith("http")
        is_response = record_type in ("response", "revisit") and block[:5] == b"HTTP/"
        if is_http and block and (record_type == "request" or is_response):
            self._read_http(record)
        return record

    def _read_http(self, record: dict[str, Any]) -> None:
        """Replace the HTTP message in a record's payload with its parts. Raises ValueError."""
        block = record["payload"]
        source = io.BytesIO(block)
        message = self._parser.parse(source)
        while message.get_statuscode().startswith("1") and block.startswith(b"HTTP/", source.tell()):
            # The final response follows an interim one.
            message = self._parser.parse(source)

        record["http_headers"] = _header_dict(message)
        record["payload"] = source.read()
        if record["type"] == "request":
            record["method"] = message.protocol
        elif (status := message.get_statuscode()).isdecimal() and len(status) == 3:
            record["status"] = int(status)

        if not self._options.decode:
            return

        if record["payload"]:
            size_max = self._context.line_bytes_max
            record["payload"], truncation = decode_body(record["payload"], record["http_headers"], bytes_max=size_max)
            if truncation and record["truncated"] is None:
                raise ValueError(f"{truncation}, and the record is not marked as truncated")
        elif record["type"] == "response" and record["status"] not in (204, 304):
            # The response to a HEAD request looks like a response that ended after its headers.
            fields = record["http_headers"]
            if fields.get("content-length", "").strip("0") or "transfer-encoding" in fields:
                record["truncated"] = record["truncated"] or "unspecified"

    def _error(self, reason: str) -> BadInput:
        message = f"{shown_url(self._url)}: WARC, from byte {self._offset}: {reason}"
        return BadInput(message, url=self._url, offset=self._offset)


def _header_dict(message: Any) -> dict[str, str]:
    """Return warcio's headers as a dict. Repeated values are joined by commas, but cookies by line feeds."""
    fields: dict[str, str] = {}
    for name, value in message.headers:
        name = name.lower()
        if name not in fields:
            fields[name] = value
        elif name == "set-cookie":
            fields[name] += f"\n{value}"
        else:
            fields[name] += f", {value}"
    return fields


def _has_record(text: Any) -> bool:
    """Skip empty lines in a buffered reader, and return True unless it is then at its end."""
    while (first := text.peek(1)[:1]) in (b"\r", b"\n"):
        text.read(1)
    return bool(first)


def _gzip_blocks(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield non-empty blocks of text from the file's position on, each with the offset of its gzip member.

    Raises compression.DECOMPRESSION_ERRORS.
    """
    data = b""
    while data or (data := file.read(_BUFFER_BYTES)):
        if not (data := data.lstrip(b"\0")):  # gzip allows padding.
            continue
        offset = file.tell() - len(data)
        member = compression.gzip_decompressor()
        while not member.eof:
            data = data or file.read(_BUFFER_BYTES)
            if text := member.decompress(data, _BUFFER_BYTES):
                yield offset, text
            elif not data and not member.eof:
                raise EOFError("unexpected end of file in a gzip member")
            if member.eof:
                data = member.unused_data
            else:
                data = member.unconsumed_tail


def _find_member(file: BinaryIO, *, start: int, end: int) -> int | None:
    """Return the offset of the first top-level gzip member in [start, end) that starts with a record, or None."""
    while (candidate := find_marker(file, GZIP_MAGIC, start=start, end=end)) is not None:
        offset = file.seek(candidate)
        blocks = _gzip_blocks(file)
        try:
            first, text = next(blocks, (None, b""))
            if first == candidate and text.startswith(MAGIC):
                for offset, _ in blocks:
                    if offset > candidate + _VERIFIED_BYTES_MIN:
                        break
                return candidate
        except compression.DECOMPRESSION_ERRORS:
            # Starting at any member before `offset` would fail at the same place.
            pass
        start = offset + 1
    return None


class _DecompressedText(BlockStream):
    """Decompressed text as a file.

    `member` is the file offset of the current gzip member, whose text starts at `member_position`. One read returns the
    text of one member, so both attributes also describe the data in the buffer of a BufferedReader.
    """

    def __init__(self, blocks: Iterator[tuple[int, bytes]]) -> None:
        self.member = -1
        self.member_position = 0
        super().__init__(self._texts(blocks))

    def _texts(self, blocks: Iterator[tuple[int, bytes]]) -> Iterator[bytes]:
        for member, data in blocks:
            if member != self.member:
                self.member = member
                self.member_position = self.tell()
            yield data
