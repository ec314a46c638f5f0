"""Dates and times that were written with Java's legacy classes, as by Hive and Spark.

Those classes use the Julian calendar before 15 October 1582, while Python and Arrow extend the Gregorian calendar
backwards. The same day number is then a different date: 0001-01-01 would be read as 0000-12-30. They also ignore the
offsets that time zones had before 1900. Based on Spark's RebaseDateTime.
"""

from typing import Any

DAY_US = 86_400_000_000

# 1900-01-02 in UTC, by when the year 1900 has begun in every time zone.
ZONE_RULES_START_US = -25_566 * DAY_US

UTC_NAMES = frozenset({"UTC", "GMT", "UCT", "Etc/UTC", "Etc/GMT", "Etc/UCT", "Universal", "Zulu", "Z"})

_GREGORIAN_START = -141_427  # 1582-10-15, in days since 1970.

# 0000-03-01 in the Julian calendar. Years that start in March end with the leap day.
_JULIAN_MARCH_0 = -719_470


def from_julian(ticks: Any, *, per_day: int = 1) -> Any:
    """Rebase a time since 1970 from Java's legacy calendar to the Gregorian calendar, keeping its date.

    `ticks` is an int or an int64 array, with `per_day` ticks in a day. A Julian-only leap day becomes 1 March.
    """
    days = ticks // per_day
    # Four Julian years have 1,461 days.
    year = (4 * (days - _JULIAN_MARCH_0) + 3) // 1_461
    # The calendars agree in the third century, and drift apart by a day in each century year not divisible by 400.
    return ticks + (days < _GREGORIAN_START) * (2 - year // 100 + year // 400) * per_day


def widen_if_before_1900(bound: int | None, *, units_per_day: int, sign: int) -> int | None:
    """Widen a bound before 1900, which may be in a different calendar from the values that are read."""
    start_of_1900 = ZONE_RULES_START_US // DAY_US * units_per_day
    if bound is None or bound >= start_of_1900:
        return bound
    if sign < 0:
        return None
    return start_of_1900
