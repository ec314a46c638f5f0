"""Comparing, numbering and hashing the rows of key columns, with the rules of `functions/keys.py`.

Each column is first reduced to integers, decimals or byte strings that compare as its values should: all NaNs are one
value above infinity, -0.0 equals 0.0, and a time is its instant. Arrow's own kernels do not follow these rules.

The key columns of each row are then combined into one integer *code*, so grouping and sorting work on a single array.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    Words,
    array_of,
    binary_contents,
    binary_scalar,
    number_column,
    numbers_of,
    numpy_type,
    offsets_of,
    python_values,
    stored,
    validity,
    wrap_binary,
)
from jobrunner.data.columns.types import is_list, value_type
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.keys import as_shuffle_key
from jobrunner.dataset.operators.tables.batches import BYTE_STRINGS, concatenated, flattened, select_columns, take
from jobrunner.dataset.operators.tables.numbering import number_values
from jobrunner.dataset.operators.tables.packing import with_nulls
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.shuffle.kernels.partition import CACHED_ROWS, hash_column, mix, partition_of
from jobrunner.engine.shuffle.kernels.sorting import sort_order as byte_order
from jobrunner.support.system.imports import pc

# The largest range of codes for one column. Multiplied by the row count, it must fit in 63 bits.
_CODES_MAX = 1 << 32

_INT64_MAX = (1 << 63) - 1
_FIXED_WIDTH_MAX = 40  # In bytes. That is enough for three encoded numbers or times.

# With at least this many rows per code, `groups_of` treats the groups as few and large.
_ROWS_PER_CODE = 16

_SAMPLED_ROWS = 1 << 13

_SIGN_BIT = np.int64(-1 << 63)
_NULL_HASH = np.uint64(0x9E3779B97F4A7C15)

# Multiplying by an odd number modulo 2**64 causes no collisions.
_ODD_FACTOR = np.uint64(0xD6E8FEB86659FD93)

_NULL_TAG = b"\1"
_VALUE_TAG = b"\2"
_NAN_NUMBER = 0x7FF8000000000000  # The integer to which `comparable` maps every NaN.


class SortKey(msgspec.Struct, frozen=True):
    name: str
    descending: bool = False
    nulls_last: bool = False


class Codes(NamedTuple):
    """A number in [0, limit) for each row. Two rows have the same number exactly if their keys are equal."""

    numbers: Integers
    limit: int


class Groups(msgspec.Struct, dict=True):
    ids: Integers  # For each row, the index of its group in `first_rows`.
    first_rows: Integers

    @cached_property
    def sizes(self) -> Integers:
        return np.bincount(self.ids, minlength=len(self.first_rows))


def is_comparable(data_type: pa.DataType) -> bool:
    """Return whether a type can be a key. This module compares the values of other types too, but slowly."""
    data_type = value_type(data_type)
    if isinstance(data_type, pa.BaseExtensionType):
        return is_comparable(data_type.storage_type)
    if pa.types.is_interval(data_type):
        return False
    is_scalar = pa.types.is_primitive(data_type) or pa.types.is_decimal(data_type) or pa.types.is_null(data_type)
    return bool(is_scalar or pa.types.is_fixed_size_binary(data_type) or data_type in BYTE_STRINGS)


def comparable(column: pa.Array) -> pa.Array:
    """Convert a column to int64, decimal128, decimal256 or byte strings, preserving equality, order and nulls."""
    data_type = column.type
    if data_type == pa.int64() or data_type in BYTE_STRINGS:
        return column
    if pa.types.is_dictionary(data_type):
        return comparable(column.dictionary_decode())
    if isinstance(column, pa.ExtensionArray):
        return comparable(column.storage)
    if pa.types.is_decimal(data_type):
        if data_type.bit_width < 128:
            return column.cast(pa.decimal128(data_type.precision, data_type.scale))
        return column
    if pa.types.is_fixed_size_binary(data_type):
        return column.cast(pa.binary())
    if pa.types.is_null(data_type) or pa.types.is_boolean(data_type):
        return column.cast(pa.int64())
    if not is_comparable(data_type):
        return _nested_keys(column)
    return array_of(_ordered_numbers(column), pa.int64(), validity(column))


def encoded_keys(values: Sequence[object], *, is_nested: bool = False) -> pa.Array:
    """Return byte strings that compare as Python values do in a shuffle, and null for None."""
    present = [value for value in values if value is not None]
    valid = None if len(present) == len(values) else np.array([value is not None for value in values], np.bool_)
    return with_nulls(encode_keys(present, is_nested), valid)


def _nested_keys(column: pa.Array) -> pa.Array:
    """Return byte strings that compare like lists, maps or structs as tuples, in which None comes first."""
    if pa.types.is_struct(column.type):
        fields = [_delimited_keys(column.field(name)) for name in sorted(field.name for field in column.type)]
        keys = joined_bytes(*fields) if fields else pa.repeat(binary_scalar(b""), len(column))
    elif is_list(column.type) or pa.types.is_map(column.type):
        items, lengths = flattened(column)
        contents, item_offsets = binary_contents(_delimited_keys(items))
        keys = wrap_binary(contents, item_offsets[offsets_of(lengths)])
    else:
        return encoded_keys(list(map(as_shuffle_key, python_values(column))))

    return keys.take(array_of(np.arange(len(keys)), pa.int64(), validity(column))) if column.null_count else keys


def _delimited_keys(column: pa.Array) -> pa.Array:
    """Return byte strings without nulls that keep the order of the values, also if further ones are appended."""
    values = comparable(column)
    if values.type in BYTE_STRINGS:
        escaped = values.cast(pa.binary())
        if len(escaped) and not binary_contents(escaped)[0].all():
            escaped = pc.replace_substring(escaped, b"\0", b"\0\xff")
        keys = joined_bytes(binary_scalar(_VALUE_TAG), escaped, binary_scalar(b"\0"))
    else:
        # Big-endian numbers with an inverted sign bit sort as bytes do.
        digits = words_of(values)[:, ::-1].astype(">i8", order="C").view(np.uint8)
        digits[:, 0] ^= 0x80
        cells = np.insert(digits, 0, ord(_VALUE_TAG), axis=1)
        keys = wrap_binary(cells.reshape(-1), np.arange(len(cells) + 1) * cells.shape[1])

    return pc.if_else(values.is_valid(), keys, binary_scalar(_NULL_TAG)) if values.null_count else keys


def joined_bytes(*parts: pa.Array | pa.Scalar) -> pa.Array:
    return pc.binary_join_element_wise(*parts, binary_scalar(b""))


def _ordered_numbers(column: pa.Array) -> Integers:
    data_type = column.type
    if pa.types.is_floating(data_type):
        # Adding 0.0 turns -0.0 into 0.0.
        floats = float_values(column) + 0.0
        bits = floats.view(np.int64)
        bits[np.isnan(floats)] = _NAN_NUMBER
        # Invert the magnitude bits of negative floats, so that they sort correctly.
        bits ^= (bits >> 63) & _INT64_MAX
        return bits
    if data_type == pa.uint64():
        shifted: Integers = stored(column, np.dtype(np.int64)) ^ _SIGN_BIT
        return shifted
    if pa.types.is_integer(data_type):
        return stored(column, numpy_type(data_type)).astype(np.int64)
    return stored(column, np.dtype(f"int{data_type.bit_width}")).astype(np.int64, copy=False)


def float_values(column: pa.Array) -> npt.NDArray[np.float64]:
    """Return floats of any width as float64, with 0.0 for nulls."""
    # Any bits may be stored under a null, such as a signalling NaN.
    with np.errstate(invalid="ignore"):
        floats = stored(column, numpy_type(column.type)).astype(np.float64, copy=False)
    valid = validity(column)
    if valid is None:
        return floats
    return np.where(valid, floats, 0.0)


def words_of(column: pa.Array) -> Integers:
    """Return int64 or decimals as rows of 64-bit words in two's complement, lowest first, with 0 for nulls."""
    width = column.type.bit_width // 64
    words: Integers = stored(column, np.dtype((np.int64, (width,)))).reshape(-1, width)
    valid = validity(column)
    if valid is None:
        return words
    return np.where(valid[:, np.newaxis], words, 0)


