"""The commands that can appear in the replicated log.

A command can be rejected when it is applied, in which case every master rejects it. Timestamps come from the leader's
clock, so the safety of a job never depends on them.
"""

from typing import cast

import msgspec

from jobrunner.master.external_locks.table import ExternalLockResponse
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.locks import AnyOperation
from jobrunner.protocol.rpc.levels import for_level
from jobrunner.protocol.values import Capacity, EndCause, HostInfo, Priority
from jobrunner.protocol.worker import BlockOffer, Ended, LossKind
from jobrunner.support.format_versions import newer_format, other_release
from jobrunner.support.ids import AttemptId, ClientId, Epoch, Hash, JobId, MemberId, SessionId, StageName, Token
from jobrunner.support.settings.structs import NotificationEvent

# The highest feature level (version of the commands) that this release supports. A change needs a new level if older
# releases would not recognize a command or would apply it differently. The leader raises it once all masters are ready.
#   2  `SubmitJob.output_table`, `RunInTurn`, and what is deleted from a full disk (see apply/disk_space.py)
#   3  lists of different fixed sizes have a common type (see support/spec/column_types.py), and a model on a GPU never
#      pauses (see `StageRecord.is_ahead`), and the fields that structs name in LEVEL_3_FIELDS
LEVEL = 3


class Command(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True, tag=True):
    """The base class of commands. The name of each class is its tag in the log."""


class RegisterSession(Command, frozen=True):
    """Start a session for a worker process, ending that of any other process with the same directory."""

    directory: str  # The UUID of the worker's directory.
    process: str  # A UUID that the process generated when it started.
    name: int  # The requested worker id.
    address: str
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()


class EndSession(Command, frozen=True):
    """End the session of a worker that the leader considers lost."""

    session: SessionId
    reason: str


class LeaveSession(EndSession, frozen=True):
    """End the session of a worker that announced its shutdown. Its tasks are not blamed for the loss."""


class PutChunk(Command, frozen=True):
    hash: Hash
    offset: int
    total: int  # Size of the whole blob, in bytes.
    data: bytes


class DropBlobs(Command, frozen=True):
    """Delete these blobs, except those that a job references."""

    hashes: list[Hash]


class Submit(Command, frozen=True):
    """Submit a job. Its small `blobs` are stored atomically with it, so that they cannot be collected as unused."""

    job: SubmitJob
    blobs: dict[Hash, bytes] = {}


class Kill(Command, frozen=True):
    job: JobId
    reason: str


class Prioritize(Command, frozen=True):
    """Change the priority of a job, unless it has ended."""

    job: JobId
    priority: Priority


