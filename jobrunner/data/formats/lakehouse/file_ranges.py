"""The range of a column's values in a data file, from what a Delta log or an Iceberg manifest records.

Writers round and truncate their statistics, so each range is widened until it contains all possible values.
"""

import re
import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.formats.lakehouse.scan import stored_bound
from jobrunner.data.formats.tabular.calendars import DAY_US, ZONE_RULES_START_US
from jobrunner.data.formats.tabular.value_ranges import (
    UNKNOWN,
    Bound,
    ValueRange,
    bounds_of,
    checked_bound,
    constant_range,
    value_range,
)

_PHYSICAL_NAME = b"delta.columnMapping.physicalName"
_TEXT_TYPES = (pa.string(), pa.binary())

# This byte never occurs in UTF-8.
_AFTER_ALL_TEXT = b"\xff"

# Spark adds it to a truncated maximum.
_TRUNCATION_SUFFIX = re.compile(b"(\x7f|\xef\xbf\xbd|\xf4\x8f\xbf\xbf)+\\Z")

# A float64 preserves 15 decimal digits.
_EXACT_IN_FLOAT_MAX = 10**15

_FLOAT32_RELATIVE_ERROR = 1e-6
_FLOAT32_ABSOLUTE_ERROR = 1e-37
_MILLISECOND_US = 1_000
_TIME_UNITS = {"year": "Y", "month": "M", "day": "D", "hour": "h"}
_PERIODS_MAX = 1 << 31


# --- Delta -----------------------------------------------------------------------------------------------------------


def delta_ranges(actions: pa.Table, field: pa.Field) -> list[ValueRange]:
    """Return the range of a column of the table for each row of deltalake's add actions."""
    name = _name_in_statistics(actions, field)
    if name is None:
        return [UNKNOWN] * len(actions)
    lows = _statistic(actions, "min", name, field.type)
    highs = _statistic(actions, "max", name, field.type)
    null_counts = _statistic(actions, "null_count", name, pa.int64())
    ranges = []
    for low, high, nulls, rows in zip(lows, highs, null_counts, actions["num_records"].to_pylist(), strict=True):
        if low is not None:
            low = _widen_bound(low, field.type, sign=-1)
        if high is not None:
            high = _widen_bound(high, field.type, sign=1)
        ranges.append(value_range(low=low, high=high, nulls=nulls, rows=rows or 0))
    return ranges


def _name_in_statistics(actions: pa.Table, field: pa.Field) -> str | None:
    """Return a column's name in the statistics. Match by physical name if possible, as columns can be renamed."""
    if "min" not in actions.schema.names:
        return None
    physical_name = (field.metadata or {}).get(_PHYSICAL_NAME)
    for recorded in actions.schema.field("min").type:
        recorded_physical = (recorded.metadata or {}).get(_PHYSICAL_NAME)
        if recorded_physical == physical_name and (physical_name is not None or recorded.name == field.name):
            return str(recorded.name)
    return None


def _statistic(actions: pa.Table, statistic: str, name: str, data_type: pa.DataType) -> list[Any]:
    if statistic in actions.schema.names:
        columns = actions[statistic].combine_chunks()
        index = columns.type.get_field_index(name)
        if index >= 0 and columns.type.field(index).type == data_type:
            return bounds_of(columns.flatten()[index])
    return [None] * len(actions)


def _widen_bound(bound: Any, data_type: pa.DataType, *, sign: int) -> Bound:
    """Lower a minimum (`sign` is -1) or raise a maximum (1) by the largest rounding or truncation error of a writer."""
    if data_type == pa.string():
        if sign < 0:
            return bytes(bound)
        return _TRUNCATION_SUFFIX.sub(b"", bound) + _AFTER_ALL_TEXT
    # The bound may have been written as a float32, before the column was widened.
    if pa.types.is_floating(data_type):
        return float(bound + sign * (abs(bound) * _FLOAT32_RELATIVE_ERROR + _FLOAT32_ABSOLUTE_ERROR))
    # The writer may have rounded the bound to a float.
    if pa.types.is_decimal(data_type):
        if abs(bound) >= _EXACT_IN_FLOAT_MAX:
            return None
        return checked_bound(bound + sign, data_type)

    # The log has only millisecond precision.
    if pa.types.is_timestamp(data_type):
        widened = checked_bound(bound + sign * _MILLISECOND_US, data_type)
        return _widen_if_before_1900(widened, units_per_day=DAY_US, sign=sign)
    if data_type == pa.date32():
        return _widen_if_before_1900(bound, units_per_day=1, sign=sign)
    if pa.types.is_integer(data_type) or data_type == pa.bool_():
        return int(bound)
    return None


def _widen_if_before_1900(bound: int | None, *, units_per_day: int, sign: int) -> int | None:
    """Widen a bound before 1900, which may be in a different calendar from the values that are read."""
    start_of_1900 = ZONE_RULES_START_US // DAY_US * units_per_day
    if bound is None or bound >= start_of_1900:
        return bound
    if sign < 0:
        return None
    return start_of_1900


# --- Iceberg ---------------------------------------------------------------------------------------------------------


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
        return _widen_if_before_1900(number, units_per_day=1, sign=sign)
    if pa.types.is_timestamp(data_type) and data_type.unit == "us":
        return _widen_if_before_1900(number, units_per_day=DAY_US, sign=sign)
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
