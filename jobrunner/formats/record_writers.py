"""Writers for lines, fixed-length records, CSV and JSON Lines.

All writers accept pairs, and some also accept columns. `records` counts the pairs written.
"""

import csv
import json
from collections.abc import Iterable
from datetime import date, time
from itertools import islice
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import binary_scalar
from jobrunner.formats.text import BadOutput, as_pair, encode_text, format_text, json_default, without_numpy
from jobrunner.formats.values.object_reuse import copy_containers
from jobrunner.formats.values.types import MIXED, NO_TEXT, Notes

_CHUNK = 4_096
_CELLS_BYTES = 1 << 18
_CRLF = "\r\n"  # Makes csv quote fields that contain \r or \n, both of which readers treat as line terminators.


class PairWriter:
    """Base class for writers of pairs to a binary file. The caller closes the file."""

    def __init__(self, file: BinaryIO) -> None:
        self.records = 0
        self._file = file

    @property
    def types(self) -> str:
        """The key and value types as JSON, for readers. "" if the format does not separate keys from values."""
        return ""

    @property
    def schema(self) -> str:
        """The column types shared by all parts of a table output. "" for other formats."""
        return ""

    def write_pairs(self, pairs: Iterable[Any]) -> None:
        """Write (key, value) pairs (tuples or lists). Raises BadOutput, OSError."""
        source = iter(pairs)
        while chunk := [self._form(*as_pair(pair)) for pair in islice(source, _CHUNK)]:
            self._write_chunk(chunk)
            self.records += len(chunk)

    def write_columns(self, keys: Any, values: Any) -> bool:
        """Write key and value columns (string, binary, int64, float64 or null).

        Return False without writing if the caller must fall back to pairs.
        """
        return False

    def close(self) -> None:
        """Write any buffered data and the footer."""

    def _form(self, key: Any, value: Any) -> Any:
        """Convert a pair immediately, since user code may later modify its value. Raises BadOutput."""
        raise NotImplementedError

    def _write_chunk(self, forms: list[Any]) -> None:
        """Write converted pairs."""
        raise NotImplementedError


class LinesWriter(PairWriter):
    """A writer of one line per pair: the key followed by the value, without a separator."""

    @property
    def types(self) -> str:
        return f'["{MIXED}", "{MIXED}"]'

    def _form(self, key: Any, value: Any) -> bytes:
        line = _bytes(key) + _bytes(value)
        if b"\n" in line:
            pair = key, value
            raise BadOutput(f"{pair!r:.200} contains a newline, which output_format = lines cannot escape")
        return line

    def _write_chunk(self, forms: list[bytes]) -> None:
        self._file.write(b"\n".join([*forms, b""]))

    def write_columns(self, keys: Any, values: Any) -> bool:
        columns = [_as_binary(column) for column in (keys, values) if not pa.types.is_null(column.type)]
        if None in columns or not columns:
            return False
        empty, end = binary_scalar(b"", pa.large_binary()), binary_scalar(b"\n", pa.large_binary())
        lines = pc.binary_join_element_wise(*[column.cast(pa.large_binary()) for column in columns], end, empty)
        data = memoryview(lines.buffers()[2])[: int(pc.sum(pc.binary_length(lines)).as_py())]
        if np.count_nonzero(np.frombuffer(data, np.uint8) == 10) != len(keys):
            return False  # A value contains a newline. The fallback to pairs reports which one.
        self._file.write(data)
        self.records += len(keys)
        return True


