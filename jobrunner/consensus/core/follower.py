"""Follower rules: how the leader's messages change the log.

The term proves that the sender is the leader, even if this member's log is too far behind to list it as a member.
"""

from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    SnapshotChunk,
    SnapshotReply,
)
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.core.snapshot import IncomingSnapshot
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import MemberId


def accept_leader(me: MemberState, sender: MemberId, commit: int = 0) -> None:
    """Accept `sender` as the leader of this term, which has committed at least up to `commit`.

    Raises CorruptData if this member is the leader itself.
    """
    role = me.role
    if isinstance(role, Leader):
        raise CorruptData(
            f"two leaders in term {me.term}: {me.member} and {sender}; a log has been corrupted or rolled back"
        )
    me.on_leader_known()
    if isinstance(role, Follower) and role.leader == sender:
        role.heard_ms = me.now_ms
        role.disconnected = False
        role.deadline_ms = me.election_deadline()
    else:
        me.become_follower(sender)
    if isinstance(me.role, Follower):
        me.role.leader_commit = max(me.role.leader_commit, commit)


def on_append(me: MemberState, sender: MemberId, message: Append) -> None:
    accept_leader(me, sender, message.commit)
    if me.installing:
        return
    if message.prev_index < me.commit_index:
        # A stale message. Committed entries are identical everywhere.
        me.send_after_save(sender, AppendReply(me.term, me.commit_index))
        return
    if not me.log.matches(message.prev_index, message.prev_term):
        hint_index, hint_term = me.log.conflict_hint(message.prev_index, message.prev_term)
        me.send_after_save(
            sender,
            AppendReply(
                term=me.term, index=message.prev_index, rejected=True, hint_index=hint_index, hint_term=hint_term
            ),
        )
        return
    add_entries(me, message)
    me.send_after_save(sender, AppendReply(me.term, message.prev_index + len(message.entries)))


def add_entries(me: MemberState, message: Append) -> None:
    """Append entries after a matching entry, replacing any that conflict."""
    me.log.splice(message.entries, committed=me.commit_index)
    me.commit_index = max(me.commit_index, min(message.commit, message.prev_index + len(message.entries)))


def on_snapshot_chunk(me: MemberState, sender: MemberId, message: SnapshotChunk) -> None:
    accept_leader(me, sender, message.index)
    if me.installing:
        return
    if add_chunk(me, message):
        me.send_after_save(sender, AppendReply(me.term, max(me.commit_index, message.index)))
    else:
        assert me.incoming is not None
        me.send(sender, SnapshotReply(me.term, message.index, len(me.incoming.data)))


def add_chunk(me: MemberState, chunk: SnapshotChunk) -> bool:
    """Add a snapshot chunk. Return whether this member now has everything that the snapshot covers."""
    if chunk.index > me.commit_index and me.log.matches(chunk.index, chunk.snapshot_term):
        # Keep the log: it may hold the only copy of later entries.
        me.commit_index = chunk.index
    if chunk.index <= me.commit_index:
        me.incoming = None
        return True
    if me.incoming is None or not me.incoming.matches(chunk):
        me.incoming = IncomingSnapshot(chunk.index, chunk.snapshot_term, chunk.size)
    me.received_snapshot = me.incoming.add(chunk)
    return me.received_snapshot is not None


def on_heartbeat(me: MemberState, sender: MemberId, message: Heartbeat) -> None:
    accept_leader(me, sender)
    if message.commit > me.log.last_index:
        raise CorruptData(
            f"the log ends at {me.log.last_index}, but this member had acknowledged {message.commit}: "
            "its directory has been corrupted or rolled back"
        )
    me.commit_index = max(me.commit_index, message.commit)
    me.send(sender, HeartbeatReply(me.term, message.round))
