"""Copying the end of a more up-to-date log from a member that is not the leader, one message at a time.

The requester names an entry of its log. The *donor* replies with its entries after the last entry that both logs may
share, or with a snapshot chunk if it has compacted them. A copy starts after an entry that both logs have, and removes
only entries that conflict with the donor's. The log therefore remains a prefix of the log written by the leader of its
last term, even if copying is interrupted. The commit index never passes the copied entries.

A copy is never acknowledged, so it does not count toward a commit quorum. The protocol decides when copying is safe.
"""

from typing import NamedTuple

from jobrunner.consensus.core import follower
from jobrunner.consensus.core.messages import Append, SnapshotChunk
from jobrunner.consensus.core.snapshot import read_chunk
from jobrunner.consensus.core.state import MemberState


class CopyPosition(NamedTuple):
    """Where a copy continues: after an entry, and after `offset` bytes of the snapshot at `snapshot_index`."""

    after_index: int
    after_term: int
    snapshot_index: int = 0
    offset: int = 0


def end_position(me: MemberState) -> CopyPosition:
    return _position_after(me, me.log.last_index, me.log.last_term)


def _position_after(me: MemberState, index: int, term: int) -> CopyPosition:
    if me.incoming is None:
        # No snapshot is partly received.
        return CopyPosition(index, term)
    return CopyPosition(index, term, me.incoming.index, len(me.incoming.data))


def read_piece(me: MemberState, position: CopyPosition) -> Append | SnapshotChunk:
    """Return the next piece for a requester at `position`, which must be behind the local log."""
    log = me.log
    # The last entry that may be shared.
    index, _ = log.conflict_hint(position.after_index, position.after_term)
    term = log.term_at(index)
    if term is not None:
        entries = tuple(log.slice(index + 1, log.last_index, me.settings.bulk_bytes_max))
        return Append(
            term=me.term,
            prev_index=index,
            prev_term=term,
            commit=min(me.commit_index, entries[-1].index),
            entries=entries,
        )
    assert me.snapshot is not None, log.first_index
    offset = 0
    if position.snapshot_index == me.snapshot.index:
        offset = position.offset
    return read_chunk(me.snapshot, term=me.term, offset=offset, bytes_max=me.settings.snapshot_chunk_bytes)


def replaces_entries(me: MemberState, piece: Append | SnapshotChunk) -> bool:
    """Return whether `add_piece` would replace entries of the local log with the donor's."""
    log = me.log
    if not isinstance(piece, Append) or piece.prev_index < me.commit_index:
        return False
    return log.matches(piece.prev_index, piece.prev_term) and any(
        entry.index <= log.last_index and not log.matches(entry.index, entry.term) for entry in piece.entries
    )


def add_piece(me: MemberState, piece: Append | SnapshotChunk) -> CopyPosition | None:
    """Add a piece from a donor whose log is ahead of the local one, and return the position to request next.

    Return None if the piece was stale, or if it completed a snapshot, which must be installed first.
    """
    if isinstance(piece, SnapshotChunk):
        if me.incoming is not None and me.incoming.matches(piece):
            size_before = len(me.incoming.data)
        else:
            size_before = -1
        if follower.add_chunk(me, piece) or me.incoming is None or len(me.incoming.data) == size_before:
            return None
        return end_position(me)
    log = me.log
    entries = piece.entries
    if not entries or piece.prev_index < me.commit_index or log.matches(entries[-1].index, entries[-1].term):
        return None
    if not log.matches(piece.prev_index, piece.prev_term):
        return _position_after(me, *log.conflict_hint(piece.prev_index, piece.prev_term))
    follower.add_entries(me, piece)
    return end_position(me)
