"""The public JSON form of jobs, shared by `--json`, REST and the web UI, and the messages of the change feed.

    master's response ──► job_view, history_view ... ──► View struct ──► JSON

Field names and meanings are a contract: add fields, never change them. The OpenAPI document is generated from these
structs, so their docstrings are user documentation.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Annotated

import msgspec

from jobrunner.ids import JobId, RecordPosition, StageName
from jobrunner.protocol.client import (
    NO_TASK,
    AttemptInfo,
    Edge,
    ExcludedWorker,
    ExternalLockStatus,
    JobAhead,
    JobError,
    JobHistory,
    JobNotes,
    JobState,
    JobStatus,
    OutputTotals,
    PhaseTotals,
    StageStatus,
    TaskColumns,
)
from jobrunner.protocol.values import JobSkew, Message, Priority, ResourceRequest, ShownPartition, TaskKind, Value
from jobrunner.protocol.worker import Winner
from jobrunner.system.clock import rfc3339

Time = Annotated[str, msgspec.Meta(extra_json_schema={"format": "date-time"})]  # RFC 3339 in UTC.


class View(msgspec.Struct, frozen=True):
    """Base class of public JSON objects."""


# --- jobs ------------------------------------------------------------------------------------------------------------


class QuartilesView(View, frozen=True):
    """Upper bounds on the quartiles of successful attempts' durations, in seconds."""

    p25: float
    p50: float
    p75: float


class StageView(View, frozen=True):
    """All map tasks, or all reduce tasks, of one step of a job.

    `attempts` counts attempts: "started", "failed", "lost" (with their worker), "superseded" (another attempt of the
    task finished first), and each end cause. `run_s` is null until an attempt has succeeded.

    `edges` lists the stages that this one reads, and `output` names the output that it writes. `reused` counts the
    finished tasks whose output comes from an earlier run, and `reruns` those that ran again, by reason.

    `label` names the user's functions in the stage. `rows` and `bytes` total what its finished tasks have written,
    after combining, and `input_rows` and `input_bytes` what they have read of the job's input. All five are null in job
    lists.
    """

    name: str
    kind: TaskKind
    tasks: int
    done: int
    running: int
    attempts: dict[str, int]
    run_s: QuartilesView | None
    edges: tuple[Edge, ...] = ()
    output: str | None = None
    reused: int = 0
    reruns: dict[str, int] = {}
    label: str | None = None
    rows: int | None = None
    bytes: int | None = None
    input_rows: int | None = None
    input_bytes: int | None = None


class KeyView(View, frozen=True):
    """A very frequent key. `rows` is approximate."""

    key: str
    rows: int


class SkewView(View, frozen=True):
    """The largest partitions and keys, in descending order."""

    median_bytes: int
    partitions: list[ShownPartition]
    keys: list[KeyView]


class ResourceRequestView(View, frozen=True):
    """The resources requested for each task. Null means the default share of one slot."""

    cpus: float | None
    memory_bytes: int | None
    gpus: int


class ExternalLockView(View, frozen=True):
    """A job's lock in ZooKeeper, etcd or Consul, which excludes cooperating tools from its output.

    `service` is the lock service's URL. `state` is "waiting", "held" or "in doubt". `since` is when the job acquired
    the lock, or when it started waiting for it.
    """

    name: str
    service: str
    state: str
    since: Time


class JobView(View, frozen=True):
    """A job. `waiting_for` is null while it makes progress. In lists, `skew` is null and `excluded` is empty.

    `phases` is keyed by task kind, then by phase. `sources` lists the first inputs. `ahead` lists jobs that occupy the
    slots this one is waiting for. `left_s` is the estimated range of remaining seconds, or null if unknown. `lock` is
    null without an external lock. `excluded` lists workers that cannot run some of its tasks. `version` increases with
    every change. `warnings` lists guarantees that the output store lacks, and cleanup that could not be done.
    """

    id: JobId
    name: str
    state: JobState
    waiting_for: str | None
    waiting_since: Time | None
    waiting_behind: str | None
    output: str
    warnings: tuple[str, ...]
    submitted_at: Time
    finished_at: Time | None
    stages: list[StageView]
    skew: SkewView | None
    counters: dict[str, int]
    phases: dict[str, dict[str, PhaseTotals]]
    notes: JobNotes
    error: JobError | None
    user: str
    command: str
    params: dict[str, str]
    queue: str
    priority: Priority
    slots_max: int | None
    resources: ResourceRequestView
    sources: tuple[str, ...]
    written: OutputTotals
    ahead: tuple[JobAhead, ...]
    left_s: tuple[float, float] | None
    lock: ExternalLockView | None
    excluded: tuple[ExcludedWorker, ...]
    version: int


