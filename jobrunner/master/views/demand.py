"""Input for the autoscaler of an elastic cluster: the slots that jobs could use, and the workers that they need."""

from collections import Counter
from collections.abc import Sequence

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST, count_requests
from jobrunner.master.state.tasks import TaskState
from jobrunner.master.views.jobs import outputs_needed
from jobrunner.master.views.wait_reasons import WaitReason, with_wait_reason
from jobrunner.protocol.client import JobState
from jobrunner.protocol.cluster import Shortage, SlotDemand, WorkerUsage
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.ids import SessionId

FAILURE_KEPT_MS = 900_000  # How long a failed job's workers are kept, to preserve its logs and finished work.


def slot_demand(state: MasterState, now_ms: int) -> SlotDemand:
    tasks = Counter[ResourceRequest]()
    for job in state.active.values():
        tasks.update(_demand_of(state, job))
    used_by_failed_jobs = set[SessionId]()
    for job in state.jobs.values():
        if (job.finished_ms or 0) > now_ms - FAILURE_KEPT_MS and job.state is JobState.FAILED:
            used_by_failed_jobs.update(job.workers_used)
    elastic = [session for session in state.sessions.live.values() if session.capacity.reserved is not None]
    workers = [_usage(state, session, has_failure=session.id in used_by_failed_jobs) for session in elastic]
    return SlotDemand(list(tasks.items()), workers)


def with_shortage(state: MasterState, status: JobStatus, shortages: Sequence[Shortage]) -> JobStatus:
    """Return the status with the autoscaler's wait reason, if the job has tasks for which there is no slot at all."""
    job = state.active.get(status.id)
    if not shortages or job is None or job.ended:
        return status
    demand = _demand_of(state, job)
    for shortage in shortages:
        if demand[shortage.request]:
            return with_wait_reason(status, WaitReason(shortage.reason, job.history.latest_ms))
    return status


def _demand_of(state: MasterState, job: JobRecord) -> Counter[ResourceRequest]:
    """Count a job's running and runnable tasks by their resources. A job queued for its external lock has none."""
    demand = Counter[ResourceRequest]()
    shapes = state.assigned.shapes  # The distinct pairs of slot count and capacity among the workers.
    if job.phase is JobPhase.RUNNING or (job.phase is JobPhase.QUEUED and not job.lacks_lock):
        for stage in job.stages.values():
            demand += count_requests(job, stage, shapes, state=TaskState.RUNNING)
            if job.may_start(stage):
                demand += count_requests(job, stage, shapes)  # The open tasks.
    if slots_left := job.submit.slots_max:
        for request, count in demand.items():
            demand[request] = min(count, slots_left)
            slots_left -= demand[request]
    sessions = state.sessions
    if any(session.slots and not sessions.is_draining(session) for session in sessions.live.values()):
        return demand
    # Commit tasks, and the handover of a draining worker's output, begin only once some worker has a slot.
    if not demand and job.open_stages():
        demand[DEFAULT_REQUEST] = 1
    elif demand and any(sessions.by_directory.get(directory) in job.workers_used for directory in sessions.draining):
        demand |= Counter([job.submit.resources])  # At least one slot, in which to copy the output.
    return demand


def _usage(state: MasterState, session: WorkerSession, *, has_failure: bool) -> WorkerUsage:
    is_draining = state.sessions.is_draining(session)
    has_work = bool(state.assigned.by_session[session.id] or outputs_needed(state, session.id))
    return WorkerUsage(
        session=session.id,
        name=session.name,
        slots=session.slots,
        used=min(session.slots, state.assigned.load[session.id]),
        is_needed=has_work or (has_failure and not is_draining),
        is_draining=is_draining,
    )
