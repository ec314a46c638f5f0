"""The key ranges that let a merge skip files. See `dataset/operators/tables/merging.py`.

    submitter ──TableFiles──► tasks ──Footprint──► publisher (the worker that commits)

`TableFiles` lists the table's files, and `Footprint` is the merge's read set. Both describe keys by a list of intervals
for each key column. A file can hold a new key only if its interval overlaps an interval of the new keys in every
column. Tasks can thus skip most files, and the publisher can detect whether the files of another writer conflict.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import itemgetter

import msgspec
import pyarrow as pa

from jobrunner.data.formats.tabular.value_ranges import UNKNOWN, ValueRange, has_bounds
from jobrunner.lakehouse.format.scan import SnapshotScan, make_scan
from jobrunner.lakehouse.format.table import Interval, KeyRanges, TableSnapshot, as_parquet

INTERVALS_MAX = 1_024  # Per column.
_BOUND_BYTES_MAX = 128
_ABOVE_ALL_KEYS = b"\xff" * (_BOUND_BYTES_MAX + 1)


class TableFiles(msgspec.Struct, frozen=True):
    """The files of one version of a table."""

    scan: SnapshotScan
    intervals: dict[str, list[Interval]]  # Each file's interval, for the key columns that pass `has_intervals`.

    def candidates(self, keys: KeyRanges) -> list[int]:
        """Return the positions of the files that may hold one of the keys."""
        indices = list(range(len(self.scan.files)))
        for name in keys.keys() & self.intervals.keys():
            indices = [index for index in indices if _overlaps(self.intervals[name][index], keys[name])]
        return indices


NO_FILES = TableFiles(make_scan([], []), {})


def has_intervals(data_type: pa.DataType) -> bool:
    """Return True if statistics can rule out keys of this type. Floats do not qualify: statistics ignore NaN."""
    return has_bounds(data_type) and not pa.types.is_floating(data_type)


def ordered_bytes(bound: int | bytes) -> bytes:
    """Convert a bound of `value_ranges.py` to bytes that keep its order. Long values may become equal."""
    if isinstance(bound, bytes):
        return bound[:_BOUND_BYTES_MAX]

    # The offset makes every signed 128-bit integer non-negative.
    return (bound + (1 << 127)).to_bytes(16)


def table_files(snapshot: TableSnapshot, on: Sequence[str]) -> TableFiles:
    """Return a snapshot's files with their intervals of the key columns. Raises SpecError and the library's errors."""
    snapshot = as_parquet(snapshot)
    scan = snapshot.scan()
    intervals = {}
    for field in scan.stored_schema:
        if field.name in on and has_intervals(field.type):
            ranges = snapshot.value_ranges(field, scan.files)
            intervals[field.name] = [_interval_of(ranges.get(file.url, UNKNOWN)) for file in scan.files]
    return TableFiles(scan, intervals)


def _interval_of(values: ValueRange) -> Interval:
    if not values.may_have_values:
        return _ABOVE_ALL_KEYS, _ABOVE_ALL_KEYS
    # A missing bound must match every key. If the file were skipped, its keys would be inserted a second time.
    low = b""
    if isinstance(values.low, int | bytes):
        low = ordered_bytes(values.low)
    high = _ABOVE_ALL_KEYS
    if isinstance(values.high, int | bytes):
        high = ordered_bytes(values.high)
    return low, high


def _overlaps(interval: Interval, others: Sequence[Interval]) -> bool:
    low, high = interval
    first = bisect_left(others, low, key=itemgetter(1))
    return first < len(others) and others[first][0] <= high


def ranges_of_texts(column: str, texts: Iterable[str]) -> KeyRanges:
    bounds = (ordered_bytes(text.encode()) for text in texts)
    return union_of_ranges(None, {column: [(bound, bound) for bound in bounds]})


def union_of_ranges(ranges: KeyRanges | None, other: KeyRanges, *, intervals_max: int = INTERVALS_MAX) -> KeyRanges:
    """Return ranges that cover both `ranges` and `other`. The two must have the same columns."""
    earlier = ranges or {}
    return {name: _covering_intervals([*earlier.get(name, ()), *other[name]], intervals_max) for name in other}


def _covering_intervals(intervals: Iterable[Interval], count: int) -> list[Interval]:
    """Return at most `count` intervals that cover the given ones, and leave out the widest gaps between them."""
    disjoint: list[Interval] = []
    for low, high in sorted(intervals):
        if disjoint and low <= disjoint[-1][1]:
            disjoint[-1] = (disjoint[-1][0], max(high, disjoint[-1][1]))
        else:
            disjoint.append((low, high))
    if len(disjoint) <= count:
        return disjoint

    def gap_before(position: int) -> int:
        return _as_number(disjoint[position][0]) - _as_number(disjoint[position - 1][1])

    cuts = sorted(heapq.nlargest(count - 1, range(1, len(disjoint)), key=gap_before))
    return [(disjoint[start][0], disjoint[end - 1][1]) for start, end in pairwise([0, *cuts, len(disjoint)])]


def _as_number(bound: bytes) -> int:
    return int.from_bytes(bound.ljust(_BOUND_BYTES_MAX, b"\0"))
