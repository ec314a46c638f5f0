"""Actions returned by `attempts.py`, which the agent performs in order."""

import msgspec

from jobrunner.protocol.worker import Ended, Preload, Start, Verdict
from jobrunner.support.ids import AttemptId, JobId, Token


class PrepareAttempt(msgspec.Struct, frozen=True):
    """Fetch what the attempt needs, and import the job's modules. Then call `AttemptTable.prepared` or `ended`."""

    start: Start


class PreparePreload(msgspec.Struct, frozen=True):
    """Fetch the plan, and import the job's modules. If that succeeds, call `AttemptTable.preload`."""

    preload: Preload


class CancelPreparation(msgspec.Struct, frozen=True):
    token: Token


class StartSlot(msgspec.Struct, frozen=True):
    """Start a slot for a job, or for commit tasks if `owner` is None."""

    slot: int
    owner: JobId | None


class RunAttempt(msgspec.Struct, frozen=True):
    slot: int
    start: Start
    gpus: tuple[str, ...] = ()  # The GPUs assigned to the slot.


class ResumeAttempt(msgspec.Struct, frozen=True):
    """Give a waiting attempt, which has regained its slot, the current locations of its input."""

    slot: int
    token: Token


class KillSlot(msgspec.Struct, frozen=True):
    """Kill the slot's process group. Call `slot_exited` once it has exited."""

    slot: int
    reason: str


class KeepResult(msgspec.Struct, frozen=True):
    """The result was accepted. Its files are kept until DeleteBlock or ForgetJob."""

    report: Ended
    verdict: Verdict  # The masters' response to the report.


class DeleteFiles(msgspec.Struct, frozen=True):
    """Delete the files of a discarded attempt."""

    start: Start


class DeleteBlock(msgspec.Struct, frozen=True):
    """Delete the block file of an accepted attempt, and its link in the store of finished work."""

    attempt: AttemptId
    token: Token


class ForgetJob(msgspec.Struct, frozen=True):
    """Terminate the job's processes, and delete its block files and working directories on this worker."""

    job: JobId
    is_resumable: bool = True  # If false, also delete the finished work that was kept for resuming it.


class LogRejection(msgspec.Struct, frozen=True):
    reason: str  # Why an instruction from the masters was rejected.


Action = (
    PrepareAttempt
    | PreparePreload
    | CancelPreparation
    | StartSlot
    | RunAttempt
    | ResumeAttempt
    | KillSlot
    | KeepResult
    | DeleteFiles
    | DeleteBlock
    | ForgetJob
    | LogRejection
)
