"""The methods of `.dt`, and conversions between time units. A *tick* is one unit of a temporal type.

Ticks are held as ScaledIntegers: the integers (`units`), a scale of 0, a `bound` on their magnitude, and a `valid`
mask. `units_up_to(bound)` returns the integers in a dtype in which results up to `bound` cannot overflow.
"""

import re
from collections.abc import Callable

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of
from jobrunner.data.columns.types import MOMENTS, Family, family
from jobrunner.data.columns.utc_offsets import DAY_S, utc_offsets
from jobrunner.dataset.expressions.arrays import Numbers
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import (
    Operand,
    ScaledIntegers,
    as_array,
    exact_array,
    scaled_integers,
    to_exact,
)
from jobrunner.dataset.expressions.zones import first_offsets, zone_named

SECOND_NS = 10**9
DAY_NS = DAY_S * SECOND_NS

_HOUR_NS = 3_600 * SECOND_NS
_UNIT_NS = {"ns": 1, "us": 10**3, "ms": 10**6, "s": SECOND_NS}
_PERIOD_NS = {**_UNIT_NS, "m": 60 * SECOND_NS, "h": _HOUR_NS, "d": DAY_NS, "w": 7 * DAY_NS}
_PERIOD_MONTHS = {"mo": 1, "q": 3, "y": 12}
_PERIOD = re.compile(r"([1-9]\d{0,8})([a-z]+)")
_OFFSET_PART = re.compile(r"(\d{1,12})(ns|us|ms|mo|[smhdwqy])")
_FIRST_MONDAY_NS = 4 * DAY_NS  # 1970-01-05, from which weeks are counted.


def tick_ns(data_type: pa.DataType) -> int:
    """Return the nanoseconds in one unit of a temporal type."""
    if pa.types.is_date32(data_type):
        return DAY_NS
    if pa.types.is_date64(data_type):
        return _UNIT_NS["ms"]
    return _UNIT_NS[data_type.unit]


def common_unit(*data_types: pa.DataType) -> str:
    """Return the time unit of a result: microseconds, as in Python, or nanoseconds if an operand has that unit."""
    if any(getattr(data_type, "unit", None) == "ns" for data_type in data_types):
        return "ns"
    return "us"


