"""Commands: all that may enter the Raft log.

A command may be refused when it is applied. Then every master refuses it. Times in commands come from the leader's
clock. They are only for display, and decide nothing.
"""

import msgspec

from jobrunner.errors import LogTooNew
from jobrunner.external_locks.table import ExternalLockResponse
from jobrunner.ids import AttemptId, ClientId, Epoch, Hash, JobId, MemberId, SessionId, StageName, Token
from jobrunner.locks.limits import LockLimits
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.locks import AnyOperation
from jobrunner.protocol.values import Capacity, EndCause, HostInfo, Priority
from jobrunner.protocol.worker import BlockOffer, Ended, LossKind
from jobrunner.spec.settings import NotificationEvent

# The highest log level that this version writes and understands. A change needs a new level if older versions would not
# know a command, or would apply it differently. The leader uses a new level once every master understands it.
LEVEL = 3
LOCATIONS_LEVEL = 2  # From this level on, a job may have `StageSpec.locations`.
TINY_JOBS_LEVEL = 2  # From this level on, there is PutAndSubmit, and an attempt may have more than three followers.
LATE_KILL_LEVEL = 2  # From this level on, a job that is killed while committing ends as killed, not as failed.
HOSTS_LEVEL = 3  # From this level on, the masters track what each host can access, and limit every retry.


class Command(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True, tag=True):
    """The tag of a command is its class name. So a class can be renamed only with a new level."""


class RegisterSession(Command, frozen=True):
    """Start a session for a worker's process. End the session of another process of the same directory."""

    directory: str
    process: str
    name: int
    address: str
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()


class EndSession(Command, frozen=True):
    """End the session of a worker. The leader has decided that the worker is lost."""

    session: SessionId
    reason: str


class LeaveSession(EndSession, frozen=True):
    """End the session of a worker that has announced its stop. The loss counts against no task."""


class PutChunk(Command, frozen=True, tag="PutPiece"):
    hash: Hash
    offset: int
    total: int
    data: bytes


class DropBlobs(Command, frozen=True):
    """Forget blobs, unless a job uses them."""

    hashes: list[Hash]


class Submit(Command, frozen=True):
    job: SubmitJob


class PutAndSubmit(Submit, frozen=True):
    """Store small blobs, and submit the job that uses them. No clean-up can drop them in between."""

    blobs: dict[Hash, bytes]


def job_at_level(job: SubmitJob, level: int) -> SubmitJob:
    """Return the job without what masters of this log level do not know."""
    if level < HOSTS_LEVEL:
        job = msgspec.structs.replace(job, hosts=msgspec.UNSET)
    is_too_new = level < LOCATIONS_LEVEL and job.stages and job.stages[0].locations
    return job.located(Hash("")) if is_too_new else job


class Kill(Command, frozen=True):
    job: JobId
    reason: str


class Prioritize(Command, frozen=True):
    """Change the priority of a job, unless it has ended."""

    job: JobId
    priority: Priority


class Placement(msgspec.Struct, frozen=True, array_like=True):
    job: JobId
    stage: StageName
    partition: int
    session: SessionId
    is_chained: bool = (
        False  # The same command assigns the task before it to the same worker. See scheduling/scheduler.py.
    )


class Assign(Command, frozen=True):
    """Start attempts. Skip placements whose task is not open or whose worker is lost."""

    placements: list[Placement]


class Speculate(Command, frozen=True):
    """Start second attempts of slow tasks. Skip tasks that do not run, have two attempts, or run at the same worker."""

    placements: list[Placement]


class EndAttempts(Command, frozen=True):
    """Apply what a worker reports. The result has a verdict for each item."""

    session: SessionId
    items: list[Ended]


class DropAttempts(Command, frozen=True):
    """Take attempts back, without charging their tasks."""

    tokens: list[Token]
    cause: EndCause
    reason: str


class Offer(Command, frozen=True):
    """Use block files that a worker found on its disk. The result says for each block whether to keep the file."""

    session: SessionId
    blocks: list[BlockOffer]


class LoseOutput(Command, frozen=True):
    """Make map output again that `reader` could not read, and end `reader` without charging its task."""

    reader: AttemptId
    lost: list[AttemptId]
    kind: LossKind


class CommitJob(Command, frozen=True):
    """Publish the output, if every partition is sealed. From then on the job cannot be killed."""

    job: JobId


