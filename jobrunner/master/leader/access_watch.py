"""The leader's timers for retrying excluded workers and aborting jobs that no worker can run (see apply/access.py).

A task's *requirement* is the paths and peers that its worker must reach. A job is *stranded* if no live worker meets
one of its requirements. The timers are not replicated: a new leader restarts them.
"""

from collections.abc import Iterator

import msgspec

from jobrunner.master.apply import access
from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state.commands import AnyCommand, GiveUp, Recheck
from jobrunner.master.state.jobs import JobRecord, Requirement
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST
from jobrunner.support.backoff import Backoff
from jobrunner.support.ids import JobId, SessionId

_SCAN_INTERVAL_S = 0.1
_RECHECK_BACKOFF = Backoff(first_s=1.0, max_s=60.0)

# A stranded job's recheck interval, as a fraction of the time it has waited.
_RECHECK_FRACTION = 0.25


class _Timer(msgspec.Struct):
    checked_at: float
    stranded_at: float | None = None  # Since when the job has had a task that no live worker can run.
    unreachable: set[SessionId] = set()  # Workers already reported to `health`.


class AccessMonitor:
    def __init__(self, capacity: WorkerCapacity, health: WorkerHealth) -> None:
        self._capacity = capacity
        self._health = health
        self._timers: dict[JobId, _Timer] = {}
        self._next_scan_at = 0.0

    def proposals(self, state: MasterState, rule: PlacementRule, now: float) -> Iterator[tuple[str, AnyCommand]]:
        """Yield the commands that are due, each with a deduplication key."""
        if now < self._next_scan_at:
            return
        self._next_scan_at = now + _SCAN_INTERVAL_S
        jobs = [job for job in state.active.values() if job.exclusions.has_any]
        self._timers = {job.submit.job: self._timers.get(job.submit.job) or _Timer(now) for job in jobs}
        for job in jobs:
            timer = self._timers[job.submit.job]
            self._update_health(state, job, timer, now)
            if command := _next_command(state, rule, job, timer, now):
                yield f"access {job.submit.job}", command

    def _update_health(self, state: MasterState, job: JobRecord, timer: _Timer, now: float) -> None:
        """Keep all jobs off workers that peers cannot reach, to prevent timeouts, unless a job can run nowhere else."""
        for id in job.exclusions.unreachable:
            if id not in timer.unreachable:
                timer.unreachable.add(id)
                self._health.record_unreachable(id, access.unreachable_row(job, id).reason, now)
        if self._health.avoids_any:
            for stage, needed in access.open_requirements(job):
                if not any(id in self._capacity.slots_of for id in access.eligible_workers(state, job, stage, needed)):
                    self._health.release(access.eligible_workers(state, job, stage, needed))


def _next_command(
    state: MasterState, rule: PlacementRule, job: JobRecord, timer: _Timer, now: float
) -> AnyCommand | None:
    needed = access.unmet_requirement(state, job)
    # The workers that could not access one of the job's paths.
    denied = job.exclusions.denied
    should_recheck = any(not worker.may_retry for worker in denied.values())

    if needed is None:
        timer.stranded_at = None
        pause_s = _RECHECK_BACKOFF.max_s
    else:
        if timer.stranded_at is None:
            timer.stranded_at = timer.checked_at = now
        waited_s = now - timer.stranded_at
        pause_s = min(_RECHECK_BACKOFF.max_s, max(_RECHECK_BACKOFF.first_s, waited_s * _RECHECK_FRACTION))

        if access.has_network_retries(job, needed):
            should_recheck = True
            pause_s = _RECHECK_BACKOFF.pause_s(job.exclusions.network_retries)
        elif waited_s * 1000 >= _timeout_ms(state, rule, job, needed):
            # Let running rechecks finish, but start no more. On a hung mount they would overlap forever.
            if _is_retrying(job):
                return None
            return GiveUp(job.submit.job, job.phase)

    if not should_recheck or now - timer.checked_at < pause_s:
        return None
    timer.checked_at = now
    return Recheck(job.submit.job)


def _timeout_ms(state: MasterState, rule: PlacementRule, job: JobRecord, needed: Requirement) -> int:
    """Return how long a stranded job waits. It waits longer while a worker on another machine may be added."""
    timeout_ms = access.stranded_timeout_ms(state, job, needed)
    slots = [rule.slot_with_access(job, request) for request in (DEFAULT_REQUEST, *job.requests())]
    if not job.ended and all(slot.avoided for slot in slots):
        return max(timeout_ms, job.submit.rules.access_timeout_ms)
    return timeout_ms


def _is_retrying(job: JobRecord) -> bool:
    """Return whether an attempt is running on a worker that may have regained access."""
    retrying = {id for id, worker in job.exclusions.denied.items() if worker.may_retry}
    sessions = (running.session for stage in job.all_stages() for running in stage.attempts())
    return bool(retrying) and any(session in retrying for session in sessions)
