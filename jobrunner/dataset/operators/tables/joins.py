"""Hash joins of record batches. The right side is indexed, and the left side streams past it.

    shuffle     right ─► ByHash ─┐                            broadcast   right ─► StoreBatches ─┐ (to every task)
                left ──► ByHash ─┴─► shuffle ─► ShuffleJoin               left ─────────────► BroadcastHashJoin

If the right side of a shuffle join exceeds the task's memory, both sides are divided into buckets on disk. A bucket
that is still too large has a hot key. Its right rows are indexed in chunks, and its left rows are read once per chunk.
A broadcast side that turns out to be large stays on disk, and is read once for each chunk of left rows.

Source: Kitsuregawa, Tanaka and Moto-oka, Application of Hash to Data Base Machine and Its Architecture, 1983.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    BATCH_ROWS,
    Bytes,
    Integers,
    Mask,
    array_of,
    batch_of,
    number_column,
    pieces,
    stored,
    validity,
)
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.chain import OnBatches, Operator, chained
from jobrunner.dataset.operators.origins import derived
from jobrunner.dataset.operators.tables.batches import (
    chunks,
    columns_of,
    concatenated,
    fits_in_memory,
    kept_rows,
    nulls_of,
    piece_bytes,
    row_bytes,
    select_columns,
    take,
    take_in_pieces,
    where,
    with_columns,
)
from jobrunner.dataset.operators.tables.exchange import (
    LEVELS_MAX,
    EdgeBatches,
    LoadBatches,
    broadcast,
    bucket_count,
    spill_buckets,
)
from jobrunner.dataset.operators.tables.keys import Codes, comparable, fingerprints, multiplicative_hash, stable_order
from jobrunner.dataset.plan.graph import How
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.support.system.imports import pc

_MISSING = -1

# After this many steps of linear probing, a lookup falls back to binary search.
_PROBE_STEPS = 3

# Arrow's `index_in` rebuilds its hash table for each batch, so it needs this many lookups per value to pay off.
_PROBES_PER_VALUE = 8


class HashJoin(msgspec.Struct, frozen=True):
    """A join of sides whose keys have the same types. The result has the columns of `left` and then of `right`.

    In an outer join, the left keys are among those columns. For an unmatched right row, they contain the right key.
    """

    how: How
    left_keys: tuple[str, ...]
    right_keys: tuple[str, ...]
    left: pa.Schema
    right: pa.Schema
    nulls_match: bool = False  # Null is a key like any other, as in a grouping.


class _ArrayIndex:
    """Maps distinct integers to ids in [0, size), using a lookup array that covers their range."""

    def __init__(self, values: Integers, *, low: int, span: int) -> None:
        is_used = np.zeros(span, np.bool_)
        is_used[values - low] = True
        used_offsets = np.flatnonzero(is_used)
        self._low = low
        self._table = np.full(span + 1, _MISSING, np.int32)  # The last entry is for values outside the range.
        self._table[used_offsets] = np.arange(len(used_offsets))
        self.size = len(used_offsets)

    def find(self, values: Integers) -> Integers:
        # Values below the range wrap around to large offsets.
        offsets = (values - self._low).view(np.uint64)
        np.minimum(offsets, np.uint64(len(self._table) - 1), out=offsets)
        return self._table.take(offsets.view(np.int64)).astype(np.int64)


class _HashIndex:
    """Maps distinct integers to ids in [0, size): the ranks of their hashes, which are bucketed by their high bits.

    This class is needed because pyarrow cannot reuse a hash table across calls.
    """

    def __init__(self, values: Integers) -> None:
        hashes = np.sort(multiplicative_hash(values))
        hashes = np.append(hashes[:1], hashes[1:][hashes[1:] != hashes[:-1]])
        self.size = len(hashes)
        bucket_bits = max(1, self.size.bit_length())
        self._shift = np.uint64(64 - bucket_bits)
        counts = np.bincount((hashes >> self._shift).view(np.int64), minlength=1 << bucket_bits)
        self._starts = np.zeros(len(counts), np.uint32)
        np.cumsum(counts[:-1], dtype=np.uint32, out=self._starts[1:])
        self._hashes = np.append(hashes, ~np.uint64(0))  # A sentinel that ends every search.

    def find(self, values: Integers) -> Integers:
        hashes = multiplicative_hash(values)
        ranks: Integers = self._starts.take((hashes >> self._shift).view(np.int64)).astype(np.int64)
        searching = np.flatnonzero(self._hashes.take(ranks) < hashes)
        for _ in range(_PROBE_STEPS):
            ranks[searching] += 1
            searching = searching.compress(self._hashes.take(ranks[searching]) < hashes[searching])
        ranks[searching] = np.searchsorted(self._hashes, hashes[searching])
        return np.where((self._hashes.take(ranks) == hashes) & (ranks < self.size), ranks, _MISSING)


def _integer_index(values: Integers) -> _ArrayIndex | _HashIndex:
    if len(values):
        low = int(values.min())
        span = int(values.max()) - low + 1
        if span <= max(4 * len(values), task().buffer_bytes // 8):
            return _ArrayIndex(values, low=low, span=span)
    return _HashIndex(values)


class _ValueIndex:
    """Maps the distinct values of a column of int64, decimals or byte strings to ids in [0, size)."""

    def __init__(self, column: pa.Array) -> None:
        non_null = column.drop_null()
        keys = fingerprints([non_null])
        self._index = _integer_index(keys)
        self.size = self._index.size
        self._values: pa.Array | None = None  # The values by id. None for int64, whose hashes cannot collide.
        if column.type == pa.int64():
            return
        ids = self._index.find(keys)
        rows = np.empty(self.size, np.int64)
        rows[ids] = np.arange(len(non_null))
        self._values = non_null.take(number_column(rows))
        if self.size < len(non_null) and not self._values.take(number_column(ids)).equals(non_null):
            self._values = pc.unique(non_null)  # Two values have the same hash, so `find` must use Arrow instead.
            self.size = len(self._values)

    def find(self, column: pa.Array) -> Integers:
        """Return the id of each value, or _MISSING."""
        has_collisions = self.size > self._index.size
        if self._values is None:
            ids = self._index.find(stored(column, np.dtype(np.int64)))
            is_found = validity(column)
        elif has_collisions or self.size * _PROBES_PER_VALUE <= len(column):
            positions = pc.index_in(column, value_set=self._values, skip_nulls=True)
            ids = stored(positions, np.dtype(np.int32)).astype(np.int64)
            is_found = validity(positions)
        else:
            ids = self._index.find(fingerprints([column]))
            candidates = self._values.take(array_of(ids, pa.int64(), ids != _MISSING))
            is_found = is_true(pc.equal(column, candidates))
        if is_found is not None:
            ids[~is_found] = _MISSING
        return ids


class _NullableIndex:
    """Like `_ValueIndex`, but null has an id too."""

    def __init__(self, column: pa.Array) -> None:
        self._index = _ValueIndex(column)
        self.size = self._index.size + bool(column.null_count)

    def find(self, column: pa.Array) -> Integers:
        ids = self._index.find(column)
        if self.size > self._index.size and (valid := validity(column)) is not None:
            ids[~valid] = self._index.size
        return ids


class _KeyIndex:
    """Maps the distinct keys of a batch to ids in [0, size). By default, a key with a null maps to _MISSING."""

    def __init__(self, batch: pa.RecordBatch, keys: Sequence[str], *, nulls_match: bool) -> None:
        index_class = _NullableIndex if nulls_match else _ValueIndex
        self._columns = [index_class(comparable(batch.column(name))) for name in keys]
        self._prefixes: list[_ValueIndex] = []  # Indexes of the first two key columns, the first three, and so on.
        self.row_key_ids = self.find(batch, keys)
        self.size = (self._prefixes or self._columns)[-1].size

    def find(self, batch: pa.RecordBatch, keys: Sequence[str]) -> Integers:
        ids = self._columns[0].find(comparable(batch.column(keys[0])))
        for position, (index, name) in enumerate(zip(self._columns[1:], keys[1:], strict=True)):
            column_ids = index.find(comparable(batch.column(name)))
            is_found = (ids != _MISSING) & (column_ids != _MISSING)
            pairs = number_column((ids * index.size + column_ids)[is_found])
            # The first call, from `__init__`, builds these indexes.
            if position == len(self._prefixes):
                self._prefixes.append(_ValueIndex(pairs))
            ids = np.full(len(batch), _MISSING)
            ids[is_found] = self._prefixes[position].find(pairs)
        return ids


class _HashTable:
    """The right side of a join, indexed in memory.

    The rows with key id N are `_rows[_starts[N]:][:_counts[N]]`, or just `_rows[N]` if all keys are unique.
    """

    def __init__(self, spec: HashJoin, right: pa.RecordBatch) -> None:
        self._spec = spec
        self._index = _KeyIndex(right, spec.right_keys, nulls_match=spec.nulls_match)
        self._keys = [right.column(name) for name in spec.right_keys]
        self._right = select_columns(right, spec.right.names)
        self._is_key_matched = np.zeros(self._index.size + 1, np.bool_)  # The extra entry is for _MISSING (-1).
        if spec.how in ("semi", "anti"):
            return
        key_ids = self._index.row_key_ids
        rows_with_key = np.flatnonzero(key_ids != _MISSING)
        self._is_unique = len(rows_with_key) == self._index.size
        # Both arrays get an extra entry, which serves as a placeholder for unmatched left rows.
        self._rows = np.zeros(len(rows_with_key) + 1, np.int64)
        self._row_bytes = np.append(row_bytes(self._right), 0)
        if self._is_unique:
            self._rows[key_ids[rows_with_key]] = rows_with_key
            return
        self._counts = np.bincount(key_ids[rows_with_key], minlength=self._index.size + 1)
        self._starts = np.cumsum(self._counts) - self._counts
        self._rows[:-1] = rows_with_key[stable_order(Codes(key_ids[rows_with_key], self._index.size + 1))]

    def find(self, left: pa.RecordBatch) -> Integers:
        key_ids = self._index.find(left, self._spec.left_keys)
        if self._spec.how == "outer":
            self._is_key_matched[key_ids] = True
            self._is_key_matched[_MISSING] = False
        return key_ids

    def join(self, left: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Join left rows with a table that holds all right rows. The result is in the order of the left rows."""
        key_ids = self.find(left)
        how = self._spec.how
        if how in ("semi", "anti"):
            is_kept = (key_ids != _MISSING) == (how == "semi")
            yield from kept_rows(left, is_kept, self._spec.left.names)
        else:
            yield from self.pairs(left, key_ids, keeps_unmatched=self._spec.how in ("left", "outer"))

    def pairs(self, left: pa.RecordBatch, key_ids: Integers, *, keeps_unmatched: bool) -> Iterator[pa.RecordBatch]:
        left_part = select_columns(left, self._spec.left.names)
        left_bytes = None
        if not self._is_unique:
            left_bytes = row_bytes(left_part)
        for left_rows, right_rows in self._row_numbers(key_ids, keeps_unmatched=keeps_unmatched):
            sizes = self._row_bytes[right_rows]
            if left_bytes is not None:
                sizes += left_bytes[left_rows]
            for piece in pieces(sizes, piece_bytes()):
                task().progress()
                rows = left_rows[piece]
                is_matched = None
                if keeps_unmatched:
                    is_matched = key_ids[rows] != _MISSING
                right_part = take(self._right, right_rows[piece], is_matched)
                # `derived` yields the batch and records the left row behind each result, for error messages.
                yield from derived(with_columns(self._left_rows(left_part, rows), columns_of(right_part)), left, rows)

    def _left_rows(self, left: pa.RecordBatch, rows: Integers) -> pa.RecordBatch:
        are_consecutive = self._is_unique and rows[-1] - rows[0] == len(rows) - 1
        if are_consecutive:
            return left.slice(rows[0], len(rows))
        return take(left, rows)

    def _row_numbers(self, key_ids: Integers, *, keeps_unmatched: bool) -> Iterator[tuple[Integers, Integers]]:
        """Yield the numbers of the left and the right rows that make up the result, a limited number at once."""
        if keeps_unmatched:
            left_rows = np.arange(len(key_ids))
        else:
            left_rows = np.flatnonzero(key_ids != _MISSING)
            key_ids = key_ids[left_rows]
        if self._is_unique or not len(key_ids):
            yield left_rows, self._rows[key_ids]
            return
        starts = self._starts[key_ids]
        counts = np.maximum(self._counts[key_ids], 1)
        ends = np.cumsum(counts)
        # Adding these to result positions gives positions in `_rows`.
        shifts = starts - (ends - counts)
        for first in range(0, ends[-1], BATCH_ROWS):
            positions = np.arange(first, min(first + BATCH_ROWS, ends[-1]))
            left_indexes = np.searchsorted(ends, positions, side="right")
            yield left_rows[left_indexes], self._rows[positions + shifts[left_indexes]]

    def unmatched_right(self) -> Iterator[pa.RecordBatch]:
        """Yield the unmatched right rows of an outer join. Call it after all left rows have been looked up."""
        if self._spec.how != "outer":
            return
        rows = np.flatnonzero(~self._is_key_matched[self._index.row_key_ids])
        with_keys = with_columns(self._right, dict(zip(self._spec.left_keys, self._keys, strict=True)))
        for right in take_in_pieces(with_keys, rows, piece_bytes()):
            yield batch_of(nulls_of(self._spec.left, len(right)) | columns_of(right), len(right))


