r"""Text whose records end at a delimiter of the user's, and so may have several lines.

The records are those of `text.split(delimiter)`, without an empty last one. If the delimiter has \n but no \r, then
\r\n counts as \n. A record belongs to the byte range in which it starts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from itertools import pairwise
from typing import Any, BinaryIO

from jobrunner.data.formats.detection import UNBOUNDED_SIZE
from jobrunner.data.formats.lazy_imports import arrow, pa
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.textual.blocks import BLOCK_BYTES, Block, LineFormat
from jobrunner.data.formats.textual.lines import LineReader
from jobrunner.data.storage.filesystem import changed_error, read_exactly

_LOOK_BACK_BYTES = 256


class DelimitedReader(LineReader):
    """A reader of lists of records, or of record batches with one string column, `line`."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, format: LineFormat, delimiter: str) -> None:
        super().__init__(stream, byte_range, format)
        self._delimiter = delimiter
        self._accepts_crlf = "\n" in delimiter and "\r" not in delimiter

    @cached_property
    def _encoded(self) -> bytes:
        """The delimiter as the file has it. Raises BadInput."""
        encoding = self._source.text.encoding
        encoded = self._delimiter.encode(encoding, "ignore")
        # In Shift JIS and the like, a later byte of a character can be any from "0" on.
        has_pairs = encoding != "utf-8" and len(bytes(range(128, 256)).decode(encoding, "replace")) < 128
        if encoded.decode(encoding) != self._delimiter or (has_pairs and encoded >= b"0"):
            reason = f"delimiter={self._delimiter!r} cannot be found in {encoding}; convert the file to UTF-8"
            raise self._source.fatal_error_at(0, reason)
        return encoded

    @cached_property
    def _pattern(self) -> re.Pattern[bytes]:
        line_end = b"\r?\n" if self._accepts_crlf else b"\n"
        return re.compile(line_end.join(map(re.escape, self._encoded.split(b"\n"))))

    def batches(self) -> Iterator[pa.RecordBatch]:
        return (pa.record_batch([arrow.text_column(records)], ["line"]) for records in self if records)

    def _blocks(self) -> Iterator[Block]:
        """Yield the records that start in the range."""
        file, size, start, end = self._source.text.file, self._source.size, self._source.start, self._source.end
        position = self._source.text.start_offset  # Where `pending` starts.
        pending = bytearray(self._source.text.head)
        is_earlier = start > position  # The next record belongs to an earlier range.
        if is_earlier:
            position = self._seek_before(file, start)
            pending.clear()

        searched = 0
        while position < end:
            block = read_exactly(file, min(BLOCK_BYTES, size - position - len(pending)))
            pending += block
            if not block and position + len(pending) < size < UNBOUNDED_SIZE:
                raise changed_error(self.url, f"ends at {position + len(pending)} of {size} bytes")

            ends = [match.end() for match in self._pattern.finditer(pending, searched)]
            if not block:
                ends.append(len(pending))
            for offset, after in (
                pairwise([0, *ends, len(pending)]) if len(pending) > self._source.context.line_bytes_max else ()
            ):
                if after - offset > self._source.context.line_bytes_max + 2 * len(self._encoded):
                    raise self._source.long_line_error(position + offset)

            starts = ends if is_earlier else [0, *ends]
            first = next((offset for offset in starts if position + offset >= start), None)
            last = next((offset for offset in starts if position + offset >= end), ends[-1] if ends else 0)
            if first is not None:
                is_earlier = False
                if first < last:
                    yield self._source.block_at(position + first, bytes(pending[first:last]))
            if not block:
                return
            del pending[:last]
            position += last
            # A delimiter may begin in the bytes that were searched. Each \n of it may have a \r.
            searched = max(0, len(pending) - 2 * len(self._encoded))

    def _seek_before(self, file: BinaryIO, start: int) -> int:
        """Seek to a byte before `start` that no delimiter includes. Delimiters may overlap, and the first counts."""
        look_back = _LOOK_BACK_BYTES
        while True:
            position = max(self._source.text.start_offset, start - look_back)
            file.seek(position)
            other_bytes = len(read_exactly(file, start - position).rstrip(self._encoded + b"\r"))
            if other_bytes or position == self._source.text.start_offset:
                return file.seek(position + other_bytes)
            look_back *= 2

    def _record_starts(self) -> list[int]:
        return [0, *(match.end() for match in self._pattern.finditer(self._data))]

    def _decode(self, data: bytes) -> list[Any]:
        text = self._decode_text(data)
        if self._accepts_crlf:
            text = text.replace("\r\n", "\n")
        records = text.split(self._delimiter)
        return records if records[-1] else records[:-1]
