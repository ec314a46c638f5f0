"""Retries: the rules that decide whether a task runs again after a failed attempt.

A failed attempt reopens its task, and scheduling/placement_rule.py says where it runs next. Only failures that the task
itself caused are counted, and the job fails when a task reaches `failures_max`. For the attempts of a lost
worker, see `worker_blame.py`.
"""

from jobrunner.master.apply import access, disk_space, handover, lost_output
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import grow_memory
from jobrunner.master.state.tasks import COMMIT_KINDS, StageRecord, estimate_start_ms
from jobrunner.protocol.client import AttemptInfo, JobError
from jobrunner.protocol.values import (
    COUNTS_AS_FAILURE,
    FAILS_JOB,
    OUTPUT_PATH,
    DenialKind,
    EndCause,
    IsolationLevel,
    TaskKind,
)
from jobrunner.protocol.worker import AttemptFailure, Denial, Verdict
from jobrunner.support.ids import SessionId, Token

_MEMORY_REMEDY = (
    "Raise worker.memory_bytes or add a larger worker, or make a task hold less: use more mappers or reducers, "
    "smaller batches, or no on_error= for a large generator"
)


def fail_attempt(
    state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, failure: AttemptFailure
) -> Verdict:
    """End a failed attempt. Fail the job if the task is out of retries or retrying would be pointless."""
    partition = failure.attempt.partition
    running = state.assigned.by_token.get(failure.token)
    if running is None or running.session != reporter:
        # A worker resends its report if the response was lost. Do not count the failure twice.
        return Verdict.GONE

    state.end_running(job, stage, running, failure.cause)
    worker = state.describe_worker(reporter)
    session = state.sessions.live[reporter]
    job.add_attempt_event(failure.attempt, state.at_ms, failure.cause, worker=worker, cause=failure.message)

    # Check before recording this failure. With a single worker, it would otherwise count as a repeat of itself.
    is_permanent = failure.cause in FAILS_JOB or _is_repeated_failure(state, job, stage, reporter, failure)
    job.add_unsuccessful(
        AttemptInfo(
            attempt=failure.attempt,
            token=failure.token,
            kind=running.kind,
            state=failure.cause,
            worker=session.address,
            message=failure.message,
            traceback=failure.traceback,
            tail=failure.tail,
            position=failure.position,
            began_ms=estimate_start_ms(running, ended_ms=state.at_ms, ran_ms=failure.ran_ms),
            ended_ms=state.at_ms,
            worker_id=session.name,
            record=failure.record,
        )
    )

    # A worker that lacks a mount must not use up the retries of a task that others could run. `deny` excludes it.
    if access.deny(state, job, stage, failure.attempt, session, failure.denials):
        lost_output.evacuate_unreachable(state, job)
        return Verdict.ACCEPTED
    if failure.cause == EndCause.LOST_INPUT and partition in stage.moving:
        # A copy from a draining worker failed, or the conversion of narrow parts.
        handover.copy_failed(state, job, stage, partition)
    if failure.is_crash and running.kind not in COMMIT_KINDS and not stage.attempts_of(partition):
        stage.isolated[partition] = _next_isolation(stage.isolated.get(partition, IsolationLevel.NONE), failure)

    if failure.cause not in COUNTS_AS_FAILURE:
        return Verdict.ACCEPTED
    if failure.cause == EndCause.MEMORY and grow_memory(stage, running, session, state.assigned.shapes):
        # The next attempt gets more memory, so this failure is not counted.
        job.enlarged_stages[stage.spec.name] = None
        return Verdict.ACCEPTED

    message = failure.message
    if failure.free_bytes is not None:
        if disk_space.make_room(state, running, free_bytes=failure.free_bytes):
            # The next attempt has more room, so this failure is not counted.
            return Verdict.ACCEPTED
        message += f"; {disk_space.describe_shortage(state, job, reporter, free_bytes=failure.free_bytes)}"
    if failure.cause == EndCause.MEMORY and running.kind not in COMMIT_KINDS:
        # Earlier tasks may have leaked memory into the process, so one more attempt gets a fresh one.
        fresh_after = stage.exhausted.setdefault(partition, Token(state.locks.last_token))
        is_permanent = failure.token > fresh_after
        step = job.submit.labels.get(stage.spec.name) or f"the stage {stage.spec.name}"
        message = f"{step} ran out of memory, and no worker has more: {message}. {_MEMORY_REMEDY}"

    stage.faults.setdefault(partition, []).append(session.place)
    if len(stage.faults[partition]) >= job.submit.failures_max or is_permanent:
        error = JobError(
            kind=failure.cause,
            message=message,
            task=str(failure.attempt.task),
            attempt=str(failure.attempt),
            traceback=failure.traceback or None,
            input=failure.position,
            record=failure.record,
        )
        state.give_up_task(job, stage, error)

        # A retraction has no retry limit, so exclude this worker for a while.
        if stage.spec.kind == TaskKind.RETRACT:
            denial = Denial(OUTPUT_PATH, DenialKind.TEMPORARY, failure.message)
            access.deny(state, job, stage, failure.attempt, session, [denial])
    return Verdict.ACCEPTED


def _next_isolation(level: IsolationLevel, crash: AttemptFailure) -> IsolationLevel:
    """Isolate more after each crash. If that is impossible, run normally again, since the crash may not recur."""
    if level is IsolationLevel.ALL or crash.cause == EndCause.EXCEPTION:
        return IsolationLevel.NONE
    return IsolationLevel(level + 1)


def _is_repeated_failure(
    state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, failure: AttemptFailure
) -> bool:
    """Return whether the task has already failed with the same error on the same record.

    If so, the record or the function is at fault and a retry would fail too. With several workers, the earlier failure
    must come from a different one. Tasks that read map output have no record position; their message contains the key.
    """
    if failure.cause != EndCause.EXCEPTION or (failure.position is None and stage.spec.reads_splits):
        return False
    reporter_address = None
    if len(state.sessions.live) > 1:
        reporter_address = state.address_of(reporter)
    return any(
        (earlier.state, earlier.position, earlier.message) == (failure.cause, failure.position, failure.message)
        and earlier.attempt.task == failure.attempt.task
        and earlier.worker != reporter_address
        for earlier in job.unsuccessful
    )
