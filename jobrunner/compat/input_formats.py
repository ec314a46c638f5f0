"""Hadoop's input formats. Their batches have one column, `line`, with the terminated lines that the mapper reads.

As in Hadoop, a task reads from one file only, so that the environment can name it, and an empty file has a task too.
"""

from __future__ import annotations

import io
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from jobrunner.compat.java_classes import java_double
from jobrunner.compat.lines import (
    INTERNAL_SEPARATOR,
    FieldSplit,
    block_of,
    joined,
    split_lines,
    strip_newlines,
    with_newlines,
)
from jobrunner.connectors.sequence_file import SequenceFile, read_header
from jobrunner.data.formats.detection import HEAD_BYTES, detect_content
from jobrunner.data.formats.inputs import FileInputFormat, FileSource, SeekingFormat
from jobrunner.data.formats.lazy_imports import arrow, np, pa
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.blocks import LineFormat, LineSource
from jobrunner.data.formats.textual.lines import BatchReader
from jobrunner.data.storage.filesystem import open_input, read_exactly, read_head
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.spec.plan_values import InputFile

if TYPE_CHECKING:
    from jobrunner.data.columns.arrow import Integers

_LF = ord("\n")
_CR = ord("\r")
_SCAN_BYTES = 1 << 20

# A remainder of up to this share of the split size does not get a split of its own.
_REMAINDER_SHARE_MAX = 0.1


