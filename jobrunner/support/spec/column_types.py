"""Column types, which describe the Python values in an output column. They are plain JSON, for masters and manifests.

    "null" "bool" "float" "str" "bytes"  a scalar; so are "date", "datetime", "time" and "timedelta"
    "int" "uint" "bigint"                signed 64 bits, unsigned 64 bits, or up to 38 digits
    "decimal 2" ...                      a decimal, or a datetime with its zone
    ["list", item]                       a homogeneous list
    ["tuple", first, second, ...]        a fixed-length tuple
    {"name": type, ...}                  a dict with these keys, all optional
    "json"                               dicts, lists, strings and numbers, as decoded from JSON
    "mixed"                              values whose type cannot be recovered from their text

A schema of pairs is a list of the key's and the value's type. A schema of rows is a dict type whose keys
keep their order. It may also have sized numbers, such as "int32" and "float32", and "arrow NAME DATA" for any other
Arrow type.

Each task records the types of its own part of the output. `merge_types` computes the common type of all parts.

This module is part of the masters' replicated state machine. Changing its behaviour requires a new log level.
"""

import json
import re
from collections.abc import Iterable
from itertools import accumulate
from typing import Any

ColumnType = Any  # A JSON value, as above.


SCALE = 18  # Default decimal scale, as in Spark. It leaves 20 digits before the point.

NO_PAIRS = '["null","null"]'  # The schema of an empty part, written before the job's results are known to be rows.

WHOLE_ROW = "\n"  # In the schema of JSON lines, the column that stands for all fields except partition columns.

DEPTH_MAX = 128  # Maximum nesting depth of a type.

_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_BRACKET = re.compile(r"[\[\]{}]")
_DEPTH_CHANGES = {"[": 1, "{": 1, "]": -1, "}": -1}
_DECIMAL = re.compile(r"decimal -?[0-9]{1,18}")
_ARROW_DECIMAL = re.compile(r"arrow decimal128\([0-9]{1,2}, ([0-9]{1,2})\) ")
_ARROW_TIMESTAMP = re.compile(r"arrow timestamp\[[mn]?s(?:, tz=([^\] ]+))?\] ")
_INTEGERS = ("int", "uint", "bigint")
_BY_SIZE = (("int8", "int16", "int32", "int"), ("uint8", "uint16", "uint32", "uint"), ("float16", "float32", "float"))
_SMALL_INTEGERS = ("int8", "int16", "int32", "uint8", "uint16", "uint32")
_WIDEST = dict.fromkeys(_SMALL_INTEGERS, "int") | dict.fromkeys(("float16", "float32"), "float")


def merge_types(types: Iterable[ColumnType]) -> ColumnType | None:
    """Return the narrowest type that holds the values of all types, or None. The order does not matter."""
    merged: ColumnType | None = "null"
    for kind in types:
        merged = _merge(merged, kind)
    return merged


def is_row_schema(text: str) -> bool:
    """Return whether a valid schema describes rows instead of pairs."""
    return text.startswith("{")


def is_schema(text: str) -> bool:
    """Return whether a string is a valid schema, as JSON."""
    brackets = _BRACKET.findall(_STRING.sub("", text))
    # Check the depth explicitly: the recursion limit varies between processes, and all masters must agree.
    depths = accumulate(_DEPTH_CHANGES[bracket] for bracket in brackets)
    if max(depths, default=0) > DEPTH_MAX:
        return False
    try:
        types = json.loads(text)
        encode_schema(types).encode()  # JSON can contain lone surrogates.
    except ValueError:
        return False
    if is_row_schema(text):
        return _is_type(types)
    return isinstance(types, list) and all(map(_is_type, types))


def _is_type(kind: object) -> bool:
    if isinstance(kind, list):
        return kind[:1] in (["list"], ["tuple"]) and all(map(_is_type, kind[1:]))
    if isinstance(kind, dict):
        return all(map(_is_type, kind.values()))
    if not isinstance(kind, str):
        return False
    return not kind.startswith("decimal ") or bool(_DECIMAL.fullmatch(kind))


def merge_schemas(one: str, other: str) -> str | None:
    """Merge two JSON-encoded table schemas. Return None if they are incompatible.

    Rows prevail over pairs. The tasks with the other schema are then rerun, and fail unless they have no pairs.
    """
    if one == other or not one or not other:
        return one or other
    if not (is_schema(one) and is_schema(other)):
        return None
    ones = json.loads(one)
    others = json.loads(other)
    if is_row_schema(one) != is_row_schema(other):
        return one if is_row_schema(one) else other
    if is_row_schema(one):
        fields = merge_row_types(ones, others)
        if fields is None:
            return None
        return encode_schema(fields)
    if len(ones) != len(others):
        return None
    merged = [merge_types(pair) for pair in zip(ones, others, strict=True)]
    if None in merged:
        return None
    return encode_schema(merged)


