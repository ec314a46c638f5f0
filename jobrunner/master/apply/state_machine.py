"""The replicated state machine, which applies log commands to the state in order.

    CommandEntry ──► apply_entry ──► result for the proposer: a value, or an error to raise

`apply_entry` depends only on the state and the entry, so all masters reach the same state. containment.py limits
the effect of a bug to the job that triggered it.
"""

from collections.abc import Callable, Iterable
from copy import copy
from typing import Any

from msgspec.structs import replace

from jobrunner.master.apply import access, accounting, disk_space, handover, lost_output, transitions
from jobrunner.master.apply.containment import JobErrorBoundary
from jobrunner.master.apply.external_locks import add_lock, mark_locks_in_doubt, record_external_lock, stop_publication
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state import commands
from jobrunner.master.state.job_lifecycle import JobEvent, JobPhase
from jobrunner.master.state.jobs import KILL_ERROR, JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord, TaskState, check_stages
from jobrunner.protocol.client import JobError, JobState, SubmitJob
from jobrunner.protocol.locks import OUTPUT_PREFIX
from jobrunner.protocol.rpc.tokens import generation_key
from jobrunner.protocol.worker import Verdict
from jobrunner.support.errors import (
    ClusterUnavailable,
    JobrunnerError,
    NotLeader,
    OutputBusy,
    RequestRefused,
    SessionEnded,
    SpecError,
)
from jobrunner.support.ids import JobId, SessionId, StageName

Result = object | JobrunnerError


def apply_entry(state: MasterState, entry: commands.CommandEntry) -> Result:
    """Apply one entry. Return the command's result, or the error if the command is rejected."""
    if entry.epoch < state.epoch:
        return NotLeader("proposed by a leader that has since been replaced", leader="")
    state.at_ms = entry.at_ms
    if entry.epoch != state.epoch and state.external_locks.locks:
        mark_locks_in_doubt(state)
    state.epoch = entry.epoch
    state.service.names.granted.clear()
    try:
        return _HANDLERS[type(entry.command)](state, entry.command)
    except (RequestRefused, ClusterUnavailable) as refusal:
        return refusal
    finally:
        state.at_ms = 0


# --- workers ---------------------------------------------------------------------------------------------------------


def _register(state: MasterState, command: commands.RegisterSession) -> Result:
    existing = state.sessions.find_process(command.directory, command.process)
    if existing is not None:
        return existing.id

    def is_same_machine(other: WorkerSession) -> bool:
        # Cloned machines may share a hostname.
        return other.host == command.host and other.address.rpartition(":")[0] == command.address.rpartition(":")[0]

    number = state.sessions.choose_worker_id(command.directory, command.name, is_same_machine)
    slots = command.slots
    previous = state.sessions.latest(command.directory)
    # A restarted elastic worker keeps its slots.
    if previous is not None and command.capacity.reserved is not None:
        slots = previous.slots

    session = WorkerSession(
        id=SessionId(state.locks.next_token()),
        directory=command.directory,
        process=command.process,
        name=number,
        address=command.address,
        pid=command.pid,
        host=command.host,
        slots=slots,
        capacity=command.capacity,
    )

    was_stopping = state.sessions.is_stopping(command.directory)
    replaced = state.sessions.register(session)
    # Add the new session first, so that `worker_lost` counts it among the eligible workers.
    state.assigned.begin_session(session.id, session.slots, session.capacity)
    if replaced is not None:
        lost_output.worker_lost(state, replaced, "its directory registered again", is_announced=was_stopping)
    state.event_log.add(state.at_ms, state.describe_worker(session.id), "joined")
    return session.id


def _end_session(state: MasterState, command: commands.EndSession) -> Result:
    session = state.sessions.live.get(command.session)
    if session is None:
        return False
    is_announced = isinstance(command, commands.LeaveSession) or state.sessions.is_stopping(session.directory)
    state.sessions.end(session.id)
    lost_output.worker_lost(state, session, command.reason, is_announced=is_announced)
    return True


def _forget_workers(state: MasterState, command: commands.ForgetWorkers) -> Result:
    for directory in command.directories:
        state.sessions.forget_lost(directory)
    return None


def _drain_workers(state: MasterState, command: commands.DrainWorkers) -> Result:
    sessions = [state.sessions.live[id] for id in command.sessions if id in state.sessions.live]
    for session in sessions:
        if state.sessions.is_draining(session) != command.on:
            event = "draining" if command.on else "resumed"
            state.event_log.add(state.at_ms, state.describe_worker(session.id), event, command.reason)
        state.sessions.drain(session, on=command.on, reason=command.reason)
    state.assigned.mark_changed(session.id for session in sessions)
    return [session.id for session in sessions if state.sessions.is_draining(session)]


