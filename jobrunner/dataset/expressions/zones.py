"""The offsets of time zones, for vectors of seconds since 1970.

The rules are those of Python's `zoneinfo`, so that a timestamp has the same local time here as in a Python row. Arrow's
own functions ignore daylight saving time after 2037.
"""

import re
from bisect import bisect_left
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import numpy as np

from jobrunner.data.columns.arrow import Mask
from jobrunner.dataset.expressions.arrays import Numbers, fail_where
from jobrunner.dataset.expressions.errors import Mismatch

DAY_S = 86_400

_FIXED_OFFSET = re.compile(r"([+-])([01]\d|2[0-3]):?([0-5]\d)")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
_FIRST_S = (datetime(1, 1, 5, tzinfo=UTC) - _EPOCH) // _SECOND  # Stay within the range of Python's datetime.
_LAST_S = (datetime(9999, 12, 27, tzinfo=UTC) - _EPOCH) // _SECOND


def zone_named(name: str) -> tzinfo:
    """Return the time zone that an Arrow timestamp type names. Raises Mismatch if the name is unknown."""
    if name == "UTC":
        return UTC
    if fixed := _FIXED_OFFSET.fullmatch(name):
        sign, hours, minutes = fixed.groups()
        return timezone(timedelta(hours=int(sign + hours), minutes=int(sign + minutes)))
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise Mismatch(f'the time zone {name!r} is unknown; write one such as "UTC" or "Europe/Paris"') from None


@lru_cache(maxsize=16_384)
def _offset_at(second: int, zone: tzinfo) -> int:
    offset = (_EPOCH + timedelta(seconds=second)).astimezone(zone).utcoffset()
    assert offset is not None
    return offset // _SECOND


def _for_each_distinct(numbers: Numbers, function: Callable[[int], int]) -> Numbers:
    distinct, positions = np.unique(numbers, return_inverse=True)
    results = np.fromiter(map(function, distinct.tolist()), np.int64, len(distinct))
    return results[positions]


def utc_offsets(seconds: Numbers, zone: tzinfo) -> Numbers:
    """Return the seconds by which local time is ahead of UTC at each instant."""
    if isinstance(zone, timezone):
        return np.full(len(seconds), _offset_at(0, zone))
    seconds = np.clip(seconds, _FIRST_S, _LAST_S).astype(np.int64, copy=False)

    def offset_of_day(day: int) -> int:
        offset = _offset_at(day * DAY_S, zone)
        if offset == _offset_at((day + 1) * DAY_S, zone):
            return offset
        return DAY_S  # An impossible offset, which marks a day on which the offset changes.

    offsets = _for_each_distinct(seconds // DAY_S, offset_of_day)
    on_change_day = offsets == DAY_S
    offsets[on_change_day] = _for_each_distinct(seconds[on_change_day], lambda second: _offset_at(second, zone))
    return offsets


def _offsets_around(local_seconds: Numbers, zone: tzinfo) -> tuple[Numbers, Numbers, Mask, Mask]:
    """Return the UTC offsets a day before and a day after each local time, and masks of where each offset applies."""
    local_seconds = np.clip(local_seconds, _FIRST_S, _LAST_S).astype(np.int64, copy=False)
    before = utc_offsets(local_seconds - DAY_S, zone)
    after = utc_offsets(local_seconds + DAY_S, zone)
    fits_before = before == after
    fits_after = fits_before.copy()
    changing = np.flatnonzero(before != after)
    fits_before[changing] = utc_offsets(local_seconds[changing] - before[changing], zone) == before[changing]
    fits_after[changing] = utc_offsets(local_seconds[changing] - after[changing], zone) == after[changing]
    return before, after, fits_before, fits_after


def unique_offsets(local_seconds: Numbers, valid: Mask | None, zone: tzinfo) -> Numbers:
    """Return the UTC offset of each local time. Raises NoResult if clocks skip or repeat the time in a `valid` row."""
    before, after, fits_before, fits_after = _offsets_around(local_seconds, zone)
    is_skipped_or_repeated = (before != after) & (fits_before == fits_after)
    fail_where(is_skipped_or_repeated, valid, f"the clocks of {zone} skip or repeat this local time")
    return np.where(fits_before, before, after)


def first_offsets(local_seconds: Numbers, zone: tzinfo) -> Numbers:
    """Return offsets that map an ambiguous local time to its first occurrence, and a skipped time to the gap's end."""
    before, after, fits_before, fits_after = _offsets_around(local_seconds, zone)

    def offset_in_gap(local: int) -> int:
        instants = range(local - DAY_S, local + DAY_S)
        return local - instants[bisect_left(instants, local, key=lambda second: second + _offset_at(second, zone))]

    offsets = np.where(fits_before, before, after)
    is_skipped = ~(fits_before | fits_after)
    offsets[is_skipped] = _for_each_distinct(local_seconds[is_skipped], offset_in_gap)
    return offsets
