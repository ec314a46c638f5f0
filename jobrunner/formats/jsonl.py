"""JSON Lines readers that produce Python values or, for objects, lossless record batches.

Each value is one line, so any byte range can be read independently. Blank lines are skipped. Invalid JSON raises
BadInput.
"""

import json
from collections.abc import Iterable
from typing import Any

import msgspec
import pyarrow as pa

from jobrunner.formats.lines import BatchReader, LineReader
from jobrunner.formats.values.batches import NoColumns, batches_of
from jobrunner.ids import RecordPosition
from jobrunner.spec.formats import JsonLines
from jobrunner.storage.partition_columns import file_columns

_decode_json = msgspec.json.Decoder().decode
_BLANK = " \t\r"  # JSON whitespace, except newline.
_EXACT = 1 << 53  # A float represents every integer up to this one exactly.


class JsonReader(LineReader):
    """A reader of lists of JSON values. Set `shape` before reading."""

    shape = JsonLines()

    def position(self, record: int) -> RecordPosition:
        numbers = [number for number, text in enumerate(self._data.split(b"\n")) if text.strip(_BLANK.encode())]
        return super().position(numbers[record])

    def _decode(self, data: bytes) -> list[Any]:
        values = self._values(data)
        if columns := file_columns(self.file):
            values = [{**columns, **value} if type(value) is dict else value for value in values]
        for name, kind in self.shape.types.items():
            for number, value in enumerate(values):
                if type(value) is dict and name in value:
                    value[name] = self._typed(value[name], kind, number, name)
        return values

    def _values(self, data: bytes) -> list[Any]:
        if self._text.encoding == "utf-8":
            blank = _BLANK.encode()
            try:
                return [_decode_json(line) for line in data.split(b"\n") if line.strip(blank)]
            except (msgspec.DecodeError, RecursionError):
                pass
        lines = [line for line in self._lines(data) if line.strip(_BLANK)]
        return [self._value(number, line) for number, line in enumerate(lines)]

    def _value(self, number: int, line: str) -> Any:
        """Decode a line with the `json` module, which accepts the NaN and lone surrogates that it writes."""
        try:
            return json.loads(line)
        except (ValueError, RecursionError) as error:
            raise self._bad(number, str(error)) from error

    def _typed(self, value: Any, kind: str, number: int, name: str) -> Any:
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


class JsonBatchReader(JsonReader, BatchReader):
    """A reader of record batches with one column per field. A new batch starts when a field's type changes."""

    _before = 0  # Records in the earlier batches of this block.

    def position(self, record: int) -> RecordPosition:
        return super().position(self._before + record)

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        self._before = 0
        try:
            for batch in batches_of(self._decode(data)):
                yield batch
                self._before += len(batch)
        except NoColumns as error:
            help = 'JsonLines(types={"a": "float64"}) reads all numbers in column a as floats'
            raise self._bad(0, f"at or after this line: {error}; {help}").as_fatal() from error
