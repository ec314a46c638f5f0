"""The REST routes: each turns its parameters into messages to the masters, and the answers into JSON."""

import asyncio
import sys
from typing import Annotated, Literal, TypeVar

import msgspec

from jobrunner.errors import Denied, JobEnded, Refused, SpecError, UnknownTask
from jobrunner.ids import AttemptId, JobId, StageName, TaskId, Token, parse_job_id, parse_path
from jobrunner.protocol.client import (
    AttemptInfo,
    AttemptList,
    ClusterEventLog,
    ClusterInfo,
    GetAttempts,
    GetCluster,
    GetClusterEvents,
    GetColumns,
    GetHistory,
    GetJob,
    JobHistory,
    JobList,
    JobState,
    JobStatus,
    KillJob,
    ListJobs,
    PrioritizeJob,
    TaskColumns,
    TransferLeadership,
    Transferred,
)
from jobrunner.protocol.cluster import (
    ClusterEventsView,
    ClusterView,
    Draining,
    DrainingView,
    DrainWorker,
    LeaderView,
    LocksView,
    cluster_events_view,
    cluster_view,
    locks_view,
)
from jobrunner.protocol.locks import ForceRelease, ListLocks, LockList
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import Message, Priority
from jobrunner.protocol.views import (
    AttemptsView,
    AttemptView,
    ColumnsView,
    HistoryView,
    JobsView,
    JobView,
    PartsView,
    attempt_view,
    columns_view,
    history_view,
    job_view,
    part_views,
)
from jobrunner.protocol.worker import GetWinners, Winners
from jobrunner.rpc.tls import certificates_of
from jobrunner.web.authorization import Caller, WebRole
from jobrunner.web.events import STREAMS
from jobrunner.web.openapi import document
from jobrunner.web.routes import NoParameters, Parameters, Route, StreamResult, Table, TextResponse
from jobrunner.web.source import Source
from jobrunner.web.submission import JobText, SubmitBody, submit_at_worker
from jobrunner.web.trace import trace_file

# --- targets ---------------------------------------------------------------------------------------------------------
# The list of processes that have metrics, as Prometheus asks for it (HTTP service discovery).


class TargetGroup(msgspec.Struct, frozen=True):
    """Processes with the same labels. Prometheus adds the labels to each of their metrics."""

    targets: list[str]
    labels: dict[str, str]


async def get_targets(source: Source, asked: NoParameters, caller: Caller) -> TextResponse:
    """Return all masters and workers for Prometheus, which asks again every minute.

    Masters that are down are listed, because they are missed. Lost workers are not: others may have taken their place.
    """
    info = await source.ask(GetCluster(stale=True))
    assert isinstance(info, ClusterInfo)
    common = {"cluster": info.cluster_id[:8]}
    if certificates_of(source.settings.cluster):
        common["__scheme__"] = "https"
    groups = [TargetGroup([one.address], {**common, "master": str(one.id)}) for one in info.masters]
    groups += [
        TargetGroup([one.address], {**common, "worker": str(one.id)}) for one in info.workers if one.state != "lost"
    ]
    return TextResponse(msgspec.json.encode(groups))


# --- rest ------------------------------------------------------------------------------------------------------------

_STEP = 25  # Rows that are made at once. In between, a master does its other work.
Answer = TypeVar("Answer", bound=Message)
Limit = Annotated[
    int, msgspec.Meta(ge=1, le=1000, description="Return at most so many. There may be more: see `next`.")
]
Fresh = Annotated[
    bool,
    msgspec.Meta(description="Ask the leader. Otherwise any master answers, which may be a moment behind."),
]
Number = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
Reason = Annotated[str, msgspec.Meta(max_length=500, description="Why. Others will read it.")]


async def ask(source: Source, message: Message, answer: type[Answer]) -> Answer:
    found = await source.ask(message)
    assert isinstance(found, answer), f"{type(message).__name__} was answered by {type(found).__name__}"
    return found


# --- jobs ------------------------------------------------------------------------------------------------------------


