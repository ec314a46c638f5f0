"""Reduction of one partition's sorted runs to output pairs, in key order."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa

from jobrunner.engine.functions.aggregate import Aggregate, defines, is_fold
from jobrunner.engine.functions.reducers import Count, CountDistinct, Identity
from jobrunner.engine.functions.user_function import UserFunction, prepare_function
from jobrunner.engine.shuffle.files.merge import fold_batches, merge_all, sort_group
from jobrunner.engine.shuffle.files.runs import SortedRun
from jobrunner.engine.shuffle.kernels.columns import (
    concat_rows,
    cut_rows,
    keys_of,
    plain_columns,
    rows_bytes,
    values_list,
)
from jobrunner.engine.shuffle.kernels.fold import count_distinct, fold_rows, fold_sorted, kernel_for
from jobrunner.engine.shuffle.kernels.groups import NO_KEY, GroupIterator, with_first_keys
from jobrunner.engine.shuffle.kernels.sorting import sort_order, sorted_chunks
from jobrunner.support.spec.plan_values import ShufflePlan

_EACH_GROUP = UserFunction("groups", lambda key, values: ((key, values),), is_plain_generator=True)


def reduce_partition(
    runs: Sequence[SortedRun], reducer: object, limits: ShufflePlan, scratch: Path, groups: GroupIterator | None = None
) -> Iterator[Any]:
    """Yield the output pairs of one reducer.

    `runs` must be in map order. `scratch` is a directory for multi-pass merges. With an aggregate, the
    runs must contain its states, so the maps must have used it as their combiner.

    Any other reducer is user code. Its setup() and close() run, and `groups` calls it for each key, unless it is a
    stage function, which is called once with all of the task's input.

    Raises CorruptData, BadValue, BadResult, and propagates exceptions from user code.
    """
    groups = groups or GroupIterator()
    if is_fold(reducer):
        return _finish(_folded_runs(runs, reducer, limits, scratch), reducer, groups)
    function = prepare_function(reducer, "reduce")
    sorter = None
    if limits.sort_values:
        sorter = partial(sort_group, limits, scratch)
    batches = merge_all(runs, limits, scratch)
    if not function.traits.is_stage_function:
        results = groups.apply(function, batches, sorter)
    elif function.traits.takes == "batches":
        results = function.call(map(_as_columns, batches))
    else:
        results = function.call(groups.apply(_EACH_GROUP, batches, sorter))
    return function.with_setup_and_close(results)


def reduce_rows(
    runs: Sequence[SortedRun], reducer: "Aggregate | Identity", limits: ShufflePlan, scratch: Path
) -> Iterator[pa.RecordBatch]:
    """Yield the output as (key, value) rows. Requires `gives_rows(reducer)`."""
    if is_fold(reducer):
        return _folded_runs(runs, reducer, limits, scratch)
    # Equal keys, such as 1 and 1.0, get one form.
    return with_first_keys(merge_all(runs, limits, scratch))


def _as_columns(rows: pa.RecordBatch) -> pa.RecordBatch:
    columns = plain_columns(rows)
    assert columns is not None, "a function that takes batches needs plain keys and values"
    return pa.record_batch(list(columns), ["key", "value"])


def gives_rows(reducer: object) -> bool:
    """Return True if the reducer's rows are its final output, with no need to convert them to Python values."""
    if is_fold(reducer):
        return not defines(reducer, "finish") and not defines(reducer, "deserialize")
    return isinstance(reducer, Identity)


def pairs_of(rows: pa.RecordBatch) -> Iterator[tuple[Any, Any]]:
    return zip(keys_of(rows).to_list(), values_list(rows.column("value")), strict=True)


def _folded_runs(
    runs: Sequence[SortedRun], reducer: Aggregate, limits: ShufflePlan, scratch: Path
) -> Iterator[pa.RecordBatch]:
    """Yield one row for each key, in key order, with the key's values folded (combined) by the reducer.

    If all rows fit in memory, they are folded first, which leaves fewer to sort. Either way, rows with equal keys are
    folded in the order of `runs`, so the result is the same.
    """
    rows = _rows_that_fit(runs, limits)
    if rows is None or not kernel_for(reducer, rows.column("value")):
        yield from merge_all(runs, limits, scratch, reducer)
        return
    if len(runs) == 1:
        yield from cut_rows(fold_sorted(rows, reducer), rows_max=limits.batch_rows_max, bytes_max=limits.batch_bytes)
        return
    folded = fold_rows(rows, reducer)
    yield from sorted_chunks(folded, sort_order(folded.column("key")))


def _rows_that_fit(runs: Sequence[SortedRun], limits: ShufflePlan) -> pa.RecordBatch | None:
    """Return the rows of all runs in order. Return None if there are none, or if they exceed half of the buffer."""
    batches = []
    size = 0
    for batch in chain.from_iterable(run.batches() for run in runs):
        batches.append(batch)
        size += rows_bytes(batch)
        # Concatenating the batches doubles memory use.
        if size > limits.buffer_bytes // 2:
            return None
    if not batches:
        return None
    return concat_rows(batches)


def _finish(
    batches: Iterator[pa.RecordBatch], reducer: Aggregate, groups: GroupIterator
) -> Iterator[tuple[object, object]]:
    """Convert folded batches with distinct keys to output pairs. `groups` holds the current key, for errors."""
    # The rows of CountDistinct have one key for each distinct (key, value) pair.
    if isinstance(reducer, CountDistinct):
        batches = fold_batches(map(count_distinct, batches), Count())
        reducer = Count()
    for rows in batches:
        for key, data in pairs_of(rows):
            groups.key = key
            yield key, reducer.finish(reducer.deserialize(data))
        groups.key = NO_KEY