class Recheck(Command, frozen=True):
    """Let the workers that are excluded from a job try again."""

    job: JobId


class GiveUp(Command, frozen=True):
    """End a job, or its clean-up, if still no live worker may run one of its tasks."""

    job: JobId
    phase: JobPhase  # In which the leader has decided it. Other phases wait for different times.


class ForgetJobs(Command, frozen=True):
    """Drop cleaned-up jobs, because more of them exist than are kept."""

    jobs: list[JobId]


class ForgetWorkers(Command, frozen=True):
    """Drop lost workers from the list that `cluster status` shows."""

    directories: list[str]


class DrainWorkers(Command, frozen=True):
    """Give these workers no new attempts, or give them some again (`on` is False).

    The workers drain even if their processes start again, because this holds for their directories. The result has the
    sessions that drain now.
    """

    sessions: list[SessionId]
    on: bool
    reason: str


class BeginClient(Command, frozen=True):
    """Start a client's session, unless `key` has one. The result is its id."""

    key: str
    owner: str
    ttl_ms: int


class RunOperation(Command, frozen=True):
    """Carry out a client's operation once. A repeat gets the result of the first time."""

    client: ClientId
    sequence: int
    lowest: int
    operation: AnyOperation


class EndClient(Command, frozen=True):
    """End a client's session. If the client has failed, its locks stay closed for their delay."""

    client: ClientId
    failed: bool
    reason: str


class EndDelay(Command, frozen=True):
    """Open a lock whose delay after a failure is over."""

    token: Token


class TakeLock(Command, frozen=True):
    """Take a lock from its holder, because an operator asked for it."""

    name: str
    token: Token
    reason: str


class SetLockLimits(Command, frozen=True):
    """Apply the lock limits from the leader's settings."""

    limits: LockLimits


class SetSinks(Command, frozen=True):
    """Tell these sinks, and no others, about these events of jobs. They follow from the leader's settings."""

    wanted: dict[str, tuple[NotificationEvent, ...]]


class RecordNotification(Command, frozen=True, tag="RecordNotice"):
    """Record that a sink has taken a notice, or that it was sent in vain because of a `problem`."""

    job: JobId
    sink: str
    event: NotificationEvent
    problem: str = ""


class RecordExternalLock(Command, frozen=True, tag="RecordGuard"):
    """Record what a guard says about locks of jobs, and the session that holds them there."""

    guard: str
    session: str
    answers: list[ExternalLockResponse] = []

    def __repr__(self) -> str:
        return f"RecordExternalLock({len(self.answers)} answers)"  # The session is a secret.


class HashState(Command, frozen=True):
    """Let every master hash a part of its state (see group/corruption_check.py). This changes nothing."""

    source: str
    row: int
    rows: int


class StopMaster(Command, frozen=True):
    """Stop `member` for good, because its state differs from a majority's."""

    member: MemberId
    index: int  # Of the HashState that has shown the difference.
    reason: str


class RaiseLevel(Command, frozen=True):
    """Allow entries of `level`, because every master understands them."""

    level: int


class RecordEvent(Command, frozen=True):
    """Add an event of a master to the chronicle of the cluster. Those of workers follow from other commands."""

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
    | PutAndSubmit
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
    | BeginClient
    | RunOperation
    | EndClient
    | EndDelay
    | TakeLock
    | SetLockLimits
    | SetSinks
    | RecordNotification
    | RecordExternalLock
    | HashState
    | StopMaster
    | RaiseLevel
    | RecordEvent
)


class CommandEntry(msgspec.Struct, frozen=True, array_like=True):
    """An entry of the log. It is refused if a leader of a later epoch has applied an entry before."""

    level: int
    at_ms: int  # Unix milliseconds of the leader, only for display.
    epoch: Epoch
    command: AnyCommand


class _EntryHeader(msgspec.Struct, array_like=True):
    level: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(CommandEntry)
_head_decoder = msgspec.msgpack.Decoder(_EntryHeader)


def encode_entry(entry: CommandEntry) -> bytes:
    return _encoder.encode(entry)


def decode_entry(data: bytes) -> CommandEntry:
    """Raises LogTooNew if the entry has a level that this version does not understand."""
    level = _head_decoder.decode(data).level
    if level > LEVEL:
        raise LogTooNew(f"the log holds an entry of level {level}; this version understands up to {LEVEL}: upgrade it")
    return _decoder.decode(data)
