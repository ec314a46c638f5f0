"""Invariants of worker losses: they cost only what was lost, and a mass loss blames no task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from jobrunner.ids import JobId, SessionId, TaskId
from jobrunner.master.apply.lost_output import MASS_LOSS_MS
from jobrunner.master.state.commands import AnyCommand, Assign, CommandEntry, DropAttempts
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.client import Keeping
from jobrunner.protocol.values import EndCause
from tests.simulation.consensus.history import Broken

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld


class LossHistory:
    """A checker that sees the state before and after each entry."""

    def __init__(self, world: ControlWorld) -> None:
        self._world = world
        self._tasks: dict[SessionId, set[TaskId]] = {}  # This field and the next are as of before the entry.
        self._done: dict[JobId, int] = {}
        self._drained: set[SessionId] = set()  # Sessions that have ever been draining.
        self._losses: list[tuple[int, set[TaskId]]] = []  # The time of each loss, and the tasks of that worker.

    def before(self, state: MasterState, command: AnyCommand) -> None:
        self._tasks = {id: {one.attempt.task for one in held.values()} for id, held in state.attempts.items()}
        self._done = {id: _finished_tasks(job) for id, job in state.active.items()}
        self._drained.update(id for id, session in state.sessions.live.items() if state.sessions.is_draining(session))
        if isinstance(command, DropAttempts) and command.cause is EndCause.LOST_INPUT:
            for running in filter(None, map(state.assigned.by_token.get, command.tokens)):
                if not running.size.gpus and running.session not in self._drained:
                    raise Broken(f"{running.attempt} is restarted, although it could have waited for its input")

    def applied(self, state: MasterState, entry: CommandEntry) -> None:
        if isinstance(entry.command, Assign):
            self._mark(state, entry.command)
        ended = [tasks for id, tasks in self._tasks.items() if id not in state.sessions.live]
        if not ended:
            return
        self._losses += [(entry.at_ms, tasks) for tasks in ended]
        for id, job in state.active.items():
            has_checkpoint = job.submit.keeps is Keeping.CHECKPOINT and not job.exclusions.unreachable
            if has_checkpoint and _finished_tasks(job) < self._done[id]:
                raise Broken(f"{id} lost finished tasks with a worker, despite its checkpoint")
            self._check_blame(job, since_ms=entry.at_ms - MASS_LOSS_MS)

    def _check_blame(self, job: JobRecord, *, since_ms: int) -> None:
        losses_max = job.submit.rules.losses_max
        recent = [tasks for at_ms, tasks in self._losses if at_ms >= since_ms]
        for name, of_stage in job.losses.items():
            for partition, losses in of_stage.items():
                task = TaskId(job.submit.job, name, partition)
                excused = sum(loss.is_excused for loss in losses)
                if excused > losses_max:
                    raise Broken(f"{task} was excused {excused} times")
                if excused:
                    self._world.mark("loss excused")
                is_blamed = any(not loss.is_excused and loss.at_ms >= since_ms for loss in losses)
                is_mass_loss = sum(task not in tasks for tasks in recent) >= 2 and self._world.has_steady_clocks
                if is_blamed and is_mass_loss and excused < losses_max:
                    raise Broken(f"{task} is blamed for a mass loss")

    def _mark(self, state: MasterState, command: Assign) -> None:
        for placement in command.placements:
            job = state.active.get(placement.job)
            if job is None or placement.stage not in job.stages or placement.is_chained:
                continue
            stage = job.stages[placement.stage]
            if placement.partition in stage.running and placement.is_borrowing:
                self._world.mark("slot borrowed")
            if placement.partition in stage.running and not job.inputs_complete(stage):
                self._world.mark("reader assigned while maps rerun")


def _finished_tasks(job: JobRecord) -> int:
    return sum(stage.done for stage in job.stages.values())
