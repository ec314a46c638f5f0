"""The public status of jobs and clusters. The masters return these structs, and clients hand them to their callers.

    replicated state ──► master/views ──► JobStatus, ClusterInfo ... ──┬─► Python
                                                                       ├─► public_form ──► `--json`, REST, webhooks
                                                                       └─► cli/output ──► text

Field names and meanings are a contract: add fields, never change them. The OpenAPI document is generated from these
structs, so their docstrings are user documentation. The status of locks is in locks.py.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from typing import ClassVar, Literal

import msgspec

from jobrunner.protocol.client import Edge, GetCluster, JobError, JobState, OutputTotals, StageSpec, SubmitJob
from jobrunner.protocol.run_report import RunReport, with_cache_counts
from jobrunner.protocol.tally import JobNotes, JobTally, PhaseTotals
from jobrunner.protocol.values import (
    DEFAULT_QUEUE,
    Message,
    Priority,
    ResourceRequest,
    TaskKind,
    Time,
    Value,
    WorkerLoad,
)
from jobrunner.support.error_text import counted
from jobrunner.support.ids import JobId, StageName
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.spec.notes import INSTALL_PHASE, StoreTraffic, add_traffic
from jobrunner.support.system.clock import rfc3339


def public_form(value: object) -> object:
    """Prepare a value for encoding as JSON: a message becomes a dict, without the tag that it has on the wire."""
    if isinstance(value, Message):
        return public_fields(value)
    if isinstance(value, list) and value and isinstance(value[0], Message):
        return [public_form(item) for item in value]
    return value


def public_fields(message: Message) -> dict[str, object]:
    if isinstance(message, JobStatus) and message.report:
        message = msgspec.structs.replace(message, report=with_cache_counts(message.report, message.counters))
    values = map(public_form, msgspec.structs.astuple(message))
    return dict(zip(message.__struct_encode_fields__, values, strict=True))


# --- stages ----------------------------------------------------------------------------------------------------------


class Quartiles(Value, frozen=True):
    """Upper bounds on the quartiles of successful attempts' durations, in seconds."""

    p25: float
    p50: float
    p75: float


class FunctionSeconds(Value, frozen=True):
    """The time that the finished tasks of a stage have spent in one of the user's functions.

    `role` is the argument or method that takes it, such as "map", "combine", "filter", "apply" or "key". `seconds` is
    elapsed time, without the functions before and after it. For fast calls it is estimated from a sample, and for an
    async function it is the time that tasks waited for results. It includes waiting for a rate limit.
    `setup_seconds` is the time in `__init__`, `setup_slot` and `setup`. Reused tasks add no time.

    The role "fallback" is not the user's code, but a built-in step that had to leave some values to Python.
    """

    role: str
    name: str
    seconds: float
    setup_seconds: float = 0.0
    is_async: bool = False
    is_rate_limited: bool = False
    has_slot_setup: bool = False

    def __str__(self) -> str:
        text = f"{self.seconds:.2f} s in {self.role} {self.name}"
        if self.is_async:
            text += ", waiting for its calls"
        if round(self.setup_seconds, 2):
            text += f"; {self.setup_seconds:.2f} s in its setup"
        return text


class TaskResources(Value, frozen=True):
    """The resources requested for each task. Null means the default share of one slot."""

    cpus: float | None = None
    memory_bytes: int | None = None
    gpus: float = 0
    labels: dict[str, str] = msgspec.field(default_factory=dict)

    def __str__(self) -> str:
        milli_cpus = round((self.cpus or 0) * 1000)
        milli_gpus = round(self.gpus * 1000)
        return str(ResourceRequest(milli_cpus, self.memory_bytes or 0, milli_gpus, tuple(self.labels.items())))


def _task_resources(request: ResourceRequest) -> TaskResources:
    return TaskResources(
        cpus=request.milli_cpus / 1000 or None,
        memory_bytes=request.memory_bytes or None,
        gpus=request.milli_gpus / 1000,
        labels=dict(request.labels),
    )


