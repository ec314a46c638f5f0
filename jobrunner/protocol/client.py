"""Messages between clients and masters: submit jobs, watch them, and ask what happened to them."""

from enum import StrEnum
from typing import Annotated

import msgspec

from jobrunner.ids import AttemptId, Hash, JobId, Natural, RecordPosition, StageName, TaskId, Token
from jobrunner.protocol.values import (
    DEFAULT_QUEUE,
    INPUT_PATHS_MAX,
    InputPath,
    JobSkew,
    Message,
    Positive,
    Priority,
    ResourceRequest,
    SplitRule,
    TaskKind,
    Value,
    WorkerLoad,
)


class HaveBlobs(Message, frozen=True):
    hashes: list[Hash]


class BlobsHeld(Message, frozen=True):
    missing: list[Hash]


class PutBlob(Message, frozen=True):
    """Store a piece of a blob. Pieces come in order from offset 0, and may be repeated."""

    hash: Hash
    offset: int
    total: int
    data: bytes


SOURCES_MAX = 20


class StageSpec(Value, frozen=True, omit_defaults=True):
    """A stage, as masters need it. Attempts of a `final` stage write output; the others leave block files."""

    name: StageName
    kind: TaskKind  # MAP or REDUCE. Masters themselves add stages of kind MERGE.
    tasks: Positive
    final: bool
    # The earlier stage whose output it reads. Task N of a map stage reads only the output of task N.
    reads: StageName = StageName("")
    # Only in the first stage: the blob with the hosts of its splits. Left out if "", because log level 1 lacks it.
    locations: Hash = Hash("")


class HostRules(Value, frozen=True):
    """A job's input paths, and its limits for problems of hosts. The limits are the settings of the same names."""

    inputs: Annotated[tuple[InputPath, ...], msgspec.Meta(max_length=INPUT_PATHS_MAX)] = ()
    losses_max: Positive = 8
    access_timeout_ms: Natural = 300_000
    commit_timeout_ms: Natural = 3_600_000


_DEFAULT_RULES = HostRules()


class SubmitJob(Message, frozen=True):
    """Run a job. Its blobs must be stored before. A repeat gets the same answer."""

    job: JobId
    name: str
    output: str  # Canonical URL: absolute, with links resolved. Only one live job may have it.
    plan: Hash
    code: Hash
    stages: list[StageSpec]
    faults_max: Positive
    submitted_ms: int  # Unix milliseconds of the client, only for display.
    user: str = ""
    attempts_kept_max: Positive = 1000
    not_promised: tuple[str, ...] = ()  # Capabilities that the output's store lacks, only for display.
    split: SplitRule | None = None  # None: skewed partitions are not split.
    bad_records_max: int = 0  # One more bad record fails the job. 0: any number is allowed.
    # Parameters and command only for display, without secrets. The functions get their parameters from the plan.
    params: dict[str, str] = msgspec.field(default_factory=dict)
    command: str = ""  # The command that has started the job, without secrets.
    queue: str = DEFAULT_QUEUE
    priority: Priority = Priority.NORMAL
    slots_max: Natural = 0  # Slots that the job may have at once. 0: any number.
    needs: ResourceRequest = ResourceRequest()  # Of each map, merge and reduce task.
    extras_max: Natural = 10  # Second attempts of slow tasks that the job may start.
    sources: tuple[str, ...] = ()  # The first SOURCES_MAX inputs as the user gave them, without secrets. For display.
    guard: str = ""  # Where to hold a lock for the output. "": as the masters' settings say.
    hosts: HostRules | msgspec.UnsetType = msgspec.UNSET  # Unset below log level 3, and by older clients.

    @property
    def rules(self) -> HostRules:
        return self.hosts or _DEFAULT_RULES

    @property
    def blobs(self) -> tuple[Hash, ...]:
        locations = self.stages[0].locations
        return (self.plan, self.code, locations) if locations else (self.plan, self.code)

    def located(self, locations: Hash) -> "SubmitJob":
        """Return the job with these locations of its splits. "": without any."""
        first = msgspec.structs.replace(self.stages[0], locations=locations)
        return msgspec.structs.replace(self, stages=[first, *self.stages[1:]])


