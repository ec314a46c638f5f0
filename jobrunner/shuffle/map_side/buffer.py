"""Buffers that convert pairs from user code to columns, one chunk at a time.

    pairs ─► chunks of up to CHUNK ─► KeyBuffer, ValueBuffer ─► columns, once the buffer is full

This is the per-pair hot path, so most of the work is delegated to built-ins implemented in C. String keys are joined
into one byte string, and ints and floats are stored in arrays. Other keys and values are encoded individually.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import islice
from numbers import Integral
from operator import itemgetter
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.arrow import number_column
from jobrunner.formats.values.object_reuse import (
    SIZE_CHECK_PAIRS,
    check_lists,
    describe_non_pair,
    is_immutable,
    is_large,
    take_until_mutable,
)
from jobrunner.functions.keys import encode_joined, encode_keys, joined_keys
from jobrunner.functions.reducers import BuiltinReducer, First, Max, Mean, Min, Sum, TopK
from jobrunner.functions.user_function import BadPair
from jobrunner.shuffle.kernels.columns import (
    compose,
    encode_values,
    mean_column,
    pickle_all,
    pickle_one,
    pickled_column,
    pickled_values,
    split_composite,
)

CHUNK = 2_000  # Pairs per chunk, sized to fit in the CPU cache.
ROWS_MAX = 500_000  # Rows in a full buffer. With more, Arrow's group_by would exceed the CPU cache.
_INT64_END = 1 << 63

_PAIR_TYPES = {tuple, list}


def chunks(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Split `items` into lists of up to CHUNK items, using shorter lists while items are large."""
    source, count = iter(items), CHUNK
    while chunk := take_some(source, count):
        yield chunk
        count = 1 if is_large(chunk[-1]) else min(CHUNK, count * 8)


def take_some(source: Iterator[Any], count: int) -> list[Any]:
    """Take up to `count` items, stopping early at a large one. Sizes are checked every SIZE_CHECK_PAIRS items."""
    some = list(islice(source, min(SIZE_CHECK_PAIRS, count)))
    full = SIZE_CHECK_PAIRS
    while len(some) == full < count and not is_large(some[-1]):
        full = min(full + SIZE_CHECK_PAIRS, count)
        some.extend(islice(source, full - len(some)))
    return some


def unzip_same(pairs: list[Any]) -> tuple[list[Any], int] | None:
    """Return (keys, value) if all pairs are tuples with the same 64-bit int value; otherwise None."""
    first, last = pairs[0], pairs[-1]
    if not (type(first) is type(last) is tuple and len(first) == len(last) == 2 and first[1] is last[1]):
        return None
    same = first[1]
    if type(same) is not int or not -_INT64_END <= same < _INT64_END:
        return None
    if list(map(type, pairs)).count(tuple) != len(pairs):
        return None
    try:
        keys = [key for key, value in pairs if value is same]
    except ValueError:
        return None
    return (keys, same) if len(keys) == len(pairs) else None


def counted_keys(items: list[Any]) -> list[Any]:
    """Return the keys for Count(): the key of a (key, 1) pair, or any other item itself.

    Raises BadPair for other two-element tuples and lists, which could be either a key or a (key, value) pair.
    """
    same = unzip_same(items) if items else None
    return same[0] if same is not None and same[1] == 1 else list(map(_counted_key, items))


def _counted_key(item: Any) -> Any:
    if not isinstance(item, tuple | list) or len(item) != 2:
        return item
    key, value = item
    if isinstance(value, Integral) and not isinstance(value, bool) and value == 1:
        return key
    raise BadPair(
        f"expected keys, or (key, 1) pairs, because of Count(), got {item!r:.200}: for a key with two fields, write "
        "((first, second), 1); for a pair, omit the value or use Sum()"
    )


def unzip(pairs: list[Any]) -> tuple[list[Any], list[Any]]:
    """Split pairs into keys and values. Raises RefilledList, or BadPair naming the first item that is not a pair."""
    check_lists(pairs)
    if set(map(type, pairs)) <= _PAIR_TYPES:
        try:
            return [key for key, _ in pairs], list(map(itemgetter(1), pairs))  # Unpacking checks the length.
        except ValueError:
            pass
    for pair in pairs:
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise BadPair(describe_non_pair(pair))
    return [pair[0] for pair in pairs], [pair[1] for pair in pairs]