class StageStatus(Value, frozen=True):
    """All map tasks, or all reduce tasks, of one step of a job.

    `attempts` counts attempts: "started", "failed", "lost" (with their worker), "superseded" (another attempt of the
    task finished first), and each end cause. `run_s` is null until an attempt has succeeded.

    `edges` lists the stages that this one reads, and `output` names the output that it writes. `reused` counts the
    finished tasks whose output comes from an earlier run, and `reruns` those that ran again, by reason.

    `label` names the user's functions in the stage. `rows` and `bytes` total what its finished tasks have written,
    after combining, and `input_rows` and `input_bytes` what they have read of the job's input. All five are null in job
    lists. `functions` has the time in each of those functions, the slowest first, and is empty in lists.

    `operation` names the operations of a dataset that the stage serves, alone or with others. It is null for a `Job`.
    `resources` is the request of each task. `filtered_rows` counts the rows that the key filters of joins have
    removed after they were read, and `skipped_files` the files that they ruled out by their partition values.
    `input_bytes` includes what a reader skips. `seconds` is the time that its finished tasks took together.
    `learned_memory_bytes` is the larger request with which tasks start since two of them have needed it, or 0.
    """

    name: StageName
    kind: TaskKind
    tasks: int
    done: int
    running: int
    attempts: dict[str, int]
    run_s: Quartiles | None = None
    edges: tuple[Edge, ...] = ()
    output: str | None = None
    reused: int = 0
    reruns: dict[str, int] = msgspec.field(default_factory=dict)
    label: str | None = None
    rows: int | None = None
    bytes: int | None = None
    input_rows: int | None = None
    input_bytes: int | None = None
    functions: tuple[FunctionSeconds, ...] = ()
    operation: str | None = None
    resources: TaskResources = TaskResources()
    filtered_rows: int = 0
    seconds: float = 0.0
    skipped_files: int = 0
    learned_memory_bytes: int = 0


def describe_totals(stage: StageStatus) -> str:
    """Describe what the finished tasks have read of the job's input, and what they have written."""
    written = f"wrote {counted(stage.rows or 0, 'row')}, {stage.bytes or 0} bytes"

    savings = []
    if stage.skipped_files:
        savings.append(f"skipped {counted(stage.skipped_files, 'file')}")
    if stage.filtered_rows:
        savings.append(f"removed {counted(stage.filtered_rows, 'row')}")
    if savings:
        written = f"key filters {' and '.join(savings)}; {written}"

    if stage.input_rows:
        return f"read {counted(stage.input_rows or 0, 'row')}, {stage.input_bytes or 0} bytes; {written}"
    return written


def base_stage_status(submit: SubmitJob, spec: StageSpec, tally: JobTally, *, done: int) -> StageStatus:
    """Return the status of a stage without the fields about attempts, which only the masters know."""
    totals = tally.of_stage(spec.name)
    slowest_first = sorted(totals.functions.values(), key=lambda time: -(time.us + time.setup_us))
    functions = tuple(
        FunctionSeconds(**msgspec.structs.asdict(time.label), seconds=time.us / 1e6, setup_seconds=time.setup_us / 1e6)
        for time in slowest_first
    )

    return StageStatus(
        name=spec.name,
        kind=spec.kind,
        tasks=spec.tasks,
        done=done,
        running=0,
        attempts={"started": 0, "failed": 0, "lost": 0, "superseded": 0},
        edges=spec.edges,
        output=spec.output if spec.final else None,
        reused=totals.reused,
        reruns=dict(sorted(totals.reruns.items())),
        label=submit.labels.get(spec.name) or None,
        operation=submit.operations.get(spec.name),
        resources=_task_resources(spec.resources),
        rows=totals.rows,
        bytes=totals.bytes,
        input_rows=totals.input_rows,
        input_bytes=totals.input_bytes,
        filtered_rows=totals.filtered_rows,
        skipped_files=totals.skipped_files,
        functions=functions,
        seconds=sum(us for phase, us in totals.phase_us.items() if phase != INSTALL_PHASE) / 1e6,
    )


