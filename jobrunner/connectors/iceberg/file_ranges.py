"""The range of a column's values in a data file, from what a manifest records."""

import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.formats.tabular.calendars import DAY_US, widen_if_before_1900
from jobrunner.data.formats.tabular.value_ranges import (
    UNKNOWN,
    Bound,
    ValueRange,
    checked_bound,
    constant_range,
    value_range,
)
from jobrunner.lakehouse.format.scan import stored_bound

_TEXT_TYPES = (pa.string(), pa.binary())
_TIME_UNITS = {"year": "Y", "month": "M", "day": "D", "hour": "h"}
_PERIODS_MAX = 1 << 31


def iceberg_range(
    data_type: pa.DataType, *, lower: bytes | None, upper: bytes | None, nulls: int | None, rows: int
) -> ValueRange:
    low = _decode_bound(lower, data_type, sign=-1)
    high = _decode_bound(upper, data_type, sign=1)
    return value_range(low=low, high=high, nulls=nulls, rows=rows)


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


def narrow_by_partition(recorded: ValueRange, data_type: pa.DataType, partition: Mapping[str, Any]) -> ValueRange:
    """Narrow a column's range by a file's partition values. `partition` maps transform names to these values."""
    # pyiceberg rounds float partition values. See findings/iceberg_doubles_read_as_floats.sh.
    if "identity" in partition and not pa.types.is_floating(data_type):
        return constant_range(stored_bound(partition["identity"], data_type))
    if recorded.low is not None and recorded.high is not None:
        return recorded
    for transform, unit in _TIME_UNITS.items():
        period = partition.get(transform)
        # `period` counts years, months, days or hours since 1970. Old writers were off by one for earlier times.
        if isinstance(period, int) and 0 < period < _PERIODS_MAX:
            return _period_range(period, unit, data_type)
    return recorded


def _period_range(period: int, unit: str, data_type: pa.DataType) -> ValueRange:
    if data_type == pa.date32():
        column_unit = "D"
    elif pa.types.is_timestamp(data_type) and data_type.unit == "us":
        column_unit = "us"
    else:
        return UNKNOWN
    start, end = np.array([period, period + 1], f"M8[{unit}]").astype(f"M8[{column_unit}]").view(np.int64).tolist()
    return value_range(low=checked_bound(start, data_type), high=checked_bound(end - 1, data_type), nulls=0, rows=0)
