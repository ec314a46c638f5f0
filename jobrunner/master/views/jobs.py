"""Queries on the state: job status, listings, event history, winners, workers and the change feed.

Large responses are paginated. `bytes_max` limits a page so that it fits in a frame, and `more` indicates that another
page follows.
"""

import fnmatch
import math
import re
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TypeVar

from msgspec.structs import replace

from jobrunner.master.apply.access import excluded_workers
from jobrunner.master.leader.reconciler import WorkerReconciler
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST, describe_workers, fits_any
from jobrunner.master.state.tasks import AssignedAttempt, StageRecord, TaskState
from jobrunner.master.views.timeline import timeline_of
from jobrunner.master.views.wait_reasons import external_lock_status, wait_reason, with_wait_reason
from jobrunner.protocol import client as client_protocol
from jobrunner.protocol.advice import advise, has_large_partition
from jobrunner.protocol.balancing import PartitionSizes, tasks_reading
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.run_report import RunOutcome, make_report
from jobrunner.protocol.status import (
    Changes,
    ClusterHistory,
    ClusterHistoryEntry,
    HeavyKey,
    JobChange,
    JobHistory,
    JobHistoryEntry,
    JobList,
    JobSkew,
    JobStatus,
    Quartiles,
    ShownPartition,
    StageChange,
    StageStatus,
    WorkerInfo,
    WorkerState,
    base_job_status,
    base_stage_status,
)
from jobrunner.protocol.tally import JobNotes
from jobrunner.protocol.values import SHOWN_MAX, EndCause, ResourceRequest, WorkerLoad
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.encoding import big_integers
from jobrunner.support.errors import ClusterUnavailable, UnknownTask
from jobrunner.support.ids import JobId, SessionId, TaskId, Token
from jobrunner.support.system.clock import rfc3339

# --- remaining time --------------------------------------------------------------------------------------------------
# The estimate is a range, based on the durations of finished tasks. It is withheld until every remaining stage has
# enough finished tasks, and while the job has no slot, because a wrong estimate is worse than none.

# Finished tasks required per stage, or half the tasks of a smaller stage.
FINISHED_MIN = 10

# The remaining tasks may be slower than the finished ones by this factor.
_SLOWDOWN_MAX = 1.3


def time_left(job: JobRecord, slots: int) -> tuple[int, int] | None:
    """Estimate the range of a job's remaining time in milliseconds, given its current number of slots."""
    unfinished = [stage for stage in job.stages.values() if not stage.complete]
    if job.phase != JobPhase.RUNNING or not unfinished or not slots:
        return None
    low_ms = 0.0
    high_ms = 0.0
    for stage in unfinished:
        finished_count = sum(stage.run_times)
        if finished_count < min(FINISHED_MIN, math.ceil(stage.spec.tasks / 2)):
            return None

        # The last tasks may be the last because they are much larger than the others.
        if not stage.open_count:
            return None

        mean_ms = stage.run_ms / finished_count
        # Assume that the running tasks are half done.
        work_ms = mean_ms * (stage.open_count + len(stage.running) / 2) / slots
        low_ms += work_ms
        # The last task may run alone.
        high_ms += _SLOWDOWN_MAX * work_ms + _quantile_ms(stage.run_times, 0.75)
    return int(low_ms), int(high_ms)


def _quantile_ms(run_times: Sequence[int], quantile: float) -> int:
    """Return an upper bound on a quantile of a histogram whose bucket N covers [2^(N-1), 2^N) ms."""
    sums = list(accumulate(run_times))
    return 1 << bisect_left(sums, sums[-1] * quantile)


# --- pagination ------------------------------------------------------------------------------------------------------

_SCANNED_MAX = 5_000  # Jobs scanned per list request.
WORKERS_MAX = 500  # Workers per response.

# Statuses per response. The leader builds them on its event loop.
_JOBS_MAX = 50

# Events of a job per response, unless the request sets a limit.
_EVENTS_MAX = 500

_MATCHES_MAX = 10  # Ids per response to FindJobs, and warnings in an oversized status.

# A key with fewer rows is never reported as heavy.
_HEAVY_ROWS_MIN = 100

