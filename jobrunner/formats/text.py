r"""Text writer: one UTF-8 line `key<TAB>value` per pair.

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

import json
import re
import sys
from collections.abc import Iterable
from datetime import date, time
from decimal import Decimal
from itertools import chain, islice
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import NUMPY, NoPythonValue, from_numpy, text_scalar
from jobrunner.errors import TaskError
from jobrunner.formats.values.object_reuse import (
    copy_containers,
    describe_non_pair,
    is_immutable_pair,
    take_until_mutable,
)
from jobrunner.formats.values.types import Notes, plain_value

_CHUNK = 4_096
_SPECIAL = re.compile(r"[\t\n\r\\]")
_ESCAPES = {"\t": "\\t", "\n": "\\n", "\r": "\\r", "\\": "\\\\"}
_ESCAPED = re.compile(r"\\([tnr\\])")
_UNESCAPED = {"t": "\t", "n": "\n", "r": "\r", "\\": "\\"}
_BYTES = [chr(i) if 32 <= i < 127 and i != 92 else "\\\\" if i == 92 else f"\\x{i:02x}" for i in range(256)]
_PLAIN = {str, int}


class BadOutput(TaskError):
    """A pair that cannot be written. The field `value` holds its truncated repr."""


class TextWriter:
    """A writer of pairs to a binary file, which the caller closes. `records` and `bytes` count the output."""

    schema = ""

    def __init__(self, file: BinaryIO) -> None:
        self.records = 0
        self.bytes = 0
        self._file = file
        self._notes = Notes()

    @property
    def types(self) -> str:
        """The key and value types as JSON, for readers."""
        return self._notes.encoded()

    def write_pairs(self, pairs: Iterable[Any]) -> None:
        """Write (key, value) pairs (tuples or lists) in order. Raises BadOutput, OSError."""
        source = iter(pairs)
        while chunk := take_until_mutable(source, _CHUNK):
            self._write(_fast(chunk) or "".join(map(_line, chunk)), len(chunk))
            self._notes.add(*zip(*chunk, strict=True))
            if not is_immutable_pair(chunk[-1]):
                break
        # Values may be mutable from here on, so format each pair before advancing the iterator.
        while some := [(_line(pair), copy_containers(pair)) for pair in islice(source, _CHUNK)]:
            self._write("".join([line for line, _ in some]), len(some))
            self._notes.add(*zip(*[pair for _, pair in some], strict=True))

    def _write(self, text: str, records: int) -> None:
        data = encode_text(text)
        self._file.write(data)
        self.records += records
        self.bytes += len(data)

    def write_columns(self, keys: Any, values: Any) -> bool:
        """Write key and value columns. Return False without writing if the caller must fall back to pairs."""
        if not pa.types.is_string(keys.type) or not pa.types.is_int64(values.type):
            return False
        nothing, tab, end = (text_scalar(text) for text in ("", "\t", "\n"))
        ends = pc.binary_join_element_wise(values.cast(pa.string()), nothing, end)
        lines = pc.binary_join_element_wise(keys, ends, tab)
        data = lines.buffers()[2].to_pybytes()[: lines.view(pa.binary()).total_values_length]
        if data.count(b"\t") != len(keys) or data.count(b"\n") != len(keys) or b"\r" in data or b"\\" in data:
            return False
        self._file.write(data)
        self.records += len(keys)
        self.bytes += len(data)
        self._notes.add_types("str", "int", has_blank=data.startswith(b"\t") or b"\n\t" in data)
        return True

    def close(self) -> None:
        """Do nothing: a text file has no footer."""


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


def as_pair(pair: Any) -> tuple[Any, Any]:
    """Return the key and value. Raises BadOutput for an item that is not a pair."""
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise BadOutput(describe_non_pair(pair), value=f"{pair!r:.200}")
    return pair[0], pair[1]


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
    if isinstance(value, NUMPY):
        return format_text(without_numpy(value))
    return _json(value)


def without_numpy(value: Any) -> Any:
    """Convert a numpy scalar or array to a Python value; return other values unchanged. Raises BadOutput."""
    try:
        return from_numpy(value) if isinstance(value, NUMPY) else value
    except NoPythonValue as error:
        shown = f"{value!r:.200}"
        raise BadOutput(f"{shown} cannot be written as text: {error}", value=shown) from error


def _escape(match: "re.Match[str]") -> str:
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
        return plain_value(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")
