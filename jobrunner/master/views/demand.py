"""Input for the scaler of an elastic cluster: the slots that jobs could use, and the workers that they need."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from jobrunner.master.leader.controller import Controller
from jobrunner.master.scheduling.fair_share import job_weights
from jobrunner.master.scheduling.placement_rule import PlacementRule, open_retries
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST, count_requests
from jobrunner.master.views.wait_reasons import WaitReason, with_wait_reason
from jobrunner.master.views.worker_status import outputs_needed
from jobrunner.protocol.client import JobState, WorkRetention
from jobrunner.protocol.cluster import Shortage, SlotDemand, SlotKind, WorkerUsage
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.ids import SessionId

# How long a failed job's workers are kept, to preserve its logs and finished work.
FAILURE_KEPT_MS = 900_000

# Kinds of slots in one message. The others are listed once these have been served.
_KINDS_MAX = 256


def slot_demand(state: MasterState, leader: Controller, *, now: float, now_ms: int) -> SlotDemand:
    """Return the current demand. `now` is the leader's monotonic time in seconds, and `now_ms` the Unix time."""
    rule = leader.placement_rule(state, now)
    demands = {id: _demand_of(state, job, rule) for id, job in state.active.items()}
    tasks = Counter[SlotKind]()
    for demand in demands.values():
        tasks.update(demand)
    tasks.update(leader.speculative_demand(state, rule, now))

    # The stages of a single job need no shares: it has to run all of them anyway.
    competing = [state.active[id].submit for id, demand in demands.items() if demand]
    weights = defaultdict[ResourceRequest, float](float)
    if len(competing) > 1:
        for id, weight in job_weights(competing, leader.sharing).items():
            for kind, count in demands[id].items():
                weights[kind.request] += weight * count / demands[id].total()

    # A kind that avoids no place also counts the running tasks, so it is never left out in favor of another.
    listed = sorted(tasks.items(), key=lambda item: bool(item[0].avoided))[:_KINDS_MAX]
    standby = dict.fromkeys(kind for job in state.active.values() for kind in _standby_kinds(job, rule))
    usages = _worker_usages(state, leader, now_ms)
    return SlotDemand(listed, usages, list(weights.items()), standby=tuple(standby)[:_KINDS_MAX])


def with_shortage(
    state: MasterState, status: JobStatus, shortages: Sequence[Shortage], rule: PlacementRule
) -> JobStatus:
    """Return the status with the scaler's wait reason, if the job has tasks for which there is no slot at all."""
    job = state.active.get(status.id)
    if not shortages or job is None or job.ended:
        return status
    demand = _demand_of(state, job, rule)
    for shortage in shortages:
        if demand[shortage.kind]:
            return with_wait_reason(status, WaitReason(shortage.reason, job.history.latest_ms))
    return status


def _demand_of(state: MasterState, job: JobRecord, rule: PlacementRule) -> Counter[SlotKind]:
    """Count a job's running and runnable tasks by their slots. A job queued for its external lock has none."""
    running = Counter[ResourceRequest]()
    waiting = Counter[ResourceRequest]()
    shapes = state.assigned.shapes
    if job.phase is JobPhase.RUNNING or (job.phase is JobPhase.QUEUED and not job.lacks_lock):
        for stage in job.stages.values():
            # The stage's request may have grown since an attempt got its slot. A copy takes no slot.
            for attempt in stage.attempts():
                reserved = state.sessions.live[attempt.session].capacity.reserved
                if attempt.size.slots:
                    running[reserved.request if reserved else stage.spec.resources] += 1
            if job.may_start(stage):
                waiting += count_requests(job, stage, shapes)

    retries = Counter[SlotKind]()
    for stage in job.open_stages():
        for partition in open_retries(job, stage):
            kind = rule.slot_for(job, stage, partition)
            if kind.avoided:
                retries[kind] += 1
                waiting[kind.request] -= int(stage.needs_slot(partition))

    demand = Counter({SlotKind(request): count for request, count in running.items()})
    demand += Counter({rule.slot_with_access(job, request): count for request, count in waiting.items()})
    # A retry gets its own allowance. Otherwise a sick worker's slots would use up the limit, and fail every task once.
    demand = _limited(demand, job.submit.slots_max) + _limited(retries, job.submit.slots_max)

    # Commit tasks and copies of a draining worker's output need no slot, but only a worker with slots gets them.
    sessions = state.sessions
    staying = (session for session in sessions.live.values() if session.slots and not sessions.is_draining(session))
    if any(session.id not in job.exclusions.denied for session in staying):
        return demand
    has_output_to_copy = any(sessions.by_directory.get(name) in job.workers_used for name in sessions.draining)
    if (demand and has_output_to_copy) or (not demand and job.open_stages()):
        demand |= Counter([rule.slot_with_access(job, DEFAULT_REQUEST)])
    return demand


def _standby_kinds(job: JobRecord, rule: PlacementRule) -> Iterator[SlotKind]:
    """Yield the kind of slot of each stage that is overlapping another, whether it has a runnable task now or not."""
    if job.phase is not JobPhase.RUNNING:
        return
    for reader in job.stages.values():
        if reader.index.inlet is None or reader.complete or job.incomplete_parents(reader):
            continue
        producer = job.stages[reader.index.inlet.producer]
        if producer.started and not producer.complete:
            yield from (rule.slot_with_access(job, stage.spec.resources) for stage in (producer, reader))


def _limited(demand: Counter[SlotKind], slots_max: int) -> Counter[SlotKind]:
    """Return the first `slots_max` slots of a demand. 0 means all of them."""
    if not slots_max:
        return demand
    limited = Counter[SlotKind]()
    for kind, count in demand.items():
        limited[kind] = min(count, slots_max - limited.total())
    return limited


def _worker_usages(state: MasterState, leader: Controller, now_ms: int) -> list[WorkerUsage]:
    kept = set[SessionId]()
    for job in state.jobs.values():
        if (job.finished_ms or 0) > now_ms - FAILURE_KEPT_MS and job.state is JobState.FAILED:
            kept.update(job.workers_used)

    with_finished_work = set[SessionId]()
    for job in state.active.values():
        # A denial ends with its worker's session, after which the same machine would be tried again.
        kept.update(job.exclusions.denied)
        if job.submit.keeps is WorkRetention.WORKERS:
            with_finished_work.update(job.workers_used)

    usages = []
    for id, session in state.sessions.live.items():
        if session.capacity.reserved is None:
            continue
        is_draining = state.sessions.is_draining(session)
        has_work = bool(state.assigned.by_session[id] or outputs_needed(state, id))
        usage = WorkerUsage(
            session=id,
            name=session.name,
            slots=session.slots,
            used=min(session.slots, state.assigned.load[id]),
            is_needed=has_work or (id in kept and not is_draining),
            has_finished_work=id in with_finished_work,
            is_draining=is_draining,
            is_avoided=leader.health.is_avoided(id),
        )
        usages.append(usage)
    return usages
