"""The equality of Python values as keys, and their encoding for `sort` and `distinct`."""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from operator import attrgetter, is_, itemgetter
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID

from jobrunner.data.columns.fields import MapDict, MarkedArray, as_row
from jobrunner.support.dates import Standard
from jobrunner.support.encoding.missing_values import is_missing

# Values of these types are their own `canonical` form.
CANONICAL_TYPES = frozenset({NoneType, bool, int, float, Decimal, str, bytes, Standard.date, time, timedelta})


# --- the equality of keys --------------------------------------------------------------------------------------------


def canonical(key: object) -> object:
    """Normalize a key: missing values of pandas and NumPy become None, and ambiguous datetimes get fixed offsets."""
    if isinstance(key, tuple):
        return _map_tuple(canonical, key)
    if type(key) is MarkedArray:
        key = key.tolist()
    if is_missing(key):
        return None
    return with_fixed_offsets(key)


def are_canonical(values: Sequence[object]) -> bool:
    """Return True for scalars that neither `canonical` nor `as_shuffle_key` changes."""
    classes = set(map(type, values))
    return classes <= CANONICAL_TYPES or (classes == {Standard.datetime} and not any(map(attrgetter("tzinfo"), values)))


def with_text_uuids(key: object) -> object:
    if isinstance(key, tuple):
        return _map_tuple(with_text_uuids, key)
    return str(key) if isinstance(key, UUID) else key


class _PinnedOffset(tzinfo):
    """A fixed UTC offset that keeps the original datetime, for `with_original_zones`."""

    def __init__(self, original: datetime) -> None:
        self.original = original

    def __reduce__(self) -> tuple[object, ...]:
        return _PinnedOffset, (self.original,)

    def utcoffset(self, moment: datetime | None) -> timedelta | None:
        return self.original.utcoffset()

    def dst(self, moment: datetime | None) -> None:
        return None

    def tzname(self, moment: datetime | None) -> None:
        return None


def with_fixed_offsets(value: object) -> object:
    """Give ambiguous datetimes, including those in tuples, a fixed offset so that they compare as instants.

    When clocks are set back, Python treats both occurrences of a local time as equal to each other, and as unequal to
    every time in another zone. `with_original_zones` reverses the conversion.
    """
    if isinstance(value, tuple):
        return _map_tuple(with_fixed_offsets, value)
    if not isinstance(value, datetime) or value.tzinfo is None or type(value.tzinfo) is timezone:
        return value
    plain = datetime.combine(value, value.timetz())
    if plain.replace(fold=1 - plain.fold).utcoffset() == plain.utcoffset() or getattr(value, "nanosecond", 0) > 0:
        return value
    return plain.replace(tzinfo=_PinnedOffset(value), fold=0)


def with_original_zones(value: Any) -> Any:
    if type(value) is Standard.datetime and type(value.tzinfo) is _PinnedOffset:
        return value.tzinfo.original
    if isinstance(value, tuple):
        return _map_tuple(with_original_zones, value)
    return value


def _map_tuple(convert: Callable[[object], object], value: tuple[object, ...]) -> tuple[object, ...]:
    """Convert the items of a tuple. A named tuple keeps its class."""
    if CANONICAL_TYPES.issuperset(map(type, value)):
        return value
    items = tuple(map(convert, value))
    if all(map(is_, items, value)):
        return value
    make: Callable[[tuple[object, ...]], tuple[object, ...]] = getattr(value, "_make", tuple)
    return make(items)


# --- the order of sort() ---------------------------------------------------------------------------------------------

_INVERT_BITS = bytes(range(255, -1, -1))

# Sorts after every type tag of engine/functions/keys.py, whether or not its bits are flipped.
_NONE_KEY = b"\xfe"


def sort_encoder(descending: bool | Sequence[bool]) -> Callable[[Any], bytes]:
    """Return a function that converts a `canonical` key to bytes that sort as required, with None always last.

    A sequence gives the direction for each element of a tuple. No result is a prefix of another, so flipping its bytes
    reverses the order.
    """
    from jobrunner.engine.functions.keys import encode_key

    def encode(key: object, is_descending: bool = descending is True) -> bytes:
        if key is None:
            return _NONE_KEY
        if isinstance(key, tuple):
            body = b"".join([encode(element, is_descending) for element in key])
            if is_descending:
                # The same delimiters as below, with their bits flipped.
                return b"\xf4%b\xff" % body
            # The type tag of a tuple, its elements, and a terminator.
            return b"\x0b%b\x00" % body
        data = encode_key(key, True) + b"\x00"
        if is_descending:
            return data.translate(_INVERT_BITS)
        return data

    if isinstance(descending, bool):
        return encode
    return lambda key: b"".join(map(encode, key, descending))


# --- the equality of distinct() --------------------------------------------------------------------------------------


def as_shuffle_key(value: Any) -> object:
    """Convert any value to a valid shuffle key. Two keys are equal if and only if their values are.

    A value of an unknown type is returned as is, for the shuffle to accept or reject.
    """
    if type(value) in CANONICAL_TYPES:
        return value
    if isinstance(value, tuple):
        return ("tuple", *map(as_shuffle_key, value))
    if isinstance(value, list):
        return ("list", *map(as_shuffle_key, value))
    if type(value) is MarkedArray:
        return as_shuffle_key(value.tolist())
    # As in a column, the order of the entries counts, and so do those with None.
    if type(value) is MapDict:
        return as_shuffle_key(list(value.items()))
    if isinstance(value, set | frozenset):
        return ("set", *sorted(map(as_shuffle_key, value), key=sort_encoder(False)))

    # Also compare the fields that a model excludes from serialization.
    if hasattr(type(value), "__pydantic_fields__"):
        return _row_key(f"class {type(value).__qualname__}", dict(value))
    row = as_row(value)
    if row is not None:
        if isinstance(value, Mapping):
            return _row_key("dict", row)
        return _row_key(f"class {type(value).__qualname__}", row)

    if isinstance(value, Enum) and not isinstance(value, int | float | str | bytes):
        return f"enum {type(value).__qualname__}", as_shuffle_key(value.value)
    if isinstance(value, timedelta) and hasattr(value, "nanoseconds") and value.nanoseconds:  # A pandas Timedelta.
        return "timedelta", value.days, value.seconds, value.microseconds, value.nanoseconds
    if isinstance(value, PurePath):
        return "path", str(value)
    if getattr(value, "ndim", 0):
        return ("array", as_shuffle_key(value.tolist()))
    return canonical(value)


def _row_key(tag: str, row: Mapping[object, object]) -> tuple[object, ...]:
    """Return a key that sorts by the fields in order of name, with None first.

    Fields that are None are omitted, like missing fields. Where two keys first have different names, the
    row with the earlier name has a value and the other has None. Names are therefore encoded in descending order.
    """
    fields = zip(map(descending_name, row), map(as_shuffle_key, row.values()), strict=True)
    parts: list[object] = [tag]
    for name, value in sorted(fields, key=itemgetter(0), reverse=True):
        if value is not None:
            parts += name, value
    return tuple(parts)


@lru_cache(maxsize=1024)
def descending_name(name: object) -> bytes:
    return sort_encoder(True)(as_shuffle_key(name))
