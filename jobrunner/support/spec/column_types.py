"""Column types, which describe the Python values in an output column. They are plain JSON, for masters and manifests.

    "null" "bool" "float" "str" "bytes"  a scalar; so are "date", "datetime", "time" and "timedelta"
    "int" "uint" "bigint"                signed 64 bits, unsigned 64 bits, or up to 38 digits
    "decimal 2" "datetime UTC"           a decimal with its scale, or a datetime with its time zone
    ["list", item]                       a homogeneous list
    ["tuple", first, second, ...]        a fixed-length tuple
    {"name": type, ...}                  a dict with these keys, all optional
    "json"                               dicts, lists, strings and numbers, as decoded from JSON
    "mixed"                              values whose type cannot be recovered from their text

A schema of pairs is a list of the key's and the value's type. A schema of rows is a dict type whose keys
keep their order. It may also have sized numbers, such as "int32" and "float32", and "arrow NAME DATA" for any other
Arrow type.

Each task records the types of its own part of the output. `merge_types` computes the common type of all parts.

This module is part of the masters' replicated state machine. Changing its behaviour requires a new feature level.
"""

import json
import re
from collections.abc import Iterable
from functools import partial
from itertools import accumulate
from typing import Any

ColumnType = Any  # A JSON value, as above.


# Default decimal scale, as in Spark. It leaves 20 digits before the point.
SCALE = 18

# The schema of an empty part, whose task cannot tell if the job yields pairs or rows.
NO_PAIRS = '["null","null"]'

# In JSON Lines output, the name of the column with each row's JSON, without its partition columns.
WHOLE_ROW = "\n"

COLUMNS_MAX = 100_000  # Of an input.

DEPTH_MAX = 128  # Maximum nesting depth of a type.
_FIXED_DEPTH_MAX = 48  # The lists inside one Arrow type, which `DEPTH_MAX` does not count.

_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_BRACKET = re.compile(r"[\[\]{}]")
_DEPTH_CHANGES = {"[": 1, "{": 1, "]": -1, "}": -1}
_DECIMAL = re.compile(r"decimal -?[0-9]{1,18}")
_ARROW_DECIMAL = re.compile(r"arrow decimal128\([0-9]{1,2}, ([0-9]{1,2})\) ")
_ARROW_TIMESTAMP = re.compile(r"arrow timestamp\[[mn]?s(?:, tz=([^\] ]+))?\] ")
_ARROW_LIST = re.compile(r"(?:fixed_size_|large_)?list<item: (.+?)(?: not null)?>(?:\[[0-9]+\])?")
_INTEGERS = ("int", "uint", "bigint")
_BY_SIZE = (("int8", "int16", "int32", "int"), ("uint8", "uint16", "uint32", "uint"), ("float16", "float32", "float"))
_SMALL_INTEGERS = ("int8", "int16", "int32", "uint8", "uint16", "uint32")
_WIDEST = dict.fromkeys(_SMALL_INTEGERS, "int") | dict.fromkeys(("float16", "float32"), "float")
_BY_ARROW_NAME = {name: name for name in ("null", "bool", *_SMALL_INTEGERS)} | {
    "int64": "int", "uint64": "uint", "halffloat": "float16", "float": "float32", "double": "float", "string": "str",
    "large_string": "str", "binary": "bytes", "large_binary": "bytes", "date32[day]": "date", "time64[us]": "time",
    "timestamp[us]": "datetime", "duration[us]": "timedelta",
}  # fmt: skip

ONE_TYPE = "a column must have one type: convert the values, or declare schema= on the function that returns them"


def merge_types(types: Iterable[ColumnType]) -> ColumnType | None:
    """Return the narrowest type that holds the values of all types, or None. The order does not matter."""
    merged: ColumnType | None = "null"
    for column_type in types:
        merged = _merge(merged, column_type)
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
        encode_schema(types).encode()  # Rejects lone surrogates, which JSON allows.
    except ValueError:
        return False
    if is_row_schema(text):
        return _is_type(types)
    return isinstance(types, list) and all(map(_is_type, types))


