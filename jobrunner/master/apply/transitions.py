"""How exactly one attempt wins each partition, although several may run and report in any order.

    assign ─► attempts stage their own files ─► end_attempt ─► _seal ─► every partition has a winner ─► commit

1. `assign` gives each attempt a new fencing token. A task gets further attempts if it is slow or its worker is silent.
2. Reports pass through the log, so all masters see them in one order. A result counts whenever it arrives and whoever
   reports it, if its attempt was assigned and has read the current input.
3. `_seal` records the first such result in the lock table (`master/locks/table.py`). Every later attempt is told that
   it has lost, and deletes its files. A repeated report gets the same verdict.
4. `commit` fixes the winners, whose files a worker then publishes.

Map output has no lasting winner, since it is lost with its worker: see lost_output.py. retries.py handles failures.
"""

from jobrunner.master.apply import access, disk_space, handover, lost_output, retries
from jobrunner.master.apply.accounting import add_to_tally, check_stage_totals, record_run_statistics
from jobrunner.master.apply.output_schemas import reopen_narrow_parts, widen_schema
from jobrunner.master.locks.table import SealedOutput
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.job_lifecycle import JobEvent, JobPhase
from jobrunner.master.state.jobs import KILL_ERROR, JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import ONE_SLOT, attempt_size_on, copy_size_on, task_resource_request
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.balancing import PartitionSizes
from jobrunner.protocol.client import EdgeKind, JobError
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    BlockOffer,
    CommitOutcome,
    CommitTaskResult,
    Ended,
    MapResult,
    OutputResult,
    Verdict,
)
from jobrunner.support.ids import AttemptId, SessionId
from jobrunner.support.spec.notes import add_traffic


def assign(state: MasterState, job: JobRecord, stage: StageRecord, placement: Placement, *, cause: str = "") -> bool:
    """Start a task's next attempt on a live worker.

    Return False if the task does not fit on that worker or is excluded from it.
    """
    partition = placement.partition
    session = placement.session
    resources = task_resource_request(job, stage, partition, state.assigned.shapes)
    size = attempt_size_on(resources, state.sessions.live[session])
    # A commit task needs no slot, so it fits any worker.
    if stage.spec.kind in COMMIT_KINDS:
        size = ONE_SLOT
    elif partition in stage.moving:
        size = copy_size_on(state.sessions.live[session])
    if size is None or not access.allows(job, stage, partition, session):
        return False

    # Use the job's own strings, not the placement's copies. Sharing them among attempts makes snapshots faster.
    attempt = AttemptId(job.submit.job, stage.spec.name, partition, stage.next_attempt(partition))
    running = stage.assign(attempt, state.locks.next_token(), session, size, at_ms=state.at_ms)
    running.is_borrowing = placement.is_borrowing
    stage.record_start(partition, state.at_ms - job.submitted_ms, state.sessions.live[session].name)
    state.assigned.add(running, job.submit)

    job.workers_used[session] = None
    job.add_attempt_event(attempt, state.at_ms, "assigned", worker=state.describe_worker(session), cause=cause)
    job.version += 1
    return True


def end_attempt(state: MasterState, reporter: SessionId, item: Ended) -> Verdict | None:
    """Apply one item of a worker's report. Return None if it needs a live session and the reporter has none."""
    job = state.jobs.get(item.attempt.job)
    if job is None:
        # The worker deletes the attempt's files.
        return Verdict.GONE
    stage = job.stage(item.attempt.stage)
    if stage is None or not _was_assigned(stage, item):
        return Verdict.GONE

    # Do not count a duplicate report twice.
    if item.traffic and item.token in state.assigned.by_token:
        job.tally.traffic = add_traffic(job.tally.traffic, item.traffic)

    if isinstance(item, OutputResult):
        return _seal(state, job, stage, reporter, item)
    if isinstance(item, CommitTaskResult):
        return _end_commit_task(state, job, stage, reporter, item)

    # The results above are in shared storage, and outlive their worker. Map output is on the reporter's disk: if it
    # were recorded for a session that has already ended, no later loss of a worker would reopen its task.
    if reporter not in state.sessions.live:
        return None
    if isinstance(item, MapResult):
        return _end_map(state, job, stage, reporter, item)
    return retries.fail_attempt(state, job, stage, reporter, item)


