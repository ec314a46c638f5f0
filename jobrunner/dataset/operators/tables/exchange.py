"""The operators at the ends of a stage that exchanges record batches with other stages.

An *edge* is the input from one other stage. A *branch* is one of the stages whose outputs, in order, make up a dataset.
An operator's `takes` and `gives` name the form of its input and output items. "partitioned" items are `Part`s.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, count, pairwise
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    Words,
    batch_of,
    number_column,
    numbers_of,
    offsets_of,
    validity,
)
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.dataset.operators.origins import slice_with_origin
from jobrunner.dataset.operators.records.columns import checked_rows
from jobrunner.dataset.operators.tables.batches import (
    SpilledBatches,
    chunks,
    columns_of,
    concatenated,
    open_spool,
    select_columns,
    take,
    where,
    with_columns,
    with_tiny_joined,
)
from jobrunner.dataset.operators.tables.hot_keys import is_uneven, note_hot_key
from jobrunner.dataset.operators.tables.keys import Codes, row_hashes, stable_order
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, describe_taken_index
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.shuffle.kernels.partition import mix, partition_of
from jobrunner.support.errors import NonRetryableError

Part = tuple[int | Integers, pa.RecordBatch]  # The partition of all rows or of each row, and those rows.

# The maximum recursion depth when a task's input is divided into buckets.
LEVELS_MAX = 3

KEY = f"{HIDDEN_PREFIX}key"  # The encoded key of a record without a schema.

# A batch with this column describes the rows, and has none. It is not counted, and goes to the first range.
SUMMARY_COLUMN = f"{HIDDEN_PREFIX}summary"

_BUCKETS_MAX = 64
_CACHED_BYTES = 2 << 20

# A position has the branch in its top bits, then the task, and then the row.
_BRANCH_SHIFT = 60

_TASK_SHIFT = 36
_RANDOM_BLOCK_RECORDS = 4_096
_SPLITMIX_INCREMENT = np.uint64(0x9E3779B97F4A7C15)


class EdgeBatches:
    """The batches of several edges, one edge after the other."""

    def __init__(self, edges: Sequence[StoredBatches]) -> None:
        self._edges = edges
        self.rows = sum(edge.rows for edge in edges)
        self.bytes = sum(edge.bytes for edge in edges)

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return chain.from_iterable(self._edges)


def broadcast(edges: Sequence[int]) -> EdgeBatches:
    """Return the batches of the stage's broadcast edges with these positions."""
    stages = list(task().broadcasts)
    return EdgeBatches([task().stored_broadcasts[stages[edge]] for edge in edges])


class LoadBatches(Operator, frozen=True):
    """Yield the batches that the stage's parents have stored for this task."""

    takes = "stored"  # One iterable of batches for each edge.
    gives = "batches"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        return chain.from_iterable(items)


class Partitioner(Operator, frozen=True):
    takes = "batches"
    gives = "partitioned"


class StoreBatches(Partitioner, frozen=True):
    """Send all batches to one partition, in order."""

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        return ((0, batch) for batch in with_tiny_joined(items))


class ByBranch(Partitioner, frozen=True):
    """Send all batches to the partition with the number of their branch, in order."""

    branch: int = 0

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        return ((self.branch, batch) for batch in items)


# --- by hash ---------------------------------------------------------------------------------------------------------


def hash_partitions(batch: pa.RecordBatch, keys: Sequence[str], *, partitions: int, seed: int = 0) -> Integers:
    """Return the partition of each row."""
    if partitions == 1:
        return np.zeros(len(batch), np.int64)
    return partition_of(row_hashes(batch, keys, seed=seed), partitions).astype(np.int64)


