"""A simulated member: the counterpart of `driver.py`, with torn writes and a drifting clock.

It executes the engine's output with delays between steps and crashes within them. To add a state machine, subclass it
and override `apply`, `leading` and `following`.
"""

import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import msgspec

from jobrunner.consensus.core.messages import ConsensusMessage, Entry, EntryKind, Member, TimeoutNow, encode_message
from jobrunner.consensus.core.ready import OutgoingMessage, SaveRequest
from jobrunner.consensus.core.roles import Leader, ReadState
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.paxos.messages import Suffix
from jobrunner.consensus.raft.messages import PreVoteReply
from jobrunner.consensus.storage.snapshot_store import StoredSnapshot
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.support.errors import JobrunnerError, StorageFailed
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.faults import MS
from tests.support.consensus.faulty_files import FaultyDisk, FaultyFiles, PowerCut

if TYPE_CHECKING:
    from tests.simulation.consensus.blank import BlankStart
    from tests.simulation.consensus.world import ConsensusWorld

DIRECTORY = "/raft"
T = TypeVar("T")


class Node:
    """One member: a persistent disk and, while it is running, a process."""

    def __init__(
        self, world: "ConsensusWorld", member: MemberId, master_id: int, *, joins: bool = False, blank: bool = False
    ) -> None:
        """Create a member. With `joins`, it waits to be added to the group. With `blank`, it has no directory yet."""
        self.world = world
        self.takes_snapshots = type(self).apply is Node.apply or type(self).snapshot is not Node.snapshot
        self.member, self.master_id = member, master_id
        self.disk = FaultyDisk(world.rng, lose_all=world.faults.lose_all)

        self.life = 0  # Process incarnation. Events from earlier ones are discarded.
        self.running = False
        self.paused_since: int | None = None
        self.inbox: list[tuple[MemberId, bytes]] = []  # Messages received while paused.
        self.applied: list[Entry] = []  # Since startup or the last installed snapshot.
        self.leading_epoch = 0
        self.reads: dict[int, Callable[[bool], None]] = {}  # Callbacks by the engine's read number.
        self.reads_due: list[ReadState] = []
        self.reads_term = 0

        self.wiped = True  # It has no directory.
        self.blank: BlankStart | None = None  # Admission in progress.
        self.seen_at_bootstrap: dict[MemberId, str] = {}  # See `PeerStatus.seen_at_bootstrap`.
        self.successor: Node | None = None  # The node that took over its address after a disk loss.

        self.clock_rate = 1.0
        self.clock_ahead_us = 0
        self._config_index = 0
        if world.faults.drift:
            self.clock_rate += world.rng.uniform(-world.faults.drift, world.faults.drift)

        if not blank:
            self._make_directory(() if joins else world.members)

    def _make_directory(self, members: tuple[Member, ...]) -> None:
        files = FaultyFiles(self.disk)
        init_store(
            DIRECTORY, cluster_id="c", member=self.member, master_id=self.master_id, members=members, files=files
        )
        self.wiped = False

    def found(self, members: tuple[Member, ...]) -> None:
        """Create the directory and start as a founding member of a new group."""
        self.world.history.recreated(self.member)
        self._make_directory(members)
        self.start()

    # --- for subclasses: a state machine ---

    def apply(self, entry: Entry) -> None:
        """Apply a committed DATA entry. Entries are replayed after a restart. The default writes one of ten keys."""
        self.keys[key_of(entry.data)] = entry.index

    def snapshot(self) -> bytes:
        """Serialize the keys and a checksum of all applied entries. Override this together with `apply`."""
        return b"%08x" % self.chain + msgspec.msgpack.encode(self.keys)

    def restore(self, data: bytes) -> None:
        """Restore the state from the result of `snapshot`."""
        self.chain = int(data[:8], 16)
        self.keys = msgspec.msgpack.decode(data[8:], type=dict[bytes, int])

    def leading(self, epoch: int) -> None:
        """Handle becoming the leader, after its first entry is applied."""

    def following(self, epoch: int) -> None:
        """Handle the loss of leadership."""

    # --- the process ---

    @property
    def clock_us(self) -> int:
        """Return the node's local clock, which may be used only for timeouts."""
        return int(self.world.now_us * self.clock_rate) + self.clock_ahead_us

    def dials(self) -> set[MemberId]:
        """Return the members that it connects to: those in its log, or else those it was configured to join."""
        role = self.engine.role
        named = {*self.engine.members, *(role.leaving if isinstance(role, Leader) else ())}
        return named or set(self.world.nodes)

    def election_size(self, *, after_restart: bool = False) -> int:
        """Return the size of an election quorum by its log, which depends on whether it knows a change is committed."""
        engine = self.engine
        latest, commit_index = engine.membership, engine.durable.commit if after_restart else engine.commit_index
        before = engine.log.memberships.at(latest.index - 1) if latest.index > commit_index else latest
        return self.world.variant.election_size(len(latest.voters), len(before.voters))

    def start(self) -> None:
        world = self.world
        self.disk.fail_syncs = False  # The disk is repaired before the restart.
        self.life += 1
        self.running, self.paused_since, self.leading_epoch = True, None, 0
        self.inbox.clear()
        self.applied = []
        self.keys: dict[bytes, int] = {}
        self._drop_reads()
        self.chain, self.applied_bytes, self.snapshotting, self._config_index = 0, 0, False, 0

        self.store = LogStore.open(DIRECTORY, world.settings, FaultyFiles(self.disk))
        log, newest = self.store.log, self.store.snapshot
        self.engine = world.variant.protocol(
            member=self.member, log=log, state=self.store.state, settings=world.settings, rng=world.rng,
            snapshot=newest,
        )  # fmt: skip
        if newest is not None:
            self._restore(newest.index, newest.data())
        world.history.started(self.engine)
        self.ticked_us = self.clock_us

        world.note(f"{self.member} starts, term {self.engine.term}, last {log.last_index}")
        for other in world.nodes.values():
            if other is not self and other.running:
                world.connected(self, other)
        if world.history.is_removed(self.member):
            world.mark("removed member started")
        self._schedule_tick()

    def crash(self, *, power: bool) -> None:
        """Kill the process. With `power`, also cut the machine's power."""
        self.running = False
        self._drop_reads()
        self.life += 1
        if power:
            self.disk.crash()
        else:
            self.disk.kill()
        self.world.note(f"{self.member} {'loses power' if power else 'is killed'}")
        for other in self.world.nodes.values():
            if other is not self:
                self.world.later(other, self.world.rng.randint(10, 2 * MS), lambda node: node.lost(self.member))

    def lose_disk(self) -> None:
        if self.running:
            self.crash(power=True)
        self.wiped, self.blank, self.seen_at_bootstrap = True, None, {}
        self.disk = FaultyDisk(self.world.rng, lose_all=self.world.faults.lose_all)
        self.world.note(f"{self.member} loses its disk")
        self.world.mark("disk lost")

    def lost(self, member: MemberId) -> None:
        self.engine.peer_disconnected(member)
        self.pump()

    def pause(self) -> None:
        self.paused_since = self.world.now_us

    def wake(self) -> None:
        assert self.paused_since is not None
        self.engine.skip_gap((self.world.now_us - self.paused_since) // MS)
        self.paused_since = None
        self.ticked_us = self.clock_us
        inbox, self.inbox = self.inbox, []
        for sender, message in inbox:
            self.receive(sender, message)
        self._schedule_tick()

    def receive(self, sender: MemberId, message: bytes) -> None:
        if self.paused_since is not None:
            self.inbox.append((sender, message))
            return
        decoded = self.engine.decode(message)
        if isinstance(decoded, PreVoteReply | Suffix):
            self._step_copy(sender, decoded)
        else:
            self.engine.step(sender, decoded)
        if isinstance(decoded, TimeoutNow):
            self.world.mark("takeover requested")
        self.pump()

    def _step_copy(self, sender: MemberId, message: ConsensusMessage) -> None:
        """Process a message that may carry a part of a donor's log, and record what it changed."""
        engine, log = self.engine, self.engine.log
        last, installing, voters = (log.last_index, log.last_term), engine.installing, engine.voters
        engine.step(sender, message)
        changes = {
            "log copied from a voter": (log.last_index, log.last_term) != last,
            "snapshot copied from a voter": engine.installing and not installing,
            "entries replaced by a copy": not log.matches(*last),
            "voters changed by a copy": engine.voters != voters,
        }
        self.world.marks.update(what for what, happened in changes.items() if happened)

    def propose(self, data: bytes) -> bool:
        try:
            self.engine.propose(data)
        except JobrunnerError:
            return False
        self.pump()
        return True

    def read(self, served: Callable[[bool], None]) -> None:
        """Start a linearizable read, then call `served` with whether it may be served. Raises NotLeader."""
        number = self.engine.read()
        self.reads_term = self.engine.term
        self.reads[number] = served
        self.pump()

    def _serve_reads(self) -> None:
        for due in [due for due in self.reads_due if due.index <= self.engine.applied_index]:
            self.reads_due.remove(due)
            if (served := self.reads.pop(due.number, None)) is not None:
                served(True)

    def _drop_reads(self) -> None:
        reads, self.reads = self.reads, {}
        self.reads_due = []
        for served in reads.values():
            served(False)

    def pump(self) -> None:
        """Execute the engine's pending output."""
        while True:
            if not self.running:
                return
            self._observe_role()
            self._observe_members()
            self.world.history.check(self.engine)
            ready = self.engine.ready()
            self._send(ready.send_now)
            if ready.save is not None:
                self._write(ready.save, ready.after_persist)
            self.reads_due += ready.reads
            self._serve_reads()
            if not self._apply_some():
                return

    def _restore(self, index: int, data: bytes) -> None:
        self.restore(data)
        self.world.history.applied(self.member, index, self.chain, self.keys)
        self.applied = []
        self.applied_bytes = 0

    def _begin_snapshot(self) -> None:
        engine = self.engine
        if not self.takes_snapshots or self.snapshotting or engine.installing:
            return
        if self.applied_bytes < self.world.settings.snapshot_bytes or engine.applied_index > engine.log.durable_index:
            return
        term = engine.log.term_at(engine.applied_index)
        assert term is not None
        membership = engine.log.memberships.at(engine.applied_index)
        snapshot = Snapshot(engine.applied_index, term, membership, self.snapshot())
        self.world.history.snapshot_made(self.member, snapshot)
        self.snapshotting, self.applied_bytes = True, 0
        self.world.later(self, self.world.sync_delay_us(), lambda node: node._snapshot_written(snapshot))

    def _snapshot_written(self, snapshot: Snapshot) -> None:
        stored = self._or_crash(lambda: self.store.save_snapshot(snapshot))
        if stored is None:
            return
        self.world.mark("snapshot taken")
        self.world.later(self, self.world.sync_delay_us(), lambda node: node._snapshot_saved(stored))

    def _snapshot_saved(self, stored: StoredSnapshot) -> None:
        self.snapshotting = False
        self.engine.compact(stored, self.world.settings.trailing_entries)
        first = self.engine.log.first_index
        self._or_crash(lambda: self.store.drop_prefix(first - 1))

    def _or_die(self, step: Callable[[], None]) -> bool:
        """Run `step`. If a write or sync fails, crash the process, schedule a restart, and return True."""
        try:
            step()
        except StorageFailed:
            self.world.mark("sync failed")
            self.crash(power=False)
            self.world.restart_later(self)
            return True
        return False

    def _or_crash(self, step: Callable[[], T]) -> T | None:
        """Run `step`, sometimes cutting the power between two of its file operations."""
        if self.world.faults.crashes and self.world.rng.random() < 0.1:
            self.disk.operations_left = self.world.rng.randint(0, 6)
        try:
            return step()
        except PowerCut:
            self.world.mark("power cut between file operations")
            self.crash(power=True)
            self.world.restart_later(self)
            return None
        except StorageFailed:
            self.world.mark("sync failed")
            self.crash(power=False)
            self.world.restart_later(self)
            return None
        finally:
            self.disk.operations_left = None

    def _install(self, save: SaveRequest, after: tuple[OutgoingMessage, ...]) -> None:
        self.world.history.installing(self.member, save)
        stored = self._or_crash(lambda: self.store.install(save))
        if stored is None:
            return
        assert save.snapshot is not None
        install = save.snapshot
        self.world.mark("snapshot installed")
        self.world.history.installed(self.member, save)

        def finish(node: "Node") -> None:
            node._send(after)
            node._restore(install.index, install.data)
            node.engine.installed(stored)
            node.pump()

        self.world.later(self, self.world.sync_delay_us(), finish)

    def _write(self, save: SaveRequest, after: tuple[OutgoingMessage, ...]) -> None:
        if save.snapshot is not None:
            self.world.later(self, 0, lambda node: node._install(save, after))
            return
        if self._or_die(lambda: self.store.write(save)):
            return
        self.world.history.saving(self.member, save)
        self.world.later(self, self.world.sync_delay_us(), lambda node: node._synced(save, after))

    def _synced(self, save: SaveRequest, after: tuple[OutgoingMessage, ...]) -> None:
        if self._or_die(self.store.sync):
            return
        self.world.history.saved(self.member, save)
        self._send(after)
        self.engine.saved()
        self.pump()

    def _apply_some(self) -> bool:
        engine = self.engine
        first = engine.applied_index + 1
        if first > engine.commit_index or engine.installing:
            return False
        for entry in engine.log.slice(first, engine.commit_index, 1_000):
            self.applied.append(entry)
            if entry.kind == EntryKind.DATA:
                self.apply(entry)
                self.chain = zlib.crc32(entry.data, self.chain)
            self.applied_bytes += entry.size
            engine.applied(entry.index)
            self.world.history.applied(self.member, entry.index, self.chain, self.keys)
        self._begin_snapshot()
        self._observe_role()
        return True

    def _observe_role(self) -> None:
        role, epoch = self.engine.role, self.engine.term
        if self.reads and not (isinstance(role, Leader) and epoch == self.reads_term):
            self._drop_reads()
        if self.leading_epoch and not (isinstance(role, Leader) and epoch == self.leading_epoch):
            self.leading_epoch = 0
            self.following(epoch)
        if not self.leading_epoch and isinstance(role, Leader) and self.engine.applied_index >= role.noop_index:
            self.leading_epoch = epoch
            self.world.note(f"{self.member} leads term {epoch}")
            self.leading(epoch)

    def _observe_members(self) -> None:
        index = self.engine.membership.index
        if index < self._config_index and self.engine.log.first_index <= index + 1:
            self.world.mark("configuration rolled back")
        self._config_index = index

    def _send(self, sends: tuple[OutgoingMessage, ...]) -> None:
        for send in sends:
            self.world.history.sent(self.member, send)
            self.world.send(self, send.to, encode_message(send.message))

    def _schedule_tick(self) -> None:
        wait_ms = min(max(self.engine.wait_ms(), 1), self.world.settings.heartbeat_ms)
        self.world.later(self, wait_ms * MS, Node._tick)

    def _tick(self) -> None:
        elapsed_ms, settings = (self.clock_us - self.ticked_us) // MS, self.world.settings
        self.ticked_us += elapsed_ms * MS
        # Skip pauses, like the driver.
        if elapsed_ms > 2 * settings.heartbeat_ms + settings.election_ms // 2:
            self.engine.skip_gap(elapsed_ms)
            elapsed_ms = 0
        self.engine.tick(elapsed_ms)
        self.pump()
        self._schedule_tick()


def key_of(data: bytes) -> bytes:
    """Return the key that a proposal writes: the last digit of its number."""
    return data.partition(b":")[0][-1:]
