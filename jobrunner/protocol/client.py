"""Messages between clients and masters, and the records that the masters keep. status.py has most responses."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, ClassVar

import msgspec

from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.values import (
    DEFAULT_QUEUE,
    INPUT_PATHS_MAX,
    MAIN_OUTPUT,
    RESERVED_OUTPUTS,
    BalancingRule,
    InputPath,
    Message,
    OutputFile,
    Positive,
    Priority,
    ResourceRequest,
    TaskKind,
    Value,
)
from jobrunner.support.ids import AttemptId, Hash, JobId, Natural, RecordPosition, StageName, TaskId, Token
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.notes import StoreTraffic


class HaveBlobs(Message, frozen=True):
    hashes: list[Hash]


class MissingBlobs(Message, frozen=True):
    missing: list[Hash]


class PutBlob(Message, frozen=True):
    """Store a chunk of a blob. Chunks are sent in order from offset 0, and may be retried."""

    hash: Hash
    offset: int
    total: int
    data: bytes


class LargeBlob(Value, frozen=True):
    """A blob that the masters store as a file, outside the log. See master/service/large_blobs.py."""

    hash: Hash
    bytes: Natural


# The number of a job's input URLs that are kept for display.
SOURCES_MAX = 20


# Per stage. An agent sends a slot the map output locations of all edges in one size-limited message.
EDGES_MAX = 12

# Blobs up to this size are sent with the job, which saves a round trip.
SMALL_BLOB_BYTES = 1 << 14


class EdgeKind(StrEnum):
    """The part of a parent stage's output that task N of a consumer reads."""

    SHUFFLE = "shuffle"  # Partition N of the output of every task, unless partitions are coalesced or split.
    ONE_TO_ONE = "one_to_one"  # The output of task N.
    BROADCAST = "broadcast"  # The output of every task.
    HEADERS = "headers"  # The extra partition in which every task describes its rows, for example by their join keys.


class Edge(Value, frozen=True):
    """A dependency of a stage on the output of the earlier stage `source`."""

    source: StageName
    kind: EdgeKind


class StageSpec(Value, frozen=True, omit_defaults=True):
    """A node of a job's stage graph. Attempts of a `final` stage write output files; all others write block files."""

    name: StageName
    kind: TaskKind  # MAP or REDUCE.
    tasks: Positive
    final: bool
    edges: tuple[Edge, ...] = ()  # The incoming edges.
    locations: Hash = Hash("")  # The blob with the hosts of the stage's input splits.
    first_split: Natural = 0  # Task N reads split `first_split + N` of the job, if the stage reads splits.
    output: str = MAIN_OUTPUT  # The output that a final stage writes.
    is_side: bool = False  # A side stage runs no function. It writes the output rows that its parent has stored.
    balancing: BalancingRule | None = None  # How to coalesce or split partitions. None: reduce N reads partition N.
    resources: ResourceRequest = ResourceRequest()  # What each task requests.
    is_expensive: bool = False  # Its calls are slow or paid for, or it loads a model.

    @property
    def reads_splits(self) -> bool:
        """True if the stage's records come from the job's input. It may still have broadcast edges."""
        return all(edge.kind == EdgeKind.BROADCAST for edge in self.edges)

    @property
    def reads_extra_partitions(self) -> bool:
        """True if the stage reads header or side partitions, and so does not affect how its parents partition rows."""
        return self.is_side or any(edge.kind == EdgeKind.HEADERS for edge in self.edges)


class HostRules(Value, frozen=True):
    """A job's input paths and its limits for host failures. The limits mirror the settings of the same names."""

    inputs: Annotated[tuple[InputPath, ...], msgspec.Meta(max_length=INPUT_PATHS_MAX)] = ()
    losses_max: Positive = 8
    access_timeout_ms: Natural = 300_000
    commit_timeout_ms: Natural = 3_600_000


class WorkRetention(StrEnum):
    """Where a job keeps the output of finished tasks, so that another attempt can copy it."""

    WORKERS = "workers"
    CHECKPOINT = "checkpoint"  # On workers, and copied to shared storage before a task is reported as finished.


