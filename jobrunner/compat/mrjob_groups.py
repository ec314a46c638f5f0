"""Grouping of a mapper's pairs before they are encoded, for counting jobs.

mrjob's protocols round-trip str and int exactly, so such pairs can be grouped and combined without encoding:

    (str, 1) ───► counted in columns ─┐
    (str, int) ─► lists in a dict ────┴─► groups, in batches of limited size
    any other pair ends the grouping

Each pair is examined before the mapper resumes, because the mapper may modify a list that it has yielded.
"""

from collections import defaultdict
from collections.abc import Iterator, Sized
from itertools import chain, islice
from typing import Any

import pyarrow as pa

from jobrunner.engine.functions.reducers import Count
from jobrunner.engine.shuffle.kernels.columns import concat_rows, keys_of, rows_bytes, values_list
from jobrunner.engine.shuffle.kernels.fold import fold_rows
from jobrunner.engine.shuffle.kernels.sorting import sort_rows
from jobrunner.engine.shuffle.map_side.batch_rows import CountedKeys
from jobrunner.engine.shuffle.map_side.buffer import KeyBuffer

Groups = Iterator[tuple[str, list[int]]]

# Sizes are estimated after this many pairs.
_BATCH_PAIRS = 1 << 10

# Keys are counted in columns that fit in the CPU cache.
_COLUMN_BYTES = 1 << 19

_DECODED_ROWS = 1 << 12
_GROUP_BYTES = 200  # The estimated memory of a group, without its values.
_VALUE_BYTES = 12  # The estimated memory of a value in a group.


class Grouper:
    """Groups a mapper's (str, int) pairs. It stops at any other pair, or once `printed` (the job's stdout) has data."""

    def __init__(self, pairs: Iterator[tuple[Any, Any]], bytes_max: int, printed: Sized) -> None:
        self.rest = pairs  # The pairs not yet grouped, which the caller must process once `is_done` is set.
        self.is_done = False
        self._bytes_max = bytes_max
        self._printed = printed
        self._has_only_ones = True

    def take(self) -> Groups | None:
        """Read about `bytes_max` bytes of pairs. Return their groups in key order, or None if there are no pairs."""
        groups = defaultdict[str, list[int]](list)
        size = 0
        counts = None
        if self._has_only_ones:
            counts = self._count_ones()
        if counts is not None:
            size = rows_bytes(counts) + len(counts) * _GROUP_BYTES
            if self._has_only_ones or self.is_done or size >= self._bytes_max:
                return _groups_of_ones(counts)
            groups.update(_groups_of_ones(counts))
            size += sum(map(len, groups.values())) * _VALUE_BYTES
        while size < self._bytes_max and not self.is_done:
            size += self._add_values(groups)
        if not groups:
            return None
        return ((key, groups.pop(key)) for key in sorted(groups))

    def _count_ones(self) -> pa.RecordBatch | None:
        """Count the leading (key, 1) pairs. Return sorted (key, count) rows, or None if there are no such pairs."""
        counter = CountedKeys(self._bytes_max // 32)
        keys = KeyBuffer(0)
        rows: list[pa.RecordBatch] = []
        size = 0

        while size < self._bytes_max and self._has_only_ones and not self.is_done:
            if new_keys := self._read_ones():
                keys.add(new_keys, are_strings=True)
                size += len(new_keys) * _VALUE_BYTES
            if keys.bytes >= _COLUMN_BYTES:
                counted = list(counter.add_encoded(keys.take().encoded))
                rows += counted
                size += sum(map(rows_bytes, counted))

        if keys.bytes:
            rows += counter.add_encoded(keys.take().encoded)
        rows += counter.take()
        rows = list(filter(len, rows))

        if not rows:
            return None
        if len(rows) == 1:
            return sort_rows(rows[0])
        return sort_rows(fold_rows(concat_rows(rows), Count()))

    def _read_ones(self) -> list[str]:
        keys: list[str] = []
        integer_one = 1
        # Locals are faster than built-ins.
        type_ = type
        str_ = str
        for key, value in islice(self.rest, _BATCH_PAIRS):
            if value is not integer_one or type_(key) is not str_:
                self.rest = chain([(key, value)], self.rest)
                self._has_only_ones = False
                return keys
            keys.append(key)
        self.is_done = len(keys) < _BATCH_PAIRS or bool(self._printed)
        return keys

    def _add_values(self, groups: dict[str, list[int]]) -> int:
        """Add the next pairs to `groups`, and return their estimated size."""
        key = None
        count = len(groups)
        for key, value in islice(self.rest, _BATCH_PAIRS):
            if type(value) is not int or type(key) is not str:
                self.rest = chain([(key, value)], self.rest)
                self.is_done = True
                return 0
            groups[key].append(value)
        self.is_done = key is None or bool(self._printed)

        # Assume that all keys are as long as the last.
        group_bytes = _GROUP_BYTES + len(key or "")
        return (len(groups) - count) * group_bytes + _BATCH_PAIRS * _VALUE_BYTES


def _groups_of_ones(counts: pa.RecordBatch) -> Groups:
    def groups(start: int) -> Groups:
        rows = counts.slice(start, _DECODED_ROWS)
        lists_of_ones = map([1].__mul__, values_list(rows.column("value")))
        return zip(keys_of(rows).to_list(), lists_of_ones, strict=True)

    return chain.from_iterable(map(groups, range(0, len(counts), _DECODED_ROWS)))
