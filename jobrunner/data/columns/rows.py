"""The conversion of Python values to Arrow columns. It is used for rows, and also for pairs and input batches.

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
from functools import lru_cache, reduce
from itertools import chain, repeat
from operator import floordiv, is_not, itemgetter, sub
from typing import TYPE_CHECKING, Any
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns import inference, ndarrays
from jobrunner.data.columns.arrow import (
    PAIR_ITEM,
    Float32List,
    array_of,
    binary_column,
    binary_spans,
    decimal_column,
    number_column,
    numbers_of,
    offsets_of,
    struct_of,
    text_column,
)
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.fields import Float32, MapDict, MarkedArray, as_written_row
from jobrunner.data.columns.inference import UNDECODABLE_TEXT
from jobrunner.data.columns.metadata import metadata_of, with_metadata
from jobrunner.data.columns.missing_text import is_text_with_nans, without_nans
from jobrunner.data.columns.ndarrays import NUMPY_SCALARS
from jobrunner.data.columns.object_reuse import IMMUTABLE, MIXED_RESULTS, is_pair, is_row
from jobrunner.data.columns.types import (
    DIGITS_MAX,
    ColumnTypeError,
    Family,
    NoCommonType,
    child_path_of,
    family,
    field_error,
    is_list,
    map_children,
    wider_type,
    with_fields,
)
from jobrunner.support.dates import Standard
from jobrunner.support.error_text import DROP_RECORDS
from jobrunner.support.spec.column_types import (
    COLUMNS_MAX,
    ONE_TYPE,
    SCALE,
    ColumnType,
    describe_conflict,
    merge_row_types,
    merge_types,
    widest_type,
)

if TYPE_CHECKING:
    import numpy.typing as npt

# The number of fields in a struct is limited, because the masters store the schema.
FIELDS_MAX = 4_000

# Arrow cannot read a Parquet file with lists that are nested much more deeply.
NESTING_MAX = 48

# Up to this many fields, one pass for each is the fastest way to transpose rows.
_FEW_FIELDS = 3

_VALIDATED_BYTES_MAX = 1 << 16

_NONE = type(None)
_NARROW_TYPES = ("int8", "int16", "int32", "uint8", "uint16", "uint32", "float16", "float32")
_NUMBER_TYPE_NAMES = {pa.type_for_alias(name).id: name for name in _NARROW_TYPES}
_NUMBER_TYPE_NAMES |= {pa.int64().id: "int", pa.float64().id: "float"}
_SCALARS = IMMUTABLE | NUMPY_SCALARS | {MarkedArray}
_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_DEFAULT_DECIMAL = inference.scalar_arrow_type(f"decimal {SCALE}")

# Marks a type that merges only with itself. Its name and serialized form follow.
_OPAQUE_PREFIX = "arrow "


class InvalidRowError(ColumnTypeError):
    """An item that is not a row. `args[0]` is the item."""

    def __str__(self) -> str:
        item = self.args[0]
        fix = "a row is a dict, a dataclass or a pydantic model"
        if is_pair(item):
            fix = MIXED_RESULTS
        elif item is None:
            fix = DROP_RECORDS
        return f"expected a row, got {item!r:.200} of type {type(item).__name__}: {fix}"


# --- capturing -------------------------------------------------------------------------------------------------------


def capture_rows(items: Iterable[object]) -> list[dict[str, Any]]:
    """Copy rows to dicts that share no mutable object with the originals. Raises InvalidRowError, ColumnTypeError.

    Each row is copied before the iterator advances, so user code may reuse it.
    """
    return list(map(capture_row, items))


def as_dict(row: object) -> dict[str, Any]:
    """Return the fields of a row, which may share objects with it. Raises InvalidRowError."""
    fields: dict[Any, Any] | None = as_written_row(row)
    if fields is None:
        raise InvalidRowError(row)
    return fields


def capture_row(row: object) -> dict[str, Any]:
    fields = row if type(row) is dict else as_dict(row)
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
        for item in value:
            if type(item) not in _SCALARS:
                return kind(map(plain_copy, value))
        return value[:]
    if kind is dict:
        return {name: item if type(item) in _SCALARS else plain_copy(item) for name, item in value.items()}

    if kind is Float32:
        return np.float32(value)
    if kind is MapDict:
        return MapDict(plain_copy(dict(value)), value.encoded_type)
    if kind is np.ndarray and value.dtype.type in NUMPY_SCALARS:
        if value.ndim:
            return np.array(value, value.dtype.type)
        return value[()]
    if kind is Float32List and {float, _NONE}.issuperset(map(type, value)):
        # A list that was read from a float32 vector.
        vector = np.array(value, np.float32)
        # A function may have changed the items.
        if np.array_equal(vector, np.array(value, np.float64), equal_nan=True):
            # NumPy has turned each None into NaN.
            has_nulls = np.isnan(vector).any() and None in value
            return [item if item is None else np.float32(item) for item in value] if has_nulls else vector

    if kind.__name__ in ("NaTType", "NAType"):  # pandas.NaT and pandas.NA.
        return None
    if isinstance(value, Enum):
        return plain_copy(value.value)
    if isinstance(value, UUID):
        return str(value)

    if (row := as_written_row(value)) is not None:
        return plain_copy(row)
    if is_row(value):  # A pydantic RootModel.
        return plain_copy(value.model_dump())
    if (numbers := ndarrays.as_ndarray(value)) is not value:
        return plain_copy(numbers)
    return plain_copy(inference.plain_value(value))


def capture_table(table: pa.Table | pa.RecordBatch) -> Iterable[pa.StructArray]:
    """Yield a copy of a table or record batch as one or more struct arrays. Raises ColumnTypeError."""
    names = table.schema.names
    if len(set(names)) < len(names):
        raise ColumnTypeError(f"the table has several columns named {max(names, key=names.count)!r}")
    if not len(table):
        yield pa.nulls(0, pa.struct(list(table.schema)))
    batches = [table]
    if isinstance(table, pa.Table):
        batches = table.to_batches()
    for batch in filter(len, batches):
        # User code may reuse the memory of a numpy array.
        yield pa.concat_arrays([batch.to_struct_array()])


# --- types -----------------------------------------------------------------------------------------------------------


def row_type(data_type: pa.DataType) -> ColumnType:
    """Return an Arrow type as a column type, such as ["list", "str"]. Encodings, such as dictionaries, are ignored."""
    if data_type.id in _NUMBER_TYPE_NAMES:
        return _NUMBER_TYPE_NAMES[data_type.id]
    if pa.types.is_struct(data_type):
        return {field.name: row_type(field.type) for field in data_type}
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return ["list", row_type(data_type.value_type)]
    if pa.types.is_dictionary(data_type):
        return row_type(data_type.value_type)

    if family(data_type) is Family.TEXT:
        return "str"
    if family(data_type) is Family.BYTES and not pa.types.is_fixed_size_binary(data_type):
        return "bytes"
    if pa.types.is_timestamp(data_type) and data_type.unit == "us" and data_type.tz:
        return f"datetime {data_type.tz}"
    if pa.types.is_decimal128(data_type) and data_type.precision == DIGITS_MAX and data_type.scale:
        return f"decimal {data_type.scale}"
    if not isinstance(data_type, pa.BaseExtensionType):
        type_name = inference.type_of_arrow(data_type)
        if type_name:
            return type_name

    data_type = _without_metadata(data_type)
    serialized = encode_arrow_schema(pa.schema([("", data_type)]))
    return f"{_OPAQUE_PREFIX}{data_type} {serialized}"


def scalar_type(data_type: pa.DataType) -> ColumnType:
    """Return the column type of the Python values of a scalar Arrow type, or "null" if it depends on the values."""
    column_type = row_type(data_type)
    if not isinstance(column_type, str):
        return "null"
    column_type = widest_type(column_type)
    if column_type.startswith(_OPAQUE_PREFIX):
        return "null"
    return column_type


def output_schema(schema: pa.Schema) -> pa.Schema:
    """Return an equal schema with only the metadata that remains valid when the columns are copied to another file."""
    return with_metadata(without_metadata(schema), metadata_of(schema))


def without_metadata(schema: pa.Schema) -> pa.Schema:
    """Return the schema without its metadata, which applies only to the file that the columns came from."""
    return pa.schema(list(_without_metadata(pa.struct(list(schema)))))


def _without_metadata(data_type: pa.DataType) -> pa.DataType:
    """Return an equal type without field ids and other details that equality ignores, but serialization does not."""
    data_type = map_children(data_type, _without_metadata)
    if is_list(data_type):
        return with_fields(data_type, [data_type.value_field.with_name("item")])
    if pa.types.is_map(data_type):
        return with_fields(data_type, [data_type.key_field.with_name("key"), data_type.item_field.with_name("value")])
    return data_type


def arrow_type(kind: ColumnType) -> pa.DataType:
    """Return the Arrow type of a column type. Homogeneous tuples map to lists, others to structs (f0, f1, ...)."""
    if isinstance(kind, dict):
        return pa.struct([(name, arrow_type(item)) for name, item in kind.items()])
    if isinstance(kind, list):
        items = [arrow_type(item) for item in kind[1:]]
        if kind[0] == "list" or (items and all(item == kind[1] for item in kind[1:])):
            return pa.list_(items[0])
        return pa.struct([(f"f{number}", item) for number, item in enumerate(items)])
    if kind.startswith(_OPAQUE_PREFIX):
        return decode_arrow_schema(kind.rpartition(" ")[2]).field(0).type
    if kind in _NARROW_TYPES:
        return pa.type_for_alias(kind)
    return inference.scalar_arrow_type(kind)


def encode_arrow_schema(schema: pa.Schema) -> str:
    return base64.b64encode(schema.serialize()).decode()


def decode_arrow_schema(text: str) -> pa.Schema:
    return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(text)))


def widened(kind: ColumnType, other: ColumnType, path: str = "") -> ColumnType:
    """Return the narrowest column type that can represent the values of both types. Raises ColumnTypeError."""
    merged = merge_row_types(kind, other)
    if merged is None:
        raise ColumnTypeError(f"{describe_conflict(kind, other, path)}; {ONE_TYPE}")
    check_widths(merged, path)
    return merged


def check_widths(kind: ColumnType, path: str = "") -> None:
    """Raise ColumnTypeError if a type has too many fields at any depth, as when dict keys are data."""
    if isinstance(kind, dict):
        _check_width(kind, path)
        for name, item in kind.items():
            check_widths(item, child_path_of(path, name))
    elif isinstance(kind, list):
        for item in kind[1:]:
            check_widths(item, path)


def _check_width(names: Sized, path: str, names_max: int = FIELDS_MAX) -> None:
    if len(names) > names_max:
        raise field_error(path, f"more than {names_max} different names; {_advice_for_names(path)}")


def _advice_for_names(path: str) -> str:
    return "use a list of pairs, or declare a map in schema=" if path else "put data in values, not in names"


# --- Python values to arrays -----------------------------------------------------------------------------------------


def column_of(values: Sequence[object], target: pa.DataType | None = None, path: str = "") -> pa.Array:
    """Convert values to an array of the Arrow type `target`, or else of their own type. Raises ColumnTypeError.

    Undecodable input bytes in strings are kept. Call `check_text` before the array is written to a file.
    """
    kinds = set(map(type, values))
    valid = None
    has_none = _NONE in kinds
    kinds.discard(_NONE)
    # `text_column` is faster with the nulls in place.
    if has_none and kinds != {str}:
        valid = np.frombuffer(bytes(map(is_not, values, repeat(None))), bool)
        values = [value for value in values if value is not None]

    try:
        if not kinds:
            column = pa.nulls(0, target or pa.null())
        elif MapDict in kinds and kinds <= {MapDict, dict}:
            column = _column_of_maps(values, _value_type(target), path)
        elif (storage := ndarrays.tensor_storage(values, target)) is not None:
            column = storage
        elif len(kinds) == 1:
            column = _column_of_class(kinds.pop(), values, _value_type(target), path)
        else:
            column = _mixed_column(values, target, path)
    except UnicodeError as error:
        raise field_error(path, UNDECODABLE_TEXT) from error
    except (pa.ArrowException, OverflowError) as error:
        raise field_error(path, error) from error
    except RecursionError:
        raise _nesting_error(path) from None
    if column.type.num_fields and _depth_of(column.type) > NESTING_MAX + (not path):
        raise _nesting_error(path)

    if valid is not None:
        if is_struct_with_union(column.type):
            raise field_error(path, "a struct that contains a union cannot be None; drop() it, or select() its fields")
        # The index of each value among those that are not None.
        positions = np.maximum(np.cumsum(valid) - 1, 0)
        column = column.take(array_of(positions, pa.int64(), valid))

    if target is None:
        return column
    return conform(column, target, path)


def _depth_of(data_type: pa.DataType) -> int:
    return max((1 + _depth_of(data_type.field(number).type) for number in range(data_type.num_fields)), default=0)


def _nesting_error(path: str) -> ColumnTypeError:
    reason = f"more than {NESTING_MAX} levels of nesting; store such a value as JSON text, or use write_json"
    return field_error(path.partition(".")[0], reason)


def is_struct_with_union(data_type: pa.DataType) -> bool:
    """Return True for a struct that contains a union. It must not be null, because a union has no validity bitmap."""
    if not pa.types.is_struct(data_type):
        return False
    return any(pa.types.is_union(field.type) or is_struct_with_union(field.type) for field in data_type)


def _value_type(target: pa.DataType | None) -> pa.DataType | None:
    """Return the type that Python values take before `conform` encodes them as `target`."""
    if isinstance(target, pa.DictionaryType | pa.RunEndEncodedType):
        return _value_type(target.value_type)
    if isinstance(target, pa.FixedShapeTensorType):
        return None
    if isinstance(target, pa.BaseExtensionType) and target.storage_type.num_fields:
        return _value_type(target.storage_type)
    return target


def check_text(column: pa.Array, path: str = "") -> None:
    """Raise ColumnTypeError if an array has a string that is not valid UTF-8."""
    kind = column.type
    if pa.types.is_struct(kind):
        # One look at the whole type is much faster than one at each field.
        if "string" not in str(kind) or _is_small_and_valid(column):
            return
        for field, child in zip(kind, column.flatten(), strict=True):
            check_text(child, child_path_of(path, field.name))
    elif is_list(kind):
        check_text(column.flatten(), path)
    elif "string" in str(kind) and not _is_ascii(column):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid as error:
            raise field_error(path, UNDECODABLE_TEXT) from error


def _is_small_and_valid(column: pa.Array) -> bool:
    """Check all fields of a few rows in one call, which is faster than a look at each field."""
    if column.get_total_buffer_size() > _VALIDATED_BYTES_MAX:
        return False
    try:
        column.validate(full=True)
    except pa.ArrowInvalid:
        return False
    return True


def _is_ascii(column: pa.Array) -> bool:
    """Return True for strings whose buffer has only ASCII. This is much faster than checking each value."""
    if column.type not in (pa.string(), pa.large_string()):
        return False
    return bool(np.frombuffer(column.buffers()[2] or b"", np.uint8).max(initial=0) < 0x80)


def _column_of_class(kind: type, values: Sequence[Any], target: pa.DataType | None, path: str) -> pa.Array:
    if kind is dict:
        if target is not None and pa.types.is_map(target):
            return _map_column(list(map(dict.items, values)), target, path)
        return struct_of_fields(transpose(values, path, names_max=COLUMNS_MAX), len(values), target, path)
    if kind in (list, tuple) or (kind is np.ndarray and all(map(_is_numeric_array, values))):
        return _sequence_column(kind, values, target, path)

    if kind is MarkedArray:
        column = ndarrays.column_of_marked(values) if target is None else None
        return column_of(list(map(MarkedArray.to_numpy, values)), target, path) if column is None else column

    if kind in NUMPY_SCALARS:
        return _numbers(np.array(values, kind))
    if kind in _BUILDERS and (column := _BUILDERS[kind](values)) is not None:
        return column

    is_pandas_time = kind.__name__ in ("Timestamp", "Timedelta") and kind.__module__.startswith("pandas")
    if is_pandas_time and getattr(target, "unit", "") == "ns":
        time_type = pa.duration("ns")
        if issubclass(kind, datetime):
            truncated = [value.replace(nanosecond=0) for value in values]
            zone = column_of(truncated, None, path).type.tz
            time_type = pa.timestamp("ns", zone)
        return _numbers(np.array([value.value for value in values], np.int64), time_type)

    if kind is Decimal and target is not None and pa.types.is_decimal(target):
        return decimal_column(values, target)
    if kind is Decimal:
        # Most values fit the default scale, so try it before inferring a scale.
        with suppress(pa.ArrowInvalid):
            return decimal_column(values, _DEFAULT_DECIMAL)

    try:
        if kind in inference.PLAIN_CLASSES:
            return _inferred_scalars(kind, values)
        # `plain_copy` would return these values unconverted.
        if kind in IMMUTABLE:
            plain = list(map(inference.plain_value, values))
        else:
            plain = list(map(plain_copy, values))
    except (ColumnTypeError, TypeError, RecursionError) as error:
        raise field_error(path, error) from error
    return column_of(plain, target, path)


def _is_numeric_array(value: npt.NDArray[Any]) -> bool:
    return value.ndim > 0 and value.dtype.type in NUMPY_SCALARS


def _inferred_scalars(kind: type, values: Sequence[Any]) -> pa.Array:
    """Convert scalars whose Arrow type depends on their values, or which are too rare for an entry in `_BUILDERS`."""
    column_type = (
        merge_types(sorted(inference.datetime_types(values)))
        if kind is Standard.datetime
        else inference.type_of(values)
    )
    if column_type is None:
        raise ColumnTypeError("the values have no common type, as for datetimes with and without a time zone")
    if kind is Standard.datetime:
        return _datetimes(values, column_type)
    target = inference.scalar_arrow_type(column_type)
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
    indices_by_class: dict[type, list[int]] = {kind: [] for kind in dict.fromkeys(map(type, values))}
    for number, value in enumerate(values):
        indices_by_class[type(value)].append(number)
    columns = [column_of([values[number] for number in numbers], target, path) for numbers in indices_by_class.values()]
    if target is None:
        merged: ColumnType = "null"
        for column in columns:
            merged = widened(merged, row_type(column.type), path)
        columns = [conform(column, arrow_type(merged), path) for column in columns]
    original_order = np.argsort(np.concatenate(list(indices_by_class.values())))
    return pa.concat_arrays(columns).take(number_column(original_order))


def distinct_names(rows: Sequence[dict[Any, Any]], path: str = "") -> list[Any]:
    """Return the names of all fields. Raises ColumnTypeError if they are data, as each gets a cell in every row."""
    names = list(dict.fromkeys(chain.from_iterable(rows)))
    if len(names) > FIELDS_MAX and len(names) > min(COLUMNS_MAX, FIELDS_MAX + max(map(len, rows))):
        limits = f"{FIELDS_MAX} different names besides those of the widest row, or {COLUMNS_MAX} columns in all"
        raise field_error(path, f"more than {limits}; {_advice_for_names(path)}")
    return names


def field_names(rows: Sequence[dict[Any, Any]], path: str = "", *, names_max: int = FIELDS_MAX) -> list[str]:
    """Return the names of all fields, in the order in which the rows have them. Raises ColumnTypeError."""
    first_row_names = list(rows[0])
    names = distinct_names(rows, path)
    _check_width(names, path, names_max)
    for name in names:
        if not isinstance(name, str):
            raise field_error(path, f"the name {name!r:.100} of type {type(name).__name__}; names must be strings")
    if len(names) == len(first_row_names):
        return first_row_names
    ordered: ColumnType = {}
    for row_names in dict.fromkeys(map(tuple, rows)):
        if not ordered.keys() >= set(row_names):
            ordered = merge_row_types(ordered, dict.fromkeys(row_names, "null"))
    return list(ordered)


def field_values(rows: Sequence[dict[str, Any]], name: str) -> list[Any]:
    """Return a field of each row, or None where it is missing."""
    return list(map(dict.get, rows, repeat(name)))


def transpose(rows: Sequence[dict[Any, Any]], path: str = "", *, names_max: int = FIELDS_MAX) -> dict[str, list[Any]]:
    """Return each field's values by its name, with None where a row lacks the field. Raises ColumnTypeError."""
    _check_width(rows[0], path, names_max)
    if fields := shared_fields(rows):
        return fields
    return {name: field_values(rows, name) for name in field_names(rows, path, names_max=names_max)}


