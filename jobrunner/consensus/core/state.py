"""The state of one member: term, vote, log, role and outgoing messages.

A save is one synced write of the term, the vote, the commit index and any new entries or received snapshot.
The rules in `follower.py`, `leader.py` and the protocols operate on this state. The driver uses `engine.py`.
"""

from collections.abc import Mapping
from typing import Protocol

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.messages import ConsensusMessage, Member
from jobrunner.consensus.core.quorums import Quorums, quorums_during_change, quorums_of
from jobrunner.consensus.core.ready import HardState, OutgoingMessage, SaveRequest
from jobrunner.consensus.core.roles import Follower, Leader, ReadState, Role
from jobrunner.consensus.core.snapshot import IncomingSnapshot, Snapshot, SnapshotReader
from jobrunner.support.errors import NotLeader
from jobrunner.support.ids import MemberId


class RandomSource(Protocol):
    """The subset of `random.Random` that the engine uses."""

    def randint(self, a: int, b: int, /) -> int: ...


def quorums_in(log: Log, commit_index: int, commit_quorum: int) -> Quorums:
    """Return the quorums among the latest voters of a log that is known to be committed up to `commit_index`."""
    latest = log.memberships.current
    # A `commit_quorum` of 0 means a majority.
    if not commit_quorum or latest.index <= commit_index:
        return quorums_of(len(latest.voters), commit_quorum)
    earlier_voters = log.memberships.at(latest.index - 1).voters or latest.voters
    return quorums_during_change(len(earlier_voters), len(latest.voters), commit_quorum)


class MemberState:
    """The state of one member. The engine modifies it; the driver only reads it."""

    def __init__(
        self,
        *,
        member: MemberId,
        log: Log,
        state: HardState,
        settings: ConsensusSettings,
        rng: RandomSource,
        snapshot: SnapshotReader | None = None,
    ) -> None:
        """Initialize from durable state. If there is a `snapshot`, the state machine and `log` must reflect it."""
        assert log.first_index - 1 <= state.commit <= log.last_index, (state, log.last_index)

        self.member = member
        self.log = log
        self.snapshot = snapshot
        self.settings = settings
        self.rng = rng

        self.term = state.term
        self.vote = state.vote
        self.commit_index = state.commit
        self.applied_index = snapshot.index if snapshot is not None else 0
        self.now_ms = 0  # Engine time, which excludes process pauses.

        self.durable = state  # The state as of the last completed save.
        self.saving: SaveRequest | None = None  # The save in flight.
        self.saving_since_ms = 0

        self.send_now: list[OutgoingMessage] = []
        self.after_persist: list[OutgoingMessage] = []

        self.incoming: IncomingSnapshot | None = None
        self.received_snapshot: Snapshot | None = None  # Complete, and waiting to be saved or being saved.

        self.reads_ready: list[ReadState] = []  # Linearizable reads for which a quorum has confirmed the leader.
        self.reads_requested = 0  # Also the id of the latest read.

        self.elections = 0  # Elections started by this process.
        self._acknowledged: dict[MemberId, tuple[int, int]] = {}  # `acknowledged_by` values, saved on stepping down.

        is_only_voter = list(self.voters) == [member]
        self.role: Role = Follower(0 if is_only_voter else self.election_deadline())

    @property
    def membership(self) -> Membership:
        """The latest configuration in the log. It takes effect before it is committed."""
        return self.log.memberships.current

    @property
    def voters(self) -> Mapping[MemberId, Member]:
        return self.log.memberships.current.voters

    @property
    def members(self) -> Mapping[MemberId, Member]:
        return self.log.memberships.current.members

    @property
    def quorums(self) -> Quorums:
        """The quorums that this member must use now, among `voters`."""
        return quorums_in(self.log, self.commit_index, self.settings.commit_quorum)

    @property
    def leader(self) -> MemberId | None:
        """The leader of this term, or None if this member does not know it."""
        match self.role:
            case Leader():
                return self.member
            case Follower(leader=leader):
                return leader
        return None

    def leader_address(self) -> str:
        """Return the leader's address for error messages and redirects, or ""."""
        leader = self.leader
        if leader is None or leader not in self.members:
            return ""
        return self.members[leader].address

    def has_live_leader(self) -> bool:
        """Return whether this member knows of a live leader.

        A follower considers the leader live if the leader was heard from within the minimum election timeout. Another
        member that asks for an election is then probably the only one that lost contact. A leader considers itself live
        until its quorum check fails.
        """
        role = self.role
        if isinstance(role, Follower):
            heard_recently = role.leader is not None and self.now_ms - role.heard_ms < self.settings.election_ms
            return heard_recently and not role.disconnected
        return isinstance(role, Leader)

    def leader_role(self) -> Leader:
        """Return the Leader role. Raises NotLeader if this member is not the leader."""
        if not isinstance(self.role, Leader):
            raise NotLeader("this master is not the leader", leader=self.leader_address())
        return self.role

    def enter_term(self, term: int) -> None:
        assert term > self.term, (term, self.term)
        self.term = term
        self.vote = None

    def become_follower(self, leader: MemberId | None) -> None:
        """Become a follower of `leader`, which is None if unknown."""
        if isinstance(self.role, Leader):
            self._acknowledged |= {member: self.acknowledged_by(member) for member in self.role.progress}
        self.role = Follower(self.election_deadline(), leader, self.now_ms)

    def acknowledged_by(self, member: MemberId) -> tuple[int, int]:
        """Return the last term and highest committed index that `member` acknowledged to this process, or zeros.

        `member` made that entry durable and must never lose it. If its log ends earlier, its directory is stale.
        """
        role = self.role
        if isinstance(role, Leader) and member in role.progress and role.progress[member].match:
            return self.term, min(role.progress[member].match, self.commit_index)
        return self._acknowledged.get(member, (0, 0))

    def send(self, to: MemberId, message: ConsensusMessage) -> None:
        self.send_now.append(OutgoingMessage(to, message))

    def send_after_save(self, to: MemberId, message: ConsensusMessage) -> None:
        """Queue a message to be sent once the current state is durable."""
        self.after_persist.append(OutgoingMessage(to, message))

    @property
    def installing(self) -> bool:
        """True while a snapshot replaces the log. Until it is saved, nothing may be applied or read from the log."""
        return self.received_snapshot is not None

    @property
    def can_join_election(self) -> bool:
        """False while a snapshot is about to replace the log, or while the disk hangs."""
        return not (self.installing or self.is_save_stalled())

    @property
    def has_durable_own_vote(self) -> bool:
        """True once this member's vote for itself in the current term is saved."""
        return (self.durable.term, self.durable.vote) == (self.term, self.member)

    def is_save_stalled(self) -> bool:
        return self.saving is not None and self.now_ms - self.saving_since_ms >= self.settings.sync_hang_ms

    def election_deadline(self) -> int:
        """Return the time at which to start an election unless a leader is heard from."""
        return self.now_ms + self.settings.election_ms

    def on_leader_known(self) -> None:
        """Handle evidence that this term has a leader, which may be this member. A protocol may override this."""
