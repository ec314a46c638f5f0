"""The canonical key encoding: equal keys have the same bytes, and the bytes sort in key order.

    encoded key = tag (1 byte) + body
    tag order: None, number, timedelta, time, str, bytes, date, naive and aware datetime, tuple, UUID

Grouping, sorting and hashing use these bytes. Two keys are equal if a dict treats them as equal, or if both are NaN:

- Numbers (bool, int, float, Decimal, Fraction) compare by exact value, across types. NaN sorts after infinity.
- str compares by code point, including lone surrogates, and bytes bytewise.
- Aware datetimes compare by instant. As in Python, a local time that a zone repeats or skips is equal only to the same
  local time in that zone, whatever its `fold` (PEP 495).
- Tuples compare lexicographically, so a prefix sorts before any longer tuple.

An instance of a subclass, such as an IntEnum or a named tuple, is encoded as the equal built-in value, and so are numpy
scalars and pandas' timestamps and durations. NaT and pandas' NA are None. Other types are rejected, as are times of day
with a zone, and subclasses that define their own equality.

The encoding discards types and zones, so only the types in DECODABLE and tuples of strings can be recovered from it.
The shuffle stores a pickle beside any other key.

A str is encoded as the byte 0x06 followed by its UTF-8, so joining strings with "\\x06" encodes a whole list at once.
"""

import math
import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from itertools import chain, repeat
from operator import attrgetter, is_, ne
from types import NoneType
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Bytes,
    Integers,
    NoPythonValue,
    binary_column,
    binary_contents,
    binary_scalar,
    binary_spans,
    from_numpy,
    integers_of,
    wrap_binary,
)
from jobrunner.data.columns.rows import column_of
from jobrunner.support.dates import Standard
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import TaskError
from jobrunner.support.system.imports import pc

DECODABLE = frozenset({NoneType, int, str, bytes})

_NONE, _NUMBER, _STR, _BYTES, _DATE, _NAIVE, _AWARE, _TUPLE = (bytes([tag]) for tag in (1, 3, 6, 7, 8, 9, 10, 11))
_DURATION, _TIME, _UUID = (bytes([tag]) for tag in (4, 5, 12))
_INT64 = _NUMBER + b"\x80"
_MINUS_INFINITY = _NUMBER + b"\x7e"
_INFINITY = _NUMBER + b"\x82"
NAN = _NUMBER + b"\x83"

# Introduces an optional suffix. It sorts after every tag that can follow in a tuple.
_SUFFIX = b"\xff"

# Precedes a continued fraction's term of 254 or more. Smaller terms take one byte.
_LARGE_TERM_TAG = b"\xfe"

_STR_TAG = _STR.decode()

# The bytes between two strings of a tuple, and between two tuples of strings.
_STR_SEPARATOR = f"\x00{_STR_TAG}"