def shared_fields(rows: Sequence[dict[Any, Any]]) -> dict[str, list[Any]] | None:
    """Return each field's values if all dicts have the same strings as names, in the same order, or else None."""
    if not any(rows):
        return {}

    names = list(rows[0])
    if not {str}.issuperset(map(type, names)) or list(chain.from_iterable(rows)) != names * len(rows):
        return None

    if len(names) <= _FEW_FIELDS:
        return {name: list(map(itemgetter(name), rows)) for name in names}

    values = list(chain.from_iterable(map(dict.values, rows)))
    return {name: values[number :: len(names)] for number, name in enumerate(names)}


def struct_of_fields(
    fields: Mapping[str, Sequence[object]], length: int, target: pa.DataType | None, path: str
) -> pa.StructArray:
    targets = {}
    if target is not None and pa.types.is_struct(target):
        targets = {field.name: field.type for field in target}
    columns = {name: field_column(fields[name], targets.get(name), child_path_of(path, name)) for name in fields}
    return struct_of(columns, length)


def field_column(values: Sequence[object], target: pa.DataType | None, path: str) -> pa.Array:
    """Like `column_of`, but NaN is null among text. Only a column that has failed is searched for it."""
    try:
        return column_of(values, target, path)
    except ColumnTypeError:
        is_declared = target is not None and family(_value_type(target) or target) is Family.TEXT
        if (target is not None and not is_declared) or not is_text_with_nans(values, is_declared=is_declared):
            raise
    return column_of(without_nans(values), target, path)


