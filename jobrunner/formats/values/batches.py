"""Lossless conversion of Python values to record batches.

Arrow's own conversion coerces values to a common type: next to 1.5, a 1 becomes 1.0. Results would then depend on the
split size. Here, a new batch starts whenever the current type cannot represent the next value exactly. To get full
batches of mixed numbers, users declare a type (`JsonLines(types=...)`).
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import lru_cache, reduce
from itertools import accumulate, chain, pairwise
from operator import itemgetter
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa

from jobrunner.encoding.arrow import number_column, text_column
from jobrunner.errors import TaskError

_NULL = pa.null()
_INT = pa.int64()
_UINT = pa.uint64()
_PLAIN: dict[type, Any] = {
    type(None): _NULL, str: pa.string(), bool: pa.bool_(), float: pa.float64(), bytes: pa.binary(), date: pa.date32(),
    time: pa.time64("us"), timedelta: pa.duration("us"),
}  # fmt: skip
_NUMBERS = {_INT: np.int64, pa.float64(): np.float64}
_DIGITS = 38


class NoColumns(TaskError):
    """The records cannot be represented exactly as Arrow columns."""


def batches_of(records: Sequence[Any]) -> Iterator[Any]:
    """Yield the records as non-empty record batches, in order. Raises NoColumns.

    Dicts produce one column per key, with null for missing keys. (key, value) pairs produce the columns `key` and
    `value`, strings the column `line`, and bytes the column `record`.
    """
    kinds = set(map(type, records))
    if kinds <= {dict}:
        return columns_batches(_columns_of_dicts(records), len(records))
    if kinds == {tuple} and set(map(len, records)) == {2}:
        return columns_batches(dict(zip(("key", "value"), zip(*records, strict=True), strict=True)), len(records))
    if kinds == {str}:
        return iter([pa.record_batch([text_column(records)], ["line"])])
    if kinds == {bytes}:
        return iter([pa.record_batch([pa.array(records)], ["record"])])
    other = next(record for record in records if type(record) is not dict)
    raise NoColumns(f"{other!r:.200} has no columns: read it with a function that is not marked @batch")


def columns_batches(columns: Mapping[str, Sequence[Any]], rows: int) -> Iterator[Any]:
    """Yield non-empty record batches, in order, from columns of `rows` values each. Raises NoColumns."""
    if not columns and rows:
        yield pa.RecordBatch.from_struct_array(pa.array([{}] * rows, pa.struct([])))
        return
    runs = {}
    for name, values in columns.items():
        try:
            runs[name] = _runs(values)
        except NoColumns as error:
            raise NoColumns(f"column {name}: {error}") from error
    ends = sorted({rows, *chain.from_iterable(map(itemgetter(0), column_runs) for column_runs in runs.values())})
    for start, end in pairwise([0, *ends]):
        arrays = []
        for name, values in columns.items():
            last, kind = runs[name][0]
            arrays.append(_array(values if end - start == rows else values[start:end], kind, name))
            if last == end:
                del runs[name][0]
        yield pa.RecordBatch.from_arrays(arrays, names=list(columns))


def _columns_of_dicts(records: Sequence[dict[str, Any]]) -> dict[str, Sequence[Any]]:
    names = list(records[0]) if records else []
    if names and set(map(len, records)) == {len(names)}:
        try:
            return {name: list(map(itemgetter(name), records)) for name in names}
        except KeyError:
            pass
    return {name: [record.get(name) for record in records] for name in dict.fromkeys(chain.from_iterable(records))}


def _runs(values: Sequence[Any]) -> list[tuple[int, Any]]:
    """Split values into runs of one Arrow type. Return (end index, type) for each run."""
    kinds = set(map(type, values)) - {type(None)}
    if len(kinds) == 1:
        (kind,) = kinds
        if kind in _PLAIN:
            return [(len(values), _PLAIN[kind])]
        if kind is int and (arrow_type := _int_type(values)) is not None:
            return [(len(values), arrow_type)]
    runs = []
    held = _NULL
    for number, value in enumerate(values):
        if value is None:
            continue
        kind = type_of(value)
        merged = _merge(held, kind)
        if merged is None:
            runs.append((number, held))
        held = merged or kind
    return [*runs, (len(values), held)]


def _int_type(values: Sequence[int | None]) -> Any:
    """Return an Arrow type that fits all the integers, or None."""
    numbers = [value for value in values if value is not None]
    low = min(numbers)
    high = max(numbers)
    if low >= -(1 << 63) and high < 1 << 63:
        return _INT
    if low >= 0 and high < 1 << 64:
        return _UINT
    return None


def type_of(value: Any) -> Any:
    """Return the Arrow type that represents a value exactly. Raises NoColumns."""
    kind = type(value)
    if kind in _PLAIN and not (kind is time and value.tzinfo):
        return _PLAIN[kind]
    if kind is int and (arrow_type := _int_type([value])) is not None:
        return arrow_type
    if kind is datetime:
        return _moment(value.tzinfo)
    if kind is Decimal and (arrow_type := _decimal_type(value)) is not None:
        return arrow_type
    if kind in (list, tuple):
        return _list_of(_merged(list(map(type_of, value)), value))
    if kind is dict and set(map(type, value)) <= {str}:
        return pa.struct([(name, type_of(item)) for name, item in value.items()])
    raise NoColumns(f"no Arrow type can represent {value!r:.200} ({kind.__name__}) exactly")


def _merged(kinds: list[Any], value: Any) -> Any:
    merged = reduce(lambda one, other: one and _merge(one, other), kinds, _NULL)
    if merged is None:
        raise NoColumns(f"no Arrow type can represent all items of {value!r:.200}")
    return merged


@lru_cache(maxsize=256)
def _list_of(kind: Any) -> Any:
    return pa.list_(kind)


@lru_cache(maxsize=256)
def _moment(zone: Any) -> Any:
    if zone is None:
        return pa.timestamp("us")
    if zone is UTC:
        return pa.timestamp("us", "UTC")
    if isinstance(zone, ZoneInfo) and zone.key:
        return pa.timestamp("us", zone.key)
    offset = None
    if isinstance(zone, timezone):
        offset = zone.utcoffset(None)
    if offset is None or offset % timedelta(minutes=1):
        raise NoColumns(f"no Arrow type supports the time zone {zone!r}")
    minutes = abs(offset) // timedelta(minutes=1)
    return pa.timestamp("us", f"{'-' if offset < timedelta(0) else '+'}{minutes // 60:02}:{minutes % 60:02}")


def _decimal_type(value: Decimal) -> Any:
    """Return a decimal type with the value's scale, or None if Arrow would alter the value."""
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int) or exponent > 0 or (sign and not value):
        return None
    if max(len(digits), -exponent) > _DIGITS:
        return None
    return pa.decimal128(_DIGITS, -exponent)


