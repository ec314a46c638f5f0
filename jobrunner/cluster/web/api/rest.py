"""The REST handlers, which translate parameters into requests to the masters."""

import asyncio
import fnmatch
import sys
from typing import Annotated, Literal, TypeVar

import msgspec

from jobrunner.cluster.web.access.authorization import Caller
from jobrunner.cluster.web.api.events import STREAMS
from jobrunner.cluster.web.api.openapi import document
from jobrunner.cluster.web.api.routes import NoParameters, Parameters, Route, RouteTable, StreamResult, TextResponse
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.cluster.web.api.views import AttemptsView, AttemptView, PartsView, attempt_view, part_views
from jobrunner.protocol.client import (
    AttemptInfo,
    AttemptList,
    GetAttempts,
    GetCluster,
    GetClusterEvents,
    GetColumns,
    GetHistory,
    GetJob,
    JobState,
    KillJob,
    ListJobs,
    PrioritizeJob,
    TransferLeadership,
    TransferResponse,
)
from jobrunner.protocol.cluster import DrainStatus, DrainWorker
from jobrunner.protocol.locks import ForceRelease, ListLocks, LockList
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rerun import Rerun, rerun_of
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.protocol.rpc.tokens import AccessRole, check_owner
from jobrunner.protocol.status import (
    ClusterHistory,
    ClusterInfo,
    JobHistory,
    JobList,
    JobStatus,
    TaskColumns,
    WorkerState,
    commit_lacks_lock,
    fetch_cluster_info,
)
from jobrunner.protocol.values import Message, Priority
from jobrunner.protocol.worker import GetWinners, Winners
from jobrunner.support.errors import JobEnded, RequestRefused, SpecError, UnknownTask
from jobrunner.support.ids import GIVEN_JOB_ID_PATTERN, AttemptId, JobId, StageName, TaskId, parse_id_path, parse_job_id

# --- Prometheus HTTP service discovery -------------------------------------------------------------------------------


class TargetGroup(msgspec.Struct, frozen=True):
    """Scrape targets that share labels. Prometheus adds the labels to all of their metrics."""

    targets: list[str]
    labels: dict[str, str]


async def get_targets(source: ApiBackend, params: NoParameters, caller: Caller) -> TextResponse:
    """List masters and workers as Prometheus scrape targets.

    Masters that are down are included so that the outage is visible. Lost workers are omitted because they may have
    been replaced.
    """
    info = await fetch_cluster_info(source.call, stale=True)
    common = {"cluster": info.cluster_id[:8]}
    if client_certificates(source.settings.cluster):
        common["__scheme__"] = "https"
    groups = [TargetGroup([master.address], {**common, "master": str(master.id)}) for master in info.masters]
    groups += [
        TargetGroup([worker.address], {**common, "worker": str(worker.id)})
        for worker in info.workers
        if worker.state != WorkerState.LOST
    ]
    return TextResponse(msgspec.json.encode(groups))


# --- shared definitions ----------------------------------------------------------------------------------------------

_ROWS_PER_STEP = 25  # Rows built per step before yielding to the master's other work.
ResponseT = TypeVar("ResponseT", bound=Message)
Limit = Annotated[int, msgspec.Meta(ge=1, le=1000, description="Maximum number of results. Use `next` to fetch more.")]
Fresh = Annotated[
    bool, msgspec.Meta(description="Read from the leader. By default any master responds, possibly with stale data.")
]
JobText = Annotated[str, msgspec.Meta(pattern=GIVEN_JOB_ID_PATTERN, description="The id of a run, as j-… or a UUID.")]
Number = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
Reason = Annotated[str, msgspec.Meta(max_length=500, description="Reason, visible to other users.")]


async def call_masters(source: ApiBackend, message: Message, kind: type[ResponseT]) -> ResponseT:
    response = await source.call(message)
    assert isinstance(response, kind), f"{type(message).__name__} got a {type(response).__name__}"
    return response


# --- jobs ------------------------------------------------------------------------------------------------------------


