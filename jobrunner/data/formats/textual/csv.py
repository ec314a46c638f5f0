"""CSV: dicts or record batches on input, and one line per row or pair on output.

The pure functions of `formats/csv` parse and infer. `csv_head.py`, `csv_blocks.py` and `csv_reader.py` apply them to
files in a task, and `csv_schema.py` in the submitter. Stored jobs name the class by this module, so it cannot move.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, BinaryIO

import msgspec

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.writer import CsvRowWriter, CsvTextEncoder, CsvWriter, csv_pairs, parse_written_rows
from jobrunner.data.formats.detection import UNBOUNDED_SIZE
from jobrunner.data.formats.lazy_imports import pa, pa_csv, value_types
from jobrunner.data.formats.outputs import (
    DataSink,
    PartSink,
    RecordWriter,
    RowTextEncoder,
    RowWriter,
    StoredPart,
    duckdb_hint,
    refuse_durations,
    refuse_input_options,
    sql_text,
)
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.blocks import LineFormat
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_reader import CsvReader
from jobrunner.data.formats.textual.csv_schema import check_columns, infer_schema, refuse_inference
from jobrunner.data.formats.textual.text import (
    recorded_types,
)
from jobrunner.support.spec.plan_values import InputFile

# Other types stay text.
_READ_BACK_TYPES = {"int": "int64", "float": "float64", "bool": "bool", "date": "date32"}


class Csv(CsvOptions, frozen=True):
    r"""Delimited rows. A quoted field may contain delimiters, newlines and doubled quotes.

    Output takes only `delimiter`, `header` and `partition_by`.

    Args:
        columns: The columns to read. By default, all. A column that a file lacks is None.
        delimiter: By default, a comma for output, and for input a comma, semicolon, tab or |, as each file shows.
        types: A pyarrow type or its alias for some columns, such as {"amount": "float64"}. Unknown names are rejected.
        quote: The quote character. "" disables quoting.
        escape: The character that escapes a quote, or itself, inside quotes. With `quote=""`, a backslash reads the
            text format of databases: \N is None, \n and \t are decoded, and an empty field is empty text.
        multiline: If true, files are not split. Needed if line breaks in fields are too rare for a sample to show, and
            for line breaks in quotes if the delimiter is a tab.
        encoding: The text encoding. By default, the setting `input.encoding`.
        header: Whether the first row is a header. By default it is, unless `names` is given or pairs are written.
        ragged: "fill" sets missing trailing fields to None and drops blank extra fields. "fail" rejects such rows.
        partition_by: For output, the fields whose values name the directories of the parts, as in `day=2026-12-20/`.
        names: The column names for files without a header. By default, f0, f1 and so on.
        null_values: Spellings of None, such as ["NA"]. An empty field is None too, but in a text column only if the
            field has no quotes and types are inferred. By default, so are NA, N/A and NULL in an inferred column that
            is not text. Like `date_format` and `decimal`, it may be a dict by column, where "" stands for all others.
        infer_types: Unless false, a dataset infers undeclared types from a sample. A `Job` reads such columns as text.
        skip_rows: The lines to skip before the header of each file. With 0, a title is skipped unless `header` is set.
        date_format: How dates are written, in the codes of `strptime`, such as "%d/%m/%Y". A time may follow a date.
        decimal: "," reads 1.250,5 and "." reads 1,250.5. Both apply to columns that have or infer a type.

    Raises:
        SpecError: If an option is invalid.
    """

    extension = ".csv"
    is_text = True
    preload = ("pyarrow.csv",)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return CsvReader(stream, byte_range, self)

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        unsplittable = super().check_files(files, context)
        # With typed columns, a dataset has already checked all files while finding their types.
        if self._hints.typed_columns is None:
            if self.infer_types:
                refuse_inference(self, files, context)
            check_columns(self, files, context)
        return unsplittable

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        LineFormat.check_files(self, files, msgspec.structs.replace(context, split_bytes=UNBOUNDED_SIZE))
        return infer_schema(self, files, context)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return CsvWriter(stream, CsvSink(self).delimiter)

    def reader(self) -> Csv:
        return Csv(delimiter=self.delimiter, header=False)

    def check_output_options(self) -> None:
        refuse_input_options(self, "delimiter", "header")

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return CsvRowWriter(stream, schema.names if self.header is not False else [], CsvSink(self).delimiter)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        refuse_durations(schema, "CSV")
        return schema

    def open_sink(self) -> DataSink:
        return CsvSink(self)


class CsvSink(PartSink):
    format: Csv

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return csv_pairs(part.blocks(), recorded_types(part), self.delimiter)

    def rows_only_reason(self) -> str:
        if self.format.header:
            return "a header needs rows"
        return super().rows_only_reason()

    def row_text_encoder(self) -> RowTextEncoder:
        return CsvTextEncoder()

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        types = {name: kind for name, kind in part.columns.items() if name not in self.format.partition_by}
        parsers = [value_types.text_restorer("str" if kind == value_types.MIXED else kind) for kind in types.values()]
        rows = parse_written_rows(part.blocks(), Dialect(delimiter=self.delimiter, empty_is_null=True))
        for fields in islice(rows, self.format.header is not False, None):
            columns = zip(types, parsers, fields, strict=True)
            yield {name: None if text is None else parse(text) for name, parse, text in columns}

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> Any:
        import pyarrow.dataset

        if not columns:
            parse = pa_csv.ParseOptions(delimiter=self.delimiter, newlines_in_values=True)
            return pyarrow.dataset.CsvFileFormat(parse, read_options=pa_csv.ReadOptions(autogenerate_column_names=True))
        names = [name for name in columns if name not in self.format.partition_by]
        types = {name: _READ_BACK_TYPES.get(str(columns[name]), "string") for name in names}
        return pyarrow.dataset.CsvFileFormat(
            pa_csv.ParseOptions(delimiter=self.delimiter, newlines_in_values=True, ignore_empty_lines=False),
            read_options=pa_csv.ReadOptions(column_names=names if self.format.header is False else None),
            convert_options=pa_csv.ConvertOptions(
                column_types=types, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
            ),
        )

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        header = str(has_rows and self.format.header is not False).lower()
        delimiter = f", delim={sql_text(self.delimiter)}" if self.delimiter != "," else ""
        duckdb = duckdb_hint("read_csv", parts, f", header={header}{delimiter}")
        if has_rows:
            return duckdb
        separator = f", separator={self.delimiter!r}" if self.delimiter != "," else ""
        return f"{duckdb} or polars.read_csv({parts!r}, has_header=False{separator})"

    @property
    def delimiter(self) -> str:
        return self.format.delimiter or ","