class JobsView(View, frozen=True):
    """Jobs, newest first. `next` is the value of `after` for the next page, or null at the end."""

    jobs: list[JobView]
    next: JobId | None


_ATTEMPT_KEYS = ("started", "failed", "lost", "superseded")  # Always present, even if 0.


def job_view(status: JobStatus) -> JobView:
    resources = _resource_request_view(status.resources)
    return JobView(
        id=status.id,
        name=status.name,
        state=status.state,
        waiting_for=status.waiting_for,
        waiting_since=_time(status.waiting_since_ms),
        waiting_behind=status.waiting_behind or None,
        output=status.output,
        warnings=status.not_promised,
        submitted_at=rfc3339(status.submitted_ms),
        finished_at=_time(status.finished_ms),
        stages=[_stage_view(stage) for stage in status.stages],
        skew=None if status.skew is None else _skew_view(status.skew),
        counters=status.counters,
        phases=status.phases,
        notes=status.notes,
        error=status.error,
        user=status.user,
        command=status.command,
        params=status.params,
        queue=status.queue,
        priority=status.priority,
        slots_max=status.slots_max or None,
        resources=resources,
        sources=status.sources,
        written=status.written,
        ahead=status.ahead,
        left_s=None if status.left_ms is None else (status.left_ms[0] / 1000, status.left_ms[1] / 1000),
        lock=_lock_view(status.lock),
        excluded=status.excluded,
        version=status.version,
    )


def _lock_view(lock: ExternalLockStatus | None) -> ExternalLockView | None:
    if lock is None:
        return None
    return ExternalLockView(lock.name, lock.lock_service, lock.state, rfc3339(lock.since_ms))


def _time(unix_ms: int | None) -> str | None:
    if unix_ms is None:
        return None
    return rfc3339(unix_ms)


def _stage_view(stage: StageStatus) -> StageView:
    attempts = {**dict.fromkeys(_ATTEMPT_KEYS, 0), **stage.attempts}
    run_s = _quartiles(stage.run_times)
    output = stage.output or None
    return StageView(
        name=stage.name,
        kind=stage.kind,
        tasks=stage.tasks,
        done=stage.done,
        running=stage.running,
        attempts=attempts,
        run_s=run_s,
        edges=stage.edges,
        output=output,
        reused=stage.reused,
        reruns=stage.reruns,
        label=stage.label or None,
        rows=stage.rows,
        bytes=stage.bytes,
        input_rows=stage.input_rows,
        input_bytes=stage.input_bytes,
    )


def _quartiles(run_times: Sequence[int]) -> QuartilesView | None:
    """Compute quartiles from the `StageStatus.run_times` histogram."""
    if not any(run_times):
        return None
    sums = list(accumulate(run_times))
    p25, p50, p75 = (2 ** bisect_left(sums, sums[-1] * part) / 1000 for part in (0.25, 0.5, 0.75))
    return QuartilesView(p25, p50, p75)


def _skew_view(skew: JobSkew) -> SkewView:
    return SkewView(skew.usual_bytes, skew.partitions, [KeyView(key.key, key.rows) for key in skew.keys])


def _resource_request_view(request: ResourceRequest) -> ResourceRequestView:
    return ResourceRequestView(request.milli_cpus / 1000 or None, request.memory_bytes or None, request.gpus)


# --- attempts, history and output ------------------------------------------------------------------------------------


class AttemptView(View, frozen=True):
    """One attempt to run a task. `attempt` is its id: JOB/STAGE/TASK/NUMBER.

    `state` is "running", "done", or the cause of an unsuccessful end. `worker` is an address, and `worker_id` the
    worker's id, or null if no longer known. `input` and `record` identify the record being read at the time of failure.
    `tail` holds the last lines of its stdout and stderr.
    """

    attempt: str
    kind: TaskKind
    state: str
    worker: str | None
    worker_id: int | None
    began_at: Time | None
    ended_at: Time | None
    message: str | None
    traceback: str | None
    tail: str | None
    input: RecordPosition | None
    record: str | None


