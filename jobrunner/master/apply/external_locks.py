"""Rules that apply responses from external lock services to the jobs whose outputs they protect.

A job that does not hold its lock cannot start setup, commit or publication, but its map and reduce tasks continue. If
another client may hold the lock, a running publication is stopped. If that publication had already finished, its report
is still accepted.
"""

from jobrunner.master.external_locks.table import ExternalLock
from jobrunner.master.state.commands import RecordExternalLock
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.client import JobError, SubmitJob
from jobrunner.protocol.status import ExternalLockState
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.support.ids import JobId, StageName


def add_lock(state: MasterState, submit: SubmitJob) -> None:
    """Make a new job wait for the external lock on its output."""
    state.external_locks.put(submit.job, ExternalLock(submit.lock_service, submit.output, state.at_ms))
    state.jobs[submit.job].lacks_lock = True


def mark_locks_in_doubt(state: MasterState) -> None:
    """Mark all held locks as in doubt after a leader change, since the old leader may have failed long ago."""
    for id, lock in list(state.external_locks.locks.items()):
        if lock.state == ExternalLockState.HELD:
            # The last argument continues the status message "the lock NAME at SERVICE, ...".
            _set_state(state, id, lock, ExternalLockState.IN_DOUBT, "which the new leader is confirming")


def record_external_lock(state: MasterState, command: RecordExternalLock) -> None:
    external_locks = state.external_locks
    if command.session != external_locks.sessions.get(command.lock_service, ""):
        external_locks.begin_session(command.lock_service, command.session)
        for id, lock in external_locks.of(command.lock_service).items():
            if lock.state != ExternalLockState.WAITING:
                _set_state(state, id, lock, ExternalLockState.WAITING, "whose session has ended")
    for response in command.responses:
        job_lock = external_locks.locks.get(response.job)
        if job_lock is None or job_lock.lock_service != command.lock_service:
            continue
        if response.state is None:
            # The lock was released.
            if job_lock.is_over:
                # Its job has been cleaned up.
                external_locks.remove(response.job)
            continue
        _set_state(state, response.job, job_lock, response.state, response.detail)
        job = state.active.get(response.job)
        if response.is_final and job is not None and job.phase == JobPhase.QUEUED:  # An error that no retry can fix.
            state.fail_job(job, JobError("external_lock", f"output.external_lock, {response.detail}"))


def _set_state(state: MasterState, id: JobId, lock: ExternalLock, lock_state: ExternalLockState, detail: str) -> None:
    updated = lock.after(lock_state, detail, state.at_ms)
    if updated == lock:
        return
    state.external_locks.put(id, updated)
    job = state.active.get(id)
    if job is None:
        return
    if updated.state != lock.state:
        event = "lost" if updated.state == ExternalLockState.WAITING else updated.state
        job.add_event(state.at_ms, f"lock {event}", cause=detail)
    job.lacks_lock = updated.state != ExternalLockState.HELD
    job.version += 1
    if updated.state == ExternalLockState.WAITING:
        stop_publication(state, job, "the lock of the output was lost")


def stop_publication(state: MasterState, job: JobRecord, reason: str) -> None:
    """Stop a running publication. It is retried later, or a retract task finds out whether it had completed."""
    for running in job.commit_stages[StageName(TaskKind.PUBLISH.value)].attempts():
        state.drop_attempt(running, EndCause.PREEMPTED, reason)