# A heavy key must also account for at least 1/100 of all rows.
_HEAVY_KEY_DIVISOR = 100

_TEXT_MAX = 1_000  # Length to which the strings of an oversized status are truncated.
OMITTED = "jobrunner.omitted"
_Row = TypeVar("_Row")


def _page(rows: Iterable[_Row], bytes_max: int, limit: int = 0) -> tuple[list[_Row], bool]:
    """Return the rows that fit in `bytes_max` (at least one), and whether more remain.

    `limit` caps the number of rows; 0 means no limit.
    """
    page: list[_Row] = []
    size = 0
    for row in rows:
        size += len(big_integers.encode(row))
        if page and (size > bytes_max or len(page) == limit):
            return page, True
        page.append(row)
    return page, False


# --- jobs ------------------------------------------------------------------------------------------------------------


def job_status(
    state: MasterState,
    job: JobRecord,
    *,
    in_list: bool = False,
    workers: Mapping[SessionId, WorkerReconciler] | None = None,
    now_ms: int = 0,
) -> JobStatus:
    """Return a job's status. `workers` (leader only) distinguishes running attempts from those importing modules.

    `now_ms` is the current Unix time, which is needed for advice about attempts that are still running.
    """
    stages = [_stage_status(job, stage) for stage in job.stages.values()]
    status = replace(
        base_job_status(job.submit, job.tally, job.state, stages),
        cleaned_up=job.cleaned_up,
        version=job.version,
        written=job.written,
        lock=external_lock_status(state, job),
        undelivered=tuple(sorted({pending.sink for pending in state.outbox.pending.get(job.submit.job, ())})),
    )

    if job.ended:
        status = _with_outcome(status, job)
    if (reason := wait_reason(state, job, workers)) is not None:
        status = with_wait_reason(status, reason)
    if (time_range := time_left(job, state.assigned.slots.jobs.get(job.submit.job, 0))) is not None:
        low_ms, high_ms = time_range
        status = replace(status, left_s=(low_ms / 1000, high_ms / 1000))

    if in_list:
        brief_stages = [
            replace(stage, label=None, rows=None, bytes=None, input_rows=None, input_bytes=None, functions=())
            for stage in stages
        ]
        return replace(status, stages=brief_stages)

    status = replace(status, skew=_skew(job), excluded=excluded_workers(job))
    return replace(status, advice=advise(status, timeline_of(state, job, now_ms)))


def _with_outcome(status: JobStatus, job: JobRecord) -> JobStatus:
    assert job.finished_ms is not None
    status = replace(status, finished_at=rfc3339(job.finished_ms), error=job.error)
    if job.state is client_protocol.JobState.COMMITTED:
        status = _with_report(status, job)
    if not job.cleanup_error:
        return status
    abandoned = f"cleanup was abandoned: {job.cleanup_error}"
    if job.error is None:
        return replace(status, warnings=(*status.warnings, abandoned))
    return replace(status, error=replace(job.error, message=f"{job.error.message} (and {abandoned})"))


def _with_report(status: JobStatus, job: JobRecord) -> JobStatus:
    submit = job.submit
    report = job.report
    if report is None:
        # A retract task found that the job had been published, but its output was already replaced.
        report = make_report(
            submit.job, submit.key, submit.output, job.tally.counters, rows_written=job.written.records
        )
    if report.outcome is not RunOutcome.COMMITTED:
        # The job's files were discarded.
        return replace(status, report=report, written=client_protocol.OutputTotals())
    return replace(status, report=report)


def fit_status(status: JobStatus, bytes_max: int) -> JobStatus:
    """Drop the largest parts of a status until it fits, so that one job cannot break the job listing.

    The parameter or counter named OMITTED then holds the number of dropped items.
    """
    if len(big_integers.encode(status)) <= bytes_max:
        return status
    if (error := status.error) is not None:
        status = replace(status, error=client_protocol.JobError(error.kind, error.message[:_TEXT_MAX], error.task))
    if status.params:
        status = replace(status, params={OMITTED: str(len(status.params))})
    warnings = tuple(text[:_TEXT_MAX] for text in status.warnings[:_MATCHES_MAX])
    status = replace(status, command=status.command[:_TEXT_MAX], sources=(), skew=None, advice=(), warnings=warnings)
    if len(big_integers.encode(status)) <= bytes_max:
        return status
    stages = [replace(stage, reruns={}, functions=()) for stage in status.stages]
    counters = {OMITTED: len(status.counters)}
    return replace(status, stages=stages, counters=counters, phases={}, notes=JobNotes())