class JobsQuery(Parameters, frozen=True):
    state: tuple[JobState, ...] = ()
    name: Annotated[str, msgspec.Meta(description="A pattern, such as etl-*.")] = ""
    user: str = ""
    limit: Limit = 100
    after: Annotated[str, msgspec.Meta(description="`next` of the page before.")] = ""
    fresh: Fresh = False


class JobPath(Parameters, frozen=True):
    job: JobText
    fresh: Fresh = False

    @property
    def id(self) -> JobId:
        return parse_job_id(self.job)


async def list_jobs(source: Source, asked: JobsQuery, caller: Caller) -> JobsView:
    """List jobs, newest first."""
    after = _job_id(asked.after) if asked.after else None
    found: list[JobView] = []
    more = True
    while more and len(found) < asked.limit:
        limit = min(_STEP, asked.limit - len(found))
        question = ListJobs(not asked.fresh, after, asked.user, asked.name, asked.state, limit=limit)
        page = await ask(source, question, JobList)
        found += map(job_view, page.jobs)
        after, more = page.last, page.more
        await asyncio.sleep(0)
    return JobsView(found, after if more else None)


def _job_id(text: str) -> JobId:
    try:
        return parse_job_id(text)
    except ValueError as error:
        raise SpecError(f"after: {error}") from None


async def submit_job(source: Source, asked: SubmitBody, caller: Caller) -> JobView:
    """Submit a job whose module the workers can import. A worker imports it, and lists the input.

    After an error 503, send the same request with the same id again.
    """
    if caller.user and asked.user not in ("", caller.user):  # Only the cluster's own token has no user.
        raise Denied(f"user: found {asked.user}, allowed: {caller.user}")
    id = await submit_at_worker(source, msgspec.structs.replace(asked, user=asked.user or caller.user))
    return job_view(await ask(source, GetJob(id), JobStatus))


async def get_job(source: Source, asked: JobPath, caller: Caller) -> JobView:
    """Return a job."""
    return job_view(await ask(source, GetJob(asked.id, stale=not asked.fresh), JobStatus))


def check_owner(caller: Caller, owner: str) -> None:
    """Raise Denied if the caller may not change a job of the user `owner`."""
    if caller.role < WebRole.OPERATE and caller.user != owner:
        raise Denied(
            f"this job belongs to {owner or 'nobody'}: found user {caller.user}, needed: its user or an operator"
        )


class KillBody(Parameters, frozen=True):
    job: JobText
    reason: Reason = ""


async def kill_job(source: Source, asked: KillBody, caller: Caller) -> JobView:
    """Kill a job and delete what it has written. A job that has ended stays as it is.

    Callers with the role submit can kill only their own jobs.
    """
    id = parse_job_id(asked.job)
    check_owner(caller, (await ask(source, GetJob(id), JobStatus)).user)
    reason = f"killed by {caller.user or 'an operator'}" + (f": {asked.reason}" if asked.reason else "")
    status = await ask(source, KillJob(id, reason), JobStatus)
    if status.state is JobState.COMMITTING and not status.commit_lacks_lock:
        raise JobEnded(f"job {id} is committing: it is too late to kill it", job=id, state=status.state)
    return job_view(status)


class PriorityBody(Parameters, frozen=True):
    job: JobText
    priority: Priority


async def set_priority(source: Source, asked: PriorityBody, caller: Caller) -> JobView:
    """Change the priority of a job that waits or runs. Callers with the role submit can change only their own jobs."""
    id = parse_job_id(asked.job)
    check_owner(caller, (await ask(source, GetJob(id), JobStatus)).user)
    return job_view(await ask(source, PrioritizeJob(id, asked.priority), JobStatus))


# --- what a job did --------------------------------------------------------------------------------------------------


class HistoryQuery(JobPath, frozen=True):
    task: Annotated[str, msgspec.Meta(description="Only events of this task, such as map/17, and of the job.")] = ""
    limit: Limit = 1000
    after: Number = 0


