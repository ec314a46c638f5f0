"""Line readers for input splits: lists of lines, or record batches.

A line ends at \\n or \\r\\n; the last line of a file may be unterminated. A line belongs to the byte range in which it
starts, so ranges that cover a file yield each line exactly once. `detection.py` handles compression, byte order marks
and encodings.

A compressed file can only be read from its start. If several tasks share it, each reader decompresses and
discards the text before its range, as Hadoop's SplittableGzip codec does.

The same bytes and ranges always produce the same lists, even if the store returns short reads.
"""

from __future__ import annotations

import re
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, TypeVar, cast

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
from jobrunner.data.formats.lazy_imports import arrow, np, pa
from jobrunner.data.formats.read_context import BadRecord, ByteRange, ReadContext, unsplittable_error
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.filesystem import changed_error, open_input, read_exactly
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.file_counts import UNDECODABLE
from jobrunner.support.spec.plan_values import UNSIZED, InputFile, TextRanges

if TYPE_CHECKING:
    from jobrunner.data.columns.arrow import Integers

BLOCK_BYTES = 1 << 20

# Sized so that the parsed records are still in the CPU cache when they are mapped.
LIST_BYTES = 1 << 16

# `BadRecords` truncates skipped records to this length. Readers pass it longer text, so it can detect the truncation.
SKIPPED_CHARS_MAX = 65_536

# Line numbers require a scan from the start, so they are omitted past this offset.
_SCANNED_BYTES_MAX = 1 << 32

_COUNTED_BYTES_MAX = 1 << 13  # NumPy counts the lines of more text several times as fast.

# Where a line starts, relative to the reader's part of a compressed file.
_BEFORE, _INSIDE, _AFTER = range(3)

T = TypeVar("T")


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


