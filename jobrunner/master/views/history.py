"""The events of a job or of the cluster, and what a job or task is doing now."""

from msgspec.structs import replace

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import AssignedAttempt, TaskState
from jobrunner.master.views.pages import page_of
from jobrunner.master.views.wait_reasons import wait_reason
from jobrunner.protocol import client as client_protocol
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.status import (
    ClusterHistory,
    ClusterHistoryEntry,
    JobHistory,
    JobHistoryEntry,
)
from jobrunner.support.errors import UnknownTask
from jobrunner.support.ids import TaskId
from jobrunner.support.system.clock import rfc3339

# Events of a job per response, unless the request sets a limit.
_EVENTS_MAX = 500


def job_history(state: MasterState, request: client_protocol.GetHistory, *, bytes_max: int = PAGE_BYTES) -> JobHistory:
    """Return a page of events, and the job's or task's current activity. Raises UnknownJob, UnknownTask."""
    job = state.job(request.job)
    task = request.task
    if task is None:
        activity = _job_activity(state, job)
    else:
        activity = _task_activity(state, job, task)
    events = (event for event in job.history.events() if event.number > request.after)
    entries = (_history_entry(event) for event in events if task is None or event.concerns(task))
    page, more = page_of(entries, bytes_max, request.limit or _EVENTS_MAX)
    history = JobHistory(of=str(task or request.job), now=activity, events=page, dropped=job.history.dropped)
    if more:
        return replace(history, next=page[-1].number)
    return history


def _history_entry(event: client_protocol.HistoryEvent) -> JobHistoryEntry:
    return JobHistoryEntry(
        number=event.number,
        at=rfc3339(event.at_ms),
        what=event.what,
        task=f"{event.stage}/{event.partition}" if event.stage else None,
        attempt=None if event.attempt == client_protocol.NO_TASK else event.attempt,
        worker=event.worker or None,
        cause=event.cause or None,
    )


def cluster_events(
    state: MasterState, request: client_protocol.GetClusterEvents, *, bytes_max: int = PAGE_BYTES
) -> ClusterHistory:
    log = state.event_log
    entries = (
        ClusterHistoryEntry(
            number=event.number, at=rfc3339(event.at_ms), who=event.who, what=event.what, cause=event.cause or None
        )
        for event in log.events
        if event.number > request.after
    )
    page, more = page_of(entries, bytes_max)
    dropped = log.count - len(log.events)
    if more:
        return ClusterHistory(page, dropped, next=page[-1].number)
    return ClusterHistory(page, dropped)


def _job_activity(state: MasterState, job: JobRecord) -> str:
    reason = wait_reason(state, job)
    if reason is not None:
        return f"{job.state}, waiting for {reason.text}"
    return str(job.state)


def _describe_assigned(state: MasterState, assigned: AssignedAttempt) -> str:
    return f"attempt {assigned.attempt.attempt} is assigned to {state.describe_worker(assigned.session)}"


def _task_activity(state: MasterState, job: JobRecord, task: TaskId) -> str:
    stage = job.stage(task.stage)
    if stage is None or not 0 <= task.partition < stage.spec.tasks:
        raise UnknownTask(f"job {task.job} has no task {task.stage}/{task.partition}", job=task.job)
    running = [_describe_assigned(state, assigned) for assigned in stage.attempts_of(task.partition)]
    if running:
        return ", and ".join(running)
    if stage.state_of(task.partition) == TaskState.DONE:
        return "done"
    if job.ended:
        return f"never finished: the job is {job.state}"
    if not job.may_start(stage) and (incomplete := job.incomplete_parents(stage)):
        maps = incomplete[0]
        return f"waiting for all of {maps.spec.name}: {maps.done} of {maps.spec.tasks} are done"
    if stage.index.inlet is not None and not stage.is_ready(task.partition):
        return f"waiting for {stage.index.inlet.producer}/{task.partition}"
    if stage.is_ahead:
        return f"waiting for {job.readers(task.stage)[0].spec.name} to catch up"
    if stage not in job.open_stages():
        return f"not schedulable: the job is {job.state}"
    if state.sessions.live:
        return "waiting for a slot"
    return "waiting for a worker: none is live"