_TUPLE_SEPARATOR = f"\x00\x00{_TUPLE.decode()}{_STR_TAG}"
_UINT64 = struct.Struct(">Q")
_SIGN_BIT = 1 << 63
_EPOCH = datetime(1, 1, 1)
_UTC_EPOCH = datetime(1, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_COMPLEMENT = bytes(255 - i for i in range(256))  # Complements each byte, which reverses the order.
_EXPONENT_MAX = 10_000  # The encoding of a Decimal grows with its exponent.

# Fewer keys are encoded individually to avoid the fixed cost of array operations.
_VECTORIZED_KEYS_MIN = 32


class UnsupportedKey(TaskError):
    """A key of an unsupported type. Fields: `value` (truncated repr), `kind` (type name)."""


def _unsupported(key: object, reason: str = "") -> UnsupportedKey:
    type_name = f"{type(key).__module__}.{type(key).__qualname__}".removeprefix("builtins.")
    shown = repr(key)
    if len(shown) > 200:
        shown = shown[:200] + "..."
    allowed = "None, numbers, str, bytes, date, datetime, time, timedelta, UUID and tuples of these"
    return UnsupportedKey(f"key {shown} of type {type_name}{reason} (keys are {allowed})", value=shown, kind=type_name)


def encode_key(key: object, nested: bool = False) -> bytes:
    """Encode one key, or an element of a tuple if `nested`. Raises UnsupportedKey naming the value and its type."""
    return _ENCODERS.get(type(key), _encode_other)(key, nested)


def _encode_other(key: object, nested: bool) -> bytes:
    base = _base_type(type(key))
    if base:
        return _ENCODERS[base](key, nested)
    return encode_key(_to_builtin(key), nested)


def _base_type(cls: type) -> type[Any] | None:
    """Return the supported key type that `cls` derives from, or None if there is none or `cls` overrides `__eq__`."""
    for base in cls.__mro__:
        if base in _ENCODERS:
            if cls.__eq__ is base.__eq__:
                return base
            return None
    return None


def _to_builtin(key: object) -> object:
    """Convert a numpy scalar or a value of pandas to the equal built-in value. Raises UnsupportedKey."""
    if is_missing(key):
        return None

    if isinstance(key, np.void):
        raise _unsupported(key, ", which is a mutable view of its array; convert it with .item()")
    if isinstance(key, np.generic):
        try:
            plain = from_numpy(key)
        except NoPythonValue as error:
            raise _unsupported(key, f": {error}") from error
        # A dict treats a datetime64 in days as equal to the same instant in other units, but not to a date.
        if type(plain) is Standard.date:
            return datetime.combine(plain, _EPOCH.time())
        return plain

    if isinstance(key, datetime) and hasattr(key, "nanosecond"):
        if key.nanosecond == 0:
            return key.to_pydatetime()  # type: ignore[attr-defined]
        raise _unsupported(key)
    if isinstance(key, timedelta) and hasattr(key, "nanoseconds"):
        if key.nanoseconds == 0:
            return timedelta(key.days, key.seconds, key.microseconds)
        raise _unsupported(key, ", which has nanoseconds")

    if isinstance(key, tuple(_ENCODERS)):
        raise _unsupported(key, ", which defines its own equality")
    raise _unsupported(key)


def _encode_int(key: int, nested: bool = False) -> bytes:
    """Encode an int as 0x80 and 8 bytes. Beyond int64, use 0x7f (negative) or 0x81, then length and magnitude."""
    key = int.__int__(key)
    if -_SIGN_BIT <= key < _SIGN_BIT:
        return _INT64 + _UINT64.pack(key + _SIGN_BIT)
    magnitude = abs(key).to_bytes((abs(key).bit_length() + 7) // 8, "big")
    body = _UINT64.pack(len(magnitude)) + magnitude
    if key > 0:
        return _NUMBER + b"\x81" + body
    return _NUMBER + b"\x7f" + body.translate(_COMPLEMENT)


def _encode_number(key: float | Decimal | Fraction, nested: bool) -> bytes:
    """Encode a number as its floor, followed by its fractional part if there is one."""
    try:
        # A Fraction may consist of numpy ints.
        numerator, denominator = map(int, key.as_integer_ratio())
    except ValueError:
        return NAN
    except OverflowError:
        if key > 0:
            return _INFINITY
        return _MINUS_INFINITY
    floor, rest = divmod(numerator, denominator)
    if rest:
        return _encode_int(floor) + _encode_fraction(rest, denominator)
    return _encode_int(floor)


@lru_cache(maxsize=1024)
def _encode_fraction(numerator: int, denominator: int) -> bytes:
    """Encode a ratio between 0 and 1 as its first 64 bits, followed by the remainder if there is one.

    The remainder is a continued fraction 1 / (a + 1 / (b + ...)). It falls as `a` grows and rises as `b` does, so every
    other term is complemented. The end marker represents an infinite term.
    Source: Matula, Kornerup, An order preserving finite binary encoding of the rationals, 1983.
    """
    bits, rest = divmod(numerator << 64, denominator)
    if not rest:
        return _SUFFIX + _UINT64.pack(bits)
    terms = []
    while rest:
        term = denominator // rest
        denominator, rest = rest, denominator % rest
        if term < _LARGE_TERM_TAG[0]:
            terms.append(bytes([term]))
        else:
            terms.append(_LARGE_TERM_TAG + _encode_int(term)[1:])
    terms.append(b"\xff")
    terms[::2] = [term.translate(_COMPLEMENT) for term in terms[::2]]
    return b"".join([_SUFFIX, _UINT64.pack(bits), _SUFFIX, *terms])


def _encode_decimal(key: Decimal, nested: bool) -> bytes:
    if not key:
        return _encode_int(0)
    if key.is_snan():
        raise _unsupported(key, ", a signalling NaN")
    if abs(key.adjusted()) > _EXPONENT_MAX:
        raise _unsupported(key, f", whose exponent is beyond ±{_EXPONENT_MAX}")
    return _encode_number(key, nested)


def _encode_str(key: str, nested: bool) -> bytes:
    body = str.encode(key, "utf-8", "surrogatepass")
    if nested:
        return _STR + _escape_and_terminate(body)
    return _STR + body


def _encode_bytes(key: bytes, nested: bool) -> bytes:
    if nested:
        return _BYTES + _escape_and_terminate(key)
    return _BYTES + key


def _escape_and_terminate(body: bytes) -> bytes:
    """Escape a string for use inside a tuple, and terminate it with 0x00.

    Zero bytes are escaped as 00 ff, which sorts after the terminator followed by any tag.
    """
    return body.replace(b"\x00", b"\x00\xff") + b"\x00"


def _encode_datetime(key: datetime, nested: bool) -> bytes:
    if type(key.tzinfo) is timezone:
        return _AWARE + _UINT64.pack(datetime.__sub__(key, _UTC_EPOCH) // _MICROSECOND + _SIGN_BIT)
    wall_time = datetime.combine(key, key.time(), None) - _EPOCH
    offset = key.utcoffset()
    if offset is None:
        return _NAIVE + _UINT64.pack(wall_time // _MICROSECOND + _SIGN_BIT)
    if not _depends_on_fold(key):
        return _AWARE + _UINT64.pack((wall_time - offset) // _MICROSECOND + _SIGN_BIT)
    first_fold = key.replace(fold=0)
    zone = getattr(key.tzinfo, "key", None) or first_fold.tzname() or ""
    offset_before = first_fold.utcoffset() or timedelta()
    offset_after = key.replace(fold=1).utcoffset() or timedelta()
    # A time in the gap of a clock change has no instant, but Python sorts it by wall-clock time. So encode the last
    # instant before the gap, and append the distance from that instant.
    gap = range((offset_after - offset_before) // _MICROSECOND)
    gap_offset_us = bisect_left(gap, True, key=lambda back: not _depends_on_fold(first_fold - back * _MICROSECOND))
    instant = (wall_time - offset_before) // _MICROSECOND - gap_offset_us
    zone_suffix = _SUFFIX + _escape_and_terminate(zone.encode()) + _UINT64.pack(gap_offset_us)
    return _AWARE + _UINT64.pack(instant + _SIGN_BIT) + zone_suffix


def _depends_on_fold(key: datetime) -> bool:
    """Return True for a local time that its zone repeats or skips."""
    return key.replace(fold=1 - key.fold).utcoffset() != key.utcoffset()


def _encode_time(key: time, nested: bool) -> bytes:
    if key.tzinfo is not None:
        raise _unsupported(key, ", which has a time zone but no date")
    return _TIME + _UINT64.pack((datetime.combine(_EPOCH, key) - _EPOCH) // _MICROSECOND)


def _encode_tuple(key: tuple[object, ...], nested: bool) -> bytes:
    return _TUPLE + b"".join([encode_key(element, True) for element in key]) + b"\x00"


_ENCODERS: dict[type, Callable[[Any, bool], bytes]] = {
    NoneType: lambda key, nested: _NONE,
    bool: _encode_int,
    int: _encode_int,
    float: _encode_number,
    Fraction: _encode_number,
    Decimal: _encode_decimal,
    str: _encode_str,
    bytes: _encode_bytes,
    Standard.date: lambda key, nested: _DATE + _UINT64.pack(key.toordinal() + _SIGN_BIT),
    Standard.datetime: _encode_datetime,
    time: _encode_time,
    timedelta: lambda key, nested: _DURATION + _encode_int(key // _MICROSECOND)[1:],
    UUID: lambda key, nested: _UUID + key.bytes,
    tuple: _encode_tuple,
}
KEY_TYPES = frozenset(_ENCODERS)


def normalize_key(key: Any) -> Any:
    """Return the canonical representative of all keys equal to `key`. Raises UnsupportedKey.

    It consists of built-in types. A number becomes the first of int, float and Fraction that is exact, and an aware
    datetime is converted to UTC.
    """
    base = _base_type(type(key))
    if base is None:
        return normalize_key(_to_builtin(key))

    if base is tuple:
        return tuple(map(normalize_key, key))
    if base is Standard.datetime:
        plain = Standard.datetime.combine(key, key.timetz()).replace(fold=0)
        if plain.utcoffset() is None or _depends_on_fold(plain):
            return plain
        return _in_utc(plain)
    if base is Standard.date:
        return Standard.date.fromordinal(key.toordinal())
    if base is time:
        return time(key.hour, key.minute, key.second, key.microsecond, key.tzinfo)
    if base is timedelta:
        return timedelta(key.days, key.seconds, key.microseconds)
    if base is UUID:
        return UUID(int=key.int)
    if base not in (float, Decimal, Fraction):
        return decode_key(encode_key(key))

    try:
        exact = Fraction(*map(int, key.as_integer_ratio()))
    except ValueError, OverflowError:
        if key != key:
            return math.nan
        return float(key)
    if exact.denominator == 1:
        return exact.numerator
    if abs(exact) < _SIGN_BIT and float(exact) == exact:
        return float(exact)
    return exact


def _in_utc(key: datetime) -> datetime:
    """Convert an aware datetime to UTC, or to the most extreme offset if UTC is beyond the years 1 to 9999."""
    since_epoch = key - _UTC_EPOCH
    try:
        return _UTC_EPOCH + since_epoch
    except OverflowError:
        offset = timedelta(days=1) - _MICROSECOND
        if key.year != 1:
            offset = -offset
        return _EPOCH.replace(tzinfo=timezone(offset)) + (since_epoch + offset)


def has_native_order(keys: Sequence[object]) -> bool:
    """Return True if Python's `<` either sorts these keys as their encodings sort, or raises TypeError.

    This is not so for NaNs, for unsupported types such as sets, or for times at a clock change if zones are mixed.
    """
    zones = Zones()
    times: list[datetime] = []
    for items, types in levels(keys):
        bases = set()
        for cls in types:
            base = _base_type(cls)
            if base is None or cls.__lt__ is not base.__lt__:
                return False
            bases.add(base)
        try:
            if (float in bases or Decimal in bases) and any(map(ne, items, items)):
                return False
        except ArithmeticError:  # A signalling NaN.
            return False
        times += _instances(datetime, items, types)
    zones.add_times(times)
    return not (zones.are_mixed and any(map(_depends_on_fold, times)))


def levels(keys: Sequence[object]) -> Iterator[tuple[Sequence[Any], set[type[Any]]]]:
    """Yield the keys and the set of their types, then the same for the elements of their tuples, and so on."""
    while keys:
        types = set(map(type, keys))
        yield keys, types
        keys = list(chain.from_iterable(_instances(tuple, keys, types)))


def _instances(base: type, items: Sequence[object], types: set[type]) -> Sequence[Any]:
    """Return the items that are instances of `base`. `types` has the types of all items."""
    matches = [cls for cls in types if issubclass(cls, base)]
    if len(matches) == len(types):
        return items
    if not matches:
        return ()
    return list(filter(base.__instancecheck__, items))


class Zones:
    """The time zones of some keys.

    Python compares times in one zone by wall-clock time, and times in different zones by instant. Where a clock is
    set back or forward, the two orders contradict each other. Values that mix zones are therefore sorted `by_instant`.
    """

    def __init__(self) -> None:
        self.are_mixed = False
        self._first: tzinfo | None = None

    def add_keys(self, keys: Sequence[object]) -> None:
        """Add the zones of the datetimes in `keys`, also inside tuples."""
        for items, types in levels(keys):
            self.add_times(_instances(datetime, items, types))

    def add_times(self, times: Sequence[datetime]) -> None:
        """Add the zones of datetimes. As in Python's comparisons, zones are equal only if they are the same object."""
        zones = list(map(attrgetter("tzinfo"), times))
        if zones and all(map(is_, zones, repeat(zones[0]))):
            del zones[1:]
        for zone in zones:
            # The clocks of fixed offsets never change.
            clock = UTC if type(zone) is timezone else zone
            self._first = self._first or clock
            self.are_mixed |= clock is not None and clock is not self._first


def by_instant(key: object) -> object:
    """Replace each time zone in a key with its fixed UTC offset at that time, taking `fold` into account."""
    if isinstance(key, datetime) and (offset := key.utcoffset()) is not None:
        return key.replace(tzinfo=timezone(offset))
    if isinstance(key, tuple):
        return tuple(map(by_instant, key))
    return key


def are_decodable(keys: Sequence[Any], encoded: pa.Array) -> bool:
    """Return True if `decode_keys` can recover these keys from `encoded`, the result of `encode_keys`."""
    types = set(map(type, keys))
    if types != {tuple}:
        return types <= DECODABLE
    are_strings = all(keys) and {str}.issuperset(map(type, chain.from_iterable(keys)))
    # No zero byte was escaped.
    return are_strings and 0xFF not in np.frombuffer(encoded.buffers()[2], np.uint8)


def decode_key(data: bytes) -> Any:
    tag = data[:1]
    body = data[1:]
    if tag == _TUPLE:
        return tuple(body[1:-2].decode("utf-8", "surrogatepass").split(_STR_SEPARATOR))
    if tag == _STR:
        return body.decode("utf-8", "surrogatepass")
    if tag == _BYTES:
        return body
    if tag == _NONE:
        return None
    assert tag == _NUMBER, data
    if body[0] == 0x80:
        return int(_UINT64.unpack(body[1:])[0]) - _SIGN_BIT
    if body[0] == 0x81:
        return int.from_bytes(body[9:], "big")
    return -int.from_bytes(body[9:].translate(_COMPLEMENT), "big")


# The functions below produce the same bytes as `encode_key`, for a whole list at once.


def encode_keys(keys: Sequence[object], nested: bool = False, *, kind: type | None = None) -> pa.Array:
    """Encode a list of keys as a column. `kind` is the type of all of them, if it is known. Raises UnsupportedKey."""
    types = {kind} if kind else set(map(type, keys))
    if len(types) == 1 and len(keys) >= _VECTORIZED_KEYS_MIN:
        base = _base_type(types.pop())
        if base in _LIST_ENCODERS:
            column = _LIST_ENCODERS[base](keys, nested)
            if column is not None:
                return column
    return binary_column(list(map(encode_key, keys, repeat(nested))))


def encode_joined(keys: Sequence[str]) -> bytes | None:
    """Encode a list of strings as one byte string. Return None if a key contains the tag."""
    joined = (_STR_TAG + _STR_TAG.join(keys)).encode("utf-8", "surrogatepass")
    if np.count_nonzero(np.frombuffer(joined, np.uint8) == _STR[0]) == len(keys):
        return joined
    return None


def split_joined_keys(joined: bytes, count: int) -> pa.Array:
    """Convert `count` keys concatenated by `encode_joined` to an encoded column."""
    raw = np.frombuffer(joined, np.uint8)
    if len(raw) >= 1 << 31:
        raise UnsupportedKey(f"{len(raw)} bytes of keys in one batch; lower shuffle.buffer_bytes_max")
    offsets = np.empty(count + 1, np.int32)
    offsets[:-1] = np.flatnonzero(raw == _STR[0])
    offsets[-1] = len(raw)
    return wrap_binary(raw, offsets)


def _encode_strs(keys: Sequence[str], nested: bool) -> pa.Array | None:
    joined = encode_joined(keys)
    if joined is None or (nested and 0 in joined):
        return None

    # Each string ends with a zero byte.
    if nested:
        joined = joined.replace(_STR, b"\x00" + _STR)[1:] + b"\x00"
    return split_joined_keys(joined, len(keys))


def _encode_bytes_list(keys: Sequence[bytes], nested: bool) -> pa.Array:
    if nested:
        return binary_column([b"\x07%b\x00" % key.replace(b"\x00", b"\x00\xff") for key in keys])
    return binary_column([_BYTES + key for key in keys])


def _encode_int_list(keys: Sequence[int], nested: bool) -> pa.Array | None:
    try:
        return encode_ints(np.array(array("q", keys)))
    except OverflowError:
        return None


def _encode_naive_datetimes(keys: Sequence[datetime], nested: bool) -> pa.Array | None:
    if set(map(type, keys)) != {Standard.datetime} or any(map(attrgetter("tzinfo"), keys)):
        return None
    since_1970 = integers_of(column_of(keys))
    return encode_ints(since_1970 + (datetime(1970, 1, 1) - _EPOCH) // _MICROSECOND, tag=_NAIVE)


def _encode_tuples(keys: Sequence[tuple[object, ...]], nested: bool) -> pa.Array | None:
    if len(set(map(len, keys))) > 1 or not keys[0]:
        return None
    elements = [encode_keys(column, True) for column in zip(*keys, strict=True)]
    return pc.binary_join_element_wise(binary_scalar(_TUPLE), *elements, binary_scalar(b"\x00"), binary_scalar(b""))


# Each encoder takes keys of one type, and returns None if they must be encoded one by one.
_LIST_ENCODERS: dict[type, Callable[[Sequence[Any], bool], pa.Array | None]] = {
    bool: _encode_int_list,
    int: _encode_int_list,
    str: _encode_strs,
    bytes: _encode_bytes_list,
    Standard.datetime: _encode_naive_datetimes,
    tuple: _encode_tuples,
}


def encode_ints(numbers: Integers, *, tag: bytes = _INT64) -> pa.Array:
    cells = np.empty((len(numbers), len(tag) + 8), np.uint8)
    cells[:, : len(tag)] = np.frombuffer(tag, np.uint8)
    big_endian = (numbers.view(np.uint64) ^ np.uint64(_SIGN_BIT)).astype(">u8")
    cells[:, len(tag) :] = big_endian.view(np.uint8).reshape(-1, 8)
    return fixed_width(cells)


def fixed_width(cells: Bytes) -> pa.Array:
    """Convert a byte matrix to a binary column with one value per matrix row."""
    count, width = cells.shape
    offsets = np.arange(0, (count + 1) * width, width, dtype=np.int32)
    return wrap_binary(cells, offsets)


def without_tags(column: pa.Array) -> pa.Array:
    """Remove the first byte of each row of a binary column. Arrow's binary_slice fails on some slices."""
    raw, offsets = binary_contents(column)
    return binary_spans(raw, offsets[:-1] + 1, offsets[1:])


def decode_keys(column: pa.Array) -> list[Any]:
    """Decode a column of keys that satisfy `are_decodable`."""
    count = len(column)
    if count < _VECTORIZED_KEYS_MIN:
        return list(map(decode_key, column.to_pylist()))

    raw, offsets = binary_contents(column)
    tags = raw[offsets[:-1]]
    tag = b""
    if (tags == tags[0]).all():
        tag = tags[:1].tobytes()

    if tag == _STR:
        strings = str(raw[1:].data, "utf-8", "surrogatepass").split(_STR_TAG)
        # Otherwise a key contains the tag.
        if len(strings) == count:
            return strings
    if tag == _TUPLE:
        bodies = str(raw[2:-2].data, "utf-8", "surrogatepass").split(_TUPLE_SEPARATOR)
        return list(map(tuple, map(str.split, bodies, repeat(_STR_SEPARATOR))))
    # An int64 takes 10 bytes, and a larger int takes more.
    if tag == _NUMBER and len(raw) == 10 * count:
        words = np.ascontiguousarray(raw.reshape(count, 10)[:, 2:]).view(">u8").ravel() ^ np.uint64(_SIGN_BIT)
        return words.view(np.int64).tolist()  # type: ignore[no-any-return]
    if tag == _NONE:
        return [None] * count
    if tag == _BYTES:
        return list(without_tags(column).to_pylist())
    return list(map(decode_key, column.to_pylist()))
