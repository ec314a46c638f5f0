"""CSV: dicts or record batches on input, and one line per row or pair on output.

A row ends at an unquoted \\n, \\r\\n or \\r. It belongs to the byte range in which it starts and must also end there,
so splitting a file inside a quoted field raises an error. `Csv(multiline=True)` disables splitting. A compressed file
is read from its start, so its rows may cross a boundary. They belong to the range in which their last line starts.

Python's `csv` module defines the syntax. Arrow is much faster, but accepts text after a closing quote and unterminated
quotes, so it is used only for data on which both parsers agree.
"""

from __future__ import annotations

import csv
import io
import logging
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, time
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

import msgspec

from jobrunner.errors import BadInput, SpecError, TaskError
from jobrunner.formats.encoding import open_text
from jobrunner.formats.inputs import (
    BadRecord,
    ByteRange,
    ReadContext,
    RecordReader,
    dicts_of,
    ignore_record,
    sample_of,
)
from jobrunner.formats.lazy import arrow, np, pa, pa_csv, pc, row_values, value_types
from jobrunner.formats.outputs import (
    BadOutput,
    PartitionedFormat,
    RecordWriter,
    RowTexts,
    RowWriter,
    StoredPart,
    refuse_durations,
    refuse_input_options,
)
from jobrunner.formats.textual.lines import (
    BLOCK_BYTES,
    BatchReader,
    LineFormat,
    LineReader,
    check_column_types,
    split_lines,
)
from jobrunner.formats.textual.text import (
    NotingTexts,
    NotingWriter,
    encode_text,
    format_text,
    recorded_types,
    without_numpy,
    write_lines,
)
from jobrunner.ids import RecordPosition
from jobrunner.spec.column_types import ColumnType
from jobrunner.spec.file_counts import UNDECODABLE
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.filesystem import open_input, read_exactly
from jobrunner.storage.partition_columns import file_column_types, file_columns

if TYPE_CHECKING:
    import _csv

