"""Aggregates of records whose distinct counts are divided among tasks. The table operators do the counting.

    Project ─► PackGroups ─► ByKeyAndValue ─► shuffle ─► CountValues ─► shuffle ─► Sort ─► FinishPackedGroups

All batches have the encoded key. Beside it, they have either the encoded values of one distinct count, or the pickled
input of the other reducers. The pickles pass through the first shuffle unopened, so that it costs small groups little.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, groupby
from operator import add, itemgetter
from typing import Any

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import batch_of, binary_column, integers_of, number_column, numbers_of, pieces
from jobrunner.dataset.keys import with_original_zones
from jobrunner.dataset.operators import Operator, Pair, slices_of
from jobrunner.dataset.origins import yield_buffered
from jobrunner.dataset.plan import HIDDEN_PREFIX
from jobrunner.dataset.records.folds import ROWS_PER_GROUP_MIN
from jobrunner.dataset.records.grouping import Aggregation, FinishAggregation
from jobrunner.dataset.records.key_columns import canonical_keys, distinct_keys
from jobrunner.dataset.records.transport import UNPACKED_ROWS_MAX
from jobrunner.dataset.tables.aggregation import GroupingSpec, StateColumn
from jobrunner.dataset.tables.batches import piece_bytes, row_bytes, take, where, with_columns
from jobrunner.dataset.tables.exchange import KEY
from jobrunner.dataset.tables.hot_keys import note_hot_key
from jobrunner.dataset.tables.packing import unpacked
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.keys import UnsupportedKey, encode_keys
from jobrunner.engine.functions.pickling import RowPickler
from jobrunner.engine.functions.reducers import CountDistinct, is_built_in_reducer
from jobrunner.engine.functions.traits import user_functions
from jobrunner.engine.runtime.user_code import raised_by_user
from jobrunner.engine.shuffle.map_side.buffer import GroupBuffer

_GROUP = f"{HIDDEN_PREFIX}group"  # The pickle of a key, and of its values or partial results.

# An encoded key, an unpickled group or None, and a number for each distinct count.
_Row = tuple[bytes, Any, tuple[int, ...]]


def _states(aggregation: Aggregation) -> dict[int, StateColumn]:
    """Return the state of each distinct count, by its position among the reducers."""
    return {
        position: StateColumn("distinct", result.name, pa.int64())
        for position, result in enumerate(aggregation.results)
        if type(result.reducer) is CountDistinct
    }


def value_grouping(aggregation: Aggregation) -> GroupingSpec:
    """Describe the batches of values to the table operators."""
    return GroupingSpec((KEY,), tuple(_states(aggregation).values()))


def counted_schema(aggregation: Aggregation) -> pa.Schema:
    """Return the columns that `FinishPackedGroups` takes. The rows must be sorted by all but the last, nulls last."""
    counts = {state.values_name: state.type for state in _states(aggregation).values()}
    return pa.schema({KEY: pa.binary(), **counts, _GROUP: pa.large_binary()})


def _other_reducers(aggregation: Aggregation) -> Aggregation:
    """Return the aggregation without its distinct counts."""
    results = tuple(result for result in aggregation.results if type(result.reducer) is not CountDistinct)
    custom = tuple(position for position, result in enumerate(results) if not is_built_in_reducer(result.reducer))
    return replace(aggregation, results=results, custom=custom)


def _note_key(error: Exception, key: object) -> None:
    """Add the key to an error from a user's aggregate, as a shuffle of pairs does."""
    if raised_by_user(error):
        error.add_note(f"(at key {key!r:.200})")


