"""Reductions of one column to a value for each group. Nulls are skipped, and a group without values gives null.

Arrow's sums wrap around silently, so integers and decimals are added here, as 64-bit words.
`Groups.ids` and `Codes.numbers` both hold the group of each row, and `Codes.limit` is the number of groups.
"""

from fractions import Fraction

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    array_of,
    batch_of,
    decoded,
    number_column,
    numbers_of,
    python_values,
    validity,
)
from jobrunner.data.columns.types import DIGITS_MAX, UNITS, WIDE_DIGITS_MAX, is_list, value_type
from jobrunner.dataset.expressions.exact_numbers import WORD_DIGITS
from jobrunner.dataset.operators.tables.batches import BYTE_STRINGS, list_items
from jobrunner.dataset.operators.tables.keys import (
    Codes,
    Groups,
    SortKey,
    comparable,
    fit_one_word,
    float_values,
    ranks,
    sort_order,
    stable_order,
    words_of,
)
from jobrunner.engine.shuffle.kernels.sorting import first_words
from jobrunner.support.errors import NonRetryableError

# "mean" is relative to "origin", one of the group's values, to keep precision for large values that are close together.
MOMENTS = pa.struct(dict.fromkeys(("count", "origin", "mean", "squared_deviations"), pa.float64()))

_INT64 = np.iinfo(np.int64)

# A sum of up to 2**63 values has at most this many more digits than one value.
_SUM_EXTRA_DIGITS = 19


def count(column: pa.Array | None, groups: Groups) -> pa.Array:
    """Count the non-null values of each group, or its rows if `column` is None."""
    if column is None or (valid := validity(decoded(column))) is None:
        return number_column(groups.sizes)
    return number_column(np.bincount(groups.ids[valid], minlength=len(groups.first_rows)))


def _without_nulls(values: Integers, valid: Mask | None) -> Integers:
    if valid is None:
        return values
    return values[valid]


# --- sums ------------------------------------------------------------------------------------------------------------


def sum_type(data_type: pa.DataType) -> pa.DataType:
    """Return a type in which no sum of these numbers or durations can overflow, or else the widest decimal."""
    data_type = value_type(data_type)
    if pa.types.is_floating(data_type):
        return pa.float64()
    if not pa.types.is_decimal(data_type):
        return pa.decimal128(DIGITS_MAX, 0)
    if data_type.precision + _SUM_EXTRA_DIGITS <= DIGITS_MAX:
        return pa.decimal128(DIGITS_MAX, data_type.scale)
    return pa.decimal256(WIDE_DIGITS_MAX, data_type.scale)


def total(column: pa.Array, groups: Groups, data_type: pa.DataType) -> pa.Array:
    """Sum the values of each group. `data_type` is their `sum_type`, or int64 for counts."""
    column = decoded(column)
    size = len(groups.first_rows)
    valid = validity(column)
    has_values = None
    if valid is not None:
        has_values = np.bincount(groups.ids[valid], minlength=size) > 0

    if data_type == pa.float64():
        return array_of(np.bincount(groups.ids, float_values(column), size), data_type, has_values)

    words = _signed_words(column)
    width = data_type.bit_width // 64
    low = np.ascontiguousarray(words[:, 0])
    is_narrow = pa.types.is_decimal(column.type) and column.type.precision <= WORD_DIGITS
    if (is_narrow or fit_one_word(words)) and _largest_magnitude(low) * len(words) <= _INT64.max:
        sums = np.zeros(size, np.int64)
        if size == 1:
            sums += low.sum()
        else:
            np.add.at(sums, groups.ids, low)
        return array_of(_resize_words(sums[:, np.newaxis], width), data_type, has_values)

    # Sums of the widest type get an extra word, to detect overflow.
    is_widest = data_type.bit_width == 256 and words.shape[1] == width
    sums = _multiword_sums(_resize_words(words, width + is_widest), groups)
    if is_widest and not fit_one_word(sums[:, -2:]):
        raise NonRetryableError(f"aggregate: a sum overflows {data_type}; cast the values to float64")
    return array_of(sums[:, :width], data_type, has_values)


def _signed_words(column: pa.Array) -> Integers:
    if column.type != pa.uint64():
        return words_of(comparable(column))
    low = words_of(column)
    return np.hstack([low, np.zeros_like(low)])


def _largest_magnitude(numbers: Integers) -> int:
    return max(-int(numbers.min()), int(numbers.max()))


def _resize_words(words: Integers, width: int) -> Integers:
    """Sign-extend or truncate numbers to `width` words each. The numbers must fit in that width."""
    copied_words = min(width, words.shape[1])
    result = np.empty((len(words), width), np.int64)
    result[:, :copied_words] = words[:, :copied_words]
    result[:, copied_words:] = words[:, -1:] >> 63
    return result


