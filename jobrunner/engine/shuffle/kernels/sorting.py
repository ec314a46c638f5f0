"""Stable sort of rows by encoded key, several times faster than comparing whole keys.

    1. Skip the prefix common to all keys.
    2. Read the next bytes of each key as one integer (a word), and sort the words together with the row numbers.
    3. Rows with equal words are ties. Repeat step 2 for them on the following bytes.

If many keys repeat, only the distinct keys are sorted.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Integers, Words, binary_column, number_column, numbers_of
from jobrunner.engine.functions.keys import fixed_width
from jobrunner.engine.shuffle.kernels.columns import as_byte_matrix, make_rows, rows_bytes
from jobrunner.engine.shuffle.kernels.partition import row_words
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.system.imports import pc

_MASK = np.array([((1 << (8 * i)) - 1) << (64 - 8 * i) for i in range(9)], np.uint64)  # Keeps the first i bytes.

# After this many rounds, the tied keys are long or mostly equal, so Arrow sorts them whole.
_ROUNDS_MAX = 12

# Up to this size, Arrow sorts whole keys faster than one round of words.
_ARROW_SORT_ROWS_MAX = 2_000

_REPEAT_CHECK_ROWS_MIN = 1 << 12  # Minimum size at which to check for repeated keys.

# If fewer than 1 in 8 rows differ from their predecessor, only the affected groups are sorted.
_SPARSE_RATIO = 8

_SAMPLE_ROWS_MIN, _SAMPLE_ROWS_MAX = 256, 2_048  # Sample size for detecting repeated keys.
_PREFIX_SAMPLE_ROWS = 8  # Sample size for the initial estimate of the common prefix.

# Rows are copied in chunks that fit in the CPU cache.
_GATHER_ROWS = 16_384

_GATHER_BYTES = 1 << 20


class _Ties(NamedTuple):
    """Rows that equal a neighbor in all bytes compared so far."""

    positions: Integers  # Positions in the current order, ascending.
    groups: Words  # The tie group of each position, ascending from 0.


class _WordOrder(NamedTuple):
    rows: Integers
    ties: _Ties
    bytes_compared: int  # Number of complete leading bytes of the words that were compared.


def sort_order(column: pa.Array) -> Integers:
    """Return the indices that stably sort a binary column without nulls in bytewise order."""
    if len(column) < 2:
        return np.arange(len(column))
    if len(column) <= _ARROW_SORT_ROWS_MAX:
        return np.array(numbers_of(pc.array_sort_indices(column)), np.int64)
    if has_repeated_keys(column):
        order, _ = sort_groups(column)
        return order
    keys = _key_words(column)
    offset = keys.common_prefix_bytes()
    order, ties, bytes_compared = _sort_words(keys.words(None, offset))
    for _ in range(_ROUNDS_MAX):
        if not len(ties.positions):
            return order
        offset += bytes_compared
        ties, bytes_compared = _sort_ties(keys, order, ties, offset)
    rows = np.sort(order[ties.positions])
    tied_keys = column.take(number_column(rows))
    order[ties.positions] = rows[numbers_of(pc.sort_indices(tied_keys))]
    return order


def _sort_ties(keys: "_KeyWords | _FixedKeyWords", order: Integers, ties: _Ties, offset: int) -> tuple[_Ties, int]:
    """Sort each tie group in `order` by the word at byte `offset`; all earlier bytes are equal.

    Returns the remaining ties and the number of bytes compared.
    """
    positions, groups = ties
    rows = order[positions]
    lengths = keys.lengths(rows)
    same_group = groups[1:] == groups[:-1]

    # Words are zero-padded, so tied rows may still differ in length.
    if int(lengths.max()) <= offset:
        if ((lengths[1:] != lengths[:-1]) & same_group).any():
            order[positions] = rows[_sort_words(lengths.astype(np.uint64), groups).rows]
        return _Ties(positions[:0], groups[:0]), 0

    words = keys.words(rows, offset)
    unequal = np.flatnonzero((words[1:] != words[:-1]) & same_group)
    if len(unequal) * _SPARSE_RATIO > len(rows):
        permutation, remaining, bytes_compared = _sort_words(words, groups)
        order[positions] = rows[permutation]
        return _Ties(positions[remaining.positions], remaining.groups), bytes_compared

    # Most rows are still tied, so sort only the groups that contain differences.
    if len(unequal):
        is_unsorted = np.zeros(int(groups[-1]) + 1, np.bool_)
        is_unsorted[groups[unequal]] = True
        unsorted = np.flatnonzero(is_unsorted[groups])
        permutation = unsorted[np.lexsort((words[unsorted], groups[unsorted]))]
        order[positions[unsorted]] = rows[permutation]
        words[unsorted] = words[permutation]

    remaining = _find_ties((words[1:] != words[:-1]) | ~same_group)
    return _Ties(positions[remaining.positions], remaining.groups), 8


class _PackedLayout:
    """The bit layout that packs group, word and row number into one 64-bit integer.

    Sorting plain integers is faster than sorting indices by key.

        high bits                                     low bits
        | group | first bits of word - smallest word | row |

    Example: rows 0, 1, 2 have the words 7, 5, 7 and no groups. The smallest word is 5, so 2 bits hold the differences
    2, 0, 2, and 2 bits hold the row numbers:

        row 0: 10 00    row 1: 00 01    row 2: 10 10    sorted: 00 01, 10 00, 10 10

    The order is 1, 0, 2. Rows 0 and 2 are ties, because they differ only in the row bits.

    If the three fields need more than 64 bits, the low bits of the words are dropped and compared in the next round.
    """

    def __init__(self, words: Words, groups: Words | None) -> None:
        self.row_bits = len(words).bit_length()
        if groups is None:
            group_bits = 0
        else:
            group_bits = int(groups[-1]).bit_length()
        self.smallest = int(words.min())
        self.word_bits = (int(words.max()) - self.smallest).bit_length()
        self.dropped_bits = 0
        if group_bits + self.word_bits + self.row_bits > 64:
            # Rounding down the smallest word, below, can make the differences one bit longer.
            self.word_bits += 1
            self.dropped_bits = group_bits + self.word_bits + self.row_bits - 64
            # Words that differ only in their dropped bits must stay equal after the subtraction.
            self.smallest = self.smallest >> self.dropped_bits << self.dropped_bits

    def pack(self, words: Words, groups: Words | None) -> Words:
        packed = words - np.uint64(self.smallest)
        packed >>= np.uint64(self.dropped_bits)
        if groups is not None:
            packed |= groups << np.uint64(self.word_bits - self.dropped_bits)
        packed <<= np.uint64(self.row_bits)
        packed |= np.arange(len(words), dtype=np.uint64)
        return packed

    @property
    def row_mask(self) -> np.uint64:
        return np.uint64((1 << self.row_bits) - 1)


def _sort_words(words: Words, groups: Words | None = None) -> _WordOrder:
    """Sort rows by group, then word, then row number. `groups` must be ascending."""
    layout = _PackedLayout(words, groups)
    packed = layout.pack(words, groups)
    packed.sort()
    differs = (packed[1:] ^ packed[:-1]) > layout.row_mask
    packed &= layout.row_mask
    bytes_compared = (64 - layout.dropped_bits) // 8
    return _WordOrder(packed.view(np.int64), _find_ties(differs), bytes_compared)


def _find_ties(differs: np.ndarray) -> _Ties:
    """Find the rows that equal a neighbor. `differs[i]` is True if rows i and i + 1 differ."""
    is_tie = np.zeros(len(differs) + 1, np.bool_)
    is_tie[1:] = ~differs
    is_tie[:-1] |= ~differs
    positions = np.flatnonzero(is_tie)
    groups = np.zeros(len(positions), np.uint64)
    if len(positions):
        begins_group = (positions[1:] - positions[:-1] > 1) | differs[positions[1:] - 1]
        np.cumsum(begins_group, out=groups[1:])
    return _Ties(positions, groups)


def has_repeated_keys(column: pa.Array) -> bool:
    """Estimate from a sample whether more than a quarter of the keys are duplicates. False for few keys."""
    if len(column) < _REPEAT_CHECK_ROWS_MIN:
        return False
    size = min(max(len(column) // 64, _SAMPLE_ROWS_MIN), _SAMPLE_ROWS_MAX)
    stride = divide_up(len(column), size)
    sample = column.take(number_column(np.arange(0, len(column), stride)))
    return len(sample.unique()) * 4 < len(sample) * 3


def sort_groups(column: pa.Array) -> tuple[Integers, Integers]:
    """Return `sort_order` and the number of rows of each distinct key, in that order. Fast if many keys repeat."""
    encoded = column.dictionary_encode()
    indices = numbers_of(encoded.indices)
    distinct = sort_order(encoded.dictionary)
    sizes = np.bincount(indices, minlength=len(distinct))[distinct]
    ranks = np.empty(len(distinct), np.uint64 if len(distinct) > 1 << 16 else np.uint16)
    ranks[distinct] = np.arange(len(distinct))
    ranks = ranks[indices]
    if ranks.dtype == np.uint16:
        # numpy uses radix sort for 16-bit integers.
        return np.argsort(ranks, kind="stable"), sizes
    return _sort_words(ranks).rows, sizes


def sorted_chunks(
    rows: pa.RecordBatch, order: Integers, key_order: Integers | None = None, *, bytes_max: int = _GATHER_BYTES
) -> Iterator[pa.RecordBatch]:
    """Yield `rows` in the given order, in batches of about `bytes_max` bytes. Yields nothing for an empty order.

    If given, `key_order` is used for the key column. It reads equal keys from the same row, to avoid cache misses.
    """
    if not len(order):
        return
    gatherers = list(map(_gather_function, rows.columns))
    if key_order is None:
        key_order = order

    # For the columns key, value and original (the key as it was emitted).
    orders = [key_order, order, order]
    count = max(1, min(_GATHER_ROWS, bytes_max * len(rows) // rows_bytes(rows)))
    for start in range(0, len(order), count):
        yield make_rows(
            *(take(indices[start : start + count]) for take, indices in zip(gatherers, orders, strict=False))
        )


def _gather_function(column: pa.Array) -> Callable[[Integers], pa.Array]:
    """Return a function that gathers rows of a column. For fixed-width rows, numpy is faster than Arrow's take."""
    cells = as_byte_matrix(column)
    if cells is None:
        return lambda indices: column.take(number_column(indices))
    return lambda indices: fixed_width(cells.take(indices, axis=0, mode="clip"))