def fit_one_word(words: Integers) -> bool:
    if words.shape[1] == 1:
        return True
    signs = words[:, 0] >> 63
    # Word by word is faster in NumPy.
    return all(np.array_equal(higher, signs) for higher in words.T[1:])


def as_int64(column: pa.Array) -> Integers | None:
    """Return a result of `comparable` as numbers, with 0 for nulls. Return None unless all values fit in int64."""
    if column.type in BYTE_STRINGS:
        return None
    words = words_of(column)
    if not fit_one_word(words):
        return None
    return words[:, 0]


# --- codes -----------------------------------------------------------------------------------------------------------


def ranks(column: pa.Array) -> Integers:
    """Return an integer for each row that sorts like the row's value. The integers for nulls are arbitrary."""
    column = comparable(column)
    numbers = as_int64(column)
    if numbers is None:
        return _dictionary_codes(column, is_ordered=True).numbers
    return numbers


def _value_codes(column: pa.Array, valid: Mask | None, *, is_ordered: bool) -> Codes:
    """Return the codes of a result of `comparable`. The codes of nulls are arbitrary, but below the limit."""
    numbers = as_int64(column)
    if numbers is None:
        return (_fixed_width_codes(column) if is_ordered else None) or _dictionary_codes(column, is_ordered=is_ordered)
    if valid is not None:
        numbers = np.where(valid, numbers, numbers[valid.argmax()])
    low = int(numbers.min())
    limit = int(numbers.max()) - low + 1
    if limit <= _CODES_MAX:
        return Codes(numbers - low, limit)
    return _dense_codes(numbers, np.argsort(numbers))


