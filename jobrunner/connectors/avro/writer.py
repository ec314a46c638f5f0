"""Writing of Arrow tables as Avro files.

Every union is `["null", T]`. fastavro takes the first branch that accepts a value, so other unions could lose
precision.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal
from itertools import count
from typing import Any, BinaryIO

from jobrunner.connectors.avro.library import fastavro
from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.markers import sync_marker
from jobrunner.data.formats.outputs import CHUNK_PAIRS, BadOutput, RowWriter
from jobrunner.support.error_text import DURATION_FIX

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PRIMITIVES = {
    "null": "null", "bool": "boolean", "int64": "long", "uint32": "long", "float": "float", "double": "double",
    **dict.fromkeys(("int8", "int16", "int32", "uint8", "uint16"), "int"),
    **dict.fromkeys(("string", "large_string", "string_view"), "string"),
    **dict.fromkeys(("binary", "large_binary", "binary_view"), "bytes"),
}  # fmt: skip

AvroType = str | list[object] | dict[str, object]  # A name, a union or a complex type, as in JSON.

# Converts a non-null value for fastavro. None means no conversion.
ValueConverter = Callable[[Any], Any] | None


class AvroRowWriter(RowWriter):
    """A writer of one Avro file. The constructor and the methods raise BadOutput."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema) -> None:
        self._stream = stream
        self._writer: Any = None
        self._schema, self._convert = avro_schema(list(schema))

    def write_batch(self, batch: pa.RecordBatch) -> None:
        # Convert only this many rows to Python objects at a time.
        for start in range(0, len(batch), CHUNK_PAIRS):
            try:
                rows = rows_of(batch.slice(start, CHUNK_PAIRS))
            except RowConversionError as error:
                raise BadOutput(f"Avro: {error}") from error
            write = self._ensure_writer(rows).write
            if self._convert:
                rows = list(map(self._convert, rows))
            for row in rows:
                write(row)

    def close(self) -> None:
        self._ensure_writer([]).flush()

    def _ensure_writer(self, first_rows: list[dict[str, Any]]) -> Any:
        if self._writer is None:
            marker = sync_marker(repr(first_rows).encode())
            self._writer = fastavro.write.Writer(self._stream, self._schema, "deflate", sync_marker=marker)
        return self._writer


def avro_schema(fields: list[pa.Field]) -> tuple[AvroType, ValueConverter]:
    """Return the Avro schema of rows with these fields, and their conversion. Raises BadOutput."""
    return _AvroTypeMapper().map_record(fields, "")


class _AvroTypeMapper:
    """Maps one Arrow schema to Avro. Methods return an Avro type and a value converter, and raise BadOutput."""

    def __init__(self) -> None:
        self._record_numbers = count()  # Records need unique names.

    def map_record(self, fields: list[pa.Field], path: str) -> tuple[AvroType, ValueConverter]:
        name = f"Record{next(self._record_numbers) or ''}"
        avro_fields = []
        converters = dict[str, Any]()
        for field in fields:
            field_path = f"{path}.{field.name}" if path else field.name
            if not _NAME.fullmatch(field.name):
                raise BadOutput(
                    f"field {field_path!r}: Avro names have only ASCII letters, _ and, after the first, digits"
                )
            avro_type, convert = self._map_field(field, field_path)
            avro_field: dict[str, object] = {"name": field.name, "type": avro_type}
            if field.nullable:
                avro_field["default"] = None
            avro_fields.append(avro_field)
            if convert:
                converters[field.name] = convert

        def convert_fields(row: dict[str, Any]) -> dict[str, Any]:
            return row | {name: convert(row[name]) for name, convert in converters.items()}

        schema: AvroType = {"type": "record", "name": name, "fields": avro_fields}
        if not converters:
            return schema, None
        return schema, convert_fields

    def _map_field(self, field: pa.Field, path: str) -> tuple[AvroType, ValueConverter]:
        """Like `_map_type`, but the Avro type and its converter accept None if the field is nullable."""
        avro_type, convert = self._map_type(field.type, path)
        if field.nullable and avro_type != "null":
            avro_type = ["null", avro_type]
        if convert is None:
            return avro_type, None
        return avro_type, lambda value: None if value is None else convert(value)

    def _map_type(self, data_type: pa.DataType, path: str) -> tuple[AvroType, ValueConverter]:
        types = pa.types
        if types.is_struct(data_type):
            return self.map_record(list(data_type), path)

        if types.is_map(data_type) and _PRIMITIVES.get(str(data_type.key_type)) == "string":
            values, convert = self._map_field(data_type.item_field, path)
            map_type: AvroType = {"type": "map", "values": values}
            if convert is None:
                return map_type, None
            return map_type, lambda items: {key: convert(item) for key, item in items.items()}

        if types.is_list(data_type) or types.is_large_list(data_type) or types.is_fixed_size_list(data_type):
            items, convert = self._map_field(data_type.value_field, path)
            array: AvroType = {"type": "array", "items": items}
            if convert is None:
                return array, None
            return array, lambda values: list(map(convert, values))

        if types.is_dictionary(data_type):
            return self._map_type(data_type.value_type, path)
        if types.is_uint64(data_type):
            return _scalar_type(pa.decimal128(20, 0)), Decimal
        if str(data_type) == "extension<arrow.uuid>":
            return {"type": "string", "logicalType": "uuid"}, None
        if types.is_float16(data_type):
            return "float", float
        if scalar := _scalar_type(data_type):
            return scalar, None

        if types.is_duration(data_type):
            raise BadOutput(f"field {path!r}: Avro has no type for a timedelta: {DURATION_FIX}")
        raise BadOutput(f"field {path!r}: Avro has no type for {data_type}")


def _scalar_type(data_type: pa.DataType) -> Any:
    if pa.types.is_decimal(data_type) and 0 <= data_type.scale <= data_type.precision:
        return {"type": "bytes", "logicalType": "decimal", "precision": data_type.precision, "scale": data_type.scale}
    if pa.types.is_timestamp(data_type):
        return {"type": "long", "logicalType": "timestamp-micros" if data_type.tz else "local-timestamp-micros"}
    if pa.types.is_date(data_type):
        return {"type": "int", "logicalType": "date"}
    if pa.types.is_time(data_type):
        return {"type": "long", "logicalType": "time-micros"}
    if pa.types.is_fixed_size_binary(data_type):
        return "bytes"
    return _PRIMITIVES.get(str(data_type))


def logical_type(schema: dict[str, Any]) -> str:
    """Return the logical type of a schema, from Avro's `logicalType` or else from Spark's annotation."""
    return str(schema.get("logicalType") or schema.get("spark.sql.catalyst.type")).partition(" ")[0]
