"""Buffers that convert pairs from user code to rows, one chunk at a time.

    pairs ─┬─► chunk of up to CHUNK ─► key columns, value column ─► rows, once the buffer is full
           └─► GroupBuffer ─► combine function ─► pairs, which take the path above

This is the per-pair hot path. A chunk is encoded while its objects are still in the CPU cache, mostly by built-ins that
are implemented in C, and is then freed. A PairBuffer holds only bytes, so its size is known exactly.
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime
from itertools import chain, count, islice, repeat
from numbers import Integral
from operator import countOf, itemgetter, length_hint
from typing import Any, TypeGuard

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, number_column
from jobrunner.data.columns.object_reuse import (
    IMMUTABLE,
    SIZE_CHECK_PAIRS,
    check_no_reused_lists,
    copy_container,
    describe_non_pair,
    is_large,
    item_bytes,
)
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.keys import (
    DECODABLE,
    KEY_TYPES,
    NAN,
    encode_joined,
    encode_keys,
    levels,
    normalize_key,
    split_joined_keys,
)
from jobrunner.engine.functions.pickling import NO_LAYOUT, ObjectLayout, RowPickler, layouts, load_rows
from jobrunner.engine.functions.reducers import Count, bad_value, contains_nan
from jobrunner.engine.functions.user_function import BadPair
from jobrunner.engine.shuffle.kernels.columns import (
    CapturedValues,
    KeyColumns,
    column_bytes,
    concat_keys,
    concat_rows,
    concat_values,
    encode_values,
    key_columns,
    keys_of,
    rows_bytes,
    value_column,
    values_list,
)
from jobrunner.engine.shuffle.kernels.fold import fold_rows, kernel_for
from jobrunner.engine.shuffle.kernels.key_counts import count_rows
from jobrunner.engine.shuffle.kernels.sorting import sort_rows

CHUNK = 4_000  # Pairs per chunk, sized to fit in the CPU cache.

# Rows in a full buffer. With more, Arrow's group_by would exceed the CPU cache.
ROWS_MAX = 500_000

_INT64_END = 1 << 63

# Estimated size of a dict entry and of the objects in a small key.
_CACHE_ENTRY_BYTES = 256

# The objects of a chunk may take this much memory, however small the buffer is.
_CHUNK_BYTES_MIN = 1 << 20

_LONG_STEP_PAIRS = 500  # Pairs between size checks if only keys can be large.
_GROUP_BYTES = 128  # Estimated size of a dict entry and a short list.
_OBJECT_BYTES = 40  # Estimated size of a number, a date or an empty string.
_SEQUENCE_BYTES: dict[type, int] = {tuple: 48, list: 64}  # Estimated sizes without the items.

# Estimated size of a set, a dict or an instance, without the items.
_HASH_TABLE_BYTES = 216

_PAIR_TYPES = {tuple, list}
_SMALL_TYPES = IMMUTABLE - {str, bytes}

# DECODABLE key types are restored exactly by decoding.
_NEVER_NAN = DECODABLE | {bool, date, datetime, tuple}


def chunks(items: Iterable[object]) -> Iterator[list[object]]:
    """Split `items` into lists of up to CHUNK items, using shorter lists while items are large."""
    source = iter(items)
    count = CHUNK
    while chunk := take_chunk(source, count):
        yield chunk
        if is_large(chunk[-1]):
            count = 1
        else:
            count = min(CHUNK, count * 8)


def take_chunk(source: Iterator[object], count: int) -> list[Any]:
    """Take up to `count` items, stopping early at a large one. Sizes are checked every SIZE_CHECK_PAIRS items.

    If the first item is a list, all lists are copied, because user code may refill them.
    """
    items = list(islice(source, 1))
    if items and type(items[0]) is list:
        items = [items[0].copy()]
        source = map(copy_container, source)
    items.extend(islice(source, min(SIZE_CHECK_PAIRS, count) - 1))
    expected = SIZE_CHECK_PAIRS
    while len(items) == expected < count and not is_large(items[-1]):
        expected = min(expected + SIZE_CHECK_PAIRS, count)
        items.extend(islice(source, expected - len(items)))
    return items


def counted_keys(items: list[Any]) -> list[Any]:
    """Return the keys for Count(): the key of a (key, 1) pair, or any other item itself.

    Raises BadPair for other two-element tuples and lists, which could be either a key or a (key, value) pair. Raises
    RefilledList if user code has yielded the same list again.
    """
    types = set(map(type, items))
    # An identity test excludes True and 1.0.
    unit_count = 1

    if not any(issubclass(cls, tuple | list) for cls in types):
        return items
    if types == {tuple}:
        with suppress(ValueError):
            keys = [key for key, value in items if value is unit_count]
            if len(keys) == len(items):
                return keys
    check_no_reused_lists(items, types)
    return list(map(_counted_key, items))


def _counted_key(item: object) -> object:
    if not isinstance(item, tuple | list) or len(item) != 2:
        return item
    key, value = item
    if isinstance(value, Integral) and not isinstance(value, bool) and value == 1:
        return key
    raise BadPair(
        f"expected keys, or (key, 1) pairs, because of Count(), got {item!r:.200}: for a key with two fields, write "
        "((first, second), 1); for a pair, omit the value or use Sum()"
    )


def unzip(pairs: list[Any]) -> tuple[list[object], list[object]]:
    """Split pairs into keys and values. Raises RefilledList, or BadPair naming the first item that is not a pair."""
    types = set(map(type, pairs))
    check_no_reused_lists(pairs, types)
    if types <= _PAIR_TYPES:
        try:
            # Unpacking checks the length.
            return [key for key, _ in pairs], list(map(itemgetter(1), pairs))
        except ValueError:
            pass
    return [key for key, _ in map(_checked_pair, pairs)], [pair[1] for pair in pairs]


def _checked_pair(pair: object) -> Any:
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise BadPair(describe_non_pair(pair))
    return pair


def converts_values(reducer: Aggregate | None) -> TypeGuard[Aggregate]:
    """Return whether there is a reducer, and its states differ from the values."""
    return reducer is not None and not reducer.chooses_value


def _start(reducer: Aggregate, key: object, value: object) -> object:
    try:
        return reducer.start(value)
    except reducer.value_errors as error:
        raise bad_value(reducer, key=key, value=value, error=error) from error


def partial_column(
    keys: list[object], values: list[Any], reducer: Aggregate | None, kind: type | None = None
) -> pa.Array:
    """Return map values as a column. With a reducer, which must have a kernel, it holds states. Raises BadValue.

    `keys` is used in error messages. `kind` is the type of all values, if it is known.
    """
    if not converts_values(reducer):
        return value_column(values, kind)
    try:
        # Treats bools as ints, as sum() does.
        numbers = np.array(array("q", values))
    except TypeError, OverflowError:
        if countOf(map(type, values), float) < len(values):
            return value_column(list(map(_start, repeat(reducer), keys, values)))
        numbers = np.array(values, np.float64)
    return partial_numbers(numbers, reducer)


def partial_numbers(numbers: np.ndarray, reducer: Aggregate | None) -> pa.Array:
    """Return `partial_column` for an int64 or float64 array, which it may modify."""
    if reducer is not None and (kernel := kernel_for(reducer)):
        return kernel.start(numbers)
    return number_column(numbers)


def _read_counts(pairs: Iterator[Any], shared_value: int, keys: list[str]) -> Iterator[Any] | None:
    """Append the keys of leading (str, `shared_value`) pairs to `keys`. Return the remaining pairs, if any."""
    # Locals are faster than built-ins.
    type_ = type
    tuple_ = tuple
    str_ = str
    for pair in pairs:
        if type_(pair) is not tuple_:
            break
        try:
            key, value = pair
        except ValueError:
            break
        if value is not shared_value or type_(key) is not str_:
            break
        keys.append(key)
    else:
        return None
    return chain((pair,), pairs)


class _PairChunk:
    """Consecutive pairs, read by the fastest of three loops that supports their types.

        counts    str keys that all have the same int value, as in a word count
        scalars   immutable values of one type
        objects   any values

    Each loop returns the remaining pairs for the next loop, or None. User code may modify a value after yielding
    it, so the last loop copies or pickles a mutable value before it advances the iterator.
    """

    def __init__(self, first: object, reducer: Aggregate | None, bytes_max: int) -> None:
        key, value = _checked_pair(first)
        self.keys: list[Any] = []
        self.are_counts = type(key) is str and type(value) is int and -_INT64_END <= value < _INT64_END
        self._first_value = value
        self._scalars: list[object] = []
        if type(value) in IMMUTABLE or isinstance(value, np.number):
            self._captured = None
        else:
            self._captured = CapturedValues()  # Snapshots of values, which become a column of pickles.
        self._reducer = reducer
        self._bytes_max = bytes_max
        self._estimated_bytes = 0

    def read(self, pairs: Iterator[Any]) -> None:
        """Add the pairs, stopping early if their pickles exceed the size limit. Raises BadPair, BadValue."""
        rest: Iterator[Any] | None = pairs
        if self.are_counts:
            rest = _read_counts(pairs, self._first_value, self.keys)
            if rest is not None:
                self.are_counts = False
                self._scalars = [self._first_value] * len(self.keys)
        if rest is not None and self._captured is None:
            rest = self._read_scalars(rest)
        if rest is not None:
            assert self._captured is not None
            self._captured.extend(self._read_objects(rest), self._bytes_max)

    def _read_scalars(self, pairs: Iterator[Any]) -> Iterator[Any] | None:
        keys = self.keys
        values = self._scalars
        value_type = type(self._first_value)
        type_ = type
        tuple_ = tuple

        for pair in pairs:
            try:
                if type_(pair) is tuple_:
                    key, value = pair
                else:
                    key, value = _checked_pair(pair)
            except ValueError:
                break
            if type_(value) is not value_type:
                break
            keys.append(key)
            values.append(value)
        else:
            return None

        self._captured = CapturedValues()
        if converts_values(self._reducer):
            values = list(map(_start, repeat(self._reducer), keys, values))
        self._captured.extend(values)
        return chain((pair,), pairs)

    def _read_objects(self, pairs: Iterator[Any]) -> Iterator[object]:
        keys = self.keys
        reducer = self._reducer if converts_values(self._reducer) else None
        for pair in pairs:
            if type(pair) is tuple and len(pair) == 2:
                key, value = pair
            else:
                key, value = _checked_pair(pair)
            keys.append(key)
            if reducer is None:
                yield value
            else:
                yield _start(reducer, key, value)

    @property
    def step(self) -> int:
        """The number of pairs to read before the next size check."""
        if self._captured is None and type(self._first_value) in _SMALL_TYPES:
            return _LONG_STEP_PAIRS
        return SIZE_CHECK_PAIRS

    @property
    def is_large(self) -> bool:
        """True if the pickles have reached their limit, or if the last pair suggests that more would be too large."""
        if self._captured is not None and self._captured.bytes > self._bytes_max:
            return True
        return is_large(self._last_pair)

    def has_room(self, count: int) -> bool:
        """Add `count` pairs to the size estimate, assuming the size of the last pair. Return True if more fit."""
        self._estimated_bytes += count * item_bytes(self._last_pair)
        return self._estimated_bytes <= max(self._bytes_max, _CHUNK_BYTES_MIN) and not self.is_large

    @property
    def _last_pair(self) -> object:
        if self._captured is not None:
            return self.keys[-1], self._captured.snapshots[-1]
        if self.are_counts:
            return self.keys[-1]
        return self.keys[-1], self._scalars[-1]

    def values(self) -> pa.Array:
        """Return the value column. Raises BadValue."""
        if self.are_counts:
            return partial_numbers(np.full(len(self.keys), self._first_value, np.int64), self._reducer)
        if self._captured is not None:
            return self._captured.column()
        return partial_column(self.keys, self._scalars, self._reducer, type(self._first_value))


class PairBuffer:
    """A buffer of pairs, stored as columns."""

    def __init__(self, bytes_max: int, reducer: Aggregate | None = None, *, merges_keys: bool = True) -> None:
        """`reducer` is the aggregate whose kernel will fold the values, if any.

        With `merges_keys`, a key may be replaced by an earlier key that is equal to it.
        """
        self.rows = 0
        self._bytes_max = bytes_max
        self._reducer = reducer
        self._keys = KeyBuffer(bytes_max if merges_keys else 0)
        self._values: list[pa.Array] = []
        self._value_bytes = 0
        self._chunk_rows = 1

    @property
    def bytes(self) -> int:
        return self._keys.bytes + self._value_bytes

    @property
    def is_full(self) -> bool:
        return self.rows >= ROWS_MAX or self.bytes + 8 * self.rows >= self._bytes_max

    def fill(self, source: Iterator[object]) -> int:
        """Consume the next chunk of pairs and return their count, or 0 if `source` is exhausted.

        Raises UnsupportedKey, BadPair and BadValue.
        """
        bytes_before = self.bytes
        rows, is_cut_short = self._read_chunk(source)
        self.rows += rows
        # A chunk is limited to a quarter of the buffer. The first one is a single pair, to estimate the size.
        rows_that_fit = self._bytes_max // 4 * rows // (self.bytes - bytes_before + 1)
        if is_cut_short:
            self._chunk_rows = 1
        else:
            self._chunk_rows = max(1, min(CHUNK, rows_that_fit, self._chunk_rows * 8))
        return rows

    def _read_chunk(self, source: Iterator[object]) -> tuple[int, bool]:
        """Add a chunk. Return the number of pairs, and whether it ended with a large one."""
        first = list(islice(source, 1))
        if not first:
            return 0, False
        chunk = _PairChunk(first[0], self._reducer, self._bytes_max // 4)
        chunk.read(iter(first))

        # The chunk has fewer pairs if the source is exhausted, or if its pickles reach their limit.
        requested = 1
        step = 1
        while len(chunk.keys) == requested < self._chunk_rows and chunk.has_room(step):
            step = min(chunk.step, self._chunk_rows - requested)
            requested += step
            chunk.read(islice(source, step))
        self._keys.add(chunk.keys, are_strings=chunk.are_counts)
        self._add_values(chunk.values())
        return len(chunk.keys), chunk.is_large

    def _add_values(self, column: pa.Array) -> None:
        self._values.append(column)
        self._value_bytes += column_bytes(column)

    def take(self) -> tuple[KeyColumns, pa.Array | None]:
        """Return the keys and the value column, and clear the buffer."""
        values = self._values
        self._values = []
        self._value_bytes = 0
        self.rows = 0
        keys = self._keys.take()
        if not values:
            return keys, None
        return keys, concat_values(values)


class KeyOnlyBuffer(PairBuffer):
    """A buffer for Count(), which stores no values. `add_counted` replaces `fill`, and `take` gives no values."""

    def add_counted(self, items: list[object]) -> int:
        """Add bare keys and (key, 1) pairs, and return their count. Raises BadPair, UnsupportedKey."""
        are_strings = countOf(map(type, items), str) == len(items)
        if are_strings:
            self._keys.add(items, are_strings=True)
        else:
            self._keys.add(counted_keys(items))
        self.rows += len(items)
        return len(items)


class DistinctBuffer(PairBuffer):
    """A buffer for CountDistinct(), which encodes values like keys. Such values are immutable."""

    def _read_chunk(self, source: Iterator[object]) -> tuple[int, bool]:
        pairs = take_chunk(source, self._chunk_rows)
        if not pairs:
            return 0, False
        keys, values = unzip(pairs)
        self._keys.add(keys)
        self._add_values(encode_values(keys, values, required_by="CountDistinct()"))
        return len(pairs), is_large(pairs[-1])


class GroupBuffer:
    """A buffer for a combine function, which needs Python objects: a list of values for each key.

    Pairs are encoded only after they have been combined. The size is therefore an estimate, which depends only on the
    pairs. As long as all pairs are (str, 1), they are counted in columns, which is faster than a dict.
    """

    def __init__(self, bytes_max: int) -> None:
        self.rows = 0
        self._uncounted_keys: KeyBuffer | None = KeyBuffer(0)  # Keys of (str, 1) pairs. None after any other pair.
        self._uncounted = 0
        self._counts: list[pa.RecordBatch] = []  # Batches of (key, count) rows, which may share keys.
        self._bytes = 0
        self._bytes_max = bytes_max
        self._groups: dict[object, list[object]] = defaultdict(list)
        self._nan_groups: dict[bytes, list[object]] = {}  # The groups whose key may hold a NaN, by encoded key.
        self._originals: list[tuple[list[object], object]] = []  # Each normalized key's values and original key.
        self._pickler = RowPickler()
        # The functions that make a shallow copy of each type. The defaults would convert a set to a tuple and back.
        self._layouts = {**layouts(), set: ObjectLayout(set.copy), frozenset: ObjectLayout(frozenset)}
        self._pickles: list[bytes] = []  # Values of the current chunk that are deep-copied by pickling and unpickling.
        self._pickle_targets: list[tuple[list[object], int]] = []  # The list and index for each of those values.

    @property
    def is_full(self) -> bool:
        return self._bytes >= self._bytes_max

    def fill(self, source: Iterator[object]) -> int:
        """Consume the next chunk of pairs, as `PairBuffer.fill` does."""
        count = 0
        while count < CHUNK and not self.is_full:
            requested = min(self.rows + count + 1, _LONG_STEP_PAIRS)
            taken = self._read_step(islice(source, requested))
            # A list stores one pointer per value.
            self._bytes += 8 * taken
            count += taken
            # Keys that several batches of counts share have been reserved for more than once.
            if self.is_full:
                self._merge_counts()
            if taken < requested:
                break
        self._load_pickles()
        self.rows += count
        return count

    def _load_pickles(self) -> None:
        if self._pickles:
            copies = load_rows(b"".join(self._pickles))
            for (values, index), value in zip(self._pickle_targets, copies, strict=True):
                values[index] = value
            self._pickles = []
            self._pickle_targets = []

    def _read_step(self, pairs: Iterator[object]) -> int:
        keys: list[str] = []
        if self._uncounted_keys is not None:
            rest = _read_counts(pairs, 1, keys)
            if keys:
                self._uncounted_keys.add(keys, are_strings=True)
                self._uncounted += len(keys)
            if self._uncounted * _GROUP_BYTES + self._uncounted_keys.bytes >= self._bytes_max:
                self._update_counts()

            if rest is None:
                return len(keys)
            self._groups.update(zip(*self._take_counts(), strict=True))
            pairs = rest
            self._uncounted_keys = None

        known_keys = len(self._groups)
        targets = self._read(pairs)

        new_keys = _keys_after(self._groups, known_keys)
        size, may_hold_nan = _measure_keys(new_keys)
        self._bytes += size
        if may_hold_nan and contains_nan(new_keys):
            self._merge_nan_groups(new_keys, targets)
        return len(keys) + len(targets)

    def _merge_nan_groups(self, new_keys: list[object], targets: list[list[object]]) -> None:
        """Merge the groups of new keys into those of equal keys, in input order. A dict treats NaNs as distinct.

        `targets` is the result of the call to `_read` that has added the keys.
        """
        # The list to move to, by the id of the list that has the value.
        merged: dict[int, list[object]] = {}
        for key, encoded in zip(new_keys, encode_keys(new_keys).to_pylist(), strict=True):
            if encoded in self._nan_groups:
                first = self._nan_groups[encoded]
                duplicate = self._groups.pop(key)
                merged[id(duplicate)] = first
                # The first list's new values move too, so that all stay in input order.
                merged[id(first)] = first
            elif NAN in encoded:
                self._nan_groups[encoded] = self._groups[key]
        self._load_pickles()
        moved = [(merged[id(values)], values.pop()) for values in reversed(targets) if id(values) in merged]
        for first, value in reversed(moved):
            first.append(value)

    def _update_counts(self) -> None:
        """Count the uncounted keys, and reserve memory for the groups that they will become."""
        if self._uncounted_keys is None or not self._uncounted:
            return
        self._counts.append(count_rows(self._uncounted_keys.take().encoded))
        self._bytes += _counts_bytes(self._counts[-1])
        self._uncounted = 0

    def _merge_counts(self) -> None:
        if len(self._counts) > 1:
            merged = fold_rows(concat_rows(self._counts), Count())
            self._bytes += _counts_bytes(merged) - sum(map(_counts_bytes, self._counts))
            self._counts = [merged]

    def _take_counts(self) -> tuple[list[object], list[list[object]]]:
        """Return the counted keys and a list of ones for each, and forget them."""
        self._update_counts()
        self._merge_counts()
        if not self._counts:
            return [], []
        # Sorted, because the order of Arrow's groups is unspecified.
        rows = sort_rows(self._counts.pop())
        single_count: list[object] = [1]
        lists_of_ones = map(single_count.__mul__, values_list(rows.column("value")))
        return keys_of(rows).to_list(), list(lists_of_ones)

    def _read(self, pairs: Iterator[Any]) -> list[list[object]]:
        """Add pairs until the buffer is full. Return for each of them the list that received its value."""
        groups = self._groups
        targets = []
        objects = 0
        for pair in pairs:
            try:
                if type(pair) is tuple:
                    key, value = pair
                else:
                    key, value = _checked_pair(pair)
                values = groups[key]
            except TypeError, ValueError:
                # Not a pair, or a key that cannot be hashed or compared.
                key, _ = _checked_pair(pair)
                values = self._group_by_normal_form(key)
            targets.append(values)

            if type(value) in _SMALL_TYPES:
                values.append(value)
                objects += 1
                continue
            if type(value) is tuple:
                for item in value:
                    if type(item) not in _SMALL_TYPES:
                        break
                else:
                    values.append(value)
                    objects += 1 + len(value)
                    continue

            self._bytes += self._append_copy(values, value)
            if self._bytes >= self._bytes_max:
                break

        self._bytes += _OBJECT_BYTES * objects
        return targets

    def _group_by_normal_form(self, key: object) -> list[object]:
        """Return the list for a key that a dict rejects, such as a numpy int that collides with a Decimal."""
        values = self._groups[normalize_key(key)]
        if not values:
            self._originals.append((values, key))
        return values

    def _append_copy(self, values: list[object], value: Any) -> int:
        """Append a snapshot of a value, and return its estimated size. Raises BadValue."""
        value_type = type(value)
        if value_type is str or value_type is bytes:
            values.append(value)
            return _OBJECT_BYTES + len(value)

        snapshot, restore = self._layouts.get(value_type, NO_LAYOUT)
        copy = snapshot(value)
        size = _SEQUENCE_BYTES.get(value_type, _HASH_TABLE_BYTES)
        items = copy
        if value_type is dict:
            items = (*copy, *copy.values())

        for item in items:
            if type(item) is str or type(item) is bytes:
                size += _OBJECT_BYTES + len(item)
            elif type(item) in _SMALL_TYPES:
                size += _OBJECT_BYTES
            else:
                self._pickles.append(self._pickler.dump(value))
                self._pickle_targets.append((values, len(values)))
                values.append(None)
                return 4 * _OBJECT_BYTES + 4 * len(self._pickles[-1])  # A rough estimate of the unpickled size.

        if restore is None:
            values.append(copy)
        else:
            values.append(restore(copy))
        return size

    def take(self) -> tuple[list[object], list[list[object]]]:
        """Return the keys and the values of each, and clear the buffer."""
        keys, lists = self._take_counts()
        keys += self._groups
        lists += self._groups.values()
        self._groups = defaultdict(list)
        self._bytes = 0
        self.rows = 0
        if self._originals:
            originals = {id(values): key for values, key in self._originals}
            keys = list(map(originals.get, map(id, lists), keys))
        self._nan_groups = {}
        self._originals = []
        return keys, lists


def _keys_after(table: dict[object, Any], known_count: int) -> list[object]:
    """Return the keys after the first `known_count`, in insertion order, without iterating over the earlier ones."""
    return list(islice(reversed(table), len(table) - known_count))[::-1]


def _counts_bytes(counts: pa.RecordBatch) -> int:
    """Estimate the memory of the groups that (key, count) rows will become, without their values."""
    return _GROUP_BYTES * len(counts) + rows_bytes(counts)


def _measure_keys(keys: list[object]) -> tuple[int, bool]:
    """Estimate the memory of new keys in a GroupBuffer, and return whether they may contain a NaN.

    Raises UnsupportedKey.
    """
    size = _GROUP_BYTES * len(keys)
    may_hold_nan = False
    # The keys, then the items of tuple keys, and so on.
    for items, types in levels(keys):
        # Other types need validation.
        if not types <= KEY_TYPES:
            return size + 4 * _OBJECT_BYTES * len(items) + column_bytes(encode_keys(keys)), True
        size += _OBJECT_BYTES * len(items)
        if not types <= _SMALL_TYPES:
            size += sum(map(length_hint, items))
        may_hold_nan |= not types <= _NEVER_NAN
    return size, may_hold_nan


class KeyBuffer:
    """Encoded keys in insertion order.

    Consecutive strings are kept joined in one byte string. Keys that are slow to encode are looked up in a cache.
    """

    def __init__(self, cache_bytes: int) -> None:
        """`cache_bytes` limits the memory of the cache; 0 disables it."""
        self.bytes = 0  # Size of the encoded keys, and of the pickles of those that decoding would not restore.
        self._joined: list[bytes] = []
        self._joined_count = 0
        self._parts: list[KeyColumns | Integers] = []  # Encoded keys, or indices of keys in the cache.
        self._cache_bytes = cache_bytes
        self._cache = _KeyCache()

    def add(self, keys: list[Any], *, are_strings: bool = False) -> None:
        """Encode and add keys. Pass `are_strings` if all are known to have the type str. Raises UnsupportedKey."""
        types: set[type]
        if are_strings or (type(keys[0]) is str and countOf(map(type, keys), str) == len(keys)):
            types = {str}
        else:
            types = set(map(type, keys))
        if types == {str} and (joined := encode_joined(keys)) is not None:
            self._joined.append(joined)
            self._joined_count += len(keys)
            self.bytes += len(joined)
            return
        self._flush_joined_strings()
        uses_cache = self._cache_bytes > 0 and not types <= DECODABLE
        if uses_cache and self._add_cached(keys):
            return
        columns = key_columns(keys)
        self._parts.append(columns)
        self.bytes += columns.bytes

    def _add_cached(self, keys: list[object]) -> bool:
        cache = self._cache
        try:
            indices = cache.look_up(keys)
        except TypeError:
            # An unhashable key. `key_columns` either converts it or names it in an error.
            self._drop_cache(is_useful=False)
            return False
        self._parts.append(indices)
        self.bytes += cache.bytes_of(indices)
        if cache.bytes > self._cache_bytes:
            self._drop_cache(is_useful=cache.is_useful)
        return True

    def _drop_cache(self, *, is_useful: bool) -> None:
        self._parts = [*self._resolved_parts()]
        self._cache = _KeyCache()
        if not is_useful:
            self._cache_bytes = 0

    def _resolved_parts(self) -> list[KeyColumns]:
        return [part if isinstance(part, KeyColumns) else self._cache.take(part) for part in self._parts]

    def _flush_joined_strings(self) -> None:
        if self._joined:
            encoded = split_joined_keys(b"".join(self._joined), self._joined_count)
            self._parts.append(KeyColumns(encoded))
            self._joined = []
            self._joined_count = 0

    def take(self) -> KeyColumns:
        """Return all keys, and clear the buffer."""
        self._flush_joined_strings()
        parts = self._resolved_parts()
        self._parts = []
        self.bytes = 0
        if parts:
            return concat_keys(parts)
        return KeyColumns(pa.nulls(0, pa.binary()))


class _KeyCache:
    """The distinct keys seen so far, encoded. A dict is safe to use because equal keys have the same encoding."""

    def __init__(self) -> None:
        self.bytes = 0  # An estimate that depends only on the keys.
        self._indices: dict[object, int] = defaultdict(count().__next__)
        self._columns: list[KeyColumns] = []
        self._sizes = array("q")
        self._lookups = 0

    @property
    def is_useful(self) -> bool:
        """True if at least half of the lookups were hits. A miss costs more than encoding a key without the cache."""
        return 2 * len(self._sizes) <= self._lookups

    def look_up(self, keys: list[object]) -> Integers:
        """Return the index of each key, adding new ones. Raises TypeError for an unhashable key, or UnsupportedKey."""
        indices = np.fromiter(map(self._indices.__getitem__, keys), np.int32, len(keys))
        self._lookups += len(keys)
        if new := _keys_after(self._indices, len(self._sizes)):
            columns = key_columns(new)
            self._columns.append(columns)
            self._sizes.frombytes(columns.sizes().tobytes())
            self.bytes += 2 * columns.bytes + _CACHE_ENTRY_BYTES * len(new)
        return indices

    def bytes_of(self, indices: Integers) -> int:
        """Return the size of `take(indices)`."""
        return int(np.frombuffer(self._sizes, np.int64)[indices].sum())

    def take(self, indices: Integers) -> KeyColumns:
        self._columns = [concat_keys(self._columns)]
        return self._columns[0].take(number_column(indices))
