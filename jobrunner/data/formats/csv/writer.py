"""Rows and pairs as lines of CSV, and the parsers that read exactly those lines back."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date, time
from typing import Any, BinaryIO

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.layout import DELIMITERS, VALUE
from jobrunner.data.formats.lazy_imports import arrow, column_texts, np, pa, pc, value_types
from jobrunner.data.formats.outputs import (
    BadOutput,
    RowTextEncoder,
    RowWriter,
)
from jobrunner.data.formats.textual.lines import split_lines
from jobrunner.data.formats.textual.text import (
    TypeRecordingWriter,
    encode_text,
    format_text,
    without_numpy,
    write_lines,
)
from jobrunner.support.spec.column_types import ColumnType
from jobrunner.support.system.fallback_time import fallback_time

# Makes csv quote fields that contain \r or \n, both of which readers treat as line terminators.
_CRLF = "\r\n"

_ROWS_PER_WRITE = 1 << 14

# A decimal with more places may be written with an exponent.
_CASTABLE_SCALE_MAX = 6


class CsvWriter(TypeRecordingWriter):
    """A writer of one CSV row per pair, without a header. A tuple, list or numpy vector spans several fields.

    All rows must have the same number of fields, or readers would misalign the columns.
    """

    def __init__(self, file: BinaryIO, delimiter: str) -> None:
        self._width = 0  # The number of fields in the first row.
        super().__init__(file, value_types.PairTypes(cells=True))
        self._delimiter = delimiter

    def _convert_pair(self, key: Any, value: Any) -> list[str | None]:
        fields = [*_format_fields(key), *_format_fields(value)]
        self._width = self._width or len(fields)
        if len(fields) != self._width:
            raise BadOutput(f"{(key, value)!r:.200} produces a row of {len(fields)} fields, expected {self._width}")
        return fields

    def _write_chunk(self, field_lists: list[list[str | None]]) -> None:
        rows = _RowCollector()
        csv.writer(rows, delimiter=self._delimiter, lineterminator=_CRLF).writerows(field_lists)
        lines = [row.removesuffix(_CRLF) for row in rows]
        for number, fields in enumerate(field_lists):
            if "" in fields:
                lines[number] = self._delimiter.join(map(self._quote_field, fields))
        self._file.write(encode_text("\n".join([*lines, ""])))

    def _quote_field(self, text: str | None) -> str:
        """Format a field as csv does, but quote an empty string to distinguish it from None."""
        if text is None:
            return ""
        is_plain = text and not any(special in text for special in (self._delimiter, '"', "\r", "\n"))
        if is_plain:
            return text
        return '"' + text.replace('"', '""') + '"'


class CsvTextEncoder(RowTextEncoder):
    """A converter of rows to one column of unquoted text for each field."""

    def encode(self, rows: list[dict[str, Any]], omitted: Sequence[str]) -> dict[str, Any]:
        columns = self._columns_of(rows)
        return {name: None if name in omitted else _text_column(name, values) for name, values in columns.items()}

    def encode_batch(self, batch: pa.RecordBatch, omitted: Sequence[str]) -> dict[str, Any]:
        self._merge(dict.fromkeys(batch.schema.names, "null"))  # Records the order of the fields.
        castable = pa.schema([field for field in batch.schema if _can_cast_to_text(field.type)])
        self.declare(castable)
        columns = {name: batch.column(name).cast(pa.string()) for name in castable.names}

        for name in [name for name in batch.schema.names if name not in columns]:
            column = batch.column(name)
            format_column = column_texts.json_texts if column.type.num_fields else column_texts.scalar_texts
            with suppress(column_texts.NeedsPython):
                columns[name] = format_column(column)
                self._record_types({name: [column_texts.example_value(column)]})

        if others := [name for name in batch.schema.names if name not in columns]:
            with fallback_time.measuring():
                columns |= self.encode(self._captured_rows(batch.select(others)), omitted)
        return {name: columns[name] for name in batch.schema.names}


def _can_cast_to_text(data_type: pa.DataType) -> bool:
    """Return True if Arrow's cast to string formats the values of a type as `_format_field` does."""
    if pa.types.is_decimal128(data_type):
        return bool(0 <= data_type.scale <= _CASTABLE_SCALE_MAX)
    other_types = (pa.string(), pa.large_string(), pa.bool_(), pa.date32())
    return bool(pa.types.is_integer(data_type)) or data_type in other_types


def _text_column(name: str, values: list[Any]) -> Any:
    kinds = set(map(type, values))
    try:
        if kinds in ({int}, {float}):
            values = list(map(repr, values))
        elif not kinds <= {str, type(None)}:
            values = [value if type(value) is str or value is None else _format_field(value) for value in values]
    except (BadOutput, ValueError) as error:
        raise BadOutput(f"field {name!r}: {error}") from error
    return arrow.text_column(values)