_LINE = re.compile(rb"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
_CUT = "if quoted fields contain newlines, use Csv(multiline=True) to read the file without splitting it"
_CRLF = "\r\n"  # Makes csv quote fields that contain \r or \n, both of which readers treat as line terminators.

_WRITTEN_ROWS = 1 << 14
_DATASET_TYPES = {"int": "int64", "float": "float64", "bool": "bool", "date": "date32"}  # Others are read as text.

logger = logging.getLogger(__name__)


class Csv(PartitionedFormat, LineFormat, frozen=True):
    """Delimited rows. A quoted field may contain delimiters, newlines and doubled quotes.

    Output supports `delimiter`, `header` and the keyword-only `partition_by`, which is as for Parquet. Rows get a
    header in each part unless `header` is False, and pairs get none. The other options apply to input.

    - `columns`: the column names. By default they are read from the first row of each file.
    - `header`: whether the first row is a header. None means yes, unless `columns` is given. With neither a header nor
      `columns`, the names are f0, f1 and so on.
    - `types`: numeric columns, such as {"amount": "float64"}. All others are strings. Unknown names are rejected.
    - `quote`: the quote character; "" disables quoting.
    - `escape`: the character that escapes the next one.
    - `multiline`: do not split files. Otherwise a large file is rejected if a split boundary falls in a quoted field.
    - `ragged`: "fill" sets missing trailing fields to None, and drops extra fields that are empty.
    - `encoding`: as in Text.
    """

    columns: tuple[str, ...] = ()
    delimiter: str = ","
    types: dict[str, Literal["int64", "float64"]] = msgspec.field(default_factory=dict)
    quote: str = '"'
    escape: str = ""
    multiline: bool = False
    encoding: str = ""
    header: bool | None = None
    ragged: Literal["fail", "fill"] = "fail"

    extension = ".csv"
    is_text = True
    preload = ("pyarrow.csv",)

    @property
    def has_header(self) -> bool:
        if self.header is None:
            return not self.columns
        return self.header

    def __post_init__(self) -> None:
        super().__post_init__()
        for option, character in (
            ("delimiter", self.delimiter),
            ("quote", self.quote or "'"),
            ("escape", self.escape or "\\"),
        ):
            is_character = isinstance(character, str) and len(character) == 1
            if not is_character or not character.isascii() or character in "\n\r":
                raise SpecError(f"Csv: found {option} {character!r}, allowed: one ASCII character other than a newline")
        special = [character for character in (self.delimiter, self.quote, self.escape) if character]
        if len(set(special)) < len(special):
            found = f"{self.delimiter!r}, {self.quote!r} and {self.escape!r}"
            raise SpecError(f"Csv: found {found}, allowed: different ones")
        if isinstance(self.columns, str) or len(set(self.columns)) < len(self.columns):
            raise SpecError(f"Csv: found columns {self.columns!r}, allowed: different names")
        if self.ragged not in ("fail", "fill"):
            raise SpecError(f"Csv: found ragged {self.ragged!r}, allowed: fail or fill")
        check_column_types("Csv", self.types)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        if byte_range.context.batches:
            return CsvBatchReader(stream, byte_range, self)
        return CsvReader(stream, byte_range, self)

    @property
    def allows_splits(self) -> bool:
        return not self.multiline

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        whole = super().check_files(files, context)
        if self.types:
            _check_typed_columns(files, self, context)
        return whole

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {name: self.types.get(name, kind) for name, kind in file_column_types(file).items()}

    def count_line_ends(self, data: bytes, before: bytes) -> int:
        """In CSV, a lone \\r also terminates a line, and \\r\\n counts once."""
        count = data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")
        if before + data[:1] == b"\r\n":
            count -= 1
        return count

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return CsvWriter(stream, self.delimiter)

    def reader(self) -> Csv:
        return Csv(delimiter=self.delimiter, header=False)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return _csv_pairs(part.blocks(), recorded_types(part))

    def check_output_options(self) -> None:
        refuse_input_options(self, "delimiter", "header")

    def rows_required(self) -> str:
        if self.header:
            return "a header needs rows"
        return super().rows_required()

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return CsvRowWriter(stream, schema.names if self.header is not False else [], self.delimiter)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        refuse_durations(schema, "CSV")
        return schema

    def row_texts(self) -> RowTexts:
        return CsvTexts()

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        types = {name: kind for name, kind in part.columns.items() if name not in self.partition_by}
        makes = [value_types.text_restorer("str" if kind == value_types.MIXED else kind) for kind in types.values()]
        for fields in islice(_written_fields(part.blocks(), self.delimiter), self.header is not False, None):
            yield {
                name: None if text is None else make(text)
                for name, make, text in zip(types, makes, fields, strict=True)
            }

    def row_dataset_format(self, columns: dict[str, Any]) -> Any:
        import pyarrow.dataset

        names = [name for name in columns if name not in self.partition_by]
        types = {name: _DATASET_TYPES.get(str(columns[name]), "string") for name in names}
        return pyarrow.dataset.CsvFileFormat(
            pa_csv.ParseOptions(delimiter=self.delimiter, newlines_in_values=True, ignore_empty_lines=False),
            read_options=pa_csv.ReadOptions(column_names=names if self.header is False else None),
            convert_options=pa_csv.ConvertOptions(
                column_types=types, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
            ),
        )

    def row_reading_hint(self, parts: str) -> str:
        return f"""duckdb.sql("from read_csv('{parts}', header={str(self.header is not False).lower()})")"""

    def dataset_format(self, types: list[Any]) -> Any:
        import pyarrow.dataset

        parse = pa_csv.ParseOptions(delimiter=_recorded_delimiter(types), newlines_in_values=True)
        return pyarrow.dataset.CsvFileFormat(parse, read_options=pa_csv.ReadOptions(autogenerate_column_names=True))

    def reading_hint(self, parts: str) -> str:
        duckdb = f"""duckdb.sql("from read_csv('{parts}', header=false)")"""
        return f"{duckdb} or polars.read_csv('{parts}', has_header=False)"


# --- input -----------------------------------------------------------------------------------------------------------


class _Progress(msgspec.Struct):
    """Parser state that changes while a block of lines is decoded."""

    is_header_due: bool = False  # The header row has not been read yet.
    skipped: int = 0  # Rows of the block up to and including the header.
    rest: int = 0  # Trailing bytes of the block that belong to an incomplete row.


class _CsvReaderBase(LineReader):
    """Base class of the CSV readers."""

    _progress: _Progress
    _names: tuple[str, ...] | None = None
    _started = 0  # Start offset of the byte range.
    _is_last = False  # The current block is the last one of the byte range.
    _has_torn_row = False  # A row in the byte range was skipped because of malformed quoting.

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: Csv) -> None:
        super().__init__(stream, byte_range, options.encoding)
        self.options = options
        csv.field_size_limit(sys.maxsize)  # input.line_bytes_max limits the size of a row.

    def position(self, record: int) -> RecordPosition:
        """Return the position of a row. This reparses the block, so use it only for error reports."""
        lines = _LINE.findall(self._data)
        rows = self._parse_block(self._data)
        keeps_blank = len(self._columns()) == 1
        begins = 0
        left = self._progress.skipped + record
        try:
            for row in rows:
                if row or keeps_blank:
                    left -= 1
                if left < 0:
                    break
                begins = rows.line_num
        except csv.Error:  # The malformed row is the one requested.
            pass
        return RecordPosition(self.url, self._offset + sum(map(len, lines[:begins])))

    def _parse_block(self, data: bytes) -> _csv.Reader:
        """Return a `csv` reader of a block. It neither rejects nor counts undecodable bytes."""
        text, _ = self._text.keep(data)
        return csv.reader(io.StringIO(text, newline=""), **self._dialect())

    def _whole_lines(self, file: BinaryIO, size: int, start: int, end: int) -> Iterator[bytes]:
        """Yield blocks of complete lines. An incomplete last row is carried over to the next block."""
        self._started = start
        self._is_last = False
        self._has_torn_row = False
        self._progress = _Progress(is_header_due=start == 0 and self.options.has_header)
        held: list[bytes] = []
        held_bytes = 0
        wanted = 0
        for data in super()._whole_lines(file, size, start, end):
            held.append(data)
            held_bytes += len(data)
            held_end = self._offset + held_bytes
            if held_bytes < wanted and self._side(held_end - len(data)) == self._side(held_end):
                continue
            data = b"".join(held)
            self._progress.rest = 0
            yield data
            held_bytes = self._progress.rest
            held = []
            if held_bytes:
                held.append(data[-held_bytes:])
            wanted = 2 * held_bytes  # Doubling avoids reparsing a long row once per block.
            self._offset -= held_bytes
            if held_bytes > self._line_bytes_max:
                self._refuse_long_line(self._offset)
        if held:
            self._is_last = True
            yield b"".join(held)

    def _discard(self, data: bytes) -> None:
        """Parse a block if its last row may be incomplete. The range that owns the block reports its bad records."""
        is_simple = self._text.encoding == "utf-8" and not self._has_escapes(data)
        if is_simple and not self._progress.is_header_due and _is_clean(data, self.options):
            return

        def parse(block: bytes) -> Iterable[object]:
            return self._fields(self._decode_text(block))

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

    def _has_escapes(self, data: bytes) -> bool:
        escape = self.options.escape
        return bool(escape) and escape.encode() in data

    def _columns(self) -> tuple[str, ...]:
        """Return the column names of the file.

        Raises BadInput if the header has duplicate names, or spells a column of `options.types` differently.
        """
        if self.options.columns:
            return self.options.columns
        if self._names is None:
            row = self._first_row()
            if self.options.has_header:
                names = tuple(row)
            else:
                names = tuple(f"f{number}" for number in range(len(row)))
            if len(set(names)) < len(names):
                raise BadInput(f"{self.url}: the header has duplicate column names", url=self.url, offset=0)
            self._refuse_misspelt_types(names)
            self._names = names
        return self._names

    def _refuse_misspelt_types(self, names: Sequence[str]) -> None:
        """Reject near matches of typed columns, which would silently remain strings. Missing columns are allowed."""
        untyped = {_letters(name): name for name in names if name not in self.options.types}
        for name in self.options.types:
            if name not in names and (found := untyped.get(_letters(name))):
                why = f"Csv(types=...) names {name!r}, but the file spells it {found!r}; add that spelling to the types"
                raise BadInput(f"{self.url}: {why}", url=self.url, offset=0)

    def _first_row(self) -> list[str]:
        """Return the first non-blank row, which may be longer than a block."""
        with open_input(self.url) as file:
            text = open_text(file, self.url, encoding=self._encoding)
            data = text.ahead
            while True:
                block = read_exactly(text.file, max(BLOCK_BYTES, len(data)))
                data += block
                lines = io.StringIO(text.keep(data)[0], newline="")
                rows = csv.reader(lines, **{**self._dialect(), "strict": False})
                first = next(filter(None, rows), [])
                if not block or next(lines, None) is not None:
                    return first
                if len(data) > self._line_bytes_max:
                    self._refuse_long_line(0)

    def _dialect(self) -> dict[str, Any]:
        options = self.options
        return {
            "delimiter": options.delimiter,
            "quotechar": options.quote or None,
            "quoting": csv.QUOTE_MINIMAL if options.quote else csv.QUOTE_NONE,
            "escapechar": options.escape or None,
            "strict": True,
        }

    def _fields(self, text: str) -> Sequence[Sequence[str | None]]:
        """Parse text into the fields of each column, or into nothing if it has no rows. Raises BadInput."""
        options = self.options
        width = len(self._columns())
        progress = self._progress
        progress.skipped = 0
        if self._has_torn_row and not self._lines_are_rows():
            raise self._no_row(0, "unbalanced quotes, after a row that was skipped for malformed quoting")
        is_quoted = any(special in text for special in (options.quote, options.escape) if special)
        if is_quoted or (columns := _split_columns(text, options.delimiter, width)) is None:
            return list(zip(*self._rows(text), strict=True))
        if progress.is_header_due:
            progress.skipped = 1
            progress.is_header_due = False
            if len(columns[0]) == 1:
                return []
            return [column[1:] for column in columns]
        return columns

    def _rows(self, text: str) -> Sequence[Sequence[str | None]]:
        """Parse text into rows with one field per column. Raises BadInput."""
        rows = self._split_rows(text)
        width = len(self._columns())
        progress = self._progress
        if progress.is_header_due and any(rows):
            header = next(number for number, row in enumerate(rows) if row)
            progress.skipped = 1
            if width == 1:  # Blank lines are rows too.
                progress.skipped += header
            progress.is_header_due = False
            del rows[: header + 1]
        if not all(rows):
            if width == 1:
                rows = [row or [""] for row in rows]
            else:
                rows = list(filter(None, rows))
        if set(map(len, rows)) - {width}:
            return [row if len(row) == width else self._fitted(number, row, width) for number, row in enumerate(rows)]
        return rows

    def _fitted(self, number: int, row: list[str], width: int) -> Sequence[str | None]:
        """Pad or trim a row to the number of columns, if `options.ragged` allows it."""
        if self.options.ragged == "fill" and not any(row[width:]):
            padding = [None] * (width - len(row))
            return [*row[:width], *padding]
        why = f"{len(row)} fields, expected {width}"
        if self._started:
            why += f"; {_CUT}"
        raise self._bad_row(number, why)

    def _split_rows(self, text: str) -> list[list[str]]:
        """Parse rows with `csv`, returning [] for a blank line. Sets `rest` if the last row is incomplete."""
        try:
            return list(csv.reader(io.StringIO(text, newline=""), **self._dialect()))
        except csv.Error:
            pass
        rows: list[list[str]] = []
        lines = io.StringIO(text, newline="")
        reader = csv.reader(lines, **self._dialect())
        read = 0
        try:
            for row in reader:
                rows.append(row)
                read = reader.line_num
        except csv.Error as error:
            if next(lines, None) is not None or "end of data" not in str(error):
                why = f"invalid CSV row: {error}"
                if '\\"' in text:
                    why += "; if quotes are escaped, set Csv(escape=...)"
                if self._lines_are_rows():
                    raise self._bad_row(self._count_records(rows), why) from error
                raise self._no_row(self._count_records(rows), why) from error
            if self._is_last:
                raise self._no_row(self._count_records(rows), f"unterminated quoted field; {_CUT}") from error
            rest = b"".join(_LINE.findall(self._data)[read:])
            self._progress.rest = len(rest)
            _, undecodable = self._text.keep(rest)
            if undecodable:  # They are counted again with the next block.
                self._counters[UNDECODABLE] = self._counters.get(UNDECODABLE, 0) - undecodable
        return rows

    def _count_records(self, rows: list[list[str]]) -> int:
        """Count rows, excluding the header and (unless there is only one column) blank lines."""
        if len(self._columns()) == 1:
            count = len(rows)
        else:
            count = sum(map(bool, rows))
        if self._progress.is_header_due and count:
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
        if any(line.count(quote) % 2 for line in _LINE.findall(data)):
            return False
        return not any(self._ends_in_quotes(line) for line in _LINE.findall(self._data) if quote in line)

    def _ends_in_quotes(self, line: bytes) -> bool:
        """Return True for a line such as `5","a`, whose first quote is literal because it does not start a field."""
        try:
            next(csv.reader([self._text.keep(line)[0]], **self._dialect()))
        except csv.Error as error:
            return "end of data" in str(error)
        return False

    def _record_ends(self, data: bytes) -> list[int]:
        ends = list(accumulate(map(len, _LINE.findall(data))))
        rows = self._parse_block(data)
        row_ends: list[int] = []
        try:
            for _ in rows:
                row_ends.append(ends[rows.line_num - 1])
        except csv.Error:
            if self._lines_are_rows():
                return ends
            row_ends.append(len(data))  # The last row is incomplete.
        return row_ends

    def _skip_record(self, data: bytes, error: BadRecord) -> None:
        if self._progress.is_header_due:  # If the header were skipped, the next row would replace it.
            raise error.as_fatal() from error
        if isinstance(error.__cause__, csv.Error):
            self._has_torn_row = True
        super()._skip_record(data, error)

    def _no_row(self, number: int, why: str) -> BadInput:
        """Return the error for a row whose end is unknown. It is fatal, because later lines may belong to the row."""
        return self._bad_row(number, why).as_fatal()

    def _bad_row(self, number: int, why: str) -> BadRecord:
        if self._progress.is_header_due:
            self._progress.skipped = 1
        return self._bad(number, why)

    def _typed(self, texts: pa.Array, kind: str) -> pa.Array:
        """Convert a string column to numbers. Empty strings become null. Raises ValueError."""
        trimmed = pc.ascii_trim_whitespace(texts)
        filled = pc.if_else(pc.equal(trimmed, ""), pa.scalar(None, pa.string()), trimmed)
        return filled.cast(pa.type_for_alias(kind))

    def _typed_or_bad(self, texts: pa.Array, name: str) -> pa.Array:
        kind = self.options.types[name]
        try:
            return self._typed(texts, kind)
        except ValueError as error:
            first = 0
            end = len(texts)
            while end - first > 1:  # Bisect to find the first invalid value.
                middle = (first + end) // 2
                try:
                    self._typed(texts[first:middle], kind)
                    first = middle
                except ValueError:
                    end = middle
            data = texts[first : first + 1].cast(pa.binary())[0].as_py()
            text = data.decode("utf-8", "surrogatepass")
            raise self._bad_row(first, f"column {name}: {text!r:.100} is not a valid {kind}") from error