def _is_type(column_type: object) -> bool:
    if isinstance(column_type, list):
        return column_type[:1] in (["list"], ["tuple"]) and all(map(_is_type, column_type[1:]))
    if isinstance(column_type, dict):
        return all(map(_is_type, column_type.values()))
    if not isinstance(column_type, str):
        return False
    return not column_type.startswith("decimal ") or bool(_DECIMAL.fullmatch(column_type))


def merge_schemas(left: str, right: str, *, frees_sizes: bool = True) -> str | None:
    """Merge two JSON-encoded table schemas. Return None if they are incompatible.

    A row schema takes precedence over a pair schema. Tasks that reported a pair schema are rerun, and fail if they
    actually write pairs.
    """
    if left == right or not left or not right:
        return left or right
    if not (is_schema(left) and is_schema(right)):
        return None
    left_types = json.loads(left)
    right_types = json.loads(right)
    if is_row_schema(left) != is_row_schema(right):
        return left if is_row_schema(left) else right
    if is_row_schema(left):
        fields = merge_row_types(left_types, right_types, frees_sizes=frees_sizes)
        if fields is None:
            return None
        return encode_schema(fields)
    if len(left_types) != len(right_types):
        return None
    merged = [merge_types(pair) for pair in zip(left_types, right_types, strict=True)]
    if None in merged:
        return None
    return encode_schema(merged)


def merge_row_types(left: ColumnType, right: ColumnType, *, frees_sizes: bool = True) -> ColumnType | None:
    """Like `merge_types`, for row types. Fields keep their order in `left`, and if possible their order in `right`.

    Without `frees_sizes`, as below feature level 3, a list of a fixed size merges only with its own type.
    """
    if left == right or right == "null":
        return left
    if left == "null":
        return right

    merge = partial(merge_row_types, frees_sizes=frees_sizes)
    if frees_sizes:
        left = _with_free_sizes(left)
        right = _with_free_sizes(right)

    if isinstance(left, dict) and isinstance(right, dict):
        names = _merge_names(left, right)
        fields = {name: merge(left.get(name, "null"), right.get(name, "null")) for name in names}
        if None in fields.values():
            return None
        return fields

    if isinstance(left, str) and isinstance(right, str):
        for family in _BY_SIZE:
            if left in family and right in family:
                return max(left, right, key=family.index)
        left = widest_type(left)
        right = widest_type(right)
        if left == right:
            return left
        return _merge_scalars(left, right)

    if isinstance(left, list) and isinstance(right, list) and len(left) == len(right) == 2:
        item = merge(left[1], right[1])
        if item is None:
            return None
        return ["list", item]

    return None


def _with_free_sizes(column_type: ColumnType) -> ColumnType:
    """Turn fixed-size lists of scalars, at any depth, into lists. Return any other type unchanged."""
    if not isinstance(column_type, str) or not column_type.startswith("arrow fixed_size_list<"):
        return column_type

    name = shown_type(column_type)
    depth = 0
    while depth < _FIXED_DEPTH_MAX and (match := _ARROW_LIST.fullmatch(name)):
        name = match[1]
        depth += 1
    if name not in _BY_ARROW_NAME:
        return column_type
    return nested_list_type(_BY_ARROW_NAME[name], depth)


def nested_list_type(item: ColumnType, depth: int) -> ColumnType:
    return ["list", nested_list_type(item, depth - 1)] if depth else item


def widest_type(column_type: str) -> str:
    """Widen a sized type to that of its Python values, since Arrow may infer a different size for each batch."""
    if match := _ARROW_DECIMAL.match(column_type):
        return f"decimal {max(SCALE, int(match[1]))}"
    if match := _ARROW_TIMESTAMP.match(column_type):
        # The unit does not matter, because the writer rejects nanoseconds.
        zone = match[1]
        if zone:
            return f"datetime {zone}"
        return "datetime"
    return _WIDEST.get(column_type, column_type)


def _merge_names(left: dict[str, ColumnType], right: dict[str, ColumnType]) -> list[str]:
    """Merge field names. A name only in `right` goes before the next name that both share, or else at the end."""
    inserted_before: dict[str, list[str]] = {}
    new_names: list[str] = []
    for name in right:
        if name in left:
            inserted_before[name] = new_names
            new_names = []
        else:
            new_names.append(name)
    names = []
    for left_name in left:
        names += inserted_before.get(left_name, [])
        names.append(left_name)
    return names + new_names


