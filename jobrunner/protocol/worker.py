"""Messages between a worker's agent and the leader."""

from collections.abc import Sequence
from enum import StrEnum

import msgspec

from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.values import (
    AttemptSize,
    Capacity,
    DenialKind,
    EndCause,
    HostInfo,
    IsolationLevel,
    Message,
    OutputFile,
    PartitionShare,
    TaskKind,
    Value,
    Weights,
    WorkerLoad,
)
from jobrunner.support.ids import AttemptId, Epoch, Hash, JobId, Natural, RecordPosition, SessionId, StageName, Token
from jobrunner.support.spec.notes import AttemptNotes, StoreTraffic

# --- agent to master -------------------------------------------------------------------------------------------------


class RegisterWorker(Message, frozen=True):
    """Open a session, terminating any session of another process with the same directory."""

    directory: str  # The uuid of the worker's directory.
    process: str  # A uuid generated at process start, which makes registration idempotent.
    name: int  # The N of worker-N.
    address: str  # host:port of the agent's server.
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()


class Registration(Message, frozen=True):
    session: SessionId
    epoch: Epoch
    heartbeat_ms: int


class SlowFunction(Value, frozen=True):
    """A function that should have `expensive=True`. `earlier` names those before it in its stage."""

    name: str
    record_ms: Natural
    earlier: str


class HeldAttempt(Value, frozen=True, omit_defaults=True):
    """An attempt that is queued or running on the worker, or whose report is not yet acknowledged."""

    token: Token
    running: bool  # False until it gets a slot. Stays True after it ends, until its report is acknowledged.
    waits: bool = False  # It waits for map output, or is queued while another local attempt of its stage does.
    run_ms: Natural = 0  # Run time so far, without waits for map output. 0 if it is waiting or has ended.
    delay: str = ""  # The wait reason, if a store, a thread or a package installation is delaying the attempt.
    is_receiving: bool = False  # It waits for the network to deliver its input.
    # The remaining fields are set only if `Start.reports_pace`.
    is_stalled: bool = False  # It has made no progress for most of its run time.
    slow_function: SlowFunction | None = None


class WorkerHeartbeat(Message, frozen=True):
    """Renew the session, acknowledge the instructions of `epoch` up to `sequence`, and list all held attempts."""

    session: SessionId
    epoch: Epoch
    sequence: int
    held: list[HeldAttempt]
    load: WorkerLoad | None = None  # Only in some heartbeats.
    lacking_bytes: Natural = 0  # If its disk is running low, how much map output the worker would like to delete.


class WorkerHeartbeatAck(Message, frozen=True):
    epoch: Epoch
    heartbeat_ms: int = 0  # Interval until the next heartbeat. 0: unchanged.


class DrainSession(Message, frozen=True):
    """Drain a worker that is about to stop. The response is DrainStatus. The worker asks again until it is drained.

    Unlike an operator's drain, this one ends with the session. Raises SessionEnded.
    """

    session: SessionId


class LeaveCluster(Message, frozen=True):
    """Close the session on graceful shutdown. Interrupted attempts do not count against their tasks."""

    session: SessionId


class MapResult(Value, tag=True, frozen=True):
    """An attempt of a non-final stage has finished, and its block file is on this worker's disk.

    The file is not synced, because it can be recomputed.
    """

    attempt: AttemptId
    token: Token
    digest: Natural  # Order-independent 64-bit hash of all rows and their partitions, after combining.
    rows: Natural
    bytes: Natural
    counters: dict[str, int]
    input_digest: Natural = 0  # The digest of the map output that it read (see `combine_digests`), or 0.
    weights: Weights | None = None  # The largest partitions and keys. Set only by maps that feed reducers.
    ran_ms: Natural = 0  # The attempt's duration, rounded up.
    read_bytes: Natural = 0  # Bytes read from the job's input or from other tasks' output.
    notes: AttemptNotes = msgspec.field(default_factory=AttemptNotes)
    traffic: StoreTraffic | None = None  # Statistics of its requests to remote storage.


