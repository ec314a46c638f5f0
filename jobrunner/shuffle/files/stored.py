"""Partitions that hold record batches of any schema, in the order in which they were written.

    batch 0: Arrow IPC stream │ batch 1 ... │ rows u64, uncompressed bytes u64

Each batch is a stream of its own, with its schema and dictionaries, so partitions can be appended to each other as
bytes. An empty partition has length 0.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

import pyarrow as pa

from jobrunner.shuffle.files.blocks import PartitionFile
from jobrunner.shuffle.files.runs import BytesRun, FileRun, Run, codec_for
from jobrunner.spec.plan_values import ShufflePlan

TOTALS = struct.Struct("<QQ")


def write_batch(file: PartitionFile, batch: pa.RecordBatch, size: int, limits: ShufflePlan) -> None:
    """Append a batch of `size` bytes to the current partition of `file`."""
    options = pa.ipc.IpcWriteOptions(compression=codec_for(batch, size, limits), use_threads=False)
    with pa.ipc.new_stream(file, batch.schema, options=options) as writer:
        writer.write_batch(batch)


class StoredRuns:
    """The `StoredBatches` of one edge: the fetched partition of each parent task. Raises CorruptData."""

    def __init__(self, runs: Sequence[Run], progress: Callable[[], None]) -> None:
        self._parts: list[tuple[BytesRun | FileRun, BytesRun | FileRun]] = []
        for run in runs:
            assert isinstance(run, BytesRun | FileRun)
            if run.length:
                self._parts.append(run.cut_at(run.length - TOTALS.size))
        self._progress = progress

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        for streams, _ in self._parts:
            for batch in streams.batches():
                self._progress()
                yield batch

    @property
    def rows(self) -> int:
        return sum(rows for rows, _ in self._totals)

    @property
    def bytes(self) -> int:
        return sum(size for _, size in self._totals)

    @cached_property
    def _totals(self) -> list[tuple[int, int]]:
        return [TOTALS.unpack(totals.read()) for _, totals in self._parts]
