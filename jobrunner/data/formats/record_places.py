"""Where the records of a block are, also after some have been dropped."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from itertools import chain, pairwise
from typing import TYPE_CHECKING

from jobrunner.data.formats.lazy_imports import arrow, np, pa

if TYPE_CHECKING:
    from jobrunner.data.columns.arrow import Integers


def line_starts(data: bytes, *, quote: str = "", blank: bytes = b"") -> Integers:
    """Return the offsets of the lines that start outside quotes, except those that consist of the bytes `blank`."""
    codes = np.frombuffer(data, np.uint8)
    ends = np.flatnonzero(codes[:-1] == ord("\n"))
    if quote and quote.encode() in data:
        ends = ends[np.searchsorted(np.flatnonzero(codes == ord(quote)), ends) % 2 == 0]
    starts = np.concatenate([[0], ends + 1, [len(data)]])
    suspects = np.flatnonzero(codes[starts[:-1]] <= ord(" ")).tolist() if data and blank else []
    blank_lines = [line for line in suspects if not data[starts[line] : starts[line + 1]].strip(blank)]
    return np.delete(starts[:-1], blank_lines)


def index_among(dropped: Sequence[int], number: int) -> int:
    """Return the index that a remaining record had before the records at these ascending indices were dropped."""
    return number + bisect_right(range(len(dropped)), number, key=lambda count: dropped[count] - count)


def without_indices[T](records: list[T], dropped: Collection[int]) -> list[T]:
    if not dropped:
        return records
    cuts = pairwise([-1, *sorted(dropped), len(records)])
    return list(chain.from_iterable(records[before + 1 : end] for before, end in cuts))


def without_rows(batch: pa.RecordBatch, dropped: Collection[int]) -> pa.RecordBatch:
    if not dropped:
        return batch
    is_kept = np.ones(len(batch), bool)
    is_kept[list(dropped)] = False
    return batch.filter(arrow.array_of(is_kept, pa.bool_()))
