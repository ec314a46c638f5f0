"""Ballot leader election, which decides who starts a prepare phase. Only liveness depends on it.

A member without a leader exchanges heartbeats with the others. It is *quorum-connected* if an election quorum,
including itself, has recently replied that it has no leader either. The best-ranked quorum-connected member takes a
ballot above all that it has seen. Ranks follow the preferred leaders and then the master ids. Logs play no part.

There are three differences from the Omni-Paxos paper:

- While a member hears from a leader, it sends no heartbeats and does not count toward another member's quorum. An idle
  group is quieter, and one broken link does not replace a leader that can still commit.
- A member may have missed membership changes, so it uses the voters of the most up-to-date log that it hears of.
- A leader can ask a member to take over. That member first checks that it is quorum-connected, because a failed prepare
  phase would depose a leader that needs only a commit quorum, and nobody might be able to succeed it.
"""

from collections.abc import Sequence

from jobrunner.consensus.core.membership import MEMBERS_MAX
from jobrunner.consensus.core.messages import Member, TimeoutNow
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.paxos import prepare
from jobrunner.consensus.paxos.messages import BallotReply, BallotRequest
from jobrunner.consensus.paxos.state import Elector, PaxosState, Proposer
from jobrunner.support.ids import MemberId

BALLOTS_PER_ROUND = MEMBERS_MAX + 1  # One ballot per rank, so that simultaneous candidates never tie.
EXPIRY_HEARTBEATS = 4  # A peer that is silent for this long counts as disconnected.
RANK_DELAY_HEARTBEATS = 2  # Time for better-ranked members to find out whether they are quorum-connected.
HANDOVER_TIMEOUTS = 10  # Election timeouts between a leader's offers to a preferred leader.


def start(me: PaxosState) -> None:
    """Start looking for a leader."""
    if not me.can_join_election:
        me.role = Follower(me.now_ms + me.settings.heartbeat_ms)
        return
    me.replies.clear()
    me.role = Elector(me.now_ms, lost_leader=me.leader)
    send_heartbeats(me, me.role)


def send_heartbeats(me: PaxosState, role: Elector) -> None:
    role.deadline_ms = me.now_ms + me.settings.heartbeat_ms
    since_ms = me.now_ms - min(EXPIRY_HEARTBEATS * me.settings.heartbeat_ms, me.settings.election_ms)
    me.replies = {member: (at_ms, reply) for member, (at_ms, reply) in me.replies.items() if at_ms > since_ms}
    me.requesters = {member: heard_ms for member, heard_ms in me.requesters.items() if heard_ms > since_ms}
    _maybe_start_prepare(me, role)
    if me.role is role:
        for member in {**me.members, **me.requesters}:
            request_ballot(me, member)


def request_ballot(me: PaxosState, member: MemberId) -> None:
    if member != me.member:
        me.send(member, BallotRequest(me.term, me.log.last_index, me.log.last_term))


def on_request(me: PaxosState, sender: MemberId) -> None:
    # Stay silent, since a member that is taking over counts any reply toward its quorum.
    if not me.can_join_election:
        return

    role = me.role
    available = isinstance(role, Follower | Elector) and not me.has_live_leader()
    connected = isinstance(role, Proposer) or (isinstance(role, Elector) and role.connected_ms is not None)
    voters = tuple(me.voters.values())
    reply = BallotReply(
        term=me.term,
        last_index=me.log.last_index,
        last_term=me.log.last_term,
        available=available,
        quorum_connected=connected,
        voters=voters,
        election_quorum=me.quorums.election,
    )
    me.send(sender, reply)

    if not available:
        return
    if sender in me.requesters or len(me.requesters) < MEMBERS_MAX:
        me.requesters[sender] = me.now_ms
    if isinstance(role, Follower):
        # This member may reach a quorum that the sender cannot.
        start(me)
    elif sender in me.replies and not me.replies[sender][1].available:
        # The sender has lost its leader since that reply.
        del me.replies[sender]
        request_ballot(me, sender)


def on_reply(me: PaxosState, sender: MemberId, reply: BallotReply) -> None:
    if isinstance(me.role, Elector):
        me.replies[sender] = (me.now_ms, reply)
        _maybe_start_prepare(me, me.role)
    elif _is_taking_over(me):
        me.replies[sender] = (me.now_ms, reply)
        _check_handover(me)


