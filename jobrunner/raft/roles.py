"""The four roles of a member: follower, pre-candidate, candidate, leader.

Each role has its own fields, and a change of role replaces the whole value. Times are the engine's: milliseconds in
which the member listened.
"""

from collections import deque

import msgspec

from jobrunner.ids import MemberId
from jobrunner.raft.messages import Member
from jobrunner.raft.progress import Progress
from jobrunner.raft.read_index import ReadIndexQueue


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