class OutputResult(Value, tag=True, frozen=True):
    """An attempt has written and synced its partition's final output, and requests to become the winner."""

    attempt: AttemptId
    token: Token
    files: list[OutputFile]
    input_digest: Natural  # As in MapResult.
    counters: dict[str, int]
    ran_ms: Natural = 0
    read_bytes: Natural = 0
    notes: AttemptNotes = msgspec.field(default_factory=AttemptNotes)
    traffic: StoreTraffic | None = None


class CommitOutcome(StrEnum):
    DONE = "done"
    REFUSED = "refused"  # A setup or a publication was refused.
    WITHDRAWN = "withdrawn"  # A retraction succeeded: nothing was published, and nothing will be.
    PUBLISHED = "published"  # A retraction came too late.


class CommitTaskResult(Value, tag=True, frozen=True):
    attempt: AttemptId
    token: Token
    outcome: CommitOutcome
    detail: str = ""
    ran_ms: Natural = 0
    report: RunReport | None = None  # Set if this job, or another job with the same key, is published.
    traffic: StoreTraffic | None = None


class Denial(Value, frozen=True, array_like=True):
    """The worker cannot access a path of the job."""

    path: int  # 0 is the output, and the job's input paths follow.
    kind: DenialKind
    reason: str


class AttemptFailure(Value, tag=True, frozen=True, omit_defaults=True):
    """An attempt has ended without a result. With `denials`, the failure counts against the worker, not the task."""

    attempt: AttemptId
    token: Token
    cause: EndCause
    message: str
    traceback: str = ""
    tail: str = ""  # The end of its stdout and stderr.
    position: RecordPosition | None = None
    record: str = ""  # A prefix of the record that caused the failure. "" if attempt.show_record is false.
    ran_ms: Natural = 0
    denials: tuple[Denial, ...] = ()
    traffic: StoreTraffic | None = None
    is_crash: bool = False  # Its process crashed or exited, or its functions could not run in child processes.
    free_bytes: Natural | None = None  # If it has filled the worker's disk, the space that is free without its files.


Ended = MapResult | OutputResult | CommitTaskResult | AttemptFailure


class Report(Message, frozen=True):
    """Report finished attempts. The agent retries until it receives one verdict per item, in order."""

    session: SessionId
    items: list[Ended]
    run_us: int = 0  # Total run time, excluding commit tasks.


class Verdict(StrEnum):
    ACCEPTED = "accepted"  # Recorded. Keep the block file until Discard or Forget arrives.
    WON = "won"  # This attempt is the winner of its partition.
    LOST = "lost"  # Another attempt won. Delete this attempt's files.
    GONE = "gone"  # The job has ended or does not know the attempt. Delete this attempt's files.
    REFUSED = "refused"  # The masters already accepted other output from this attempt: a bug. Change nothing.


class ReportResponse(Message, frozen=True):
    verdicts: list[Verdict]


class BlockOffer(Value, frozen=True):
    """A block file that a worker found on its disk at startup."""

    attempt: AttemptId
    token: Token
    digest: Natural
    rows: Natural
    bytes: Natural
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    input_digest: Natural = 0  # As in MapResult.
    weights: Weights | None = None  # As in MapResult.
    notes: AttemptNotes = msgspec.field(default_factory=AttemptNotes)  # Without timings.


class OfferBlocks(Message, frozen=True):
    session: SessionId
    blocks: list[BlockOffer]


class OfferResponse(Message, frozen=True):
    """The response to OfferBlocks. The worker deletes block file i unless `keep[i]` is true."""

    keep: list[bool]


class LossKind(StrEnum):
    MISSING = "missing"  # The worker responded that it does not have the output.
    CORRUPT = "corrupt"  # The checksum or the length is wrong.
    UNREACHABLE = "unreachable"  # The worker did not respond in time, despite retries.


class ReportLostOutput(Message, frozen=True):
    """Report that the outputs of the attempts `lost` are unreadable. `reader` waits, and then tries again."""

    session: SessionId
    reader: AttemptId
    lost: list[AttemptId]
    kind: LossKind


