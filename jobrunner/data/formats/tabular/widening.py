"""One schema for files with different columns, and the conversion of each file's batches to it.

Columns and the fields of structs are matched by name, and are null where they are missing. A conversion never changes a
value: one that does not fit, such as an integer above 2**53 among floats, is an error.
"""

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import cast_bytes, number_column, numbers_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError

UNITS = ("s", "ms", "us", "ns")

_WITHOUT_VIEWS = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}
_DECIMAL128_DIGITS = 38
_DECIMAL256_DIGITS = 76


class NoCommonType(ValueError):
    """No type holds the values of two types."""


class ConversionError(ValueError):
    """A column cannot be converted. The message names it."""


# --- types -----------------------------------------------------------------------------------------------------------


def plain_schema(schema: pa.Schema) -> pa.Schema:
    """Return the schema with `plain_type`s and nullable columns, and without metadata, which a `select` would belie."""
    return pa.schema([pa.field(field.name, plain_type(field.type)) for field in schema])


def plain_type(kind: pa.DataType) -> pa.DataType:
    """Return a type with the same values that pyarrow can take, filter and concatenate."""
    if isinstance(kind, pa.BaseExtensionType):
        storage = plain_type(kind.storage_type)
        if storage == kind.storage_type:
            return kind
        return storage
    if pa.types.is_run_end_encoded(kind):
        return plain_type(kind.value_type)
    if pa.types.is_dictionary(kind):
        index = kind.index_type
        if index.bit_width < 32:  # The dictionaries of several batches together might not fit.
            index = pa.int32()
        return pa.dictionary(index, plain_type(kind.value_type), kind.ordered)
    if pa.types.is_struct(kind):
        return pa.struct(list(map(_plain_field, kind)))
    if pa.types.is_map(kind):
        return pa.map_(_plain_field(kind.key_field), _plain_field(kind.item_field), kind.keys_sorted)
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(_plain_field(kind.value_field), kind.list_size)
    if pa.types.is_large_list(kind) or pa.types.is_large_list_view(kind):
        return pa.large_list(_plain_field(kind.value_field))
    if _is_list(kind):
        return pa.list_(_plain_field(kind.value_field))
    return _WITHOUT_VIEWS.get(kind, kind)


def _plain_field(field: pa.Field) -> pa.Field:
    return pa.field(field.name, plain_type(field.type), field.nullable)


def united_schema(schemas: Iterable[tuple[str, pa.Schema]]) -> pa.Schema:
    """Return the plain schema of all columns in order of appearance, given each file's URL and schema.

    Raises SpecError for a column whose types conflict.
    """
    types: dict[str, pa.DataType] = {}
    origins: dict[str, str] = {}
    previous = pa.schema([])
    for url, schema in schemas:
        if schema.equals(previous):
            continue
        previous = schema
        for field in plain_schema(schema):
            known = types.get(field.name, pa.null())
            try:
                types[field.name] = wider_type(known, field.type)
            except NoCommonType:
                raise SpecError(
                    f"input: column {field.name!r} is {known} in {shown_url(origins[field.name])}, but {field.type} in "
                    f"{shown_url(url)}; omit it with columns=..., or read the files separately and cast it"
                ) from None
            if types[field.name] != known:
                origins[field.name] = url
    return pa.schema(types)


