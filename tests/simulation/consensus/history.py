"""Safety invariants of a consensus group, checked by observing terms, votes, logs and durable state.

The checker keeps history, so it finds violations that no single instant shows: two leaders in one term that never
overlapped, a double vote across a restart, or a committed entry that is later replaced.

Source: Ongaro's thesis, figure 3.2; openraft, tests-turmoil (12 invariants).
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.messages import AppendReply, Configuration, Entry, EntryKind, decode_configuration
from jobrunner.consensus.core.ready import OutgoingMessage, SaveRequest
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.paxos.messages import Promise
from jobrunner.consensus.raft.messages import VoteReply
from jobrunner.consensus.raft.state import Candidate
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.order import Broken, Order
from tests.simulation.consensus.variants import RAFT, Variant


@dataclass
class Observed:
    """The observed state of one member. `synced` must survive any crash."""

    synced: list[Entry] = field(default_factory=list)  # Entry i is at position i - 1.
    synced_term: int = 1
    synced_vote: MemberId | None = None
    saving: SaveRequest | None = None
    installing: SaveRequest | None = None
    votes: dict[int, MemberId] = field(default_factory=dict)  # Votes and promises sent, by term.
    promised: int = 0  # The highest ballot in a promise sent.


@dataclass
class History:
    members: list[MemberId]
    first: Entry  # The committed initial entry of every member.
    variant: Variant = RAFT
    marks: Counter[str] = field(default_factory=Counter)
    observed: dict[MemberId, Observed] = field(default_factory=dict)
    orders: dict[MemberId, Order] = field(default_factory=dict)
    written: dict[tuple[int, int], tuple[Entry, int]] = field(default_factory=dict)  # With the previous entry's term.
    leaders: dict[int, MemberId] = field(default_factory=dict)
    committed: list[Entry] = field(default_factory=list)
    chains: dict[int, int] = field(default_factory=dict)
    committed_in: list[int] = field(default_factory=list)  # The term in which each entry was seen committed.
    configurations: list[tuple[int, Configuration]] = field(default_factory=list)  # Committed only.

    def __post_init__(self) -> None:
        self.observed = {member: Observed([self.first]) for member in self.members}
        self.orders = {member: Order(member) for member in self.members}
        self.committed, self.committed_in = [self.first], [self.first.term]
        self.configurations = [(1, decode_configuration(self.first))]

    def joined(self, member: MemberId) -> None:
        """Record a joining member, which has no synced entries or votes."""
        self.observed[member] = Observed([], synced_term=0)
        self.orders[member] = Order(member)

    def recreated(self, member: MemberId) -> None:
        """Record the creation of a founding member's directory, initially or after a disk loss."""
        self.observed[member] = Observed([self.first])
        self.orders[member] = Order(member)

    def voters(self) -> set[MemberId]:
        """Return the voters of the latest committed configuration."""
        return {one.id for one in self.configurations[-1][1].voters}

    def was_member(self, member: MemberId) -> bool:
        """Return whether any committed configuration includes `member`."""
        return any(member in {one.id for one in (*group.voters, *group.learners)} for _, group in self.configurations)

    def is_removed(self, member: MemberId) -> bool:
        newest = self.configurations[-1][1]
        return self.was_member(member) and member not in {one.id for one in (*newest.voters, *newest.learners)}

    def started(self, engine: Engine) -> None:
        """Check that a restarted process finds its synced state, optionally plus the entire in-flight save."""
        seen = self.observed[engine.member]
        found = (entries_of(engine, engine.log.first_index), engine.term, engine.vote)
        seen_term = seen.synced_term
        synced = (list(seen.synced), seen_term, seen.synced_vote)

        possible = [synced]
        if seen.saving is not None:
            self.saved(engine.member, seen.saving)
            possible.append((seen.synced, seen.synced_term, seen.synced_vote))
        if seen.installing is not None:
            install = seen.installing
            self.installed(engine.member, install)
            possible.append((seen.synced, seen.synced_term, seen.synced_vote))
            assert install.snapshot is not None
            # The snapshot was durable but the new segment was not, so no vote of the snapshot's term was sent.
            state = synced[1:] if seen_term >= install.snapshot.term else (install.snapshot.term, None)
            possible.append((seen.synced, *state))

        first = engine.log.first_index
        real = [
            one for one in possible if (one[0][first - 1 :], *one[1:]) == found and engine.log.last_index == len(one[0])
        ]
        if not real:
            raise Broken(
                f"{engine.member} synced term, vote {synced[1:]}, {len(synced[0])} entries; recovered {found[1:]}"
            )

        seen.synced, seen.synced_term, seen.synced_vote = list(real[0][0]), real[0][1], real[0][2]
        self.orders[engine.member].started(engine)
        self.check(engine)

    def saving(self, member: MemberId, save: SaveRequest) -> None:
        """Record a save that is written but not yet synced.

        Checks log matching: an index and a term identify one entry, with the same predecessor in every log.
        """
        seen = self.observed[member]
        seen.saving = save
        first = save.entries[0].index if save.entries else 1
        term_before = seen.synced[first - 2].term if first > 1 else 0
        for entry in save.entries:
            known = self.written.setdefault((entry.index, entry.term), (entry, term_before))
            if known != (entry, term_before):
                raise Broken(
                    f"{member} writes {entry} after one of term {term_before}, another log has {known[0]}, {known[1]}"
                )
            term_before = entry.term

    def saved(self, member: MemberId, save: SaveRequest) -> None:
        """Record a completed sync."""
        seen = self.observed[member]
        seen.saving = None
        if save.entries:
            del seen.synced[save.entries[0].index - 1 :]
            seen.synced.extend(save.entries)
        seen.synced_term, seen.synced_vote = save.state.term, save.state.vote

    def installing(self, member: MemberId, save: SaveRequest) -> None:
        """Record that a snapshot is about to replace the log."""
        self.observed[member].installing = save

    def installed(self, member: MemberId, save: SaveRequest) -> None:
        """Record a completed installation. The entries that the snapshot covers must be committed."""
        seen = self.observed[member]
        assert save.snapshot is not None
        if save.snapshot.index > len(self.committed):
            raise Broken(
                f"{member} installs a snapshot at {save.snapshot.index}, but the commit index is {len(self.committed)}"
            )
        if self.committed[save.snapshot.index - 1].term != save.snapshot.term:
            raise Broken(f"{member} installs a snapshot of another log")
        seen.installing = seen.saving = None
        seen.synced = self.committed[: save.snapshot.index]
        seen.synced_term, seen.synced_vote = save.state.term, save.state.vote

    def applied(self, member: MemberId, index: int, chain: int, keys: Mapping[bytes, int]) -> None:
        """Check that all state machines agree at `index`, whether they applied it or restored it."""
        self.orders[member].check_keys(index, keys)
        if self.chains.setdefault(index, chain) != chain:
            raise Broken(f"two state machines differ after entry {index}")

    def sent(self, member: MemberId, send: OutgoingMessage) -> None:
        """Check that votes and promises are unique, and that promises are durable and kept."""
        seen, term = self.observed[member], send.message.term
        match send.message:
            case VoteReply(granted=True):
                self._voted(member, send.to, term)
            case Promise():
                self._voted(member, send.to, term)
                if seen.synced_term <= term and (seen.synced_term, seen.synced_vote) != (term, send.to):
                    raise Broken(f"{member} promises ballot {term} to {send.to} before that is durable")
                seen.promised = max(seen.promised, term)
            case AppendReply() if term < seen.promised:
                raise Broken(f"{member} accepts ballot {term} after promising {seen.promised}")

    def _voted(self, member: MemberId, candidate: MemberId, term: int) -> None:
        given = self.observed[member].votes.setdefault(term, candidate)
        if given != candidate:
            raise Broken(f"{member} voted in term {term} for {given} and for {candidate}")

    def check(self, engine: Engine) -> None:
        """Check the invariants for the member that an event has changed."""
        order = self.orders[engine.member]
        if isinstance(engine.role, Candidate):
            self._check_candidate(engine)
        order.check(engine)
        if isinstance(engine.role, Leader):
            self._check_leader(engine)

        # The log is unreadable during an install.
        if engine.commit_index > order.commit and not engine.installing:
            self._check_committed(engine, order.commit + 1)
            order.commit = engine.commit_index
            self._check_membership(engine)

    def _check_membership(self, engine: Engine) -> None:
        """Check that a member uses the latest configuration in its log."""
        tail = entries_of(engine, max(engine.commit_index + 1, engine.log.first_index))
        found = [decode_configuration(entry) for entry in tail if entry.kind == EntryKind.CONFIG]
        newest = found[-1] if found else self._configuration_at(engine.commit_index)
        if engine.membership.configuration != newest:
            raise Broken(f"{engine.member} uses {engine.membership}, but its log says {newest}")

    def _configuration_at(self, index: int) -> Configuration:
        return next(group for first, group in reversed(self.configurations) if first <= index)

    def snapshot_made(self, member: MemberId, snapshot: Snapshot) -> None:
        """Check that a snapshot holds the configuration as of its index, not a later one."""
        said, was = snapshot.membership.configuration, self._configuration_at(snapshot.index)
        if said != was:
            raise Broken(f"{member} writes a snapshot at {snapshot.index} with members {said}, expected {was}")

    def _check_candidate(self, engine: Engine) -> None:
        """Check that a candidate's log is unchanged during the election, and that it is or has just been a voter."""
        if engine.installing:
            raise Broken(f"{engine.member} campaigns while it installs a snapshot")
        newest = engine.membership
        if engine.member not in {*newest.voters, *engine.log.memberships.at(newest.index - 1).voters}:
            raise Broken(f"{engine.member} campaigns, but is not a voter in {newest}")

    def _check_leader(self, engine: Engine) -> None:
        """Check election safety, and leader completeness when a leader is first seen.

        A paused member may resume and find that it won a term that is already over. It need not have the entries
        committed since.
        """
        if engine.term in self.leaders:
            if self.leaders[engine.term] != engine.member:
                raise Broken(f"term {engine.term} has two leaders, {self.leaders[engine.term]} and {engine.member}")
            return
        self.leaders[engine.term] = engine.member
        for entry, term in zip(self.committed, self.committed_in, strict=True):
            covered = entry.index < engine.log.first_index
            if term < engine.term and not covered and engine.log.term_at(entry.index) != entry.term:
                raise Broken(f"{engine.member} leads term {engine.term} without the committed entry {entry}")
        if isinstance(engine, PaxosEngine):
            self._check_promises(engine)

    def _check_promises(self, engine: Engine) -> None:
        """Check that a new leader has the promises of an election quorum of the configuration that it adopted.

        While that configuration is uncommitted, the promises must also overlap every commit quorum of the previous one.
        """
        leader, ballot, own = engine.member, engine.term, self.observed[engine.member]
        promised = {member for member, seen in self.observed.items() if seen.votes.get(ballot) == leader}
        if (own.synced_term, own.synced_vote) == (ballot, leader):
            promised.add(leader)
        voters, before = self._voters_in_log(engine)
        if len(promised & voters) < self.variant.election_size(len(voters)):
            raise Broken(f"{leader} leads ballot {ballot}, but only {sorted(promised)} of {sorted(voters)} promised")
        if len(before - promised) >= self.variant.commit_size(len(before)):
            raise Broken(f"{leader} leads ballot {ballot} without the old commit quorum {sorted(before - promised)}")
        if voters != before:
            self.marks["elected during a change"] += 1

    def _voters_in_log(self, engine: Engine) -> tuple[set[MemberId], set[MemberId]]:
        """Return the voters of a member's latest configuration, and those of the last committed one in its log.

        Both are read from the log entries, independently of the engine.
        """
        log = engine.log
        shared = min(len(self.committed), log.last_index)
        while shared >= log.first_index and log.term_at(shared) != self.committed[shared - 1].term:
            shared -= 1
        groups = [self._configuration_at(shared)]
        groups += [decode_configuration(one) for one in entries_of(engine, shared + 1) if one.kind == EntryKind.CONFIG]
        return {one.id for one in groups[-1].voters}, {one.id for one in groups[0].voters}

    def _check_committed(self, engine: Engine, first: int) -> None:
        """Check state machine safety, and that committed entries are durable on a quorum."""
        if engine.log.first_index - 1 > len(self.committed):
            raise Broken(f"{engine.member} holds a snapshot at the uncommitted index {engine.log.first_index - 1}")
        for entry in entries_of(engine, max(first, engine.log.first_index), engine.commit_index):
            if entry.index <= len(self.committed):
                if entry != self.committed[entry.index - 1]:
                    raise Broken(
                        f"{engine.member} commits {entry}, another member committed {self.committed[entry.index - 1]}"
                    )
                continue
            self._check_holders(engine, entry)
            self.committed.append(entry)
            self.committed_in.append(engine.term)
            if entry.kind == EntryKind.CONFIG:
                self._check_configuration(entry)

    def _check_holders(self, engine: Engine, entry: Entry) -> None:
        """Check that a commit quorum has synced `entry`, and during a change, a member of every old election quorum."""
        voters, before = self._voters_in_log(engine)
        holders = {voter for voter in voters | before if self._holds(voter, entry)}
        if len(holders & voters) < self.variant.commit_size(len(voters)):
            raise Broken(
                f"{engine.member} commits {entry}, but only {sorted(holders)} of {sorted(voters)} have synced it"
            )
        if len(before - holders) >= self.variant.election_size(len(before)):
            raise Broken(f"{engine.member} commits {entry} without the old election quorum {sorted(before - holders)}")
        if 2 * len(holders & voters) <= len(voters):
            self.marks["committed without a majority"] += 1

    def _holds(self, voter: MemberId, entry: Entry) -> bool:
        synced = self.observed[voter].synced
        return len(synced) >= entry.index and synced[entry.index - 1].term == entry.term

    def _check_configuration(self, entry: Entry) -> None:
        """Check that configurations change by one member at a time, so that their quorums can intersect."""
        (_, before), after = self.configurations[-1], decode_configuration(entry)
        if len({one.id for one in before.voters} ^ {one.id for one in after.voters}) > 1:
            raise Broken(f"entry {entry.index} changes more than one voter: {before} to {after}")
        self.configurations.append((entry.index, after))

    def read(self, engine: Engine, committed: int) -> None:
        """Check a served read, which was requested when `committed` entries were known to be committed."""
        if engine.applied_index < committed:
            raise Broken(
                f"{engine.member} serves a read at {engine.applied_index} that began after {committed} was committed"
            )

    def check_logs(self, engines: list[Engine]) -> None:
        """Check log matching: logs with the same term at an index are identical up to that index."""
        whole = [engine for engine in engines if not engine.installing]
        logs = [(engine.member, entries_of(engine, engine.log.first_index)) for engine in whole]
        for place, (one, mine_all) in enumerate(logs):
            for other, theirs_all in logs[place + 1 :]:
                start = max(mine_all[0].index, theirs_all[0].index) if mine_all and theirs_all else 0
                its = [entry for entry in mine_all if entry.index >= start]
                theirs = [entry for entry in theirs_all if entry.index >= start]
                same = [mine == yours for mine, yours in zip(its, theirs, strict=False)]
                terms = [mine.term == yours.term for mine, yours in zip(its, theirs, strict=False)]
                if True in terms and not all(same[: len(terms) - terms[::-1].index(True)]):
                    raise Broken(f"the logs of {one} and {other} match after an index where they differ")


def entries_of(engine: Engine, first: int, last: int | None = None) -> list[Entry]:
    """Return a range of log entries, including those evicted from the cache."""
    last = engine.log.last_index if last is None else last
    entries: list[Entry] = []
    while first <= last:
        entries += engine.log.slice(first, last, 1 << 30)
        first = entries[-1].index + 1
    return entries
