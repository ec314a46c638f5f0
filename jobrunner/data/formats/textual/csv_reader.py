"""CSV input: the readers of dicts and of record batches, which give the fields of `csv_rows.py` their types."""

from __future__ import annotations

import codecs
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

from jobrunner.data.formats.dict_rows import dicts_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, notations, np, pa, pa_csv, pc, value_texts
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.textual.csv_layout import NULL_SPELLINGS
from jobrunner.data.formats.textual.csv_rows import SPACES, CsvRowReader
from jobrunner.data.formats.textual.lines import BatchReader, line_numbers
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.error_policy import BAD_ROW_FIX

if TYPE_CHECKING:
    pass

_STRING = "string"


class _CsvReaderBase(CsvRowReader):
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
        """Convert a wanted column to its type. The rows whose values do not fit are rejected. Raises BadInput."""
        kind = value_texts.named_type(self._column_types[name])
        is_inferred = name not in self.options.types
        if arrow_types.contains_type(kind, _is_binary):
            self._refuse_ambiguous_bytes(name, texts)
        plain = texts
        if notation := self._notations.get(name) or (not is_inferred and self.options.open_source().notation_of(kind)):
            plain = notations.in_plain_notation(texts, notation)

        may_skip = not is_inferred or name in hints_of(self.options).recorded_columns
        if may_skip and self.skip_record is not None:
            column, misfits = value_texts.parse_fitting(plain, kind, is_inferred=is_inferred)
        else:
            try:
                return value_texts.parse_texts(plain, kind, is_inferred=is_inferred)
            except value_texts.TextParseError as error:
                column, misfits = texts, np.array([error.row])

        if len(misfits) and is_inferred:
            # A number that merely does not fit a recorded type is valid, so its row must never be skipped.
            are_numbers = arrow.numbers_of(value_texts.are_numbers(plain.take(arrow.number_column(misfits))))
            if are_numbers.any() or not may_skip:
                raise self._inference_error(name, int(misfits[are_numbers.argmax()]), texts)
        if len(misfits):
            values = arrow.python_values(texts.take(arrow.number_column(misfits)))
            reasons = {text: self._describe_misfit(name, kind, text) for text in set(values)}
            for row, text in zip(misfits.tolist(), values, strict=True):
                self._reject(row, reasons[text])
        return column

    @cached_property
    def _notations(self) -> dict[str, str]:
        return dict(hints_of(self.options).notations)

    def _describe_misfit(self, name: str, kind: pa.DataType, text: str) -> str:
        reason = f"column {name}: {text!r:.100} is not a valid {_shown_type(kind)}"
        if name not in self.options.types:
            reason += f", the type that earlier loads inferred; to accept it, pass types={{{name!r}: 'string'}}"
        if text in NULL_SPELLINGS and self.skip_record is None:
            reason += f"; {self._null_advice(text)}"
        elif advice := notations.notation_advice(text, kind):
            reason += f"; {advice}"
        return reason

    def _refuse_ambiguous_bytes(self, name: str, texts: pa.Array) -> None:
        r"""Raise BadInput unless the fields are plain text. \x4142 is two bytes in PostgreSQL, but three in DuckDB."""
        is_utf8 = self._text.encoding == "utf-8" and not self._text.is_transcoded
        # \xed\xb2 and \xed\xb3 start the surrogates that stand for undecodable bytes.
        pattern = r"\\|\xed[\xb2\xb3]" if is_utf8 else r"[\\\x80-\xff]"
        rows = pc.indices_nonzero(pc.match_substring_regex(texts.view(pa.binary()), pattern))
        if len(rows):
            reason = "CSV has no standard for bytes that are escaped or not UTF-8; read them as text, or use Parquet"
            raise self._fatal_row_error(rows[0].as_py(), f"column {name}: {reason}")

    def _inference_error(self, name: str, row: int, texts: pa.Array) -> BadInput:
        """Return the error for a value that does not fit the inferred type. It is fatal, because the row is valid."""
        offset = self.position(row).offset
        (text,) = arrow.python_values(texts[row : row + 1])
        kind = value_texts.named_type(self._column_types[name])
        inferred = _shown_type(kind)
        wider = _STRING
        if inferred == "int64" and value_texts.infer_type(texts[: row + 1]) == pa.float64():
            wider = "float64"
        advice = f"declare its type, as in types={{{name!r}: {wider!r}}}"
        reason = f"{text!r:.100} does not fit {inferred}, the type that was inferred from a sample"
        if name in hints_of(self.options).table_columns:
            # The column is written to an output table.
            line = self._data[offset - self._offset :].splitlines()[0].decode(errors="replace")
            reason = f"{text!r:.100} does not fit {inferred}, in the row {line!r:.300}"
            advice += f"; {BAD_ROW_FIX}"
        if text in NULL_SPELLINGS:
            advice = f"{self._null_advice(text)}, or {advice}"
        elif notation_advice := notations.notation_advice(text, kind):
            advice = f"{notation_advice}, or {advice}"
        (number,) = line_numbers(self.url, self.options, [offset], encoding=self._encoding)
        place = f"line {number}" if number else f"the line at byte {offset}"
        message = f"{shown_url(self.url)}, {place}, column {name!r}: {reason}; {advice}"
        return BadInput(message, url=self.url, offset=offset)

    def _null_advice(self, text: str) -> str:
        return f"pass null_values={[*self.options.null_values, text]} to read it as None"


