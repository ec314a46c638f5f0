"""Readers of records that are lines, as lists or as record batches. They find bad records among a block's lines."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from itertools import chain, islice, pairwise
from typing import Any, BinaryIO, TypeVar

from jobrunner.data.formats.lazy_imports import arrow, np, pa
from jobrunner.data.formats.read_context import BadRecord, ByteRange
from jobrunner.data.formats.record_places import index_among, without_indices
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.blocks import (
    BATCH_BYTES,
    BLOCK_BYTES,
    LIST_BYTES,
    Block,
    LineFormat,
    Side,
    TextRange,
)
from jobrunner.support.ids import RecordPosition

T = TypeVar("T")


class LineReader(RecordReader):
    """A reader of non-empty lists of lines. `position` refers to the most recently yielded list.

    Iteration raises InputChanged, BadInput, OSError. Subclasses override `_decode` to parse lines into other records.
    """

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, format: LineFormat) -> None:
        """Undecodable lines are counted in the context's counters."""
        context = byte_range.context
        self.url = byte_range.file.url
        self._stream = stream
        self._range = byte_range
        self._errors = context.errors
        self._format = format
        self._source: TextRange  # It is opened by the iteration.
        self._data = b""  # The block of complete lines being decoded.
        self._offset = 0  # File offset of `_data`.
        self._indexed_block: bytes | None = None  # The block that `_starts` describes.
        self._starts: Sequence[int] = []
        # Why records of the block are skipped. They are first rejected, and then dropped, which renumbers the others.
        self._rejected: dict[int, str] = {}  # By the index that `position` takes.
        self._dropped: dict[int, str] = {}  # By the index in `_starts`.
        self._gaps: list[int] = []  # The keys of `_dropped`, in order.
        self.skip_record = context.skip_record  # If None, bad records raise BadRecord.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._decode_blocks(lambda data: [self._decode(data)])

    def position(self, record: int) -> RecordPosition:
        """Return the position of a record by its index in the last list. The first call for a block is slow."""
        starts = self._indexed_starts()
        return RecordPosition(
            self.url, self._offset + int(starts[min(index_among(self._gaps, record), len(starts) - 1)])
        )

    def _indexed_starts(self) -> Sequence[int]:
        if self._indexed_block is not self._data:
            self._starts = self._record_starts()
            self._indexed_block = self._data
        return self._starts

    def _span_of(self, index: int) -> tuple[int, int]:
        starts = self._indexed_starts()
        return int(starts[index]), int(starts[index + 1]) if index + 1 < len(starts) else len(self._data)

    def _record_starts(self) -> Sequence[int]:
        """Return the offset of each record in `_data`. There is at least one."""
        return [0, *(match.end() for match in re.finditer(b"\n", self._data))]

    def positions(self, count: int) -> RecordReader:
        # The copy's `position` keeps referring to the current list, after this reader has moved on.
        return copy(self)

    def _decode_blocks(self, decode: Callable[[bytes], Iterable[T]]) -> Iterator[T]:
        """Apply `decode` to blocks of complete lines, and report the records that it drops before its first result."""
        for data in self._read_range():
            self._rejected, self._dropped, self._gaps = {}, {}, []
            decoded = iter(decode(data))
            first = list(islice(decoded, 1))
            for index in self._gaps:
                start, end = self._span_of(index)
                self._source.skip_record(self._offset + start, data[start:end], self._dropped[index])
            yield from chain(first, decoded)

    def _reject(self, record: int, reason: str) -> None:
        """Mark a record of the block as bad, for `_drop_rejected`. Raises BadRecord unless bad records are skipped."""
        if self.skip_record is None:
            raise self._error(record, reason)
        self._rejected.setdefault(record, reason)

    def _drop_rejected(self) -> list[int]:
        """Return the marked records in order. The caller must remove them, since later ones now move up."""
        rejected, self._rejected = self._rejected, {}
        self._drop({index_among(self._gaps, record): reason for record, reason in rejected.items()})
        return sorted(rejected)

    def _drop(self, reasons: Mapping[int, str]) -> None:
        """Skip records, given by their index in `_record_starts`."""
        self._dropped.update(reasons)
        self._gaps = sorted(self._dropped)

    def _without_rejected(self, records: list[T]) -> list[T]:
        return without_indices(records, self._drop_rejected())

    def _remaining_data(self) -> bytes:
        """Return the block without the records that were dropped."""
        spans = pairwise([(0, 0), *map(self._span_of, self._gaps), (len(self._data), 0)])
        return b"".join(self._data[start:end] for (_, start), (end, _) in spans)

    def _error(self, number: int, reason: str) -> BadRecord:
        """Return the error for a record, given its index in `_data`."""
        return self._source.error_at(self.position(number).offset, reason)

    def _read_range(self) -> Iterator[bytes]:
        self._source = TextRange(self._stream, self._range, self._format, block_bytes=self._block_bytes())
        for block in self._blocks():
            if block.side is Side.AFTER:
                return
            if block.side is Side.INSIDE:
                self._offset = block.offset
                self._data = block.data
                yield block.data

    def _block_bytes(self) -> int:
        return BLOCK_BYTES

    def _blocks(self) -> Iterator[Block]:
        """Yield the parts of the text that are decoded at once."""
        return self._source.blocks(LIST_BYTES)

    def _decode(self, data: bytes) -> list[Any]:
        """Parse a block of complete lines into records."""
        return self._lines(data)

    def _decode_text(self, data: bytes) -> str:
        """Decode complete lines, handling undecodable bytes according to `input.errors`. Raises BadInput."""
        try:
            return data.decode(self._source.text.encoding)
        except UnicodeDecodeError as error:
            if self._errors != "strict":
                self._source.count_undecodable(data)
                return self._source.decode_leniently(data)
            if self.skip_record is None:
                offset = self._offset + data.rfind(b"\n", 0, error.start) + 1
                raise self._source.error_at(offset, self._source.describe_undecodable(error)) from error
        self._drop_undecodable()
        return self._remaining_data().decode(self._source.text.encoding)

    def _lines(self, data: bytes) -> list[str]:
        text = self._decode_text(data)
        if "\r" in text:
            text = text.replace("\r\n", "\n")
        lines = text.split("\n")
        if not lines[-1]:
            # Drop the empty string after the last newline.
            lines.pop()
        return lines

    def _drop_undecodable(self) -> None:
        self._drop(self._source.undecodable_records(self._data, self._indexed_starts()))


