"""Mutants that each omit one rule for partial partitions, applied by monkeypatching the engine."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core import leader
from jobrunner.consensus.core.state import MemberState
from jobrunner.consensus.raft import catch_up, elections
from jobrunner.consensus.raft.messages import ElectionMessage, PreVoteReply, PreVoteRequest
from jobrunner.consensus.raft.state import PreCandidate, RaftState
from jobrunner.support.ids import MemberId


def copy_of_a_log_that_is_behind(patch: pytest.MonkeyPatch) -> None:
    """Make every voter treat its own log as the more up-to-date one."""
    real = elections.on_pre_vote_request

    def on_pre_vote_request(me: RaftState, sender: MemberId, message: PreVoteRequest) -> None:
        shared, _ = me.log.conflict_hint(message.last_index, message.last_term)
        if message.term <= me.term or me.installing or shared >= me.log.last_index:
            real(me, sender, message)
            return
        reply = catch_up.reject_with_missing_data(me, message)
        me.send(sender, replace(reply, last_index=1 << 40, last_term=1 << 40))

    patch.setattr(elections, "on_pre_vote_request", on_pre_vote_request)


def copy_counts_as_committed(patch: pytest.MonkeyPatch) -> None:
    """Treat the donor's whole log as committed."""
    real = catch_up.copy_from_donor

    def copy_from_donor(me: RaftState, reply: PreVoteReply) -> PreVoteRequest | None:
        last_index = me.log.last_index
        request = real(me, reply)
        if me.log.last_index > last_index:
            me.commit_index = me.log.last_index
        return request

    patch.setattr(catch_up, "copy_from_donor", copy_from_donor)


def term_kept_when_a_copy_replaces(patch: pytest.MonkeyPatch) -> None:
    """Keep the term when a copy replaces entries, so the current leader can commit an index that now differs."""
    real = catch_up.copy_from_donor

    def copy_from_donor(me: RaftState, reply: PreVoteReply) -> PreVoteRequest | None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(MemberState, "enter_term", lambda self, term: None)
            return real(me, reply)

    patch.setattr(catch_up, "copy_from_donor", copy_from_donor)


def nothing_is_copied(patch: pytest.MonkeyPatch) -> None:
    """Disable catch-up, as in the Raft paper. A hub that lacks an entry then blocks all elections."""
    patch.setattr(catch_up, "copy_from_donor", lambda me, reply: None)


def learner_never_copies(patch: pytest.MonkeyPatch) -> None:
    """Disable catch-up for learners. A hub that missed its promotion then waits for a leader forever."""
    real = catch_up.donors
    patch.setattr(catch_up, "donors", lambda me: real(me) if me.member in me.voters else [])


def only_known_members_are_donors(patch: pytest.MonkeyPatch) -> None:
    """Copy only from known members. A hub that missed the addition of all its peers then never learns of them."""
    real = elections.is_outsider

    def is_outsider(me: RaftState, sender: MemberId, message: ElectionMessage) -> bool:
        return sender not in me.members if isinstance(message, PreVoteReply) else real(me, sender, message)

    patch.setattr(elections, "is_outsider", is_outsider)


def campaign_after_promotion_is_undone(patch: pytest.MonkeyPatch) -> None:
    """Start the election even though the copy turned the pre-candidate back into a learner."""
    real = elections.on_pre_vote_reply

    def on_pre_vote_reply(me: RaftState, sender: MemberId, message: PreVoteReply) -> None:
        real(me, sender, message)
        if isinstance(me.role, PreCandidate) and message.granted and not me.installing:
            elections.count_pre_votes(me, me.role)

    patch.setattr(elections, "on_pre_vote_reply", on_pre_vote_reply)


def quorum_not_checked(patch: pytest.MonkeyPatch) -> None:
    """Disable the quorum check. A leader that reaches only one follower then holds on to it forever."""
    patch.setattr(leader, "has_active_quorum", lambda me, role: True)