class Placement(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    job: JobId
    stage: StageName
    partition: int
    session: SessionId
    is_borrowing: bool = False  # The attempt uses the slots of waiting attempts. See scheduling/lending.py.


class Assign(Command, frozen=True):
    """Start attempts. Skip placements whose task is not open or whose worker is lost."""

    placements: list[Placement]


class Speculate(Command, frozen=True):
    """Start speculative attempts. Skip tasks that are not running, have two attempts, or run on the same worker."""

    placements: list[Placement]


class EndAttempts(Command, frozen=True):
    """Apply a worker's report. The result has one verdict per item."""

    session: SessionId
    items: list[Ended]


class DropAttempts(Command, frozen=True):
    """Revoke attempts without counting them as task failures."""

    tokens: list[Token]
    cause: EndCause
    reason: str


class Offer(Command, frozen=True):
    """Adopt block files that a worker found on its disk. The result indicates which files to keep."""

    session: SessionId
    blocks: list[BlockOffer]


class LoseOutput(Command, frozen=True):
    """Recompute map output that `reader` could not read, or else move `reader` to a worker that can read it."""

    reader: AttemptId
    lost: list[AttemptId]
    kind: LossKind


class CommitJob(Command, frozen=True):
    """Commit the job if every output partition has a winning attempt. Its output may then be published."""

    job: JobId


class Recheck(Command, frozen=True):
    """Let the workers that are excluded from a job check again whether they can access its paths and peers."""

    job: JobId


class GiveUp(Command, frozen=True):
    """Abort a job, or its cleanup, if one of its tasks still has no eligible live worker."""

    job: JobId
    phase: JobPhase  # The command is ignored if the job has left this phase, because timeouts differ by phase.


class ForgetJobs(Command, frozen=True):
    """Drop cleaned-up jobs that exceed the retention limit."""

    jobs: list[JobId]


class ForgetWorkers(Command, frozen=True):
    """Drop lost workers from the list that `cluster status` shows."""

    directories: list[str]


class DrainWorkers(Command, frozen=True):
    """Stop assigning attempts to these workers, or resume if `on` is False.

    Draining is recorded per worker directory, so it survives restarts. The result lists the sessions that are now
    draining.
    """

    sessions: list[SessionId]
    on: bool
    reason: str


class ResizeWorkers(Command, frozen=True):
    """Set the slot counts of elastic workers. Slots that are in use are never removed."""

    slots: list[tuple[SessionId, int]]


class HandOver(Command, frozen=True):
    """Reopen the tasks whose output a draining worker stores, so that other workers copy it."""

    session: SessionId


class FreeDisk(Command, frozen=True):
    """Delete about this much of a worker's map output, as far as it is cheap and no unfinished task reads it."""

    session: SessionId
    bytes: int


class RunInTurn(Command, frozen=True):
    """Make these stages wait for all tasks of the stage that they read, unless they have begun. Needs level 2."""

    job: JobId
    stages: list[StageName]


class BeginClient(Command, frozen=True):
    """Start a client session, unless one exists for `key`. The result is the session's id."""

    key: str  # Chosen by the client, so that a retried request finds the same session.
    owner: str
    ttl_ms: int


class RunOperation(Command, frozen=True):
    """Execute a client operation exactly once. A duplicate returns the original result."""

    client: ClientId
    sequence: int
    lowest: int  # The client no longer needs the responses to lower sequence numbers.
    operation: AnyOperation


class EndClient(Command, frozen=True):
    """End a client session. If the client failed, its locks stay unavailable for their lock delay."""

    client: ClientId
    failed: bool
    reason: str


class EndDelay(Command, frozen=True):
    """Make a lock available after its lock delay has expired."""

    token: Token


class ForceReleaseLock(Command, frozen=True):
    """Forcibly release a lock at an operator's request."""

    name: str
    token: Token
    reason: str


class RecordRevocation(Command, frozen=True):
    """Write the key that revokes a user's personal tokens, even if the key-value store is full."""

    user: str


class SetLockLimits(Command, frozen=True):
    """Apply the lock limits from the leader's settings."""

    limits: LockLimits


class SetSinks(Command, frozen=True):
    """Replace the notification sinks and their event subscriptions with those in the leader's settings."""

    wanted: dict[str, tuple[NotificationEvent, ...]]  # The subscribed events of each sink.


class RecordNotification(Command, frozen=True):
    """Record that a notification was delivered to a sink, or that delivery failed with `problem`."""

    job: JobId
    sink: str
    event: NotificationEvent
    problem: str = ""


class RecordExternalLock(Command, frozen=True):
    """Record an external lock service's responses about job locks, and the session that holds those locks."""

    lock_service: str
    session: str
    responses: list[ExternalLockResponse] = []

    def __repr__(self) -> str:
        # The session is a secret.
        return f"RecordExternalLock({len(self.responses)} responses)"


class HashState(Command, frozen=True):
    """Make every master hash part of its state (see group/corruption_check.py). The state is not modified."""

    source: str  # A job id, or "" for the state outside jobs.
    row: int  # The first row to hash. For hashing, the state of `source` is treated as a sequence of rows.
    rows: int  # The approximate number of rows to hash.


class StopMaster(Command, frozen=True):
    """Stop `member` permanently, because its state has diverged from the majority's."""

    member: MemberId
    index: int  # Log index of the HashState that revealed the divergence.
    reason: str


class RaiseLevel(Command, frozen=True):
    """Allow entries of `level`, which all masters now support."""

    level: int


class RecordEvent(Command, frozen=True):
    """Add a master event to the cluster event log. Worker events are derived from other commands."""

    who: str
    what: str
    cause: str = ""


AnyCommand = (
    RegisterSession
    | EndSession
    | LeaveSession
    | PutChunk
    | DropBlobs
    | Submit
    | Kill
    | Prioritize
    | Assign
    | Speculate
    | EndAttempts
    | DropAttempts
    | Offer
    | LoseOutput
    | CommitJob
    | Recheck
    | GiveUp
    | ForgetJobs
    | ForgetWorkers
    | DrainWorkers
    | ResizeWorkers
    | HandOver
    | FreeDisk
    | RunInTurn
    | BeginClient
    | RunOperation
    | EndClient
    | EndDelay
    | ForceReleaseLock
    | RecordRevocation
    | SetLockLimits
    | SetSinks
    | RecordNotification
    | RecordExternalLock
    | HashState
    | StopMaster
    | RaiseLevel
    | RecordEvent
)


class CommandEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A log entry. It is rejected if an entry from a later epoch has already been applied."""

    level: int
    at_ms: int  # The leader's Unix time in milliseconds.
    epoch: Epoch
    command: AnyCommand


class _EntryHeader(msgspec.Struct, array_like=True):
    level: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(CommandEntry)
_header_decoder = msgspec.msgpack.Decoder(_EntryHeader)


def at_level(command: AnyCommand, level: int) -> AnyCommand:
    """Return a command without the fields of higher levels, at which a master that is not upgraded yet would stop."""
    if level < 2 and isinstance(command, Submit):
        job = msgspec.structs.replace(command.job, output_table="")
        command = msgspec.structs.replace(command, job=job)
    return cast(AnyCommand, for_level(command, level))


def encode_entry(entry: CommandEntry) -> bytes:
    return _encoder.encode(entry)


def decode_entry(data: bytes) -> CommandEntry:
    """Decode a log entry. Raise LogTooNew if this release does not know its level, or one of its fields."""
    level = _header_decoder.decode(data).level
    if level > LEVEL:
        raise newer_format("an entry of the log", found=level, supported=LEVEL)
    try:
        return _decoder.decode(data)
    except msgspec.ValidationError as error:
        raise other_release("an entry of the log", error) from None
