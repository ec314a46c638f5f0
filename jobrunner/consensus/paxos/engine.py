"""The Paxos engine: the shared replication engine with ballot leader election and a prepare phase."""

import msgspec

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.messages import ConsensusMessage, ReplicationMessage
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.paxos import ballot_election, prepare
from jobrunner.consensus.paxos.messages import (
    BallotReply,
    BallotRequest,
    ElectionMessage,
    Prepare,
    Promise,
    Suffix,
    SuffixRequest,
)
from jobrunner.consensus.paxos.state import Acceptor, Elector, PaxosState, Proposer
from jobrunner.support.ids import MemberId


class PaxosEngine(PaxosState, Engine):
    decoder = msgspec.msgpack.Decoder(ReplicationMessage | ElectionMessage)

    def campaign(self) -> None:
        if isinstance(self.role, Follower):
            ballot_election.start(self)

    def tick(self, elapsed_ms: int = 0) -> None:
        super().tick(elapsed_ms)
        if isinstance(self.role, Leader):
            ballot_election.offer_handover(self, self.role)

    def on_leader_known(self) -> None:
        # Keep the leadership for a while: the preferred leader may be shutting down.
        if isinstance(self.role, Leader):
            ballot_election.postpone_handover(self)

    def on_deadline(self) -> None:
        match self.role:
            case Elector() as role:
                ballot_election.send_heartbeats(self, role)
            case Proposer() as role:
                prepare.retry(self, role)
            case _:
                ballot_election.start(self)

    def on_peer_gone(self, member: MemberId) -> None:
        self.replies.pop(member, None)
        match self.role:
            case Proposer() as role:
                prepare.on_acceptor_gone(self, role, member)
            case Follower(leader=leader) if leader == member:
                ballot_election.start(self)
            case Acceptor() if self.vote == member:
                # This member was waiting for the lost peer to start leading.
                ballot_election.start(self)

    def on_peer_connected(self, member: MemberId) -> None:
        match self.role:
            case Elector():
                ballot_election.request_ballot(self, member)
            case Proposer() if member in self.voters:
                prepare.request_promise(self, member)

    def on_handover(self) -> None:
        ballot_election.start_handover(self)

    def on_saved(self, *, installed: bool) -> None:
        if isinstance(self.role, Proposer):
            # The saved snapshot came from the donor, the member whose log is being adopted.
            if installed:
                self.role.donor = None  # Fetch the entries after the snapshot now.
            prepare.advance(self, self.role)

    def on_election_message(self, sender: MemberId, message: ConsensusMessage) -> None:
        role = self.role
        match message:
            case BallotRequest() | Prepare() if self._is_removed(sender) and message.end <= self.log_end:
                # Ignore a non-member, unless its log is newer and so may contain the entry that adds it.
                pass
            case BallotRequest():
                ballot_election.on_request(self, sender)
            case BallotReply():
                ballot_election.on_reply(self, sender, message)
            case Prepare():
                prepare.on_prepare(self, sender, message)
            case SuffixRequest():
                prepare.on_suffix_request(self, sender, message)
            case Promise() if isinstance(role, Proposer) and message.term == self.term:
                prepare.on_promise(self, role, sender, message)
            case Suffix() if isinstance(role, Proposer) and message.term == self.term:
                prepare.on_suffix(self, role, sender, message)

    def _is_removed(self, member: MemberId) -> bool:
        """Return whether `member` is unknown or removed for good. An uncommitted removal may be rolled back."""
        return member not in self.members and member not in self.log.memberships.at(self.commit_index).members
