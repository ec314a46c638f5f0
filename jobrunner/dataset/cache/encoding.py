"""The encoding of arguments and answers: MessagePack, with an extension for each type that it lacks.

This is a stored format. If the encoding of an argument changed, every cache would pay for it again.

Two arguments have the same key only if a function cannot tell them apart. So 1, 1.0 and True differ, as do a list and a
tuple, two orders of a dict, and one instant in two time zones. Decoding runs no code of the writer, unlike a pickle's,
so colleagues can share a cache.
"""

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum, auto
from itertools import chain
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
from msgspec.msgpack import Ext
from msgspec.msgpack import encode as pack

from jobrunner.data.columns.arrow import Float32List
from jobrunner.data.columns.fields import Float32, MapDict, MarkedArray, as_written_row
from jobrunner.data.columns.inference import plain_value
from jobrunner.data.columns.ndarrays import as_ndarray
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.binary.whole_files import File
from jobrunner.support.dates import Standard
from jobrunner.support.errors import NonRetryableError

KEY_BYTES = 16

_NATIVE_TYPES = frozenset({type(None), bool, float, bytes})
_NATIVE_INTEGERS = range(-(2**63), 2**64)
_NUMERIC_KINDS = "biufc"  # NumPy's booleans, integers, floats and complex numbers.


class _Role(Enum):
    ARGUMENT = auto()
    ANSWER = auto()
    TYPED_ANSWER = auto()  # It will be converted to a declared type, so its classes need not be restored.


class _Tag(IntEnum):
    """The codes of the extensions. The data of each is MessagePack again."""

    TUPLE = 1
    BIG_INTEGER = 2
    SURROGATE_TEXT = 3  # A string that is not valid Unicode.
    PAIRS = 4  # A dict with a key that is not an ASCII string.
    DECIMAL = 5
    UUID = 6
    DATE = 7
    TIME = 8
    DATETIME = 9
    DURATION = 10
    ARRAY = 11
    SCALAR = 12
    FILE = 13  # Only in keys.
    FLOAT32_LIST = 14  # This tag and the next occur only in answers, where they keep the type of a column.
    MAP = 15


def key_of(arguments: tuple[object, ...]) -> bytes:
    """Return the key of a call. This reads each `File`. Raises NonRetryableError for an object of another type."""
    return hashlib.sha256(_encode(list(arguments), _Role.ARGUMENT)).digest()[:KEY_BYTES]


def keys_of(calls: Sequence[tuple[object, ...]]) -> Iterable[bytes]:
    """Return `key_of` for each call. This is much faster if MessagePack has the types of all arguments."""
    if set(map(type, chain.from_iterable(calls))) <= {str, int, *_NATIVE_TYPES}:
        # These errors mean a big integer and a string that is not valid Unicode.
        with suppress(OverflowError, UnicodeEncodeError):
            return [hashlib.sha256(data).digest()[:KEY_BYTES] for data in map(pack, calls)]
    return map(key_of, calls)


def encode_answer(answer: object, *, is_typed: bool) -> bytes:
    """Encode a function's result. With `is_typed`, a dataclass or a model becomes a dict. Raises NonRetryableError."""
    return _encode(answer, _Role.TYPED_ANSWER if is_typed else _Role.ANSWER)


def decode_answer(data: bytes | memoryview) -> Any:
    """Return an answer as new objects, which the caller may modify. A tensor of PyTorch returns as a NumPy array."""
    return _decoder.decode(data)


def _encode(value: object, role: _Role) -> bytes:
    try:
        return pack(_packable(value, role))
    except RecursionError:
        raise NonRetryableError("cache: a value contains itself, or is nested too deeply") from None


def _extension(tag: _Tag, content: object) -> Ext:
    return Ext(tag.value, pack(content))


def _packable(value: Any, role: _Role) -> object:
    """Convert a value to the types of MessagePack. Classes must match exactly, since a subclass may differ."""
    kind = type(value)
    if kind is str:
        return value if value.isascii() else _packable_text(value)
    if kind in _NATIVE_TYPES:
        return value
    if kind is int:
        return value if value in _NATIVE_INTEGERS else _extension(_Tag.BIG_INTEGER, hex(value))
    if kind is list:
        return [_packable(item, role) for item in value]
    if kind is dict and all(type(name) is str and name.isascii() for name in value):
        return {name: _packable(item, role) for name, item in value.items()}
    if kind is dict:
        return _extension(_Tag.PAIRS, [_packable(list(pair), role) for pair in value.items()])
    if kind is tuple:
        return _extension(_Tag.TUPLE, _packable(list(value), role))
    if (scalar := _packable_scalar(value)) is not None:
        return scalar
    if role is _Role.ARGUMENT:
        return _packable_argument(value)
    return _packable_answer(value, role)


def _packable_text(text: str) -> object:
    try:
        text.encode()
    except UnicodeEncodeError:
        return _extension(_Tag.SURROGATE_TEXT, text.encode(errors="surrogatepass"))
    return text