def _maybe_start_prepare(me: PaxosState, role: Elector) -> None:
    """Start a prepare phase if this member is quorum-connected and no better member is about to."""
    ranked, quorum = _latest_voters(me)
    available = [member for member, (_, reply) in me.replies.items() if reply.available]
    if not _is_quorum_connected(me, ranked, quorum, available):
        role.connected_ms = None
        return
    if role.connected_ms is None:
        role.connected_ms = me.now_ms
    better_ranked = ranked[: ranked.index(me.member)]
    if any(member in me.replies and me.replies[member][1].quorum_connected for member in better_ranked):
        # Bounded, or members with different preferences would deadlock.
        wait_ms = me.settings.election_ms
    elif any(member != role.lost_leader for member in better_ranked):
        wait_ms = RANK_DELAY_HEARTBEATS * me.settings.heartbeat_ms
    else:
        wait_ms = 0
    if me.now_ms >= role.connected_ms + wait_ms:
        _take_ballot(me, ranked)
    else:
        role.deadline_ms = min(role.deadline_ms, role.connected_ms + wait_ms)


def _latest_voters(me: PaxosState) -> tuple[list[MemberId], int]:
    """Return the voters of the most up-to-date log known, the best-ranked first, and their election quorum."""
    views = [(me.log_end, me.quorums.election, tuple(me.voters.values()))]
    views += [(reply.end, reply.election_quorum, reply.voters) for _, reply in me.replies.values()]
    _, quorum, voters = max(views, key=lambda view: (view[0], -view[1]))  # Newest log, then smallest quorum.
    return _rank(me, voters), quorum


def _rank(me: PaxosState, voters: Sequence[Member]) -> list[MemberId]:
    preferred = me.settings.preferred_leaders

    def key(voter: Member) -> tuple[int, int, MemberId]:
        if voter.master_id in preferred:
            preference = preferred.index(voter.master_id)
        else:
            preference = len(preferred)
        return preference, voter.master_id, voter.id

    return [voter.id for voter in sorted(voters, key=key)]


def _is_quorum_connected(me: PaxosState, voters: list[MemberId], quorum: int, peers: Sequence[MemberId]) -> bool:
    return me.can_join_election and me.member in voters and 1 + sum(peer in voters for peer in peers) >= quorum


def _take_ballot(me: PaxosState, ranked: list[MemberId]) -> None:
    highest = max([me.term, *(reply.term for _, reply in me.replies.values())])
    next_round = highest // BALLOTS_PER_ROUND + 1
    # Within a round, a better rank gets a higher ballot.
    ballot = next_round * BALLOTS_PER_ROUND + len(ranked) - 1 - ranked.index(me.member)
    prepare.start(me, ballot, tuple(member for member in me.replies if member in ranked or member in me.requesters))


# --- handover ---


def start_handover(me: PaxosState) -> None:
    """Check whether this member could take over from the leader, which has asked it to."""
    me.handover = (me.term, me.now_ms + me.settings.election_ms)
    me.replies.clear()
    for voter in me.voters:
        request_ballot(me, voter)
    _check_handover(me)


def _is_taking_over(me: PaxosState) -> bool:
    if me.handover is None:
        return False
    ballot, deadline_ms = me.handover
    return ballot == me.term and me.now_ms < deadline_ms


def _check_handover(me: PaxosState) -> None:
    ranked, quorum = _latest_voters(me)
    if _is_quorum_connected(me, ranked, quorum, list(me.replies)):
        _take_ballot(me, ranked)


def offer_handover(me: PaxosState, role: Leader) -> None:
    """Ask the preferred leaders that are up to date to take over, unless this member is a preferred leader.

    Unlike a leadership transfer, an offer does not block proposals: it may keep failing if the target lacks a quorum.
    """
    settings = me.settings
    this_member = me.members.get(me.member)
    if not settings.preferred_leaders or this_member is None or this_member.master_id in settings.preferred_leaders:
        return
    if me.now_ms < me.handover_due_ms or role.transfer is not None:
        return
    for member in _rank(me, [voter for voter in me.voters.values() if voter.master_id in settings.preferred_leaders]):
        if role.progress[member].is_caught_up(me.log.last_index, me.now_ms, within_ms=settings.election_ms):
            # As in Raft, this asks the member to take over.
            me.send(member, TimeoutNow(me.term))
            postpone_handover(me)


def postpone_handover(me: PaxosState) -> None:
    me.handover_due_ms = me.now_ms + HANDOVER_TIMEOUTS * me.settings.election_ms