class JobsQuery(Parameters, frozen=True):
    state: tuple[JobState, ...] = ()
    name: Annotated[str, msgspec.Meta(description="Glob pattern, such as etl-*.")] = ""
    user: str = ""
    search: Annotated[
        str, msgspec.Meta(description="Words in any case. Each is part of the name, the start of the id, or user:NAME.")
    ] = ""
    limit: Limit = 100
    after: Annotated[str, msgspec.Meta(description="`next` from the previous page.")] = ""
    fresh: Fresh = False


class JobPath(Parameters, frozen=True):
    job: JobText
    fresh: Fresh = False

    @property
    def id(self) -> JobId:
        return parse_job_id(self.job)


async def list_jobs(source: ApiBackend, params: JobsQuery, caller: Caller) -> JobList:
    """List jobs, newest first."""
    after = _job_id(params.after) if params.after else None
    jobs: list[JobStatus] = []
    while len(jobs) < params.limit:
        limit = min(_ROWS_PER_STEP, params.limit - len(jobs))
        query = ListJobs(
            stale=not params.fresh, after=after, user=params.user, name=params.name, states=params.state, limit=limit
        )
        page = await call_masters(source, query, JobList)
        jobs += [job for job in page.jobs if all(_has_word(job, word) for word in params.search.casefold().split())]
        after = page.next
        if after is None:
            break
        await asyncio.sleep(0)
    return JobList(jobs, after)


def _has_word(job: JobStatus, word: str) -> bool:
    is_in_id = word.startswith("j-") and job.id.startswith(word)
    is_in_name = fnmatch.fnmatchcase(job.name.casefold(), f"*{word.replace('[', '[[]')}*")
    return is_in_id or is_in_name or word == f"user:{job.user.casefold()}"


def _job_id(text: str) -> JobId:
    try:
        return parse_job_id(text)
    except ValueError as error:
        raise SpecError(f"after: {error}") from None


async def get_job(source: ApiBackend, params: JobPath, caller: Caller) -> JobStatus:
    """Get a job."""
    return await call_masters(source, GetJob(params.id, stale=not params.fresh), JobStatus)


async def get_rerun(source: ApiBackend, params: JobPath, caller: Caller) -> Rerun:
    """Get the command that runs a failed or killed job again.

    The role view does not get the command of a script.
    """
    query = GetJob(params.id, stale=not params.fresh, wants_script=caller.role >= AccessRole.SUBMIT)
    job = await call_masters(source, query, JobStatus)
    rerun = rerun_of(job.command, job.sources)
    return msgspec.structs.replace(rerun, cluster_options=source.cluster_options)


class KillBody(Parameters, frozen=True):
    job: JobText
    reason: Reason = ""


async def kill_job(source: ApiBackend, params: KillBody, caller: Caller) -> JobStatus:
    """Kill a job and delete its partial output.

    A finished job is left unchanged. Callers with the submit role can kill only their own jobs.
    """
    id = parse_job_id(params.job)
    check_owner(caller.role, caller.user, owner=(await call_masters(source, GetJob(id), JobStatus)).user)
    reason = f"killed by {caller.user or 'an operator'}"
    if params.reason:
        reason += f": {params.reason}"
    status = await call_masters(source, KillJob(id, reason), JobStatus)
    # A committing job can be killed only while it waits for its external lock.
    if status.state is JobState.COMMITTING and not commit_lacks_lock(status):
        raise JobEnded(f"job {id} is committing: it is too late to kill it", job=id, state=status.state)
    return status


class PriorityBody(Parameters, frozen=True):
    job: JobText
    priority: Priority


async def set_priority(source: ApiBackend, params: PriorityBody, caller: Caller) -> JobStatus:
    """Change the priority of a queued or running job.

    Callers with the submit role can change only their own jobs.
    """
    id = parse_job_id(params.job)
    check_owner(caller.role, caller.user, owner=(await call_masters(source, GetJob(id), JobStatus)).user)
    return await call_masters(source, PrioritizeJob(id, params.priority), JobStatus)


# --- job details -----------------------------------------------------------------------------------------------------