class CsvReader(_CsvReaderBase):
    """A reader of lists of dicts. Values are strings, or numbers for the columns in `options.types`."""

    def _decode(self, data: bytes) -> list[Any]:
        columns = list(self._fields(self._decode_text(data)))
        names = self._columns()
        for name in self.options.types:
            if columns and name in names:
                number = names.index(name)
                columns[number] = self._typed_or_bad(arrow.text_column(columns[number]), name).to_pylist()
        return dicts_of(names, columns)


class CsvBatchReader(_CsvReaderBase, BatchReader):
    """A reader of record batches. Columns are strings, or numbers if listed in `options.types`."""

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._valid(data)
        names = self._columns()
        columns = self._by_arrow(data, names)
        if columns is None:
            columns = list(map(arrow.text_column, self._fields(data.decode("utf-8", "surrogatepass"))))
        if not columns:
            return
        typed = []
        for name, column in zip(names, columns, strict=True):
            if name in self.options.types:
                column = self._typed_or_bad(column, name)
            typed.append(column)
        yield pa.RecordBatch.from_arrays(typed, names=list(names))

    def _by_arrow(self, data: bytes, names: Sequence[str]) -> list[pa.Array] | None:
        """Parse string columns with Arrow. Return None if Arrow might disagree with `csv`."""
        options = self.options
        progress = self._progress
        if self._has_torn_row or self._has_escapes(data) or not _is_clean(data, options):
            return None
        if progress.is_header_due and data[:1] in (b"\n", b"\r"):
            return None
        pa.enable_signal_handlers(False)  # Otherwise Arrow intercepts Ctrl-C while reading CSV.
        convert = pa_csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()), strings_can_be_null=False, check_utf8=False
        )
        read = pa_csv.ReadOptions(
            use_threads=False,
            block_size=len(data) + 1,
            column_names=list(names),
            skip_rows_after_names=progress.is_header_due,
        )
        parse = pa_csv.ParseOptions(
            delimiter=options.delimiter,
            quote_char=options.quote or False,
            newlines_in_values=True,
            ignore_empty_lines=len(names) > 1,
        )
        try:
            table = pa_csv.read_csv(pa.BufferReader(data), read, parse, convert)
        except pa.ArrowInvalid:  # A row has the wrong number of fields; `_rows` handles that.
            return None
        progress.skipped = int(progress.is_header_due)
        progress.is_header_due = False
        return [column.combine_chunks() for column in table.columns]


