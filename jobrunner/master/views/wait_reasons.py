"""Wait reasons: what a job is waiting for, since when, and which jobs are ahead of it.

    a slot of queue etl        since 18:00:40        wordcount uses 12 of 12

Every state in which a job can be blocked has a reason here. The cost is independent of cluster size, because the code
reads counts maintained in the state and never scans all tasks or workers.
"""

from collections.abc import Mapping
from itertools import islice

import msgspec

from jobrunner.master.apply import access
from jobrunner.master.leader.rate_limits import ThrottledPeriod
from jobrunner.master.leader.reconciler import WorkerReconciler
from jobrunner.master.state.job_lifecycle import NEEDS_LOCK, JobPhase, commit_task_due
from jobrunner.master.state.jobs import JobRecord, Requirement
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import (
    DEFAULT_REQUEST,
    count_requests,
    describe_workers,
    fits_any,
    needs_extra_resources,
)
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.protocol.secret_masking import sanitize
from jobrunner.protocol.status import ExternalLockStatus, JobAhead, JobStatus
from jobrunner.protocol.values import DEFAULT_QUEUE, ResourceRequest, TaskKind
from jobrunner.support.error_text import counted
from jobrunner.support.ids import SessionId, StageName
from jobrunner.support.system.clock import rfc3339

IMPORTS = "its workers: they import its modules or fetch its files"
NO_QUORUM = "a quorum of the masters: there is no leader"

# Attempts scanned per job to determine whether any is running.
_SCANNED_MAX = 100

_MESSAGE_CHARS_MAX = 200
_COMMIT_TASK_DESCRIPTIONS = {
    TaskKind.SETUP: "setup of the output's staging directory",
    TaskKind.PUBLISH: "publication of the sealed output",
    TaskKind.RETRACT: "a worker to determine whether the output was published",
}


class WaitReason(msgspec.Struct, frozen=True):
    """A wait reason. `text` completes "The job waits for ...". `since_ms` is None if the job is making progress."""

    text: str
    since_ms: int | None = None
    behind: str = ""  # The holder of the awaited resource.
    ahead: tuple[JobAhead, ...] = ()  # The jobs that occupy the awaited slots.


def wait_reason(
    state: MasterState, job: JobRecord, workers: Mapping[SessionId, WorkerReconciler] | None = None
) -> WaitReason | None:
    """Return a job's wait reason, or None if the job has ended.

    `workers` is the leader's view of each worker. It shows which attempts import modules or wait for input.
    """
    if job.ended:
        return None

    since_ms = job.history.latest_ms
    if not state.sessions.live:
        # Each local run begins this way, so it must not sound like a fault.
        reason = "a worker: none is live" if state.sessions.lost else "the first worker to start"
        return WaitReason(reason, since_ms)
    if state.sessions.are_all_draining() and not any(stage.running for stage in job.all_stages()):
        return WaitReason("a worker: all are draining", since_ms)
    if (needed := access.unmet_requirement(state, job)) is not None:
        return _access_reason(state, job, needed, since_ms)
    if workers and (delay := _reported_delay(job, workers)):
        return WaitReason(delay)

    due_kind = commit_task_due(job.phase)
    if job.lacks_lock and (due_kind in NEEDS_LOCK or (due_kind is None and job.all_sealed())):
        return _lock_reason(state, job)
    if due_kind is not None:
        return _commit_task_reason(state, job, due_kind, since_ms)
    if workers and _is_importing(state, job, workers):
        return WaitReason(IMPORTS, since_ms)

    shapes = state.assigned.shapes
    # Only elastic workers set `reserved`.
    is_elastic = all(capacity.reserved for _, capacity in shapes)
    has_wide_tasks = needs_extra_resources(job, shapes)
    resource = ""
    for stage in job.open_stages():
        for resources in count_requests(job, stage, shapes):
            if not fits_any(resources, shapes):
                if is_elastic:
                    return WaitReason("a slot: none is reserved yet", since_ms)
                return WaitReason(f"a worker with {resources} for each task", since_ms, describe_workers(shapes))
            if resources != DEFAULT_REQUEST and has_wide_tasks:
                resource = _describe_capacity(job, resources)
    resource = _describe_isolated_task(job) or resource

    if job.submit.job not in state.assigned.slots.jobs and _wants_slots(job):
        if job.exclusions.has_any:
            resource = f"{resource or _describe_slot(job)} on a worker that is not excluded"
        if resource:
            return _blocked_by_jobs(state, resource, since_ms)
        return _blocked_by_jobs(state, _describe_slot(job), since_ms, queue=_full_queue(state, job))
    return WaitReason(_describe_progress(job, resource or _describe_slot(job), workers or {}))


