"""Group membership: the configurations in the log, and the rules for changing them.

A configuration takes effect as soon as it is in a member's log, whether or not it is committed. If its entry is
truncated, the previous configuration applies again. `Memberships` is therefore part of the log and tracks its changes.

Only one member is added, promoted or removed at a time, so the quorums of one configuration can intersect those of the
next (`quorums.py`). A leader makes a change only after the previous change and an entry of its own term are committed.
Without the second rule, two leaders could use configurations that are two changes apart (raft-dev, "bug in
single-server membership changes", 2015).

A member is identified by the UUID of its directory, which is never reused. If a disk is lost, a new member replaces the
old one. A new member starts as a learner, which receives the log but does not vote.

Sources: Ongaro's Raft thesis, chapter 4; hashicorp/raft, configuration.go.
"""

from collections.abc import Mapping

import msgspec

from jobrunner.consensus.core.messages import Configuration, Entry, Member, decode_configuration
from jobrunner.support.errors import MemberRefused
from jobrunner.support.ids import MemberId

# Each heartbeat goes to all members, so the group must stay small.
MEMBERS_MAX = 15


class AddLearner(msgspec.Struct, frozen=True):
    """Add `member`, whose directory is new and empty, as a learner."""

    member: Member


class Promote(msgspec.Struct, frozen=True):
    """Promote a learner to voter. The learner must have caught up."""

    member: MemberId


class Remove(msgspec.Struct, frozen=True):
    """Remove a voter or learner, dead or alive. It may be the leader."""

    member: MemberId


Change = AddLearner | Promote | Remove


class Membership(msgspec.Struct, frozen=True):
    """A configuration, indexed by member id. `index` is its log index (0 if none)."""

    index: int
    voters: Mapping[MemberId, Member]
    learners: Mapping[MemberId, Member]
    members: Mapping[MemberId, Member]  # Voters and learners.

    @classmethod
    def of(cls, index: int, configuration: Configuration) -> "Membership":
        voters = {voter.id: voter for voter in configuration.voters}
        learners = {learner.id: learner for learner in configuration.learners}
        return cls(index, voters, learners, voters | learners)

    @property
    def configuration(self) -> Configuration:
        return Configuration(tuple(self.voters.values()), tuple(self.learners.values()))

    def __str__(self) -> str:
        return f"{self.configuration} (entry {self.index})"


NO_MEMBERS = Membership.of(0, Configuration(()))  # For a joining member that has no log yet.


class Memberships:
    """The configurations that may still apply: the latest one known to be committed, and all later ones."""

    def __init__(self) -> None:
        self._known: list[Membership] = []  # Sorted by index.
        self.current = NO_MEMBERS

    def at(self, index: int) -> Membership:
        """Return the configuration in effect at `index`, or NO_MEMBERS before the first known one."""
        return next((membership for membership in reversed(self._known) if membership.index <= index), NO_MEMBERS)

    def add(self, entry: Entry) -> None:
        """Add the configuration from a new CONFIG entry. Raises CorruptData if it cannot be decoded."""
        self._replace([*self._known, Membership.of(entry.index, decode_configuration(entry))])

    def truncate(self, index: int) -> None:
        if self._known and self._known[-1].index >= index:
            self._replace([membership for membership in self._known if membership.index < index])

    def compact(self, index: int) -> None:
        """Drop the configurations older than the one in effect at `index`."""
        in_effect = self.at(index)
        self._replace([membership for membership in self._known if membership.index >= in_effect.index])

    def start_after_snapshot(self, index: int, membership: Membership) -> None:
        """Replace all configurations up to `index` with a snapshot's `membership`."""
        self._replace([membership, *(later for later in self._known if later.index > index)])

    def _replace(self, known: list[Membership]) -> None:
        self._known = known
        self.current = known[-1] if known else NO_MEMBERS


def apply_change(membership: Membership, change: Change) -> Configuration:
    """Return the configuration after `change`. Raises MemberRefused."""
    voters = dict(membership.voters)
    learners = dict(membership.learners)

    match change:
        case AddLearner(member):
            if member.id in membership.members:
                raise MemberRefused(f"{member.id} is already a member", member=member.id)
            if len(membership.members) >= MEMBERS_MAX:
                raise MemberRefused(f"the group has {MEMBERS_MAX} members, which is the limit", member=member.id)
            learners[member.id] = member

        case Promote(id):
            if id not in learners:
                reason = "is not a member"
                if id in voters:
                    reason = "is already a voter"
                raise MemberRefused(f"{id} {reason}: only a learner can be promoted", member=id)
            voters[id] = learners.pop(id)

        case Remove(id):
            if id not in membership.members:
                raise MemberRefused(f"{id} is not a member", member=id)
            if id in voters and len(voters) == 1:
                raise MemberRefused(f"cannot remove {id}: it is the last voter", member=id)
            voters.pop(id, None)
            learners.pop(id, None)

    return Configuration(tuple(voters.values()), tuple(learners.values()))
