"""JSON files whose values are not one to a line: an array of them, or indented objects one after another.

`DocumentLines` turns such a file into JSON Lines as it is read, by overwriting punctuation. Every byte keeps its
offset, so positions, bad records and the limit on the length of a line work as for any other file.

    [{"a": 1,⏎ "b": 2},{"a": 3}]   ──►   ⏎{"a": 1,  "b": 2}⏎{"a": 3}⏎
"""

from __future__ import annotations

import re
from typing import BinaryIO

from jobrunner.data.formats.lazy_imports import np
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput

_INDENTED = re.compile(rb"\s*+(\[\s*+\{?|\{)[ \t\r]*+\n")
_ARRAY_OF_OBJECTS = re.compile(rb"\s*+\[\s*+[{\]]")
_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_JSON_NAME = re.compile(r"\.json(\.\w+)?$", re.IGNORECASE)
_LINES_NAME = re.compile(r"\.(jsonl|ndjson)(\.\w+)?$", re.IGNORECASE)


def is_document(head: bytes, name: str) -> bool:
    """Return True if the file `name`, whose text starts with `head`, is not JSON Lines.

    An array on the only line is a document unless the name says otherwise. A longer `head` can only turn True to False.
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
            raise self._broken(0, "the file ends inside a value")
        return self.convert(data)

    def convert(self, data: bytes) -> bytes:
        """Convert the next bytes of the file."""
        if not data:
            return data
        places, marks = self._punctuation(data)
        opens = (marks == ord("[")) | (marks == ord("{"))
        closes = (marks == ord("]")) | (marks == ord("}"))
        depths = self._depth + np.cumsum(opens.astype(np.int64) - closes)  # After each mark.
        lines = np.frombuffer(data, np.uint8).copy()
        lines[places[(marks == ord("\n")) & (depths > self._value_depth)]] = ord(" ")
        if self._value_depth:
            is_between = (depths == 1) & (opens | (marks == ord(",")))
            is_end = (depths == 0) & closes
            lines[places[is_between | is_end]] = ord("\n")
            self._check_end(data, places[is_end].tolist())
        if len(depths):
            if depths.min() < 0:
                raise self._broken(int(places[depths.argmin()]), "a bracket closes nothing")
            self._depth = int(depths[-1])
        self._offset += len(data)
        return lines.tobytes()

    def _punctuation(self, data: bytes) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the values of the brackets, commas and newlines outside strings."""
        if self._is_escaped:
            data = b"_" + data[1:]
        data = data.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        self._is_escaped = data.endswith(b"\\")
        is_mark = np.zeros(256, bool)
        is_mark[list(b'[]{},"\n')] = True
        codes = np.frombuffer(data, np.uint8)
        places = np.flatnonzero(is_mark[codes])
        marks = codes[places]
        is_quote = marks == ord('"')
        is_quoted = np.logical_xor.accumulate(is_quote) ^ self._is_in_string
        if len(torn := places[is_quoted & (marks == ord("\n"))]):
            raise self._broken(int(torn[0]), "a string does not end in its line")
        if len(marks):
            self._is_in_string = bool(is_quoted[-1])
        is_outside = ~is_quoted & ~is_quote
        return places[is_outside], marks[is_outside]

    def _check_end(self, data: bytes, ends: list[int]) -> None:
        """Refuse anything after the array, because its items would be mistaken for more of the array's."""
        after = 0
        if not self._is_closed:
            if not ends:
                return
            after = ends[0] + 1
            self._is_closed = True
        if data[after:].strip():
            raise self._broken(after, "more follows the array; if each line is a record, name the file *.jsonl")

    def _broken(self, index: int, why: str) -> BadInput:
        offset = self._offset + index
        what = "array" if self._value_depth else "objects"
        message = f"{shown_url(self._url)}: invalid JSON {what} at byte {offset}: {why}"
        return BadInput(message, url=self._url, offset=offset)