class HistoryQuery(JobPath, frozen=True):
    task: Annotated[str, msgspec.Meta(description="Only job-level events and those of this task, such as map/17.")] = ""
    limit: Limit = 1000
    after: Number = 0


async def get_history(source: ApiBackend, params: HistoryQuery, caller: Caller) -> JobHistory:
    """Get the event history of a job or one of its tasks."""
    task = _task(params.id, params.task)
    query = GetHistory(params.id, task, params.after, stale=not params.fresh, limit=params.limit)
    return await call_masters(source, query, JobHistory)


def _task(job: JobId, text: str) -> TaskId | None:
    if not text:
        return None
    try:
        task = parse_id_path(f"{job}/{text}")
    except ValueError:
        task = None
    if not isinstance(task, TaskId):
        raise SpecError(f"task must have the form STAGE/NUMBER, such as map/17, not {text!r}")
    return task


class AttemptsQuery(JobPath, frozen=True):
    task: Annotated[str, msgspec.Meta(description="Only attempts of this task, such as map/17.")] = ""
    failed: Annotated[bool, msgspec.Meta(description="Only attempts that ended without a result.")] = False
    running: Annotated[bool, msgspec.Meta(description="Only attempts that are running or queued on a worker.")] = False
    limit: Limit = 1000
    after: Annotated[str, msgspec.Meta(description="`next` from the previous page.")] = ""


async def list_attempts(source: ApiBackend, params: AttemptsQuery, caller: Caller) -> AttemptsView:
    """List attempts that are running, were accepted, or ended without a result."""
    task = _task(params.id, params.task)
    attempts: list[AttemptView] = []
    after = params.after
    dropped = 0
    while len(attempts) < params.limit:
        limit = min(_ROWS_PER_STEP, params.limit - len(attempts))
        query = GetAttempts(
            params.id, task, params.failed, after, stale=not params.fresh, limit=limit, running_only=params.running
        )
        page = await call_masters(source, query, AttemptList)
        attempts += map(attempt_view, page.attempts)
        after = page.next
        dropped = page.dropped
        if not after:
            break
        await asyncio.sleep(0)
    return AttemptsView(attempts, dropped, after or None)


class PartsQuery(JobPath, frozen=True):
    after: Number = 0


async def list_parts(source: ApiBackend, params: PartsQuery, caller: Caller) -> PartsView:
    """List a job's output files."""
    status = await call_masters(source, GetJob(params.id, stale=not params.fresh), JobStatus)
    if status.state is not JobState.COMMITTED:
        return PartsView([], None)
    page = await call_masters(source, GetWinners(params.id, params.after, stale=not params.fresh), Winners)
    after = None
    if page.more:
        after = params.after + len(page.winners)
    return PartsView(part_views(page.winners), after)


class ColumnsQuery(JobPath, frozen=True, kw_only=True):
    stage: str
    from_: Number = msgspec.field(default=0, name="from")


async def get_columns(source: ApiBackend, params: ColumnsQuery, caller: Caller) -> TaskColumns:
    """Get the timing, worker and bytes read and written for each task of a stage."""
    query = GetColumns(params.id, StageName(params.stage), params.from_, stale=not params.fresh)
    return await call_masters(source, query, TaskColumns)


class LogQuery(JobPath, frozen=True, kw_only=True):
    stage: str
    partition: Number
    attempt: Number
    stream: Literal["stdout", "stderr", "traceback"] = "stderr"
    offset: Annotated[int, msgspec.Meta(description="Byte offset. If negative, it counts from the end.")] = 0


async def get_log(source: ApiBackend, params: LogQuery, caller: Caller) -> TextResponse:
    """Get a chunk of an attempt's log.

    The response is empty at the end of the log. The `jobrunner-log-from` header gives the source: worker, store or tail
    (the final lines of a failed attempt, kept by the masters). `jobrunner-log-offset` is the chunk's offset and
    `jobrunner-log-size` the size of the whole log, both in bytes.
    """
    id = AttemptId(params.id, StageName(params.stage), params.partition, params.attempt)
    info = await _attempt(source, id, fresh=params.fresh)
    chunk = await source.log(info, params.stream, params.offset)
    return TextResponse(chunk.data, chunk.http_headers())