class SubmitWithBlobs(Message, frozen=True):
    """Store small blobs and submit the job that uses them, as one entry of the log."""

    job: SubmitJob
    blobs: dict[Hash, bytes]


class Submitted(Message, frozen=True):
    job: JobId
    existing: bool


class KillJob(Message, frozen=True):
    job: JobId
    reason: str


class PrioritizeJob(Message, frozen=True):
    """Change the priority of a job that waits or runs. The answer is its JobStatus."""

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


class StageStatus(Value, frozen=True):
    name: StageName
    kind: TaskKind
    tasks: int
    done: int
    running: int
    attempts: dict[str, int]  # Numbers by "started", "failed", "lost", "superseded", and by EndCause.
    # Number of finished attempts by run time: item N counts those of 2^(N-1) ms or more, and less than 2^N ms.
    run_times: tuple[int, ...] = ()


NO_ACCESS_ERROR = "no_access"  # Kinds of JobError: no worker can access a path, or fetch map output.
UNKNOWN_OUTCOME_ERROR = "outcome_unknown"  # No worker could tell whether the output was published.


class JobError(Value, frozen=True):
    kind: str
    message: str
    task: str | None = None
    attempt: str | None = None
    traceback: str | None = None
    input: RecordPosition | None = None
    record: str = ""  # The beginning of the record at `input`.


class OutputTotals(Value, frozen=True):
    """What the sealed partitions of a job hold."""

    files: int = 0
    records: int = 0
    bytes: int = 0


class JobAhead(Value, frozen=True):
    """A job that has slots for which another one waits."""

    id: JobId
    name: str
    slots: int


class ExternalLockStatus(Value, frozen=True):
    """The lock that a job holds or wants outside the cluster, so that other tools keep away from its output."""

    name: str  # As the guard's own tools take it.
    guard: str  # "etcd://host:2379"
    state: str  # waiting, held, or in doubt.
    since_ms: int  # Since when the job has the lock, or lacks it.


class ExcludedWorker(Value, frozen=True):
    """A worker that does not get some of a job's tasks, because it cannot access `path`.

    `path` is null if the problem is the network between workers.
    """

    worker: int
    host: str
    address: str
    path: str | None
    reason: str

    def __str__(self) -> str:
        problem = self.reason if self.path is None else f"cannot access {self.path}: {self.reason}"
        return f"worker {self.worker} on {self.host} ({self.address}) {problem}"


class JobStatus(Message, frozen=True, omit_defaults=True):
    """The status of a job. `cleaned_up`: the job has left nothing beside its output."""

    id: JobId
    name: str
    state: JobState
    waiting_for: str | None
    output: str
    submitted_ms: int
    finished_ms: int | None
    stages: list[StageStatus]
    counters: dict[str, int]
    error: JobError | None
    cleaned_up: bool
    version: int  # Changes with any field above.
    not_promised: tuple[str, ...] = ()
    skew: JobSkew | None = None  # None in lists of jobs, and for jobs without a shuffle.
    user: str = ""
    params: dict[str, str] = msgspec.field(default_factory=dict)  # As in SubmitJob.
    command: str = ""
    queue: str = DEFAULT_QUEUE
    priority: Priority = Priority.NORMAL
    slots_max: int = 0
    waiting_since_ms: int | None = None  # None while the job makes progress.
    waiting_behind: str = ""  # Who has what the job waits for.
    needs: ResourceRequest = ResourceRequest()
    sources: tuple[str, ...] = ()  # As in SubmitJob.
    written: OutputTotals = OutputTotals()
    ahead: tuple[JobAhead, ...] = ()  # Up to 3 jobs, those with the most slots first. Only while the job has no slot.
    untold: tuple[str, ...] = ()  # Sinks that have not taken all notices about the job yet.
    left_ms: tuple[int, int] | None = None  # The job will probably run for a time in this range. None: unknown.
    lock: ExternalLockStatus | None = None  # None: the job has no guard, or has released its lock.
    excluded: tuple[ExcludedWorker, ...] = ()

    @property
    def commit_lacks_lock(self) -> bool:
        """Return whether the job is committing without its lock. It is not too late to kill such a job."""
        return self.state is JobState.COMMITTING and self.lock is not None and self.lock.state != "held"


class GetJob(Message, frozen=True):
    """Ask for the status of a job. Here and below, any master answers a request with `stale`, maybe with old data."""

    job: JobId
    stale: bool = False