def _resize_workers(state: MasterState, command: commands.ResizeWorkers) -> Result:
    for id, requested_slots in command.slots:
        session = state.sessions.live.get(id)
        if session is not None and session.capacity.reserved is not None:  # An elastic worker.
            used_slots = min(session.slots, state.assigned.load[id])
            slots = max(requested_slots, used_slots)
            state.sessions.live[id] = replace(session, slots=slots)
            state.assigned.resize(id, slots)
    return None


def _hand_over(state: MasterState, command: commands.HandOver) -> Result:
    session = state.sessions.live.get(command.session)
    # The worker may have been lost, or its drain cancelled, since the leader proposed this command.
    if session is not None and state.sessions.is_draining(session):
        handover.hand_over(state, session.id)
    return None


def _free_disk(state: MasterState, command: commands.FreeDisk) -> Result:
    return command.session in state.sessions.live and disk_space.free_disk(state, command.session, command.bytes)


# --- jobs ------------------------------------------------------------------------------------------------------------


def _put_chunk(state: MasterState, command: commands.PutChunk) -> Result:
    return state.blobs.put(command.hash, command.offset, command.total, command.data)


def _drop_blobs(state: MasterState, command: commands.DropBlobs) -> Result:
    in_use = state.blobs_in_use()
    for hash in command.hashes:
        if hash not in in_use:
            state.blobs.drop(hash)
    return None


def _submit(state: MasterState, command: commands.Submit) -> Result:
    """Add a job to the state. Return whether it already existed."""
    submit = command.job
    if submit.job in state.jobs:
        return True

    for hash, data in command.blobs.items():
        state.blobs.put(hash, 0, len(data), data)
    if submit.report is not None:
        # The submitter found that there is nothing to run.
        state.add_idle_run(submit)
        return False

    try:
        check_stages(submit.stages)
    except SpecError as error:
        raise RequestRefused(f"job {submit.job}: {error}") from None
    missing = [hash for hash in submit.blobs if hash not in state.blobs.complete]
    if missing:
        raise RequestRefused(f"job {submit.job}: blob {missing[0][:12]} is missing; upload it first")
    for spec in submit.stages:
        if spec.locations:
            state.blobs.locations(spec.locations)  # Rejects an undecodable blob.

    _reserve_output(state, submit)
    job = state.jobs[submit.job] = state.active[submit.job] = JobRecord(submit, submitted_ms=state.at_ms)
    state.index_job(job)
    cause = f"by {submit.user}" if submit.user else ""
    job.add_event(state.at_ms, "submitted", cause=cause)
    if submit.lock_service:
        add_lock(state, submit)
    return False


def _reserve_output(state: MasterState, submit: SubmitJob) -> None:
    overlapping = state.locks.find_overlapping(submit.output)
    if overlapping is not None:
        path, other_job = overlapping
        text = f"job {other_job} is writing {path}, which overlaps {submit.output}"
        raise OutputBusy(text, url=path, job=other_job)
    holder = state.locks.reserve_path(submit.output, submit.job)
    if holder != submit.job:
        raise OutputBusy(f"job {holder} is writing {submit.output}", url=submit.output, job=holder)
    owner = state.service.names.reserve(OUTPUT_PREFIX + submit.output, submit.job)
    if owner:
        state.locks.release_path(submit.output, submit.job)
        raise OutputBusy(f"{owner} holds the lock of {submit.output}", url=submit.output, job="")


def _kill(state: MasterState, command: commands.Kill) -> Result:
    """Kill a job and return its resulting state. A job that has ended or is being published is left unchanged.

    If the publication is waiting for a lock, a worker runs a retract task to find out whether anything was published.
    """
    job = state.job(command.job)
    awaits_lock = job.phase == JobPhase.COMMITTING and job.lacks_lock
    if job.ended or (job.state == JobState.COMMITTING and not awaits_lock):
        return job.state
    if job.error is None:
        job.error = JobError(KILL_ERROR, command.reason or "killed by an operator")
    event = JobEvent.KILL
    if awaits_lock:
        stop_publication(state, job, "the job was killed")
        event = JobEvent.PUBLISH_REFUSED
    with JobErrorBoundary(state, command.job):
        state.transition_job(job, event)
    return job.state


def _prioritize(state: MasterState, command: commands.Prioritize) -> Result:
    job = state.job(command.job)
    if not job.ended and job.submit.priority != command.priority:
        state.prioritize(job, command.priority)
    return job.state


def _commit_job(state: MasterState, command: commands.CommitJob) -> Result:
    with JobErrorBoundary(state, command.job):
        return transitions.commit(state, state.job(command.job))