# --- jobs ------------------------------------------------------------------------------------------------------------


class ShownPartition(Value, frozen=True):
    """One of the largest partitions. `parts` is the number of tasks that it is split into, or 0."""

    partition: int
    bytes: int
    rows: int
    parts: int


class HeavyKey(Value, frozen=True):
    """A key with at least 100 rows and 1% of the shuffled rows. `rows` is approximate."""

    key: str
    rows: int


class JobSkew(Value, frozen=True):
    """The largest partitions and keys of the reduce stage `stage`, in descending order.

    Sizes are lower bounds, because attempts do not report their small partitions.
    """

    median_bytes: int
    partitions: list[ShownPartition]
    keys: list[HeavyKey]
    stage: str = ""


class Advice(Value, frozen=True):
    """One reason why a job is slow, and what to do about it. `finding` and `remedy` are sentences for people.

    `command` completes the remedy, or is null. `worker` is the id of the worker that the finding is about, and `span_s`
    its period, in seconds since the submission.
    """

    kind: Literal[
        "slow_function", "skew", "slow_fetch", "idle_slots", "tiny_tasks", "slow_worker", "repeated_work", "pause",
        "installation", "uneven_calls", "slow_link",
    ]  # fmt: skip
    finding: str
    remedy: str
    command: str | None = None
    worker: int | None = None
    span_s: tuple[float, float] | None = None

    def __str__(self) -> str:
        return f"{self.finding} {self.remedy} {self.command or ''}".rstrip()


class ExternalLockState(StrEnum):
    WAITING = "waiting"
    HELD = "held"
    IN_DOUBT = "in doubt"  # Held as of the last response to this leader or its predecessor.


class ExternalLockStatus(Value, frozen=True):
    """A job's lock in ZooKeeper, etcd or Consul, which excludes cooperating tools from its output.

    `name` has the form that the lock service's own tools accept, and `service` is its URL.
    `since` is when the job acquired the lock, or when it started waiting for it.
    """

    name: str
    service: str
    state: ExternalLockState
    since: Time


class JobAhead(Value, frozen=True):
    """A job that occupies slots another job is waiting for."""

    id: JobId
    name: str
    slots: int


class ExcludedWorker(Value, frozen=True):
    """A worker that is excluded from some of a job's tasks because it cannot access `path`.

    `path` is null if the cause is a network failure between workers, or if tasks fail or are slow on the worker.
    """

    worker: int
    host: str
    address: str
    path: str | None
    reason: str

    def __str__(self) -> str:
        if self.path is None:
            problem = self.reason
        else:
            problem = f"cannot access {self.path}: {self.reason}"
        return f"worker {self.worker} on {self.host} ({self.address}) {problem}"


class FailureReason(Value, frozen=True):
    """An error for which rows were skipped or kept. With `is_example`, their messages differ, and `text` is one."""

    text: str
    rows: int
    is_example: bool = False


class JobProgress(Value, frozen=True):
    """How far a job is. The counts are those of its finished tasks.

    Attributes:
        step: The operation or stage that is at work, expensive ones first. Null once all have finished.
        rows_done: The rows that this step has handled, also those that failed. At the end, those of the last expensive
            step, or else of the input.
        rows_total: The rows that it will handle in all, or null if that is not known.
        left_s: The estimated seconds to go, or null.
        left_step: If later steps cannot be estimated yet, the step that `left_s` covers. Otherwise null.
        failed_rows: The rows that `on_error` has skipped or kept.
        reasons: Up to five reasons for that, the commonest first.
        reused_tasks: The tasks whose results come from an earlier run. If the job has expensive steps, only theirs.
        reused_of: The number of tasks in the stages that have reused any.
        cache_hits: The rows whose answer was in a cache.
        cache_calls: The rows for which a function with a cache was called.
    """

    step: str | None = None
    rows_done: int = 0
    rows_total: int | None = None
    left_s: float | None = None
    left_step: str | None = None
    failed_rows: int = 0
    reasons: tuple[FailureReason, ...] = ()
    reused_tasks: int = 0
    reused_of: int = 0
    cache_hits: int = 0
    cache_calls: int = 0


