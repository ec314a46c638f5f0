"""Distinct counts over all records, in many tasks. Each task counts the values in its own buckets.

Project ─► ByValueBucket ─► shuffle ─► CountBuckets ─► shuffle ─► FinishAggregation, which adds up the counts
"""

import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import reduce
from typing import cast

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import object_reuse
from jobrunner.dataset.operators import Group, Operator, Pair
from jobrunner.dataset.records.folds import Partials, fold_of
from jobrunner.dataset.records.grouping import Aggregation
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.reducers import Count, CountDistinct
from jobrunner.engine.functions.traits import user_functions

_BUCKETS = 1_024
_VALUE_BYTES = 100  # The memory of a buffered value, apart from its length.

# A shuffle key has the position of a distinct count among the reducers, and a bucket. This one is for all the others.
_OTHER_REDUCERS = (-1, 0)


def _positions(aggregation: Aggregation) -> list[int]:
    return [position for position, result in enumerate(aggregation.results) if type(result.reducer) is CountDistinct]


class ByValueBucket(Operator, frozen=True):
    """Fold the pairs of `Project`, and emit the encoded values of distinct counts by their hashes."""

    aggregation: Aggregation

    @property
    def functions(self) -> tuple[object, ...]:
        return user_functions(self.aggregation)

    def run(self, items: Iterator[Pair]) -> Iterator[Pair]:
        seen = {position: dict[bytes, None]() for position in _positions(self.aggregation)}
        size = 0
        for partials in self.aggregation.combine((), _copied_values(items)):
            for position, values in seen.items():
                for state in cast("tuple[list[bytes], ...]", partials[position]):
                    values.update(dict.fromkeys(state))
                    size += sum(map(len, state)) + _VALUE_BYTES * len(state)
                partials[position] = ()

            if any(partials):
                yield _OTHER_REDUCERS, partials
            if size > task().buffer_bytes // 2:
                yield from _drain(seen)
                size = 0
        yield from _drain(seen)


def _copied_values(pairs: Iterator[Pair]) -> Iterator[object]:
    """Yield values that are safe to buffer, although a function may change and yield the same object again."""
    copy_if_mutable = object_reuse.copy_if_mutable
    for _, value in pairs:
        yield value if type(value) is Partials else copy_if_mutable(value)


def _drain(seen: dict[int, dict[bytes, None]]) -> Iterator[Pair]:
    for position, values in seen.items():
        buckets = defaultdict[int, list[bytes]](list)
        for value in values:
            buckets[zlib.crc32(value) % _BUCKETS].append(value)
        values.clear()
        yield from (((position, number), bucket) for number, bucket in buckets.items())


class CountBuckets(Operator, frozen=True):
    """Emit partial results with the number of values in the task's buckets, and pass on those of the other reducers."""

    reducer_count: int

    def run(self, items: Iterator[Group]) -> Iterator[Pair]:
        fold = fold_of(CountDistinct())
        counts = Counter[int]()
        for key, states in items:
            if key == _OTHER_REDUCERS:
                yield from (((), partials) for partials in states)
            else:
                position, _ = key
                counts[position] += fold.finish(reduce(fold.merge, states))

        yield (), Partials((counts[position],) if position in counts else () for position in range(self.reducer_count))


def adding_counts(aggregation: Aggregation) -> Aggregation:
    """Return the aggregation that finishes the partial results of `CountBuckets`."""
    results = list(aggregation.results)
    for position in _positions(aggregation):
        results[position] = replace(results[position], fold=Count())
    return replace(aggregation, results=tuple(results))
