"""The last lines of defense against a bug in the state machine.

An unexpected exception while a job is being updated fails that job instead of the masters. Otherwise every master would
crash at the same entry, and again after each restart.

Replicas stay identical because `apply_entry` is deterministic even when it raises: each one stops at the same point
and makes the same repairs. Partial updates are not trusted: the job's tasks and winners are discarded, and the
assignment index (`state.assigned`, the running attempts by worker and token) is rebuilt from the other jobs.

The master still stops in these cases:

- The exception is machine-dependent, such as MemoryError. Other masters may have applied the entry.
- It interrupted an update of the assignment index. A master that rebuilt its index from a snapshot might not raise.
- The job's output may have been published, so reporting the job as failed could be wrong.
- It did not come from the update of one job.

`entry_failure` then names the jobs concerned. The operator makes a new group from the log before that entry, in which
`abandon_job` ends them. See cluster/recovery.py.

A fix for such an exception changes the result of applying the entry, so it needs a new `commands.LEVEL`.
"""

import logging

from jobrunner.master.state import commands
from jobrunner.master.state.job_lifecycle import JobEvent, JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import AssignmentIndex, MasterState
from jobrunner.master.state.snapshot import index_attempts
from jobrunner.protocol.client import JobError, OutputTotals
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError
from jobrunner.support.ids import JobId

logger = logging.getLogger(__name__)

INTERNAL_ERROR = "internal"  # A JobError kind.
_NOT_CONTAINED = (JobrunnerError, MemoryError, RecursionError, OSError, ImportError, SystemError)
_UNPUBLISHED_PHASES = (JobPhase.QUEUED, JobPhase.RUNNING, JobPhase.FAILED, JobPhase.KILLED)
_JOB_ATTRIBUTE = "jobrunner_job"  # On an exception: the job whose update it interrupted.
_JOBS_NAMED_MAX = 20


class EntryFailed(JobrunnerError):
    """Applying a log entry raised an exception, which is the cause of this one. The state is no longer usable."""

    index: int
    jobs: list[JobId]  # The jobs that may have triggered the exception.
    problem: str  # The message without its advice.


class JobErrorBoundary:
    """A context manager for changes to a single job. It converts an unexpected exception into ClusterUnavailable.

    That aborts the entry. The proposer then retries the command, so other jobs that it names are unaffected. A command
    that cannot be repeated suppresses the error instead, and continues with the next job.
    """

    __slots__ = ("_id", "_state")

    def __init__(self, state: MasterState, id: JobId) -> None:
        self._state = state
        self._id = id

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        setattr(error, _JOB_ATTRIBUTE, self._id)
        if not isinstance(error, Exception) or isinstance(error, _NOT_CONTAINED):
            return

        job = self._state.active.get(self._id)
        if job is None or job.phase not in _UNPUBLISHED_PHASES or self._state.assigned.is_updating:
            return
        logger.error("%s fails because of a bug in the masters", self._id, exc_info=error)
        _discard_tasks(self._state, job)
        # The exception message may vary between Python versions, so it must not enter the state.
        message = "this job triggered a bug in the masters; please report it with the traceback from their logs"
        self._state.fail_job(job, JobError(INTERNAL_ERROR, message))
        raise ClusterUnavailable(f"job {self._id} failed because of a bug in the masters; retry the request")


def _discard_tasks(state: MasterState, job: JobRecord) -> None:
    id = job.submit.job
    empty_job = JobRecord(job.submit)
    state.locks.forget(id, list(job.stages))
    job.stages = empty_job.stages
    job.commit_stages = empty_job.commit_stages
    if job.phase in _UNPUBLISHED_PHASES:
        job.written = OutputTotals()
    job.exclusions = empty_job.exclusions
    job.losses = empty_job.losses
    job.enlarged_stages = empty_job.enlarged_stages
    job.version += 1
    other_jobs_tokens = [
        (session, [token for token, running in attempts.items() if running.attempt.job != id])
        for session, attempts in state.assigned.by_session.items()
    ]
    state.assigned = AssignmentIndex()
    index_attempts(state, other_jobs_tokens)


def interrupted_job(error: BaseException) -> JobId | None:
    """Return the job that was being updated when `error` was raised, if that is known."""
    return getattr(error, _JOB_ATTRIBUTE, None)


def entry_failure(state: MasterState, index: int, data: bytes, error: Exception) -> EntryFailed:
    """Describe an exception from applying the encoded entry `data`, for the last line of a master's log."""
    command = commands.decode_entry(data).command
    if (id := interrupted_job(error)) is not None:
        jobs = [id]
    elif isinstance(command, commands.Submit):
        jobs = [command.job.job]
    else:
        jobs = [id for id, job in state.active.items() if id.encode() in data or _is_affected(state, job, command)]

    concerned = first_few(jobs, _JOBS_NAMED_MAX) or "none"
    problem = f"log entry {index} ({type(command).__name__}) raised {type(error).__name__}; jobs concerned: {concerned}"
    advice = 'if every master stops here, see "When every master stops at one entry" in docs/reference/operations.md'
    return EntryFailed(f"{problem}; {advice}", index=index, jobs=jobs, problem=problem)


def _is_affected(state: MasterState, job: JobRecord, command: commands.AnyCommand) -> bool:
    """Return whether a command concerns a job through its workers or its attempts, without naming it."""
    match command:
        case commands.EndSession() | commands.HandOver():
            return command.session in job.workers_used
        case commands.RegisterSession():
            return not job.workers_used.keys() <= state.sessions.live.keys()
        case commands.DropAttempts():
            return any(running.token in command.tokens for stage in job.all_stages() for running in stage.attempts())
    return False


def abandon_job(state: MasterState, job: JobRecord) -> None:
    """End a job at an operator's request, without reading the state of its tasks, which may trigger a bug.

    If its publication may have begun, a retraction decides whether the job has failed or committed. A job that has
    ended keeps its outcome.
    """
    _discard_tasks(state, job)
    error = JobError(INTERNAL_ERROR, "an operator failed this job with --fail-job, to get the masters running again")
    if job.phase in (JobPhase.COMMITTING, JobPhase.RETRACTING):
        job.error = job.error or error
        state.transition_job(job, JobEvent.PUBLISH_REFUSED)
    else:
        state.fail_job(job, error)
