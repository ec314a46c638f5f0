"""`aggregate` and `distinct` on record batches.

    rows ─► FoldRows ─► ByHash ─► shuffle ─► MergeGroups ─► one row for each group

To *fold* rows is to reduce them to one row per group. A reducer has one or two *states*, such as the sum and the count
of a mean. States are columns of partial results, which can be folded again.

`CountDistinct` and `Quantile` need all values of a group, so their values cross the shuffle in separate batches. The
reduce task turns these into states in bounded memory, however large a group is: `CountDistinct` by removing duplicates,
and `Quantile` by sorting. To divide the values of a distinct count among tasks, another shuffle comes first:

    rows ─► FoldRows ─► ByKeyAndValue ─► shuffle ─► CountValues ─► ByHash ─► shuffle ─► MergeGroups
"""

from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import chain
from typing import Literal

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    array_of,
    batch_of,
    decoded,
    integers_of,
    number_column,
    numbers_of,
    validity,
)
from jobrunner.data.columns.types import value_type
from jobrunner.dataset.expressions.arrays import both_valid
from jobrunner.dataset.expressions.evaluation import to_float64
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.dataset.operators.tables import folding
from jobrunner.dataset.operators.tables.batches import (
    BYTE_STRINGS,
    Columns,
    SpilledBatches,
    chunks,
    columns_of,
    concatenated,
    fits_in_memory,
    list_items,
    nulls_of,
    open_spool,
    select_columns,
    take,
    where,
    with_columns,
)
from jobrunner.dataset.operators.tables.columns import shown_row
from jobrunner.dataset.operators.tables.exchange import (
    LEVELS_MAX,
    EdgeBatches,
    Part,
    Partitioner,
    bucket_count,
    cache_sized_buckets,
    hash_partitions,
    spill_buckets,
)
from jobrunner.dataset.operators.tables.hot_keys import note_hot_key
from jobrunner.dataset.operators.tables.keys import (
    Codes,
    Groups,
    SortKey,
    comparable,
    estimate_groups,
    float_values,
    groups_of,
)
from jobrunner.dataset.operators.tables.sorting import sorted_batches, with_group_starts
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.support.errors import NonRetryableError

Fold = Literal["count", "sum", "min", "max", "first", "list", "top", "moments", "distinct", "quantile"]
Floats = npt.NDArray[np.float64]

# Before the next fold, collect this many input rows for each group of the previous fold.
_ROWS_PER_GROUP = 16

# Small batches are collected up to this size, because each fold has a fixed cost.
_FOLDED_ROWS_MIN = 1 << 15

# A fold that leaves more of the rows costs more time than it saves in the shuffle and after it.
_FOLDED_SHARE_MAX = 0.75

_GROUP_BYTES = 32  # The memory overhead of folding, per row.


class StateColumn(msgspec.Struct, frozen=True):
    """A column of partial results. `source` is the column that it reduces, or None to count rows."""

    fold: Fold
    source: str | None
    type: pa.DataType
    argument: float = 0  # The fraction of a quantile, or the number of values that "top" keeps.

    @property
    def name(self) -> str:
        """The name of the column. Reducers that need the same state share it."""
        return f"{HIDDEN_PREFIX}{self.fold}({self.source!r}, {self.argument})"

    @property
    def values_name(self) -> str:
        """The name of the column that carries the raw values for a distinct count, or for all quantiles of a source."""
        return f"{HIDDEN_PREFIX}{self.fold}({self.source!r}) values"

    def start(self, rows: pa.RecordBatch, groups: Groups) -> pa.Array:
        """Fold input rows into one partial result for each group."""
        if self.source is None:
            return folding.count(None, groups)
        column = rows.column(self.source)
        if self.fold == "count":
            return folding.count(column, groups)
        if self.fold == "list":
            return folding.collect_lists(column, groups)
        if self.fold == "top":
            return folding.top_k(column, Codes(groups.ids, len(groups.first_rows)), int(self.argument))
        if self.fold == "moments":
            return folding.moments(_as_floats(column), groups)

        # The reduce task computes the count from the values.
        if self.fold == "distinct":
            return pa.nulls(len(groups.first_rows), self.type)
        # NaN is the result for a group that has only NaNs.
        if self.fold == "quantile":
            column = folding.only_nans(_as_floats(column))
        return self.merge(column, groups)

    def merge(self, states: pa.Array, groups: Groups) -> pa.Array:
        """Fold partial results, which are in the order of their rows."""
        if self.fold == "first":
            return states.take(number_column(groups.first_rows))
        if self.fold == "list":
            return folding.joined_lists(states, groups)
        if self.fold == "top":
            items, rows = list_items(states)
            return folding.top_k(items, Codes(groups.ids[rows], len(groups.first_rows)), int(self.argument))
        if self.fold == "moments":
            return folding.moments(states, groups)
        if self.fold in ("min", "max", "quantile"):
            return folding.min_or_max(states, groups, is_largest=self.fold == "max")
        return folding.total(states, groups, self.type)


