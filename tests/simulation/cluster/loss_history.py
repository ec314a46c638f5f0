"""Invariants of worker losses: they cost only what was lost, readers learn of them, and no innocent task is blamed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from jobrunner.master.apply.worker_blame import EXCUSED_ATTEMPTS_MAX, MASS_LOSS_MS
from jobrunner.master.state.commands import AnyCommand, Assign, CommandEntry, DropAttempts, LeaveSession
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import DELETED, AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.client import WorkRetention
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import MapOutputs, OutputPlace
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, TaskId, Token
from tests.simulation.consensus.history import Broken

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld


# The worker and the token of an output. None: no worker has it.
Location = tuple[SessionId, int] | None


class _Loss(msgspec.Struct, frozen=True):
    """A lost worker. A suspect is a task that has been interrupted `losses_max` times."""

    at_ms: int
    tasks: set[TaskId]  # Including queued ones.
    had_suspect: bool  # Even if that was only queued.
    ran_suspect: bool  # Certainly.


class LossHistory:
    """A checker that sees the state before and after each entry."""

    def __init__(self, world: ControlWorld) -> None:
        self._world = world
        self._if_lost: dict[SessionId, _Loss] = {}  # This field and the next two are as of before the entry.
        self._done: dict[JobId, int] = {}
        self._counted = 0
        self._drained: set[SessionId] = set()  # Sessions that have ever been draining.
        self._losses: list[_Loss] = []
        self._needed: set[SessionId] = set()  # Sessions that a job has needed ever since they began to drain.
        self._could_not_lend: set[JobId] = set()
        self._locations: dict[tuple[JobId, StageName, int], dict[int, Location]] = {}  # By version, then by task.
        self._deleted: set[int] = set()  # The tokens of outputs that the log has deleted.

    def before(self, state: MasterState, command: AnyCommand) -> None:
        self._if_lost = {id: _loss_of(state, id) for id in state.assigned.by_session}
        self._done = {id: _finished_tasks(job) for id, job in state.active.items()}
        self._counted = _counted_losses(state)
        self._drained.update(id for id, session in state.sessions.live.items() if state.sessions.is_draining(session))
        self._could_not_lend.update(id for id, job in state.active.items() if not job.may_lend())
        if isinstance(command, DropAttempts) and command.cause is EndCause.LOST_INPUT:
            for running in filter(None, map(state.assigned.by_token.get, command.tokens)):
                if self._should_wait(state, running):
                    raise Broken(f"{running.attempt} is restarted, although it could have waited for its input")

    def _should_wait(self, state: MasterState, running: AssignedAttempt) -> bool:
        """Return whether an attempt whose input is lost has fetched data to keep, and can lend its slots meanwhile."""
        _, stage = state.records_of(running.attempt)
        reads_one_task = stage.index.inlet is not None
        can_lend = running.attempt.job not in self._could_not_lend and running.session not in self._drained
        return can_lend and not reads_one_task

    def applied(self, state: MasterState, entry: CommandEntry) -> None:
        if isinstance(entry.command, Assign):
            self._mark(state, entry.command)
        self._record_locations(state)
        self._record_needs(state)
        self._record_deletions(state)
        if isinstance(entry.command, LeaveSession) and _counted_losses(state) > self._counted:
            raise Broken(f"a task is blamed for the announced loss of session {entry.command.session}")
        ended = [loss for id, loss in self._if_lost.items() if id not in state.sessions.live]
        if not ended:
            return
        self._losses += [msgspec.structs.replace(loss, at_ms=entry.at_ms) for loss in ended]
        for id, job in state.active.items():
            has_checkpoint = job.submit.keeps is WorkRetention.CHECKPOINT and not job.exclusions.unreachable
            if has_checkpoint and _finished_tasks(job) < self._done[id]:
                raise Broken(f"{id} lost finished tasks with a worker, despite its checkpoint")
            self._check_versions(state, job)
            if self._world.has_steady_clocks:
                self._check_blame(job, now_ms=entry.at_ms)

    def located(self, job: JobId, stage: StageName, outputs: MapOutputs) -> None:
        """Check a worker's copy of a stage's locations. A worker may have been lost since that version began."""
        for partition, location in self._locations.get((job, stage, outputs.version), {}).items():
            owner = outputs.owners[outputs.owner[partition]]
            if owner.place is OutputPlace.WORKER and (owner.session, outputs.token[partition]) != location:
                raise Broken(f"{job}/{stage}/{partition}: stale location in version {outputs.version}")

    def discarded(self, attempt: AttemptId, token: Token) -> None:
        """Check that a worker deletes only the block files that the log has deleted."""
        if token not in self._deleted:
            raise Broken(f"the output of {attempt} is discarded, but the masters count on it")
        self._world.mark("output deleted")

    def drained(self, session: SessionId) -> None:
        """Check the leader's response that a stopping worker may leave."""
        if session in self._needed:
            raise Broken(f"session {session} is told that it has drained, although a job needs it")

    def _record_deletions(self, state: MasterState) -> None:
        for job in state.active.values():
            for stage in job.stages.values():
                for partition in stage.recorded_at(DELETED):
                    self._deleted.add(stage.done_token[partition])
                    if partition in stage.running:
                        self._world.mark("deleted output recomputed")

    def _record_locations(self, state: MasterState) -> None:
        for id, job in state.active.items():
            for name, stage in job.stages.items():
                key = (id, name, stage.version)
                if key not in self._locations:
                    self._locations[key] = _needed_locations(state, job, stage)

    def _check_versions(self, state: MasterState, job: JobRecord) -> None:
        """Check that a loss starts a new version. Otherwise workers would keep their copies."""
        for name, stage in job.stages.items():
            known = self._locations[job.submit.job, name, stage.version]
            for partition, location in _needed_locations(state, job, stage).items():
                if known.get(partition, location) != location:
                    raise Broken(f"{job.submit.job}/{name}/{partition}: stale location in version {stage.version}")

    def _record_needs(self, state: MasterState) -> None:
        draining = {id for id, session in state.sessions.live.items() if state.sessions.is_draining(session)}
        self._needed |= draining - self._drained
        self._needed = {id for id in self._needed & draining if _is_needed(state, id)}

    def _check_blame(self, job: JobRecord, *, now_ms: int) -> None:
        since_ms = now_ms - MASS_LOSS_MS
        recent = [loss for loss in self._losses if loss.at_ms >= since_ms]
        for name, of_stage in job.losses.items():
            stage = job.stage(name)
            assert stage is not None
            for partition, losses in of_stage.items():
                task = TaskId(job.submit.job, name, partition)
                if any(loss.is_excused and loss.at_ms == now_ms for loss in losses):
                    self._world.mark("loss excused")
                    if sum(not loss.ran_suspect for loss in recent) < 2:
                        raise Broken(f"{task} is excused only by suspects")
                is_blamed = any(not loss.is_excused and loss.at_ms >= since_ms for loss in losses)
                independent = sum(task not in loss.tasks and not loss.had_suspect for loss in recent)
                if is_blamed and independent >= 2 and stage.last_attempt[partition] < EXCUSED_ATTEMPTS_MAX:
                    raise Broken(f"{task} is blamed for a mass loss")

    def _mark(self, state: MasterState, command: Assign) -> None:
        for placement in command.placements:
            job = state.active.get(placement.job)
            if job is None or placement.stage not in job.stages:
                continue
            stage = job.stages[placement.stage]
            if placement.partition in stage.running and job.incomplete_parents(stage):
                self._world.mark("reader assigned while maps rerun")
            inlet = stage.index.inlet
            if placement.partition in stage.running and inlet and not job.stages[inlet.producer].was_complete:
                self._world.mark("stages overlapped")


