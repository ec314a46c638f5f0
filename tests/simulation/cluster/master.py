"""A simulated master: a consensus node with the real state machine, controller and request handlers, but no I/O.

It mirrors `master/service/server.py`. The real handler coroutines are stepped manually, so that they receive a
proposal's result in a later step, or `OutcomeUnknown` if leadership is lost first. All time is simulated.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.consensus.core.messages import Entry
from jobrunner.master.apply import state_machine
from jobrunner.master.group.corruption_check import CorruptionCheck, StateHash, compare_hashes
from jobrunner.master.leader.controller import Controller, LeaderLimits, Proposal
from jobrunner.master.locks.limits import limits_of
from jobrunner.master.scheduling.fair_share import sharing_rules
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.state.commands import (
    LEVEL,
    AnyCommand,
    BeginClient,
    EndClient,
    EndSession,
    RegisterSession,
    StopMaster,
    Submit,
    decode_entry,
    encode_entry,
)
from jobrunner.master.state.commands import CommandEntry as LogEntry
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state
from jobrunner.protocol.locks import KeepAlive
from jobrunner.protocol.messages import LeaderChanged
from jobrunner.protocol.status import MasterInfo
from jobrunner.protocol.worker import Instruct, WorkerHeartbeat
from jobrunner.support.errors import CorruptData, JobrunnerError, NotLeader, OutcomeUnknown, StorageFailed
from jobrunner.support.ids import Epoch, MemberId
from jobrunner.support.settings.structs import Settings, WorkerSection
from tests.simulation.cluster.network import Actor, Deliver, Reply, decode, encode
from tests.simulation.consensus.world import MS, Node
from tests.support.consensus.faulty_files import SECTOR

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld

TICK_US = 50 * MS

# Shorter pauses count against leases.
GAP_US = 100 * MS

BEACON_US = 100 * MS
TURN_US = 200  # One iteration of a real master's event loop.

# Scaled down, because simulated tasks are short.
SLOW_MS_MIN = 150.0

Resume = Callable[[object], None]


class Pending:
    """An awaitable for the result or error of a proposal."""

    def __init__(self) -> None:
        self.resume: Resume | None = None

    def __await__(self) -> Generator[Pending, object, object]:
        result = yield self
        if isinstance(result, JobrunnerError):
            raise result
        return result


class Wait(Pending):
    """An awaitable for a lock grant or key change, which may also fail or time out."""

    def __init__(self, number: int, later: Callable[[Callable[[], None]], None]) -> None:
        """`number` is the hash, so that iterating over a set of these is deterministic."""
        super().__init__()
        self._number, self._later = number, later
        self._done = False

    def __hash__(self) -> int:
        return self._number

    def done(self) -> bool:
        return self._done

    def set_result(self, result: object) -> None:
        if not self._done:
            self._done = True
            self._later(lambda: self.resume(result) if self.resume else None)

    set_exception = set_result


class MasterStub:
    """Adapter from Master to the interface that `RequestDispatcher` expects."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self.settings = master.world.cluster_settings
        self.now = master.now
        self.require_leader = master.leading_now
        self.wake = master.wake_tick

    @property
    def state(self) -> MasterState:
        return self._master.state

    def wall_ms(self) -> int:
        return self._master.world.wall_ms(self._master.name)

    async def propose(self, command: AnyCommand) -> Any:
        if isinstance(command, Submit) and command.job.job in self._master.world.control.newest:
            # Resubmitting an evicted job runs it again (see limits.jobs_kept_max), but the history cannot check two
            # runs of one id. Without blobs, such a request is refused: see the client's _put_again.
            command = Submit(command.job)
        return await self._master.enter(self._master.world.external_lock.protect(command))

    async def barrier(self) -> None:
        await self._master.barrier()

    async def transfer(self, slot: int) -> int:
        raise AssertionError("not used in the simulation")

    def own_info(self) -> MasterInfo:
        raise AssertionError("not used in the simulation")

    async def cluster_info(self, after: int | None) -> MasterInfo:
        return self.own_info()