def _equal_starts(file: InputFile, split_bytes: int, split_bytes_min: int) -> Sequence[int]:
    count = min(math.ceil(file.bytes / split_bytes - _REMAINDER_SHARE_MAX), file.bytes // split_bytes_min)
    return [file.bytes * number // count for number in range(count)] or [0]


def _batch_of(block: bytes) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays([split_lines(block)], ["line"])


class TextLines(msgspec.Struct, LineFormat, frozen=True, kw_only=True):
    """TextInputFormat and its relatives.

    separator:      Joins key and value in the lines that the mapper reads. None omits the key.
    key_separator:  Ends the key within a line, as in KeyValueTextInputFormat. None: the key is the line's offset.
    lines_per_task: Set for NLineInputFormat.
    delimiter:      Ends a record, instead of a line terminator. If it is set, files are not split.
    combines_files: True for CombineTextInputFormat.
    splits_at_cr:   If true, a carriage return ends a line.
    """

    separator: bytes | None = None
    key_separator: bytes | None = None
    lines_per_task: int = 0
    delimiter: bytes = b""
    combines_files: bool = False
    splits_at_cr: bool = True
    split_bytes_min: int = 1
    encoding: str = ""

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return _TextReader(stream, byte_range, self)

    def open_source(self) -> LineSource:
        return _TextLinesSource(self)


class _TextLinesSource(LineSource):
    format: TextLines

    @property
    def allows_splits(self) -> bool:
        return not self.format.delimiter

    @property
    def chooses_splits(self) -> bool:
        return not self.format.combines_files

    def split_starts(self, file: InputFile, context: ReadContext) -> Sequence[int]:
        if not self.format.lines_per_task:
            return _equal_starts(file, context.split_bytes, self.format.split_bytes_min)
        head = read_head(file.url, HEAD_BYTES) if file.bytes >= 0 else None
        if head is None or not detect_content(head, file.url, encoding=context.encoding).is_splittable:
            raise SpecError(f"NLineInputFormat cannot read {shown_url(file.url)}, which is not uncompressed UTF-8")
        starts = [0]
        position = 0
        lines = 0
        with open_input(file.url) as stream:
            while data := read_exactly(stream, _SCAN_BYTES):
                ends = [position + match.end() for match in re.finditer(b"\n", data)]
                # The first of these lines that completes a task.
                first = -(lines + 1) % self.format.lines_per_task
                starts += ends[first :: self.format.lines_per_task]
                position += len(data)
                lines += len(ends)
        return [start for start in starts if start < file.bytes]


class _TextReader(BatchReader):
    _format: TextLines

    def batches(self) -> Iterator[pa.RecordBatch]:
        if self._format.delimiter:
            return map(_batch_of, self._delimited_blocks())
        return map(_batch_of, self._line_blocks())

    def position(self, line: int) -> Any:
        return None

    def _line_blocks(self) -> Iterator[bytes]:
        format = self._format
        for data in self._read_range():
            if not data.endswith(b"\n"):
                data += b"\n"
            if format.splits_at_cr:
                block = with_newlines(data)
            else:
                block = data

            if format.key_separator is not None:
                keys, values = FieldSplit(format.key_separator).split(split_lines(block))
                yield self._with_keys(keys, values)
            elif format.separator is None:
                yield block
            else:
                codes = np.frombuffer(data, np.uint8)
                is_end = codes[:-1] == _LF
                if format.splits_at_cr:
                    is_end |= (codes[:-1] == _CR) & (codes[1:] != _LF)
                starts = np.append(0, np.flatnonzero(is_end) + 1)
                yield self._with_keys(self._offsets(self._offset + starts), strip_newlines(split_lines(block)))

    def _delimited_blocks(self) -> Iterator[bytes]:
        delimiter = self._format.delimiter
        pending = b""
        start = 0

        def lines(records: list[bytes]) -> bytes:
            sizes = np.fromiter(map(len, records), np.int64) + len(delimiter)
            offsets = self._offsets(self._source.text.start_offset + start + np.cumsum(sizes) - sizes)
            return self._with_keys(offsets, arrow.binary_column(records))

        for data in self._read_range():
            data = pending + data
            *records, pending = data.split(delimiter)
            if records:
                yield lines(records)
            start += len(data) - len(pending)
            if len(pending) > self._source.context.line_bytes_max:
                raise self._source.long_line_error(start)
        if pending:
            yield lines([pending])

    def _offsets(self, offsets: Integers) -> pa.Array:
        """Format offsets as a column. The first line starts at 0, even after a byte order mark."""
        offsets = np.where(offsets == self._source.text.start_offset, 0, offsets).astype(np.int64)
        return arrow.number_column(offsets).cast(pa.string()).view(pa.binary())

    def _with_keys(self, keys: pa.Array, values: pa.Array) -> bytes:
        separator = self._format.separator
        if separator is None:
            return block_of(joined(values, b"\n"))
        return block_of(joined(keys, separator, values, b"\n"))


class SequenceLines(msgspec.Struct, SeekingFormat, frozen=True, kw_only=True):
    """SequenceFileInputFormat, or SequenceFileAsTextInputFormat if `as_text`. See TextLines for `separator`."""

    separator: bytes | None
    as_text: bool
    split_bytes_min: int = 1

    head_bytes = SequenceFile.head_bytes
    description = SequenceFile.description

    def validate(self, file: InputFile, head: bytes) -> None:
        SequenceFile().validate(file, head)

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {}

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> Iterator[pa.RecordBatch]:
        header = read_header(stream)
        stream.seek(0)
        for pairs in SequenceFile().read(stream, byte_range):
            block = io.BytesIO()
            for key, value in pairs:
                key = self._text(key, header.key)
                value = self._text(value, header.value)
                # Without a mapper program, CR separates the key from the value, and LF ends the record.
                if self.separator == INTERNAL_SEPARATOR and re.search(b"[\r\n]", key + value):
                    url = byte_range.file.url
                    problem = f"the record with key {key!r:.100} has a line break, which requires a -mapper program"
                    raise BadInput(f"{shown_url(url)}: {problem}", url=url, offset=byte_range.start)
                if self.separator is None:
                    block.write(value + b"\n")
                else:
                    block.write(key + self.separator + value + b"\n")
            yield _batch_of(block.getvalue())

    def _text(self, value: object, writable: str) -> bytes:
        """Format a value as its Writable does."""
        if isinstance(value, bytes):
            if self.as_text:
                return value.hex(" ").encode()
            return value
        if isinstance(value, float):
            if writable == "FloatWritable":
                # The shortest digits that identify it among 32-bit floats.
                value = float(str(np.float32(value)))
            value = java_double(value)
        elif value is None:
            value = "(null)"
        elif isinstance(value, bool):
            value = str(value).lower()
        return str(value).encode("utf-8", "surrogateescape")

    def open_source(self) -> FileSource:
        return _SequenceLinesSource(self)


class _SequenceLinesSource(FileSource):
    format: SequenceLines
    chooses_splits = True

    def split_starts(self, file: InputFile, context: ReadContext) -> Sequence[int]:
        return _equal_starts(file, context.split_bytes, self.format.split_bytes_min)


class UnreadFiles(msgspec.Struct, FileInputFormat, frozen=True):
    """A format that gives each file a task but reads nothing, because the mapper opens the file itself."""

    decompress = False
    head_bytes = 0

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        # The indices of the files that cannot be split.
        return set()

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> Iterable[pa.RecordBatch]:
        return ()

    def open_source(self) -> FileSource:
        return _UnreadFilesSource(self)


class _UnreadFilesSource(FileSource):
    chooses_splits = True

    def split_starts(self, file: InputFile, context: ReadContext) -> Sequence[int]:
        return [0]
