"""The JSON in which people and programs see jobs. `--json`, REST and the pages share it.

    answer of a master ──► job_view, history_view ... ──► a struct here ──► JSON

The names and meanings of fields are a contract: add to them, never change them. OpenAPI is made from these structs. So
their docstrings are for people who have never seen the code.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Annotated

import msgspec

from jobrunner.clock import rfc3339
from jobrunner.ids import JobId, RecordPosition, StageName
from jobrunner.protocol.client import (
    NO_TASK,
    AttemptInfo,
    ExcludedWorker,
    ExternalLockStatus,
    JobAhead,
    JobError,
    JobHistory,
    JobState,
    JobStatus,
    OutputTotals,
    StageStatus,
    TaskColumns,
    phases_of,
    without_phases,
)
from jobrunner.protocol.values import JobSkew, Message, Priority, ResourceRequest, ShownPartition, TaskKind, Value
from jobrunner.protocol.worker import Winner

Time = Annotated[str, msgspec.Meta(extra_json_schema={"format": "date-time"})]  # RFC 3339 in UTC.


class View(msgspec.Struct, frozen=True):
    """A JSON object."""


# --- jobs ------------------------------------------------------------------------------------------------------------


class QuartilesView(View, frozen=True):
    """A quarter, a half and three quarters of all tries that were done took less than this, in seconds."""

    p25: float
    p50: float
    p75: float


class StageView(View, frozen=True):
    """All map tasks, or all reduce tasks, of one step of a job.

    `attempts` counts tries to run a task: "started", "failed", "lost" (with their worker), "superseded" (another try of
    the task was faster), and each reason why tries ended. `run_s` is null until a try was done.
    """

    name: str
    kind: TaskKind
    tasks: int
    done: int
    running: int
    attempts: dict[str, int]
    run_s: QuartilesView | None


class PhaseView(View, frozen=True):
    """A part of the work of all attempts that count. `bytes` is null if the phase reads and writes nothing."""

    seconds: float
    bytes: int | None


class KeyView(View, frozen=True):
    """A key with very many rows. `rows` is approximate."""

    key: str
    rows: int


class SkewView(View, frozen=True):
    """The largest partitions and keys, the largest first."""

    median_bytes: int
    partitions: list[ShownPartition]
    keys: list[KeyView]


class ResourceRequestView(View, frozen=True):
    """What each task needs. Null: no more than a slot has."""

    cpus: float | None
    memory_bytes: int | None
    gpus: int


class ExternalLockView(View, frozen=True):
    """The lock that a job holds, or waits for, in ZooKeeper, etcd or Consul. Other tools that respect it keep away.

    `state` is "waiting", "held" or "in doubt". `since` is when the job got the lock, or began to lack it.
    """

    name: str
    guard: str
    state: str
    since: Time


class JobView(View, frozen=True):
    """A job. `waiting_for` is null while it makes progress. In lists, `skew` is null and `excluded` is empty.

    `phases` has the kind of task, then the phase. `sources` has the first inputs. `ahead` has jobs with slots for which
    this one waits. `left_s` is a range of seconds, or null if nobody knows. `lock` is null without a guard. `excluded`
    has workers that cannot run some of its tasks. `version` grows with every change.
    """

    id: JobId
    name: str
    state: JobState
    waiting_for: str | None
    waiting_since: Time | None
    waiting_behind: str | None
    output: str
    not_promised: tuple[str, ...]
    submitted_at: Time
    finished_at: Time | None
    stages: list[StageView]
    skew: SkewView | None
    counters: dict[str, int]
    phases: dict[str, dict[str, PhaseView]]
    error: JobError | None
    user: str
    command: str
    params: dict[str, str]
    queue: str
    priority: Priority
    slots_max: int | None
    needs: ResourceRequestView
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


_ATTEMPT_KEYS = ("started", "failed", "lost", "superseded")  # Always there, even if 0.


def job_view(status: JobStatus) -> JobView:
    return JobView(
        id=status.id,
        name=status.name,
        state=status.state,
        waiting_for=status.waiting_for,
        waiting_since=_time(status.waiting_since_ms),
        waiting_behind=status.waiting_behind or None,
        output=status.output,
        not_promised=status.not_promised,
        submitted_at=rfc3339(status.submitted_ms),
        finished_at=_time(status.finished_ms),
        stages=[_stage_view(stage) for stage in status.stages],
        skew=None if status.skew is None else _skew_view(status.skew),
        counters=without_phases(status.counters),
        phases={
            kind: {
                name: PhaseView(round(spent.get("us", 0) / 1e6, 6), spent.get("bytes")) for name, spent in of.items()
            }
            for kind, of in phases_of(status.counters).items()
        },
        error=status.error,
        user=status.user,
        command=status.command,
        params=status.params,
        queue=status.queue,
        priority=status.priority,
        slots_max=status.slots_max or None,
        needs=_resource_request_view(status.needs),
        sources=status.sources,
        written=status.written,
        ahead=status.ahead,
        left_s=None if status.left_ms is None else (status.left_ms[0] / 1000, status.left_ms[1] / 1000),
        lock=_lock_view(status.lock),
        excluded=status.excluded,
        version=status.version,
    )


def _lock_view(lock: ExternalLockStatus | None) -> ExternalLockView | None:
    return None if lock is None else ExternalLockView(lock.name, lock.guard, lock.state, rfc3339(lock.since_ms))


def _time(unix_ms: int | None) -> str | None:
    return None if unix_ms is None else rfc3339(unix_ms)


def _stage_view(stage: StageStatus) -> StageView:
    attempts = {**dict.fromkeys(_ATTEMPT_KEYS, 0), **stage.attempts}
    run_s = _quartiles(stage.run_times)
    return StageView(stage.name, stage.kind, stage.tasks, stage.done, stage.running, attempts, run_s)


def _quartiles(run_times: Sequence[int]) -> QuartilesView | None:
    """`run_times` is that of StageStatus."""
    if not any(run_times):
        return None
    sums = list(accumulate(run_times))
    p25, p50, p75 = (2 ** bisect_left(sums, sums[-1] * part) / 1000 for part in (0.25, 0.5, 0.75))
    return QuartilesView(p25, p50, p75)


def _skew_view(skew: JobSkew) -> SkewView:
    return SkewView(skew.usual_bytes, skew.partitions, [KeyView(key.key, key.rows) for key in skew.keys])


def _resource_request_view(needs: ResourceRequest) -> ResourceRequestView:
    return ResourceRequestView(needs.milli_cpus / 1000 or None, needs.memory_bytes or None, needs.gpus)


# --- what a job did --------------------------------------------------------------------------------------------------


class AttemptView(View, frozen=True):
    """A try to run a task. `attempt` is its id: JOB/STAGE/TASK/NUMBER.

    `state` is "running", "done", or the reason why it ended without a result. `worker` is an address, and `worker_id`
    the number of the worker: null if nobody knows it any more. `input` and `record` are what it read when it failed.
    `tail` has the last lines that it printed.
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
    """Attempts. `dropped` is the number of failed ones that the masters have forgotten, because there were too many.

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
        input=info.place,
        record=info.record or None,
    )


class EventView(View, frozen=True):
    """Something that happened to a job or a task. `task` is STAGE/TASK, and `attempt` the number of the try."""

    at: Time
    what: str
    task: str | None
    attempt: int | None
    worker: str | None
    cause: str | None


class HistoryView(View, frozen=True):
    """What happened to a job or a task, in order. `now` says what it does now, or waits for.

    `dropped` is the number of events in between that are no longer kept. `next` is the value of `after` for the next
    page, or null at the end.
    """

    of: str
    now: str
    events: list[EventView]
    dropped: int
    next: int | None


def history_view(of: str, story: JobHistory) -> HistoryView:
    events = [
        EventView(
            at=rfc3339(event.at_ms),
            what=event.what,
            task=f"{event.stage}/{event.partition}" if event.stage else None,
            attempt=None if event.attempt == NO_TASK else event.attempt,
            worker=event.worker or None,
            cause=event.cause or None,
        )
        for event in story.events
    ]
    return HistoryView(of, story.now, events, story.dropped, story.events[-1].number if story.more else None)


class PartView(View, frozen=True):
    """A file of a job's output, and the attempt that wrote it. Keys are those of the manifest `_SUCCESS`."""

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
        PartView(file.file, file.output, winner.partition, winner.attempt, winner.token, file.records, file.bytes,
                 file.checksum)
        for winner in winners
        for file in winner.files
    ]  # fmt: skip


