"""Give readers of an output the values that the job wrote, although most formats lose their types.

    pairs ──► Notes ──► types in the manifest ──► restorer ──► pairs

A writer notes the column types of its pairs. If a text could stand for two different values, the type is "mixed", and
readers refuse to guess.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from itertools import chain
from typing import Any

from jobrunner.arrow import NUMPY, from_numpy
from jobrunner.spec.column_types import ColumnType, merge_types
from jobrunner.storage.value_types import NoColumn, type_of

_TYPE_BYTES_MAX = 4_096  # The masters keep the types of every part.
MIXED, JSON = "mixed", "json"
_NATIVE = {type(None), bool, int, float, str}  # JSON preserves these types, and lists and dicts of them.
_OFTEN = {str: "str", int: "int"}  # Shortcuts. The size of an int does not matter in text.
_SEQUENCES = (tuple, list)
_ESCAPED = re.compile(rb"\\(\\|x[0-9a-f]{2})")


class Notes:
    """Collects the column types of pairs that are written as text.

    `blank`: the format writes None as an empty text. `cells`: it writes each item of a tuple or list as a field.
    """

    def __init__(self, *, blank: bool = True, cells: bool = False, delimiter: str = ",") -> None:
        make = _Cells if cells else _Column
        self._more = [] if delimiter == "," else [delimiter]
        self.columns: tuple[_Column, _Column] = make(blank), make(blank)

    def add(self, keys: Sequence[Any], values: Sequence[Any]) -> None:
        for column, some in zip(self.columns, (keys, values), strict=True):
            column.add(some)

    def add_types(self, key: ColumnType, value: ColumnType, *, has_blank: bool) -> None:
        """Add types that the caller knows. `has_blank`: some keys were empty."""
        self.columns[0].add_type(key, has_blank=has_blank)
        self.columns[1].add_type(value)

    def encoded(self) -> str:
        """Return the types of keys and values as JSON, with the delimiter unless it is a comma."""
        types = [column.type() for column in self.columns]
        return json.dumps([kind if len(json.dumps(kind)) < _TYPE_BYTES_MAX else MIXED for kind in types] + self._more)


class _Column:
    def __init__(self, blank: bool) -> None:
        self.types: list[ColumnType] = []
        self._blank = blank
        self._has_none = self._has_blank = False

    def add(self, values: Sequence[Any]) -> None:
        values, kinds = _without_numpy(values)
        blanks = [blank for kind, blank in ((str, ""), (bytes, b"")) if kind in kinds] if self._blank else []
        has_blank = not self._has_blank and any(blank in values for blank in blanks)
        kind = _noted(kinds, values) or (JSON if kinds <= _NATIVE and not self._blank else MIXED)
        self.add_type(kind, has_none=type(None) in kinds, has_blank=has_blank)

    def add_type(self, kind: ColumnType, *, has_none: bool = False, has_blank: bool = False) -> None:
        """`has_none`: some values were None. `has_blank`: some text or bytes were empty."""
        if kind not in self.types:
            self.types.append(kind)
        self._has_none |= has_none
        self._has_blank |= has_blank

    def type(self) -> ColumnType:
        kinds = [kind for kind in self.types if kind != "null"]
        if JSON in kinds and not self._blank:
            return JSON if all(kind in (JSON, "bool", "int", "float", "str") for kind in kinds) else MIXED
        merged = kinds[0] if len(kinds) == 1 else merge_types(kinds)
        if merged is None:
            return MIXED if self._blank or not {*kinds} <= {"bool", "int", "float", "str"} else JSON
        if self._blank and self._has_none and merged in ("str", "bytes"):
            return MIXED if self._has_blank else f"{merged}?"
        return merged


class _Cells(_Column):
    """A column whose tuples and lists are written as several fields."""

    def __init__(self, blank: bool) -> None:
        super().__init__(blank)
        self._columns: list[_Column] = []
        self._shape: tuple[str, int] | None = None
        self._is_mixed = False

    def add(self, values: Sequence[Any]) -> None:
        values, _ = _without_numpy(values)
        shapes = {("tuple" if isinstance(value, tuple) else "list", len(value)) if isinstance(value, _SEQUENCES)
                  else ("", 1) for value in values}  # fmt: skip
        if self._shape is None and len(shapes) == 1:
            (self._shape,) = shapes
            self._columns = [_Column(self._blank) for _ in range(self._shape[1])]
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
            return types[0] if types else "null"
        return MIXED if MIXED in types else [f"{self._shape[0]} of", *types]


def _without_numpy(values: Sequence[Any]) -> tuple[Sequence[Any], set[type]]:
    """Return the values as the writer has converted them, and their classes."""
    kinds = set(map(type, values))
    if not any(issubclass(kind, NUMPY) for kind in kinds):
        return values, kinds
    values = [from_numpy(value) if isinstance(value, NUMPY) else value for value in values]
    return values, set(map(type, values))


def _noted(kinds: set[type], values: Sequence[Any]) -> ColumnType | None:
    if len(kinds) == 1 and (often := _OFTEN.get(next(iter(kinds)))):
        return often
    if kinds & {list, dict} and _is_native(values):
        return JSON
    try:
        return type_of(values)
    except (NoColumn, RecursionError):
        return MIXED


def _is_native(values: Iterable[Any]) -> bool:
    """True if JSON preserves the types of all values, at any depth."""
    while values:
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
    """Return a function that converts what a format returns to the original value. None: they are equal.

    `leaves` converts the scalars that the format has no type for.
    """
    if isinstance(kind, dict):
        fields = {name: make for name, item in kind.items() if (make := restorer(item, leaves))}
        if not fields:
            return None
        return _unless_none(lambda given: given | {name: make(given.get(name)) for name, make in fields.items()})
    if isinstance(kind, list):
        items = [restorer(item, leaves) or _same for item in kind[1:]]
        if kind[0] == "list":
            return None if items == [_same] else _unless_none(lambda given: list(map(items[0], given)))
        return _unless_none(lambda given: tuple([make(one) for make, one in zip(items, _items(given), strict=True)]))
    leaf = leaves.get(kind.partition(" ")[0])
    return _unless_none(leaf) if leaf else None


def _same(value: Any) -> Any:
    return value


def _items(given: Any) -> Iterable[Any]:
    return given.values() if isinstance(given, dict) else given


def _unless_none(make: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda given: None if given is None else make(given)


def unescaped_bytes(text: str) -> bytes:
    r"""Undo the escapes \xNN and \\ of bytes in text."""
    return _ESCAPED.sub(_byte, text.encode("ascii"))


def _byte(found: "re.Match[bytes]") -> bytes:
    return b"\\" if found[1] == b"\\" else bytes([int(found[1][1:], 16)])


FROM_ARROW: dict[str, Callable[[Any], Any]] = {"bigint": int}
FROM_JSON: dict[str, Callable[[Any], Any]] = {
    "decimal": Decimal, "date": date.fromisoformat, "datetime": datetime.fromisoformat, "time": time.fromisoformat,
    "bytes": unescaped_bytes,
}  # fmt: skip
_FROM_TEXT: dict[str, Callable[[str], Any]] = {
    **FROM_JSON, "bool": "true".__eq__, "int": int, "uint": int, "bigint": int, "float": float, JSON: json.loads,
}  # fmt: skip


def text_restorer(kind: ColumnType, *, unescape: Callable[[str], str] | None = None) -> Callable[[str], Any]:
    """Return a function that converts a field of text to the original value.

    `unescape` is for text output, which escapes some characters, and quotes dates as JSON does.
    """
    make: Callable[[str], Any]
    if isinstance(kind, list | dict):
        nested = restorer(kind, FROM_JSON) or _same
        return lambda text: nested(json.loads(text)) if text else None
    name = kind.partition(" ")[0]
    if name in ("str", "str?"):
        make = unescape or _same
    elif unescape and name in ("date", "datetime", "time"):
        quoted = FROM_JSON[name]
        make = lambda text: quoted(text[1:-1])  # noqa: E731
    else:
        make = _FROM_TEXT.get(name.removesuffix("?"), _same)
    return make if name in ("str", "bytes") else lambda text: make(text) if text else None
