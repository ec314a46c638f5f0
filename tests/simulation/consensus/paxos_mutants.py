"""Mutants that each omit one rule of Paxos or of flexible quorums, applied by monkeypatching the engine."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core import follower, leader, state
from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.messages import Append, AppendReply, ConsensusMessage
from jobrunner.consensus.core.quorums import Quorums, majority, quorums_during_change, quorums_of
from jobrunner.consensus.core.ready import HardState, OutgoingMessage
from jobrunner.consensus.core.state import MemberState
from jobrunner.consensus.paxos import ballot_election, prepare
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.paxos.messages import Promise
from jobrunner.consensus.paxos.state import Acceptor, PaxosState, Proposer
from jobrunner.support.ids import MemberId

# --- the acceptor ---


def promise_forgotten(patch: pytest.MonkeyPatch) -> None:
    """Keep accepting the old leader's entries while waiting for the new one."""
    real = Engine._reply_to_stale

    def reply_to_stale(self: PaxosEngine, sender: MemberId, message: ConsensusMessage) -> None:
        waits = isinstance(self.role, Acceptor)
        if waits and isinstance(message, Append) and (message.prev_term, message.prev_index) == self.log_end:
            follower.add_entries(self, message)
            self.send_after_save(sender, AppendReply(message.term, self.log.last_index))
        else:
            real(self, sender, message)

    patch.setattr(Engine, "_reply_to_stale", reply_to_stale)


def promise_forgotten_on_restart(patch: pytest.MonkeyPatch) -> None:
    """Recover only the accepted round, not the promised ballot."""
    real = PaxosState.__init__

    def init(self: PaxosState, **durable: Any) -> None:
        saved, accepted = durable["state"], durable["log"].last_term
        real(self, **durable | {"state": saved if saved.term == accepted else HardState(accepted, None, saved.commit)})

    patch.setattr(PaxosState, "__init__", init)


def promise_before_save(patch: pytest.MonkeyPatch) -> None:
    """Send a promise that a power loss can still erase."""

    def send_after_save(self: MemberState, to: MemberId, message: ConsensusMessage) -> None:
        (self.send_now if isinstance(message, Promise) else self.after_persist).append(OutgoingMessage(to, message))

    patch.setattr(MemberState, "send_after_save", send_after_save)


def ballot_promised_twice(patch: pytest.MonkeyPatch) -> None:
    """Assume that a ballot has one owner, as in the paper, where the configuration is fixed."""
    patch.setattr(prepare, "_has_promised", lambda me, candidate: me.leader is None and me.log.last_term < me.term)


# --- the candidate ---


def _patch_promises(patch: pytest.MonkeyPatch, distort: Callable[[PaxosState, Promise], Promise]) -> None:
    real = prepare.on_promise
    patch.setattr(prepare, "on_promise", lambda me, role, sender, promise: real(me, role, sender, distort(me, promise)))


def nothing_adopted(patch: pytest.MonkeyPatch) -> None:
    """Lead with the local log as soon as a quorum has promised."""
    _patch_promises(patch, lambda me, promise: Promise(promise.term, 0, 0, 0))


def longer_log_kept(patch: pytest.MonkeyPatch) -> None:
    """Adopt only longer logs, although a shorter one may be from a later round."""
    _patch_promises(
        patch, lambda me, promise: promise if promise.last_index > me.log.last_index else Promise(promise.term, 0, 0, 0)
    )


def decided_entry_overwritten(patch: pytest.MonkeyPatch) -> None:
    """Propose right after the known decided index, over adopted entries that the last leader may have decided."""
    real = leader.become_leader

    def become_leader(me: MemberState) -> None:
        first = max(me.commit_index, me.membership.index) + 1
        if first <= me.log.last_index:
            me.log.truncate(first)
        real(me)

    patch.setattr(leader, "become_leader", become_leader)


def promises_of_the_old_configuration(patch: pytest.MonkeyPatch) -> None:
    """Count promises by the voters that the candidate knew before it adopted a log."""
    real_start, real_has_quorum = prepare.start, prepare.has_quorum
    known: dict[MemberId, Any] = {}

    def start(me: PaxosState, ballot: int, recipients: tuple[MemberId, ...]) -> None:
        known[me.member] = (me.voters, me.quorums)
        real_start(me, ballot, recipients)

    def has_quorum(me: PaxosState, role: Proposer) -> bool:
        voters, quorums = known[me.member]
        if me.member not in me.voters:
            return False
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(MemberState, "voters", property(lambda _: voters))
            inner.setattr(MemberState, "quorums", property(lambda _: quorums))
            return real_has_quorum(me, role)

    patch.setattr(prepare, "start", start)
    patch.setattr(prepare, "has_quorum", has_quorum)


def promise_of_an_old_ballot(patch: pytest.MonkeyPatch) -> None:
    """Count a delayed promise toward the candidate's next ballot."""
    real = Engine.step

    def step(self: Engine, sender: MemberId, message: ConsensusMessage) -> None:
        real(self, sender, replace(message, term=self.term) if isinstance(message, Promise) else message)

    patch.setattr(Engine, "step", step)


# --- quorums ---


def quorums_do_not_intersect(patch: pytest.MonkeyPatch) -> None:
    """Elect with a majority although fewer voters commit."""
    patch.setattr(state, "quorums_of", lambda voters, size: Quorums(quorums_of(voters, size).commit, majority(voters)))


def _keep_during_change(patch: pytest.MonkeyPatch, quorum: str) -> None:
    def during_change(before: int, after: int, size: int) -> Quorums:
        return replace(quorums_during_change(before, after, size), **{quorum: getattr(quorums_of(after, size), quorum)})

    patch.setattr(state, "quorums_during_change", during_change)


def commit_quorum_kept_during_promotion(patch: pytest.MonkeyPatch) -> None:
    """Commit a promotion on the leader and the new voter, both outside an old election quorum."""
    _keep_during_change(patch, "commit")


def election_quorum_kept_during_removal(patch: pytest.MonkeyPatch) -> None:
    """Elect with the smaller quorum of an uncommitted removal, which misses an old commit quorum."""
    _keep_during_change(patch, "election")


# --- handover ---


def handover_without_check(patch: pytest.MonkeyPatch) -> None:
    """Prepare as soon as the leader asks, as Raft does."""
    patch.setattr(ballot_election, "start_handover", lambda me: prepare.start(me, me.term + 1, ()))


def handover_never_offered(patch: pytest.MonkeyPatch) -> None:
    """Use the preference only to rank the candidates of an election."""
    patch.setattr(ballot_election, "offer_handover", lambda me, role: None)