class SubmitJob(Message, frozen=True, omit_defaults=True):
    """Submit a job whose blobs are already stored. Idempotent."""

    job: JobId
    name: str
    output: str  # Canonical URL: absolute, with symlinks resolved. Unique among live jobs.
    plan: Hash
    code: Hash
    stages: list[StageSpec]
    failures_max: Positive
    submitted_ms: int  # The client's Unix time. For display only.
    user: str = ""
    attempts_kept_max: Positive = 1000
    not_promised: tuple[str, ...] = ()  # Guarantees that the output store lacks. For display only.
    bad_records_max: int = 0  # The job fails above this limit. 0: unlimited.
    # For display only, with secrets masked. User functions read their parameters from the plan.
    params: dict[str, str] = msgspec.field(default_factory=dict)
    command: str = ""  # The command line that submitted the job, with secrets masked.
    queue: str = DEFAULT_QUEUE
    priority: Priority = Priority.NORMAL
    slots_max: Natural = 0  # Limit on concurrent slots. 0: unlimited.
    resources: ResourceRequest = ResourceRequest()  # The default for stages without a request of their own.
    speculative_max: Natural = 10  # Limit on the job's speculative attempts.
    sources: tuple[str, ...] = ()  # The first SOURCES_MAX inputs, with secrets masked. For display only.
    lock_service: str = ""  # Lock service for the output's external lock. "": use the masters' setting.
    rules: HostRules = HostRules()
    large_blobs: tuple[LargeBlob, ...] = ()  # The blobs outside the replicated state. They may include the plan.
    keeps: WorkRetention | None = None  # None: the job keeps no finished work.
    # The names of the user's functions in each stage, for display.
    labels: dict[StageName, str] = msgspec.field(default_factory=dict)
    operations: dict[StageName, str] = msgspec.field(default_factory=dict)  # The dataset operations of each stage.
    key: JobKey | None = None  # The user's `job_id`, with digests that identify a repeat of the same run.
    report: RunReport | None = None  # Set for a run with nothing to do, which has no stages and is only recorded.
    max_error_rate: float | None = None  # The job fails if a larger share of a function's records have failed.
    is_split_by_size: bool = False  # The number of map tasks was derived from the input size. For advice only.
    traffic: StoreTraffic | None = None  # The store requests made during planning. For display only.
    min_rows: Natural = 0  # The job fails if it would write fewer rows than this.
    may_fail_all_calls: bool = False  # No share of failed calls fails the job, unless it `is_incremental`.
    is_incremental: bool = False  # The commit records the input as loaded, so failed records never return.
    # By stage, a dataset's expensive call whose rows only `repartition` may spread. For advice only.
    uneven_calls: dict[StageName, str] = msgspec.field(default_factory=dict)
    output_table: str = ""  # For a table in a database, its URL with all defaults resolved. For lineage only.
    # By stage, the rows that it reads of the job's input, if their number is known. For display only.
    input_rows: dict[StageName, int] = msgspec.field(default_factory=dict)
    script: str = ""  # The command line of a submitting script, with secrets masked. The role view never sees it.

    LEVEL_3_FIELDS: ClassVar[dict[str, object]] = {"input_rows": {}, "script": ""}

    @property
    def blobs(self) -> tuple[Hash, ...]:
        """The blobs in the replicated state."""
        locations = (stage.locations for stage in self.stages if stage.locations)
        if any(blob.hash == self.plan for blob in self.large_blobs):
            return (self.code, *locations)
        return (self.plan, self.code, *locations)

    def with_locations(self, locations: Hash, position: int = 0) -> "SubmitJob":
        """Return the job with these split locations for the stage at `position`. "" removes them."""
        stages = list(self.stages)
        stages[position] = msgspec.structs.replace(stages[position], locations=locations)
        return msgspec.structs.replace(self, stages=stages)


class SubmitWithBlobs(Message, frozen=True):
    """Store small blobs and submit the job that uses them, in a single log entry."""

    job: SubmitJob
    blobs: dict[Hash, bytes]


class SubmitResponse(Message, frozen=True):
    job: JobId
    existing: bool  # The masters already had this job.


class KillJob(Message, frozen=True):
    job: JobId
    reason: str


class PrioritizeJob(Message, frozen=True):
    """Change the priority of a queued or running job. The response is JobStatus."""

    job: JobId
    priority: Priority


class JobState(StrEnum):
    """The state of a job, as `status` shows it."""

    QUEUED = "queued"
    RUNNING = "running"
    COMMITTING = "committing"
    COMMITTED = "committed"
    FAILED = "failed"
    KILLED = "killed"


# JobError kind: no worker can access a path or fetch map output.
NO_ACCESS_ERROR = "no_access"

# JobError kind: no worker could determine if the output was published.
UNKNOWN_OUTCOME_ERROR = "outcome_unknown"


class JobError(Value, frozen=True):
    """Why a job has failed. `kind` names the error's class, and `record` is the start of the record at `input`."""

    kind: str
    message: str
    task: str | None = None
    attempt: str | None = None
    traceback: str | None = None
    input: RecordPosition | None = None
    record: str = ""


class OutputTotals(Value, frozen=True):
    """Totals over a job's sealed files, without the empty ones and those of bad records."""

    files: int = 0
    records: int = 0
    bytes: int = 0


def add_output_files(totals: OutputTotals, files: Iterable[OutputFile], sign: int = 1) -> OutputTotals:
    counted = [file for file in files if file.records and file.output not in RESERVED_OUTPUTS]
    return OutputTotals(
        # An entry may stand for many files.
        files=totals.files + sign * sum(file.count or 1 for file in counted),
        records=totals.records + sign * sum(file.records for file in counted),
        bytes=totals.bytes + sign * sum(file.bytes for file in counted),
    )


class GetJob(Message, frozen=True, omit_defaults=True):
    """Request a job's status. Here and below, `stale` lets any master respond, possibly with outdated data."""

    job: JobId
    stale: bool = False
    wants_script: bool = False  # `command` then has a script's directory and arguments. It needs the role submit.

    LEVEL_3_FIELDS: ClassVar[dict[str, object]] = {"wants_script": False}