class GetMapOutputs(Message, frozen=True):
    """Request the locations of a stage's outputs (see map_outputs.py).

    Raises ClusterUnavailable if they predate `version`.
    """

    job: JobId
    stage: StageName
    version: int
    known: int | None = None  # The version that the worker has, if any. Only later changes are then sent.
    offset: int = 0  # The number of bytes received in earlier parts.
    stale: bool = False  # If set, any master may respond, possibly with outdated data.


class MapOutputsPart(Message, frozen=True):
    """A chunk of an encoded location table. `total` and `checksum` describe the whole encoding."""

    data: bytes
    offset: int
    total: int
    checksum: int
    is_newest: bool  # The table is up to date, so the worker need not request further changes.


class OutputPlace(StrEnum):
    WORKER = "worker"
    CHECKPOINT = "checkpoint"  # Its worker is lost, but the job's checkpoint has a copy.
    MISSING = "missing"  # Nowhere at present. If a task needs it, it is being recomputed.


class BlockOwner(Value, frozen=True):
    """A place that stores outputs. Only a worker has a session, a directory and an address."""

    session: SessionId
    directory: str
    address: str
    place: OutputPlace = OutputPlace.WORKER


class MapOutputs(Value, frozen=True):
    """A stage's outputs by partition, as columns. `owner` holds indexes into `owners`, some of which may be unused.

    The row of a missing output describes the attempt that was accepted last. Its token is 0 if there is none.
    """

    version: int
    owners: list[BlockOwner]
    owner: list[int]
    attempt: list[int]
    token: list[int]
    digest: list[int]
    bytes: list[int]  # Exact only within a factor of two. 0: the output is empty.


class GetBlobRecord(Message, frozen=True):
    """Request one record of a large blob, such as a task's split, from any master.

    Raises RequestRefused if it has no copy.
    """

    job: JobId
    blob: Hash
    number: int
    offset: int = 0  # Number of bytes in earlier parts.


class BlobRecord(Message, frozen=True):
    data: bytes
    more: bool


class GetWinners(Message, frozen=True):
    """Request the outputs to publish. Raises ClusterUnavailable until every partition has a winner."""

    job: JobId
    offset: int = 0  # Number of winners in earlier pages.
    stale: bool = False  # As in GetMapOutputs.


class Winner(Value, frozen=True):
    """The attempt whose files are published. Partitions are numbered consecutively across a job's final stages."""

    partition: int
    attempt: int
    token: Token
    files: list[OutputFile]


class Winners(Message, frozen=True):
    """The winners by partition, and the job's counters. All masters return the same response."""

    winners: list[Winner]
    counters: dict[str, int]
    more: bool = False  # More winners follow in another page.


# An agent ignores a response to ReserveCalls that takes longer than this.
RESERVE_TIMEOUT_S = 1.0


class ReserveCalls(Message, frozen=True):
    """Reserve up to `wanted` calls under a job's rate limit (see engine/functions/rate_limit.py). Not replicated."""

    job: JobId
    group: Natural  # Functions with the same number share one rate limit.
    rate: float  # Calls per second.
    wanted: Natural


class CallsReserved(Message, frozen=True):
    """The response to ReserveCalls: `count` calls are granted, starting after `delay_s`."""

    delay_s: float
    count: int


# --- master to agent (pushed) ----------------------------------------------------------------------------------------


class EdgeInput(Value, frozen=True, array_like=True):
    """The map output that an attempt reads over one edge."""

    stage: StageName
    version: int = 0  # The minimum version of that stage's outputs.
    share: PartitionShare | None = None  # The part of the outputs to read. None: its own partition of every output.
    is_broadcast: bool = False


def combine_digests(digests: Sequence[int]) -> int:
    """Combine the digests of an attempt's edges into its input digest. A single digest is returned unchanged.

    Each edge has its own odd weight, so the result also changes if rows move from one edge to another.
    """
    combined = 0
    for digest in digests:
        combined = (combined * 0x9E3779B97F4A7C15 + digest) & ((1 << 64) - 1)
    return combined


