"""Reconciliation of a worker's desired attempts with its actual ones.

Any instruction can be lost, so the difference is recomputed each time and correctness never depends on a single
instruction. `sent`, `stopped`, `discarded` and `forgotten` hold the sequence number of each Start, Stop, Discard and
Forget that was sent.

An attempt that waits for lost map output is restarted if it cannot lend its slots to the tasks that recompute the
output: if those tasks need different resources, or if the worker is draining. The reader of one task is restarted too,
because it has fetched nothing that is worth keeping.
"""

from collections.abc import Container
from itertools import filterfalse, islice
from operator import attrgetter
from typing import TypeVar

import msgspec

from jobrunner.master.apply.access import paths_to_check
from jobrunner.master.apply.handover import earlier_attempt
from jobrunner.master.scheduling.models import process_size
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt
from jobrunner.protocol.client import EdgeKind, JobState
from jobrunner.protocol.values import EndCause, IsolationLevel
from jobrunner.protocol.worker import (
    Discard,
    EdgeInput,
    Ended,
    Forget,
    HeldAttempt,
    Instruct,
    Instruction,
    MapResult,
    OutputResult,
    Preload,
    Reclaim,
    Resize,
    Start,
    Stop,
    WorkerHeartbeat,
)
from jobrunner.support.ids import Epoch, JobId, SessionId, Token

Key = TypeVar("Key", Token, JobId, int)
Value = TypeVar("Value")
Drops = dict[tuple[EndCause, str], list[Token]]  # The attempts to revoke, by cause and message.

NOT_HELD = (EndCause.UNSTARTED, "the worker does not hold it")

_START_BYTES = 256  # Size of a Start without its schema.

# Instructions are resent after this many heartbeats without an acknowledgement.
RESEND_HEARTBEATS = 2

# An attempt that stays queued for this many heartbeats may move to another worker.
STUCK_HEARTBEATS = 2


