"""A simulated worker: the real `AttemptTable` in a small shell that models `agent.py` and `master_session.py`.

Its block files survive process restarts. Slots run independently, so they can modify the shared file system while the
agent is paused, and sometimes after it has died.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.runtime.ipc import InputWanted
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.map_outputs import MapOutputsReader, is_worth_fetching
from jobrunner.protocol.messages import LeaderChanged
from jobrunner.protocol.values import Capacity, EndCause, HostInfo, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOffer,
    DrainSession,
    GetMapOutputs,
    GetWinners,
    Instruct,
    LeaveCluster,
    LossKind,
    MapOutputs,
    MapOutputsPart,
    OfferBlocks,
    OfferResponse,
    Preload,
    RegisterWorker,
    Registration,
    Report,
    ReportLostOutput,
    ReportResponse,
    Start,
    WorkerHeartbeat,
    WorkerHeartbeatAck,
)
from jobrunner.support.errors import JobEnded, JobrunnerError, SessionEnded, UnknownJob
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core import attempts as core
from jobrunner.worker.core.attempts import requests_of
from tests.simulation.cluster.client import GIB
from tests.simulation.cluster.faults import Sickness
from tests.simulation.cluster.network import Actor, Caller
from tests.simulation.cluster.tasks import Run
from tests.simulation.consensus.world import MS

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld

AGENT_TICK_US = 100 * MS
RETRY_US = 50 * MS

# The size of the block files above which a small disk is running low.
LOW_DISK_BYTES = 20


@dataclass(eq=False)
class Slot:
    """A child process that runs attempts in order until one fails."""

    number: int
    alive: bool = True
    killed: bool = False  # It is about to exit.
    width: int = 0
    gpus: tuple[str, ...] = ()
    model: StageName | None = None  # The expensive stage that it ran last. It has room for only one model.
    run: Run | None = None
    failed: bool = False
    is_waiting: bool = False  # Its attempt waits for input.
    has_unread: bool = False  # It was sent an attempt after it had died.
    told: deque[Callable[[], None]] = field(default_factory=deque)  # Messages that the agent has not read.

    def give(self, run: Run) -> None:
        assert self.run is None and not (self.failed or self.killed), f"slot {self.number} is not idle"
        if self.alive:
            self.run = run
            run.begin()
        else:
            self.has_unread = True

    def hear(self) -> None:
        """Deliver the slot's pending messages to the agent."""
        while self.told:
            self.told.popleft()()