def with_wait_reason(status: JobStatus, reason: WaitReason) -> JobStatus:
    since = None
    if reason.since_ms is not None:
        since = rfc3339(reason.since_ms)
    return msgspec.structs.replace(
        status, waiting_for=reason.text, waiting_since=since, waiting_behind=reason.behind or None, ahead=reason.ahead
    )


def without_quorum(status: JobStatus) -> JobStatus:
    """Return the status with the wait reason that a master without a leader reports."""
    if status.waiting_for is None:
        return status
    return msgspec.structs.replace(status, waiting_for=NO_QUORUM, waiting_since=None, waiting_behind=None, ahead=())


def with_throttling(status: JobStatus, throttling: ThrottledPeriod | None) -> JobStatus:
    """Return the status with the rate limit as its wait reason, if the job's running attempts are throttled."""
    if throttling is None or status.waiting_since is not None or not any(stage.running for stage in status.stages):
        return status
    text = f"its rate limit of {throttling.rate:g} call{'s' if throttling.rate != 1 else ''} per second"
    return msgspec.structs.replace(status, waiting_for=text, waiting_since=rfc3339(throttling.since_ms))


def _access_reason(state: MasterState, job: JobRecord, needed: Requirement, since_ms: int) -> WaitReason:
    purpose = ""
    if access.is_outcome_unknown(job):
        purpose = ", to finish or undo its publication"
    text = f"a worker that can {access.describe_requirement(job, needed)}{purpose}"
    return WaitReason(text, since_ms, access.describe_ineligible(state, job, needed))


def external_lock_status(state: MasterState, job: JobRecord) -> ExternalLockStatus | None:
    """Return the status of the external lock that a job holds or needs, if any."""
    lock = state.external_locks.locks.get(job.submit.job)
    if lock is None:
        return None
    from jobrunner.master.external_locks.address import parse_external_lock  # Lazy: rarely needed.

    address = parse_external_lock(lock.lock_service)
    return ExternalLockStatus(
        name=address.lock_name(lock.output), service=address.shown, state=lock.state, since=rfc3339(lock.since_ms)
    )


def _lock_reason(state: MasterState, job: JobRecord) -> WaitReason:
    status = external_lock_status(state, job)
    assert status is not None
    lock = state.external_locks.locks[job.submit.job]
    text = f"the lock {status.name} at {status.service}"
    if lock.detail:
        text += f", {lock.detail}"
    return WaitReason(text, lock.since_ms)


def _commit_task_reason(state: MasterState, job: JobRecord, due_kind: TaskKind, since_ms: int) -> WaitReason:
    stage = job.commit_stages[StageName(due_kind.value)]
    if due_kind == TaskKind.SETUP and not stage.started and len(state.queued) > 1:
        return _blocked_by_jobs(state, "its turn: earlier jobs are still starting", since_ms)
    where = ""
    if job.exclusions.denied and not stage.running:
        where = " on a worker that is not excluded"
    return WaitReason(_COMMIT_TASK_DESCRIPTIONS[due_kind] + where + _describe_failures(job, stage), since_ms)


def _describe_failures(job: JobRecord, stage: StageRecord) -> str:
    count = stage.fault_count
    if not count:
        return ""
    failed = (info for info in reversed(job.unsuccessful) if info.attempt.stage == stage.spec.name)
    message = next((" ".join(info.message.split())[:_MESSAGE_CHARS_MAX] for info in failed), "")
    return f", which has failed {counted(count, 'time')} and is being retried: {message}"


def _is_importing(state: MasterState, job: JobRecord, workers: Mapping[SessionId, WorkerReconciler]) -> bool:
    """Return whether the job has attempts in slots, but none is running or has finished yet."""
    if job.phase != JobPhase.RUNNING or any(stage.done for stage in job.stages.values()):
        return False
    running = (attempt for stage in job.stages.values() for attempt in stage.running.values())
    queued = state.assigned.queued
    in_slots = [task for task in islice(running, _SCANNED_MAX) if task.token not in queued.get(task.session, ())]
    held = [workers[task.session].held.get(task.token) for task in in_slots if task.session in workers]
    return bool(held) and all(attempt is not None and not attempt.running for attempt in held)


def _reported_delay(job: JobRecord, workers: Mapping[SessionId, WorkerReconciler]) -> str:
    """Return a worker's explanation if a store, a thread or a package installation delays an attempt, or else ""."""
    running = (attempt for stage in job.all_stages() for attempt in stage.running.values())
    for attempt in islice(running, _SCANNED_MAX):
        held = workers[attempt.session].held.get(attempt.token) if attempt.session in workers else None
        if held is not None and held.delay:
            return sanitize(held.delay[:_MESSAGE_CHARS_MAX])
    return ""