class WorkerReconciler(msgspec.Struct):
    has_sent_heartbeat: bool = False  # False until the first heartbeat to this leader, before which `held` is unknown.
    sequence: int = 0  # Sequence number of the last instruction sent.
    received: int = 0  # The sequence number that the worker last acknowledged.
    abandoned_up_to: int = 0  # Undelivered instructions up to this sequence number are replaced by new ones.
    held: dict[Token, HeldAttempt] = msgspec.field(default_factory=dict)  # The attempts listed in its last heartbeat.
    waiting: dict[Token, HeldAttempt] = msgspec.field(default_factory=dict)  # The held attempts that wait for input.
    sent: dict[Token, int] = msgspec.field(default_factory=dict)
    stopped: dict[Token, int] = msgspec.field(default_factory=dict)
    discarded: dict[Token, int] = msgspec.field(default_factory=dict)
    forgotten: dict[JobId, int] = msgspec.field(default_factory=dict)
    # Queued attempts that the worker is asked to give back. The sequence number is 0 until the request is sent.
    reclaimed: dict[Token, int] = msgspec.field(default_factory=dict)
    resized: dict[int, int] = msgspec.field(default_factory=dict)  # The last slot count sent, with its sequence number.
    preloads: list[Preload] = msgspec.field(default_factory=list)  # To be sent, only once.
    may_have_more: bool = False  # The last instruction was full, so further items may be pending.
    unacked_heartbeats: int = 0
    # Number of heartbeats for which each attempt has been queued.
    heartbeats_waited: dict[Token, int] = msgspec.field(default_factory=dict)
    # Jobs for which the worker has finished a task, and so has already checked its access to their paths.
    checked_jobs: dict[JobId, None] = msgspec.field(default_factory=dict)
    heartbeats: int = 0
    # For each attempt, the workers that it could not reach, with their heartbeat counts when it first reported that.
    unreachable: dict[Token, dict[SessionId, int]] = msgspec.field(default_factory=dict)

    def on_heartbeat(self, heartbeat: WorkerHeartbeat, epoch: Epoch) -> None:
        self.has_sent_heartbeat = True
        self.heartbeats += 1

        received = 0
        if heartbeat.epoch == epoch:
            received = heartbeat.sequence
        if received < self.sequence:
            self.unacked_heartbeats += 1
        else:
            self.unacked_heartbeats = 0
        self.received = received

        self.held = {held.token: held for held in heartbeat.held}
        self.waiting = {held.token: held for held in heartbeat.held if held.waits}
        self.heartbeats_waited = {
            held.token: self.heartbeats_waited.get(held.token, 0) + 1 for held in heartbeat.held if not held.running
        }

        if self.unacked_heartbeats >= RESEND_HEARTBEATS:
            _drop_unacknowledged(self.sent, received)
            _drop_unacknowledged(self.stopped, received)
            _drop_unacknowledged(self.discarded, received)
            _drop_unacknowledged(self.forgotten, received)
            _drop_unacknowledged(self.reclaimed, received)
            _drop_unacknowledged(self.resized, received)
            self.abandoned_up_to = self.sequence
            self.unacked_heartbeats = 0

    def on_report(self, items: list[Ended]) -> None:
        """Remove attempts whose reports were acknowledged, since the worker no longer holds them."""
        for item in items:
            self.held.pop(item.token, None)
            if isinstance(item, MapResult | OutputResult):
                self.checked_jobs[item.attempt.job] = None

    def stuck_attempts(self) -> list[Token]:
        return [
            token
            for token, heartbeats in self.heartbeats_waited.items()
            if heartbeats >= STUCK_HEARTBEATS and token in self.held
        ]

    def reclaim(self, token: Token) -> bool:
        """Ask the worker to give back a queued attempt. Return False if it has been asked before.

        Only the worker knows whether the attempt has started since its last heartbeat. If it has not started, the
        worker omits it from the next heartbeat, and `collect_drops` then revokes it.
        """
        if token in self.reclaimed:
            return False
        self.reclaimed[token] = 0
        return True

    def has_forgotten(self, job: JobId) -> bool:
        """Return whether the worker has acknowledged the instruction to delete a job's data."""
        return job in self.forgotten and self.forgotten[job] <= self.received

    def collect_drops(self, state: MasterState, session: SessionId, drops: Drops) -> None:
        """Add this worker's attempts that must be revoked to `drops`.

        These are attempts that the worker has rejected or given back, and those that must not wait for their input.
        """
        for running in state.assigned.by_session[session].values():
            token = running.token
            held = self.held.get(token)
            if held is None:
                sent = self.sent.get(token)
                if sent is not None and sent <= self.received:
                    drops.setdefault(NOT_HELD, []).append(token)
            elif held.waits and _must_not_wait(state, running):
                drops.setdefault((EndCause.LOST_INPUT, "map output was lost"), []).append(token)

    def instruct(self, state: MasterState, session: SessionId, epoch: Epoch, items_max: int) -> Instruct | None:
        """Return the next instruction, or None if the worker is up to date. Call again while `may_have_more`."""
        assigned = state.assigned.by_session[session]
        _keep_only(self.sent, assigned)
        _keep_only(self.stopped, self.held)
        _keep_only(self.unreachable, assigned)

        sequence = self.sequence + 1
        obsolete = [token for token in self.held if token not in assigned and token not in self.stopped][:items_max]
        self.stopped |= dict.fromkeys(obsolete, sequence)
        items: list[Instruction] = [Stop(token, EndCause.SUPERSEDED) for token in obsolete]

        # Free disk space before further attempts start.
        items += self._next_discards(state, session, sequence, items_max - len(items))

        # Only an elastic worker has `capacity.reserved`.
        slots, capacity = state.assigned.shape_of(session)
        if capacity.reserved is not None and slots not in self.resized and len(items) < items_max:
            self.resized = {slots: sequence}
            items.append(Resize(slots))

        unsent = [running for token, running in assigned.items() if token not in self.sent and token not in self.held]
        for running in sorted(unsent, key=attrgetter("token"))[: items_max - len(items)]:
            start = _start_instruction(state, running, is_first=running.attempt.job not in self.checked_jobs)
            # Each input after the first counts as another item.
            items_max -= len(start.inputs[1:])
            # A large schema counts as several items.
            items_max -= start.schema_bytes // _START_BYTES
            if items and len(items) >= items_max:
                break
            items.append(start)
            self.sent[running.token] = sequence

        reclaims = self._next_reclaims(assigned, sequence, max(0, items_max - len(items)))
        items += reclaims
        items += self._next_forgets(state, session, sequence, max(0, items_max - len(items)))
        items += self.preloads
        self.preloads = []
        self.may_have_more = len(items) >= items_max

        if not items:
            return None
        self.sequence = sequence
        return Instruct(
            epoch=epoch,
            session=session,
            sequence=sequence,
            items=items,
            abandoned_up_to=self.abandoned_up_to,
            wants_heartbeat=bool(reclaims),
        )

    def _next_reclaims(self, assigned: dict[int, AssignedAttempt], sequence: int, count_max: int) -> list[Reclaim]:
        if not self.reclaimed:
            return []
        _keep_only(self.reclaimed, assigned)
        tokens = [token for token, sent in self.reclaimed.items() if not sent][:count_max]
        for token in tokens:
            self.reclaimed[token] = sequence
            # An earlier leader may have sent its Start.
            self.sent.setdefault(token, sequence)
        return [Reclaim(token) for token in tokens]

    def _next_discards(self, state: MasterState, session: SessionId, sequence: int, count_max: int) -> list[Discard]:
        discards = state.assigned.discards.get(session, {})
        for token in [token for token, sent in self.discarded.items() if sent <= self.received]:
            del self.discarded[token]
            discards.pop(token, None)
        tokens = list(islice(filterfalse(self.discarded.__contains__, discards), count_max))
        self.discarded |= dict.fromkeys(tokens, sequence)
        return [discards[token] for token in tokens]

    def _next_forgets(self, state: MasterState, session: SessionId, sequence: int, count_max: int) -> list[Forget]:
        forgettable = state.assigned.forgettable.get(session, {})  # The jobs whose files this worker may delete.
        if self.forgotten.keys() == forgettable.keys():  # Fast path for the common case.
            return []
        _keep_only(self.forgotten, forgettable)
        self.checked_jobs = dict.fromkeys(filterfalse(forgettable.__contains__, self.checked_jobs))
        jobs = list(islice(filterfalse(self.forgotten.__contains__, forgettable), count_max))
        self.forgotten |= dict.fromkeys(jobs, sequence)
        return [Forget(job, _is_resumable(state.jobs.get(job))) for job in jobs]


