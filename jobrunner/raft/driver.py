"""Runs one Raft member: connects the engine to the log on disk, the network and the clock.

At most one cycle runs per turn of the event loop, however much has arrived. A cycle appends the waiting proposals,
sends messages, applies committed entries and starts one save. Proposals that arrive during a save share the next one.

Applying need not wait for the save: a committed entry is durable on a majority, whatever this member's disk holds.
So each cycle first does the part that somebody waits for:

    this member                    who waits for what                                  order of the cycle
    leader with open proposals     clients, for the results of committed entries       apply, answer, save
    follower, or idle leader       the leader, for this member's acknowledgement       save, acknowledge, apply

If the disk is slow, a thread does the save (`storage/log_writer.py`), and the cycle goes on without waiting for it.

Messages that have arrived count before a deadline does. When the timer fires, the loop first gets a few turns to read
them. If the process was stopped, or the loop was blocked, for more than about half an election timeout, then this gap
counts toward no deadline.

All methods belong to the loop's thread. `on_fatal` is called once, for a failed disk or damaged data. After that,
nothing is sent, applied or answered.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Any

from jobrunner.clock import Clock, DurationCounts
from jobrunner.errors import JobrunnerError, NotLeader, Unavailable, Unknown
from jobrunner.ids import MemberId
from jobrunner.raft.core.engine import Engine, members_of, status_of
from jobrunner.raft.core.interfaces import Machine, Members, RaftSettings, RaftStatus, RaftUsage, Transport
from jobrunner.raft.core.membership import AddLearner, Change, Membership, Promote, Remove
from jobrunner.raft.core.messages import AppendReply, EntryKind, Member, Message, decode_message, encode_message
from jobrunner.raft.core.ready import ProposalId, Ready, Save, Send
from jobrunner.raft.core.roles import Leader, ReadReady
from jobrunner.raft.core.snapshot import Snapshot
from jobrunner.raft.core.state import RandomSource
from jobrunner.raft.storage.log_writer import DurableSave, LogWriter
from jobrunner.raft.storage.snapshot_store import StoredSnapshot
from jobrunner.raft.storage.store import Store

# --- pending ---------------------------------------------------------------------------------------------------------
# Requests to one member that are not answered yet: proposals, reads and transfers of leadership.

OnResult = Callable[[object], None]  # Takes the result of a proposal, or its error.


def complete_future(future: "asyncio.Future[object]") -> OnResult:
    """Return a callback that gives its result to `future`, unless the future was cancelled."""

    def done(result: object) -> None:
        if future.done():
            return
        if isinstance(result, BaseException):
            future.set_exception(result)
        else:
            future.set_result(result)

    return done


class PendingProposals:
    """Proposals of one member, with the callback that takes each result."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.queued: list[tuple[bytes, OnResult]] = []  # Not yet in the log.
        self.in_log: dict[int, OnResult] = {}  # By log index. This member proposed all of them as leader of `_term`.
        self._term = 0

    def append_all(self) -> None:
        """Append the queued proposals to the log, or answer with the reason if the engine refuses them."""
        queued, self.queued = self.queued, []
        for data, on_result in queued:
            try:
                proposal = self._engine.propose(data)
            except JobrunnerError as error:
                on_result(error)
            else:
                self.in_log[proposal.index] = on_result
                self._term = proposal.term

    def expect(self, proposal: ProposalId, on_result: OnResult) -> None:
        """Wait for an entry that is already in the log."""
        self.in_log[proposal.index] = on_result
        self._term = proposal.term

    def check_leadership(self) -> None:
        """After a lost leadership, answer Unknown: another leader may still commit these entries.

        Entries that are already committed keep waiting, because this member applies them next.
        """
        engine = self._engine
        if isinstance(engine.role, Leader) and self._term == engine.term:
            return
        for index in list(self.in_log):
            if index > engine.commit_index or engine.log.term_at(index) != self._term:
                self._answer_unknown(index, "leadership was lost")

    def fail_all(self, reason: JobrunnerError) -> None:
        """Answer every proposal with an error, because this member stops."""
        queued, self.queued = self.queued, []
        for _, on_result in queued:
            on_result(reason)
        for index in list(self.in_log):
            self._answer_unknown(index, str(reason))

    def _answer_unknown(self, index: int, reason: str) -> None:
        self.in_log.pop(index)(Unknown(f"{reason}; the request may or may not be carried out"))