def merge_text_types(left: dict[str, ColumnType], right: dict[str, ColumnType]) -> dict[str, ColumnType]:
    """Merge the original types of fields that were written as text. A field without a common type is "mixed"."""
    names = _merge_names(left, right)
    return {name: _merge(left.get(name, "null"), right.get(name, "null")) or "mixed" for name in names}


def describe_conflict(left: ColumnType, right: ColumnType, path: str = "", *, frees_sizes: bool = True) -> str:
    """Describe the field whose types prevent merging two row types. `path` is the name of the enclosing field."""
    if isinstance(left, dict) and isinstance(right, dict):
        merge = partial(merge_row_types, frees_sizes=frees_sizes)
        name = next(name for name in left if merge(left[name], right.get(name, "null")) is None)
        return describe_conflict(left[name], right[name], f"{path}.{name}" if path else name, frees_sizes=frees_sizes)
    if isinstance(left, list) and isinstance(right, list) and len(left) == len(right) == 2:
        return describe_conflict(left[1], right[1], path, frees_sizes=frees_sizes)
    return f"field {path!r} has values of type {shown_type(left)} and of type {shown_type(right)}"


def shown_type(column_type: ColumnType) -> str:
    if isinstance(column_type, str):
        if column_type.startswith("arrow "):
            return column_type.removeprefix("arrow ").rpartition(" ")[0]
        return column_type
    if isinstance(column_type, dict):
        return "dict"
    return "list"


def encode_schema(types: list[ColumnType] | dict[str, ColumnType]) -> str:
    """Encode column types as canonical JSON."""
    return json.dumps(types, ensure_ascii=False, separators=(",", ":"))


def decimal_scale(column_type: ColumnType) -> int | None:
    """Return the scale S of "decimal S", or None for any other type."""
    if isinstance(column_type, str) and column_type.startswith("decimal "):
        return int(column_type.removeprefix("decimal "))
    return None


def _merge(left: ColumnType | None, right: ColumnType | None) -> ColumnType | None:
    if left == right or right == "null":
        return left
    if left == "null":
        return right
    if isinstance(left, str) and isinstance(right, str):
        return _merge_scalars(left, right)
    if isinstance(left, dict) and isinstance(right, dict):
        merged = {name: _merge(left.get(name, "null"), right.get(name, "null")) for name in sorted({*left, *right})}
        if None in merged.values():
            return None
        return merged
    if isinstance(left, list) and isinstance(right, list):
        return _merge_lists(left, right)
    return None


def _merge_scalars(left: str, right: str) -> str | None:
    both_types = {left, right}
    if both_types <= set(_INTEGERS):
        return "bigint"
    if "float" in both_types and both_types & set(_INTEGERS):
        # The writer rejects ints that a float cannot represent.
        return "float"
    scales = [scale for scale in map(decimal_scale, (left, right)) if scale is not None]
    if len(scales) == 1 and both_types & set(_INTEGERS):
        return f"decimal {scales[0]}"
    if len(scales) == 2:
        return _merge_scales(*scales)
    if all(column_type.startswith("datetime ") for column_type in both_types):
        return "datetime UTC"
    return None


def _merge_scales(left: int, right: int) -> str | None:
    """Merge two decimal scales, or return None if they lie on opposite sides of SCALE.

    A scale differs from SCALE only if some value required it, so the one further from SCALE wins.
    """
    if (left - SCALE) * (right - SCALE) < 0:
        return None
    return f"decimal {max(left, right, key=lambda scale: abs(scale - SCALE))}"


def _merge_lists(left: list[ColumnType], right: list[ColumnType]) -> ColumnType | None:
    if left[0] != right[0] or len(left) != len(right):
        merged = merge_types([*left[1:], *right[1:]])
        if merged is None:
            return None
        return ["list", merged]
    items = [_merge(*pair) for pair in zip(left[1:], right[1:], strict=True)]
    if None in items:
        return None
    return [left[0], *items]