class CsvReader(_CsvReaderBase):
    """A reader of lists of dicts."""

    def _decode(self, data: bytes) -> list[Any]:
        fields, rows = self._text_fields(self._decode_text(self._without_misquoted(data)))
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
        return self._without_rejected(dicts_of(list(self._column_types), columns))


class CsvBatchReader(_CsvReaderBase, BatchReader):
    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._as_utf8(self._without_misquoted(data))
        if not data:
            return
        if self.layout.skips_spaces and not (self.options.quote and self.options.quote.encode() in data):
            data = re.sub(b"(?<![^%b\r\n]) +" % re.escape(self._delimiter.encode()), b"", data)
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
        batch = pa.RecordBatch.from_struct_array(arrow.struct_of(columns, rows))
        yield self._batch_without_rejected(batch)

    def _parse_with_arrow(self, data: bytes, names: Sequence[str], *, detects_nulls: bool) -> pa.Table | None:
        """Parse the wanted columns with Arrow, as text. Return None if Arrow might disagree with `csv`."""
        options = self.options
        state = self._state
        if self._has_escapes(data) or not self._has_valid_quotes(data):
            return None
        if self._has_misquoted_row and not self._lines_are_rows():
            return None
        # Arrow cannot skip spaces, and only those at the start of unquoted fields have been removed.
        if self.layout.is_padded or (self.layout.skips_spaces and options.quote and options.quote.encode() in data):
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

        if (parsed := self._read_with_arrow(data, read, parse, convert)) is None:
            return None
        table, ragged_rows = parsed

        if self._is_quoted_tsv and options.quote.encode() in data:
            lines = options.open_source().count_line_ends(data, b"") + (data[-1] not in b"\r\n")
            if lines > len(table) + len(ragged_rows) + state.expects_header and not self._allows_line_breaks:
                return None

        state.header_rows = int(state.expects_header)
        state.expects_header = False
        for number, fields in ragged_rows.items():
            self._reject(number - state.header_rows, self._describe_width(fields))
        self._drop_rejected()
        return table

    def _read_with_arrow(
        self, data: bytes, read: pa_csv.ReadOptions, parse: pa_csv.ParseOptions, convert: pa_csv.ConvertOptions
    ) -> tuple[pa.Table, dict[int, int]] | None:
        """Return the table, and the number of fields in each row that it omits. With None, `_parse_rows` decides."""
        with suppress(pa.ArrowInvalid):
            return pa_csv.read_csv(arrow.native_reader(data), read, parse, convert), {}

        ragged_rows: dict[int, int] = {}
        lines_of_spaces = 0

        def handle(row: pa_csv.InvalidRow) -> str:
            nonlocal lines_of_spaces
            if row.actual_columns == 1 and not row.text.strip(SPACES):
                lines_of_spaces += 1
            elif self.skip_record is None or self.options.ragged == "fill":
                return "error"
            else:
                ragged_rows[row.number - 1 - lines_of_spaces] = row.actual_columns
            return "skip"

        # Arrow decodes the row for the handler, which fails for bytes that were passed through.
        if b"\xed" not in data or self._errors != "surrogateescape":
            parse.invalid_row_handler = handle
            with suppress(pa.ArrowInvalid):
                return pa_csv.read_csv(arrow.native_reader(data), read, parse, convert), ragged_rows
        return None


def repeated_names(names: Sequence[str]) -> list[str]:
    return [name for name, count in Counter(names).items() if count > 1]


def describe_repeated(url: str, name: str) -> str:
    fix = "omit them with columns=, or name all columns with names= and header=True"
    return f"{shown_url(url)}: the header has several columns named {name!r}; {fix}"


def _is_binary(data_type: pa.DataType) -> bool:
    return arrow_types.family(data_type) is arrow_types.Family.BYTES


def _shown_type(data_type: pa.DataType) -> str:
    return str(data_type).replace("double", "float64")
