"""The rule that says where a task may run. It serves every attempt, whatever resources it requests.

A task never runs on a worker that cannot access its paths or its peers (see apply/access.py). After a failure, it runs
in the first of these that exists, or that the scaler of an elastic cluster may still provide:

1. a machine on which it has not failed;
2. a worker or device on which it has not failed;
3. any worker.

It waits for such a place even while slots are free elsewhere, because a sick worker's slots are always the free ones.
That wait is limited by `worker.retry_wait_ms`. The scaler is asked for the same places (see views/demand.py).
"""

from collections.abc import Container, Iterator, Set

import msgspec

from jobrunner.master.apply.access import barred_workers
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST, plain_request, slots_for, task_resource_request
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.protocol.cluster import SlotKind
from jobrunner.protocol.values import Place, ResourceRequest
from jobrunner.support.backoff import Backoff
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName

TASKS_MAX = 10_000  # Failed tasks tracked per job.
_COMMIT_BACKOFF = Backoff(first_s=0.1, max_s=5.0)

# The longest wait for another place, as a multiple of the first.
_WAIT_FACTOR_MAX = 8

# If more machines than this cannot access a job's paths, the paths are at fault, and no other machine is requested.
_DENIED_MACHINES_MAX = 2


class TaskFailures(msgspec.Struct):
    failed_at: float
    # To blame if the task succeeds elsewhere. Unlike the replicated places, a session ends when its worker restarts.
    sessions: set[SessionId] = msgspec.field(default_factory=set)
    count: int = 0


class FailureTracker:
    """The failures that this leader has seen, with their times on its clock. Their places are replicated."""

    def __init__(self) -> None:
        self._jobs: dict[JobId, dict[tuple[StageName, int], TaskFailures]] = {}

    def __len__(self) -> int:
        return len(self._jobs)

    def add(self, session: SessionId, attempt: AttemptId, now: float) -> None:
        """Record a failure that counts against the task."""
        failures = self.track(attempt.job, attempt.stage, attempt.partition, now)
        failures.sessions.add(session)
        failures.count += 1
        failures.failed_at = now

    def track(self, job: JobId, stage: StageName, partition: int, now: float) -> TaskFailures:
        """Return the record of a failed task. If this leader has none, the task counts as having failed `now`."""
        tasks = self._jobs.setdefault(job, {})
        failures = tasks.get((stage, partition)) or TaskFailures(failed_at=now)
        if len(tasks) < TASKS_MAX:
            tasks[stage, partition] = failures
        return failures

    def of(self, job: JobId, stage: StageName, partition: int) -> set[SessionId]:
        """Return the workers on which a task has failed."""
        failures = self._jobs.get(job, {}).get((stage, partition))
        if failures is None:
            return set()
        return failures.sessions

    def is_paused(self, job: JobId, stage: StageName, now: float) -> bool:
        """Return whether a commit task is backing off, as it does from its second failure on."""
        failures = self._jobs.get(job, {}).get((stage, 0))
        if failures is None or failures.count < 2:
            return False
        return now < failures.failed_at + _COMMIT_BACKOFF.pause_s(failures.count - 2)

    def keep_only(self, jobs: Container[JobId]) -> None:
        for job in [job for job in self._jobs if job not in jobs]:
            del self._jobs[job]


def is_retry(job: JobRecord, stage: StageRecord, partition: int) -> bool:
    """Return whether a task has a history that may keep it off workers which the stage's other tasks can use."""
    return partition in stage.faults or (bool(job.losses) and job.runs_alone(stage, partition))


def open_retries(job: JobRecord, stage: StageRecord) -> Iterator[int]:
    """Yield the open tasks for which `is_retry` holds."""
    for partition in dict.fromkeys((*stage.faults, *job.losses.get(stage.spec.name, ()))):
        if stage.state_of(partition) == TaskState.OPEN and is_retry(job, stage, partition):
            yield partition


class _Constraints(msgspec.Struct, frozen=True):
    """All that the rule needs to know about a task."""

    request: ResourceRequest | None  # None if the task needs no slot, and so fits any worker.
    failed: frozenset[Place]
    barred: frozenset[SessionId]


class _Ruling(msgspec.Struct, frozen=True):
    slot: SlotKind
    excluded: Set[SessionId]
    last_resort: tuple[SessionId, ...] = ()  # The allowed workers, if all of them are avoided for their health.


