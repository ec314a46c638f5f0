"""The range of a column's values in a file or in a whole manifest, from what the table records."""

import struct
from collections.abc import Mapping
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa
from pyiceberg.manifest import DataFile, ManifestFile
from pyiceberg.partitioning import PartitionSpec

from jobrunner.data.formats.tabular.calendars import DAY_US, widen_if_before_1900
from jobrunner.data.formats.tabular.value_ranges import (
    UNKNOWN,
    Bound,
    ValueRange,
    checked_bound,
    constant_range,
    has_bounds,
    value_range,
)
from jobrunner.lakehouse.format.scan import stored_bound

_TEXT_TYPES = (pa.string(), pa.binary())
_TIME_UNITS = {"year": "Y", "month": "M", "day": "D", "hour": "h"}
_PERIODS_MAX = 1 << 31


def file_range(file: DataFile, spec: PartitionSpec, column_id: int, data_type: pa.DataType) -> ValueRange:
    recorded = recorded_range(file, column_id, data_type)
    return _narrow_by_partition(recorded, data_type, _partition_of(file, spec, column_id))


def partition_range(file: DataFile, spec: PartitionSpec, column_id: int, data_type: pa.DataType) -> ValueRange:
    """Return the range that holds for all files in the partition of this one."""
    return _narrow_by_partition(UNKNOWN, data_type, _partition_of(file, spec, column_id))


def _partition_of(file: DataFile, spec: PartitionSpec, column_id: int) -> dict[str, object]:
    return {
        str(partitioning.transform): partition_value(file.partition[position])
        for position, partitioning in enumerate(spec.fields)
        if partitioning.source_id == column_id
    }


def recorded_range(file: DataFile, column_id: int, data_type: pa.DataType) -> ValueRange:
    if not has_bounds(data_type):
        return UNKNOWN
    low = _decode_bound((file.lower_bounds or {}).get(column_id), data_type, sign=-1)
    high = _decode_bound((file.upper_bounds or {}).get(column_id), data_type, sign=1)
    return value_range(low=low, high=high, nulls=(file.null_value_counts or {}).get(column_id), rows=file.record_count)


def manifest_range(file: ManifestFile, spec: PartitionSpec, column_id: int, data_type: pa.DataType) -> ValueRange:
    """Return the range that a manifest list's summary of the manifest's partitions implies."""
    for partitioning, summary in zip(spec.fields, file.partitions or (), strict=False):
        if partitioning.source_id != column_id:
            continue
        transform = str(partitioning.transform)
        nulls = None if summary.contains_null else 0
        # pyiceberg rounds float partition values.
        if transform == "identity" and not pa.types.is_floating(data_type):
            low = _decode_bound(summary.lower_bound, data_type, sign=-1)
            high = _decode_bound(summary.upper_bound, data_type, sign=1)
            return value_range(low=low, high=high, nulls=nulls, rows=0)
        if transform in _TIME_UNITS:
            low = _period_range(_decode_bound(summary.lower_bound, pa.int32(), sign=-1), transform, data_type).low
            high = _period_range(_decode_bound(summary.upper_bound, pa.int32(), sign=1), transform, data_type).high
            return value_range(low=low, high=high, nulls=nulls, rows=0)
    return UNKNOWN


def are_disjoint(first: ValueRange, second: ValueRange) -> bool:
    """Return whether two ranges surely share no value, where null counts as one. Float bounds would ignore NaN."""

    def is_below(high: Any, low: Any) -> bool:
        return isinstance(high, int | bytes) and isinstance(low, int | bytes) and high < low  # type: ignore[operator]

    share_null = first.may_have_nulls and second.may_have_nulls
    return not share_null and (is_below(first.high, second.low) or is_below(second.high, first.low))


def partition_value(value: object) -> object:
    """Return a partition value from a manifest as msgpack can store it."""
    if isinstance(value, Decimal):
        return str(value)
    if isinstance(value, UUID):
        return value.bytes
    return value


def _decode_bound(data: bytes | None, data_type: pa.DataType, *, sign: int) -> Bound:
    """Decode Iceberg's single-value serialization. A value keeps its width when its column is promoted."""
    if data is None:
        return None
    # Writers increment an upper bound when they truncate it, so it remains valid.
    if data_type in _TEXT_TYPES:
        return data
    if pa.types.is_decimal(data_type):
        return checked_bound(int.from_bytes(data, "big", signed=True), data_type)
    if data_type == pa.bool_():
        return int(any(data))

    if len(data) not in (4, 8):
        return None
    if pa.types.is_floating(data_type):
        return float(struct.unpack({4: "<f", 8: "<d"}[len(data)], data)[0])

    number = int.from_bytes(data, "little", signed=True)
    if pa.types.is_integer(data_type):
        return checked_bound(number, data_type)
    if 8 * len(data) != data_type.bit_width:
        return None
    if data_type == pa.date32():
        return widen_if_before_1900(number, units_per_day=1, sign=sign)
    if pa.types.is_timestamp(data_type) and data_type.unit == "us":
        return widen_if_before_1900(number, units_per_day=DAY_US, sign=sign)
    return None


def _narrow_by_partition(recorded: ValueRange, data_type: pa.DataType, partition: Mapping[str, Any]) -> ValueRange:
    """Narrow a column's range by a file's partition values. `partition` maps transform names to these values."""
    # pyiceberg rounds float partition values. See findings/iceberg_doubles_read_as_floats.sh.
    if "identity" in partition and not pa.types.is_floating(data_type):
        return constant_range(stored_bound(partition["identity"], data_type))
    if recorded.low is not None and recorded.high is not None:
        return recorded
    periods = (_period_range(partition.get(transform), transform, data_type) for transform in _TIME_UNITS)
    return next((period for period in periods if period is not UNKNOWN), recorded)


def _period_range(period: object, transform: str, data_type: pa.DataType) -> ValueRange:
    # `period` counts years, months, days or hours since 1970. Old writers were off by one for earlier times.
    if not (isinstance(period, int) and 0 < period < _PERIODS_MAX):
        return UNKNOWN
    unit = _TIME_UNITS[transform]
    if data_type == pa.date32():
        column_unit = "D"
    elif pa.types.is_timestamp(data_type) and data_type.unit == "us":
        column_unit = "us"
    else:
        return UNKNOWN
    start, end = np.array([period, period + 1], f"M8[{unit}]").astype(f"M8[{column_unit}]").view(np.int64).tolist()
    return value_range(low=checked_bound(start, data_type), high=checked_bound(end - 1, data_type), nulls=0, rows=0)
