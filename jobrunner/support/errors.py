"""The exception hierarchy, organized by who can fix the problem.

    JobrunnerError
      SpecError             user error: an invalid key, path or option            exit 2
      TaskError             user code failed, which failed the job                exit 1
        NonRetryableError   raised by user code to fail the job without retries
      JobKilled             the job was killed                                    exit 4
      RequestRefused        the request is not allowed; retrying will not help    exit 2
        NotLeader, SessionEnded, OutputBusy, JobEnded, Denied, CommitRefused, LockBusy, RevisionCompacted
        DirectoryCopied     a copy of a worker's directory is in use              exit 75
        UnknownJob
          UnknownTask       the job has no such stage, task or attempt
        MemberRefused       the masters rejected a membership change
          MemberBehind, QuorumAtRisk
        LockLost            the caller no longer holds the lock and must stop     exit 3
          LockInDoubt       the masters have not confirmed the lease
      ClusterUnavailable    transient; the only kind that is retried              exit 3
        OutcomeUnknown      the request may or may not have been applied
        ChangePending       another membership change is in progress
      CorruptData           for the operator: stored data is corrupt              exit 5
      StorageFailed         for the operator: a disk failed or is full            exit 6
        StagingGone         a job's staging directory was deleted or is not visible on this host
      LogTooNew             for the operator: written by another release          exit 7

Errors carry fields. An error is sent to another process as its class name and fields, and is re-raised there.
"""

import sys
from typing import Any, ClassVar

from jobrunner.support.encoding.terminal import escape_controls

RESTART_STATUS = 75  # Exit status of a worker that must be restarted.


class JobrunnerError(Exception):
    """Base class of all jobrunner errors. `exit_status` is the CLI's exit status for the error."""

    exit_status: ClassVar[int] = 1

    def __init__(self, message: str = "", **fields: Any) -> None:
        super().__init__(message)
        self.message = message
        self.fields = fields
        for name, value in fields.items():
            setattr(self, name, value)

    def __str__(self) -> str:
        # The message may quote untrusted input.
        return escape_controls(self.message)


class SpecError(JobrunnerError):
    """Invalid user input. The message names the problem and the fix."""

    exit_status = 2


class TaskError(JobrunnerError):
    """The job failed. Fields, if known: task, attempt, kind, traceback."""

    exit_status = 1


class BadInput(TaskError):
    """Unreadable input, such as an overlong line. Fields `url`, `offset`."""


class NonRetryableError(TaskError):
    """An error that a map or reduce function can raise to fail the job immediately, without retries."""


class JobKilled(JobrunnerError):
    """The job was killed before it committed."""

    exit_status = 4


class RequestRefused(JobrunnerError):
    """The cluster does not allow the request. Retrying it will not help."""

    exit_status = 2


class NotLeader(RequestRefused):
    """This master is not the leader and took no action.

    Field `leader`: the leader's address, or "". Field `leader_ip`, if known: for callers that cannot resolve its name.
    """


class SessionEnded(RequestRefused):
    """The worker's session has expired. The worker must kill its slots, register again, and report its map output."""


class DirectoryCopied(RequestRefused):
    """A live worker has the same directory uuid. This worker must generate a new one and restart.

    Field `number`: an unused worker number.
    """

    exit_status = RESTART_STATUS


class UnknownJob(RequestRefused):
    """There is no such job. Field `job`."""


class UnknownTask(UnknownJob):
    """The job has no such stage, task or attempt, or the masters no longer retain it."""


class OutputBusy(RequestRefused):
    """An active job is writing to this output. Fields `url`, `job`."""


class JobEnded(RequestRefused):
    """The job has already finished. Fields `job`, `state`."""


class CommitRefused(RequestRefused):
    """The output cannot be written because of foreign files, permissions or a persistently full disk. Field `url`."""


class LockBusy(RequestRefused):
    """Another client holds the lock, and the wait timed out. Fields `name`, `owner`."""


class LockLost(RequestRefused):
    """The caller no longer holds the lock and must not access the protected resource. Field `name`."""

    exit_status = 3


class LockInDoubt(LockLost):
    """No master confirmed the lease in time. The lock may be confirmed later, but must not be relied on until then."""


class RevisionCompacted(RequestRefused):
    """The requested revisions were compacted, so reread all keys. Field `compacted`: the last compacted revision."""


class MemberRefused(RequestRefused):
    """The masters rejected a membership change. Field `member`: the member's uuid."""


class MemberBehind(MemberRefused):
    """A learner cannot become a voter until it has caught up. Fields `member`, `index` (its own), `last_index`."""


class QuorumAtRisk(MemberRefused):
    """The change would leave too few responsive voters for a quorum. Fields `member`, `voters`, `responsive`."""


class Denied(RequestRefused):
    """The token, the cluster or the protocol version is wrong."""


class ClusterUnavailable(JobrunnerError):
    """A master or a store did not respond in time. A later attempt may succeed."""

    exit_status = 3


class OutcomeUnknown(ClusterUnavailable):
    """The request may or may not have been applied. It is safe to retry with the same id."""


class ChangePending(ClusterUnavailable):
    """Another membership change, or a new leader's first entry, is not yet committed. No action was taken."""


class CorruptData(JobrunnerError):
    """Stored data is damaged or incomplete, for example an output part whose checksum is wrong."""

    exit_status = 5


class StorageFailed(JobrunnerError):
    exit_status = 6


class StagingGone(StorageFailed):
    """The staging directory was deleted, its job has finished, or it is not visible on this host. Field `url`."""


class LogTooNew(JobrunnerError):
    exit_status = 7


INTERRUPTED = 130  # Exit status after Ctrl-C.

_BY_NAME = {name: cls for name, cls in vars().items() if isinstance(cls, type) and issubclass(cls, JobrunnerError)}
for _name in _BY_NAME.keys() & sys.modules["jobrunner"].__all__:
    # Tracebacks then show the name that users import.
    _BY_NAME[_name].__module__ = "jobrunner"


def error_from_wire(name: str, message: str, fields: dict[str, Any]) -> JobrunnerError:
    """Reconstruct an error from another process. Unknown classes become `ClusterUnavailable`, so the caller retries."""
    return _BY_NAME.get(name, ClusterUnavailable)(message, **fields)
