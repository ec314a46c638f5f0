"""Column types of Python values: inference, and restoration when output is read back.

    values ──► type_of ──► (merged with the types of other parts) ──► rows.column_of ──► Parquet, Arrow
    pairs ──► PairTypes ──► types in the manifest ──► restorer ──► pairs

`support.spec.column_types` defines the types. Arrow's own inference is not used: it truncates datetimes to dates,
treats naive times as UTC, and has no type for a tuple of a string and a number.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NUMPY, NoPythonValue, decimal_column, from_numpy
from jobrunner.support.spec.column_types import SCALE, ColumnType, decimal_scale, merge_types

NO_TEXT = (
    "it contains undecodable input bytes, which only text and CSV output can preserve; set the encoding of the "
    "input (input.encoding), or replace them (input.errors = replace)"
)

_NAMES_MAX = 1_000  # Maximum distinct dict keys per column, because the masters store the types of every part.
_DIGITS = 38  # The highest decimal precision that all readers support.
_NONE = type(None)
_KINDS: dict[type, str] = {
    _NONE: "null", bool: "bool", float: "float", str: "str", bytes: "bytes", date: "date", time: "time",
    timedelta: "timedelta",
}  # fmt: skip
_ARROW: dict[str, pa.DataType] = {
    "null": pa.null(), "bool": pa.bool_(), "int": pa.int64(), "uint": pa.uint64(), "bigint": pa.decimal128(_DIGITS, 0),
    "float": pa.float64(), "str": pa.string(), "bytes": pa.binary(), "date": pa.date32(), "time": pa.time64("us"),
    "datetime": pa.timestamp("us"), "timedelta": pa.duration("us"),
}  # fmt: skip
_VECTOR_ITEMS = {  # Keyed by numpy dtype name.
    **dict.fromkeys(("float16", "float32", "float64"), "float"),
    **dict.fromkeys(("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32"), "int"),
}
_TYPES = {kind: name for name, kind in _ARROW.items()}


class ColumnTypeError(ValueError):
    """The values cannot be stored in a column. `batches.batch_of_rows` sets `row` to the index of the first bad row."""

    row = 0


def type_of(values: Sequence[object]) -> ColumnType | None:
    """Return the narrowest column type for all values, or None. Raises ColumnTypeError for an unsupported value."""
    kinds = set(map(type, values)) - {_NONE}
    if len(kinds) < 2:
        if not kinds:
            return "null"
        return _type_of_kind(kinds.pop(), values)
    ordered = sorted(kinds, key=lambda kind: kind.__name__)
    return merge_types([_type_of_kind(kind, [v for v in values if type(v) is kind]) for kind in ordered])


def arrow_type(kind: ColumnType) -> pa.DataType:
    """Return the Arrow type of a column type. Homogeneous tuples map to lists, others to structs (f0, f1, ...)."""
    if isinstance(kind, dict):
        return pa.struct([(name, arrow_type(item)) for name, item in kind.items()])
    if isinstance(kind, list):
        items = [arrow_type(item) for item in kind[1:]]
        if is_list(kind):
            return pa.list_(items[0])
        return pa.struct([(f"f{number}", item) for number, item in enumerate(items)])
    scale = decimal_scale(kind)
    if scale is not None:
        return pa.decimal128(_DIGITS, scale)
    return _ARROW.get(kind) or pa.timestamp("us", kind.removeprefix("datetime "))


def type_of_arrow(kind: pa.DataType) -> ColumnType | None:
    """Return the column type of a scalar Arrow type, or None if it has no direct equivalent."""
    return _TYPES.get(kind)


def is_list(kind: list[ColumnType]) -> bool:
    """Return True if a list or tuple type maps to an Arrow list."""
    return kind[0] == "list" or (len(kind) > 1 and all(item == kind[1] for item in kind[1:]))


def _type_of_kind(kind: type, values: Sequence[Any]) -> ColumnType | None:
    """Return the column type of values that are all instances of `kind`, or None."""
    if kind is time and any(value is not None and value.tzinfo for value in values):
        raise ColumnTypeError("a time of day with a time zone has no column type; use a datetime")
    if kind in _KINDS:
        return _KINDS[kind]
    if kind is int:
        return _int_type(values)
    some = [value for value in values if value is not None]
    if kind is Decimal:
        return _decimal_type(some)
    if kind is datetime:
        return merge_types(sorted({_zoned(zone) for zone in set(map(attrgetter("tzinfo"), some))}))
    if kind is tuple and len(set(map(len, some))) == 1 and some[0]:
        return _whole(["tuple", *map(type_of, zip(*some, strict=True))])
    if kind in (list, tuple):
        return _whole(["list", type_of(list(chain.from_iterable(some)))])
    if kind is dict:
        return _dict_type(some)
    if items := _vector_items(some):
        return ["list", items]
    return type_of(list(map(plain_value, some)))


def _whole(kind: list[Any]) -> ColumnType | None:
    return None if None in kind else kind


def _dict_type(values: Sequence[dict[Any, Any]]) -> ColumnType | None:
    names = set(chain.from_iterable(values))
    if set(map(type, names)) - {str}:
        raise ColumnTypeError("dict keys in a column must be strings")
    try:
        "".join(names).encode()
    except UnicodeError as error:
        raise ColumnTypeError(NO_TEXT) from error
    if len(names) > _NAMES_MAX:
        raise ColumnTypeError(f"dicts with more than {_NAMES_MAX} distinct keys; use a list of pairs instead")
    fields = {name: type_of([value.get(name) for value in values]) for name in sorted(names)}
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
        decimal_column(values, pa.decimal128(_DIGITS, SCALE))
        return f"decimal {SCALE}"
    except pa.ArrowException:
        finite = [value for value in values if value.is_finite()]
    behind = max((-int(value.normalize().as_tuple().exponent) for value in finite), default=0)
    before = max((value.adjusted() + 1 for value in finite if value), default=0)
    if behind > SCALE:
        scale = min(behind, _DIGITS)
    else:
        scale = max(0, min(SCALE, _DIGITS - before))
    return f"decimal {scale}"


def _zoned(zone: Any) -> str:
    """Return the datetime type for a time zone. Unnamed zones map to UTC, because not all readers support them."""
    if zone is None:
        return "datetime"
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo, then pytz.
    if not name:
        return "datetime UTC"
    return f"datetime {name}"


PLAIN = {*_KINDS, int, Decimal, datetime, tuple, list, dict}


def plain_value(value: Any) -> Any:
    """Convert a subclass instance or a third-party scalar or array to a built-in type. Raises ColumnTypeError."""
    if type(value) in PLAIN:
        return value
    if getattr(value, "nanosecond", 0):
        raise ColumnTypeError(f"{value!r} has nanoseconds; datetimes have microseconds")
    for kind, plain in _BASES:
        if isinstance(value, kind):
            return plain(value)
    if hasattr(value, "to_dict") and hasattr(value, "tolist"):  # A list would lose the labels of a pandas.Series.
        raise ColumnTypeError(f"a {type(value).__name__} has labels; use its .to_dict() or .tolist()")
    convert = getattr(value, "tolist", None) or getattr(value, "item", None)
    try:
        if callable(convert):
            if isinstance(value, NUMPY):
                converted = from_numpy(value)
            else:
                converted = convert()
            if type(converted) in PLAIN:
                return converted
    except NoPythonValue as error:
        raise ColumnTypeError(str(error)) from error
    raise ColumnTypeError(f"{value!r:.200} of type {type(value).__name__} has no column type")


def _vector_items(values: Sequence[Any]) -> str | None:
    """Return the item type if all non-null values are numpy vectors with the same numeric dtype.

    Such vectors need no Python object per element.
    """
    vectors = [value for value in values if value is not None]
    if set(map(type, vectors)) != {np.ndarray} or set(map(attrgetter("ndim"), vectors)) != {1}:
        return None
    dtypes = set(map(attrgetter("dtype"), vectors))
    if len(dtypes) == 1:
        return _VECTOR_ITEMS.get(dtypes.pop().name)
    return None


def _datetime(value: datetime) -> datetime:
    return datetime.combine(value.date(), value.timetz(), value.tzinfo)


_BASES: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (str, str.__str__), (int, int), (float, float), (bytes, bytes), (bytearray, bytes), (Decimal, Decimal),
    (datetime, _datetime), (tuple, tuple), (list, list), (dict, dict),
)  # fmt: skip


# Most formats lose types, so a writer records the column types of its pairs and readers use them to restore the
# original values. If the same text could represent two different values, the type is "mixed" and readers refuse to
# guess.

_TYPE_BYTES_MAX = 4_096  # The masters store the types of every part.
MIXED = "mixed"
JSON = "json"
_NATIVE = {type(None), bool, int, float, str}  # JSON preserves these types, and lists and dicts of them.
_OFTEN = {str: "str", int: "int"}  # Fast path. Integer width is irrelevant in text.
_ESCAPED = re.compile(rb"\\(\\|x[0-9a-f]{2})")


class PairTypes:
    """The column types of pairs that are written as text.

    `blank`: the format writes None as an empty string. `cells`: it writes each item of a tuple or list as a field.
    """

    def __init__(self, *, blank: bool = True, cells: bool = False) -> None:
        make = _MultiFieldColumn if cells else _ColumnObserver
        self.columns: tuple[_ColumnObserver, _ColumnObserver] = make(blank), make(blank)

    def add(self, keys: Sequence[object], values: Sequence[object]) -> None:
        for column, some in zip(self.columns, (keys, values), strict=True):
            column.add(some)

    def add_types(self, key: ColumnType, value: ColumnType, *, has_blank: bool) -> None:
        """Record types already known to the caller. `has_blank`: some keys were empty."""
        self.columns[0].add_type(key, has_blank=has_blank)
        self.columns[1].add_type(value)

    def encoded(self) -> str:
        """Return the key and value types as JSON."""
        encoded = []
        for column in self.columns:
            kind = column.type()
            if len(json.dumps(kind)) >= _TYPE_BYTES_MAX:
                kind = MIXED
            encoded.append(kind)
        return json.dumps(encoded)


class _ColumnObserver:
    def __init__(self, blank: bool) -> None:
        self.types: list[ColumnType] = []
        self._blank = blank
        self._has_none = False
        self._has_blank = False

    def add(self, values: Sequence[object]) -> None:
        values, kinds = _without_numpy(values)
        has_blank = False
        if self._blank and not self._has_blank:
            has_blank = any(type(blank) in kinds and blank in values for blank in ("", b""))
        kind = _noted(kinds, values)
        if not kind:
            is_json = kinds <= _NATIVE and not self._blank
            kind = JSON if is_json else MIXED
        self.add_type(kind, has_none=_NONE in kinds, has_blank=has_blank)

    def add_type(self, kind: ColumnType, *, has_none: bool = False, has_blank: bool = False) -> None:
        """Record a type. `has_none`: some values were None. `has_blank`: some strings or bytes were empty."""
        if kind not in self.types:
            self.types.append(kind)
        self._has_none |= has_none
        self._has_blank |= has_blank

    def type(self) -> ColumnType:
        kinds = [kind for kind in self.types if kind != "null"]
        if JSON in kinds and not self._blank:
            if all(kind in (JSON, "bool", "int", "float", "str") for kind in kinds):
                return JSON
            return MIXED
        if len(kinds) == 1:
            merged = kinds[0]
        else:
            merged = merge_types(kinds)
        if merged is None:
            if self._blank or not {*kinds} <= {"bool", "int", "float", "str"}:
                return MIXED
            return JSON
        if self._blank and self._has_none and merged in ("str", "bytes"):
            if self._has_blank:
                return MIXED
            return f"{merged}?"
        return merged


class _MultiFieldColumn(_ColumnObserver):
    """A column whose tuples and lists are written as several fields."""

    def __init__(self, blank: bool) -> None:
        super().__init__(blank)
        self._columns: list[_ColumnObserver] = []
        self._shape: tuple[str, int] | None = None  # See `_shapes`.
        self._is_mixed = False

    def add(self, values: Sequence[object]) -> None:
        values, kinds = _without_numpy(values)
        shapes = _shapes(values, kinds)
        if self._shape is None and len(shapes) == 1:
            (self._shape,) = shapes
            self._columns = [_ColumnObserver(self._blank) for _ in range(self._shape[1])]
        if shapes != {self._shape}:
            self._is_mixed = self._is_mixed or bool(shapes)
        elif self._shape and self._shape[0]:
            for column, some in zip(self._columns, zip(*values, strict=True), strict=True):
                column.add(some)
        else:
            self._columns[0].add(values)

    def type(self) -> ColumnType:
        if self._is_mixed:
            return MIXED
        types = [column.type() for column in self._columns]
        if self._shape is None or not self._shape[0]:
            return next(iter(types), "null")
        if MIXED in types:
            return MIXED
        return [f"{self._shape[0]} of", *types]


def _shapes(values: Sequence[Any], kinds: set[type]) -> set[tuple[str, int]]:
    """Return the distinct pairs of "tuple", "list" or, for any other value, "", and the number of fields."""
    shapes = set()
    for kind in kinds:
        if issubclass(kind, tuple | list):
            name = "tuple" if issubclass(kind, tuple) else "list"
            lengths = {len(value) for value in values if type(value) is kind}
            shapes |= {(name, length) for length in lengths}
        else:
            shapes.add(("", 1))
    return shapes


def _without_numpy(values: Sequence[Any]) -> tuple[Sequence[Any], set[type]]:
    """Return the values with numpy objects converted as the writer converts them, and the set of their classes."""
    kinds = set(map(type, values))
    if not any(issubclass(kind, NUMPY) for kind in kinds):
        return values, kinds
    values = [from_numpy(value) if isinstance(value, NUMPY) else value for value in values]
    return values, set(map(type, values))


def noted_type(values: Sequence[object]) -> ColumnType:
    """Return the type with which a column's values can be restored from their text, or MIXED."""
    return _noted(set(map(type, values)) - {_NONE}, values) or MIXED