class ResultColumn(msgspec.Struct, frozen=True):
    """A column of the result. It is the state `state`, divided by the state `count` if there is one."""

    name: str
    type: pa.DataType
    state: StateColumn
    count: StateColumn | None = None
    shown: str = ""  # The reducer as the user wrote it.
    unit: str = ""  # The time unit of the input, for a mean of durations.

    @property
    def states(self) -> tuple[StateColumn, ...]:
        if self.count is None:
            return (self.state,)
        return self.state, self.count


class ColumnKernel(msgspec.Struct, frozen=True):
    """How to compute an aggregate on columns, instead of with its own methods."""

    fold: Fold
    is_mean: bool = False  # The result of the fold is divided by the number of values.
    parameter: str = ""  # The attribute of the aggregate that is the fold's argument.


KERNELS: dict[type[Aggregate], ColumnKernel] = {
    reducers.Count: ColumnKernel("count"),
    reducers.Sum: ColumnKernel("sum"),
    reducers.Mean: ColumnKernel("sum", is_mean=True),
    reducers.Std: ColumnKernel("moments"),
    reducers.Min: ColumnKernel("min"),
    reducers.Max: ColumnKernel("max"),
    reducers.First: ColumnKernel("first"),
    reducers.Collect: ColumnKernel("list"),
    reducers.TopK: ColumnKernel("top", parameter="count"),
    reducers.CountDistinct: ColumnKernel("distinct"),
    reducers.Quantile: ColumnKernel("quantile", parameter="q"),
}


def kernel_for(reducer: Aggregate) -> ColumnKernel | None:
    """Return an aggregate's kernel, or None if it needs Python values."""
    return KERNELS.get(type(reducer))


def plan_reducer(
    reducer: Aggregate, *, source: str | None, source_type: pa.DataType, result: pa.Field, shown: str
) -> ResultColumn:
    """Return how to compute a reducer of the column `source`. Messages call it `shown`."""
    # If all values are null, the first one is the result.
    kernel = ColumnKernel("first") if pa.types.is_null(result.type) else kernel_for(reducer)
    assert kernel is not None, reducer

    state_type = result.type
    if kernel.fold == "sum":
        state_type = folding.sum_type(source_type)
    elif kernel.fold == "moments":
        state_type = folding.MOMENTS
    argument = getattr(reducer, kernel.parameter) if kernel.parameter else 0
    state = StateColumn(kernel.fold, source, state_type, argument)

    count = None
    if kernel.is_mean:
        count = StateColumn("count", source, pa.int64())
    unit = getattr(value_type(source_type), "unit", "")
    return ResultColumn(result.name, result.type, state, count, shown=shown, unit=unit)


class GroupingSpec(msgspec.Struct, frozen=True):
    """How to fold rows with equal `keys`. A column that is not one of the `states` keeps the value of the first row."""

    keys: tuple[str, ...]
    states: tuple[StateColumn, ...] = ()

    @property
    def columns(self) -> list[str]:
        """The input columns of the keys and the states."""
        return [*self.keys, *(state.source for state in self.states if state.source is not None)]

    def start(self, rows: pa.RecordBatch, *, are_distinct: bool = False) -> pa.RecordBatch:
        """Fold input rows. With `are_distinct`, skip grouping, and turn each row into its own partial result."""
        if not self.states:
            return rows if are_distinct else self.merge(rows)
        if are_distinct:
            each_row = Groups(np.arange(len(rows)), np.arange(len(rows)))
            return self._with_states(select_columns(rows, self.keys), rows, each_row)
        return self.fold(rows, groups_of(rows, self.keys))

    def fold(self, rows: pa.RecordBatch, groups: Groups) -> pa.RecordBatch:
        """Fold input rows whose groups are known."""
        return self._with_states(take(select_columns(rows, self.keys), groups.first_rows), rows, groups)

    def _with_states(self, keys: pa.RecordBatch, rows: pa.RecordBatch, groups: Groups) -> pa.RecordBatch:
        states = {state.name: state.start(rows, groups) for state in self.states}
        return with_columns(keys, states)

    def merge(self, partials: pa.RecordBatch) -> pa.RecordBatch:
        groups = groups_of(partials, self.keys)
        if len(groups.first_rows) == len(partials):
            return partials
        states = {state.name: state.merge(partials.column(state.name), groups) for state in self.states}
        others = [name for name in partials.schema.names if name not in states]
        return with_columns(take(select_columns(partials, others), groups.first_rows), states)

    def value_states(self) -> list[StateColumn]:
        """Return one state for each column of raw values."""
        by_name = {state.values_name: state for state in self.states if state.fold in ("distinct", "quantile")}
        return list(by_name.values())

    def value_grouping(self, state: StateColumn) -> "GroupingSpec":
        """Return the grouping that removes the duplicates among the values of a distinct count."""
        return GroupingSpec((*self.keys, state.values_name))