def _stage_status(job: JobRecord, stage: StageRecord) -> StageStatus:
    attempts = {
        "started": stage.started,
        "failed": stage.fault_count,
        "lost": stage.ends.get(EndCause.LOST_WORKER, 0),
        "superseded": 0,
        **stage.ends,
    }
    attempts["started"] -= attempts.pop(EndCause.UNSTARTED, 0)
    status = base_stage_status(job.submit, stage.spec, job.tally, done=stage.done)
    return replace(
        status,
        running=len(stage.running),
        attempts=attempts,
        run_s=_quartiles(stage.run_times),
        learned_memory_bytes=stage.learned_memory_bytes,
    )


def _quartiles(run_times: Sequence[int]) -> Quartiles | None:
    if not any(run_times):
        return None
    p25, p50, p75 = (_quantile_ms(run_times, quantile) / 1000 for quantile in (0.25, 0.5, 0.75))
    return Quartiles(p25, p50, p75)


def _skew(job: JobRecord) -> JobSkew | None:
    """Return the skew of the costliest reduce stage that leaves a large partition to one task, or else of the first."""
    skews = [
        (stage, _stage_skew(job, stage, sizes))
        for stage in job.stages.values()
        if (sizes := job.partition_sizes(stage)) is not None
    ]
    if skewed := [(stage, skew) for stage, skew in skews if len(stage.state) > 1 and has_large_partition(skew)]:
        skews = sorted(skewed, key=lambda entry: (not entry[0].running, -entry[0].run_ms))
    return skews[0][1] if skews else None