class WaitJob(Message, frozen=True):
    """Wait until the job has ended, its version is above `version`, or timeout_ms is over.

    With `cleaned_up`, the end of the job is not enough: it must be cleaned up too.
    """

    job: JobId
    version: int
    timeout_ms: int
    cleaned_up: bool = False


class ListJobs(Message, frozen=True):
    """Ask for the jobs that all the given fields allow."""

    stale: bool = False
    after: JobId | None = None  # Only jobs submitted before this one.
    user: str = ""
    name: str = ""  # A pattern, such as "etl-*".
    states: tuple[JobState, ...] = ()
    since_ms: int = 0  # Submitted at this time or later.
    until_ms: int | None = None  # Submitted before this time.
    limit: Natural = 0


class JobList(Message, frozen=True):
    jobs: list[JobStatus]  # Newest first. May be empty although there are more.
    more: bool = False
    last: JobId | None = None  # Ask for more jobs after this one.


class FindJobs(Message, frozen=True):
    """Ask for the jobs whose ids begin with a text."""

    prefix: str
    stale: bool = False


class JobsFound(Message, frozen=True):
    jobs: list[JobId]  # Some of them, newest first.
    count: int


class AttemptInfo(Value, frozen=True):
    """An attempt that runs, has failed, or has the output that counts. `worker` serves its logs."""

    attempt: AttemptId
    token: Token
    kind: TaskKind
    state: str  # "running", or an EndCause.
    worker: str  # Address. The worker may be gone.
    message: str
    traceback: str
    tail: str
    place: RecordPosition | None = None
    began_ms: int | None = None  # Unix milliseconds of the masters' clock. None: unknown, or it waits at its worker.
    ended_ms: int | None = None
    worker_id: int | None = None  # The N of worker-N.
    record: str = ""  # The beginning of the record that made it fail.


class GetAttempts(Message, frozen=True):
    """Ask for attempts without a result by token, then for those of each stage that run or count, by partition."""

    job: JobId
    task: TaskId | None = None
    failed_only: bool = False
    after: str = ""  # `next` of the page before.
    stale: bool = False
    limit: Natural = 0  # Attempts wanted at most. 0: as many as one answer may have. Here and below.


class AttemptList(Message, frozen=True):
    attempts: list[AttemptInfo]  # May be empty although there are more.
    next: str = ""  # Where the next page begins. "" after the last one.
    dropped: int = 0  # Attempts without a result that the masters have forgotten, because the job had too many.


COLUMN_ROWS_MAX = 32_768


class GetColumns(Message, frozen=True):
    """Ask how the tasks of a stage went, from partition `offset` on. The answer is TaskColumns."""

    job: JobId
    stage: StageName
    offset: Natural = 0
    stale: bool = False


class TaskColumns(Message, frozen=True):
    """Up to COLUMN_ROWS_MAX tasks of a stage by partition, as little-endian columns of one length.

    Tasks without a row have not begun. Times and sizes that do not fit are the largest number. They are 0 until the
    task is done, but a running task has `began_ms` and `worker`.
    """

    stage: StageName
    offset: int
    tasks: int  # Of the whole stage.
    submitted_ms: int  # Unix milliseconds of the masters' clock. `began_ms` counts from here.
    state: bytes = b""  # u8: 0 open, 1 running, 2 done.
    began_ms: bytes = b""  # u32
    ran_ms: bytes = b""  # u32
    worker: bytes = b""  # u16, the N of worker-N
    read_kib: bytes = b""  # u32, rounded up
    written_kib: bytes = b""  # u32, rounded up


class MasterInfo(Value, frozen=True):
    id: int
    member: str
    address: str
    pid: int | None
    role: str  # leader, follower, candidate, learner or down
    epoch: int
    commit_index: int
    applied_index: int
    level: int = 1  # The highest log level that it understands.
    sync_ms: float | None = None  # 99 of 100 syncs of its disk took no longer, since it started. None: unknown.


class WorkerInfo(Value, frozen=True):
    id: int
    address: str
    pid: int
    host: str
    slots: int
    state: str  # live, suspect, lost, draining or avoided
    running: list[str]
    needed: int = 0  # Map outputs on a draining worker that are still needed.
    reason: str = ""  # Why it drains, is avoided or was lost.
    load: WorkerLoad | None = None  # Only the leader knows it, and only after some heartbeats.