def _multiword_sums(words: Integers, groups: Groups) -> Integers:
    """Sum multiword integers 32 bits at a time, so that an int64 has room for the carries of 2**31 rows."""
    half_words = words.view(np.uint32)
    size = len(groups.first_rows)
    result = np.empty((size, half_words.shape[1]), np.uint32)
    carries = np.zeros(size, np.int64)
    for place in range(half_words.shape[1]):
        np.add.at(carries, groups.ids, half_words[:, place].astype(np.int64))
        result[:, place] = carries & 0xFFFFFFFF
        carries >>= 32
    return result.view(np.int64)


class SumOverflow(ArithmeticError):
    def __init__(self, row: int, unscaled: int) -> None:
        super().__init__(row, unscaled)
        self.row = row
        self.unscaled = unscaled


def cast_sums(sums: pa.Array, data_type: pa.DataType) -> pa.Array:
    """Convert sums to float64, int64, a duration or a decimal of the same scale. Raises SumOverflow."""
    if data_type == pa.float64():
        return sums
    words = words_of(sums)
    allowed = range(_INT64.min, _INT64.max + 1)
    if pa.types.is_decimal(data_type):
        allowed = range(1 - 10**data_type.precision, 10**data_type.precision)
    exceeds_one_word = (words[:, 1:] != words[:, :1] >> 63).any(axis=1)
    for row in np.flatnonzero(exceeds_one_word).tolist():
        unscaled = int.from_bytes(words[row].tobytes(), "little", signed=True)
        if unscaled not in allowed:
            raise SumOverflow(row, unscaled)
    return array_of(_resize_words(words, data_type.bit_width // 64), data_type, validity(sums))


def moments(column: pa.Array, groups: Groups) -> pa.Array:
    """Return the `MOMENTS` of each group, from float64 values or from partial `MOMENTS`.

    Source: Chan, Golub and LeVeque, Updating Formulae and a Pairwise Algorithm for Computing Sample Variances, 1979.
    """
    ids = groups.ids
    size = len(groups.first_rows)
    if column.type == MOMENTS:
        counts, origins, means, squares = map(float_values, column.flatten())
    else:
        counts = numbers_of(column.is_valid()).astype(np.float64)
        origins = float_values(column)
        means = squares = np.zeros(len(column))
    origin = np.zeros(size)
    is_used = counts > 0
    origin[ids[is_used]] = origins[is_used]
    with np.errstate(invalid="ignore", over="ignore"):
        means = np.where(is_used, origins - origin[ids] + means, 0)
        count = np.bincount(ids, counts, size)
        mean = np.bincount(ids, counts * means, size) / np.maximum(count, 1)
        square = np.bincount(ids, squares + counts * (means - mean[ids]) ** 2, size)
    return pa.StructArray.from_arrays(list(map(number_column, (count, origin, mean, square))), fields=list(MOMENTS))


def mean_durations(sums: pa.Array, counts: Integers, *, unit: str, data_type: pa.DataType) -> pa.Array:
    """Divide sums of durations in `unit` by their counts, rounding to the unit of `data_type`. Raises SumOverflow."""
    factor = 1_000 ** (UNITS.index(data_type.unit) - UNITS.index(unit))
    means = np.zeros(len(counts), np.int64)
    for row, (total, count) in enumerate(zip(python_values(sums), counts.tolist(), strict=True)):
        mean = round(Fraction(int(total or 0) * factor, count or 1))
        if abs(mean) > _INT64.max:
            raise SumOverflow(row, mean)
        means[row] = mean
    return array_of(means, data_type, counts > 0)


# --- selections ------------------------------------------------------------------------------------------------------


def _sort_ranks(column: pa.Array, *, is_largest: bool) -> Integers:
    """Return ranks for sorting in ascending order, or in descending order with `is_largest`. NaN is always last."""
    numbers = ranks(column)
    if is_largest:
        numbers = ~numbers
    if not pa.types.is_integer(column.type) and (has_nan := _contains_nan(column)).any():
        return np.where(has_nan, _INT64.max, numbers)
    return numbers


def _contains_nan(column: pa.Array) -> Mask:
    if pa.types.is_floating(value_type(column.type)):
        return np.isnan(float_values(decoded(column)))
    has_nan = np.zeros(len(column), np.bool_)
    if is_list(column.type):
        items, rows = list_items(column)
        has_nan[rows[_contains_nan(items)]] = True
    return has_nan


def top_k(column: pa.Array, groups: Codes, count: int) -> pa.Array:
    """List the largest values of each group in descending order. NaN is listed only if there is no other value."""
    rows = _without_nulls(np.arange(len(column)), validity(decoded(column)))
    has_nan = _contains_nan(column)[rows]
    if has_nan.any():
        has_others = np.bincount(groups.numbers[rows[~has_nan]], minlength=groups.limit) > 0
        rows = rows[~(has_nan & has_others[groups.numbers[rows]])]
    if len(rows):
        numbers = _sort_ranks(column, is_largest=True)
        rows = rows[_may_be_lowest(numbers[rows], Codes(groups.numbers[rows], groups.limit), count)]
        keys = batch_of(
            {"group": number_column(groups.numbers[rows]), "value": number_column(numbers[rows])}, len(rows)
        )
        rows = rows[sort_order(keys, [SortKey("group"), SortKey("value")])]
        ids = groups.numbers[rows]
        sizes = np.bincount(ids)
        rows = rows[np.arange(len(rows)) - (np.cumsum(sizes) - sizes)[ids] < count]
    return _lists(column.take(number_column(rows)), Codes(groups.numbers[rows], groups.limit))


def _may_be_lowest(numbers: Integers, groups: Codes, count: int) -> Mask:
    """Return a mask of the candidates for the `count` lowest numbers of each group, without sorting.

    Each group is divided into `count` subsets. A number that exceeds the minima of all subsets cannot qualify.
    """
    if count * groups.limit > len(numbers):
        return np.ones(len(numbers), np.bool_)
    minima = np.full(count * groups.limit, _INT64.max)
    np.minimum.at(minima, np.arange(len(numbers)) % count * groups.limit + groups.numbers, numbers)
    bounds: Integers = minima.reshape(count, -1).max(axis=0)
    return numbers <= bounds[groups.numbers]


def min_or_max(column: pa.Array, groups: Groups, *, is_largest: bool) -> pa.Array:
    """Return each group's minimum or maximum: the first of equal values, and NaN only if all values are NaN."""
    # The profile of a wide table makes thousands of calls for each batch, all with a single group.
    if len(groups.first_rows) == 1 and pa.types.is_primitive(column.type) and column.null_count < len(column):
        values = column.drop_null() if column.null_count else column
        if pa.types.is_integer(values.type):
            numbers = numbers_of(values)
            row = int(numbers.argmax() if is_largest else numbers.argmin())
        else:
            row = int(_sort_ranks(values, is_largest=is_largest).argmin())

        # A slice would keep the whole column in memory.
        return pa.concat_arrays([values.slice(row, 1)])

    group_count = len(groups.first_rows)
    valid = validity(decoded(column))
    rows = _without_nulls(np.arange(len(column)), valid)
    ids = _without_nulls(groups.ids, valid)
    if column.type in BYTE_STRINGS and len(rows):
        rows, ids = _best_texts(column, rows, ids, group_count, is_largest=is_largest)
    else:
        numbers = _without_nulls(_sort_ranks(column, is_largest=is_largest), valid)
        is_best = _is_lowest(numbers, ids, group_count)
        rows, ids = rows[is_best], ids[is_best]

    first_best_rows = np.full(group_count, len(column))
    np.minimum.at(first_best_rows, ids, rows)
    return column.take(array_of(first_best_rows, pa.int64(), first_best_rows < len(column)))


def _is_lowest(numbers: Integers, ids: Integers, group_count: int) -> Mask:
    lowest = np.full(group_count, _INT64.max)
    np.minimum.at(lowest, ids, numbers)
    is_lowest: Mask = numbers == lowest[ids]
    return is_lowest


def _best_texts(
    column: pa.Array, rows: Integers, ids: Integers, group_count: int, *, is_largest: bool
) -> tuple[Integers, Integers]:
    """Return those of the `rows` and their `ids` that have the best text of their group.

    Ranking sorts the texts, which is slow. Their first eight bytes decide most groups, so only the ties are ranked.
    """
    # Flipping the sign bit makes signed integers sort as the unsigned words do.
    prefixes = first_words(column)[rows].view(np.int64) ^ _INT64.min
    is_best = _is_lowest(~prefixes if is_largest else prefixes, ids, group_count)
    rows, ids = rows[is_best], ids[is_best]

    numbers = np.zeros(len(rows), np.int64)
    is_tied = np.bincount(ids)[ids] > 1
    if is_tied.any():
        numbers[is_tied] = _sort_ranks(column.take(number_column(rows[is_tied])), is_largest=is_largest)
    is_best = _is_lowest(numbers, ids, group_count)
    return rows[is_best], ids[is_best]


def only_nans(floats: pa.Array) -> pa.Array:
    """Keep the NaNs, and replace all other values with null."""
    values = float_values(floats)
    return array_of(values, pa.float64(), np.isnan(values))


def collect_lists(column: pa.Array, groups: Groups) -> pa.Array:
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
