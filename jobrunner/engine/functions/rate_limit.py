"""The rate limit of a job: one schedule of calls, from which all running attempts reserve short periods.

    attempt ──reserve(count)───► agent ──► the leader's CallSchedule
            ◄──"start in 0.12 s and make up to 10 calls, evenly spaced"──

No attempt owns a share of the rate, so the limit holds for any number of attempts, including retries, speculative
attempts, and those on workers that the masters consider lost. Only durations are exchanged, so clocks need not agree.
This is the generic cell rate algorithm (ITU-T I.371) with reservations.

A permit allows one call. A late call would count towards the following second and could exceed the rate, so a permit
expires soon after it is due. Permits are also spaced slightly wider than the rate requires, to allow for jitter.
"""

import math
from collections.abc import Callable

import msgspec

RESERVATION_S = 0.05  # The maximum length of a reservation of several calls.
MARGIN = 0.05  # The fraction that is added to the interval between permits.

# How late a permit may be used. Below one call per second, this is divided by the rate.
PERMIT_VALID_S = 0.03

# After this many reservations in a row have expired unused, one late call is allowed.
MISSES_MAX = 3

# Reservations start at most this far ahead, so a new leader knows when those of the old leader have ended.
HORIZON_S = 1.0
RATE_MIN, RATE_MAX = 1e-5, 1e9  # Calls per second.
CONCURRENCY_MAX = 10_000

# The default pause before the first retry. Three retries then cover an outage of five seconds.
RETRY_DELAY_S = 1.0

# Each further pause is twice as long, up to this.
RETRY_DELAY_MAX_S = 60.0

# A service's Retry-After can lengthen a pause up to this.
RETRY_AFTER_MAX_S = 300.0


class CallLimits(msgspec.Struct, frozen=True):
    """Limits on the calls of a map function. Functions with the same `group` share one rate limit."""

    concurrency: int = 0  # Calls in flight in each task. 0: the default.
    rate: float = 0.0  # Calls per second in the whole job. 0: unlimited.
    group: int = 0
    is_async_only: bool = False  # The rate limit does not apply to a function that is not async.
    in_threads: bool = False  # The function is not async, so each of its concurrent calls needs a thread.
    retry_delay_s: float = RETRY_DELAY_S
    is_expensive: bool = False  # The option `expensive`. A reduce function may have it too.


class Reservation(msgspec.Struct, frozen=True):
    """Permits for `count` calls, the first of them in `delay_s` seconds. If `count` is 0, ask again at that time."""

    delay_s: float
    count: int


def interval_s(rate: float) -> float:
    """Return the time between two permits."""
    return (1 + MARGIN) / rate


class CallSchedule(msgspec.Struct):
    """The times that have been reserved under one rate limit."""

    free_at: float = -math.inf  # When the last reservation ends.
    idle_at: float = -math.inf  # When a request last found the schedule free.

    def reserve(self, rate: float, requested: int, now: float) -> Reservation:
        """Reserve the earliest free times for up to `requested` calls."""
        delay_s = max(0.0, self.free_at - now)
        if not delay_s:
            self.idle_at = now
        if delay_s > HORIZON_S:
            return Reservation(delay_s - HORIZON_S / 2, 0)
        count = max(1, min(requested, int(rate * RESERVATION_S)))
        self.free_at = now + delay_s + count * interval_s(rate)
        return Reservation(delay_s, count)


class RateLimiter:
    """One process's permits. `reserve` takes the number of calls that are wanted, and may block."""

    def __init__(self, rate: float, reserve: Callable[[int], Reservation], clock: Callable[[], float]) -> None:
        self._interval_s = interval_s(rate)
        self._reserve = reserve
        self._clock = clock
        self._valid_s = PERMIT_VALID_S / min(rate, 1)
        self._misses = 0  # The number of consecutive reservations that expired unused.
        self._starts_at = -math.inf
        self._reserved_permits = 0
        self._next_permit = 0  # An index into the current reservation.
        self._used_permits = 0
        self._has_waited = False  # The caller has had to wait for a permit of this reservation.

    def take(self) -> float | None:
        """Take a permit and return 0, or return the seconds until one is due, or None if `renew` must be called."""
        elapsed_s = self._clock() - self._starts_at
        if elapsed_s < 0:
            return -elapsed_s
        if self._reserved_permits and self._misses < MISSES_MAX:
            self._next_permit = max(self._next_permit, math.ceil((elapsed_s - self._valid_s) / self._interval_s))
        if self._next_permit >= self._reserved_permits:
            return None
        if (delay_s := self._next_permit * self._interval_s - elapsed_s) > 0:
            self._has_waited = True
            return delay_s
        self._next_permit += 1
        self._used_permits += 1
        self._misses = 0
        return 0.0

    def renew(self) -> None:
        """Reserve as many calls as the caller is likely to make in RESERVATION_S. Unused permits are wasted."""
        requested = 2 * self._reserved_permits
        if not self._has_waited:
            elapsed_s = max(self._clock() - self._starts_at, 1e-9)
            requested = min(requested, int(self._used_permits * RESERVATION_S / elapsed_s))
        if self._reserved_permits and not self._used_permits:
            self._misses += 1
        reservation = self._reserve(max(1, requested))
        self._starts_at = self._clock() + reservation.delay_s
        self._reserved_permits = reservation.count
        self._next_permit = 0
        self._used_permits = 0
        self._has_waited = False
