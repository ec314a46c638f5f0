"""The last line of defense: a bug that raises while one job is changed fails this job, and not the masters.

Without it, every master would end at the same entry, and again after each restart.

The replicas stay equal, because `apply_entry` is deterministic also when it raises: each of them stops at the same
point and repairs the same damage. Nothing that the interrupted code may have left half done is trusted. The job's tasks
and winners are discarded, and the index of assignments is rebuilt from the other jobs.

The master still stops in these cases:

- The exception depends on the machine, such as MemoryError. Other masters may have applied the entry.
- It comes from the index of assignments. A master that restored a snapshot has rebuilt that index, and may not raise.
- The job's output may be published. To call such a job failed could be wrong.

A contained exception is an outcome of its entry like any other. So a fix that avoids it needs a new log level.
"""

import logging
from traceback import walk_tb

from jobrunner.errors import JobrunnerError, Unavailable
from jobrunner.ids import JobId
from jobrunner.master.job_lifecycle import JobPhase
from jobrunner.master.jobs import JobRecord
from jobrunner.master.snapshot import index_attempts
from jobrunner.master.state import AssignmentIndex, MasterState
from jobrunner.protocol.client import JobError, OutputTotals

logger = logging.getLogger(__name__)

INTERNAL_ERROR = "internal"  # The kind of the JobError.
_NOT_CONTAINED = (JobrunnerError, MemoryError, RecursionError, OSError, ImportError, SystemError)
_UNPUBLISHED = (JobPhase.QUEUED, JobPhase.RUNNING, JobPhase.FAILED, JobPhase.KILLED)


class Containment:
    """A context in which only one job is changed. A contained exception leaves it as Unavailable, which ends the entry.

    The proposer then repeats the command, so that its other jobs are not affected.
    """

    __slots__ = ("_id", "_state")

    def __init__(self, state: MasterState, id: JobId) -> None:
        self._state, self._id = state, id

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, _NOT_CONTAINED):
            return
        job = self._state.active.get(self._id)
        if job is None or job.phase not in _UNPUBLISHED or _comes_from_index(error):
            return
        logger.error("%s fails because of a bug in the masters", self._id, exc_info=error)
        _discard_tasks(self._state, job)
        # The text of the exception may depend on the version of Python, so it must not enter the state.
        message = "this job triggered a bug in the masters; please report it with the traceback from their logs"
        self._state.fail_job(job, JobError(INTERNAL_ERROR, message))
        raise Unavailable(f"job {self._id} has failed because of a bug in the masters: repeat the request")


def _comes_from_index(error: Exception) -> bool:
    return any(isinstance(frame.f_locals.get("self"), AssignmentIndex) for frame, _ in walk_tb(error.__traceback__))


def _discard_tasks(state: MasterState, job: JobRecord) -> None:
    id, blank = job.submit.job, JobRecord(job.submit)
    state.locks.forget(id, list(job.stages))
    job.stages, job.commit_stages, job.written = blank.stages, blank.commit_stages, OutputTotals()
    job.exclusions, job.losses = blank.exclusions, blank.losses
    job.version += 1
    others = [
        (session, [token for token, one in attempts.items() if one.attempt.job != id])
        for session, attempts in state.attempts.items()
    ]
    state.assigned = AssignmentIndex()
    index_attempts(state, others)
