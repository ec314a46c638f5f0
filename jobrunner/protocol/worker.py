"""Messages between a worker's agent and the leading master."""

from enum import StrEnum

import msgspec

from jobrunner.ids import AttemptId, Epoch, Hash, JobId, Natural, RecordPosition, SessionId, StageName, Token
from jobrunner.protocol.values import (
    AttemptSize,
    Capacity,
    DenialKind,
    EndCause,
    HostInfo,
    Message,
    OutputFile,
    Share,
    TaskKind,
    Value,
    Weights,
    WorkerLoad,
)

# --- agent to master -------------------------------------------------------------------------------------------------


class RegisterWorker(Message, frozen=True):
    """Start a session. This ends the session of another process of the same directory."""

    directory: str
    process: str  # A uuid made when the process starts. The same process always gets the same session.
    name: int  # The N of worker-N.
    address: str  # host:port of the agent's server.
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()


class Registered(Message, frozen=True):
    session: SessionId
    epoch: Epoch
    ttl_ms: int
    beat_ms: int


class HeldAttempt(Value, frozen=True, omit_defaults=True):
    """An attempt that the agent has."""

    token: Token
    running: bool  # False: it waits for a slot, or has ended and its report is not answered yet.
    ready: bool = False  # Only for reduces: it has read all its input, so lost map output does not matter to it.
    run_ms: Natural = 0  # How long it has run so far. 0 if it waits or has ended.


class WorkerHeartbeat(Message, frozen=True):
    """Keeps the session alive.

    Acknowledges all instructions of `epoch` up to `sequence`, and lists every attempt held.
    """

    session: SessionId
    epoch: Epoch
    sequence: int
    held: list[HeldAttempt]
    load: WorkerLoad | None = None  # Only in some heartbeats.


class WorkerHeartbeatAck(Message, frozen=True):
    epoch: Epoch
    beat_ms: int = 0  # Time until the next heartbeat. 0: as before.


class LeaveCluster(Message, frozen=True):
    """End the session, because the worker was told to stop. The tasks that run there are not to blame for that."""

    session: SessionId


class MapDone(Value, tag=True, frozen=True):
    """A map or merge has finished. Its block file is in place on this worker's disk.

    The file is not synced, because it can be made again.
    """

    attempt: AttemptId
    token: Token
    digest: Natural  # Order-free 64-bit sum of hash(key, value) over all rows, after combining.
    rows: Natural
    bytes: Natural
    counters: dict[str, int]
    input_digest: Natural = 0  # Sum of the digests that it read, modulo 2^64. 0 if it read the job's input.
    weights: Weights | None = None  # Only of a map with reducers.
    ran_ms: Natural = 0  # Here and below: how long the attempt ran, rounded up.
    read_bytes: Natural = 0  # Of the job's input or of other tasks' output.


class OutputDone(Value, tag=True, frozen=True):
    """An attempt has written the final output of its partition, and asks to be the winner. All files are synced."""

    attempt: AttemptId
    token: Token
    files: list[OutputFile]
    input_digest: Natural  # As in MapDone.
    counters: dict[str, int]
    ran_ms: Natural = 0
    read_bytes: Natural = 0


class CommitTaskDone(Value, tag=True, frozen=True):
    """A commit task is done.

    `outcome` is done or refused (setup, publish), withdrawn or published (retract), or done (cleanup).
    """

    attempt: AttemptId
    token: Token
    outcome: str
    detail: str = ""
    ran_ms: Natural = 0


class Denial(Value, frozen=True, array_like=True):
    """The worker cannot access a path of the job."""

    path: int  # See OUTPUT_PATH.
    kind: DenialKind
    reason: str


class Failed(Value, tag=True, frozen=True, omit_defaults=True):
    """An attempt has ended without a result. With `denials`, the worker is to blame instead of the task."""

    attempt: AttemptId
    token: Token
    cause: EndCause
    message: str
    traceback: str = ""
    tail: str = ""  # The last attempt.tail_bytes_max bytes of its stdout and stderr.
    place: RecordPosition | None = None
    record: str = ""  # The beginning of the record that made it fail. "" with attempt.show_record = false.
    ran_ms: Natural = 0
    denials: tuple[Denial, ...] = ()


Ended = MapDone | OutputDone | CommitTaskDone | Failed


class Report(Message, frozen=True):
    """Attempts that have ended. The agent repeats the report until it gets one verdict for each item, in order."""

    session: SessionId
    items: list[Ended]
    run_us: int = 0  # Sum of their run times, without commit tasks.


class Verdict(StrEnum):
    ACCEPTED = "accepted"  # Recorded. Keep the block file until you are told to forget the job.
    WON = "won"  # This attempt is the winner of its partition.
    LOST = "lost"  # Another attempt counts. Delete your files.
    GONE = "gone"  # The job has ended, or does not know the attempt. Delete your files.
    REFUSED = "refused"  # This token has sealed other output before. This is a bug: change nothing.


