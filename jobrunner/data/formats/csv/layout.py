"""The layout of a delimited file: its delimiter, and where its header is. It follows from the file's first lines.

The submitter and every task call `find_layout` with the same lines, so they agree without sending anything. Only what
these lines prove is inferred, and never what an option states.
"""

from __future__ import annotations

import csv
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.spellings import NULL_SPELLINGS
from jobrunner.support.spec.column_types import COLUMNS_MAX

if TYPE_CHECKING:
    from jobrunner.data.formats.textual.csv_options import CsvOptions

DELIMITERS = ",;\t|"

EXAMINED_ROWS = 64

# A number, a date or a time, as opposed to a name.
VALUE = re.compile(r"[-+($€£]?\.?\d[\d.,:/ T'+-]*(?:[eE][-+]?\d+)?[%)Z]?")

_DATE_OR_TIME = re.compile(r"\d[/:-]\d|\d\.\d+\.\d{4}")
_YEAR = re.compile(r"(1[89]|2[01])\d\d")
_SEPARATOR_LINE = re.compile(r'"?sep=([\t -~])"?[,;\s]*')  # Excel obeys it.
_WEB_PAGE = re.compile(r"\s*<(!doctype html|html[ >])", re.IGNORECASE)


class LayoutError(ValueError):
    """A file cannot be read without a further option. The message starts with the line."""


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    dialect: Dialect
    skipped_lines: int = 0  # The lines above the header, or above the first row if there is none.
    header_lines: int = 0
    first_row: Sequence[str] = ()
    inferred: Sequence[str] = ()  # What no option has stated, for the log.
    doubt: str = ""  # Another layout that is possible, for a warning. It starts with the line.

    @property
    def names(self) -> list[str]:
        """The names of the columns. A missing one follows from its position, and a repeated one is numbered."""
        cells = [cell if self.header_lines and cell.strip() else "" for cell in self.first_row]
        taken = set(cells)
        numbers = defaultdict[str, Iterator[int]](lambda: count(2))
        names: dict[str, None] = {}
        for position, cell in enumerate(cells):
            name = first_choice = cell or f"f{position}"
            while name in names or (name != cell and name in taken):
                name = f"{first_choice}_{next(numbers[first_choice])}"
            names[name] = None
        return list(names)


class _Row(msgspec.Struct, frozen=True):
    line: int  # The index of its first line.
    end: int  # The index after its last line.
    cells: list[str]  # Without the spaces around them.
    filled: int  # The number of cells that are not empty.


class _Table(msgspec.Struct, frozen=True):
    """The first rows of a file under one delimiter, starting with the header if there is one."""

    delimiter: str
    rows: Sequence[_Row]
    doubt: str = ""

    @property
    def regularity(self) -> float:
        """The share of the rows that are as wide as the first, or 0 if the delimiter does not split them."""
        widths = [len(row.cells) for row in self.rows]
        if not widths or widths[0] == 1 or set(widths[1:]) == {1}:
            return 0
        return widths.count(widths[0]) / len(widths)