async def _attempt(source: ApiBackend, id: AttemptId, *, fresh: bool) -> AttemptInfo:
    after = ""
    while True:
        page = await call_masters(source, GetAttempts(id.job, id.task, after=after, stale=not fresh), AttemptList)
        for info in page.attempts:
            if info.attempt == id:
                return info
        after = page.next
        if not after:
            raise UnknownTask(f"attempt {id} is unknown: it has not started or is no longer retained")


# --- clusters --------------------------------------------------------------------------------------------------------


class ClusterQuery(Parameters, frozen=True):
    fresh: Fresh = False


class WorkersQuery(ClusterQuery, frozen=True):
    after: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1, description="`next` of the previous page.")] | None = None


async def get_cluster(source: ApiBackend, params: WorkersQuery, caller: Caller) -> ClusterInfo:
    """Get the masters, a page of the workers, and job counts by state."""
    return await call_masters(source, GetCluster(stale=not params.fresh, after=params.after), ClusterInfo)


class ClusterEventsQuery(ClusterQuery, frozen=True):
    after: Number = 0


async def get_cluster_history(source: ApiBackend, params: ClusterEventsQuery, caller: Caller) -> ClusterHistory:
    """Get the cluster event log."""
    return await call_masters(source, GetClusterEvents(params.after, stale=not params.fresh), ClusterHistory)


class WorkerBody(Parameters, frozen=True):
    worker: Number
    reason: Reason = ""


async def drain_worker(source: ApiBackend, params: WorkerBody, caller: Caller) -> DrainStatus:
    """Stop assigning new attempts to a worker.

    Repeat the request until the response reports that the worker is drained.
    """
    return await call_masters(source, DrainWorker(params.worker, reason=params.reason), DrainStatus)


async def resume_worker(source: ApiBackend, params: WorkerBody, caller: Caller) -> DrainStatus:
    """Resume assigning attempts to a worker."""
    return await call_masters(source, DrainWorker(params.worker, on=False, reason=params.reason), DrainStatus)


class MasterBody(Parameters, frozen=True):
    master: Number
    reason: Annotated[str, msgspec.Meta(description="Not recorded.")] = ""


async def transfer_leadership(source: ApiBackend, params: MasterBody, caller: Caller) -> TransferResponse:
    """Transfer leadership to a master.

    Responds once that master is the leader.
    """
    return await call_masters(source, TransferLeadership(params.master), TransferResponse)


# --- locks -----------------------------------------------------------------------------------------------------------


class LocksQuery(Parameters, frozen=True):
    prefix: str = ""
    limit: Limit = 1000
    after: Annotated[str, msgspec.Meta(description="`next` from the previous page.")] = ""


async def list_locks(source: ApiBackend, params: LocksQuery, caller: Caller) -> LockList:
    """List locks with their holders and waiters."""
    page = await call_masters(source, ListLocks(params.prefix, params.after), LockList)
    if len(page.locks) > params.limit:
        locks = page.locks[: params.limit]
        return LockList(locks, page.forced, next=locks[-1].name)
    return page


class ReleaseBody(Parameters, frozen=True):
    name: str
    reason: Annotated[str, msgspec.Meta(min_length=1, max_length=500, description="Reason, visible to other users.")]
    token: Annotated[
        int, msgspec.Meta(ge=0, description="Release only the holder with this fencing token, or 0 for all.")
    ] = 0


async def release_lock(source: ApiBackend, params: ReleaseBody, caller: Caller) -> LockList:
    """Forcibly release a lock.

    The holders find out shortly afterwards. The response shows the lock as it was before the release.
    """
    page = await call_masters(source, ListLocks(params.name), LockList)
    locks = [info for info in page.locks if info.name == params.name]
    if locks and locks[0].job:
        raise RequestRefused(f"lock {params.name} is held by job {locks[0].job}: kill the job")
    tokens = [holder.token for info in locks for holder in info.holders]
    holders = [token for token in tokens if token and params.token in (0, token)]
    if not holders:
        message = f"lock {params.name} is not held"
        if params.token:
            message += f" with token {params.token}"
        raise RequestRefused(message)
    for token in holders:
        await call_masters(source, ForceRelease(params.name, token, params.reason), Ack)
    return LockList(locks, page.forced)


