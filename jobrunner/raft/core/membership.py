"""Members of the group: the configurations in the log, and the rules for changing them.

A configuration counts as soon as it is in a member's log, committed or not. When its entry is removed from the log, the
configuration before it counts again. So `Memberships` is a part of the log and follows each of its changes.

Only one member is added, promoted or removed at a time. Then any majority of one configuration overlaps any majority of
the next. For this, a leader makes a change only when the one before is committed, and when it has committed an entry of
its own term. Without the second rule, two leaders could work with configurations that are two changes apart (raft-dev,
"bug in single-server membership changes", 2015).

A member is identified by the uuid of its directory, which is never used again. If a disk is lost, a new member replaces
the old one. A new member begins as a learner, which gets the log but does not vote.

Sources: thesis, chapter 4; hashicorp/raft, configuration.go.
"""

from collections.abc import Mapping

import msgspec

from jobrunner.errors import MemberRefused
from jobrunner.ids import MemberId
from jobrunner.raft.core.messages import Configuration, Entry, Member, decode_configuration

MEMBERS_MAX = 15  # Each heartbeat goes to all members. A larger group would be a mistake.


class AddLearner(msgspec.Struct, frozen=True):
    """Begin to replicate to `member`, whose directory is new and empty."""

    member: Member


class Promote(msgspec.Struct, frozen=True):
    """Make a learner a voter. The learner must have caught up."""

    member: MemberId


class Remove(msgspec.Struct, frozen=True):
    """End the membership of a voter or a learner, dead or alive. It may be the leader."""

    member: MemberId


Change = AddLearner | Promote | Remove


class Membership(msgspec.Struct, frozen=True):
    """A configuration, indexed by member. `index` is its position in the log (0: none)."""

    index: int
    voters: Mapping[MemberId, Member]
    learners: Mapping[MemberId, Member]
    members: Mapping[MemberId, Member]  # Voters and learners.

    @classmethod
    def of(cls, index: int, configuration: Configuration) -> "Membership":
        voters = {one.id: one for one in configuration.voters}
        learners = {one.id: one for one in configuration.learners}
        return cls(index, voters, learners, voters | learners)

    @property
    def configuration(self) -> Configuration:
        return Configuration(tuple(self.voters.values()), tuple(self.learners.values()))

    def __str__(self) -> str:
        return f"{self.configuration} (entry {self.index})"


NO_MEMBERS = Membership.of(0, Configuration(()))  # For a directory that will join a group and has no log yet.


class Memberships:
    """The configurations of a log that may still count: the newest one that is surely committed, and all after it."""

    def __init__(self) -> None:
        self._known: list[Membership] = []  # In order of index.
        self.current = NO_MEMBERS

    def at(self, index: int) -> Membership:
        """Return the configuration that the log has at `index`, or NO_MEMBERS before the first known one."""
        return next((one for one in reversed(self._known) if one.index <= index), NO_MEMBERS)

    def add(self, entry: Entry) -> None:
        """Add the configuration in a new CONFIG entry. Raises CorruptData if it cannot be read."""
        self._replace([*self._known, Membership.of(entry.index, decode_configuration(entry))])

    def truncate(self, index: int) -> None:
        """The log removed `index` and all entries after it."""
        if self._known and self._known[-1].index >= index:
            self._replace([one for one in self._known if one.index < index])

    def compact(self, index: int) -> None:
        """A snapshot covers the log up to `index`: forget configurations older than the one there."""
        at = self.at(index)
        self._replace([one for one in self._known if one.index >= at.index])

    def start_after_snapshot(self, index: int, membership: Membership) -> None:
        """A snapshot of `index` covers the log's beginning. The group was `membership` then."""
        self._replace([membership, *(one for one in self._known if one.index > index)])

    def _replace(self, known: list[Membership]) -> None:
        self._known = known
        self.current = known[-1] if known else NO_MEMBERS


def apply_change(membership: Membership, change: Change) -> Configuration:
    """Return the configuration after `change`. Raises MemberRefused."""
    voters, learners = dict(membership.voters), dict(membership.learners)
    match change:
        case AddLearner(member):
            if member.id in membership.members:
                raise MemberRefused(f"{member.id} is a member already", member=member.id)
            if len(membership.members) >= MEMBERS_MAX:
                raise MemberRefused(f"the group has {MEMBERS_MAX} members, which is the limit", member=member.id)
            learners[member.id] = member
        case Promote(id):
            if id not in learners:
                reason = "votes already" if id in voters else "is not a member"
                raise MemberRefused(f"{id} {reason}: only a learner can be promoted", member=id)
            voters[id] = learners.pop(id)
        case Remove(id):
            if id not in membership.members:
                raise MemberRefused(f"{id} is not a member", member=id)
            if id in voters and len(voters) == 1:
                raise MemberRefused(f"{id} is the last that votes: without it there is no group", member=id)
            voters.pop(id, None)
            learners.pop(id, None)
    return Configuration(tuple(voters.values()), tuple(learners.values()))
