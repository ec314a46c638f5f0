"""The division of CSV text into rows and fields, on which the readers in `csv_reader.py` build.

A row ends at an unquoted \\n, \\r\\n or \\r. It belongs to the byte range in which it starts and must also end there,
so splitting a file inside a quoted field raises an error. `Csv(multiline=True)` disables splitting. A compressed file
is read from its start, so its rows may cross a boundary. Such rows belong to the range in which their last line starts.

Python's `csv` module defines the syntax. Arrow is much faster, but accepts text after a closing quote and unterminated
quotes, so it is used only for data on which both parsers agree. `csv_escapes.py` adds the dialects that have escapes,
and `csv_layout.py` finds the delimiter and the header.
"""

from __future__ import annotations

import csv
import io
import re
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import msgspec

from jobrunner.data.formats.column_names import normalized_name
from jobrunner.data.formats.detection import TextFile, open_text
from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.read_context import BadRecord, ByteRange, ignore_record
from jobrunner.data.formats.textual.csv_layout import COLUMNS_MAX, Layout, LayoutError, find_layout, parse_rows
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_sample import may_span_lines
from jobrunner.data.formats.textual.lines import LineReader, line_starts
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.listing import is_job_output
from jobrunner.data.storage.read_ahead import remote_file_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.error_text import counted
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.file_counts import UNDECODABLE

if TYPE_CHECKING:
    import _csv

    from jobrunner.data.columns.arrow import Integers

_MULTILINE_ADVICE = "if fields contain line breaks, pass multiline=True to read the file without splitting it"
_QUOTE_ADVICE = 'pass quote="" if quotes are ordinary characters, or multiline=True if fields contain line breaks'
_HEADER_BYTES = 1 << 14  # The size of the first read when looking for the header.
_HEADER_BYTES_MAX = 16 << 20
_FIELDS_MAX = 100 * COLUMNS_MAX  # More delimiters in a line would exhaust the memory before the row is refused.
_EXAMINED_LINES = 16
_EXAMINED_BYTES = 1 << 18  # With this much text, a few long lines are enough to find the layout.
_QUOTED_HEADER_BYTES_MAX = 1 << 20  # For a header of several lines. A longer one has an unclosed quote.
SPACES = " \t\r\n"


class _ParserState(msgspec.Struct):
    expects_header: bool = False  # The header row has not been read yet.
    header_rows: int = 0  # 1 if the block starts with the header.
    leftover_bytes: int = 0  # Trailing bytes of the block that belong to an incomplete row.