def _recheck(state: MasterState, command: commands.Recheck) -> Result:
    if command.job in state.active:
        with JobErrorBoundary(state, command.job):
            # Let excluded workers test their access again.
            access.recheck(state, state.active[command.job])
    return None


def _give_up(state: MasterState, command: commands.GiveUp) -> Result:
    job = state.active.get(command.job)
    if job is not None and job.phase == command.phase:
        with JobErrorBoundary(state, command.job):
            # Abort the job or its cleanup if a task still has no eligible worker.
            access.give_up(state, job)
    return None


def _forget_jobs(state: MasterState, command: commands.ForgetJobs) -> Result:
    for id in command.jobs:
        job = state.jobs.get(id)
        if job is not None and job.cleaned_up:
            state.locks.forget(id, list(job.stages))
            state.assigned.job_forgotten(id, job.workers_used)
            state.outbox.forget(id)
            del state.jobs[id]
    return None


# --- attempts --------------------------------------------------------------------------------------------------------


def _run_in_turn(state: MasterState, command: commands.RunInTurn) -> Result:
    job = state.active.get(command.job)
    if job is not None:
        job.run_in_turn(name for name in command.stages if name in job.stages)
    return None


def _assign(state: MasterState, command: commands.Assign) -> Result:
    started = 0
    # Cached per job: assigning a task closes no other stage.
    open_stages: dict[JobId, set[StageName]] = {}
    # The leader has counted even stale placements as load, so make it recount the load of all these workers.
    state.assigned.mark_changed(placement.session for placement in command.placements)
    for placement in command.placements:
        target = _find_target(state, placement)
        if target is None:
            continue
        job, stage = target
        if placement.job not in open_stages:
            open_stages[placement.job] = {other.spec.name for other in job.open_stages()}
        is_copy = placement.partition in stage.moving and stage.state_of(placement.partition) == TaskState.OPEN
        if not (is_copy or stage.is_ready(placement.partition)) or placement.stage not in open_stages[placement.job]:
            continue
        with JobErrorBoundary(state, placement.job):
            if transitions.assign(state, job, stage, placement):
                started += 1
    return started


def _find_target(state: MasterState, placement: commands.Placement) -> tuple[JobRecord, StageRecord] | None:
    """Return the job and stage of a placement, or None if the placement is stale."""
    job = state.active.get(placement.job)
    session = state.sessions.live.get(placement.session)
    if job is None or session is None or state.sessions.is_draining(session):
        return None
    stage = job.stage(placement.stage)
    if stage is None or not 0 <= placement.partition < stage.spec.tasks:
        return None
    return job, stage


def _speculate(state: MasterState, command: commands.Speculate) -> Result:
    started = 0
    state.assigned.mark_changed(placement.session for placement in command.placements)
    for placement in command.placements:
        target = _find_target(state, placement)
        if target is None:
            continue
        job, stage = target
        running = stage.attempts_of(placement.partition)
        if len(running) != 1 or running[0].session == placement.session or job.input_lost(stage, placement.partition):
            continue
        cause = f"attempt {running[0].attempt.attempt} is slow"
        with JobErrorBoundary(state, placement.job):
            if transitions.assign(state, job, stage, placement, cause=cause):
                started += 1
    return started


def _end_attempts(state: MasterState, command: commands.EndAttempts) -> Result:
    is_live = command.session in state.sessions.live
    verdicts = []
    for item in command.items:
        with JobErrorBoundary(state, item.attempt.job):
            verdicts.append(transitions.end_attempt(state, command.session, item))
    _check_stage_totals(state, (item.attempt.job for item in command.items))

    if not is_live and any(verdict is None for verdict in verdicts):
        raise SessionEnded(f"session {command.session} has ended")
    return [verdict or Verdict.GONE for verdict in verdicts]


def _drop_attempts(state: MasterState, command: commands.DropAttempts) -> Result:
    for token in command.tokens:
        running = state.assigned.by_token.get(token)
        if running is not None:
            with JobErrorBoundary(state, running.attempt.job):
                state.drop_attempt(running, command.cause, command.reason)
    return None


def _offer(state: MasterState, command: commands.Offer) -> Result:
    """Return, for each block file that a worker has found on its disk, whether the worker should keep it."""
    if command.session not in state.sessions.live:
        raise SessionEnded(f"session {command.session} has ended")
    keep = []
    for block in command.blocks:
        with JobErrorBoundary(state, block.attempt.job):
            keep.append(transitions.offer(state, command.session, block))
    _check_stage_totals(state, (block.attempt.job for block in command.blocks))
    return keep