class CsvRowWriter(RowWriter):
    """A writer of text columns. As in `CsvWriter`, an empty string is quoted to distinguish it from None."""

    def __init__(self, stream: BinaryIO, header: Sequence[str], delimiter: str) -> None:
        self._stream = stream
        self._delimiter = delimiter
        if header:
            self._stream.write(encode_text(delimiter.join(map(self._quoted_name, header)) + "\n"))

    def _quoted_name(self, name: str) -> str:
        """Quote a name as a value is, and also if a reader would otherwise trim it, or doubt that it is a name."""
        is_plain = name == name.strip() and set(name).isdisjoint(f'{DELIMITERS}{self._delimiter}"\r\n')
        if is_plain and name not in ("", "\\.") and not VALUE.fullmatch(name):
            return name
        return '"' + name.replace('"', '""') + '"'

    def write_batch(self, batch: pa.RecordBatch) -> None:
        for start in range(0, len(batch), _ROWS_PER_WRITE):
            self._write(batch.slice(start, _ROWS_PER_WRITE).columns)

    def _write(self, columns: list[pa.Array]) -> None:
        empty, newline, delimiter = map(arrow.text_scalar, ("", "\n", self._delimiter))
        # A reader could take any of these for the delimiter of a file that has none.
        special = self._delimiter + DELIMITERS * (len(columns) == 1)
        fields = [pc.coalesce(self._quoted(column, special), empty) for column in columns]
        if len(fields) == 1:
            # Before version 18, PostgreSQL silently stops loading at a line with only these two characters.
            is_end_marker = pc.equal(fields[0], arrow.text_scalar("\\."))
            fields[0] = pc.if_else(is_end_marker, arrow.text_scalar('"\\."'), fields[0])
        lines = pc.binary_join_element_wise(*fields, delimiter)
        write_lines(self._stream, pc.binary_join_element_wise(lines, empty, newline))

    def _quoted(self, column: pa.Array, delimiters: str) -> pa.Array:
        contents, offsets = arrow.binary_contents(column)
        data = contents.tobytes()
        is_special = offsets[1:] == offsets[:-1]
        for code in filter(data.__contains__, b'"\r\n' + delimiters.encode()):
            is_special[np.searchsorted(offsets, np.flatnonzero(contents == code), side="right") - 1] = True

        needs_quotes = arrow.array_of(is_special, pa.bool_(), arrow.validity(column))
        if not needs_quotes.true_count:
            return column

        quoted = column_texts.concatenated_texts('"', pc.replace_substring(column, '"', '""'), '"')
        return pc.if_else(needs_quotes, quoted, column)


def parse_written_rows(blocks: Iterable[bytes], dialect: Dialect) -> Iterator[Sequence[Any]]:
    """Parse the rows that one of the writers wrote. An empty line is a single None."""
    lines = (line.decode("utf-8", "surrogateescape") + "\n" for line in split_lines(blocks))
    rows: Iterator[list[Any]] = dialect.reader(lines)
    return (row or [None] for row in rows)


class _RowCollector(list[str]):
    write = list.append  # Lets `csv.writer` use the list as a file.


def _format_fields(value: object) -> list[str | None]:
    value = without_numpy(value)
    cells = map(without_numpy, value) if isinstance(value, tuple | list) else [value]
    return [cell if isinstance(cell, str) or cell is None else _format_field(cell) for cell in cells]


def _format_field(value: object) -> str:
    if isinstance(value, date | time):
        return value.isoformat()
    return format_text(value)


def csv_pairs(blocks: Iterable[bytes], types: Sequence[ColumnType], delimiter: str) -> Iterator[tuple[Any, Any]]:
    """Yield the pairs of CSV data. The leading fields of a row are the key; a row may span lines."""
    parse_key, width = _field_reader(types[0])
    parse_value, _ = _field_reader(types[1])
    for row in parse_written_rows(blocks, Dialect(delimiter=delimiter)):
        yield parse_key(row[:width]), parse_value(row[width:])


def _field_reader(kind: ColumnType) -> tuple[Callable[[Sequence[str]], Any], int]:
    """Return a function that rebuilds a key or value from its fields, and the number of fields it takes."""
    if isinstance(kind, list) and kind[0] in ("tuple of", "list of"):
        parsers = list(map(value_types.text_restorer, kind[1:]))
        container = tuple if kind[0] == "tuple of" else list
        width = len(parsers)
        return lambda fields: container([parse(field) for parse, field in zip(parsers, fields, strict=True)]), width
    parse_single = value_types.text_restorer(kind)
    return lambda fields: parse_single(fields[0]), 1
