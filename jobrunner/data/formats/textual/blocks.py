"""The shell of all text formats: it opens a byte range, cuts it into blocks of lines, and names places in it.

A line ends at \\n or \\r\\n; the last line of a file may be unterminated. A line belongs to the byte range in which it
starts, so ranges that cover a file yield each line exactly once. `detection.py` handles compression, byte order marks
and encodings.

A compressed file can only be read from its start. If several tasks share it, each reader decompresses and
discards the text before its range, as Hadoop's SplittableGzip codec does.

The same bytes and ranges always produce the same blocks, even if the store returns short reads.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from itertools import pairwise
from typing import Any, BinaryIO, ClassVar, cast

import msgspec

from jobrunner.data.formats.detection import (
    HEAD_BYTES,
    UNBOUNDED_SIZE,
    UNPACK_ADVICE,
    TextFile,
    check_encoding,
    decompress_head,
    detect_content,
    detect_uncompressed,
    encoding_advice,
    is_zip,
    open_text,
)
from jobrunner.data.formats.file_checks import is_archive, refuse_files
from jobrunner.data.formats.inputs import FileInputFormat, FileSource
from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.formats.read_context import BadRecord, ByteRange, ReadContext, unsplittable_error
from jobrunner.data.storage.filesystem import changed_error, open_input, read_exactly
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.file_counts import UNDECODABLE
from jobrunner.support.spec.plan_values import UNSIZED, InputFile, TextRanges

BLOCK_BYTES = 1 << 20

# Sized so that the parsed records are still in the CPU cache when they are mapped.
LIST_BYTES = 1 << 16

# The batch size is tuned for word counts: the distinct words of a larger batch do not fit in the CPU cache, and smaller
# batches repeat more words, whose counts must then be merged.
BATCH_BYTES = 1 << 22

# `BadRecords` truncates skipped records to this length. Readers pass it longer text, so it can detect the truncation.
SKIPPED_CHARS_MAX = 65_536

# Line numbers require a scan from the start, so they are omitted past this offset.
_SCANNED_BYTES_MAX = 1 << 32

_COUNTED_BYTES_MAX = 1 << 13  # NumPy counts the lines of more text several times as fast.


class LineFormat(FileInputFormat):
    """Base class of the built-in line-based formats, each of which is a msgspec.Struct with the field `encoding`."""

    __slots__ = ()
    decompress: ClassVar[bool] = False  # LineReader detects compression by content, not only by extension.
    description: ClassVar[str] = "text files, which may be compressed individually"
    encoding: str

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return self.open_source().allows_splits and detect_content(head, file.url, encoding=self.encoding).is_splittable

    def validate(self, file: InputFile, head: bytes) -> None:
        if is_zip(file.url):
            text_head = _head_of_only_member(file.url)
        else:
            text_head = decompress_head(head, file.url)
        if other_format := detect_uncompressed(text_head, encoding=self.encoding).other_format:
            raise ValueError(other_format)

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        encoding = self.encoding or context.encoding
        if self.encoding:
            check_encoding("encoding", encoding)
        else:
            check_encoding("input.encoding", encoding)
        archives = [file for file in files if is_archive(file.url) and not is_zip(file.url)]
        refuse_files([f"{shown_url(file.url)} is an archive: {UNPACK_ADVICE}" for file in archives], self.description)
        with_encoding = msgspec.structs.replace(cast(Any, self), encoding=encoding)
        return FileInputFormat.check_files(with_encoding, files, context)

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {}

    def open_source(self) -> LineSource:
        return LineSource(self)


class LineSource(FileSource):
    @property
    def may_quote_newlines(self) -> bool:
        """True if splitting a file at an arbitrary line can fail the job."""
        return False

    def quotes_newlines(self, files: Sequence[InputFile]) -> bool:
        """Return whether a sample of these splittable files has a line break inside a field."""
        return False

    @property
    def allows_splits(self) -> bool:
        """False if an option requires every file to be read whole."""
        return True

    def count_line_ends(self, data: bytes, before: bytes) -> int:
        """Count the line terminators in `data`. `before` is the preceding byte."""
        if len(data) < _COUNTED_BYTES_MAX:
            return data.count(b"\n")
        return int(np.count_nonzero(np.frombuffer(data, np.uint8) == ord("\n")))


def _head_of_only_member(url: str) -> bytes:
    """Return the first bytes of the file in a ZIP archive. Raises ValueError unless there is exactly one."""
    # Few jobs need zipfile.
    from jobrunner.data.storage.zip_files import ZipMemberReader

    try:
        with open_input(url) as file:
            return ZipMemberReader(file).read(HEAD_BYTES)
    except OSError:
        # The task that reads the file reports this.
        return b""
    except (ValueError, EOFError, zlib.error) as error:
        raise ValueError(f"a ZIP archive that cannot be read ({error}): {UNPACK_ADVICE}") from error


class Side(IntEnum):
    """Where a block is, relative to a reader's part of a compressed file."""

    BEFORE = 0
    INSIDE = 1
    AFTER = 2


