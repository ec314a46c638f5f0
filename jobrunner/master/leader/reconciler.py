"""Compares what a worker should have with what it has, and tells it the difference.

Any instruction may get lost. So the difference is computed anew each time, and nothing depends on one instruction.
`sent`, `stopped`, `forgotten` and `asked` hold what the worker was told, with the sequence number of the instruction.

If map output is lost, the reduces that read it must end, unless they have read all of it already. The last heartbeat
may be too old to tell. So the worker is asked first, because restarting a reduce throws its work away.
"""

from collections.abc import Container, Mapping
from itertools import filterfalse, islice
from typing import TypeVar

import msgspec

from jobrunner.ids import Epoch, JobId, SessionId, StageName, Token
from jobrunner.master.apply.access import paths_to_check
from jobrunner.master.state.commands import HOSTS_LEVEL
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import AssignedAttempt
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import (
    OLD_CHAINED_MAX,
    Ended,
    Forget,
    HeldAttempt,
    Instruct,
    Instruction,
    MapDone,
    OutputDone,
    Start,
    Stop,
    WorkerHeartbeat,
)

Key = TypeVar("Key", Token, JobId)
Drops = dict[tuple[EndCause, str], list[Token]]

_START_BYTES = 256  # Size of a Start without its schema.
RESEND_HEARTBEATS = 2  # Instructions are repeated after so many heartbeats that do not acknowledge them.
FOLLOWED_MS_MAX = 200  # No attempt waits at a worker for the result of one that has run longer.
STUCK_HEARTBEATS = 2  # An attempt that had no slot in so many heartbeats may go to another worker.


