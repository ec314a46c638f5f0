"""The option `schema_mode`: the schema that a table has after a job. "merge" adds columns; "overwrite" replaces them.

    the table as the submitter found it + the types of the rows ──► evolved_schema ──► the layout of the job's files
    the table at the commit + that layout ──► next_layout ──► `TableChange.new_layout`

A layout is a table's schema and partitioning. Its `kept_columns`, such as partition keys, cannot be dropped. Tasks and
the committing worker derive the layout independently. They agree because the masters unify the row types of all files.
"""

from functools import reduce
from itertools import count

import pyarrow as pa

from jobrunner.data.columns.types import children, is_tensor
from jobrunner.data.formats.values.known_columns import extend_type
from jobrunner.lakehouse.format.schemas import (
    assign_ids,
    encode_schema,
    field_id,
    map_fields,
    schema_mismatch,
    walk,
    with_children,
)
from jobrunner.lakehouse.format.table import CatalogTableSink, LakehouseTarget, TableLayout, TableSink
from jobrunner.support.errors import SpecError


def conversion_schema(target: LakehouseTarget, row_schema: pa.Schema) -> pa.Schema:
    """Return the schema to which rows are converted. New fields have no ids yet, and may have the type null."""
    stored_schema = with_stored_types(row_schema, target.address.sink)
    if target.schema_mode == "merge":
        nullable = [map_fields(field, lambda inner: inner.with_nullable(True)) for field in stored_schema]
        return _extend_schema(_existing_schema(target), pa.schema(nullable))
    if target.layout is None:
        return stored_schema
    old_fields = {field.name: field for field in target.layout.schema}
    return pa.schema([_overwritten_field(target, field, old_fields.get(field.name)) for field in stored_schema])


def with_stored_types(schema: pa.Schema, sink: TableSink) -> pa.Schema:
    """Convert a schema to the types that the table format stores. Unsupported types are left unchanged."""

    def transform(field: pa.Field) -> pa.Field:
        if is_tensor(field.type):
            lists = reduce(lambda item, _: pa.list_(item), field.type.shape, field.type.value_type)
            return map_fields(field.with_type(lists), transform)
        return pa.field(field.name, sink.stored_type(field.type), field.nullable)

    return pa.schema([map_fields(field, transform) for field in schema])


def schema_problem(schema: pa.Schema, sink: TableSink, *, is_final: bool = True) -> str:
    """Return why a result of `with_stored_types` cannot be the schema of a table, or "".

    Unless `is_final` is set, columns without values are accepted, because other tasks may still infer their types.
    """
    reasons = []
    seen: dict[str, str] = {}
    for path, field in walk(list(schema)):
        other = seen.setdefault(path.lower(), path)
        if other != path:
            reasons.append(
                f"the columns {other!r} and {path!r} differ only in case, which most readers ignore: rename one"
            )
        if field.type in (pa.null(), pa.struct([])):
            if is_final:
                fix = 'declare its type with schema=, or pass schema_mode="merge" to add it once it has a value'
                reasons.append(f"column {path!r} has no values, so its type is unknown: {fix}")
        elif not sink.can_store(field.type):
            reasons.append(
                f"{sink.name} has no type for column {path!r} ({field.type}): convert it to a number or text"
            )
    return "; ".join(reasons)


def _existing_schema(target: LakehouseTarget) -> pa.Schema:
    if target.layout is None:
        return pa.schema([])
    return target.layout.schema


def _extend_schema(base: pa.Schema, other: pa.Schema) -> pa.Schema:
    return pa.schema(list(extend_type(pa.struct(list(base)), pa.struct(list(other)))))


def _overwritten_field(target: LakehouseTarget, new: pa.Field, old: pa.Field | None) -> pa.Field:
    """Return a column of the new schema for schema_mode="overwrite". It keeps its field ids if its type is the same."""
    if old is None:
        return new
    assert target.layout is not None
    if isinstance(target.address.sink, CatalogTableSink) and old.name in target.layout.kept_columns:
        return old
    if new.type in (old.type, pa.null()):
        return old.with_nullable(new.nullable)
    return new