class EarlierAttempt(Value, frozen=True, array_like=True):
    """A finished attempt whose output must be copied or converted, and the address of the worker that has kept it."""

    token: Token
    address: str


class Start(Value, tag=True, frozen=True, omit_defaults=True):
    """Run an attempt. `plan` is the hash of the blob with the JobPlan."""

    attempt: AttemptId
    token: Token
    kind: TaskKind
    plan: Hash
    inputs: tuple[EdgeInput, ...] = ()  # The map output that it reads, in the order of its stage's edges.
    schema: str = ""  # For output with typed columns: the schema of the files that winning attempts have written.
    size: AttemptSize = AttemptSize()  # The slots, memory and GPUs that it occupies.
    check: int = 0  # The paths whose access to check first, as a bit mask. Bit 0 is the output, and the inputs follow.
    schemas: dict[str, str] = msgspec.field(default_factory=dict)  # Like `schema`, for the rows of other outputs.
    earlier: EarlierAttempt | None = None  # If set, copy that attempt's output or fail with LOST_INPUT.
    stage_tasks: int = 0  # The number of tasks of its stage. Lower than in the plan if partitions were coalesced.
    isolation: IsolationLevel = IsolationLevel.NONE  # Raised if an earlier attempt has crashed.
    needs_fresh_process: bool = False  # What other tasks have left in a process must not count toward its memory.
    suspects_gpu: bool = False  # If its last calls all fail, it fails too, so that another GPU gets their records.
    is_pipelined: bool = False  # Stages of its job overlap, so their attempts alternate.
    reports_pace: bool = False  # The leader knows the fields of `HeldAttempt` that masters of 0.1.0 would refuse.

    @property
    def is_preload(self) -> bool:
        return not self.token

    @property
    def schema_bytes(self) -> int:
        return sum(len(schema.encode()) for schema in (self.schema, *self.schemas.values()))


class Stop(Value, tag=True, frozen=True):
    """Stop or cancel an attempt, without reporting it."""

    token: Token
    cause: EndCause


class Reclaim(Value, tag=True, frozen=True):
    """Cancel an attempt unless it has started. The next heartbeat shows whether the worker still holds it."""

    token: Token


class Forget(Value, tag=True, frozen=True, omit_defaults=True):
    """Stop all processes of a job and delete its data, which is no longer needed."""

    job: JobId
    is_resumable: bool = False  # The job did not commit, so keep its finished tasks' output for `resume`.


class Discard(Value, tag=True, frozen=True):
    """Delete the block file of a finished attempt, which no unfinished task reads, and its link for `resume`."""

    attempt: AttemptId
    token: Token


class Resize(Value, tag=True, frozen=True):
    """Set the number of slots of an elastic worker."""

    slots: int


class Preload(Value, tag=True, frozen=True):
    """Load the models of a stage in up to `processes` processes, if there is room, before it has an attempt.

    `start` resembles those attempts. Its token is 0, and its partition counts the processes on other workers.
    """

    start: Start
    processes: int


Instruction = Start | Stop | Reclaim | Discard | Forget | Resize | Preload


class Instruct(Message, frozen=True):
    """Instructions for a worker.

    The worker rejects instructions from a lower epoch or for another session, and those whose sequence number or token
    is not above the last one. Delayed instructions are therefore harmless.
    """

    epoch: Epoch
    session: SessionId
    sequence: int
    items: list[Instruction]
    abandoned_up_to: int = 0  # The worker must ignore instructions up to this sequence number that arrive later.
    wants_heartbeat: bool = False  # Send a heartbeat at once, because the leader needs the list of held attempts.


AgentMessage = (
    RegisterWorker | Registration | WorkerHeartbeat | WorkerHeartbeatAck | Report | ReportResponse | OfferBlocks
    | OfferResponse | ReportLostOutput | GetMapOutputs | MapOutputsPart | GetWinners | Winners | Instruct | LeaveCluster
    | ReserveCalls | CallsReserved | DrainSession | GetBlobRecord | BlobRecord
)  # fmt: skip