@lru_cache(maxsize=256)
def map_type(encoded_type: bytes) -> pa.MapType:
    """Return the type that a `MapDict` remembers."""
    return pa.ipc.read_schema(pa.py_buffer(encoded_type)).field(0).type


def _column_of_maps(values: Sequence[Any], target: pa.DataType | None, path: str) -> pa.Array:
    """Convert dicts of which some came from a map column. Without a `target`, they get its type if they still fit."""
    if target is not None:
        return _column_of_class(dict, values, target, path)

    encoded_types = sorted({value.encoded_type for value in values if type(value) is MapDict} - {b""})
    if types := list(map(map_type, encoded_types)):
        with suppress(ColumnTypeError, NoCommonType):
            return column_of(values, reduce(wider_type, types), path)

    keys = column_of(list(chain.from_iterable(values)), None, path)
    items = column_of(list(chain.from_iterable(map(dict.values, values))), None, path)
    return _column_of_class(dict, values, pa.map_(keys.type if len(keys) else pa.string(), items.type), path)


def _map_column(values: Sequence[Collection[Any]], target: pa.MapType, path: str) -> pa.Array:
    pairs = list(chain.from_iterable(values))
    if not all(map(is_pair, pairs)):
        raise field_error(path, f"expected a dict or a list of pairs for {target}")
    keys = column_of(list(map(itemgetter(0), pairs)), target.key_type, path)
    if keys.null_count:
        raise field_error(path, "a key of the map is None")
    items = column_of(list(map(itemgetter(1), pairs)), target.item_type, path)

    # `conform` checks the other properties of the type, but ignores the names of a map's fields.
    exact_type = target if target.item_field.name == PAIR_ITEM else None
    return pa.MapArray.from_arrays(_offsets(values), keys, items, exact_type)