class Block(msgspec.Struct, frozen=True):
    offset: int
    data: bytes
    side: Side


class TextRange:
    """The text of a byte range. Opening and reading it raise InputChanged, BadInput, OSError."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, format: LineFormat, *, block_bytes: int) -> None:
        """The format's encoding overrides the context's."""
        self.url = byte_range.file.url
        self.context = byte_range.context
        self.size = byte_range.file.bytes
        self.start = byte_range.start  # The lines to read start in [start, end).
        self.end = byte_range.end
        self.text = TextFile(stream)
        self._format = format
        self._encoding = format.encoding or self.context.encoding
        self._block_bytes = block_bytes
        self._bounds = _text_bounds(byte_range)  # This reader's range of the text, if it must scan from the start.

        if isinstance(byte_range.file.cut, TextRanges):
            self.start = 0
            self.end = self.size
        # Without an explicit encoding, only UTF-8 files are split.
        if not self.start or self._encoding:
            self._detect_content(stream)

    def _detect_content(self, stream: BinaryIO) -> None:
        head_bytes = HEAD_BYTES
        # Use one read for both format detection and the first block.
        if self.start == 0 and self.size != UNSIZED:
            head_bytes = min(self.size, max(HEAD_BYTES, self._block_bytes))
        errors = self.context.errors
        self.text = open_text(stream, self.url, encoding=self._encoding, errors=errors, head_bytes=head_bytes)
        if self.text.other_format:
            raise BadInput(f"{shown_url(self.url)} is {self.text.other_format}", url=self.url, offset=0)
        self.end = max(self.end, self.text.start_offset + 1)
        if not self.text.is_splittable or self.size == UNSIZED:
            self.read_whole(self.text)

    def read_whole(self, text: TextFile) -> None:
        """Read this text from its start to its end. Raises BadInput if the range is only a part of the file."""
        if self.end - self.start < self.size:
            raise unsplittable_error(self.url)
        self.text = text
        self.end = self.size = UNBOUNDED_SIZE

    # --- blocks ------------------------------------------------------------------------------------------------------

    def blocks(self, part_bytes: int, take_records: Callable[[list[bytes]], bytes] | None = None) -> Iterator[Block]:
        """Yield complete lines, in parts of about `part_bytes` unless that is 0.

        If a line can hold several records, `take_records` removes and returns the leading ones of an unfinished line.
        """
        offset, block = self._first_line()  # `offset` is that of `pending`.
        if offset >= self.end:
            return

        position = offset
        # The start of a line whose end has not been read yet.
        pending: list[bytes] = []
        while True:
            block += self._read_block(self.size - position - len(block), buffered=len(block))
            if not block and position < self.size < UNBOUNDED_SIZE:
                raise changed_error(self.url, f"ends at {position} of {self.size} bytes")

            lines_end = _end_of_lines(block, excess=position + len(block) - self.end)
            first_line_bytes = block.find(b"\n") if lines_end else len(block)
            if position - offset + first_line_bytes > self.context.line_bytes_max:
                raise self.long_line_error(offset)
            position += len(block)

            if lines_end == 0 and block:
                pending.append(block)
                data = take_records(pending) if take_records else b""
            else:
                # The memoryview avoids a copy.
                data = b"".join([*pending, memoryview(block)[:lines_end]])
                pending = [block[lines_end:]]
                self._check_line_lengths(data, offset)
            for start, end in pairwise(self._cuts(data, offset, part_bytes)):
                yield self.block_at(offset + start, data[start:end])

            offset += len(data)
            if not block or (lines_end and offset >= self.end):
                return
            block = b""

    def block_at(self, offset: int, data: bytes) -> Block:
        # A record of several lines belongs to the range where its last line starts.
        side = Side(bisect_right(self._bounds, offset + data.rfind(b"\n", 0, -1) + 1))
        if side is Side.BEFORE and self.context.progress:
            self.context.progress()
        return Block(offset, data, side)

    def _cuts(self, data: bytes, offset: int, part_bytes: int) -> Iterator[int]:
        """Yield the offsets that divide lines into parts, none of which crosses a bound of this reader's range."""
        bounds = (bound - offset for bound in self._bounds if offset < bound < offset + len(data))
        cut = 0
        yield cut
        for end in (*(data.find(b"\n", bound - 1) + 1 for bound in bounds), len(data)):
            while cut < end:
                cut = data.find(b"\n", cut + (part_bytes or end), end) + 1 or end
                yield cut

    def _first_line(self) -> tuple[int, bytes]:
        """Return the offset of the first line that starts in the range, and the bytes already read from there.

        The offset is `end` if no line starts in the range.
        """
        if self.start == 0:
            return self.text.start_offset, self.text.head
        position = self.text.file.seek(self.start - 1)
        while position < self.end and (block := self._read_block(self.size - position)):
            if (line_end := block.find(b"\n")) >= 0:
                return position + line_end + 1, block[line_end + 1 :]
            position += len(block)
        return self.end, b""

    def _read_block(self, remaining: int, *, buffered: int = 0) -> bytes:
        """Read the rest of a block that already has `buffered` bytes, from a file with `remaining` bytes left.

        Never requests more than that, so a small file needs neither a large buffer nor an extra read to detect EOF.
        """
        size = min(self._block_bytes - buffered, remaining)
        return read_exactly(self.text.file, size) if size > 0 else b""

    def _check_line_lengths(self, data: bytes, offset: int) -> None:
        if self.context.line_bytes_max >= len(data):
            return
        for line in data.split(b"\n"):
            if len(line) > self.context.line_bytes_max:
                raise self.long_line_error(offset)
            offset += len(line) + 1

    # --- encodings ---------------------------------------------------------------------------------------------------

    def is_decodable(self, data: bytes) -> bool:
        with suppress(UnicodeDecodeError):
            data.decode(self.text.encoding)
            return True
        return False

    def is_utf8(self, data: bytes) -> bool:
        return self.text.encoding == "utf-8" and (data.isascii() or self.is_decodable(data))

    def decode_leniently(self, data: bytes) -> str:
        """Decode lines. Undecodable bytes become lone surrogates if they are passed through, and otherwise U+FFFD."""
        if self.context.errors == "surrogateescape":
            return self.text.decode_losslessly(data)[0]
        return data.decode(self.text.encoding, "replace")

    def as_utf8(self, data: bytes) -> bytes:
        """Like `decode_leniently`, but return UTF-8. Lines that are valid UTF-8 are returned as the same object."""
        return data if self.is_utf8(data) else self.decode_leniently(data).encode("utf-8", "surrogatepass")

    def count_undecodable(self, data: bytes) -> None:
        _, lines = self.text.decode_losslessly(data)
        self.context.counters[UNDECODABLE] = self.context.counters.get(UNDECODABLE, 0) + lines

    def undecodable_records(self, data: bytes, starts: Sequence[int]) -> dict[int, str]:
        """Return why records cannot be decoded, by their index in `starts`."""
        non_ascii = np.flatnonzero(np.frombuffer(data, np.uint8) > 127)
        reasons = {}
        for index in np.unique(np.searchsorted(starts, non_ascii, side="right") - 1).tolist():
            try:
                data[starts[index] : starts[index + 1] if index + 1 < len(starts) else None].decode(self.text.encoding)
            except UnicodeDecodeError as error:
                reasons[index] = self.describe_undecodable(error)
        return reasons

    def describe_undecodable(self, error: UnicodeDecodeError) -> str:
        if self.text.is_transcoded:
            return f"it is not {self._encoding or 'in the encoding of its BOM'}; {encoding_advice()}"
        return f"byte {error.object[error.start]:#04x} is not {self.text.encoding.upper()}; {encoding_advice()}"

    # --- places ------------------------------------------------------------------------------------------------------

    def skip_record(self, offset: int, data: bytes, reason: str) -> None:
        assert self.context.skip_record is not None
        # A character has at most 4 bytes.
        text = data.rstrip(b"\r\n")[: 4 * SKIPPED_CHARS_MAX + 4].decode(self.text.encoding, "backslashreplace")
        self.context.skip_record(RecordPosition(self.url, offset), text, reason)

    def error_at(self, offset: int, reason: str) -> BadRecord:
        place = self._place(offset) if self.context.skip_record is None else f"the line at byte {offset}"
        return BadRecord(f"{shown_url(self.url)}, {place}: {reason}", url=self.url, offset=offset, reason=reason)

    def fatal_error_at(self, offset: int, reason: str) -> BadInput:
        return BadInput(f"{shown_url(self.url)}, {self._place(offset)}: {reason}", url=self.url, offset=offset)

    def long_line_error(self, offset: int) -> BadInput:
        reason = f"it is longer than input.line_bytes_max = {self.context.line_bytes_max} bytes"
        return self.fatal_error_at(offset, reason)

    def _place(self, offset: int) -> str:
        """Describe where a line starts. This reads the file up to there, so it is only for errors that end the job."""
        (line,) = line_numbers(self.url, self._format, [offset], encoding=self._encoding)
        return f"the line at byte {offset}" if line is None else f"line {line} at byte {offset}"