def _join_in_memory(
    spec: HashJoin, left: Iterable[pa.RecordBatch], right: pa.RecordBatch | None
) -> Iterator[pa.RecordBatch]:
    """Join left batches with a right side that fits in memory. `right` is None if that side is empty."""
    if right is None:
        for batch in left:
            yield from _left_only(spec, batch, np.zeros(len(batch), np.bool_))
        return
    table = _HashTable(spec, right)
    for batch in filter(len, left):
        yield from table.join(batch)
    yield from table.unmatched_right()


def _left_only(spec: HashJoin, left: pa.RecordBatch, is_matched: Mask) -> Iterator[pa.RecordBatch]:
    """Yield the results that have no right row: the matches of a semi join, or the unmatched left rows."""
    left = select_columns(left, spec.left.names)
    if spec.how == "semi":
        yield where(left, is_matched)
    elif spec.how != "inner":
        unmatched = where(left, ~is_matched)
        yield with_columns(unmatched, nulls_of(spec.right, len(unmatched)))


def _join_in_chunks(spec: HashJoin, left: Iterable[pa.RecordBatch], right: StoredBatches) -> Iterator[pa.RecordBatch]:
    """Join with a right side that does not fit in memory, chunk by chunk. A bitmap tracks the matched left rows."""
    matched_bits: dict[int, Bytes] = {}  # By left batch.
    for chunk, _ in chunks(right, task().buffer_bytes // 2):
        table = _HashTable(spec, chunk)
        for position, batch in enumerate(left):
            key_ids = table.find(batch)
            bits = np.packbits(key_ids != _MISSING)
            if position in matched_bits:
                bits |= matched_bits[position]
            matched_bits[position] = bits
            if spec.how not in ("semi", "anti"):
                yield from table.pairs(batch, key_ids, keeps_unmatched=False)
        yield from table.unmatched_right()
    for position, batch in enumerate(left):
        is_matched = np.unpackbits(matched_bits[position], count=len(batch)).view(np.bool_)
        yield from _left_only(spec, batch, is_matched)


def _join_in_passes(spec: HashJoin, left: pa.RecordBatch, right: StoredBatches) -> Iterator[pa.RecordBatch]:
    """Join in the order of the left rows, and hold only the right rows that match them. Not for an outer join."""
    index = _KeyIndex(left, spec.left_keys, nulls_match=spec.nulls_match)
    matches = (where(batch, index.find(batch, spec.right_keys) != _MISSING) for batch in right)
    match_chunks = chunks(matches, task().buffer_bytes // 4)
    chunk, is_last = next(match_chunks, (None, True))
    if len(left) > 1 and not is_last:
        # The matches do not fit in memory, so halve the left rows.
        del index, matches, match_chunks, chunk
        middle = len(left) // 2
        yield from _join_in_passes(spec, left[:middle], right)
        yield from _join_in_passes(spec, left[middle:], right)
        return
    yield from _join_in_memory(spec, [left], chunk)
    if spec.how not in ("semi", "anti"):
        for chunk, _ in match_chunks:  # Further matches of a single left row.
            yield from _join_in_memory(spec, [left], chunk)


class BroadcastHashJoin(OnBatches, frozen=True):
    """A join whose right side is sent to every task, over the broadcast edges `edges`.

    Unless the right side exceeds `bytes_max`, each process indexes it only once for all its tasks of the stage.
    """

    spec: HashJoin
    edges: tuple[int, ...]
    bytes_max: int | None

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        right = broadcast(self.edges)
        if not right.rows:
            yield from _join_in_memory(self.spec, items, None)
        elif self.bytes_max is None or right.bytes <= self.bytes_max:
            table = task().cached(self, lambda: _HashTable(self.spec, concatenated(list(right))))
            for left in filter(len, items):
                yield from table.join(left)
        else:
            for left, _ in chunks(items, task().buffer_bytes // 4):
                yield from _join_in_passes(self.spec, left, right)


class ShuffleJoin(Operator, frozen=True):
    """A join of one partition of each side. The first `left_edges` parent stages provide the left side."""

    spec: HashJoin
    left_edges: int
    left_operators: tuple[Operator, ...] = ()  # If any, they compute the left side from its edges, and keep its keys.

    takes = "stored"  # One re-readable StoredBatches for each edge.
    gives = "batches"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        edges = list(items)
        left_edges = iter(edges[: self.left_edges])
        left: Iterator[Any] = chained(self.left_operators or [LoadBatches()], left_edges, "stored", hook_calls=[])
        return self._join(left, EdgeBatches(edges[self.left_edges :]), level=0)

    def _join(self, left: Iterable[pa.RecordBatch], right: StoredBatches, *, level: int) -> Iterator[pa.RecordBatch]:
        """Read `left` once. Only at the last level, where it is a spilled bucket, is it read repeatedly."""
        spec = self.spec
        # Leave room for the index, which may be larger than the rows.
        bytes_max = task().buffer_bytes // 2
        # A join among the left operators may be using the spare memory.
        may_use_spare_memory = not self.left_operators
        if right.bytes <= bytes_max or (may_use_spare_memory and fits_in_memory(right)):
            yield from _join_in_memory(spec, left, concatenated(list(right)) if right.rows else None)
            return
        if level == LEVELS_MAX:
            yield from _join_in_chunks(spec, left, right)
            return
        buckets = bucket_count(right.bytes, bytes_max)
        rights = spill_buckets(right, spec.right_keys, buckets=buckets, level=level)
        lefts = spill_buckets(left, spec.left_keys, buckets=buckets, level=level)
        for left_bucket, right_bucket in zip(lefts, rights, strict=True):
            next_level = level + 1
            if right_bucket.bytes > 0.9 * right.bytes:
                # The bucket has a hot key, so rehashing would not split it.
                next_level = LEVELS_MAX
            yield from self._join(left_bucket, right_bucket, level=next_level)
