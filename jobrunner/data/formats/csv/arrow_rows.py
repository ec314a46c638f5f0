"""The division of a block of CSV into Arrow's columns, with the same result as `rows.split`.

Arrow is much faster than Python's `csv`, but accepts text after a closing quote, and unterminated quotes. So it gets
only blocks on which both agree.
"""

from __future__ import annotations

import codecs
import re
from bisect import bisect_left
from contextlib import suppress

from msgspec.structs import replace

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.quotes import has_plain_lines, plain_size
from jobrunner.data.formats.csv.rows import (
    BadRow,
    Rows,
    Shape,
    malformed_lines,
    plain_starts,
    ragged_row,
    split,
    with_placeholders,
)
from jobrunner.data.formats.lazy_imports import arrow, pa, pa_csv, value_texts

_SURROGATE = re.compile(rb"\xed[\xa0-\xbf]")
_BLOCK_BYTES_MIN = 1 << 12  # Python splits a smaller block before Arrow has started its reader.
_SHORT_COLUMN_BYTES = 1 << 13


def split_with_arrow(block: bytes, dialect: Dialect, shape: Shape) -> Rows:
    """Split a block into columns of Arrow's strings. Raises RowError."""
    # Arrow cannot skip spaces, and only those at the start of unquoted fields are easy to remove.
    has_spaces = dialect.skips_spaces and (
        dialect.is_padded or dialect.has_quotes(block) or not has_plain_lines(block, dialect)
    )
    # Arrow would drop a byte order mark, but only at the start of a file is it no text.
    if len(block) >= _BLOCK_BYTES_MIN and not has_spaces and not block.lstrip(b" ").startswith(codecs.BOM_UTF8):
        with suppress(pa.ArrowInvalid):
            if size := plain_size(block, dialect):
                return _split_plain(block[:size], dialect, shape)
            if malformed := malformed_lines(block, dialect):
                return _split_around(malformed, block, dialect, shape)

    rows = split(block, dialect, shape)
    return replace(rows, columns={name: arrow.text_column(column) for name, column in rows.columns.items()})


def _split_around(malformed: dict[int, BadRow], block: bytes, dialect: Dialect, shape: Shape) -> Rows:
    starts = plain_starts(block, dialect, len(shape.names))
    bad = {bisect_left(starts, offset): row for offset, row in malformed.items()}
    rows = _split_plain(with_placeholders(block, starts, bad, dialect, len(shape.names)), dialect, shape)
    return replace(rows, data=block, bad={**rows.bad, **bad})


def _split_plain(block: bytes, dialect: Dialect, shape: Shape) -> Rows:
    """Split complete and well-formed rows. Raises ArrowInvalid if it takes Python to do so."""
    names = shape.names
    wanted = [name for name in names if name in shape.wanted]
    # Without a line end, Arrow takes an empty last field for quoted if the one before it is.
    data = block if block.endswith((b"\n", b"\r")) else block + b"\n"
    if dialect.skips_spaces:
        data = re.sub(b"(?<![^%b\r\n]) +" % re.escape(dialect.delimiter.encode()), b"", data)

    # Null detection slows Arrow down for each field, and `blank_as_null` takes its time for each column. Only Arrow can
    # distinguish quoted and unquoted empty fields.
    has_short_columns = len(block) < _SHORT_COLUMN_BYTES * len(names)
    detects_nulls = dialect.empty_is_null and (has_short_columns or dialect.has_quotes(block))
    convert = pa_csv.ConvertOptions(
        column_types=dict.fromkeys(names, pa.string()),
        include_columns=wanted or names[:1],  # Arrow reads all columns if the list is empty.
        null_values=[""],
        strings_can_be_null=detects_nulls,
        quoted_strings_can_be_null=False,
        check_utf8=False,
    )
    table, bad = _read_table(data, dialect, list(names), convert)

    columns = dict(zip(wanted, map(arrow.as_array, table.columns), strict=False))
    if dialect.empty_is_null and not detects_nulls:
        columns = {name: value_texts.blank_as_null(column) for name, column in columns.items()}
    return Rows(data=block, dialect=dialect, width=len(names), columns=columns, count=len(table), bad=bad)


def _read_table(
    data: bytes, dialect: Dialect, names: list[str], convert: pa_csv.ConvertOptions
) -> tuple[pa.Table, dict[int, BadRow]]:
    """Return the table, and the rows that it omits for their number of fields. Raises ArrowInvalid."""
    # Keep Arrow from intercepting Ctrl-C while it reads CSV.
    pa.enable_signal_handlers(False)
    read = pa_csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names)
    parse = pa_csv.ParseOptions(
        delimiter=dialect.delimiter,
        quote_char=dialect.quote or False,
        newlines_in_values=True,
        ignore_empty_lines=len(names) > 1,
    )
    try:
        return pa_csv.read_csv(arrow.native_reader(data), read, parse, convert), {}
    except pa.ArrowInvalid:
        # Arrow decodes a row for the handler, which fails for bytes that were passed through.
        if b"\xed" in data and _SURROGATE.search(data):
            raise

    bad: dict[int, BadRow] = {}
    lines_of_spaces = 0

    def handle(row: pa_csv.InvalidRow) -> str:
        nonlocal lines_of_spaces
        if not row.text.encode().strip(dialect.spaces):
            lines_of_spaces += 1
        elif dialect.fills_ragged:
            return "error"
        else:
            fields = next(dialect.reader([row.text]))
            bad[row.number - 1 - lines_of_spaces] = ragged_row(fields, len(names))
        return "skip"

    parse.invalid_row_handler = handle
    return pa_csv.read_csv(arrow.native_reader(data), read, parse, convert), bad
