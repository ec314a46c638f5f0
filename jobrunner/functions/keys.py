"""Order-preserving key encoding: encoded keys sort bytewise in key order.

    encoded key = tag (1 byte) + body       tag order: None bool int float Decimal str bytes date datetime tuple

Grouping, sorting and hashing use these bytes, never Python's `==`, `<` or `hash()`, so `True`, `1`, `1.0` and `"1"` are
four distinct keys. Within a type, the order is:

- int and float: by value. -0.0 is the same key as 0.0. All NaNs are one key, which sorts after inf.
- Decimal: by value, then exponent, so 1.00 and 1.0 are distinct keys in that order. -0 sorts before 0. All quiet NaNs
  are one key, which sorts last.
- str: by code point, including lone surrogates. bytes: bytewise.
- datetime: naive values first, by wall-clock time, then aware values by instant and offset. Named zones are decoded as
  fixed offsets.
- tuple: lexicographically, so a prefix sorts before any longer tuple.

Instances of str, int and float subclasses, such as IntEnum or numpy.float64, are encoded as the plain value. A numpy
scalar is encoded as the equal Python value, and a pandas.Timestamp without nanoseconds as a datetime. Other types and
subclasses are rejected, because they would not round-trip.

A str is encoded as the byte 0x06 followed by its UTF-8, so joining strings with "\\x06" encodes a whole list at once.
"""

import math
import struct
from array import array
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import NoPythonValue, binary_column, binary_scalar, from_numpy, number_column
from jobrunner.errors import TaskError

_NONE, _BOOL, _INT, _FLOAT, _DECIMAL = b"\x01", b"\x02", b"\x03", b"\x04", b"\x05"
_STR, _BYTES, _DATE, _NAIVE, _AWARE, _TUPLE = b"\x06", b"\x07", b"\x08", b"\x09", b"\x0a", b"\x0b"

