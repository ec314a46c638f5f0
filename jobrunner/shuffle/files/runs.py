"""Runs: sorted rows of one reducer, in memory, in fetched bytes or in a file.

A run opens its file when a merge begins to read it, and closes it at the end. So thousands of runs do not need
thousands of open files. Stored runs are Arrow IPC streams. A new stream begins where the type of values changes.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import msgspec
import pyarrow as pa

from jobrunner.errors import CorruptData
from jobrunner.shuffle.files.blocks import PartitionFile
from jobrunner.shuffle.kernels.columns import concat_rows, cut_rows, rows_bytes
from jobrunner.shuffle.kernels.sorting import sorted_chunks
from jobrunner.spec.plan_values import ShufflePlan

_SAMPLED_BYTES = 1 << 18  # Smaller batches are always compressed.
_SAMPLE_BYTES = 1 << 14


class Run(Protocol):
    """Sorted rows of one reducer. They can be read more than once."""

    @property
    def peak(self) -> int:
        """Size of the largest batch in bytes. 0 means unknown, and then the usual size is assumed."""
        ...

    def batches(self) -> Iterator[Any]:
        """Yield record batches (key, value), none empty. Raises CorruptData."""
        ...


@dataclass(frozen=True, slots=True)
class RowsRun:
    """Rows in memory. `order` has their sorted row numbers."""

    rows: Any = field(repr=False)
    order: Any = field(repr=False)
    limits: ShufflePlan
    peak: int = 0  # The rows are in memory already.

    def batches(self) -> Iterator[Any]:
        return even_batches(sorted_chunks(self.rows, self.order, bytes_max=self.limits.batch_bytes), self.limits)


@dataclass(frozen=True, slots=True)
class BytesRun:
    """An IPC stream in memory. `source` names it in errors."""

    data: bytes | memoryview = field(repr=False)
    source: str
    peak: int = 0

    def batches(self) -> Iterator[Any]:
        return _read_batches(pa.py_buffer(self.data), self.source)


class FileRun(msgspec.Struct, frozen=True):
    """An IPC stream in a range of a file, mapped into memory while it is read. Its checksum was compared before."""

    path: Path
    offset: int
    length: int
    peak: int = 0

    def batches(self) -> Iterator[Any]:
        if not self.length:
            return
        with pa.memory_map(str(self.path), "r") as mapped:
            mapped.seek(self.offset)
            yield from _read_batches(mapped.read_buffer(self.length), str(self.path))


def _read_batches(buffer: Any, name: str) -> Iterator[Any]:
    source = pa.BufferReader(buffer)
    options = pa.ipc.IpcReadOptions(use_threads=False)
    try:
        while source.tell() < buffer.size:
            for batch in pa.ipc.open_stream(source, options=options):
                if len(batch):
                    yield batch
    except (pa.ArrowInvalid, OSError) as error:
        raise CorruptData(f"{name}: not a stream of rows: {error}", path=name) from error


def write_partition(file: PartitionFile, batches: Iterable[Any], limits: ShufflePlan) -> int:
    """Write sorted batches as the next partition of `file`. Return the number of rows.

    Small batches are joined and large ones are cut, so that a reader needs little memory for a batch. Batches that
    compression hardly shrinks are not compressed.
    """
    file.begin()
    writer, schema, codec, count, peak = None, None, None, 0, 0
    for batch in even_batches(batches, limits):
        wanted = limits.compression if limits.compression in ("lz4", "zstd") and _shrinks(batch, limits) else None
        if writer is None or wanted != codec or batch.schema != schema:
            if writer is not None:
                writer.close()
            codec, schema = wanted, batch.schema
            options = pa.ipc.IpcWriteOptions(compression=codec, use_threads=False)
            writer = pa.ipc.new_stream(file, schema, options=options)
        writer.write_batch(batch)
        count, peak = count + len(batch), max(peak, rows_bytes(batch))
    if writer is not None:
        writer.close()
    file.end(count, peak=peak)
    return count


def _shrinks(batch: Any, limits: ShufflePlan) -> bool:
    """Tell from a sample whether compression saves at least a fifth. Less is not worth its time."""
    if batch.nbytes < _SAMPLED_BYTES:
        return True
    size = packed = 0
    for column in batch.columns:
        data = column.buffers()[-1]
        if data is not None:
            start = data.size // 2
            sample = data.slice(start, min(_SAMPLE_BYTES, data.size - start))
            size += sample.size
            packed += pa.compress(sample, limits.compression, asbytes=False).size
    return packed * 5 < size * 4


def even_batches(batches: Iterable[Any], limits: ShufflePlan) -> Iterator[Any]:
    """Yield the same rows in batches of batch_rows_max rows, or fewer if rows are large or their type changes."""
    rows_max, bytes_max = limits.batch_rows_max, limits.batch_bytes
    held: list[Any] = []
    count = size = 0
    for batch in batches:
        more = rows_bytes(batch)
        overfull = count + len(batch) > rows_max or size + more > bytes_max
        half_full = 2 * count >= rows_max or 2 * size >= bytes_max  # Then filling the batch up is not worth a copy.
        if held and (held[-1].schema != batch.schema or (overfull and half_full)):
            yield from cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
            held, count, size = [], 0, 0
        held.append(batch)
        count, size = count + len(batch), size + more
        if count >= rows_max or size >= bytes_max:
            *whole, rest = cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
            yield from whole
            held, count, size = [rest], len(rest), rows_bytes(rest)
    if held:
        yield from cut_rows(concat_rows(held), rows_max=rows_max, bytes_max=bytes_max)