class Master(Node):
    """A simulated master. `listened_us` excludes pauses, and is the time that leases may count."""

    world: ControlWorld
    _waits = 0
    damaged = False  # Its log has a flipped bit, so it must refuse to start.

    @property
    def name(self) -> str:
        return str(self.member)

    # --- the process -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.state = MasterState()
        self.encoder = SnapshotEncoder()
        self.agreement = CorruptionCheck(self.member, version="sim", check_s=self.world.check_s)
        self.requests = RequestDispatcher(MasterStub(self))
        self.requests._locks._wait = self._wait  # type: ignore[method-assign, assignment]  # No asyncio here.

        self.leader: Controller | None = None
        self.mail: list[Deliver] = []
        self._waiting: dict[int, Resume] = {}  # By entry index.
        self._awake = False
        self._beacon_us = 0
        self._lost_us = 0  # Total time paused.
        self._heard: dict[int, int] = {}  # Last request of each worker or client session, in `listened_us`.
        self._looking = False
        self._led_us = 0

        try:
            super().start()
        except CorruptData as error:
            if not self.damaged:
                raise
            self.running = False
            self.world.mark("damage refused")
            self.world.note(f"{self.name} refuses its directory: {error}")
            return
        self.world.later(self, TICK_US, Master._on_timer)

    def crash(self, *, power: bool) -> None:
        before = {path: (_records(inode.durable), _records(inode.pending)) for path, inode in self.disk.names.items()}
        super().crash(power=power)
        self.leader = None
        self.world.mark("master crash")
        if any(_records(inode.durable) not in before.get(path, (b"",)) for path, inode in self.disk.names.items()):
            self.world.mark("torn write")

    def pause(self) -> None:
        super().pause()
        self._paused_local_us = self.world.local_us(self.name)

    def wake(self) -> None:
        assert self.paused_since is not None
        stopped_us = self.world.local_us(self.name) - self._paused_local_us
        self._lost_us += stopped_us if stopped_us > GAP_US else 0
        mail, self.mail = self.mail, []
        # A resumed process reads its sockets in arbitrary order.
        first = self.world.rng.random() < 0.5
        for deliver in mail if first else ():
            deliver()
        super().wake()
        for deliver in () if first else mail:
            deliver()

    @property
    def listened_us(self) -> int:
        return self.world.local_us(self.name) - self._lost_us

    def _write(self, save: Any, after: Any) -> None:
        super()._write(save, after)
        if self.world.crashes_at_write(1 + sum(entry.size for entry in save.entries) // SECTOR):
            self.world.later(self, 0, lambda node: self.world.crash(self))

    def _synced(self, save: Any, after: Any) -> None:
        """Complete or fail a sync. After a failure the write is not durable, and the process must exit."""
        self.disk.fail_syncs = self.world.fails_sync()
        try:
            super()._synced(save, after)
        except StorageFailed:
            self.world.mark("sync failed")
            self.disk.fail_syncs = False
            self.world.crash(self)
        finally:
            self.disk.fail_syncs = False

    def damage(self) -> bool:
        """Flip a bit in a stored record that valid records follow. Return False if there is none."""
        rng = self.world.rng
        logs = {path: len(_records(inode.durable)) for path, inode in self.disk.names.items() if path.endswith(".log")}
        logs = {path: length for path, length in logs.items() if length > 2_000}
        if not logs or self.running:
            return False
        path = rng.choice(sorted(logs))
        self.disk.flip_bit(path, rng.randint(200, logs[path] // 3), rng.randint(0, 7))
        self.damaged = True
        return True

    # --- replicated state machine ------------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        data = self.encoder.encode(self.state)
        self.world.control.encoded(self, self.engine.applied_index, data)
        self.world.mark("snapshot taken")
        return b"%08x" % self.chain + data

    def restore(self, data: bytes) -> None:
        self.chain = int(data[:8], 16)
        self.state = decode_state(data[8:])
        self.encoder = SnapshotEncoder()
        self.agreement.restored()
        self.world.mark("state restored")

    def apply(self, entry: Entry) -> None:
        decoded = decode_entry(entry.data)
        newest = self.world.control.before(self, entry.index, decoded.command)
        result = state_machine.apply_entry(self.state, decoded)
        self.world.control.applied(self, entry.index, decoded, result, newest=newest)
        if isinstance(decoded.command, RegisterSession | BeginClient) and not isinstance(result, JobrunnerError):
            self._heard[result] = self.listened_us  # type: ignore[index]
        if not isinstance(result, JobrunnerError):
            self._compare_applied(entry.index, decoded.command)
        resume = self._waiting.pop(entry.index, None)
        if resume is not None:
            self.world.later(self, 0, lambda node: resume(result))
        self.requests.applied()
        if self.leader is not None:
            self.wake_tick()

    def _compare_applied(self, index: int, command: AnyCommand) -> None:
        try:
            self.agreement.applied(index, command, self.state)
        except CorruptData as error:
            self.world.stopped_permanently(self, str(error))

    def leading(self, epoch: int) -> None:
        settings = self.world.cluster_settings
        limits = LeaderLimits(
            settings.session.ttl_ms / 1000, settings.worker.queue_max, settings.limits.jobs_kept_max,
            gap_s=GAP_US / 1_000_000, locks=limits_of(settings.locks), slow_ms_min=SLOW_MS_MIN,
            settings=Settings(worker=WorkerSection(avoid_ms=500)),
            sharing=sharing_rules(settings), master=self.name, sinks=self.world.sinks.wanted,
        )  # fmt: skip
        self.leader = Controller(Epoch(epoch), self.now(), limits)
        self._led_us = self.listened_us
        self.world.control.leads(self)
        self._announce()
        for session in self.state.sessions.live.values():
            self.probe(session.directory)
        self.wake_tick()

    def following(self, epoch: int) -> None:
        self.leader = None
        self.requests.on_leadership_lost()
        waiting, self._waiting = self._waiting, {}
        for resume in waiting.values():
            error = OutcomeUnknown("leadership was lost; the request may or may not be executed")
            self.world.later(self, 0, lambda node, resume=resume, error=error: resume(error))

    # --- interface for `RequestDispatcher` ---------------------------------------------------------------------------

    def now(self) -> float:
        return self.world.local_us(self.name) / 1_000_000

    def leading_now(self) -> Controller:
        if self.leader is None:
            raise NotLeader("this master is not the leader", leader=str(self.engine.leader or ""))
        return self.leader

    def wake_tick(self) -> None:
        if not self._awake:
            self._awake = True
            self.world.later(self, TURN_US, Master._run_tick)

    def enter(self, command: AnyCommand) -> Pending:
        """Propose a command. Raises NotLeader, ClusterUnavailable, RequestRefused."""
        leader = self.leading_now()
        entry = LogEntry(self.state.level, self.world.wall_ms(self.name), leader.epoch, command)
        pending = Pending()
        id = self.engine.propose(encode_entry(entry))
        self._waiting[id.index] = lambda result: pending.resume(result) if pending.resume else None
        self.world.later(self, 0, Master.pump)
        return pending

    def barrier(self) -> Pending:
        """Confirm leadership with a quorum. Raises NotLeader."""
        self.leading_now()
        pending = Pending()

        def served(ok: bool) -> None:
            lost = NotLeader("this master is no longer the leader", leader="")
            result = None if ok and self.leader is not None else lost
            self.world.later(self, 0, lambda node: pending.resume(result) if pending.resume else None)

        self.read(served)
        return pending

    def hear(self, sender: Actor, message: msgspec.Struct, reply: Reply) -> None:
        """Handle an incoming request."""
        if isinstance(message, WorkerHeartbeat) and self.leader is not None:
            self._heard[message.session] = self.listened_us
        if isinstance(message, KeepAlive) and self.leader and not self.leader.lock_timers.is_ending(message.client):
            self._heard[message.client] = self.listened_us
        self._step(self.requests.handle(message), None, reply)

    def _step(self, work: Coroutine[Any, Any, msgspec.Struct], value: object, reply: Reply) -> None:
        try:
            pending = work.send(value)
        except StopIteration as stop:
            reply(stop.value)
        except JobrunnerError as error:
            reply(error)
        else:
            pending.resume = lambda result: self._step(work, result, reply)

    async def _wait(self, waiters: set[Wait], timeout_ms: int) -> None:
        """Replace `LockRequests._wait` without using asyncio."""
        self._waits += 1
        wait = Wait(self._waits, lambda event: self.world.later(self, 0, lambda node: event()))
        waiters.add(wait)
        self.world.later(self, timeout_ms * MS, lambda node: wait.set_result(None))
        try:
            await wait
        finally:
            waiters.discard(wait)

    # --- the leader's tick -------------------------------------------------------------------------------------------

    def _on_timer(self) -> None:
        now_us = self.world.now_us
        if self.leader is not None and now_us - self._beacon_us >= BEACON_US:
            self._beacon_us = now_us
            self._announce()
        if self.leader is not None:
            self.world.external_lock.look(self)
            self.world.sinks.send(self)
        self.world.later(self, TICK_US, Master._on_timer)
        self.wake_tick()

    def _run_tick(self) -> None:
        self._awake = False
        self.requests.changed()
        if self.leader is None:
            return
        if self.world.now_us >= self.world.upgraded_us:
            self.leader.level = LEVEL
        proposals, instructs = self.leader.tick(self.state, self.now())
        for proposal in proposals:
            self._check_verdict(proposal.command)
            self._propose_for(self.leader, proposal)
        for instruct in instructs:
            self._instruct(instruct)
        self._compare()

    def _check_verdict(self, command: AnyCommand) -> None:
        """Check that a session expires only after a full lease during which this master was running."""
        if isinstance(command, EndSession) and command.reason.startswith("no heartbeat"):
            heard_us = max(self._heard.get(command.session, 0), self._led_us)
            ttl_ms = self.world.cluster_settings.session.ttl_ms
            self.world.control.silent(self.name, f"session {command.session}", self.listened_us - heard_us, ttl_ms)
            self.world.mark("lease expired")
        if isinstance(command, EndClient) and command.failed:
            heard_us = max(self._heard.get(command.client, 0), self._led_us)
            ttl_ms = self.world.cluster_settings.locks.ttl_ms
            self.world.control.silent(self.name, f"client {command.client}", self.listened_us - heard_us, ttl_ms)

    def _propose_for(self, leader: Controller, proposal: Proposal) -> None:
        def settle(result: object) -> None:
            leader.proposal_completed(proposal.key)
            self.wake_tick()

        try:
            self.enter(proposal.command).resume = settle
        except JobrunnerError:
            # The next timer tick retries.
            leader.proposal_completed(proposal.key)

    def _compare(self) -> None:
        """Hash a part on all masters and collect the results, like `corruption_monitor.py`."""
        command = None if self._looking else self.agreement.due(self.state, self.now())
        if command is None:
            return
        self._looking = True

        def hashed(result: object) -> None:
            own = self.agreement.newest
            if isinstance(result, JobrunnerError) or own is None:
                self._looking = False
                return
            responses = {self.member: own}
            for other in self._voters():
                # Query twice, in case the follower is lagging.
                if other is not self:
                    self._ask_hash(other, own.index, responses)
                    self.world.later(self, 60 * MS, lambda node, it=other: self._ask_hash(it, own.index, responses))
            self.world.later(self, 100 * MS, lambda node: self._judge(own, responses))

        try:
            self.enter(command).resume = hashed
        except JobrunnerError:
            self._looking = False

    def _voters(self) -> list[Master]:
        return [self.world.nodes[member] for member in self.engine.voters]

    def _ask_hash(self, other: Master, index: int, responses: dict[MemberId, StateHash]) -> None:
        def asked() -> None:
            known = other.agreement.at(index)
            if known is not None:
                self.world.carry(other.name, self, lambda: responses.update({other.member: known}))

        self.world.carry(self.name, other, asked)

    def _judge(self, own: StateHash, responses: dict[MemberId, StateHash]) -> None:
        self._looking = False
        comparison = compare_hashes(len(self.engine.voters), responses, own)
        if len(responses) > 1:
            self.world.mark("states compared")
        if comparison.undecided or len(responses) < len(self.engine.voters):
            self.agreement.mark_inconclusive()
        for odd in comparison.differing:
            try:
                self.enter(StopMaster(odd, own.index, "another hash"))
            except JobrunnerError as error:
                self.world.note(f"{self.name} cannot say that {odd} must stop: {error}")

    def _instruct(self, instruct: Instruct) -> None:
        session = self.state.sessions.live[instruct.session]
        self._push(self.world.worker_of(session.directory), instruct)

    def _announce(self) -> None:
        assert self.leader is not None
        for actor in self.world.actors():
            self._push(actor, LeaderChanged(self.leader.epoch, self.name))

    def _push(self, actor: Actor, message: msgspec.Struct) -> None:
        data = encode(message)
        self.world.carry(self.name, actor, lambda: actor.pushed(decode(data)))

    def probe(self, directory: str) -> None:
        """Handle a closed connection: expire the worker immediately if its process is gone."""

        def look(node: Node) -> None:
            id = self.state.sessions.by_directory.get(directory)
            if self.leader is None or id is None:
                return
            session, worker = self.state.sessions.live[id], self.world.worker_of(directory)
            if not (worker.running and worker.life == session.pid):
                self.leader.leases.track_only(self.state.sessions.live, self.now())
                self.leader.leases.give_up(id, "its process exited")
                self.wake_tick()

        self.world.later(self, self.world.rng.randint(1, 20 * MS), look)


def _records(log: bytes | bytearray) -> bytes:
    """Return the log's records without the preallocated space after them."""
    return bytes(log).rstrip(b"\0")
