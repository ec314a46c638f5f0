"""Retries: the rules that decide whether a task runs again after a failed attempt.

A failed attempt reopens its task, which the scheduler then places like any other open task. A task is charged only for
its own failures, and `failures_max` of them fail the job. For the attempts of a lost worker, see `lost_output.py`.
"""

from jobrunner.master.apply import access, lost_output
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import grow_memory
from jobrunner.master.state.tasks import COMMIT_KINDS, StageRecord, estimate_start_ms
from jobrunner.protocol.client import AttemptInfo, JobError
from jobrunner.protocol.values import CHARGED, FAILS_JOB, OUTPUT_PATH, DenialKind, EndCause, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    Denial,
    Verdict,
)
from jobrunner.support.ids import SessionId


def fail_attempt(
    state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, item: AttemptFailure
) -> Verdict:
    """End a failed attempt. Fail the job if the task is out of retries or retrying would be pointless."""
    partition = item.attempt.partition
    running = state.assigned.by_token.get(item.token)
    if running is None or running.session != reporter:
        # A report is sent again if its response is lost, and must not charge the task twice.
        return Verdict.GONE
    state.end_running(job, stage, running, item.cause)
    worker = state.describe_worker(reporter)
    session = state.sessions.live[reporter]
    job.add_attempt_event(item.attempt, state.at_ms, item.cause, worker=worker, cause=item.message)
    # Compare before recording this failure, which on a single worker would count as its own repetition.
    is_useless = item.cause in FAILS_JOB or _is_repeated_failure(state, job, stage, reporter, item)
    job.add_unsuccessful(
        AttemptInfo(
            attempt=item.attempt,
            token=item.token,
            kind=running.kind,
            state=item.cause,
            worker=session.address,
            message=item.message,
            traceback=item.traceback,
            tail=item.tail,
            position=item.position,
            began_ms=estimate_start_ms(running, ended_ms=state.at_ms, ran_ms=item.ran_ms),
            ended_ms=state.at_ms,
            worker_id=session.name,
            record=item.record,
        )
    )
    # A worker that lacks a mount must not use up the retries of a task that the others could run.
    if access.deny(state, job, stage, item.attempt, session, item.denials):
        lost_output.evacuate_unreachable(state, job)
        return Verdict.ACCEPTED
    if item.cause == EndCause.LOST_INPUT and partition in stage.moving:
        lost_output.copy_failed(state, job, stage, partition)
    if item.is_crash and running.kind not in COMMIT_KINDS and not stage.attempts_of(partition):
        # If isolation does not help, a plain attempt gets its turn again, since the crash may have been an accident.
        stage.isolated[partition] = not stage.isolated.get(partition)
    if item.cause not in CHARGED:
        return Verdict.ACCEPTED
    if item.cause == EndCause.MEMORY and grow_memory(stage, running, session, state.assigned.shapes):
        return Verdict.ACCEPTED
    stage.faults[partition] = stage.faults.get(partition, 0) + 1
    if stage.faults[partition] >= job.submit.failures_max or is_useless:
        error = JobError(
            kind=item.cause,
            message=item.message,
            task=str(item.attempt.task),
            attempt=str(item.attempt),
            traceback=item.traceback or None,
            input=item.position,
            record=item.record,
        )
        state.give_up_task(job, stage, error)
        if stage.spec.kind == TaskKind.RETRACT:  # Try other workers, then wait for access.
            access.deny(
                state, job, stage, item.attempt, session, [Denial(OUTPUT_PATH, DenialKind.TEMPORARY, item.message)]
            )
    return Verdict.ACCEPTED


def _is_repeated_failure(
    state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, item: AttemptFailure
) -> bool:
    """Return whether the task has already failed with the same error on the same record.

    If so, the record or the function is at fault and a retry would fail too. With several workers, the earlier failure
    must come from a different one. Tasks that read map output have no record position; their message contains the key.
    """
    if item.cause != EndCause.EXCEPTION or (item.position is None and stage.spec.reads_splits):
        return False
    here = None
    if len(state.sessions.live) > 1:
        here = state.address_of(reporter)
    return any(
        (one.state, one.position, one.message) == (item.cause, item.position, item.message)
        and one.attempt.task == item.attempt.task
        and one.worker != here
        for one in job.unsuccessful
    )
