"""Hash partitioning, map output digests and heavy hitter detection.

jrhash1 is a 64-bit hash of an encoded key: partition = (hash >> 32) * reducers >> 32. It must never change, because all
machines and versions have to agree; tests pin its values. A different hash would need a new `blocks.ROWS_VERSION`.

The digest of a map output is the sum of its row hashes modulo 2^64, each weighted by its partition. It is independent
of row order, so it shows whether a rerun map sent the same rows to the same reducers. All output is digested, so this
hash is cheaper: each word of a row is multiplied by a per-position constant, and the sum is mixed once.

Source: Lemire, Kaser, Strongly universal string hashing is fast, 2014 (multilinear hashing).
"""

import hashlib
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from heapq import nsmallest
from operator import index as to_index
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Integers, Words, number_column, numbers_of, stored
from jobrunner.engine.functions.keys import encode_key, normalize_key, without_tags
from jobrunner.engine.functions.timing import FunctionTimer
from jobrunner.engine.functions.user_function import prepare_function
from jobrunner.engine.shuffle.kernels.columns import KeyColumns, column_offsets, concat_keys, is_mean
from jobrunner.engine.shuffle.kernels.key_counts import sliding_words
from jobrunner.protocol.values import KEYS_MAX, KeyWeight
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import TaskError

ReducerNumbers = np.ndarray[Any, np.dtype[np.uint32]]


# The constants of splitmix64: its two multipliers and its increment.
_MULTIPLIER_1 = np.uint64(0xBF58476D1CE4E5B9)
_MULTIPLIER_2 = np.uint64(0x94D049BB133111EB)
_GAMMA = np.uint64(0x9E3779B97F4A7C15)
_MASK = np.array([(1 << (8 * i)) - 1 for i in range(8)] + [(1 << 64) - 1], dtype=np.uint64)  # Keeps the low i bytes.
_NAN = np.uint64(0x7FF8000000000000)

# Longer rows are hashed individually, because every 8 bytes would cost a vectorized pass.
_LONG_ROW_BYTES = 256

# Temporary arrays for this many rows stay in the CPU cache, so long columns are processed in such slices.
CACHED_ROWS = 1 << 14


def mix(x: Words) -> Words:
    """Apply the splitmix64 finalizer (Steele, Lea, Flood, OOPSLA 2014)."""
    x = (x ^ (x >> np.uint64(30))) * _MULTIPLIER_1
    x = (x ^ (x >> np.uint64(27))) * _MULTIPLIER_2
    return x ^ (x >> np.uint64(31))


