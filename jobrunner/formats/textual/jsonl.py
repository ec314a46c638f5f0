"""JSON Lines: Python values or lossless record batches on input, and one object per row or pair on output.

Each value is one line, so any byte range can be read independently. Blank lines are skipped. Invalid JSON raises
BadInput.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, BinaryIO, Literal

import msgspec

from jobrunner.formats.inputs import (
    ByteRange,
    RecordReader,
)
from jobrunner.formats.lazy import arrow, np, pa, row_values, value_batches, value_types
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
from jobrunner.formats.textual.lines import BatchReader, LineFormat, LineReader, check_column_types, split_lines
from jobrunner.formats.textual.text import (
    NotingTexts,
    NotingWriter,
    json_encoder,
    recorded_types,
    write_lines,
)
from jobrunner.ids import RecordPosition
from jobrunner.spec.column_types import WHOLE_ROW, ColumnType
from jobrunner.storage.partition_columns import file_columns, typed_values

_decoder = msgspec.json.Decoder()
_encode = json_encoder(allow_nan=False)
_BLANK = " \t\r"  # JSON whitespace, except newline.
_EXACT = 1 << 53  # A float represents every integer up to this one exactly.


class JsonLines(PartitionedFormat, LineFormat, frozen=True):
    """One JSON value per line.

    `types` (input only) fixes the type of all numbers in a column, at any depth: {"price": "float64"} reads 10 as 10.0.
    `partition_by` (output only, keyword-only) is as for Parquet.
    """

    types: dict[str, Literal["int64", "float64"]] = msgspec.field(default_factory=dict)
    encoding: str = ""

    extension = ".jsonl"
    is_text = has_line_per_record = True
    shares_schema = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_column_types("JsonLines", self.types)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        if byte_range.context.batches:
            return JsonBatchReader(stream, byte_range, self)
        return JsonReader(stream, byte_range, self)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return JsonWriter(stream)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return _json_pairs(split_lines(part.blocks()), recorded_types(part))

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return JsonRowWriter(stream)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        refuse_durations(schema, "JSON")
        return schema

    def row_texts(self) -> RowTexts:
        return JsonTexts()

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        types = {name: kind for name, kind in part.columns.items() if name not in self.partition_by}
        rows = map(json.loads, split_lines(part.blocks()))
        return map(value_types.restorer(types, value_types.FROM_JSON) or _same, rows)

    def row_reading_hint(self, parts: str) -> str:
        if self.partition_by:
            return f"""duckdb.sql("from read_json('{parts}')")"""
        return self.reading_hint(parts)

    def check_output_options(self) -> None:
        refuse_input_options(self)

    def dataset_format(self, types: list[Any]) -> Any:
        return "json"

    def reading_hint(self, parts: str) -> str:
        return f"""duckdb.sql("from read_json('{parts}')") or polars.read_ndjson('{parts}')"""


class JsonReader(LineReader):
    """A reader of lists of JSON values. It adds partition columns itself, since each object may override them."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: JsonLines) -> None:
        super().__init__(stream, byte_range, options.encoding)
        self.options = options

    def position(self, record: int) -> RecordPosition:
        numbers = [number for number, text in enumerate(self._data.split(b"\n")) if text.strip(_BLANK.encode())]
        return super().position(numbers[record])

    def _decode(self, data: bytes) -> list[Any]:
        values = self._values(data)
        if self._range.context.partitioned and (columns := file_columns(self._range.file)):
            columns = typed_values(columns, dict(self._range.file.partition_types))
            values = [{**columns, **value} if type(value) is dict else value for value in values]
        for name, kind in self.options.types.items():
            for number, value in enumerate(values):
                if type(value) is dict and name in value:
                    value[name] = self._typed(value[name], kind, number, name)
        return values

    def _values(self, data: bytes) -> list[Any]:
        if self._text.encoding == "utf-8":
            try:
                return _decode_lines(data)
            except (msgspec.DecodeError, RecursionError):
                pass
        lines = [line for line in self._lines(data) if line.strip(_BLANK)]
        return [self._value(number, line) for number, line in enumerate(lines)]

    def _value(self, number: int, line: str) -> object:
        """Decode a line with the `json` module, which accepts the NaN and lone surrogates that it writes."""
        try:
            return json.loads(line)
        except (ValueError, RecursionError) as error:
            raise self._bad(number, str(error)) from error

    def _typed(self, value: object, kind: str, number: int, name: str) -> object:
        """Convert all numbers in a value to one type. Raises BadInput if the conversion is lossy."""
        if type(value) is list:
            return [self._typed(item, kind, number, name) for item in value]
        if type(value) is dict:
            return {key: self._typed(item, kind, number, name) for key, item in value.items()}
        if type(value) is int and kind == "float64" and abs(value) <= _EXACT:
            return float(value)
        if type(value) is float and kind == "int64" and value.is_integer():
            return int(value)
        if type(value) in (int, float) and type(value) is not {"float64": float, "int64": int}[kind]:
            raise self._bad(number, f"{name}: {value!r:.100} is not a valid {kind}")
        return value