class RecordsWriter(PairWriter):
    """A writer of one fixed-length record per pair: the key's bytes followed by the value's."""

    def __init__(self, file: BinaryIO, length: int) -> None:
        super().__init__(file)
        self._length = length
        self._rows_max = -(-_CELLS_BYTES // length)
        self._cells = np.empty((self._rows_max, length), np.uint8)  # Sized to fit in the CPU cache.

    def _form(self, key: Any, value: Any) -> bytes:
        record = _bytes(key) + _bytes(value)
        if len(record) != self._length:
            pair = key, value
            raise BadOutput(f"{pair!r:.200} produces a record of {len(record)} bytes, expected {self._length}")
        return record

    def _write_chunk(self, forms: list[bytes]) -> None:
        self._file.write(b"".join(forms))

    def write_columns(self, keys: Any, values: Any) -> bool:
        parts = [_cells(column) for column in (keys, values)]
        return all(part is not None for part in parts) and self.write_cells(*parts)

    def write_cells(self, keys: Any, values: Any) -> bool:
        """Write keys and values given as two-dimensional uint8 arrays. Return False to fall back to pairs."""
        width = keys.shape[1]
        if width + values.shape[1] != self._length:
            return False
        for start in range(0, len(keys), self._rows_max):
            some = slice(start, start + self._rows_max)
            cells = self._cells[: len(keys[some])]
            cells[:, :width], cells[:, width:] = keys[some], values[some]
            self._file.write(cells.data.cast("B"))
        self.records += len(keys)
        return True


class NotingWriter(PairWriter):
    """A writer that records key and value types, because its format loses them."""

    def __init__(self, file: BinaryIO, notes: Notes) -> None:
        super().__init__(file)
        self._notes = notes

    @property
    def types(self) -> str:
        return self._notes.encoded()

    def write_pairs(self, pairs: Iterable[Any]) -> None:
        source = iter(pairs)
        while some := [(self._form(*as_pair(pair)), copy_containers(pair)) for pair in islice(source, _CHUNK)]:
            self._write_chunk([form for form, _ in some])
            self._notes.add(*zip(*[pair for _, pair in some], strict=True))
            self.records += len(some)


class CsvWriter(NotingWriter):
    """A writer of one CSV row per pair, without a header. A tuple, list or numpy vector spans several fields.

    All rows must have the same number of fields, or readers would misalign the columns.
    """

    def __init__(self, file: BinaryIO, delimiter: str) -> None:
        self._width = 0
        super().__init__(file, Notes(cells=True, delimiter=delimiter))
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
        return text if is_plain else '"' + text.replace('"', '""') + '"'


class _Rows(list[str]):
    """A file-like list that collects the rows written by csv."""

    write = list.append


class JsonWriter(NotingWriter):
    """A writer of one JSON object per pair: {"key": ..., "value": ...}."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file, Notes(blank=False))

    def _form(self, key: Any, value: Any) -> bytes:
        try:
            pair = {"key": key, "value": value}
            return json.dumps(pair, ensure_ascii=False, default=json_default, allow_nan=False).encode() + b"\n"
        except UnicodeEncodeError as error:
            raise BadOutput(f"{(key, value)!r:.200} cannot be written as JSON: {NO_TEXT}") from error
        except (TypeError, ValueError, RecursionError) as error:
            reason = "JSON has no NaN or infinity; use None" if "Out of range float" in str(error) else error
            raise BadOutput(f"{(key, value)!r:.200} cannot be written as JSON: {reason}") from error

    def _write_chunk(self, forms: list[bytes]) -> None:
        self._file.write(b"".join(forms))


def _fields(value: Any) -> list[str | None]:
    value = without_numpy(value)
    cells = map(without_numpy, value) if isinstance(value, tuple | list) else [value]
    return [cell if isinstance(cell, str) or cell is None else _field(cell) for cell in cells]


def _field(value: Any) -> str:
    return value.isoformat() if isinstance(value, date | time) else format_text(value)


def _bytes(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if value is None:
        return b""
    return encode_text(value if isinstance(value, str) else format_text(value))


def _as_binary(column: Any) -> Any:
    """Cast a string or binary column to binary. Return None for other columns."""
    if pa.types.is_string(column.type) or pa.types.is_binary(column.type):
        return column.cast(pa.binary())
    return None


def _cells(column: Any) -> Any:
    """View equal-length strings or bytes as a two-dimensional uint8 array. Return None for other columns."""
    if pa.types.is_null(column.type):
        return np.empty((len(column), 0), np.uint8)
    column = _as_binary(column)
    if column is None or not len(column):
        return None
    offsets = np.frombuffer(column.buffers()[1], np.int32)[column.offset : column.offset + len(column) + 1]
    width = int(offsets[1] - offsets[0])
    if not (np.diff(offsets) == width).all():
        return None
    raw = np.frombuffer(column.buffers()[2], np.uint8) if width else np.empty(0, np.uint8)
    return raw[offsets[0] : offsets[0] + width * len(column)].reshape(len(column), width)
