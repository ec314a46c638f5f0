"""The status of a job, and lists of jobs."""

import fnmatch
import math
import re
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate

from msgspec.structs import replace

from jobrunner.master.apply.access import excluded_workers
from jobrunner.master.leader.reconciler import WorkerReconciler
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord
from jobrunner.master.views.pages import page_of
from jobrunner.master.views.time_left import time_left
from jobrunner.master.views.timeline import timeline_of
from jobrunner.master.views.wait_reasons import external_lock_status, wait_reason, with_wait_reason
from jobrunner.protocol import client as client_protocol
from jobrunner.protocol.advice import advise, has_large_partition
from jobrunner.protocol.balancing import PartitionSizes, tasks_reading
from jobrunner.protocol.progress import progress_of, step_name
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.run_report import RunOutcome, make_report
from jobrunner.protocol.status import (
    HeavyKey,
    JobList,
    JobSkew,
    JobStatus,
    Quartiles,
    ShownPartition,
    StageStatus,
    base_job_status,
    base_stage_status,
)
from jobrunner.protocol.tally import JobNotes
from jobrunner.protocol.values import SHOWN_MAX, EndCause
from jobrunner.protocol.worker import SlowFunction
from jobrunner.support.encoding import big_integers
from jobrunner.support.error_text import shorten
from jobrunner.support.ids import SessionId
from jobrunner.support.system.clock import rfc3339

# `JobStatus.left_s` reaches this share of the estimate to either side.
_LEFT_MARGIN = 0.25


def _quantile_ms(run_times: Sequence[int], quantile: float) -> int:
    """Return an upper bound on a quantile of a histogram whose bucket N covers [2^(N-1), 2^N) ms."""
    sums = list(accumulate(run_times))
    return 1 << bisect_left(sums, sums[-1] * quantile)


# --- limits ----------------------------------------------------------------------------------------------------------

_SCANNED_MAX = 5_000  # Jobs scanned per list request.

# Statuses per response. The leader builds them on its event loop.
_JOBS_MAX = 50


_MATCHES_MAX = 10  # Ids per response to FindJobs, and warnings in an oversized status.

# A key with fewer rows is never reported as heavy.
_HEAVY_ROWS_MIN = 100

# A heavy key must also account for at least 1/100 of all rows.
_HEAVY_KEY_DIVISOR = 100

_TEXT_MAX = 1_000  # Length to which the strings of an oversized status are truncated.
OMITTED = "jobrunner.omitted"


# --- jobs ------------------------------------------------------------------------------------------------------------


def job_status(
    state: MasterState,
    job: JobRecord,
    *,
    in_list: bool = False,
    workers: Mapping[SessionId, WorkerReconciler] | None = None,
    now_ms: int = 0,
    slow_function: SlowFunction | None = None,
) -> JobStatus:
    """Return a job's status. `workers` (leader only) distinguishes running attempts from those importing modules.

    `now_ms` is the current Unix time, which is needed for advice about attempts that are still running.
    """
    stages = [_stage_status(job, stage) for stage in job.stages.values()]
    status = replace(
        base_job_status(job.submit, job.tally, job.state, stages),
        cleaned_up=job.cleaned_up,
        version=job.version,
        lock=external_lock_status(state, job),
        undelivered=tuple(sorted({pending.sink for pending in state.outbox.pending.get(job.submit.job, ())})),
    )

    if job.ended:
        status = _with_outcome(status, job)
    if (reason := wait_reason(state, job, workers)) is not None:
        status = with_wait_reason(status, reason)
    status = _with_progress(status, state, job, max(now_ms, state.at_ms))

    if in_list:
        brief_stages = [
            replace(stage, label=None, rows=None, bytes=None, input_rows=None, input_bytes=None, functions=())
            for stage in stages
        ]
        return replace(status, stages=brief_stages)

    status = replace(status, skew=_skew(job), excluded=excluded_workers(job))
    return replace(status, advice=advise(status, timeline_of(state, job, now_ms), slow_function))


def _with_progress(status: JobStatus, state: MasterState, job: JobRecord, now_ms: int) -> JobStatus:
    progress = progress_of(job.submit, job.tally, status.stages)
    left = time_left(state, job, now_ms)
    if left is None:
        return replace(status, progress=progress)
    progress = replace(progress, left_s=round(left.seconds, 1))
    if left.stage is not None:
        return replace(status, progress=replace(progress, left_step=step_name(job.submit, left.stage)))
    low_s, high_s = (round(left.seconds * (1 + sign * _LEFT_MARGIN), 1) for sign in (-1, 1))
    return replace(status, progress=progress, left_s=(low_s, high_s))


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
        return replace(status, report=report)
    return replace(status, report=report, written=job.written)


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
    command = shorten(status.command, _TEXT_MAX)
    status = replace(status, command=command, sources=(), skew=None, advice=(), warnings=warnings)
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
    page, more = page_of(statuses, bytes_max, min(request.limit or _JOBS_MAX, _JOBS_MAX))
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
