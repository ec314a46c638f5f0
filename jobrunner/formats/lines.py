"""Read the lines of input splits, in lists of about a megabyte.

A line ends at \\n or \\r\\n. The last line of a file may have no end. A line belongs to the piece in which it begins,
so that pieces which cover a file give each line once. `encoding.py` handles compression, byte order marks and
encodings.

The same bytes and pieces always give the same lists, even if a store returns less than was asked for.
A file that has changed since the job was planned raises InputChanged. This is checked before and after each piece.
"""

import re
from collections.abc import Callable, Iterable, Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from itertools import chain
from typing import Any, BinaryIO

import numpy as np
import pyarrow as pa

from jobrunner.arrow import number_column
from jobrunner.errors import BadInput, TaskError
from jobrunner.formats.encoding import ENDLESS, TextFile, open_text
from jobrunner.formats.sniff import HEAD_BYTES
from jobrunner.ids import RecordPosition
from jobrunner.spec.file_counts import UNDECODABLE
from jobrunner.spec.plan_values import UNSIZED, InputFile, Piece
from jobrunner.storage.filesystem import open_input, read_exactly, stat_input
from jobrunner.storage.urls import shown_url

BLOCK_BYTES = 1 << 20

_MUST_NOT = "inputs must not change while the job runs"


class InputChanged(TaskError):
    """An input file has changed since the job was planned, so the job fails. Field `url`."""


class BadRecord(BadInput):
    """A record that cannot be read, while the records around it can. Also has the field `reason`."""

    def as_fatal(self) -> BadInput:
        """Return an error that ends the job, for a record that cannot be left out."""
        return BadInput(self.message, url=self.fields["url"], offset=self.fields["offset"])


# Receives a bad record that is left out: its position, its text, and the reason.
SkipRecord = Callable[[RecordPosition, str, str], None]
SKIPPED_CHARS_MAX = 65_536  # So much of the text is kept. SkipRecord gets more, so that a longer text is recognised.


