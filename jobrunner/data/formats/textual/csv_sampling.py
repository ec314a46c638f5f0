"""The rows of CSV files from which the submitter infers types.

They are all rows of a small input, and otherwise evenly spaced windows in evenly spaced files. The sample depends only
on the files, never on the splits or the settings that choose them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE
from jobrunner.data.formats.file_checks import sample_of
from jobrunner.data.formats.lazy_imports import arrow, pa
from jobrunner.data.formats.read_context import ByteRange, ReadContext, ignore_record
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_reader import CsvBatchReader
from jobrunner.data.formats.textual.csv_sample import (
    SAMPLE_BLOCK_BYTES,
    SAMPLE_BYTES,
    SAMPLED_FILES,
    WINDOWS,
    may_span_lines,
)
from jobrunner.data.formats.textual.lines import line_numbers
from jobrunner.data.storage.filesystem import is_file_server, open_input, read_exactly, reading_ahead
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

# A message gives a byte instead of a line if finding the line means reading more than this.
_LOCAL_SCAN_BYTES_MAX = 256 << 20
_REMOTE_SCAN_BYTES_MAX = 1 << 20


class SampledBlock(msgspec.Struct, frozen=True):
    url: str
    delimiter: str
    batch: pa.RecordBatch
    positions: RecordReader
    empty_row: RecordPosition | None  # The first row that has only delimiters.
    is_last: bool = False  # It has the last row of its file.

    def position(self, row: int) -> RecordPosition:
        position = self.positions.position(row)
        assert position is not None
        return position


class Sample(msgspec.Struct, frozen=True):
    blocks: list[SampledBlock]
    has_all_rows: bool
    delimiters: set[str]
    options: CsvOptions
    encoding: str

    def column(self, name: str) -> pa.Array:
        """Return a column's text, from the files that have it."""
        return pa.concat_arrays([arrow.text_column([]), *(block.batch[name] for block in self._blocks_with(name))])

    def by_delimiter(self) -> list[Sample]:
        """Divide the sample by the files' delimiters."""
        groups = ([block for block in self.blocks if block.delimiter == each] for each in sorted(self.delimiters))
        return [msgspec.structs.replace(self, blocks=blocks) for blocks in groups]

    def place_in_column(self, name: str, row: int) -> str:
        """Return the file and the line of a row of `column(name)`."""
        for block in self._blocks_with(name):
            if row < len(block.batch):
                break
            row -= len(block.batch)
        return self.place(block.position(row))

    def place(self, position: RecordPosition) -> str:
        if position.offset > (_LOCAL_SCAN_BYTES_MAX if is_local(position.url) else _REMOTE_SCAN_BYTES_MAX):
            return f"{shown_url(position.url)}, byte {position.offset}"
        (line,) = line_numbers(position.url, self.options, [position.offset], encoding=self.encoding)
        return f"{shown_url(position.url)}, line {line}"

    def _blocks_with(self, name: str) -> Iterator[SampledBlock]:
        return (block for block in self.blocks if block.batch.schema.get_field_index(name) >= 0)