class PairBuffer:
    """A buffer of pairs, stored as a column of encoded keys and a column of values.

    User code may modify a value after yielding it, so mutable values must be encoded before the iterator advances. A
    chunk therefore ends at the first mutable value, and from then on pairs are consumed one at a time.
    """

    has_values = True
    is_composite = False

    def __init__(self, bytes_max: int, reducer: BuiltinReducer | None = None) -> None:
        """If `reducer` is given, values are encoded as its partial results."""
        self.rows = 0
        self._bytes_max = bytes_max
        self._keys = KeyBuffer()
        self._values = ValueBuffer(None if isinstance(reducer, TopK) else reducer)
        keeps_values = reducer is None or isinstance(reducer, Min | Max | First | TopK)
        self._take_chunk = take_until_mutable if keeps_values else take_some
        self._chunk_rows = 1
        self._takes_single_pairs = False

    @property
    def bytes(self) -> int:
        return self._keys.bytes + self._values.bytes

    @property
    def is_full(self) -> bool:
        return self.rows >= ROWS_MAX or self.bytes + 8 * self.rows >= self._bytes_max

    def fill(self, source: Iterator[Any]) -> int:
        """Consume the next chunk of pairs and return their count, or 0 if `source` is exhausted.

        Raises UnsupportedKey, BadPair and BadValue.
        """
        if self._takes_single_pairs:
            return self._fill_with_single_pairs(source)
        chunk = self._take_chunk(source, self._chunk_rows)
        if not chunk:
            return 0
        bytes_before = self.bytes
        self._add(chunk)
        self.rows += len(chunk)
        if is_large(chunk[-1]):
            self._chunk_rows = 1
        elif self._chunk_rows < CHUNK or len(chunk) == CHUNK:
            self._size_next_chunk(len(chunk), self.bytes - bytes_before)
        return len(chunk)

    def _size_next_chunk(self, rows: int, size: int) -> None:
        """Limit the next chunk to a quarter of the buffer. The first chunk is one pair, to estimate the size."""
        fitting = self._bytes_max // 4 * rows // (size + 1)
        self._chunk_rows = max(1, min(CHUNK, fitting, self._chunk_rows * 8))

    def _fill_with_single_pairs(self, source: Iterator[Any]) -> int:
        keys, pickles, size = [], [], 0
        for pair in islice(source, CHUNK):
            (key,), (value,) = unzip([pair])
            keys.append(key)
            pickles.append(self._values.pickle_value(key, value))
            size += len(pickles[-1])
            if size >= self._bytes_max // 4:
                break
        if keys:
            self._keys.add(keys)
            self._values.add_pickles(pickles)
            self.rows += len(keys)
        return len(keys)

    def _add(self, pairs: list[Any]) -> None:
        same = unzip_same(pairs)
        if same is not None:
            self._keys.add(same[0])
            self._values.add_same(same[1], len(pairs))
            return
        keys, values = unzip(pairs)
        self._keys.add(keys)
        self._values.add(values, keys)
        self._takes_single_pairs = not is_immutable(values[-1])

    def take(self) -> tuple[Any, Any]:
        """Return the key and value columns, and clear the buffer."""
        self.rows = 0
        return self._keys.take(), self._values.take()

    def plain_keys(self, column: Any) -> Any:
        """Return the encoded user keys for a key column of this buffer."""
        return column


class KeyOnlyBuffer(PairBuffer):
    """A buffer for Count(), which stores no values. `take` returns None in their place."""

    has_values = False

    def _add(self, pairs: list[Any]) -> None:
        same = unzip_same(pairs)
        self._keys.add(same[0] if same is not None else unzip(pairs)[0])

    def add_counted(self, items: list[Any]) -> None:
        """Add bare keys and (key, 1) pairs. Raises BadPair, UnsupportedKey."""
        if not self._keys.add_strings(items):
            self._keys.add(counted_keys(items))
        self.rows += len(items)

    def take(self) -> tuple[Any, Any]:
        self.rows = 0
        return self._keys.take(), None


class CompositeBuffer(PairBuffer):
    """A buffer with composite keys, so that sorting the keys also sorts the values. The value column is all zeros."""

    is_composite = True

    def __init__(self, bytes_max: int, reason: str) -> None:
        """`reason` is the option that needs composite keys, for error messages."""
        super().__init__(bytes_max)
        self._reason = reason
        self._take_chunk = take_some  # Values that can be part of a key are immutable.

    def _add(self, pairs: list[Any]) -> None:
        keys, values = unzip(pairs)
        self._keys.add_column(compose(encode_keys(keys), encode_values(keys, values, why=self._reason)))

    def take(self) -> tuple[Any, Any]:
        rows, self.rows = self.rows, 0
        return self._keys.take(), number_column(np.zeros(rows, np.int64))

    def plain_keys(self, column: Any) -> Any:
        return split_composite(column)[0]