def _is_resumable(job: JobRecord | None) -> bool:
    """Return whether a job keeps its finished work and has not committed."""
    return job is not None and bool(job.submit.keeps) and job.state is not JobState.COMMITTED


def _must_not_wait(state: MasterState, running: AssignedAttempt) -> bool:
    """Return whether a waiting attempt would block the map that it needs, or keep a draining worker from leaving."""
    job, stage = state.records_of(running.attempt)
    may_wait = job.may_lend() and stage.index.inlet is None
    if may_wait and not state.sessions.is_draining(state.sessions.live[running.session]):
        return False
    return job.input_lost(stage, running.attempt.partition)


def _start_instruction(state: MasterState, running: AssignedAttempt, *, is_first: bool) -> Start:
    job, stage = state.records_of(running.attempt)
    inputs = tuple(
        EdgeInput(edge.source.spec.name, edge.source.version, edge.share, edge.kind == EdgeKind.BROADCAST)
        for edge in job.inputs_of(stage, running.attempt.partition)
        if stage.needs_input(running.attempt.partition)
    )

    may_fail_once = running.attempt.partition not in stage.faults and job.submit.failures_max > 1
    return Start(
        attempt=running.attempt,
        token=running.token,
        kind=running.kind,
        plan=job.submit.plan,
        inputs=inputs,
        schema=job.schema_of(stage),
        size=process_size(state, stage, running.session, running.size),
        check=paths_to_check(job, running.kind, running.session, is_first=is_first),
        schemas=job.other_schemas(stage),
        earlier=earlier_attempt(state, stage, running.attempt.partition),  # Output to copy from a draining worker.
        stage_tasks=stage.spec.tasks,
        isolation=stage.isolated.get(running.attempt.partition, IsolationLevel.NONE),
        needs_fresh_process=running.attempt.partition in stage.exhausted,
        suspects_gpu=bool(running.size.milli_gpus) and may_fail_once,
        is_pipelined=stage.is_pipelined or job.has_overlapping_model,
        reports_pace=running.kind not in COMMIT_KINDS,
    )


def _drop_unacknowledged(sent: dict[Key, int], received: int) -> None:
    for key in [key for key, sequence in sent.items() if sequence > received]:
        del sent[key]


def _keep_only(sent: dict[Key, Value], keys: Container[object]) -> None:
    for key in list(filterfalse(keys.__contains__, sent)):
        del sent[key]