class ColumnsOfTasks(View, frozen=True):
    """Columns of equal length in base64. `state` is u8, `worker` u16, all others u32, little-endian.

    state: 0 open, 1 running, 2 done. began_ms: since `began_at` of the answer. worker: the worker's number. Numbers
    that do not fit are the largest one.
    """

    state: bytes
    began_ms: bytes
    ran_ms: bytes
    worker: bytes
    read_kib: bytes
    written_kib: bytes


class ColumnsView(View, frozen=True):
    """How the tasks of a stage went, from task `from` on. `tasks` counts all of the stage.

    Tasks that have not begun may be missing at the end. Ask again from the first task that is missing, until an answer
    is empty.
    """

    stage: str
    from_: int = msgspec.field(name="from")
    tasks: int
    began_at: Time
    columns: ColumnsOfTasks


def columns_view(found: TaskColumns) -> ColumnsView:
    columns = msgspec.convert(found, ColumnsOfTasks, from_attributes=True)
    return ColumnsView(found.stage, found.offset, found.tasks, rfc3339(found.submitted_ms), columns)


# --- changes ---------------------------------------------------------------------------------------------------------
# Messages for those who follow jobs: what has changed after an entry of the log.


class GetChanges(Message, frozen=True):
    """Ask what has changed after the entry `after`. Any master answers at once, and counts entries in the same way."""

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
    """The changes up to the entry `index`. `reset`: this master does not know them all, so load everything again."""

    index: int
    jobs: tuple[JobChange, ...] = ()
    cluster: bool = False  # A worker came or went, or another master leads.
    reset: bool = False


ChangeMessage = GetChanges | Changes
