"""The rate limit of a job: one schedule of calls, from which all running attempts reserve short slices.

    attempt ──reserve(wanted)──► agent ──► the leader's CallSchedule
            ◄──"start in 0.12 s and make up to 10 calls, evenly spaced"──

No attempt owns a share of the rate, so the limit holds for any number of attempts, including retries, speculative
attempts, and those on workers that the masters consider lost. Only durations are exchanged, so clocks need not agree.
This is the generic cell rate algorithm (ITU-T I.371) with reservations.
"""

import math
from collections.abc import Callable

import msgspec

SLICE_S = 0.05  # The maximum length of a reservation, and the time for which an unused permit stays valid.
HORIZON_S = 1.0  # No reservation starts later than this, so a new leader knows when its predecessor's have ended.
RATE_MIN, RATE_MAX = 1e-5, 1e9  # Calls per second.
CONCURRENCY_MAX = 10_000


class CallLimits(msgspec.Struct, frozen=True):
    """Limits on the calls of a map function. Functions with the same `group` share one rate limit."""

    concurrency: int = 0  # Calls in flight in each task. 0: the default.
    rate: float = 0.0  # Calls per second in the whole job. 0: unlimited.
    group: int = 0
    is_async_only: bool = False  # The rate limit does not apply to a function that is not async.


class Reservation(msgspec.Struct, frozen=True):
    """Permits for `count` calls, the first of them in `delay_s` seconds. If `count` is 0, ask again at that time."""

    delay_s: float
    count: int


class CallSchedule(msgspec.Struct):
    """The times that have been reserved under one rate limit."""

    free_at: float = -math.inf
    idle_at: float = -math.inf  # When a request last found the schedule free.

    def reserve(self, rate: float, wanted: int, now: float) -> Reservation:
        """Reserve the earliest free times for up to `wanted` calls."""
        delay_s = max(0.0, self.free_at - now)
        if not delay_s:
            self.idle_at = now
        if delay_s > HORIZON_S:
            return Reservation(delay_s - HORIZON_S / 2, 0)
        count = max(1, min(wanted, int(rate * SLICE_S)))
        self.free_at = now + delay_s + count / rate
        return Reservation(delay_s, count)


class RateLimiter:
    """One process's permits. `reserve` takes the number of calls that are wanted, and may block."""

    def __init__(self, rate: float, reserve: Callable[[int], Reservation], clock: Callable[[], float]) -> None:
        self._rate, self._reserve, self._clock = rate, reserve, clock
        self._starts_at = -math.inf
        self._count = 0
        self._next = 0  # The index of the next permit.
        self._used = 0
        self._is_ahead = False  # The caller has been faster than the permits of this reservation.

    def take(self) -> float | None:
        """Take a permit and return 0, or return the seconds until one is due, or None if `renew` must be called."""
        elapsed_s = self._clock() - self._starts_at
        if elapsed_s < 0:
            return -elapsed_s
        if self._next:  # Late permits expire, to prevent bursts. The first is exempt, so that a busy machine proceeds.
            self._next = max(self._next, math.ceil((elapsed_s - SLICE_S) * self._rate))
        if self._next >= self._count:
            return None
        if (delay_s := self._next / self._rate - elapsed_s) > 0:
            self._is_ahead = True
            return delay_s
        self._next += 1
        self._used += 1
        return 0.0

    def renew(self) -> None:
        """Reserve as many calls as the caller is likely to make in one slice. Unused ones are lost to the whole job."""
        wanted = 2 * self._count
        if not self._is_ahead:
            wanted = min(wanted, int(self._used * SLICE_S / max(self._clock() - self._starts_at, 1e-9)))
        reservation = self._reserve(max(1, wanted))
        self._starts_at, self._count = self._clock() + reservation.delay_s, reservation.count
        self._next, self._used, self._is_ahead = 0, 0, False
