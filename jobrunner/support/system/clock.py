"""A replaceable clock interface, and helpers for durations and timestamps.

Use `now()` for waits and deadlines, and `wall_ms()` only for display.
"""

import time
from bisect import bisect_left
from datetime import datetime
from typing import Protocol

_LAST_MS = 253_402_300_799_999  # The end of the year 9999.
_MEDIAN_CHANGE_FACTOR_MAX = 1.2


class Clock(Protocol):
    def now(self) -> float:
        """Return monotonic seconds."""


class SystemClock:
    """The system clock. The method is a direct alias, because event loops call it very frequently."""

    now = staticmethod(time.monotonic)


class DurationCounts:
    """A histogram of durations. `counts` has one bucket per bound in BOUNDS_S, plus an overflow bucket."""

    BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

    def __init__(self) -> None:
        self.counts = [0] * (len(self.BOUNDS_S) + 1)
        self.total_s = 0.0

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(self.BOUNDS_S, seconds)] += 1
        self.total_s += seconds

    def quantile_ms(self, quantile: float) -> float | None:
        """Return the given quantile in milliseconds, rounded up to a bucket bound.

        Return None if the histogram is empty or the quantile is in the overflow bucket.
        """
        remaining = quantile * sum(self.counts)
        for bound_s, count in zip(self.BOUNDS_S, self.counts, strict=False):
            remaining -= count
            if remaining <= 0 and self.total_s:
                return 1000 * bound_s
        return None


def wall_ms() -> int:
    """Return Unix milliseconds. The value may jump."""
    return time.time_ns() // 1_000_000


def rfc3339(unix_ms: int) -> str:
    """Format Unix milliseconds as RFC 3339 in UTC, for example 2026-11-22T21:18:13.042Z.

    Times outside the years 1970 to 9999, which only a faulty clock produces, are clamped to that range.
    """
    unix_ms = min(max(0, unix_ms), _LAST_MS)
    seconds, milliseconds = divmod(unix_ms, 1000)
    return time.strftime("%Y-%m-%dT%H:%M:%S.", time.gmtime(seconds)) + f"{milliseconds:03d}Z"


def parse_rfc3339(text: str) -> int:
    """Parse a timestamp written by `rfc3339` into Unix milliseconds."""
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def update_median(median: float, latest: float) -> float:
    """Update an approximate running median with one more duration.

    A single sample changes the median by at most 20%, so that outliers have little effect.
    """
    return min(max(latest, median / _MEDIAN_CHANGE_FACTOR_MAX), median * _MEDIAN_CHANGE_FACTOR_MAX)
