"""The writer of a block file whose partitions hold record batches, which a stage function has partitioned itself.

    (partitions, batch) ─► chunk ─► order by partition ─► frames ─┬─► spill file ─► block file
                                                                  └──────────────► block file

Batches are collected in chunks, whose size grows with the number of partitions. Arrow digests, orders and encodes each
column once for a whole chunk, so a further partition costs little more than slicing those bytes.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, copy_if_table, join_batches
from jobrunner.engine.shuffle.files.batch_blocks import BatchEncoder
from jobrunner.engine.shuffle.files.blocks import PartitionFile, read_range
from jobrunner.engine.shuffle.files.runs import write_partition
from jobrunner.engine.shuffle.kernels.batches import BatchDigest, cut_batch, take_rows
from jobrunner.engine.shuffle.map_side.writer import BlockSummary
from jobrunner.engine.shuffle.timing import phase
from jobrunner.protocol.values import KEYS_MAX, KeyWeight, Weights, heaviest_partitions
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.ids import AttemptId, Token
from jobrunner.support.spec.notes import TallyFunction, empty_tally
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import make_directories

# A frame should have the plan's `batch_rows_max` rows or `batch_bytes` bytes. It is cut at this multiple of either.
_FRAME_FACTOR_MAX = 8

# A chunk takes at most one of this many parts of the buffer, because ordering and encoding it need a copy.
_BUFFER_PARTS = 4

_FRAME_COLUMN_BYTES = 1 << 15  # With this much of each column in a frame, its fixed cost is negligible.
_COLUMN_BYTES = 512  # The memory of the objects that describe a buffered column.


class _Chunk(msgspec.Struct):
    """Batches with one schema that have not been encoded yet."""

    batches: list[pa.RecordBatch] = []
    partitions: list[Integers] = []  # The partition of each row.
    rows: int = 0
    bytes: int = 0


class _Partition(msgspec.Struct):
    frames: list[bytes] = []
    spilled: list[tuple[int, int]] = []  # Offsets and lengths in the spill file.
    rows: int = 0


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
        hot_keys: Mapping[str, int] = {},
    ) -> None:
        self._hot_keys = hot_keys  # Their numbers of rows, which the stage's function counts until `finish`.
        self._spill_path = scratch_dir / "batches.spill"
        self._path = path
        self._attempt = attempt
        self._token = token
        self._row_partitions = partitions
        self._partition_count = partitions + header_partitions
        self._plan = plan
        self._progress = progress
        self._rows_max = _FRAME_FACTOR_MAX * plan.batch_rows_max
        self._bytes_max = _FRAME_FACTOR_MAX * plan.batch_bytes
        self._encoder = BatchEncoder(plan.compression, rows_max=self._rows_max, bytes_max=self._bytes_max)
        self._chunk = _Chunk()
        self._chunk_rows_max = partitions * plan.batch_rows_max
        self._chunk_bytes_max = plan.buffer_bytes // _BUFFER_PARTS
        self._partitions = defaultdict[int, _Partition](_Partition)  # Only the partitions that have rows.
        self._frame_bytes = 0  # The size of the frames in memory.
        self._rows_digest = BatchDigest()
        self._partitions_checksum = 0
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
        return not self._partitions and not self._chunk.rows

    def add(self, partition: int | Integers, batch: pa.RecordBatch) -> int:
        """Append a batch to one partition, or each row to its own. Return the number of rows, or 0 for headers."""
        if not len(batch):
            return 0
        if not isinstance(partition, np.ndarray) and partition >= self._row_partitions:
            assert partition < self._partition_count, (partition, self._partition_count)
            self._encode(batch, partitions=[partition], bounds=[0, len(batch)])
            return 0

        assert 0 <= np.min(partition) <= np.max(partition) < self._row_partitions, (partition, self._row_partitions)
        # NumPy sorts narrow integers in linear time.
        numbers = np.full(len(batch), partition, np.min_scalar_type(self._row_partitions))
        for piece, size in cut_batch(batch, rows_max=self._rows_max, bytes_max=self._bytes_max):
            self._collect(piece, numbers[: len(piece)], size=size)
            numbers = numbers[len(piece) :]

        self._progress()
        return len(batch)

    def _collect(self, batch: pa.RecordBatch, partitions: Integers, *, size: int) -> None:
        if self._chunk.rows and not batch.schema.equals(self._chunk.batches[0].schema, check_metadata=True):
            self._encode_chunk()

        chunk = self._chunk
        chunk.batches.append(batch)
        chunk.partitions.append(partitions)
        chunk.rows += len(batch)
        chunk.bytes += size + partitions.nbytes + _COLUMN_BYTES * (1 + batch.num_columns)

        # A small chunk stays in the CPU cache, but a frame has a fixed cost for each column.
        wanted_bytes = max(self._bytes_max // 2, self._row_partitions * batch.num_columns * _FRAME_COLUMN_BYTES)
        if chunk.rows >= self._chunk_rows_max or chunk.bytes >= min(wanted_bytes, self._chunk_bytes_max):
            self._encode_chunk()
        elif batch.get_total_buffer_size() > size + size // 4:
            # A slice would keep all the buffers of its parent alive.
            with suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
                chunk.batches[-1] = copy_if_table(batch)

    def _encode_chunk(self) -> None:
        if not self._chunk.rows:
            return

        with phase("write"):
            remaining = np.concatenate(self._chunk.partitions)
            batches = join_batches(self._chunk.batches)
            self._chunk = _Chunk()
            self._partitions_checksum = crc32(remaining.data, self._partitions_checksum)

            while batches:
                batch = batches.pop(0)
                self._rows_digest.add(batch)
                numbers, remaining = np.split(remaining, [len(batch)])
                if (numbers[1:] < numbers[:-1]).any():
                    order = np.argsort(numbers, kind="stable")
                    batch = take_rows(batch, order)
                    numbers = numbers[order]

                starts = [0, *(np.flatnonzero(numbers[1:] != numbers[:-1]) + 1).tolist()]
                self._encode(batch, partitions=numbers[starts].tolist(), bounds=[*starts, len(batch)])

    def _encode(self, batch: pa.RecordBatch, *, partitions: list[int], bounds: list[int]) -> None:
        """Append the rows from `bounds[i]` up to `bounds[i + 1]` to `partitions[i]`."""
        for index, pieces in enumerate(self._encoder.encode(batch, bounds)):
            partition = self._partitions[partitions[index]]
            partition.rows += bounds[index + 1] - bounds[index]

            # The first partition starts the block file, so it need not wait for any other.
            if partitions[index] == 0:
                self._block_file().write_all(pieces)
            else:
                partition.frames.append(b"".join(pieces))
                self._frame_bytes += len(partition.frames[-1])
            if self._frame_bytes + self._chunk_bytes_max >= self._plan.buffer_bytes:
                self._spill_frames()
        self._progress()

    def _spill_frames(self) -> None:
        if self._spill is None:
            make_directories(self._spill_path.parent, levels=3)  # <job>/<slot>, or a directory in it.
            self._spill = self._files.enter_context(PartitionFile(self._spill_path))

        for partition in self._partitions.values():
            if partition.frames:
                partition.spilled.append((self._spill.position, sum(map(len, partition.frames))))
                self._spill.write_all(partition.frames)
                partition.frames = []
        self._frame_bytes = 0
        self._spills += 1

    def _block_file(self) -> PartitionFile:
        if self._block is None:
            make_directories(self._path.parent, levels=3)  # blocks/<job>/<stage>
            self._block = self._files.enter_context(PartitionFile(self._path.with_suffix(".tmp")))
        return self._block

    def finish(
        self,
        tally: TallyFunction = empty_tally,
        input_digest: int = 0,
        side_partitions: Sequence[Iterable[pa.RecordBatch]] = (),
    ) -> BlockSummary:
        """Complete the block file and rename it into place. `tally` returns the counters and notes to store in it."""
        self._encode_chunk()
        with phase("write"):
            if self._spill is not None:
                self._spill.close()
            file = self._block_file()

            for number in range(self._partition_count):
                rows = 0
                if partition := self._partitions.get(number):
                    self._write_partition(partition, file)
                    rows = partition.rows
                file.end(rows)

            ordinary = slice(self._row_partitions)
            keys = tuple(KeyWeight(*entry) for entry in Counter(self._hot_keys).most_common(KEYS_MAX))
            weights = Weights(heaviest_partitions(file.lengths[ordinary], file.rows[ordinary]), keys)
            for batches in side_partitions:
                write_partition(file, batches, self._plan)

            digest = 0
            if not self.empty:
                content = self._rows_digest.digest() + self._partitions_checksum.to_bytes(4)
                digest = int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")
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
        file.write_all(partition.frames)
