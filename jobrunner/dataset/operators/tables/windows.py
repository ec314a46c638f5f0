"""Window functions, on batches that are sorted by the window's partition and then by its order.

Each operator adds one column. It carries only a few values from one batch to the next, or else spills, so a partition
can have any size.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import cast

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, array_of, number_column, numbers_of
from jobrunner.dataset.expressions.arrays import Numbers, is_true, repeated, to_plain
from jobrunner.dataset.expressions.errors import NoResult
from jobrunner.dataset.expressions.exact_numbers import ScaledIntegers, as_array, exact_array, scaled_integers, to_exact
from jobrunner.dataset.expressions.tree import RANKS, WindowCall
from jobrunner.dataset.operators.chain import OnBatches
from jobrunner.dataset.operators.tables.aggregation import (
    GroupingSpec,
    MergeGroups,
    ResultColumn,
    plan_reducer,
    result_rows,
)
from jobrunner.dataset.operators.tables.batches import (
    SpilledBatches,
    chunks,
    columns_of,
    concatenated,
    open_spool,
    piece_bytes,
    select_columns,
    take,
    where,
    with_columns,
)
from jobrunner.dataset.operators.tables.columns import shown_row
from jobrunner.dataset.operators.tables.exchange import RowNumbers, broadcast
from jobrunner.dataset.operators.tables.keys import Groups, SortKey, float_values, group_starts, groups_of, sort_order
from jobrunner.dataset.operators.tables.sorting import with_group_starts
from jobrunner.dataset.plan.graph import parse_field
from jobrunner.dataset.plan.lineage import RowSchema
from jobrunner.dataset.plan.type_rules import reduced_type
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.reducers import Sum
from jobrunner.support.errors import NonRetryableError

# Floats in runs up to this length are summed side by side, and longer runs one after another.
_SHORT_RUN_ROWS = 128

# Ranking a group before the shuffle pays only if it has this many rows for each one that is kept.
_ROWS_PER_KEPT_ROW = 8

# If nearly all keys in a sample of this size differ, no key is hot.
_SAMPLED_ROWS = 2_048
_DISTINCT_SHARE_MIN = 0.98

# Grouping narrow rows takes this many times their memory.
_FOLD_EXPANSION = 8


class WindowOperator(OnBatches, frozen=True):
    name: str  # Of the new column.
    keys: tuple[str, ...]  # The columns of the partition.

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        raise NotImplementedError


def window_operator(
    window: WindowCall,
    name: str,
    *,
    keys: tuple[str, ...],
    order: tuple[str, ...],
    source: str | None,
    source_type: pa.DataType,
) -> WindowOperator:
    """Return the operator of a window, given the columns that hold its operands. Raises SpecError for a wrong type."""
    if window.name == "row_number":
        return NumberRows(name, keys)
    if window.name in RANKS:
        return RankRows(name, keys, order=order, is_dense=window.name == "dense_rank")
    if window.name == "shift" and source is not None:
        return ShiftValues(name, keys, source=source, distance=window.options["n"])

    # Messages call the column by the user's name or expression.
    shown = [str(parse_field(argument)) for argument in window.arguments]
    reducer = window.options.get("reducer", Sum)(*shown)
    data_type = reduced_type(str(window), reducer, RowSchema(dict.fromkeys(shown, source_type), is_open=False))
    if window.name == "cum_sum" and source is not None:
        return RunningSum(name, keys, source=source, type=data_type)

    field = pa.field(name, data_type)
    result = plan_reducer(reducer, source=source, source_type=source_type, result=field, shown=str(window))
    return ReducePartitions(name, keys, result)


def as_aggregate(operators: Sequence[WindowOperator]) -> MergeGroups:
    """Return the aggregate that computes these reducers over windows, which have the same partition."""
    results = [cast(ReducePartitions, operator).result for operator in operators]
    return MergeGroups.of(operators[0].keys, results)


def _run_lengths(starts: Integers, rows: int) -> Integers:
    """Return the number of rows before the first start, followed by the number from each start to the next."""
    return np.diff(starts, prepend=0, append=rows)


def _run_numbers(starts: Integers, rows: int) -> Integers:
    """Number the runs from 0, given that the first row is a start."""
    return np.repeat(np.arange(len(starts)), np.diff(starts, append=rows))


class _RunningIntegers:
    """Running sums of integers, which begin again at each start, and otherwise continue in the next batch."""

    def __init__(self) -> None:
        self.last = 0

    def add(self, values: Numbers, starts: Integers) -> Numbers:
        sums: Numbers = np.cumsum(values)
        origins = np.concatenate([np.array([-self.last], sums.dtype), sums[starts] - values[starts]])
        sums -= np.repeat(origins, _run_lengths(starts, len(values)))
        self.last = int(sums[-1])
        return sums


class _RunningFloats:
    """The same for floats, which are added strictly in order.

    Subtracting from one long sum would let the rounding or the NaN of one partition spoil the next.
    """

    def __init__(self) -> None:
        self._last = 0.0

    @np.errstate(all="ignore")
    def add(self, values: Numbers, starts: Integers) -> Numbers:
        sums = np.append(self._last, values)
        firsts = np.append(0, starts + 1)
        lengths = np.diff(firsts, append=len(sums))

        is_long = lengths > _SHORT_RUN_ROWS
        for first, length in zip(firsts[is_long], lengths[is_long], strict=True):
            run = sums[first : first + length]
            np.cumsum(run, out=run)

        firsts, lengths = firsts[~is_long], lengths[~is_long]
        for position in range(1, lengths.max(initial=0)):
            continues = lengths > position
            firsts, lengths = firsts[continues], lengths[continues]
            sums[firsts + position] += sums[firsts + position - 1]

        self._last = sums[-1]
        return sums[1:]


class NumberRows(WindowOperator, frozen=True):
    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        counter = _RunningIntegers()
        for batch, starts in with_group_starts(items, self.keys):
            numbers = counter.add(np.ones(len(batch), np.int64), starts)
            yield with_columns(batch, {self.name: number_column(numbers)})


class RankRows(WindowOperator, frozen=True):
    order: tuple[str, ...]
    is_dense: bool

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        in_partition = _RunningIntegers()
        among_ties = _RunningIntegers()
        previous = None
        for batch, starts in with_group_starts(items, self.keys):
            has_new_rank = np.zeros(len(batch), np.bool_)
            has_new_rank[starts] = True
            has_new_rank[group_starts(batch, self.order, previous)] = True
            previous = batch

            if self.is_dense:
                ranks = in_partition.add(has_new_rank, starts)
            else:
                ones = np.ones(len(batch), np.int64)
                ranks = in_partition.add(ones, starts) - among_ties.add(ones, np.flatnonzero(has_new_rank)) + 1
            yield with_columns(batch, {self.name: number_column(ranks)})


class ShiftValues(WindowOperator, frozen=True):
    source: str
    distance: int  # Positive for the value of an earlier row.

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # The last rows either supply values to the next batch, or wait for values from it.
        tail: list[pa.RecordBatch] = []
        for batch in filter(len, items):
            rows = concatenated([*tail, batch])
            tail_start = max(0, len(rows) - abs(self.distance))
            tail = [rows[tail_start:]]

            if self.distance >= 0:
                yield self._shifted(rows)[len(rows) - len(batch) :]
            elif tail_start:
                yield self._shifted(rows)[:tail_start]

        if self.distance < 0:
            yield from map(self._shifted, tail)

    def _shifted(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        partitions = _run_numbers(group_starts(rows, self.keys, None), len(rows))
        sources = np.arange(len(rows)) - self.distance
        exists = (sources >= 0) & (sources < len(rows)) & (partitions.take(sources, mode="clip") == partitions)

        values = rows.column(self.source).take(array_of(sources, pa.int64(), exists))
        return with_columns(rows, {self.name: values})


class RunningSum(WindowOperator, frozen=True):
    source: str
    type: pa.DataType

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        counts = _RunningIntegers()
        integers = _RunningIntegers()
        floats = _RunningFloats()
        for batch, starts in with_group_starts(items, self.keys):
            values = to_plain(batch.column(self.source))
            has_sum = counts.add(is_true(values.is_valid()), starts) > 0

            if pa.types.is_null(self.type):
                sums = values
            elif pa.types.is_floating(self.type):
                sums = array_of(floats.add(float_values(values), starts), self.type, has_sum)
            else:
                numbers = to_exact(values)
                units = numbers.units_up_to(numbers.bound * len(batch) + abs(integers.last))
                sums = self._exact_column(scaled_integers(integers.add(units, starts), numbers.scale, has_sum), batch)
            yield with_columns(batch, {self.name: sums})

    def _exact_column(self, sums: ScaledIntegers, batch: pa.RecordBatch) -> pa.Array:
        try:
            return as_array(exact_array(sums, self.type))
        except NoResult as failure:
            fix = "cast the values to a decimal with fewer places, or to float64"
            raise NonRetryableError(
                f"cum_sum overflows {self.type} at the row {shown_row(batch, failure.row)}; {fix}"
            ) from None


class ReducePartitions(WindowOperator, frozen=True):
    """Give each row the result of a reducer for its whole partition."""

    result: ResultColumn

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        grouping = GroupingSpec(self.keys, self.result.states)
        unfinished = _OpenPartition(grouping)
        for batch, starts in with_group_starts(items, self.keys):
            if not len(starts):
                unfinished.add(batch)
                continue

            unfinished.add(batch[: starts[0]])
            yield from self._finished(unfinished)

            if len(whole := batch[starts[0] : starts[-1]]):
                first_rows = starts[:-1] - starts[0]
                groups = Groups(_run_numbers(first_rows, len(whole)), first_rows)
                values = self._values(grouping.fold(whole, groups))
                yield with_columns(whole, {self.name: values.take(number_column(groups.ids))})

            unfinished = _OpenPartition(grouping)
            unfinished.add(batch[starts[-1] :])
        yield from self._finished(unfinished)

    def _values(self, partials: pa.RecordBatch) -> pa.Array:
        return result_rows(partials, self.keys, [self.result]).column(self.name)

    def _finished(self, partition: "_OpenPartition") -> Iterator[pa.RecordBatch]:
        if partition.partial is not None:
            value = self._values(partition.partial)
            for batch in partition:
                yield with_columns(batch, {self.name: repeated(value, len(batch))})


class _OpenPartition:
    """The rows of a partition that may continue in the next batch, and their partial result."""

    _BATCHES_MAX = 2  # In memory. That is enough for a small partition on the border between two batches.

    def __init__(self, grouping: GroupingSpec) -> None:
        self.partial: pa.RecordBatch | None = None
        self._grouping = grouping
        self._batches: list[pa.RecordBatch] = []
        self._spilled = SpilledBatches(open_spool())

    def add(self, batch: pa.RecordBatch) -> None:
        if not len(batch):
            return

        partial = self._grouping.fold(batch, groups_of(batch, ()))
        self.partial = partial if self.partial is None else self._grouping.merge(concatenated([self.partial, partial]))

        if len(self._batches) < self._BATCHES_MAX:
            self._batches.append(batch)
        else:
            self._spilled.append(batch)

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return chain(self._batches, self._spilled)


# --- partitions that several tasks share -----------------------------------------------------------------------------


class DropHighRanks(OnBatches, frozen=True):
    """Drop unsorted rows whose rank exceeds `rank_max` already among their neighbours. The others keep their order.

    Further rows can only raise a rank. So all rows up to `rank_max` remain, and still outrank any other that does.
    """

    ranking: WindowOperator
    sort_keys: tuple[SortKey, ...]  # The partition, and then the order.
    rank_max: int

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for chunk, _ in chunks(items, piece_bytes()):
            if self._has_only_small_groups(chunk):
                yield chunk
                continue

            groups = groups_of(chunk, self.ranking.keys)
            is_kept = (groups.sizes <= _ROWS_PER_KEPT_ROW * self.rank_max)[groups.ids]
            if not is_kept.all():
                is_kept[self._lowest(chunk, np.flatnonzero(~is_kept))] = True
            yield where(chunk, is_kept)

    def _has_only_small_groups(self, chunk: pa.RecordBatch) -> bool:
        keys = self.ranking.keys
        sample = take(select_columns(chunk, keys), np.arange(0, len(chunk), 1 + len(chunk) // _SAMPLED_ROWS))
        return len(groups_of(sample, keys).first_rows) > _DISTINCT_SHARE_MIN * len(sample)

    def _lowest(self, chunk: pa.RecordBatch, rows: Integers) -> Integers:
        keys = select_columns(chunk, [key.name for key in self.sort_keys])
        if self.sort_keys:
            rows = rows[sort_order(take(keys, rows), self.sort_keys)]
        (ranked,) = self.ranking.run(iter([take(keys, rows)]))
        return rows[numbers_of(ranked.column(self.ranking.name)) <= self.rank_max]


class ContinueRanks(RowNumbers, frozen=True):
    """Rank one range of a sorted dataset, starting after the rows of the earlier ranges."""

    ranking: WindowOperator

    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        earlier_rows = self.first_row_index()
        for batch in self.ranking.run(items):
            ranks = earlier_rows + numbers_of(batch.column(self.ranking.name))
            yield with_columns(batch, {self.ranking.name: number_column(ranks)})


class FoldPartitions(OnBatches, frozen=True):
    """Fold rows into partial results. Unlike `FoldRows`, it has a stage to itself, and may use spare memory."""

    grouping: GroupingSpec

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        bytes_max = piece_bytes()
        if self.grouping.keys:
            bytes_max = max(bytes_max, task().spare_bytes // _FOLD_EXPANSION)
        narrow = (select_columns(batch, self.grouping.columns) for batch in items)
        return (self.grouping.start(chunk) for chunk, _ in chunks(narrow, bytes_max))


class AddTotals(OnBatches, frozen=True):
    """Give each row the columns of the single row on a broadcast edge."""

    edge: int

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        (totals,) = map(columns_of, broadcast([self.edge]))
        for batch in items:
            yield with_columns(batch, {name: repeated(total, len(batch)) for name, total in totals.items()})