# Pseudorandom odd constants, one per word of a row.
_FACTORS: Words = mix(np.arange(1, _LONG_ROW_BYTES // 8 + 1, dtype=np.uint64) * _GAMMA) | np.uint64(1)


def hash_column(column: pa.Array) -> Words:
    """Return jrhash1 of each row of an array of bytes or text without nulls."""
    if len(column) == 0:
        return np.empty(0, np.uint64)
    if len(column) > CACHED_ROWS:
        slices = (column.slice(start, CACHED_ROWS) for start in range(0, len(column), CACHED_ROWS))
        return np.concatenate(list(map(hash_column, slices)))

    starts, lengths, padded, words = row_words(column)
    starts = starts.astype(np.intp)  # NumPy would otherwise convert them for each word.
    hashes = mix((lengths.astype(np.uint64) + np.uint64(1)) * _GAMMA)
    offset = 0
    shortest = int(lengths.min())
    shared_words = _leading_words(padded, starts, shortest) if 0 < shortest <= _LONG_ROW_BYTES else ()
    # Every row still has bytes at this offset.
    for word in shared_words:
        if offset + 8 > shortest:
            word &= _MASK[np.minimum(lengths - offset, 8)]
        hashes = mix((hashes ^ word) * _GAMMA)
        offset += 8
    rows = np.flatnonzero((offset < lengths) & (lengths <= _LONG_ROW_BYTES))
    while len(rows):
        word = words[starts[rows] + offset] & _MASK[np.minimum(lengths[rows] - offset, 8)]
        hashes[rows] = mix((hashes[rows] ^ word) * _GAMMA)
        offset += 8
        rows = rows[lengths[rows] > offset]
    _hash_long_rows(hashes, starts, lengths, padded)
    return hashes


def _leading_words(padded: Bytes, starts: Integers, length: int) -> Words:
    """Return the words that cover the first `length` bytes of each row, as a matrix with a column for each row."""
    # NumPy copies a whole prefix in about the time that it needs for one unaligned word.
    prefix = np.dtype((np.void, 8 * divide_up(length, 8)))
    prefixes = np.ndarray(len(padded) - prefix.itemsize + 1, prefix, padded, strides=(1,))
    return prefixes[starts].view("<u8").reshape(len(starts), -1).T


def row_words(column: pa.Array) -> tuple[Integers, Integers, Bytes, Words]:
    """Prepare a column so that numpy can read its rows eight bytes at a time.

    Returns the start and length of each row, the padded data, and a view whose element i is the 64-bit integer that
    starts at byte i.
    """
    offsets = column_offsets(column)
    lengths = offsets[1:] - offsets[:-1]
    start = int(offsets[0])
    size = int(offsets[-1]) - start
    # The padding allows an 8-byte read in the last row.
    padded = np.zeros(size + 8, np.uint8)
    if size:
        padded[:size] = np.frombuffer(column.buffers()[2], dtype=np.uint8)[start : start + size]
    return offsets[:-1] - start, lengths, padded, sliding_words(padded)


def _hash_long_rows(hashes: Words, starts: Integers, lengths: Integers, padded: Bytes) -> None:
    for row in np.flatnonzero(lengths > _LONG_ROW_BYTES).tolist():
        body = padded[starts[row] : starts[row] + lengths[row]]
        digest = hashlib.blake2b(body.data, digest_size=8).digest()
        hashes[row] = np.uint64(int.from_bytes(digest, "little"))


def partition_of(hashes: Words, reducers: int) -> ReducerNumbers:
    """Return the reducer of each key hash, in [0, reducers). `reducers` is at most 2^32."""
    return (((hashes >> np.uint64(32)) * np.uint64(reducers)) >> np.uint64(32)).astype(np.uint32)


class PartitionFunction:
    """The user's partition function, for one attempt."""

    def __init__(self, function: object, reducers: int) -> None:
        self._function = prepare_function(function, "partition")
        self._timer = FunctionTimer(self._function.label)
        self._reducers = reducers
        self._refuse_pairs("setup()", self._function.run_setup())

    def numbers(self, keys: KeyColumns) -> ReducerNumbers:
        """Return the reducer of each key. Raises TaskError."""
        # Hadoop's partitioners take a whole column of bytes.
        if self._function.traits.takes == "batches":
            return np.asarray(self._function.call(without_tags(keys.encoded), self._reducers), np.uint32)
        if keys.originals is None:
            # Decoding gives each key as it was emitted, so none needs normalizing.
            call = self._function.call
        else:
            call = self._call_normalized
        return np.array(self._timer.call(self._numbers_of, call, keys.to_list()), np.uint32)

    def _numbers_of(self, call: Callable[[object, int], object], keys: list[object]) -> list[int]:
        numbers = []
        reducers = self._reducers
        for key in keys:
            number = call(key, reducers)
            if type(number) is int and 0 <= number < reducers:
                numbers.append(number)
            else:
                numbers.append(self._checked_number(number, key))
        return numbers

    def _call_normalized(self, key: object, reducers: int) -> object:
        """Call the function so that equal keys, such as 1 and 1.0, get one reducer even if it uses `str(key)`."""
        try:
            return self._function.call(normalize_key(key), reducers)
        except AttributeError, TypeError:
            # The function needs the key's own type, such as a named tuple's fields.
            return self._function.call(key, reducers)

    def close(self) -> None:
        """Call close() on the user's function. Call this once, after the last key."""
        self._refuse_pairs("close()", self._function.run_close())

    def _checked_number(self, result: Any, key: object) -> int:
        with suppress(TypeError):
            if 0 <= (number := to_index(result)) < self._reducers:  # Also accepts numpy ints.
                return number
        raise TaskError(
            f"partition function {self._function.name}: it returned {result!r:.100} of type {type(result).__name__} "
            f"for key {key!r:.200}, expected an int from 0 to {self._reducers - 1}: the second argument is the number "
            "of reducers"
        )

    def _refuse_pairs(self, hook: str, pairs: Iterable[object]) -> None:
        for pair in pairs:
            reason = "only map, combine and reduce functions can yield pairs"
            raise TaskError(f"partition function {self._function.name}: {hook} yielded {pair!r:.200}: {reason}")


def row_hashes(keys: pa.Array, values: pa.Array) -> Words:
    """Return the digest hash of each (key, value) row. `values` may have any type from columns.py."""
    return mix(mix(_row_sums(keys)) ^ _hash_values(values))


class OutputDigest:
    """The digest of one map output."""

    def __init__(self) -> None:
        self.value = 0

    def add(self, partition: int, hashes: Words) -> None:
        """Add the `row_hashes` of some rows of a partition."""
        total = int(np.add.reduce(hashes, dtype=np.uint64))
        # An odd factor loses no bit of the sum.
        weight = 2 * partition + 1
        self.value = (self.value + weight * total) % (1 << 64)

    def add_span(self, first: int, counts: Integers, hashes: Words) -> None:
        """Like `add`, for `counts[i]` consecutive rows of each partition `first + i`."""
        weights = 2 * np.arange(first, first + len(counts), dtype=np.uint64) + np.uint64(1)
        total = int(np.add.reduce(hashes * np.repeat(weights, counts), dtype=np.uint64))
        self.value = (self.value + total) % (1 << 64)


def _row_sums(column: pa.Array) -> Words:
    """Return the digest hash of each row of a binary or large_binary array without nulls.

    A row is read as the words at offsets 0, 8, 16, ..., plus its last 8 bytes if there is a remainder. Rows shorter
    than 8 bytes are zero-padded.
    """
    if len(column) == 0:
        return np.empty(0, np.uint64)
    offsets = column_offsets(column)
    width = int(offsets[1] - offsets[0])
    if 8 <= width <= _LONG_ROW_BYTES and bool((np.diff(offsets) == width).all()):
        return _fixed_width_row_sums(column, int(offsets[0]), width)
    starts, lengths, padded, words = row_words(column)
    sums: Words = (lengths.astype(np.uint64) + np.uint64(1)) * _GAMMA
    sums += _apply_weight(words[starts] & _MASK.take(lengths, mode="clip"), 0)
    rows = np.flatnonzero((lengths > 8) & (lengths <= _LONG_ROW_BYTES))
    offset = 8
    while len(rows):
        sums[rows] += _apply_weight(words[starts[rows] + np.minimum(offset, lengths[rows] - 8)], offset)
        offset += 8
        rows = rows[lengths[rows] > offset]
    _hash_long_rows(sums, starts, lengths, padded)
    return sums


def _fixed_width_row_sums(column: pa.Array, start: int, width: int) -> Words:
    """Compute `_row_sums` for fixed-width rows, one column of words at a time and without copying rows."""
    count = len(column)
    data = column.buffers()[2]
    initial = (width + 1) * int(_GAMMA) % (1 << 64)
    sums: Words = np.full(count, np.uint64(initial))
    words = np.empty(count, np.uint64)
    scratch = np.empty(count, np.uint64)
    for offset in range(0, width, 8):
        words[:] = np.ndarray((count,), "<u8", data, start + min(offset, width - 8), (width,))
        sums += _apply_weight(words, offset, scratch)
    return sums


def _apply_weight(words: Words, offset: int, scratch: Words | None = None) -> Words:
    """Multiply the words at byte `offset` of their rows by that position's constant. Overwrites both arrays."""
    words ^= np.right_shift(words, np.uint64(32), out=scratch)
    words *= _FACTORS[offset // 8]
    return words


def _hash_values(values: pa.Array) -> Words:
    if pa.types.is_large_binary(values.type):
        return _row_sums(values) * _MULTIPLIER_2
    if pa.types.is_binary(values.type):
        return _row_sums(values) * _MULTIPLIER_1
    if is_mean(values):  # The partial results of Mean(): a struct of total and count.
        return mix(_hash_values(values.field(0)) ^ _hash_values(values.field(1)) * _MULTIPLIER_2)
    bits: Words = stored(values, np.uint64)
    if pa.types.is_int64(values.type):
        return mix(bits + _GAMMA)

    # A sum may produce any NaN bit pattern, so normalize them.
    nans = np.isnan(bits.view(np.float64))
    if nans.any():
        bits = np.where(nans, _NAN, bits)
    return mix(bits + _MULTIPLIER_1)


# The most frequent keys are estimated by sampling, and `status` reports them when a partition is skewed.
#
# Each full buffer contributes up to a few thousand rows. They are spread evenly but with jitter, because the data may
# be periodic. Sampling is deterministic, so a rerun map finds the same keys.

_SAMPLE_MIN = 512
_SAMPLE_MAX = 4096
_TRACKED_KEYS_MAX = 1024

# The size limit of a sample, and of the most frequent keys so far.
_TRACKED_BYTES_MAX = 2 << 20

# Pending samples are aggregated once they reach either limit.
_PENDING_ROWS_MAX = 32_768

_PENDING_BYTES_MAX = 1 << 20

# Keys with less than a thousandth of the rows are too rare to estimate from a sample.
_RARE_DIVISOR = 1_000

_SHOWN_CHARS = 64


class HeavyHitters:
    """Estimated row counts for the most frequent keys of one map attempt."""

    def __init__(self) -> None:
        self._rows = 0
        self._sampled = 0
        self._keys: list[KeyColumns] = []  # The most frequent so far, followed by pending samples.
        self._weights: list[np.ndarray] = []  # The number of rows that each key represents.
        self._pending_rows = 0
        self._pending_bytes = 0

    def add(self, keys: Any, encode: Callable[[Any], KeyColumns] = lambda keys: keys) -> None:
        """Sample KeyColumns, or a table's column of keys if `encode` converts that to KeyColumns."""
        rows = len(keys)
        if not rows:
            return
        size = min(rows, _SAMPLE_MAX, max(_SAMPLE_MIN, rows // 32))
        if isinstance(keys, KeyColumns):
            size = min(size, 1 + _TRACKED_BYTES_MAX * rows // (keys.bytes + 1))

        # A slice would keep all of `keys` in memory.
        chosen = keys.take(number_column(sample_rows(rows, size)))
        sample = encode(chosen)
        self._rows += rows
        self._sampled += size
        self._add_sample(sample, np.full(size, rows / size))

    def add_repeats(self, key: KeyColumns, rows: int) -> None:
        """Count further rows for a single key."""
        self._add_sample(key, np.full(1, float(rows)))

    def heaviest(self) -> tuple[KeyWeight, ...]:
        """Return up to KEYS_MAX keys, most frequent first, omitting those too rare to estimate."""
        self._aggregate()
        if not self._keys:
            return ()
        (keys,) = self._keys
        (weights,) = self._weights
        rows_min = 0.0
        if self._sampled < self._rows:
            rows_min = self._rows / _RARE_DIVISOR
        counts = weights.tolist()
        encoded = keys.encoded.to_pylist()
        frequent = [(-rows, encoded[index], index) for index, rows in enumerate(counts) if rows > rows_min]
        indices = [index for _, _, index in nsmallest(KEYS_MAX, frequent)]
        heaviest = keys.take(number_column(np.array(indices, np.int64))).to_list()
        return tuple(
            KeyWeight(key_label(key), round(counts[index])) for key, index in zip(heaviest, indices, strict=True)
        )

    def _add_sample(self, keys: KeyColumns, weights: np.ndarray) -> None:
        self._keys.append(keys)
        self._weights.append(weights)
        self._pending_rows += len(keys)
        self._pending_bytes += keys.bytes
        if self._pending_rows >= _PENDING_ROWS_MAX or self._pending_bytes >= _PENDING_BYTES_MAX:
            self._aggregate()

    def _aggregate(self) -> None:
        if not self._keys:
            return
        keys = concat_keys(self._keys)
        groups = numbers_of(keys.encoded.dictionary_encode().indices)
        weights = np.bincount(groups, np.concatenate(self._weights))
        heaviest = np.argsort(-weights, kind="stable")[:_TRACKED_KEYS_MAX]
        # Groups are numbered in order of appearance, so the running maximum rises at the first row of each.
        first_rows = np.flatnonzero(np.diff(np.maximum.accumulate(groups), prepend=-1))
        bytes_so_far = np.cumsum(keys.sizes()[first_rows[heaviest]])
        heaviest = heaviest[: 1 + np.searchsorted(bytes_so_far, _TRACKED_BYTES_MAX)]
        self._keys = [keys.take(number_column(first_rows[heaviest]))]
        self._weights = [weights[heaviest]]
        self._pending_rows = 0  # Only pending samples count towards the limits.
        self._pending_bytes = 0


def sample_rows(rows: int, size: int) -> Integers:
    """Choose `size` of `rows` row indices: one from each of `size` equal intervals, with deterministic jitter."""
    steps = np.arange(size, dtype=np.int64)
    jitter = (steps * 2_654_435_761 >> 7) % (rows // size)  # Knuth's multiplicative hash.
    return steps * rows // size + jitter


def key_label(key: object) -> str:
    try:
        text = repr(key)
    except ValueError:
        # Python refuses to print an int with thousands of digits.
        text = f"<{type(key).__name__} #{zlib.crc32(encode_key(key)):08x}>"
    if len(text) <= _SHOWN_CHARS:
        return text
    return f"{text[:_SHOWN_CHARS]}... #{zlib.crc32(text.encode()):08x}"
