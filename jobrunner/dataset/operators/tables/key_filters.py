"""Runtime filters: a compact summary of the keys of one side of a join, which each task of the other side tests.

    CollectKeys (smaller side) ─► headers ─► BuildKeyFilter (one task) ─► broadcast ─► ApplyKeyFilter (larger side)

Each key becomes a *fingerprint* of 64 bits, which for a single integer or time is its value. Fingerprints are stored in
an exact bitmap if their range is narrow, and otherwise in a Bloom filter. A filter also has the range of each key
column, with which readers skip files and row groups. If there are too many keys, it has only the ranges.
*Headers* are batches that a task writes to an extra partition of its output, which only `BuildKeyFilter` reads.

Source: Putze, Sanders and Singler, Cache-, Hash- and Space-Efficient Bloom Filters, 2007.
"""

from collections.abc import Iterable, Iterator, Sequence

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Integers, Mask, Words, batch_of, number_column, numbers_of
from jobrunner.data.columns.conversion import conform
from jobrunner.data.formats.tabular.value_ranges import KeyRange, bounds_of
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.dataset.operators.tables.batches import BYTE_STRINGS, kept_rows
from jobrunner.dataset.operators.tables.exchange import EdgeBatches, Partitioner, broadcast
from jobrunner.dataset.operators.tables.keys import fingerprints, multiplicative_hash
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.shuffle.kernels.partition import mix
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.spec.file_counts import FILTERED
from jobrunner.support.system.imports import pc

KEYS_MAX = 1 << 24
_FILTER_BYTES_MAX = 32 << 20

# A task may send this many times its share of KEYS_MAX.
_SKEW_FACTOR = 4

# This gives a false positive rate below 1%.
_BLOOM_BITS_PER_KEY = 16

# If a bitmap would need more bits than this, a Bloom filter is used.
_BITMAP_BITS_PER_KEY = 256

# A bitmap up to this size fits in the CPU cache, so it is used even if it is sparse.
_SMALL_BITMAP_BITS = 1 << 23

# Up to this many bitmap bytes per key, bits are set much faster via an array of booleans.
_DENSE_BYTES_PER_KEY = 4

_PATTERN_BITS = 12  # The number of hash bits that select one of `_PATTERNS`.

# Rows are tested in slices of this size, so that temporary arrays stay in the CPU cache.
_SLICE_ROWS = 1 << 15

# If a larger share of a batch passes, copying those rows costs more than dropping the rest saves.
_SELECTIVITY_MAX = 0.8

# The number of batches that skip the filter after a batch exceeds `_SELECTIVITY_MAX`.
_BYPASSED_BATCHES = 7

# The stages exchange single-column batches with these column names. A key column's bounds use that column's name.
_FINGERPRINTS = "fingerprints"

# A task exceeded its limit on keys, so its fingerprints are incomplete.
_TOO_MANY = "too many"

_BITMAP_START = "bitmap start"
_WORDS = "words"  # The bits of the bitmap or Bloom filter, as 64-bit words.


def _bit_patterns() -> Words:
    """Return words with up to five random bits. A key sets all bits of one pattern in one word of a Bloom filter."""
    places = mix(np.arange(5 << _PATTERN_BITS, dtype=np.uint64)) % np.uint64(64)
    patterns: Words = np.bitwise_or.reduce(np.uint64(1) << places.reshape(5, -1))
    return patterns


_PATTERNS = _bit_patterns()


def _set_bits(words: np.ndarray, indexes: Integers, bits: np.ndarray) -> None:
    """Do what `np.bitwise_or.at` does, about twice as fast."""
    # If an index is repeated, only one of its updates survives.
    words[indexes] |= bits
    lost = np.flatnonzero(words[indexes] & bits != bits)
    np.bitwise_or.at(words, indexes[lost], bits[lost])


class _BloomFilter(msgspec.Struct, frozen=True):
    """An approximate set of fingerprints. The number of words is a power of two."""

    words: Words

    def _locate(self, keys: Integers) -> tuple[Integers, Words]:
        """Return the word index and the bit mask of each fingerprint."""
        word_bits = len(self.words).bit_length() - 1
        hashes = (multiplicative_hash(keys) >> np.uint64(64 - word_bits - _PATTERN_BITS)).view(np.int64)
        return hashes >> _PATTERN_BITS, _PATTERNS.take(hashes & (len(_PATTERNS) - 1), mode="wrap")

    def add(self, keys: Integers) -> None:
        word_indexes, bits = self._locate(keys)
        _set_bits(self.words, word_indexes, bits)

    def may_contain(self, keys: Integers) -> Mask:
        word_indexes, bits = self._locate(keys)
        may_match: Mask = self.words.take(word_indexes, mode="wrap") & bits == bits
        return may_match


