"""The Arrow types of the values that `format.py` reads."""

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jobrunner.connectors.avro.writer import logical_type
from jobrunner.data.columns.arrow import batch_of
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import decimal_with

_PRIMITIVES = {
    "null": pa.null(),
    "boolean": pa.bool_(),
    "int": pa.int32(),
    "long": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "bytes": pa.binary(),
    "string": pa.string(),
}
_LOGICAL_TYPES = {
    ("int", "date"): pa.date32(),
    ("int", "time-millis"): pa.time32("ms"),
    ("long", "time-micros"): pa.time64("us"),
    ("long", "timestamp-millis"): pa.timestamp("ms", "UTC"),
    ("long", "timestamp-micros"): pa.timestamp("us", "UTC"),
    ("long", "timestamp-nanos"): pa.timestamp("us", "UTC"),
    ("long", "local-timestamp-millis"): pa.timestamp("ms"),
    ("long", "local-timestamp-micros"): pa.timestamp("us"),
    ("long", "local-timestamp-nanos"): pa.timestamp("us"),
    ("long", "interval"): pa.duration("us"),
    ("fixed", "uuid"): pa.string(),
    ("fixed", "duration"): pa.struct(dict.fromkeys(("months", "days", "milliseconds"), pa.int64())),
}
_NAMED_TYPES = ("record", "error", "enum", "fixed")


class NoArrowType(Exception):
    """An Avro type has no Arrow equivalent."""


def arrow_schema(avro_type: Any, names: Sequence[str] | None) -> pa.Schema:
    """Return the Arrow schema of the fields in `names`, or of all fields if it is None. Raises NoArrowType."""
    if not isinstance(avro_type, dict) or "fields" not in avro_type:
        raise NoArrowType("its values are not records, so they have no columns")
    types = _ArrowTypeMapper(avro_type)
    fields = []
    for field in avro_type["fields"]:
        if names is not None and field["name"] not in names:
            continue
        try:
            fields.append((field["name"], types.arrow_type(field["type"], ())))
        except NoArrowType as error:
            raise NoArrowType(f"column {field['name']}: {error}; omit it with Avro(columns=...)") from None
    return pa.schema(fields)


def batch_of_records(records: Sequence[dict[str, Any]], schema: pa.Schema) -> pa.RecordBatch:
    """Convert decoded records. Raises ValueError."""
    columns = [column_of([record[field.name] for record in records], field.type, field.name) for field in schema]
    return batch_of(columns, len(records), schema)


class _ArrowTypeMapper:
    """A converter of one Avro schema's types. It resolves references to named types, which any field may define."""

    def __init__(self, avro_type: dict[str, Any]) -> None:
        self._definitions: dict[str, list[dict[str, Any]]] = {}  # By name without namespace.
        self._collect(avro_type)

    def _collect(self, avro_type: Any) -> None:
        if isinstance(avro_type, list):
            for branch in avro_type:
                self._collect(branch)
        elif isinstance(avro_type, dict):
            if avro_type["type"] in _NAMED_TYPES:
                self._definitions.setdefault(_short_name(avro_type["name"]), []).append(avro_type)
            self._collect([avro_type.get(key) for key in ("type", "items", "values")])
            self._collect([field["type"] for field in avro_type.get("fields", ())])

    def arrow_type(self, avro_type: Any, enclosing: tuple[int, ...]) -> pa.DataType:
        """Return the Arrow type of an Avro type. `enclosing` has the `id()` of each record type that contains it."""
        if isinstance(avro_type, list):
            branches = {self.arrow_type(branch, enclosing) for branch in avro_type} - {pa.null()}
            return _single_type(branches or {pa.null()}, "Arrow has no type for a union of several types")
        if isinstance(avro_type, str):
            if avro_type in _PRIMITIVES:
                return _PRIMITIVES[avro_type]
            definitions = self._definitions[_short_name(avro_type)]
            candidates = {self.arrow_type(definition, enclosing) for definition in definitions}
            return _single_type(candidates, f"several namespaces have a type {_short_name(avro_type)}")
        return self._complex_type(avro_type, enclosing)

    def _complex_type(self, avro_type: dict[str, Any], enclosing: tuple[int, ...]) -> pa.DataType:
        kind = avro_type["type"]
        logical = logical_type(avro_type)
        if (str(kind), logical) in _LOGICAL_TYPES:
            return _LOGICAL_TYPES[kind, logical]
        if logical == "decimal" and kind in ("bytes", "fixed"):
            return _decimal_type(avro_type)

        if kind == "enum":
            return pa.string()
        if kind == "fixed":
            return pa.binary(avro_type["size"])
        if kind == "array":
            return pa.list_(self.arrow_type(avro_type["items"], enclosing))
        if kind == "map":
            return pa.map_(pa.string(), self.arrow_type(avro_type["values"], enclosing))

        if kind not in ("record", "error"):
            return self.arrow_type(kind, enclosing)
        if id(avro_type) in enclosing:
            raise NoArrowType("Arrow has no type for a record that contains itself")
        ancestors = (*enclosing, id(avro_type))
        return pa.struct([(field["name"], self.arrow_type(field["type"], ancestors)) for field in avro_type["fields"]])


def _decimal_type(avro_type: dict[str, Any]) -> pa.DataType:
    decimal = decimal_with(avro_type["precision"], avro_type.get("scale", 0))
    if decimal is None:
        raise NoArrowType(f"Arrow has no decimals of {avro_type['precision']} digits")
    return decimal


def _single_type(types: set[pa.DataType], reason: str) -> pa.DataType:
    if len(types) > 1:
        raise NoArrowType(reason)
    return types.pop()


def _short_name(name: str) -> str:
    return name.rpartition(".")[2]