async def get_story(source: Source, asked: HistoryQuery, caller: Caller) -> HistoryView:
    """Return what happened to a job, or to one of its tasks, and why."""
    task = _task(asked.id, asked.task)
    question = GetHistory(asked.id, task, asked.after, stale=not asked.fresh, limit=asked.limit)
    return history_view(str(task or asked.id), await ask(source, question, JobHistory))


def _task(job: JobId, text: str) -> TaskId | None:
    if not text:
        return None
    try:
        found = parse_path(f"{job}/{text}")
    except ValueError:
        found = None
    if not isinstance(found, TaskId):
        raise SpecError(f"task: found {text}, allowed: STAGE/NUMBER, such as map/17")
    return found


class AttemptsQuery(JobPath, frozen=True):
    task: Annotated[str, msgspec.Meta(description="Only attempts of this task, such as map/17.")] = ""
    failed: Annotated[bool, msgspec.Meta(description="Only attempts that ended without a result.")] = False
    limit: Limit = 1000
    after: Annotated[str, msgspec.Meta(description="`next` of the page before.")] = ""


async def list_attempts(source: Source, asked: AttemptsQuery, caller: Caller) -> AttemptsView:
    """List the attempts that run, whose output counts, or that ended without a result."""
    task = _task(asked.id, asked.task)
    found: list[AttemptView] = []
    after, dropped = asked.after, 0
    while len(found) < asked.limit:
        limit = min(_STEP, asked.limit - len(found))
        question = GetAttempts(asked.id, task, asked.failed, after, stale=not asked.fresh, limit=limit)
        page = await ask(source, question, AttemptList)
        found += map(attempt_view, page.attempts)
        after, dropped = page.next, page.dropped
        if not after:
            break
        await asyncio.sleep(0)
    return AttemptsView(found, dropped, after or None)


class PartsQuery(JobPath, frozen=True):
    after: Number = 0


async def list_parts(source: Source, asked: PartsQuery, caller: Caller) -> PartsView:
    """List the files of a job's output."""
    status = await ask(source, GetJob(asked.id, stale=not asked.fresh), JobStatus)
    if status.state is not JobState.COMMITTED:
        return PartsView([], None)
    page = await ask(source, GetWinners(asked.id, asked.after, stale=not asked.fresh), Winners)
    return PartsView(part_views(page.winners), asked.after + len(page.winners) if page.more else None)


class ColumnsQuery(JobPath, frozen=True, kw_only=True):
    stage: str
    from_: Number = msgspec.field(default=0, name="from")


async def get_columns(source: Source, asked: ColumnsQuery, caller: Caller) -> ColumnsView:
    """Return when and where the tasks of a stage ran, and what they read and wrote."""
    question = GetColumns(asked.id, StageName(asked.stage), asked.from_, stale=not asked.fresh)
    return columns_view(await ask(source, question, TaskColumns))


async def get_trace(source: Source, asked: JobPath, caller: Caller) -> TextResponse:
    """Return the timeline of a job as a file for https://ui.perfetto.dev."""
    status = await ask(source, GetJob(asked.id, stale=not asked.fresh), JobStatus)
    name = f'attachment; filename="{status.id}.trace.json"'
    return TextResponse(await trace_file(source, status), {"Content-Disposition": name})


class LogQuery(JobPath, frozen=True, kw_only=True):
    stage: str
    partition: Number
    attempt: Number
    stream: Literal["stdout", "stderr", "traceback"] = "stderr"
    offset: Annotated[int, msgspec.Meta(description="In bytes. A negative offset counts from the end.")] = 0


async def get_log(source: Source, asked: LogQuery, caller: Caller) -> TextResponse:
    """Return what an attempt printed, or a first piece of it. At the end of the log, the answer is empty.

    Headers: `jobrunner-log-from` says who still had the log: worker, store or tail (the last lines, which the masters
    keep of a failed attempt). `jobrunner-log-offset` is where the answer begins, and `jobrunner-log-size` the size of
    the whole log, in bytes.
    """
    id = AttemptId(asked.id, StageName(asked.stage), asked.partition, asked.attempt)
    info = await _attempt(source, id, fresh=asked.fresh)
    piece = await source.log(info, asked.stream, asked.offset)
    headers = {"from": piece.origin, "offset": str(piece.offset), "size": str(piece.total)}
    return TextResponse(piece.data, {f"jobrunner-log-{name}": value for name, value in headers.items()})


