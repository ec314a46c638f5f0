"""The roles and the state that Paxos adds to a member. Times are on the engine's clock."""

from typing import Any

import msgspec

from jobrunner.consensus.core.roles import Contender
from jobrunner.consensus.core.state import MemberState
from jobrunner.consensus.paxos.messages import BallotReply, Promise
from jobrunner.support.ids import MemberId


class Elector(Contender):
    """A member without a leader. It sends a round of heartbeats at each deadline."""

    lost_leader: MemberId | None = None  # The leader that it last followed.
    connected_ms: int | None = None  # When it learned that an election quorum has no leader either.


class Proposer(Contender):
    """A member that collects promises for its own ballot. It repeats its requests at each deadline."""

    recipients: tuple[MemberId, ...]  # Members to ask besides the voters of its log.
    progress_ms: int  # When it started, or last received something new.
    promises: dict[MemberId, Promise] = msgspec.field(default_factory=dict)
    donor: MemberId | None = None  # The member whose log it is adopting.
    fetched_ms: int = 0  # Time of the last request to the donor.


class Acceptor(Contender):
    """A member that waits for the owner of its promised ballot to start leading."""


class PaxosState(MemberState):
    def __init__(self, **durable: Any) -> None:
        super().__init__(**durable)
        # Recent messages of ballot leader election, with their arrival times.
        self.replies: dict[MemberId, tuple[int, BallotReply]] = {}
        self.requesters: dict[MemberId, int] = {}
        self.handover: tuple[int, int] | None = None  # (ballot, deadline) of the leader's request to take over.
        self.handover_due_ms = 0  # When a leader may next offer its role to a preferred leader.

    @property
    def log_end(self) -> tuple[int, int]:
        """A sort key for this member's log, which is greater for a more up-to-date log."""
        return self.log.last_term, self.log.last_index
