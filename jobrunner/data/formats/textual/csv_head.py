"""The start of a CSV file: its dialect, the names of its columns, and where its rows begin."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.layout import Layout, LayoutError, find_layout
from jobrunner.data.formats.csv.rows import RowError, Shape, split
from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.textual.blocks import Block, Side, TextRange
from jobrunner.data.formats.textual.csv_blocks import row_blocks
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.read_ahead import remote_file_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import InputFile

_HEADER_BYTES = 1 << 14  # The size of the first read when looking for the header.
_HEADER_BYTES_MAX = 16 << 20
_EXAMINED_LINES = 16
_EXAMINED_BYTES = 1 << 18  # With this much text, a few long lines are enough to find the layout.
_QUOTED_HEADER_BYTES_MAX = 1 << 20  # For a header of several lines. A longer one has an unclosed quote.


class Head(msgspec.Struct, frozen=True):
    layout: Layout
    names: Sequence[str]
    rows_offset: int = 0  # The offset after the title and the header.

    def rows_in(self, blocks: Iterable[Block]) -> Iterator[Block]:
        """Yield blocks without the lines above the rows."""
        for block in blocks:
            skipped_bytes = max(0, self.rows_offset - block.offset)
            if skipped_bytes < len(block.data):
                yield replace(block, offset=block.offset + skipped_bytes, data=block.data[skipped_bytes:])


def head_for_rows(options: CsvOptions, file: InputFile, context: ReadContext, stream: BinaryIO) -> Head:
    """Like `read_head`, but read nothing if the options leave nothing to infer."""
    if options.delimiter and options.names and not options.header and not options.skip_rows:
        return Head(Layout(dialect=options.open_source().dialect), options.names)
    return read_head(options, file, context, stream)


def read_head(options: CsvOptions, file: InputFile, context: ReadContext, stream: BinaryIO | None = None) -> Head:
    """Read the start of a file, without moving its open `stream`. Raises BadInput."""
    csv_source = options.open_source()
    remote = remote_file_of(stream) if stream else None
    with remote.reopen() if remote else open_input(file) as own_stream:
        # Every task of a file reads its header, so none counts it.
        whole_file = ByteRange(file, 0, UNBOUNDED_SIZE, replace(context, counters={}))
        source = TextRange(own_stream, whole_file, options, block_bytes=HEAD_BYTES)
        data = _first_lines(source, options)

    dialect = replace(csv_source.dialect, delimiter=csv_source.delimiter_of(file))
    lines = list(dialect.text_lines(source.text.decode_losslessly(data)[0]))
    try:
        layout = find_layout(lines, options, dialect)
    except LayoutError as error:
        raise BadInput(f"{shown_url(file.url)}, {error}", url=file.url, offset=0) from None

    above_rows = dialect.lines(data)[: layout.skipped_lines + layout.header_lines]
    rows_offset = source.text.start_offset + sum(map(len, above_rows))
    header = b"".join(above_rows[layout.skipped_lines :])
    # Nothing can be wrong with a plain header, and a source may have many small files.
    if dialect.has_quotes(header) or dialect.has_escapes(header) or not header.isascii():
        _check_header(source, Block(rows_offset - len(header), header, Side.INSIDE), layout, options)
    return Head(layout, options.names or layout.names, rows_offset)


def row_dialect(layout: Layout, options: CsvOptions, *, infers_types: bool = False) -> Dialect:
    """Return the dialect in which a task reads the rows of a file."""
    dialect = layout.dialect
    # Most programs do not quote tab-separated text, in which two stray quotes would swallow the rows between.
    is_quoted_tsv = dialect.delimiter == "\t" and bool(dialect.quote)
    return replace(
        dialect,
        empty_is_null=infers_types and not dialect.is_database_text,
        fills_ragged=options.ragged == "fill",
        allows_line_breaks=not is_quoted_tsv or options.multiline,
    )


def _check_header(source: TextRange, header: Block, layout: Layout, options: CsvOptions) -> None:
    """Raise BadInput if the header is no proper row. It cannot be skipped like one."""
    try:
        blocks = list(row_blocks(source, [header], row_dialect(layout, options), Shape(layout.first_row), split))
    except RowError as error:
        raise source.fatal_error_at(error.offset, error.reason) from None
    for row in chain.from_iterable(block.rows.bad.values() for block in blocks):
        raise source.fatal_error_at(header.offset, row.reason)


def _first_lines(source: TextRange, options: CsvOptions) -> bytes:
    """Return enough complete lines to find the layout. Raises BadInput if the first row is needed, but too long."""
    needs_first_row = options.open_source().has_header or not options.names
    dialect = options.open_source().dialect
    line_bytes_max = source.context.line_bytes_max
    data = source.text.head
    while block := read_exactly(source.text.file, max(_HEADER_BYTES, len(data))):
        data += block
        *lines, last_line = dialect.lines(data)
        rest = b"".join(lines[options.skip_rows :]).lstrip()
        offset = source.text.start_offset + len(data) - len(last_line)
        # An odd number of quotes means that the first row may go on.
        quote_counts = accumulate(line.count(options.quote.encode()) for line in rest.splitlines())
        is_open = bool(options.quote) and all(count % 2 for count in quote_counts)
        has_enough = len(lines) >= options.skip_rows + _EXAMINED_LINES or len(rest) >= _EXAMINED_BYTES
        if rest and has_enough and (not is_open or len(rest) > _QUOTED_HEADER_BYTES_MAX):
            return b"".join(lines)
        if len(last_line) > min(line_bytes_max, _HEADER_BYTES_MAX):
            if rest or not needs_first_row:
                return b"".join(lines)
            if len(last_line) > line_bytes_max:
                raise source.long_line_error(offset)
            reason = f"a header has at most {_HEADER_BYTES_MAX >> 20} MiB; if the file has none, pass names="
            raise source.fatal_error_at(offset, reason)
    return data
