"""A manually driven group of engines: every message, save and clock tick is an explicit step.

Used by text scripts and unit tests. It is deterministic: random draws return their lowest value. Saved state is kept as
plain values, so a member can be restarted from exactly that state.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.membership import Change
from jobrunner.consensus.core.messages import ConsensusMessage, Entry, EntryKind, Member, first_entry
from jobrunner.consensus.core.ready import HardState, OutgoingMessage, SaveRequest
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.core.snapshot import Snapshot, encode_head
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.raft.state import PreCandidate
from jobrunner.support.ids import MemberId
from tests.support.consensus.descriptions import describe

SETTINGS = ConsensusSettings(heartbeat_ms=50, election_ms=500, sync_hang_ms=5_000)
PROTOCOLS: dict[str, type[Engine]] = {"raft": RaftEngine, "paxos": PaxosEngine}


class MinimumRandom:
    def randint(self, a: int, b: int, /) -> int:
        return a


class InFlight(NamedTuple):
    sender: MemberId
    to: MemberId
    message: ConsensusMessage

    def __str__(self) -> str:
        return f"{self.sender} -> {self.to} {describe(self.message)}"


class StoredSnapshotStub:
    """A stored snapshot."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.index, self.term, self.membership = snapshot.index, snapshot.term, snapshot.membership
        self._bytes = encode_head(snapshot) + snapshot.data
        self.size = len(self._bytes)

    def read(self, offset: int, length: int) -> bytes:
        return self._bytes[offset : offset + length]


@dataclass
class Disk:
    entries: list[Entry]
    state: HardState = field(default_factory=lambda: HardState(1, None, 1))

    def write(self, save: SaveRequest) -> None:
        self.state = save.state
        # Entries covered by the snapshot are never read again.
        if save.snapshot is not None:
            index, term = save.snapshot.index, save.snapshot.term
            self.entries = [Entry(place, term, EntryKind.NOOP) for place in range(1, index + 1)]
        if save.entries:
            del self.entries[save.entries[0].index - 1 :]
            self.entries += save.entries


def load_log(entries: list[Entry], settings: ConsensusSettings = SETTINGS) -> Log:
    """Return a log that lazily reads its older entries from `entries`."""

    def read_older(first: int, last: int, bytes_max: int) -> list[Entry]:
        return entries[first - 1 : last]

    log = Log(read_older=read_older, cache_bytes_max=settings.cache_bytes_max)
    for entry in entries:
        log.append(entry)
    log.mark_loaded()
    return log


def entries_of_terms(members: tuple[Member, ...], terms: list[int]) -> list[Entry]:
    """Return the first entry, followed by one DATA entry for each of `terms`."""
    data = [Entry(index, term, EntryKind.DATA, b"old%d" % index) for index, term in enumerate(terms, 2)]
    return [first_entry(members), *data]