class AttemptsView(View, frozen=True):
    """A page of attempts. `dropped` counts failed attempts that were evicted because there were too many.

    `next` is the value of `after` for the next page, or null at the end.
    """

    attempts: list[AttemptView]
    dropped: int
    next: str | None


def attempt_view(info: AttemptInfo) -> AttemptView:
    return AttemptView(
        attempt=str(info.attempt),
        kind=info.kind,
        state=info.state,
        worker=info.worker or None,
        worker_id=info.worker_id,
        began_at=_time(info.began_ms),
        ended_at=_time(info.ended_ms),
        message=info.message or None,
        traceback=info.traceback or None,
        tail=info.tail or None,
        input=info.position,
        record=info.record or None,
    )


class EventView(View, frozen=True):
    """A job or task event. `task` is STAGE/TASK, and `attempt` is the attempt number."""

    at: Time
    what: str
    task: str | None
    attempt: int | None
    worker: str | None
    cause: str | None


class HistoryView(View, frozen=True):
    """The event history of a job or task, in order. `now` is its current activity or wait reason.

    `dropped` counts events evicted from the middle. `next` is the value of `after` for the next page, or null at the
    end.
    """

    of: str
    now: str
    events: list[EventView]
    dropped: int
    next: int | None


def history_view(of: str, history: JobHistory) -> HistoryView:
    events = [
        EventView(
            at=rfc3339(event.at_ms),
            what=event.what,
            task=f"{event.stage}/{event.partition}" if event.stage else None,
            attempt=None if event.attempt == NO_TASK else event.attempt,
            worker=event.worker or None,
            cause=event.cause or None,
        )
        for event in history.events
    ]
    return HistoryView(
        of=of,
        now=history.now,
        events=events,
        dropped=history.dropped,
        next=history.events[-1].number if history.more else None,
    )


class PartView(View, frozen=True):
    """An output file and the attempt that wrote it. The fields match those of the `_SUCCESS` manifest."""

    name: str
    output: str
    partition: int
    attempt: int
    token: int
    records: int
    bytes: int
    checksum: str


class PartsView(View, frozen=True):
    """Files of a job's output. Empty until every partition has one.

    `next` is the value of `after` for the next page, or null at the end.
    """

    parts: list[PartView]
    next: int | None


def part_views(winners: Iterable[Winner]) -> list[PartView]:
    return [
        PartView(
            name=file.file,
            output=file.output,
            partition=winner.partition,
            attempt=winner.attempt,
            token=winner.token,
            records=file.records,
            bytes=file.bytes,
            checksum=file.checksum,
        )
        for winner in winners
        for file in winner.files
    ]


class ColumnsOfTasks(View, frozen=True):
    """Base64-encoded little-endian columns of equal length. `state` is u8, `worker` u16, and all others u32.

    state: 0 open, 1 running, 2 done. began_ms: relative to the response's `began_at`. worker: the worker's id. Values
    saturate on overflow.
    """

    state: bytes
    began_ms: bytes
    ran_ms: bytes
    worker: bytes
    read_kib: bytes
    written_kib: bytes


class ColumnsView(View, frozen=True):
    """Per-task statistics of a stage, starting at task `from`. `tasks` is the stage's total task count.

    Trailing tasks that have not started may be omitted. To page, request again from the first missing task until the
    response is empty.
    """

    stage: str
    from_: int = msgspec.field(name="from")
    tasks: int
    began_at: Time
    columns: ColumnsOfTasks


def columns_view(found: TaskColumns) -> ColumnsView:
    columns = msgspec.convert(found, ColumnsOfTasks, from_attributes=True)
    return ColumnsView(
        stage=found.stage, from_=found.offset, tasks=found.tasks, began_at=rfc3339(found.submitted_ms), columns=columns
    )


# --- change feed -----------------------------------------------------------------------------------------------------


class GetChanges(Message, frozen=True):
    """Request the changes after log index `after`. Any master responds immediately; indexes agree across masters."""

    after: int
    stale: bool = True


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


ChangeMessage = GetChanges | Changes
