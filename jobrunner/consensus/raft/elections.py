"""Elections: pre-vote, vote and leader stickiness (a member with a live leader refuses to elect another).

The candidate's configuration determines who votes, not the voter's. A promoted learner therefore votes even if it does
not yet know of its promotion. A member responds to an unknown candidate only if the candidate's log is newer, because
that log may add the candidate. Other requests from unknown members are ignored, including their terms: such members
were removed, or their directory was recreated.

Only a member that is a voter according to its own log starts an election. The one exception is a voter whose removal is
in its log but uncommitted, because it may be the only member with the log that the others need (Raft thesis, 4.2.2).

A pre-vote also copies missing entries (`catch_up.py`), which may promote the requester or undo its promotion. Learners
therefore send pre-vote requests too, but only to members that are ahead, and `may_campaign` is checked again before the
pre-votes are counted.
"""

from collections.abc import Collection, Mapping
from enum import StrEnum

from jobrunner.consensus.core import leader
from jobrunner.consensus.core.messages import Append, SnapshotChunk
from jobrunner.consensus.core.quorums import majority
from jobrunner.consensus.core.ready import OutgoingMessage
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.raft import catch_up
from jobrunner.consensus.raft.messages import ElectionMessage, PreVoteReply, PreVoteRequest, VoteReply, VoteRequest
from jobrunner.consensus.raft.state import Candidate, PreCandidate, RaftState
from jobrunner.support.ids import MemberId