class PackGroups(Operator, frozen=True):
    """Group the pairs of `Project`, and yield batches of values and batches of pickles."""

    aggregation: Aggregation

    gives = "batches"

    @property
    def functions(self) -> tuple[object, ...]:
        return user_functions(self.aggregation)

    def run(self, items: Iterator[Pair]) -> Iterator[pa.RecordBatch]:
        buffer = GroupBuffer(task().buffer_bytes // 2)
        while (added := buffer.fill(items)) or buffer.rows:
            task().progress()
            if buffer.is_full or not added:
                # An error must not be blamed on the record that was read last.
                for keys, groups in yield_buffered(buffer.take()):
                    encoded_keys = batch_of({KEY: encode_keys(keys)}, len(keys))
                    yield from self._pickle_batches(keys, groups, encoded_keys)
                    for values in self._distinct_values(keys, groups):
                        yield from _with_keys(values, encoded_keys)

    def _pickle_batches(
        self, keys: Sequence[object], groups: Sequence[list[Any]], encoded_keys: pa.RecordBatch
    ) -> Iterator[pa.RecordBatch]:
        combine = _other_reducers(self.aggregation).combine
        dump = RowPickler().dump
        bytes_max = piece_bytes()
        pickles = []
        size = 0
        for end, (key, values) in enumerate(zip(keys, groups, strict=True), start=1):
            if len(values) >= ROWS_PER_GROUP_MIN:
                try:
                    values = list(combine(key, iter(values)))
                except Exception as error:
                    _note_key(error, key)
                    raise
            pickles.append(dump((key, values)))

            # The state of a user's aggregate may be far larger than its values.
            size += len(pickles[-1])
            if size >= bytes_max or end == len(keys):
                column = binary_column(pickles, pa.large_binary())
                yield with_columns(encoded_keys[end - len(pickles) : end], {_GROUP: column})
                pickles = []
                size = 0

    def _distinct_values(self, keys: Sequence[object], groups: Sequence[list[Any]]) -> Iterator[pa.RecordBatch]:
        """Yield a batch for each distinct count. Its column KEY has the positions of the groups."""
        group_numbers = np.repeat(np.arange(len(groups)), list(map(len, groups)))
        numbered = batch_of({KEY: number_column(group_numbers)}, len(group_numbers))
        if any(result.fold.state_may_grow for result in _other_reducers(self.aggregation).results):
            # One task still gets all values of such a reducer.
            note_hot_key(numbered, [KEY], lambda row: keys[group_numbers[row]])

        for position, state in _states(self.aggregation).items():
            result = self.aggregation.results[position]
            inputs: Iterator[Any] = chain.from_iterable(groups)
            if self.aggregation.has_tuples:
                inputs = map(itemgetter(result.column), inputs)
            values = canonical_keys(list(inputs))

            try:
                rows = with_columns(numbered, {state.values_name: distinct_keys(values)})
            except UnsupportedKey:
                # Folding the groups raises an error that names the reducer, the group and the value.
                for key, group in zip(keys, groups, strict=True):
                    self.aggregation.gather(key, group)
                raise

            is_counted = np.array([result.keeps_none or value is not None for value in values])
            if is_counted.any():
                yield GroupingSpec((KEY, state.values_name)).merge(where(rows, is_counted))


def _with_keys(values: pa.RecordBatch, encoded_keys: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Replace the positions of groups by their keys. A long key with many values needs several batches."""
    group_numbers = numbers_of(values[KEY])
    for piece in pieces(row_bytes(encoded_keys)[group_numbers], piece_bytes()):
        keys = take(encoded_keys, group_numbers[piece])
        yield with_columns(values[piece], {KEY: keys[KEY]})


class FinishPackedGroups(Operator, frozen=True):
    """Yield one record for each group, given sorted batches with the `counted_schema`."""

    finish: FinishAggregation

    takes = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[dict[str, object]]:
        aggregation = self.finish.aggregation
        names = (*self.finish.key_names, *(result.name for result in aggregation.results))
        positions = list(_states(aggregation))
        reduce = _other_reducers(aggregation).reduce
        progress = task().progress

        is_empty = True
        rows = chain.from_iterable(map(_python_rows, slices_of(items, UNPACKED_ROWS_MAX)))
        for _, group in groupby(rows, itemgetter(0)):
            is_empty = False
            key, values, counts = _read_group(group, count_columns=len(positions))
            try:
                results = reduce(key, values)
            except Exception as error:
                _note_key(error, key)
                raise

            for position, count in zip(positions, counts, strict=True):
                results.insert(position, count)
            if self.finish.key_names:
                key = with_original_zones(key)
                results[:0] = key if self.finish.is_tuple else [key]
            progress()
            yield dict(zip(names, results, strict=True))

        if is_empty:
            # Without a key, there is a result even for no records.
            yield from self.finish.run(iter(()))


def _python_rows(batch: pa.RecordBatch) -> Iterator[_Row]:
    keys, *counts, pickles = batch.columns
    count_rows = zip(*(integers_of(column).tolist() for column in counts), strict=True)
    return zip(keys.to_pylist(), unpacked(pickles), count_rows, strict=True)


def _read_group(rows: Iterator[_Row], *, count_columns: int) -> tuple[Any, Iterator[object], Sequence[int]]:
    """Return a group's key in the form in which it first occurred, the input of the other reducers, and the counts."""
    totals = [0] * count_columns
    _, unpickled, counts = next(rows)
    while unpickled is None:
        totals = list(map(add, totals, counts))
        _, unpickled, counts = next(rows)

    key, first_values = unpickled
    later_values = (value for _, (_, values), _ in rows for value in values)
    return key, chain(first_values, later_values), totals
