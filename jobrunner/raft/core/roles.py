"""The four roles of a member: follower, pre-candidate, candidate, leader.

Each role has its own fields, and a change of role replaces the whole value. Times are the engine's: milliseconds in
which the member listened.
"""

from collections import deque

import msgspec

from jobrunner.ids import MemberId
from jobrunner.raft.core.messages import Member
from jobrunner.raft.core.progress import Progress

# --- read index ------------------------------------------------------------------------------------------------------
# ReadIndex: linearizable reads without a log entry. A quorum confirms that this leader still leads.
#
# A read takes the commit index of its arrival. Then it waits for a round of heartbeats that begins afterwards. The
# leader numbers the rounds, and each heartbeat carries the newest number. So a late or repeated answer to an older
# round cannot confirm a newer read (etcd#20418 and etcd-io/raft#397 were stale reads by reused ids).
#
# One round runs at a time, and all reads that arrive meanwhile share the next one. Each regular heartbeat also begins a
# round, so that a lost answer delays no read for longer.
#
# Source: thesis, 6.4.


class ReadReady(msgspec.Struct, frozen=True):
    """A confirmed read. It may be served when everything up to `index` is applied."""

    number: int
    index: int


class ReadIndexQueue(msgspec.Struct):
    """The reads of one leadership. A read that is never confirmed must be repeated at another member."""

    round: int = 0  # The newest round. Every heartbeat carries it.
    _waiting: list[int] = msgspec.field(default_factory=list)  # For the next round.
    # (round, commit index, reads).
    _under_way: deque[tuple[int, int, list[int]]] = msgspec.field(default_factory=deque)

    def add(self, number: int) -> None:
        self._waiting.append(number)

    def begin_round(self, commit_index: int, *, at_heartbeat: bool = False) -> bool:
        """Begin a round if reads wait for one. If this returns True, send heartbeats now."""
        if not self._waiting or (self._under_way and not at_heartbeat):
            return False
        self.round += 1
        self._under_way.append((self.round, commit_index, self._waiting))
        self._waiting = []
        return True

    def confirmed(self, round: int) -> list[ReadReady]:
        """Return the reads that are confirmed, because a quorum has answered heartbeats of `round` or later."""
        done: list[ReadReady] = []
        while self._under_way and self._under_way[0][0] <= round:
            _, index, numbers = self._under_way.popleft()
            done += [ReadReady(number, index) for number in numbers]
        return done


# --- roles -----------------------------------------------------------------------------------------------------------


class Follower(msgspec.Struct):
    deadline_ms: int  # When to start an election. A message of the leader, or a vote given, postpones it.
    leader: MemberId | None = None
    heard_ms: int = 0  # When the leader's last message came.
    disconnected: bool = False  # The connection to the leader closed, and no message came since.
    behind: int = 0  # Committed entries after those of the leader's last append.


class PreCandidate(msgspec.Struct):
    """Asks whether it would win an election, and copies what its log lacks. A learner in this role only copies."""

    deadline_ms: int
    votes: dict[MemberId, bool]  # By voter. The first answer counts.
    donor: MemberId | None = None  # The member whose log it copies (see `catch_up.py`),
    donor_end: tuple[int, int] = (0, 0)  # and (last term, last index) of that log.


class Candidate(msgspec.Struct):
    deadline_ms: int
    votes: dict[MemberId, bool] = msgspec.field(default_factory=dict)  # Its own vote is added when it is durable.
    transfer: bool = False  # The leader asked for this election.


class Transfer(msgspec.Struct):
    """A transfer of leadership. The leader takes no proposals until it ends or its deadline passes."""

    target: MemberId
    deadline_ms: int
    sent: bool = False


class Leaving(msgspec.Struct):
    """A member that the entry at `index` removed. The leader still replicates to it, so that it hears of this."""

    member: Member
    index: int
    until_ms: int | None = None  # Set when the entry is committed.


class Leader(msgspec.Struct):
    noop_index: int  # The first entry of this leadership. Nothing is committed before it is.
    heartbeat_due_ms: int
    quorum_due_ms: int  # From now on, a majority must have answered a short time ago.
    progress: dict[MemberId, Progress]  # All other members, and those that are leaving.
    leaving: dict[MemberId, Leaving] = msgspec.field(default_factory=dict)
    uncommitted: deque[tuple[int, int]] = msgspec.field(default_factory=deque)  # (index, size) of each proposal.
    uncommitted_bytes: int = 0
    transfer: Transfer | None = None
    reads: ReadIndexQueue = msgspec.field(default_factory=ReadIndexQueue)


Role = Follower | PreCandidate | Candidate | Leader