class VoteResult(StrEnum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def tally(votes: Mapping[MemberId, bool], voters: Collection[MemberId]) -> VoteResult:
    """Tally an election, ignoring votes from members outside `voters`."""
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    needed = majority(len(voters))
    if granted >= needed:
        return VoteResult.WON
    if len(voters) - refused < needed:
        return VoteResult.LOST
    return VoteResult.PENDING


def may_campaign(me: RaftState) -> bool:
    """Return whether this member may start an election now.

    While a snapshot is being installed, the log and its configuration are about to be replaced.
    """
    if not me.can_join_election:
        return False
    membership = me.membership
    if me.member in membership.voters:
        return True
    return membership.index > me.commit_index and me.member in me.log.memberships.at(membership.index - 1).voters


def pre_vote_recipients(me: RaftState) -> list[MemberId]:
    """Return the recipients of a pre-vote request: voters, and donors (members with a newer log to copy from)."""
    if may_campaign(me):
        voters = [voter for voter in me.voters if voter != me.member]
    else:
        voters = []
    return voters + [donor for donor in catch_up.donors(me) if donor not in voters]


def start_pre_vote(me: RaftState) -> None:
    if not me.can_join_election or not (may_campaign(me) or catch_up.donors(me)):
        me.role = Follower(me.election_deadline())
        return
    me.role = PreCandidate(me.election_deadline(), {me.member: True})
    if tally(me.role.votes, me.voters) is VoteResult.WON:  # The only voter.
        start_election(me)
        return
    for member in pre_vote_recipients(me):
        request_pre_vote(me, member)


def request_pre_vote(me: RaftState, member: MemberId) -> None:
    me.send(member, catch_up.next_request(me))


def on_leader_gone(me: RaftState, member: MemberId) -> None:
    """Schedule an early election if `member` is the leader, with a random delay to avoid split votes."""
    role = me.role
    if isinstance(role, Follower) and role.leader == member and not role.disconnected:
        role.disconnected = True
        # Until then, election timeouts are short.
        me.quick_election_until_ms = me.now_ms + me.settings.election_ms
        role.deadline_ms = min(role.deadline_ms, me.early_deadline())


def start_election(me: RaftState, *, transfer: bool = False) -> None:
    me.term += 1
    me.elections += 1
    me.vote = me.member
    role = me.role = Candidate(me.election_deadline(), transfer=transfer)
    for member in me.voters:
        if member != me.member:
            request_vote(me, role, member)


def request_vote(me: RaftState, role: Candidate, member: MemberId) -> None:
    me.send_after_save(member, VoteRequest(me.term, me.log.last_index, me.log.last_term, role.transfer))


def enter_higher_term(me: RaftState, sender: MemberId, message: ElectionMessage) -> bool:
    """Adopt the higher term of `message` where the rules require it. Return False if the message is fully handled."""
    match message:
        # A member that was cut off must not depose a healthy leader. A transfer is exempt: the leader has asked for
        # that election, and every voter has just heard from it.
        case PreVoteRequest() | VoteRequest(transfer=False) if me.has_live_leader():
            if isinstance(message, PreVoteRequest):
                me.send(sender, PreVoteReply(me.term, False))
            return False
        case PreVoteRequest() | PreVoteReply(granted=True) | PreVoteReply(missing=Append() | SnapshotChunk()):
            # A pre-vote refers to a term that has not started.
            return True
    was_pre_candidate = isinstance(me.role, PreCandidate)
    # Step down first, so that a leader records acknowledgements under the old term.
    me.become_follower(None)
    me.enter_term(message.term)
    if was_pre_candidate and isinstance(message, PreVoteReply):
        # Rejected only for a stale term, so retry soon.
        me.role = Follower(me.early_deadline())
    return True


def is_outsider(me: RaftState, sender: MemberId, message: ElectionMessage) -> bool:
    """Return whether to ignore a message because of its sender (see the module docstring)."""
    if sender in me.members:
        return False
    match message:
        case PreVoteRequest() | VoteRequest():
            return not me.log.is_behind(message.last_index, message.last_term)
        case PreVoteReply():  # From a donor.
            return not isinstance(me.role, PreCandidate)
    return not (isinstance(me.role, Leader) and sender in me.role.progress)


def on_pre_vote_request(me: RaftState, sender: MemberId, message: PreVoteRequest) -> None:
    """Handle a pre-vote request. Either no live leader is known, or `message.term` is not above the current term."""
    role = me.role
    if message.term <= me.term or me.installing:
        me.send(sender, PreVoteReply(me.term, False))
        return
    assert not isinstance(role, Leader), "a leader rejects pre-votes for later terms"
    granted = me.log.is_up_to_date(message.last_index, message.last_term)
    if granted:
        me.send(sender, PreVoteReply(message.term, True))
    else:
        me.send_now.append(OutgoingMessage(sender, catch_up.reject_with_missing_data(me, message), bulk=True))
    if me.now_ms < me.quick_election_until_ms:
        # Postpone our own campaign, since two simultaneous candidates would split the vote.
        if granted:
            role.deadline_ms = max(role.deadline_ms, me.election_deadline())
    elif isinstance(role, Follower) or (isinstance(role, PreCandidate) and role.donor is None):
        # This member may reach a majority that the sender cannot. Campaign soon, but let the sender try first.
        heartbeat_ms = me.settings.heartbeat_ms
        role.deadline_ms = min(role.deadline_ms, me.now_ms + me.rng.randint(heartbeat_ms, 3 * heartbeat_ms))


def on_pre_vote_reply(me: RaftState, sender: MemberId, message: PreVoteReply) -> None:
    role = me.role
    if not isinstance(role, PreCandidate):
        return
    if message.missing is not None:
        _copy_from_donor(me, role, sender, message)
        return
    if message.granted != (message.term == me.term + 1):  # A reply to an earlier pre-vote.
        return
    role.votes.setdefault(sender, message.granted)
    if may_campaign(me):
        count_pre_votes(me, role)


def count_pre_votes(me: RaftState, role: PreCandidate) -> None:
    match tally(role.votes, me.voters):
        case VoteResult.WON:
            start_election(me)
        case VoteResult.LOST:
            me.role = Follower(role.deadline_ms)
        case VoteResult.PENDING if role.donor is not None:
            # Ask again, since the log has changed.
            for member in me.voters:
                if member not in role.votes:
                    request_pre_vote(me, member)


def _copy_from_donor(me: RaftState, role: PreCandidate, sender: MemberId, reply: PreVoteReply) -> None:
    """Copy from one donor at a time, because snapshots differ between donors. Switch only to a more up-to-date log."""
    end = (reply.last_term, reply.last_index)
    if reply.term != me.term + 1 or (sender != role.donor and end <= role.donor_end):
        return
    request = catch_up.copy_from_donor(me, reply)
    if request is not None:
        me.send(sender, request)
    if request is not None or me.installing:
        role.donor = sender
        role.donor_end = end
        role.deadline_ms = me.election_deadline()


def on_vote_request(me: RaftState, sender: MemberId, message: VoteRequest) -> None:
    can_vote = me.vote == sender or (me.vote is None and me.leader is None)
    granted = can_vote and me.log.is_up_to_date(message.last_index, message.last_term)
    if granted:
        me.vote = sender
        if isinstance(me.role, Follower):
            me.role.deadline_ms = me.election_deadline()
    me.send_after_save(sender, VoteReply(me.term, granted))


def on_vote_reply(me: RaftState, sender: MemberId, message: VoteReply) -> None:
    role = me.role
    if isinstance(role, Candidate):
        role.votes.setdefault(sender, message.granted)
        count_votes(me, role)


def count_own_vote(me: RaftState, role: Candidate) -> None:
    if me.has_durable_own_vote:
        role.votes[me.member] = True
        count_votes(me, role)


def count_votes(me: RaftState, role: Candidate) -> None:
    match tally(role.votes, me.voters):
        case VoteResult.WON:
            leader.become_leader(me)
        case VoteResult.LOST:
            me.role = Follower(role.deadline_ms)