def _end_of_lines(block: bytes, *, excess: int) -> int:
    """Return the length of the complete lines of a block that belong to a range, which may be 0.

    `excess` is the number of bytes by which the block extends past the range, or negative if it ends earlier.
    """
    # The last line is the one that contains the last byte of the range.
    if excess >= 0:
        line_end = block.find(b"\n", max(0, len(block) - excess - 1))
        if line_end >= 0:
            return line_end + 1
    return block.rfind(b"\n") + 1


def _text_bounds(byte_range: ByteRange) -> tuple[int, int]:
    """Return the offsets in the decompressed text that correspond to a range of a split compressed file."""
    file = byte_range.file
    if not isinstance(file.cut, TextRanges):
        return 0, UNBOUNDED_SIZE
    start = byte_range.start * file.cut.text_bytes // file.bytes
    # `text_bytes` is only an estimate.
    if byte_range.end >= file.bytes:
        return start, UNBOUNDED_SIZE
    return start, byte_range.end * file.cut.text_bytes // file.bytes


def line_numbers(url: str, format: object, offsets: Iterable[int], *, encoding: str) -> Iterator[int | None]:
    """Yield the 1-based number of the line that starts at each offset. `offsets` must be ascending.

    Yields None if the format is not line-based or the offset is too large.
    """
    if not isinstance(format, LineFormat):
        yield from (None for _ in offsets)
        return

    source = format.open_source()
    with open_input(url) as file:
        text = open_text(file, url, encoding=format.encoding or encoding)
        position = text.start_offset
        line = 1
        data = memoryview(text.head)
        previous_byte = b""

        for offset in offsets:
            if not 0 <= offset <= _SCANNED_BYTES_MAX:
                yield None
                continue

            while position < offset:
                data = data or memoryview(read_exactly(text.file, BLOCK_BYTES))
                skipped = bytes(data[: offset - position])
                data = data[offset - position :]
                if not skipped:
                    # The file was truncated; its reader will report that.
                    break
                line += source.count_line_ends(skipped, previous_byte)
                position += len(skipped)
                previous_byte = skipped[-1:]
            yield line
