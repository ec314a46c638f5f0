"""The driver, which connects a Raft or Paxos engine to the disk, network and clock and tracks pending requests.

At most one cycle runs per event loop iteration. A cycle appends queued proposals, sends messages, applies committed
entries and starts one save (a synced write to the log). Proposals that arrive during a save share the next one.

Applying need not wait for the save, because a committed entry is durable on a quorum regardless of the local disk.
Each cycle therefore starts with the step on the critical path:

    this member                     critical path                         order of the cycle
    leader with pending proposals   clients await committed entries       apply, respond, save
    follower, or idle leader        the leader awaits an acknowledgement  save, acknowledge, apply

If the disk is slow, the save runs in a thread (`storage/log_writer.py`) and the cycle continues without it.

Received messages take precedence over deadlines: when the timer fires, the loop first gets a few iterations to read
them. If the process was suspended or the loop was blocked for more than about half an election timeout, that gap does
not count toward any deadline.

All methods must be called on the loop's thread. `on_fatal` is called once, on a disk failure or corrupt data. After
that, the member sends, applies and serves nothing.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from typing import Any

from jobrunner.consensus.core.engine import Engine, current_commit, members_of, status_of
from jobrunner.consensus.core.interfaces import (
    ConsensusSettings,
    ConsensusStatus,
    ConsensusUsage,
    MemberList,
    StateMachine,
    Transport,
)
from jobrunner.consensus.core.membership import Change, Membership
from jobrunner.consensus.core.messages import AppendReply, ConsensusMessage, EntryKind, encode_message
from jobrunner.consensus.core.ready import OutgoingMessage, ProposalId, Ready, SaveRequest
from jobrunner.consensus.core.roles import Leader, ReadState
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.core.state import RandomSource
from jobrunner.consensus.storage.log_writer import DurableSave, LogWriter
from jobrunner.consensus.storage.snapshot_store import StoredSnapshot
from jobrunner.consensus.storage.store import LogStore
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, NotLeader, OutcomeUnknown
from jobrunner.support.ids import MemberId
from jobrunner.support.system.clock import Clock

# --- pending proposals, reads and leadership transfers ---------------------------------------------------------------

OnResult = Callable[[object], None]  # Receives a proposal's result or error.


def _complete_future(future: "asyncio.Future[object]") -> OnResult:
    def done(result: object) -> None:
        if future.done():
            return
        if isinstance(result, BaseException):
            future.set_exception(result)
        else:
            future.set_result(result)

    return done


class PendingProposals:
    """The pending proposals of one member, each with its result callback."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.queued: list[tuple[bytes, OnResult]] = []  # Not yet in the log.
        self.in_log: dict[int, OnResult] = {}  # By log index. All were proposed as the leader of `_term`.
        self._term = 0

    def append_all(self) -> None:
        """Append the queued proposals to the log, failing those that the engine rejects."""
        queued = self.queued
        self.queued = []
        for data, on_result in queued:
            try:
                proposal = self._engine.propose(data)
            except JobrunnerError as error:
                on_result(error)
            else:
                self.expect(proposal, on_result)

    def expect(self, proposal: ProposalId, on_result: OnResult) -> None:
        """Register a callback for an entry that is already in the log."""
        self.in_log[proposal.index] = on_result
        self._term = proposal.term

    def check_leadership(self) -> None:
        """Fail proposals with OutcomeUnknown if leadership was lost, since another leader may still commit them.

        Committed entries stay pending, because this member is about to apply them.
        """
        engine = self._engine
        if isinstance(engine.role, Leader) and self._term == engine.term:
            return
        for index in list(self.in_log):
            if index > engine.commit_index or engine.log.term_at(index) != self._term:
                self._fail_unknown(index, "leadership was lost")

    def fail_all(self, reason: JobrunnerError) -> None:
        queued = self.queued
        self.queued = []
        for _, on_result in queued:
            on_result(reason)
        for index in list(self.in_log):
            self._fail_unknown(index, str(reason))

    def _fail_unknown(self, index: int, reason: str) -> None:
        self.in_log.pop(index)(OutcomeUnknown(f"{reason}; the request may or may not be executed"))


