"""Restoration of the logical types that a Parquet footer declares, but that pyarrow ignores.

Spark records its own schema in the footer. Only that schema distinguishes a day-time interval from a number, and an
INT96 instant from a wall-clock time. Using it gives the same values as reading Spark's ORC and Avro files.
Likewise, only the pandas metadata distinguishes fastparquet's durations from times of day.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from jobrunner.data.formats.lazy_imports import arrow_types, pa, pq
from jobrunner.data.formats.tabular.columnar import VARIANT, has_variant
from jobrunner.data.formats.tabular.parquet_calendar import leaf_paths

if TYPE_CHECKING:
    # As in Spark's JSON: a name, or a struct, array, map or user-defined type.
    SparkType = str | dict[str, Any]

_SPARK_SCHEMA = b"org.apache.spark.sql.parquet.row.metadata"
_DAY_TIME_INTERVAL = re.compile(r"interval (day|hour|minute|second)")
# pyarrow reports the annotation of a group only in the text of the schema, which has one indented line for each node.
_COLUMN_LINE = re.compile(r"^  (?=(?:required|optional|repeated) )", re.MULTILINE)
_ANNOTATION = re.compile(r" \((Variant|Interval)(?:\(\d*\))?\)(?: \{|;)$", re.MULTILINE)


class ParquetTypes:
    """The declared types of a file's columns.

    schema:    All columns, with those types.
    restored:  The columns whose type differs from the one that pyarrow reads, and that type.
    undecoded: The columns that contain a type which cannot be restored, and the name of that type.
    paths:     The path of each leaf column, which starts with the name of its top-level column.
    """

    def __init__(self, source: pq.ParquetFile) -> None:
        schema = source.schema_arrow
        self.paths = list(leaf_paths(list(schema)))
        self.undecoded = dict(_annotated_columns(source))
        self.restored: dict[str, pa.DataType] = {}
        declared = _spark_columns(source.metadata.metadata or {})
        durations = pandas_columns(source, "timedelta")
        are_enums = (leaf.converted_type == "ENUM" for leaf in source.schema)
        for field in schema:
            restored = _restored_field(_with_text_enums(field, are_enums), declared.get(field.name, ""))
            if field.name in durations and pa.types.is_time64(field.type):
                restored = field.with_type(pa.duration(field.type.unit))
            if has_variant(restored):
                self.undecoded[field.name] = VARIANT
            elif restored.type != field.type and schema.names.count(field.name) == 1:
                self.restored[field.name] = restored.type
        fields = [field.with_type(self.restored.get(field.name, field.type)) for field in schema]
        self.schema = pa.schema(fields, source.metadata.metadata)

    def restore(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Give the declared types to a batch with any of the file's columns, without copying."""
        if self.restored.keys().isdisjoint(batch.schema.names):
            return batch
        columns = [
            column.view(_without_unread(self.restored[name], column.type)) if name in self.restored else column
            for name, column in zip(batch.schema.names, batch.columns, strict=True)
        ]
        fields = [field.with_type(column.type) for field, column in zip(batch.schema, columns, strict=True)]
        return pa.RecordBatch.from_arrays(columns, schema=pa.schema(fields))


def _without_unread(declared: pa.DataType, read: pa.DataType) -> pa.DataType:
    """Return the `declared` type of a column, with only the nested fields that were `read`."""
    if pa.types.is_struct(read):
        fields = list(declared) if declared.num_fields == read.num_fields else [declared[field.name] for field in read]
    elif pa.types.is_list(read):
        fields = [declared.value_field]
    else:
        return declared if pa.types.is_map(read) or not read.num_fields else read

    pairs = zip(fields, arrow_types.children(read), strict=True)
    return arrow_types.with_fields(
        read, [field.with_type(_without_unread(field.type, other.type)) for field, other in pairs]
    )


_last_types_cache: list[tuple[object, ParquetTypes]] = []


