r"""Plain text: one record per line on input, and one UTF-8 line `key<TAB>value` per pair on output.

    str      unchanged, except \t \n \r \\ for tab, newline, CR and backslash
    None     empty
    float    repr(value)
    bytes    ASCII, with \xNN for other bytes
    Decimal  as a number
    numpy    as the equivalent Python value; an array as a list
    others   JSON, with dates as ISO 8601 strings

Input bytes that were not valid UTF-8 are written back unchanged. Other lone surrogates, which UTF-8 cannot encode,
become \udNNN.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, time
from decimal import Decimal
from itertools import chain, islice
from typing import Any, BinaryIO

import msgspec

from jobrunner.formats.inputs import (
    ByteRange,
    RecordReader,
)
from jobrunner.formats.lazy import arrow, np, object_reuse, pa, pa_csv, pc, value_types
from jobrunner.formats.lines import BatchReader, LineFormat, LineReader, split_lines
from jobrunner.formats.outputs import (
    CHUNK_PAIRS,
    BadOutput,
    ChunkedWriter,
    FileStats,
    OutputFormat,
    RecordWriter,
    StoredPart,
    as_pair,
    refuse_input_options,
)
from jobrunner.spec.column_types import ColumnType

_SPECIAL = re.compile(r"[\t\n\r\\]")
_ESCAPES = {"\t": "\\t", "\n": "\\n", "\r": "\\r", "\\": "\\\\"}
_ESCAPED = re.compile(r"\\([tnr\\])")
_UNESCAPED = {"t": "\t", "n": "\n", "r": "\r", "\\": "\\"}
_BYTES = [chr(i) if 32 <= i < 127 and i != 92 else "\\\\" if i == 92 else f"\\x{i:02x}" for i in range(256)]
_PLAIN = {str, int}


class Text(msgspec.Struct, LineFormat, OutputFormat, frozen=True):
    """Lines on input, and `key<TAB>value` on output.

    `encoding` applies to input; "" selects the setting `input.encoding`.
    """

    encoding: str = ""

    extension = ".txt"
    is_text = has_line_per_record = True

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return (BatchReader if byte_range.context.batches else LineReader)(stream, byte_range, self.encoding)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return TextWriter(stream)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return _text_pairs(split_lines(part.blocks()), recorded_types(part) if part.types else ("str", "str"))

    def check_output_options(self) -> None:
        refuse_input_options(self)

    def dataset_format(self, types: list[Any]) -> Any:
        import pyarrow.dataset

        parse = pa_csv.ParseOptions(delimiter="\t", quote_char=False)
        return pyarrow.dataset.CsvFileFormat(parse, read_options=pa_csv.ReadOptions(column_names=["key", "value"]))


class Lines(msgspec.Struct, OutputFormat, frozen=True):
    """Output only: one line per pair, with the key and value concatenated verbatim."""

    extension = ".txt"
    is_text = has_line_per_record = True

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return LinesWriter(stream)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        raise part.unreadable("its lines do not mark the end of the key; read lines()")

    def dataset_format(self, types: list[Any]) -> Any:
        return Text().dataset_format(types)


class NotingWriter(ChunkedWriter):
    """A writer that records key and value types, because its format loses them."""

    def __init__(self, stream: BinaryIO, notes: value_types.Notes) -> None:
        super().__init__(stream)
        self._notes = notes

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source, count, copy = iter(pairs), 0, object_reuse.copy_containers
        while some := [(self._form(*as_pair(pair)), copy(pair)) for pair in islice(source, CHUNK_PAIRS)]:
            self._write_chunk([form for form, _ in some])
            self._notes.add(*zip(*[pair for _, pair in some], strict=True))
            count += len(some)
        return count

    def close(self) -> FileStats:
        return FileStats(types=self._notes.encoded())


def recorded_types(part: StoredPart) -> list[Any]:
    """Return the types that a NotingWriter recorded for a part. Raises SpecError if they are missing or ambiguous."""
    if not part.types:
        raise part.unreadable("its manifest records no types; read it with arrow()")
    if value_types.MIXED in part.types[:2]:
        column = "keys" if part.types[0] == value_types.MIXED else "values"
        raise part.unreadable(
            f"its {column} are of several types, which are ambiguous as text; read lines() or arrow(), or write Parquet"
        )
    return part.types


class TextWriter(NotingWriter):
    """A writer of one line `key<TAB>value` per pair."""

    def __init__(self, stream: BinaryIO) -> None:
        super().__init__(stream, value_types.Notes())

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source, count = iter(pairs), 0
        while chunk := object_reuse.take_until_mutable(source, CHUNK_PAIRS):
            self._file.write(encode_text(_fast(chunk) or "".join(map(_line, chunk))))
            self._notes.add(*zip(*chunk, strict=True))
            count += len(chunk)
            if not object_reuse.is_immutable_pair(chunk[-1]):
                break
        # Values may be mutable from here on, so each pair is formatted before the iterator advances.
        return count + super().write_pairs(source)

    def _form(self, key: Any, value: Any) -> str:
        return f"{format_text(key)}\t{format_text(value)}\n"

    def _write_chunk(self, forms: list[str]) -> None:
        self._file.write(encode_text("".join(forms)))

    def write_columns(self, keys: Any, values: Any) -> bool:
        if not pa.types.is_string(keys.type) or not pa.types.is_int64(values.type):
            return False
        nothing, tab, end = (arrow.text_scalar(text) for text in ("", "\t", "\n"))
        ends = pc.binary_join_element_wise(values.cast(pa.string()), nothing, end)
        lines = pc.binary_join_element_wise(keys, ends, tab)
        data = lines.buffers()[2].to_pybytes()[: lines.view(pa.binary()).total_values_length]
        if data.count(b"\t") != len(keys) or data.count(b"\n") != len(keys) or b"\r" in data or b"\\" in data:
            return False
        self._file.write(data)
        self._notes.add_types("str", "int", has_blank=data.startswith(b"\t") or b"\n\t" in data)
        return True


class LinesWriter(ChunkedWriter):
    """A writer of one line per pair: the key followed by the value, without a separator."""

    def close(self) -> FileStats:
        return FileStats(types=json.dumps([value_types.MIXED] * 2))  # So that no reader takes the lines for pairs.

    def _form(self, key: Any, value: Any) -> bytes:
        line = as_bytes(key) + as_bytes(value)
        if b"\n" in line:
            pair = key, value
            raise BadOutput(f"{pair!r:.200} contains a newline, which output_format = lines cannot escape")
        return line

    def _write_chunk(self, forms: list[bytes]) -> None:
        self._file.write(b"\n".join([*forms, b""]))

    def write_columns(self, keys: Any, values: Any) -> bool:
        columns = [as_binary(column) for column in (keys, values) if not pa.types.is_null(column.type)]
        if None in columns or not columns:
            return False
        empty, end = arrow.binary_scalar(b"", pa.large_binary()), arrow.binary_scalar(b"\n", pa.large_binary())
        lines = pc.binary_join_element_wise(*[column.cast(pa.large_binary()) for column in columns], end, empty)
        data = memoryview(lines.buffers()[2])[: int(pc.sum(pc.binary_length(lines)).as_py())]
        if np.count_nonzero(np.frombuffer(data, np.uint8) == 10) != len(keys):
            return False  # A value contains a newline. The fallback to pairs reports which one.
        self._file.write(data)
        return True


def _text_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[tuple[Any, Any]]:
    make_key, make_value = (value_types.text_restorer(kind, unescape=unescaped) for kind in types)
    for line in lines:
        # surrogateescape round-trips input bytes that were not valid UTF-8.
        key, _, value = line.decode("utf-8", "surrogateescape").partition("\t")
        yield make_key(key), make_value(value)


def _fast(pairs: list[Any]) -> str | None:
    """Format str and int pairs that need no escaping. Return None for any other pairs."""
    try:
        if not set(map(type, pairs)) <= {tuple, list} or set(map(len, pairs)) != {2}:
            return None
        if not set(map(type, chain.from_iterable(pairs))) <= _PLAIN:
            return None
        text = "".join([f"{key}\t{value}\n" for key, value in pairs])
    except (TypeError, ValueError):
        return None
    count = len(pairs)
    if text.count("\t") != count or text.count("\n") != count or "\r" in text or "\\" in text:
        return None
    return text


def _line(pair: Any) -> str:
    key, value = as_pair(pair)
    return f"{format_text(key)}\t{format_text(value)}\n"


def as_bytes(value: Any) -> bytes:
    """Return a key or value as bytes, without escaping strings."""
    if isinstance(value, bytes):
        return value
    if value is None:
        return b""
    return encode_text(value if isinstance(value, str) else format_text(value))


def as_binary(column: Any) -> Any:
    """Cast a string or binary column to binary. Return None for other columns."""
    if pa.types.is_string(column.type) or pa.types.is_binary(column.type):
        return column.cast(pa.binary())
    return None


def encode_text(text: str) -> bytes:
    """Encode as UTF-8. Surrogates from `surrogateescape` become their bytes, and other lone surrogates \\udNNN."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return b"".join(_encode_character(character) for character in text)


