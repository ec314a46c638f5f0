"""Functions of the stages that only move shuffle rows, and of those that sample keys for TotalOrder().

    parent ─┬─► sample ─► bounds ─┐ (broadcast)
            └─────────────────► ranges ─► reduce

The submitter can sample only the job's input. To sort the output of a later stage, that stage stores it unpartitioned,
and the `ranges` stage partitions it once the range bounds are known. No user function runs twice.
Shuffle rows are pairs encoded as Arrow columns. With `takes="stored"`, a function gets them without decoding.
Submitters import this module, so it must not import pyarrow or numpy at the top.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.total_order import (
    BOUND_BYTES_MAX,
    SORTED_KEYS_PER_PARTITION,
    StrideSampler,
    choose_range_bounds,
    task_sample_size,
)
from jobrunner.engine.functions.traits import stage_function

if TYPE_CHECKING:
    import pyarrow as pa

# The default sample sizes: per task, per stage, and after merging. A stage with many reducers takes larger samples.
_TASK_KEYS = 512
_STAGE_KEYS = 65_536
_MERGED_KEYS = 8_192


@stage_function(takes="stored", gives="shuffle_rows")
class RowForwarder(msgspec.Struct, frozen=True):
    """A map function that passes on shuffle rows as they are. With `by_range`, its stage partitions them by range."""

    by_range: bool = False

    def __call__(self, stored: list[Iterable["pa.RecordBatch"]]) -> Iterator["pa.RecordBatch"]:
        return chain.from_iterable(stored)


@stage_function(takes="stored", gives="records")
class KeySampler(msgspec.Struct, frozen=True):
    """A map function that emits evenly spaced keys of sorted rows, with the number of rows that each stands for."""

    is_composite: bool  # Each key is followed by a value, as CountDistinct() encodes it.

    def __call__(self, stored: list[Iterable["pa.RecordBatch"]]) -> Iterator[tuple[bytes, int]]:
        from jobrunner.engine.shuffle.kernels.columns import key_prefixes

        current = task()
        target_size = task_sample_size(
            tasks=current.stage_tasks, reducers=current.reducers_max, stage_keys=_STAGE_KEYS, default_size=_TASK_KEYS
        )
        sampler = StrideSampler(target_size, current.partition)
        sample: list[bytes] = []
        for rows in chain.from_iterable(stored):
            if self.is_composite:
                keys = key_prefixes(rows.column("key"))
            else:
                keys = rows.column("key")
            retained, chosen = sampler.advance(len(keys))
            sample = sample[retained] + [keys[row].as_py()[:BOUND_BYTES_MAX] for row in chosen]
        yield from ((key, sampler.stride) for key in sample)


@stage_function(takes="records", gives="records")
def merge_samples(groups: Iterator[tuple[bytes, Iterator[int]]]) -> Iterator[tuple[bytes, None]]:
    """Reduce the samples of all tasks to one of bounded size, in which each key stands for the same number of rows."""
    merged_keys = max(_MERGED_KEYS, SORTED_KEYS_PER_PARTITION * task().reducers_max)
    sample: list[bytes] = []
    stride = 1
    rows_seen = 0
    for key, weights in groups:
        rows_seen += sum(weights)
        while rows_seen // stride > 2 * merged_keys:
            sample = sample[::2]
            stride *= 2
        target_size = (rows_seen + stride - 1) // stride
        sample += [key] * (target_size - len(sample))
    yield from ((key, None) for key in sample)


def sampled_range_bounds(reducers: int) -> list[bytes]:
    """Return the range bounds for a task whose only broadcast edge carries the result of `merge_samples`."""
    (read,) = task().broadcasts.values()
    return choose_range_bounds((key for key, _ in read()), reducers)