def _was_assigned(stage: StageRecord, item: Ended | BlockOffer) -> bool:
    return stage.was_assigned(item.attempt.partition, item.attempt.attempt, item.token)


# --- the winner of a partition ----------------------------------------------------------------------------------------


def _seal(state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, item: OutputResult) -> Verdict:
    """Make an attempt the winner of its partition, unless the partition already has one."""
    partition = item.attempt.partition
    winner = state.locks.winner(item.attempt.job, item.attempt.stage, partition)
    if winner is not None:
        if winner.token != item.token:
            _end_if_running(state, job, stage, item, EndCause.SUPERSEDED)
            # It lost to another attempt.
            return Verdict.LOST

        # The winner's worker resends its report if the response was lost. Responding with LOST would make it delete the
        # files that are to be published.
        is_same = (winner.files, winner.input_digest) == (item.files, item.input_digest)
        if is_same:
            return Verdict.WON
        return Verdict.REFUSED

    if job.phase != JobPhase.RUNNING or not stage.spec.final:
        return Verdict.GONE

    # A disconnected reducer may report after one of its maps was rerun with different output. The other partitions read
    # the new output, so accepting this result would lose or duplicate keys.
    if not _input_is_current(job, stage, item):
        _reject_old_input(state, job, stage, item)
        if partition in stage.moving:
            # Another conversion of the same parts would be rejected too.
            handover.copy_failed(state, job, stage, partition)
        return Verdict.LOST

    if message := widen_schema(job, stage, item, level=state.level):
        state.fail_job(job, JobError("schema", message, str(item.attempt.task), str(item.attempt)))
        return Verdict.GONE

    sealed = SealedOutput(
        attempt=item.attempt.attempt,
        token=item.token,
        session=reporter,
        files=item.files,
        input_digest=item.input_digest,
    )
    state.locks.seal(item.attempt.job, item.attempt.stage, partition, sealed)
    running = _finish(state, job, stage, item)

    bytes_before = job.written.bytes
    job.add_written(item.files)
    written_bytes = job.written.bytes - bytes_before
    record_run_statistics(state, job, stage, running, item, read=item.read_bytes, written=written_bytes)
    add_to_tally(state, job, stage, reporter, item, is_rerun=job.is_counted)
    return Verdict.WON


def commit(state: MasterState, job: JobRecord) -> bool:
    """Commit the job if all partitions are sealed and it holds its external lock, if any.

    After that, the job can be killed only while it does not hold the lock. Return False if the job was not committed.
    """
    if job.phase == JobPhase.QUEUED:
        return False
    if job.phase == JobPhase.RUNNING:
        # The entry that sealed the last partition was not checked if a bug in another job aborted it.
        check_stage_totals(state, job)
        if job.ended or not job.may_commit:
            return False
        if reopened := reopen_narrow_parts(state, job):
            for stage, partitions in reopened:
                lost_output.rerun_inputs(state, job, stage, partitions)
            return False
    if not job.transition(JobEvent.COMMIT):
        return False
    job.add_event(state.at_ms, job.state, cause="every partition is sealed")
    for stage in job.stages.values():
        # Map reruns for a partition that has since been sealed.
        for running in stage.attempts():
            state.drop_attempt(running, EndCause.SUPERSEDED, "every partition is sealed")
    job.version += 1
    return True


def _input_is_current(job: JobRecord, stage: StageRecord, item: OutputResult | MapResult | BlockOffer) -> bool:
    """Return whether the input that an attempt read matches the currently recorded upstream output."""
    return job.input_digest(stage, item.attempt.partition) == item.input_digest