# The prefix of `waiting_for` while requests to a store are being retried.
STORE_DELAY = "its store: "


class JobStatus(Message, frozen=True, omit_defaults=True):
    """The status of a job.

    `name`, `output`, `user`, `command`, `params`, `queue`, `priority`, `slots_max` and `resources` are its options.
    `stages`, `counters` and `notes` sum up the tasks. `submitted_at` and `finished_at` are RFC 3339 times.

    Attributes:
        state: "queued", "running", "committing", "committed" (also if there was nothing to do), "failed" or "killed".
        error: Why the job has failed, or null.
        waiting_for: What the job is doing or waiting for. Null once it has ended.
        waiting_since: When the wait began. Null while the job makes progress.
        waiting_behind: The holder of the resource that the job is waiting for.
        ahead: Up to three jobs that occupy the slots that this job is waiting for.
        progress: The rows done, the time left, the rows that failed, and what was reused.
        left_s: A range around `progress.left_s`, if that covers the whole job. Otherwise null.
        written: What the job has published. Zero unless it has committed.
        cleaned_up: True once all the job's temporary files are deleted.
        version: A number that increases with every change.
        warnings: Guarantees that the output store lacks, and cleanup that could not be done.
        phases: Time and bytes, keyed by task kind and then by phase.
        skew: The largest partitions and keys. Null in job lists.
        sources: The URLs of the job's inputs, at most 20.
        lock: The job's external lock, if it has one.
        excluded: The workers that cannot run some of the job's tasks. Empty in job lists.
        undelivered: The sinks that have yet to receive a notification about the job.
        job_id: The key that makes the job safe to repeat, if it has one. `id` identifies this run.
        report: What the job has done to its output. Null unless the state is "committed".
        advice: Up to three reasons why the job is slow. Empty in job lists.
        traffic: The store requests of planning and of ended attempts. Null without a remote store.
    """

    id: JobId
    name: str
    state: JobState
    waiting_for: str | None
    output: str
    submitted_at: Time
    finished_at: Time | None
    stages: list[StageStatus]
    counters: dict[str, int]
    error: JobError | None
    cleaned_up: bool
    version: int
    waiting_since: Time | None = None
    waiting_behind: str | None = None
    ahead: tuple[JobAhead, ...] = ()
    left_s: tuple[float, float] | None = None
    warnings: tuple[str, ...] = ()
    notes: JobNotes = msgspec.field(default_factory=JobNotes)
    phases: dict[str, dict[str, PhaseTotals]] = msgspec.field(default_factory=dict)
    skew: JobSkew | None = None
    user: str = ""
    command: str = ""
    params: dict[str, str] = msgspec.field(default_factory=dict)
    queue: str = DEFAULT_QUEUE
    priority: Priority = Priority.NORMAL
    slots_max: int | None = None
    resources: TaskResources = TaskResources()
    sources: tuple[str, ...] = ()
    written: OutputTotals = OutputTotals()
    lock: ExternalLockStatus | None = None
    excluded: tuple[ExcludedWorker, ...] = ()
    undelivered: tuple[str, ...] = ()
    job_id: str | None = None
    report: RunReport | None = None
    advice: tuple[Advice, ...] = ()
    traffic: StoreTraffic | None = None
    progress: JobProgress | None = None

    LEVEL_3_FIELDS: ClassVar[dict[str, object]] = {"progress": None}


def commit_lacks_lock(job: JobStatus) -> bool:
    """Return whether the job is committing without holding its lock. Such a job can still be killed."""
    return job.state is JobState.COMMITTING and job.lock is not None and job.lock.state != ExternalLockState.HELD