@dataclass
class ManualGroup:
    count: int
    settings: ConsensusSettings = SETTINGS
    protocol: type[Engine] = RaftEngine
    disks: dict[MemberId, Disk] = field(default_factory=dict)
    engines: dict[MemberId, Engine] = field(default_factory=dict)
    network: list[InFlight] = field(default_factory=list)
    saving: dict[MemberId, tuple[SaveRequest, tuple[OutgoingMessage, ...]]] = field(default_factory=dict)
    trace: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.members = tuple(
            Member(MemberId(f"m{master_id}"), master_id, f"h{master_id}:1") for master_id in range(1, self.count + 1)
        )
        self._seen: dict[MemberId, tuple[str, int]] = {}
        for member in self.members:
            self.disks[member.id] = Disk([first_entry(self.members)])
            self.restart(member.id)
        self.trace.clear()

    def join(self, member: MemberId) -> Engine:
        """Start a member from a fresh directory, unknown to the group."""
        self.disks[member] = Disk([], HardState(0, None, 0))
        return self.restart(member)

    def change(self, member: MemberId, wanted: Change) -> None:
        self.engines[member].change_members(wanted)
        self.pump(member)

    def set_log(self, member: MemberId, terms: list[int], *, term: int | None = None) -> Engine:
        """Restart `member` with a log of the first entry and one entry for each of `terms`."""
        entries = entries_of_terms(self.members, terms)
        self.disks[member] = Disk(entries, HardState(term or entries[-1].term, None, 1))
        return self.restart(member)

    def restart(self, member: MemberId) -> Engine:
        """Restart a member from its saved state. Its pending save and incoming messages are lost."""
        disk = self.disks[member]
        self.saving.pop(member, None)
        self.network = [sent for sent in self.network if sent.to != member]
        log = load_log(list(disk.entries), self.settings)
        engine = self.protocol(member=member, log=log, state=disk.state, settings=self.settings, rng=MinimumRandom())
        self.engines[member] = engine
        self._seen[member] = (describe_role(engine), engine.commit_index)
        return engine

    def pump(self, member: MemberId) -> None:
        """Collect an engine's output: put its messages in flight and record its pending save."""
        engine = self.engines[member]
        self._trace_changes(engine)
        engine.applied(engine.commit_index)
        ready = engine.ready()
        self.trace += [f"{member} may serve read {read.number} at {read.index}" for read in ready.reads]
        self._put(member, ready.send_now)
        if ready.save is not None:
            self.saving[member] = (ready.save, ready.after_persist)
            self.trace.append(f"{member} saves {describe_save(ready.save)}")

    def save(self, member: MemberId) -> None:
        """Make the pending save durable."""
        save, after = self.saving.pop(member)
        self.disks[member].write(save)
        self._put(member, after)
        if save.snapshot is not None:
            self.engines[member].installed(StoredSnapshotStub(save.snapshot))
        else:
            self.engines[member].saved()
        self.pump(member)

    def deliver(self, sent: InFlight) -> None:
        if sent in self.network:
            self.network.remove(sent)
        self.trace.append(str(sent))
        self.engines[sent.to].step(sent.sender, sent.message)
        self.pump(sent.to)

    def tick(self, member: MemberId, elapsed_ms: int) -> None:
        self.engines[member].tick(elapsed_ms)
        self.pump(member)

    def stabilize(self, only: set[MemberId] | None = None, *, rounds_max: int = 1_000) -> int:
        """Deliver and save until the members in `only` are quiescent. Return the number of rounds."""
        among = only or set(self.engines)
        for rounds in range(rounds_max):
            for member in list(self.engines):
                self.pump(member)
            batch = [sent for sent in self.network if sent.sender in among and sent.to in among]
            saves = [member for member in self.saving if member in among]
            if not batch and not saves:
                return rounds
            for member in saves:
                self.save(member)
            for sent in batch:
                self.deliver(sent)
        raise AssertionError(f"not stable after {rounds_max} rounds")

    def elect(self, member: MemberId) -> Engine:
        """Make `member` the leader and bring all members up to date. In Paxos, it must have the best rank."""
        self.engines[member].campaign()
        self.stabilize()
        engine = self.engines[member]
        assert isinstance(engine.role, Leader), engine.role
        self.tick(member, self.settings.heartbeat_ms)
        self.stabilize()
        return engine

    def compact(self, member: MemberId) -> None:
        """Save a snapshot of the member's applied state and discard all entries that it covers."""
        engine = self.engines[member]
        term = engine.log.term_at(engine.applied_index)
        assert term is not None
        engine.compact(
            StoredSnapshotStub(
                Snapshot(engine.applied_index, term, engine.log.memberships.at(engine.applied_index), b"state")
            ),
            0,
        )
        engine.log.compact(engine.applied_index)  # Also discards entries retained for responsive followers.

    def propose(self, member: MemberId, data: bytes) -> None:
        self.engines[member].propose(data)
        self.pump(member)

    def sent(self, kind: type[ConsensusMessage], to: MemberId | None = None) -> list[InFlight]:
        """Return the in-flight messages of one type."""
        return [sent for sent in self.network if isinstance(sent.message, kind) and to in (None, sent.to)]

    def _put(self, sender: MemberId, sends: tuple[OutgoingMessage, ...]) -> None:
        self.network += [InFlight(sender, send.to, send.message) for send in sends]

    def _trace_changes(self, engine: Engine) -> None:
        seen, now = self._seen[engine.member], (describe_role(engine), engine.commit_index)
        self._seen[engine.member] = now
        if seen[0] != now[0]:
            self.trace.append(f"{engine.member} is {now[0]}")
        if seen[1] != now[1]:
            self.trace.append(f"{engine.member} commits {now[1]}")


def describe_role(engine: Engine) -> str:
    match engine.role:
        case PreCandidate():
            text = "pre-candidate"
        case Follower(leader=leader):
            text = f"follower of {leader or 'nobody'}"
        case role:
            text = type(role).__name__.lower()
    return f"{text} in term {engine.term}"


def describe_save(save: SaveRequest) -> str:
    entries = ", ".join(str(entry) for entry in save.entries)
    if save.snapshot is not None:
        return f"term={save.state.term} vote={save.state.vote} snapshot {save.snapshot.term}/{save.snapshot.index}"
    return f"term={save.state.term} vote={save.state.vote} commit={save.state.commit} [{entries}]"
