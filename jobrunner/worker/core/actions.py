"""Actions: what `attempts.py` decides and the agent performs, in the order given."""

import msgspec

from jobrunner.ids import JobId, SlotOwner, Token
from jobrunner.protocol.worker import Ended, MapDone, Start, Verdict


class Prepare(msgspec.Struct, frozen=True):
    """Fetch the attempt's artifacts and import its job's modules. Then call `prepared`, or `ended` if that fails."""

    start: Start
    source: MapDone | None = None  # All that it reads, if another attempt has just made that here.


class Unprepare(msgspec.Struct, frozen=True):
    """Stop preparing."""

    token: Token


class StartSlot(msgspec.Struct, frozen=True):
    """Start a slot for an owner, or for commit tasks if `owner` is None."""

    slot: int
    owner: SlotOwner | None


class RunAttempt(msgspec.Struct, frozen=True):
    slot: int
    start: Start
    gpus: tuple[str, ...] = ()  # The slot's own.


class Recall(msgspec.Struct, frozen=True):
    """Take back the attempts that the slot has not begun, and read its messages. Then call `recalled`."""

    slot: int


class KillSlot(msgspec.Struct, frozen=True):
    """Kill the slot's process group. `slot_exited` follows."""

    slot: int
    why: str


class Accepted(msgspec.Struct, frozen=True):
    """The result counts. Its files stay until the job is forgotten."""

    report: Ended
    verdict: Verdict


class DeleteFiles(msgspec.Struct, frozen=True):
    """Delete the files of an attempt that will never count."""

    start: Start


class ForgetJob(msgspec.Struct, frozen=True):
    """End the job's processes, and delete its block files and working directories on this worker."""

    job: JobId


class Refuse(msgspec.Struct, frozen=True):
    """Log why an instruction was not followed."""

    why: str


Action = Prepare | Unprepare | StartSlot | RunAttempt | Recall | KillSlot | Accepted | DeleteFiles | ForgetJob | Refuse
