"""In a column of text, a float NaN is None. pandas marks missing text in that way.

Submitters import this module, so it avoids slow imports.
"""

from collections.abc import Sequence
from itertools import repeat
from math import isnan
from typing import Any


def is_nan(value: object) -> bool:
    return isinstance(value, float) and isnan(value)


def is_text_with_nans(values: Sequence[object], *, is_declared: bool = False) -> bool:
    """Return whether a column has NaN, and otherwise only text and None. If it `is_declared`, it needs no text."""
    others = [value for value in values if not is_nan(value)]
    kinds = {type(value) for value in others if value is not None}
    return len(others) < len(values) and (kinds == {str} or (is_declared and not kinds))


def without_nans(values: Sequence[object]) -> list[object]:
    return [None if is_nan(value) else value for value in values]


def fields_of_only_nans(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Return the fields in which these rows have NaN and no value. Only other rows can tell whether they are text."""
    names = [name for name, value in rows[0].items() if is_nan(value)]
    return [name for name in names if all(row.get(name) is None or is_nan(row[name]) for row in rows)]


def clear_nans(rows: Sequence[dict[str, Any]], name: str) -> None:
    for row in rows:
        if is_nan(row.get(name)):
            row[name] = None


def with_missing_text(records: Sequence[Any]) -> Sequence[Any]:
    """Return dicts or named tuples with None for each NaN in a field of text, and other records as they are."""
    kind: Any = type(records[0]) if records else None
    is_named_tuple = hasattr(kind, "_asdict") and issubclass(kind, tuple)
    if not (kind is dict or is_named_tuple) or set(map(type, records)) != {kind}:
        return records

    read: Any = getattr if is_named_tuple else dict.get
    first_row = records[0]._asdict() if is_named_tuple else records[0]
    # To be quick, look only at fields that may be text, and at first only at the classes of their values.
    for name, first in first_row.items():
        may_be_text = first is None or type(first) is str or is_nan(first)
        values = list(map(read, records, repeat(name))) if may_be_text else []
        if float in set(map(type, values)) and is_text_with_nans(values):
            records = [_with_none(row, name) if is_nan(read(row, name)) else row for row in records]
    return records


def _with_none(row: Any, name: str) -> object:
    return row | {name: None} if type(row) is dict else row._replace(**{name: None})
