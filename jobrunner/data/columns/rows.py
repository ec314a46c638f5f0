"""Rows, and the conversion of Python values to Arrow columns, which pairs and batches of input use too.

    dict, dataclass, pydantic model ──► capture_rows ──► plain dicts ──► column_of ──► struct array
    Arrow table ──────────────────────► capture_table ───────────────────────────────► struct array

`row_type` describes such an array for the masters, which merge the types of all tasks, and `conform` converts an array
to the merged or declared type. Values are never coerced silently: what cannot be converted raises ColumnTypeError,
whose message names the field.

Common types are built from buffers, because `pa.array` imports pandas, which takes longer than a short task.
"""

from __future__ import annotations

import base64
from array import array
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain, repeat
from operator import floordiv, is_not, itemgetter, sub
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.data.columns.arrow import (
    binary_column,
    cast_bytes,
    decimal_column,
    number_column,
    numbers_of,
    text_column,
)
from jobrunner.data.columns.fields import as_row
from jobrunner.data.columns.object_reuse import IMMUTABLE, MIXED_RESULTS, is_pair, is_row
from jobrunner.data.formats.values import types
from jobrunner.data.formats.values.types import NO_TEXT, ColumnTypeError
from jobrunner.support.spec.column_types import SCALE, ColumnType, describe_conflict, merge_row_types, widest_type

if TYPE_CHECKING:
    import numpy.typing as npt

FIELDS_MAX = 4_000  # Per struct, because the masters store the schema.

_NONE = type(None)
_SIZED = ("int8", "int16", "int32", "uint8", "uint16", "uint32", "float16", "float32")
_SIZED_NAMES = {pa.type_for_alias(name): name for name in _SIZED}
_NUMPY_SCALARS = frozenset(np.dtype(code).type for code in "?bBhHiIlLqQefd")
_SCALARS = IMMUTABLE | _NUMPY_SCALARS
_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_DEFAULT_DECIMAL = types.arrow_type(f"decimal {SCALE}")
_OPAQUE = "arrow "  # Prefix of a type that merges only with itself. Its name and its serialized form follow.


class InvalidRowError(ColumnTypeError):
    """An item that is not a row. `args[0]` is the item."""

    def __str__(self) -> str:
        item = self.args[0]
        fix = "a row is a dict, a dataclass or a pydantic model"
        if is_pair(item):
            fix = MIXED_RESULTS
        return f"expected a row, got {item!r:.200} of type {type(item).__name__}: {fix}"


class UnknownField(ColumnTypeError):
    """A field that the declared schema lacks."""


# --- capturing -------------------------------------------------------------------------------------------------------


def capture_rows(items: Iterable[object]) -> list[dict[str, Any]]:
    """Return rows as dicts that share no mutable object with them. Raises InvalidRowError, ColumnTypeError.

    Each row is copied before the iterator advances, so user code may reuse it.
    """
    is_flat = _SCALARS.issuperset
    return [row.copy() if type(row) is dict and is_flat(map(type, row.values())) else _capture(row) for row in items]


def as_dict(row: object) -> dict[str, Any]:
    """Return the fields of a row, which may share objects with it. Raises InvalidRowError."""
    fields: dict[Any, Any] | None = as_row(row)
    if fields is None:
        raise InvalidRowError(row)
    return fields


def _capture(row: object) -> dict[str, Any]:
    fields = as_dict(row)
    captured = fields.copy()
    for name, value in fields.items():
        if type(value) not in _SCALARS:
            try:
                captured[name] = plain_copy(value)
            except (ColumnTypeError, RecursionError) as error:
                raise ColumnTypeError(f"field {name!r}: {error}") from None
    return captured


