"""The offsets of time zones, for vectors of seconds since 1970.

The rules are those of Python's `zoneinfo`, so that a timestamp has the same local time here as in a Python row. Arrow's
own functions ignore daylight saving time after 2037: see findings/arrow_summer_time_ends_in_2037.sh.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache

import numpy as np

from jobrunner.data.columns.arrow import Integers

DAY_S = 86_400

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)

# Stay within the range of Python's datetime.
FIRST_S = (datetime(1, 1, 5, tzinfo=UTC) - _EPOCH) // _SECOND

LAST_S = (datetime(9999, 12, 27, tzinfo=UTC) - _EPOCH) // _SECOND


@lru_cache(maxsize=16_384)
def offset_at(second: int, zone: tzinfo) -> int:
    offset = (_EPOCH + timedelta(seconds=second)).astimezone(zone).utcoffset()
    assert offset is not None
    return offset // _SECOND


def for_each_distinct(numbers: Integers, function: Callable[[int], int]) -> Integers:
    distinct, positions = np.unique(numbers, return_inverse=True)
    results = np.fromiter(map(function, distinct.tolist()), np.int64, len(distinct))
    return results[positions]


def utc_offsets(seconds: Integers, zone: tzinfo) -> Integers:
    """Return the seconds by which local time is ahead of UTC at each instant."""
    if isinstance(zone, timezone):
        return np.full(len(seconds), offset_at(0, zone))
    seconds = np.clip(seconds, FIRST_S, LAST_S).astype(np.int64, copy=False)

    def offset_of_day(day: int) -> int:
        offset = offset_at(day * DAY_S, zone)
        if offset == offset_at((day + 1) * DAY_S, zone):
            return offset
        # An impossible offset, which marks a day on which the offset changes.
        return DAY_S

    offsets = for_each_distinct(seconds // DAY_S, offset_of_day)
    on_change_day = offsets == DAY_S
    offsets[on_change_day] = for_each_distinct(seconds[on_change_day], lambda second: offset_at(second, zone))
    return offsets