class WaitJob(Message, frozen=True):
    """Wait until the job finishes, its version exceeds `version`, or the timeout expires.

    With `cleaned_up`, the job counts as finished only after its cleanup.
    """

    job: JobId
    version: int
    timeout_ms: int
    cleaned_up: bool = False


class ListJobs(Message, frozen=True):
    stale: bool = False
    after: JobId | None = None  # Only jobs submitted before this one.
    user: str = ""
    name: str = ""  # A glob, such as "etl-*".
    states: tuple[JobState, ...] = ()
    since_ms: int = 0  # Submitted at this time or later.
    until_ms: int | None = None  # Submitted before this time.
    limit: Natural = 0
    repeated_by: JobKey | None = None  # Only runs with the same `job_id`, inputs and parameters as this key.


class FindJobs(Message, frozen=True):
    prefix: str
    stale: bool = False


class JobMatches(Message, frozen=True):
    jobs: list[JobId]  # Newest first, possibly truncated.
    count: int


class AttemptInfo(Value, frozen=True):
    """A running, failed or winning attempt. `worker` serves its logs."""

    attempt: AttemptId
    token: Token
    kind: TaskKind
    state: str  # "running", or how it ended (an EndCause).
    worker: str  # The worker's address. It may no longer be running.
    message: str
    traceback: str
    tail: str  # The end of its stdout and stderr.
    position: RecordPosition | None = None
    began_ms: int | None = None  # Unix time on the masters' clock. None: unknown, or still queued on the worker.
    ended_ms: int | None = None
    worker_id: int | None = None  # The N of worker-N.
    record: str = ""  # A prefix of the record that caused the failure.


class GetAttempts(Message, frozen=True):
    """List unsuccessful attempts by token, then each stage's running and winning attempts by partition."""

    job: JobId
    task: TaskId | None = None
    failed_only: bool = False
    after: str = ""  # `next` of the previous page.
    stale: bool = False
    limit: Natural = 0  # Page size. Here and below, 0 means as many as fit in one response.
    running_only: bool = False


class AttemptList(Message, frozen=True):
    attempts: list[AttemptInfo]  # May be empty even if more pages follow.
    next: str = ""  # Cursor of the next page, or "" on the last page.
    dropped: int = 0  # Unsuccessful attempts that were evicted because the job had too many.


COLUMN_ROWS_MAX = 32_768


class GetColumns(Message, frozen=True):
    """Request per-task statistics of a stage, starting at partition `offset`. The response is TaskColumns."""

    job: JobId
    stage: StageName
    offset: Natural = 0
    stale: bool = False


class GetCluster(Message, frozen=True):
    """Request a page of the cluster's status. `status.fetch_cluster_info` reads all pages."""

    stale: bool = False
    after: int | None = None  # List the workers with a higher id.


class TransferLeadership(Message, frozen=True):
    """Transfer leadership to the master with this id. The response is sent once it is the leader."""

    master: int


class TransferResponse(Message, frozen=True):
    """The master id of the current leader."""

    leader: int


# --- event history ---------------------------------------------------------------------------------------------------

NO_TASK = -1  # The `partition` or `attempt` of an event that has none.


class HistoryEvent(Value, frozen=True, array_like=True):
    """The stored form of an event in a job's history. Job-level events have no stage."""

    number: int  # Increases monotonically within the job.
    at_ms: int
    what: str  # submitted, running, assigned, done, output lost, committed, worker lost, an EndCause, etc.
    stage: StageName = StageName("")
    partition: int = NO_TASK
    attempt: int = NO_TASK
    worker: str = ""  # "worker 2 (host:port)"
    cause: str = ""

    def concerns(self, task: TaskId) -> bool:
        """Return whether the event belongs in the task's history, which includes job-level events."""
        return not self.stage or (self.stage, self.partition) == (task.stage, task.partition)


class GetHistory(Message, frozen=True):
    job: JobId
    task: TaskId | None = None
    after: int = 0  # Only events with higher numbers.
    stale: bool = False
    limit: Natural = 0


class ClusterEvent(Value, frozen=True, array_like=True):
    """The stored form of an event of a worker or a master."""

    number: int  # Increases monotonically within the cluster.
    at_ms: int
    who: str  # "worker 2 (host:port)" or "master 0"
    what: str  # joined, lost, draining, resumed, became leader
    cause: str = ""


class GetClusterEvents(Message, frozen=True):
    after: int = 0  # Only events with higher numbers.
    stale: bool = False


ClientMessage = (
    HaveBlobs | MissingBlobs | PutBlob | SubmitJob | SubmitWithBlobs | SubmitResponse | KillJob | PrioritizeJob | GetJob
    | WaitJob | ListJobs | FindJobs | JobMatches | GetAttempts | AttemptList | GetColumns | GetCluster
    | TransferLeadership | TransferResponse | GetHistory | GetClusterEvents
)  # fmt: skip
