"""The handover of a draining worker's map output. Its tasks are reopened, and their next attempts copy the output.

The tasks of a final stage are "moving" in the same way while their parts are converted (see output_schemas.py).
"""

from collections.abc import Iterator

from jobrunner.master.apply.lost_output import cancel_move, reopen, rerun, rerun_inputs
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.client import WorkRetention
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import EarlierAttempt
from jobrunner.support.ids import SessionId, Token


def movable_outputs(state: MasterState, session: SessionId) -> Iterator[tuple[JobRecord, StageRecord, list[int]]]:
    """Yield the needed outputs that a draining worker can hand over. Checkpointed outputs need no handover."""
    for job in state.active.values():
        is_kept_on_workers = job.submit.keeps is WorkRetention.WORKERS
        if not is_kept_on_workers or job.phase != JobPhase.RUNNING or not _can_move(state, job):
            continue
        for stage in job.stages.values():
            if needed := job.needed_outputs(stage.spec.name, stage.outputs_at(session)):
                yield job, stage, needed


def _can_move(state: MasterState, job: JobRecord) -> bool:
    """Return whether a worker that is not draining may run all of the job's tasks, and so can copy their output."""
    excluded = {*job.exclusions.denied, *job.exclusions.cut_off, *job.exclusions.unreachable}
    sessions = state.sessions
    return any(worker.id not in excluded and not sessions.is_draining(worker) for worker in sessions.live.values())


def hand_over(state: MasterState, session: SessionId) -> None:
    """Reopen the tasks whose output is on a draining worker. They become "moving": their next attempts copy it."""
    for job, stage, partitions in movable_outputs(state, session):
        # Unlike `rerun`, do not recompute the tasks' inputs, which copying does not need. The draining worker remains
        # the owner until the copy is accepted. Otherwise it would appear drained and could exit with the only copy.
        reopen(state, job, stage, partitions, event="output moving")
        stage.moving.update(dict.fromkeys(partitions))
        cause = f"{len(partitions)} outputs of {stage.spec.name} are copied to other workers"
        job.add_event(state.at_ms, "worker draining", cause=cause, worker=state.describe_worker(session))


def earlier_attempt(state: MasterState, stage: StageRecord, partition: int) -> EarlierAttempt | None:
    """Return the attempt whose output a moving task copies, or None for any other task."""
    if partition not in stage.moving:
        return None
    if stage.spec.final:
        return stage.moving[partition]
    address = state.address_of(SessionId(stage.owner[partition]))
    return EarlierAttempt(Token(stage.done_token[partition]), address)


def copy_failed(state: MasterState, job: JobRecord, stage: StageRecord, partition: int) -> None:
    """Recompute the output of a moving task, if it is still needed."""
    if stage.spec.final:
        del stage.moving[partition]
        for running in stage.attempts_of(partition):
            state.drop_attempt(running, EndCause.LOST_INPUT, "the parts that it was to convert are lost")
        rerun_inputs(state, job, stage, [partition])
        job.version += 1
        return

    # Recomputing needs the task's input, which copying did not, and that input may have been lost. Although the task is
    # already open, pass it through `rerun`, which also reopens the upstream tasks.
    cancel_move(state, job, stage, partition)
    rerun(state, job, stage, job.needed_outputs(stage.spec.name, [partition]))
