"""Mutants that each omit one Raft rule, reproducing bugs from real systems by monkeypatching the engine."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core import follower, leader
from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.messages import Append, HeartbeatReply
from jobrunner.consensus.core.quorums import quorum_index
from jobrunner.consensus.core.ready import Ready
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.ids import MemberId
from tests.support.consensus.faulty_files import FaultyFile

Plant = Callable[[pytest.MonkeyPatch], None]


def vote_not_saved(patch: pytest.MonkeyPatch) -> None:
    """Do not persist the vote, so a restarted member votes again in the same term (PySyncObj#84)."""
    real = Engine.ready

    def ready(self: Engine) -> Ready:
        ready = real(self)
        if ready.save is None:
            return ready
        return replace(ready, save=replace(ready.save, state=replace(ready.save.state, vote=None)))

    patch.setattr(Engine, "ready", ready)


def ack_before_save(patch: pytest.MonkeyPatch) -> None:
    """Acknowledge before saving, so a power loss erases committed entries (etcd#14370)."""
    real = Engine.ready

    def ready(self: Engine) -> Ready:
        ready = real(self)
        return replace(ready, send_now=ready.send_now + ready.after_persist, after_persist=())

    patch.setattr(Engine, "ready", ready)


def own_ack_before_save(patch: pytest.MonkeyPatch) -> None:
    """Let the leader count its own entry before it is durable."""
    real = leader.advance_commit

    def advance_commit(me: MemberState, role: Leader) -> None:
        me.log.durable_index = me.log.last_index
        real(me, role)

    patch.setattr(leader, "advance_commit", advance_commit)


def commits_older_terms(patch: pytest.MonkeyPatch) -> None:
    """Commit entries from older terms by counting replicas (Raft, figure 8)."""

    def advance_commit(me: MemberState, role: Leader) -> None:
        index = quorum_index(
            [me.log.durable_index, *(progress.match for progress in role.progress.values())], me.quorums.commit
        )
        me.commit_index = max(me.commit_index, index)
        while role.uncommitted and role.uncommitted[0][0] <= index:
            role.uncommitted_bytes -= role.uncommitted.popleft()[1]

    patch.setattr(leader, "advance_commit", advance_commit)


def truncates_always(patch: pytest.MonkeyPatch) -> None:
    """Let a delayed append truncate entries that were acknowledged later (PySyncObj, akka-raft#66)."""
    real = follower.on_append

    def on_append(me: MemberState, sender: MemberId, message: Append) -> None:
        fits = me.log.matches(message.prev_index, message.prev_term)
        if fits and me.commit_index <= message.prev_index < me.log.last_index:
            me.log.truncate(message.prev_index + 1)
        real(me, sender, message)

    patch.setattr(follower, "on_append", on_append)


def votes_for_any_log(patch: pytest.MonkeyPatch) -> None:
    """Skip the up-to-date check, so a candidate that lacks a committed entry can win (Raft, 5.4.1)."""
    patch.setattr(Log, "is_up_to_date", lambda self, last_index, last_term: True)


def any_reply_confirms(patch: pytest.MonkeyPatch) -> None:
    """Let a reply to an older heartbeat round confirm a newer read (etcd#20418)."""
    real = leader.on_heartbeat_reply

    def on_heartbeat_reply(me: MemberState, role: Leader, sender: MemberId, message: HeartbeatReply) -> None:
        real(me, role, sender, HeartbeatReply(message.term, role.reads.round))

    patch.setattr(leader, "on_heartbeat_reply", on_heartbeat_reply)


def reads_without_own_term(patch: pytest.MonkeyPatch) -> None:
    """Serve reads before committing an entry of the current term (etcd#7331)."""
    real = leader.begin_reads

    def begin_reads(me: MemberState, role: Leader) -> None:
        noop, role.noop_index = role.noop_index, 0
        real(me, role)
        role.noop_index = noop

    patch.setattr(leader, "begin_reads", begin_reads)


def trusts_what_it_reads(patch: pytest.MonkeyPatch) -> None:
    """Treat cached data as durable once a later sync succeeds (Rebello et al. 2020)."""
    real = FaultyFile.write

    def write(self: FaultyFile, offset: int, data: bytes) -> None:
        if self.read(offset, len(data)) != data:
            real(self, offset, data)

    patch.setattr(FaultyFile, "write", write)