def split_lines(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield lines without their terminator. Only \\n terminates a line."""
    # A long line is joined once. Adding each block to it would take quadratic time.
    pieces = list[bytes]()
    for data in blocks:
        *lines, rest = data.split(b"\n")
        if lines:
            lines[0] = b"".join([*pieces, lines[0]])
            pieces.clear()
        pieces.append(rest)
        yield from lines
    if last_line := b"".join(pieces):
        yield last_line


class BatchReader(LineReader):
    """A reader of lines as record batches with one string column, `line`. `position` refers to the last batch."""

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches. Raises the same errors as LineReader."""
        return filter(len, self._decode_blocks(self._batches))

    def _block_bytes(self) -> int:
        return BATCH_BYTES

    def _blocks(self) -> Iterator[Block]:
        return self._source.blocks(0)

    def _as_utf8(self, data: bytes) -> bytes:
        """Return complete lines as UTF-8. Preserved undecodable bytes become encoded lone surrogates.

        The shuffle encodes strings from record functions the same way.
        """
        return data if self._source.is_utf8(data) else self._decode_text(data).encode("utf-8", "surrogatepass")

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._as_utf8(data)
        if b"\r" in data:
            data = data.replace(b"\r\n", b"\n")
        return [pa.RecordBatch.from_arrays([lines_column(data)], names=["line"])] if data else []


def lines_column(data: bytes) -> pa.Array:
    """Return the lines of non-empty UTF-8 text as a string column. The last line may be unterminated."""
    ends = np.flatnonzero(np.frombuffer(data, np.uint8) == ord("\n"))
    if not data.endswith(b"\n"):
        ends = np.append(ends, len(data))
    cuts = np.empty(2 * len(ends) + 1, np.int32)  # Offsets of alternating lines and terminators.
    cuts[0] = 0
    cuts[1::2] = ends
    cuts[2::2] = np.minimum(ends + 1, len(data))
    parts = pa.Array.from_buffers(pa.string(), 2 * len(ends), [None, pa.py_buffer(cuts), pa.py_buffer(data)])
    return parts.take(arrow.number_column(np.arange(0, 2 * len(ends), 2)))
