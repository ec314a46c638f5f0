"""The division of a block of CSV into rows and fields.

A block is UTF-8, in which lone surrogates are allowed. It starts with a row, and ends with a line. A blank line is no
row, except in a file of one column. The index of a row counts the bad rows before it too.

A malformed row is merely bad if it surely ends with its line. Otherwise later lines may belong to it, so skipping it
could turn the rest of a field into rows, and `RowError` is raised.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from typing import Any, cast

import msgspec

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.quotes import has_open_line, has_plain_lines, plain_size, stray_quotes
from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.formats.record_places import index_among, line_starts, without_indices
from jobrunner.support.error_text import counted

QUOTE_ADVICE = 'pass quote="" if quotes are ordinary characters, or multiline=True if fields contain line breaks'


class RowError(ValueError):
    """A row whose end is unknown."""

    def __init__(self, offset: int, reason: str) -> None:
        self.offset = offset
        self.reason = reason


class BadRow(msgspec.Struct, frozen=True):
    reason: str
    advice: str = ""  # For a row with the wrong number of fields.
    is_malformed: bool = False


class Shape(msgspec.Struct, frozen=True):
    """The columns of a file."""

    names: Sequence[str]
    wanted: Collection[str] = ()


class Rows(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The complete rows of a block. The rest of the block is the start of a row, which the next block continues."""

    data: bytes
    dialect: Dialect
    width: int
    columns: Mapping[str, Any]  # The wanted fields of the good rows, as sequences or as Arrow's strings.
    count: int  # The number of good rows.
    bad: Mapping[int, BadRow]

    @cached_property
    def starts(self) -> Sequence[int]:
        """The offset of each row, and then the end of the last."""
        if (
            self.data
            and has_plain_lines(self.data, self.dialect)
            and malformed_lines(self.data, self.dialect) is not None
        ):
            return plain_starts(self.data, self.dialect, self.width)
        return [*(start for start, _ in _scan(self.data, self.dialect, self.width)), len(self.data)]

    @cached_property
    def _bad_indices(self) -> list[int]:
        return sorted(self.bad)

    def index_of(self, good_row: int) -> int:
        return index_among(self._bad_indices, good_row)


def split(block: bytes, dialect: Dialect, shape: Shape) -> Rows:
    """Split a block into columns of Python's strings. Raises RowError."""
    width = len(shape.names)
    has_quotes = dialect.has_quotes(block)
    bad: dict[int, BadRow] = {}
    columns: Sequence[Sequence[str | None]] | None = None
    if not (has_quotes or dialect.is_database_text or dialect.skips_spaces):
        columns = _unquoted_columns(_text_of(block), dialect.delimiter, width)
    if columns is None:
        block, good, bad = _parse(block, dialect, width)
        columns = list(zip(*good, strict=True)) or [()] * width

    wanted = {name: column for name, column in zip(shape.names, columns, strict=True) if name in shape.wanted}
    if dialect.is_padded:
        wanted = {name: [field and field.rstrip(" ") for field in column] for name, column in wanted.items()}
    # With quotes, the parser has told the two kinds of empty fields apart.
    if dialect.empty_is_null and not has_quotes:
        wanted = {name: [field or None for field in column] for name, column in wanted.items()}
    return Rows(data=block, dialect=dialect, width=width, columns=wanted, count=len(columns[0]), bad=bad)


def _text_of(block: bytes) -> str:
    return block.decode("utf-8", "surrogatepass")


def _unquoted_columns(text: str, delimiter: str, width: int) -> list[list[str]] | None:
    """Split unquoted lines into columns. Return None if a line is blank or does not have `width` fields."""
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    text = text.removesuffix("\n")
    # Each newline becomes a field of its own.
    marked = text.replace("\n", f"{delimiter}\n{delimiter}")
    newlines = (len(marked) - len(text)) // 2
    fields = marked.split(delimiter)
    step = width + 1
    if width < 2 or len(fields) != step * newlines + width:
        return None
    if fields[width::step].count("\n") != newlines:
        return None
    return [fields[number::step] for number in range(width)]


def _parse(block: bytes, dialect: Dialect, width: int) -> tuple[bytes, list[Any], dict[int, BadRow]]:
    """Return the complete rows of a block, the fields of the good ones, and the bad ones. Raises RowError."""
    complete = block
    if dialect.has_quotes(block) and block.count(dialect.quote.encode()) % 2:
        complete = block[: plain_size(block, dialect) or None]

    # Most blocks need no look at single rows, which is much slower.
    reader = dialect.reader(dialect.text_lines(_text_of(complete)))
    with suppress(csv.Error):
        rows: list[Any] = list(reader)
        widths = set(map(len, rows))
        has_allowed_lines = dialect.allows_line_breaks or reader.line_num == len(rows)
        if has_allowed_lines and widths == {width}:
            return complete, rows, {}
        # The fields do not show whether a single blank one had quotes.
        if has_allowed_lines and width > 1 and all(row[0] and row[0].strip() for row in rows if len(row) == 1):
            return complete, *_fit(list(filter(None, rows)), dialect, width)

    rows = []
    for start, row in _scan(block, dialect, width):
        if row is None:
            return block[:start], *_fit(rows, dialect, width)
        rows.append(row)
    return block, *_fit(rows, dialect, width)