def plain_copy(value: Any) -> Any:
    """Return a deep copy that consists of scalars, lists, tuples, dicts and numeric numpy arrays.

    Raises ColumnTypeError.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind is list or kind is tuple:
        if _SCALARS.issuperset(map(type, value)):
            return kind(value)
        return kind(map(plain_copy, value))
    if kind is dict:
        return {name: item if type(item) in _SCALARS else plain_copy(item) for name, item in value.items()}
    if kind is np.ndarray and value.dtype.type in _NUMPY_SCALARS:
        if value.ndim:
            return np.array(value, value.dtype.type)
        return value[()]
    if kind.__name__ in ("NaTType", "NAType"):  # pandas.NaT and pandas.NA.
        return None
    if isinstance(value, Enum):
        return plain_copy(value.value)
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return plain_copy(value._asdict())
    if (row := as_row(value)) is not None:
        return plain_copy(row)
    if is_row(value):  # A root model.
        return plain_copy(value.model_dump())
    return plain_copy(types.plain_value(value))


def capture_table(table: pa.Table | pa.RecordBatch) -> Iterable[pa.StructArray]:
    """Yield a copy of a table or record batch as struct arrays, at least one. Raises ColumnTypeError."""
    names = table.schema.names
    if len(set(names)) < len(names):
        raise ColumnTypeError(f"the table has several columns named {max(names, key=names.count)!r}")
    if not len(table):
        yield pa.nulls(0, pa.struct(list(table.schema)))
    batches = [table]
    if isinstance(table, pa.Table):
        batches = table.to_batches()
    for batch in filter(len, batches):
        yield pa.concat_arrays([batch.to_struct_array()])  # User code may reuse the memory of a numpy array.


# --- types -----------------------------------------------------------------------------------------------------------


def row_type(kind: pa.DataType) -> ColumnType:
    """Return the column type of an Arrow type. Layouts of the same values, such as dictionaries, have the same type."""
    if pa.types.is_struct(kind):
        return {field.name: row_type(field.type) for field in kind}
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return ["list", row_type(kind.value_type)]
    if pa.types.is_dictionary(kind):
        return row_type(kind.value_type)
    family = _family(kind)
    if family in ("str", "bytes") and not pa.types.is_fixed_size_binary(kind):
        return family
    if pa.types.is_timestamp(kind) and kind.unit == "us" and kind.tz:
        return f"datetime {kind.tz}"
    if pa.types.is_decimal128(kind) and kind.precision == 38 and kind.scale:
        return f"decimal {kind.scale}"
    if not isinstance(kind, pa.BaseExtensionType):
        known = _SIZED_NAMES.get(kind) or types.type_of_arrow(kind)
        if known:
            return known
    kind = _without_metadata(kind)
    serialized = encode_arrow_schema(pa.schema([("", kind)]))
    return f"{_OPAQUE}{kind} {serialized}"


def scalar_type(kind: pa.DataType) -> ColumnType:
    """Return the column type of the Python values of a scalar Arrow type, or "null" if only they can tell it."""
    found = row_type(kind)
    if not isinstance(found, str):
        return "null"
    found = widest_type(found)
    if found.startswith(_OPAQUE):
        return "null"
    return found


def plain_schema(schema: pa.Schema) -> pa.Schema:
    """Return an equal schema without metadata, which describes the file that a column came from."""
    return pa.schema(list(_without_metadata(pa.struct(list(schema)))))


def without_dictionaries(kind: pa.DataType) -> pa.DataType:
    """Return a type in which each dictionary is replaced by the type of its values."""
    if pa.types.is_dictionary(kind):
        return without_dictionaries(kind.value_type)
    return _with_fields(kind, lambda field, _: field.with_type(without_dictionaries(field.type)))


def _without_metadata(kind: pa.DataType) -> pa.DataType:
    """Return an equal type without field ids and other details that equality ignores, but serialization does not."""
    return _with_fields(kind, lambda field, name: pa.field(name, _without_metadata(field.type), field.nullable))


def _with_fields(kind: pa.DataType, change: Callable[[pa.Field, str], pa.Field]) -> pa.DataType:
    """Apply `change` to the fields directly inside a type. It also receives the usual name of each."""
    if pa.types.is_map(kind):
        return pa.map_(change(kind.key_field, "key"), change(kind.item_field, "value"), kind.keys_sorted)
    if pa.types.is_struct(kind):
        return pa.struct([change(field, field.name) for field in kind])
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(change(kind.value_field, "item"), kind.list_size)
    if pa.types.is_list(kind):
        return pa.list_(change(kind.value_field, "item"))
    if pa.types.is_large_list(kind):
        return pa.large_list(change(kind.value_field, "item"))
    return kind


def arrow_type(kind: ColumnType) -> pa.DataType:
    """Return the Arrow type of a result of `row_type`."""
    if isinstance(kind, dict):
        return pa.struct([(name, arrow_type(item)) for name, item in kind.items()])
    if isinstance(kind, list):
        return pa.list_(arrow_type(kind[1]))
    if kind.startswith(_OPAQUE):
        return decode_arrow_schema(kind.rpartition(" ")[2]).field(0).type
    if kind in _SIZED:
        return pa.type_for_alias(kind)
    return types.arrow_type(kind)


def encode_arrow_schema(schema: pa.Schema) -> str:
    return base64.b64encode(schema.serialize()).decode()


def decode_arrow_schema(text: str) -> pa.Schema:
    return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(text)))


def widened(one: ColumnType, other: ColumnType, path: str = "") -> ColumnType:
    """Return the narrowest type for the values of both. Raises ColumnTypeError."""
    merged = merge_row_types(one, other)
    if merged is None:
        raise ColumnTypeError(f"{describe_conflict(one, other, path)}; a column must have one type")
    check_widths(merged, path)
    return merged


def check_widths(kind: ColumnType, path: str = "") -> None:
    """Raise ColumnTypeError if a type has too many fields at any depth, as when dict keys are data."""
    if isinstance(kind, dict):
        _check_width(kind, path)
        for name, item in kind.items():
            check_widths(item, path_below(path, name))
    elif isinstance(kind, list):
        for item in kind[1:]:
            check_widths(item, path)


def _check_width(names: Sized, path: str, names_max: int = FIELDS_MAX) -> None:
    if len(names) > names_max:
        fix = "put data in values, not in names"
        if path:
            fix = "use a list of pairs, or declare a map in schema="
        raise _misfit(path, f"more than {names_max} different names; {fix}")


def _misfit(path: str, reason: object) -> ColumnTypeError:
    if not path:
        return ColumnTypeError(f"the rows have {reason}")
    return ColumnTypeError(f"field {path!r}: {reason}")


def path_below(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


# --- Python values to arrays -----------------------------------------------------------------------------------------


def column_of(values: Sequence[object], target: pa.DataType | None = None, path: str = "") -> pa.Array:
    """Convert values to an array of the Arrow type `target`, or else of their own type. Raises ColumnTypeError.

    Undecodable input bytes in strings are kept. Call `check_text` before the array is written to a file.
    """
    kinds = set(map(type, values))
    valid = None
    has_none = _NONE in kinds
    kinds.discard(_NONE)
    if has_none and kinds != {str}:  # `text_column` is faster with the nulls in place.
        valid = np.fromiter(map(is_not, values, repeat(None)), bool, len(values))
        values = [value for value in values if value is not None]
    try:
        if not kinds:
            column = pa.nulls(0, target or pa.null())
        elif len(kinds) == 1:
            column = _column_of_kind(kinds.pop(), values, _value_type(target), path)
        else:
            column = _mixed_column(values, target, path)
    except UnicodeError as error:
        raise _misfit(path, NO_TEXT) from error
    except (pa.ArrowException, OverflowError) as error:
        raise _misfit(path, error) from error
    if valid is not None:
        if is_struct_with_union(column.type):
            raise _misfit(path, "a struct that contains a union cannot be None; drop() it, or select() its fields")
        positions = np.maximum(np.cumsum(valid) - 1, 0)  # Of each value among those that are not None.
        column = column.take(_numbers(positions, valid=valid))
    if target is None:
        return column
    return conform(column, target, path)


def is_struct_with_union(kind: pa.DataType) -> bool:
    """Return True for a type whose values we do not allow to be null, since a union has no validity bitmap."""
    if not pa.types.is_struct(kind):
        return False
    return any(pa.types.is_union(field.type) or is_struct_with_union(field.type) for field in kind)


def _value_type(target: pa.DataType | None) -> pa.DataType | None:
    """Return the type that Python values take before `conform` encodes them as `target`."""
    if isinstance(target, pa.DictionaryType | pa.RunEndEncodedType):
        return _value_type(target.value_type)
    if isinstance(target, pa.BaseExtensionType) and target.storage_type.num_fields:
        return _value_type(target.storage_type)
    return target


def check_text(column: pa.Array, path: str = "") -> None:
    """Raise ColumnTypeError if an array has a string that is not valid UTF-8."""
    kind = column.type
    if pa.types.is_struct(kind):
        for field, child in zip(kind, column.flatten(), strict=True):
            check_text(child, path_below(path, field.name))
    elif is_list(kind):
        check_text(column.flatten(), path)
    elif "string" in str(kind) and not _is_ascii(column):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid as error:
            raise _misfit(path, NO_TEXT) from error


def _is_ascii(column: pa.Array) -> bool:
    """Return True for strings whose buffer has only ASCII. That is much faster to check than each value."""
    if column.type not in (pa.string(), pa.large_string()):
        return False
    return bool(np.frombuffer(column.buffers()[2] or b"", np.uint8).max(initial=0) < 0x80)


def _column_of_kind(kind: type, values: Sequence[Any], target: pa.DataType | None, path: str) -> pa.Array:
    if kind is dict:
        if target is not None and pa.types.is_map(target):
            return _map_column(list(map(dict.items, values)), target, path)
        return _struct_column(values, target, path)
    if kind in (list, tuple) or (kind is np.ndarray and all(map(_is_numeric_array, values))):
        return _sequence_column(kind, values, target, path)
    if kind in _NUMPY_SCALARS:
        return _numbers(np.array(values, kind))
    if kind in _BUILDERS and (column := _BUILDERS[kind](values)) is not None:
        return column
    if kind is Decimal and target is not None and pa.types.is_decimal(target):
        return decimal_column(values, target)
    if kind is Decimal:
        with suppress(pa.ArrowInvalid):  # Most values fit the default scale, and finding out is the conversion.
            return decimal_column(values, _DEFAULT_DECIMAL)
    try:
        if kind in types.PLAIN:
            return _inferred_scalars(kind, values)
        if kind in IMMUTABLE:  # `plain_copy` would leave it as it is.
            plain = list(map(types.plain_value, values))
        else:
            plain = list(map(plain_copy, values))
    except (ColumnTypeError, TypeError, RecursionError) as error:
        raise _misfit(path, error) from error
    return column_of(plain, target, path)


def _is_numeric_array(value: npt.NDArray[Any]) -> bool:
    return value.ndim > 0 and value.dtype.type in _NUMPY_SCALARS


def _inferred_scalars(kind: type, values: Sequence[Any]) -> pa.Array:
    """Convert scalars whose Arrow type depends on their values, or which are too rare for a builder."""
    column_type = types.type_of(values)
    if column_type is None:
        raise ColumnTypeError("the values have no common type, as for datetimes with and without a time zone")
    if kind is datetime:
        return _datetimes(values, column_type)
    target = types.arrow_type(column_type)
    if kind is time:
        return _numbers(np.fromiter(map(_microsecond_of_day, values), np.int64, len(values)), target)
    if kind is timedelta:
        return _microseconds(values, target)
    if column_type == "uint":
        return _numbers(np.array(values, np.uint64))
    return decimal_column(list(map(Decimal, values)), target)


def _microsecond_of_day(value: time) -> int:
    return ((value.hour * 60 + value.minute) * 60 + value.second) * 1_000_000 + value.microsecond


def _mixed_column(values: Sequence[object], target: pa.DataType | None, path: str) -> pa.Array:
    """Convert the values of each class separately, and interleave the results."""
    rows: dict[type, list[int]] = {kind: [] for kind in dict.fromkeys(map(type, values))}
    for number, value in enumerate(values):
        rows[type(value)].append(number)
    columns = [column_of([values[number] for number in numbers], target, path) for numbers in rows.values()]
    if target is None:
        merged: ColumnType = "null"
        for column in columns:
            merged = widened(merged, row_type(column.type), path)
        columns = [conform(column, arrow_type(merged), path) for column in columns]
    original_order = np.argsort(np.concatenate(list(rows.values())))
    return pa.concat_arrays(columns).take(number_column(original_order))


def field_names(rows: Sequence[dict[Any, Any]], path: str = "", *, names_max: int = FIELDS_MAX) -> list[str]:
    """Return the names of all fields, in the order in which the rows have them. Raises ColumnTypeError."""
    first = list(rows[0])
    names = dict.fromkeys(chain.from_iterable(rows))
    _check_width(names, path, names_max)
    for name in names:
        if not isinstance(name, str):
            raise _misfit(path, f"the name {name!r:.100} of type {type(name).__name__}; names must be strings")
    if len(names) == len(first):
        return first
    ordered: ColumnType = {}
    for shape in dict.fromkeys(map(tuple, rows)):
        if not ordered.keys() >= set(shape):
            ordered = merge_row_types(ordered, dict.fromkeys(shape, "null"))
    return list(ordered)


def field_values(rows: Sequence[dict[str, Any]], name: str) -> list[Any]:
    """Return a field of each row, or None where it is missing."""
    return list(map(dict.get, rows, repeat(name)))


def transpose(rows: Sequence[dict[Any, Any]], path: str = "", *, names_max: int = FIELDS_MAX) -> dict[str, list[Any]]:
    """Return the `field_values` of all `field_names`. Raises ColumnTypeError."""
    names = field_names(rows[:1], path, names_max=names_max)
    if list(chain.from_iterable(rows)) != names * len(rows):
        return {name: field_values(rows, name) for name in field_names(rows, path, names_max=names_max)}
    values = list(chain.from_iterable(map(dict.values, rows)))  # Faster than one pass for each field.
    return {name: values[number :: len(names)] for number, name in enumerate(names)}


def _struct_column(rows: Sequence[dict[Any, Any]], target: pa.DataType | None, path: str) -> pa.StructArray:
    names_max = FIELDS_MAX
    if target is not None:
        names_max = max(FIELDS_MAX, target.num_fields)
    return _struct_of_fields(transpose(rows, path, names_max=names_max), len(rows), target, path)


def _struct_of_fields(
    fields: Mapping[str, Sequence[object]], length: int, target: pa.DataType | None, path: str
) -> pa.StructArray:
    targets = {}
    if target is not None and pa.types.is_struct(target):
        targets = {field.name: field.type for field in target}
    columns = {name: column_of(values, targets.get(name), path_below(path, name)) for name, values in fields.items()}
    return struct_of(columns, length)


def struct_of(columns: Mapping[str, pa.Array], length: int) -> pa.StructArray:
    """Return a struct array without nulls. Unlike `from_arrays`, this keeps the length if there are no columns."""
    kind = pa.struct([(str.__str__(name), column.type) for name, column in columns.items()])
    return pa.Array.from_buffers(kind, length, [None], children=list(columns.values()))


def _map_column(values: Sequence[Collection[Any]], target: pa.MapType, path: str) -> pa.Array:
    """Convert collections of pairs to maps."""
    pairs = list(chain.from_iterable(values))
    if not all(map(is_pair, pairs)):
        raise _misfit(path, f"expected a dict or a list of pairs for {target}")
    keys = column_of(list(map(itemgetter(0), pairs)), target.key_type, path)
    if keys.null_count:
        raise _misfit(path, "a key of the map is None")
    items = column_of(list(map(itemgetter(1), pairs)), target.item_type, path)
    return pa.MapArray.from_arrays(_offsets(values), keys, items)


def _sequence_column(kind: type, values: Sequence[Any], target: pa.DataType | None, path: str) -> pa.Array:
    """Convert lists, tuples or arrays to lists. Tuples whose items have different types become structs f0, f1 ..."""
    if target is not None and pa.types.is_map(target):
        return _map_column(values, target, path)
    if target == pa.month_day_nano_interval():
        return _interval_column(values, path)
    item_type = None
    if target is not None and is_list(target):
        item_type = target.value_type
    # With a target, the dtype of vectors without items does not matter.
    if kind is np.ndarray and _are_like_vectors(values) and (target is None or any(map(len, values))):
        numbers = np.concatenate(values, dtype=values[0].dtype.type)  # In the machine's byte order.
        return pa.ListArray.from_arrays(_offsets(values), _numbers(numbers))
    if kind is tuple and target is not None and _fit_struct(values, target):
        return _tuple_column(values, target, path)
    try:
        items = column_of(list(chain.from_iterable(values)), item_type, path)
    except ColumnTypeError:
        if kind is not tuple or item_type is not None or not _have_one_length(values):
            raise
        return _tuple_column(values, target, path)
    return pa.ListArray.from_arrays(_offsets(values), items)


def _interval_column(values: Sequence[Sized], path: str) -> pa.Array:
    parts = pa.struct([pa.field(f"f{number}", kind, False) for number, kind in enumerate(("int32", "int32", "int64"))])
    if not _fit_struct(values, parts):
        raise _misfit(path, "expected months, days and nanoseconds for an interval")
    numbers = column_of(list(map(tuple, values)), parts, path)  # type: ignore[arg-type]
    return _numbers(np.rec.fromarrays(list(map(numbers_of, numbers.flatten()))), pa.month_day_nano_interval())


def _are_like_vectors(arrays: Sequence[npt.NDArray[Any]]) -> bool:
    return {(one.dtype, one.ndim) for one in arrays} == {(arrays[0].dtype, 1)}


def _fit_struct(tuples: Sequence[Sized], target: pa.DataType) -> bool:
    return bool(pa.types.is_struct(target)) and set(map(len, tuples)) == {target.num_fields}


def _have_one_length(values: Sequence[Sized]) -> bool:
    return len(set(map(len, values))) == 1


def _tuple_column(tuples: Sequence[tuple[object, ...]], target: pa.DataType | None, path: str) -> pa.StructArray:
    fields = {f"f{number}": items for number, items in enumerate(zip(*tuples, strict=True))}
    return _struct_of_fields(fields, len(tuples), target, path)


def _offsets(values: Sequence[Sized]) -> pa.Array:
    ends = np.zeros(len(values) + 1, np.int64)
    np.cumsum(np.fromiter(map(len, values), np.int64, len(values)), out=ends[1:])
    return number_column(ends).cast(pa.int32())


def _numbers(
    numbers: npt.NDArray[Any], kind: pa.DataType | None = None, *, valid: npt.NDArray[np.bool_] | None = None
) -> pa.Array:
    """Wrap a numpy vector. `valid` is False where the result is null."""
    if numbers.dtype == bool:
        data = np.packbits(numbers, bitorder="little")
    else:
        data = np.ascontiguousarray(numbers)
    bitmap = None
    if valid is not None:
        bitmap = pa.py_buffer(np.packbits(valid, bitorder="little"))
    return pa.Array.from_buffers(kind or pa.from_numpy_dtype(numbers.dtype), len(numbers), [bitmap, pa.py_buffer(data)])


def _integers(values: Sequence[int]) -> pa.Array | None:
    try:
        return _numbers(np.frombuffer(array("q", values), np.int64))
    except OverflowError:
        return None


def _dates(values: Sequence[date]) -> pa.Array:
    ordinals = np.fromiter(map(date.toordinal, values), np.int32, len(values))
    return _numbers(ordinals - _EPOCH.toordinal(), pa.date32())


def _datetimes(values: Sequence[datetime], kind: ColumnType) -> pa.Array:
    if kind == "datetime":
        epoch = _EPOCH
    else:
        epoch = _EPOCH.replace(tzinfo=UTC)
    return _microseconds(map(sub, values, repeat(epoch)), types.arrow_type(kind))


def _microseconds(durations: Iterable[timedelta], kind: pa.DataType) -> pa.Array:
    return _numbers(np.fromiter(map(floordiv, durations, repeat(_MICROSECOND)), np.int64), kind)


_BUILDERS: dict[type, Callable[[Sequence[Any]], pa.Array | None]] = {
    str: text_column,
    int: _integers,
    float: lambda values: _numbers(np.frombuffer(array("d", values), np.float64)),
    bool: lambda values: _numbers(np.frombuffer(bytes(values), bool)),
    bytes: binary_column,
    date: _dates,
}


# --- arrays to a wider or declared type ------------------------------------------------------------------------------


def conform(column: pa.Array, target: pa.DataType, path: str = "") -> pa.Array:
    """Convert an array to an Arrow type. Missing fields become null. Raises ColumnTypeError.

    Only conversions within a family of types are allowed, so text is not parsed and numbers are not formatted. They
    must be exact, except that floats are rounded to a narrower float.
    """
    kind = column.type
    try:
        if kind == target and _allows_nulls(target):
            return column
        if pa.types.is_null(kind):
            return pa.nulls(len(column), target)
        if pa.types.is_dictionary(kind):
            return conform(column.dictionary_decode(), target, path)
        if pa.types.is_dictionary(target):
            return conform(column, target.value_type, path).dictionary_encode().cast(target)
        if pa.types.is_run_end_encoded(target):
            return pc.run_end_encode(conform(column, target.value_type, path), run_end_type=target.run_end_type)
        if pa.types.is_union(target) and not pa.types.is_union(kind):
            return _as_union(column, target, path)
        if pa.types.is_struct(kind) and pa.types.is_struct(target):
            return _conform_struct(column, target, path)
        if is_list(kind) and is_list(target):
            return _conform_list(column, target, path)
        if pa.types.is_map(kind) and pa.types.is_map(target):
            return _conform_map(column, target, path)
        if isinstance(target, pa.BaseExtensionType):
            if target.extension_name == "arrow.uuid" and _family(kind) == "str":  # UUIDs are captured as text.
                column = _uuid_bytes(column, path)
            if target.extension_name == "arrow.bool8" and pa.types.is_boolean(kind):
                column = column.cast(pa.int8())
            return pa.ExtensionArray.from_storage(target, conform(column, target.storage_type, path))
        return _conform_scalars(column, target, path)
    except pa.ArrowException as error:
        raise _misfit(path, f"a value does not fit the type {target}: {error}") from error


def _uuid_bytes(texts: pa.Array, path: str) -> pa.Array:
    try:
        return column_of([None if text is None else UUID(text).bytes for text in texts.to_pylist()], pa.binary(16))
    except ValueError as error:
        raise _misfit(path, f"a value is not a UUID: {error}") from error


def _allows_nulls(kind: pa.DataType) -> bool:
    if pa.types.is_run_end_encoded(kind):
        return _allows_nulls(kind.value_type)
    if pa.types.is_map(kind):
        fields = [kind.item_field]
    else:
        fields = [kind.field(number) for number in range(kind.num_fields)]
    return all(field.nullable and _allows_nulls(field.type) for field in fields)


def is_list(kind: pa.DataType) -> bool:
    tests = (pa.types.is_list, pa.types.is_large_list, pa.types.is_fixed_size_list, pa.types.is_list_view)
    return any(is_kind(kind) for is_kind in tests)


def _conform_struct(column: pa.StructArray, target: pa.StructType, path: str) -> pa.StructArray:
    children = {field.name: child for field, child in zip(column.type, column.flatten(), strict=True)}
    columns = []
    for field in target:
        name = path_below(path, field.name)
        columns.append(conform(children.pop(field.name, pa.nulls(len(column))), field.type, name))
        if not field.nullable and columns[-1].null_count > column.null_count:
            raise _misfit(name, "it is missing or None, but the schema does not allow nulls")
    if children:
        unknown = path_below(path, next(iter(children)))
        raise UnknownField(f"field {unknown!r}: the schema has no such field, only {[field.name for field in target]}")
    bitmap = None
    if column.null_count:
        bitmap = pa.concat_arrays([column.is_valid()]).buffers()[1]
    return pa.Array.from_buffers(target, len(column), [bitmap], children=columns)


def _conform_list(column: pa.Array, target: pa.DataType, path: str) -> pa.Array:
    items = conform(column.flatten(), target.value_type, path)
    if items.null_count and not target.value_field.nullable:
        raise _misfit(path, "an item is None, but the schema does not allow nulls")
    zeros = _numbers(np.zeros(len(column), np.int32))
    lengths = pc.coalesce(pc.list_value_length(column).cast(pa.int32()), zeros)
    offsets = pa.concat_arrays([_numbers(np.zeros(1, np.int32)), pc.cumulative_sum(lengths)])
    mask = None
    if column.null_count:
        mask = column.is_null()
    if pa.types.is_list_view(target):
        return pa.ListViewArray.from_arrays(offsets[:-1], lengths, items, target, mask=mask)
    # A cast would refuse the null that a required field has inside a null struct.
    if pa.types.is_large_list(target):
        return pa.LargeListArray.from_arrays(offsets.cast(pa.int64()), items, target, mask=mask)
    if pa.types.is_list(target):
        return pa.ListArray.from_arrays(offsets, items, target, mask=mask)
    return pa.ListArray.from_arrays(offsets, items, mask=mask).cast(target)


def _conform_map(column: pa.MapArray, target: pa.MapType, path: str) -> pa.Array:
    column = pa.concat_arrays([column])  # The keys and items of a slice are those of the whole array.
    keys = conform(column.keys, target.key_type, path)
    items = conform(column.items, target.item_type, path)
    if items.null_count and not target.item_field.nullable:
        raise _misfit(path, "a value of the map is None, but the schema does not allow nulls")
    entries = pa.StructArray.from_arrays([keys, items], fields=[target.key_field, target.item_field])
    return pa.Array.from_buffers(target, len(column), column.buffers()[:2], children=[entries])


def _as_union(column: pa.Array, target: pa.UnionType, path: str) -> pa.Array:
    """Put all values into the member of a union that has their family of types. Raises ColumnTypeError.

    A Python value does not record the member that it came from, so exactly one member must match.
    """
    family = _family(column.type)
    matches = [number for number, member in enumerate(target) if _family(member.type) == family]
    if len(matches) != 1:
        problem = f"found {column.type}{_example(column)}, which matches {len(matches)} members of the union {target}"
        raise _misfit(path, f"{problem}; drop() the column, or convert it to one type with jr.apply()")
    (chosen,) = matches
    rows = len(column)
    codes = np.full(rows, target.type_codes[chosen], np.int8)
    buffers = [None, pa.py_buffer(codes)]
    unused_rows = rows  # Each member of a sparse union has a value for every row.
    if target.mode == "dense":
        offsets = np.arange(rows, dtype=np.int32)
        buffers.append(pa.py_buffer(offsets))
        unused_rows = 0
    members = [pa.nulls(unused_rows, member.type) for member in target]
    members[chosen] = conform(column, target.field(chosen).type, path)
    return pa.Array.from_buffers(target, rows, buffers, children=members)


def _conform_scalars(column: pa.Array, target: pa.DataType, path: str) -> pa.Array:
    found = _family(column.type)
    wanted = _family(target)
    if found != wanted and (found, wanted) not in _CONVERSIONS:
        raise _misfit(path, f"found {column.type}{_example(column)}, but the schema has {target}")
    if found in ("str", "bytes"):
        return cast_bytes(column, target)
    if wanted == "float":
        source = column
        if found == "decimal":  # Arrow's direct cast misses the nearest float: 19.99 becomes 19.990000000000002.
            source = column.cast(pa.string())
        exact = source.cast(pa.float64())
        result = exact.cast(target)
        if not pc.is_inf(result.cast(pa.float64())).equals(pc.is_inf(exact)):
            raise _misfit(path, f"a value is too large for a {target}")
        if found != "float" and not result.cast(pa.float64()).cast(column.type).equals(column):
            raise _misfit(path, f"a value has more digits than a {target}")
        return result
    if wanted == "decimal":
        return _conform_decimals(column, target, path)
    return column.cast(target)


def _conform_decimals(column: pa.Array, target: pa.DataType, path: str) -> pa.Array:
    if pa.types.is_integer(column.type):  # Arrow would require room for the largest integer of the type.
        column = column.cast(pa.decimal128(38, 0))
    result = column.cast(target)
    if not result.cast(column.type, safe=False).equals(column):  # Arrow misses some overflows when it adds places.
        raise _misfit(path, f"a value has more digits than a {target}")
    return result


def _example(column: pa.Array) -> str:
    """Return the part of a message that shows a column's first value, if it has one."""
    present = column.drop_null()
    if not len(present):
        return ""
    try:
        shown = present[0].as_py()
    except (ValueError, OverflowError):
        shown = column.type
    return f" such as {shown!r:.100}"


_CONVERSIONS = {("int", "float"), ("float", "int"), ("int", "decimal"), ("decimal", "int"), ("decimal", "float")}
_FAMILIES = {
    "int": pa.types.is_integer,
    "float": pa.types.is_floating,
    "decimal": pa.types.is_decimal,
    "date": pa.types.is_date,
    "time": pa.types.is_time,
    "duration": pa.types.is_duration,
    "map": pa.types.is_map,
}


def _family(kind: pa.DataType) -> str:
    """Return a name that is shared by the types of the same values in different sizes or units."""
    if pa.types.is_timestamp(kind):
        return "instant" if kind.tz else "datetime"
    if kind in (pa.string(), pa.large_string(), pa.string_view()):
        return "str"
    if kind in (pa.binary(), pa.large_binary(), pa.binary_view()) or pa.types.is_fixed_size_binary(kind):
        return "bytes"
    for name, is_member in _FAMILIES.items():
        if is_member(kind):
            return name
    return str(kind)
