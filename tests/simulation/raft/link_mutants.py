"""Rules for a half-broken network left out, one at a time, planted into the engine by a monkeypatch."""

import pytest
from msgspec.structs import replace

from jobrunner.ids import MemberId
from jobrunner.raft.core import catch_up, elections, leader
from jobrunner.raft.core.messages import Message, PreVoteReply, PreVoteRequest
from jobrunner.raft.core.roles import PreCandidate
from jobrunner.raft.core.state import MemberState


def copy_of_a_log_that_is_behind(patch: pytest.MonkeyPatch) -> None:
    """Every voter takes its own log for the better one."""
    real = elections.on_pre_vote_request

    def on_pre_vote_request(me: MemberState, sender: MemberId, message: PreVoteRequest) -> None:
        shared, _ = me.log.conflict_hint(message.last_index, message.last_term)
        if message.term <= me.term or me.installing or shared >= me.log.last_index:
            real(me, sender, message)
            return
        reply = catch_up.refuse_and_help(me, message)
        me.send(sender, replace(reply, last_index=1 << 40, last_term=1 << 40))

    patch.setattr(elections, "on_pre_vote_request", on_pre_vote_request)


def copy_counts_as_committed(patch: pytest.MonkeyPatch) -> None:
    """The voter's whole log is taken for what a majority has."""
    real = catch_up.take_over

    def take_over(me: MemberState, reply: PreVoteReply) -> PreVoteRequest | None:
        last_index = me.log.last_index
        request = real(me, reply)
        if me.log.last_index > last_index:
            me.commit_index = me.log.last_index
        return request

    patch.setattr(catch_up, "take_over", take_over)


def term_kept_when_a_copy_replaces(patch: pytest.MonkeyPatch) -> None:
    """A leader of this term tells the member to commit what it has acknowledged, and it has something else there."""
    real = catch_up.take_over

    def take_over(me: MemberState, reply: PreVoteReply) -> PreVoteRequest | None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(MemberState, "enter_term", lambda self, term: None)
            return real(me, reply)

    patch.setattr(catch_up, "take_over", take_over)


def nothing_is_copied(patch: pytest.MonkeyPatch) -> None:
    """Raft as it is in the paper: whoever reaches a majority may lack an entry, and nobody else can win."""
    patch.setattr(catch_up, "take_over", lambda me, reply: None)


def learner_never_copies(patch: pytest.MonkeyPatch) -> None:
    """A member that missed its promotion waits for a leader, which only it could be."""
    real = catch_up.donors
    patch.setattr(catch_up, "donors", lambda me: real(me) if me.member in me.voters else [])


def only_known_members_are_donors(patch: pytest.MonkeyPatch) -> None:
    """A member that missed the addition of all members that it reaches never learns of them."""
    real = elections.is_outsider

    def is_outsider(me: MemberState, sender: MemberId, message: Message) -> bool:
        return sender not in me.members if isinstance(message, PreVoteReply) else real(me, sender, message)

    patch.setattr(elections, "is_outsider", is_outsider)


def campaign_after_promotion_is_undone(patch: pytest.MonkeyPatch) -> None:
    """A member that was a voter when its pre-vote began starts the election, although the copy made it a learner."""
    real = elections.on_pre_vote_reply

    def on_pre_vote_reply(me: MemberState, sender: MemberId, message: PreVoteReply) -> None:
        real(me, sender, message)
        if isinstance(me.role, PreCandidate) and message.granted and not me.installing:
            elections.count_pre_votes(me, me.role)

    patch.setattr(elections, "on_pre_vote_reply", on_pre_vote_reply)


def quorum_not_checked(patch: pytest.MonkeyPatch) -> None:
    """A leader that reaches one follower keeps that follower for ever."""
    patch.setattr(leader, "hears_quorum", lambda me, role: True)