def _fixed_width_codes(column: pa.Array) -> Codes | None:
    """Rank short byte strings of one length, such as encoded numbers, as integers. Return None for other columns."""
    if column.type != pa.binary():
        return None
    contents, offsets = binary_contents(column)
    width = int(offsets[1])
    if not 0 < width <= _FIXED_WIDTH_MAX or (np.diff(offsets) != width).any():
        return None

    codes = Codes(np.zeros(len(column), np.int64), 1)
    for digits in np.ascontiguousarray(contents.reshape(-1, width).T):
        low = digits.min()
        if (base := int(digits.max() - low) + 1) > 1:
            codes = _compacted(codes) if codes.limit * base > _INT64_MAX else codes
            codes = Codes(codes.numbers * base + (digits - low), codes.limit * base)
    return codes if codes.limit <= _CODES_MAX else _compacted(codes)


def _dictionary_codes(column: pa.Array, *, is_ordered: bool) -> Codes:
    numbering = number_values(column)
    numbers, limit = numbering
    if not is_ordered:
        return Codes(numbers, limit)
    values = column.take(number_column(numbering.first_rows()))
    is_text = values.type in BYTE_STRINGS and not values.null_count
    order = byte_order(values) if is_text else numbers_of(pc.sort_indices(values))
    rank_of_entry = np.empty(limit, np.int64)
    rank_of_entry[order] = np.arange(limit)
    return Codes(rank_of_entry[numbers], limit)


def _dense_codes(numbers: Integers, order: Integers) -> Codes:
    """Return the dense rank of each number. `order` has the row indices that sort `numbers`.

    Sorting integers is several times as fast as Arrow's hash table, unless they have only a few values.
    """
    in_order = numbers[order]
    rank_in_order = np.zeros(len(numbers), np.int64)
    np.cumsum(in_order[1:] != in_order[:-1], out=rank_in_order[1:])
    dense = np.empty_like(rank_in_order)
    dense[order] = rank_in_order
    return Codes(dense, int(rank_in_order[-1]) + 1)


def _compacted(codes: Codes) -> Codes:
    """Renumber codes without gaps, preserving their order."""
    return _dense_codes(codes.numbers, stable_order(codes))


def _key_codes(column: pa.Array, key: SortKey, *, is_ordered: bool) -> Codes:
    if pa.types.is_dictionary(column.type) and not column.null_count and len(column.dictionary) < len(column):
        # The dictionary's entries are quicker to compare than the rows.
        numbers, limit = _key_codes(column.dictionary, key, is_ordered=is_ordered)
        return Codes(numbers.take(stored(column.indices, numpy_type(column.type.index_type)).astype(np.int64)), limit)
    column = comparable(column)
    valid = validity(column)
    numbers, limit = _value_codes(column, valid, is_ordered=is_ordered)
    if key.descending:
        numbers = limit - 1 - numbers
    if valid is None:
        return Codes(numbers, limit)
    if key.nulls_last:
        return Codes(np.where(valid, numbers, limit), limit + 1)
    return Codes(np.where(valid, numbers + 1, 0), limit + 1)