_STR_TAG = _STR.decode()  # Separator for joining str keys.
_BIG = struct.Struct(">Q")
_TOP = 1 << 63
_FULL = (1 << 64) - 1
_EPOCH = datetime(1, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_FLIP = bytes(255 - i for i in range(256))  # Complements each byte, which reverses the order.
_NAN_BITS = 0x7FF8000000000000


class UnsupportedKey(TaskError):
    """A key of an unsupported type. Fields: `value` (truncated repr), `kind` (type name)."""


def _unsupported(key: object, why: str = "") -> UnsupportedKey:
    kind = f"{type(key).__module__}.{type(key).__qualname__}".removeprefix("builtins.")
    text = repr(key)
    shown = text if len(text) <= 200 else text[:200] + "..."
    allowed = "None, bool, int, float, str, bytes, date, datetime, Decimal and tuples of these"
    return UnsupportedKey(f"key {shown} of type {kind}{why} (keys are {allowed})", value=shown, kind=kind)


def encode_key(key: object) -> bytes:
    """Encode one key. Raises UnsupportedKey naming the value and its type."""
    if type(key) is str:
        return _STR + key.encode("utf-8", "surrogatepass")
    return _encode_plain(key, nested=False)


def _encode_plain(key: object, *, nested: bool) -> bytes:
    encoder = _ENCODERS.get(type(key))
    if encoder is None:
        encoder = _encoder_of_subclass(key)
    return encoder(key, nested)


def _encoder_of_subclass(key: object) -> Callable[[Any, bool], bytes]:
    for kind in (str, int, float):
        if isinstance(key, kind):
            return _ENCODERS[kind]
    if isinstance(key, datetime) and getattr(key, "nanosecond", None) == 0:  # A pandas.Timestamp.
        return lambda key, nested: _encode_datetime(key.to_pydatetime(), nested)
    if isinstance(key, np.generic):
        return _encode_numpy
    raise _unsupported(key)


def _encode_numpy(key: Any, nested: bool) -> bytes:
    try:
        return _encode_plain(from_numpy(key), nested=nested)
    except NoPythonValue as error:
        raise _unsupported(key, f": {error}") from error


def _encode_int(key: int, nested: bool) -> bytes:
    """Encode an int as 0x80 and 8 bytes. Beyond int64, use 0x7f (negative) or 0x81, then length and magnitude."""
    key = int(key)
    if -_TOP <= key < _TOP:
        return _INT + b"\x80" + _BIG.pack(key + _TOP)
    magnitude = abs(key).to_bytes((abs(key).bit_length() + 7) // 8, "big")
    body = _BIG.pack(len(magnitude)) + magnitude
    return _INT + b"\x81" + body if key > 0 else _INT + b"\x7f" + body.translate(_FLIP)


def _encode_float(key: float, nested: bool) -> bytes:
    bits = _NAN_BITS if math.isnan(key) else int(_BIG.unpack(struct.pack(">d", key + 0.0))[0])
    return _FLOAT + _BIG.pack(bits ^ _FULL if bits & _TOP else bits | _TOP)


def _encode_decimal(key: Decimal, nested: bool) -> bytes:
    """Encode a Decimal as a class byte, followed by the adjusted exponent, digits and exponent.

    The classes are 0 (-inf), 1 (negative), 2 (zero), 3 (positive), 4 (inf) and 5 (NaN).
    """
    if key.is_snan():
        raise _unsupported(key, ", a signalling NaN")
    if key.is_nan():
        return _DECIMAL + b"\x05"
    sign, digits, exponent = key.as_tuple()
    if not isinstance(exponent, int):
        return _DECIMAL + (b"\x00" if sign else b"\x04")
    last = _BIG.pack(exponent + _TOP)
    if not any(digits):
        return _DECIMAL + b"\x02" + (b"\x00" if sign else b"\x01") + last
    text = bytes(digit + 1 for digit in digits).lstrip(b"\x01")
    size = _BIG.pack(len(text) + exponent + _TOP)
    value = size + text.rstrip(b"\x01") + b"\x00"
    return _DECIMAL + (b"\x01" + value.translate(_FLIP) if sign else b"\x03" + value) + last


def _encode_str(key: str, nested: bool) -> bytes:
    body = str.encode(key, "utf-8", "surrogatepass")
    return _STR + _nest(body) if nested else _STR + body


def _encode_bytes(key: bytes, nested: bool) -> bytes:
    return _BYTES + _nest(key) if nested else _BYTES + key


def _nest(body: bytes) -> bytes:
    """Escape a string for use inside a tuple, and terminate it with 0x00.

    Zero bytes are escaped as 00 ff, which sorts after the terminator followed by any tag.
    """
    return body.replace(b"\x00", b"\x00\xff") + b"\x00"


def _encode_datetime(key: datetime, nested: bool) -> bytes:
    offset = key.utcoffset()
    if offset is None:
        return _NAIVE + _BIG.pack((key.replace(tzinfo=None) - _EPOCH) // _MICROSECOND + _TOP)
    clock = (key.replace(tzinfo=None) - _EPOCH) // _MICROSECOND
    shift = offset // _MICROSECOND
    return _AWARE + _BIG.pack(clock - shift + _TOP) + _BIG.pack(shift + _TOP)


def _encode_tuple(key: tuple[object, ...], nested: bool) -> bytes:
    return _TUPLE + b"".join([_encode_plain(element, nested=True) for element in key]) + b"\x00"


_ENCODERS: dict[type, Callable[[Any, bool], bytes]] = {
    type(None): lambda key, nested: _NONE,
    bool: lambda key, nested: _BOOL + (b"\x01" if key else b"\x00"),
    int: _encode_int,
    float: _encode_float,
    Decimal: _encode_decimal,
    str: _encode_str,
    bytes: _encode_bytes,
    date: lambda key, nested: _DATE + key.toordinal().to_bytes(4, "big"),
    datetime: _encode_datetime,
    tuple: _encode_tuple,
}


def decode_key(data: bytes) -> Any:
    """Decode one key."""
    if data[0] == 0x06:
        return data[1:].decode("utf-8", "surrogatepass")
    if data[0] == 0x07:
        return data[1:]
    key, end = _decode_at(data, 0)
    assert end == len(data), data
    return key


def _decode_at(data: bytes, start: int) -> tuple[Any, int]:
    """Decode the nested element at `start`. Return it and its end offset."""
    kind, start = data[start], start + 1
    if kind in (0x06, 0x07):
        return _decode_text(data, start, text=kind == 0x06)
    if kind == 0x0B:
        elements = []
        while data[start] != 0:
            element, start = _decode_at(data, start)
            elements.append(element)
        return tuple(elements), start + 1
    return _DECODERS[kind](data, start)


def _decode_text(data: bytes, start: int, *, text: bool) -> tuple[Any, int]:
    end = data.index(0, start)
    while end + 1 < len(data) and data[end + 1] == 0xFF:
        end = data.index(0, end + 2)
    body = data[start:end].replace(b"\x00\xff", b"\x00")
    return (body.decode("utf-8", "surrogatepass") if text else body), end + 1


def _decode_int(data: bytes, start: int) -> tuple[int, int]:
    kind, start = data[start], start + 1
    if kind == 0x80:
        return int(_BIG.unpack_from(data, start)[0]) - _TOP, start + 8
    head = data[start : start + 8]
    size = int(_BIG.unpack(head if kind == 0x81 else head.translate(_FLIP))[0])
    body = data[start + 8 : start + 8 + size]
    magnitude = int.from_bytes(body if kind == 0x81 else body.translate(_FLIP), "big")
    return (magnitude if kind == 0x81 else -magnitude), start + 8 + size


def _decode_float(data: bytes, start: int) -> tuple[float, int]:
    bits = int(_BIG.unpack_from(data, start)[0])
    bits = bits ^ _TOP if bits & _TOP else bits ^ _FULL
    return float(struct.unpack(">d", _BIG.pack(bits))[0]), start + 8


def _decode_decimal(data: bytes, start: int) -> tuple[Decimal, int]:
    kind, start = data[start], start + 1
    if kind in (0, 4, 5):
        return Decimal({0: "-Infinity", 4: "Infinity", 5: "NaN"}[kind]), start
    if kind == 2:
        exponent = int(_BIG.unpack_from(data, start + 1)[0]) - _TOP
        return Decimal((1 - data[start], (0,), exponent)), start + 9
    size = data[start : start + 8]
    end = data.index(b"\x00" if kind == 3 else b"\xff", start + 8)
    text = data[start + 8 : end]
    if kind == 1:
        size, text = size.translate(_FLIP), text.translate(_FLIP)
    exponent = int(_BIG.unpack_from(data, end + 1)[0]) - _TOP
    count = int(_BIG.unpack(size)[0]) - _TOP - exponent
    digits = tuple(digit - 1 for digit in text) + (0,) * (count - len(text))
    return Decimal((0 if kind == 3 else 1, digits, exponent)), end + 9


def _decode_aware(data: bytes, start: int) -> tuple[datetime, int]:
    instant = int(_BIG.unpack_from(data, start)[0]) - _TOP
    shift = int(_BIG.unpack_from(data, start + 8)[0]) - _TOP
    zone = UTC if shift == 0 else timezone(timedelta(microseconds=shift))
    return (_EPOCH + timedelta(microseconds=instant + shift)).replace(tzinfo=zone), start + 16


_DECODERS: dict[int, Callable[[bytes, int], tuple[Any, int]]] = {
    0x01: lambda data, at: (None, at),
    0x02: lambda data, at: (data[at] == 1, at + 1),
    0x03: _decode_int,
    0x04: _decode_float,
    0x05: _decode_decimal,
    0x08: lambda data, at: (date.fromordinal(int.from_bytes(data[at : at + 4], "big")), at + 4),
    0x09: lambda data, at: (_EPOCH + timedelta(microseconds=int(_BIG.unpack_from(data, at)[0]) - _TOP), at + 8),
    0x0A: _decode_aware,
}


# --- vectorized encoding of lists and columns, with identical results -------------------------------------------------


def encode_joined(keys: Sequence[Any]) -> bytes | None:
    """Encode a list of strings as one byte string. Return None if a key is not a str or contains the tag."""
    try:
        joined = (_STR_TAG + _STR_TAG.join(keys)).encode("utf-8", "surrogatepass")
    except TypeError:
        return None
    return joined if np.count_nonzero(np.frombuffer(joined, np.uint8) == _STR[0]) == len(keys) else None


def joined_keys(joined: bytes, count: int) -> Any:
    """Convert `count` keys concatenated by `encode_joined` to an encoded column (pa.BinaryArray)."""
    raw = np.frombuffer(joined, np.uint8)
    if len(raw) >= 1 << 31:
        raise UnsupportedKey(f"{len(raw)} bytes of keys in one batch; lower shuffle.buffer_bytes_max")
    offsets = np.empty(count + 1, np.int32)
    offsets[:-1] = np.flatnonzero(raw == _STR[0])
    offsets[-1] = len(raw)
    return pa.Array.from_buffers(pa.binary(), count, [None, pa.py_buffer(offsets), pa.py_buffer(raw)])


def encode_keys(keys: Sequence[Any]) -> Any:
    """Encode a list of keys as a column (pa.BinaryArray). Raises UnsupportedKey."""
    kinds = set(map(type, keys))
    if kinds == {str} and (joined := encode_joined(keys)) is not None:
        return joined_keys(joined, len(keys))
    if kinds == {int}:
        try:
            numbers = np.array(array("q", keys))
        except OverflowError:
            return binary_column(list(map(encode_key, keys)))
        return encode_ints(numbers)
    if kinds == {float}:
        bits = (np.array(keys, np.float64) + 0.0).view(np.uint64).copy()
        bits[np.isnan(np.array(keys, np.float64))] = np.uint64(_NAN_BITS)
        return _fixed(_FLOAT, np.where(bits >> np.uint64(63), ~bits, bits | np.uint64(_TOP)))
    return binary_column(list(map(encode_key, keys)))


def encode_ints(numbers: "np.ndarray[Any, np.dtype[np.int64]]") -> Any:
    """Encode int64 keys as a column."""
    return _fixed(_INT + b"\x80", numbers.view(np.uint64) ^ np.uint64(_TOP))


def _fixed(head: bytes, words: "np.ndarray[Any, np.dtype[np.uint64]]") -> Any:
    """Return a column in which each row is `head` followed by a big-endian word."""
    width = len(head) + 8
    cells = np.empty((len(words), width), np.uint8)
    cells[:, : len(head)] = np.frombuffer(head, np.uint8)
    cells[:, len(head) :] = words.astype(">u8").view(np.uint8).reshape(-1, 8)
    return fixed_width(cells)


def fixed_width(cells: "np.ndarray[Any, np.dtype[np.uint8]]") -> Any:
    """Convert a byte matrix to a binary column with one value per matrix row."""
    count, width = cells.shape
    offsets = np.arange(0, (count + 1) * width, width, dtype=np.int32)
    return pa.Array.from_buffers(pa.binary(), count, [None, pa.py_buffer(offsets), pa.py_buffer(cells)])


def without_tags(column: Any) -> Any:
    """Remove the first byte of each row of a binary column. Arrow's binary_slice fails on some slices."""
    count = len(column)
    offsets = np.frombuffer(column.buffers()[1], np.int32)[column.offset : column.offset + count + 1]
    cuts = np.empty(2 * count + 1, np.int32)  # Splits each row into its first byte and the rest.
    cuts[0::2], cuts[1::2] = offsets, offsets[:-1] + 1
    parts = pa.Array.from_buffers(pa.binary(), 2 * count, [None, pa.py_buffer(cuts), column.buffers()[2]])
    return parts.take(number_column(np.arange(1, 2 * count, 2)))


def decode_keys(column: Any) -> list[Any]:
    """Decode a column of keys (pa.BinaryArray) to a list."""
    tags = pc.binary_slice(column, 0, 1)
    if len(column) and pc.all(pc.equal(tags, binary_scalar(_STR))).as_py():
        try:
            texts: list[Any] = without_tags(column).cast(pa.string()).to_pylist()
            return texts
        except pa.ArrowInvalid:  # Arrow rejects lone surrogates as invalid UTF-8.
            pass
    return list(map(decode_key, column.to_pylist()))