def types_of(source: pq.ParquetFile) -> ParquetTypes:
    """Return a file's types. The previous result is reused if the columns are the same, which is much faster."""
    # ParquetSchema.equals ignores struct and list names, so compare reprs, without the memory address in line one.
    # See findings/pyarrow_schema_equals_ignores_names.sh.
    columns = (repr(source.schema).partition("\n")[2], source.metadata.metadata)
    for last_columns, types in _last_types_cache:
        if last_columns == columns:
            return types
    types = ParquetTypes(source)
    _last_types_cache[:] = [(columns, types)]
    return types


def pandas_columns(source: pq.ParquetFile, family: str) -> set[str]:
    try:
        columns = json.loads(source.metadata.metadata[b"pandas"])["columns"]
        return {column["name"] for column in columns if str(column["pandas_type"]).startswith(family)}
    except KeyError, TypeError, ValueError:
        return set()


def _with_text_enums(field: pa.Field, are_enums: Iterator[bool]) -> pa.Field:
    """Change the type of ENUM leaves from binary to string. Consumes one item of `are_enums` per leaf."""
    stored = getattr(field.type, "storage_type", field.type)
    children = [_with_text_enums(stored.field(number), are_enums) for number in range(stored.num_fields)]
    if not children and next(are_enums, False) and field.type == pa.binary():
        return field.with_type(pa.string())
    if pa.types.is_struct(field.type):
        return field.with_type(pa.struct(children))
    if pa.types.is_map(field.type):
        return field.with_type(pa.map_(*children[0].type, stored.keys_sorted))
    if pa.types.is_list(field.type):
        return field.with_type(pa.list_(children[0]))
    return field


def _annotated_columns(source: pq.ParquetFile) -> Iterator[tuple[str, str]]:
    columns = _COLUMN_LINE.split(str(source.schema))[1:]
    for name, text in zip(source.schema_arrow.names, columns, strict=False):
        if match := _ANNOTATION.search(text):
            yield name, match[1].upper()


def _spark_columns(metadata: dict[bytes, bytes]) -> dict[str, SparkType]:
    try:
        return _spark_fields(json.loads(metadata[_SPARK_SCHEMA]))
    except KeyError, TypeError, ValueError:
        # Spark also ignores a schema that it cannot parse.
        return {}


def _spark_fields(struct: dict[str, Any]) -> dict[str, SparkType]:
    return {field["name"]: field["type"] for field in struct["fields"]}


def _restored_field(field: pa.Field, declared: SparkType) -> pa.Field:
    """Return a field with the type that Spark declares.

    Other programs may copy Spark's schema but change the columns, so it is used only if it matches the stored type.
    """
    stored = field.type
    if isinstance(declared, dict):
        if declared["type"] == "udt":
            return _restored_field(field, declared.get("sqlType", ""))
        return field.with_type(_restored_nested(stored, declared))
    if declared == "variant" and pa.types.is_struct(stored):
        return field.with_metadata({"ARROW:extension:name": "arrow.parquet.variant"})
    if declared == "timestamp" and pa.types.is_timestamp(stored) and stored.tz is None:
        return field.with_type(pa.timestamp(stored.unit, "UTC"))
    if _DAY_TIME_INTERVAL.match(declared) and stored == pa.int64():
        return field.with_type(pa.duration("us"))
    return field


def _restored_nested(stored: pa.DataType, declared: dict[str, Any]) -> pa.DataType:
    if declared["type"] == "struct" and pa.types.is_struct(stored):
        children = _spark_fields(declared)
        return pa.struct([_restored_field(child, children.get(child.name, "")) for child in stored])
    if declared["type"] == "array" and pa.types.is_list(stored):
        return pa.list_(_restored_field(stored.value_field, declared["elementType"]))
    if declared["type"] == "map" and pa.types.is_map(stored):
        key = _restored_field(stored.key_field, declared["keyType"])
        return pa.map_(key, _restored_field(stored.item_field, declared["valueType"]))
    return stored