async def _attempt(source: Source, id: AttemptId, *, fresh: bool) -> AttemptInfo:
    """Return an attempt. Raises UnknownJob."""
    after = ""
    while True:
        page = await ask(source, GetAttempts(id.job, id.task, after=after, stale=not fresh), AttemptList)
        for info in page.attempts:
            if info.attempt == id:
                return info
        after = page.next
        if not after:
            raise UnknownTask(f"attempt {id} is not known: it has not begun, or the masters have forgotten it")


# --- clusters --------------------------------------------------------------------------------------------------------


class ClusterQuery(Parameters, frozen=True):
    fresh: Fresh = False


async def get_cluster(source: Source, asked: ClusterQuery, caller: Caller) -> ClusterView:
    """Return the masters, the workers, and how many jobs are in which state."""
    return cluster_view(await ask(source, GetCluster(stale=not asked.fresh), ClusterInfo))


class ClusterEventsQuery(ClusterQuery, frozen=True):
    after: Number = 0


async def get_chronicle(source: Source, asked: ClusterEventsQuery, caller: Caller) -> ClusterEventsView:
    """Return what happened to workers and masters."""
    return cluster_events_view(await ask(source, GetClusterEvents(asked.after, stale=not asked.fresh), ClusterEventLog))


class WorkerBody(Parameters, frozen=True):
    worker: Number
    reason: Reason = ""


async def drain_worker(source: Source, asked: WorkerBody, caller: Caller) -> DrainingView:
    """Give a worker no new attempts. Repeat the request until it is drained."""
    return _draining(await ask(source, DrainWorker(asked.worker, reason=asked.reason), Draining))


async def resume_worker(source: Source, asked: WorkerBody, caller: Caller) -> DrainingView:
    """Give a worker new attempts again."""
    return _draining(await ask(source, DrainWorker(asked.worker, on=False, reason=asked.reason), Draining))


def _draining(left: Draining) -> DrainingView:
    return DrainingView(left.draining, left.drained, left.running, left.needed)


class MasterBody(Parameters, frozen=True):
    master: Number
    reason: Reason = ""


async def transfer_leadership(source: Source, asked: MasterBody, caller: Caller) -> LeaderView:
    """Let another master lead. The answer comes when it leads."""
    return LeaderView((await ask(source, TransferLeadership(asked.master), Transferred)).leader)


# --- locks -----------------------------------------------------------------------------------------------------------


class LocksQuery(Parameters, frozen=True):
    prefix: str = ""
    limit: Limit = 1000
    after: Annotated[str, msgspec.Meta(description="`next` of the page before.")] = ""


async def list_locks(source: Source, asked: LocksQuery, caller: Caller) -> LocksView:
    """List who holds which lock, since when, and who waits for it."""
    page = await ask(source, ListLocks(asked.prefix, asked.after), LockList)
    if len(page.locks) > asked.limit:
        page = msgspec.structs.replace(page, locks=page.locks[: asked.limit], more=True)
    return locks_view(page)


class ReleaseBody(Parameters, frozen=True):
    name: str
    reason: Annotated[str, msgspec.Meta(min_length=1, max_length=500, description="Why. Others will read it.")]
    token: Annotated[
        int, msgspec.Meta(ge=0, description="Only the holder with this fencing token. 0: all holders.")
    ] = 0


async def release_lock(source: Source, asked: ReleaseBody, caller: Caller) -> LocksView:
    """Take a lock away from its holders, who learn of it soon. The answer is the lock as it was before."""
    page = await ask(source, ListLocks(asked.name), LockList)
    found = [info for info in page.locks if info.name == asked.name]
    if found and found[0].job:
        raise Refused(f"lock {asked.name} is held by job {found[0].job}: kill the job")
    holders = [one.token for info in found for one in info.holders if asked.token in (0, one.token)]
    if not holders:
        raise Refused(f"lock {asked.name} is not held" + (f" with token {asked.token}" if asked.token else ""))
    for token in holders:
        await ask(source, ForceRelease(asked.name, Token(token), asked.reason), Ack)
    return locks_view(msgspec.structs.replace(page, locks=found, more=False))