def find_layout(lines: Sequence[str], options: CsvOptions, default: Dialect) -> Layout:
    """Return the layout of the file that starts with these complete lines. Raises LayoutError."""
    start = options.skip_rows
    delimiters = options.delimiter or default.delimiter + DELIMITERS.replace(default.delimiter, "")
    if lines and not start and (stated := _SEPARATOR_LINE.fullmatch(lines[0])):
        start = 1
        delimiters = options.delimiter or stated[1]

    table = _best_table(lines, start, options, delimiters)
    delimiter = table.delimiter
    dialect = replace(default, delimiter=delimiter)
    inferred = [f"delimiter={delimiter!r}"] if delimiter != default.delimiter else []
    if not table.rows:
        return Layout(dialect=dialect, skipped_lines=len(lines) if options.open_source().has_header else start)

    line = table.rows[0].line
    if len(table.rows[0].cells) > COLUMNS_MAX:
        raise LayoutError(
            f"line {line + 1}: it has more than {COLUMNS_MAX} columns; check delimiter=, or use read_text"
        )
    reader = dialect.reader(lines[line:], strict=False)
    cells = [cell or "" for cell in next(reader)]
    if not options.open_source().has_header:
        return Layout(dialect=dialect, skipped_lines=start, first_row=cells, inferred=inferred, doubt=table.doubt)

    if _WEB_PAGE.match(lines[line]):
        raise LayoutError(f"line {line + 1}: this is a web page, not CSV; check the download, or use read_text")
    if any(map(str.strip, lines[options.skip_rows : line])):
        inferred.append(f"skip_rows={line}")

    # Trimming only the names would leave a space in each value, which then matches nothing.
    is_spaced = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
    skips_spaces = is_spaced and not options.escape and f"{delimiter} " in lines[line]
    if skips_spaces:
        reader = replace(dialect, skips_spaces=True).reader(lines[line:], strict=False)
        cells = next(reader)
        dialect = replace(dialect, skips_spaces=True, is_padded=all(cell.endswith(" ") for cell in cells[:-1]))
        inferred.append("spaces after delimiters")

    names = [cell if _is_quoted(cell, lines[line], options) else cell.strip() for cell in cells]
    if len(set(names)) < len(set(cells)):
        names = cells
    return Layout(
        dialect=dialect,
        skipped_lines=line,
        header_lines=reader.line_num,
        first_row=names,
        inferred=inferred,
        doubt=_doubt_about_header(table, lines, options) or table.doubt,
    )


def _is_quoted(cell: str, line: str, options: CsvOptions) -> bool:
    return bool(options.quote) and options.quote in line and f"{options.quote}{cell}{options.quote}" in line


# --- the delimiter ---------------------------------------------------------------------------------------------------


def _best_table(lines: Sequence[str], start: int, options: CsvOptions, delimiters: str) -> _Table:
    """Return the most regular table, and of those the earliest. The first delimiter is the default, and wins ties."""
    if header := _evident_header(lines, start, options, delimiters):
        return _Table(delimiters[0], [header])
    default = _table(lines, start, options, delimiters[0])
    examined = "".join(lines[start : start + EXAMINED_ROWS])
    candidates = (each for each in delimiters[1:] if each in examined and each not in (options.quote, options.escape))
    others = [_table(lines, start, options, delimiter) for delimiter in candidates]

    tables = [table for table in (default, *others) if table.regularity]
    if options.names:
        tables = [table for table in tables if len(table.rows[0].cells) == len(options.names)]
    if not tables:
        doubts = (table.doubt for table in (default, *others) if table.doubt)
        return replace(default, doubt=next(doubts, ""))

    ranks = [(table.regularity, -table.rows[0].line) for table in tables]
    rivals = [table for table, rank in zip(tables, ranks, strict=True) if rank == max(ranks)]
    if len(rivals) == 1:
        return rivals[0]
    # The wrong delimiter cuts numbers such as 2,5 apart, or leaves them within text.
    best = max(
        rivals, key=lambda table: sum(len(cell) for row in table.rows for cell in row.cells if VALUE.fullmatch(cell))
    )
    problem = f"both {' and '.join(repr(table.delimiter) for table in rivals)} could separate the fields"
    return replace(best, doubt=f"line {best.rows[0].line + 1}: {problem}; it is read with delimiter={best.delimiter!r}")


def _evident_header(lines: Sequence[str], start: int, options: CsvOptions, delimiters: str) -> _Row | None:
    """Return the first row of a file that leaves nothing to infer. This keeps many small files cheap."""
    first = next(_rows(lines, start, options, delimiters[0]), None)
    if first is None or first.filled < max(2, len(first.cells)) or any(map(VALUE.fullmatch, first.cells)):
        return None
    if _is_comment(first) or any(delimiter in lines[first.line] for delimiter in delimiters[1:]):
        return None
    dialect = replace(options.open_source().dialect, delimiter=delimiters[0])
    rows = dialect.reader(lines[first.line : first.line + EXAMINED_ROWS], strict=False)
    return first if set(map(len, rows)) == {first.filled} else None


