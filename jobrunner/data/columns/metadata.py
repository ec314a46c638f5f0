"""The metadata that gives a column its meaning, such as a tensor's shape, class names or a coordinate system.

Arrow stores it in fields, while Hugging Face and GeoParquet each store one JSON document in the schema. This module
splits the metadata by column, so that it can follow a column through renames and joins. Batches do not carry it.
"""

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.types import children, with_fields
from jobrunner.support.errors import SpecError

# The names or positions that lead from a column to a nested field.
FieldPath = tuple[str | int, ...]

ColumnMetadata = dict[tuple[FieldPath, bytes], bytes]  # Maps (field path, metadata key) to the metadata value.

_FEATURE = ((), b"jobrunner:feature")
_GEOMETRY = ((), b"jobrunner:geometry")
_PRIMARY_GEOMETRY = ((), b"jobrunner:primary")
_DESCRIPTIONS_BY_KEY = {
    _FEATURE[1]: "Hugging Face features or classes",
    _GEOMETRY[1]: "coordinate systems or geometry encodings",
    b"ARROW:extension:name": "extension types",
    b"ARROW:extension:metadata": "extension type parameters, such as shapes or coordinate systems",
}
_STORAGE_KEYS = (b"PARQUET:", b"iceberg.", b"delta.", b"_PL_")  # Prefixes of keys that apply only to the source file.
_PLAIN_FEATURES = ("Value", "List", "LargeList", "Sequence")  # Hugging Face features that only repeat the Arrow type.
_MALFORMED_ERRORS = (KeyError, TypeError, ValueError, AttributeError)


def metadata_of(schema: pa.Schema) -> dict[str, ColumnMetadata]:
    """Return the metadata of each column that remains valid for any subset of its rows."""
    columns = {field.name: dict(_entries(field, ())) for field in schema if not pa.types.is_null(field.type)}
    with suppress(*_MALFORMED_ERRORS):
        for name, feature in json.loads(schema.metadata[b"huggingface"])["info"]["features"].items():
            if name in columns and not _is_plain_feature(feature):
                columns[name][_FEATURE] = json.dumps(feature).encode()
    with suppress(*_MALFORMED_ERRORS):
        geo = json.loads(schema.metadata[b"geo"])
        for name in geo["columns"].keys() & columns.keys():
            stored = geo["columns"][name]
            row_independent = {key: stored[key] for key in ("encoding", "crs", "edges", "epoch") if key in stored}
            columns[name][_GEOMETRY] = json.dumps({**row_independent, "geometry_types": []}).encode()
        columns[geo["primary_column"]][_PRIMARY_GEOMETRY] = b""
    return columns


def has_semantic_metadata(column: ColumnMetadata) -> bool:
    """Return whether a column's values cannot be interpreted without its metadata."""
    return any(key in _DESCRIPTIONS_BY_KEY for _, key in column)


def _inner_fields(field: pa.Field, path: FieldPath) -> Iterator[tuple[pa.Field, FieldPath]]:
    for position, child in enumerate(children(field.type)):
        yield child, (*path, child.name if pa.types.is_struct(field.type) else position)


def _entries(field: pa.Field, path: FieldPath) -> Iterator[tuple[tuple[FieldPath, bytes], bytes]]:
    for key, value in (field.metadata or {}).items():
        if not key.startswith(_STORAGE_KEYS):
            yield (path, key), value
    for child, child_path in _inner_fields(field, path):
        yield from _entries(child, child_path)


def _is_plain_feature(feature: object) -> bool:
    if isinstance(feature, dict):
        return feature.get("_type", "Value") in _PLAIN_FEATURES and all(map(_is_plain_feature, feature.values()))
    return not isinstance(feature, list) or all(map(_is_plain_feature, feature))


def with_metadata(schema: pa.Schema, metadata: Mapping[str, ColumnMetadata]) -> pa.Schema:
    """Return the schema with exactly this metadata, in the places where other libraries look for it."""
    columns = {name: metadata.get(name, {}) for name in schema.names}
    features = {name: json.loads(column[_FEATURE]) for name, column in columns.items() if _FEATURE in column}
    geometries = {name: json.loads(column[_GEOMETRY]) for name, column in columns.items() if _GEOMETRY in column}
    documents = {}
    if features:
        documents["huggingface"] = json.dumps({"info": {"features": features}})
    if geometries:
        primary = max(geometries, key=lambda name: _PRIMARY_GEOMETRY in columns[name])
        documents["geo"] = json.dumps({"version": "1.1.0", "primary_column": primary, "columns": geometries})
    return pa.schema([_annotated(field, (), columns[field.name]) for field in schema], documents or None)


def _annotated(field: pa.Field, path: FieldPath, column: ColumnMetadata) -> pa.Field:
    entries = {key: value for (entry_path, key), value in column.items() if entry_path == path}
    field_metadata = {key: value for key, value in entries.items() if not key.startswith(b"jobrunner:")}
    kind = field.type
    if column:
        kind = with_fields(kind, [_annotated(child, subpath, column) for child, subpath in _inner_fields(field, path)])
    return pa.field(field.name, kind, field.nullable, field_metadata or None)


def common_metadata(name: str, sources: Sequence[tuple[str, ColumnMetadata]]) -> ColumnMetadata:
    """Return the entries that all sources of a column share. Raises SpecError if they give it different meanings."""
    common = {}
    for entry in dict.fromkeys(entry for _, column in sources for entry in column):
        meaning = _DESCRIPTIONS_BY_KEY.get(entry[1])
        origins = {column[entry]: origin for origin, column in sources if entry in column}
        first, *others = origins
        differing = [origins[value] for value in others if _normalize_metadata(value) != _normalize_metadata(first)]
        lacking = [origin for origin, column in sources if entry not in column]
        if meaning and differing:
            raise SpecError(
                f"the column {name!r} has different {meaning} in {origins[first]} and {differing[0]}; "
                "leave it out with columns=, or convert it in each source before they are combined"
            )
        if meaning and lacking:
            logging.getLogger(__name__).warning("the column %r loses its %s: %s has none", name, meaning, lacking[0])
        if not differing and not lacking:
            common[entry] = first
    return common


def _normalize_metadata(value: bytes) -> object:
    """Normalize metadata for comparison, dropping details that vary by writer, such as an EPSG code's description."""

    def normalize(fields: dict[str, Any]) -> object:
        if str(fields.get("type")).endswith("CRS") and "id" in fields:
            return "{authority}:{code}".format_map(fields["id"])
        defaults = [("id", None), ("edges", "planar"), ("crs", "OGC:CRS84"), ("crs", "EPSG:4326")]
        return {key: member for key, member in fields.items() if (key, member) not in defaults}

    with suppress(*_MALFORMED_ERRORS):
        return json.loads(value, object_hook=normalize)
    return value
