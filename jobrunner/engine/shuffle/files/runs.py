"""Runs: sorted rows for one reducer, held in memory, in a fetched buffer or in a file.

A run keeps its file open only while a merge is reading it, so thousands of runs do not need thousands of file
descriptors. A stored run is a series of frames (see `frames.py`), whose `layout` field is an index into `_LAYOUTS`.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Protocol

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers
from jobrunner.engine.shuffle.files.blocks import PartitionFile
from jobrunner.engine.shuffle.files.frames import (
    HEADER,
    ColumnEncoder,
    Frame,
    FrameHeader,
    decode_columns,
    encode_frame,
    frames_in,
    parse_header,
)
from jobrunner.engine.shuffle.kernels.columns import (
    ENCODED,
    PICKLED,
    concat_rows,
    cut_rows,
    is_mean,
    make_rows,
    mean_column,
    rows_bytes,
)
from jobrunner.engine.shuffle.kernels.sorting import sort_order, sorted_chunks
from jobrunner.support.errors import CorruptData
from jobrunner.support.spec.plan_values import ShufflePlan

# A run is small if it takes at most 1/512 of the buffer: 128 KiB by default.
_SMALL_DIVISOR = 512

# Small runs are joined up to 1/4 of the buffer.
_JOINED_DIVISOR = 4


class _PairLayout(msgspec.Struct, frozen=True):
    """The columns that follow the key in a frame of pairs."""

    values: tuple[pa.DataType, ...]  # One column, or two (total and count) for the partial results of Mean().
    originals: tuple[pa.DataType, ...]  # The column of pickled keys as user code emitted them, if the frame has it.


_VALUE_TYPES = (
    (pa.int64(),),
    (pa.float64(),),
    (ENCODED,),  # Strings, bytes or None, in the binary encoding of keys.
    (PICKLED,),
    (pa.int64(), pa.int64()),
    (pa.float64(), pa.int64()),
)
_LAYOUTS = [_PairLayout(values, originals) for values in _VALUE_TYPES for originals in ((), (PICKLED,))]


class SortedRun(Protocol):
    """A re-iterable sequence of sorted rows for one reducer."""

    @property
    def peak_bytes(self) -> int:
        """The size of the largest batch in bytes. 0 means unknown, in which case the default size is assumed."""
        ...

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty (key, value) record batches. Raises CorruptData."""
        ...