class ByHash(Partitioner, frozen=True):
    keys: tuple[str, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        for batch in with_tiny_joined(items):
            numbers = hash_partitions(batch, self.keys, partitions=task().output_partitions)
            if self.has_hot_key(numbers):
                note_hot_key(batch, self.keys)
            yield numbers, batch

    def has_hot_key(self, partitions: Integers) -> bool:
        # The keys of records are noted before they are encoded.
        return self.keys != (KEY,) and is_uneven(partitions)


class ByJoinKey(ByHash, frozen=True):
    """Like `ByHash`, but rows whose key contains a null go to each partition in turn, since they match nothing."""

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        partitions = task().output_partitions
        null_rows = 0
        for batch in with_tiny_joined(items):
            numbers = hash_partitions(batch, self.keys, partitions=partitions)
            masks = [valid for name in self.keys if (valid := validity(batch.column(name))) is not None]
            if masks:
                rows = np.flatnonzero(~np.logical_and.reduce(masks))
                numbers[rows] = np.arange(null_rows, null_rows + len(rows)) % partitions
                null_rows += len(rows)
            if self.has_hot_key(numbers):
                note_hot_key(select_columns(batch, self.keys).drop_null(), self.keys)
            yield numbers, batch


def bucket_count(size: int, bytes_max: int) -> int:
    """Return into how many buckets to divide `size` bytes, so that each is likely to have at most `bytes_max`."""
    return min(_BUCKETS_MAX, 2 * size // bytes_max + 1)


def spill_buckets(
    batches: Iterable[pa.RecordBatch], keys: Sequence[str], *, buckets: int, level: int
) -> list[SpilledBatches]:
    """Spill rows to buckets by key. The hash differs from the shuffle's, and for each `level` of recursion."""
    spool = open_spool()
    spilled = [SpilledBatches(spool) for _ in range(buckets)]
    for chunk, _ in chunks(batches, task().buffer_bytes // 4):
        for number, rows in _by_bucket(chunk, keys, buckets=buckets, level=level):
            spilled[number].append(rows)
    return spilled


def cache_sized_buckets(
    batches: Iterable[pa.RecordBatch], keys: Sequence[str], *, size: int, level: int
) -> Iterator[pa.RecordBatch]:
    """Regroup at most `size` bytes of rows in memory, so that equal keys are in one small batch, in their order.

    Grouping all rows at once would miss the CPU cache for each row, and need several times their size in new memory,
    which the kernel must clear. Small batches reuse the same memory, which saves more than dividing them costs.
    """
    count = bucket_count(size, 2 * _CACHED_BYTES)
    buckets: list[list[pa.RecordBatch]] = [[] for _ in range(count)]
    for chunk, is_last in chunks(batches, 2 * _CACHED_BYTES):
        if is_last and not any(buckets):
            yield chunk
            return
        for number, rows in _by_bucket(chunk, keys, buckets=count, level=level):
            buckets[number].append(rows)
    yield from map(concatenated, filter(None, buckets))


def _by_bucket(
    batch: pa.RecordBatch, keys: Sequence[str], *, buckets: int, level: int
) -> Iterator[tuple[int, pa.RecordBatch]]:
    numbers = hash_partitions(batch, keys, partitions=buckets, seed=level + 1)
    ordered = take(batch, stable_order(Codes(numbers, buckets)))
    bounds = offsets_of(np.bincount(numbers)).tolist()
    for number, (start, end) in enumerate(pairwise(bounds)):
        if start < end:
            yield number, ordered.slice(start, end - start)


# --- by position -----------------------------------------------------------------------------------------------------


def first_position(branch: int) -> int:
    """Return the position of the task's first row. It follows those of the rows of earlier tasks and branches."""
    return (branch << _BRANCH_SHIFT) + (task().rank << _TASK_SHIFT)


class AddPositions(OnBatches, frozen=True):
    """Add a column that ascends with the order of the rows, across all tasks and branches."""

    name: str
    branch: int

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        position = first_position(self.branch)
        for batch in items:
            positions = np.arange(position, position + len(batch))
            position += len(batch)
            yield with_columns(batch, {self.name: number_column(positions)})


def _row_count(batch: pa.RecordBatch) -> int:
    return len(batch) if batch.schema.get_field_index(SUMMARY_COLUMN) < 0 else 0


def _count_batch(rows: int) -> pa.RecordBatch:
    return batch_of({"rows": number_column(np.array([rows]))}, 1)


class CountRecords(Operator, frozen=True):
    """Store the number of the task's records, for `GatherCounts`."""

    gives = "partitioned"

    def run(self, items: Iterator[Any]) -> Iterator[Part]:
        # The stage that numbers the same input reports its records, and the bad ones among them.
        task().bad_records.is_repeated_read = True
        yield 0, _count_batch(sum(map(_row_count, items)) if self.takes == "batches" else sum(1 for _ in items))


class CountRows(CountRecords, frozen=True):
    takes = "batches"


class StoreAndCount(Partitioner, frozen=True):
    """Like `StoreBatches`, with the number of rows as the header, so that counting needs no stage of its own."""

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        rows = 0
        for batch in items:
            rows += _row_count(batch)
            yield 0, batch
        yield task().output_partitions, _count_batch(rows)


class GatherCounts(Operator, frozen=True):
    """Store the counts of all tasks in one block, so that later tasks need not fetch each of them."""

    takes = "stored"
    gives = "partitioned"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        for branch, batches in enumerate(items):
            for batch in batches:
                yield 0, with_columns(batch, {"branch": number_column(np.full(len(batch), branch))})


class RowNumbers(Operator, frozen=True):
    """The base of operators that need each row's index in the whole dataset, regardless of the number of tasks.

    `edge` is the broadcast edge from `GatherCounts`. `branch` is the index of this task's branch.
    """

    edge: int
    branch: int

    def gathered(self, name: str) -> Integers:
        """Return the "rows" or the "branch" of each task."""
        return np.concatenate([numbers_of(batch.column(name)) for batch in broadcast([self.edge])])

    def first_row_index(self) -> int:
        earlier_tasks = np.searchsorted(self.gathered("branch"), self.branch) + task().rank
        return int(self.gathered("rows")[:earlier_tasks].sum())


class IndexRecords(RowNumbers, frozen=True):
    """Give each row its index as a first field."""

    name: str

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return map(self.with_index, count(self.first_row_index()), checked_rows(items, "with_row_index"))

    def with_index(self, index: object, fields: Mapping[Any, object]) -> dict[str, object]:
        if self.name in fields:
            raise NonRetryableError(f"with_row_index: {describe_taken_index(self.name)}")
        return {self.name: index, **fields}


class IndexRows(IndexRecords, frozen=True):
    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        number = self.first_row_index()
        for batch in items:
            indexes = number_column(np.arange(number, number + len(batch)))
            yield batch_of(self.with_index(indexes, columns_of(batch)), len(batch))
            number += len(batch)


class EvenRanges(RowNumbers, frozen=True):
    """Divide the rows into consecutive partitions whose sizes differ by at most one row."""

    takes = "batches"
    gives = "partitioned"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        partitions = task().output_partitions
        total = int(self.gathered("rows").sum())
        number = self.first_row_index()
        for batch in items:
            if not _row_count(batch):
                yield 0, batch
                continue

            while len(batch):
                partition = number * partitions // total
                end = -(-(partition + 1) * total // partitions)  # The index of the next partition's first row.
                part = batch.slice(0, end - number)
                yield partition, part
                number += len(part)
                batch = batch.slice(len(part))


def _random_words(seed: int, numbers: Integers) -> Words:
    start = mix(np.array([seed], np.uint64) + _SPLITMIX_INCREMENT)
    return mix(start + numbers.view(np.uint64) * _SPLITMIX_INCREMENT)


class AddRandomKey(RowNumbers, frozen=True):
    """Add a column of unique pseudorandom keys, which depend only on the seed and the row's index."""

    seed: int | None
    name: str

    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        number = self.first_row_index()
        seed = self._seed_of_run() if self.seed is None else self.seed
        for batch in items:
            keys = _random_words(seed, np.arange(number, number + len(batch)))
            yield with_columns(batch, {self.name: number_column(keys.view(np.int64))})
            number += len(batch)

    def _seed_of_run(self) -> int:
        return int.from_bytes(hashlib.sha256(f"{run_name()} {self.name}".encode()).digest()[:8])


def run_name() -> str:
    """Return a name that is new for each action, but that a resumed run shares, so that it can reuse tasks."""
    plan = task().plan
    return str(plan.job if plan.resume is None else plan.resume.lineage)


class SampleRecords(RowNumbers, frozen=True):
    """Keep each record with the probability `fraction`, as decided by the seed and the record's number."""

    fraction: float
    seed: int

    def run(self, items: Iterator[object]) -> Iterator[object]:
        starts = count(self.first_row_index(), _RANDOM_BLOCK_RECORDS)
        masks = (self.are_kept(np.arange(start, start + _RANDOM_BLOCK_RECORDS)).tolist() for start in starts)
        return compress(items, chain.from_iterable(masks))

    def are_kept(self, numbers: Integers) -> Mask:
        # Keep 53 bits, the precision of a float.
        random_bits = _random_words(self.seed, numbers) >> np.uint64(11)
        return random_bits < np.uint64(self.fraction * (1 << 53))


class SampleRows(SampleRecords, frozen=True):
    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        number = self.first_row_index()
        for batch in items:
            yield where(batch, self.are_kept(np.arange(number, number + len(batch))))
            number += len(batch)


class HeadRows(OnBatches, frozen=True):
    """Skip `offset` rows, and yield the next `count`. They keep their origin (input position) for error reports."""

    count: int
    offset: int = 0

    stops_early = True

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # `start` and `stop` are relative to the next batch.
        start = self.offset
        stop = start + self.count
        while stop > start and (batch := next(items, None)) is not None:
            if start < len(batch):
                yield from slice_with_origin(batch, start, min(stop, len(batch)) - start)
            start = max(0, start - len(batch))
            stop -= len(batch)
