"""The writer of a block file whose partitions hold record batches, which a stage function has partitioned itself.

    (partition, batch) ─► buffer ─┬─► spill file ─► block file
                                  └──────────────► block file   (at the end, or if there is only one partition)

Nothing is sorted or merged. A batch is encoded once, and only small batches are copied, to join them.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import copy_if_table, join_batches
from jobrunner.engine.shuffle.files.batch_blocks import BatchEncoder
from jobrunner.engine.shuffle.files.blocks import PartitionFile, read_range
from jobrunner.engine.shuffle.files.runs import write_partition
from jobrunner.engine.shuffle.kernels.batches import BatchDigest, cut_batch
from jobrunner.engine.shuffle.map_side.writer import BlockSummary
from jobrunner.engine.shuffle.timing import phase
from jobrunner.protocol.values import Weights, heaviest_partitions
from jobrunner.support.ids import AttemptId, Token
from jobrunner.support.spec.notes import TallyFunction, empty_tally
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import make_directories

# A batch of one *unit* has the plan's `batch_rows_max` rows or `batch_bytes` bytes, whichever is reached first.
# Batches smaller than one unit are joined up to this size.
_JOINED_UNITS = 4

# Larger batches are cut.
_BATCH_UNITS_MAX = 8

_COLUMN_BYTES = 512  # The memory of the objects that describe a buffered column.

_SizedBatch = tuple[pa.RecordBatch, int]  # A batch and the size of its values in bytes.


class _Partition(msgspec.Struct):
    digest: BatchDigest | None  # None for the headers.
    buffered: list[_SizedBatch] = []
    spilled: list[tuple[int, int]] = []  # Offsets and lengths in the spill file.
    rows: int = 0  # The number of rows that have been encoded.


class BatchWriter:
    """The writer of one attempt's block file. In a `with` block, call `add` any number of times, then `finish` once.

    It buffers at most `plan.buffer_bytes` plus one batch. A batch must not change after it has been added.
    Headers (metadata about the rows) go to the extra partition `partitions`, which the digest and row count exclude.
    """

    def __init__(
        self,
        *,
        scratch_dir: Path,
        path: Path,
        attempt: AttemptId,
        token: Token,
        partitions: int,
        header_partitions: int = 0,
        plan: ShufflePlan,
        progress: Callable[[], None],
    ) -> None:
        self._spill_path = scratch_dir / "batches.spill"
        self._path = path
        self._attempt = attempt
        self._token = token
        self._row_partitions = partitions
        self._partition_count = partitions + header_partitions
        self._plan = plan
        self._progress = progress
        self._encoder = BatchEncoder(plan.compression)
        self._partitions: dict[int, _Partition] = {}  # Only the partitions that have rows.
        self._buffered_rows = 0
        self._buffered_bytes = 0  # The size of the values alone.
        self._memory_bytes = 0  # The size of all Arrow buffers that the batches keep alive.
        self._shared_buffers: set[tuple[int, int]] = set()  # The address and size of each buffer behind a slice.
        self._files = ExitStack()
        self._block: PartitionFile | None = None
        self._spill: PartitionFile | None = None
        self._spills = 0

    def __enter__(self) -> "BatchWriter":
        return self

    def __exit__(self, *error: object) -> None:
        """Delete the spill file, and the block file unless it is finished."""
        self._files.close()

    @property
    def empty(self) -> bool:
        """True if there are no rows, and hence no file to write."""
        return not self._partitions

    def add(self, partition: int, batch: pa.RecordBatch) -> int:
        """Append a batch to a partition, and return its number of rows, or 0 for headers."""
        assert 0 <= partition < self._partition_count, (partition, self._partition_count)
        if not len(batch):
            return 0

        is_header = partition >= self._row_partitions
        if partition not in self._partitions:
            self._partitions[int(partition)] = _Partition(digest=None if is_header else BatchDigest())

        rows_max = _BATCH_UNITS_MAX * self._plan.batch_rows_max
        bytes_max = _BATCH_UNITS_MAX * self._plan.batch_bytes
        for piece, size in cut_batch(batch, rows_max=rows_max, bytes_max=bytes_max):
            self._buffer_batch(self._partitions[partition], piece, size)
            has_full_batch = self._reaches_size(self._buffered_rows, self._buffered_bytes, _JOINED_UNITS)
            is_streamed = self._partition_count == 1 and has_full_batch
            if is_streamed or self._memory_bytes >= self._plan.buffer_bytes:
                with phase("write"):
                    self._write_buffered()

        self._progress()
        return 0 if is_header else len(batch)

    def _buffer_batch(self, partition: _Partition, batch: pa.RecordBatch, size: int) -> None:
        memory = batch.get_total_buffer_size()
        # A slice's buffers are much larger than its values.
        is_slice = memory > size + size // 4
        is_written_now = self._partition_count == 1 and self._reaches_size(len(batch), size, 1)
        if is_slice and 2 * memory > self._plan.buffer_bytes and not is_written_now:
            with suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
                # Without a copy, the large buffers behind each slice would force a spill.
                batch = copy_if_table(batch)
            memory = batch.get_total_buffer_size()
        elif is_slice:
            memory -= self._already_counted_bytes(batch)
        partition.buffered.append((batch, size))
        self._buffered_rows += len(batch)
        self._buffered_bytes += size
        self._memory_bytes += memory + _COLUMN_BYTES * (1 + batch.num_columns)

    def _already_counted_bytes(self, batch: pa.RecordBatch) -> int:
        """Note the buffers of a slice, and return the size of those that an earlier slice has already kept alive."""
        buffers = {
            (buffer.address, buffer.size)
            for column in batch.columns
            for buffer in column.buffers()
            if buffer is not None
        }
        counted = sum(size for _, size in buffers & self._shared_buffers)
        self._shared_buffers |= buffers
        return counted

    def _reaches_size(self, rows: int, size: int, units: int) -> bool:
        return rows >= units * self._plan.batch_rows_max or size >= units * self._plan.batch_bytes

    def _write_buffered(self) -> None:
        """Write all buffered batches to the spill file, or to the block file if it has only one partition."""
        if self._partition_count == 1:
            self._encode(self._partitions[0], self._block_file())
        else:
            if self._spill is None:
                make_directories(self._spill_path.parent, levels=3)  # <job>/<slot>, or a directory in it.
                self._spill = self._files.enter_context(PartitionFile(self._spill_path))
            self._spills += 1
            for partition in self._partitions.values():
                start = self._spill.position
                self._encode(partition, self._spill)
                if self._spill.position > start:
                    partition.spilled.append((start, self._spill.position - start))
        self._buffered_rows = 0
        self._buffered_bytes = 0
        self._memory_bytes = 0
        self._shared_buffers.clear()

    def _block_file(self) -> PartitionFile:
        if self._block is None:
            make_directories(self._path.parent, levels=3)  # blocks/<job>/<stage>
            self._block = self._files.enter_context(PartitionFile(self._path.with_suffix(".tmp")))
        return self._block

    def _encode(self, partition: _Partition, file: PartitionFile) -> None:
        for batch in self._join_small_batches(partition.buffered):
            if partition.digest is not None:
                partition.digest.add(batch)
            self._encoder.write(file, batch)
            partition.rows += len(batch)
            self._progress()
        partition.buffered = []

    def _join_small_batches(self, buffered: list[_SizedBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the batches, concatenating consecutive small batches that have the same schema."""
        small: list[pa.RecordBatch] = []
        small_rows = 0
        small_bytes = 0
        for batch, size in buffered:
            is_large = self._reaches_size(len(batch), size, 1)
            is_full = self._reaches_size(small_rows, small_bytes, _JOINED_UNITS)
            if small and (is_large or is_full or not batch.schema.equals(small[0].schema, check_metadata=True)):
                yield from join_batches(small)
                small = []
                small_rows = 0
                small_bytes = 0
            if is_large:
                yield batch
            else:
                small.append(batch)
                small_rows += len(batch)
                small_bytes += size
        yield from join_batches(small)

    def finish(
        self,
        tally: TallyFunction = empty_tally,
        input_digest: int = 0,
        side_partitions: Sequence[Iterable[pa.RecordBatch]] = (),
    ) -> BlockSummary:
        """Complete the block file and rename it into place. `tally` returns the counters and notes to store in it."""
        with phase("write"):
            if self._spill is not None:
                self._spill.close()
            file = self._block_file()

            digests = hashlib.blake2b(digest_size=8)
            for number in range(self._partition_count):
                rows = 0
                if partition := self._partitions.get(number):
                    self._write_partition(partition, file)
                    if partition.digest is not None:
                        digests.update(number.to_bytes(8, "little") + partition.digest.digest())
                    rows = partition.rows
                file.end(rows)

            ordinary = slice(self._row_partitions)
            weights = Weights(heaviest_partitions(file.lengths[ordinary], file.rows[ordinary]))
            for batches in side_partitions:
                write_partition(file, batches, self._plan)

            digest = 0
            if not self.empty:
                digest = int.from_bytes(digests.digest(), "little")
            size = file.publish(
                self._path,
                attempt=self._attempt,
                token=self._token,
                digest=digest,
                weights=weights,
                schemas=self._encoder.schemas,
                tally=tally,
                input_digest=input_digest,
            )

        rows = sum(file.rows) - sum(file.rows[self._row_partitions : self._partition_count])
        return BlockSummary(digest=digest, rows=rows, bytes=size, spills=self._spills, weights=weights)

    def _write_partition(self, partition: _Partition, file: PartitionFile) -> None:
        for offset, length in partition.spilled:
            for chunk in read_range(self._spill_path, offset, length):
                file.write(chunk)
            self._progress()
        self._encode(partition, file)