class SimWorker(Actor):
    def __init__(self, world: ControlWorld, name: str, number: int) -> None:
        super().__init__(world, name)
        self.number = number
        self.sickness: Sickness | None = None
        self.sick_attempts = 0  # The attempts that its sickness has affected.
        self.blocks: dict[Token, BlockOffer] = {}  # The disk.
        self.disk_bytes: int | None = None  # Its size, if an attempt can fill it.
        self._forgotten: set[JobId] = set()
        self._disks = 0  # Number of disks lost.

    @property
    def directory(self) -> str:
        """The directory uuid, which changes with each disk. The world looks workers up by it."""
        return f"{self.name}.{self._disks}"

    @property
    def used_bytes(self) -> int:
        return sum(block.bytes for block in self.blocks.values())

    def lose_disk(self) -> None:
        self.blocks.clear()
        self._disks += 1

    # --- the process -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.begin()
        rng = self.world.rng
        self.slots_max = rng.randint(1, 3)
        self.gathers = rng.random() < 0.7  # Batch reports, as a real worker does.
        if self.number < self.world.large_workers:
            self.slots_max = 3  # Some jobs fit nowhere else.
        self.gpus = ("0", "1") if self.number < self.world.large_workers else ("0",)[: self.number % 2]
        self.core = core.AttemptTable(self.slots_max, slot_attempts_max=rng.choice((2, 1000)), gpus=self.gpus)

        self.caller = Caller(self)
        self.slots: dict[int, Slot] = {}
        self._answers: dict[GetMapOutputs | GetWinners, msgspec.Struct] = {}
        self._readers: dict[tuple[JobId, StageName], MapOutputsReader] = {}
        self._located: dict[Token, MapOutputs] = {}  # For attempts that were woken.
        self._early: deque[Instruct] = deque(maxlen=64)
        self._lost: deque[tuple[AttemptId, list[AttemptId], LossKind]] = deque()
        self._todo: deque[todo.Action] = deque()
        self._asking = False  # A report or a preceding request is in flight.
        self._beats = 0  # Generation of the current heartbeat loop; 0 if there is none.
        self._lines = 0
        self.woke_us = -1
        self.is_stopping = False

        self.world.note(f"{self.name} starts")
        self._tick()
        self._register()

    def crash(self, *, power: bool) -> None:
        """Kill the agent and its children. An in-flight commit step may still complete."""
        self.end()
        for slot in self.slots.values():
            slot.alive = slot.run is not None and slot.run.is_step and self.world.rng.random() < 0.3
        if power:
            for token in [token for token in self.blocks if self.world.rng.random() < 0.3]:
                del self.blocks[token]
        self.world.note(f"{self.name} crashes")

    def terminate(self, *, grace_us: int, exited: Callable[[], None]) -> None:
        """Drain until no job needs this worker or the time is up. Then leave the cluster and exit."""
        if self.is_stopping or not self.core.session:
            return
        self.is_stopping = True
        session = self.core.session
        ttl_us = self.world.cluster_settings.session.ttl_ms * MS
        is_leaving = False

        def exit_process(_: object) -> None:
            self.crash(power=False)
            exited()

        def leave(why: str) -> None:
            nonlocal is_leaving
            if not is_leaving:
                is_leaving = True
                self.world.mark(f"worker left: {why}")
                self.caller.ask(LeaveCluster(session), exit_process, exit_process, for_us=ttl_us)

        def poll() -> None:
            if not is_leaving:
                self.caller.ask(DrainSession(session), answered, lambda error: leave("no leader"), for_us=ttl_us)

        def answered(left: msgspec.Struct) -> None:
            assert isinstance(left, DrainStatus), left
            if left.drained:
                self.world.control.losses.drained(session)
                leave("drained")
            else:
                self.later(RETRY_US, poll)

        self.later(grace_us, lambda: leave("out of time"))
        poll()

    def wake(self) -> None:
        self.woke_us = self.world.now_us
        super().wake()

    def _tick(self) -> None:
        self.perform(self.core.tick(self.world.local_us(self.name) / 1_000_000))
        self.later(AGENT_TICK_US, self._tick)

    # --- the session -------------------------------------------------------------------------------------------------

    def _register(self) -> None:
        found = [self.blocks[token] for token in sorted(self.blocks)]
        hello = RegisterWorker(
            self.directory, f"{self.name}-{self.life}", self.number, self.name, self.life,
            HostInfo(self.name, "boot", "pids"), self.slots_max,
            Capacity(1_000 * self.slots_max, GIB * self.slots_max, len(self.gpus)),
        )  # fmt: skip
        self.caller.ask(hello, lambda answer: self._registered(answer, found), self._not_possible)

    def _registered(self, answer: msgspec.Struct, found: list[BlockOffer]) -> None:
        assert isinstance(answer, Registration), answer
        self.core.registered(answer.session, answer.epoch)
        early = list(self._early)
        self._early.clear()
        for message in early:
            self.perform(self.core.instruct(message))
        if found:
            self._offer(found)
        else:
            self._settle(set())

    def _settle(self, kept: set[JobId]) -> None:
        """After the block offers, report the previous session's results, forget the rest, and go live."""
        self._asking = False
        self._report()
        session = self.core.session

        def settled() -> None:
            if session != self.core.session:
                return
            if self.core.reports(1):
                self.later(MS, settled)
                return
            for job in {block.attempt.job: None for block in self.blocks.values() if block.attempt.job not in kept}:
                self._forget(job)
            self._wake_heartbeat()

        settled()

    def _not_possible(self, error: JobrunnerError) -> None:
        raise AssertionError(f"{self.name}: {type(error).__name__}: {error}")

    def _heartbeat(self, number: int) -> None:
        """Run the session's single heartbeat loop. A wake-up triggers the next heartbeat immediately."""
        if number != self._beats:
            return
        beat = WorkerHeartbeat(self.core.session, self.core.epoch, self.core.sequence, self.core.held())
        if self.disk_bytes or self.world.has_low_disk(self):
            low_bytes = self.disk_bytes * 3 // 4 if self.disk_bytes else LOW_DISK_BYTES
            beat = msgspec.structs.replace(beat, lacking_bytes=max(0, self.used_bytes - low_bytes))
        beat_us = self.world.cluster_settings.session.heartbeat_ms * MS

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, WorkerHeartbeatAck)
            self.core.leader(answer.epoch)
            self.later(beat_us, lambda: self._heartbeat(number))

        def refused(error: JobrunnerError) -> None:
            if isinstance(error, SessionEnded):
                self._over(beat.session)
            else:
                self.later(beat_us, lambda: self._heartbeat(number))

        self.caller.ask(beat, answered, refused, timeout_us=beat_us, for_us=beat_us)

    def _wake_heartbeat(self) -> None:
        self._lines += 1
        self._beats = self._lines
        self._heartbeat(self._beats)

    def _over(self, session: int) -> None:
        if session != self.core.session or not session:
            return
        if self.woke_us >= 0 and self.world.now_us - self.woke_us < 300 * MS:
            self.world.mark("worker paused past its lease")
        self.world.mark("session ended")
        self.world.note(f"{self.name}: session {session} is over")
        self._lost.clear()
        self._beats = 0
        self._asking = True  # Until the next session is live.
        self.perform(self.core.session_ended())
        self._register_when_idle()

    def _register_when_idle(self) -> None:
        if self.slots:
            self.later(10 * MS, self._register_when_idle)
        else:
            self._register()

    def _offer(self, found: list[BlockOffer]) -> None:
        """Offer existing block files, before the first heartbeat."""
        session = self.core.session
        self._asking = True

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, OfferResponse)
            if session != self.core.session:
                return
            kept = set()
            for block, keep in zip(found, answer.keep, strict=True):
                if not keep:
                    self.blocks.pop(block.token, None)
                else:
                    kept.add(block.attempt.job)
                    self.world.mark("block kept after a restart")
            self._settle(kept)

        def refused(error: JobrunnerError) -> None:
            assert isinstance(error, SessionEnded), error
            self._over(session)

        self.caller.ask(OfferBlocks(session, found), answered, refused)

    def _report(self) -> None:
        """Report lost output, then finished attempts. Send one request at a time, retrying until it succeeds."""
        session = self.core.session
        if self._asking or not session:
            return
        if self._lost:
            reader, lost, kind = self._lost[0]
            self._asking = True
            message = ReportLostOutput(session, reader, lost, kind)
            refused = lambda error: self._ask_failed(error, session)  # noqa: E731
            self.caller.ask(message, lambda answer: self._reported_lost(session), refused)
            return
        reports = self.core.reports(self.world.rng.choice((1, 2, 1000)))
        if not reports:
            return
        self._asking = True

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, ReportResponse)
            for report, verdict in zip(reports, answer.verdicts, strict=True):
                self.world.control.told(report, verdict)
            if session == self.core.session:
                self.perform(self.core.verdicts(reports, answer.verdicts))
                self._asking = False
                self._report()

        self.caller.ask(Report(session, reports), answered, lambda error: self._ask_failed(error, session))

    def _reported_lost(self, session: int) -> None:
        if session == self.core.session:
            self._lost.popleft()
            self._asking = False
            self._report()

    def _ask_failed(self, error: JobrunnerError, session: int) -> None:
        """Retry on every error except the end of the session, as the real worker does."""
        if session != self.core.session:
            return
        if isinstance(error, SessionEnded):
            self._over(session)
            return

        def again() -> None:
            if session == self.core.session:
                self._asking = False
                self._report()

        self.later(RETRY_US, again)

    # --- from the masters --------------------------------------------------------------------------------------------

    def pushed(self, message: msgspec.Struct) -> None:
        if isinstance(message, LeaderChanged):
            self.caller.leader_is(message.epoch, message.address)
            if self.core.leader(message.epoch) and self._beats:
                self._wake_heartbeat()
        elif isinstance(message, Instruct):
            if message.session > self.core.session:
                self._early.append(message)
            else:
                self.perform(self.core.instruct(message))
                if message.wants_heartbeat and self._beats:
                    self._wake_heartbeat()

    # --- actions of the core -----------------------------------------------------------------------------------------

    def perform(self, actions: Sequence[todo.Action]) -> None:
        self._todo += actions
        if len(self._todo) > len(actions):
            # Like the agent, preserve the order in which the core emitted them.
            return
        while self._todo:
            self._perform(self._todo[0])
            self._todo.popleft()
        if self.gathers and (delay_s := self.core.report_delay_s):
            self.later(int(delay_s * 1000) * MS, self._report)
        else:
            self._report()

    def _perform(self, action: todo.Action) -> None:
        match action:
            case todo.PrepareAttempt(start):
                self.world.control.started(self.name, start)
                self.later(self.world.rng.randint(0, 5 * MS), lambda: self._prepare(start))
            case todo.PreparePreload(preload):
                self.later(self.world.rng.randint(0, 5 * MS), lambda: self._preload(preload))
            case todo.RunAttempt(number, start, gpus) if start.is_preload:
                self._check_size(self.slots[number], start, gpus)
                self.slots[number].model = start.attempt.stage
                self.world.model_loads[start.attempt.stage] += 1
                self.world.mark("model preloaded")
            case todo.StartSlot(number, _):
                self.slots[number] = Slot(number)
            case todo.RunAttempt(number, start, gpus):
                slot = self.slots[number]
                self._check_size(slot, start, gpus)
                slot.give(Run(self, slot, start, [self._answers.get(one) for one in requests_of(start)]))
            case todo.ResumeAttempt(number, token):
                slot = self.slots[number]
                self._check_load(slot)
                if slot.alive and slot.run is not None:
                    slot.run.resume(self._located.pop(token))
            case todo.KillSlot(number, _):
                self.slots[number].killed = True
                self.later(self.world.rng.randint(100, 5 * MS), lambda: self.slot_exits(number, EndCause.SIGNAL))
            case todo.DeleteFiles(start):
                self._delete(start)
            case todo.DeleteBlock(attempt, token):
                self.world.control.losses.discarded(attempt, token)
                self.blocks.pop(token, None)
            case todo.ForgetJob(job):
                self._forgotten.add(job)
                self._forget(job)

    def _preload(self, preload: Preload) -> None:
        # The agent checks that it has not been told to forget the job.
        if preload.start.attempt.job not in self._forgotten:
            self.perform(self.core.preload(preload.start, preload.processes))

    def _check_size(self, slot: Slot, start: Start, gpus: tuple[str, ...]) -> None:
        """Check that no resource is allocated to two attempts."""
        slot.gpus = gpus
        slot.width = start.size.slots if start.kind in core.USER_KINDS else 0
        others = [one for one in self.slots.values() if one is not slot and one.alive]
        assert 1_000 * len(gpus) >= start.size.milli_gpus, f"{self.name}: {start.attempt} got {gpus}"
        assert not {gpu for one in others for gpu in one.gpus}.intersection(gpus), (
            f"{self.name}: GPUs {gpus} are assigned twice"
        )
        self._check_load(slot)
        stage = (start.attempt.job, start.attempt.stage)
        same = [one for one in others if one.run is not None and one.run.stage == stage and not one.killed]
        assert slot.width + sum(one.width for one in same) <= self.slots_max, f"{self.name} has too many processes"
        if any(one.is_waiting and not one.killed for one in others):
            self.world.mark("attempt started beside a waiting one")
        if slot.width > 1:
            self.world.mark("attempt of several slots")
        if gpus:
            self.world.mark("attempt with a gpu")

    def _check_load(self, slot: Slot) -> None:
        """Check that there is room for a slot that is about to work."""
        others = [one for one in self.slots.values() if one is not slot and one.alive]
        busy = [one for one in others if one.run is not None and not one.killed and not one.is_waiting]
        assert slot.width + sum(one.width for one in busy) <= self.slots_max, f"{self.name} is oversubscribed"

    def _prepare(self, start: Start) -> None:
        """Fetch the attempt's prerequisites, retrying until they arrive or the attempt is withdrawn."""
        question = next((one for one in requests_of(start) if one not in self._answers), None)
        if start.token not in self.core._attempts:
            return
        if question is None:
            self.perform(self.core.prepared(start.token, self.world.attempt_timeout_s))
            if start.kind is TaskKind.SETUP:
                self.perform(self.core.prestart_slots(start.attempt.job, 2))
            return

        def answered(answer: msgspec.Struct) -> None:
            if isinstance(question, GetWinners):
                self._answers[question] = answer
            # Otherwise another attempt's update came first.
            elif self._next_request(question) == request:
                assert isinstance(answer, MapOutputsPart)
                reader = self._readers[question.job, question.stage]
                if reader.add(answer):
                    assert reader.outputs is not None
                    self.world.control.losses.located(question.job, question.stage, reader.outputs)
                    self._answers[question] = reader.outputs
            self._prepare(start)

        def refused(error: JobrunnerError) -> None:
            if isinstance(error, UnknownJob | JobEnded):
                self.perform(self.core.ended(AttemptFailure(start.attempt, start.token, EndCause.OPERATOR, str(error))))
            else:
                self.later(RETRY_US, lambda: self._prepare(start))

        request = self._next_request(question)
        self.caller.ask(request, answered, refused, for_us=500 * MS)

    def _next_request(self, question: GetMapOutputs | GetWinners) -> GetMapOutputs | GetWinners:
        if isinstance(question, GetWinners):
            return question
        key = (question.job, question.stage)
        return self._readers.setdefault(key, MapOutputsReader(*key)).request(question.version)

    def _delete(self, start: Start) -> None:
        if start.kind is TaskKind.MAP:
            self.blocks.pop(start.token, None)
        partition = self.world.job(start.attempt.job).output_partition(start.attempt)
        self.world.outputs.at(self.name).delete(
            msgspec.structs.replace(start.attempt, partition=partition), start.token
        )

    def _forget(self, job: JobId) -> None:
        for token in [token for token, block in self.blocks.items() if block.attempt.job == job]:
            del self.blocks[token]
        for key in [key for key in self._answers if key.job == job]:
            del self._answers[key]
        self._readers = {key: reader for key, reader in self._readers.items() if key[0] != job}

    # --- from its slots ----------------------------------------------------------------------------------------------

    def slot_exits(self, number: int, cause: EndCause) -> None:
        slot = self.slots.get(number)
        if slot is not None and slot.alive:
            slot.alive = False
            slot.hear()
            del self.slots[number]
            self.perform(self.core.slot_exited(number, cause, f"slot ended: {cause}", has_begun=not slot.has_unread))

    def wait_for_input(self, start: Start, wanted: InputWanted) -> None:
        if start.token not in self.core._attempts:
            return
        if wanted.lost and all(reader != start.attempt for reader, _, _ in self._lost):
            self.world.mark(f"lost input: {wanted.kind}")
            self._lost.append((start.attempt, wanted.lost, wanted.kind))
        self.perform(self.core.wait(start.token))
        self.later(RETRY_US, lambda: self._poll(start.attempt.job, wanted))

    def _poll(self, job: JobId, wanted: InputWanted) -> None:
        """Update the locations until it is worth waking an attempt, as `InputWaits` does."""
        if not self.core.is_waiting(wanted.token):
            return
        question = GetMapOutputs(job, wanted.stage, 0)
        request = self._next_request(question)

        def again() -> None:
            self.later(RETRY_US, lambda: self._poll(job, wanted))

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, MapOutputsPart)
            if not self.core.is_waiting(wanted.token) or self._next_request(question) != request:
                again()
                return
            reader = self._readers[job, wanted.stage]
            if not reader.add(answer):
                again()
                return
            assert reader.outputs is not None
            self.world.control.losses.located(job, wanted.stage, reader.outputs)
            if is_worth_fetching(reader.outputs, wanted.missing):
                self._located[wanted.token] = reader.outputs
                self.perform(self.core.wake(wanted.token))
            else:
                again()

        self.caller.ask(request, answered, lambda error: again(), for_us=500 * MS)
