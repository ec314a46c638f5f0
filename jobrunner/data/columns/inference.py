"""The column type of Python values, such as "int" or ["list", "str"] (`support.spec.column_types`), and its Arrow type.

Arrow's type inference is not used: it truncates datetimes to dates, treats naive times as UTC, and has no type for a
tuple of a string and a number.
"""

import re
from collections.abc import Callable, Sequence
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.arrow import EXACT, NUMPY, NoPythonValue, decimal_column, from_numpy
from jobrunner.data.columns.fields import MapDict
from jobrunner.data.columns.ndarrays import as_ndarrays, axes_of_alike
from jobrunner.data.columns.types import DIGITS_MAX, WIDE_DIGITS_MAX, ColumnTypeError
from jobrunner.support.dates import Standard
from jobrunner.support.spec.column_types import SCALE, ColumnType, decimal_scale, merge_types, nested_list_type

UNDECODABLE_TEXT = (
    "it contains a lone surrogate, such as half of an emoji or an undecodable byte, which this format cannot hold; "
    'repair it with text.encode(errors="replace").decode(), or give its function on_error="keep"'
)

# Distinct dict keys per column are limited, as the masters store the types of each output file.
_NAMES_MAX = 1_000

_NONE = type(None)
_DATEUTIL_FILE = re.compile(r"tzfile\('(?:.*/zoneinfo/)?([A-Z][\w/+-]*)'\)")
_COLUMN_TYPE_BY_CLASS: dict[type, str] = {
    _NONE: "null", bool: "bool", float: "float", str: "str", bytes: "bytes", Standard.date: "date", time: "time",
    timedelta: "timedelta",
}  # fmt: skip
_ARROW_TYPES: dict[str, pa.DataType] = {
    "null": pa.null(), "bool": pa.bool_(), "int": pa.int64(), "uint": pa.uint64(),
    "float": pa.float64(), "str": pa.string(), "bytes": pa.binary(), "date": pa.date32(), "time": pa.time64("us"),
    "datetime": pa.timestamp("us"), "timedelta": pa.duration("us"), "bigint": pa.decimal128(DIGITS_MAX, 0),
}  # fmt: skip

# The column type of a numpy vector's items, by the name of its dtype.
_VECTOR_ITEMS = {
    "bool": "bool",
    **dict.fromkeys(("float16", "float32", "float64"), "float"),
    **dict.fromkeys(("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32"), "int"),
}
_COLUMN_TYPE_BY_ARROW = {kind: name for name, kind in _ARROW_TYPES.items()}

_TypeOf = Callable[[Sequence[object]], ColumnType | None]


def type_of(values: Sequence[object], *, type_of_maps: _TypeOf | None = None) -> ColumnType | None:
    """Return the narrowest type for all values, or None if their types conflict. Raises ColumnTypeError.

    Dicts that came from a map column, at any depth, are structs like other dicts, unless there is `type_of_maps`.
    """
    kinds = set(map(type, values)) - {_NONE}
    if not kinds:
        return "null"
    if type_of_maps is not None and kinds - {dict} == {MapDict}:
        return type_of_maps(values)

    type_of_items = partial(type_of, type_of_maps=type_of_maps)
    if len(kinds) == 1:
        return _type_of_class(kinds.pop(), values, type_of_items)

    ordered = sorted(kinds, key=lambda kind: kind.__name__)
    return merge_types(
        [_type_of_class(kind, [v for v in values if type(v) is kind], type_of_items) for kind in ordered]
    )