# --- events and OpenAPI ----------------------------------------------------------------------------------------------


class EventsQuery(Parameters, frozen=True):
    job: Annotated[JobText | None, msgspec.Meta(description="Only events of this job.")] = None


async def follow_events(source: ApiBackend, params: EventsQuery, caller: Caller) -> StreamResult:
    """Stream changes as Server-Sent Events.

    - `reset`: reload everything. Sent first, unless the stream resumes from `Last-Event-ID`, which works on any master.
    - `jobs`: {"jobs": [...]} with the id, version, state and stages of each changed job. A stage is an array of name,
      tasks, done, running and failed.
    - `cluster`: a worker joined or left, or the leader changed.

    If `job` is given, these replace `jobs` and `cluster`:

    - `job`: the job changed.
    - `history`: {"events": [...]} with the job's new history events. The first contains the whole retained history.
    """
    if params.job is None:
        job = None
    else:
        job = parse_job_id(params.job)
    return StreamResult(lambda request: STREAMS.serve(request, source, job))


async def get_openapi(source: ApiBackend, params: NoParameters, caller: Caller) -> TextResponse:
    """Get this OpenAPI document."""
    return TextResponse(await asyncio.to_thread(document, TABLE))


_TEXT = "text/plain"
_SUBMIT = AccessRole.SUBMIT
_OPERATE = AccessRole.OPERATE

# A route with `waits` mostly waits for other processes, so the concurrency limit exempts it.
TABLE = RouteTable(
    (
        Route(method="GET", path="/jobs", handler=list_jobs),
        Route(method="GET", path="/jobs/{job}", handler=get_job),
        Route(method="GET", path="/jobs/{job}/rerun", handler=get_rerun),
        Route(method="GET", path="/jobs/{job}/history", handler=get_history),
        Route(method="GET", path="/jobs/{job}/attempts", handler=list_attempts),
        Route(
            method="GET",
            path="/jobs/{job}/attempts/{stage}/{partition}/{attempt}/log",
            media_type=_TEXT,
            handler=get_log,
            waits=True,
        ),
        Route(method="GET", path="/jobs/{job}/stages/{stage}/columns", handler=get_columns),
        Route(method="GET", path="/jobs/{job}/parts", handler=list_parts),
        Route(method="POST", path="/jobs/{job}/kill", handler=kill_job, role=_SUBMIT, waits=True),
        Route(method="POST", path="/jobs/{job}/priority", handler=set_priority, role=_SUBMIT, waits=True),
        Route(method="GET", path="/cluster", handler=get_cluster, waits=True),
        Route(method="GET", path="/cluster/history", handler=get_cluster_history),
        Route(method="POST", path="/workers/{worker}/drain", handler=drain_worker, role=_OPERATE, waits=True),
        Route(method="POST", path="/workers/{worker}/resume", handler=resume_worker, role=_OPERATE, waits=True),
        Route(method="POST", path="/masters/{master}/lead", handler=transfer_leadership, role=_OPERATE, waits=True),
        Route(method="GET", path="/locks", handler=list_locks, waits=True),
        Route(method="POST", path="/locks/release", handler=release_lock, role=_OPERATE, waits=True),
        Route(method="GET", path="/targets", media_type="application/json", handler=get_targets),
        Route(method="GET", path="/events", media_type="text/event-stream", handler=follow_events),
        Route(method="GET", path="/openapi.json", media_type="application/json", handler=get_openapi),
    )
)


if __name__ == "__main__":
    with open(sys.argv[1], "wb") as file:
        file.write(msgspec.json.format(document(TABLE), indent=1) + b"\n")