def convert_ticks(
    ticks: ScaledIntegers, *, source_ns: int, target_ns: int, fix: str = "use .dt.date() or .dt.truncate() first"
) -> ScaledIntegers:
    """Convert ticks of `source_ns` nanoseconds to ticks of `target_ns`. Raises NoResult if digits would be lost."""
    if source_ns >= target_ns:
        return ticks.times(source_ns // target_ns)
    reason = f"the result's unit is too coarse for the value's last digits; {fix}"
    return ticks.divided(target_ns // source_ns, reason)


def floor_ticks(ticks: ScaledIntegers, *, source_ns: int, target_ns: int) -> ScaledIntegers:
    """Convert ticks like `convert_ticks`, but round them down."""
    if source_ns >= target_ns:
        return ticks.times(source_ns // target_ns)
    return scaled_integers(ticks.units // (target_ns // source_ns), 0, ticks.valid)


def ticks_of(operand: Operand, unit: str) -> ScaledIntegers:
    """Convert a temporal operand to a unit that is at least as fine as its own."""
    return to_exact(operand).times(tick_ns(operand.type) // _UNIT_NS[unit])


def as_dates_or_timestamps(array: pa.Array) -> pa.Array:
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.timestamp("us"))
    if family(array.type) is Family.TEXT:
        raise Mismatch("parse the text first, with .str.to_date() or .str.to_datetime()")
    if family(array.type) not in MOMENTS:
        raise Mismatch("the method needs a date or a timestamp")
    return array


def _add_seconds(ticks: ScaledIntegers, seconds: Numbers, data_type: pa.DataType) -> ScaledIntegers:
    per_second = SECOND_NS // tick_ns(data_type)
    bound = ticks.bound + DAY_S * per_second
    return ScaledIntegers(ticks.units_up_to(bound) + seconds * per_second, 0, bound, ticks.valid)


def _seconds(ticks: ScaledIntegers, data_type: pa.DataType) -> Numbers:
    return ticks.units // (SECOND_NS // tick_ns(data_type))


def local_ticks(array: pa.Array) -> ScaledIntegers:
    ticks = to_exact(array)
    if family(array.type) is not Family.INSTANT or array.type.tz == "UTC":
        return ticks
    offsets = utc_offsets(_seconds(ticks, array.type), zone_named(array.type.tz))
    return _add_seconds(ticks, offsets, array.type)


def _days(ticks: ScaledIntegers, data_type: pa.DataType) -> Numbers:
    if pa.types.is_date32(data_type):
        return ticks.units
    days: Numbers = ticks.units // (DAY_NS // tick_ns(data_type))
    return days.astype(np.int64, copy=False)


def months_of_days(days: Numbers) -> Numbers:
    """Convert days since 1970 to whole months since 1970."""
    return days.view("M8[D]").astype("M8[M]").view(np.int64)


def days_of_months(months: Numbers) -> Numbers:
    """Convert months since 1970 to the days since 1970 on which they start."""
    return months.view("M8[M]").astype("M8[D]").view(np.int64)


def _map_days(days: Numbers, function: Callable[[Numbers], Numbers]) -> Numbers:
    """Apply a slow function to days, through a lookup table if their range is smaller than the number of rows."""
    if not len(days):
        return days
    first = int(days.min())
    last = int(days.max())
    if last - first >= len(days):
        return function(days)
    table = function(np.arange(first, last + 1))
    return table.take(days - first)


def _calendar_field(array: pa.Array, function: Callable[[Numbers], Numbers]) -> pa.Array:
    array = as_dates_or_timestamps(array)
    ticks = local_ticks(array)
    return array_of(_map_days(_days(ticks, array.type), function), pa.int64(), ticks.valid)


def year(array: pa.Array) -> pa.Array:
    return _calendar_field(array, lambda days: months_of_days(days) // 12 + 1970)


def month(array: pa.Array) -> pa.Array:
    return _calendar_field(array, lambda days: months_of_days(days) % 12 + 1)


def day(array: pa.Array) -> pa.Array:
    return _calendar_field(array, lambda days: days - days_of_months(months_of_days(days)) + 1)


def weekday(array: pa.Array) -> pa.Array:
    return _calendar_field(array, lambda days: (days - _FIRST_MONDAY_NS // DAY_NS) % 7 + 1)


def quarter(array: pa.Array) -> pa.Array:
    return _calendar_field(array, lambda days: months_of_days(days) % 12 // 3 + 1)


def week(array: pa.Array) -> pa.Array:
    return _calendar_field(array, _iso_weeks)


def _iso_weeks(days: Numbers) -> Numbers:
    # A week belongs to the year of its Thursday, and day 0 is a Thursday.
    thursdays = (days + 3) // 7 * 7
    year_starts = days_of_months(months_of_days(thursdays) // 12 * 12)
    weeks: Numbers = (thursdays - year_starts) // 7 + 1
    return weeks


def clock_field(array: pa.Array, *, unit: str, count: int) -> pa.Array:
    """Return the hour, the minute or the second. `count` is the number of those in the next larger unit."""
    if family(array.type) is Family.DATE:
        raise Mismatch("a date has no hour, minute or second")
    if family(array.type) is not Family.TIME:
        array = as_dates_or_timestamps(array)
    ticks = local_ticks(array)
    numbers = ticks.units // (_PERIOD_NS[unit] // tick_ns(array.type)) % count
    return array_of(numbers.astype(np.int64, copy=False), pa.int64(), ticks.valid)


def date(array: pa.Array) -> pa.Array:
    array = as_dates_or_timestamps(array)
    ticks = local_ticks(array)
    days = scaled_integers(_days(ticks, array.type), 0, ticks.valid)
    return as_array(exact_array(days, pa.date32()))


def truncate(array: pa.Array, *, every: str) -> pa.Array:
    period = _PERIOD.fullmatch(every)
    if period is None or period[2] not in _PERIOD_NS | _PERIOD_MONTHS:
        units = ", ".join([*_PERIOD_NS, *_PERIOD_MONTHS])
        raise Mismatch(f'the period must be a number and one unit, as in "15m"; the units are {units}')
    if family(array.type) is Family.NULL:
        return array

    count = int(period[1])
    unit = period[2]
    data_type = as_dates_or_timestamps(array).type
    local = local_ticks(array)
    if unit in _PERIOD_MONTHS:
        starts = _month_starts(local, data_type, count * _PERIOD_MONTHS[unit])
    else:
        starts = _period_starts(local, data_type, count, unit)

    if family(data_type) is Family.INSTANT and data_type.tz != "UTC":
        zone = zone_named(data_type.tz)
        start_seconds = _seconds(starts, data_type)
        # A local time that occurs twice means its first occurrence.
        offsets = first_offsets(start_seconds, zone)

        # When clocks are set back, an hour occurs twice. For units below a day, keep the input's offset if it applies.
        if unit not in ("d", "w", *_PERIOD_MONTHS):
            input_offsets = utc_offsets(_seconds(to_exact(array), data_type), zone)
            keeps_offset = utc_offsets(start_seconds - input_offsets, zone) == input_offsets
            offsets = np.where(keeps_offset, input_offsets, offsets)
        starts = _add_seconds(starts, -offsets, data_type)

    return as_array(exact_array(starts, data_type))


def _month_starts(ticks: ScaledIntegers, data_type: pa.DataType, months: int) -> ScaledIntegers:
    days = _map_days(_days(ticks, data_type), lambda days: days_of_months(months_of_days(days) // months * months))
    return scaled_integers(days, 0, ticks.valid).times(DAY_NS // tick_ns(data_type))


def _period_starts(ticks: ScaledIntegers, data_type: pa.DataType, count: int, unit: str) -> ScaledIntegers:
    period_ns = count * _PERIOD_NS[unit]
    if tick_ns(data_type) % period_ns == 0:
        return ticks
    if period_ns % tick_ns(data_type):
        raise Mismatch("the period is not a whole number of the type's units; cast() to a finer timestamp first")
    period = period_ns // tick_ns(data_type)
    origin = 0
    if unit == "w":
        origin = _FIRST_MONDAY_NS // tick_ns(data_type)
    bound = ticks.bound + period + origin
    units = ticks.units_up_to(bound)
    return ScaledIntegers((units - origin) // period * period + origin, 0, bound, ticks.valid)


def epoch(array: pa.Array, *, time_unit: str) -> pa.Array:
    array = as_dates_or_timestamps(array)
    ticks = floor_ticks(to_exact(array), source_ns=tick_ns(array.type), target_ns=_PERIOD_NS[time_unit])
    return as_array(exact_array(ticks, pa.int64()))


def from_epoch(array: pa.Array, *, time_unit: str) -> pa.Array:
    data_type = {"d": pa.date32(), "ns": pa.timestamp("ns")}.get(time_unit, pa.timestamp("us"))
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), data_type)
    if family(array.type) is not Family.INTEGER:
        raise Mismatch('it needs integers; for fractions, pass (seconds * 1000).round().cast("int64") and "ms"')

    ticks = to_exact(array).times(_PERIOD_NS[time_unit] // tick_ns(data_type))
    return as_array(exact_array(ticks, data_type))


def convert_time_zone(array: pa.Array, *, time_zone: str) -> pa.Array:
    # Arrow would accept any name.
    zone_named(time_zone)

    array = as_dates_or_timestamps(array)
    if family(array.type) is Family.DATE:
        raise Mismatch('a date has no time zone; .cast("timestamp[us]") it first')
    return array.view(pa.timestamp(array.type.unit, time_zone))


def offset_by(array: pa.Array, *, by: str) -> pa.Array:
    months, days, elapsed_ns = _parse_offset(by)
    if family(array.type) is Family.NULL:
        return array

    data_type = as_dates_or_timestamps(array).type
    if family(data_type) is not Family.DATE:
        data_type = pa.timestamp(common_unit(data_type), data_type.tz)
    elapsed, remainder = divmod(elapsed_ns, tick_ns(data_type))
    if remainder:
        raise Mismatch("the offset is not a whole number of the type's units; cast() to a finer timestamp first")

    ticks = _moved_in_calendar(array, months=months, days=days) if months or days else to_exact(array)
    ticks = ticks.times(tick_ns(array.type) // tick_ns(data_type))
    units = ticks.units_up_to(ticks.bound + abs(elapsed)) + elapsed
    return as_array(exact_array(scaled_integers(units, 0, ticks.valid), data_type))


def _parse_offset(text: str) -> tuple[int, int, int]:
    """Return the months, the calendar days and the elapsed nanoseconds in an offset such as "-1mo12h"."""
    if not re.fullmatch(f"[+-]?({_OFFSET_PART.pattern})+", text):
        units = ", ".join([*_PERIOD_NS, *_PERIOD_MONTHS])
        raise Mismatch(f'the offset must be numbers with units, as in "-1mo" or "1d12h"; the units are {units}')

    months = days = elapsed_ns = 0
    for digits, unit in _OFFSET_PART.findall(text):
        count = -int(digits) if text.startswith("-") else int(digits)
        if unit in _PERIOD_MONTHS:
            months += count * _PERIOD_MONTHS[unit]
        elif unit in ("d", "w"):
            days += count * _PERIOD_NS[unit] // DAY_NS
        else:
            elapsed_ns += count * _PERIOD_NS[unit]
    return months, days, elapsed_ns


def _moved_in_calendar(array: pa.Array, *, months: int, days: int) -> ScaledIntegers:
    """Move times to another date, at the same local time. A day that the new month lacks becomes its last."""

    def days_to_add(old_days: Numbers) -> Numbers:
        old_months = months_of_days(old_days)
        same_days = days_of_months(old_months + months) + old_days - days_of_months(old_months)
        last_days = days_of_months(old_months + months + 1) - 1
        distances: Numbers = np.minimum(same_days, last_days) + days - old_days
        return distances

    local = local_ticks(array)
    added_days = scaled_integers(_map_days(_days(local, array.type), days_to_add), 0, local.valid)
    added = added_days.times(DAY_NS // tick_ns(array.type))
    moved = scaled_integers(local.units_up_to(local.bound + added.bound) + added.units, 0, local.valid)
    if family(array.type) is not Family.INSTANT:
        return moved

    offsets = first_offsets(_seconds(moved, array.type), zone_named(array.type.tz))
    return _add_seconds(moved, -offsets, array.type)
