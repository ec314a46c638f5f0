"""What must hold of a group, by observation only: terms, votes, logs and what was durable where.

The checker remembers across time, so that it sees what a look at one moment cannot: two leaders of one term who never
met, a vote given twice with a restart between, a committed entry that is replaced later.
Source: Ongaro's thesis, figure 3.2; openraft, tests-turmoil (12 invariants).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from jobrunner.ids import MemberId
from jobrunner.raft.core.engine import Engine
from jobrunner.raft.core.messages import Configuration, Entry, EntryKind, decode_configuration
from jobrunner.raft.core.ready import Save
from jobrunner.raft.core.roles import Candidate, Leader
from jobrunner.raft.core.snapshot import Snapshot
from tests.simulation.raft.order import Broken, Order


@dataclass
class Observed:
    """One member, as seen so far. `synced` is what its disk must still hold after any crash."""

    synced: list[Entry] = field(default_factory=list)  # Entry i at place i - 1.
    synced_term: int = 1
    synced_vote: MemberId | None = None
    saving: Save | None = None
    installing: Save | None = None
    votes: dict[int, MemberId] = field(default_factory=dict)  # Votes that left the process, by term.


@dataclass
class History:
    members: list[MemberId]
    first: Entry  # Every member begins with it, committed.
    observed: dict[MemberId, Observed] = field(default_factory=dict)
    orders: dict[MemberId, Order] = field(default_factory=dict)
    written: dict[tuple[int, int], tuple[Entry, int]] = field(default_factory=dict)  # With the term of the one before.
    leaders: dict[int, MemberId] = field(default_factory=dict)
    committed: list[Entry] = field(default_factory=list)
    chains: dict[int, int] = field(default_factory=dict)
    committed_in: list[int] = field(default_factory=list)  # For each, the term in which it was seen to be committed.
    configurations: list[tuple[int, Configuration]] = field(default_factory=list)  # Committed ones.

    def __post_init__(self) -> None:
        self.observed = {member: Observed([self.first]) for member in self.members}
        self.orders = {member: Order(member) for member in self.members}
        self.committed, self.committed_in = [self.first], [self.first.term]
        self.configurations = [(1, decode_configuration(self.first))]

    def joined(self, member: MemberId) -> None:
        """A directory was made that is to join: it has synced nothing, and voted for nobody."""
        self.observed[member] = Observed([], synced_term=0)
        self.orders[member] = Order(member)

    def made_anew(self, member: MemberId) -> None:
        """A first member's directory was made, for the first time or because its disk was lost."""
        self.observed[member] = Observed([self.first])
        self.orders[member] = Order(member)

    def voters(self) -> set[MemberId]:
        """Of the newest committed configuration."""
        return {one.id for one in self.configurations[-1][1].voters}

    def was_member(self, member: MemberId) -> bool:
        """Whether it ever was, as far as is committed."""
        return any(member in {one.id for one in (*group.voters, *group.learners)} for _, group in self.configurations)

    def is_removed(self, member: MemberId) -> bool:
        newest = self.configurations[-1][1]
        return self.was_member(member) and member not in {one.id for one in (*newest.voters, *newest.learners)}

    def started(self, engine: Engine) -> None:
        """A process began on its disk: it finds what was synced, or that and the whole save that was under way."""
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
            # The snapshot was durable, the new segment not. A vote of the snapshot's term then never left the process.
            state = synced[1:] if seen_term >= install.snapshot.term else (install.snapshot.term, None)
            possible.append((seen.synced, *state))
        first = engine.log.first_index
        real = [
            one for one in possible if (one[0][first - 1 :], *one[1:]) == found and engine.log.last_index == len(one[0])
        ]
        if not real:
            raise Broken(f"{engine.member} had synced term, vote {synced[1:]}, {len(synced[0])}, found {found[1:]}")
        seen.synced, seen.synced_term, seen.synced_vote = list(real[0][0]), real[0][1], real[0][2]
        self.orders[engine.member].started(engine)
        self.check(engine)

    def saving(self, member: MemberId, save: Save) -> None:
        """A save was written, and is not yet synced.

        Log matching: an index and a term name one entry, with the same one before it in every log.
        """
        seen = self.observed[member]
        seen.saving = save
        first = save.entries[0].index if save.entries else 1
        term_before = seen.synced[first - 2].term if first > 1 else 0
        for entry in save.entries:
            known = self.written.setdefault((entry.index, entry.term), (entry, term_before))
            if known != (entry, term_before):
                raise Broken(f"{member} writes {entry} after one of term {term_before}, another {known[0]}, {known[1]}")
            term_before = entry.term

    def saved(self, member: MemberId, save: Save) -> None:
        """A sync completed."""
        seen = self.observed[member]
        seen.saving = None
        if save.entries:
            del seen.synced[save.entries[0].index - 1 :]
            seen.synced.extend(save.entries)
        seen.synced_term, seen.synced_vote = save.state.term, save.state.vote

    def installing(self, member: MemberId, save: Save) -> None:
        """The log is about to be replaced by a snapshot."""
        self.observed[member].installing = save

    def installed(self, member: MemberId, save: Save) -> None:
        """It was; what the snapshot covers is known to be committed."""
        seen = self.observed[member]
        assert save.snapshot is not None
        if save.snapshot.index > len(self.committed):
            raise Broken(f"{member} installs a snapshot of {save.snapshot.index}, {len(self.committed)} are committed")
        if self.committed[save.snapshot.index - 1].term != save.snapshot.term:
            raise Broken(f"{member} installs a snapshot of another log")
        seen.installing = seen.saving = None
        seen.synced = self.committed[: save.snapshot.index]
        seen.synced_term, seen.synced_vote = save.state.term, save.state.vote

    def applied(self, member: MemberId, index: int, chain: int, keys: Mapping[bytes, int]) -> None:
        """A machine has applied, or was restored to, `index`: all agree in what it then holds."""
        self.orders[member].check_keys(index, keys)
        if self.chains.setdefault(index, chain) != chain:
            raise Broken(f"two machines differ after entry {index}")

    def voted(self, member: MemberId, candidate: MemberId, term: int) -> None:
        """A granted vote left the process."""
        given = self.observed[member].votes.setdefault(term, candidate)
        if given != candidate:
            raise Broken(f"{member} voted in term {term} for {given} and for {candidate}")

    def check(self, engine: Engine) -> None:
        """After every event, for the member that it changed."""
        order = self.orders[engine.member]
        if isinstance(engine.role, Candidate):
            self._check_candidate(engine)
        order.check(engine)
        if isinstance(engine.role, Leader):
            self._check_leader(engine)
        if engine.commit_index > order.commit and not engine.installing:  # Then the log is not there to be read.
            self._check_committed(engine, order.commit + 1)
            order.commit = engine.commit_index
            self._check_membership(engine)

    def _check_membership(self, engine: Engine) -> None:
        """What counts at a member is the newest configuration in its log."""
        tail = entries_of(engine, max(engine.commit_index + 1, engine.log.first_index))
        found = [decode_configuration(entry) for entry in tail if entry.kind == EntryKind.CONFIG]
        newest = found[-1] if found else self._configuration_at(engine.commit_index)
        if engine.membership.configuration != newest:
            raise Broken(f"{engine.member} goes by {engine.membership}, its log says {newest}")

    def _configuration_at(self, index: int) -> Configuration:
        return next(group for first, group in reversed(self.configurations) if first <= index)

    def snapshot_made(self, member: MemberId, snapshot: Snapshot) -> None:
        """A state says who the group was then, not who it is to be."""
        said, was = snapshot.membership.configuration, self._configuration_at(snapshot.index)
        if said != was:
            raise Broken(f"{member} writes a snapshot of {snapshot.index} with members {said}: they were {was}")

    def _check_candidate(self, engine: Engine) -> None:
        """A candidate keeps its log during the election, and is a voter in it, or was one before the last change."""
        if engine.installing:
            raise Broken(f"{engine.member} campaigns while it installs a snapshot")
        newest = engine.membership
        if engine.member not in {*newest.voters, *engine.log.memberships.at(newest.index - 1).voters}:
            raise Broken(f"{engine.member} campaigns, but is no voter of {newest}")

    def _check_leader(self, engine: Engine) -> None:
        """Election safety; leader completeness, when it is first seen.

        A member that was stopped may wake and find that it won a term which is over: what was committed since is not
        its to know.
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

    def _check_committed(self, engine: Engine, first: int) -> None:
        """State machine safety; what is committed is durable on a majority from that moment on."""
        if engine.log.first_index - 1 > len(self.committed):
            raise Broken(f"{engine.member} holds a snapshot of {engine.log.first_index - 1}, which nobody committed")
        for entry in entries_of(engine, max(first, engine.log.first_index), engine.commit_index):
            if entry.index <= len(self.committed):
                if entry != self.committed[entry.index - 1]:
                    raise Broken(f"{engine.member} commits {entry}, another {self.committed[entry.index - 1]}")
                continue
            voters = self._voters_at(engine)
            holders = [voter for voter in voters if self._holds(voter, entry)]
            if len(holders) <= len(voters) // 2:
                raise Broken(f"{engine.member} commits {entry}, which of {voters} only {holders} have synced")
            self.committed.append(entry)
            self.committed_in.append(engine.term)
            if entry.kind == EntryKind.CONFIG:
                self._check_configuration(entry)

    def _voters_at(self, engine: Engine) -> list[MemberId]:
        """By the newest configuration in its log: read from the entries, not from what the engine makes of them."""
        tail = entries_of(engine, max(len(self.committed) + 1, engine.log.first_index))
        found = [decode_configuration(entry) for entry in tail if entry.kind == EntryKind.CONFIG]
        return [one.id for one in (found[-1] if found else self.configurations[-1][1]).voters]

    def _holds(self, voter: MemberId, entry: Entry) -> bool:
        synced = self.observed[voter].synced
        return len(synced) >= entry.index and synced[entry.index - 1].term == entry.term

    def _check_configuration(self, entry: Entry) -> None:
        """One member at a time: any majority of the one meets any majority of the next."""
        (_, before), after = self.configurations[-1], decode_configuration(entry)
        if len({one.id for one in before.voters} ^ {one.id for one in after.voters}) > 1:
            raise Broken(f"entry {entry.index} changes more than one voter: {before} to {after}")
        self.configurations.append((entry.index, after))

    def read(self, engine: Engine, committed: int) -> None:
        """A read is served that was asked for when `committed` entries were seen to be committed, anywhere."""
        if engine.applied_index < committed:
            raise Broken(f"{engine.member} serves a read at {engine.applied_index} that began after {committed}")

    def check_logs(self, engines: list[Engine]) -> None:
        """Log matching: where two logs agree in a term, they agree in everything before."""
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
                    raise Broken(f"the logs of {one} and {other} agree after a place where they differ")


def entries_of(engine: Engine, first: int, last: int | None = None) -> list[Entry]:
    """The entries of a log, also those that are no longer in memory."""
    last = engine.log.last_index if last is None else last
    entries: list[Entry] = []
    while first <= last:
        entries += engine.log.slice(first, last, 1 << 30)
        first = entries[-1].index + 1
    return entries