def _noted(kinds: set[type], values: Sequence[Any]) -> ColumnType | None:
    if len(kinds) == 1 and (often := _OFTEN.get(next(iter(kinds)))):
        return often
    if kinds & {list, dict} and _is_native(values):
        return JSON
    try:
        return type_of(values)
    except (ColumnTypeError, RecursionError):
        return MIXED


def _is_native(values: Iterable[Any]) -> bool:
    """Return True if JSON preserves the types of all values, at any depth."""
    while not _NATIVE.issuperset(map(type, values)):
        nested = [value for value in values if type(value) not in _NATIVE]
        if not set(map(type, nested)) <= {list, dict}:
            return False
        dicts = [value for value in nested if type(value) is dict]
        if not set(map(type, chain.from_iterable(dicts))) <= {str}:
            return False
        lists = (value for value in nested if type(value) is list)
        values = [*chain.from_iterable(lists), *chain.from_iterable(map(dict.values, dicts))]
    return True


def restorer(kind: ColumnType, leaves: Mapping[str, Callable[[Any], Any]]) -> Callable[[Any], Any] | None:
    """Return a function that restores a parsed value to its original type, or None if no conversion is needed.

    `leaves` holds converters for the scalar types that the format lacks.
    """
    if isinstance(kind, dict):
        fields = {name: make for name, item in kind.items() if (make := restorer(item, leaves))}
        if not fields:
            return None
        return _unless_none(lambda given: given | {name: make(given.get(name)) for name, make in fields.items()})
    if isinstance(kind, list):
        items = [restorer(item, leaves) or unchanged for item in kind[1:]]
        if kind[0] == "list":
            if items == [unchanged]:
                return None
            return _unless_none(lambda given: list(map(items[0], given)))
        return _unless_none(lambda given: tuple([make(one) for make, one in zip(items, _items(given), strict=True)]))
    leaf = leaves.get(kind.partition(" ")[0])
    if leaf is None:
        return None
    return _unless_none(leaf)