def _sequence_column(kind: type, values: Sequence[Any], target: pa.DataType | None, path: str) -> pa.Array:
    """Convert lists, tuples or arrays to lists. Tuples whose items have different types become structs f0, f1 ..."""
    if target is not None and pa.types.is_map(target):
        return _map_column(values, target, path)
    if target == pa.month_day_nano_interval():
        return _interval_column(values, path)

    item_type = None
    if target is not None and is_list(target):
        item_type = target.value_type

    # If all arrays are empty and there is a target type, their dtype is ignored.
    are_alike = kind is np.ndarray and len(ndarrays.axes_of_alike(values)) == 1
    if are_alike and (target is None or any(value.size for value in values)):
        return ndarrays.nested_lists(values)

    if kind is tuple and target is not None and _tuples_fit_struct(values, target):
        return _tuple_column(values, target, path)

    try:
        # A tuple of text and a float is no column of text.
        convert = column_of if kind is tuple else field_column
        items = convert(list(chain.from_iterable(values)), item_type, path)
    except ColumnTypeError:
        if kind is not tuple or item_type is not None or len(set(map(len, values))) > 1:
            raise
        return _tuple_column(values, target, path)
    return pa.ListArray.from_arrays(_offsets(values), items)


def _interval_column(values: Sequence[Sized], path: str) -> pa.Array:
    parts = pa.struct([pa.field(f"f{number}", kind, False) for number, kind in enumerate(("int32", "int32", "int64"))])
    if not _tuples_fit_struct(values, parts):
        raise field_error(path, "expected months, days and nanoseconds for an interval")
    numbers = column_of(list(map(tuple, values)), parts, path)  # type: ignore[arg-type]
    return _numbers(np.rec.fromarrays(list(map(numbers_of, numbers.flatten()))), pa.month_day_nano_interval())