class PendingReads:
    """Reads waiting for a quorum and then for the state machine. Queued reads share one engine request."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._queued: list[asyncio.Future[None]] = []  # Not yet passed to the engine.
        # By the engine's read number. All were requested as the leader of `_term`.
        self._by_number: dict[int, list[asyncio.Future[None]]] = {}
        self._term = 0
        self._confirmed: list[ReadState] = []  # Waiting for their index to be applied.

    def add(self, future: "asyncio.Future[None]") -> None:
        self._queued.append(future)

    def begin_all(self) -> None:
        queued = self._queued
        self._queued = []
        if not queued:
            return
        try:
            number = self._engine.read()
        except NotLeader as error:
            _fail(queued, error)
        else:
            self._by_number[number] = queued
            self._term = self._engine.term

    def confirm(self, reads: Iterable[ReadState]) -> None:
        self._confirmed += reads

    def serve(self) -> None:
        applied = self._engine.applied_index
        for read in [read for read in self._confirmed if read.index <= applied]:
            self._confirmed.remove(read)
            for future in self._by_number.pop(read.number, ()):
                if not future.done():
                    future.set_result(None)

    def check_leadership(self) -> None:
        """Fail the reads if leadership was lost, since they can no longer be confirmed."""
        engine = self._engine
        if self._by_number and not (isinstance(engine.role, Leader) and self._term == engine.term):
            self.fail_all(NotLeader("this master is no longer the leader", leader=engine.leader_address()))

    def fail_all(self, reason: JobrunnerError) -> None:
        """Fail all reads with `reason`. Reads have no side effects, so callers may retry on another member."""
        _fail([*self._queued, *(future for group in self._by_number.values() for future in group)], reason)
        self._queued.clear()
        self._by_number.clear()
        self._confirmed.clear()


class PendingTransfers:
    """Callers waiting for a leadership transfer to complete."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.targets: dict[asyncio.Future[MemberId], MemberId] = {}

    async def wait(self, target: MemberId, *, timeout_s: float) -> MemberId:
        """Wait until another member is the leader, and return it. Raises ClusterUnavailable."""
        future: asyncio.Future[MemberId] = asyncio.get_running_loop().create_future()
        self.targets[future] = target
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise ClusterUnavailable(f"{target} did not take over in time") from None
        finally:
            del self.targets[future]

    def check_leadership(self) -> None:
        """Resolve the waiters once the transfer has ended and the leader is known."""
        leader = self._engine.leader
        if leader is None or self._engine.transferring is not None:
            return
        for future in self.targets:
            if future.done():
                continue
            if leader != self._engine.member:
                future.set_result(leader)
            else:
                future.set_exception(
                    ClusterUnavailable("the other master did not take over in time; this one is still the leader")
                )

    def fail_target(self, member: MemberId) -> None:
        """Fail the transfers to `member`, which has disconnected."""
        lost = [future for future, target in self.targets.items() if target == member]
        _fail(lost, ClusterUnavailable(f"{member} is gone: it cannot take over"))

    def fail_all(self, reason: JobrunnerError) -> None:
        _fail(self.targets, reason)