def _split_columns(text: str, delimiter: str, width: int) -> list[list[str]] | None:
    """Split unquoted lines into columns. Return None if a line is blank or does not have `width` fields."""
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    text = text.removesuffix("\n")
    marked = text.replace("\n", f"{delimiter}\n{delimiter}")  # Each newline becomes a field of its own.
    newlines = (len(marked) - len(text)) // 2
    fields = marked.split(delimiter)
    step = width + 1
    if width < 2 or len(fields) != step * newlines + width:
        return None
    if fields[width::step].count("\n") != newlines:
        return None
    return [fields[number::step] for number in range(width)]


def _check_typed_columns(files: Sequence[InputFile], options: Csv, context: ReadContext) -> None:
    """Raise SpecError if types are declared for columns that no file has. Usually reads only one header."""
    files = [file for file in files if file.bytes]
    sample = sample_of(files[::-1])  # Newer files tend to sort last, and to have more columns.
    found: dict[str, object] = {}
    untyped = msgspec.structs.replace(options, types={})
    for file in sample:
        reader = CsvReader(io.BytesIO(), ByteRange(file, 0, 0, context), untyped)
        try:
            names = reader._columns()  # Opens the file itself.
        except (OSError, TaskError):  # The task that reads the file reports this.
            return
        if names:
            found |= dict.fromkeys([*names, *file_columns(file)])
        if found.keys() >= options.types.keys():
            return
    if found:
        unknown = ", ".join(repr(name) for name in options.types if name not in found)
        text = f"Csv: found types for {unknown}, allowed: columns of the input ({', '.join(map(repr, found)):.500})"
        if len(sample) == len(files):
            raise SpecError(text)
        logger.warning("%s, based on %d of %d files", text, len(sample), len(files))