class _Bitmap(msgspec.Struct, frozen=True):
    """An exact set of fingerprints from `start` on. Keys out of range are looked up in the last word, which is 0."""

    words: Words
    start: int

    def _locate(self, keys: Integers) -> tuple[Integers, Bytes]:
        """Return the byte index and the bit index of each fingerprint. Bytes are twice as fast to test as words."""
        # Keys below `start` wrap around to large offsets.
        offsets = (keys - self.start).view(np.uint64)
        bit_indexes = offsets.astype(np.uint8) & np.uint8(7)
        offsets >>= np.uint64(3)
        return offsets.view(np.int64), bit_indexes

    def add(self, keys: Integers) -> None:
        data = self.words.view(np.uint8)
        first_byte = (keys.min() - self.start) // 8
        byte_count = (keys.max() - self.start) // 8 + 1 - first_byte
        if byte_count > _DENSE_BYTES_PER_KEY * len(keys):
            byte_indexes, bit_indexes = self._locate(keys)
            _set_bits(data, byte_indexes, np.uint8(1) << bit_indexes)
        else:
            is_set = np.zeros(8 * byte_count, np.bool_)
            is_set[keys - (self.start + 8 * first_byte)] = True
            data[first_byte : first_byte + byte_count] |= np.packbits(is_set, bitorder="little")

    def may_contain(self, keys: Integers) -> Mask:
        byte_indexes, bit_indexes = self._locate(keys)
        shifted_bytes = self.words.view(np.uint8).take(byte_indexes, mode="clip") >> bit_indexes
        return (shifted_bytes & np.uint8(1)).view(np.bool_)


def _single_column_batch(name: str, column: pa.Array) -> pa.RecordBatch:
    return batch_of({name: column}, len(column))


def _columns_named(name: str, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Array]:
    return (batch.column(0) for batch in batches if batch.schema.names == [name])


def _has_range(data_type: pa.DataType) -> bool:
    """Return whether a key type can prune by range. Floats cannot: NaN matches NaN, but statistics ignore it."""
    is_time = pa.types.is_date(data_type) or pa.types.is_timestamp(data_type)
    return bool(
        is_time or pa.types.is_integer(data_type) or pa.types.is_decimal128(data_type) or data_type in BYTE_STRINGS
    )


def _extend_bounds(bounds: dict[str, pa.Array], name: str, column: pa.Array) -> None:
    """Extend the [minimum, maximum] pair in `bounds[name]` to cover the values of a column."""
    extremes = pc.min_max(pa.chunked_array([column, bounds.get(name, column[:0])]))
    bounds[name] = pa.concat_arrays([pa.repeat(extremes[end], 1) for end in ("min", "max")])


