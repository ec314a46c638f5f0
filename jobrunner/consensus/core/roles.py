"""The roles of a member (follower, contender, leader), and the leader's ReadIndex queue.

Each role has its own fields, and a role change replaces the whole object. Times are on the consensus engine's clock.
"""

from collections import deque

import msgspec

from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.progress import Progress
from jobrunner.support.ids import MemberId

# Linearizable reads without a log entry: a quorum confirms that the leader is still current.
#
# A read waits for a heartbeat round that starts after its arrival, and uses the commit index at that point. The leader
# numbers the rounds, and each heartbeat carries the latest number. A delayed or duplicate reply to an older round
# therefore cannot confirm a newer read (reused ids caused the stale reads in etcd#20418 and etcd-io/raft#397).
#
# One round runs at a time, and reads that arrive meanwhile share the next one. Each regular heartbeat also starts a
# round, so a lost reply delays a read by at most one heartbeat interval.
#
# Source: Ongaro's Raft thesis, 6.4.


class ReadState(msgspec.Struct, frozen=True):
    """A confirmed read. It may be served when everything up to `index` is applied."""

    number: int
    index: int


class ReadIndexQueue(msgspec.Struct):
    """The pending reads of one leader term. A read that is never confirmed must be retried on another member."""

    round: int = 0  # The latest round. Every heartbeat carries it.
    _waiting: list[int] = msgspec.field(default_factory=list)  # The numbers of the reads that await the next round.
    # The round number, commit index and reads of each unconfirmed round.
    _in_flight: deque[tuple[int, int, list[int]]] = msgspec.field(default_factory=deque)

    def add(self, number: int) -> None:
        self._waiting.append(number)

    def begin_round(self, commit_index: int, *, at_heartbeat: bool = False) -> bool:
        """Start a round if reads are waiting. If this returns True, the caller must send heartbeats."""
        if not self._waiting or (self._in_flight and not at_heartbeat):
            return False
        self.round += 1
        self._in_flight.append((self.round, commit_index, self._waiting))
        self._waiting = []
        return True

    def confirmed(self, round: int) -> list[ReadState]:
        """Return the reads confirmed now that a quorum has acknowledged heartbeat `round` or later."""
        done: list[ReadState] = []
        while self._in_flight and self._in_flight[0][0] <= round:
            _, index, numbers = self._in_flight.popleft()
            done += [ReadState(number, index) for number in numbers]
        return done


class Follower(msgspec.Struct):
    deadline_ms: int  # Election deadline. Postponed by a message from the leader or by granting a vote.
    leader: MemberId | None = None
    heard_ms: int = 0  # Time of the leader's last message.
    disconnected: bool = False  # The connection to the leader closed, and no message has arrived since.
    leader_commit: int = 0  # The leader's commit index, as far as known. It may be beyond the local log.


class Contender(msgspec.Struct):
    """A member that takes part in an election. Each protocol defines its own subclasses."""

    deadline_ms: int


class LeadershipTransfer(msgspec.Struct):
    """A leadership transfer. The leader rejects proposals until it completes or times out."""

    target: MemberId
    deadline_ms: int
    sent: bool = False  # TimeoutNow has been sent to the target.


class LeavingMember(msgspec.Struct):
    """A member removed by the entry at `index`. The leader keeps replicating to it so that it learns of this."""

    member: Member
    index: int
    until_ms: int | None = None  # Set when the entry is committed.


class Leader(msgspec.Struct):
    noop_index: int  # This leader's first entry. The commit index does not advance until it commits.
    heartbeat_due_ms: int
    quorum_due_ms: int  # From this time on, the leader resigns unless a quorum has responded recently.
    progress: dict[MemberId, Progress]  # All peers, including those that are leaving.
    leaving: dict[MemberId, LeavingMember] = msgspec.field(default_factory=dict)
    uncommitted: deque[tuple[int, int]] = msgspec.field(default_factory=deque)  # (index, size) of each proposal.
    uncommitted_bytes: int = 0
    transfer: LeadershipTransfer | None = None
    reads: ReadIndexQueue = msgspec.field(default_factory=ReadIndexQueue)


Role = Follower | Contender | Leader