def evolved_schema(target: LakehouseTarget, row_schema: pa.Schema) -> pa.Schema:
    """Return the table's schema after these rows are written. It may have types that a table cannot store."""
    fields = list(conversion_schema(target, row_schema))
    if target.schema_mode == "merge":
        fields = drop_untyped(fields)
    if isinstance(target.address.sink, CatalogTableSink):
        last_id = 0
        if target.layout is not None:
            last_id = target.layout.last_field_id
        fields = assign_ids(fields, count(last_id + 1))
    return pa.schema(fields)


def drop_untyped(fields: list[pa.Field]) -> list[pa.Field]:
    """Recursively drop the fields of unknown type, whose values are all None, [] or {}. A later job may add them."""

    def drop_untyped_children(field: pa.Field) -> pa.Field:
        if not pa.types.is_struct(field.type):
            return field
        return field.with_type(with_children(field.type, _fields_with_known_types(children(field.type))))

    return _fields_with_known_types([map_fields(field, drop_untyped_children) for field in fields])


def _fields_with_known_types(fields: list[pa.Field]) -> list[pa.Field]:
    return [field for field in fields if _has_known_type(field.type)]


def _has_known_type(data_type: pa.DataType) -> bool:
    if pa.types.is_nested(data_type):
        return any(_has_known_type(child.type) for child in children(data_type))
    return not pa.types.is_null(data_type)


def missing_column(layout: TableLayout, schema: pa.Schema) -> str:
    """Return an error message if `schema` lacks a column that the table's metadata refers to, or else ""."""
    ids = {field.name: field_id(field) for field in schema}
    for field in layout.schema:
        if field.name in layout.kept_columns and ids.get(field.name, "missing") != field_id(field):
            return (
                f"the rows lack the column {field.name!r}, which the table's partitioning, sort order or properties "
                "refer to: keep it, or write a new table"
            )
    return ""


def next_layout(target: LakehouseTarget, written: TableLayout, current: TableLayout) -> TableLayout | None:
    """Return the table's new layout after a commit of files with the layout `written`, or None if it is unchanged.

    Raises SpecError if another writer has changed the table so that the files do not fit.
    """
    schema = current.schema
    reason = ""
    if target.schema_mode == "overwrite":
        schema = written.schema
        reason = missing_column(current, schema)
    elif target.schema_mode == "merge":
        schema = _extend_schema(schema, written.schema)
        # A column that another writer has dropped must not come back.
        if target.layout is not None:
            reason = schema_mismatch(list(target.layout.schema), list(current.schema))
    reason = reason or schema_mismatch(list(written.schema), list(schema))
    is_changed = not schema.equals(current.schema, check_metadata=True)
    if is_changed:
        reason = reason or schema_problem(schema, target.address.sink) or _field_id_conflict(target, schema, current)
    if reason:
        raise SpecError(f"{target.address} changed while the job ran, and {reason}: run the job again")
    if not is_changed:
        return None
    return TableLayout(encode_schema(schema), current.partition, current.table_id)


def _field_id_conflict(target: LakehouseTarget, schema: pa.Schema, current: TableLayout) -> str:
    """Return an error message if another writer has assigned a new field's id to a different field, or else ""."""
    first_new_id = 1
    if target.layout is not None:
        first_new_id = target.layout.last_field_id + 1
    current_fields = {(path, field_id(field), field.type.id) for path, field in walk(list(current.schema))}
    for path, field in walk(list(schema)):
        is_taken = first_new_id <= int(field_id(field) or 0) <= current.last_field_id
        if is_taken and (path, field_id(field), field.type.id) not in current_fields:
            return f"it has given the field id of the new column {path!r} to another column"
    return ""
