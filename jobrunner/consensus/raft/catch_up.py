"""Catch-up during pre-vote: a member without a leader copies a more up-to-date log to become electable.

    old leader (cut off)        hub ─── b        Only the hub reaches a majority.
                               /   \\             Only b, d and e have the old leader's last entries.
                              d     e

The hub sends b a pre-vote request. The reply from b, the *donor*, carries the entries that the hub lacks, or a snapshot
chunk if b has compacted them. The hub appends them and repeats the request until no log is ahead of its own.

The missing entries may change the membership, so the hub may not know of b, or that it is itself a voter. It therefore
also queries every member whose own pre-vote request revealed a more up-to-date log. Such a request is guaranteed to
arrive: a majority of the latest committed configuration stores that configuration and overlaps the majority that the
hub reaches. A member of both finds the hub among the voters and campaigns.

Safety. A copy is not an append: no leader sends it and it is never acknowledged, so it counts toward no commit.

1. Log matching. A copy starts after an entry that both logs share. Every log thus remains a prefix of the log written
   by the leader of its last term, even if copying is interrupted. The commit index never passes the copied entries.
2. Leader completeness (Raft, 5.4.3). Suppose a majority acknowledges entry e of term T to the leader of T, and let U be
   the first later term whose leader lacks e. Some member acknowledged e and then voted for that leader, so it must have
   lost e in between. The leaders before U did not remove e. Nor did a copy: the donor's log was more up to date than a
   log with e, and no entry of U or later could reach a member that had yet to vote in U. So that log ended after e in
   term T, or in a term between T and U, and by step 1 it had e. Only entries that conflict with the donor's log are
   removed. A snapshot is a prefix of that log, and replaces only a log that is shorter or conflicts with it.
3. Quorum overlap. Step 2 requires two majorities to intersect. A candidate counts votes by the last configuration in
   its log, and by step 1 it could have received the same log from a leader. The argument in `membership.py` thus holds
   for any donor. A copy can add or remove configurations, however, so `elections.py` checks whether a member may
   campaign when the election starts, and nothing is copied during an election.
4. Acknowledgements. A copy may replace an entry of an older term that the requester has acknowledged to the leader of
   the current term (Raft, figure 8). That leader could later instruct it to commit this index. The requester therefore
   advances to the next term before it replaces an entry, and rejects that leader from then on.
5. Durability. A vote request is sent only after the entries that it refers to are durable.

Source: MongoDB, where members replicate from any member that is ahead (Zhou and Mu, NSDI 2021).
"""

# Copies the end of a log, in pieces of entries or of a snapshot.
from jobrunner.consensus.core import suffix
from jobrunner.consensus.core.membership import MEMBERS_MAX
from jobrunner.consensus.raft.messages import PreVoteReply, PreVoteRequest
from jobrunner.consensus.raft.state import RaftState
from jobrunner.support.ids import MemberId


def next_request(me: RaftState) -> PreVoteRequest:
    return PreVoteRequest(me.term + 1, *suffix.end_position(me))


def reject_with_missing_data(me: RaftState, request: PreVoteRequest) -> PreVoteReply:
    """Reject the pre-vote of a lagging member, attaching the data after the last entry that both logs may share."""
    position = suffix.CopyPosition(request.last_index, request.last_term, request.snapshot_index, request.offset)
    return PreVoteReply(
        term=request.term,
        granted=False,
        missing=suffix.read_piece(me, position),
        last_index=me.log.last_index,
        last_term=me.log.last_term,
    )


def record_donor(me: RaftState, sender: MemberId, request: PreVoteRequest) -> None:
    """Record the sender as a donor if its log is more up to date than the local log."""
    if me.log.is_behind(request.last_index, request.last_term):
        me.donors.pop(sender, None)
        me.donors[sender] = (request.last_index, request.last_term)
        if len(me.donors) > MEMBERS_MAX:
            del me.donors[next(iter(me.donors))]


def donors(me: RaftState) -> list[MemberId]:
    """Return the members known to have a more up-to-date log. They may be outside the current configuration."""
    return [member for member, end in me.donors.items() if me.log.is_behind(*end)]


def copy_from_donor(me: RaftState, reply: PreVoteReply) -> PreVoteRequest | None:
    """Copy the data in `reply`, unless a snapshot is being installed. Return the next request to send, or None."""
    if me.installing or not me.log.is_behind(reply.last_index, reply.last_term):
        return None
    assert reply.missing is not None
    if suffix.replaces_entries(me, reply.missing):
        me.enter_term(me.term + 1)
    position = suffix.add_piece(me, reply.missing)
    if position is None:
        return None
    return PreVoteRequest(me.term + 1, *position)