def base_job_status(submit: SubmitJob, tally: JobTally, state: JobState, stages: Sequence[StageStatus]) -> JobStatus:
    """Return the part of a job's status that follows from its submission and from its finished tasks.

    The masters, or an inline run, then replace the fields that only they know.
    """
    return JobStatus(
        id=submit.job,
        name=submit.name,
        state=state,
        waiting_for=None,
        output=submit.output,
        submitted_at=rfc3339(submit.submitted_ms),
        finished_at=None,
        stages=list(stages),
        counters=tally.sorted_counters(),
        error=None,
        cleaned_up=False,
        version=0,
        warnings=submit.not_promised,
        notes=tally.sorted_notes(),
        traffic=add_traffic(submit.traffic, tally.traffic),
        phases=tally.phases({stage.name: stage.kind for stage in stages}),
        user=submit.user,
        command=submit.command,
        params=submit.params,
        queue=submit.queue,
        priority=submit.priority,
        slots_max=submit.slots_max or None,
        resources=_task_resources(submit.resources),
        sources=submit.sources,
        job_id=text_of(submit.key),
    )


_LIMIT_NOTE = "limited to the first "


def limit_note(limit: int) -> str:
    """Return the warning for a trial run, which is a run with the option `limit`."""
    return f"{_LIMIT_NOTE}{limit} record{'s' * (limit != 1)} of each source"


def trial_warning_of(status: JobStatus) -> str:
    """Return the warning of a trial run, or "" for a full run."""
    return next((note for note in status.warnings if note.startswith(_LIMIT_NOTE)), "")


class JobList(Message, frozen=True):
    """Jobs, newest first. `next` is the value of `after` for the next page, or null at the end."""

    jobs: list[JobStatus]  # May be empty even if more pages follow.
    next: JobId | None = None


# --- tasks and events ------------------------------------------------------------------------------------------------


class Columns(Value, frozen=True):
    """Little-endian columns of equal length, in JSON as base64. `state` is u8, `worker` u16, and all others u32.

    state: 0 open, 1 running, 2 done. began_ms: relative to the response's `began_at`. worker: its id, modulo 65,536.
    Other values saturate. They are 0 until the task is done, except that a running task has `began_ms` and `worker`.
    """

    state: bytes
    began_ms: bytes
    ran_ms: bytes
    worker: bytes
    read_kib: bytes
    written_kib: bytes


class TaskColumns(Message, frozen=True):
    """Per-task statistics of a stage, starting at task `from`. `tasks` is the stage's total task count.

    Trailing tasks that have not started may be omitted. To page, request again from the first missing task until the
    response is empty.
    """

    stage: StageName
    offset: int = msgspec.field(name="from")
    tasks: int
    began_at: Time  # When the job was submitted, on the masters' clock.
    columns: Columns


class JobHistoryEntry(Value, frozen=True):
    """A job or task event. `number` increases within the job. `task` is STAGE/TASK, and `attempt` the attempt number.

    `what` is submitted, running, assigned, done, reopened, committed, worker lost, or the cause of an attempt's end.
    """

    number: int
    at: Time
    what: str
    task: str | None = None
    attempt: int | None = None
    worker: str | None = None
    cause: str | None = None


class JobHistory(Message, frozen=True):
    """The event history of a job or task, in order. `now` is its current activity or wait reason.

    `dropped` counts events evicted from the middle. `next` is the value of `after` for the next page, or null at the
    end.
    """

    of: str
    now: str
    events: list[JobHistoryEntry]
    dropped: int = 0
    next: int | None = None


class ClusterHistoryEntry(Value, frozen=True):
    """A worker or master event. `number` increases within the cluster."""

    number: int
    at: Time
    who: str
    what: str
    cause: str | None


class ClusterHistory(Message, frozen=True):
    """Worker and master events, in order. `dropped` counts older events that were evicted.

    `next` is the value of `after` for the next page, or null at the end.
    """

    events: list[ClusterHistoryEntry]
    dropped: int = 0
    next: int | None = None