def literal_arrow_type(value: Decimal | datetime) -> pa.DataType:
    """Return the Arrow type of a literal in an expression, preserving its exact scale or UTC offset.

    Raises ColumnTypeError.
    """
    if isinstance(value, datetime):
        kind = _datetime_type(value.tzinfo)
        offset = value.strftime("%z")  # Such as "+0530".
        if kind != "datetime UTC" or offset == "+0000":
            return scalar_arrow_type(kind)
        if len(offset) == len("+0000"):
            return pa.timestamp("us", f"{offset[:3]}:{offset[3:]}")
        raise ColumnTypeError(f"the offset of {value!r} is not a whole number of minutes")
    if value.is_finite():
        scale = max(0, -int(value.as_tuple().exponent))
        digits = max(0, value.adjusted() + 1) + scale
        if digits <= DIGITS_MAX:
            return pa.decimal128(DIGITS_MAX, scale)
        if digits <= WIDE_DIGITS_MAX:
            return pa.decimal256(WIDE_DIGITS_MAX, scale)
    raise ColumnTypeError(f"{value!r:.200} is not a finite number of at most {WIDE_DIGITS_MAX} digits")


def scalar_arrow_type(kind: str) -> pa.DataType:
    scale = decimal_scale(kind)
    if scale is not None:
        return pa.decimal128(DIGITS_MAX, scale)
    return _ARROW_TYPES.get(kind) or pa.timestamp("us", kind.removeprefix("datetime "))


def type_of_arrow(data_type: pa.DataType) -> ColumnType | None:
    """Return the column type of a scalar Arrow type, or None if it has no direct equivalent."""
    return _COLUMN_TYPE_BY_ARROW.get(data_type)


def _type_of_class(kind: type, values: Sequence[Any], type_of_items: _TypeOf) -> ColumnType | None:
    """Like `type_of`, for values that are all None or instances of the class `kind`."""
    if kind is time and any(value is not None and value.tzinfo for value in values):
        raise ColumnTypeError("a time of day with a time zone has no column type; use a datetime")
    if kind in _COLUMN_TYPE_BY_CLASS:
        return _COLUMN_TYPE_BY_CLASS[kind]
    if kind is int:
        return _int_type(values)

    non_null = [value for value in values if value is not None]
    if kind is Decimal:
        return _decimal_type(non_null)
    if kind is Standard.datetime:
        return merge_types(sorted(datetime_types(non_null)))
    if kind is tuple and len(set(map(len, non_null))) == 1 and non_null[0]:
        return _none_if_conflicting(["tuple", *map(type_of_items, zip(*non_null, strict=True))])
    if kind in (list, tuple):
        return _none_if_conflicting(["list", type_of_items(list(chain.from_iterable(non_null)))])
    if kind is dict:
        return _dict_type(non_null, type_of_items)

    converted = as_ndarrays(non_null)
    return _array_type(converted) or type_of_items(list(map(plain_value, converted)))


def _none_if_conflicting(kind: list[Any]) -> ColumnType | None:
    return None if None in kind else kind


def _dict_type(values: Sequence[dict[Any, Any]], type_of_items: _TypeOf) -> ColumnType | None:
    names = set(chain.from_iterable(values))
    if set(map(type, names)) - {str}:
        raise ColumnTypeError("dict keys in a column must be strings")
    try:
        "".join(names).encode()
    except UnicodeError as error:
        raise ColumnTypeError(UNDECODABLE_TEXT) from error
    if len(names) > _NAMES_MAX:
        raise ColumnTypeError(f"dicts with more than {_NAMES_MAX} distinct keys; use a list of pairs instead")
    fields = {name: type_of_items([value.get(name) for value in values]) for name in sorted(names)}
    if None in fields.values():
        return None
    return fields


def _int_type(values: Sequence[Any]) -> str:
    numbers = list(filter(None, values))
    low = min(numbers, default=0)
    high = max(numbers, default=0)
    if low >= -(1 << 63) and high < 1 << 63:
        return "int"
    if low >= 0 and high < 1 << 64:
        return "uint"
    return "bigint"


