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
   term T, or in a term between T and U, and by 1 it had e. Only entries that conflict with the donor's log are removed.
   A snapshot is a prefix of that log, and replaces only a log that is shorter or conflicts with it.
3. Quorum overlap. Step 2 requires two majorities to intersect. A candidate counts votes by the last configuration in
   its log, and by 1 it could have received the same log from a leader. The argument in `membership.py` therefore holds
   for any donor. A copy can add or remove configurations, however, so `elections.py` checks whether a member may
   campaign when the election starts, and nothing is copied during an election.
4. Acknowledgements. A copy may replace an entry of an older term that the requester has acknowledged to the leader of
   the current term (Raft, figure 8). That leader could later instruct it to commit this index. The requester therefore
   advances to the next term before it replaces an entry, and rejects that leader from then on.
5. Durability. A vote request is sent only after the entries that it refers to are durable.

Source: MongoDB, where members replicate from any member that is ahead (Zhou and Mu, NSDI 2021).
"""

from jobrunner.ids import MemberId
from jobrunner.raft.core import follower
from jobrunner.raft.core.membership import MEMBERS_MAX
from jobrunner.raft.core.messages import Append, PreVoteReply, PreVoteRequest, SnapshotChunk
from jobrunner.raft.core.snapshot import read_chunk
from jobrunner.raft.core.state import MemberState


def next_request(me: MemberState) -> PreVoteRequest:
    """Build a pre-vote request for the next term from the current log."""
    return _request_after(me, me.log.last_index, me.log.last_term)


def _request_after(me: MemberState, index: int, term: int) -> PreVoteRequest:
    """Build a request for the entries after `index`, including the resume offset of any partial snapshot."""
    if me.incoming is None:
        return PreVoteRequest(me.term + 1, index, term)
    return PreVoteRequest(me.term + 1, index, term, me.incoming.index, len(me.incoming.data))


def reject_with_missing_data(me: MemberState, request: PreVoteRequest) -> PreVoteReply:
    """Reject the pre-vote of a lagging member, attaching the data after the last entry that both logs may share."""
    log = me.log
    index, _ = log.conflict_hint(request.last_index, request.last_term)
    term = log.term_at(index)
    missing: Append | SnapshotChunk
    if term is not None:
        entries = tuple(log.slice(index + 1, log.last_index, me.settings.bulk_bytes_max))
        missing = Append(me.term, index, term, min(me.commit_index, entries[-1].index), entries)
    else:
        assert me.snapshot is not None, log.first_index
        offset = request.offset if request.snapshot_index == me.snapshot.index else 0
        missing = read_chunk(me.snapshot, term=me.term, offset=offset, bytes_max=me.settings.snapshot_chunk_bytes)
    return PreVoteReply(request.term, False, missing, log.last_index, log.last_term)


def record_donor(me: MemberState, sender: MemberId, request: PreVoteRequest) -> None:
    """Record the sender as a donor if its log is more up to date than the local log."""
    if me.log.is_behind(request.last_index, request.last_term):
        me.donors.pop(sender, None)
        me.donors[sender] = (request.last_index, request.last_term)
        if len(me.donors) > MEMBERS_MAX:
            del me.donors[next(iter(me.donors))]


def donors(me: MemberState) -> list[MemberId]:
    """Return the members known to have a more up-to-date log. They may be outside the current configuration."""
    return [member for member, end in me.donors.items() if me.log.is_behind(*end)]


def copy_from_donor(me: MemberState, reply: PreVoteReply) -> PreVoteRequest | None:
    """Copy the data in `reply`. Return the next request for the same donor, or None."""
    if me.installing or not me.log.is_behind(reply.last_index, reply.last_term):
        return None
    if isinstance(reply.missing, SnapshotChunk):
        return _receive_chunk(me, reply.missing)
    assert reply.missing is not None
    return _copy_entries(me, reply.missing)


def _copy_entries(me: MemberState, missing: Append) -> PreVoteRequest | None:
    log, entries = me.log, missing.entries
    if not entries or missing.prev_index < me.commit_index or log.matches(entries[-1].index, entries[-1].term):
        return None
    if not log.matches(missing.prev_index, missing.prev_term):
        return _request_after(me, *log.conflict_hint(missing.prev_index, missing.prev_term))
    if any(entry.index <= log.last_index and not log.matches(entry.index, entry.term) for entry in entries):
        me.enter_term(me.term + 1)
    follower.add_entries(me, missing)
    return next_request(me)


def _receive_chunk(me: MemberState, chunk: SnapshotChunk) -> PreVoteRequest | None:
    before = len(me.incoming.data) if me.incoming is not None and me.incoming.matches(chunk) else -1
    if follower.add_chunk(me, chunk) or me.incoming is None or len(me.incoming.data) == before:
        return None
    return next_request(me)