def row_codes(batch: pa.RecordBatch, keys: Sequence[SortKey], *, is_ordered: bool = True) -> Codes:
    """Return a code for each row of a batch that is not empty. With `is_ordered`, they are in the order of `keys`."""
    if not keys:
        return Codes(np.zeros(len(batch), np.int64), 1)
    codes = _key_codes(batch.column(keys[0].name), keys[0], is_ordered=is_ordered)
    return _break_ties(codes, batch, keys[1:], is_ordered=is_ordered)


def _break_ties(codes: Codes, batch: pa.RecordBatch, keys: Sequence[SortKey], *, is_ordered: bool) -> Codes:
    for key in keys:
        key_codes = _key_codes(batch.column(key.name), key, is_ordered=is_ordered)
        if codes.limit * key_codes.limit > _INT64_MAX:
            codes = _compacted(codes)
            if codes.limit == len(batch):
                # There are no ties left to break.
                break
        # Skip a key that breaks no ties, because its wide range of codes would require another sort.
        if codes.limit <= len(batch) < key_codes.limit and _determines(codes, key_codes):
            continue
        codes = Codes(codes.numbers * key_codes.limit + key_codes.numbers, codes.limit * key_codes.limit)
    return codes


def _determines(codes: Codes, other: Codes) -> bool:
    """Return whether rows with equal `codes` are equal in `other` too."""
    example = np.empty(codes.limit, np.int64)
    example[codes.numbers] = other.numbers
    return bool((example[codes.numbers] == other.numbers).all())


def stable_order(codes: Codes) -> Integers:
    """Return the row numbers in the order of their codes. Equal codes keep their order."""
    rows = len(codes.numbers)
    # NumPy uses a radix sort for 8-bit and 16-bit integers.
    if codes.limit <= 1 << 16:
        return np.argsort(codes.numbers.astype(np.min_scalar_type(codes.limit - 1)), kind="stable")
    row_bits = rows.bit_length()
    if codes.limit << row_bits > _INT64_MAX:
        codes = _dense_codes(codes.numbers, np.argsort(codes.numbers))
    # With the row number in the low bits all values differ, so the much faster unstable sort gives the same result.
    packed: Integers = (codes.numbers << row_bits) | np.arange(rows)
    packed.sort()
    return packed & ((1 << row_bits) - 1)


def sort_order(batch: pa.RecordBatch, keys: Sequence[SortKey]) -> Integers:
    """Return the row numbers that stably sort a batch by one or more keys."""
    *leading, last = keys
    column = batch.column(last.name)
    numbers = None
    if pa.types.is_primitive(column.type) and not column.null_count:
        numbers = as_int64(comparable(column))
    if numbers is None or int(numbers.max()) - int(numbers.min()) < _CODES_MAX:
        return stable_order(row_codes(batch, keys))

    # Ranking wide numbers such as floats needs an extra sort. Instead, sort by their leading bits, and then fix ties.
    if last.descending:
        numbers = ~numbers
    codes = row_codes(batch, leading)
    if codes.limit > len(batch):
        codes = _compacted(codes)

    # What an int64 has left for the key.
    spare_bits = 62 - len(batch).bit_length() - codes.limit.bit_length()
    distances = (numbers - numbers.min()).view(np.uint64)
    distances >>= np.uint64(max(0, int(distances.max()).bit_length() - spare_bits))
    coarse_codes = Codes(codes.numbers << spare_bits | distances.view(np.int64), codes.limit << spare_bits)
    order = stable_order(coarse_codes)

    ties_with_next = np.diff(coarse_codes.numbers[order]) == 0
    tie_starts = np.flatnonzero(ties_with_next)
    if (numbers[order[tie_starts]] > numbers[order[tie_starts + 1]]).any():
        is_tied = np.append(ties_with_next, False) | np.append(False, ties_with_next)
        rows = order[is_tied]
        tied_keys = take(select_columns(batch, [key.name for key in keys]), rows)
        order[is_tied] = rows[stable_order(row_codes(tied_keys, keys))]
    return order


