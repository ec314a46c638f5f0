"""Dates and timestamps in Parquet files that Spark or Hive wrote in Java's legacy calendar (see `calendars.py`).

pyarrow returns the stored numbers. The footer records which calendar they are in, separately for INT96 timestamps. The
rules are those of Spark's DataSourceUtils.getRebaseSpec.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from jobrunner.data.formats.lazy_imports import arrow, np, pa, pq
from jobrunner.data.formats.tabular.calendars import DAY_US, UTC_NAMES, ZONE_RULES_START_US, from_julian

_Path = tuple[str, ...]  # A column's name, followed by the names of nested fields.
_TICKS_PER_DAY = {"ms": DAY_US // 1_000, "us": DAY_US, "ns": DAY_US * 1_000}


class UncertainTime(ValueError):
    """A timestamp is ambiguous, because it depends on the writer's time zone rules."""


class ParquetCalendar:
    """A converter that rebases the dates and timestamps in a Parquet file's batches to the Gregorian calendar."""

    def __init__(self, source: pq.ParquetFile) -> None:
        metadata = source.metadata.metadata or {}
        self._zone = metadata.get(b"org.apache.spark.timeZone", b"its time zone").decode(errors="replace")
        self._paths: set[_Path] = set()  # The values to convert, and the fields that contain them.
        if legacy_types := _legacy_types(metadata, source.metadata.created_by or ""):
            for path, leaf in zip(leaf_paths(list(source.schema_arrow)), source.schema, strict=True):
                if _stored_type(leaf) in legacy_types:
                    self._paths.update(path[: end + 1] for end in range(len(path)))

    def converts(self, column: str) -> bool:
        """Return True if the stored numbers of a column, and so its statistics, may differ from its values."""
        return (column,) in self._paths

    def restore(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Convert a batch with any of the file's columns. Raises UncertainTime."""
        if not (self._paths and batch.num_columns):
            return batch
        columns = [self._restore(batch.column(index), (name,)) for index, name in enumerate(batch.schema.names)]
        # If the footer's metadata reached another file, its readers would convert the values again.
        return pa.RecordBatch.from_arrays(columns, schema=batch.schema.remove_metadata())

    def _restore(self, array: pa.Array, path: _Path) -> pa.Array:
        data_type = array.type
        if path not in self._paths or array.null_count == len(array):
            return array

        if pa.types.is_struct(data_type):
            children = [self._restore(array.field(index), (*path, field.name)) for index, field in enumerate(data_type)]
            # Old versions of pyarrow abort if a map's entries have a mask.
            mask = array.is_null() if array.null_count else None
            return pa.StructArray.from_arrays(children, fields=list(data_type), mask=mask)

        if array.offset:
            array = pa.concat_arrays([array])
        if data_type.num_fields:
            # A list, or a map, which is a list of entries.
            values = self._restore(array.values, (*path, data_type.field(0).name))
            buffers = array.buffers()[: data_type.num_buffers]
            return pa.Array.from_buffers(data_type, len(array), buffers, children=[values])

        if pa.types.is_date32(data_type):
            days = from_julian(arrow.integers_of(array)).astype(np.int32)
            return arrow.array_of(days, data_type, arrow.validity(array))

        numbers = arrow.integers_of(array)
        per_day = _TICKS_PER_DAY[getattr(data_type, "unit", "ms")]
        if self._zone not in UTC_NAMES and numbers.min() < ZONE_RULES_START_US // DAY_US * per_day:
            raise UncertainTime(
                f"column {path[0]}: has a timestamp before 1900, when Java's rules for {self._zone} differ from "
                "the tz database; omit it with columns=..., or write the file again in Spark's rebase mode CORRECTED"
            )
        return arrow.array_of(from_julian(numbers, per_day=per_day), data_type, arrow.validity(array))


def _legacy_types(metadata: dict[bytes, bytes], created_by: str) -> set[str]:
    """Return the `_stored_type`s whose values are in the legacy calendar."""
    version = metadata.get(b"org.apache.spark.version", b"")
    is_spark_2 = version.startswith(b"2.")
    # Spark < 2.4.1 has no version.
    if not version and b"org.apache.spark.sql.parquet.row.metadata" in metadata:
        is_spark_2 = bool(re.match(r"parquet-mr version 1\.(\d|10)\.", created_by))
    types = set()
    if metadata.get(b"writer.date.proleptic") == b"false":
        types.add("DATE")
    if is_spark_2 or b"org.apache.spark.legacyDateTime" in metadata:
        types |= {"DATE", "TIMESTAMP"}
    if is_spark_2 or version.startswith(b"3.0.") or b"org.apache.spark.legacyINT96" in metadata:
        types.add("INT96")
    return types


def _stored_type(leaf: pq.ColumnSchema) -> str:
    if leaf.physical_type == "INT96":
        return "INT96"
    logical = leaf.logical_type
    is_local = logical.type == "TIMESTAMP" and not json.loads(logical.to_json())["isAdjustedToUTC"]
    if is_local:
        return "TIMESTAMP_NTZ"
    return str(logical.type)


def leaf_paths(fields: list[pa.Field], path: _Path = ()) -> Iterator[_Path]:
    """Yield a path for each of Parquet's columns, in their order."""
    for field in fields:
        data_type = getattr(field.type, "storage_type", field.type)
        children = list(map(data_type.field, range(data_type.num_fields)))
        if children:
            yield from leaf_paths(children, (*path, field.name))
        else:
            yield (*path, field.name)
