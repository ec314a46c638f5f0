"""Rules of Raft left out, one at a time: bugs that real systems had, planted into the engine by a monkeypatch."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from jobrunner.ids import MemberId
from jobrunner.raft.core import follower, leader
from jobrunner.raft.core.engine import Engine
from jobrunner.raft.core.log import Log
from jobrunner.raft.core.messages import Append, HeartbeatReply
from jobrunner.raft.core.progress import quorum_index
from jobrunner.raft.core.ready import Ready
from jobrunner.raft.core.roles import Leader
from jobrunner.raft.core.state import MemberState
from tests.support.faulty_files import FaultyFile

Plant = Callable[[pytest.MonkeyPatch], None]


def vote_not_saved(patch: pytest.MonkeyPatch) -> None:
    """PySyncObj#84: a member that restarts votes again in the same term."""
    real = Engine.ready

    def ready(self: Engine) -> Ready:
        ready = real(self)
        if ready.save is None:
            return ready
        return replace(ready, save=replace(ready.save, state=replace(ready.save.state, vote=None)))

    patch.setattr(Engine, "ready", ready)


def ack_before_save(patch: pytest.MonkeyPatch) -> None:
    """etcd#14370: what a quorum acknowledged is lost when the power goes."""
    real = Engine.ready

    def ready(self: Engine) -> Ready:
        ready = real(self)
        return replace(ready, send_now=ready.send_now + ready.after_persist, after_persist=())

    patch.setattr(Engine, "ready", ready)


def own_ack_before_save(patch: pytest.MonkeyPatch) -> None:
    """The same at the leader: it counts itself before its own disk has the entry."""
    real = leader.advance_commit

    def advance_commit(me: MemberState, role: Leader) -> None:
        me.log.durable_index = me.log.last_index
        real(me, role)

    patch.setattr(leader, "advance_commit", advance_commit)


def commits_older_terms(patch: pytest.MonkeyPatch) -> None:
    """Raft, figure 8: an entry of an older term is committed by counting, and replaced later."""

    def advance_commit(me: MemberState, role: Leader) -> None:
        index = quorum_index([me.log.durable_index, *(progress.match for progress in role.progress.values())])
        me.commit_index = max(me.commit_index, index)
        while role.uncommitted and role.uncommitted[0][0] <= index:
            role.uncommitted_bytes -= role.uncommitted.popleft()[1]

    patch.setattr(leader, "advance_commit", advance_commit)


def truncates_always(patch: pytest.MonkeyPatch) -> None:
    """PySyncObj, akka-raft#66: a late append removes what was acknowledged after it."""
    real = follower.on_append

    def on_append(me: MemberState, sender: MemberId, message: Append) -> None:
        fits = me.log.matches(message.prev_index, message.prev_term)
        if fits and me.commit_index <= message.prev_index < me.log.last_index:
            me.log.truncate(message.prev_index + 1)
        real(me, sender, message)

    patch.setattr(follower, "on_append", on_append)


def votes_for_any_log(patch: pytest.MonkeyPatch) -> None:
    """Raft, 5.4.1: a candidate without a committed entry wins."""
    patch.setattr(Log, "is_up_to_date", lambda self, last_index, last_term: True)


def any_answer_confirms(patch: pytest.MonkeyPatch) -> None:
    """etcd#20418: the answer to an older round of heartbeats confirms a younger read."""
    real = leader.on_heartbeat_reply

    def on_heartbeat_reply(me: MemberState, role: Leader, sender: MemberId, message: HeartbeatReply) -> None:
        real(me, role, sender, HeartbeatReply(message.term, role.reads.round))

    patch.setattr(leader, "on_heartbeat_reply", on_heartbeat_reply)


def reads_without_own_term(patch: pytest.MonkeyPatch) -> None:
    """etcd#7331: a new leader serves what it knew to be committed, not what was."""
    real = leader.begin_reads

    def begin_reads(me: MemberState, role: Leader) -> None:
        noop, role.noop_index = role.noop_index, 0
        real(me, role)
        role.noop_index = noop

    patch.setattr(leader, "begin_reads", begin_reads)


def trusts_what_it_reads(patch: pytest.MonkeyPatch) -> None:
    """Rebello et al. 2020: a store that takes what is in the cache for durable once a later sync succeeds."""
    real = FaultyFile.write

    def write(self: FaultyFile, offset: int, data: bytes) -> None:
        if self.read(offset, len(data)) != data:
            real(self, offset, data)

    patch.setattr(FaultyFile, "write", write)
