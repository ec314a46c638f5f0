"""The rows of a byte range of a CSV file, block by block. Tasks and the submitter's sampler both read these.

A row belongs to the byte range in which it starts and must also end there, so splitting a file inside a quoted field
raises an error. `Csv(multiline=True)` disables splitting. A compressed file is read from its start, so its rows may
cross a boundary. Such rows belong to the range in which their last line starts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import accumulate

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.quotes import has_open_line, plain_size
from jobrunner.data.formats.csv.rows import QUOTE_ADVICE, BadRow, RowError, Rows, Shape, stays_open, with_placeholders
from jobrunner.data.formats.textual.blocks import Block, Side, TextRange
from jobrunner.data.storage.listing import is_job_output
from jobrunner.support.spec.column_types import COLUMNS_MAX

MULTILINE_ADVICE = "if fields contain line breaks, pass multiline=True to read the file without splitting it"

_FIELDS_MAX = 100 * COLUMNS_MAX  # More delimiters in a line would exhaust the memory before the row is refused.

type Splitter = Callable[[bytes, Dialect, Shape], Rows]


class RowBlock(msgspec.Struct, frozen=True, dict=True):
    """Complete rows, and their place in the file."""

    offset: int
    data: bytes  # In the file's encoding.
    rows: Rows

    @cached_property
    def starts(self) -> Sequence[int]:
        """The offset of each row in `data`, and then the end of the last."""
        return _moved(self.rows.starts, self.rows.dialect, source=self.rows.data, target=self.data)

    def offset_of(self, index: int) -> int:
        return self.offset + int(self.starts[min(index, len(self.starts) - 1)])

    def row_data(self, index: int) -> bytes:
        return self.data[self.starts[index] : self.starts[index + 1]]


def _moved(offsets: Sequence[int], dialect: Dialect, *, source: bytes, target: bytes) -> Sequence[int]:
    """Convert the offsets of lines to those in the same text with another encoding."""
    if source == target:
        return offsets
    line_offsets = (accumulate(map(len, dialect.lines(data)), initial=0) for data in (source, target))
    moved = dict(zip(*line_offsets, strict=True))
    return [moved[offset] for offset in offsets]


def row_blocks(
    source: TextRange, blocks: Iterable[Block], dialect: Dialect, shape: Shape, split: Splitter
) -> Iterator[RowBlock]:
    """Yield the rows that belong to a range. An incomplete row waits for the next block. Raises RowError, BadInput."""
    pending: list[bytes] = []
    offset = 0  # Of `pending`, or else of the block.
    is_after_malformed = False
    for block in blocks:
        if block.side is Side.AFTER:
            return
        offset = offset if pending else block.offset
        # Parsing the whole row again for each block would take many times its size in memory.
        if pending and _stays_open(source, block, dialect, row_offset=offset):
            pending.append(block.data)
            continue

        data = b"".join([*pending, block.data])
        text = source.as_utf8(data)
        if is_after_malformed and has_open_line(text, dialect):
            raise RowError(offset, "unbalanced quotes, after a row that was skipped for malformed quoting")
        splitter = split if block.side is Side.INSIDE else partial(_skip, split)
        try:
            rows = _split_at(offset, data, text, dialect, shape, splitter)
        except RowError:
            # Our own files are well-formed. Finding out takes requests, so it waits until it matters.
            if dialect.allows_line_breaks or is_after_malformed or not is_job_output(source.url):
                raise
            dialect = replace(dialect, allows_line_breaks=True)
            rows = _split_at(offset, data, text, dialect, shape, splitter)
        if any(row.is_malformed for row in rows.bad.values()):
            # A quote that is open later may be the missing end of the malformed row.
            is_after_malformed = True
            dialect = replace(dialect, allows_line_breaks=False)

        (size,) = _moved([len(rows.data)], dialect, source=text, target=data) if rows.data != text else [len(data)]
        if block.side is Side.INSIDE and size:
            complete = RowBlock(offset, data[:size], rows)
            yield complete if text is data else _with_undecodable(source, complete, shape, split)
        pending = [data[size:]] if size < len(data) else []
        offset += size

    if pending:
        raise _unclosed_error(offset, "in the file" if source.end >= source.size else "in its split", dialect)


def _skip(split: Splitter, text: bytes, dialect: Dialect, shape: Shape) -> Rows:
    """Find only where the rows of an earlier range end, which rarely takes parsing."""
    if size := plain_size(text, dialect):
        return Rows(data=text[:size], dialect=dialect, width=len(shape.names), columns={}, count=0, bad={})
    return split(text, dialect, Shape(shape.names))


def _split_at(offset: int, data: bytes, text: bytes, dialect: Dialect, shape: Shape, split: Splitter) -> Rows:
    """Split the `text` of a block. Raises RowError, with an offset in the file."""
    delimiter = dialect.delimiter.encode()
    if len(text) > _FIELDS_MAX and max(line.count(delimiter) for line in text.split(b"\n")) > _FIELDS_MAX:
        raise RowError(offset, f"a row has far more than {COLUMNS_MAX} fields; check delimiter=")
    try:
        return split(text, dialect, shape)
    except RowError as error:
        (start,) = _moved([error.offset], dialect, source=text, target=data)
        raise RowError(offset + start, error.reason) from None


def _stays_open(source: TextRange, block: Block, dialect: Dialect, *, row_offset: int) -> bool:
    try:
        is_open = stays_open(source.as_utf8(block.data), dialect)
    except RowError as error:
        raise _unclosed_error(row_offset, f"properly ({error.reason.partition(';')[0]})", dialect) from None
    bytes_max = source.context.line_bytes_max
    if is_open and block.offset + len(block.data) - row_offset > bytes_max:
        raise _unclosed_error(row_offset, f"within input.line_bytes_max = {bytes_max} bytes", dialect)
    return is_open


def _unclosed_error(offset: int, where: str, dialect: Dialect) -> RowError:
    if not dialect.quote:
        return RowError(offset, f"unterminated row: it does not end {where}; {MULTILINE_ADVICE}")
    return RowError(offset, f"unterminated quoted field: its quote is not closed {where}; close it, or {QUOTE_ADVICE}")


def _with_undecodable(source: TextRange, block: RowBlock, shape: Shape, split: Splitter) -> RowBlock:
    """Count the lines of a block that cannot be decoded, or make their rows bad, as `input.errors` says."""
    if source.is_decodable(block.data):
        return block
    if source.context.errors != "strict":
        source.count_undecodable(block.data)
        return block
    rows = block.rows
    bad = {index: BadRow(reason) for index, reason in source.undecodable_records(block.data, block.starts).items()}
    if source.context.skip_record is None:
        # Advice to skip such rows would lose all that have an accent, although only the encoding is wrong.
        raise RowError(block.offset_of(min(bad)), bad[min(bad)].reason)
    others = split(with_placeholders(rows.data, rows.starts, bad, rows.dialect, rows.width), rows.dialect, shape)
    return replace(block, rows=replace(others, data=rows.data, bad={**others.bad, **bad}))