def _reject_old_input(state: MasterState, job: JobRecord, stage: StageRecord, item: OutputResult | MapResult) -> None:
    """End an attempt whose input has since been replaced.

    The worker will delete the attempt's files, so a late duplicate of its report must not win, even if the input
    reverts to what the attempt read.
    """
    _end_if_running(state, job, stage, item, EndCause.LOST_INPUT)
    stage.revoke(item.attempt.partition, item.attempt.attempt, state.locks.next_token())


# --- map output ------------------------------------------------------------------------------------------------------


def _end_map(state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, item: MapResult) -> Verdict:
    partition = item.attempt.partition
    if job.phase != JobPhase.RUNNING or stage.spec.final or stage.spec.kind in COMMIT_KINDS:
        return Verdict.GONE
    if stage.state_of(partition) == TaskState.DONE:
        if stage.done_token[partition] == item.token:
            return Verdict.ACCEPTED
        return Verdict.LOST
    if stage.spec.edges and not _input_is_current(job, stage, item):
        _reject_old_input(state, job, stage, item)
        return Verdict.LOST
    if not _record_output(state, job, stage, reporter, item):
        return Verdict.GONE
    return Verdict.ACCEPTED


def offer(state: MasterState, session: SessionId, block: BlockOffer) -> bool:
    """Adopt a block file that a worker found on its disk at startup. Return whether to keep the file.

    The file is adopted if its task is unfinished and the recorded output, if any, is identical.
    """
    job = state.jobs.get(block.attempt.job)
    if job is None or job.phase != JobPhase.RUNNING:
        return False
    stage = job.stages.get(block.attempt.stage)
    if stage is None or stage.spec.final:
        return False
    partition = block.attempt.partition
    if not _was_assigned(stage, block):
        return False
    if stage.state_of(partition) == TaskState.DONE:
        return stage.done_token[partition] == block.token and stage.owner[partition] == session
    if stage.done_token[partition] and stage.digest[partition] != block.digest:
        return False
    if stage.spec.edges and not _input_is_current(job, stage, block):
        return False
    return _record_output(state, job, stage, session, block)


def _record_output(
    state: MasterState, job: JobRecord, stage: StageRecord, owner: SessionId, item: MapResult | BlockOffer
) -> bool:
    """Finish a task that produces intermediate output. Return False if the job failed instead."""
    if not lost_output.accept_output(state, job, stage, item):
        return False

    partition = item.attempt.partition
    # The task has produced output before, even if it was since discarded.
    is_counted = stage.owner[partition] > 0
    running = _finish(state, job, stage, item)
    if isinstance(item, MapResult):
        record_run_statistics(state, job, stage, running, item, read=item.read_bytes, written=item.bytes)
    stage.record_output(
        partition, attempt=item.attempt.attempt, token=item.token, owner=owner, digest=item.digest, bytes=item.bytes
    )
    job.workers_used[owner] = None

    add_to_tally(state, job, stage, owner, item, is_rerun=is_counted)
    if not is_counted and item.weights is not None and _is_partitioned(job, stage):
        stage.sizes = stage.sizes or PartitionSizes()
        stage.sizes.add(item.weights, file_bytes=item.bytes, file_rows=item.rows)

    if stage.was_complete and not job.ended:
        # Every task has produced output, so it can be divided among the reducers.
        job.balance_readers(stage)
    return True


def _is_partitioned(job: JobRecord, stage: StageRecord) -> bool:
    """Return whether the sizes of a stage's partitions matter: it is a map stage, or a reduce stage that shuffles."""
    if stage.spec.kind == TaskKind.MAP:
        return True
    return any(kind == EdgeKind.SHUFFLE and not reader.spec.is_side for reader, kind in job.edges_from(stage.spec.name))


# --- commit tasks ----------------------------------------------------------------------------------------------------


