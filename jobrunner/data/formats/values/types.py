"""The restoration of Python values when output is read back.

    pairs ──► PairTypes ──► types in the manifest ──► restorer ──► pairs

Most formats lose types, so a writer records the column types of its pairs. If the same text could represent two
different values, the type is "mixed" and readers refuse to guess.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from itertools import chain
from types import NoneType
from typing import Any

from jobrunner.data.columns.arrow import NUMPY, from_numpy
from jobrunner.data.columns.fields import MapDict
from jobrunner.data.columns.inference import type_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.support.spec.column_types import ColumnType, merge_types

# A longer type is recorded as MIXED, because the masters store the types of every part.
_TYPE_BYTES_MAX = 4_096

MIXED = "mixed"

# The type of a column whose values are restored exactly by parsing them as JSON.
JSON = "json"

# JSON preserves these types, and lists and dicts of them.
_JSON_TYPES = {type(None), bool, int, float, str}

# Fast path. Integer width is irrelevant in text.
_COMMON_TYPES = {str: "str", int: "int"}

_ESCAPED = re.compile(rb"\\(\\|x[0-9a-f]{2})")


class PairTypes:
    """The column types of pairs that are written as text.

    `blank`: the format writes None as an empty string. `cells`: it writes each item of a tuple or list as a field.
    """

    def __init__(self, *, blank: bool = True, cells: bool = False) -> None:
        observer_class = _MultiFieldColumn if cells else _ColumnObserver
        self.columns: tuple[_ColumnObserver, _ColumnObserver] = observer_class(blank), observer_class(blank)

    def add(self, keys: Sequence[object], values: Sequence[object]) -> None:
        for column, column_values in zip(self.columns, (keys, values), strict=True):
            column.add(column_values)

    def add_types(self, key: ColumnType, value: ColumnType, *, has_blank: bool) -> None:
        """Record types already known to the caller. `has_blank`: some keys were empty."""
        self.columns[0].add_type(key, has_blank=has_blank)
        self.columns[1].add_type(value)

    def encoded(self) -> str:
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
        self._writes_none_as_blank = blank
        self._has_none = False
        self._has_blank = False

    def add(self, values: Sequence[object]) -> None:
        values, kinds = _without_numpy(values)
        has_blank = False
        if self._writes_none_as_blank and not self._has_blank:
            has_blank = any(type(blank) in kinds and blank in values for blank in ("", b""))
        kind = _recorded_type(kinds, values)
        if not kind:
            is_json = kinds <= _JSON_TYPES and not self._writes_none_as_blank
            kind = JSON if is_json else MIXED
        self.add_type(kind, has_none=NoneType in kinds, has_blank=has_blank)

    def add_type(self, kind: ColumnType, *, has_none: bool = False, has_blank: bool = False) -> None:
        """Record a type. `has_none`: some values were None. `has_blank`: some strings or bytes were empty."""
        if kind not in self.types:
            self.types.append(kind)
        self._has_none |= has_none
        self._has_blank |= has_blank

    def type(self) -> ColumnType:
        kinds = [kind for kind in self.types if kind != "null"]
        if JSON in kinds and not self._writes_none_as_blank:
            if all(kind in (JSON, "bool", "int", "float", "str") for kind in kinds):
                return JSON
            return MIXED
        if len(kinds) == 1:
            merged = kinds[0]
        else:
            merged = merge_types(kinds)
        if merged is None:
            if self._writes_none_as_blank or not all(kind in ("bool", "int", "float", "str") for kind in kinds):
                return MIXED
            return JSON
        if self._writes_none_as_blank and self._has_none and merged in ("str", "bytes"):
            if self._has_blank:
                return MIXED

            # The "?" tells readers that an empty field is None, not an empty value.
            return f"{merged}?"
        return merged


class _MultiFieldColumn(_ColumnObserver):
    """A column whose tuples and lists are written as several fields."""

    def __init__(self, blank: bool) -> None:
        super().__init__(blank)
        self._columns: list[_ColumnObserver] = []
        self._shape: tuple[str, int] | None = None  # The container ("tuple", "list" or "") and its length.
        self._is_mixed = False

    def add(self, values: Sequence[object]) -> None:
        values, kinds = _without_numpy(values)
        shapes = _shapes(values, kinds)
        if self._shape is None and len(shapes) == 1:
            (self._shape,) = shapes
            self._columns = [_ColumnObserver(self._writes_none_as_blank) for _ in range(self._shape[1])]
        if shapes != {self._shape}:
            self._is_mixed = self._is_mixed or bool(shapes)
        elif self._shape and self._shape[0]:
            for column, field_values in zip(self._columns, zip(*values, strict=True), strict=True):
                column.add(field_values)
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
        return [f"{self._shape[0]} of", *types]  # For example, ["tuple of", "str", "int"].


def _shapes(values: Sequence[Any], kinds: set[type]) -> set[tuple[str, int]]:
    """Return the distinct (container, field count) pairs. The container is "tuple", "list", or "" for a scalar."""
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


def restorable_type(values: Sequence[object]) -> ColumnType:
    """Return the type with which a column's values can be restored from their text, or MIXED."""
    return _recorded_type(set(map(type, values)) - {NoneType}, values) or MIXED