def _fit(rows: list[Any], dialect: Dialect, width: int) -> tuple[list[Any], dict[int, BadRow]]:
    """Return the rows that have `width` fields or can be given them, and the others by their index."""
    bad = {}
    for index, row in [(index, row) for index, row in enumerate(rows) if type(row) is BadRow or len(row) != width]:
        if type(row) is BadRow:
            bad[index] = row
        elif not row:
            rows[index] = [None if dialect.empty_is_null else ""]
        elif dialect.fills_ragged and not _has_extra_value(row, width):
            rows[index] = row[:width] + [None] * (width - len(row))
        else:
            bad[index] = ragged_row(row, width)
    return without_indices(rows, bad), bad


def _has_extra_value(row: Sequence[str | None], width: int) -> bool:
    return any(field and field.strip() for field in row[width:])


def ragged_row(row: Sequence[str | None], width: int) -> BadRow:
    advice = 'to accept such rows, pass ragged="fill"'
    if _has_extra_value(row, width):
        advice = "quote the fields that contain the delimiter, or check delimiter= and skip_rows="
    return BadRow(f"{counted(len(row), 'field')}, expected {width}", advice)


# --- row by row ------------------------------------------------------------------------------------------------------


class _WatchedLines:
    """The input of a `csv.reader`. If the reader fails after the lines have run out, they end inside a field."""

    def __init__(self, lines: Iterable[bytes]) -> None:
        self._lines = iter(lines)
        self.last = b""
        self.offset = 0
        self.has_run_out = False

    def __iter__(self) -> Iterator[str]:
        for line in self._lines:
            self.last = line
            self.offset += len(line)
            yield _text_of(line)
        self.has_run_out = True


def _scan(block: bytes, dialect: Dialect, width: int) -> Iterator[tuple[int, list[str] | BadRow | None]]:
    """Yield the offset and the fields of each row, or None for an incomplete one. Raises RowError."""
    # A caller may want only the first row of a large block.
    lines = _WatchedLines(dialect.lines(block) if b"\r" in block else io.BytesIO(block))
    reader = dialect.reader(lines)
    spaces = dialect.spaces
    is_after_malformed = False
    while (start := lines.offset) < len(block):
        row: list[str] | BadRow
        try:
            row = next(reader)
        except csv.Error as error:
            row = _malformed_row(error, block[start : lines.offset], dialect)
            # An error ends the generator that rewrites escapes.
            reader = dialect.reader(lines)

        spans_lines = lines.has_run_out or start + len(lines.last) < lines.offset
        if spans_lines and (is_after_malformed or not dialect.allows_line_breaks):
            raise RowError(start, f"a quoted field does not end in its line; {QUOTE_ADVICE}")
        if isinstance(row, BadRow) and not lines.has_run_out and not is_after_malformed:
            if spans_lines or has_open_line(block[start:], dialect):
                raise RowError(start, row.reason)
            is_after_malformed = True
        if spans_lines or width == 1 or lines.last.strip(spaces):
            yield start, None if lines.has_run_out else row


def _malformed_row(error: csv.Error, data: bytes, dialect: Dialect) -> BadRow:
    reason = f"invalid CSV row: {error}"
    if b'\\"' in data and not dialect.escape:
        reason += "; if quotes are escaped, pass the escape character as escape="
    if dialect.quote and "escape sequence" not in reason:
        reason += '; if quotes are ordinary characters, pass quote=""'
    return BadRow(reason, is_malformed=True)


def stays_open(block: bytes, dialect: Dialect) -> bool:
    """Return whether a field that is open before a block is still open after it. Raises RowError."""
    if dialect.quote and not dialect.has_quotes(block):
        return True
    _, row = next(_scan(dialect.quote.encode() + block, dialect, width=1))
    if isinstance(row, BadRow):
        raise RowError(0, row.reason)
    return row is None


# --- blocks with few bad rows ----------------------------------------------------------------------------------------


def malformed_lines(block: bytes, dialect: Dialect) -> dict[int, BadRow] | None:
    """Return the lines that have stray quotes, by offset, or None unless each is a malformed row of its own."""
    strays = stray_quotes(block, dialect)
    if len(strays) and (not has_plain_lines(block, dialect) or has_open_line(block, dialect)):
        return None
    malformed = {}
    for position in strays:
        start = block.rfind(b"\n", 0, position) + 1
        if start not in malformed:
            line = block[start : block.find(b"\n", start) + 1 or None]
            ((_, row),) = _scan(line, msgspec.structs.replace(dialect, allows_line_breaks=True), width=1)
            if not isinstance(row, BadRow):
                return None
            malformed[start] = row
    return malformed


def plain_starts(block: bytes, dialect: Dialect, width: int) -> Sequence[int]:
    """Like `Rows.starts`, for a block whose quotes show where its rows end."""
    starts = line_starts(block, quote=dialect.quote, blank=dialect.spaces if width > 1 else b"")
    return cast(Sequence[int], np.append(starts, len(block)))


def with_placeholders(
    block: bytes, starts: Sequence[int], indices: Iterable[int], dialect: Dialect, width: int
) -> bytes:
    """Replace some rows by one that has a field too many. Any parser then omits them, and no index changes."""
    placeholder = f"{dialect.delimiter * width}é\n".encode()  # é cannot be a delimiter, quote or escape.
    spans = [(0, 0), *((starts[index], starts[index + 1]) for index in sorted(indices)), (len(block), 0)]
    return placeholder.join(block[start:end] for (_, start), (end, _) in pairwise(spans))