def _as_floats(numbers: pa.Array) -> pa.Array:
    numbers = decoded(numbers)
    if pa.types.is_floating(numbers.type):
        return array_of(float_values(numbers), pa.float64(), validity(numbers))
    if pa.types.is_null(numbers.type):
        numbers = comparable(numbers)
    return to_float64(numbers)


# --- the map side ----------------------------------------------------------------------------------------------------


class _PartialsBuffer:
    """A buffer of partial results, which are folded again whenever it is full."""

    def __init__(self, grouping: GroupingSpec, *, bytes_max: int) -> None:
        self._grouping = grouping
        self._bytes_max = bytes_max
        self._partials: list[pa.RecordBatch] = []
        self._bytes = 0
        self._input_batches: list[pa.RecordBatch] = []  # The rows that have not been folded yet.
        self._input_bytes = 0
        self._rows_until_fold = 0
        self._rows_to_bypass = 0  # The number of further rows to pass on without folding.

    def add(self, rows: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Add input rows, and yield any partial results that no longer fit in the buffer."""
        if self._rows_to_bypass > 0:
            self._rows_to_bypass -= len(rows)
            yield self._grouping.start(rows, are_distinct=True)
            return

        self._input_batches.append(rows)
        self._input_bytes += rows.nbytes + _GROUP_BYTES * len(rows)
        self._rows_until_fold -= len(rows)
        if self._rows_until_fold > 0 and not self._is_full:
            return

        # The partial results show that keys repeat, unless the rows since then have filled the buffer.
        if (self._partials and not self._is_full) or self._is_worth_folding():
            self._fold_input()
        elif self._is_full:
            self._rows_to_bypass = _ROWS_PER_GROUP * sum(map(len, self._input_batches))
            yield from self._take_all()
        else:
            # The keys may yet repeat, further apart.
            self._rows_until_fold = _ROWS_PER_GROUP * sum(map(len, self._input_batches))

        if self._bytes > self._bytes_max:
            (folded,) = self._take_all()
            self._add_partials(folded)
            if self._bytes > self._bytes_max // 2:
                # Folding again has freed too little memory.
                yield from self._take_all()

    def drain(self) -> list[pa.RecordBatch]:
        if self._input_batches and (self._partials or self._is_worth_folding()):
            self._fold_input()
        return self._take_all()

    @property
    def _is_full(self) -> bool:
        return self._input_bytes > self._bytes_max

    def _is_worth_folding(self) -> bool:
        keys = self._grouping.keys
        rows = sum(map(len, self._input_batches))
        # A few rows are folded as quickly as they are sampled.
        if not keys or (rows < _FOLDED_ROWS_MIN and not self._is_full):
            return True
        return estimate_groups(self._input_batches, keys) <= _FOLDED_SHARE_MAX * rows

    def _fold_input(self) -> None:
        self._add_partials(self._grouping.start(concatenated(self._take_input())))
        self._rows_until_fold = max(_FOLDED_ROWS_MIN, _ROWS_PER_GROUP * len(self._partials[-1]))

    def _take_input(self) -> list[pa.RecordBatch]:
        batches = self._input_batches
        self._input_batches = []
        self._input_bytes = 0
        return batches

    def _take_all(self) -> list[pa.RecordBatch]:
        """Empty the buffer. Return its partial results in one batch, and then one for each row that is not folded."""
        partials = self._partials
        self._partials = []
        self._bytes = 0
        if len(partials) > 1:
            partials = [self._grouping.merge(concatenated(partials))]
        return partials + [self._grouping.start(rows, are_distinct=True) for rows in self._take_input()]

    def _add_partials(self, partials: pa.RecordBatch) -> None:
        self._partials.append(partials)
        self._bytes += partials.nbytes + _GROUP_BYTES * len(partials)


class FoldRows(OnBatches, frozen=True):
    """Pre-aggregate rows before the shuffle. For `CountDistinct` and `Quantile`, also emit batches of the values."""

    grouping: GroupingSpec

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        value_states = self.grouping.value_states()
        bytes_max = task().buffer_bytes // (2 + len(value_states))
        combiner = _PartialsBuffer(self.grouping, bytes_max=bytes_max)
        value_combiners = {
            state.name: _PartialsBuffer(self.grouping.value_grouping(state), bytes_max=bytes_max)
            for state in value_states
            if state.fold == "distinct"
        }
        # The shuffle sees a list as one row, however long it is.
        collects = bool(self.grouping.keys) and any(state.fold == "list" for state in self.grouping.states)
        for rows in filter(len, items):
            if collects:
                note_hot_key(rows, self.grouping.keys)
            yield from combiner.add(rows)
            for state in value_states:
                values = self._values(rows, state)
                if state.fold == "quantile":
                    yield values
                elif len(values):
                    yield from value_combiners[state.name].add(values)
        for buffer in (combiner, *value_combiners.values()):
            yield from buffer.drain()

    def _values(self, rows: pa.RecordBatch, state: StateColumn) -> pa.RecordBatch:
        """Return the keys and values for a distinct count or a quantile, without nulls or a quantile's NaNs."""
        column = rows.column(state.source)
        if state.fold == "quantile":
            floats = _as_floats(column)
            # Adding 0.0 turns -0.0 into 0.0.
            numbers = float_values(floats) + 0.0
            is_number = both_valid(~np.isnan(numbers), validity(floats), len(floats))
            column = array_of(numbers, pa.float64(), is_number)
        else:
            # Integers, decimals or bytes, with the same equality as the values.
            column = comparable(column)
        values = with_columns(select_columns(rows, self.grouping.keys), {state.values_name: column})
        valid = validity(column)
        if valid is None:
            return values
        return where(values, valid)


class ByKeyAndValue(Partitioner, frozen=True):
    """Partition the output of `FoldRows`: partial results by key, and raw values by key and value."""

    grouping: GroupingSpec

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        names = [*self.grouping.keys, *(state.values_name for state in self.grouping.value_states())]
        for batch in filter(len, items):
            present = [name for name in names if name in batch.schema.names]
            yield hash_partitions(batch, present, partitions=task().output_partitions), batch


# --- the reduce side -------------------------------------------------------------------------------------------------


def _complete_groups(
    partials: Iterable[pa.RecordBatch], grouping: GroupingSpec, source: StoredBatches, level: int = 0
) -> Iterator[pa.RecordBatch]:
    """Yield batches that each have all partial results of their groups. Only what exceeds the memory is folded.

    `source` only provides an upper bound on their size.
    """
    bytes_max = task().buffer_bytes // 2
    if fits_in_memory(source):
        yield from _groups_in_memory(iter(partials), grouping.keys, size=source.bytes, level=level)
        return
    if grouping.keys and level < LEVELS_MAX:
        # Spill into buckets by key hash, and fold each one recursively.
        buckets = bucket_count(source.bytes, bytes_max)
        for bucket in spill_buckets(partials, grouping.keys, buckets=buckets, level=level):
            yield from _complete_groups(bucket, grouping, bucket, level + 1)
        return
    folded: list[pa.RecordBatch] = []
    for chunk, is_last in chunks(partials, bytes_max):
        if is_last:
            yield concatenated([*folded, chunk])
        else:
            folded = [grouping.merge(concatenated([*folded, chunk]))]


def _groups_in_memory(
    partials: Iterator[pa.RecordBatch], keys: Sequence[str], *, size: int, level: int
) -> Iterator[pa.RecordBatch]:
    first = next(filter(len, partials), None)
    if first is None:
        return

    # Numbers are grouped without a hash table, so dividing them only costs time. So does merging the dictionaries of
    # categorical columns once more for each bucket.
    has_text_key = any(first.column(name).type in BYTE_STRINGS for name in keys)
    if has_text_key and not any(map(pa.types.is_dictionary, first.schema.types)):
        yield from cache_sized_buckets(chain([first], partials), keys, size=size, level=level)
    else:
        yield concatenated([first, *partials])


def _distinct_counts(stored: StoredBatches, grouping: GroupingSpec, state: StateColumn) -> Iterator[pa.RecordBatch]:
    """Yield keys, with numbers of distinct values in place of the values. A key may have several, which add up."""
    by_value = grouping.value_grouping(state)
    for values in _complete_groups(_values_of(stored, state), by_value, stored):
        # The values themselves may be long, and are not needed any more.
        distinct = take(select_columns(values, grouping.keys), groups_of(values, by_value.keys).first_rows)
        groups = groups_of(distinct, grouping.keys)
        keys = take(select_columns(distinct, grouping.keys), groups.first_rows)
        yield with_columns(keys, {state.values_name: folding.count(None, groups)})


def _values_of(stored: StoredBatches, state: StateColumn) -> Iterator[pa.RecordBatch]:
    return (batch for batch in stored if state.values_name in batch.schema.names)


class CountValues(Operator, frozen=True):
    """Replace the values of distinct counts by their numbers, and pass on all other batches."""

    grouping: GroupingSpec

    takes = "stored"
    gives = "batches"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        stored = EdgeBatches(list(items))
        states = {state.values_name: state for state in self.grouping.states if state.fold == "distinct"}
        yield from (batch for batch in stored if states.keys().isdisjoint(batch.schema.names))
        for state in states.values():
            yield from _distinct_counts(stored, self.grouping, state)


class MergeGroups(Operator, frozen=True):
    """Merge partial results into one row per group. Without keys, the result is exactly one row."""

    grouping: GroupingSpec
    results: tuple[ResultColumn, ...] = ()
    has_counts: bool = False  # The input has passed through `CountValues`.

    takes = "stored"  # One item for each parent stage: its batches for this task, which can be read repeatedly.
    gives = "batches"

    @classmethod
    def of(cls, keys: tuple[str, ...], results: Sequence[ResultColumn]) -> "MergeGroups":
        states = {state.name: state for result in results for state in result.states}
        return cls(GroupingSpec(keys, tuple(states.values())), tuple(results))

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        stored = EdgeBatches(list(items))
        value_states = self.grouping.value_states()
        value_names = {state.values_name for state in value_states}
        # The ordinary partial results come first, so that they provide the first row of each group.
        partials: Iterable[pa.RecordBatch] = (batch for batch in stored if value_names.isdisjoint(batch.schema.names))
        for state in value_states:
            partials = chain(partials, self._from_values(stored, state))
        is_empty = True
        for groups in map(self.grouping.merge, _complete_groups(partials, self.grouping, stored)):
            is_empty = False
            yield self._result_rows(groups)
        if is_empty and not self.grouping.keys and self.results:
            yield self._result_rows(self._with_other_states(batch_of({}, 1), {}))

    def _from_values(self, stored: EdgeBatches, state: StateColumn) -> Iterator[pa.RecordBatch]:
        """Yield partial results in which only the states that share the values of `state` are not null."""
        keys = self.grouping.keys
        values = _values_of(stored, state)
        if state.fold == "quantile":
            sharing = [other for other in self.grouping.states if other.values_name == state.values_name]
            for group_keys, quantiles in _quantiles(values, keys, sharing):
                yield self._with_other_states(group_keys, quantiles)
            return

        for counts in values if self.has_counts else _distinct_counts(stored, self.grouping, state):
            yield self._with_other_states(select_columns(counts, keys), {state.name: counts.column(state.values_name)})

    def _with_other_states(self, keys: pa.RecordBatch, known_states: Columns) -> pa.RecordBatch:
        schema = pa.schema([(state.name, state.type) for state in self.grouping.states])
        return with_columns(keys, nulls_of(schema, len(keys)) | known_states)

    def _result_rows(self, groups: pa.RecordBatch) -> pa.RecordBatch:
        if not self.results:
            return groups
        return result_rows(groups, self.grouping.keys, self.results)


def result_rows(groups: pa.RecordBatch, key_names: Sequence[str], results: Sequence[ResultColumn]) -> pa.RecordBatch:
    """Return the keys and the results of completely folded groups. Raises NonRetryableError if a sum overflows."""
    keys = select_columns(groups, key_names)
    columns = columns_of(keys)
    for result in results:
        try:
            columns[result.name] = _result_column(result, groups)
        except folding.SumOverflow as error:
            total = Decimal(f"{error.unscaled}e{-result.state.type.scale}")
            key = shown_row(keys, error.row)
            group = f" for the group {key}" if key else ""
            raise NonRetryableError(
                f"{result.shown} is {total}{group}, "
                f"which overflows {result.type}; cast the values to a decimal with fewer places, or to float64"
            ) from None
    return batch_of(columns, len(groups))


def _result_column(result: ResultColumn, groups: pa.RecordBatch) -> pa.Array:
    """Compute a reducer's results from its states. Raises SumOverflow."""
    states = groups.column(result.state.name)
    if result.count is not None:
        counts = integers_of(groups.column(result.count.name))
        if result.unit:
            return folding.mean_durations(states, counts, unit=result.unit, data_type=result.type)
        means = float_values(_as_floats(states)) / np.maximum(counts, 1)
        return array_of(means, pa.float64(), counts > 0)
    if result.state.fold in ("count", "distinct"):
        return number_column(integers_of(states))
    if result.state.fold == "sum":
        return folding.cast_sums(states, result.type)
    if result.state.fold == "moments":
        sizes, _, _, squares = map(float_values, states.flatten())
        return array_of(np.sqrt(squares / np.maximum(sizes - 1, 1)), pa.float64(), sizes > 1)
    if result.state.fold in ("list", "top") and states.null_count:
        # There were no rows at all.
        return folding.joined_lists(states, groups_of(groups, ()))
    return states


# --- quantiles -------------------------------------------------------------------------------------------------------


def _quantiles(
    values: Iterable[pa.RecordBatch], keys: Sequence[str], states: Sequence[StateColumn]
) -> Iterator[tuple[pa.RecordBatch, Columns]]:
    """Yield the keys of groups, and their quantiles. All `states` have the same source."""
    values_name = states[0].values_name
    in_order = sorted_batches(values, [SortKey(name) for name in (*keys, values_name)])
    open_group: _OpenGroup | None = None
    for batch, starts in with_group_starts(in_order, keys):
        if not len(starts):
            assert open_group is not None
            open_group.add(batch)
            continue
        if open_group is not None:
            open_group.add(batch.slice(0, starts[0]))
            yield open_group.result()

        numbers = numbers_of(batch.column(values_name))
        quantiles = {}
        for state in states:
            low_rows, high_rows, weights = _interpolation_rows(np.diff(starts), state.argument)
            quantiles[state.name] = _interpolate(
                numbers[starts[:-1] + low_rows], numbers[starts[:-1] + high_rows], weights
            )
        yield take(select_columns(batch, keys), starts[:-1]), quantiles
        open_group = _OpenGroup(batch.slice(starts[-1]), keys, states)
    if open_group is not None:
        yield open_group.result()


class _OpenGroup:
    """The sorted values of a group that may continue in later batches. The values from those batches are spilled."""

    def __init__(self, start: pa.RecordBatch, keys: Sequence[str], states: Sequence[StateColumn]) -> None:
        self._start = start
        self._keys = keys
        self._states = states
        self._values_name = states[0].values_name
        self._rest = SpilledBatches(open_spool())
        self._rows = len(start)

    def add(self, batch: pa.RecordBatch) -> None:
        if len(batch):
            self._rest.append(select_columns(batch, [self._values_name]))
            self._rows += len(batch)

    def result(self) -> tuple[pa.RecordBatch, Columns]:
        quantiles = {}
        for state in self._states:
            low_rows, high_rows, weights = _interpolation_rows(np.array([self._rows]), state.argument)
            quantiles[state.name] = _interpolate(self._value_at(low_rows[0]), self._value_at(high_rows[0]), weights)
        return select_columns(self._start, self._keys).slice(0, 1), quantiles

    def _value_at(self, row: int) -> Floats:
        for batch in chain([self._start], self._rest):
            if row < len(batch):
                return numbers_of(batch.column(self._values_name))[row : row + 1]
            row -= len(batch)
        raise AssertionError(row)


def _interpolation_rows(sizes: Integers, fraction: float) -> tuple[Integers, Integers, Floats]:
    """Return the rows just below and above each group's quantile, and the weight for interpolating between them."""
    positions = float(fraction) * (sizes - 1)
    low_rows = positions.astype(np.int64)
    return low_rows, np.minimum(low_rows + 1, sizes - 1), positions - low_rows


def _interpolate(lows: Floats, highs: Floats, weights: Floats) -> pa.Array:
    with np.errstate(invalid="ignore", over="ignore"):
        interpolated = lows + (highs - lows) * weights
    return number_column(np.where((weights == 0) | (lows == highs), lows, interpolated))
