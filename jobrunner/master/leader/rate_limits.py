"""The leader's schedules for the rate limits of jobs (see engine/functions/rate_limit.py).

A rate limit caps the calls per second of a user's function, over all tasks. Tasks reserve times for their calls in a
schedule, which is not replicated. Instead, a new leader grants no calls to a running job until every reservation that
an earlier leader could have made has expired. A job makes no calls while there is no leader.
"""

from collections.abc import Container, Iterable

import msgspec

from jobrunner.engine.functions.rate_limit import HORIZON_S, RESERVATION_S, CallSchedule, Reservation, interval_s
from jobrunner.protocol.worker import RESERVE_TIMEOUT_S, ReserveCalls
from jobrunner.support.ids import JobId

# A shorter backlog is a burst of simultaneous requests, not throttling.
_THROTTLED_BACKLOG_S = 0.25

# A job is reported as throttled for this long after its last delayed reservation.
_THROTTLED_LINGER_S = 2.0


class ThrottledPeriod(msgspec.Struct):
    """A period in which a job's attempts want more than `rate` calls per second."""

    rate: float
    since_ms: int  # Unix time.
    until: float  # Monotonic time, in seconds.


class RateLimits:
    """The schedules of one leadership term, which began at `now`."""

    def __init__(self, now: float) -> None:
        self._elected_at = now
        self._inherited_jobs: set[JobId] | None = None
        self._schedules: dict[JobId, dict[int, CallSchedule]] = {}  # By job and group of functions sharing a limit.
        self._throttled: dict[JobId, ThrottledPeriod] = {}

    def inherit(self, active: Iterable[JobId]) -> None:
        """Record the jobs that an earlier leader may have served. Only the first call has an effect."""
        if self._inherited_jobs is None:
            self._inherited_jobs = set(active)

    def reserve(self, request: ReserveCalls, now: float, wall_ms: int) -> Reservation:
        schedules = self._schedules.setdefault(request.job, {})
        schedule = schedules.get(request.group)
        if schedule is None:
            schedule = schedules[request.group] = CallSchedule()
            if self._inherited_jobs is None or request.job in self._inherited_jobs:
                # The latest time at which a reservation from an earlier leader could end.
                schedule.free_at = (
                    self._elected_at + RESERVE_TIMEOUT_S + HORIZON_S + RESERVATION_S + interval_s(request.rate)
                )
        reservation = schedule.reserve(request.rate, request.wanted, now)
        if reservation.count < request.wanted or now + reservation.delay_s - schedule.idle_at > _THROTTLED_BACKLOG_S:
            period = self.throttling(request.job, now)
            since_ms = period.since_ms if period else wall_ms
            self._throttled[request.job] = ThrottledPeriod(
                request.rate, since_ms, now + reservation.delay_s + _THROTTLED_LINGER_S
            )
        return reservation

    def throttling(self, job: JobId, now: float) -> ThrottledPeriod | None:
        period = self._throttled.get(job)
        if period is not None and now < period.until:
            return period
        return None

    def throttled(self, now: float) -> set[JobId]:
        return {job for job in self._throttled if self.throttling(job, now)}

    def keep_only(self, jobs: Container[JobId]) -> None:
        for job in [job for job in self._schedules if job not in jobs]:
            del self._schedules[job]
            self._throttled.pop(job, None)
