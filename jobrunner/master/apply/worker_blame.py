"""Rules that decide whether the loss of a worker counts against its tasks.

A task may itself crash its worker, so each unannounced worker loss counts against the tasks that were running there.
A loss is announced if the worker shut down gracefully. After two counted losses a task runs alone on its worker, and
after `losses_max` losses it fails the job.

A loss is excused (it does not count against the task) if it is part of a mass loss: within MASS_LOSS_MS, there were two
independent losses of workers that were not running that task. A loss is independent unless the worker was running a
suspect task, which is a task that has been interrupted `losses_max` times, even by excused losses. Without this
exception, several tasks that crash their workers would look like a mass loss.
"""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from jobrunner.master.apply import access
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import WorkerLoss
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt
from jobrunner.protocol.client import JobError
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.support.ids import AttemptId

_WORKERS_NAMED_MAX = 10  # Maximum number of workers listed in a message.
# Once a task has had this many attempts, no worker loss is excused. Otherwise it could be retried forever: it may
# itself cause a graceful shutdown (earlyoom sends SIGTERM when memory runs out), and in a cluster that constantly
# loses workers, every loss looks like part of a mass loss.
EXCUSED_ATTEMPTS_MAX = 100

# Only this many of a lost worker's queued attempts are treated as possibly started.
_QUEUED_ATTEMPTS_MAX = 512

MASS_LOSS_MS = 10_000
_INDEPENDENT_LOSSES_MIN = 2


def count_loss(state: MasterState, session: WorkerSession, attempts: list[AssignedAttempt]) -> AttemptId | None:
    """Count a worker loss against its tasks. Return the culprit if a task ran alone and is at its loss limit."""
    queued_tokens = state.assigned.queued.get(session.id, ())
    started = {
        attempt.token: attempt for attempt in attempts if attempt.token not in queued_tokens or attempt.is_borrowing
    }
    borrowers = [attempt for attempt in started.values() if attempt.is_borrowing]  # See scheduling/lending.py.
    if len(borrowers) == 1 and borrowers[0].size.slots == session.slots:
        # The attempt borrowed every slot, so it ran alone.
        started = {borrowers[0].token: borrowers[0]}

    is_independent = not has_suspect_task(state, started.values())
    worker = f"worker {session.name} on {session.host.hostname}"
    loss = WorkerLoss(directory=session.directory, worker=worker, at_ms=state.at_ms, is_independent=is_independent)
    queued = [attempt for attempt in attempts if attempt.token not in started]
    for assigned in (*started.values(), *queued[:_QUEUED_ATTEMPTS_MAX]):
        task = assigned.attempt
        job = state.jobs[task.job]
        # The loss is not counted against a queued attempt, although it may have started without a report. Its empty
        # list of losses stops the stage from queuing attempts at workers, so that the next loss can be attributed.
        losses = job.losses.setdefault(task.stage, {}).setdefault(task.partition, [])
        if assigned.token in started:
            _add_loss(losses, loss, losses_max=job.submit.rules.losses_max)
    excuse_mass_loss(state, started.values(), is_independent=is_independent)

    candidates = [attempt for attempt in started.values() if attempt.kind not in COMMIT_KINDS] or list(started.values())
    if len(candidates) != 1:
        return None
    task = candidates[0].attempt
    job, stage = state.records_of(task)
    if len(job.losses_of(stage, task.partition)) >= job.submit.rules.losses_max:
        return task
    return None


def has_suspect_task(state: MasterState, attempts: Iterable[AssignedAttempt]) -> bool:
    for running in attempts:
        job = state.jobs[running.attempt.job]
        losses = job.losses.get(running.attempt.stage, {}).get(running.attempt.partition, ())
        if len(losses) >= job.submit.rules.losses_max:
            return True
    return False


def _add_loss(losses: list[WorkerLoss], loss: WorkerLoss, *, losses_max: int) -> None:
    """Append a loss. Keep the first `losses_max` losses, and up to `losses_max` of the latest unexcused losses."""
    later = [recorded for recorded in losses[losses_max:] if not recorded.is_excused]
    later.append(loss)
    losses[losses_max:] = later[-losses_max:]


def excuse_mass_loss(state: MasterState, interrupted: Collection[AssignedAttempt], *, is_independent: bool) -> None:
    """After the loss of a worker, excuse the recent losses that have turned out to be part of a mass loss.

    The first losses of a mass loss look isolated, so their tasks are checked again after each independent loss.
    """
    if is_independent:
        state.event_log.add_independent_loss(state.at_ms)
    since_ms = state.at_ms - MASS_LOSS_MS
    independent_count = sum(at_ms >= since_ms for at_ms in state.event_log.independent_losses_ms)
    if independent_count < _INDEPENDENT_LOSSES_MIN:
        return

    for job in state.active.values():
        # This many losses excuse any task, because no task ran on more than `losses_max` of the lost workers.
        sufficient_count = job.submit.rules.losses_max + _INDEPENDENT_LOSSES_MIN
        if is_independent and independent_count <= sufficient_count:
            tasks = [(name, partition) for name, stage_losses in job.losses.items() for partition in stage_losses]
        else:
            # Earlier tasks are already excused, and a full scan for each lost worker would take too long.
            job_attempts = (running.attempt for running in interrupted if running.attempt.job == job.submit.job)
            tasks = [(attempt.stage, attempt.partition) for attempt in job_attempts]

        for name, partition in tasks:
            stage = job.stage(name)
            assert stage is not None
            if stage.last_attempt[partition] < EXCUSED_ATTEMPTS_MAX:
                _excuse(job.losses[name][partition], independent_count=independent_count, since_ms=since_ms)


def _excuse(losses: list[WorkerLoss], *, independent_count: int, since_ms: int) -> None:
    """Excuse a task's recent losses, if enough of the recent independent losses did not involve the task."""
    recent = [position for position, loss in enumerate(losses) if loss.at_ms >= since_ms]
    involving_task = sum(losses[position].is_independent for position in recent)
    if independent_count - involving_task >= _INDEPENDENT_LOSSES_MIN:
        for position in recent:
            losses[position] = replace(losses[position], is_excused=True)


def fail_culprit(state: MasterState, attempt: AttemptId) -> None:
    job, stage = state.records_of(attempt)
    losses = job.losses_of(stage, attempt.partition)
    workers = ", ".join(list(dict.fromkeys(loss.worker for loss in losses))[:_WORKERS_NAMED_MAX])
    message = (
        f"task {attempt.stage}/{attempt.partition} was running each time a worker was lost ({len(losses)} times: "
        f"{workers}), the last time alone; it may use up its host's memory: lower worker.memory_bytes so that only the "
        "task fails, or raise attempt.losses_max"
    )
    if stage.spec.kind == TaskKind.RETRACT:
        access.fail_with_unknown_outcome(state, job, message)
    else:
        state.give_up_task(job, stage, JobError(EndCause.LOST_WORKER, message, str(attempt.task), str(attempt)))