def _letters(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).casefold()


def _is_clean(data: bytes, options: Csv) -> bool:
    """Return True if all quotes are balanced, and each one delimits a field or is doubled inside one."""
    if not options.quote or options.quote.encode() not in data:
        return True
    codes = np.frombuffer(b"\n" + data + b"\n", np.uint8)
    quotes = np.flatnonzero(codes == ord(options.quote))
    if len(quotes) % 2:
        return False
    opening = quotes[0::2]
    closing = quotes[1::2]
    ends = np.zeros(256, bool)
    ends[[ord("\n"), ord("\r"), ord(options.delimiter)]] = True
    doubled = opening[1:] == closing[:-1] + 1
    opens = ends[codes[opening - 1]]
    closes = ends[codes[closing + 1]]
    if not (opens[0] and closes[-1]):
        return False
    return bool((opens[1:] | doubled).all() and (closes[:-1] | doubled).all())


# --- output ----------------------------------------------------------------------------------------------------------


class CsvWriter(NotingWriter):
    """A writer of one CSV row per pair, without a header. A tuple, list or numpy vector spans several fields.

    All rows must have the same number of fields, or readers would misalign the columns.
    """

    def __init__(self, file: BinaryIO, delimiter: str) -> None:
        self._width = 0
        super().__init__(file, value_types.Notes(cells=True, delimiter=delimiter))
        self._delimiter = delimiter

    def _form(self, key: Any, value: Any) -> list[str | None]:
        fields = [*_fields(key), *_fields(value)]
        self._width = self._width or len(fields)
        if len(fields) != self._width:
            raise BadOutput(f"{(key, value)!r:.200} produces a row of {len(fields)} fields, expected {self._width}")
        return fields

    def _write_chunk(self, forms: list[list[str | None]]) -> None:
        rows = _Rows()
        csv.writer(rows, delimiter=self._delimiter, lineterminator=_CRLF).writerows(forms)
        lines = [row.removesuffix(_CRLF) for row in rows]
        for number, form in enumerate(forms):
            if "" in form:
                lines[number] = self._delimiter.join(map(self._field, form))
        self._file.write(encode_text("\n".join([*lines, ""])))

    def _field(self, text: str | None) -> str:
        """Format a field as csv does, but quote an empty string to distinguish it from None."""
        if text is None:
            return ""
        is_plain = text and not any(special in text for special in (self._delimiter, '"', "\r", "\n"))
        if is_plain:
            return text
        return '"' + text.replace('"', '""') + '"'