def merge_row_types(one: ColumnType, other: ColumnType) -> ColumnType | None:
    """Like `merge_types`, for the types of rows. Fields keep their order in `one`, and if possible that in `other`."""
    if one == other or other == "null":
        return one
    if one == "null":
        return other
    if isinstance(one, dict) and isinstance(other, dict):
        names = _merge_names(one, other)
        fields = {name: merge_row_types(one.get(name, "null"), other.get(name, "null")) for name in names}
        if None in fields.values():
            return None
        return fields
    if isinstance(one, str) and isinstance(other, str):
        for family in _BY_SIZE:
            if one in family and other in family:
                return max(one, other, key=family.index)
        one = widest_type(one)
        other = widest_type(other)
        if one == other:
            return one
        return _merge_scalars(one, other)
    if isinstance(one, list) and isinstance(other, list) and len(one) == len(other) == 2:
        item = merge_row_types(one[1], other[1])
        if item is None:
            return None
        return ["list", item]
    return None


def widest_type(kind: str) -> str:
    """Return the type of the Python values of a sized type. Arrow infers precisions and units from each batch."""
    if found := _ARROW_DECIMAL.match(kind):
        return f"decimal {max(SCALE, int(found[1]))}"
    if found := _ARROW_TIMESTAMP.match(kind):
        zone = found[1]  # The unit does not matter, because the writer rejects nanoseconds.
        if zone:
            return f"datetime {zone}"
        return "datetime"
    return _WIDEST.get(kind, kind)


def _merge_names(one: dict[str, ColumnType], other: dict[str, ColumnType]) -> list[str]:
    """Insert each new name before the known name that follows it, or else at the end."""
    before: dict[str, list[str]] = {}
    new: list[str] = []
    for name in other:
        if name in one:
            before[name] = new
            new = []
        else:
            new.append(name)
    names = []
    for known in one:
        names += before.get(known, [])
        names.append(known)
    return names + new


def merge_text_types(one: dict[str, ColumnType], other: dict[str, ColumnType]) -> dict[str, ColumnType]:
    """Merge the original types of fields that were written as text. A field without a common type is "mixed"."""
    names = _merge_names(one, other)
    return {name: _merge(one.get(name, "null"), other.get(name, "null")) or "mixed" for name in names}


def describe_conflict(one: ColumnType, other: ColumnType, path: str = "") -> str:
    """Name the field that keeps two types of rows from being merged, and its types. `path` names the types' field."""
    if isinstance(one, dict) and isinstance(other, dict):
        name = next(name for name in one if merge_row_types(one[name], other.get(name, "null")) is None)
        return describe_conflict(one[name], other[name], f"{path}.{name}" if path else name)
    if isinstance(one, list) and isinstance(other, list) and len(one) == len(other) == 2:
        return describe_conflict(one[1], other[1], path)
    return f"field {path!r} has values of type {shown_type(one)} and of type {shown_type(other)}"


def shown_type(kind: ColumnType) -> str:
    if isinstance(kind, str):
        if kind.startswith("arrow "):
            return kind.removeprefix("arrow ").rpartition(" ")[0]
        return kind
    if isinstance(kind, dict):
        return "dict"
    return "list"


def encode_schema(types: list[ColumnType] | dict[str, ColumnType]) -> str:
    """Encode column types as canonical JSON."""
    return json.dumps(types, ensure_ascii=False, separators=(",", ":"))


def decimal_scale(kind: ColumnType) -> int | None:
    """Return the scale S of "decimal S", or None for any other type."""
    if isinstance(kind, str) and kind.startswith("decimal "):
        return int(kind.removeprefix("decimal "))
    return None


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
        if None in merged.values():
            return None
        return merged
    if isinstance(one, list) and isinstance(other, list):
        return _merge_lists(one, other)
    return None


def _merge_scalars(one: str, other: str) -> str | None:
    kinds = {one, other}
    if kinds <= set(_INTEGERS):
        return "bigint"
    if "float" in kinds and kinds & set(_INTEGERS):
        return "float"  # The writer rejects ints that a float cannot represent.
    scales = [scale for scale in map(decimal_scale, (one, other)) if scale is not None]
    if len(scales) == 1 and kinds & set(_INTEGERS):
        return f"decimal {scales[0]}"
    if len(scales) == 2:
        return _merge_scales(*scales)
    if all(kind.startswith("datetime ") for kind in kinds):
        return "datetime UTC"
    return None


def _merge_scales(one: int, other: int) -> str | None:
    """Merge two decimal scales, or return None if they lie on opposite sides of SCALE.

    A scale differs from SCALE only if some value required it, so the one further from SCALE wins.
    """
    if (one - SCALE) * (other - SCALE) < 0:
        return None
    return f"decimal {max(one, other, key=lambda scale: abs(scale - SCALE))}"


def _merge_lists(one: list[ColumnType], other: list[ColumnType]) -> ColumnType | None:
    if one[0] != other[0] or len(one) != len(other):
        merged = merge_types([*one[1:], *other[1:]])
        if merged is None:
            return None
        return ["list", merged]
    items = [_merge(*pair) for pair in zip(one[1:], other[1:], strict=True)]
    if None in items:
        return None
    return [one[0], *items]
