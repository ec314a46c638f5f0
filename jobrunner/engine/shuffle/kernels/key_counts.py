"""Counting the occurrences of each key.

Short strings are counted as integers, because sorting integers is faster than grouping strings.

    strings ─┬─► up to 8 bytes: one integer ───► sort, count runs ─┬─► rows (key, count)
             └─► longer: unchanged ────────────► group ────────────┘

A string's integer, or *word*, consists of its zero-padded bytes. That is unambiguous only for strings without zero
bytes, so strings that have any are grouped unchanged. The word 0 marks strings that are empty or too long.

`TextCounter` handles more strings than fit in memory by periodically emitting rows, at points that depend only on the
data.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Bytes,
    Integers,
    Words,
    aggregate,
    binary_column,
    binary_contents,
    binary_scalar,
    number_column,
    wrap_binary,
)
from jobrunner.engine.functions.keys import without_tags
from jobrunner.engine.shuffle.kernels.columns import concat_rows, make_rows
from jobrunner.support.system.imports import pc

WORD_BYTES = 8  # Longest string, in bytes, that fits in one integer.

# Strings are converted in chunks that fit in the CPU cache.
_CHUNK_ROWS = 1 << 14

# Multiplying a word by this adds up its 8 bytes in the top byte.
_ONES = np.uint64(0x0101010101010101)


def common_first_byte(column: pa.Array) -> bytes:
    """Return the first byte shared by all strings of a non-empty pa.BinaryArray, or b"" if there is none."""
    raw, offsets = binary_contents(column)
    if np.diff(offsets).all() and (raw[offsets[:-1]] == raw[0]).all():
        return bytes(raw[:1])
    return b""


def strings_to_words(raw: Bytes, offsets: Integers, out: Words, skip: int) -> Integers:
    """Convert strings without zero bytes to integers, ignoring their first `skip` bytes.

    Writes short strings to `out`, and 0 for the others. Returns the indices of longer ones.
    """
    windows = sliding_words(np.concatenate((raw, np.zeros(WORD_BYTES, np.uint8))))
    chunks = []
    for first in range(0, len(out), _CHUNK_ROWS):
        bounds = offsets[first : first + _CHUNK_ROWS + 1].astype(np.int64)
        starts = bounds[:-1] + skip
        unused_bits = WORD_BYTES - (bounds[1:] - starts)

        # The loaded bits past the end of the string. numpy returns 0 for shifts of 64 or more.
        unused_bits *= 8
        np.left_shift(windows[starts], unused_bits.view(np.uint64), out=out[first : first + _CHUNK_ROWS])
        chunks.append(first + np.flatnonzero(unused_bits < 0))
    return np.concatenate(chunks)


def sliding_words(raw: Bytes) -> Words:
    """Return a view of a byte array whose element i is the 64-bit integer that starts at byte i."""
    count = len(raw) - WORD_BYTES + 1
    return np.lib.stride_tricks.as_strided(raw[:WORD_BYTES].view("<u8"), shape=(count,), strides=(1,))


def count_runs(words: Words) -> tuple[Words, Integers]:
    """Return the sorted distinct non-zero words and their counts. Sorts `words` in place."""
    words.sort()
    starts = np.flatnonzero(words[1:] != words[:-1]) + 1
    if words[0]:
        starts = np.concatenate(([0], starts))
    return words[starts], np.diff(starts, append=len(words))


def sum_runs(runs: Sequence[tuple[Words, Integers]]) -> tuple[Words, Integers]:
    """Merge (words, counts) pairs into one pair with sorted, distinct words."""
    words = np.concatenate([words for words, _ in runs])
    counts = np.concatenate([counts for _, counts in runs])
    if not len(words):
        return words, counts
    order = np.argsort(words)
    words = words[order]
    starts = np.concatenate(([0], np.flatnonzero(words[1:] != words[:-1]) + 1))
    return words[starts], np.add.reduceat(counts[order], starts)


def words_to_strings(words: Words, prefix: bytes) -> pa.Array:
    """Convert integers back to a pa.binary() column, adding `prefix` to each string."""
    count = len(words)
    raw_bytes = words.astype("<u8", copy=False).view(np.uint8)
    cells = np.empty((count, len(prefix) + WORD_BYTES), np.uint8)
    cells[:, : len(prefix)] = np.frombuffer(prefix, np.uint8)
    cells[:, len(prefix) :] = raw_bytes.reshape(-1, WORD_BYTES)
    bounds = np.zeros(count + 1, np.int32)
    bounds[1:] = (raw_bytes != 0).view(np.uint64) * _ONES >> np.uint64(56)  # Counts nonzero bytes.
    bounds[1:] += len(prefix)
    np.cumsum(bounds, out=bounds)
    raw_bytes = cells.reshape(-1)
    data = raw_bytes.compress(raw_bytes != 0)
    return wrap_binary(data, bounds)


def add_prefix(column: pa.Array, prefix: bytes) -> pa.Array:
    if not prefix:
        return column
    return pc.binary_join_element_wise(binary_scalar(prefix), column, binary_scalar(b""))


# Pending long strings are grouped once they reach this size.
_LONG_BYTES_MAX = 1 << 23

# Up to this size, Arrow's hash table is faster than converting to integers.
_HASHED_ROWS_MAX = 8_000


def count_rows(keys: pa.Array) -> pa.RecordBatch:
    """Return unordered (key, count) rows for an encoded key column."""
    if len(keys) <= _HASHED_ROWS_MAX:
        return make_rows(*pc.value_counts(keys).flatten())
    counter = TextCounter(len(keys))
    prefix = common_first_byte(keys)
    if counter.add_if_mostly_short(keys, len(prefix)):
        return counter.take(prefix)
    return make_rows(*aggregate("count_all", keys))


class TextCounter:
    """A bounded-memory string counter, which buffers up to `short_keys_max` short strings before it counts them.

    Call `add` with string columns, and `take` once `is_full` returns True.
    """

    def __init__(self, short_keys_max: int) -> None:
        self._short_keys_max = short_keys_max
        self._pending_short: Words | None = None  # Uncounted strings as words; 0 for empty or long ones.
        self._filled = 0  # Number of entries used in `_pending_short`.
        self._pending_long: list[pa.Array] = []
        self._pending_long_bytes = 0
        self._short_counts: list[tuple[Words, Integers]] = []  # Distinct strings as integers, and their counts.
        self._long_counts: list[pa.RecordBatch] = []  # (string, count) rows.
        self._are_disjoint = True  # No string occurs in both of these lists.
        self._rows = 0  # Total rows in both lists.
        self._empty_strings = 0

    def add(self, strings: pa.Array) -> None:
        """Count a non-empty pa.BinaryArray without nulls."""
        if not self.add_if_mostly_short(strings):
            self._are_disjoint = False
            self._add_long(strings)
            # User code may own the memory of `strings` and reuse it.
            self._count_pending_long()

    def add_if_mostly_short(self, strings: pa.Array, skip: int = 0) -> bool:
        """Count the strings if most of them fit in integers, ignoring their first byte if `skip` is 1.

        Otherwise, count nothing and return False.
        """
        raw, offsets = binary_contents(strings)
        sizes = np.diff(offsets)
        are_mostly_long = np.count_nonzero(sizes > skip + WORD_BYTES) * 2 > len(sizes)
        # Integers cannot represent zero bytes.
        if are_mostly_long or not raw.all():
            return False
        self._empty_strings += int(np.count_nonzero(sizes == skip))
        long_indices = strings_to_words(raw, offsets, self._reserve(len(sizes)), skip)
        if len(long_indices):
            long_strings = strings.take(number_column(long_indices))
            if skip:
                # Drop the first byte of each.
                long_strings = without_tags(long_strings)
            self._add_long(long_strings)
        return True

    def _reserve(self, count: int) -> Words:
        """Reserve an array for `count` short strings as integers. The caller fills it; zeros are not counted."""
        if self._pending_short is None:
            self._pending_short = np.empty(self._short_keys_max, np.uint64)
        if self._filled + count > len(self._pending_short):
            self._count_pending_short()
            if count > len(self._pending_short):
                self._pending_short = np.empty(count, np.uint64)
        self._filled += count
        return self._pending_short[self._filled - count : self._filled]

    def _add_long(self, strings: pa.Array) -> None:
        if len(strings):
            self._pending_long.append(strings)
            self._pending_long_bytes += strings.nbytes
        if self._pending_long_bytes >= _LONG_BYTES_MAX:
            self._count_pending_long()

    def is_full(self) -> bool:
        """Return True if there are so many distinct strings that the caller should call `take`."""
        if self._rows < self._short_keys_max // 2:
            return False
        self._merge_counts()
        return self._rows > self._short_keys_max // 4

    def take(self, tag: bytes = b"") -> pa.RecordBatch:
        """Return and reset the counts, as unordered (string, count) rows with distinct strings prefixed by `tag`."""
        self._count_pending_short()
        self._count_pending_long()
        self._merge_counts()
        rows = [make_rows(words_to_strings(words, tag), number_column(counts)) for words, counts in self._short_counts]
        rows += [make_rows(add_prefix(batch.column("key"), tag), batch.column("value")) for batch in self._long_counts]
        if self._empty_strings:
            rows.append(make_rows(binary_column([tag]), number_column(np.array([self._empty_strings], np.int64))))
        are_disjoint = self._are_disjoint
        self._are_disjoint = True
        self._short_counts = []
        self._long_counts = []
        self._rows = 0
        self._empty_strings = 0
        if not rows:
            rows.append(make_rows(pa.nulls(0, pa.binary()), pa.nulls(0, pa.int64())))
        joined = concat_rows(rows)
        if are_disjoint:
            return joined
        return _summed([joined])

    def _count_pending_short(self) -> None:
        if self._filled:
            assert self._pending_short is not None
            words, counts = count_runs(self._pending_short[: self._filled])
            self._short_counts.append((words, counts))
            self._rows += len(words)
            self._filled = 0

    def _count_pending_long(self) -> None:
        if self._pending_long:
            self._long_counts.append(make_rows(*aggregate("count_all", pa.chunked_array(self._pending_long))))
            self._rows += len(self._long_counts[-1])
            self._pending_long = []
            self._pending_long_bytes = 0

    def _merge_counts(self) -> None:
        if len(self._short_counts) > 1:
            self._short_counts = [sum_runs(self._short_counts)]
        if len(self._long_counts) > 1:
            self._long_counts = [_summed(self._long_counts)]
        self._rows = sum(len(words) for words, _ in self._short_counts) + sum(map(len, self._long_counts))


def _summed(rows: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    return make_rows(*aggregate("sum", *pa.Table.from_batches(rows).columns))