def _encode_character(character: str) -> bytes:
    try:
        return character.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return character.encode("ascii", "backslashreplace")


def format_text(value: Any) -> str:
    """Return a key or value as text. Raises BadOutput."""
    if isinstance(value, str):
        return _SPECIAL.sub(_escape, value) if _SPECIAL.search(value) else str.__str__(value)
    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return _decimal_text(value)
    if isinstance(value, float):
        return float.__repr__(value)
    if isinstance(value, bytes):
        return "".join([_BYTES[byte] for byte in value])
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    if isinstance(value, arrow.NUMPY):
        return format_text(without_numpy(value))
    return _json(value)


def without_numpy(value: Any) -> Any:
    """Convert a numpy scalar or array to a Python value; return other values unchanged. Raises BadOutput."""
    try:
        return arrow.from_numpy(value) if isinstance(value, arrow.NUMPY) else value
    except arrow.NoPythonValue as error:
        shown = f"{value!r:.200}"
        raise BadOutput(f"{shown} cannot be written as text: {error}", value=shown) from error


def _escape(match: re.Match[str]) -> str:
    return _ESCAPES[match[0]]


def unescaped(text: str) -> str:
    r"""Undo the escapes \t \n \r \\ of text output."""
    return _ESCAPED.sub(lambda found: _UNESCAPED[found[1]], text) if "\\" in text else text


def _decimal_text(value: int) -> str:
    try:
        return int.__repr__(value)
    except ValueError:  # By default, Python limits conversion to a few thousand digits.
        limit = sys.get_int_max_str_digits()
        sys.set_int_max_str_digits(0)
        try:
            return int.__repr__(value)
        finally:
            sys.set_int_max_str_digits(limit)


def _json(value: Any) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, default=json_default)
    except (TypeError, ValueError, RecursionError) as error:
        shown = f"{value!r:.200}"
        raise BadOutput(
            f"{shown} of type {type(value).__name__} cannot be written as text: {error}", value=shown
        ) from error


def json_default(value: Any) -> Any:
    if isinstance(value, Decimal):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, bytes):
        return "".join([_BYTES[byte] for byte in value])
    if hasattr(value, "tolist") or hasattr(value, "item"):  # An array or scalar from numpy or a similar library.
        return value_types.plain_value(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")