def wider_type(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    """Return a type for the values of two plain types. Raises NoCommonType."""
    if one == other or pa.types.is_null(other):
        return one
    if pa.types.is_null(one):
        return other
    if pa.types.is_dictionary(one):
        return wider_type(one.value_type, other)
    if pa.types.is_dictionary(other):
        return wider_type(one, other.value_type)
    if _is_number(one) and _is_number(other):
        return _wider_number(one, other)
    if pa.types.is_temporal(one) and pa.types.is_temporal(other):
        return _wider_time(one, other)
    if pa.types.is_nested(one) and pa.types.is_nested(other):
        return _wider_nested(one, other)
    both = {one, other}
    if both == {pa.string(), pa.large_string()}:
        return pa.large_string()
    if not (_is_bytes(one) and _is_bytes(other)):
        raise NoCommonType
    if pa.large_binary() in both:
        return pa.large_binary()
    return pa.binary()


def _wider_number(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    both = (one, other)
    if any(map(pa.types.is_floating, both)):
        if any(map(pa.types.is_decimal, both)):
            raise NoCommonType
        if any(map(pa.types.is_integer, both)):  # pandas stores integers as floats in the files where one is missing.
            return pa.float64()
        return max(both, key=lambda kind: kind.bit_width)
    if all(map(pa.types.is_integer, both)):
        common = np.promote_types(str(one), str(other))
        if common.kind == "f":
            raise NoCommonType
        return pa.from_numpy_dtype(common)
    scale = max(getattr(kind, "scale", 0) for kind in both)
    precision = scale + max(map(_whole_digits, both))
    decimal = decimal_with(precision, scale)
    if decimal is None:
        raise NoCommonType
    return decimal


def decimal_with(precision: int, scale: int) -> pa.DataType | None:
    """Return a decimal type of 128 bits, or else of 256, or None if Arrow has none with so many digits."""
    if precision <= _DECIMAL128_DIGITS:
        return pa.decimal128(precision, scale)
    if precision <= _DECIMAL256_DIGITS:
        return pa.decimal256(precision, scale)
    return None


def _whole_digits(kind: pa.DataType) -> int:
    if pa.types.is_decimal(kind):
        return int(kind.precision - kind.scale)
    return len(str(np.iinfo(str(kind)).max))


def _wider_time(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    both = (one, other)
    if all(map(pa.types.is_date, both)):
        return pa.date64()
    if not any(all(map(test, both)) for test in (pa.types.is_timestamp, pa.types.is_time, pa.types.is_duration)):
        raise NoCommonType
    finer = max(both, key=lambda kind: UNITS.index(kind.unit))
    if not pa.types.is_timestamp(finer) or one.tz == other.tz:
        return finer
    if not (one.tz and other.tz):  # A wall-clock time is no instant.
        raise NoCommonType
    return pa.timestamp(finer.unit, "UTC")


def _wider_nested(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        types = {field.name: field.type for field in one}
        for field in other:
            types[field.name] = wider_type(types.get(field.name, pa.null()), field.type)
        return pa.struct(types)
    if pa.types.is_map(one) and pa.types.is_map(other):
        return pa.map_(wider_type(one.key_type, other.key_type), wider_type(one.item_type, other.item_type))
    if not (_is_list(one) and _is_list(other)):
        raise NoCommonType
    item = wider_type(one.value_type, other.value_type)
    if pa.types.is_large_list(one) or pa.types.is_large_list(other):
        return pa.large_list(item)
    return pa.list_(item)


def _is_number(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def _is_bytes(kind: pa.DataType) -> bool:
    return bool(kind in (pa.binary(), pa.large_binary()) or pa.types.is_fixed_size_binary(kind))


def _is_list(kind: pa.DataType) -> bool:
    return hasattr(kind, "value_field") and not pa.types.is_map(kind)


# --- values ----------------------------------------------------------------------------------------------------------


def conform_batch(batch: pa.RecordBatch, schema: pa.Schema, constants: Mapping[str, pa.Scalar] = {}) -> pa.RecordBatch:
    """Return a batch with exactly this schema. `constants` fill the columns that it lacks. Raises ConversionError."""
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = []
    for field in schema:
        if field.name in stored:
            column = stored[field.name]
        elif field.name in constants:
            column = pa.repeat(constants[field.name], len(batch))
        else:
            column = pa.nulls(len(batch), field.type)
        try:
            columns.append(conform(column, field.type))
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
            reason = f"a value of type {column.type} does not fit {field.type}, the type of all files together"
            raise ConversionError(f"column {field.name}: {reason}: {error}") from error
    return batch_of(columns, schema, rows=len(batch))


def batch_of(columns: Sequence[pa.Array], schema: pa.Schema, *, rows: int) -> pa.RecordBatch:
    """Like `pa.RecordBatch.from_arrays`, but a batch without columns has a length too."""
    if columns:
        return pa.RecordBatch.from_arrays(columns, schema=schema)
    return pa.RecordBatch.from_arrays([pa.nulls(rows)], ["rows"]).select([])


def conform(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert an array to a type that `plain_type` and `wider_type` derive from its own. Raises Arrow's errors."""
    found = array.type
    if found == kind:
        return array
    if pa.types.is_null(found):
        return pa.nulls(len(array), kind)
    if isinstance(found, pa.BaseExtensionType):
        return conform(array.storage, kind)
    if pa.types.is_run_end_encoded(found):
        positions = np.arange(array.offset, array.offset + len(array))
        runs = np.searchsorted(numbers_of(array.run_ends), positions, side="right")
        return conform(array.values, kind).take(number_column(runs))
    if pa.types.is_dictionary(found):
        if not pa.types.is_dictionary(kind):
            return conform(array.dictionary, kind).take(array.indices)
        values = conform(array.dictionary, kind.value_type)
        return pa.DictionaryArray.from_arrays(array.indices.cast(kind.index_type), values, ordered=kind.ordered)
    if pa.types.is_struct(found) and pa.types.is_struct(kind):
        return _conform_struct(array, kind)
    if pa.types.is_map(found) and pa.types.is_map(kind):
        children = [conform(array.values.field(0), kind.key_type), conform(array.values.field(1), kind.item_type)]
        entries = pa.StructArray.from_arrays(children, fields=[kind.key_field, kind.item_field])
        return pa.Array.from_buffers(kind, len(array), array.buffers()[:2], offset=array.offset, children=[entries])
    if _is_list(found) and _is_list(kind):
        return _conform_list(array, kind)
    if found in _WITHOUT_VIEWS:
        array = cast_bytes(array, _WITHOUT_VIEWS[found])
    return array.cast(kind)


def _conform_struct(array: pa.StructArray, kind: pa.StructType) -> pa.Array:
    children = []
    for field in kind:
        index = array.type.get_field_index(field.name)
        if index < 0:
            children.append(pa.nulls(len(array), field.type))
        else:
            children.append(conform(array.field(index), field.type))
    return pa.Array.from_buffers(kind, len(array), [_validity(array)], children=children)


def _conform_list(array: pa.Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_fixed_size_list(kind):
        values = conform(array.values, kind.value_type)
        return pa.Array.from_buffers(kind, len(array), array.buffers()[:1], offset=array.offset, children=[values])
    is_valid = numbers_of(array.is_valid()).astype(bool)
    offsets = np.zeros(len(array) + 1, np.int64)
    offsets[1:][is_valid] = numbers_of(array.value_lengths().drop_null())
    column = number_column(np.cumsum(offsets))
    if not pa.types.is_large_list(kind):
        column = column.cast(pa.int32())
    values = conform(array.flatten(), kind.value_type)
    return pa.Array.from_buffers(kind, len(array), [_validity(array), column.buffers()[1]], children=[values])


def _validity(array: pa.Array) -> pa.Buffer | None:
    """Return the bitmap of the valid values, without the array's offset."""
    if not array.null_count:
        return None
    return pa.py_buffer(np.packbits(numbers_of(array.is_valid()), bitorder="little"))