def _merge(one: Any, other: Any) -> Any:
    """Return a lossless common type, or None. Missing struct fields become null."""
    if one == other or other == _NULL:
        return one
    if one == _NULL:
        return other
    if pa.types.is_list(one) and pa.types.is_list(other):
        item = _merge(one.value_type, other.value_type)
        if item is None:
            return None
        return _list_of(item)
    if not (pa.types.is_struct(one) and pa.types.is_struct(other)):
        return None
    fields = {field.name: field.type for field in one}
    for field in other:
        fields[field.name] = _merge(fields.get(field.name, _NULL), field.type)
    if None in fields.values():
        return None
    return pa.struct(list(fields.items()))


def _array(values: Sequence[Any], kind: Any, name: str) -> Any:
    if pa.types.is_string(kind):
        return text_column(values)
    if kind in _NUMBERS and None not in values:
        return number_column(np.array(values, _NUMBERS[kind]))  # pa.array() on a list would import pandas.
    try:
        return pa.array(values, kind)
    except UnicodeEncodeError:
        return _nested(values, kind, name)
    except (pa.ArrowException, OverflowError, ValueError) as error:
        raise NoColumns(f"column {name}: {error}") from error


def _nested(values: Sequence[Any], kind: Any, name: str) -> Any:
    """Convert lists or dicts containing strings with lone surrogates, which pa.array() rejects."""
    nulls = pa.array([value is None for value in values], pa.bool_())
    if pa.types.is_struct(kind):
        rows = [value or {} for value in values]
        columns = [_array([row.get(field.name) for row in rows], field.type, name) for field in kind]
        return pa.StructArray.from_arrays(columns, fields=list(kind), mask=nulls)
    ends = list(accumulate((len(value or ()) for value in values), initial=0))
    items = _array(list(chain.from_iterable(value or () for value in values)), kind.value_type, name)
    return pa.ListArray.from_arrays(pa.array(ends, pa.int32()), items, type=kind, mask=nulls)
