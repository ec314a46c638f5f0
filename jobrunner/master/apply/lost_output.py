"""Rules that rerun tasks whose output was lost and decide whether downstream tasks can continue.

Map output is stored on one worker's disk. It is lost with that worker, or deleted to free space (see disk_space.py).
`accept_output` decides what happens when a task produces output. A partition is sealed once it has a winning attempt:

    new output               sealed partitions depend on it    result
    -----------------------  --------------------------------  ---------------------------------------------------------
    first, or identical      yes or no                         Readers continue.
    different                no                                All dependent tasks restart.
    different                yes                               The job fails: a user function is not deterministic.

While lost output is recomputed, readers keep what they have fetched and wait for the rest (see scheduling/lending.py).
If the job has a checkpoint, they read lost output from there, and it is recomputed only if they report that copy as
lost too.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from jobrunner.master.apply import access
from jobrunner.master.apply.containment import JobErrorBoundary
from jobrunner.master.apply.worker_blame import (
    EXCUSED_ATTEMPTS_MAX,
    count_loss,
    excuse_mass_loss,
    fail_culprit,
    has_suspect_task,
)
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import DELETED, StageRecord, TaskEvent, TaskState
from jobrunner.protocol.client import NO_TASK, EdgeKind, JobError, WorkRetention
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import BlockOffer, LossKind, MapResult
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.ids import AttemptId, SessionId, StageName, Token

# --- changed output ---------------------------------------------------------------------------------------------------


def accept_output(state: MasterState, job: JobRecord, stage: StageRecord, output: MapResult | BlockOffer) -> bool:
    """Apply the decision table in the module docstring. Return False if the job failed."""
    partition = output.attempt.partition
    if not stage.done_token[partition] or stage.digest[partition] == output.digest:
        return True
    # A row may now belong to another partition than before. If some readers kept the old output and others read the new
    # output, that row would be lost or counted twice. All readers must restart, but a sealed partition cannot.
    dependents = _dependent_tasks(job, stage, partition)
    for dependent, tasks in dependents:
        if dependent.spec.final and any(dependent.state_of(task) == TaskState.DONE for task in tasks):
            _fail_not_deterministic(state, job, stage, output.attempt)
            return False
    for dependent, tasks in dependents:
        _restart(state, job, dependent, tasks, reason=f"a {stage.spec.kind} produced different output when rerun")
    return True


def _dependent_tasks(job: JobRecord, stage: StageRecord, partition: int) -> list[tuple[StageRecord, range]]:
    """Return the tasks with a row that depend on one task: its namesake if all paths are one-to-one, or else all."""
    dependents = []
    wholly_dependent = set[StageName]()
    affected = {stage.spec.name}
    for dependent in job.dependents(stage.spec.name):
        edges = [edge for edge in dependent.spec.edges if edge.source in affected]
        affected.add(dependent.spec.name)
        tasks = range(len(dependent.state))
        if all(edge.kind == EdgeKind.ONE_TO_ONE and edge.source not in wholly_dependent for edge in edges):
            tasks = tasks[partition : partition + 1]
        else:
            wholly_dependent.add(dependent.spec.name)
        dependents.append((dependent, tasks))
    return dependents


def _fail_not_deterministic(state: MasterState, job: JobRecord, stage: StageRecord, attempt: AttemptId) -> None:
    message = (
        f"your {stage.spec.kind} is not deterministic, or a database that it reads has changed: when rerun, its output "
        "differed from what finished partitions had read"
    )
    state.fail_job(job, JobError("not_deterministic", message, str(attempt.task), str(attempt)))


def _restart(state: MasterState, job: JobRecord, stage: StageRecord, tasks: range, *, reason: str) -> None:
    """Restart these tasks of a stage, including finished ones."""
    for running in stage.attempts():
        if running.attempt.partition in tasks:
            state.drop_attempt(running, EndCause.LOST_INPUT, reason)
    if tasks and not stage.spec.final:
        for partition in tasks:
            stage.forget_output(partition)
        rerun_inputs(state, job, stage, tasks)


# --- lost output -----------------------------------------------------------------------------------------------------


def worker_lost(state: MasterState, session: WorkerSession, reason: str, *, is_announced: bool = False) -> None:
    """Drop the attempts of a worker whose session has ended, and recompute its map output where still needed."""
    worker = f"worker {session.name} ({session.address})"
    state.event_log.add(state.at_ms, worker, "lost", reason)

    attempts = list(state.assigned.by_session.get(session.id, {}).values())
    is_announced = is_announced and all(running.attempt.attempt < EXCUSED_ATTEMPTS_MAX for running in attempts)
    culprit = None
    if not is_announced and not state.sessions.is_draining(session):
        # Count before dropping the attempts, while the state still shows which of them ran and which were queued.
        culprit = count_loss(state, session, attempts)
    else:
        excuse_mass_loss(state, (), is_independent=not has_suspect_task(state, attempts))

    for running in attempts:
        cause = f"worker {session.name} was lost: {reason}"
        state.drop_attempt(running, EndCause.LOST_WORKER, cause, worker_id=session.name)
    state.assigned.end_session(session.id)
    if culprit is not None:
        fail_culprit(state, culprit)

    for id, job in state.active.items():
        # The session has ended, so the other jobs would get no second chance.
        with suppress(ClusterUnavailable), JobErrorBoundary(state, id):
            _replace_outputs_at(state, job, session.id, worker=worker, reason=reason)
            access.forget_worker(state, job, session)
            evacuate_unreachable(state, job)
        job.workers_used.pop(session.id, None)
        job.freed_after.pop(session.id, None)


def _replace_outputs_at(state: MasterState, job: JobRecord, session: SessionId, *, worker: str, reason: str) -> None:
    if job.phase == JobPhase.RUNNING and job.submit.keeps is WorkRetention.CHECKPOINT:
        _fall_back_to_checkpoint(job, session)
    elif job.phase == JobPhase.RUNNING:
        for stage, count in _rerun_outputs_at(state, job, session):
            cause = f"{reason}; {count} of the outputs of {stage.spec.name} were stored there and must be recomputed"
            job.add_event(state.at_ms, "worker lost", cause=cause, worker=worker)


def _fall_back_to_checkpoint(job: JobRecord, session: SessionId) -> None:
    """Redirect readers of a lost worker's outputs to the checkpoint. The tasks that wrote them stay finished."""
    for stage in job.stages.values():
        for partition in stage.outputs_at(session):
            # Workers refresh only the locations marked as changed. Otherwise they would keep the old address.
            stage.record_change(partition)