# --- the service itself ----------------------------------------------------------------------------------------------


class EventsQuery(Parameters, frozen=True):
    job: Annotated[JobText | None, msgspec.Meta(description="Only events of this job.")] = None


async def follow_events(source: Source, asked: EventsQuery, caller: Caller) -> StreamResult:
    """Tell what has changed, as Server-Sent Events.

    `reset`: load everything again. This is the first event, unless `Last-Event-ID` says where to go on, at any master.
    `jobs`: {"jobs": [...]} with id, version, state and stages of the jobs that have changed. A stage is an array: name,
    tasks, done, running, failed. `cluster`: a worker came or went, or another master leads. If `job` was given, there
    are others. `job`: this job, if it has changed. `story`: {"events": [...]}, what has happened to it since the last
    event of this kind. The first has all that is still known.
    """
    job = None if asked.job is None else parse_job_id(asked.job)
    return StreamResult(lambda request: STREAMS.serve(request, source, job))


async def get_openapi(source: Source, asked: NoParameters, caller: Caller) -> TextResponse:
    """Return this description."""
    return TextResponse(await asyncio.to_thread(document, TABLE))


_TEXT = "text/plain"
_SUBMIT, _OPERATE = WebRole.SUBMIT, WebRole.OPERATE

TABLE = Table(
    (
        Route("GET", "/jobs", JobsQuery, JobsView, list_jobs),
        Route("POST", "/jobs", SubmitBody, JobView, submit_job, _SUBMIT, created=True, waits=True),
        Route("GET", "/jobs/{job}", JobPath, JobView, get_job),
        Route("GET", "/jobs/{job}/story", HistoryQuery, HistoryView, get_story),
        Route("GET", "/jobs/{job}/attempts", AttemptsQuery, AttemptsView, list_attempts),
        Route("GET", "/jobs/{job}/attempts/{stage}/{partition}/{attempt}/log", LogQuery, _TEXT, get_log, waits=True),
        Route("GET", "/jobs/{job}/stages/{stage}/columns", ColumnsQuery, ColumnsView, get_columns),
        Route("GET", "/jobs/{job}/parts", PartsQuery, PartsView, list_parts),
        Route("GET", "/jobs/{job}/trace", JobPath, "application/json", get_trace),
        Route("POST", "/jobs/{job}/kill", KillBody, JobView, kill_job, _SUBMIT, waits=True),
        Route("POST", "/jobs/{job}/priority", PriorityBody, JobView, set_priority, _SUBMIT, waits=True),
        Route("GET", "/cluster", ClusterQuery, ClusterView, get_cluster, waits=True),
        Route("GET", "/cluster/story", ClusterEventsQuery, ClusterEventsView, get_chronicle),
        Route("POST", "/workers/{worker}/drain", WorkerBody, DrainingView, drain_worker, _OPERATE, waits=True),
        Route("POST", "/workers/{worker}/resume", WorkerBody, DrainingView, resume_worker, _OPERATE, waits=True),
        Route("POST", "/masters/{master}/lead", MasterBody, LeaderView, transfer_leadership, _OPERATE, waits=True),
        Route("GET", "/locks", LocksQuery, LocksView, list_locks, waits=True),
        Route("POST", "/locks/release", ReleaseBody, LocksView, release_lock, _OPERATE, waits=True),
        Route("GET", "/targets", NoParameters, "application/json", get_targets),
        Route("GET", "/events", EventsQuery, "text/event-stream", follow_events),
        Route("GET", "/openapi.json", NoParameters, "application/json", get_openapi),
    )
)


if __name__ == "__main__":
    with open(sys.argv[1], "wb") as file:
        file.write(msgspec.json.format(document(TABLE), indent=1) + b"\n")
