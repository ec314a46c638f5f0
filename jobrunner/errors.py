"""All errors, sorted by who can fix them.

    JobrunnerError
      SpecError       the user: a wrong key, path or option               exit 2
      TaskError       the user's code failed, and so did the job          exit 1
        Fatal         raised by user code: fail the job, no retries
      JobKilled       somebody killed the job                             exit 4
      Refused         a rule forbids it: trying again will not help       exit 2
        NotLeader, SessionEnded, OutputBusy, JobEnded, Denied, CommitRefused, LockBusy, Compacted
        DirectoryCopied  a copy of a worker's directory is in use         exit 75
        UnknownJob
          UnknownTask   the job has no such stage, task or attempt
        MemberRefused   the masters refuse a change of their group
          MemberBehind, QuorumAtRisk
        LockLost      this program no longer has the lock: stop           exit 3
          LockInDoubt   the masters do not confirm the lock: stop
      Unavailable     try again later; the only kind that is retried      exit 3
        Unknown       the request may or may not have been carried out
        ChangePending another change of the masters is not finished
      CorruptData     the operator: stored data has changed               exit 5
      StorageFailed   the operator: a disk failed or is full              exit 6
        StageGone     a job's staging directory was deleted, or this host does not see it
      LogTooNew       the operator: written by a newer version            exit 7

Errors have fields. To send an error to another process, its class name and fields are sent, and the error is raised
again there.
"""

from typing import Any, ClassVar

START_AGAIN = 75  # Exit status of a worker that must be started again.


class JobrunnerError(Exception):
    """Base of all errors. `exit_status` is the exit status of the command line."""

    exit_status: ClassVar[int] = 1

    def __init__(self, message: str = "", **fields: Any) -> None:
        super().__init__(message)
        self.message = message
        self.fields = fields
        for name, value in fields.items():
            setattr(self, name, value)

    def __str__(self) -> str:
        return self.message


class SpecError(JobrunnerError):
    """The user's input is wrong. The message is one line: which key, what was found, and what is allowed."""

    exit_status = 2


class TaskError(JobrunnerError):
    """The job failed. Fields, if known: task, attempt, kind, traceback."""

    exit_status = 1


class BadInput(TaskError):
    """Input that cannot be read, such as a line that is too long. Fields `url`, `offset`."""


class Fatal(TaskError):
    """Raise it in a map or reduce function to fail the job at once, without retries."""


class JobKilled(JobrunnerError):
    exit_status = 4


class Refused(JobrunnerError):
    exit_status = 2


class NotLeader(Refused):
    """This master does not lead, and did nothing. Field `leader`: the leader's address, or ""."""


class SessionEnded(Refused):
    """The worker's session has ended. The worker must kill its slots, register again, and report its map output."""


class DirectoryCopied(Refused):
    """A live worker has the uuid of this worker's directory. The worker must take a new one, and start again.

    Field `number`: a worker number that is free.
    """

    exit_status = START_AGAIN


class UnknownJob(Refused):
    """There is no such job. Field `job`."""


class UnknownTask(UnknownJob):
    """The job has no such stage, task or attempt, or the masters have forgotten it."""


class OutputBusy(Refused):
    """A live job writes to this output. Fields `url`, `job`."""


class JobEnded(Refused):
    """The job has ended, so the request is too late. Fields `job`, `state`."""


class CommitRefused(Refused):
    """The output cannot be written: foreign files, missing permission, or a disk that stays full. Field `url`."""


class LockBusy(Refused):
    """Somebody else holds the lock, and the time to wait is over. Fields `name`, `owner`."""


class LockLost(Refused):
    """This program no longer holds the lock, and must not touch what the lock protects. Field `name`."""

    exit_status = 3


class LockInDoubt(LockLost):
    """No master confirmed the lease in time. The lock may come back, but until then nothing may rely on it."""


class Compacted(Refused):
    """The store has deleted these old changes. Read all keys again. Field `compacted`: the last deleted revision."""


class MemberRefused(Refused):
    """The masters refuse this change of their group. Field `member`: the uuid of the member."""


class MemberBehind(MemberRefused):
    """A learner cannot vote until it has caught up. Fields `member`, `index` (what it has), `last_index`."""


class QuorumAtRisk(MemberRefused):
    """After this change, too few voters would answer for a majority. Fields `member`, `voters`, `answering`."""


class Denied(Refused):
    """The token, the cluster or the protocol version is wrong."""


class Unavailable(JobrunnerError):
    exit_status = 3


class Unknown(Unavailable):
    """The request may or may not have been carried out. It is safe to send it again with the same id."""


class ChangePending(Unavailable):
    """Another change of the masters, or a new leader's first entry, is not committed yet. Nothing was done."""


class CorruptData(JobrunnerError):
    exit_status = 5


class StorageFailed(JobrunnerError):
    exit_status = 6


class StageGone(StorageFailed):
    """The staging directory was deleted, its job has ended, or this host does not see it. Field `url`."""


class LogTooNew(JobrunnerError):
    exit_status = 7


INTERRUPTED = 130  # Exit status after Ctrl-C.

_BY_NAME: dict[str, type[JobrunnerError]] = {
    kind.__name__: kind
    for kind in (
        JobrunnerError, SpecError, TaskError, Fatal, JobKilled, Refused, NotLeader, SessionEnded, UnknownJob,
        UnknownTask, OutputBusy, JobEnded, CommitRefused, LockBusy, LockLost, LockInDoubt, Compacted, MemberRefused,
        MemberBehind, QuorumAtRisk, Denied, Unavailable, Unknown, ChangePending, CorruptData, StorageFailed, StageGone,
        LogTooNew, DirectoryCopied,
    )
}  # fmt: skip


def error_from_wire(name: str, message: str, fields: dict[str, Any]) -> JobrunnerError:
    """Rebuild an error from another process. An unknown class becomes `Unavailable`, so the caller tries again."""
    return _BY_NAME.get(name, Unavailable)(message, **fields)