class CsvRowReader(LineReader):
    _state: _ParserState
    _range_start = 0
    _examined_block = (b"", True)  # The last block and result of `_lines_are_rows`.
    _checked_block: tuple[bytes, Sequence[int]] = (b"", ())  # The last argument and result of `_stray_quotes_in`.
    _has_misquoted_row = False  # A row in the byte range was skipped because of malformed quoting.

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: CsvOptions) -> None:
        super().__init__(stream, byte_range, options)
        self.options = options
        self._is_database_text = options.open_source().is_database_text
        # Whether an unquoted empty field is null, as for a dataset that infers types. A quoted empty field never is.
        infers_types = hints_of(options).typed_columns is not None and options.infer_types is not False
        self._empty_is_null = infers_types and not self._is_database_text
        self._null_values = list(options.null_values)
        if self._is_database_text:
            # The parser recognizes \N itself. Once decoded, the text \\N would look the same.
            self._null_values = [text for text in options.null_values if text != f"{options.escape}N"]
        # input.line_bytes_max limits the size of a row.
        csv.field_size_limit(sys.maxsize)

    @cached_property
    def layout(self) -> Layout:
        """Raises BadInput."""
        options = self.options
        if options.delimiter and options.names and not options.header and not options.skip_rows:
            # Nothing is left to infer, so a task need not read the start of the file.
            return Layout(delimiter=options.delimiter)
        return self._head[1]

    @property
    def _delimiter(self) -> str:
        return self.layout.delimiter

    @property
    def _is_quoted_tsv(self) -> bool:
        return self._delimiter == "\t" and bool(self.options.quote)

    def _index_of(self, record: int) -> int:
        return super()._index_of(self._state.header_rows + record)

    def _record_starts(self) -> Sequence[int]:
        """Return the offset of each row in the block, then that of the first malformed row or of the block's end."""
        data = self._data
        if self._has_only_plain_lines(data) and (self._is_plain(data) or self._lines_are_rows()):
            blank = SPACES.replace(self._delimiter, "").encode() if len(self.names()) > 1 else b""
            return cast(Sequence[int], np.append(line_starts(data, quote=self.options.quote, blank=blank), len(data)))

        starts_of_lines = [0, *accumulate(map(len, self._split_lines(data)))]
        rows = self._parse_block(data)
        starts = []
        first_line = 0
        with suppress(csv.Error):
            for row in rows:
                if not self._is_blank(row):
                    starts.append(starts_of_lines[first_line])
                first_line = rows.line_num
        return [*starts, starts_of_lines[min(first_line, len(starts_of_lines) - 1)]]

    def _is_blank(self, row: Sequence[str | None]) -> bool:
        """Return whether a row is an empty line, or one of spaces. With a single column, that is a value."""
        if len(row) > 1 or len(self.names()) == 1:
            return False
        if not row:
            return True
        if (row[0] or "").strip(" \t") or (self._is_database_text and row[0] is None):
            return False
        quoted = f"{self.options.quote}{row[0] or ''}{self.options.quote}".encode()
        return not self.options.quote or quoted not in self._data or quoted not in self._data.splitlines()

    def _is_plain(self, data: bytes) -> bool:
        """Return whether the quotes of a block alone show where its rows end."""
        is_simple = self._text.encoding == "utf-8" and not self._has_misquoted_row and not self._has_escapes(data)
        return is_simple and self._has_valid_quotes(data)

    def _has_only_plain_lines(self, data: bytes) -> bool:
        """Return whether NumPy can find the lines and the quotes of a block."""
        has_lone_cr = b"\r" in data and data.count(b"\r") != data.count(b"\r\n")
        return self._text.encoding == "utf-8" and not has_lone_cr and not self._has_escapes(data)

    def _without_misquoted(self, data: bytes) -> bytes:
        """Return a block without the rows that have text after a closing quote, if they can be skipped."""
        if self.skip_record is None or self._has_valid_quotes(data) or not self._has_only_plain_lines(data):
            return data
        if not self._lines_are_rows():
            return data
        reasons = {}
        for start, line in self._lines_with_stray_quotes().items():
            try:
                next(self._parse_block(line))
            except csv.Error as error:
                reasons[bisect_left(self._indexed_starts(), start)] = self._describe_invalid(
                    error, line.decode("latin-1")
                )
        if not reasons or (self._state.expects_header and 0 in reasons):
            return data
        self._has_misquoted_row = True
        self._drop(reasons)
        return self._remaining_data()

    def _lines_with_stray_quotes(self) -> dict[int, bytes]:
        """Return the lines that have a quote inside a field, by offset. Each line must have an even number."""
        data = self._data
        starts = {data.rfind(b"\n", 0, position) + 1 for position in self._stray_quotes_in(data)}
        return {start: data[start : data.find(b"\n", start) + 1 or None] for start in starts}

    def _has_known_records(self, data: bytes, start: int) -> bool:
        # Rows that were dropped for their quotes are single lines.
        is_known = self._is_plain(data) or bool(self._dropped)
        return is_known and not (self._state.expects_header and start < self._span_of(0)[1])

    def _parse_block(self, data: bytes) -> _csv.Reader:
        """Return a `csv` reader of a block. It neither rejects nor counts undecodable bytes."""
        text, _ = self._text.decode_losslessly(data)
        return self._reader(self._text_lines(text))

    def _reader(self, lines: Iterable[str], *, strict: bool = True) -> _csv.Reader:
        """Return an iterator of the rows in these lines. It raises csv.Error."""
        return parse_rows(lines, self.options, self._delimiter, skips_spaces=self.layout.skips_spaces, strict=strict)

    def _text_lines(self, text: str) -> Iterator[str]:
        return io.StringIO(text, newline="\n" if self._is_database_text else "")

    def _split_lines(self, data: bytes) -> list[bytes]:
        return io.BytesIO(data).readlines() if self._is_database_text else data.splitlines(keepends=True)

    def _whole_lines(self, file: BinaryIO, size: int, start: int, end: int) -> Iterator[bytes]:
        """Yield blocks of complete lines. An incomplete last row is carried over to the next block."""
        self._range_start = start
        self._has_misquoted_row = False
        self._state = _ParserState()

        pending: list[bytes] = []
        pending_bytes = 0
        for data in self._after_skipped_lines(super()._whole_lines(file, size, start, end)):
            # Parsing the whole row again for each block would take many times its size in memory.
            if pending and self._continues_row(data):
                pending.append(data)
                pending_bytes += len(data)
                if pending_bytes > self._line_bytes_max:
                    raise self._unclosed_error(
                        self._offset, f"within input.line_bytes_max = {self._line_bytes_max} bytes"
                    )
                continue

            data = b"".join([*pending, data])
            self._state.leftover_bytes = 0
            self._state.header_rows = 0
            rows_end = self._end_of_rows(data)
            yield data[:rows_end]

            pending_bytes = self._state.leftover_bytes + len(data) - rows_end
            pending = [data[-pending_bytes:]] if pending_bytes else []
            self._offset -= self._state.leftover_bytes

        if pending:
            raise self._unclosed_error(self._offset, "in the file" if end >= size else "in its split")

    def _continues_row(self, data: bytes) -> bool:
        """Return whether a field that is open before a block is still open after it. Raises BadInput."""
        quote = self.options.quote
        if quote and quote.encode() not in data:
            return True
        lines = _WatchedLines(self._text_lines(quote + self._text.decode_losslessly(data)[0]))
        try:
            next(self._reader(lines))
        except csv.Error as error:
            if not lines.has_run_out:
                raise self._unclosed_error(self._offset, f"properly ({error})") from None
        return lines.has_run_out

    def _unclosed_error(self, offset: int, where: str) -> BadInput:
        """Return the error for a row that does not end. It is fatal, because later lines may belong to the row."""
        if not self.options.quote:
            return self._fatal_error_at(offset, f"unterminated row: it does not end {where}; {_MULTILINE_ADVICE}")
        reason = f"unterminated quoted field: its quote is not closed {where}; close it, or {_QUOTE_ADVICE}"
        return self._fatal_error_at(offset, reason)

    def _after_skipped_lines(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Drop the lines above the table, and expect a header if the range has the line after them."""
        for data in blocks:
            rows_start = self._head[0] if self.layout.skipped_lines else 0
            has_first_row = self._range_start == 0 or self._offset <= rows_start
            skipped_bytes = min(len(data), max(0, rows_start - self._offset))
            self._offset += skipped_bytes
            if skipped_bytes < len(data):
                self._state.expects_header = has_first_row and self.options.open_source().has_header
                yield data[skipped_bytes:]
                yield from blocks

    def _end_of_rows(self, data: bytes) -> int:
        """Return the size of a block without a last row that plainly ends inside quotes, so that Arrow can parse it."""
        quote = self.options.quote.encode()
        if not quote or quote not in data or data.count(quote) % 2 == 0:
            return len(data)

        if not self._is_plain(data + quote):
            return len(data)

        # Go back line by line, until the quotes before the line are balanced.
        end = len(data)
        later_quotes = 0
        while later_quotes % 2 == 0:
            start = data.rfind(b"\n", 0, end - 1) + 1
            later_quotes += data.count(quote, start, end)
            end = start
        return end or len(data)

    def _discard(self, data: bytes) -> None:
        """Track the parser state through a block of an earlier range, without reporting that range's bad records."""
        if self._is_plain(data) or (self._has_misquoted_row and self._lines_are_rows()):
            self._state.expects_header = False
            return

        def parse(block: bytes) -> Iterable[object]:
            rest = self._without_misquoted(block)
            if rest is block:
                return self._parse_columns(self._decode_text(block))
            # Rows are dropped only from a block whose lines are rows.
            self._state.expects_header = False
            return ()

        counters = self._counters
        skip_record = self.skip_record
        self._counters = {}
        if skip_record is None:
            parse(data)
        else:
            self.skip_record = ignore_record
            deque(self._skip_bad_records(data, parse), maxlen=0)
        self._counters = counters
        self.skip_record = skip_record

    def _has_valid_quotes(self, data: bytes) -> bool:
        """Return True if all quotes are balanced, and each one delimits a field or is doubled inside one."""
        return not len(self._stray_quotes_in(data))

    def _stray_quotes_in(self, data: bytes) -> Sequence[int]:
        # Several steps ask about the same block.
        if data is not self._checked_block[0]:
            quote = self.options.quote
            has_quotes = bool(quote) and quote.encode() in data
            offsets = _stray_quotes(data, quote=quote, delimiter=self._delimiter) if has_quotes else ()
            self._checked_block = data, cast(Sequence[int], offsets)
        return self._checked_block[1]

    def _has_escapes(self, data: bytes) -> bool:
        """Return whether `escape=` changes how a block is parsed."""
        escape = self.options.escape
        return bool(escape) and (escape.encode() in data or (self._is_database_text and b"\r" in data))

    def names(self) -> Sequence[str]:
        """Return the column names of the file, which may repeat. Raises BadInput."""
        return self.options.names or self._header_names

    @cached_property
    def _header_names(self) -> list[str]:
        has_header = self.options.open_source().has_header
        cells = enumerate(self.layout.first_row)
        names = [cell if has_header and cell and not cell.isspace() else f"f{number}" for number, cell in cells]
        if self.options.types:
            self._refuse_misspelt_types(names)
        return names

    def _refuse_misspelt_types(self, names: Sequence[str]) -> None:
        """Raise BadInput if the file spells a name in `types` differently, as that column would silently stay text."""
        untyped = {normalized_name(name): name for name in names if name not in self.options.types}
        for name in self.options.types:
            if (spelling := untyped.get(normalized_name(name))) and name not in names:
                reason = f"types= names {name!r}, but the file spells it {spelling!r}; add that spelling"
                raise BadInput(f"{self.url}: {reason}", url=self.url, offset=0)

    def first_row(self) -> Sequence[str]:
        """Return the first non-blank row after the skipped lines."""
        return self._head[1].first_row

    @cached_property
    def _head(self) -> tuple[int, Layout]:
        """The offset after the skipped lines, and the layout. Raises BadInput."""
        remote = remote_file_of(self._stream)
        with remote.reopen() if remote else open_input(self._range.file) as file:
            text = open_text(file, self.url, encoding=self._encoding)
            if text.other_format:
                raise BadInput(f"{shown_url(self.url)} is {text.other_format}", url=self.url, offset=0)
            data = self._first_lines(text)

        lines = list(self._text_lines(text.decode_losslessly(data)[0]))
        default_delimiter = self.options.open_source().delimiter_of(self._range.file)
        try:
            layout = find_layout(lines, self.options, default_delimiter=default_delimiter)
        except LayoutError as error:
            raise BadInput(f"{shown_url(self.url)}, {error}", url=self.url, offset=0) from None
        skipped = self._split_lines(data)[: layout.skipped_lines] if layout.skipped_lines else []
        return text.start_offset + sum(map(len, skipped)), layout

    def _first_lines(self, text: TextFile) -> bytes:
        """Return enough complete lines to find the layout. Raises BadInput if the first row is needed, but too long."""
        options = self.options
        needs_first_row = options.open_source().has_header or not options.names
        data = text.head
        while block := read_exactly(text.file, max(_HEADER_BYTES, len(data))):
            data += block
            *lines, last_line = self._split_lines(data)
            rest = b"".join(lines[options.skip_rows :]).lstrip()
            offset = text.start_offset + len(data) - len(last_line)
            # An odd number of quotes means that the first row may go on.
            is_open = bool(options.quote) and all(count % 2 for count in _running_counts(rest, options.quote))
            has_enough = len(lines) >= options.skip_rows + _EXAMINED_LINES or len(rest) >= _EXAMINED_BYTES
            if rest and has_enough and (not is_open or len(rest) > _QUOTED_HEADER_BYTES_MAX):
                return b"".join(lines)
            if len(last_line) > min(self._line_bytes_max, _HEADER_BYTES_MAX):
                if rest or not needs_first_row:
                    return b"".join(lines)
                if len(last_line) > self._line_bytes_max:
                    self._refuse_long_line(offset)
                reason = f"a header has at most {_HEADER_BYTES_MAX >> 20} MiB; if the file has none, pass names="
                raise self._fatal_error_at(offset, reason)
        return data

    def _parse_columns(self, text: str) -> Sequence[Sequence[str | None]]:
        """Parse text into one sequence of fields per column, or [] if it has no rows. Raises BadInput."""
        options = self.options
        width = len(self.names())
        state = self._state
        state.header_rows = 0
        if self._has_misquoted_row and not self._lines_are_rows():
            raise self._fatal_row_error(0, "unbalanced quotes, after a row that was skipped for malformed quoting")
        if (
            len(text) > _HEADER_BYTES_MAX
            and max(line.count(self._delimiter) for line in text.split("\n")) > _FIELDS_MAX
        ):
            raise self._fatal_error_at(self._offset, f"a row has far more than {COLUMNS_MAX} fields; check delimiter=")
        needs_parser = self._is_database_text or self.layout.skips_spaces or (options.quote and options.quote in text)
        if needs_parser or (columns := _split_columns(text, self._delimiter, width)) is None:
            return list(zip(*self._parse_rows(text), strict=True))
        if state.expects_header:
            state.header_rows = 1
            state.expects_header = False
            if len(columns[0]) == 1:
                return []
            columns = [column[1:] for column in columns]
        if self._empty_is_null:
            return [[field or None for field in column] for column in columns]
        return columns

    def _parse_rows(self, text: str) -> Sequence[Sequence[str | None]]:
        """Parse text into rows with one field per column. Raises BadInput."""
        rows: list[list[Any]] = self._split_rows(text)
        if self.layout.is_padded:
            rows = [[field.rstrip(" ") for field in row] for row in rows]
        if self._empty_is_null:
            rows = self._with_nulls(rows, text)

        width = len(self.names())
        state = self._state
        if state.expects_header and rows:
            state.header_rows = 1
            state.expects_header = False
            del rows[0]

        if not set(map(len, rows)) - {width}:
            return rows
        if width == 1:
            rows = [row or [None if self._empty_is_null else ""] for row in rows]
        else:
            rows = [row for row in rows if len(row) > 1 or not self._is_blank(row)]
        fitted = [row if len(row) == width else self._fit_row(number, row, width) for number, row in enumerate(rows)]
        return self._without_rejected(fitted)

    def _with_nulls(self, rows: list[list[str]], text: str) -> list[list[str | None]]:
        """Replace the empty fields that have no quotes in `text` by None.

        `csv` does not report whether a field was quoted, so a copy is parsed too, with a letter after each "" field.
        """
        quotes = 2 * self.options.quote
        if not quotes or quotes not in text:
            return [[field or None for field in row] for row in rows]
        field_character = f"[^{re.escape(self._delimiter)}\r\n]"
        spaces = " *" if self.layout.skips_spaces else ""
        empty_field = f"(?<!{field_character}){spaces}{re.escape(quotes)}(?!{field_character})"
        # é cannot be a delimiter, quote or escape, which are ASCII.
        marked = re.sub(empty_field, r"\g<0>é", text)
        copies = self._reader(self._text_lines(marked), strict=False)
        return [[field if copy else None for field, copy in zip(row, next(copies), strict=True)] for row in rows]

    def _fit_row(self, number: int, row: list[str], width: int) -> Sequence[str | None]:
        """Pad or trim a row to the number of columns, if `options.ragged` allows it."""
        if self.options.ragged == "fill" and not any(row[width:]):
            padding = [None] * (width - len(row))
            return [*row[:width], *padding]
        reason = self._describe_width(len(row))
        if self.skip_record is None and any(row[width:]):
            reason += "; quote the fields that contain the delimiter, or check delimiter= and skip_rows="
        elif self.skip_record is None:
            reason += '; to accept such rows, pass ragged="fill"'
        self._reject(number, reason)
        return row

    def _describe_width(self, fields: int) -> str:
        reason = f"{counted(fields, 'field')}, expected {len(self.names())}"
        return f"{reason}; {_MULTILINE_ADVICE}" if self._range_start else reason

    def _split_rows(self, text: str) -> list[list[str]]:
        """Parse rows with `csv`, giving [] for a blank line. Sets `leftover_bytes` if the last row is incomplete."""
        reader = self._reader(self._text_lines(text))
        with suppress(csv.Error):
            rows = list(reader)
            if reader.line_num == len(rows) or self._allows_line_breaks:
                return rows

        rows = []
        lines = _WatchedLines(self._text_lines(text))
        reader = self._reader(lines)
        lines_read = 0
        try:
            for row in reader:
                if reader.line_num > lines_read + 1 and not self._allows_line_breaks:
                    raise csv.Error("a line break inside quotes")
                rows.append(row)
                lines_read = reader.line_num
        except csv.Error as error:
            spans_lines = reader.line_num > lines_read + 1 or lines.has_run_out
            if spans_lines and not self._allows_line_breaks:
                reason = f"a quoted field does not end in its line; {_QUOTE_ADVICE}"
                raise self._fatal_row_error(self._count_records(rows), reason) from None

            if not lines.has_run_out:
                reason = self._describe_invalid(error, text)
                if self._lines_are_rows():
                    raise self._bad_row(self._count_records(rows), reason) from error
                raise self._fatal_row_error(self._count_records(rows), reason) from error

            rest = b"".join(self._split_lines(self._data)[lines_read:])
            self._state.leftover_bytes = len(rest)
            _, undecodable = self._text.decode_losslessly(rest)
            # These lines will be counted again with the next block.
            if undecodable:
                self._counters[UNDECODABLE] = self._counters.get(UNDECODABLE, 0) - undecodable
        return rows

    def _describe_invalid(self, error: csv.Error, text: str) -> str:
        reason = f"invalid CSV row: {error}"
        if '\\"' in text and not self.options.escape:
            reason += "; if quotes are escaped, pass the escape character as escape="
        if self.options.quote and "escape sequence" not in reason:
            reason += '; if quotes are ordinary characters, pass quote=""'
        return reason

    @cached_property
    def _allows_line_breaks(self) -> bool:
        """Most programs do not quote tab-separated text, in which two stray quotes would swallow the rows between."""
        return not self._is_quoted_tsv or self.options.multiline or is_job_output(self.url)

    def _count_records(self, rows: list[list[str]]) -> int:
        """Count rows, excluding the header and (unless there is only one column) blank lines."""
        count = sum(not self._is_blank(row) for row in rows)
        if self._state.expects_header and count:
            return count - 1
        return count

    def _lines_are_rows(self) -> bool:
        """Return True if every line has an even number of quotes, and no line terminator is quoted or escaped.

        In that case no row spans lines, so even a malformed row ends with its line.
        """
        if self._data is not self._examined_block[0]:
            self._examined_block = self._data, self._examine_lines()
        return self._examined_block[1]

    def _examine_lines(self) -> bool:
        quote = self.options.quote.encode()
        escape = self.options.escape.encode()
        data = self._data
        if quote and not self.layout.skips_spaces and self._has_only_plain_lines(data):
            is_unbalanced = may_span_lines(data + b"\n", quote=self.options.quote, escape="")
            return not is_unbalanced and not any(map(self._ends_in_quotes, self._lines_with_stray_quotes().values()))
        if escape and escape in data:
            escaped = re.compile(re.escape(escape) + b"(.)", re.DOTALL)
            if {b"\r", b"\n"}.intersection(escaped.findall(data)):
                return False
            data = escaped.sub(b"", data)
        if not quote:
            return True
        if any(line.count(quote) % 2 for line in self._split_lines(data)):
            return False
        return not any(self._ends_in_quotes(line) for line in self._split_lines(self._data) if quote in line)

    def _ends_in_quotes(self, line: bytes) -> bool:
        """Return True for a line such as `5","a`, whose first quote is literal because it does not start a field."""
        lines = _WatchedLines([self._text.decode_losslessly(line)[0]])
        try:
            next(self._reader(lines))
        except csv.Error:
            return lines.has_run_out
        return False

    def _record_ends(self, data: bytes) -> list[int]:
        ends = list(accumulate(map(len, self._split_lines(data))))
        rows = self._parse_block(data)
        row_ends: list[int] = []  # The end offset of each row in `data`.
        try:
            for _ in rows:
                row_ends.append(ends[rows.line_num - 1])
        except csv.Error:
            if self._lines_are_rows():
                return ends
            # The last row is incomplete.
            row_ends.append(len(data))
        return row_ends

    def _skip_block(self, error: BadRecord) -> None:
        # If the header were skipped, the next row would replace it.
        if self._state.expects_header:
            raise self._fatal_error_at(error.fields["offset"], error.fields["reason"]) from error
        if isinstance(error.__cause__, csv.Error):
            self._has_misquoted_row = True
        super()._skip_block(error)

    def _fatal_row_error(self, number: int, reason: str) -> BadInput:
        """Return the error for a row whose end is unknown. It is fatal, because later lines may belong to the row."""
        return self._fatal_error_at(self._bad_row(number, reason).fields["offset"], reason)

    def _bad_row(self, number: int, reason: str) -> BadRecord:
        if self._state.expects_header:
            self._state.header_rows = 1
        return self._error(number, reason)


def _split_columns(text: str, delimiter: str, width: int) -> list[list[str]] | None:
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


def _running_counts(data: bytes, quote: str) -> Iterator[int]:
    """Yield the number of quotes up to the end of each line."""
    return accumulate(line.count(quote.encode()) for line in data.splitlines())


def _stray_quotes(data: bytes, *, quote: str, delimiter: str) -> Integers:
    """Return the offsets of the quotes that neither delimit a field nor are doubled, or of an unpaired last one."""
    codes = np.frombuffer(b"\n" + data + b"\n", np.uint8)
    quotes = np.flatnonzero(codes == ord(quote))
    if len(quotes) % 2:
        return quotes[-1:] - 1
    opening = quotes[0::2]
    closing = quotes[1::2]
    # A quote beside a quote is a doubled one.
    may_adjoin = np.zeros(256, bool)
    may_adjoin[[ord("\n"), ord("\r"), ord(delimiter), ord(quote)]] = True
    return np.concatenate([opening[~may_adjoin[codes[opening - 1]]], closing[~may_adjoin[codes[closing + 1]]]]) - 1


class _WatchedLines:
    """The input of a `csv.reader`. If the reader fails after the lines have run out, they end inside a field."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = lines
        self.has_run_out = False

    def __iter__(self) -> Iterator[str]:
        yield from self._lines
        self.has_run_out = True