# --- clusters --------------------------------------------------------------------------------------------------------


class MasterInfo(Value, frozen=True):
    """A master. `role` is leader, follower, candidate, learner or down.

    `level` is the newest log format that it supports. `sync_ms` is the 99th percentile of its disk sync latency.
    `missing_blobs` counts the files of active jobs' shipped data that it has yet to copy from other masters.
    `has_backlog` is true until it has caught up for the first time since it started.
    """

    id: int
    member: str
    address: str
    pid: int | None
    role: str
    epoch: int
    commit_index: int
    applied_index: int
    level: int = 1
    sync_ms: float | None = None
    missing_blobs: int = 0
    has_backlog: bool = False


class WorkerState(StrEnum):
    LIVE = "live"
    SUSPECT = "suspect"  # Its heartbeats are late.
    LOST = "lost"
    DRAINING = "draining"
    AVOIDED = "avoided"  # It is faulty or slow, so others are preferred.


class WorkerInfo(Value, frozen=True):
    """A worker. `reason` explains its `state`.

    `running` counts the attempts in its slots. `needed` counts map outputs on a draining worker that are still needed.
    `load` is known only to the leader, and only after a few heartbeats.
    """

    id: int
    address: str
    pid: int
    host: str
    slots: int
    state: WorkerState
    running: int
    needed: int = 0
    reason: str = ""
    load: WorkerLoad | None = None


class ConsensusInfo(Value, frozen=True):
    """The masters' consensus protocol (raft or paxos), its quorums among the voters, and the failures they survive.

    Writes continue if `follower_failures_max` masters other than the leader fail. A new leader is elected if any
    `failures_max` masters fail. No acknowledged write is lost with `lost_disks_max` lost disks.
    """

    protocol: str
    voters: int
    commit_quorum: int
    election_quorum: int
    preferred_leaders: list[int]
    failures_max: int
    follower_failures_max: int
    lost_disks_max: int


class ClusterInfo(Message, frozen=True):
    """The cluster. `leader` is the leader's master id, or null. `jobs` counts jobs by state.

    If more workers follow, `next` is the `after` of the next page. Only the first page lists the masters.
    """

    cluster_id: str
    leader: int | None
    epoch: int
    masters: list[MasterInfo]
    workers: list[WorkerInfo]
    jobs: dict[str, int]
    consensus: ConsensusInfo
    next: int | None = None


async def fetch_cluster_info(call: Callable[[GetCluster], Awaitable[object]], *, stale: bool = False) -> ClusterInfo:
    """Return the cluster's status with all workers. `call` sends a request to the masters."""
    first = await call(GetCluster(stale))
    assert isinstance(first, ClusterInfo), first
    workers = list(first.workers)
    after = first.next
    while after is not None:
        page = await call(GetCluster(stale, after))
        assert isinstance(page, ClusterInfo), page
        workers += page.workers
        after = page.next
    return msgspec.structs.replace(first, workers=workers, next=None)


# --- change feed -----------------------------------------------------------------------------------------------------


class GetChanges(Message, frozen=True):
    """Request the changes after log index `after`. Any master responds immediately; indexes agree across masters."""

    after: int


class StageChange(Value, frozen=True, array_like=True):
    name: StageName
    tasks: int
    done: int
    running: int
    failed: int


class JobChange(Value, frozen=True):
    id: JobId
    version: int
    state: JobState
    stages: list[StageChange]


class Changes(Message, frozen=True):
    """The changes up to log index `index`. If `reset` is set they are incomplete, and the client must reload."""

    index: int
    jobs: tuple[JobChange, ...] = ()
    cluster: bool = False  # A worker joined or left, or the leader changed.
    reset: bool = False


StatusMessage = JobStatus | JobList | TaskColumns | JobHistory | ClusterHistory | ClusterInfo | GetChanges | Changes