def _decimal_type(values: Sequence[Decimal]) -> str:
    """Return the decimal type with the default scale, or with the nearest scale that fits all values."""
    try:
        decimal_column(values, pa.decimal128(DIGITS_MAX, SCALE))
        return f"decimal {SCALE}"
    except pa.ArrowException:
        finite = [value for value in values if value.is_finite()]
    places = max((-int(value.normalize(EXACT).as_tuple().exponent) for value in finite), default=0)
    whole_digits = max((value.adjusted() + 1 for value in finite if value), default=0)
    if places > SCALE:
        scale = min(places, DIGITS_MAX)
    else:
        scale = max(0, min(SCALE, DIGITS_MAX - whole_digits))
    return f"decimal {scale}"


def datetime_types(values: Sequence[datetime]) -> set[str]:
    zones = list(map(attrgetter("tzinfo"), values))
    try:
        return set(map(_datetime_type, set(zones)))
    except TypeError:
        # The zones of dateutil are not hashable.
        return set(map(_datetime_type, {id(zone): zone for zone in zones}.values()))


def _datetime_type(zone: Any) -> str:
    """Return the datetime type for a time zone. Unnamed zones map to UTC, because not all readers support them."""
    if zone is None:
        return "datetime"
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo, then pytz.
    if not name and (file := _DATEUTIL_FILE.fullmatch(repr(zone))):
        name = file[1]
    if not name:
        return "datetime UTC"
    return f"datetime {name}"


PLAIN_CLASSES = {*_COLUMN_TYPE_BY_CLASS, int, Decimal, Standard.datetime, tuple, list, dict}


def plain_value(value: Any) -> Any:
    """Convert a subclass instance or a third-party scalar or array to a built-in type. Raises ColumnTypeError."""
    if type(value) in PLAIN_CLASSES:
        return value
    if getattr(value, "nanosecond", 0) or (isinstance(value, timedelta) and getattr(value, "nanoseconds", 0)):
        raise ColumnTypeError(f"{value!r} has nanoseconds; datetimes have microseconds, so round it")

    for kind, to_plain in _CONVERTERS_BY_BASE_CLASS:
        if isinstance(value, kind):
            return to_plain(value)

    if isinstance(value, memoryview) and value.format in ("B", "c") and value.ndim == 1:
        return value.tobytes()

    # A list would lose the labels of a pandas.Series.
    if hasattr(value, "to_dict") and hasattr(value, "tolist"):
        raise ColumnTypeError(f"a {type(value).__name__} has labels; use its .to_dict() or .tolist()")

    convert = getattr(value, "tolist", None) or getattr(value, "item", None)
    try:
        if callable(convert):
            if isinstance(value, NUMPY):
                converted = from_numpy(value)
            else:
                converted = convert()
            if type(converted) in PLAIN_CLASSES:
                return converted
    except NoPythonValue as error:
        raise ColumnTypeError(str(error)) from error

    is_image = hasattr(type(value), "__array_interface__") and not isinstance(value, NUMPY)
    advice = "; make it an array with numpy.asarray()" if is_image else ""
    raise ColumnTypeError(f"{value!r:.200} of type {type(value).__name__} has no column type{advice}")


def _array_type(values: Sequence[Any]) -> ColumnType | None:
    """Return nested lists if the values are numeric arrays of one kind, without making an object of each number."""
    axes = axes_of_alike(values)
    if len(axes) != 1 or values[0].dtype.name not in _VECTOR_ITEMS:
        return None
    if values[0].dtype == bool and not any(value.size for value in values):
        # Booleans merge with no other type, but an empty list fits every list.
        return None
    return nested_list_type(_VECTOR_ITEMS[values[0].dtype.name], axes.pop())


_CONVERTERS_BY_BASE_CLASS: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (str, str.__str__), (int, int), (float, float), (bytes, bytes), (bytearray, bytes), (Decimal, Decimal),
    (tuple, tuple), (list, list), (dict, dict),
    (datetime, lambda value: Standard.datetime.combine(value.date(), value.timetz(), value.tzinfo)),
    (Standard.date, lambda value: Standard.date(value.year, value.month, value.day)),
    (timedelta, lambda value: timedelta(value.days, value.seconds, value.microseconds)),
)  # fmt: skip