def _rows(lines: Sequence[str], start: int, options: CsvOptions, delimiter: str) -> Iterator[_Row]:
    """Yield the rows from line `start` on. One with malformed quotes counts as a single cell."""
    reader = replace(options.open_source().dialect, delimiter=delimiter, skips_spaces=delimiter != " ").reader(
        lines[start:]
    )
    while (line := start + reader.line_num) < len(lines):
        try:
            cells = [(cell or "").strip() for cell in next(reader)]
        except csv.Error:
            cells = [lines[line]]
        except StopIteration:
            return
        # A quoted blank is a name or a value.
        if len(cells) > 1 or lines[line].strip():
            yield _Row(line=line, end=start + reader.line_num, cells=cells, filled=sum(map(bool, cells)))


# --- the header ------------------------------------------------------------------------------------------------------


def _table(lines: Sequence[str], start: int, options: CsvOptions, delimiter: str) -> _Table:
    """Return the rows under one delimiter, without the title above them if they prove that it is one."""
    rows = list(islice(_rows(lines, start, options, delimiter), EXAMINED_ROWS))
    whole = _Table(delimiter, rows)
    if options.skip_rows or options.names or options.header is not None:
        return whole

    number = _first_full_row(rows)
    if not number:
        return whole
    header = rows[number]
    table = _Table(delimiter, rows[number:])
    above = [row for row in rows[:number] if row.filled]
    is_double_spaced = len(table.rows) > 1 and table.rows[1].line > header.end
    is_set_apart = not above or (header.line > above[-1].end and not is_double_spaced)
    if table.regularity <= 0.5 or not all(_may_be_title(row, header, is_set_apart=is_set_apart) for row in above):
        return whole

    skip = f"pass skip_rows={header.line}, delimiter={delimiter!r}"
    has_only_names = not any(map(VALUE.fullmatch, header.cells))
    if has_only_names and any(name and name not in NULL_SPELLINGS for name, _ in _value_columns(table.rows)):
        return table
    # A header may start with # too, and leave columns unnamed.
    rivals = [row for row in above if len(row.cells) == len(header.cells)]
    if any(row.filled >= header.filled for row in rivals):
        return whole
    rivals = [
        row for row in rivals if row.filled > 1 and not _is_label(row) and not any(map(VALUE.fullmatch, row.cells))
    ]

    # A single column of lists such as `red;blue` must not lose its header, even if its first value is missing.
    could_be_one_column = delimiter != "," and bool(above) and all(len(row.cells) == 1 for row in rows[:number])
    has_no_rows = len(table.rows) == 1
    is_marked = is_set_apart and (has_no_rows or not could_be_one_column) and (not has_no_rows or len(above) < 4)
    is_title = (is_marked or all(map(_is_comment, above))) and not VALUE.fullmatch(header.cells[0])
    if is_title and not any(2 * row.filled >= header.filled for row in rivals):
        is_certain = not rivals and (not could_be_one_column or all(map(_is_comment, above)))
        doubt = f"line {rows[0].line + 1} is skipped as a title; {skip} to confirm that, or else header=True"
        return table if is_certain else replace(table, doubt=doubt)
    if not has_only_names and not (rivals and all(map(_YEAR.fullmatch, filter(VALUE.fullmatch, header.cells)))):
        return whole
    return replace(whole, doubt=f"line {header.line + 1} may be the header; if so, {skip}, and otherwise header=True")


