"""Vectorized operations on lines.

A block is non-empty bytes that consist of whole lines, each terminated by \\n. A column is a pa.BinaryArray. The rows
of a column of lines include their terminators, so its data is a block again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from jobrunner.data.formats.lazy_imports import arrow, np, pa, pc
from jobrunner.support.errors import TaskError

if TYPE_CHECKING:
    from jobrunner.data.columns.arrow import Bytes, Integers

BLOCK_BYTES = 1 << 20
# Separates key and value where no program sees them. No key contains it, because Hadoop treats it as a line end.
INTERNAL_SEPARATOR = b"\r"

# `runs_of` splits longer groups, so that a slow consumer can report progress in between.
_RUN_LINES = 256


class CombinedBlock(bytes):
    """A block of map output that has passed through the combiner already."""


def whole_lines(pieces: Iterable[bytes], line_bytes_max: int) -> Iterator[bytes]:
    """Regroup arbitrary bytes into blocks, terminating the last line if necessary. Raises TaskError."""
    pending: list[bytes] = []
    pending_bytes = 0
    for piece in pieces:
        cut = piece.rfind(b"\n") + 1
        if cut:
            yield b"".join([*pending, piece[:cut]])
            pending = []
            pending_bytes = 0
        if cut < len(piece):
            pending.append(piece[cut:])
            pending_bytes += len(piece) - cut
            if pending_bytes > line_bytes_max:
                raise TaskError(f"a line of output is longer than input.line_bytes_max = {line_bytes_max} bytes")
    if pending:
        yield b"".join([*pending, b"\n"])


def resize_blocks(blocks: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Regroup blocks so that each ends with the line that reaches `size` bytes.

    The result depends only on the lines and not on how a pipe delivered them, so all attempts of a task agree.
    """
    pending: list[bytes] = []
    pending_bytes = 0
    for block in blocks:
        start = 0
        while pending_bytes + len(block) - start >= size:
            end = block.index(b"\n", start + size - pending_bytes - 1) + 1
            full_block = b"".join([*pending, block[start:end]])
            pending = []
            pending_bytes = 0
            start = end
            yield full_block
        if start < len(block):
            pending.append(block[start:])
            pending_bytes += len(block) - start
    if pending:
        full_block = b"".join(pending)
        pending = []
        yield full_block


def with_newlines(block: bytes) -> bytes:
    """Replace \\r\\n and a lone \\r, both of which end a line in Hadoop, with \\n."""
    if b"\r" in block:
        return block.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    return block


def split_lines(block: bytes) -> pa.Array:
    ends = np.flatnonzero(np.frombuffer(block, np.uint8) == ord("\n"))
    offsets = np.zeros(len(ends) + 1, np.int32)
    np.add(ends, 1, out=offsets[1:], casting="unsafe")
    return arrow.wrap_binary(block, offsets)


def block_of(column: pa.Array) -> bytes:
    """Concatenate the rows of a column."""
    data, _ = arrow.binary_contents(column)
    return data.tobytes()


def numbers_as_bytes(numbers: np.ndarray) -> pa.Array:
    return arrow.wrap_binary(numbers.view(np.uint8), np.arange(len(numbers) + 1) * numbers.itemsize)


def trailing_uint32(column: pa.Array) -> np.ndarray:
    """Return the last four bytes of each row as a big-endian number."""
    data, offsets = arrow.binary_contents(column)
    last_bytes = data[offsets[1:, None] + np.arange(-4, 0)]
    numbers: np.ndarray = last_bytes.view(">u4")[:, 0]
    return numbers


def strip_newlines(lines: pa.Array) -> pa.Array:
    data, offsets = arrow.binary_contents(lines)
    return arrow.binary_spans(data, offsets[:-1], offsets[1:] - 1)


def joined(*parts: pa.Array | bytes) -> pa.Array:
    """Concatenate columns of equal length and constant bytes, row by row."""
    columns = [arrow.binary_scalar(part) if isinstance(part, bytes) else part for part in (*parts, b"")]
    return pc.binary_join_element_wise(*columns)


def find_separator(data: Bytes, separator: bytes, starts: Integers, ends: Integers, count: int) -> Integers:
    """Return the offset of the `count`th separator in each span of `data`, or its end if it has fewer."""
    candidates = max(0, len(data) - len(separator) + 1)
    matches = data[:candidates] == separator[0]
    for shift, byte in enumerate(separator[1:], 1):
        matches &= data[shift : shift + candidates] == byte
    occurrences = np.append(np.flatnonzero(matches), len(data))
    for _ in range(count):
        positions = occurrences[np.minimum(occurrences.searchsorted(starts), len(occurrences) - 1)]
        starts = positions + len(separator)
        is_inside = starts <= ends
        if not is_inside.any():
            break
    return np.where(is_inside, positions, ends)


class FieldSplit(msgspec.Struct, frozen=True):
    """The rule that divides a line: its key is the first `count` fields, and its value is the rest.

    A line with no more fields than that has an empty value.
    """

    separator: bytes = b"\t"
    count: int = 1

    def split(self, lines: pa.Array) -> tuple[pa.Array, pa.Array]:
        data, offsets = arrow.binary_contents(lines)
        starts = offsets[:-1]
        ends = offsets[1:] - 1
        cuts = find_separator(data, self.separator, starts, ends, self.count)
        value_starts = np.minimum(cuts + len(self.separator), ends)
        return arrow.binary_spans(data, starts, cuts), arrow.binary_spans(data, value_starts, ends)


INTERNAL_FIELDS = FieldSplit(INTERNAL_SEPARATOR)


def runs_of(
    blocks: Iterable[bytes], fields: FieldSplit, *, values: bool = False
) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield runs of adjacent lines with equal keys, as the key and the unterminated lines, or only their `values`."""
    for block in resize_blocks(blocks, BLOCK_BYTES):
        lines = split_lines(block)
        # Sorted lines often repeat, so parse each series of equal lines once.
        series_starts = _change_indexes(lines)
        distinct = lines.take(arrow.number_column(series_starts))
        keys, rest = fields.split(distinct)
        if values:
            distinct = joined(rest, b"\n")
        repeats = np.diff(series_starts, append=len(lines))
        items = np.array(_to_list(distinct), object).repeat(repeats).tolist()
        is_start = np.zeros(len(lines), bool)
        is_start[series_starts[_change_indexes(keys)]] = True
        is_start[::_RUN_LINES] = True
        starts = np.flatnonzero(is_start)
        # For each run, the series of its first line.
        series = series_starts.searchsorted(starts, "right") - 1
        run_keys = _to_list(joined(keys.take(arrow.number_column(series)), b"\n"))
        bounds = [*starts.tolist(), len(lines)]
        yield from zip(run_keys, map(items.__getitem__, map(slice, bounds, bounds[1:])), strict=True)


def _change_indexes(column: pa.Array) -> Integers:
    """Return the indices of the rows that differ from their predecessor, starting with 0."""
    differs = arrow.numbers_of(pc.not_equal(column[1:], column[:-1]))
    return np.append(0, np.flatnonzero(differs) + 1)


def _to_list(lines: pa.Array) -> list[bytes]:
    return block_of(lines).split(b"\n")[:-1]


def groups_of(runs: Iterable[tuple[bytes, list[bytes]]]) -> Iterator[tuple[bytes, Iterator[bytes]]]:
    """Yield each key of `runs_of` with a lazy iterator over all its lines."""
    items = itemgetter(1)
    for key, key_runs in groupby(runs, itemgetter(0)):
        yield key, chain.from_iterable(map(items, key_runs))
