"""The Raft engine: the shared replication engine with Raft's elections."""

import msgspec

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.messages import ConsensusMessage, ReplicationMessage
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.raft import catch_up, elections
from jobrunner.consensus.raft.messages import ElectionMessage, PreVoteReply, PreVoteRequest, VoteReply, VoteRequest
from jobrunner.consensus.raft.state import Candidate, PreCandidate, RaftState
from jobrunner.support.ids import MemberId


class RaftEngine(RaftState, Engine):
    decoder = msgspec.msgpack.Decoder(ReplicationMessage | ElectionMessage)

    def campaign(self) -> None:
        if not isinstance(self.role, Leader):
            self.quick_election_until_ms = self.now_ms + 4 * self.settings.election_ms  # Shortens the timeouts.
            elections.start_pre_vote(self)

    def on_deadline(self) -> None:
        elections.start_pre_vote(self)

    def on_peer_gone(self, member: MemberId) -> None:
        elections.on_leader_gone(self, member)

    def on_peer_connected(self, member: MemberId) -> None:
        match self.role:
            case PreCandidate() if member in elections.pre_vote_recipients(self):
                elections.request_pre_vote(self, member)
            case Candidate() as role if member in self.voters:
                elections.request_vote(self, role, member)

    def on_handover(self) -> None:
        # No pre-vote is needed, because the leader has stopped accepting proposals.
        if elections.may_campaign(self):
            elections.start_election(self, transfer=True)

    def on_saved(self, *, installed: bool) -> None:
        role = self.role
        if installed and isinstance(role, PreCandidate):
            # This member has caught up from a peer's snapshot, so it can campaign now.
            role.deadline_ms = self.now_ms
        elif not installed and isinstance(role, Candidate):
            elections.count_own_vote(self, role)

    def on_election_message(self, sender: MemberId, message: ConsensusMessage) -> None:
        assert isinstance(message, ElectionMessage), message

        # Most messages from non-members are ignored.
        if elections.is_outsider(self, sender, message):
            return
        # Record even a rejected request: the leader may fail soon.
        if isinstance(message, PreVoteRequest):
            catch_up.record_donor(self, sender, message)

        # Reply, so that a stale candidate learns the current term.
        if message.term < self.term:
            if isinstance(message, PreVoteRequest):
                self.send(sender, PreVoteReply(self.term, False))
            elif isinstance(message, VoteRequest):
                self.send_after_save(sender, VoteReply(self.term, False))
            return
        if message.term > self.term and not elections.enter_higher_term(self, sender, message):
            return

        match message:
            case PreVoteRequest():
                elections.on_pre_vote_request(self, sender, message)
            case PreVoteReply():
                elections.on_pre_vote_reply(self, sender, message)
            case VoteRequest():
                elections.on_vote_request(self, sender, message)
            case VoteReply():
                elections.on_vote_reply(self, sender, message)