def top_rows(batch: pa.RecordBatch, keys: Sequence[SortKey], count: int) -> Integers:
    """Return the numbers of the first `count` rows in a stable sort, in ascending order. Nothing is sorted.

    The last of those rows is the *bound*. Each key is read only for the rows that have tied with it so far.
    """
    tied_rows = np.arange(len(batch))
    leading_rows = []
    for key in keys:
        if not 0 < count < len(tied_rows):
            break

        column = batch.column(key.name)
        if len(tied_rows) < len(batch):
            column = take(select_columns(batch, [key.name]), tied_rows).column(0)
        precedes, is_tied = _compare_with_bound(comparable(column), key, count)

        leading_rows.append(tied_rows[precedes])
        count -= len(leading_rows[-1])
        tied_rows = tied_rows[is_tied]
    return np.sort(np.concatenate([*leading_rows, tied_rows[:count]]))


def _compare_with_bound(column: pa.Array, key: SortKey, count: int) -> tuple[Mask, Mask]:
    """Return which values precede the `count`-th one in the order of `key`, and which equal it."""
    values = column.drop_null()
    rank = count if key.nulls_last else count - column.null_count
    if not 0 < rank <= len(values):
        is_null = is_true(column.is_null())
        return ~is_null & key.nulls_last, is_null

    select = pc.top_k_unstable if key.descending else pc.bottom_k_unstable
    bound = values[numbers_of(select(values, rank))[-1]]
    precedes = is_true((pc.greater if key.descending else pc.less)(column, bound))
    if not key.nulls_last:
        precedes |= is_true(column.is_null())
    return precedes, is_true(pc.equal(column, bound))


def _equality_codes(batch: pa.RecordBatch, names: Sequence[str]) -> Codes:
    """Return unordered codes. If numeric columns distinguish most rows, other columns are compared only for ties."""
    keys = list(map(SortKey, names))
    primitive_keys = [key for key in keys if pa.types.is_primitive(batch.column(key.name).type)]
    other_keys = [key for key in keys if key not in primitive_keys]
    if not (primitive_keys and other_keys):
        return row_codes(batch, keys, is_ordered=False)
    codes = row_codes(batch, primitive_keys)
    if codes.limit > len(batch):
        codes = _compacted(codes)

    if codes.limit < 0.75 * len(batch):
        # Many rows are tied, so compare the other columns for all rows.
        return _break_ties(codes, batch, other_keys, is_ordered=False)
    tied_rows = np.flatnonzero(np.bincount(codes.numbers)[codes.numbers] > 1)
    if not len(tied_rows):
        return codes
    tied_codes = _compacted(row_codes(take(select_columns(batch, names), tied_rows), keys, is_ordered=False))
    codes.numbers[tied_rows] = codes.limit + tied_codes.numbers
    return Codes(codes.numbers, codes.limit + tied_codes.limit)


def groups_of(batch: pa.RecordBatch, names: Sequence[str]) -> Groups:
    """Group the rows of a batch that is not empty. Null is a key like any other."""
    rows = len(batch)
    if not names:
        return Groups(np.zeros(rows, np.int64), np.zeros(1, np.int64))

    codes = _equality_codes(batch, names)
    if codes.limit > rows // _ROWS_PER_CODE and (codes.numbers[1:] >= codes.numbers[:-1]).all():  # Already sorted.
        starts = np.flatnonzero(np.append(True, codes.numbers[1:] != codes.numbers[:-1]))
        ids = np.zeros(rows, np.int64)
        ids[starts[1:]] = 1
        return Groups(np.cumsum(ids, out=ids), starts)

    if codes.limit > 4 * rows:
        # The codes are too sparse for an array with one entry per code.
        codes = _compacted(codes)

    first_rows = np.full(codes.limit, rows)
    # The first rows often have all groups.
    for end in sorted({min(rows, _ROWS_PER_CODE * codes.limit), rows}):
        np.minimum.at(first_rows, codes.numbers[:end], np.arange(end))
        is_used = first_rows < rows
        if is_used.all():
            return Groups(codes.numbers, first_rows)

    used_codes = np.flatnonzero(is_used)
    id_of_code = np.empty(codes.limit, np.int64)
    id_of_code[used_codes] = np.arange(len(used_codes))
    return Groups(id_of_code.take(codes.numbers), first_rows.take(used_codes))