def _rerun_outputs_at(state: MasterState, job: JobRecord, session: SessionId) -> Iterator[tuple[StageRecord, int]]:
    """Reopen the tasks whose output is on this worker and still needed. Yield each stage with its count."""
    # First cancel any copying of output from this worker (see handover.py). That marks the affected tasks as finished
    # again, so that the second loop, which sees only finished tasks, reruns them.
    for stage in job.stages.values():
        for partition in stage.recorded_at(session):
            if partition in stage.moving:
                cancel_move(state, job, stage, partition)
    for stage in job.stages.values():
        if not stage.spec.final and job.output_needed(stage.spec.name):
            lost = job.needed_outputs(stage.spec.name, stage.outputs_at(session))
            rerun(state, job, stage, lost)
            if lost:
                yield stage, len(lost)


def lose_output(state: MasterState, reader: AttemptId, lost: list[AttemptId], kind: LossKind) -> None:
    """Handle map output that `reader` could not read, and now waits for.

    Missing or corrupt output is recomputed; repeated loss of the same output fails the job. If the output's worker is
    unreachable, access.py decides whether to move the reader or the output. Moving the reader does not count as a task
    failure.
    """
    job = state.jobs.get(reader.job)
    if job is None or job.phase != JobPhase.RUNNING:
        return

    unusable_workers: list[SessionId] = []
    for attempt in lost:
        stage = _stage_if_output_is_current(job, attempt)
        if stage is None:
            continue

        owner = SessionId(stage.owner[attempt.partition])
        # Output that is missing twice may mean that a different worker now listens at the owner's address.
        if kind == LossKind.UNREACHABLE or (kind == LossKind.MISSING and attempt.partition in stage.corruptions):
            unusable_workers.append(owner)
        if kind == LossKind.UNREACHABLE:
            continue

        rerun(state, job, stage, [attempt.partition])
        cause = f"{reader.stage}/{reader.partition} found it {kind}"
        job.add_attempt_event(attempt, state.at_ms, "output lost", cause=cause)
        if _fail_if_lost_too_often(state, job, stage, attempt, kind):
            return

    running = state.find_attempt(reader)
    if running is None or not unusable_workers:
        return
    access.cut_off(state, job, running.session, unusable_workers)  # Records that the reader cannot reach them.
    if not access.allows(job, job.stages[reader.stage], reader.partition, running.session):
        state.drop_attempt(running, EndCause.LOST_INPUT, f"map output was {kind}: {first_few(lost, 3)}")
    evacuate_unreachable(state, job)


def _stage_if_output_is_current(job: JobRecord, attempt: AttemptId) -> StageRecord | None:
    """Return an attempt's stage if its output is the task's current one, and is still needed."""
    stage = job.stages.get(attempt.stage)
    if stage is None or stage.spec.final or stage.state_of(attempt.partition) != TaskState.DONE:
        return None
    # Many readers report the same loss, some of them after the rerun has finished. They must not discard its output.
    if stage.done_attempt[attempt.partition] != attempt.attempt:
        return None
    if not job.needed_outputs(attempt.stage, [attempt.partition]):
        return None
    return stage


def holders_of(state: MasterState, outputs: list[AttemptId]) -> list[SessionId]:
    """Return the live workers that store these outputs, ignoring outputs that are outdated or no longer needed."""
    holders: dict[SessionId, None] = {}
    for attempt in outputs:
        job = state.active.get(attempt.job)
        if job is not None and (stage := _stage_if_output_is_current(job, attempt)) is not None:
            holders[SessionId(stage.owner[attempt.partition])] = None
    return [id for id in holders if id in state.sessions.live]