def _fail(futures: "Iterable[asyncio.Future[Any]]", reason: JobrunnerError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(reason)


# --- driver ----------------------------------------------------------------------------------------------------------

logger = logging.getLogger(__name__)

# Yield to the event loop after applying for this long.
APPLY_SECONDS_MAX = 0.002

APPLY_BYTES_MAX = 262_144

# Loop iterations from a readable socket to a processed message, plus one.
ITERATIONS_BEFORE_TICK = 3

STOP_SECONDS_MAX = 5.0


class Driver:
    """A running member. It takes ownership of the open `store` and closes it in `stop`."""

    def __init__(
        self,
        *,
        protocol: type[Engine],
        store: LogStore,
        machine: StateMachine,
        transport: Transport,
        settings: ConsensusSettings,
        clock: Clock,
        rng: RandomSource,
        on_fatal: Callable[[BaseException], None],
        on_members: Callable[[MemberList], None],
        on_completed: Callable[[], None],
    ) -> None:
        """Create an engine of `protocol`, and restore the machine from the latest snapshot.

        `on_members` receives the membership at startup, whenever a change is appended, rolled back or committed, and
        when a snapshot replaces it. It is called before any message is sent to a new member. The callback must connect
        to every listed member, including those that are leaving. It must also accept connections from others, since the
        leader may not be in the local log yet.

        `on_completed` is called after a cycle that completed proposals, so that the responses can be flushed together.
        """
        self.member = store.identity.member
        snapshot = store.snapshot
        self._engine = protocol(
            member=self.member, log=store.log, state=store.state, settings=settings, rng=rng, snapshot=snapshot
        )
        if snapshot is not None:
            machine.restore(snapshot.data())

        self._store = store
        self._machine = machine
        self._transport = transport
        self._settings = settings
        self._clock = clock
        self._on_fatal = on_fatal
        self._on_members = on_members
        self._on_completed = on_completed
        # The last value reported to `on_members`.
        self._reported_members: tuple[Membership, bool, tuple[MemberId, ...]] | None = None

        self._running = False
        self._is_cycle_scheduled = False

        self._advanced_until = 0.0  # Clock time up to which the engine has been advanced.
        self._current_at = -math.inf  # Every entry that was committed by this time has been applied.
        self._sampled_commit = 0  # The group's commit index at the time `_sampled_at`.
        self._sampled_at = -math.inf
        self._unconfirmed_until = -math.inf  # After a long pause, the engine's view is not trusted before this time.

        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0

        self._proposals = PendingProposals(self._engine)
        self._transfers = PendingTransfers(self._engine)
        self._reads = PendingReads(self._engine)

        self._leading_term = 0
        self._reported_leader: tuple[int, MemberId | None] | None = None

        self._applied_bytes = self._applied_entries = 0  # Since the last snapshot.
        self._snapshotting: asyncio.Future[StoredSnapshot] | None = None

        self._loop = asyncio.get_running_loop()
        self._writer = LogWriter(store, clock, on_saved=self._saved_in_thread, on_failed=self._fatal)

    # --- public interface ---

    async def start(self, campaign: bool = False) -> None:
        """Start the member. With `campaign`, start an election immediately, as a new group's first master does."""
        self._advanced_until = self._clock.now()
        self._running = True
        if campaign:
            self._engine.campaign()
        self._cycle()

    async def stop(self) -> None:
        """Stop without notifying the other members. Close the store after its last write completes."""
        self._halt(ClusterUnavailable("this master is stopping"))
        if self._snapshotting is not None:
            await asyncio.wait([self._snapshotting], timeout=STOP_SECONDS_MAX)
        if await self._writer.stop(STOP_SECONDS_MAX):
            self._store.close()

    async def propose(self, data: bytes) -> object:
        """Replicate and apply `data`, and return the machine's result.

        Raises NotLeader, RequestRefused or ClusterUnavailable if `data` will never be applied, and OutcomeUnknown if
        the outcome is unknown.
        An exception returned by the machine is raised.
        """
        future: asyncio.Future[object] = self._loop.create_future()
        self.submit(data, _complete_future(future))
        return await future

    def submit(self, data: bytes, on_result: OnResult) -> None:
        """Propose `data` with a callback instead of a waiting task.

        `on_result` is called once with the result or error, and must not raise. It runs in the cycle that applies the
        entry, so responses can be batched.
        """
        if self._running:
            self._proposals.queued.append((data, on_result))
            self._schedule()
        else:
            on_result(ClusterUnavailable("this master is stopping"))

    async def read_barrier(self) -> None:
        """Wait until leadership is confirmed and everything committed before this call is applied.

        A subsequent read of the machine is linearizable. Concurrent callers share one heartbeat round. Raises NotLeader
        or ClusterUnavailable.
        """
        if not self._running:
            raise ClusterUnavailable("this master is stopping")
        if not isinstance(self._engine.role, Leader):
            raise NotLeader("this master is not the leader", leader=self._engine.leader_address())
        future: asyncio.Future[None] = self._loop.create_future()
        self._reads.add(future)
        self._schedule()
        await future

    async def transfer(self, target: MemberId | None = None) -> MemberId:
        """Transfer leadership to `target`, by default the voter with the most complete log. Return the new leader.

        Raises NotLeader or RequestRefused. Raises ClusterUnavailable if the target disconnects or does not take over in
        time, in which case this member may still be the leader.
        """
        if not self._running:
            raise ClusterUnavailable("this master is stopping")
        target = self._engine.transfer(target)
        if target == self.member:
            return target
        self._schedule()
        return await self._transfers.wait(target, timeout_s=3 * self._settings.election_ms / 1000)

    async def change_members(self, change: Change) -> MemberList:
        """Apply a single-member change and return the new membership once it is committed.

        ChangePending and ClusterUnavailable are retryable. NotLeader, MemberRefused, MemberBehind and QuorumAtRisk mean
        that nothing changed. After OutcomeUnknown, check the next leader's `status().members` for the outcome. Without
        a quorum, the call blocks until this member loses leadership.
        """
        if not self._running:
            raise ClusterUnavailable("this master is stopping")
        self._report_role()
        proposal = self._engine.change_members(change)
        future: asyncio.Future[object] = self._loop.create_future()
        self._proposals.expect(proposal, _complete_future(future))
        self._schedule()
        await future
        return members_of(self._engine)

    def receive(self, sender: MemberId, message: bytes) -> None:
        """Process a message from another member. Raises RequestRefused if it is not valid in this protocol."""
        decoded = self._engine.decode(message)
        commit_before = self._engine.commit_index
        self._handle(
            lambda: self._engine.step(sender, decoded), lambda: self._needs_cycle(sender, decoded, commit_before)
        )

    def peer_disconnected(self, member: MemberId) -> None:
        """Handle a closed connection to `member`. If it is the leader, an election starts soon."""
        self._transfers.fail_target(member)
        self._handle(lambda: self._engine.peer_disconnected(member))

    def peer_connected(self, member: MemberId) -> None:
        """Handle a new connection to `member` by resending what it may have missed."""
        self._handle(lambda: self._engine.peer_connected(member))

    def report_unreachable(self, member: MemberId) -> None:
        """Handle a dropped message to `member`. This only pauses replication to it, so no cycle is needed."""
        self._engine.report_unreachable(member)

    def usage(self) -> ConsensusUsage:
        return ConsensusUsage(self._engine.elections, self._store.log_bytes, self._writer.sync_times)

    def status(self) -> ConsensusStatus:
        return status_of(self._engine)

    def stale_s(self) -> float:
        """Return the time since this member's state was last current, or infinity if it has never been."""
        self._handle(self._update_staleness, needs_cycle=lambda: False)
        return self._clock.now() - self._current_at

    def _update_staleness(self) -> None:
        """Update `_current_at`, the time at which the state was last known to be current.

        A busy member may always lag slightly, so it samples the group's commit index. Once it has applied that index,
        its state is current as of the time of the sample.
        """
        now = self._clock.now()
        applied = self._engine.applied_index
        if applied >= self._sampled_commit:
            self._current_at = self._sampled_at
            commit = current_commit(self._engine)
            if commit is not None and now >= self._unconfirmed_until:
                self._sampled_commit = commit
                self._sampled_at = now
                if applied >= commit:
                    self._current_at = now

    def acknowledged_by(self, member: MemberId) -> tuple[int, int]:
        """Return the last term and highest committed index that `member` acknowledged to this process, or zeros."""
        return self._engine.acknowledged_by(member)

    # --- the cycle ---

    def _handle(self, event: Callable[[], None], needs_cycle: Callable[[], bool] = lambda: True) -> None:
        """Advance the clock and run `event`. Schedule a cycle if `needs_cycle` returns True."""
        if not self._running:
            return
        try:
            self._advance()
            event()
            if needs_cycle():
                self._schedule()
        except Exception as error:
            self._fatal(error)

    def _needs_cycle(self, sender: MemberId, message: ConsensusMessage, commit_before: int) -> bool:
        """Return whether a message may have created work for a cycle.

        The most frequent message creates none: the last follower's acknowledgement of entries that are already
        committed.
        """
        engine = self._engine
        role = self._engine.role
        if not isinstance(message, AppendReply) or message.rejected or not isinstance(role, Leader):
            return True
        has_whole_log = sender in role.progress and role.progress[sender].match == engine.log.last_index
        has_committed = engine.commit_index != commit_before
        return not has_whole_log or has_committed or role.transfer is not None or bool(role.leaving)

    def _schedule(self) -> None:
        if self._running and not self._is_cycle_scheduled:
            self._is_cycle_scheduled = True
            self._loop.call_soon(self._cycle)

    def _cycle(self) -> None:
        self._is_cycle_scheduled = False
        if not self._running:
            return
        try:
            self._advance()
            self._report_role()
            self._proposals.append_all()
            self._reads.begin_all()
            self._report_members()
            ready = self._engine.ready()
            self._send(ready.send_now)
            self._reads.confirm(ready.reads)
            if self._proposals.in_log:
                self._apply_then_save(ready)
            else:
                self._save_then_apply(ready)
        except Exception as error:
            self._fatal(error)

    def _apply_then_save(self, ready: Ready) -> None:
        completed = self._apply()
        if completed:
            self._on_completed()
        if ready.save is None:
            return

        # Save in the next loop iteration, after the responses are sent.
        if completed:
            self._loop.call_soon(self._save, ready.save, ready.after_persist)
        else:
            self._save(ready.save, ready.after_persist)

    def _save_then_apply(self, ready: Ready) -> None:
        """Save first, because the leader is waiting for the save and no client is waiting for this member."""
        if ready.save is not None:
            self._save(ready.save, ready.after_persist, apply_follows=True)

        # The save may have failed.
        if self._running:
            self._apply()

    def _apply(self) -> bool:
        """Apply a batch of committed entries and run the dependent work. Return whether a proposal completed."""
        completed = self._apply_batch()
        self._reads.serve()
        self._begin_snapshot()
        self._report_role()
        self._arm_timer()
        return completed

    def _send(self, sends: tuple[OutgoingMessage, ...]) -> None:
        message: ConsensusMessage | None = None
        data = b""
        for send in sends:
            # Up-to-date followers get the same message, so encode it once.
            if send.message != message:
                message = send.message
                data = encode_message(send.message)
            self._transport.send(send.to, data, send.bulk)

    def _apply_batch(self) -> bool:
        """Apply committed entries for one time slice. Return whether a proposal completed."""
        engine = self._engine
        callbacks = self._proposals.in_log
        completed = False
        first = engine.applied_index + 1
        if first > engine.commit_index or engine.installing:
            return completed

        deadline = self._clock.now() + APPLY_SECONDS_MAX
        for entry in engine.log.slice(first, engine.commit_index, APPLY_BYTES_MAX):
            result: object = None
            if entry.kind == EntryKind.DATA:
                result = self._machine.apply(entry.index, entry.term, entry.data)
            engine.applied(entry.index)
            self._applied_bytes += entry.size
            self._applied_entries += 1

            on_result = callbacks.pop(entry.index, None)
            if on_result is not None:
                completed = True
                on_result(result)
            if self._clock.now() >= deadline:
                break

        if engine.applied_index < engine.commit_index or engine.transferring is not None:
            self._schedule()
        return completed

    # --- snapshots ---

    def _begin_snapshot(self) -> None:
        """Take a snapshot if one is due, and write it in a background thread."""
        engine = self._engine
        settings = self._settings
        previous = self._engine.snapshot
        bytes_min = settings.snapshot_bytes
        # Snapshot a large state less often.
        if previous:
            bytes_min = max(bytes_min, previous.size // 2)
        if self._applied_bytes < bytes_min and self._applied_entries < settings.snapshot_entries:
            return
        if self._snapshotting is not None or engine.installing or engine.applied_index > engine.log.durable_index:
            return
        index = engine.applied_index
        term = engine.log.term_at(index)
        assert term is not None, index
        self._applied_bytes = self._applied_entries = 0
        snapshot = Snapshot(index, term, engine.log.memberships.at(index), self._machine.snapshot())
        self._snapshotting = self._loop.run_in_executor(None, self._store.save_snapshot, snapshot)
        self._snapshotting.add_done_callback(self._snapshot_saved)
        self._writer.writing_snapshot = True

    def _snapshot_saved(self, future: "asyncio.Future[StoredSnapshot]") -> None:
        self._snapshotting = None
        if not self._running or future.cancelled():
            return
        if (error := future.exception()) is not None:
            self._fatal(error)
            return
        stored = future.result()
        self._engine.compact(stored, self._settings.trailing_entries)
        logger.info("snapshot of %d bytes after entry %d", stored.size, stored.index)
        self._writer.writing_snapshot = False
        self._writer.drop_prefix(self._engine.log.first_index - 1)

    def _report_role(self) -> None:
        """Notify the machine of leader changes, and resolve requests that depend on lost leadership."""
        engine = self._engine
        if self._transfers.targets:
            self._transfers.check_leadership()
        if self._proposals.in_log:
            self._proposals.check_leadership()
        self._reads.check_leadership()
        if isinstance(engine.role, Leader):
            if self._leading_term != engine.term and engine.applied_index >= engine.role.noop_index:
                self._leading_term = engine.term
                self._reported_leader = None
                logger.info("leading epoch %d", engine.term)
                self._machine.on_leading(engine.term)
            return
        leadership = (engine.term, engine.leader)
        if self._leading_term or leadership != self._reported_leader:
            self._leading_term = 0
            self._reported_leader = leadership
            logger.info("epoch %d, leader %s", engine.term, engine.leader)
            self._machine.on_following(engine.term, engine.leader)

    def _report_members(self) -> None:
        engine = self._engine
        if isinstance(engine.role, Leader):
            leaving = tuple(engine.role.leaving)
        else:
            leaving = ()
        members = (engine.membership, engine.membership.index <= engine.commit_index, leaving)
        if members != self._reported_members:
            self._reported_members = members
            logger.info("members: %s", engine.membership)
            self._on_members(members_of(engine))

    # --- time ---

    def _advance(self) -> None:
        """Advance the engine's clock by the elapsed time, or skip it if the process was paused."""
        elapsed_ms = int((self._clock.now() - self._advanced_until) * 1000)
        if elapsed_ms > self._settings.heartbeat_ms + self._settings.election_ms // 2:
            self._advanced_until = self._clock.now()
            logger.warning("the process was paused or blocked for %d ms", elapsed_ms)
            self._engine.skip_gap(elapsed_ms)
            detection_ms = 2 * self._settings.election_ms
            # The engine needs this long to notice that its leader or quorum has gone.
            if elapsed_ms > detection_ms:
                self._unconfirmed_until = self._clock.now() + detection_ms / 1000
        elif elapsed_ms > 0:
            self._advanced_until += elapsed_ms / 1000
            self._engine.advance(elapsed_ms)

    def _arm_timer(self) -> None:
        """Set the timer for the next deadline, but at most one heartbeat interval ahead so that pauses are detected."""
        wait_s = min(max(self._engine.wait_ms(), 1), self._settings.heartbeat_ms) / 1000
        due_at = self._clock.now() + wait_s
        if self._timer is not None:
            # Not worth resetting for less than half a millisecond.
            if self._timer_due <= due_at + 0.0005:
                return
            self._timer.cancel()
        self._timer_due = due_at
        self._timer = self._loop.call_later(wait_s, self._on_timer, ITERATIONS_BEFORE_TICK)

    def _on_timer(self, iterations_left: int) -> None:
        if iterations_left:
            self._loop.call_soon(self._on_timer, iterations_left - 1)
            return
        self._timer = None
        if self._running:
            self._handle(self._engine.tick)
            self._update_staleness()

    # --- storage ---

    def _save(self, save: SaveRequest, messages: tuple[OutgoingMessage, ...], *, apply_follows: bool = False) -> None:
        """Make `save` durable, then send `messages`. `apply_follows` means that the caller applies entries next."""
        engine = self._engine
        role = self._engine.role

        def make_durable() -> None:
            if (done := self._writer.save(save, messages)) is not None:
                self._saved(done)

        # A redundant cycle after every save would cost as much as the save.
        def needs_cycle() -> bool:
            is_behind = engine.applied_index < engine.commit_index and not apply_follows
            return is_behind or engine.role is not role or engine.log.has_unsaved

        self._handle(make_durable, needs_cycle)

    def _saved_in_thread(self, done: DurableSave) -> None:
        self._handle(lambda: self._saved(done))

    def _saved(self, done: DurableSave) -> None:
        self._send(done.after)
        if done.stored is not None and done.save.snapshot is not None:
            self._machine.restore(done.save.snapshot.data)
            self._applied_bytes = self._applied_entries = 0
            self._engine.installed(done.stored)
        else:
            self._engine.saved()

    # --- shutdown ---

    def _fatal(self, error: BaseException) -> None:
        if self._running:
            self._halt(ClusterUnavailable(f"this master stopped: {error}"))
            logger.critical("stopping: %s", error, exc_info=error)
            self._on_fatal(error)

    def _halt(self, reason: JobrunnerError) -> None:
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._proposals.fail_all(reason)
        self._reads.fail_all(reason)
        self._transfers.fail_all(reason)