class CollectKeys(Partitioner, frozen=True):
    """Partition a join side with `partitioner`, and write the fingerprints and bounds of its keys as headers."""

    partitioner: Partitioner
    columns: tuple[str, ...]
    types: tuple[pa.DataType, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[object]:
        context = task()
        header_partition = context.output_partitions
        # Reading `context.stage_tasks` would keep a resumed run with another task count from reusing this output.
        tasks = context.plan.stage(context.stage).tasks
        keys_left = min(KEYS_MAX, _SKEW_FACTOR * KEYS_MAX // tasks)

        bounds: dict[str, pa.Array] = {}
        for batch in items:
            yield from self.partitioner.run(iter([batch]))
            key_batch = self._keys_without_nulls(batch)
            if not len(key_batch):
                continue
            for field in key_batch.schema:
                if _has_range(field.type):
                    _extend_bounds(bounds, field.name, key_batch.column(field.name))

            if keys_left >= 0:
                keys = fingerprints(key_batch.columns)
                is_new = np.append(True, keys[1:] != keys[:-1])
                keys_left -= int(np.count_nonzero(is_new))
                yield header_partition, _single_column_batch(_FINGERPRINTS, number_column(keys[is_new]))

        if keys_left < 0:
            yield header_partition, _single_column_batch(_TOO_MANY, pa.nulls(1))
        for name, extremes in bounds.items():
            yield header_partition, _single_column_batch(name, extremes)

    def _keys_without_nulls(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the key columns, named "0", "1", ..."""
        columns = map(conform, map(batch.column, self.columns), self.types)
        return pc.drop_null(batch_of({str(position): column for position, column in enumerate(columns)}, len(batch)))


class BuildKeyFilter(Operator, frozen=True):
    """Build one filter from the headers of all `CollectKeys` tasks. The result is independent of the input order."""

    takes = "stored"  # One iterable of batches for each parent stage.
    gives = "batches"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        stored = EdgeBatches(list(items))
        bounds: dict[str, pa.Array] = {}
        count = 0
        is_complete = True
        for batch in stored:
            (name,) = batch.schema.names
            if name == _TOO_MANY:
                is_complete = False
            else:
                _extend_bounds(bounds, name, batch.column(0))
            if name == _FINGERPRINTS:
                count += len(batch)

        low, high = bounds.pop(_FINGERPRINTS).to_pylist() if count else (0, 0)
        yield from map(_single_column_batch, bounds, bounds.values())

        bits = _empty_set(count, low=low, high=high)
        if bits is None or not is_complete:
            return
        for keys in _columns_named(_FINGERPRINTS, stored):
            bits.add(numbers_of(keys))

        if isinstance(bits, _Bitmap):
            yield _single_column_batch(_BITMAP_START, number_column(np.array([bits.start], np.int64)))
        yield _single_column_batch(_WORDS, number_column(bits.words.view(np.int64)))


def _empty_set(count: int, *, low: int, high: int) -> _Bitmap | _BloomFilter | None:
    """Return a set with room for `count` fingerprints between two bounds, or None if it would be too large."""
    bits_max = 8 * min(_FILTER_BYTES_MAX, task().buffer_bytes // 2)
    bitmap_words = divide_up(high - low + 1, 64) + 1
    if 64 * bitmap_words <= min(bits_max, max(_SMALL_BITMAP_BITS, _BITMAP_BITS_PER_KEY * count)):
        return _Bitmap(np.zeros(bitmap_words, np.uint64), start=low)
    words = 1 << (count * _BLOOM_BITS_PER_KEY // 64).bit_length()
    if 64 * words > bits_max:
        return None
    return _BloomFilter(np.zeros(words, np.uint64))


class _KeyFilter:
    """The result of `BuildKeyFilter`, for keys of `width` columns."""

    def __init__(self, stored: StoredBatches, width: int) -> None:
        batches = list(stored)
        self.bounds: dict[int, pa.Array] = {}  # By key column.
        self._bits: _Bitmap | _BloomFilter | None = None
        for position in range(width):
            if parts := list(_columns_named(str(position), batches)):
                self.bounds[position] = pa.concat_arrays(parts)
        if parts := list(_columns_named(_WORDS, batches)):
            words = numbers_of(pa.concat_arrays(parts)).view(np.uint64)
            start = next(_columns_named(_BITMAP_START, batches), None)
            self._bits = _BloomFilter(words) if start is None else _Bitmap(words, start[0].as_py())
        self.is_empty = self._bits is not None and not self._bits.words.any()

    def may_contain(self, keys: Sequence[pa.Array], *, checks_bounds: bool) -> Mask:
        may_match = np.ones(len(keys[0]), np.bool_)
        if self._bits is not None:
            for start in range(0, len(may_match), _SLICE_ROWS):
                rows = slice(start, start + _SLICE_ROWS)
                may_match[rows] = self._bits.may_contain(fingerprints([column[rows] for column in keys]))
        if checks_bounds or self._bits is None:
            for position, (low, high) in self.bounds.items():
                may_match &= is_true(
                    pc.and_(pc.greater_equal(keys[position], low), pc.less_equal(keys[position], high))
                )
        return may_match


class ApplyKeyFilter(OnBatches, frozen=True):
    """Drop most rows whose `columns`, converted to `types`, are not in the filter of a broadcast edge.

    prunes:          The columns come directly from the stage's source, which may skip data outside the key ranges.
    precedes_groups: Grouping follows, so keep all rows of a key or none. An expression could fail on a partial group.
    """

    columns: tuple[str, ...]
    types: tuple[pa.DataType, ...]
    edge: int
    prunes: bool
    precedes_groups: bool

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        context = task()
        key_filter = context.cached(self.edge, lambda: _KeyFilter(broadcast([self.edge]), len(self.columns)))
        if self.prunes:
            if key_filter.is_empty and all(source.bad_records != "keep" for source in context.plan.sources):
                return
            for position, bounds in key_filter.bounds.items():
                context.scan_hints.key_ranges += (KeyRange(self.columns[position], bounds.type, *bounds_of(bounds)),)

        batches_to_bypass = 0
        for batch in filter(len, items):
            if batches_to_bypass:
                batches_to_bypass -= 1
                yield batch
                continue

            keys = list(map(conform, map(batch.column, self.columns), self.types))
            is_kept = key_filter.may_contain(keys, checks_bounds=self.precedes_groups)
            kept_count = int(np.count_nonzero(is_kept))
            if kept_count > _SELECTIVITY_MAX * len(batch) and not self.precedes_groups:
                batches_to_bypass = _BYPASSED_BATCHES
                yield batch
            else:
                context.count(FILTERED, len(batch) - kept_count)
                yield from kept_rows(batch, is_kept)