def _recorded_type(kinds: set[type], values: Sequence[Any]) -> ColumnType | None:
    if len(kinds) == 1 and (common := _COMMON_TYPES.get(next(iter(kinds)))):
        return common
    if kinds & {list, dict, MapDict} and _round_trips_as_json(values):
        return JSON
    try:
        return type_of(values)
    except ColumnTypeError, RecursionError:
        return MIXED


def _round_trips_as_json(values: Iterable[Any]) -> bool:
    """Return True if JSON preserves the types of all values, at any depth."""
    while not _JSON_TYPES.issuperset(map(type, values)):
        nested = [value for value in values if type(value) not in _JSON_TYPES]
        if not set(map(type, nested)) <= {list, dict, MapDict}:
            return False
        dicts = [value for value in nested if isinstance(value, dict)]
        if not set(map(type, chain.from_iterable(dicts))) <= {str}:
            return False
        lists = (value for value in nested if type(value) is list)
        values = [*chain.from_iterable(lists), *chain.from_iterable(map(dict.values, dicts))]
    return True


def restorer(kind: ColumnType, converters: Mapping[str, Callable[[Any], Any]]) -> Callable[[Any], Any] | None:
    """Return a function that restores a parsed value to its original type, or None if no conversion is needed.

    `converters` holds converters for the scalar types that the format lacks.
    """
    if isinstance(kind, dict):
        fields = {name: restore for name, item in kind.items() if (restore := restorer(item, converters))}
        if not fields:
            return None
        return _unless_none(lambda value: value | {name: fields[name](value[name]) for name in fields if name in value})
    if isinstance(kind, list):
        items = [restorer(item, converters) or unchanged for item in kind[1:]]
        if kind[0] == "list":
            if items == [unchanged]:
                return None
            return _unless_none(lambda value: list(map(items[0], value)))
        return _unless_none(lambda row: tuple([parse(part) for parse, part in zip(items, _items(row), strict=True)]))
    convert = converters.get(kind.partition(" ")[0])
    if convert is None:
        return None
    return _unless_none(convert)


def unchanged(value: Any) -> Any:
    return value


def _items(value: Any) -> Iterable[Any]:
    return value.values() if isinstance(value, dict) else value


def _unless_none(restore: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: None if value is None else restore(value)


def unescaped_bytes(text: str) -> bytes:
    r"""Decode bytes that were escaped with \xNN and \\."""
    return _ESCAPED.sub(_unescape_byte, text.encode("ascii"))


def _unescape_byte(match: "re.Match[bytes]") -> bytes:
    if match[1] == b"\\":
        return b"\\"
    return bytes([int(match[1][1:], 16)])


def _parse_number(text: str) -> float | int:
    """Parse a field of a column of floats and integers. An integer stays an int if a float would round it."""
    value = float(text)
    if abs(value) >= 2**53 and text.lstrip("-").isdigit() and int(text) != value:
        return int(text)
    return value


# This and FROM_JSON are `converters` for `restorer`.
FROM_ARROW: dict[str, Callable[[Any], Any]] = {"bigint": int}

FROM_JSON: dict[str, Callable[[Any], Any]] = {
    "decimal": Decimal, "date": date.fromisoformat, "datetime": datetime.fromisoformat, "time": time.fromisoformat,
    "bytes": unescaped_bytes,
}  # fmt: skip
_FROM_TEXT: dict[str, Callable[[str], Any]] = {
    **FROM_JSON, "bool": "true".__eq__, "int": int, "uint": int, "bigint": int, "float": _parse_number,
    JSON: json.loads,
    # NaN and infinity are written as JSON strings.
    "decimal": lambda text: Decimal(text.strip('"')),
}  # fmt: skip


def text_restorer(kind: ColumnType, *, unescape: Callable[[str], str] | None = None) -> Callable[[str], Any]:
    """Return a function that parses a text field into the original value.

    Pass `unescape` for text output, which escapes some characters and quotes dates as JSON does.
    """
    parse: Callable[[str], Any]
    if isinstance(kind, list | dict):
        restore_nested = restorer(kind, FROM_JSON) or unchanged
        return lambda text: restore_nested(json.loads(text)) if text else None
    name = kind.partition(" ")[0]
    if name in ("str", "str?"):
        parse = unescape or unchanged
    elif unescape and name in ("date", "datetime", "time"):
        parse_quoted = FROM_JSON[name]
        parse = lambda text: parse_quoted(text[1:-1])  # noqa: E731
    else:
        parse = _FROM_TEXT.get(name.removesuffix("?"), unchanged)
    if name in ("str", "bytes"):
        return parse
    return lambda text: parse(text) if text else None