class WorkerReconciler(msgspec.Struct):
    heard: bool = False  # True if the worker has sent a heartbeat in this epoch. Before that, `held` is unknown.
    sequence: int = 0
    received: int = 0
    void: int = 0  # Instructions up to this number are given up if they have not arrived. Their content is sent again.
    held: dict[Token, HeldAttempt] = msgspec.field(default_factory=dict)
    sent: dict[Token, int] = msgspec.field(default_factory=dict)
    stopped: dict[Token, int] = msgspec.field(default_factory=dict)
    forgotten: dict[JobId, int] = msgspec.field(default_factory=dict)
    # Reduces whose input is lost, asked whether they have read all of it.
    asked: dict[Token, int] = msgspec.field(default_factory=dict)
    beats_unreceived: int = 0
    # Number of heartbeats in which an attempt had no slot.
    waited: dict[Token, int] = msgspec.field(default_factory=dict)
    # Jobs of which the worker has finished a task, so it has checked their paths.
    checked: dict[JobId, None] = msgspec.field(default_factory=dict)

    def beat(self, beat: WorkerHeartbeat, epoch: Epoch) -> None:
        self.heard = True
        received = beat.sequence if beat.epoch == epoch else 0
        self.beats_unreceived = self.beats_unreceived + 1 if received < self.sequence else 0
        self.received = received
        self.held = {held.token: held for held in beat.held}
        self.waited = {held.token: self.waited.get(held.token, 0) + 1 for held in beat.held if not held.running}
        if self.beats_unreceived >= RESEND_HEARTBEATS:
            _drop_above(self.sent, received)
            _drop_above(self.stopped, received)
            _drop_above(self.forgotten, received)
            _drop_above(self.asked, received)
            self.void = self.sequence
            self.beats_unreceived = 0

    def reported(self, items: list[Ended]) -> None:
        """Remove attempts whose reports were answered. The worker does not have them any more."""
        for item in items:
            self.held.pop(item.token, None)
            if isinstance(item, MapDone | OutputDone):
                self.checked[item.attempt.job] = None

    def stuck(self) -> list[Token]:
        """Return the attempts that have waited long for a slot."""
        return [token for token, beats in self.waited.items() if beats >= STUCK_HEARTBEATS and token in self.held]

    def has_forgotten(self, job: JobId) -> bool:
        """Return whether the worker knows that it may delete the data of a job."""
        return job in self.forgotten and self.forgotten[job] <= self.received

    def drops(self, state: MasterState, session: SessionId, drops: Drops) -> None:
        """Add the attempts of this worker that must be taken back to `drops`.

        These are attempts that the worker has lost, and reduces whose input is lost. `instruct` asks about reduces that
        may have read all their input.
        """
        for running in state.assigned.by_session[session].values():
            token = running.token
            held = self.held.get(token)
            if held is None:
                sent = self.sent.get(token)
                if sent is not None and sent <= self.received:
                    drops.setdefault((EndCause.PREEMPTED, "the worker does not have it"), []).append(token)
            elif state.assigned.follows(running):
                self.waited.pop(token, None)  # It does not wait for a slot yet.
                if running.after in self.held and self.held[running.after].run_ms > FOLLOWED_MS_MAX:
                    drops.setdefault((EndCause.PREEMPTED, "the attempt before it takes long"), []).append(token)
            elif running.after and self._is_overlooked(state, running):
                drops.setdefault((EndCause.PREEMPTED, "the worker does not begin it"), []).append(token)
            elif held.ready or not _input_gone(state, running):
                self.asked.pop(token, None)
            elif self.asked.setdefault(token, self.sequence + 1) <= self.received:
                drops.setdefault((EndCause.LOST_INPUT, "map output was lost"), []).append(token)

    def _is_overlooked(self, state: MasterState, running: AssignedAttempt) -> bool:
        """Return whether a follower has input and a slot, but waits. Workers of older versions begin only three."""
        has_slot = running.token not in state.assigned.waiting.get(running.session, ())
        is_far = running.token - running.after > OLD_CHAINED_MAX
        return is_far and has_slot and self.waited.get(running.token, 0) >= STUCK_HEARTBEATS

    def instruct(self, state: MasterState, session: SessionId, epoch: Epoch, items_max: int) -> Instruct | None:
        """Return the next instruction, or None if the worker knows everything.

        If the instruction has `items_max` items, there may be more: call again.
        """
        assigned = state.assigned.by_session[session]
        _keep_only(self.sent, assigned)
        _keep_only(self.stopped, self.held)
        sequence = self.sequence + 1
        over = [token for token in self.held if token not in assigned and token not in self.stopped][:items_max]
        self.stopped |= dict.fromkeys(over, sequence)
        items: list[Instruction] = [Stop(token, EndCause.SUPERSEDED) for token in over]
        fresh = [running for token, running in assigned.items() if token not in self.sent and token not in self.held]
        for running in sorted(fresh, key=_token_of)[: items_max - len(items)]:
            start = _start(state, running, is_first=running.attempt.job not in self.checked)
            items_max -= len(start.schema.encode()) // _START_BYTES  # A wide table takes the room of other items.
            if items and len(items) >= items_max:
                break
            items.append(start)
            self.sent[running.token] = sequence
        items += self._forgets(state.assigned.forgettable.get(session, {}), sequence, max(0, items_max - len(items)))
        _keep_only(self.asked, self.held)
        ask = sequence in self.asked.values()
        if not items and not ask:
            return None
        self.sequence = sequence
        return Instruct(epoch, session, sequence, items, self.void, ask)

    def _forgets(self, forgettable: Mapping[JobId, None], sequence: int, count_max: int) -> list[Forget]:
        if self.forgotten.keys() == forgettable.keys():  # The usual case. This check is quick.
            return []
        _keep_only(self.forgotten, forgettable)
        self.checked = dict.fromkeys(filterfalse(forgettable.__contains__, self.checked))
        jobs = list(islice(filterfalse(self.forgotten.__contains__, forgettable), count_max))
        self.forgotten |= dict.fromkeys(jobs, sequence)
        return [Forget(job) for job in jobs]


def _token_of(running: AssignedAttempt) -> Token:
    return running.token


def _input_gone(state: MasterState, running: AssignedAttempt) -> bool:
    job = state.jobs[running.attempt.job]
    stage = job.stage(running.attempt.stage)
    return stage is not None and job.input_lost(stage, running.attempt.partition)


def _start(state: MasterState, running: AssignedAttempt, *, is_first: bool) -> Start:
    job = state.jobs[running.attempt.job]
    stage = job.stage(running.attempt.stage)
    assert stage is not None
    source = job.source(stage, running.attempt.partition)
    reads, version = (source.spec.name, source.version) if source is not None else (StageName(""), 0)
    share = job.share(stage, running.attempt.partition)
    schema = job.schema if stage.spec.final else ""
    after = running.after if state.assigned.follows(running) else Token(0)
    check = (
        paths_to_check(job, running.kind, running.session, is_first=is_first) if state.level >= HOSTS_LEVEL else None
    )
    plan, size = job.submit.plan, running.size
    return Start(running.attempt, running.token, running.kind, plan, reads, version, share, schema, size, after, check)


def _drop_above(sent: dict[Key, int], received: int) -> None:
    for key in [key for key, sequence in sent.items() if sequence > received]:
        del sent[key]


def _keep_only(sent: dict[Key, int], keys: Container[object]) -> None:
    for key in list(filterfalse(keys.__contains__, sent)):
        del sent[key]
