"""Runs: sorted rows for one reducer, held in memory, in a fetched buffer or in a file.

A run keeps its file open only while a merge is reading it, so thousands of runs do not need thousands of file
descriptors. Stored runs are Arrow IPC streams, with a new stream wherever the value type changes.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import msgspec
import pyarrow as pa

from jobrunner.encoding.arrow import Integers
from jobrunner.errors import CorruptData
from jobrunner.shuffle.files.blocks import PartitionFile, read_range
from jobrunner.shuffle.kernels.columns import concat_rows, cut_rows, rows_bytes
from jobrunner.shuffle.kernels.sorting import sorted_chunks
from jobrunner.spec.plan_values import ShufflePlan

_SAMPLED_BYTES = 1 << 18  # Smaller batches are always compressed.
_SAMPLE_BYTES = 1 << 14
_MAPPED_BYTES = 1 << 24  # Read from one mapping of a file, up to the end of a stream.


class Run(Protocol):
    """A re-iterable sequence of sorted rows for one reducer."""

    @property
    def peak(self) -> int:
        """The size of the largest batch in bytes. 0 means unknown, in which case the default size is assumed."""
        ...

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty (key, value) record batches. Raises CorruptData."""
        ...


@dataclass(frozen=True, slots=True)
class RowsRun:
    """In-memory rows, with their sorted indices in `order` and `key_order` (see `sorted_chunks`)."""

    rows: pa.RecordBatch = field(repr=False)
    order: Integers = field(repr=False)
    limits: ShufflePlan
    key_order: Integers | None = field(default=None, repr=False)
    peak: int = 0  # The rows are already in memory.

    def batches(self) -> Iterator[pa.RecordBatch]:
        return even_batches(self.chunks(), self.limits)

    def chunks(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows in batches whose sizes are only approximately limited."""
        return sorted_chunks(self.rows, self.order, self.key_order, bytes_max=self.limits.batch_bytes)


@dataclass(frozen=True, slots=True)
class BytesRun:
    """An in-memory IPC stream. `source` identifies it in error messages."""

    data: bytes | memoryview = field(repr=False)
    source: str
    peak: int = 0

    @property
    def length(self) -> int:
        return len(self.data)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return _read_batches(pa.BufferReader(pa.py_buffer(self.data)), self.length, self.source)

    def read(self) -> bytes:
        return bytes(self.data)

    def cut_at(self, position: int) -> tuple["BytesRun", "BytesRun"]:
        data = memoryview(self.data)
        return BytesRun(data[:position], self.source), BytesRun(data[position:], self.source)


class FileRun(msgspec.Struct, frozen=True):
    """IPC streams in a file range, memory-mapped while they are read. Their checksum has already been verified."""

    path: Path
    offset: int
    length: int
    peak: int = 0

    def batches(self) -> Iterator[pa.RecordBatch]:
        position = 0
        while position < self.length:  # Pages stay resident as long as their mapping does, so use several.
            with pa.memory_map(str(self.path), "r") as mapped:
                mapped.seek(self.offset + position)
                source = pa.BufferReader(mapped.read_buffer(self.length - position))
            yield from _read_batches(source, min(self.length - position, _MAPPED_BYTES), str(self.path))
            position += source.tell()

    def read(self) -> bytes:
        return b"".join(read_range(self.path, self.offset, self.length))

    def cut_at(self, position: int) -> tuple["FileRun", "FileRun"]:
        rest = FileRun(self.path, self.offset + position, self.length - position)
        return FileRun(self.path, self.offset, position), rest


def _read_batches(source: pa.BufferReader, end: int, name: str) -> Iterator[pa.RecordBatch]:
    """Yield the batches of the streams that start before position `end`."""
    options = pa.ipc.IpcReadOptions(use_threads=False)
    try:
        while source.tell() < end:
            for batch in pa.ipc.open_stream(source, options=options):
                if len(batch):
                    yield batch
    except (pa.ArrowInvalid, OSError) as error:
        raise CorruptData(f"{name}: not a stream of rows: {error}", path=name) from error


def write_partition(file: PartitionFile, batches: Iterable[pa.RecordBatch], limits: ShufflePlan) -> int:
    """Write sorted batches as the next partition of `file`. Return the number of rows.

    Small batches are coalesced and large ones split, to bound a reader's memory use. Batches that compress poorly are
    stored uncompressed.
    """
    file.begin()
    writer = None
    schema = None
    codec = None
    count = 0
    peak = 0
    for batch in even_batches(batches, limits):
        size = rows_bytes(batch)
        wanted = codec_for(batch, size, limits)
        if writer is None or wanted != codec or batch.schema != schema:
            if writer is not None:
                writer.close()
            codec = wanted
            schema = batch.schema
            options = pa.ipc.IpcWriteOptions(compression=codec, use_threads=False)
            writer = pa.ipc.new_stream(file, schema, options=options)
        writer.write_batch(batch)
        count += len(batch)
        peak = max(peak, size)
    if writer is not None:
        writer.close()
    file.end(count, peak=peak)
    return count


def codec_for(batch: pa.RecordBatch, size: int, limits: ShufflePlan) -> str | None:
    """Return the compression for a batch of `size` bytes, or None to store it as it is."""
    if limits.compression != "none" and (size < _SAMPLED_BYTES or _shrinks(batch, limits)):
        return limits.compression
    return None


def _shrinks(batch: pa.RecordBatch, limits: ShufflePlan) -> bool:
    """Estimate from a sample whether compression saves at least 20%, the minimum that is worth the CPU time."""
    size = 0
    packed = 0
    for column in batch.columns:
        data = column.buffers()[-1]
        if data is not None:
            start = data.size // 2
            sample = data.slice(start, min(_SAMPLE_BYTES, data.size - start))
            size += sample.size
            packed += pa.compress(sample, limits.compression, asbytes=False).size
    return packed * 5 < size * 4


def even_batches(batches: Iterable[pa.RecordBatch], limits: ShufflePlan) -> Iterator[pa.RecordBatch]:
    """Rebatch rows into batches of batch_rows_max, or fewer if rows are large or their type changes."""
    rows_max = limits.batch_rows_max
    bytes_max = limits.batch_bytes
    held: list[pa.RecordBatch] = []
    count = 0
    size = 0
    for batch in batches:
        more = rows_bytes(batch)
        overfull = count + len(batch) > rows_max or size + more > bytes_max
        half_full = 2 * count >= rows_max or 2 * size >= bytes_max  # If so, topping up is not worth a copy.
        if held and (held[-1].schema != batch.schema or (overfull and half_full)):
            yield from cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
            held = []
            count = 0
            size = 0
        held.append(batch)
        count += len(batch)
        size += more
        if count >= rows_max or size >= bytes_max:
            *whole, rest = cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
            yield from whole
            held = [rest]
            count = len(rest)
            size = rows_bytes(rest)
    if held:
        yield from cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