class CsvTexts(NotingTexts):
    """A converter of rows to one column of unquoted text for each field."""

    def encode(self, rows: list[dict[str, Any]], omitted: Sequence[str]) -> dict[str, Any]:
        columns = row_values.transpose(rows)
        self._note(columns)
        return {name: None if name in omitted else _text_column(name, values) for name, values in columns.items()}


def _text_column(name: str, values: list[Any]) -> Any:
    kinds = set(map(type, values))
    try:
        if kinds in ({int}, {float}):
            values = list(map(repr, values))
        elif not kinds <= {str, type(None)}:
            values = [one if type(one) is str or one is None else _field(one) for one in values]
    except (BadOutput, ValueError) as error:
        raise BadOutput(f"field {name!r}: {error}") from error
    return arrow.text_column(values)


class CsvRowWriter(RowWriter):
    """A writer of text columns. As for pairs, an empty string is quoted to distinguish it from None."""

    def __init__(self, stream: BinaryIO, header: Sequence[str], delimiter: str) -> None:
        self._stream = stream
        self._delimiter = delimiter
        if header:
            self._write([arrow.text_column([name]) for name in header])

    def write_batch(self, batch: pa.RecordBatch) -> None:
        for start in range(0, len(batch), _WRITTEN_ROWS):
            self._write(batch.slice(start, _WRITTEN_ROWS).columns)

    def _write(self, columns: list[pa.Array]) -> None:
        nothing, end, delimiter = map(arrow.text_scalar, ("", "\n", self._delimiter))
        lines = pc.binary_join_element_wise(*(pc.coalesce(self._quoted(one), nothing) for one in columns), delimiter)
        write_lines(self._stream, pc.binary_join_element_wise(lines, nothing, end))

    def _quoted(self, column: pa.Array) -> pa.Array:
        special = pc.match_substring_regex(column.view(pa.binary()), f'^$|["\\r\\n\\x{ord(self._delimiter):02x}]')
        if not special.true_count:
            return column
        nothing = arrow.text_scalar("")
        quote = arrow.text_scalar('"')
        quoted = pc.binary_join_element_wise(quote, pc.replace_substring(column, '"', '""'), quote, nothing)
        return pc.if_else(special, quoted, column)