def unchanged(value: Any) -> Any:
    return value


def _items(given: Any) -> Iterable[Any]:
    return given.values() if isinstance(given, dict) else given


def _unless_none(make: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda given: None if given is None else make(given)


def unescaped_bytes(text: str) -> bytes:
    r"""Decode bytes that were escaped with \xNN and \\."""
    return _ESCAPED.sub(_byte, text.encode("ascii"))


def _byte(found: "re.Match[bytes]") -> bytes:
    if found[1] == b"\\":
        return b"\\"
    return bytes([int(found[1][1:], 16)])


def _number(text: str) -> float | int:
    """Parse a field of a column of floats and integers. An integer that no float equals stays one."""
    value = float(text)
    if abs(value) >= 2**53 and text.lstrip("-").isdigit() and int(text) != value:
        return int(text)
    return value


FROM_ARROW: dict[str, Callable[[Any], Any]] = {"bigint": int}
FROM_JSON: dict[str, Callable[[Any], Any]] = {
    "decimal": Decimal, "date": date.fromisoformat, "datetime": datetime.fromisoformat, "time": time.fromisoformat,
    "bytes": unescaped_bytes,
}  # fmt: skip
_FROM_TEXT: dict[str, Callable[[str], Any]] = {
    **FROM_JSON, "bool": "true".__eq__, "int": int, "uint": int, "bigint": int, "float": _number, JSON: json.loads,
    "decimal": lambda text: Decimal(text.strip('"')),  # NaN and infinity are written as JSON strings.
}  # fmt: skip


def text_restorer(kind: ColumnType, *, unescape: Callable[[str], str] | None = None) -> Callable[[str], Any]:
    """Return a function that parses a text field into the original value.

    Pass `unescape` for text output, which escapes some characters and quotes dates as JSON does.
    """
    make: Callable[[str], Any]
    if isinstance(kind, list | dict):
        nested = restorer(kind, FROM_JSON) or unchanged
        return lambda text: nested(json.loads(text)) if text else None
    name = kind.partition(" ")[0]
    if name in ("str", "str?"):
        make = unescape or unchanged
    elif unescape and name in ("date", "datetime", "time"):
        quoted = FROM_JSON[name]
        make = lambda text: quoted(text[1:-1])  # noqa: E731
    else:
        make = _FROM_TEXT.get(name.removesuffix("?"), unchanged)
    if name in ("str", "bytes"):
        return make
    return lambda text: make(text) if text else None