class Reported(Message, frozen=True):
    verdicts: list[Verdict]


class BlockOffer(Value, frozen=True):
    """A block file that a worker found on its disk when it started."""

    attempt: AttemptId
    token: Token
    digest: Natural
    rows: Natural
    bytes: Natural
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    input_digest: Natural = 0  # As in MapDone.
    weights: Weights | None = None  # Without keys, because block files do not contain them.


class OfferBlocks(Message, frozen=True):
    session: SessionId
    blocks: list[BlockOffer]


class Offered(Message, frozen=True):
    """`keep[i]` tells whether to keep the i-th block file. Delete the others."""

    keep: list[bool]


class LossKind(StrEnum):
    MISSING = "missing"  # The worker has answered that it does not have the output.
    CORRUPT = "corrupt"  # The checksum or the length is wrong.
    UNREACHABLE = "unreachable"  # The worker has not answered in time, after several tries.


class ReportLostOutput(Message, frozen=True):
    """Output of the attempts `lost` could not be read. The attempt `reader` ends without being charged."""

    session: SessionId
    reader: AttemptId
    lost: list[AttemptId]
    kind: LossKind


class GetMapOutputs(Message, frozen=True):
    """Ask where the outputs of a stage are. Raises Unavailable while outputs are missing or older than `version`."""

    job: JobId
    stage: StageName
    version: int
    offset: int = 0  # The first partition wanted. All pages of one answer must have the same version.


class BlockOwner(Value, frozen=True):
    """A worker with outputs. `address` is "" if the worker is lost and its outputs are not needed any more."""

    session: SessionId
    directory: str
    address: str


class MapOutputs(Message, frozen=True):
    """Outputs of a stage by partition, as columns. `owner` has positions in `owners`."""

    version: int
    owners: list[BlockOwner]
    owner: list[int]
    attempt: list[int]
    token: list[int]
    digest: list[int]
    bytes: list[int]
    more: bool = False  # More rows follow in another page.


class GetWinners(Message, frozen=True):
    """Ask for the outputs to publish. Raises Unavailable until every partition is sealed."""

    job: JobId
    offset: int = 0  # Number of winners in earlier pages.
    stale: bool = False


class Winner(Value, frozen=True):
    partition: int
    attempt: int
    token: Token
    files: list[OutputFile]


class Winners(Message, frozen=True):
    """Winners by partition, and the counters of the job. Every master gives the same answer."""

    winners: list[Winner]
    counters: dict[str, int]
    more: bool = False  # More winners follow in another page.


# --- master to agent (pushed) ----------------------------------------------------------------------------------------

CHAINED_MAX = 16  # Attempts that may follow the same one. Their tokens come right after its own.
OLD_CHAINED_MAX = 3  # Masters of log level 1, and workers of their version, find no more.


class Start(Value, tag=True, frozen=True, omit_defaults=True):
    """Run an attempt. `plan` is the hash of the blob with the JobPlan."""

    attempt: AttemptId
    token: Token
    kind: TaskKind
    plan: Hash
    reads: StageName = StageName("")  # The stage whose output it reads, or "" for the job's input.
    version: int = 0  # It must use this version of the outputs, or a later one.
    share: Share | None = None  # The part of the outputs to read. None: its own partition of every output.
    schema: str = ""  # Only for tables: the schema of the tables that are sealed already.
    size: AttemptSize = AttemptSize()
    after: Token = Token(0)  # Begin when this attempt has a result here. Drop this one if it ends without.
    check: int | None = None  # The paths to check first. None: the masters are too old to understand denials.


class Stop(Value, tag=True, frozen=True):
    """Stop an attempt, or do not start it. Do not report it."""

    token: Token
    cause: EndCause


class Forget(Value, tag=True, frozen=True):
    """Stop all processes of a job and delete its data. The job needs nothing from this worker any more."""

    job: JobId


Instruction = Start | Stop | Forget


class Instruct(Message, frozen=True):
    """Instructions for a worker.

    The worker refuses an instruction from a lower epoch or for another session, and one whose sequence number or token
    is not above the last one. So late instructions do no harm.
    """

    epoch: Epoch
    session: SessionId
    sequence: int
    items: list[Instruction]
    void: int = 0  # Earlier instructions up to this number are given up, if they have not arrived.
    ask: bool = False  # Send a heartbeat at once, because the leader needs to know which attempts are held.
    blobs: tuple[bytes, ...] = ()  # Small blobs that these attempts need, so that the worker need not ask for them.
    # Answers to the requests that these attempts would send first.
    answers: dict[Token, MapOutputs | Winners] = msgspec.field(default_factory=dict)


AgentMessage = (
    RegisterWorker | Registered | WorkerHeartbeat | WorkerHeartbeatAck | Report | Reported | OfferBlocks | Offered
    | ReportLostOutput | GetMapOutputs | MapOutputs | GetWinners | Winners | Instruct | LeaveCluster
)  # fmt: skip
