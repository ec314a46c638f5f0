"""State of one member: term, vote, log, role, and the messages that wait to leave.

The rules in `elections.py`, `follower.py` and `leader.py` are functions of this state. `engine.py` is the interface for
the driver.
"""

from collections.abc import Mapping
from typing import Protocol

from jobrunner.errors import NotLeader
from jobrunner.ids import MemberId
from jobrunner.raft.core.interfaces import RaftSettings
from jobrunner.raft.core.log import Log
from jobrunner.raft.core.membership import Membership
from jobrunner.raft.core.messages import Member, Message
from jobrunner.raft.core.ready import HardState, Save, Send
from jobrunner.raft.core.roles import Follower, Leader, ReadReady, Role
from jobrunner.raft.core.snapshot import IncomingSnapshot, Snapshot, SnapshotReader


class RandomSource(Protocol):
    """The part of `random.Random` that is used."""

    def randint(self, a: int, b: int, /) -> int: ...


class MemberState:
    """State of one member. Only the rules change it; the driver reads it."""

    def __init__(
        self,
        *,
        member: MemberId,
        log: Log,
        state: HardState,
        settings: RaftSettings,
        rng: RandomSource,
        snapshot: SnapshotReader | None = None,
    ) -> None:
        """`snapshot` is the newest one, if any. The machine was restored from it, and `log` has its configuration."""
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
        self.now_ms = 0  # Time in which this member listened.
        self.durable = state
        self.saving: Save | None = None
        self.saving_since_ms = 0
        self.send_now: list[Send] = []
        self.after_persist: list[Send] = []
        self.incoming: IncomingSnapshot | None = None
        self.received_snapshot: Snapshot | None = None  # Complete. It is saved next, or is being saved.
        # (last index, last term) of members whose pre-vote requests showed a more up-to-date log. See `catch_up.py`.
        self.donors: dict[MemberId, tuple[int, int]] = {}
        self.reads_ready: list[ReadReady] = []
        self.reads_asked = 0
        self.elections = 0  # That this member began since it started.
        self.quick_election_until_ms = 0
        self._acknowledged: dict[
            MemberId, tuple[int, int]
        ] = {}  # From earlier leaderships of this member. See `acknowledged_by`.
        alone = list(self.voters) == [member]
        self.role: Role = Follower(0 if alone else self.election_deadline())

    # --- the group ---

    @property
    def membership(self) -> Membership:
        """The newest configuration in the log. It counts even before it is committed."""
        return self.log.memberships.current

    @property
    def voters(self) -> Mapping[MemberId, Member]:
        return self.log.memberships.current.voters

    @property
    def members(self) -> Mapping[MemberId, Member]:
        return self.log.memberships.current.members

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
        """The leader's address for error messages and redirects, or ""."""
        leader = self.leader
        known = self.members.get(leader) if leader is not None else None
        return known.address if known is not None else ""

    def leader_role(self) -> Leader:
        """Return this member's role as leader. Raises NotLeader if it does not lead."""
        if not isinstance(self.role, Leader):
            raise NotLeader("this master does not lead", leader=self.leader_address())
        return self.role

    def enter_term(self, term: int) -> None:
        """Enter a later term, in which this member has not voted."""
        assert term > self.term, (term, self.term)
        self.term, self.vote = term, None

    def become_follower(self, leader: MemberId | None) -> None:
        """Become a follower of `leader`. None: the leader of this term is not known."""
        if isinstance(self.role, Leader):
            self._acknowledged |= {member: self.acknowledged_by(member) for member in self.role.progress}
        self.role = Follower(self.election_deadline(), leader, self.now_ms)

    def acknowledged_by(self, member: MemberId) -> tuple[int, int]:
        """Return (term, index) of the newest committed entry that `member` acknowledged to this process, or zeros.

        `member` made that entry durable, and must never lose it. If its log ends earlier, its directory is outdated.
        """
        role = self.role
        if isinstance(role, Leader) and member in role.progress and role.progress[member].match:
            return self.term, min(role.progress[member].match, self.commit_index)
        return self._acknowledged.get(member, (0, 0))

    # --- messages ---

    def send(self, to: MemberId, message: Message) -> None:
        """Send at once."""
        self.send_now.append(Send(to, message))

    def send_after_save(self, to: MemberId, message: Message) -> None:
        """Send when everything that this member knows now is durable."""
        self.after_persist.append(Send(to, message))

    # --- time and disk ---

    @property
    def installing(self) -> bool:
        """True while a snapshot replaces the log. Until it is saved, nothing may be applied or read from the log."""
        return self.received_snapshot is not None

    def save_hangs(self) -> bool:
        return self.saving is not None and self.now_ms - self.saving_since_ms >= self.settings.sync_hang_ms

    def soon_ms(self) -> int:
        return self.now_ms + self.rng.randint(1, max(self.settings.heartbeat_ms // 5, 2))

    def election_deadline(self) -> int:
        if self.now_ms < self.quick_election_until_ms:
            beat = self.settings.heartbeat_ms
            return self.now_ms + self.rng.randint(beat // 2, beat * 3 // 2)
        return self.now_ms + self.rng.randint(self.settings.election_ms, 2 * self.settings.election_ms - 1)