def _check_stage_totals(state: MasterState, reported: Iterable[JobId]) -> None:
    """Check each job once for a whole report, because the check reads all stages and a report may complete many."""
    for id in dict.fromkeys(reported):
        job = state.active.get(id)
        if job is not None and job.phase == JobPhase.RUNNING:
            with JobErrorBoundary(state, id):
                accounting.check_stage_totals(state, job)


def _lose_output(state: MasterState, command: commands.LoseOutput) -> Result:
    with JobErrorBoundary(state, command.reader.job):
        lost_output.lose_output(state, command.reader, command.lost, command.kind)
    return None


# --- client sessions, locks and keys ----------------------------------------------------------------------------------


def _begin_client(state: MasterState, command: commands.BeginClient) -> Result:
    return state.service.open(command.key, command.owner, command.ttl_ms)


def _run_operation(state: MasterState, command: commands.RunOperation) -> Result:
    return state.service.run(command.client, command.sequence, command.lowest, command.operation, state.at_ms)


def _end_client(state: MasterState, command: commands.EndClient) -> Result:
    return state.service.end(command.client, state.at_ms, failed=command.failed)


def _end_delay(state: MasterState, command: commands.EndDelay) -> Result:
    return state.service.names.end_delay(command.token, state.at_ms)


def _force_release_lock(state: MasterState, command: commands.ForceReleaseLock) -> Result:
    state.service.names.force(command.name, command.token, command.reason, state.at_ms)
    return None


def _record_revocation(state: MasterState, command: commands.RecordRevocation) -> Result:
    note = b"without this key, revoked tokens would be valid again"
    state.service.keys.put_beyond_quota(generation_key(command.user), note, state.service.limits)
    return None


def _set_lock_limits(state: MasterState, command: commands.SetLockLimits) -> Result:
    state.service.limits = command.limits
    return None


# --- masters ----------------------------------------------------------------------------------------------------------
def _set_sinks(state: MasterState, command: commands.SetSinks) -> Result:
    state.outbox.set_subscriptions(command.wanted)
    return None


def _record_notification(state: MasterState, command: commands.RecordNotification) -> Result:
    job = state.jobs.get(command.job)
    if state.outbox.record(command.job, command.sink, command.event, command.problem) and job is not None:
        # Snapshots cache the encoding of cleaned-up records, so modify a copy.
        if job.cleaned_up:
            job = state.jobs[command.job] = copy(job)
        job.add_event(state.at_ms, "notification dropped", cause=f"{command.sink}: {command.problem}")
        job.version += 1
    return None


def _raise_level(state: MasterState, command: commands.RaiseLevel) -> Result:
    state.level = max(state.level, command.level)
    for job in state.active.values():
        job.set_level(state.level)
    return state.level


def _record_event(state: MasterState, command: commands.RecordEvent) -> Result:
    state.event_log.add(state.at_ms, command.who, command.what, command.cause)
    return None


def _no_op(state: MasterState, command: commands.HashState | commands.StopMaster) -> Result:
    """Leave the state unchanged. These commands are handled by the corruption check."""
    return None


_HANDLERS: dict[type, Callable[[MasterState, Any], Result]] = {
    commands.RegisterSession: _register,
    commands.EndSession: _end_session,
    commands.LeaveSession: _end_session,
    commands.PutChunk: _put_chunk,
    commands.DropBlobs: _drop_blobs,
    commands.Submit: _submit,
    commands.Kill: _kill,
    commands.Prioritize: _prioritize,
    commands.Assign: _assign,
    commands.Speculate: _speculate,
    commands.EndAttempts: _end_attempts,
    commands.DropAttempts: _drop_attempts,
    commands.Offer: _offer,
    commands.LoseOutput: _lose_output,
    commands.CommitJob: _commit_job,
    commands.Recheck: _recheck,
    commands.GiveUp: _give_up,
    commands.ForgetJobs: _forget_jobs,
    commands.ForgetWorkers: _forget_workers,
    commands.DrainWorkers: _drain_workers,
    commands.ResizeWorkers: _resize_workers,
    commands.HandOver: _hand_over,
    commands.FreeDisk: _free_disk,
    commands.RunInTurn: _run_in_turn,
    commands.BeginClient: _begin_client,
    commands.RunOperation: _run_operation,
    commands.EndClient: _end_client,
    commands.EndDelay: _end_delay,
    commands.ForceReleaseLock: _force_release_lock,
    commands.RecordRevocation: _record_revocation,
    commands.SetLockLimits: _set_lock_limits,
    commands.SetSinks: _set_sinks,
    commands.RecordNotification: _record_notification,
    commands.RecordExternalLock: record_external_lock,
    commands.HashState: _no_op,
    commands.StopMaster: _no_op,
    commands.RaiseLevel: _raise_level,
    commands.RecordEvent: _record_event,
}