class PendingReads:
    """Reads that wait for a quorum, and then for the state machine. Queued reads share one request to the engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._queued: list[asyncio.Future[None]] = []  # Not yet passed to the engine.
        # By the engine's number. All belong to the leadership of `_term`.
        self._by_number: dict[int, list[asyncio.Future[None]]] = {}
        self._term = 0
        self._confirmed: list[ReadReady] = []  # Wait until their index is applied.

    def add(self, future: "asyncio.Future[None]") -> None:
        self._queued.append(future)

    def begin_all(self) -> None:
        queued, self._queued = self._queued, []
        if not queued:
            return
        try:
            number = self._engine.read()
        except NotLeader as error:
            _fail(queued, NotLeader(str(error), leader=self._engine.leader_address()))
        else:
            self._by_number[number] = queued
            self._term = self._engine.term

    def confirm(self, reads: Iterable[ReadReady]) -> None:
        self._confirmed += reads

    def serve(self) -> None:
        applied = self._engine.applied_index
        for read in [read for read in self._confirmed if read.index <= applied]:
            self._confirmed.remove(read)
            for future in self._by_number.pop(read.number, ()):
                if not future.done():
                    future.set_result(None)

    def check_leadership(self) -> None:
        """Refuse the reads of a leadership that is over: nobody will confirm them."""
        engine = self._engine
        if self._by_number and not (isinstance(engine.role, Leader) and self._term == engine.term):
            self.fail_all(NotLeader("this master no longer leads", leader=engine.leader_address()))

    def fail_all(self, reason: JobrunnerError) -> None:
        """Answer every read with `reason`. A read changes nothing, so its caller may ask another member."""
        _fail([*self._queued, *(future for group in self._by_number.values() for future in group)], reason)
        self._queued.clear()
        self._by_number.clear()
        self._confirmed.clear()


class PendingTransfers:
    """Callers that wait until another member leads."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.targets: dict[asyncio.Future[MemberId], MemberId] = {}

    async def wait(self, target: MemberId, *, timeout_s: float) -> MemberId:
        """Wait until another member leads, and return it. Raises Unavailable."""
        future: asyncio.Future[MemberId] = asyncio.get_running_loop().create_future()
        self.targets[future] = target
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise Unavailable(f"{target} did not take over in time") from None
        finally:
            del self.targets[future]

    def check_leadership(self) -> None:
        """Answer when the transfer is over and the leader is known."""
        leader = self._engine.leader
        if leader is None or self._engine.transferring is not None:
            return
        for future in self.targets:
            if future.done():
                continue
            if leader != self._engine.member:
                future.set_result(leader)
            else:
                future.set_exception(Unavailable("the other master did not take over in time; this one leads on"))

    def fail_target(self, member: MemberId) -> None:
        """`member` is gone."""
        lost = [future for future, target in self.targets.items() if target == member]
        _fail(lost, Unavailable(f"{member} is gone: it cannot take over"))

    def fail_all(self, reason: JobrunnerError) -> None:
        _fail(self.targets, reason)