def _written_fields(blocks: Iterable[bytes], delimiter: str) -> Iterator[list[str | None]]:
    """Yield the fields of each row of CsvRowWriter. The `csv` module cannot tell a quoted empty field from None."""
    field = re.compile(f'"((?:[^"]++|"")*+)"|([^{re.escape(delimiter)}]*)')
    held: list[str] = []
    quotes = 0
    for data in split_lines(blocks):
        held.append(data.decode("utf-8", "surrogateescape"))
        quotes += held[-1].count('"')
        if quotes % 2:  # A quoted field continues in the next line.
            continue
        line = "\n".join(held)
        held = []
        if '"' not in line:
            yield [text or None for text in line.split(delimiter)]
            continue
        fields: list[str | None] = []
        position = 0
        while position <= len(line) and (found := field.match(line, position)):
            quoted, plain = found.groups()
            if quoted is None:
                fields.append(plain or None)
            else:
                fields.append(quoted.replace('""', '"'))
            position = found.end() + 1
        yield fields


class _Rows(list[str]):
    """A file-like list that collects the rows written by csv."""

    write = list.append


def _fields(value: object) -> list[str | None]:
    value = without_numpy(value)
    cells = map(without_numpy, value) if isinstance(value, tuple | list) else [value]
    return [cell if isinstance(cell, str) or cell is None else _field(cell) for cell in cells]


