"""Mutants chosen so that each of the twelve invariants is violated by its own kind of bug."""

from collections.abc import Collection, Mapping

import msgspec
import pytest

from jobrunner.consensus.core import follower
from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    ConsensusMessage,
    Heartbeat,
    SnapshotChunk,
    SnapshotReply,
)
from jobrunner.consensus.core.snapshot import IncomingSnapshot, SnapshotReader
from jobrunner.consensus.core.state import MemberState
from jobrunner.consensus.raft import elections
from jobrunner.consensus.raft.elections import VoteResult, tally
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.node import Node


def half_is_enough(patch: pytest.MonkeyPatch) -> None:
    """Round the majority down, to two of five voters."""

    def count(votes: Mapping[MemberId, bool], voters: Collection[MemberId]) -> VoteResult:
        found = tally(votes, voters)
        granted = sum(1 for voter in voters if votes.get(voter))
        return VoteResult.WON if found is VoteResult.PENDING and granted >= len(voters) // 2 else found

    patch.setattr(elections, "tally", count)


def entry_before_not_compared(patch: pytest.MonkeyPatch) -> None:
    """Accept entries without checking that the previous entry matches (Raft, 5.3)."""
    real = follower.on_append

    def on_append(me: MemberState, sender: MemberId, message: Append) -> None:
        term = me.log.term_at(message.prev_index)
        real(me, sender, message if term is None else msgspec.structs.replace(message, prev_term=term))

    patch.setattr(follower, "on_append", on_append)


def commit_not_bounded_by_match(patch: pytest.MonkeyPatch) -> None:
    """Adopt the leader's commit index beyond the verified log prefix (thesis, figure 3.1)."""
    real = follower.on_append

    def on_append(me: MemberState, sender: MemberId, message: Append) -> None:
        fits = message.prev_index >= me.commit_index and me.log.matches(message.prev_index, message.prev_term)
        real(me, sender, message)
        if fits:
            me.commit_index = max(me.commit_index, min(message.commit, me.log.last_index))

    patch.setattr(follower, "on_append", on_append)


def state_not_installed(patch: pytest.MonkeyPatch) -> None:
    """Advance the index without installing the corresponding state (etcd#13766)."""
    real = Node.restore
    patch.setattr(Node, "restore", lambda self, data: None if self.chain else real(self, data))


def state_not_restored(patch: pytest.MonkeyPatch) -> None:
    """Start from a state older than the compacted log (hashicorp/raft#85)."""
    real = Node.restore
    patch.setattr(Node, "restore", lambda self, data: real(self, data) if self.chain else None)


def log_cut_past_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    """Compact up to the applied index instead of the snapshot index."""
    real = Engine.compact

    def compact(self: Engine, snapshot: SnapshotReader, trailing: int) -> None:
        real(self, snapshot, trailing)
        self.log.compact(min(self.applied_index, self.log.durable_index))

    patch.setattr(Engine, "compact", compact)


def older_term_taken(patch: pytest.MonkeyPatch) -> None:
    """Follow any leader, even into an older term (nebula#2405)."""
    real = Engine._reply_to_stale

    def reply_to_stale(self: Engine, sender: MemberId, message: ConsensusMessage) -> None:
        if isinstance(message, Append | Heartbeat):
            self.term = message.term
            self.become_follower(sender)
        real(self, sender, message)

    patch.setattr(Engine, "_reply_to_stale", reply_to_stale)


def vote_forgotten(patch: pytest.MonkeyPatch) -> None:
    """Clear the vote when becoming a follower in the same term (microsoft/CCF#8094)."""
    real = MemberState.become_follower

    def become_follower(self: MemberState, leader: MemberId | None) -> None:
        self.vote = None
        real(self, leader)

    patch.setattr(MemberState, "become_follower", become_follower)


def commit_index_not_checked(patch: pytest.MonkeyPatch) -> None:
    """Let a delayed heartbeat lower the commit index."""
    real = follower.on_heartbeat

    def on_heartbeat(me: MemberState, sender: MemberId, message: Heartbeat) -> None:
        real(me, sender, message)
        me.commit_index = min(message.commit, me.log.last_index)

    patch.setattr(follower, "on_heartbeat", on_heartbeat)


def older_snapshot_installed(patch: pytest.MonkeyPatch) -> None:
    """Let a delayed snapshot replace newer state. etcd ignores such a snapshot by its index."""

    def on_snapshot_chunk(me: MemberState, sender: MemberId, message: SnapshotChunk) -> None:
        follower.accept_leader(me, sender)
        if me.installing:
            return
        if me.incoming is None or not me.incoming.matches(message):
            me.incoming = IncomingSnapshot(message.index, message.snapshot_term, message.size)
        me.received_snapshot = me.incoming.add(message)
        if me.received_snapshot is not None:
            me.send_after_save(sender, AppendReply(me.term, message.index))
        else:
            me.send(sender, SnapshotReply(me.term, message.index, len(me.incoming.data)))

    patch.setattr(follower, "on_snapshot_chunk", on_snapshot_chunk)