def _loss_of(state: MasterState, session: SessionId) -> _Loss:
    """Describe the loss of a worker, as it would be now."""
    held = state.assigned.by_session[session].values()
    suspects = {one.token for one in held if _is_suspect(state.jobs[one.attempt.job], one.attempt.task)}
    running = suspects.difference(state.assigned.queued.get(session, ()))
    return _Loss(
        at_ms=state.at_ms,
        tasks={one.attempt.task for one in held},
        had_suspect=bool(suspects),
        ran_suspect=bool(running) and not any(one.is_borrowing for one in held),
    )


def _is_suspect(job: JobRecord, task: TaskId) -> bool:
    return len(job.losses.get(task.stage, {}).get(task.partition, ())) >= job.submit.rules.losses_max


def _counted_losses(state: MasterState) -> int:
    of_tasks = (losses for job in state.active.values() for stage in job.losses.values() for losses in stage.values())
    return sum(not loss.is_excused for losses in of_tasks for loss in losses)


def _needed_locations(state: MasterState, job: JobRecord, stage: StageRecord) -> dict[int, Location]:
    if job.phase != JobPhase.RUNNING or stage.spec.final:
        return {}
    needed = job.needed_outputs(stage.spec.name, list(range(len(stage.state))))
    return {partition: _location(state, stage, partition) for partition in needed}


def _location(state: MasterState, stage: StageRecord, partition: int) -> Location:
    owner = SessionId(stage.owner[partition])
    if stage.state_of(partition) == TaskState.DONE and owner in state.sessions.live:
        return owner, stage.done_token[partition]
    return None


def _is_needed(state: MasterState, session: SessionId) -> bool:
    """Return whether a worker has attempts, or the only copy of output that another worker could read."""
    if state.assigned.by_session[session]:
        return True
    running = [job for job in state.active.values() if job.phase == JobPhase.RUNNING]
    return any(
        job.needed_outputs(name, stage.outputs_at(session))
        for job in running
        if job.submit.keeps is not WorkRetention.CHECKPOINT
        for name, stage in job.stages.items()
    )


def _finished_tasks(job: JobRecord) -> int:
    return sum(stage.done for stage in job.stages.values())