def _stage_skew(job: JobRecord, stage: StageRecord, sizes: PartitionSizes) -> JobSkew:
    rows = sum(job.tally.of_stage(parent.spec.name).rows for parent in job.shuffle_parents(stage))
    largest = [_shown_partition(stage, sizes, partition) for partition in sizes.largest(SHOWN_MAX)]
    rows_min = max(_HEAVY_ROWS_MIN, rows // _HEAVY_KEY_DIVISOR)
    keys = [HeavyKey(key, count) for key, count in sizes.largest_keys(SHOWN_MAX) if count >= rows_min]
    return JobSkew(sizes.median_partition_bytes(stage.partitions), largest, keys, stage.spec.name)


def _shown_partition(stage: StageRecord, sizes: PartitionSizes, partition: int) -> ShownPartition:
    tasks = tasks_reading(stage.slices, partition)
    parts = 0
    if len(tasks) > 1:
        parts = len(tasks)
    return ShownPartition(partition, bytes=sizes.bytes[partition], rows=sizes.rows[partition], parts=parts)


def job_list(state: MasterState, request: client_protocol.ListJobs, *, bytes_max: int = PAGE_BYTES) -> JobList:
    """Return a page of the jobs that match the request, newest first."""
    ids = list(state.jobs)
    if request.after is not None:
        if request.after in state.jobs:
            ids = ids[: ids.index(request.after)]
        else:
            # That job has been evicted since the previous page. Ids sort by the time of submission.
            ids = [id for id in ids if id < request.after]
    scanned = ids[-_SCANNED_MAX:]
    matches = _job_filter(request)
    newest_first = (state.jobs[id] for id in reversed(scanned))
    statuses = (job_status(state, job, in_list=True) for job in newest_first if matches(job))
    page, more = _page(statuses, bytes_max, min(request.limit or _JOBS_MAX, _JOBS_MAX))
    if more:
        return JobList(page, next=page[-1].id)
    if len(scanned) < len(ids):
        return JobList(page, next=scanned[0])
    return JobList(page)


def _job_filter(request: client_protocol.ListJobs) -> Callable[[JobRecord], bool]:
    has_name = re.compile(fnmatch.translate(request.name or "*")).match
    until_ms = math.inf if request.until_ms is None else request.until_ms

    def matches(job: JobRecord) -> bool:
        submit = job.submit
        return (
            request.since_ms <= submit.submitted_ms < until_ms
            and request.user in ("", submit.user)
            and (not request.states or job.state in request.states)
            and (not request.name or has_name(submit.name) is not None)
            and (request.repeated_by is None or request.repeated_by.is_repeat_of(submit.key))
        )

    return matches


def find_jobs(state: MasterState, prefix: str) -> client_protocol.JobMatches:
    matches = [id for id in state.jobs if id.startswith(prefix)]
    matches.reverse()
    return client_protocol.JobMatches(matches[:_MATCHES_MAX], len(matches))


# --- event history ---------------------------------------------------------------------------------------------------


def job_history(state: MasterState, request: client_protocol.GetHistory, *, bytes_max: int = PAGE_BYTES) -> JobHistory:
    """Return a page of events, and the job's or task's current activity. Raises UnknownJob, UnknownTask."""
    job = state.job(request.job)
    task = request.task
    if task is None:
        activity = _job_activity(state, job)
    else:
        activity = _task_activity(state, job, task)
    events = (event for event in job.history.events() if event.number > request.after)
    entries = (_history_entry(event) for event in events if task is None or event.concerns(task))
    page, more = _page(entries, bytes_max, request.limit or _EVENTS_MAX)
    history = JobHistory(of=str(task or request.job), now=activity, events=page, dropped=job.history.dropped)
    if more:
        return replace(history, next=page[-1].number)
    return history


def _history_entry(event: client_protocol.HistoryEvent) -> JobHistoryEntry:
    return JobHistoryEntry(
        number=event.number,
        at=rfc3339(event.at_ms),
        what=event.what,
        task=f"{event.stage}/{event.partition}" if event.stage else None,
        attempt=None if event.attempt == client_protocol.NO_TASK else event.attempt,
        worker=event.worker or None,
        cause=event.cause or None,
    )


def cluster_events(
    state: MasterState, request: client_protocol.GetClusterEvents, *, bytes_max: int = PAGE_BYTES
) -> ClusterHistory:
    log = state.event_log
    entries = (
        ClusterHistoryEntry(
            number=event.number, at=rfc3339(event.at_ms), who=event.who, what=event.what, cause=event.cause or None
        )
        for event in log.events
        if event.number > request.after
    )
    page, more = _page(entries, bytes_max)
    dropped = log.count - len(log.events)
    if more:
        return ClusterHistory(page, dropped, next=page[-1].number)
    return ClusterHistory(page, dropped)


def _job_activity(state: MasterState, job: JobRecord) -> str:
    reason = wait_reason(state, job)
    if reason is not None:
        return f"{job.state}, waiting for {reason.text}"
    return str(job.state)


def _describe_assigned(state: MasterState, assigned: AssignedAttempt) -> str:
    return f"attempt {assigned.attempt.attempt} is assigned to {state.describe_worker(assigned.session)}"


def _task_activity(state: MasterState, job: JobRecord, task: TaskId) -> str:
    stage = job.stage(task.stage)
    if stage is None or not 0 <= task.partition < stage.spec.tasks:
        raise UnknownTask(f"job {task.job} has no task {task.stage}/{task.partition}", job=task.job)
    running = [_describe_assigned(state, assigned) for assigned in stage.attempts_of(task.partition)]
    if running:
        return ", and ".join(running)
    if stage.state_of(task.partition) == TaskState.DONE:
        return "done"
    if job.ended:
        return f"never finished: the job is {job.state}"
    if not job.may_start(stage) and (incomplete := job.incomplete_parents(stage)):
        maps = incomplete[0]
        return f"waiting for all of {maps.spec.name}: {maps.done} of {maps.spec.tasks} are done"
    if stage.index.inlet is not None and not stage.is_ready(task.partition):
        return f"waiting for {stage.index.inlet.producer}/{task.partition}"
    if stage.is_ahead:
        return f"waiting for {job.readers(task.stage)[0].spec.name} to catch up"
    if stage not in job.open_stages():
        return f"not schedulable: the job is {job.state}"
    if state.sessions.live:
        return "waiting for a slot"
    return "waiting for a worker: none is live"


# --- winners, for workers ---------------------------------------------------------------------------------------------


def winners(state: MasterState, job_id: JobId, offset: int = 0, *, bytes_max: int = PAGE_BYTES) -> Winners:
    """Return a page of the output partitions' winning attempts, from `offset`. The first page has the job's counters.

    All masters return the same result. Raises ClusterUnavailable until every partition is sealed (has a winner).
    """
    job = state.job(job_id)
    if not job.all_sealed():
        raise ClusterUnavailable(f"job {job_id}: not every partition is sealed")
    page, more = _page(_winners_from(state, job, offset), bytes_max)
    counters = {}
    if offset == 0:
        counters = job.tally.sorted_counters()
    return Winners(page, counters, more)


def _winners_from(state: MasterState, job: JobRecord, offset: int) -> Iterator[Winner]:
    first = 0  # The job-wide number of the stage's first partition.
    for stage in job.final_stages():
        sealed = state.locks.winners[job.submit.job, stage.spec.name]
        for partition in range(max(0, offset - first), stage.spec.tasks):
            winner = sealed[partition]
            yield Winner(first + partition, winner.attempt, Token(winner.token), winner.files)
        first += stage.spec.tasks


# --- the cluster ------------------------------------------------------------------------------------------------------


def explain_unsatisfiable(state: MasterState, resources: ResourceRequest) -> str:
    """Explain why no live or recently lost worker can satisfy the resource request, or return "".

    Any request is accepted while no worker is known, and if the workers are elastic.
    """
    if resources == DEFAULT_REQUEST or not state.assigned.shapes:
        return ""
    shapes = {**state.assigned.shapes, **{(lost.slots, lost.capacity): 0 for lost in state.sessions.lost.values()}}
    if fits_any(resources, shapes) or any(capacity.reserved for _, capacity in shapes):  # `reserved` means elastic.
        return ""
    return f"each task needs {resources}, but {describe_workers(shapes)}"


def outputs_needed(state: MasterState, session: SessionId) -> int:
    """Count the map outputs on a worker that a task may still read or copy, and that no checkpoint holds."""
    count = 0
    for job in state.active.values():
        if job.submit.keeps is client_protocol.WorkRetention.CHECKPOINT:
            continue
        for stage in job.stages.values():
            name = stage.spec.name
            if not job.output_needed(name):
                continue
            if stage.moving or any(kind == client_protocol.EdgeKind.ONE_TO_ONE for _, kind in job.edges_from(name)):
                count += len(job.needed_outputs(name, stage.recorded_at(session)))
            else:
                # No output is being copied off a draining worker (`moving`), and the readers need all of them.
                count += stage.outputs.get(session, 0)
    return count


def draining(state: MasterState, sessions: list[SessionId]) -> DrainStatus:
    """Return the remaining work of these workers. A worker whose session has ended counts as drained."""
    live = [state.sessions.live[id] for id in sessions if id in state.sessions.live]
    is_draining = all(state.sessions.is_draining(session) for session in live)
    running = sum(len(state.assigned.by_session[session.id]) for session in live)
    needed_outputs = sum(outputs_needed(state, session.id) for session in live)
    is_drained = is_draining and not running and not needed_outputs
    return DrainStatus(draining=is_draining, running=running, needed=needed_outputs, drained=is_drained)


def stopping(state: MasterState, session: SessionId) -> DrainStatus:
    """Return the remaining work of a worker that is about to stop.

    If all workers are draining and idle, none will read or copy its output, so it counts as drained.
    """
    status = draining(state, [session])
    if state.sessions.are_all_draining() and not state.assigned.by_token:
        return replace(status, drained=True)
    return status


def worker_page(
    state: MasterState,
    suspect: Container[SessionId] = (),
    avoided: Mapping[SessionId, str] | None = None,
    loads: Mapping[SessionId, WorkerLoad] | None = None,
    *,
    after: int | None = None,
    bytes_max: int = PAGE_BYTES,
) -> tuple[list[WorkerInfo], int | None]:
    """Return a page of the live and recently lost workers with ids above `after`, and the `after` of the next page.

    `suspect` holds the sessions with overdue heartbeats. `avoided` has the reason for each faulty or slow worker.
    """
    # A lost worker and a live worker may share an id.
    by_name: dict[int, list[WorkerSession]] = {}
    for session in (*state.sessions.live.values(), *state.sessions.lost.values()):
        if after is None or session.name > after:
            by_name.setdefault(session.name, []).append(session)
    losses = state.event_log.losses()

    def infos_of(name: int) -> list[WorkerInfo]:
        infos = []
        for session in by_name[name]:
            if session.id in state.sessions.live:
                reason = (avoided or {}).get(session.id, "")
                load = (loads or {}).get(session.id)
                infos.append(_live_worker(state, session, is_suspect=session.id in suspect, avoided=reason, load=load))
            else:
                reason = losses.get(f"worker {session.name} ({session.address})", "")
                infos.append(_worker_info(session, WorkerState.LOST, reason))
        return sorted(infos, key=lambda info: info.state)

    groups, more = _page(map(infos_of, sorted(by_name)), bytes_max, WORKERS_MAX)
    workers = [info for group in groups for info in group]
    if more:
        return workers, workers[-1].id
    return workers, None


def _live_worker(
    state: MasterState, session: WorkerSession, *, is_suspect: bool, avoided: str, load: WorkerLoad | None
) -> WorkerInfo:
    reason = state.sessions.draining.get(session.directory, "") or avoided
    needed = 0
    if state.sessions.is_draining(session):
        worker_state = WorkerState.DRAINING
        needed = outputs_needed(state, session.id)
    elif reason:
        worker_state = WorkerState.AVOIDED
    else:
        worker_state = WorkerState.LIVE
    if is_suspect:
        worker_state = WorkerState.SUSPECT
    info = _worker_info(session, worker_state, reason)
    running = len(state.assigned.by_session[session.id]) - len(state.assigned.queued.get(session.id, ()))
    return replace(info, running=running, needed=needed, load=load)


def _worker_info(session: WorkerSession, worker_state: WorkerState, reason: str) -> WorkerInfo:
    return WorkerInfo(
        id=session.name,
        address=session.address,
        pid=session.pid,
        host=session.host.hostname,
        slots=session.slots,
        state=worker_state,
        running=0,
        reason=reason,
    )


# --- change feed -----------------------------------------------------------------------------------------------------
# Tracks which jobs changed after a log index. Event streams poll it several times per second. Tracking starts with the
# first request, so earlier changes are unknown.

# With more changed jobs than this, the client must reload instead.
_CHANGED_JOBS_MAX = 1_000


class ChangeLog:
    def __init__(self) -> None:
        self._first_index = -1  # Log index at the first request.
        self._versions: dict[JobId, int] = {}
        self._changed: dict[JobId, int] = {}  # Index at which each change was detected, which may lag slightly.
        self._event_count = -1  # Number of events in the cluster event log.
        self._events_changed_at = 0

    def since(self, state: MasterState, index: int, after: int) -> Changes:
        """Return the changes after log index `after`. `index` is the last entry applied to `state`."""
        self._update(state, index)
        ids = [id for id, changed in self._changed.items() if changed > after and id in state.jobs]
        if after < self._first_index or len(ids) > _CHANGED_JOBS_MAX:
            return Changes(index, reset=True)
        return Changes(index, tuple(_job_change(state.jobs[id]) for id in ids), cluster=self._events_changed_at > after)

    def _update(self, state: MasterState, index: int) -> None:
        if self._first_index < 0:
            self._first_index = index
        versions = self._versions
        for id, job in state.jobs.items():
            if versions.get(id) != job.version:
                versions[id] = job.version
                self._changed[id] = index
        if len(versions) > len(state.jobs):
            for id in [id for id in versions if id not in state.jobs]:
                del versions[id], self._changed[id]
        if self._event_count != state.event_log.count:
            self._event_count = state.event_log.count
            self._events_changed_at = index


def _job_change(job: JobRecord) -> JobChange:
    stages = [
        StageChange(
            name=stage.spec.name,
            tasks=stage.spec.tasks,
            done=stage.done,
            running=len(stage.running),
            failed=stage.fault_count,
        )
        for stage in job.stages.values()
    ]
    return JobChange(job.submit.job, job.version, job.state, stages)