class LineReader:
    """Yields lists of lines, none of them empty. `position` and `url` refer to the list that was yielded last.

    Iterating raises InputChanged, BadInput, OSError. Subclasses override `_decode` to make other records of the lines.
    """

    def __init__(
        self,
        inputs: Sequence[InputFile],
        pieces: Sequence[Piece],
        *,
        errors: str,
        line_bytes_max: int,
        counters: MutableMapping[str, int],
        encoding: str = "",
    ) -> None:
        """`errors` is "replace", "strict" or "surrogateescape". `counters` receives the number of undecodable lines."""
        self.url = ""  # The file being read.
        self._inputs, self._pieces = inputs, pieces
        self._errors, self._line_bytes_max, self._counters = errors, line_bytes_max, counters
        self._encoding = encoding
        self.file: InputFile  # The file at `url`.
        self._text: TextFile
        self._data = b""  # Whole lines that are being decoded.
        self._offset = 0  # Position of `_data` in the file.
        self._progress: Any = None  # Everything that decoding changes in a subclass, as one value that can be copied.
        self.skip_record: SkipRecord | None = None  # Receives bad records. If this is None, they raise BadRecord.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._decode_blocks(lambda data: [self._decode(data)])

    def position(self, line: int) -> RecordPosition:
        """Return the position of a line, given its index in the last list. This is slow, and only for reports."""
        at = 0
        for _ in range(line):
            at = self._data.index(b"\n", at) + 1
        return RecordPosition(self.url, self._offset + at)

    def _decode_blocks(self, decode: Callable[[bytes], Iterable[Any]]) -> Iterator[Any]:
        """Apply `decode` to blocks of whole lines, and pass bad records to `skip_record` if it is set."""
        if self.skip_record is None:
            return chain.from_iterable(map(decode, self._read_pieces()))
        return chain.from_iterable(self._skip_bad_records(data, decode) for data in self._read_pieces())

    def _skip_bad_records(self, data: bytes, decode: Callable[[bytes], Iterable[Any]]) -> Iterator[Any]:
        """Decode whole lines without their bad records: halve the data until each bad record is alone.

        `position` is right for everything that this yields.
        """
        progress, counters = copy(self._progress), dict(self._counters)
        try:
            decoded = iter(decode(data))
            first = next(decoded, None)  # A bad record raises here, before anything is yielded.
        except BadRecord as error:
            self._progress = progress
            self._counters.clear()
            self._counters.update(counters)
            ends = self._record_ends(data)
            if len(ends) < 2:
                self._skip_record(data, error)
                return
            offset, middle = self._offset, ends[len(ends) // 2 - 1]
            for start, end in ((0, middle), (middle, len(data))):
                self._data, self._offset = data[start:end], offset + start
                yield from self._skip_bad_records(self._data, decode)
            self._data, self._offset = data, offset
            return
        if first is not None:
            yield first
            yield from decoded

    def _bad(self, number: int, why: str) -> BadRecord:
        """Return the error for a record, given its index in `_data`."""
        offset = self.position(number).offset
        return BadRecord(f"{self.url}: the line at byte {offset}: {why}", url=self.url, offset=offset, reason=why)

    def _skip_record(self, data: bytes, error: BadRecord) -> None:
        assert self.skip_record is not None
        data = data.rstrip(b"\r\n")[: 4 * SKIPPED_CHARS_MAX + 4]  # A character has at most 4 bytes.
        text = data.decode(self._text.encoding, "backslashreplace")
        self.skip_record(RecordPosition(self.url, self._offset), text, error.fields["reason"])

    def _record_ends(self, data: bytes) -> list[int]:
        """Return the end of each record in whole lines."""
        ends = [match.end() for match in re.finditer(b"\n", data)]
        return ends if data.endswith(b"\n") else [*ends, len(data)]

    def _read_pieces(self) -> Iterator[bytes]:
        for piece in self._pieces:
            planned = self._inputs[piece.file]
            self.file, self.url = planned, planned.url
            if piece.length == 0:
                check_unchanged(planned)
                continue
            with open_planned(planned) as file:
                for data in self._whole_lines(*self._open(file, planned, piece)):
                    self._data = data
                    yield data
                    self._offset += len(data)
            check_unchanged(planned)

    def _open(self, file: BinaryIO, planned: InputFile, piece: Piece) -> tuple[BinaryIO, int, int, int]:
        """Return the text of a file, its size, and the range in which the lines of the piece begin. Raises BadInput."""
        end = piece.start + piece.length
        if piece.start and not self._encoding:  # Without a given encoding, only UTF-8 files are cut into pieces.
            self._text = TextFile(file)
            return file, planned.bytes, piece.start, end
        known = piece.start == 0 and planned.bytes != UNSIZED
        ahead_bytes = min(planned.bytes, max(HEAD_BYTES, self._block_bytes())) if known else HEAD_BYTES
        self._text = open_text(file, self.url, encoding=self._encoding, ahead_bytes=ahead_bytes)
        if self._text.foreign:
            raise BadInput(f"{shown_url(self.url)}: found {self._text.foreign}", url=self.url, offset=0)
        if self._text.whole or planned.bytes == UNSIZED:
            if piece.length < planned.bytes:
                what = "can only be read from its start, which nobody saw before it was cut"
                raise BadInput(
                    f"{shown_url(self.url)} {what}: a larger input.split_bytes helps", url=self.url, offset=0
                )
            return self._text.file, ENDLESS, 0, ENDLESS
        return file, planned.bytes, piece.start, max(end, self._text.first + 1)

    def _whole_lines(self, file: BinaryIO, size: int, start: int, end: int) -> Iterator[bytes]:
        """Yield the lines that begin in [start, end), in blocks of whole lines. Sets `_offset` to the first of them."""
        position, block = self._first_line(file, size, start, end)
        if position >= end:
            return
        self._offset = position
        held: list[bytes] = []  # Beginning of a line whose end was not read yet.
        held_bytes = 0
        while True:
            block += self._read_block(file, size - position - len(block), have=len(block))
            position += len(block)
            if not block:
                if position < size < ENDLESS:
                    raise changed(self.url, f"ends at {position} of {size} bytes")
                cut = 0
            elif position >= end:  # The last line is the one that contains byte end - 1.
                cut = block.find(b"\n", max(0, len(block) - (position - end) - 1)) + 1 or block.rfind(b"\n") + 1
            else:
                cut = block.rfind(b"\n") + 1
            self._check_length(block.find(b"\n") if cut else len(block), held_bytes)
            if cut == 0 and block:
                held.append(block)
                held_bytes += len(block)
                block = b""
                continue
            data = b"".join([*held, memoryview(block)[:cut]])  # The memoryview saves a copy.
            held, held_bytes = [block[cut:]], len(block) - cut
            if data:
                self._check_lines(data)
                yield data
            if not block or position - held_bytes >= end:
                return
            block = b""

    def _first_line(self, file: BinaryIO, size: int, start: int, end: int) -> tuple[int, bytes]:
        """Return the offset of the first line that begins in [start, end), and bytes that were read from there.

        The offset is `end` if no line begins there.
        """
        if start == 0:
            return self._text.first, self._text.ahead
        position = start - 1
        file.seek(position)
        while position < end:
            block = self._read_block(file, size - position)
            if not block:
                break
            line_end = block.find(b"\n")
            if line_end >= 0:
                return position + line_end + 1, block[line_end + 1 :]
            position += len(block)
        return end, b""

    def _block_bytes(self) -> int:
        """Return the size of one read."""
        return BLOCK_BYTES

    def _read_block(self, file: BinaryIO, left: int, *, have: int = 0) -> bytes:
        """Complete a block that has `have` bytes, from a file with `left` more bytes.

        Never asks for more than `left`, so that a small file needs no large buffer, and no further read to see its end.
        """
        size = min(self._block_bytes() - have, left)
        return read_exactly(file, size) if size > 0 else b""

    def _check_length(self, first: int, held_bytes: int) -> None:
        if held_bytes + first > self._line_bytes_max:
            self._refuse_long_line(self._offset)

    def _check_lines(self, data: bytes) -> None:
        """Raise BadInput for a line over the limit. There is none in a block that is smaller than the limit."""
        if self._line_bytes_max >= len(data):
            return
        at = 0
        for line in data.split(b"\n"):
            if len(line) > self._line_bytes_max:
                self._refuse_long_line(self._offset + at)
            at += len(line) + 1

    def _refuse_long_line(self, offset: int) -> None:
        limit = self._line_bytes_max
        raise BadInput(
            f"{self.url}: the line at byte {offset} is longer than input.line_bytes_max = {limit} bytes",
            url=self.url, offset=offset,
        )  # fmt: skip

    def _decode(self, data: bytes) -> list[Any]:
        """Return the records in whole lines."""
        return self._lines(data)

    def _decode_text(self, data: bytes) -> str:
        """Decode whole lines, and treat undecodable bytes as `input.errors` says. Raises BadInput."""
        try:
            return self._text.decode(data)
        except UnicodeDecodeError as error:
            return self._decode_undecodable(data, error)

    def _lines(self, data: bytes) -> list[str]:
        text = self._decode_text(data)
        if "\r" in text:
            text = text.replace("\r\n", "\n")
        lines = text.split("\n")
        if not lines[-1]:
            lines.pop()  # The empty text after the last line end.
        return lines

    def _decode_undecodable(self, data: bytes, error: UnicodeDecodeError) -> str:
        if self._errors == "strict":
            offset = self._offset + data.rfind(b"\n", 0, error.start) + 1
            what = f"byte {data[error.start]:#04x} at {self._offset + error.start} is not {error.encoding.upper()}"
            if self._text.recoded:
                what = f"the line at byte {offset} of its text is not {self._encoding or 'what its mark says'}"
            raise BadRecord(
                f"{self.url}: {what} (input.errors = strict)", url=self.url, offset=offset, reason=what
            ) from error
        text, lines = self._text.keep(data)
        UNDECODABLE.count(self._counters, shown_url(self.url), lines)
        return self._text.replace(data) if self._errors == "replace" else text


def check_unchanged(planned: InputFile) -> None:
    """Raise InputChanged if the file has changed. Values that the store does not have (-1, "") are not compared."""
    try:
        now = stat_input(planned.url)
    except FileNotFoundError as error:
        raise changed(planned.url, "is gone", is_missing=True) from error
    if now.bytes != planned.bytes and planned.bytes != UNSIZED:
        raise changed(planned.url, f"had {planned.bytes} bytes and has {now.bytes}")
    if now.etag != planned.etag and now.etag and planned.etag:
        raise changed(planned.url, f"had etag {planned.etag} and has {now.etag}")
    if now.mtime_ns != planned.mtime_ns and -1 not in (now.mtime_ns, planned.mtime_ns):
        raise changed(planned.url, "was written again")


@contextmanager
def open_planned(planned: InputFile) -> Iterator[BinaryIO]:
    """Open an input file. Raises InputChanged if it has changed, and OSError, which names the file."""
    check_unchanged(planned)
    try:
        opened = open_input(planned.url)
    except FileNotFoundError as error:
        raise changed(planned.url, "is gone", is_missing=True) from error
    with opened as file:
        try:
            yield file
        except OSError as error:
            error.filename = error.filename or planned.url
            raise


def changed(url: str, how: str, *, is_missing: bool = False) -> InputChanged:
    return InputChanged(f"{url}: {how}; {_MUST_NOT}", url=url, how=f"{shown_url(url)}: {how}", is_missing=is_missing)


# --- text batches ----------------------------------------------------------------------------------------------------
# Read the lines of input splits as record batches with one column `line` (string), or as bytes.
#
# The lines are those of lines.py. The size of a batch suits the grouping of words: groups of a larger batch do not
# fit into the processor's cache, and smaller batches have more groups in common, which are then merged again.

BATCH_BYTES = 1 << 22


class BatchReader(LineReader):
    """Yields record batches by `batches`. `position` refers to the batch that was yielded last."""

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield record batches, none of them empty. Raises the errors of LineReader."""
        return filter(len, self._decode_blocks(self._batches))

    def blocks(self) -> Iterator[bytes]:
        """Yield whole lines as UTF-8 bytes, with the line ends of the file. Raises the errors of LineReader."""
        return self._decode_blocks(lambda data: [self._valid(data)])

    def _block_bytes(self) -> int:
        return BATCH_BYTES

    def _valid(self, data: bytes) -> bytes:
        """Return whole lines as UTF-8. Undecodable bytes that are kept become encoded lone surrogates.

        The shuffle encodes the texts of record functions in the same way.
        """
        if self._text.encoding == "utf-8":
            try:
                if not data.isascii():
                    data.decode("utf-8")
                return data
            except UnicodeDecodeError as error:
                text = self._decode_undecodable(data, error)
        else:
            text = self._decode_text(data)
        return text.encode("utf-8", "surrogatepass")

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        """Return the record batches of whole lines."""
        data = self._valid(data)
        if b"\r" in data:
            data = data.replace(b"\r\n", b"\n")
        return [pa.RecordBatch.from_arrays([lines_column(data)], names=["line"])]


def lines_column(data: bytes) -> pa.Array:
    """Return the lines of UTF-8 text as a string column. The text is not empty. Its last line may have no end."""
    ends = np.flatnonzero(np.frombuffer(data, np.uint8) == 10)
    if not data.endswith(b"\n"):
        ends = np.append(ends, len(data))
    cuts = np.empty(2 * len(ends) + 1, np.int32)  # Offsets of: line, line end, line, line end ...
    cuts[0], cuts[1::2], cuts[2::2] = 0, ends, np.minimum(ends + 1, len(data))
    parts = pa.Array.from_buffers(pa.string(), 2 * len(ends), [None, pa.py_buffer(cuts), pa.py_buffer(data)])
    return parts.take(number_column(np.arange(0, 2 * len(ends), 2)))


def count_lines(data: bytes) -> int:
    """Count the lines of text. The text is not empty. Its last line may have no end."""
    return int(np.count_nonzero(np.frombuffer(data, np.uint8) == 10)) + (not data.endswith(b"\n"))