def _wants_slots(job: JobRecord) -> bool:
    return any(stage.running or (job.may_start(stage) and stage.open_count) for stage in job.stages.values())


def _describe_slot(job: JobRecord) -> str:
    if job.submit.queue == DEFAULT_QUEUE:
        return "a slot"
    return f"a slot of queue {job.submit.queue}"


def _describe_capacity(job: JobRecord, resources: ResourceRequest) -> str:
    queue = "" if job.submit.queue == DEFAULT_QUEUE else f"in queue {job.submit.queue} and "
    return f"capacity for {resources} {queue}at one worker"


def _describe_isolated_task(job: JobRecord) -> str:
    """Describe an open task that must run alone on a worker, or return ""."""
    for name, stage in job.stages.items():
        for partition in islice(job.losses.get(name, ()), _SCANNED_MAX):
            if job.runs_alone(stage, partition) and stage.state_of(partition) == TaskState.OPEN:
                return f"an idle worker: {name}/{partition} runs alone, because workers were lost while it ran"
    return ""


def _full_queue(state: MasterState, job: JobRecord) -> str:
    """Return a waiting job's queue if the cluster has free slots, which means the queue is at its limit, or else ""."""
    queues = state.assigned.slots.queues
    if job.submit.queue in queues and sum(queues.values()) < state.assigned.slots_total:
        return job.submit.queue
    return ""


def _blocked_by_jobs(state: MasterState, text: str, since_ms: int, *, queue: str = "") -> WaitReason:
    """Return a wait reason that names the jobs with the most slots, in `queue` or overall."""
    slots = state.assigned.slots
    ahead = tuple(JobAhead(id, state.jobs[id].submit.name, slots.jobs[id]) for id in slots.largest(state.jobs, queue))
    behind = ""
    if ahead:
        behind = f"{ahead[0].name} uses {ahead[0].slots} of {state.assigned.slots_total}"
    return WaitReason(text, since_ms, behind, ahead)


def _describe_lost_input(job: JobRecord, stage: StageRecord, workers: Mapping[SessionId, WorkerReconciler]) -> str:
    """Describe the lost or unreachable input that a stage's attempts need, or return "" if there is none."""
    lost = {maps.spec.name: maps.spec.tasks - maps.done for maps in job.parents(stage) if maps.was_complete}
    descriptions = [f"{count} of the outputs of {name}" for name, count in lost.items() if count]
    if descriptions:
        return f", waiting for {' and '.join(descriptions)} to be recomputed"
    for running in islice(stage.running.values(), _SCANNED_MAX):
        if running.session in workers and running.token in workers[running.session].waiting:
            return ", waiting for input that could not be fetched yet"
    return ""


def _describe_transfers(stage: StageRecord, workers: Mapping[SessionId, WorkerReconciler]) -> str:
    """Count the attempts that wait for data from other workers, or return "" if there is none."""
    scanned = (running for running in islice(stage.running.values(), _SCANNED_MAX) if running.session in workers)
    held = (workers[running.session].held.get(running.token) for running in scanned)
    count = sum(attempt is not None and attempt.is_receiving for attempt in held)
    return f" ({count} of them waiting for the network)" if count else ""


def _describe_progress(job: JobRecord, resource: str, workers: Mapping[SessionId, WorkerReconciler]) -> str:
    """Describe the progress of each stage. Open tasks are reported as waiting for `resource`."""
    parts = []
    for stage in job.stages.values():
        if stage.complete:
            continue
        may_start = job.may_start(stage)
        if not (may_start or stage.running or stage.is_ahead):
            incomplete = dict.fromkeys(parent.spec.name for parent in job.parents(stage) if not parent.complete)
            parts.append(f"{stage.spec.name}: waiting for {' and '.join(incomplete)}")
            continue
        text = f"{stage.spec.name}: {stage.done} of {stage.spec.tasks} done, {len(stage.running)} running"
        text += _describe_transfers(stage, workers)
        if stage.speculative:
            text += f" ({len(stage.speculative)} of them slow, with a speculative attempt)"
        if stage.recomputes_deleted_output:
            text += " to recompute output that was deleted to free disk space"
        text += _describe_lost_input(job, stage, workers)
        if stage.is_ahead and stage.open_count:
            text += f", {stage.open_count} waiting for {job.readers(stage.spec.name)[0].spec.name} to catch up"
        elif may_start and stage.ready_count:
            text += f", {stage.ready_count} waiting for {resource}"
            if job.submit.slots_max:
                text += f" (at most {job.submit.slots_max} at once)"
        parts.append(text)
    return "; ".join(parts) or "the commit"