def _fail(futures: "Iterable[asyncio.Future[Any]]", reason: JobrunnerError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(reason)


# --- driver ----------------------------------------------------------------------------------------------------------

logger = logging.getLogger(__name__)

APPLY_SECONDS_MAX = 0.002  # Then the event loop gets its turn.
APPLY_BYTES_MAX = 262_144
TURNS_BEFORE_TICK = 3  # Turns of the event loop from a readable socket to a processed message, and one more.
STOP_SECONDS_MAX = 5.0


class Driver:
    """A running member. `store` is open, and `stop` closes it."""

    def __init__(
        self,
        *,
        store: Store,
        machine: Machine,
        transport: Transport,
        settings: RaftSettings,
        clock: Clock,
        rng: RandomSource,
        on_fatal: Callable[[BaseException], None],
        on_members: Callable[[Members], None] | None = None,
        on_answered: Callable[[], None] | None = None,
    ) -> None:
        """`on_members` gets the group at the start, whenever a change of it is appended, withdrawn or committed, and
        when a snapshot brings another one. The call comes before any message to a new member. Its receiver connects to
        all of `reachable`, and accepts connections from other members too: one of them may lead, and this log may not
        name it yet.

        `on_answered` is called after a cycle that answered proposals, so that the answers can leave together.
        """
        self.member = store.identity.member
        newest = store.snapshot
        self._engine = Engine(
            member=self.member, log=store.log, state=store.state, settings=settings, rng=rng, snapshot=newest
        )
        if newest is not None:
            machine.restore(newest.data())
        self._store = store
        self._machine = machine
        self._transport = transport
        self._settings = settings
        self._clock = clock
        self._on_fatal = on_fatal
        self._on_members = on_members
        self._on_answered = on_answered
        # As `on_members` last got it.
        self._reported_members: tuple[Membership, bool, tuple[MemberId, ...]] | None = None
        self._running = False
        self._cycle_due = False
        self._counted_until = 0.0  # Clock time up to which all time was counted or skipped.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._proposals = PendingProposals(self._engine)
        self._transfers = PendingTransfers(self._engine)
        self._reads = PendingReads(self._engine)
        self._leading_term = 0
        self._reported_leader: tuple[int, MemberId | None] | None = None
        self._applied_bytes = self._applied_entries = 0  # Since the last snapshot.
        self._snapshotting: asyncio.Future[StoredSnapshot] | None = None
        self._writer: LogWriter | None = None  # Set by `start`.

    # --- for the process that runs this member ---

    async def start(self, campaign: bool = False) -> None:
        """Begin to listen and to count time. `campaign`: ask for votes at once, as a new group's first master does."""
        self._loop = asyncio.get_running_loop()
        self._counted_until = self._clock.now()
        self._running = True
        self._writer = LogWriter(self._store, self._clock, on_saved=self._saved_in_thread, on_failed=self._fatal)
        if campaign:
            self._engine.campaign()
        self._cycle()

    async def stop(self) -> None:
        """Stop without a message to the other members. Close the store when its last write is done."""
        self._halt(Unavailable("this master is stopping"))
        if self._snapshotting is not None:
            await asyncio.wait([self._snapshotting], timeout=STOP_SECONDS_MAX)
        if self._writer is None or await self._writer.stop(STOP_SECONDS_MAX):
            self._store.close()

    async def propose(self, data: bytes) -> object:
        """Replicate `data`, apply it, and return the machine's result.

        Raises NotLeader, Refused or Unavailable if `data` will never be carried out. Raises Unknown if it may be, or
        may have been. If the machine returns an exception, raises that exception.
        """
        future: asyncio.Future[object] = self._loop.create_future()
        self.submit(data, complete_future(future))
        return await future

    def submit(self, data: bytes, on_result: OnResult) -> None:
        """Do the same as `propose`, without a waiting task.

        `on_result` is called once, with the result or the error, and must not raise. The cycle that applied the entry
        calls it, so many answers can leave together.
        """
        if self._running:
            self._proposals.queued.append((data, on_result))
            self._schedule()
        else:
            on_result(Unavailable("this master is stopping"))

    async def read_barrier(self) -> None:
        """Wait until this member has confirmed that it leads, and has applied everything committed before the call.

        A read of the machine after that is linearizable. All callers that wait share one round of heartbeats. Raises
        NotLeader, Unavailable.
        """
        if not self._running:
            raise Unavailable("this master is stopping")
        if not isinstance(self._engine.role, Leader):
            raise NotLeader("this master does not lead", leader=self._engine.leader_address())
        future: asyncio.Future[None] = self._loop.create_future()
        self._reads.add(future)
        self._schedule()
        await future

    async def transfer(self, target: MemberId | None = None) -> MemberId:
        """Hand leadership to `target`, or to the voter with the most complete log. Return the new leader when it is
        known to lead.

        Raises NotLeader or Refused. Raises Unavailable if the target is gone or did not take over in time. This member
        may then still lead.
        """
        if not self._running:
            raise Unavailable("this master is stopping")
        target = self._engine.transfer(target)
        if target == self.member:
            return target
        self._schedule()
        return await self._transfers.wait(target, timeout_s=3 * self._settings.election_ms / 1000)

    async def add_learner(self, member: Member) -> Members:
        """Begin to replicate to a new member. See `change_members`.

        `init_store` made the member's directory, without members and under a uuid that no other directory ever had.
        """
        return await self.change_members(AddLearner(member))

    async def promote(self, member: MemberId) -> Members:
        """Make a learner a voter. Raises MemberBehind until the learner has caught up. See `change_members`."""
        return await self.change_members(Promote(member))

    async def remove(self, member: MemberId) -> Members:
        """End a membership for ever. A leader that removes itself hands over leadership. See `change_members`."""
        return await self.change_members(Remove(member))

    async def change_members(self, change: Change, *, expected: int | None = None) -> Members:
        """Change the group by one member. Return the new group when it is committed.

        `expected` is the `Members.index` that the change was decided on. If the group has changed since, the change is
        refused.
        Raises ChangePending or Unavailable: try again. Raises NotLeader, MemberRefused, MemberBehind or QuorumAtRisk:
        nothing was done. Raises Unknown: the change may be or may have been carried out, and the next leader's
        `status().members` tells. A change that no majority acknowledges waits until this member loses its leadership.
        """
        if not self._running:
            raise Unavailable("this master is stopping")
        self._report_role()
        proposal = self._engine.change_members(change, expected=expected)
        future: asyncio.Future[object] = self._loop.create_future()
        self._proposals.expect(proposal, complete_future(future))
        self._schedule()
        await future
        return members_of(self._engine)

    def receive(self, sender: MemberId, message: bytes) -> None:
        """Process a message of another member. Raises Refused if it is not a valid Raft message."""
        decoded = decode_message(message)
        commit = self._engine.commit_index
        self._handle(lambda: self._engine.step(sender, decoded), lambda: self._is_due(sender, decoded, commit))

    def peer_disconnected(self, member: MemberId) -> None:
        """The connection to `member` closed. If `member` leads, it has probably died, so an election starts soon."""
        self._transfers.fail_target(member)
        self._handle(lambda: self._engine.peer_disconnected(member))

    def peer_connected(self, member: MemberId) -> None:
        """A connection to `member` opened: send again what it may have missed."""
        self._handle(lambda: self._engine.peer_connected(member))

    def report_unreachable(self, member: MemberId) -> None:
        """A message to `member` was dropped."""
        # The transport calls this inside `send`, so a cycle is running already.
        self._engine.report_unreachable(member)

    def usage(self) -> RaftUsage:
        sync_times = self._writer.sync_times if self._writer is not None else DurationCounts()
        return RaftUsage(self._engine.elections, self._store.log_bytes, sync_times)

    def status(self) -> RaftStatus:
        return status_of(self._engine)

    def acknowledged_by(self, member: MemberId) -> tuple[int, int]:
        """See `MemberState.acknowledged_by`."""
        return self._engine.acknowledged_by(member)

    # --- the cycle ---

    def _handle(self, event: Callable[[], None], is_due: Callable[[], bool] = lambda: True) -> None:
        """Count the time, then run `event`. Schedule a cycle if `is_due` says that there is work for it."""
        if not self._running:
            return
        try:
            self._advance()
            event()
            if is_due():
                self._schedule()
        except Exception as error:
            self._fatal(error)

    def _is_due(self, sender: MemberId, message: Message, commit: int) -> bool:
        """Return whether a message may have given a cycle something to do.

        The most frequent message has not: the last follower's acknowledgement of entries that a majority had already.
        """
        engine, role = self._engine, self._engine.role
        if not isinstance(message, AppendReply) or message.rejected or not isinstance(role, Leader):
            return True
        complete = sender in role.progress and role.progress[sender].match == engine.log.last_index
        return not complete or engine.commit_index != commit or role.transfer is not None or bool(role.leaving)

    def _schedule(self) -> None:
        if self._running and not self._cycle_due:
            self._cycle_due = True
            self._loop.call_soon(self._cycle)

    def _cycle(self) -> None:
        self._cycle_due = False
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
        """Clients wait for results: answer them before the disk takes its time."""
        answered = self._apply()
        if answered and self._on_answered is not None:
            self._on_answered()
        if ready.save is None:
            return
        if answered:  # In the next turn of the loop, when the answers have left.
            self._loop.call_soon(self._save, ready.save, ready.after_persist)
        else:
            self._save(ready.save, ready.after_persist)

    def _save_then_apply(self, ready: Ready) -> None:
        """No client waits for this member, but the leader waits for its save."""
        if ready.save is not None:
            self._save(ready.save, ready.after_persist, apply_follows=True)
        if self._running:  # The save may have failed.
            self._apply()

    def _apply(self) -> bool:
        """Apply some committed entries, and do what depends on them. Return whether a proposal was answered."""
        answered = self._apply_page()
        self._reads.serve()
        self._begin_snapshot()
        self._report_role()
        self._arm_timer()
        return answered

    def _send(self, sends: tuple[Send, ...]) -> None:
        message: Message | None = None
        data = b""
        for send in sends:
            if send.message != message:  # Followers with equal logs get the same message: encode it once.
                message, data = send.message, encode_message(send.message)
            self._transport.send(send.to, data, send.bulk)

    def _apply_page(self) -> bool:
        """Apply committed entries for a short time. Return whether a proposal was answered."""
        engine, waiting, answered = self._engine, self._proposals.in_log, False
        first = engine.applied_index + 1
        if first > engine.commit_index or engine.installing:
            return answered
        until = self._clock.now() + APPLY_SECONDS_MAX
        for entry in engine.log.slice(first, engine.commit_index, APPLY_BYTES_MAX):
            result: object = None
            if entry.kind == EntryKind.DATA:
                result = self._machine.apply(entry.index, entry.term, entry.data)
            engine.applied(entry.index)
            self._applied_bytes += entry.size
            self._applied_entries += 1
            on_result = waiting.pop(entry.index, None)
            if on_result is not None:
                answered = True
                on_result(result)
            if self._clock.now() >= until:
                break
        if engine.applied_index < engine.commit_index or engine.transferring is not None:
            self._schedule()
        return answered

    # --- snapshots ---

    def _begin_snapshot(self) -> None:
        """If a snapshot is due, copy the machine's state and write it in another thread, beside the log."""
        engine, settings, last = self._engine, self._settings, self._engine.snapshot
        bytes_min = max(settings.snapshot_bytes, last.size // 2 if last else 0)  # Write a large state less often.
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
        if self._writer is not None:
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
        if self._writer is not None:
            self._writer.writing_snapshot = False
            self._writer.drop_prefix(self._engine.log.first_index - 1)

    def _report_role(self) -> None:
        """Tell the machine who leads. Answer whoever waits for a leadership that is over."""
        engine = self._engine
        if self._transfers.targets:
            self._transfers.check_leadership()
        if self._proposals.in_log:
            self._proposals.check_leadership()
        self._reads.check_leadership()
        if isinstance(engine.role, Leader):
            if self._leading_term != engine.term and engine.applied_index >= engine.role.noop_index:
                self._leading_term, self._reported_leader = engine.term, None
                logger.info("leading epoch %d", engine.term)
                self._machine.leading(engine.term)
            return
        now = (engine.term, engine.leader)
        if self._leading_term or now != self._reported_leader:
            self._leading_term, self._reported_leader = 0, now
            logger.info("epoch %d, leader %s", engine.term, engine.leader)
            self._machine.following(engine.term, engine.leader)

    def _report_members(self) -> None:
        if self._on_members is None:
            return
        engine = self._engine
        leaving = tuple(engine.role.leaving) if isinstance(engine.role, Leader) else ()
        now = (engine.membership, engine.membership.index <= engine.commit_index, leaving)
        if now != self._reported_members:
            self._reported_members = now
            logger.info("members: %s", engine.membership)
            self._on_members(members_of(engine))

    # --- time ---

    def _advance(self) -> None:
        """Count the time since the last call. Skip it if this process cannot have listened."""
        elapsed_ms = int((self._clock.now() - self._counted_until) * 1000)
        if elapsed_ms > self._settings.heartbeat_ms + self._settings.election_ms // 2:
            self._counted_until = self._clock.now()
            logger.warning("did not listen for %d ms", elapsed_ms)
            self._engine.skip_gap(elapsed_ms)
        elif elapsed_ms > 0:
            self._counted_until += elapsed_ms / 1000
            self._engine.advance(elapsed_ms)

    def _arm_timer(self) -> None:
        """Let the timer fire at the next deadline, and at least once per heartbeat, so that gaps are noticed."""
        wait = min(max(self._engine.wait_ms(), 1), self._settings.heartbeat_ms) / 1000
        due = self._clock.now() + wait
        if self._timer is not None:
            if self._timer_due <= due + 0.0005:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(wait, self._on_timer, TURNS_BEFORE_TICK)

    def _on_timer(self, turns: int) -> None:
        if turns:
            self._loop.call_soon(self._on_timer, turns - 1)
            return
        self._timer = None
        if self._running:
            self._handle(self._engine.tick)

    # --- the disk ---

    def _save(self, save: Save, after: tuple[Send, ...], *, apply_follows: bool = False) -> None:
        """Make `save` durable, then send `after`. `apply_follows`: the caller applies committed entries right after."""
        engine, role, writer = self._engine, self._engine.role, self._writer
        assert writer is not None

        def make_durable() -> None:
            if (done := writer.save(save, after)) is not None:
                self._saved(done)

        def is_due() -> bool:  # A needless cycle after every save would cost as much as the save.
            behind = engine.applied_index < engine.commit_index and not apply_follows
            return behind or engine.role is not role or engine.log.has_unsaved

        self._handle(make_durable, is_due)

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

    # --- the end ---

    def _fatal(self, error: BaseException) -> None:
        if self._running:
            self._halt(Unavailable(f"this master stopped: {error}"))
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