def _first_full_row(rows: Sequence[_Row]) -> int:
    """Return the index of the first row that has the usual width, and is more than half as full as any other."""
    widths = Counter(len(row.cells) for row in reversed(rows) if len(row.cells) > 1 and not _is_comment(row))
    width = max(widths, key=widths.__getitem__, default=0)
    fullest = max((row.filled for row in rows if len(row.cells) == width), default=0)
    for number, row in enumerate(rows):
        if len(row.cells) == width and row.filled > max(1, fullest / 2) and not _is_comment(row):
            return number
    return 0


def _is_comment(row: _Row) -> bool:
    """Return True for a row such as `# Exported today`, or `Account:,123`."""
    return _is_label(row) or (row.cells[0].startswith("#") and row.cells[0] != "#")


def _is_label(row: _Row) -> bool:
    return row.cells[0].endswith(":") and not row.cells[-1].endswith(":")


def _may_be_title(row: _Row, header: _Row, *, is_set_apart: bool) -> bool:
    if _is_comment(row):
        return True
    if is_set_apart or len(row.cells) != len(header.cells):
        return row.filled < header.filled
    # pandas leaves the name of its index empty.
    return row.filled == 1 and bool(row.cells[0])


def _value_columns(rows: Sequence[_Row]) -> Iterator[tuple[str, str]]:
    """Yield the first cell and one later value of each column that has mostly numbers or dates after its first."""
    full_rows = (row.cells for row in rows if len(row.cells) == len(rows[0].cells))
    for first, *cells in zip(*full_rows, strict=True):
        filled = [cell for cell in cells if cell and cell not in NULL_SPELLINGS]
        values = list(filter(VALUE.fullmatch, filled))
        if 2 * len(values) > len(filled):
            yield first, values[0]


def _doubt_about_header(table: _Table, lines: Sequence[str], options: CsvOptions) -> str:
    """Return a warning if the header is like a row, but may be a series such as years. Raises LayoutError if not."""
    header = table.rows[0]
    values = list(filter(VALUE.fullmatch, header.cells))
    if options.header is not None or not values or {*options.types, *options.columns}.intersection(header.cells):
        return ""

    columns = list(_value_columns(table.rows)) if len(table.rows) > 1 else list(zip(values, values, strict=True))
    for name, value in columns:
        is_same_kind = VALUE.fullmatch(name) and bool(_DATE_OR_TIME.search(name)) == bool(_DATE_OR_TIME.search(value))
        if name and name not in NULL_SPELLINGS and not is_same_kind:
            return ""
    next_line = lines[table.rows[1].line] if len(table.rows) > 1 else ""
    has_quoted_values = any(_is_quoted(value, next_line, options) for _, value in columns)
    if not columns or (_is_quoted(values[0], lines[header.line], options) and not has_quoted_values):
        return ""

    doubt = (
        f"line {header.line + 1}: {values[0]!r:.100} looks like a value, not like the name of a column; "
        "if the file has no header, pass header=False or names=, and otherwise header=True"
    )
    if header.line > options.skip_rows:
        doubt += f", in both cases with skip_rows={header.line}"
    if _is_series(header.cells, values, below=[value for _, value in columns]):
        return doubt
    raise LayoutError(doubt)


def _is_series(cells: list[str], values: list[str], *, below: list[str]) -> bool:
    """Return whether the numbers of a header are years above other values, or count its last columns."""
    is_at_end = list(filter(None, cells))[-len(values) :] == values
    if all(map(_YEAR.fullmatch, values)):
        # One whole number amid words, above another, is as likely a row.
        is_like_row = len(values) == 1 and not is_at_end and all(map(str.isdigit, below))
        return len(set(values)) == len(values) and not all(map(_YEAR.fullmatch, below)) and not is_like_row
    # pandas numbers its columns from 0, and leaves the name of its index empty.
    is_counted = any(values == [str(first + step) for step in range(len(values))] for first in (0, 1))
    return is_at_end and is_counted and (len(values) > 2 or (values[0] == "0" and not any(cells[: -len(values)])))