def _decode_lines(data: bytes) -> list[Any]:
    """Decode one value from each line that is not blank. Raises msgspec.DecodeError, RecursionError.

    msgspec's `decode_lines` also accepts values that span or share lines. No value contains "}" followed by "{", so
    none spans a newline between those. If that holds for all newlines, the value count reveals shared lines.
    """
    codes = np.frombuffer(data, np.uint8)
    ends = np.flatnonzero(codes[:-1] == ord("\n"))
    lasts = ends - 1 - (codes[ends - 1] == ord("\r"))  # The last byte of each line, before \n or \r\n.
    if data.startswith(b"{") and (codes[lasts] == ord("}")).all() and (codes[ends + 1] == ord("{")).all():
        values = _decoder.decode_lines(data)
        if len(values) == len(ends) + 1:
            return values
    blank = _BLANK.encode()
    return [_decoder.decode(line) for line in data.split(b"\n") if line.strip(blank)]


class JsonBatchReader(JsonReader, BatchReader):
    """A reader of record batches with one column per field. A new batch starts when a field's type changes."""

    _before = 0  # Records in the earlier batches of this block.

    def position(self, record: int) -> RecordPosition:
        return super().position(self._before + record)

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        self._before = 0
        try:
            for batch in value_batches.batches_of(self._decode(data)):
                yield batch
                self._before += len(batch)
        except value_batches.NoColumns as error:
            help = 'JsonLines(types={"a": "float64"}) reads all numbers in column a as floats'
            raise self._bad(0, f"at or after this line: {error}; {help}").as_fatal() from error


class JsonWriter(NotingWriter):
    """A writer of one JSON object per pair: {"key": ..., "value": ...}."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file, value_types.Notes(blank=False))

    def _form(self, key: Any, value: Any) -> bytes:
        return _line({"key": key, "value": value}, (key, value))

    def _write_chunk(self, forms: list[bytes]) -> None:
        self._file.write(b"".join(forms))


def _line(value: object, shown: object) -> bytes:
    """Encode a value as a line. Raises BadOutput, whose message has `shown`."""
    try:
        return _encode(value).encode() + b"\n"
    except UnicodeEncodeError as error:
        raise BadOutput(f"{shown!r:.200} cannot be written as JSON: {value_types.NO_TEXT}") from error
    except (TypeError, ValueError, RecursionError) as error:
        reason = str(error)
        if "Out of range float" in reason:
            reason = "JSON has no NaN or infinity; use None"
        raise BadOutput(f"{shown!r:.200} cannot be written as JSON: {reason}") from error


class JsonTexts(NotingTexts):
    """A converter of rows to the single column WHOLE_ROW, which has their lines."""

    def encode(self, rows: list[dict[str, Any]], omitted: Sequence[str]) -> dict[str, Any]:
        columns = row_values.transpose(rows)
        self._note(columns)
        if omitted:
            rows = [{name: value for name, value in row.items() if name not in omitted} for row in rows]
        try:
            lines = list(map(_line, rows, rows))
        except BadOutput:
            for name, values in columns.items():  # Find the field.
                for value in values:
                    _line(value, {name: value})
            raise
        return {WHOLE_ROW: arrow.binary_column(lines).view(pa.string())}


class JsonRowWriter(RowWriter):
    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write_batch(self, batch: pa.RecordBatch) -> None:
        write_lines(self._stream, batch.column(WHOLE_ROW))


def _json_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[tuple[Any, Any]]:
    make_key, make_value = (value_types.restorer(kind, value_types.FROM_JSON) or _same for kind in types)
    for pair in map(json.loads, lines):
        yield make_key(pair["key"]), make_value(pair["value"])


def _same(value: Any) -> Any:
    return value
