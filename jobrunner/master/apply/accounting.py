"""The counters and statistics of accepted attempts, and the limits on them that fail a job."""

from jobrunner.master.apply.map_locality import count_locality
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import AssignedAttempt, StageRecord, estimate_start_ms
from jobrunner.protocol.client import JobError
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import BlockOffer, CommitTaskResult, MapResult, OutputResult
from jobrunner.support.encoding import big_integers
from jobrunner.support.ids import SessionId, StageName, TaskId

# The job status and the first page of winners both include all counters, and each must fit in one message.
COUNTER_BYTES_MAX = 500_000


def add_to_tally(
    state: MasterState,
    job: JobRecord,
    stage: StageRecord,
    worker: SessionId,
    item: MapResult | BlockOffer | OutputResult,
    *,
    is_rerun: bool,
) -> None:
    """Count an accepted attempt, and fail the job if it now has too many counters or bad records."""
    has_grown = job.tally.add(item, is_rerun=is_rerun)
    if has_grown and (error_text := counters_error(job.tally)):
        state.fail_job(job, JobError("counters", error_text, str(item.attempt.task)))
    live = state.sessions.live
    for sender, rate in item.notes.fetch_rates.items():
        if sender in live and worker in live:
            job.links.add(sender=live[SessionId(sender)].name, receiver=live[worker].name, rate=rate)
    if stage.spec.locations and not is_rerun:
        count_locality(state, job, stage, item.attempt.partition, worker)
    if error_text := job.tally.bad_records_error(job.submit.bad_records_max):
        state.fail_job(job, JobError("bad_records", error_text, str(item.attempt.task)))


def counters_error(tally: JobTally) -> str:
    """Return an error message if the counters and notes exceed the size limit, otherwise ""."""
    # The ledger holds the counts of each task.
    size = len(big_integers.encode(tally.without_ledger()))
    if size <= COUNTER_BYTES_MAX:
        return ""
    last = next(reversed(tally.counters), "")
    return (
        f"the job's {len(tally.counters)} counters take {size} bytes, but the limit is {COUNTER_BYTES_MAX} bytes (the "
        f"last counter is {last[:200]!r}); to count by values of the data, emit them as keys"
    )


def check_stage_totals(state: MasterState, job: JobRecord) -> None:
    """Fail a running job for an error that only complete stages can show, such as a field that no record has."""
    is_sealed = job.all_sealed()
    if not is_sealed and not job.tally.has_pending_errors:
        return

    parents = {str(name): [edge.source for edge in stage.spec.edges] for name, stage in job.stages.items()}
    # In the end, even a stage that has lost output counts as complete, because that output is no longer needed.
    complete = {str(name) for name, stage in job.stages.items() if stage.complete or is_sealed}
    if error_text := job.tally.failed_calls_error(parents, complete, job.submit, level=state.level):
        state.fail_job(job, JobError("bad_records", error_text))
    elif confirmed_error := job.tally.confirmed_error(job.submit.stages, complete):
        name, message = confirmed_error
        task = TaskId(job.submit.job, StageName(name), 0)
        state.fail_job(job, JobError(EndCause.FATAL, message, str(task)))
    elif is_sealed and (error_text := job.tally.min_rows_error(job.submit.min_rows)):
        state.fail_job(job, JobError(EndCause.FATAL, error_text))


def record_run_statistics(
    state: MasterState,
    job: JobRecord,
    stage: StageRecord,
    running: AssignedAttempt | None,
    item: MapResult | OutputResult | CommitTaskResult,
    *,
    read: int = 0,
    written: int = 0,
) -> None:
    """Record the statistics of the accepted attempt. `running` is None if the attempt was presumed lost."""
    partition = item.attempt.partition
    began_ms = estimate_start_ms(running, ended_ms=state.at_ms, ran_ms=item.ran_ms) - job.submitted_ms
    if running is not None and running.token != stage.last_token[partition]:
        # A later attempt started elsewhere.
        stage.record_start(partition, began_ms, state.sessions.live[running.session].name)
    stage.record_run(partition, began_ms, item.ran_ms, read, written)
