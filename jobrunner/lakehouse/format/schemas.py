"""The Arrow types that Delta and Iceberg can store, and the field ids with which Iceberg identifies columns."""

from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa

from jobrunner.data.columns.types import DIGITS_MAX, children

FIELD_ID = b"PARQUET:field_id"

_STORED_TYPES = {
    pa.large_string(): pa.string(),
    pa.string_view(): pa.string(),
    pa.large_binary(): pa.binary(),
    pa.binary_view(): pa.binary(),
    pa.uint8(): pa.int16(),
    pa.uint16(): pa.int32(),
    pa.uint32(): pa.int64(),
    pa.uint64(): pa.decimal128(20, 0),
    pa.float16(): pa.float32(),
    pa.date64(): pa.date32(),
}
_COMMON_TYPES = (pa.bool_(), pa.int32(), pa.int64(), pa.float32(), pa.float64(), pa.string(), pa.binary(), pa.date32())


def encode_schema(schema: pa.Schema) -> bytes:
    return bytes(schema.remove_metadata().serialize())


def with_children(data_type: pa.DataType, fields: Sequence[pa.Field]) -> pa.DataType:
    """Return a type with its `children` replaced. Lists, strings and binaries get the plain layout (32-bit offsets)."""
    if pa.types.is_map(data_type):
        return pa.map_(fields[0].with_name("key").with_nullable(False), fields[1].with_name("value"))
    if pa.types.is_struct(data_type):
        return pa.struct(fields)
    if pa.types.is_fixed_size_list(data_type):
        return pa.list_(fields[0].with_name("element"), data_type.list_size)
    if fields:
        return pa.list_(fields[0].with_name("element"))
    return {pa.large_string(): pa.string(), pa.large_binary(): pa.binary()}.get(data_type, data_type)


def map_fields(field: pa.Field, transform: Callable[[pa.Field], pa.Field]) -> pa.Field:
    """Apply `transform` to a field and all fields in it, from the inside out."""
    new_children = [map_fields(child, transform) for child in children(field.type)]
    return transform(field.with_type(with_children(field.type, new_children)))


def walk(fields: Sequence[pa.Field], prefix: str = "") -> Iterator[tuple[str, pa.Field]]:
    """Yield the fields at all depths, with their dotted paths."""
    for field in fields:
        yield prefix + field.name, field
        yield from walk(children(field.type), f"{prefix}{field.name}.")


def field_id(field: pa.Field) -> bytes | None:
    return (field.metadata or {}).get(FIELD_ID)


def with_only_ids(schema: pa.Schema) -> pa.Schema:
    """Return a schema from a table's library with 32-bit offsets, and with field ids as its only metadata."""

    def transform(field: pa.Field) -> pa.Field:
        if number := field_id(field):
            return field.with_metadata({FIELD_ID: number})
        return field.remove_metadata()

    return pa.schema([map_fields(field, transform) for field in schema])


def portable_type(data_type: pa.DataType) -> pa.DataType:
    """Return the nearest type that the engines for tables of Parquet files have."""
    if pa.types.is_fixed_size_list(data_type):
        return pa.list_(data_type.value_field)
    if pa.types.is_dictionary(data_type):
        data_type = data_type.value_type
    data_type = _STORED_TYPES.get(data_type, data_type)
    if pa.types.is_timestamp(data_type):
        return pa.timestamp("us", "UTC" if data_type.tz else None)
    if pa.types.is_decimal(data_type) and data_type.precision <= DIGITS_MAX:
        return pa.decimal128(data_type.precision, data_type.scale)
    return data_type


def assign_ids(fields: Sequence[pa.Field], ids: Iterator[int]) -> list[pa.Field]:
    """Assign the missing field ids as Iceberg does for a new table: first to all siblings, then to their children."""
    siblings = [field.with_metadata({FIELD_ID: field_id(field) or str(next(ids))}) for field in fields]
    return [field.with_type(with_children(field.type, assign_ids(children(field.type), ids))) for field in siblings]


def is_portable(data_type: pa.DataType) -> bool:
    if data_type in _COMMON_TYPES or data_type.num_fields or pa.types.is_timestamp(data_type):
        return True
    return bool(pa.types.is_decimal128(data_type) and 0 <= data_type.scale <= data_type.precision)


def schema_mismatch(
    written: Sequence[pa.Field], table: Sequence[pa.Field], prefix: str = "", *, new_column_fix: str = ""
) -> str:
    """Return why files with the fields `written` do not match a table, or "". They may lack nullable fields."""
    written_by_name = {field.name: field for field in written}
    table_names = {field.name for field in table}
    if extra := [name for name in written_by_name if name not in table_names]:
        problem = f"it has no column {prefix + extra[0]!r}"
        return f"{problem}; {new_column_fix}" if new_column_fix else problem

    for field in table:
        path = prefix + field.name
        stored = written_by_name.get(field.name)
        if not field.nullable and (stored is None or stored.nullable):
            return f"its column {path!r} must not be null"
        if stored is None:
            continue

        is_leaf = not field.type.num_fields
        if stored.type.id != field.type.id or (is_leaf and stored.type != field.type):
            return f"its column {path!r} has the type {field.type}, not {stored.type}"
        if field_id(stored) != field_id(field):
            return f"its column {path!r} has another field id"

        nested_reason = schema_mismatch(
            children(stored.type), children(field.type), f"{path}.", new_column_fix=new_column_fix
        )
        if nested_reason:
            return nested_reason
    return ""