def evacuate_unreachable(state: MasterState, job: JobRecord) -> None:
    """Move the map output of a job off the workers that its readers cannot reach."""
    if job.phase != JobPhase.RUNNING:
        return
    for id in job.exclusions.unreachable:
        worker = state.describe_worker(id)
        reason = f"it {access.unreachable_row(job, id).reason}"
        for running in list(state.assigned.by_session[id].values()):
            if running.attempt.job != job.submit.job:
                continue
            stage = job.stages.get(running.attempt.stage)
            if stage is not None and not stage.spec.final:
                state.drop_attempt(running, EndCause.PREEMPTED, reason)
        for stage, count in _rerun_outputs_at(state, job, id):
            cause = f"{reason}; {count} outputs of {stage.spec.name} are recomputed on other workers"
            job.add_event(state.at_ms, "worker unreachable", cause=cause, worker=worker)


def cancel_move(state: MasterState, job: JobRecord, stage: StageRecord, partition: int) -> None:
    for running in stage.attempts_of(partition):
        state.drop_attempt(running, EndCause.LOST_INPUT, "the output that it was to copy is lost")
    job.finish_task(stage, partition, keeps_output=True)
    job.version += 1


def _fail_if_lost_too_often(
    state: MasterState, job: JobRecord, stage: StageRecord, attempt: AttemptId, kind: LossKind
) -> bool:
    """Count a corrupt or missing output. If that reaches the limit, fail the job and return True."""
    partition = attempt.partition
    submit = job.submit
    count = stage.corruptions[partition] = stage.corruptions.get(partition, 0) + 1
    count_max = submit.failures_max
    if kind != LossKind.CORRUPT:
        count_max = max(count_max, submit.rules.losses_max)
    if count < count_max:
        return False
    owner = state.describe_worker(SessionId(stage.owner[partition])) or "the checkpoint"
    message = f"the output of map {attempt.task} was damaged or missing {count} times, last on {owner}: check its disk"
    state.fail_job(job, JobError("corrupt", message, str(attempt.task), str(attempt)))
    return True


def rerun(state: MasterState, job: JobRecord, stage: StageRecord, partitions: list[int]) -> None:
    if partitions:
        reopen(state, job, stage, partitions, event="output lost")
        rerun_inputs(state, job, stage, partitions)
        # If a deletion counted as a loss, disk_space.py could delete and recompute the same output forever.
        if state.level >= 2 and stage.owner[partitions[0]] != DELETED:
            job.lost_after = Token(state.locks.last_token)


def rerun_deleted(state: MasterState, job: JobRecord) -> None:
    """Reopen the tasks whose output has just been deleted although it is needed, unless a checkpoint has it."""
    if job.submit.keeps is WorkRetention.CHECKPOINT:
        return
    for name, stage in job.stages.items():
        if DELETED in stage.outputs:
            rerun(state, job, stage, job.needed_outputs(name, stage.outputs_at(DELETED)))


def reopen(state: MasterState, job: JobRecord, stage: StageRecord, partitions: list[int], *, event: str) -> None:
    for partition in partitions:
        stage.transition(partition, TaskEvent.OUTPUT_LOST)
        stage.record_change(partition)
        job.add_attempt_event(AttemptId(job.submit.job, stage.spec.name, partition, NO_TASK), state.at_ms, event)
    job.version += len(partitions)


def rerun_inputs(state: MasterState, job: JobRecord, stage: StageRecord, partitions: Sequence[int]) -> None:
    """Recompute any input of reopened tasks that was lost or deleted while no task needed it, and so on upstream."""
    if job.submit.keeps is WorkRetention.CHECKPOINT:
        # Readers find the input in the checkpoint.
        return

    # The search uses its own stack, because a chain of stages may be deeper than Python's recursion limit.
    pending = [(edge, partitions) for edge in reversed(stage.spec.edges)]
    while pending:
        edge, readers = pending.pop()
        source = job.stages[edge.source]
        lost = _lost_outputs(state, source, readers if edge.kind == EdgeKind.ONE_TO_ONE else None)
        if lost:
            # Every master must reopen the tasks in the same order.
            reopened = sorted(lost)
            reopen(state, job, source, reopened, event="output lost")
            pending += [(edge, reopened) for edge in reversed(source.spec.edges)]


def _lost_outputs(state: MasterState, stage: StageRecord, among: Iterable[int] | None) -> set[int]:
    """Return the finished tasks whose output is on a lost worker, or was deleted. `among` is None for all tasks."""
    lost_workers = stage.outputs.keys() - state.sessions.live.keys()
    if among is None:
        return {partition for owner in lost_workers for partition in stage.outputs_at(owner)}
    return {task for task in among if stage.state_of(task) == TaskState.DONE and stage.owner[task] in lost_workers}
