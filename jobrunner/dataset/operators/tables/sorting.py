"""Sorting in bounded memory, and partitioning by range.

    rows ─┬─► SampleKeys ─┐ (broadcast)
          └─────────────► ByRange ─► shuffle ─► Sort

In a large sort, a single `ThinSample` task first reduces the samples, to keep the broadcast small.

Sampling and partitioning both read the rows, so an earlier stage stores them. The exception is rows that come straight
from columnar files, whose key columns are simply read twice.

Every sort is stable. A shuffle delivers rows by task and then in the order written, so rows with equal keys keep the
order that they had in the dataset. A key that fills several partitions is divided by the positions of its rows.

Source: O'Malley, TeraByte Sort on Apache Hadoop, 2008 (sampled range bounds).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby, pairwise
from operator import itemgetter

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, batch_bytes, number_column, numbers_of
from jobrunner.dataset.operators.chain import Group, OnBatches, Operator, dict_rows, slices_of
from jobrunner.dataset.operators.tables.batches import (
    SpilledBatches,
    chunks,
    columns_of,
    concatenated,
    open_spool,
    piece_bytes,
    select_columns,
    take,
    take_in_pieces,
    with_columns,
    with_tiny_joined,
)
from jobrunner.dataset.operators.tables.exchange import EdgeBatches, HeadRows, Part, Partitioner, broadcast
from jobrunner.dataset.operators.tables.hot_keys import is_uneven, note_hot_key
from jobrunner.dataset.operators.tables.keys import SortKey, group_starts, row_codes, sort_order, top_rows
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.functions.total_order import BOUND_BYTES_MAX, SORTED_KEYS_PER_PARTITION, task_sample_size
from jobrunner.engine.runtime.progress import Steps
from jobrunner.engine.shuffle.kernels.groups import read_once
from jobrunner.engine.shuffle.kernels.partition import partition_of
from jobrunner.support.system.imports import pc

Floats = npt.NDArray[np.float64]

# Sorting narrow rows takes this many times their memory.
_SORT_EXPANSION = 6

_MERGED_RUNS_MAX = 32

# The usual number of keys that a stage samples. Many tasks or reducers need more.
_STAGE_KEYS = 16_384

_TASK_KEYS = 1_024  # The usual size of one task's sample.
_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)  # The fractional part of the golden ratio, times 2**64.
_TASK_OFFSET_STEP = 0x6A09E667F3BCC909  # The fractional part of the square root of 2, times 2**64.
_WEIGHT = "__jobrunner_weight__"
_POSITION = "__jobrunner_position__"


def _names(keys: Sequence[SortKey]) -> list[str]:
    return [key.name for key in keys]


def sorted_batches(batches: Iterable[pa.RecordBatch], keys: Sequence[SortKey]) -> Iterator[pa.RecordBatch]:
    """Yield the rows in order. If they exceed the task's buffer, spill them as sorted runs, and merge those."""
    run_piece_bytes = piece_bytes(per_buffer=2 * _MERGED_RUNS_MAX)
    spool = open_spool()
    runs: list[Iterable[pa.RecordBatch]] = []
    for chunk, is_last in chunks(batches, max(task().buffer_bytes, task().spare_bytes // _SORT_EXPANSION)):
        order = sort_order(chunk, keys)
        if is_last:
            runs.append(take_in_pieces(chunk, order, piece_bytes()))
        else:
            runs.append(SpilledBatches(spool, take_in_pieces(chunk, order, run_piece_bytes)))

        # Free this chunk before the next one is read.
        del chunk, order
    while len(runs) > _MERGED_RUNS_MAX:
        spool = open_spool()
        longer_runs: list[Iterable[pa.RecordBatch]] = []
        for start in range(0, len(runs), _MERGED_RUNS_MAX):
            merged = _merge_runs(runs[start : start + _MERGED_RUNS_MAX], keys)
            longer_runs.append(SpilledBatches(spool, (piece for piece, _ in chunks(merged, run_piece_bytes))))
        runs = longer_runs
    yield from _merge_runs(runs, keys)


class _BatchCursor:
    def __init__(self, run: Iterable[pa.RecordBatch], *, bytes_min: int) -> None:
        self.buffered: list[pa.RecordBatch] = []
        self.has_more = True
        self._batches = iter(run)
        self._bytes_min = bytes_min

    def fill(self) -> None:
        size = sum(map(batch_bytes, self.buffered))
        while self.has_more and (not self.buffered or size < self._bytes_min):
            batch = next(self._batches, None)
            if batch is None:
                self.has_more = False
            else:
                self.buffered.append(batch)
                size += batch_bytes(batch)

    def pop(self, rows: int) -> Iterator[pa.RecordBatch]:
        while rows:
            first = self.buffered.pop(0)
            if len(first) > rows:
                self.buffered.insert(0, first.slice(rows))
                first = first.slice(0, rows)
            rows -= len(first)
            yield first


def _merge_runs(runs: Sequence[Iterable[pa.RecordBatch]], keys: Sequence[SortKey]) -> Iterator[pa.RecordBatch]:
    """Merge sorted runs. Each round sorts the rows in memory, and yields those that no unread row can precede."""
    if len(runs) <= 1:
        for run in runs:
            yield from run
        return

    cursors = [_BatchCursor(run, bytes_min=piece_bytes(per_buffer=4 * len(runs))) for run in runs]
    while True:
        for cursor in cursors:
            cursor.fill()
        cursors = [cursor for cursor in cursors if cursor.buffered]
        if not cursors:
            return

        buffered_keys = [select_columns(batch, _names(keys)) for cursor in cursors for batch in cursor.buffered]
        order = sort_order(concatenated(buffered_keys), keys)

        ends = np.cumsum([sum(map(len, cursor.buffered)) for cursor in cursors])
        rank_of_row = np.empty_like(order)
        rank_of_row[order] = np.arange(len(order))
        last_rows = ends[[cursor.has_more for cursor in cursors]] - 1
        ready_count = int(rank_of_row[last_rows].min(initial=len(order) - 1)) + 1

        ready_before_row = np.concatenate([[0], np.cumsum(rank_of_row < ready_count)])
        counts = np.diff(ready_before_row[ends], prepend=0).tolist()
        parts = [part for cursor, rows in zip(cursors, counts, strict=True) for part in cursor.pop(rows)]
        yield take(concatenated(parts), ready_before_row[order[:ready_count]])


class Sort(OnBatches, frozen=True):
    keys: tuple[SortKey, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        return sorted_batches(items, self.keys)


class TopRows(OnBatches, frozen=True):
    """Yield the first `count` rows in sort order. If they outgrow the task's buffer, fall back to an external sort."""

    keys: tuple[SortKey, ...]
    count: int

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        leaders: list[pa.RecordBatch] = []
        for batch in filter(len, items):
            leaders = [self._top(concatenated([*leaders, self._top(batch)]))]
            if batch_bytes(leaders[0]) > piece_bytes(per_buffer=4):
                yield from HeadRows(self.count).run(sorted_batches(chain(leaders, items), self.keys))
                return

        for batch in filter(len, leaders):
            yield take(batch, sort_order(batch, self.keys))

    def _top(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        return take(batch, top_rows(batch, self.keys, self.count))


# --- by range --------------------------------------------------------------------------------------------------------


def _positions(branch: int, progress: Floats) -> Floats:
    """Convert each row's `progress` through this task, from 0 to 1, to a position in the whole dataset.

    A position is `branch`, the index of an input of a union, plus a fraction. It is not a row number, because the
    sampling stage may have different splits than the sort.
    """
    return branch + (task().rank + progress) / task().stage_tasks


class SampleKeys(Partitioner, frozen=True):
    """Store the keys of evenly spaced rows, with their positions and the number of rows that each stands for."""

    keys: tuple[SortKey, ...]
    branch: int = 0

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        context = task()
        sample_size = task_sample_size(
            tasks=context.stage_tasks, reducers=context.reducers_max, stage_keys=_STAGE_KEYS, default_size=_TASK_KEYS
        )

        sample: list[pa.RecordBatch] = []
        # The numbers of the sampled rows within the task.
        numbers: list[Integers] = []
        stride = 1
        rows_seen = 0
        for batch in with_tiny_joined(items):
            while (rows_seen + len(batch)) // stride > 2 * sample_size:
                stride *= 2
                if sample:
                    sampled_numbers = np.concatenate(numbers)
                    kept_indexes = _sample_indexes(sampled_numbers, stride)
                    sample = [take(concatenated(sample), kept_indexes)]
                    numbers = [sampled_numbers[kept_indexes]]

            rows = _sample_indexes(np.arange(rows_seen, rows_seen + len(batch)), stride)
            if len(rows):
                sample.append(_truncate_keys(take(select_columns(batch, _names(self.keys)), rows)))
                numbers.append(rows + rows_seen)
            rows_seen += len(batch)

        if sample:
            keys = concatenated(sample)
            weights = np.full(len(keys), stride)
            positions = _positions(self.branch, np.concatenate(numbers) / rows_seen)
            yield 0, with_columns(keys, {_WEIGHT: number_column(weights), _POSITION: number_column(positions)})


def _sample_indexes(numbers: Integers, stride: int) -> Integers:
    """Sample one in `stride` row numbers, and return their indexes. A larger stride selects a subset of them.

    Multiples of the golden ratio are evenly spread but have no period, so periodic keys do not bias the sample. Each
    task uses a different offset, or tasks with sorted rows would all sample the same quantiles.
    """
    origin = np.uint64(task().rank * _TASK_OFFSET_STEP % (1 << 64))
    fractions = numbers.astype(np.uint64) * _GOLDEN_RATIO + origin
    return np.flatnonzero(fractions <= np.uint64((1 << 64) // stride - 1))


class ThinSample(Operator, frozen=True):
    """Reduce the sorted samples to evenly spaced rows, which take over the weights of the dropped rows."""

    keys: tuple[SortKey, ...]

    takes = "stored"  # Its input is the batches that an earlier stage has stored.
    gives = "partitioned"  # Its output is (partition number, batch) pairs.

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        samples = EdgeBatches(list(items))
        rows = sum(int(numbers_of(batch.column(_WEIGHT)).sum()) for batch in samples)
        stride = max(1, rows // max(_STAGE_KEYS, SORTED_KEYS_PER_PARTITION * task().reducers_max))
        rows_seen = 0
        for batch in filter(len, sorted_batches(samples, self.keys)):
            ends = rows_seen + np.cumsum(numbers_of(batch.column(_WEIGHT)))
            strides = np.diff(ends // stride, prepend=rows_seen // stride)
            rows_seen = int(ends[-1])
            chosen_rows = np.flatnonzero(strides)
            if len(chosen_rows):
                yield 0, with_columns(take(batch, chosen_rows), {_WEIGHT: number_column(strides[chosen_rows] * stride)})


def _truncate_keys(keys: pa.RecordBatch) -> pa.RecordBatch:
    """Truncate long keys, since a prefix serves equally well as a boundary between partitions."""
    columns = {}
    for name, column in columns_of(keys).items():
        if column.type in (pa.string(), pa.large_string()):
            columns[name] = pc.utf8_slice_codeunits(column, 0, BOUND_BYTES_MAX)
        elif column.type in (pa.binary(), pa.large_binary()):
            columns[name] = pc.binary_slice(column, 0, BOUND_BYTES_MAX)
    return with_columns(keys, columns)


class ByRange(Partitioner, frozen=True):
    """Partition rows by key range. `edges` are the broadcast edges that carry the output of `SampleKeys`.

    With `breaks_ties`, the rows of a key that is the lower bound of several partitions are spread over them, in order.
    """

    keys: tuple[SortKey, ...]
    edges: tuple[int, ...]
    breaks_ties: bool = False
    branch: int = 0  # Which input of a union this stage reads.

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        partitions = task().output_partitions
        bounds = None
        for batch in with_tiny_joined(items):
            if partitions == 1:
                yield 0, batch
                continue
            if bounds is None:
                bounds = _RangeBoundaries(self, concatenated(list(broadcast(self.edges))), partitions)
            numbers = bounds.partitions_of(batch)
            if not self.breaks_ties and is_uneven(numbers):
                note_hot_key(batch, _names(self.keys))
            yield numbers, batch


class ByRandomKey(Partitioner, frozen=True):
    """Partition rows by equal ranges of a column whose values are spread evenly over all int64."""

    name: str

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        for batch in filter(len, items):
            # Flipping the sign bit keeps the order of the keys, and makes them count from 0.
            distances = numbers_of(batch.column(self.name)).view(np.uint64) ^ np.uint64(1 << 63)
            yield partition_of(distances, task().output_partitions).astype(np.int64), batch


class _RangeBoundaries:
    """The range bounds between partitions. One instance assigns partitions to all batches of a task, in order."""

    def __init__(self, operator: ByRange, sample: pa.RecordBatch, partitions: int) -> None:
        self._operator = operator
        order = sort_order(sample, (*operator.keys, SortKey(_POSITION)))
        weights = numbers_of(sample.column(_WEIGHT))
        rows_so_far = np.cumsum(weights[order])
        cut_ranks = np.arange(1, partitions) * (rows_so_far[-1] / partitions)
        cut_rows = order[np.searchsorted(rows_so_far, cut_ranks, side="right")]
        self._keys = take(select_columns(sample, _names(operator.keys)), cut_rows)
        codes = row_codes(self._keys, operator.keys).numbers  # Integers that compare as the keys do.
        is_repeated = np.searchsorted(codes, codes, side="right") - np.searchsorted(codes, codes) > 1
        self._breaks_ties = operator.breaks_ties and bool(is_repeated.any())
        self._seen_rows = 0
        if self._breaks_ties:
            positions = numbers_of(sample.column(_POSITION))
            start, end = _positions(operator.branch, np.array([0.0, 1.0]))
            self._expected_rows = max(1, int(weights[(start <= positions) & (positions < end)].sum()))
            # A cut whose key is not repeated comes before all rows with that key.
            self._positions = np.where(is_repeated, positions[cut_rows], -1.0)

    def partitions_of(self, batch: pa.RecordBatch) -> Integers:
        bounds_and_keys = concatenated([self._keys, select_columns(batch, _names(self._operator.keys))])
        codes = row_codes(bounds_and_keys, self._operator.keys).numbers
        cut_codes = codes[: len(self._keys)]
        key_codes = codes[len(self._keys) :]
        ends = np.searchsorted(cut_codes, key_codes, side="right")
        if not self._breaks_ties:
            return ends
        numbers = np.arange(self._seen_rows, self._seen_rows + len(batch))
        self._seen_rows += len(batch)
        positions = _positions(self._operator.branch, np.minimum(numbers / self._expected_rows, 1.0))
        starts = np.searchsorted(cut_codes, key_codes, side="left")
        # Pack (index of the key's first cut, position rank) into one integer, so that one search handles all keys.
        ascending = np.sort(self._positions)
        width = len(ascending) + 1
        cut_pairs = np.searchsorted(cut_codes, cut_codes) * width + np.searchsorted(ascending, self._positions, "right")
        row_pairs = starts * width + np.searchsorted(ascending, positions, "right")
        return np.minimum(np.searchsorted(cut_pairs, row_pairs, side="right"), ends)


# --- groups ----------------------------------------------------------------------------------------------------------


def with_group_starts(
    batches: Iterable[pa.RecordBatch], keys: Sequence[str]
) -> Iterator[tuple[pa.RecordBatch, Integers]]:
    """Yield each sorted batch with the numbers of the rows at which a group starts."""
    previous = None
    for batch in filter(len, batches):
        yield batch, group_starts(batch, keys, previous)
        previous = batch


_RowLists = Iterator[list[dict[str, object]]]

_GROUPED_ROWS_MAX = 1 << 14
_WINDOW_ROWS_MIN = 32
_WINDOW_ROWS_MAX = 1_024


class _LazyRows:
    """Converts the rows of a batch to dicts on demand, in windows that grow for as long as few rows are skipped."""

    def __init__(self, batch: pa.RecordBatch) -> None:
        self._batch = batch
        self._window: list[dict[str, object]] = []
        self._window_start = 0
        self._window_end = 0

    def between(self, start: int, stop: int) -> _RowLists:
        """Yield a range of rows, which must not precede an earlier one."""
        while start < stop:
            if start >= self._window_end:
                self._convert_from(start)

            yield self._window[start - self._window_start : stop - self._window_start]
            start = self._window_end

    def _convert_from(self, start: int) -> None:
        has_skipped_rows = start - self._window_end > _WINDOW_ROWS_MIN
        size = (
            _WINDOW_ROWS_MIN if has_skipped_rows or not self._window else min(4 * len(self._window), _WINDOW_ROWS_MAX)
        )

        (self._window,) = timed_as_input(map(dict_rows, [self._batch.slice(start, size)]))
        self._window_start = start
        self._window_end = start + len(self._window)


class RowGroups(Operator, frozen=True):
    """Convert sorted batches to the groups that a reduce function receives: a key and an iterator of dicts."""

    keys: tuple[str, ...]
    is_tuple: bool  # Whether a group's key is a tuple, rather than the value of a single column.
    columns: tuple[str, ...]  # The columns that the dicts contain.

    takes = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Group]:
        steps = Steps()
        for (_, key), lists in groupby(self._row_lists(items), itemgetter(0)):
            rows = read_once(steps.of(chain.from_iterable(map(itemgetter(1), lists))))
            rows.key = key
            yield key, rows

    def _row_lists(self, batches: Iterator[pa.RecordBatch]) -> Iterator[tuple[tuple[int, object], _RowLists]]:
        """Yield the number and the key of each group with its rows, once for each batch that has some."""
        group: tuple[int, object] = (0, None)
        pieces = with_group_starts(slices_of(batches, _GROUPED_ROWS_MAX), self.keys)
        for batch, starts in timed_as_input(pieces):
            rows_between = self._slicer(select_columns(batch, self.columns))
            first_keys = take(select_columns(batch, self.keys), starts)
            keys = map(self._key_of, dict_rows(first_keys))
            bounds = [*starts.tolist(), len(batch)]
            if bounds[0]:
                yield group, rows_between(0, bounds[0])
            for key, (start, stop) in zip(keys, pairwise(bounds), strict=True):
                task().progress()
                group = (group[0] + 1, key)
                yield group, rows_between(start, stop)

    def _slicer(self, batch: pa.RecordBatch) -> Callable[[int, int], _RowLists]:
        return _LazyRows(batch).between

    def _key_of(self, row: dict[str, object]) -> object:
        if self.is_tuple:
            return tuple(row[name] for name in self.keys)
        return row[self.keys[0]]


class BatchGroups(RowGroups, frozen=True):
    """The same, but each group is an iterator of record batches."""

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Group]:
        for (_, key), slices in groupby(self._row_lists(items), itemgetter(0)):
            yield key, map(itemgetter(1), slices)

    def _slicer(self, batch: pa.RecordBatch) -> Callable[[int, int], pa.RecordBatch]:
        return lambda start, stop: batch[start:stop]