_COMMIT_EVENTS = {
    (TaskKind.SETUP, CommitOutcome.DONE): JobEvent.SET_UP,
    (TaskKind.SETUP, CommitOutcome.REFUSED): JobEvent.SET_UP_REFUSED,
    (TaskKind.PUBLISH, CommitOutcome.DONE): JobEvent.PUBLISHED,
    (TaskKind.PUBLISH, CommitOutcome.REFUSED): JobEvent.PUBLISH_REFUSED,
    (TaskKind.RETRACT, CommitOutcome.WITHDRAWN): JobEvent.WITHDRAWN,
    (TaskKind.RETRACT, CommitOutcome.PUBLISHED): JobEvent.PUBLISHED_AFTER_ALL,
    (TaskKind.CLEANUP, CommitOutcome.DONE): JobEvent.CLEANED_UP,
}


def _end_commit_task(
    state: MasterState, job: JobRecord, stage: StageRecord, reporter: SessionId, item: CommitTaskResult
) -> Verdict:
    """Apply the outcome of a commit task, regardless of which worker reports it or how late."""
    event = _COMMIT_EVENTS.get((stage.spec.kind, item.outcome))
    # Once the job has ended, only cleanup results are accepted. A late setup gets GONE, which makes its worker delete
    # the staging directory that it recreated.
    if stage.spec.kind == TaskKind.CLEANUP:
        is_late = job.cleaned_up
    else:
        is_late = job.ended
    # A commit stage has one task.
    is_invalid = item.attempt.partition > 0
    if event is None or is_late or is_invalid or stage.state_of(0) == TaskState.DONE:
        _end_if_running(state, job, stage, item, EndCause.SUPERSEDED)
        return Verdict.GONE

    running = _finish(state, job, stage, item)
    record_run_statistics(state, job, stage, running, item)
    # `stage.owner` is an unsigned array.
    owner = SessionId(max(0, reporter))
    stage.record_output(0, attempt=item.attempt.attempt, token=item.token, owner=owner, digest=0, bytes=0)

    if item.outcome == CommitOutcome.REFUSED and job.error is None:
        job.error = JobError("commit_refused", item.detail, str(item.attempt.task), str(item.attempt))
    is_killed = job.error is not None and job.error.kind == KILL_ERROR
    if event == JobEvent.WITHDRAWN and is_killed:
        event = JobEvent.WITHDRAWN_AFTER_KILL
    if event in (JobEvent.PUBLISHED, JobEvent.PUBLISHED_AFTER_ALL):
        job.report = item.report

    state.transition_job(job, event)
    return Verdict.ACCEPTED


# --- task bookkeeping -------------------------------------------------------------------------------------------------


def _finish(
    state: MasterState,
    job: JobRecord,
    stage: StageRecord,
    item: MapResult | OutputResult | CommitTaskResult | BlockOffer,
) -> AssignedAttempt | None:
    """Mark the attempt's task as done and supersede the task's other attempts.

    Return the attempt if it was still recorded as running.
    """
    finished = None
    for running in stage.attempts_of(item.attempt.partition):
        if running.token == item.token:
            finished = running
            if job.exclusions.denied:
                # The worker has shown that it can reach the task's paths.
                access.confirm(job, stage, running.session)
            stage.end_running(running, EndCause.DONE)
            state.assigned.remove(running, job.submit)
        else:
            state.drop_attempt(running, EndCause.SUPERSEDED, f"attempt {item.attempt.attempt} has finished")

    job.finish_task(stage, item.attempt.partition)
    disk_space.delete_input(state, job, stage, item.attempt.partition)

    job.add_attempt_event(item.attempt, state.at_ms, "done")
    job.version += 1
    return finished


def _end_if_running(
    state: MasterState,
    job: JobRecord,
    stage: StageRecord,
    item: OutputResult | CommitTaskResult | MapResult,
    cause: EndCause,
) -> None:
    running = state.assigned.by_token.get(item.token)
    if running is not None:
        state.end_running(job, stage, running, cause)