def _packable_scalar(value: Any) -> object:
    """Convert a value that holds no other objects. Return None for an unknown type."""
    kind = type(value)
    if kind is Decimal:
        return _extension(_Tag.DECIMAL, str(value))
    if kind is UUID:
        return _extension(_Tag.UUID, value.bytes)
    if kind is Standard.date:
        return _extension(_Tag.DATE, value.isoformat())
    if kind is time or kind is Standard.datetime:
        wall_clock = value.replace(tzinfo=None).isoformat()
        tag = _Tag.TIME if kind is time else _Tag.DATETIME
        return _extension(tag, [wall_clock, value.fold, _packable_zone(value.tzinfo)])
    if kind is timedelta:
        return _extension(_Tag.DURATION, [value.days, value.seconds, value.microseconds])
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in _NUMERIC_KINDS:
        tag = _Tag.ARRAY if kind is np.ndarray else _Tag.SCALAR
        return _extension(tag, [value.dtype.str, value.shape, value.tobytes()])
    # These two stand for the values that a function gets in their place.
    if kind is Float32:
        return float(value)
    if kind is MarkedArray:
        return value.tolist()
    return None


def _packable_zone(zone: tzinfo | None) -> object:
    """Return None, the key of a named zone, or a fixed offset in microseconds with its name."""
    if zone is None:
        return None
    if isinstance(zone, ZoneInfo) and zone.key:
        return zone.key
    offset = zone.utcoffset(None)
    if offset is None:
        raise NonRetryableError(f"cache: the time zone {zone!r} cannot be stored; use zoneinfo.ZoneInfo")
    return [offset // timedelta(microseconds=1), zone.tzname(None)]


def _packable_argument(value: Any) -> object:
    # Whether a row has these marks depends on its source, which must not count.
    if type(value) is Float32List:
        return _packable(list(value), _Role.ARGUMENT)
    if type(value) is MapDict:
        return _packable(dict(value), _Role.ARGUMENT)
    if type(value) is File:
        with value.open() as stream:
            content = hashlib.file_digest(stream, "sha256").digest()  # type: ignore[call-overload]
        # The path counts too, because the function may return it.
        return _extension(_Tag.FILE, [_packable_text(value.path), content])
    raise NonRetryableError(
        f"cache: an argument of type {type(value).__name__} cannot be compared with those of earlier runs; pass plain "
        "values, tuples, dates, decimals, UUIDs, numeric arrays or files"
    )


def _packable_answer(value: Any, role: _Role) -> object:
    if type(value) is Float32List:
        return _extension(_Tag.FLOAT32_LIST, _packable(list(value), role))
    if type(value) is MapDict:
        return _extension(_Tag.MAP, [_packable(dict(value), role), value.encoded_type])

    plain = as_ndarray(value)
    if plain is value and role is _Role.TYPED_ANSWER:
        plain = _without_class(value)
    if plain is value:
        raise NonRetryableError(
            f"cache: a result of type {type(value).__name__} cannot be stored; return plain values, tuples, dates, "
            "decimals, UUIDs or numeric arrays; a dataclass or a model needs type= or schema="
        )
    return _packable(plain, role)


def _without_class(value: Any) -> object:
    """Return what a column would hold of an object, or else the object itself."""
    if isinstance(value, Enum):
        return value.value
    if (row := as_written_row(value)) is not None:
        return row
    if hasattr(type(value), "model_dump"):  # A root model of pydantic.
        return value.model_dump()
    try:
        return plain_value(value)
    except ColumnTypeError:
        return value


def _decode_extension(code: int, data: memoryview) -> object:
    content = decode_answer(data)
    match code:
        case _Tag.TUPLE:
            return tuple(content)
        case _Tag.BIG_INTEGER:
            return int(content, 16)
        case _Tag.SURROGATE_TEXT:
            return content.decode(errors="surrogatepass")
        case _Tag.PAIRS:
            return dict(content)
        case _Tag.DECIMAL:
            return Decimal(content)
        case _Tag.UUID:
            return UUID(bytes=content)
        case _Tag.DATE:
            return date.fromisoformat(content)
        case _Tag.TIME | _Tag.DATETIME:
            wall_clock, fold, zone = content
            naive = (time if code == _Tag.TIME else datetime).fromisoformat(wall_clock)
            return naive.replace(fold=fold, tzinfo=_decode_zone(zone))
        case _Tag.DURATION:
            return timedelta(*content)
        case _Tag.ARRAY | _Tag.SCALAR:
            dtype, shape, numbers = content
            array = np.frombuffer(numbers, dtype).reshape(shape)
            # An array that shares the memory of bytes would be read-only.
            return array.copy() if code == _Tag.ARRAY else array[()]
        case _Tag.FLOAT32_LIST:
            return Float32List(content)
        case _Tag.MAP:
            return MapDict(*content)
    raise NonRetryableError(f"cache: an answer has a value of the unknown kind {code}")


def _decode_zone(zone: Any) -> tzinfo | None:
    if zone is None:
        return None
    if isinstance(zone, str):
        return ZoneInfo(zone)
    microseconds, name = zone
    unnamed = timezone(timedelta(microseconds=microseconds))
    return unnamed if name in (None, unnamed.tzname(None)) else timezone(unnamed.utcoffset(None), name)


_decoder = msgspec.msgpack.Decoder(ext_hook=_decode_extension)
