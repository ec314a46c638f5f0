"""Record batches of input records, with types that represent every value exactly.

Arrow's own conversion coerces values to a common type: next to 1.5, a 1 becomes 1.0. Results would then depend on the
split size. Here, a new batch starts whenever the current type cannot represent the next value exactly. To get full
batches of mixed numbers, users declare a type (`JsonLines(types=...)`).
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import lru_cache
from itertools import chain, pairwise
from operator import itemgetter
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NUMPY, binary_column, text_column
from jobrunner.data.columns.object_reuse import is_pair, is_row
from jobrunner.data.columns.rows import as_dict, column_of, plain_copy, struct_of
from jobrunner.data.formats.values.types import PLAIN, ColumnTypeError
from jobrunner.support.errors import TaskError

_NULL = pa.null()
_INT = pa.int64()
_UINT = pa.uint64()
_PLAIN: dict[type, pa.DataType] = {
    type(None): _NULL, str: pa.string(), bool: pa.bool_(), float: pa.float64(), bytes: pa.binary(), date: pa.date32(),
    time: pa.time64("us"), timedelta: pa.duration("us"),
}  # fmt: skip
_DIGITS = 38


class BatchConversionError(TaskError):
    """The records cannot be represented exactly as Arrow columns."""


class _TypeRun(NamedTuple):
    """Consecutive values of a column that have one Arrow type."""

    end: int
    type: pa.DataType


def batch_of_rows(rows: Sequence[object], schema: pa.Schema) -> pa.RecordBatch:
    """Convert dicts, dataclasses or pydantic models to a record batch of a declared schema. A missing field is null.

    Floats are rounded to a narrower float. Any other loss, or an unknown field, raises ColumnTypeError. Its message
    names the field, and its `row` is the index of the first row that does not fit.
    """
    row_type = pa.struct(list(schema))

    def error_in_first(count: int) -> ColumnTypeError | None:
        try:
            column_of(list(map(as_dict, rows[:count])), row_type)
        except ColumnTypeError as error:
            return error
        return None

    try:
        column = column_of(list(map(as_dict, rows)), row_type)
    except ColumnTypeError as error:
        row = bisect_left(range(len(rows)), True, key=lambda last: error_in_first(last + 1) is not None)
        first_error = error_in_first(row + 1) or error
        first_error.row = row
        raise first_error from None
    return pa.RecordBatch.from_struct_array(column).replace_schema_metadata(schema.metadata)


def batches_of(records: Sequence[Any], *, is_strict: bool = False) -> Iterator[pa.RecordBatch]:
    """Yield the records as non-empty record batches, in order. Raises BatchConversionError.

    Rows produce one column per field, with null for missing ones. (key, value) pairs produce the columns `key` and
    `value`, strings the column `line`, and bytes the column `record`.

    A value that no Arrow type represents exactly, such as [1, 2.5] or a UUID, is converted as it is for an output.
    With `is_strict`, it is refused.
    """
    kinds = set(map(type, records))
    if kinds <= {dict}:
        columns = _columns_of_dicts(records)
    elif all(map(is_row, records)):
        columns = _columns_of_dicts(list(map(as_dict, records)))
    elif all(map(is_pair, records)) and not (is_strict and list in kinds):
        keys, values = zip(*records, strict=True)
        columns = {"key": keys, "value": values}
    elif all(issubclass(kind, str) for kind in kinds):
        return iter([pa.record_batch([text_column(records)], ["line"])])
    elif all(issubclass(kind, bytes) for kind in kinds):
        return iter([pa.record_batch([binary_column(records)], ["record"])])
    else:
        other = next(record for record in records if not is_row(record))
        raise BatchConversionError(f"{other!r:.200} has no columns: read it with a function that is not marked @batch")
    return _batches_of_columns(columns, len(records), is_strict=is_strict)


def _batches_of_columns(
    columns: Mapping[str, Sequence[object]], rows: int, *, is_strict: bool
) -> Iterator[pa.RecordBatch]:
    """Yield non-empty record batches, in order, from columns of `rows` values each. Raises BatchConversionError."""
    if not columns and rows:
        yield pa.RecordBatch.from_struct_array(struct_of({}, rows))
        return
    runs: dict[str, deque[_TypeRun]] = {}
    for name, values in columns.items():
        try:
            runs[name] = deque(_runs(values, _exact_type if is_strict else _output_type))
        except BatchConversionError as error:
            raise BatchConversionError(f"column {name}: {error}") from error
    ends = {run.end for run in chain.from_iterable(runs.values())}
    for start, end in pairwise([0, *sorted(ends | {rows})]):
        arrays = []
        for name, values in columns.items():
            run = runs[name][0]
            if end - start < rows:
                values = values[start:end]
            try:
                arrays.append(column_of(values, run.type, name))
            except ColumnTypeError as error:
                raise BatchConversionError(str(error)) from error
            if run.end == end:
                runs[name].popleft()
        yield pa.RecordBatch.from_arrays(arrays, names=list(columns))


def _columns_of_dicts(records: Sequence[dict[str, object]]) -> dict[str, Sequence[object]]:
    names = list(records[0]) if records else []
    if names and set(map(len, records)) == {len(names)}:
        try:
            return {name: list(map(itemgetter(name), records)) for name in names}
        except KeyError:
            pass
    return {name: [record.get(name) for record in records] for name in dict.fromkeys(chain.from_iterable(records))}


def _runs(values: Sequence[Any], type_of: Callable[[Any], pa.DataType]) -> list[_TypeRun]:
    """Split values into runs of one Arrow type. Raises BatchConversionError."""
    kinds = set(map(type, values)) - {type(None)}
    if len(kinds) == 1:
        (kind,) = kinds
        if kind in _PLAIN:
            return [_TypeRun(len(values), _PLAIN[kind])]
        if kind is int and (arrow_type := _int_type(values)) is not None:
            return [_TypeRun(len(values), arrow_type)]
    runs = []
    held = _NULL
    for number, value in enumerate(values):
        if value is None:
            continue
        kind = type_of(value)
        merged = _merge(held, kind)
        if merged is None:
            runs.append(_TypeRun(number, held))
            held = kind
        else:
            held = merged
    return [*runs, _TypeRun(len(values), held)]


def _int_type(values: Sequence[int | None]) -> pa.DataType | None:
    """Return an Arrow type that fits all the integers, or None."""
    numbers = [value for value in values if value is not None]
    low = min(numbers)
    high = max(numbers)
    if low >= -(1 << 63) and high < 1 << 63:
        return _INT
    if low >= 0 and high < 1 << 64:
        return _UINT
    return None


def _exact_type(value: Any) -> pa.DataType:
    """Return the Arrow type that represents a value exactly. Raises BatchConversionError."""
    kind = type(value)
    if kind in _PLAIN and not (kind is time and value.tzinfo):
        return _PLAIN[kind]
    if kind is int and (arrow_type := _int_type([value])) is not None:
        return arrow_type
    if kind is datetime:
        return _timestamp_type(value.tzinfo)
    if kind is Decimal and (arrow_type := _decimal_type(value)) is not None:
        return arrow_type
    if kind in (list, tuple):
        return _list_of(_item_type(value))
    if kind is dict and set(map(type, value)) <= {str}:
        return pa.struct([(name, _exact_type(item)) for name, item in value.items()])
    raise BatchConversionError(f"no Arrow type can represent {value!r:.200} ({kind.__name__}) exactly")


def _output_type(value: Any) -> pa.DataType:
    """Return the exact type of a value, or else the type that it alone would have in an output.

    Raises BatchConversionError.
    """
    try:
        if type(value) not in PLAIN:
            value = plain_copy(value)
        if isinstance(value, NUMPY) and value.ndim < 2:
            return _numpy_type(value.dtype, value.ndim)
        if type(value) is dict and set(map(type, value)) <= {str}:
            return pa.struct([(name, _output_type(item)) for name, item in value.items()])
        try:
            return _exact_type(value)
        except BatchConversionError:
            return column_of([value]).type
    except ColumnTypeError as error:
        raise BatchConversionError(str(error)) from error


@lru_cache(maxsize=256)
def _numpy_type(dtype: np.dtype, dimensions: int) -> pa.DataType:
    return column_of([np.zeros((1,) * dimensions, dtype)]).type


def _item_type(value: Sequence[object]) -> pa.DataType:
    merged = _NULL
    for item in value:
        merged = _merge(merged, _exact_type(item))
        if merged is None:
            raise BatchConversionError(f"no Arrow type can represent all items of {value!r:.200}")
    return merged


@lru_cache(maxsize=256)
def _list_of(kind: pa.DataType) -> pa.DataType:
    return pa.list_(kind)


@lru_cache(maxsize=256)
def _timestamp_type(zone: tzinfo | None) -> pa.DataType:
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
        raise BatchConversionError(f"no Arrow type supports the time zone {zone!r}")
    sign = "-" if offset < timedelta(0) else "+"
    hours, minutes = divmod(abs(offset) // timedelta(minutes=1), 60)
    return pa.timestamp("us", f"{sign}{hours:02}:{minutes:02}")


def _decimal_type(value: Decimal) -> pa.DataType | None:
    """Return a decimal type with the value's scale, or None if Arrow would alter the value."""
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int) or exponent > 0 or (sign and not value):
        return None
    if max(len(digits), -exponent) > _DIGITS:
        return None
    return pa.decimal128(_DIGITS, -exponent)


def _merge(one: pa.DataType, other: pa.DataType) -> pa.DataType | None:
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
