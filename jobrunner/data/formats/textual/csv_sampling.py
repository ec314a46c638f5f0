"""The rows of CSV files from which the submitter infers types.

They are all rows of a small input, and otherwise evenly spaced windows in evenly spaced files. The sample depends only
on the files, never on the splits or the settings that choose them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.csv.arrow_rows import split_with_arrow
from jobrunner.data.formats.csv.quotes import may_span_lines
from jobrunner.data.formats.csv.rows import RowError, Shape
from jobrunner.data.formats.csv.sample import Sample, SampledBlock
from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE
from jobrunner.data.formats.file_checks import sample_of
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.textual.blocks import BATCH_BYTES, TextRange, line_numbers
from jobrunner.data.formats.textual.csv_blocks import RowBlock, row_blocks
from jobrunner.data.formats.textual.csv_head import Head, head_for_rows, row_dialect
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_sample import (
    SAMPLE_BLOCK_BYTES,
    SAMPLE_BYTES,
    SAMPLED_FILES,
    WINDOWS,
)
from jobrunner.data.storage.filesystem import is_file_server, open_input, read_exactly, reading_ahead
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

# A message gives a byte instead of a line if finding the line means reading more than this.
_LOCAL_SCAN_BYTES_MAX = 256 << 20
_REMOTE_SCAN_BYTES_MAX = 1 << 20

_COLUMN_BYTES = 1 << 10


class _Window(msgspec.Struct):
    """The sampled rows of a byte range."""

    blocks: list[SampledBlock] = []
    text_bytes: int = 0  # Their size, decompressed.
    is_at_end: bool = False
    has_multiline_rows: bool = False  # A field spans lines, so a line need not start a row.


def sampled_files(files: Sequence[InputFile], *, required: set[InputFile]) -> Sequence[InputFile]:
    are_local = all(is_local(file.url) and file.bytes != UNSIZED for file in files)
    if are_local and sum(file.bytes for file in files) <= SAMPLE_BYTES:
        files = sample_of(files)
    else:
        files = files[:: -(-len(files) // SAMPLED_FILES)]
    return sorted({*files, *required}, key=lambda file: (file.bytes, file.url))


def take_sample(options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext) -> Sample:
    """Return a sample of the named columns. A file's unused budget goes to later files."""
    # Tasks report undecodable lines.
    context = replace(context, errors="replace", counters={})
    blocks = []
    delimiters = set()
    has_all_rows = True
    remaining_bytes = SAMPLE_BYTES
    with reading_ahead((file, RemoteFile.expect_start) for file in files):
        for number, file in enumerate(files):
            budget_bytes = max(SAMPLE_BLOCK_BYTES, remaining_bytes // (len(files) - number))
            with open_input(file) as stream:
                head = head_for_rows(options, file, context, stream)
                read = partial(_read_window, stream, options, head, Shape(head.names, set(names)))
                is_splittable = options.is_splittable(file, read_exactly(stream, HEAD_BYTES))
                window = _sample_file(read, file, context, budget_bytes, is_splittable=is_splittable)
            blocks += window.blocks
            remaining_bytes -= window.text_bytes
            has_all_rows &= window.is_at_end
            delimiters.add(head.layout.dialect.delimiter)
    return Sample(blocks, has_all_rows, delimiters)


def _sample_file(
    read: Callable[[ByteRange, int], _Window],
    file: InputFile,
    context: ReadContext,
    budget_bytes: int,
    *,
    is_splittable: bool,
) -> _Window:
    """Return about `budget_bytes` of a file's rows."""
    whole_file = ByteRange(file, 0, UNBOUNDED_SIZE, context)
    if file.bytes == UNSIZED or file.bytes <= budget_bytes or not is_splittable or is_file_server(file.url):
        return read(whole_file, budget_bytes)

    window_bytes = max(SAMPLE_BLOCK_BYTES, budget_bytes // WINDOWS)
    first = read(whole_file, window_bytes)
    count = 1 if first.has_multiline_rows else max(2, budget_bytes // window_bytes)
    for number in range(1, count):
        start = (file.bytes - window_bytes) * number // (count - 1)
        window = read(ByteRange(file, start, start + window_bytes, context), UNBOUNDED_SIZE)
        if not window.has_multiline_rows:
            first.blocks += window.blocks
    return _Window(first.blocks, budget_bytes)


def _read_window(
    stream: BinaryIO, options: CsvOptions, head: Head, shape: Shape, byte_range: ByteRange, bytes_max: int
) -> _Window:
    """Return the rows in about the first `bytes_max` of a range, or those before an error."""
    window = _Window()
    # The job refuses line breaks, if it must. Here, that would only spoil the columns' types.
    dialect = replace(row_dialect(head.layout, options, infers_types=True), allows_line_breaks=True)
    stream.seek(0)
    # A task will handle the error later, according to the job's settings.
    with suppress(BadInput, RowError):
        # Each block costs time for each column, so a wide file gets larger ones.
        block_bytes = min(BATCH_BYTES, max(SAMPLE_BLOCK_BYTES, _COLUMN_BYTES * len(head.names)))
        source = TextRange(stream, byte_range, options, block_bytes=block_bytes)
        for block in row_blocks(source, head.rows_in(source.blocks(0)), dialect, shape, split_with_arrow):
            # A later window may have started inside a field.
            if block.rows.bad and byte_range.start:
                return window
            place = partial(_place, source.url, options, block, encoding=byte_range.context.encoding)
            window.blocks.append(SampledBlock(shown_url(source.url), head.names, block.rows, place))
            window.text_bytes += len(block.data)
            window.has_multiline_rows |= may_span_lines(block.rows.data, dialect)
            if window.text_bytes >= bytes_max:
                return window
        window.is_at_end = True
        if window.blocks and byte_range.end >= byte_range.file.bytes:
            window.blocks[-1] = replace(window.blocks[-1], is_last=True)
    return window


def _place(url: str, options: CsvOptions, block: RowBlock, index: int, *, encoding: str) -> str:
    offset = block.offset_of(index)
    if offset > (_LOCAL_SCAN_BYTES_MAX if is_local(url) else _REMOTE_SCAN_BYTES_MAX):
        return f"{shown_url(url)}, byte {offset}"
    (line,) = line_numbers(url, options, [offset], encoding=encoding)
    return f"{shown_url(url)}, line {line}"