def _tuples_fit_struct(tuples: Sequence[Sized], target: pa.DataType) -> bool:
    return bool(pa.types.is_struct(target)) and set(map(len, tuples)) == {target.num_fields}


def _tuple_column(tuples: Sequence[tuple[object, ...]], target: pa.DataType | None, path: str) -> pa.StructArray:
    fields = {f"f{number}": items for number, items in enumerate(zip(*tuples, strict=True))}
    return struct_of_fields(fields, len(tuples), target, path)


def _offsets(values: Sequence[Sized]) -> pa.Array:
    ends = offsets_of(np.fromiter(map(len, values), np.int64, len(values)))
    return number_column(ends).cast(pa.int32())


def _numbers(numbers: np.ndarray, data_type: pa.DataType | None = None) -> pa.Array:
    return array_of(numbers, data_type or pa.from_numpy_dtype(numbers.dtype))


def _integers(values: Sequence[int]) -> pa.Array | None:
    try:
        return _numbers(np.frombuffer(array("q", values), np.int64))
    except OverflowError:
        return None


def _dates(values: Sequence[date]) -> pa.Array:
    ordinals = np.fromiter(map(date.toordinal, values), np.int32, len(values))
    return _numbers(ordinals - _EPOCH.toordinal(), pa.date32())


def _datetimes(values: Sequence[datetime], kind: ColumnType) -> pa.Array:
    data_type = inference.scalar_arrow_type(kind)
    if kind != "datetime":
        return _microseconds(map(sub, values, repeat(_EPOCH.replace(tzinfo=UTC))), data_type)

    # By way of ISO 8601 text, both loops are native.
    text = msgspec.json.encode(values)
    quotes = np.flatnonzero(np.frombuffer(text, np.uint8) == ord('"'))
    return binary_spans(text, quotes[::2] + 1, quotes[1::2]).view(pa.string()).cast(data_type)


def _microseconds(durations: Iterable[timedelta], data_type: pa.DataType) -> pa.Array:
    return _numbers(np.fromiter(map(floordiv, durations, repeat(_MICROSECOND)), np.int64), data_type)


_BUILDERS: dict[type, Callable[[Sequence[Any]], pa.Array | None]] = {
    str: text_column,
    int: _integers,
    float: lambda values: _numbers(np.frombuffer(array("d", values), np.float64)),
    bool: lambda values: _numbers(np.frombuffer(bytes(values), bool)),
    bytes: binary_column,
    Standard.date: _dates,
}