class KeyBuffer:
    """Encoded keys in insertion order. Consecutive string keys are kept joined in one byte string."""

    def __init__(self) -> None:
        self.bytes = 0  # Size of the encoded keys.
        self._joined: list[bytes] = []
        self._joined_keys = 0
        self._columns: list[Any] = []

    def add(self, keys: list[Any]) -> None:
        """Encode and add keys. Raises UnsupportedKey."""
        if not self.add_strings(keys):
            self.add_column(encode_keys(keys))

    def add_strings(self, keys: list[Any]) -> bool:
        """Add the keys if all are strings that can be joined. Otherwise, add nothing and return False."""
        joined = encode_joined(keys)
        if joined is None:
            return False
        self._joined.append(joined)
        self._joined_keys += len(keys)
        self.bytes += len(joined)
        return True

    def add_column(self, column: Any) -> None:
        """Add a column of encoded keys."""
        self._close_strings()
        self._columns.append(column)
        self.bytes += column.nbytes

    def _close_strings(self) -> None:
        if self._joined:
            self._columns.append(joined_keys(b"".join(self._joined), self._joined_keys))
            self._joined, self._joined_keys = [], 0

    def take(self) -> Any:
        """Return all keys as one encoded column, and clear the buffer."""
        self._close_strings()
        columns, self._columns, self.bytes = self._columns, [], 0
        if not columns:
            return pa.nulls(0, pa.binary())
        return columns[0] if len(columns) == 1 else pa.concat_arrays(columns)


class ValueBuffer:
    """Values in insertion order: in arrays while all are 64-bit ints or all are floats, otherwise pickled.

    With a reducer, values are stored as its partial results.
    """

    def __init__(self, reducer: BuiltinReducer | None) -> None:
        self.bytes = 0
        self._reducer = reducer
        self._parts: list[array[int] | array[float] | list[bytes]] = []

    def add(self, values: list[Any], keys: list[Any]) -> None:
        """Add map values. `keys` is used in error messages. Raises BadValue."""
        if isinstance(self._reducer, Sum | Mean):
            try:
                self._add_ints(values)  # Treats bools as ints, as sum() does.
                return
            except (TypeError, OverflowError):
                pass
        kinds = set(map(type, values))
        if kinds == {float}:
            self._extend("d", array("d", values))
            return
        if kinds == {int}:
            try:
                self._add_ints(values)
                return
            except OverflowError:
                pass
        if self._reducer is not None:
            start = self._reducer.start
            values = [start(key, value) for key, value in zip(keys, values, strict=True)]
        self.add_pickles(pickle_all(values))

    def add_same(self, value: int, count: int) -> None:
        """Add the same 64-bit int `count` times."""
        code = "B" if 0 <= value < 256 else "q"
        self._extend(code, array(code, (value,)) * count)

    def _add_ints(self, values: list[Any]) -> None:
        """Add ints. Raises OverflowError if one exceeds 64 bits, or TypeError for other values."""
        try:
            self._extend("B", array("B", bytes(values)))  # Fast path for small ints, such as most counts.
        except ValueError:
            self._extend("q", array("q", values))

    def _extend(self, code: str, more: "array[Any]") -> None:
        last = self._parts[-1] if self._parts else None
        if isinstance(last, array) and last.typecode == code:
            last.extend(more)
        else:
            self._parts.append(more)
        self.bytes += 8 * len(more)

    def pickle_value(self, key: Any, value: Any) -> bytes:
        """Pickle one map value for `add_pickles`. `key` is used in error messages. Raises BadValue."""
        return pickle_one(value if self._reducer is None else self._reducer.start(key, value))

    def add_pickles(self, pickles: list[bytes]) -> None:
        if self._parts and isinstance(self._parts[-1], list):
            self._parts[-1].extend(pickles)
        else:
            self._parts.append(pickles)
        self.bytes += sum(map(len, pickles)) + 8 * len(pickles)

    def take(self) -> Any:
        """Return all values as one column, and clear the buffer."""
        parts, self._parts, self.bytes = self._parts, [], 0
        if not parts:
            return pa.nulls(0, pa.int64())
        columns = [self._column(part) for part in parts]
        if len({column.type for column in columns}) > 1:
            columns = list(map(pickled_values, columns))
        return columns[0] if len(columns) == 1 else pa.concat_arrays(columns)

    def _column(self, part: Any) -> Any:
        if isinstance(part, list):
            return pickled_column(part)
        values = np.array(part, np.int64 if part.typecode == "B" else None)
        if part.typecode == "d" and isinstance(self._reducer, Sum | Mean):
            values += 0.0  # Normalizes -0.0 to 0.0, as these reducers' `first` does.
        numbers = number_column(values)
        return mean_column(numbers) if isinstance(self._reducer, Mean) else numbers
