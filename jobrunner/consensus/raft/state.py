"""The roles and the state that Raft's elections add to a member."""

from typing import Any

import msgspec

from jobrunner.consensus.core.roles import Contender
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.ids import MemberId


class PreCandidate(Contender):
    """A member that collects pre-votes and copies missing entries. A learner in this role only copies."""

    votes: dict[MemberId, bool]  # By voter. Later replies from the same voter are ignored.
    donor: MemberId | None = None  # The member whose log is being copied (see `catch_up.py`).
    donor_end: tuple[int, int] = (0, 0)  # (last term, last index) of the donor's log.


class Candidate(Contender):
    votes: dict[MemberId, bool] = msgspec.field(default_factory=dict)  # Its own vote is added when it is durable.
    transfer: bool = False  # The leader requested this election.


class RaftState(MemberState):
    def __init__(self, **durable: Any) -> None:
        # (last index, last term) of members whose pre-vote requests showed a more up-to-date log. See `catch_up.py`.
        self.donors: dict[MemberId, tuple[int, int]] = {}
        self.quick_election_until_ms = 0  # Until this time, election timeouts are about one heartbeat interval.
        super().__init__(**durable)
        assert not self.settings.commit_quorum, "Raft uses majorities"

    def early_deadline(self) -> int:
        """Return a deadline for campaigning almost at once, as after the leader has disconnected."""
        return self.now_ms + self.rng.randint(1, max(self.settings.heartbeat_ms // 5, 2))

    def election_deadline(self) -> int:
        """Return a random deadline, so that members rarely campaign at the same time."""
        if self.now_ms < self.quick_election_until_ms:
            heartbeat_ms = self.settings.heartbeat_ms
            return self.now_ms + self.rng.randint(heartbeat_ms // 2, heartbeat_ms * 3 // 2)
        return self.now_ms + self.rng.randint(self.settings.election_ms, 2 * self.settings.election_ms - 1)

    def on_leader_known(self) -> None:
        self.quick_election_until_ms = 0