def estimate_groups(batches: Sequence[pa.RecordBatch], names: Sequence[str]) -> float:
    """Estimate the number of groups from a sample of the rows. The estimate tends to be low, most of all with skew.

    Source: Chao and Lin, Nonparametric Lower Bounds for Species Richness under Sampling without Replacement, 2012.
    """
    starts = offsets_of(np.array([len(batch) for batch in batches]))
    rows = int(starts[-1])
    # Evenly spaced rows would miss the repeats of sorted keys, and adjacent rows those of keys that come in turn.
    draws = np.sort(partition_of(mix(np.arange(_SAMPLED_ROWS, dtype=np.uint64)), rows).astype(np.int64))
    chosen = draws[np.diff(draws, prepend=-1) > 0]
    chosen_by_batch = np.split(chosen, np.searchsorted(chosen, starts[1:-1]))
    samples = [
        take(select_columns(batch, names), numbers - start)
        for batch, numbers, start in zip(batches, chosen_by_batch, starts, strict=False)
    ]

    sizes = groups_of(concatenated(samples), names).sizes
    singles = np.count_nonzero(sizes == 1)
    pairs = np.count_nonzero(sizes == 2)
    unsampled_rows = rows - len(chosen)
    if not singles or not unsampled_rows:
        return len(sizes)
    unseen_groups = singles**2 / (2 * pairs + singles * len(chosen) / unsampled_rows)
    return float(len(sizes) + unseen_groups)


def group_starts(batch: pa.RecordBatch, names: Sequence[str], previous: pa.RecordBatch | None) -> Integers:
    """Return the indices of the rows at which the key changes. Row 0 is compared with the last row of `previous`."""
    keys = select_columns(batch, names)
    if previous is None:
        numbers = _equality_codes(keys, names).numbers
        return np.flatnonzero(np.diff(numbers, prepend=-1))
    last = select_columns(previous, names).slice(len(previous) - 1)
    numbers = _equality_codes(concatenated([last, keys]), names).numbers
    return np.flatnonzero(np.diff(numbers))


# --- hashes ----------------------------------------------------------------------------------------------------------


def row_hashes(batch: pa.RecordBatch, names: Sequence[str], *, seed: int = 0) -> Words:
    """Hash the keys of each row. Different seeds give independent hashes."""
    if len(batch) > CACHED_ROWS:
        starts = range(0, len(batch), CACHED_ROWS)
        return np.concatenate([row_hashes(batch.slice(start, CACHED_ROWS), names, seed=seed) for start in starts])
    hashes: Words = np.full(len(batch), seed, np.uint64)
    for name in names:
        hashes = mix((hashes + _NULL_HASH) ^ _value_hashes(comparable(batch.column(name))))
    return hashes


def fingerprints(columns: Sequence[pa.Array]) -> Integers:
    """Return a 64-bit hash of each row. The hash of a single int64 column is its value."""
    hashes = _value_hashes(comparable(columns[0]))
    for column in columns[1:]:
        hashes = multiplicative_hash(hashes.view(np.int64)) + _value_hashes(comparable(column))
    return hashes.view(np.int64)


def multiplicative_hash(numbers: Integers) -> Words:
    """Hash integers without collisions, with evenly distributed high bits. This is faster than `mix`."""
    words = numbers.view(np.uint64)
    hashes: Words = words >> np.uint64(32)
    hashes ^= words
    hashes *= _ODD_FACTOR
    return hashes


def _value_hashes(column: pa.Array) -> Words:
    valid = validity(column)
    if valid is not None:
        hashes: Words = np.full(len(column), _NULL_HASH)
        hashes[valid] = _value_hashes(column.drop_null())
        return hashes
    if column.type in BYTE_STRINGS:
        return hash_column(column)
    words = words_of(column).view(np.uint64)
    hashes = words[:, 0]
    for place in range(1, words.shape[1]):
        hashes = mix(hashes) ^ words[:, place]
    return hashes
