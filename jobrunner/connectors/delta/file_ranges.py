"""The range of a column's values in a data file, from what the log records.

Writers round and truncate their statistics, so each range is widened until it contains all possible values.
"""

import re
from typing import Any

import pyarrow as pa

from jobrunner.data.formats.tabular.calendars import DAY_US, widen_if_before_1900
from jobrunner.data.formats.tabular.value_ranges import (
    UNKNOWN,
    Bound,
    ValueRange,
    bounds_of,
    checked_bound,
    value_range,
)

_PHYSICAL_NAME = b"delta.columnMapping.physicalName"

# This byte never occurs in UTF-8.
_AFTER_ALL_TEXT = b"\xff"

# Spark adds it to a truncated maximum.
_TRUNCATION_SUFFIX = re.compile(b"(\x7f|\xef\xbf\xbd|\xf4\x8f\xbf\xbf)+\\Z")

# A float64 preserves 15 decimal digits.
_EXACT_IN_FLOAT_MAX = 10**15

_FLOAT32_RELATIVE_ERROR = 1e-6
_FLOAT32_ABSOLUTE_ERROR = 1e-37
_MILLISECOND_US = 1_000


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
        return widen_if_before_1900(widened, units_per_day=DAY_US, sign=sign)
    if data_type == pa.date32():
        return widen_if_before_1900(bound, units_per_day=1, sign=sign)
    if pa.types.is_integer(data_type) or data_type == pa.bool_():
        return int(bound)
    return None