class GetCluster(Message, frozen=True):
    stale: bool = False


class ClusterInfo(Message, frozen=True):
    cluster_id: str
    leader: int | None
    epoch: int
    masters: list[MasterInfo]
    workers: list[WorkerInfo]
    jobs: dict[str, int]


class GetMember(Message, frozen=True):
    """Ask any master for its own status."""


class MemberInfo(Message, frozen=True):
    info: MasterInfo


class TransferLeadership(Message, frozen=True):
    """Make the master of this slot lead. The answer comes when it leads."""

    master: int


class Transferred(Message, frozen=True):
    leader: int  # Slot of the master that leads now.


# --- a job's story ---------------------------------------------------------------------------------------------------

NO_TASK = -1


class HistoryEvent(Value, frozen=True, array_like=True):
    """An event of a job. Without a stage it concerns the job as a whole."""

    number: int  # Grows within the job.
    at_ms: int
    what: str  # submitted, running, assigned, done, reopened, committed, worker lost, or an EndCause.
    stage: StageName = StageName("")
    partition: int = NO_TASK
    attempt: int = NO_TASK
    worker: str = ""  # "worker 2 (host:port)"
    cause: str = ""

    def concerns(self, task: TaskId) -> bool:
        """Return whether the story of this task shows the event. It also shows events of the job as a whole."""
        return not self.stage or (self.stage, self.partition) == (task.stage, task.partition)


class GetHistory(Message, frozen=True, tag="GetStory"):
    job: JobId
    task: TaskId | None = None
    after: int = 0  # Only events with higher numbers.
    stale: bool = False
    limit: Natural = 0


class JobHistory(Message, frozen=True, tag="Story"):
    events: list[HistoryEvent]  # In order.
    dropped: int  # Number of events that are no longer kept.
    now: str  # What the job or the task does now, or waits for.
    more: bool = False


class ClusterEvent(Value, frozen=True, array_like=True):
    """An event of a worker or a master."""

    number: int  # Grows within the cluster.
    at_ms: int
    who: str  # "worker 2 (host:port)" or "master 0"
    what: str  # joined, lost, draining, working again, leads
    cause: str = ""


class GetClusterEvents(Message, frozen=True, tag="GetChronicle"):
    """Ask what happened to workers and masters."""

    after: int = 0  # Only events with higher numbers.
    stale: bool = False


class ClusterEventLog(Message, frozen=True, tag="Chronicle"):
    events: list[ClusterEvent]  # In order.
    dropped: int = 0  # Number of events that are no longer kept.
    more: bool = False


ClientMessage = (
    HaveBlobs | BlobsHeld | PutBlob | SubmitJob | Submitted | KillJob | PrioritizeJob | JobStatus | GetJob | WaitJob
    | SubmitWithBlobs
    | ListJobs | JobList | FindJobs | JobsFound | GetAttempts | AttemptList | GetCluster | ClusterInfo | GetMember
    | MemberInfo | TransferLeadership | Transferred | GetHistory | JobHistory | GetColumns | TaskColumns
    | GetClusterEvents
    | ClusterEventLog
)  # fmt: skip


# --- names of the counters in which attempts report how long each of their phases took, and what it read or wrote -----


PREFIX = "jobrunner.phase."  # Followed by kind, phase, and "us" or "bytes". Users' counters must not begin like this.


def phases_of(counters: dict[str, int]) -> dict[str, dict[str, dict[str, int]]]:
    """Return kind -> phase -> {"us", "bytes"} from the counters of a job."""
    found: dict[str, dict[str, dict[str, int]]] = {}
    for name, count in counters.items():
        if name.startswith(PREFIX) and name.count(".") == PREFIX.count(".") + 2:
            kind, which, unit = name.removeprefix(PREFIX).split(".")
            found.setdefault(kind, {}).setdefault(which, {})[unit] = count
    return found


def without_phases(counters: dict[str, int]) -> dict[str, int]:
    """Return the counters without the internal ones: those of phases, and those that record reads of parameters."""
    return {name: count for name, count in counters.items() if not name.startswith("jobrunner.")}
