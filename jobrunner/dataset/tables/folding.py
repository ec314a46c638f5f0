"""Reductions of one column to a value for each group. Nulls are skipped, and a group without values gives null.

Arrow's sums wrap around silently, so integers and decimals are added here, as 64-bit words.
"""

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, Mask, array_of, number_column, stored, validity
from jobrunner.data.columns.types import DIGITS_MAX, WIDE_DIGITS_MAX, value_type
from jobrunner.dataset.tables.batches import list_items
from jobrunner.dataset.tables.keys import (
    NAN_NUMBER,
    Codes,
    Groups,
    comparable,
    fit_one_word,
    float_values,
    ranks,
    stable_order,
    words_of,
)

_INT64 = np.iinfo(np.int64)
_ROW_DIGITS = 19  # A sum of up to 2**63 values has at most this many more digits than one value.


def count(column: pa.Array | None, groups: Groups) -> pa.Array:
    """Count the values, or without a column the rows."""
    ids = groups.ids
    if column is not None:
        ids = _present(ids, validity(decoded(column)))
    return number_column(np.bincount(ids, minlength=len(groups.first_rows)))


def decoded(column: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return column.dictionary_decode()
    return column


def _present(values: Integers, valid: Mask | None) -> Integers:
    if valid is None:
        return values
    return values[valid]


# --- sums ------------------------------------------------------------------------------------------------------------


def sum_type(kind: pa.DataType) -> pa.DataType | None:
    """Return a type in which no sum of these numbers or durations can overflow, or None if there is none."""
    kind = value_type(kind)
    if pa.types.is_floating(kind):
        return pa.float64()
    if not pa.types.is_decimal(kind):
        return pa.decimal128(DIGITS_MAX, 0)
    if kind.precision + _ROW_DIGITS <= DIGITS_MAX:
        return pa.decimal128(DIGITS_MAX, kind.scale)
    if kind.precision + _ROW_DIGITS <= WIDE_DIGITS_MAX:
        return pa.decimal256(WIDE_DIGITS_MAX, kind.scale)
    return None


def total(column: pa.Array, groups: Groups, kind: pa.DataType) -> pa.Array:
    """Add the values. `kind` is their `sum_type`, or int64 for counts."""
    column = decoded(column)
    size = len(groups.first_rows)
    valid = validity(column)
    has_values = None
    if valid is not None:
        has_values = np.bincount(groups.ids[valid], minlength=size) > 0
    if kind == pa.float64():
        return array_of(np.bincount(groups.ids, float_values(column), size), kind, has_values)
    words = _signed_words(column)
    width = kind.bit_width // 64
    if fit_one_word(words) and _largest_magnitude(words[:, 0]) * len(words) <= _INT64.max:
        sums = np.zeros(size, np.int64)
        np.add.at(sums, groups.ids, words[:, 0])
        return array_of(_widened(sums[:, np.newaxis], width), kind, has_values)
    return array_of(_long_sums(_widened(words, width), groups), kind, has_values)


def _signed_words(column: pa.Array) -> Integers:
    if column.type != pa.uint64():
        return words_of(comparable(column))
    low = words_of(column)
    return np.hstack([low, np.zeros_like(low)])


def _largest_magnitude(numbers: Integers) -> int:
    return max(-int(numbers.min()), int(numbers.max()))


def _widened(words: Integers, width: int) -> Integers:
    """Return the same numbers with `width` words each. If that is fewer, they must fit."""
    kept = min(width, words.shape[1])
    result = np.empty((len(words), width), np.int64)
    result[:, :kept] = words[:, :kept]
    result[:, kept:] = words[:, -1:] >> 63
    return result


def _long_sums(words: Integers, groups: Groups) -> Integers:
    """Add numbers of several words as digits of 32 bits, which leaves room for the carries of 2**31 rows."""
    digits = words.view(np.uint32)
    size = len(groups.first_rows)
    result = np.empty((size, digits.shape[1]), np.uint32)
    carries = np.zeros(size, np.int64)
    for place in range(digits.shape[1]):
        np.add.at(carries, groups.ids, digits[:, place].astype(np.int64))
        result[:, place] = carries & 0xFFFFFFFF
        carries >>= 32
    return result.view(np.int64)


class SumOverflow(ArithmeticError):
    def __init__(self, row: int, unscaled: int) -> None:
        super().__init__(row, unscaled)
        self.row = row
        self.unscaled = unscaled


def narrowed(sums: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert sums to float64, int64, a duration or a decimal of the same scale. Raises SumOverflow."""
    if kind == pa.float64():
        return sums
    words = words_of(sums)
    allowed = range(_INT64.min, _INT64.max + 1)
    if pa.types.is_decimal(kind):
        allowed = range(1 - 10**kind.precision, 10**kind.precision)
    is_long = (words[:, 1:] != words[:, :1] >> 63).any(axis=1)
    for row in np.flatnonzero(is_long).tolist():
        unscaled = int.from_bytes(words[row].tobytes(), "little", signed=True)
        if unscaled not in allowed:
            raise SumOverflow(row, unscaled)
    return array_of(_widened(words, kind.bit_width // 64), kind, validity(sums))


# --- choices ---------------------------------------------------------------------------------------------------------


def extreme(column: pa.Array, groups: Groups, *, is_largest: bool) -> pa.Array:
    """Choose the first of the smallest or of the largest values. NaN is chosen only if there is no other."""
    numbers = ranks(column)
    if is_largest:
        reversed_numbers = ~numbers
        if pa.types.is_floating(value_type(column.type)):
            reversed_numbers[numbers == NAN_NUMBER] = _INT64.max
        numbers = reversed_numbers
    rows = _present(np.arange(len(column)), validity(decoded(column)))
    ids = groups.ids[rows]
    numbers = numbers[rows]
    best = np.full(len(groups.first_rows), _INT64.max)
    np.minimum.at(best, ids, numbers)
    is_best = numbers == best[ids]
    chosen = np.full(len(best), len(column))
    np.minimum.at(chosen, ids[is_best], rows[is_best])
    return column.take(array_of(chosen, pa.int64(), chosen < len(column)))


def only_nans(floats: pa.Array) -> pa.Array:
    """Return float64 with null in the place of every value that is not NaN."""
    values = float_values(floats)
    return array_of(values, pa.float64(), np.isnan(values))


def listed(column: pa.Array, groups: Groups) -> pa.Array:
    """Collect the values of each group in order, including nulls."""
    return _lists(column, Codes(groups.ids, len(groups.first_rows)))


def joined_lists(lists: pa.Array, groups: Groups) -> pa.Array:
    items, rows = list_items(lists)
    return _lists(items, Codes(groups.ids[rows], len(groups.first_rows)))


def _lists(items: pa.Array, groups: Codes) -> pa.Array:
    offsets = np.zeros(groups.limit + 1, np.int32)
    np.cumsum(np.bincount(groups.numbers, minlength=groups.limit), out=offsets[1:])
    in_order = items.take(number_column(stable_order(groups)))
    return pa.ListArray.from_arrays(number_column(offsets), in_order)


def or_zero(counts: pa.Array) -> pa.Array:
    """Replace the nulls of an int64 column by 0."""
    valid = validity(counts)
    if valid is None:
        return counts
    return number_column(stored(counts, np.dtype(np.int64)) * valid)