@dataclass(frozen=True, slots=True)
class RowsRun:
    """In-memory rows and the indices that sort them."""

    rows: pa.RecordBatch = field(repr=False)
    order: Integers = field(repr=False)
    limits: ShufflePlan
    # Replaces `order` for the key column. It reads equal keys from the same row, which avoids cache misses.
    key_order: Integers | None = field(default=None, repr=False)
    peak_bytes: int = 0  # The rows are already in memory.

    def batches(self) -> Iterator[pa.RecordBatch]:
        return resize_batches(self.chunks(), self.limits)

    def chunks(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows in batches whose sizes are only approximately limited."""
        return sorted_chunks(self.rows, self.order, self.key_order, bytes_max=self.limits.batch_bytes)


class StoredRun(msgspec.Struct, frozen=True, kw_only=True):
    """One partition of a block file or spill, with a verified checksum. `batches` works only for pairs."""

    schemas: bytes = b""  # The block file's schemas, if it holds record batches.

    def frames(self) -> Iterator[Frame]:
        """Yield the frames. Raises CorruptData."""
        raise NotImplementedError

    def headers(self) -> Iterator[FrameHeader]:
        """Yield the header of each frame, without reading more. Raises CorruptData."""
        raise NotImplementedError

    @property
    def peak_bytes(self) -> int:
        return max((header.size for header in self.headers()), default=0)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return map(_decode_frames, self.frames())


class BytesRun(StoredRun, frozen=True):
    """Frames in memory. `source` identifies them in error messages."""

    data: bytes | memoryview
    source: str

    @property
    def length(self) -> int:
        return len(self.data)

    def frames(self) -> Iterator[Frame]:
        return frames_in(memoryview(self.data), self.source)

    def headers(self) -> Iterator[FrameHeader]:
        return (frame.header for frame in self.frames())


class FileRun(StoredRun, frozen=True):
    """Frames in a file range, which are read one at a time."""

    path: Path
    offset: int
    length: int

    def frames(self) -> Iterator[Frame]:
        with open(self.path, "rb") as file:
            for header, start in self._locate_frames(file.fileno()):
                # A bytearray would be zero-filled.
                stored = memoryview(pa.allocate_buffer(header.stored_bytes))
                file.seek(start)
                if file.readinto(stored) < len(stored):
                    raise CorruptData(f"{self.path}: ends within a frame", path=str(self.path))
                yield Frame(header, stored)

    def headers(self) -> Iterator[FrameHeader]:
        with open(self.path, "rb", buffering=0) as file:
            for header, _ in self._locate_frames(file.fileno()):
                yield header

    def _locate_frames(self, descriptor: int) -> Iterator[tuple[FrameHeader, int]]:
        """Yield each frame's header, and the offset of its body."""
        position = self.offset
        end = self.offset + self.length
        while position < end:
            data = os.pread(descriptor, HEADER.size, position)
            header = parse_header(data, bytes_left=end - position, source=str(self.path))
            yield header, position + HEADER.size
            position += HEADER.size + header.stored_bytes


class JoinedRun(msgspec.Struct, frozen=True):
    """Adjacent small runs, which are decoded together and sorted once. Equal keys stay in the order of the runs."""

    runs: list[StoredRun]
    peak_bytes: int

    def batches(self) -> Iterator[pa.RecordBatch]:
        rows = read_rows(self.runs)
        yield from sorted_chunks(rows, sort_order(rows.column("key")))


def join_small_runs(runs: Iterable[StoredRun], limits: ShufflePlan) -> list[SortedRun]:
    """Join adjacent small runs, because every additional run slows a merge down. The merged rows stay the same.

    The result depends only on the sizes of the runs, not on whether they are in memory.
    """
    small_bytes = limits.buffer_bytes // _SMALL_DIVISOR
    groups: list[list[StoredRun]] = []
    sizes: list[int] = []
    # More runs may be added to the last group.
    can_extend = False
    for run in runs:
        size = sum(header.size for header in run.headers())
        is_small = size <= small_bytes
        if can_extend and is_small and sizes[-1] + size <= limits.buffer_bytes // _JOINED_DIVISOR:
            groups[-1].append(run)
            sizes[-1] += size
        elif size:
            groups.append([run])
            sizes.append(size)
            can_extend = is_small

    joined: list[SortedRun] = []
    for group, size in zip(groups, sizes, strict=True):
        if len(group) == 1:
            joined.append(group[0])
        else:
            joined.append(JoinedRun(group, peak_bytes=2 * size))  # Memory for the rows and their sort order.
    return joined


def read_rows(runs: Iterable[StoredRun]) -> pa.RecordBatch:
    """Return the pairs of all runs as one batch, in their stored order. There must be at least one."""
    frames = (frame for run in runs for frame in run.frames())
    by_layout = groupby(frames, key=lambda frame: frame.header.layout)
    return concat_rows([_decode_frames(*group) for _, group in by_layout])


def _decode_frames(*frames: Frame) -> pa.RecordBatch:
    layout = _LAYOUTS[frames[0].header.layout]
    keys, *others = decode_columns(frames, [ENCODED, *layout.values, *layout.originals])
    originals = None
    if layout.originals:
        originals = others.pop()
    if len(others) == 2:
        return make_rows(keys, mean_column(*others), originals)
    return make_rows(keys, others[0], originals)


class _PairFrameWriter:
    """A writer of a batch of pairs as frames. Frame i has the rows from `bounds[i]` up to `bounds[i + 1]`."""

    def __init__(self, rows: pa.RecordBatch, bounds: list[int], limits: ShufflePlan) -> None:
        keys, value, *originals = rows.columns
        values = [value]
        if is_mean(value):
            values = [value.field(0), value.field(1)]
        layout = _PairLayout(tuple(column.type for column in values), tuple(column.type for column in originals))
        self._layout = _LAYOUTS.index(layout)
        self._encoder = ColumnEncoder([keys, *values, *originals], bounds)
        self._bounds = bounds
        self._compression = limits.compression

    def write(self, file: PartitionFile, number: int) -> int:
        """Append the range that starts at `bounds[number]` unless it is empty, and return its uncompressed size."""
        rows = self._bounds[number + 1] - self._bounds[number]
        if not rows:
            return 0
        pieces = self._encoder.pieces(number)
        has_nulls = self._encoder.has_nulls
        frame = encode_frame(pieces, layout=self._layout, rows=rows, has_nulls=has_nulls, compression=self._compression)
        file.write_all(frame)
        return sum(map(len, pieces))


def write_partition(file: PartitionFile, batches: Iterable[pa.RecordBatch], limits: ShufflePlan) -> None:
    """Write sorted batches as the next partition of `file`.

    Small batches are coalesced and large ones split, to bound a reader's memory use.
    """
    count = 0
    for batch in resize_batches(batches, limits):
        _PairFrameWriter(batch, [0, len(batch)], limits).write(file, 0)
        count += len(batch)
    file.end(count)


def write_span(
    file: PartitionFile, batches: Iterable[pa.RecordBatch], counts: Sequence[int], limits: ShufflePlan
) -> list[int]:
    """Write the next `len(counts)` partitions of `file`, and return the uncompressed size of each.

    `batches` has the sorted rows of one partition after another, and `counts` the number of rows of each. Arrow works
    on whole batches here, so a small partition costs a few microseconds.
    """
    ends = np.cumsum(counts)
    sizes = [0] * len(counts)
    partition = 0  # The first partition that is not complete.
    position = 0
    for batch in resize_batches(batches, limits):
        last = int(ends.searchsorted(position + len(batch)))  # The partition of the batch's last row.
        bounds = [0, *(ends[partition:last] - position).tolist(), len(batch)]
        frames = _PairFrameWriter(batch, bounds, limits)
        for number in range(last - partition + 1):
            if number:
                file.end(counts[partition])
                partition += 1
            sizes[partition] += frames.write(file, number)
        position += len(batch)
    for count in counts[partition:]:
        file.end(count)
    return sizes


def resize_batches(batches: Iterable[pa.RecordBatch], limits: ShufflePlan) -> Iterator[pa.RecordBatch]:
    """Rebatch rows into batches of batch_rows_max, or fewer if rows are large or their type changes."""
    rows_max = limits.batch_rows_max
    bytes_max = limits.batch_bytes
    pending: list[pa.RecordBatch] = []
    count = 0
    size = 0

    for batch in batches:
        batch_size = rows_bytes(batch)
        would_overflow = count + len(batch) > rows_max or size + batch_size > bytes_max
        # Filling a batch that is half full is not worth a copy.
        is_half_full = 2 * count >= rows_max or 2 * size >= bytes_max
        if pending and (pending[-1].schema != batch.schema or (would_overflow and is_half_full)):
            yield from cut_rows(concat_rows(pending), rows_max=rows_max, bytes_max=bytes_max)
            pending = []
            count = 0
            size = 0

        pending.append(batch)
        count += len(batch)
        size += batch_size

        if count >= rows_max or size >= bytes_max:
            *full_batches, rest = cut_rows(concat_rows(pending), rows_max=rows_max, bytes_max=bytes_max)
            yield from full_batches
            pending = [rest]
            count = len(rest)
            size = rows_bytes(rest)

    if pending:
        yield from cut_rows(concat_rows(pending), rows_max=rows_max, bytes_max=bytes_max)
