"""The behaviour, duration and failures of each kind of attempt in a simulated slot.

An attempt's steps are scheduled by the world rather than the agent, so a slot keeps running while its agent is paused,
and its messages queue up. Every failure that may count against a task is first recorded in the history.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.runtime.ipc import InputWanted
from jobrunner.master.state.tasks import DIGEST_MASK
from jobrunner.protocol import map_outputs
from jobrunner.protocol.values import OUTPUT_PATH, EndCause, OutputFile, PartitionWeight, TaskKind, Weights
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOffer,
    CommitTaskResult,
    Ended,
    LossKind,
    MapOutputs,
    MapResult,
    OutputPlace,
    OutputResult,
    Start,
    Winners,
    combine_digests,
)
from jobrunner.support.errors import CorruptData, StorageFailed
from jobrunner.support.ids import AttemptId, Token
from jobrunner.support.spec.column_types import merge_schemas
from tests.simulation.cluster.balanced import weights_of
from tests.simulation.cluster.faults import Sickness
from tests.simulation.consensus.world import MS

if TYPE_CHECKING:
    from tests.simulation.cluster.outputs import Outputs
    from tests.simulation.cluster.worker import SimWorker, Slot

EXITS = (EndCause.SIGNAL, EndCause.EXITED, EndCause.MEMORY)
RAISES = (EndCause.EXCEPTION, EndCause.EXCEPTION, EndCause.STORAGE)


class Run:
    """One attempt in a slot."""

    def __init__(self, worker: SimWorker, slot: Slot, start: Start, responses: list[msgspec.Struct | None]) -> None:
        self._worker, self._slot, self._start, self._answers = worker, slot, start, responses
        self._digests: list[int] = []  # Covers the edges read so far.
        # This field and the next three describe the current edge.
        self._outputs_seen: MapOutputs
        self._maps = range(0)
        self._fetched: dict[int, int] = {}  # The digest of each block that was read.
        self._lost: dict[AttemptId, LossKind] = {}
        self._world = worker.world
        self._life = worker.life
        self.token = start.token
        self.stage = (start.attempt.job, start.attempt.stage)
        self.is_step = start.kind not in (TaskKind.MAP, TaskKind.REDUCE)

    def begin(self) -> None:
        kind, attempt = self._start.kind, self._start.attempt
        self._began_us = self._world.now_us
        world = self._world
        world.control.began(self._start)
        if self._is_denied(EndCause.NO_ACCESS, self._start.check or 0) or (not self.is_step and self._fails()):
            return

        self._count_expensive_work()
        is_affected = self._meets_sickness()
        self._worker.sick_attempts += is_affected
        if is_affected and self._worker.sickness is not Sickness.SLOW:
            self._after(MS, lambda: self._raise(EndCause.EXCEPTION))
        elif world.hosts.is_deadly(attempt):
            self._after(world.task_us(), self._kill_worker)
        elif self._start.earlier is not None:
            self._after(world.task_us(), self._copy)
        elif kind is TaskKind.MAP and not self._start.inputs:
            self._after(world.task_us(is_map=True), self._map)
        elif not self.is_step:
            self._after(world.task_us() // 2, self._read_edge)
        else:
            steps: dict[TaskKind, Callable[[], str]] = {
                TaskKind.SETUP: lambda: self._outputs.set_up(attempt.job),
                TaskKind.RETRACT: lambda: self._outputs.retract(attempt.job),
                TaskKind.CLEANUP: lambda: self._outputs.clean_up(attempt.job),
            }
            if kind is TaskKind.PUBLISH:
                self._after(world.step_us(), self._move_old)
            else:
                self._after(world.step_us(), lambda: self._step(steps[kind]))

    def _count_expensive_work(self) -> None:
        stage = self._world.job(self._start.attempt.job).stage(self._start.attempt.stage)
        if stage is not None and stage.is_expensive and self._start.earlier is None:
            self._world.expensive_attempts[stage.name] += 1
            self._world.model_loads[stage.name] += self._slot.model != stage.name
            self._slot.model = stage.name

    @property
    def _outputs(self) -> Outputs:
        return self._world.outputs.at(self._worker.name)

    def _after(self, delay_us: int, event: Callable[[], None]) -> None:
        """Schedule the slot's next step."""

        def run() -> None:
            if self._slot.alive and self._slot.run is self:
                event()

        slowdown = 10 if self._worker.sickness is Sickness.SLOW else 1
        self._world.at(slowdown * delay_us, run)

    def _say(self, event: Callable[[], None]) -> None:
        """Send a message to the agent, if it is still the incarnation that started this slot."""
        worker, slot = self._worker, self._slot
        if worker.running and worker.life == self._life:
            slot.told.append(event)
            worker.later(self._world.rng.randint(10, MS), slot.hear)

    def _ended(self, report: Ended) -> None:
        worker = self._worker
        if isinstance(report, MapResult) and worker.disk_bytes and worker.used_bytes > worker.disk_bytes:
            del worker.blocks[self.token]
            self._charge(EndCause.STORAGE)
            free_bytes = worker.disk_bytes - worker.used_bytes
            report = AttemptFailure(report.attempt, self.token, EndCause.STORAGE, "no space", free_bytes=free_bytes)
        self._slot.run, self._slot.failed = None, isinstance(report, AttemptFailure)
        if isinstance(report, MapResult) and self._world.job(report.attempt.job).has_checkpoint:
            self._world.checkpoint[report.token] = report.digest
        report = msgspec.structs.replace(report, ran_ms=(self._world.now_us - self._began_us) // 1_000)
        self._say(lambda: self._worker.perform(self._worker.core.ended(report)))

    # --- failures ----------------------------------------------------------------------------------------------------

    def _meets_sickness(self) -> bool:
        match self._worker.sickness:
            case Sickness.FAILS_GPU_TASKS:
                return bool(self._slot.gpus)
            case Sickness.ONE_BAD_GPU:
                return "0" in self._slot.gpus
            case sickness:
                return sickness is not None

    def _fails(self) -> bool:
        """Possibly inject a task failure. Return whether one was injected."""
        world, rng = self._world, self._world.rng
        if rng.random() >= world.faults.failures:
            return False
        fate = rng.random()
        if fate < 0.1:
            # It hangs until the agent times it out.
            self._charge(EndCause.TIMEOUT)
        elif fate < 0.2:
            self._after(world.task_us(), lambda: self._raise(rng.choice((EndCause.FATAL, EndCause.INPUT_CHANGED))))
        elif fate < 0.6:
            cause = rng.choice(EXITS)
            self._after(world.task_us(), lambda: self._exit(cause))
        else:
            self._after(world.task_us(), lambda: self._raise(rng.choice(RAISES)))
        return True

    def _is_denied(self, cause: EndCause, paths: int) -> bool:
        """Check paths, and end the attempt if this host cannot access one."""
        start = self._start
        denials = self._world.hosts.denials(self._worker.name, start.attempt.job, paths)
        if denials:
            self._ended(AttemptFailure(start.attempt, start.token, cause, "no access", denials=denials))
        return bool(denials)

    def _kill_worker(self) -> None:
        if self._worker.running and self._worker.life == self._life:
            self._world.mark("worker killed by its task")
            self._world.crash_worker(self._worker)

    def _charge(self, cause: EndCause) -> None:
        self._world.control.injected(self._start.attempt, self._start.token, cause)

    def _raise(self, cause: EndCause) -> None:
        self._charge(cause)
        attempt = self._start.attempt
        failure = AttemptFailure(attempt, self._start.token, cause, f"it failed, try {attempt.attempt}")
        if cause is EndCause.STORAGE and self._world.has_low_disk(self._worker):
            failure = msgspec.structs.replace(failure, free_bytes=0)
        self._ended(failure)

    def _exit(self, cause: EndCause) -> None:
        self._charge(cause)
        self._slot.run, self._slot.failed = None, True
        self._say(lambda: self._worker.slot_exits(self._slot.number, cause))

    # --- map and reduce ----------------------------------------------------------------------------------------------

    def _map(self, input_digest: int = 0) -> None:
        start, world, job = self._start, self._world, self._world.job(self._start.attempt.job)
        stage = job.stage(start.attempt.stage)
        assert stage is not None
        split = stage.first_split + start.attempt.partition
        if not world.hosts.sees_split(self._worker.name, job.id, split):
            if not self._is_denied(EndCause.INPUT_CHANGED, 2 << split):
                self._raise(EndCause.INPUT_CHANGED)
            return

        if stage.final or stage.edges:
            (self._seal if stage.final else self._leave)(input_digest)
            return

        digest = job.digest(split, start.token, world.rng)
        rows, size = (1, 10) if digest else (0, 0)
        if not digest:
            world.mark("map output of no bytes")
        self._worker.blocks[start.token] = BlockOffer(start.attempt, start.token, digest, rows, size)
        weights = Weights((PartitionWeight(0, size, rows),)) if job.split and size else None
        if job.is_balanced:
            weights = weights_of(start.attempt, job.reduces)
        self._ended(MapResult(start.attempt, start.token, digest, rows, size, {"maps": 1}, weights=weights))

    def _copy(self) -> None:
        """Take over the output of a draining worker."""
        attempt, earlier, world = self._start.attempt, self._start.earlier, self._world
        assert earlier is not None
        source = world.workers[earlier.address]
        block = source.blocks.get(earlier.token)
        if block is None or not world.reaches(self._worker, source) or world.rng.random() < world.faults.corruption:
            self._ended(AttemptFailure(attempt, self.token, EndCause.LOST_INPUT, "the output cannot be copied"))
            return
        world.mark("output handed over")
        self._worker.blocks[self.token] = msgspec.structs.replace(block, attempt=attempt, token=self.token)
        self._ended(MapResult(attempt, self.token, block.digest, block.rows, block.bytes, {}, block.input_digest))

    def _leave(self, input_digest: int) -> None:
        """Write the output that the next step reads."""
        start, attempt = self._start, self._start.attempt
        self._world.mark("output left for the next step")
        job = self._world.job(attempt.job)
        digest = job.made(attempt.stage, attempt.partition, input_digest)
        self._worker.blocks[start.token] = BlockOffer(attempt, start.token, digest, 1, 10, input_digest=input_digest)
        weights = None
        if job.is_balanced:
            weights = weights_of(attempt, job.reduces)
        self._ended(MapResult(attempt, start.token, digest, 1, 10, {}, input_digest, weights))

    def _read_edge(self) -> None:
        """Start to fetch the next edge. After the last one, run the task."""
        start = self._start
        if len(self._digests) < len(start.inputs):
            share = start.inputs[len(self._digests)].share
            outputs = self._answers[len(self._digests)]
            assert isinstance(outputs, MapOutputs)
            self._outputs_seen = outputs
            self._maps = range(share.first, share.last) if share else range(len(outputs.owner))
            self._fetched = {}
            self._lost = {}
            self._world.crash_source(self._worker, outputs)
            self._read(list(self._maps))
            return
        stage = self._world.job(start.attempt.job).stage(start.attempt.stage)
        assert stage is not None
        done = self._map if stage.reads_splits else self._seal if stage.final else self._leave
        self._after(self._world.task_us() // 2, lambda: done(combine_digests(self._digests)))

    def _read(self, maps: list[int]) -> None:
        """Try to fetch these maps' outputs one at a time, as `fetch_runs` does."""
        if not maps:
            self._end_round()
            return

        number = maps[0]
        outputs = self._outputs_seen
        stage = self._start.inputs[len(self._digests)].stage
        attempt = AttemptId(self._start.attempt.job, stage, number, outputs.attempt[number])
        owner = outputs.owners[outputs.owner[number]]
        token = Token(outputs.token[number])

        found: int | LossKind | None = None
        if owner.place is OutputPlace.WORKER:
            found = self._read_block(self._world.worker_of(owner.directory), attempt, token)
        delay_us = 30 * MS if found is LossKind.UNREACHABLE else self._world.rng.randint(100, 2 * MS)
        has_failed = isinstance(found, LossKind)
        if owner.place is OutputPlace.CHECKPOINT or (has_failed and self._world.job(attempt.job).has_checkpoint):
            found = self._read_checkpoint(attempt, token, otherwise=found or LossKind.CORRUPT)

        if isinstance(found, LossKind):
            self._lost[attempt] = found
        elif found is not None:
            self._fetched[number] = found
        self._after(delay_us, lambda: self._read(maps[1:]))

    def _read_block(self, source: SimWorker, attempt: AttemptId, token: Token) -> int | LossKind:
        """Return the digest of a block on a worker, or the reason why it cannot be read."""
        if not self._world.reaches(self._worker, source):
            self._world.hosts.hinder(attempt.job, self._worker.name, source.name)
            return LossKind.UNREACHABLE
        block = source.blocks.get(token)
        if block is None:
            return LossKind.MISSING
        if self._world.rng.random() < self._world.faults.corruption:
            self._world.control.damaged(attempt)
            return LossKind.CORRUPT
        assert block.attempt == attempt, (block, attempt)
        return block.digest

    def _read_checkpoint(self, attempt: AttemptId, token: Token, *, otherwise: int | LossKind) -> int | LossKind:
        if self._world.rng.random() < self._world.faults.corruption:
            self._world.control.damaged(attempt)
            return otherwise
        self._world.mark("block read from a checkpoint")
        return self._world.checkpoint[token]

    def _end_round(self) -> None:
        """Finish the edge, or else wait for what is missing."""
        missing = [number for number in self._maps if number not in self._fetched]
        if not missing:
            claimed = sum(self._outputs_seen.digest[number] for number in self._maps) & DIGEST_MASK
            if claimed != sum(self._fetched.values()) & DIGEST_MASK:
                self._world.control.mixed(self.token)
            self._digests.append(claimed)
            self._read_edge()
            return
        kind = next((kind for kind in LossKind if kind in self._lost.values()), LossKind.MISSING)
        lost = [attempt for attempt, found in self._lost.items() if found is kind]
        stage = self._start.inputs[len(self._digests)].stage
        wanted = InputWanted(self.token, stage, missing, lost, kind)
        self._slot.is_waiting = True
        self._say(lambda: self._worker.wait_for_input(self._start, wanted))

    def resume(self, outputs: MapOutputs) -> None:
        """Continue to fetch with newer locations."""
        self._slot.is_waiting = False
        if map_outputs.replaced_outputs(self._outputs_seen, outputs, self._maps):
            self._world.mark("waiting reader found replaced output")
            self._ended(AttemptFailure(self._start.attempt, self.token, EndCause.LOST_INPUT, "map output was replaced"))
            return
        if self._fetched:
            self._world.mark("reader resumed with its blocks")
        self._outputs_seen = outputs
        self._lost = {}
        self._read([number for number in self._maps if number not in self._fetched])

    def _seal(self, input_digest: int) -> None:
        start, job = self._start, self._world.job(self._start.attempt.job)
        stage, partition = job.stage(start.attempt.stage), job.output_partition(start.attempt)
        assert stage is not None
        if not self._outputs.stage(msgspec.structs.replace(start.attempt, partition=partition), start.token):
            if not self._is_denied(EndCause.STORAGE, 1 << OUTPUT_PATH):
                self._world.control.no_stage(start.attempt)
                self._raise(EndCause.STORAGE)
            return
        schema = job.schema_of(stage.output, partition)
        file = OutputFile(stage.output, f"part-{partition}", input_digest % 97, start.token, "crc32:0")
        files = [msgspec.structs.replace(file, schema=merge_schemas(start.schema, schema) or "")]
        self._ended(OutputResult(start.attempt, start.token, files, input_digest, {"parts": 1}))

    # --- commit steps ------------------------------------------------------------------------------------------------

    def _move_old(self) -> None:
        job, winners = self._world.job(self._start.attempt.job), self._answers[0]
        assert isinstance(winners, Winners)
        if self._world.rng.random() < self._world.faults.refusals:
            self._world.mark("publication refused")
            self._step(lambda: "refused")
            return
        outcome = self._try(lambda: self._outputs.move_old(job.id, job.output, winners, replace=job.replace))
        if outcome == "refused":
            self._world.mark("foreign output at the path")
            self._step(lambda: "refused")
        elif outcome:
            self._after(self._world.step_us(), lambda: self._step(self._publish))

    def _try(self, step: Callable[[], str]) -> str:
        """Return the outcome of a commit step, or "" if the step has failed the attempt."""
        try:
            return step()
        except StorageFailed, CorruptData:
            if not self._is_denied(EndCause.STORAGE, 1 << OUTPUT_PATH):
                self._raise(EndCause.STORAGE)
            return ""

    def _publish(self) -> str:
        assert isinstance(self._answers[0], Winners)
        job = self._world.job(self._start.attempt.job)
        return self._outputs.publish(job.id, job.output, self._answers[0])

    def _step(self, step: Callable[[], str]) -> None:
        world, start = self._world, self._start
        if not (outcome := self._try(step)):
            return
        if not (self._worker.running and self._worker.life == self._life):
            world.mark("step of a dead worker")
        world.note(f"{self._worker.name}: {start.attempt}: {outcome}")
        self._after(
            world.rng.randint(0, 5 * MS), lambda: self._ended(CommitTaskResult(start.attempt, start.token, outcome))
        )
