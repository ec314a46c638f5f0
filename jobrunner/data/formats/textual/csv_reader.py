"""CSV input: the readers of dicts and of record batches.

A row ends at an unquoted \\n, \\r\\n or \\r. It belongs to the byte range in which it starts and must also end there,
so splitting a file inside a quoted field raises an error. `Csv(multiline=True)` disables splitting. A compressed file
is read from its start, so its rows may cross a boundary. Such rows belong to the range in which their last line starts.

Python's `csv` module defines the syntax. Arrow is much faster, but accepts text after a closing quote and unterminated
quotes, so it is used only for data on which both parsers agree. `csv_escapes.py` adds the dialects that have escapes.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import msgspec

from jobrunner.data.formats.bad_records import line_numbers
from jobrunner.data.formats.detection import open_text
from jobrunner.data.formats.dict_rows import dicts_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, np, pa, pa_csv, pc, value_texts
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.read_context import BadRecord, ByteRange, ignore_record
from jobrunner.data.formats.textual.csv_escapes import DatabaseTextReader, with_doubled_quotes
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.lines import BatchReader, LineReader
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.listing import is_job_output
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.read_ahead import remote_file_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.error_text import counted
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.error_policy import BAD_ROW_FIX
from jobrunner.support.spec.file_counts import UNDECODABLE

if TYPE_CHECKING:
    import _csv

# Common markers of a missing value. Error messages suggest adding them to `null_values`; they are not null by default.
NULL_SPELLINGS = ("NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N", "-", "?")


_MULTILINE_ADVICE = "if fields contain line breaks, pass multiline=True to read the file without splitting it"
_TSV_ADVICE = 'pass quote="" if quotes are ordinary characters, or multiline=True if fields contain line breaks'
_HEADER_BYTES = 1 << 14  # The size of the first read when looking for the header.
_STRING = "string"


class _ParserState(msgspec.Struct):
    expects_header: bool = False  # The header row has not been read yet.
    header_rows: int = 0  # Rows of the block up to and including the header.
    leftover_bytes: int = 0  # Trailing bytes of the block that belong to an incomplete row.


class _CsvReaderBase(LineReader):
    _state: _ParserState
    _range_start = 0
    _is_last_block = False  # The current block is the last one of the byte range.
    _has_misquoted_row = False  # A row in the byte range was skipped because of malformed quoting.

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: CsvOptions) -> None:
        super().__init__(stream, byte_range, options.encoding)
        self.options = options
        self._delimiter = options.open_source().delimiter_of(byte_range.file)
        self._is_database_text = options.open_source().is_database_text
        self._is_quoted_tsv = self._delimiter == "\t" and bool(options.quote)
        # Whether an unquoted empty field is null, as for a dataset that infers types. A quoted empty field never is.
        infers_types = hints_of(options).typed_columns is not None and options.infer_types is not False
        self._empty_is_null = infers_types and not self._is_database_text
        self._null_values = list(options.null_values)
        if self._is_database_text:
            # The parser recognizes \N itself. Once decoded, the text \\N would look the same.
            self._null_values = [text for text in options.null_values if text != f"{options.escape}N"]
        # input.line_bytes_max limits the size of a row.
        csv.field_size_limit(sys.maxsize)

    def position(self, record: int) -> RecordPosition:
        return super().position(self._state.header_rows + record)

    def _record_starts(self) -> list[int]:
        """Return the offset of each row in the block, then that of the first malformed row or of the block's end."""
        line_starts = [0, *accumulate(map(len, self._split_lines(self._data)))]
        rows = self._parse_block(self._data)
        keeps_blank = len(self.names()) == 1
        starts = []
        first_line = 0
        with suppress(csv.Error):
            for row in rows:
                if row or keeps_blank:
                    starts.append(line_starts[first_line])
                first_line = rows.line_num
        return [*starts, line_starts[min(first_line, len(line_starts) - 1)]]

    def _parse_block(self, data: bytes) -> _csv.Reader:
        """Return a `csv` reader of a block. It neither rejects nor counts undecodable bytes."""
        text, _ = self._text.decode_losslessly(data)
        return self._reader(self._text_lines(text))

    def _reader(self, lines: Iterable[str], *, strict: bool = True) -> _csv.Reader:
        """Return an iterator of the rows in these lines. It raises csv.Error."""
        delimiter, quote, escape = self._delimiter, self.options.quote, self.options.escape
        if self._is_database_text:
            return cast("_csv.Reader", DatabaseTextReader(lines, delimiter=delimiter, escape=escape, strict=strict))
        if escape:
            lines = with_doubled_quotes(lines, delimiter=delimiter, quote=quote, escape=escape, strict=strict)
        quoting: Any = csv.QUOTE_MINIMAL if quote else csv.QUOTE_NONE
        return csv.reader(lines, delimiter=delimiter, quotechar=quote or None, quoting=quoting, strict=strict)

    def _text_lines(self, text: str) -> Iterator[str]:
        return io.StringIO(text, newline="\n" if self._is_database_text else "")

    def _split_lines(self, data: bytes) -> list[bytes]:
        return io.BytesIO(data).readlines() if self._is_database_text else data.splitlines(keepends=True)

    def _whole_lines(self, file: BinaryIO, size: int, start: int, end: int) -> Iterator[bytes]:
        """Yield blocks of complete lines. An incomplete last row is carried over to the next block."""
        self._range_start = start
        self._is_last_block = False
        self._has_misquoted_row = False
        self._state = _ParserState()

        pending: list[bytes] = []
        pending_bytes = 0
        reparse_bytes = 0
        for data in self._after_skipped_lines(super()._whole_lines(file, size, start, end)):
            pending.append(data)
            pending_bytes += len(data)
            pending_end = self._offset + pending_bytes
            # `_range_side` tells whether an offset is before, inside or after this reader's part of a compressed file.
            crosses_boundary = self._range_side(pending_end - len(data)) != self._range_side(pending_end)
            if pending_bytes < reparse_bytes and not crosses_boundary:
                continue

            data = b"".join(pending)
            self._state.leftover_bytes = 0
            rows_end = len(data) if crosses_boundary else self._end_of_rows(data)
            yield data[:rows_end]

            pending_bytes = self._state.leftover_bytes + len(data) - rows_end
            pending = []
            if pending_bytes:
                pending.append(data[-pending_bytes:])

            # Doubling avoids reparsing a long row once per block.
            reparse_bytes = 2 * pending_bytes
            self._offset -= self._state.leftover_bytes
            if pending_bytes > self._line_bytes_max:
                self._refuse_long_line(self._offset)

        if pending:
            self._is_last_block = True
            yield b"".join(pending)

    def _after_skipped_lines(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Drop the lines that `skip_rows` skips, and expect a header if the range has the line after them."""
        rows_start = self._head[0] if self.options.skip_rows else 0
        for data in blocks:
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

        is_simple = self._text.encoding == "utf-8" and not self._has_misquoted_row and not self._has_escapes(data)
        if not is_simple or not self._has_valid_quotes(data + quote):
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
        is_simple = self._text.encoding == "utf-8" and not self._has_escapes(data)
        if is_simple and self._has_valid_quotes(data):
            if self._state.expects_header and data.strip(b"\r\n"):
                self._state.expects_header = False
            return

        def parse(block: bytes) -> Iterable[object]:
            return self._parse_columns(self._decode_text(block))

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
        return _are_quotes_valid(data, quote=self.options.quote, delimiter=self._delimiter)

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
        cells = enumerate(self.first_row())
        names = [cell if has_header and cell and not cell.isspace() else f"f{number}" for number, cell in cells]
        self._refuse_misspelt_types(names)
        return names

    def _refuse_misspelt_types(self, names: Sequence[str]) -> None:
        """Raise BadInput if the file spells a name in `types` differently, as that column would silently stay text."""
        untyped = {_normalized_name(name): name for name in names if name not in self.options.types}
        for name in self.options.types:
            if name not in names and (spelling := untyped.get(_normalized_name(name))):
                reason = f"types= names {name!r}, but the file spells it {spelling!r}; add that spelling"
                raise BadInput(f"{self.url}: {reason}", url=self.url, offset=0)

    def first_row(self) -> list[str]:
        """Return the first non-blank row after the skipped lines."""
        return self._head[1]

    @cached_property
    def _head(self) -> tuple[int, list[str]]:
        """The offset after the skipped lines, and the first row, which may be longer than a block."""
        remote = remote_file_of(self._stream)
        with remote.reopen() if remote else open_input(self._range.file) as file:
            text = open_text(file, self.url, encoding=self._encoding)
            if text.other_format:
                raise BadInput(f"{shown_url(self.url)} is {text.other_format}", url=self.url, offset=0)
            data = text.head
            while True:
                block = read_exactly(text.file, max(_HEADER_BYTES, len(data)))
                data += block
                rest = self._without_skipped_lines(data)
                lines = self._text_lines(text.decode_losslessly(rest)[0])
                first = next(filter(None, self._reader(lines, strict=False)), [])
                if not block or next(lines, None) is not None:
                    return text.start_offset + len(data) - len(rest), first
                if len(data) > self._line_bytes_max:
                    self._refuse_long_line(0)

    def _without_skipped_lines(self, head: bytes) -> bytes:
        if not self.options.skip_rows:
            return head
        rest = b"".join(self._split_lines(head)[self.options.skip_rows :])
        # Otherwise, a range could start between a blank line and the header, and take the header for a row.
        return rest.lstrip(b"\r\n") if self.options.open_source().has_header else rest

    def _parse_columns(self, text: str) -> Sequence[Sequence[str | None]]:
        """Parse text into one sequence of fields per column, or [] if it has no rows. Raises BadInput."""
        options = self.options
        width = len(self.names())
        state = self._state
        state.header_rows = 0
        if self._has_misquoted_row and not self._lines_are_rows():
            raise self._fatal_row_error(0, "unbalanced quotes, after a row that was skipped for malformed quoting")
        needs_parser = self._is_database_text or (options.quote and options.quote in text)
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
        blank: list[str | None] = [""]
        if self._empty_is_null:
            rows = self._with_nulls(rows, text)
            blank = [None]

        width = len(self.names())
        state = self._state
        if state.expects_header and any(rows):
            header = next(number for number, row in enumerate(rows) if row)
            state.header_rows = 1
            # With a single column, the blank lines before the header count as rows.
            if width == 1:
                state.header_rows += header
            state.expects_header = False
            del rows[: header + 1]

        if not all(rows):
            if width == 1:
                rows = [row or blank for row in rows]
            else:
                rows = list(filter(None, rows))
        if set(map(len, rows)) - {width}:
            return [row if len(row) == width else self._fit_row(number, row, width) for number, row in enumerate(rows)]
        return rows

    def _with_nulls(self, rows: list[list[str]], text: str) -> list[list[str | None]]:
        """Replace the empty fields that have no quotes in `text` by None.

        `csv` does not report whether a field was quoted, so a copy is parsed too, with a letter after each "" field.
        """
        quotes = 2 * self.options.quote
        if not quotes or quotes not in text:
            return [[field or None for field in row] for row in rows]
        field_character = f"[^{re.escape(self._delimiter)}\r\n]"
        empty_field = f"(?<!{field_character}){re.escape(quotes)}(?!{field_character})"
        # é cannot be a delimiter, quote or escape, which are ASCII.
        marked = re.sub(empty_field, r"\g<0>é", text)
        copies = self._reader(self._text_lines(marked), strict=False)
        return [[field if copy else None for field, copy in zip(row, next(copies), strict=True)] for row in rows]

    def _fit_row(self, number: int, row: list[str], width: int) -> Sequence[str | None]:
        """Pad or trim a row to the number of columns, if `options.ragged` allows it."""
        if self.options.ragged == "fill" and not any(row[width:]):
            padding = [None] * (width - len(row))
            return [*row[:width], *padding]
        reason = f"{counted(len(row), 'field')}, expected {width}"
        if self._range_start:
            reason += f"; {_MULTILINE_ADVICE}"
        raise self._bad_row(number, reason)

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
                reason = f"a quoted field does not end in its line; {_TSV_ADVICE}"
                raise self._fatal_row_error(self._count_records(rows), reason) from None

            if not lines.has_run_out:
                reason = f"invalid CSV row: {error}"
                if '\\"' in text and not self.options.escape:
                    reason += "; if quotes are escaped, pass the escape character as escape="
                if self._is_quoted_tsv:
                    reason += '; if quotes are ordinary characters, pass quote=""'
                if self._lines_are_rows():
                    raise self._bad_row(self._count_records(rows), reason) from error
                raise self._fatal_row_error(self._count_records(rows), reason) from error
            if self._is_last_block:
                reason = f"unterminated {'quoted field' if self.options.quote else 'row'}; {_MULTILINE_ADVICE}"
                raise self._fatal_row_error(self._count_records(rows), reason) from error

            rest = b"".join(self._split_lines(self._data)[lines_read:])
            self._state.leftover_bytes = len(rest)
            _, undecodable = self._text.decode_losslessly(rest)
            # These lines will be counted again with the next block.
            if undecodable:
                self._counters[UNDECODABLE] = self._counters.get(UNDECODABLE, 0) - undecodable
        return rows

    @cached_property
    def _allows_line_breaks(self) -> bool:
        """Most programs do not quote tab-separated text, in which two stray quotes would swallow the rows between."""
        return not self._is_quoted_tsv or self.options.multiline or is_job_output(self.url)

    def _count_records(self, rows: list[list[str]]) -> int:
        """Count rows, excluding the header and (unless there is only one column) blank lines."""
        if len(self.names()) == 1:
            count = len(rows)
        else:
            count = sum(map(bool, rows))
        if self._state.expects_header and count:
            return count - 1
        return count

    def _lines_are_rows(self) -> bool:
        """Return True if every line has an even number of quotes, and no line terminator is quoted or escaped.

        In that case no row spans lines, so even a malformed row ends with its line.
        """
        quote = self.options.quote.encode()
        escape = self.options.escape.encode()
        data = self._data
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

    def _skip_record(self, data: bytes, error: BadRecord) -> None:
        # If the header were skipped, the next row would replace it.
        if self._state.expects_header:
            raise error.as_fatal() from error
        if isinstance(error.__cause__, csv.Error):
            self._has_misquoted_row = True
        super()._skip_record(data, error)

    def _fatal_row_error(self, number: int, reason: str) -> BadInput:
        """Return the error for a row whose end is unknown. It is fatal, because later lines may belong to the row."""
        return self._bad_row(number, reason).as_fatal()

    def _bad_row(self, number: int, reason: str) -> BadRecord:
        if self._state.expects_header:
            self._state.header_rows = 1
        return self._error(number, reason)

    @cached_property
    def _column_types(self) -> dict[str, str]:
        """The type name of each column to read. A column named in `options.columns` may be missing from the file."""
        type_names = self._wanted_types()
        for name in filter(type_names.__contains__, repeated_names(self.names())):
            raise BadInput(describe_repeated(self.url, name), url=self.url, offset=0)
        return type_names

    def _wanted_types(self) -> dict[str, str]:
        options = self.options
        names = self.names()
        typed_columns = hints_of(options).typed_columns
        if typed_columns is None:
            # No dataset has chosen the columns and their types.
            path_columns = file_columns(self._range.file).keys() - set(names)
            selected = options.columns or names
            return {name: options.types.get(name, _STRING) for name in selected if name not in path_columns}
        type_names = dict(typed_columns)
        # Convert unused typed columns too, so that their bad values skip the row.
        if self.skip_record is not None:
            declared = {name: kind for name, kind in options.types.items() if name in (options.columns or names)}
            type_names = declared | type_names
        return {name: type_names[name] for name in names if name in type_names}

    def _text_fields(self, text: str) -> tuple[dict[str, Sequence[str | None]], int]:
        """Parse text. Return the fields of the wanted columns, with None for `null_values`, and the number of rows."""
        columns = self._parse_columns(text)
        if not columns:
            return {}, 0
        all_fields = zip(self.names(), columns, strict=True)
        fields = {name: column for name, column in all_fields if name in self._column_types}
        if nulls := frozenset(self._null_values):
            for name, column in fields.items():
                fields[name] = [None if field in nulls else field for field in column]
        return fields, len(columns[0])

    def _convert_column(self, name: str, texts: pa.Array) -> pa.Array:
        """Convert a wanted column to its type. Raises BadInput."""
        kind = value_texts.named_type(self._column_types[name])
        is_inferred = name not in self.options.types
        if arrow_types.contains_type(kind, _is_binary):
            self._refuse_ambiguous_bytes(name, texts)
        try:
            return value_texts.parse_texts(texts, kind, is_inferred=is_inferred)
        except value_texts.TextParseError as error:
            # A number that merely does not fit a recorded type is valid, so its row must never be skipped.
            is_number = value_texts.are_numbers(texts.slice(error.row, 1)).true_count
            if is_inferred and (is_number or name not in hints_of(self.options).recorded_columns):
                raise self._inference_error(name, error, texts) from None
            reason = f"column {name}: {error.text!r:.100} is not a valid {_shown_type(kind)}"
            if is_inferred:
                reason += f", the type that earlier loads inferred; to accept it, pass types={{{name!r}: 'string'}}"
            if error.text in NULL_SPELLINGS and self.skip_record is None:
                reason += f"; {self._null_advice(error.text)}"
            raise self._bad_row(error.row, reason) from None

    def _refuse_ambiguous_bytes(self, name: str, texts: pa.Array) -> None:
        r"""Raise BadInput unless the fields are plain text. \x4142 is two bytes in PostgreSQL, but three in DuckDB."""
        is_utf8 = self._text.encoding == "utf-8" and not self._text.is_transcoded
        # \xed\xb2 and \xed\xb3 start the surrogates that stand for undecodable bytes.
        pattern = r"\\|\xed[\xb2\xb3]" if is_utf8 else r"[\\\x80-\xff]"
        rows = pc.indices_nonzero(pc.match_substring_regex(texts.view(pa.binary()), pattern))
        if len(rows):
            reason = "CSV has no standard for bytes that are escaped or not UTF-8; read them as text, or use Parquet"
            raise self._fatal_row_error(rows[0].as_py(), f"column {name}: {reason}")

    def _inference_error(self, name: str, error: value_texts.TextParseError, texts: pa.Array) -> BadInput:
        """Return the error for a value that does not fit the inferred type. It is fatal, because the row is valid."""
        offset = self.position(error.row).offset
        (line,) = line_numbers(self.url, self.options, [offset], encoding=self._encoding)
        location = f"line {line}"
        if line is None:
            location = f"the line at byte {offset}"
        inferred = _shown_type(value_texts.named_type(self._column_types[name]))
        wider = _STRING
        if inferred == "int64" and value_texts.infer_type(texts[: error.row + 1]) == pa.float64():
            wider = "float64"
        advice = f"declare its type, as in types={{{name!r}: {wider!r}}}"
        reason = f"{error.text!r:.100} does not fit {inferred}, the type that was inferred from a sample"
        if name in hints_of(self.options).table_columns:
            # The column is written to an output table.
            row = self._data[offset - self._offset :].splitlines()[0].decode(errors="replace")
            reason = f"{error.text!r:.100} does not fit {inferred}, in the row {row!r:.300}"
            advice += f"; {BAD_ROW_FIX}"
        if error.text in NULL_SPELLINGS:
            advice = f"{self._null_advice(error.text)}, or {advice}"
        message = f"{shown_url(self.url)}, {location}, column {name!r}: {reason}; {advice}"
        return BadInput(message, url=self.url, offset=offset)

    def _null_advice(self, text: str) -> str:
        return f"pass null_values={[*self.options.null_values, text]} to read it as None"


class CsvReader(_CsvReaderBase):
    """A reader of lists of dicts."""

    def _decode(self, data: bytes) -> list[Any]:
        fields, rows = self._text_fields(self._decode_text(data))
        if not rows or not self._column_types:
            return [{} for _ in range(rows)]
        columns: list[Sequence[object]] = []
        for name, kind in self._column_types.items():
            if name not in fields:
                columns.append([None] * rows)
            elif kind == _STRING:
                columns.append(fields[name])
            else:
                columns.append(arrow.python_values(self._convert_column(name, arrow.text_column(fields[name]))))
        return dicts_of(list(self._column_types), columns)


class CsvBatchReader(_CsvReaderBase, BatchReader):
    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._as_utf8(data)
        # Null detection slows Arrow down, so enable it only if quoted and unquoted empty fields must be distinguished.
        detects_nulls = self._empty_is_null and self.options.quote.encode() in data
        table = self._parse_with_arrow(data, self.names(), detects_nulls=detects_nulls)
        if table is None:
            fields, rows = self._text_fields(data.decode("utf-8", "surrogatepass"))
            texts = {name: arrow.text_column(column) for name, column in fields.items()}
        else:
            rows = len(table)
            texts = {name: arrow.as_array(table[name]) for name in table.column_names}
            if self._empty_is_null and not detects_nulls:
                texts = {name: value_texts.blank_as_null(column) for name, column in texts.items()}
            elif detects_nulls and self.options.null_values:
                # Arrow matched only the unquoted null values.
                spellings = arrow.text_column(self.options.null_values)
                nulls = pa.nulls(rows, pa.string())
                texts = {name: pc.if_else(pc.is_in(column, spellings), nulls, column) for name, column in texts.items()}
        if not rows:
            return

        columns = {}
        for name, kind in self._column_types.items():
            if name in texts:
                columns[name] = self._convert_column(name, texts[name])
            else:
                columns[name] = pa.nulls(rows, value_texts.named_type(kind))
        yield pa.RecordBatch.from_struct_array(arrow.struct_of(columns, rows))

    def _parse_with_arrow(self, data: bytes, names: Sequence[str], *, detects_nulls: bool) -> pa.Table | None:
        """Parse the wanted columns with Arrow, as text. Return None if Arrow might disagree with `csv`."""
        options = self.options
        state = self._state
        if self._has_misquoted_row or self._has_escapes(data) or not self._has_valid_quotes(data):
            return None
        if state.expects_header and data[:1] in (b"\n", b"\r"):
            return None

        # Arrow would drop these bytes, but only at the start of a file are they no text.
        if data.startswith(codecs.BOM_UTF8):
            return None

        # Keep Arrow from intercepting Ctrl-C while it reads CSV.
        pa.enable_signal_handlers(False)

        null_values = list(self._null_values)
        if detects_nulls:
            null_values.append("")
        convert = pa_csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()),
            # Select at least one column, because Arrow reads all columns if the list is empty.
            include_columns=[name for name in dict.fromkeys(names) if name in self._column_types] or names[:1],
            null_values=null_values,
            strings_can_be_null=bool(null_values),
            quoted_strings_can_be_null=not detects_nulls,
            check_utf8=False,
        )
        read = pa_csv.ReadOptions(
            use_threads=False,
            block_size=len(data) + 1,
            column_names=list(names),
            skip_rows_after_names=state.expects_header,
        )
        parse = pa_csv.ParseOptions(
            delimiter=self._delimiter,
            quote_char=options.quote or False,
            newlines_in_values=True,
            ignore_empty_lines=len(names) > 1,
        )

        try:
            table = pa_csv.read_csv(arrow.native_reader(data), read, parse, convert)
        except pa.ArrowInvalid:
            # A row has the wrong number of fields; `_parse_rows` handles that.
            return None

        if self._is_quoted_tsv and options.quote.encode() in data:
            lines = options.open_source().count_line_ends(data, b"") + (data[-1] not in b"\r\n")
            if lines > len(table) + state.expects_header and not self._allows_line_breaks:
                return None

        state.header_rows = int(state.expects_header)
        state.expects_header = False
        return table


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


def repeated_names(names: Sequence[str]) -> list[str]:
    return [name for name, count in Counter(names).items() if count > 1]


def describe_repeated(url: str, name: str) -> str:
    fix = "omit them with columns=, or name all columns with names= and header=True"
    return f"{shown_url(url)}: the header has several columns named {name!r}; {fix}"


def _is_binary(data_type: pa.DataType) -> bool:
    return arrow_types.family(data_type) is arrow_types.Family.BYTES


def _shown_type(data_type: pa.DataType) -> str:
    return str(data_type).replace("double", "float64")


def _normalized_name(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).casefold()


def _are_quotes_valid(data: bytes, *, quote: str, delimiter: str) -> bool:
    """Return True if all quotes are balanced, and each one delimits a field or is doubled inside one."""
    if not quote or quote.encode() not in data:
        return True
    codes = np.frombuffer(b"\n" + data + b"\n", np.uint8)
    quotes = np.flatnonzero(codes == ord(quote))
    if len(quotes) % 2:
        return False
    opening = quotes[0::2]
    closing = quotes[1::2]
    is_separator = np.zeros(256, bool)
    is_separator[[ord("\n"), ord("\r"), ord(delimiter)]] = True
    is_doubled = opening[1:] == closing[:-1] + 1
    starts_field = is_separator[codes[opening - 1]]
    ends_field = is_separator[codes[closing + 1]]
    if not (starts_field[0] and ends_field[-1]):
        return False
    return bool((starts_field[1:] | is_doubled).all() and (ends_field[:-1] | is_doubled).all())


class _WatchedLines:
    """The input of a `csv.reader`. If the reader fails after the lines have run out, they end inside a field."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = lines
        self.has_run_out = False

    def __iter__(self) -> Iterator[str]:
        yield from self._lines
        self.has_run_out = True
