"""Column types: which Python values a column of output holds. They are plain JSON, for masters and manifests.

    "int" "str" "decimal 2" ...          one of SCALARS, a decimal or a datetime with its zone
    ["list", item]                       a list whose items have one type
    ["tuple", first, second, ...]        a tuple of this length
    {"name": type, ...}                  a dict with these keys; a value may lack some of them
    "json"                               dicts, lists, text and numbers, as JSON gives them back
    "mixed"                              values that cannot be told apart by their text

Each task notes the types of its own part of the output. `merge_types` finds the type that holds the values of all
parts.

This module is part of the masters' replicated state machine. A change of behaviour needs a new level of the log.
"""

import json
import re
from collections.abc import Iterable
from itertools import accumulate
from typing import Any

ColumnType = Any  # A JSON value, as above.

SCALARS = frozenset(
    {"null", "bool", "int", "uint", "bigint", "float", "str", "bytes", "date", "datetime", "time", "timedelta"}
)  # "uint" has 64 bits without a sign, "bigint" up to 38 digits.

SCALE = 18  # Digits after the point, as in Spark, unless a decimal needs another scale. 20 digits are before it.

DEPTH_MAX = 128  # Of nested types.

_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_BRACKET = re.compile(r"[\[\]{}]")
_DECIMAL = re.compile(r"decimal -?[0-9]{1,18}")
_INTEGERS = ("int", "uint", "bigint")


def merge_types(types: Iterable[ColumnType]) -> ColumnType | None:
    """Return the narrowest type that holds the values of all types, or None. The order does not matter."""
    merged: ColumnType | None = "null"
    for kind in types:
        merged = _merge(merged, kind)
    return merged


def is_schema(text: str) -> bool:
    """Return whether a text holds column types as JSON."""
    brackets = _BRACKET.findall(_STRING.sub("", text))
    # How deep Python can recurse differs between processes, and all masters must give the same answer.
    if max(accumulate(1 if bracket in "[{" else -1 for bracket in brackets), default=0) > DEPTH_MAX:
        return False
    try:
        types = json.loads(text)
        encode_schema(types).encode()  # JSON can have lone surrogates.
    except ValueError:
        return False
    return isinstance(types, list) and all(map(_is_type, types))


def _is_type(kind: object) -> bool:
    if isinstance(kind, list):
        return kind[:1] in (["list"], ["tuple"]) and all(map(_is_type, kind[1:]))
    if isinstance(kind, dict):
        return all(map(_is_type, kind.values()))
    return isinstance(kind, str) and (not kind.startswith("decimal ") or bool(_DECIMAL.fullmatch(kind)))


def merge_schemas(one: str, other: str) -> str | None:
    """Merge two tables' column types, each as JSON. Return None if no table can hold the values of both."""
    if one == other or not one or not other:
        return one or other
    if not (is_schema(one) and is_schema(other)):
        return None
    ones, others = json.loads(one), json.loads(other)
    if len(ones) != len(others):
        return None
    merged = [merge_types(pair) for pair in zip(ones, others, strict=True)]
    return None if None in merged else encode_schema(merged)


def encode_schema(types: list[ColumnType]) -> str:
    """Encode column types as JSON. Equal types give equal text."""
    return json.dumps(types, ensure_ascii=False, separators=(",", ":"))


def decimal_scale(kind: ColumnType) -> int | None:
    """Return the digits after the point of a "decimal S", or None for another type."""
    return int(kind.removeprefix("decimal ")) if isinstance(kind, str) and kind.startswith("decimal ") else None


def _merge(one: ColumnType | None, other: ColumnType | None) -> ColumnType | None:
    if one == other or other == "null":
        return one
    if one == "null":
        return other
    if one is None or other is None:
        return None
    if isinstance(one, str) and isinstance(other, str):
        return _merge_scalars(one, other)
    if isinstance(one, dict) and isinstance(other, dict):
        merged = {name: _merge(one.get(name, "null"), other.get(name, "null")) for name in sorted({*one, *other})}
        return None if None in merged.values() else merged
    if isinstance(one, list) and isinstance(other, list):
        return _merge_lists(one, other)
    return None


def _merge_scalars(one: str, other: str) -> str | None:
    kinds = {one, other}
    if kinds <= set(_INTEGERS):
        return "bigint"
    if "float" in kinds and kinds & set(_INTEGERS):
        return "float"  # The writer refuses ints that a float cannot hold.
    scales = [scale for scale in map(decimal_scale, (one, other)) if scale is not None]
    if len(scales) == 1 and kinds & set(_INTEGERS):
        return f"decimal {scales[0]}"
    if len(scales) == 2:
        return _merge_scales(*scales)
    if all(kind.startswith("datetime ") for kind in kinds):
        return "datetime UTC"
    return None


def _merge_scales(one: int, other: int) -> str | None:
    """A scale other than SCALE was needed for some value.

    If both differ to the same side, the more distant one holds both.
    """
    if (one - SCALE) * (other - SCALE) < 0:
        return None
    return f"decimal {max(one, other, key=lambda scale: abs(scale - SCALE))}"


def _merge_lists(one: list[ColumnType], other: list[ColumnType]) -> ColumnType | None:
    if one[0] != other[0] or len(one) != len(other):
        merged = merge_types([*one[1:], *other[1:]])
        return None if merged is None else ["list", merged]
    items = [_merge(*pair) for pair in zip(one[1:], other[1:], strict=True)]
    return None if None in items else [one[0], *items]
