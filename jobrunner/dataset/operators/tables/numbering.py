"""Numbering the distinct values of a column, in the order of their first rows.

Arrow's hash table copies each distinct value, and copies all of them again whenever it grows. With millions of long
texts, most of its time goes to the kernel, which must clear that new memory. Sorting their hashes needs a few integers
for each row instead.
"""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, Mask, number_column, numbers_of
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.tables.batches import BYTE_STRINGS
from jobrunner.engine.shuffle.kernels.partition import CACHED_ROWS, hash_column
from jobrunner.support.system.imports import pc

_MANY_ROWS_MIN = 1 << 18

# A sample of n rows from d equally frequent values has about n² / 2d repeats. These numbers mean 130,000 values.
_SAMPLE_ROWS = 1 << 13
_SAMPLE_REPEATS_MAX = 256


class Numbering(NamedTuple):
    """For each row, the index of its value among the column's distinct values."""

    numbers: Integers
    values: int  # How many distinct values there are.

    def first_rows(self) -> Integers:
        """Return the row in which each value first occurs."""
        rows = np.empty(self.values, np.int64)
        # Of several assignments to one index, the last one stays.
        rows[self.numbers[::-1]] = np.arange(len(self.numbers))[::-1]
        return rows


def number_values(column: pa.Array) -> Numbering:
    """Return the same numbers as Arrow's `dictionary_encode`, with null as a value."""
    is_text = column.type in BYTE_STRINGS and not column.null_count
    if is_text and _has_many_values(column):
        return number_by_hashes(column)
    return _number_with_arrow(column)


def _has_many_values(column: pa.Array) -> bool:
    """Guess whether Arrow's table would outgrow the CPU cache. Until it does, it is up to four times as fast."""
    if len(column) < _MANY_ROWS_MIN:
        return False
    # Adjacent rows, because evenly spaced ones would miss the repeats of a sorted column.
    sample = column.slice(len(column) // 2, _SAMPLE_ROWS)
    return len(sample) - len(sample.unique()) <= _SAMPLE_REPEATS_MAX


def number_by_hashes(column: pa.Array) -> Numbering:
    """Return `number_values` for a column of text or bytes without nulls."""
    rows = np.arange(len(column))
    first_equal = _first_row_with_same_hash(column)

    # Different values can share a hash. Few rows differ from the first with their hash, so Arrow numbers those.
    repeats = np.flatnonzero(first_equal != rows)
    collided = repeats[~_are_equal(column, repeats, first_equal[repeats])]
    among_collided = _number_with_arrow(column.take(number_column(collided)))
    first_equal[collided] = collided[among_collided.first_rows()[among_collided.numbers]]

    is_first = first_equal == rows
    number_of_first = np.cumsum(is_first) - 1
    return Numbering(number_of_first[first_equal], int(np.count_nonzero(is_first)))


def _number_with_arrow(column: pa.Array) -> Numbering:
    encoded = pc.dictionary_encode(column, null_encoding="encode")
    return Numbering(numbers_of(encoded.indices).astype(np.int64), len(encoded.dictionary))


def _first_row_with_same_hash(column: pa.Array) -> Integers:
    packed = hash_column(column).view(np.int64)

    # With the row number in the low bits, a plain sort of integers puts each hash's first row before its others.
    row_bits = len(column).bit_length()
    packed <<= row_bits
    packed |= np.arange(len(column))
    packed.sort()
    hashes = packed >> row_bits
    rows = packed & ((1 << row_bits) - 1)

    run_starts = np.flatnonzero(np.append(True, hashes[1:] != hashes[:-1]))
    first_rows = np.empty_like(rows)
    first_rows[rows] = np.repeat(rows[run_starts], np.diff(run_starts, append=len(rows)))
    return first_rows


def _are_equal(column: pa.Array, left_rows: Integers, right_rows: Integers) -> Mask:
    are_equal = np.empty(len(left_rows), np.bool_)
    for start in range(0, len(left_rows), CACHED_ROWS):
        some = slice(start, start + CACHED_ROWS)
        left = column.take(number_column(left_rows[some]))
        right = column.take(number_column(right_rows[some]))
        are_equal[some] = is_true(pc.equal(left, right))
    return are_equal