class PlacementRule:
    """The rule at one moment. It caches its answers, so it must not outlive a change of the state."""

    def __init__(
        self,
        state: MasterState,
        health: WorkerHealth,
        failures: FailureTracker,
        *,
        schedulable: Set[SessionId],
        unavailable: Container[SlotKind] | None,
        retry_wait_s: float,
        now: float,
    ) -> None:
        """`unavailable` has the slots that the scaler cannot provide. It is None if there is no scaler."""
        self._state = state
        self._health = health
        self._failures = failures
        self._schedulable = schedulable
        self._unavailable = unavailable
        self._retry_wait_s = retry_wait_s
        self._now = now
        self._rulings: dict[_Constraints, _Ruling] = {}

    def excluded(self, job: JobRecord, stage: StageRecord, partition: int) -> Set[SessionId]:
        """Return the workers that must not get this task now.

        If all the others are avoided for their health, that avoidance ends, because the task depends on them.
        """
        if not (self._health.avoids_any or is_retry(job, stage, partition)):
            return barred_workers(job, stage, partition)

        ruling = self._ruling(job, stage, partition)
        self._health.release(ruling.last_resort)
        return ruling.excluded

    def slot_for(self, job: JobRecord, stage: StageRecord, partition: int) -> SlotKind:
        """Return the kind of slot in which this task may run now. Unlike `excluded`, it ends no avoidance."""
        return self._ruling(job, stage, partition).slot

    def slot_with_access(self, job: JobRecord, request: ResourceRequest) -> SlotKind:
        """Return the slot to request for a job's new tasks: if possible, not on a machine that lacks its paths."""
        machines = frozenset(Place(worker.session.place.machine) for worker in job.exclusions.denied.values())
        slot = SlotKind(request, machines)
        if len(machines) <= _DENIED_MACHINES_MAX and self._may_be_provided(slot):
            return slot
        return SlotKind(request)

    def is_paused(self, job: JobRecord, stage: StageName) -> bool:
        """Return whether a commit task is backing off after repeated failures."""
        return self._failures.is_paused(job.submit.job, stage, self._now)

    def _ruling(self, job: JobRecord, stage: StageRecord, partition: int) -> _Ruling:
        request = None
        if stage.needs_slot(partition):
            request = plain_request(task_resource_request(job, stage, partition, self._state.assigned.shapes))
        barred = frozenset(barred_workers(job, stage, partition))
        constraints = _Constraints(request, self._failed_places(job, stage, partition), barred)

        if constraints not in self._rulings:
            self._rulings[constraints] = self._decide(constraints)
        return self._rulings[constraints]

    def _failed_places(self, job: JobRecord, stage: StageRecord, partition: int) -> frozenset[Place]:
        """Return the places where a task has failed, or none if it has waited long enough for another."""
        if not is_retry(job, stage, partition):
            return frozenset()

        places = list(stage.faults.get(partition, ()))
        if places:
            failed_at = self._failures.track(job.submit.job, stage.spec.name, partition, self._now).failed_at
            wait_factor = min(2 ** (len(places) - 1), _WAIT_FACTOR_MAX)
            if self._now - failed_at >= wait_factor * self._retry_wait_s:
                places = []

        # Lost workers count against the task too, so a host that keeps crashing could fail the job.
        if job.runs_alone(stage, partition):
            sessions = self._state.sessions
            restarted = (sessions.by_directory.get(loss.directory) for loss in job.losses_of(stage, partition))
            places += [sessions.live[id].place for id in restarted if id is not None]
        return frozenset(places)

    def _decide(self, task: _Constraints) -> _Ruling:
        request = task.request or DEFAULT_REQUEST
        # The common case needs no scan of all workers.
        if not task.failed and any(self._can_run(task, id) for id in self._schedulable):
            return _Ruling(SlotKind(request), task.barred)

        live = self._state.sessions.live
        places = {id: session.place for id, session in live.items() if self._can_run(task, id)}
        machines = frozenset(Place(place.machine) for place in task.failed)
        # The scaler must not offer a worker that is barred anyway.
        barred = {live[id].place for id in task.barred if id in live and live[id].capacity.reserved}
        for avoided in (machines | barred, task.failed | barred, frozenset[Place]()):
            slot = SlotKind(request, avoided)
            allowed = [id for id, place in places.items() if slot.allows(place)]
            if allowed or self._may_be_provided(slot):
                break

        last_resort = tuple(allowed) if all(map(self._health.is_avoided, allowed)) else ()
        return _Ruling(slot, excluded=live.keys() - allowed, last_resort=last_resort)

    def _can_run(self, task: _Constraints, id: SessionId) -> bool:
        """Return whether a worker could run the task once it is idle."""
        session = self._state.sessions.live.get(id)
        if session is None or not session.slots or id in task.barred or self._state.sessions.is_draining(session):
            return False
        return task.request is None or slots_for(task.request, self._state.assigned.shape_of(id)) > 0

    def _may_be_provided(self, slot: SlotKind) -> bool:
        return self._unavailable is not None and slot not in self._unavailable
