"""JSON files that are not JSON Lines: one array of values, indented objects, or objects without newlines.

`DocumentLines` turns the first two into JSON Lines as it is read, by overwriting punctuation. Every byte keeps its
offset, so positions, bad records and the limit on the length of a line work as for any other file.

    [{"a": 1,⏎ "b": 2},{"a": 3}]   ──►   ⏎{"a": 1,  "b": 2}⏎{"a": 3}⏎

Between concatenated objects there is no byte to overwrite. They stay in one line, in which `object_starts` finds them.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import BinaryIO

from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput

_INDENTED = re.compile(rb"\s*+(\[\s*+\{?|\{)[ \t\r]*+\n")
_ARRAY_OF_OBJECTS = re.compile(rb"\s*+\[\s*+[{\]]")
_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_JSON_NAME = re.compile(r"\.json(\.\w+)?$", re.IGNORECASE)
_LINES_NAME = re.compile(r"\.(jsonl|ndjson)(\.\w+)?$", re.IGNORECASE)
_SPACE = re.compile(r"[ \t\r]*")
_NEXT_OBJECT = re.compile(rb'\}[ \t\r]*+\{\s*+"[^"]*+"\s*+:')
_DECODER = json.JSONDecoder(strict=False, parse_int=len)  # It only finds where values end.

# A line without a match has no concatenated objects.
ADJACENT_BRACES = re.compile(rb"\}[ \t\r]*+\{")


def object_starts(line: bytes) -> list[int]:
    """Return the offsets of the complete objects at the start of a line, and then the offset of the line's rest."""
    # Latin-1 keeps the offsets, and JSON's punctuation is ASCII.
    text = line.decode("latin-1")
    starts = [len(text) - len(text.lstrip(" \t\r"))]
    with suppress(ValueError, RecursionError):
        while text.startswith("{", starts[-1]):
            _, end = _DECODER.raw_decode(text, starts[-1])
            space = _SPACE.match(text, end)
            assert space is not None
            starts.append(space.end())
    return starts


def has_separated_objects(line: bytes) -> bool:
    """Return whether a line starts with two complete objects that have other text between them, such as a comma."""
    *complete, rest_start = object_starts(line)
    _, brace, after_brace = line[rest_start:].partition(b"{")
    return bool(complete) and len(object_starts(brace + after_brace)) > 1


def may_hide_objects(line: bytes, *, rest_start: int, is_whole_file: bool) -> bool:
    """Return whether complete objects may follow the malformed text at `rest_start`, in the same line."""
    rest = line[rest_start:].rstrip()
    follows_object = bool(line[:rest_start].strip())
    if follows_object or (is_whole_file and rest.startswith(b"{") and rest.endswith(b"}")):
        return b"{" in rest[1:]
    return bool(_NEXT_OBJECT.search(rest))


def is_document(head: bytes, name: str) -> bool:
    """Return True if the file `name`, whose text starts with `head`, is not JSON Lines.

    A file with one array on a single line is a document, unless it is named *.jsonl or *.ndjson. A result of False is
    final, whereas True may become False with a longer `head`.
    """
    if _INDENTED.match(head):
        return True
    text = head.lstrip()
    if not text.startswith(b"[") or _LINES_NAME.search(name):
        return False
    if not _JSON_NAME.search(name) and not _ARRAY_OF_OBJECTS.match(text):
        return False
    first_line, _, rest = text.partition(b"\n")
    punctuation = _STRING.sub(b"", first_line)
    return not rest.strip() or punctuation.count(b"[") > punctuation.count(b"]")


class DocumentLines:
    """A stream of the values of a document, one to a line. Raises BadInput if the document's structure is broken."""

    def __init__(self, file: BinaryIO, url: str, *, is_array: bool, offset: int) -> None:
        self._file = file
        self._url = url
        self._value_depth = int(is_array)  # The number of open brackets between values.
        self._offset = offset
        self._depth = 0
        self._is_in_string = False
        self._is_escaped = False  # The last byte was a backslash that escapes the next.
        self._is_closed = False  # The array has ended.

    def read(self, size: int) -> bytes:
        data = self._file.read(size)
        if not data and (self._depth or self._is_in_string):
            raise self._syntax_error(0, "the file ends inside a value")
        return self.convert(data)

    def convert(self, data: bytes) -> bytes:
        if not data:
            return data
        indices, symbols = self._punctuation(data)
        opens = (symbols == ord("[")) | (symbols == ord("{"))
        closes = (symbols == ord("]")) | (symbols == ord("}"))
        depths = self._depth + np.cumsum(opens.astype(np.int64) - closes)  # The nesting depth after each symbol.
        lines = np.frombuffer(data, np.uint8).copy()
        lines[indices[(symbols == ord("\n")) & (depths > self._value_depth)]] = ord(" ")
        if self._value_depth:
            is_separator = (depths == 1) & (opens | (symbols == ord(",")))
            is_end = (depths == 0) & closes
            lines[indices[is_separator | is_end]] = ord("\n")
            self._check_end(data, indices[is_end].tolist())
        if len(depths):
            if depths.min() < 0:
                raise self._syntax_error(int(indices[depths.argmin()]), "a bracket closes nothing")
            self._depth = int(depths[-1])
        self._offset += len(data)
        return lines.tobytes()

    def _punctuation(self, data: bytes) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the values of the brackets, commas and newlines outside strings."""
        if self._is_escaped:
            data = b"_" + data[1:]
        data = data.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        self._is_escaped = data.endswith(b"\\")
        is_symbol = np.zeros(256, bool)
        is_symbol[list(b'[]{},"\n')] = True
        codes = np.frombuffer(data, np.uint8)
        indices = np.flatnonzero(is_symbol[codes])
        symbols = codes[indices]
        is_quote = symbols == ord('"')
        is_quoted = np.logical_xor.accumulate(is_quote) ^ self._is_in_string
        if len(quoted_newlines := indices[is_quoted & (symbols == ord("\n"))]):
            raise self._syntax_error(int(quoted_newlines[0]), "a string does not end in its line")
        if len(symbols):
            self._is_in_string = bool(is_quoted[-1])
        is_outside = ~is_quoted & ~is_quote
        return indices[is_outside], symbols[is_outside]

    def _check_end(self, data: bytes, ends: list[int]) -> None:
        """Refuse any data after the array, which would be mistaken for further items."""
        after = 0
        if not self._is_closed:
            if not ends:
                return
            after = ends[0] + 1
            self._is_closed = True
        if data[after:].strip():
            raise self._syntax_error(after, "more follows the array; if each line is a record, name the file *.jsonl")

    def _syntax_error(self, index: int, reason: str) -> BadInput:
        offset = self._offset + index
        content = "array" if self._value_depth else "objects"
        message = f"{shown_url(self._url)}: invalid JSON {content} at byte {offset}: {reason}"
        return BadInput(message, url=self._url, offset=offset)