class _SampleReader(CsvBatchReader):
    text_bytes = 0  # The decompressed bytes read so far.
    is_at_end = False
    has_multiline_rows = False  # A field spans lines, so a line need not start a row.

    # The job refuses line breaks and equal names, if it must. Here, that would only spoil the other columns' types.
    _allows_line_breaks = True

    @cached_property
    def _column_types(self) -> dict[str, str]:
        return self._wanted_types()

    def _block_bytes(self) -> int:
        return SAMPLE_BLOCK_BYTES

    def _place(self, offset: int) -> str:
        # No error of a sample is shown, so it is not worth a scan of the file.
        return f"byte {offset}"

    def _decode_undecodable(self, data: bytes, error: UnicodeDecodeError) -> str:
        # Tasks report undecodable lines. Skipping or counting them here would only be slow.
        return data.decode(self._text.encoding, "replace")

    def sample_file(self, budget_bytes: int) -> list[SampledBlock]:
        """Return about `budget_bytes` of the file's rows."""
        file = self._range.file
        is_seekable = file.bytes != UNSIZED and not is_file_server(file.url)
        is_splittable = self.options.is_splittable(file, read_exactly(self._stream, HEAD_BYTES))
        self._stream.seek(0)
        if file.bytes <= budget_bytes or not is_seekable or not is_splittable:
            return self._first_blocks(budget_bytes)
        window_bytes = max(SAMPLE_BLOCK_BYTES, budget_bytes // WINDOWS)
        blocks = self._first_blocks(window_bytes)
        self.text_bytes = budget_bytes
        self.is_at_end = False
        if self.has_multiline_rows:
            return blocks

        strict_context = replace(self._range.context, counters={}, skip_record=None)
        windows = max(2, budget_bytes // window_bytes)
        for window in range(1, windows):
            start = (file.bytes - window_bytes) * window // (windows - 1)
            self._stream.seek(0)
            byte_range = ByteRange(file, start, start + window_bytes, strict_context)
            reader = _SampleReader(self._stream, byte_range, self.options)
            # Reading the header again could download the whole file.
            if "_head" in vars(self):
                reader._head = self._head
            rows = reader._first_blocks(UNBOUNDED_SIZE)
            if not reader.has_multiline_rows:
                blocks += rows
        return blocks

    def _empty_row(self) -> RecordPosition | None:
        delimiters = self._delimiter.encode() * (len(self.names()) - 1)
        match = re.search(b"\n%b\r?\n" % re.escape(delimiters), b"\n%b\n" % self._data) if delimiters else None
        return RecordPosition(self.url, self._offset + match.start()) if match else None

    def _first_blocks(self, text_bytes: int) -> list[SampledBlock]:
        """Return the rows in about the first `text_bytes` of the range, or those before an error."""
        blocks = []
        # A task will handle the error later, according to the job's settings.
        with suppress(BadInput):
            for batch in self.batches():
                positions = self.positions(len(batch))
                blocks.append(SampledBlock(self.url, self._delimiter, batch, positions, self._empty_row()))
                self.text_bytes += len(self._data)
                self.has_multiline_rows |= may_span_lines(
                    self._data, quote=self.options.quote, escape=self.options.escape
                )
                if self.text_bytes >= text_bytes:
                    return blocks
            self.is_at_end = True
        if blocks and self.is_at_end and self._range.end >= self._range.file.bytes:
            blocks[-1] = replace(blocks[-1], is_last=True)
        return blocks


def sampled_files(files: Sequence[InputFile], *, required: set[InputFile]) -> Sequence[InputFile]:
    are_local = all(is_local(file.url) and file.bytes != UNSIZED for file in files)
    if are_local and sum(file.bytes for file in files) <= SAMPLE_BYTES:
        files = sample_of(files)
    else:
        files = files[:: -(-len(files) // SAMPLED_FILES)]
    return sorted({*files, *required}, key=lambda file: (file.bytes, file.url))


def take_sample(options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext) -> Sample:
    """Return a sample of the named columns. A file's unused budget goes to later files."""
    untyped_options = replace(options, types={}).with_columns(pa.schema([(name, pa.string()) for name in names]))
    context = replace(context, errors="replace")
    blocks = []
    delimiters = set()
    has_all_rows = True
    remaining_bytes = SAMPLE_BYTES
    with reading_ahead((file, RemoteFile.expect_start) for file in files):
        for number, file in enumerate(files):
            budget_bytes = max(SAMPLE_BLOCK_BYTES, remaining_bytes // (len(files) - number))
            with open_input(file) as stream:
                lenient_context = replace(context, counters={}, skip_record=ignore_record)
                reader = _SampleReader(stream, ByteRange(file, 0, UNBOUNDED_SIZE, lenient_context), untyped_options)
                blocks += reader.sample_file(budget_bytes)
            remaining_bytes -= reader.text_bytes
            has_all_rows &= reader.is_at_end
            delimiters.add(reader.layout.delimiter)
    return Sample(blocks, has_all_rows, delimiters, options, context.encoding)