def _field(value: object) -> str:
    if isinstance(value, date | time):
        return value.isoformat()
    return format_text(value)


def _csv_pairs(blocks: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[tuple[Any, Any]]:
    """Yield the pairs of CSV data. The leading fields of a row are the key; a row may span lines."""
    make_key, width = _field_reader(types[0])
    make_value, _ = _field_reader(types[1])
    delimiter = _recorded_delimiter(types)
    lines = (line.decode("utf-8", "surrogateescape") + "\n" for line in split_lines(blocks))
    csv.field_size_limit(sys.maxsize)
    for row in csv.reader(lines, delimiter=delimiter, strict=True):
        yield make_key(row[:width]), make_value(row[width:])


def _recorded_delimiter(types: Sequence[Any]) -> str:
    """Return the delimiter of a part of pairs. Unless it is a comma, it follows the types of keys and values."""
    if len(types) > 2:
        return str(types[2])
    return ","


def _field_reader(kind: ColumnType) -> tuple[Callable[[list[str]], Any], int]:
    """Return a function that rebuilds a key or value from its fields, and the number of fields it takes."""
    if isinstance(kind, list) and kind[0] in ("tuple of", "list of"):
        makes = list(map(value_types.text_restorer, kind[1:]))
        whole = tuple if kind[0] == "tuple of" else list
        return lambda fields: whole([make(field) for make, field in zip(makes, fields, strict=True)]), len(makes)
    make_one = value_types.text_restorer(kind)
    return lambda fields: make_one(fields[0]), 1