class LineReader(RecordReader):
    """A reader of non-empty lists of lines. `position` refers to the most recently yielded list.

    Iteration raises InputChanged, BadInput, OSError. Subclasses override `_decode` to parse lines into other records.
    """

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, format: LineFormat) -> None:
        """The format's encoding overrides the context's. Undecodable lines are counted in the context's counters."""
        context = byte_range.context
        self.url = byte_range.file.url
        self._stream = stream
        self._range = byte_range
        self._errors = context.errors
        self._line_bytes_max = context.line_bytes_max
        self._counters = context.counters
        self._format = format
        self._encoding = format.encoding or context.encoding
        self._text: TextFile
        self._data = b""  # The block of complete lines being decoded.
        self._offset = 0  # File offset of `_data`.
        self._indexed_block: bytes | None = None  # The block that `_starts` describes.
        self._starts: Sequence[int] = []
        # Why records of the block are skipped. They are first rejected, and then dropped, which renumbers the others.
        self._rejected: dict[int, str] = {}  # By the index that `position` takes.
        self._dropped: dict[int, str] = {}  # By the index in `_starts`.
        self._gaps: list[int] = []  # For each of `_dropped`, the number of records before it that are left.
        self._bounds = _text_bounds(byte_range)  # This reader's range of the text, if it must scan from the start.
        self._state: Any = None  # A subclass's mutable parser state, as one copyable value.
        self.skip_record = context.skip_record  # If None, bad records raise BadRecord.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._decode_blocks(lambda data: [self._decode(data)])

    def position(self, record: int) -> RecordPosition:
        """Return the position of a record by its index in the last list. The first call for a block is slow."""
        starts = self._indexed_starts()
        return RecordPosition(self.url, self._offset + int(starts[min(self._index_of(record), len(starts) - 1)]))

    def _index_of(self, record: int) -> int:
        """Return the index in `_record_starts` of a record that the reader yields."""
        return record + bisect_right(self._gaps, record)

    def _indexed_starts(self) -> Sequence[int]:
        if self._indexed_block is not self._data:
            self._starts = self._record_starts()
            self._indexed_block = self._data
        return self._starts

    def _span_of(self, index: int) -> tuple[int, int]:
        starts = self._indexed_starts()
        return int(starts[index]), int(starts[index + 1]) if index + 1 < len(starts) else len(self._data)

    def _record_starts(self) -> Sequence[int]:
        """Return the offset of each record in `_data`. There is at least one."""
        return [0, *(match.end() for match in re.finditer(b"\n", self._data))]

    def positions(self, count: int) -> RecordReader:
        # The copy's `position` keeps referring to the current list, after this reader has moved on.
        snapshot = copy(self)
        snapshot._state = copy(self._state)
        return snapshot

    def _decode_blocks(self, decode: Callable[[bytes], Iterable[T]]) -> Iterator[T]:
        """Apply `decode` to blocks of complete lines, passing bad records to `skip_record` if it is set."""
        if self.skip_record is None:
            return chain.from_iterable(map(decode, self._read_range()))
        return chain.from_iterable(self._skip_bad_records(data, decode) for data in self._read_range())

    def _skip_bad_records(self, data: bytes, decode: Callable[[bytes], Iterable[T]]) -> Iterator[T]:
        """Decode a block without its bad records. `position` remains valid for everything yielded.

        `decode` drops the usual kinds of bad record in one pass. If it raises instead, the block is bisected.
        """
        self._rejected, self._dropped, self._gaps = {}, {}, []
        saved_state = copy(self._state)
        saved_counters = dict(self._counters)
        try:
            decoded = iter(decode(data))
            # A bad record raises here, before anything is yielded.
            first = next(decoded, None)
        except BadRecord as error:
            self._state = saved_state
            self._counters.clear()
            self._counters.update(saved_counters)

            ends = self._record_ends(data)
            if len(ends) < 2:
                self._skip_block(error)
                return

            offset = self._offset
            middle = ends[len(ends) // 2 - 1]
            for start, end in ((0, middle), (middle, len(data))):
                self._data = data[start:end]
                self._offset = offset + start
                yield from self._skip_bad_records(self._data, decode)
            self._data = data
            self._offset = offset
            return

        for index in sorted(self._dropped):
            self._skip_record(*self._span_of(index), self._dropped[index])
        if first is not None:
            yield first
            yield from decoded

    def _reject(self, record: int, reason: str) -> None:
        """Mark a record of the block as bad, for `_drop_rejected`. Raises BadRecord unless bad records are skipped."""
        if self.skip_record is None:
            raise self._error(record, reason)
        self._rejected.setdefault(record, reason)

    def _drop_rejected(self) -> list[int]:
        """Return the marked records in order. The caller must remove them, since later ones now move up."""
        rejected, self._rejected = self._rejected, {}
        self._drop({self._index_of(record): reason for record, reason in rejected.items()})
        return sorted(rejected)

    def _drop(self, reasons: Mapping[int, str]) -> None:
        """Skip records, given by their index in `_record_starts`."""
        self._dropped.update(reasons)
        self._gaps = [index - count for count, index in enumerate(sorted(self._dropped))]

    def _without_rejected(self, records: list[T]) -> list[T]:
        if not self._rejected:
            return records
        cuts = pairwise([-1, *self._drop_rejected(), len(records)])
        return list(chain.from_iterable(records[before + 1 : end] for before, end in cuts))

    def _remaining_data(self) -> bytes:
        """Return the block without the records that were dropped."""
        spans = pairwise([(0, 0), *map(self._span_of, sorted(self._dropped)), (len(self._data), 0)])
        return b"".join(self._data[start:end] for (_, start), (end, _) in spans)

    def _error(self, number: int, reason: str) -> BadRecord:
        """Return the error for a record, given its index in `_data`."""
        return self._error_at(self.position(number).offset, reason)

    def _error_at(self, offset: int, reason: str) -> BadRecord:
        place = self._place(offset) if self.skip_record is None else f"the line at byte {offset}"
        return BadRecord(f"{shown_url(self.url)}, {place}: {reason}", url=self.url, offset=offset, reason=reason)

    def _fatal_error_at(self, offset: int, reason: str) -> BadInput:
        return BadInput(f"{shown_url(self.url)}, {self._place(offset)}: {reason}", url=self.url, offset=offset)

    def _place(self, offset: int) -> str:
        """Describe where a line starts. This reads the file up to there, so it is only for errors that end the job."""
        (line,) = line_numbers(self.url, self._format, [offset], encoding=self._encoding)
        return f"the line at byte {offset}" if line is None else f"line {line} at byte {offset}"

    def _skip_block(self, error: BadRecord) -> None:
        """Skip a block that consists of one bad record."""
        self._skip_record(0, len(self._data), error.fields["reason"])

    def _skip_record(self, start: int, end: int, reason: str) -> None:
        assert self.skip_record is not None
        # A character has at most 4 bytes.
        data = self._data[start:end].rstrip(b"\r\n")[: 4 * SKIPPED_CHARS_MAX + 4]
        text = data.decode(self._text.encoding, "backslashreplace")
        self.skip_record(RecordPosition(self.url, self._offset + start), text, reason)

    def _record_ends(self, data: bytes) -> list[int]:
        """Return the end offset of each record in a block of complete lines."""
        return [*line_starts(data)[1:].tolist(), len(data)]

    def _read_range(self) -> Iterator[bytes]:
        for data in self._whole_lines(*self._open()):
            self._data = data
            last_line = self._offset + data.rfind(b"\n", 0, -1) + 1
            # A multiline CSV row belongs to the range where its last line starts.
            side = self._range_side(last_line)
            if side == _AFTER:
                return
            if side == _INSIDE:
                yield data
            else:
                self._discard(data)
                if self._range.context.progress:
                    self._range.context.progress()
            self._offset += len(data)

    def _range_side(self, offset: int) -> int:
        """Return _BEFORE, _INSIDE or _AFTER for the line that starts at this offset."""
        return bisect_right(self._bounds, offset)

    def _discard(self, data: bytes) -> None:
        """Update the parser's state for a block that belongs to an earlier range."""

    def _open(self) -> tuple[BinaryIO, int, int, int]:
        """Return the text stream, its size, and the offset range in which its lines start. Raises BadInput."""
        file = self._stream
        size = self._range.file.bytes
        start = self._range.start
        end = self._range.end

        if isinstance(self._range.file.cut, TextRanges):
            # Tasks share the file, but each must scan it from the start.
            # `_bounds` selects the lines.
            start = 0
            end = size

        # Without an explicit encoding, only UTF-8 files are split.
        if start and not self._encoding:
            self._text = TextFile(file)
            return file, size, start, end

        head_bytes = HEAD_BYTES
        # Use one read for both format detection and the first block.
        if start == 0 and size != UNSIZED:
            head_bytes = min(size, max(HEAD_BYTES, self._block_bytes()))
        self._text = open_text(file, self.url, encoding=self._encoding, errors=self._errors, head_bytes=head_bytes)
        if self._text.other_format:
            raise BadInput(f"{shown_url(self.url)} is {self._text.other_format}", url=self.url, offset=0)

        if not self._text.is_splittable or size == UNSIZED:
            if end - start < size:
                raise unsplittable_error(self.url)
            return self._text.file, UNBOUNDED_SIZE, 0, UNBOUNDED_SIZE
        return file, size, start, max(end, self._text.start_offset + 1)

    def _whole_lines(self, file: BinaryIO, size: int, start: int, end: int) -> Iterator[bytes]:
        """Yield the lines that start in [start, end) in blocks, and set `_offset` to the first line's offset."""
        position, block = self._first_line(file, size, start, end)
        if position >= end:
            return

        self._offset = position
        # The start of a line whose end has not been read yet.
        pending: list[bytes] = []
        pending_bytes = 0
        while True:
            block += self._read_block(file, size - position - len(block), buffered=len(block))
            position += len(block)
            if not block and position < size < UNBOUNDED_SIZE:
                raise changed_error(self.url, f"ends at {position} of {size} bytes")

            lines_end = _end_of_lines(block, excess=position - end)
            first_line_bytes = block.find(b"\n") if lines_end else len(block)
            if pending_bytes + first_line_bytes > self._line_bytes_max:
                self._refuse_long_line(self._offset)

            if lines_end == 0 and block:
                pending.append(block)
                pending_bytes += len(block)
                if records := self._take_records(pending):
                    pending_bytes -= len(records)
                    yield records
                block = b""
                continue

            # The memoryview avoids a copy.
            data = b"".join([*pending, memoryview(block)[:lines_end]])
            pending = [block[lines_end:]]
            pending_bytes = len(block) - lines_end
            if data:
                self._check_line_lengths(data)
                for part in self._cut_at_bounds(data, position - pending_bytes - len(data)):
                    yield from self._split_block(part)

            if not block or position - pending_bytes >= end:
                return
            block = b""

    def _take_records(self, unfinished_line: list[bytes]) -> bytes:
        """Remove and return the leading records of a long line, given in blocks, if a line can hold several."""
        return b""

    def _cut_at_bounds(self, data: bytes, offset: int) -> Iterator[bytes]:
        """Split the block at file offset `offset` into the lines before, inside and after this reader's range."""
        cuts = {0, len(data)}
        for bound in self._bounds:
            if offset < bound < offset + len(data):
                cuts.add(data.find(b"\n", bound - offset - 1) + 1)
        return (data[start:end] for start, end in pairwise(sorted(cuts)))

    def _split_block(self, data: bytes) -> Iterator[bytes]:
        """Divide a block of complete lines into the parts that are decoded at once."""
        start = 0
        while start < len(data):
            end = data.find(b"\n", start + LIST_BYTES) + 1
            if end == 0:
                end = len(data)
            yield data[start:end]
            start = end

    def _first_line(self, file: BinaryIO, size: int, start: int, end: int) -> tuple[int, bytes]:
        """Return the offset of the first line that starts in [start, end), and the bytes already read from there.

        The offset is `end` if no line starts in the range.
        """
        if start == 0:
            return self._text.start_offset, self._text.head
        position = start - 1
        file.seek(position)
        while position < end:
            block = self._read_block(file, size - position)
            if not block:
                break
            line_end = block.find(b"\n")
            if line_end >= 0:
                return position + line_end + 1, block[line_end + 1 :]
            position += len(block)
        return end, b""

    def _block_bytes(self) -> int:
        return BLOCK_BYTES

    def _read_block(self, file: BinaryIO, remaining: int, *, buffered: int = 0) -> bytes:
        """Read the rest of a block that already has `buffered` bytes, from a file with `remaining` bytes left.

        Never requests more than that, so a small file needs neither a large buffer nor an extra read to detect EOF.
        """
        size = min(self._block_bytes() - buffered, remaining)
        if size > 0:
            return read_exactly(file, size)
        return b""

    def _check_line_lengths(self, data: bytes) -> None:
        if self._line_bytes_max >= len(data):
            return
        offset = 0
        for line in data.split(b"\n"):
            if len(line) > self._line_bytes_max:
                self._refuse_long_line(self._offset + offset)
            offset += len(line) + 1

    def _refuse_long_line(self, offset: int) -> None:
        reason = f"it is longer than input.line_bytes_max = {self._line_bytes_max} bytes"
        raise self._fatal_error_at(offset, reason)

    def _decode(self, data: bytes) -> list[Any]:
        """Parse a block of complete lines into records."""
        return self._lines(data)

    def _decode_text(self, data: bytes) -> str:
        """Decode complete lines, handling undecodable bytes according to `input.errors`. Raises BadInput."""
        try:
            return data.decode(self._text.encoding)
        except UnicodeDecodeError as error:
            return self._decode_undecodable(data, error)

    def _lines(self, data: bytes) -> list[str]:
        text = self._decode_text(data)
        if "\r" in text:
            text = text.replace("\r\n", "\n")
        lines = text.split("\n")
        if not lines[-1]:
            # Drop the empty string after the last newline.
            lines.pop()
        return lines

    def _decode_undecodable(self, data: bytes, error: UnicodeDecodeError) -> str:
        if self._errors == "strict":
            if self.skip_record is not None and self._has_known_records(data, error.start):
                self._drop_undecodable()
                return self._remaining_data().decode(self._text.encoding)
            offset = self._offset + data.rfind(b"\n", 0, error.start) + 1
            raise self._error_at(offset, self._describe_undecodable(error)) from error
        text, lines = self._text.decode_losslessly(data)
        self._counters[UNDECODABLE] = self._counters.get(UNDECODABLE, 0) + lines
        if self._errors == "replace":
            return data.decode(self._text.encoding, "replace")
        return text

    def _has_known_records(self, data: bytes, start: int) -> bool:
        """Return whether `_record_starts` finds all records of `data`, and those from `start` on may be skipped."""
        return True

    def _drop_undecodable(self) -> None:
        non_ascii = np.flatnonzero(np.frombuffer(self._data, np.uint8) > 127)
        reasons = {}
        for index in np.unique(np.searchsorted(self._indexed_starts(), non_ascii, side="right") - 1).tolist():
            try:
                self._data[slice(*self._span_of(index))].decode(self._text.encoding)
            except UnicodeDecodeError as error:
                reasons[index] = self._describe_undecodable(error)
        self._drop(reasons)

    def _describe_undecodable(self, error: UnicodeDecodeError) -> str:
        if self._text.is_transcoded:
            return f"it is not {self._encoding or 'in the encoding of its BOM'}; {encoding_advice()}"
        return f"byte {error.object[error.start]:#04x} is not {self._text.encoding.upper()}; {encoding_advice()}"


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


def split_lines(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield lines without their terminator. Only \\n terminates a line."""
    partial_line = b""
    for data in blocks:
        *lines, partial_line = (partial_line + data).split(b"\n")
        yield from lines
    if partial_line:
        yield partial_line


# The batch size is tuned for word counts: the distinct words of a larger batch do not fit in the CPU cache, and smaller
# batches repeat more words, whose counts must then be merged.
BATCH_BYTES = 1 << 22


class BatchReader(LineReader):
    """A reader of lines as record batches with one string column, `line`. `position` refers to the last batch."""

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches. Raises the same errors as LineReader."""
        return filter(len, self._decode_blocks(self._batches))

    def _block_bytes(self) -> int:
        return BATCH_BYTES

    def _split_block(self, data: bytes) -> Iterator[bytes]:
        yield data

    def _as_utf8(self, data: bytes) -> bytes:
        """Return complete lines as UTF-8. Preserved undecodable bytes become encoded lone surrogates.

        The shuffle encodes strings from record functions the same way.
        """
        if self._text.encoding == "utf-8":
            with suppress(UnicodeDecodeError):
                if not data.isascii():
                    data.decode("utf-8")
                return data
        return self._decode_text(data).encode("utf-8", "surrogatepass")

    def _batch_without_rejected(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        if not self._rejected:
            return batch
        is_kept = np.ones(len(batch), bool)
        is_kept[self._drop_rejected()] = False
        return batch.filter(arrow.array_of(is_kept, pa.bool_()))

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._as_utf8(data)
        if b"\r" in data:
            data = data.replace(b"\r\n", b"\n")
        return [pa.RecordBatch.from_arrays([lines_column(data)], names=["line"])] if data else []


def line_starts(data: bytes, *, quote: str = "", blank: bytes = b"") -> Integers:
    """Return the offsets of the lines that start outside quotes, except those that consist of the bytes `blank`."""
    codes = np.frombuffer(data, np.uint8)
    ends = np.flatnonzero(codes[:-1] == ord("\n"))
    if quote and quote.encode() in data:
        ends = ends[np.searchsorted(np.flatnonzero(codes == ord(quote)), ends) % 2 == 0]
    starts = np.concatenate([[0], ends + 1, [len(data)]])
    suspects = np.flatnonzero(codes[starts[:-1]] <= ord(" ")).tolist() if data and blank else []
    blank_lines = [line for line in suspects if not data[starts[line] : starts[line + 1]].strip(blank)]
    return np.delete(starts[:-1], blank_lines)


def lines_column(data: bytes) -> pa.Array:
    """Return the lines of non-empty UTF-8 text as a string column. The last line may be unterminated."""
    ends = np.flatnonzero(np.frombuffer(data, np.uint8) == ord("\n"))
    if not data.endswith(b"\n"):
        ends = np.append(ends, len(data))
    cuts = np.empty(2 * len(ends) + 1, np.int32)  # Offsets of alternating lines and terminators.
    cuts[0] = 0
    cuts[1::2] = ends
    cuts[2::2] = np.minimum(ends + 1, len(data))
    parts = pa.Array.from_buffers(pa.string(), 2 * len(ends), [None, pa.py_buffer(cuts), pa.py_buffer(data)])
    return parts.take(arrow.number_column(np.arange(0, 2 * len(ends), 2)))