def sort_rows(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Stably sort rows by key."""
    if len(rows) < 2:
        return rows
    order = sort_order(rows.column("key"))
    return make_rows(*(_gather_function(column)(order) for column in rows.columns))


def bound_positions(keys: pa.Array, order: Integers, range_bounds: Sequence[bytes], *, composite: bool) -> Integers:
    """Return the number of keys less than each encoded bound. `order` holds the indices that sort `keys`."""
    # Each key is escaped and followed by its value, for CountDistinct(). Escape the bounds likewise.
    if composite:
        range_bounds = [bound.replace(b"\x00", b"\x00\xff") + b"\x00" for bound in range_bounds]
    column = binary_column(range_bounds)
    length_max = max(map(len, range_bounds), default=0)
    counts = np.zeros(len(range_bounds), np.int64)
    # A binary search for all bounds at once.
    for bit in reversed(range(len(order).bit_length())):
        candidates = np.minimum(counts + (1 << bit), len(order))
        rows, positions = np.unique(order[candidates - 1], return_inverse=True)
        # Truncate long keys before copying.
        heads = pc.binary_slice(keys.take(number_column(rows)), 0, length_max)
        is_before = numbers_of(pc.less(heads.take(number_column(positions)), column))
        counts = np.where(is_before, candidates, counts)
    return counts


def first_words(column: pa.Array) -> Words:
    """Return the first eight bytes of each row, zero-padded, as order-preserving integers."""
    return _key_words(column).words(None, 0)


def first_word(key: bytes) -> np.uint64:
    """Return the first eight bytes of one key, as `first_words` does."""
    return np.uint64(int.from_bytes(key[:8].ljust(8, b"\0"), "big"))


def _key_words(column: pa.Array) -> "_KeyWords | _FixedKeyWords":
    cells = as_byte_matrix(column)
    if cells is None:
        return _KeyWords(column)
    return _FixedKeyWords(cells)


class _KeyWords:
    """A view of a binary column that reads eight bytes per row at a time."""

    def __init__(self, column: pa.Array) -> None:
        self._starts, self._lengths, self._raw, self._words = row_words(column)

    def common_prefix_bytes(self) -> int:
        sampled = slice(None, None, divide_up(len(self._starts), _PREFIX_SAMPLE_ROWS))
        heads = [
            self._raw[start : start + size].tobytes()
            for start, size in zip(self._starts[sampled], self._lengths[sampled], strict=True)
        ]
        smallest = min(heads)
        largest = max(heads)
        length_max = next((i for i in range(len(smallest)) if smallest[i] != largest[i]), len(smallest))
        length_max = min(length_max, int(self._lengths.min()))
        offset = 0
        while offset < length_max:
            words = self.words(None, offset)
            equal_bytes = (64 - int(words.min() ^ words.max()).bit_length()) // 8
            offset += equal_bytes
            if equal_bytes < 8:
                break
        return min(offset, length_max)

    def words(self, rows: Integers | None, offset: int) -> Words:
        """Return 8 bytes from `offset` of the given rows (all if None), zero-padded, as order-preserving integers."""
        if rows is None:
            starts = self._starts
            lengths = self._lengths
        else:
            starts = self._starts[rows]
            lengths = self._lengths[rows]
        valid_bytes = np.clip(lengths - offset, 0, 8)
        words: Words = self._words[np.minimum(starts + offset, len(self._words) - 1)].byteswap()
        words &= _MASK[valid_bytes]
        return words

    def lengths(self, rows: Integers) -> Integers:
        lengths: Integers = self._lengths[rows]
        return lengths


class _FixedKeyWords:
    """A zero-copy `_KeyWords` for fixed-width rows, given as a byte matrix."""

    def __init__(self, cells: Bytes) -> None:
        self._cells = cells
        self._width = cells.shape[1]

    def common_prefix_bytes(self) -> int:
        first = self._cells[0]
        sample = self._cells[:: divide_up(len(self._cells), _PREFIX_SAMPLE_ROWS)]
        differs = (sample != first).any(axis=0)
        if differs.any():
            length_max = int(differs.argmax())
        else:
            length_max = self._width
        return next((i for i in range(length_max) if (self._cells[:, i] != first[i]).any()), length_max)

    def words(self, rows: Integers | None, offset: int) -> Words:
        cells = self._cells
        width = self._width
        if width < 8:
            cells = np.zeros((len(cells), 8), np.uint8)
            width = 8
            cells[:, : self._width] = self._cells
        start = min(offset, width - 8)
        words: Words = np.ndarray((len(cells),), ">u8", cells, start, (width,))
        if rows is not None:
            words = words[rows]
        words = words.astype(np.uint64)
        if offset > start:
            words <<= np.uint64(8 * (offset - start))
        return words

    def lengths(self, rows: Integers) -> Integers:
        return np.full(len(rows), self._width)
