"""Tests for promises and the adoption of logs, on manually stepped engines."""

import pytest

from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    ConsensusMessage,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    encode_message,
)
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.paxos.messages import BallotReply, BallotRequest, Prepare, Promise, Suffix, SuffixRequest
from jobrunner.consensus.paxos.state import Elector, Proposer
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.raft.messages import VoteRequest
from jobrunner.support.errors import QuorumAtRisk, RequestRefused
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS
from tests.support.consensus.paxos_group import M1, M2, M3, M4, M5, M6, PaxosGroup, without

BALLOT = 100  # Above any that a first election takes.


def terms(engine: PaxosEngine) -> list[int | None]:
    return [engine.log.term_at(index) for index in range(2, engine.log.last_index + 1)]


def promised_to(group: PaxosGroup) -> list[MemberId]:
    return [sent.to for sent in group.sent(Promise)]


# --- the acceptor ---


def test_promise_is_sent_after_save_whatever_the_candidate_holds() -> None:
    group = PaxosGroup(3)
    group.set_log(M2, [2, 3]).step(M1, Prepare(BALLOT, 1, 1))
    group.pump(M2)
    assert not group.network
    group.save(M2)
    assert [sent.message for sent in group.network] == [Promise(BALLOT, 3, 3, 1)]


def test_ballot_is_promised_to_one_candidate_even_after_restart() -> None:
    """Members with different configurations can take the same ballot, and an epoch must have one leader."""
    group = PaxosGroup(3)
    group.prepare(M1, BALLOT)
    group.exchange(Prepare, M1, M2)
    group.network.clear()
    acceptor = group.restart(M2)
    for candidate in (M3, M1):
        acceptor.step(candidate, Prepare(BALLOT, 1, 1))
    group.pump(M2)
    assert promised_to(group) == [M1]


@pytest.mark.parametrize("stale", [Prepare(50, 1, 1), Heartbeat(50, 0), Append(50, 1, 1, 1, ())], ids=str)
def test_lower_ballots_are_rejected_after_promise(stale: ConsensusMessage) -> None:
    group = PaxosGroup(3)
    group.prepare(M1, BALLOT)
    group.exchange(Prepare)
    group.network.clear()
    group.restart(M2).step(M3, stale)
    group.pump(M2)
    assert [sent.message for sent in group.network] == [HeartbeatReply(BALLOT)]


def test_ballot_first_heard_from_another_acceptor_can_be_promised() -> None:
    """The old leader learns of a ballot from the replies to its heartbeats, and a large election quorum needs it."""
    group = PaxosGroup(5, commit_quorum=2)
    group.elect(M1)
    group.prepare(M2, BALLOT)
    group.exchange(Prepare, M2, M3)
    group.tick(M1, SETTINGS.heartbeat_ms)
    group.stabilize({M1, M3})
    assert group.engines[M1].term == BALLOT
    group.stabilize({M1, M2, M3, M4})
    assert group.leaders() == [M2]


def test_log_is_served_only_to_the_promised_candidate_until_it_leads() -> None:
    group = PaxosGroup(3)
    donor = group.set_log(M2, [2])
    group.prepare(M1, BALLOT)
    group.exchange(Prepare, M1, M2)
    donor.step(M3, SuffixRequest(BALLOT, 1, 1, 0, 0))
    donor.step(M1, SuffixRequest(BALLOT - 1, 1, 1, 0, 0))
    assert not donor.ready().send_now
    group.stabilize()
    for late in (SuffixRequest(BALLOT, 1, 1, 0, 0), Prepare(BALLOT, 1, 1)):
        donor.step(M1, late)
    assert not donor.ready().send_now and donor.leader == M1


# --- the candidate ---


def test_single_member_leads_only_when_its_own_promise_is_durable() -> None:
    """Otherwise it could lead the same epoch again after a crash."""
    group = PaxosGroup(1)
    group.tick(M1, 0)
    assert isinstance(group.engines[M1].role, Proposer)
    group.save(M1)
    assert group.leaders() == [M1]


def test_duplicate_stale_and_foreign_promises_do_not_count() -> None:
    group = PaxosGroup(5)
    engine = group.prepare(M1, BALLOT)
    for sender, ballot in ((M2, BALLOT), (M2, BALLOT), (M3, BALLOT - 1), (M6, BALLOT)):
        engine.step(sender, Promise(ballot, 1, 1, 1))
    assert not group.leaders()
    engine.step(M3, Promise(BALLOT, 1, 1, 1))
    assert group.leaders() == [M1]


def test_candidate_adopts_the_highest_round_not_the_longest_log() -> None:
    """Adopted entries keep their ballots, and the new ballot appears only after all of them."""
    group = PaxosGroup(5, commit_quorum=2, bulk_bytes_max=40)
    group.set_log(M1, [2, 2, 4, 4, 4])
    group.set_log(M2, [2, 2, 2, 2, 2, 2, 2])
    group.set_log(M3, [2, 3, 3, 5])
    engine = group.prepare(M1, BALLOT)
    group.stabilize({M1, M2, M3, M4})
    assert terms(engine) == terms(group.engines[M2]) == [2, 3, 3, 5, BALLOT]
    assert engine.commit_index == 6


def test_candidate_does_not_wait_for_a_log_that_its_quorum_lacks() -> None:
    """Entries that no member of an election quorum has were never decided."""
    group = PaxosGroup(3)
    engine = group.prepare(M1, BALLOT)
    engine.step(M2, Promise(BALLOT, 9, 2, 1))
    assert not group.leaders()
    engine.step(M3, Promise(BALLOT, 1, 1, 1))
    assert terms(engine) == [BALLOT]


def test_adopted_entries_are_decided_only_with_the_new_ballot() -> None:
    group = PaxosGroup(3)
    group.set_log(M2, [2])
    engine = group.prepare(M1, BALLOT)
    for kind in (Prepare, Promise, SuffixRequest, Suffix):
        group.exchange(kind, M1, M2)
    engine.step(M2, AppendReply(BALLOT, 2))
    assert engine.commit_index == 1
    engine.step(M2, AppendReply(BALLOT, 3))
    assert engine.commit_index == 3


def test_interrupted_adoption_does_not_outrank_the_donor() -> None:
    """A partial log that bore the new ballot would win the next prepare phase and lose decided entries."""
    group = PaxosGroup(3, bulk_bytes_max=40)
    for member in (M2, M3):
        group.set_log(member, [2, 2, 2])
    group.prepare(M1, BALLOT)
    for kind in (Prepare, Promise, SuffixRequest, Suffix):
        group.exchange(kind, M1, M2)
    group.restart(M1)
    assert terms(group.engines[M1]) == [2]
    group.prepare(M1, BALLOT + 1)
    group.stabilize({M1, M3})
    assert terms(group.engines[M3]) == [2, 2, 2, BALLOT + 1]


def lagging_candidate() -> PaxosGroup:
    """Return a group of five in which m1 prepares, and needs a snapshot of many chunks from m3."""
    group = PaxosGroup(5, snapshot_chunk_bytes=3)
    group.prepare(M3, 20)
    group.stabilize({M3, M4, M5})
    group.tick(M3, SETTINGS.heartbeat_ms)
    group.stabilize({M3, M4, M5})
    for member in (M3, M4, M5):
        group.compact(member)
    group.network.clear()
    group.prepare(M1, BALLOT)
    return group


def test_candidate_adopts_a_snapshot_and_the_entries_after_it() -> None:
    group = lagging_candidate()
    group.propose(M3, b"after")
    group.stabilize({M1, M2, M3})
    engine = group.engines[M1]
    assert isinstance(engine.role, Leader) and engine.log.first_index == 3
    assert engine.log.slice(3, 3, 1)[0].data == b"after"


def test_acceptors_wait_during_an_adoption_longer_than_the_election_timeout() -> None:
    """Otherwise two members that need a large snapshot could interrupt each other forever."""
    group = lagging_candidate()
    while isinstance(group.engines[M1].role, Proposer):
        group.run(SETTINGS.heartbeat_ms, lambda sent: not isinstance(sent.message, Suffix) or is_due(group))
        assert group.engines[M1].now_ms < 30 * SETTINGS.election_ms
    assert group.engines[M1].now_ms > 2 * SETTINGS.election_ms
    assert group.leaders() == [M1] and group.engines[M1].term == BALLOT


def is_due(group: PaxosGroup) -> bool:
    """Return whether m1 has received nothing new in this heartbeat interval."""
    engine = group.engines[M1]
    return isinstance(engine.role, Proposer) and engine.role.progress_ms < engine.now_ms


def test_candidate_turns_to_the_next_best_log_when_the_donor_disconnects() -> None:
    group = PaxosGroup(3)
    group.set_log(M2, [2, 2])
    group.set_log(M3, [2])
    engine = group.prepare(M1, BALLOT)
    group.exchange(Prepare)
    group.exchange(Promise)
    engine.peer_disconnected(M2)
    group.stabilize({M1, M3})
    assert terms(engine) == [2, BALLOT]


def test_candidate_without_progress_gives_up_and_releases_its_acceptors() -> None:
    group = PaxosGroup(5)
    engine = group.prepare(M1, BALLOT)
    group.stabilize({M1, M2})
    group.tick(M1, SETTINGS.election_ms)
    group.stabilize({M1, M2})
    assert not isinstance(engine.role, Proposer) and isinstance(group.engines[M2].role, Elector)


# --- flexible quorums and membership ---


def test_two_of_five_commit_and_read_but_four_must_elect() -> None:
    group = PaxosGroup(5, commit_quorum=2)
    engine = group.elect(M1)
    group.propose(M1, b"x")
    number = engine.read()
    group.stabilize({M1, M2})
    assert engine.commit_index == 3 and f"m1 may serve read {number} at 2" in group.trace
    group.network.clear()
    successor = group.prepare(M3, BALLOT)
    group.stabilize({M3, M4, M5})
    assert isinstance(successor.role, Proposer)
    group.stabilize({M2, M3, M4, M5})
    assert isinstance(successor.role, Leader) and successor.log.slice(3, 3, 1)[0].data == b"x"


def with_learner(count: int, **settings: int) -> PaxosGroup:
    """Return a group led by m1 in which m6 is a learner."""
    group = PaxosGroup(count, **settings)
    group.elect(M1)
    group.join(M6)
    group.change(M1, AddLearner(Member(M6, 6, "h6:1")))
    group.run(SETTINGS.heartbeat_ms)
    return group


def test_promotion_needs_one_more_acknowledgement_until_it_is_committed() -> None:
    """The leader and the new voter are outside an election quorum of the old configuration."""
    group = with_learner(4, commit_quorum=2)
    engine = group.engines[M1]
    group.change(M1, Promote(M6))
    group.stabilize({M1, M6})
    assert engine.commit_index < engine.membership.index
    group.stabilize({M1, M2})
    group.propose(M1, b"x")
    group.stabilize({M1, M6})
    assert engine.commit_index == engine.log.last_index


@pytest.mark.parametrize("committed", [False, True])
def test_removal_needs_one_more_promise_until_it_is_known_to_be_committed(committed: bool) -> None:
    """The two members outside an election quorum of the new configuration are a commit quorum of the old one."""
    group = PaxosGroup(5, commit_quorum=2)
    group.elect(M1)
    group.change(M1, Remove(M5))
    group.stabilize({M1, M2})
    if committed:
        group.tick(M1, SETTINGS.heartbeat_ms)
        group.stabilize({M1, M2})
    group.network.clear()
    engine = group.prepare(M3, BALLOT)
    group.stabilize({M2, M3, M4})
    assert M5 not in engine.voters and isinstance(engine.role, Leader) == committed


def test_promises_are_counted_by_the_adopted_configuration() -> None:
    """Two promises are a majority of the three voters that the candidate knew, but not of the actual four."""
    group = with_learner(3)
    group.change(M1, Promote(M6))
    group.stabilize({M1, M2, M6})
    group.network.clear()
    engine = group.prepare(M3, BALLOT)
    group.stabilize({M2, M3})
    assert M6 in engine.voters and isinstance(engine.role, Proposer)
    group.run(SETTINGS.heartbeat_ms, without(M1))
    assert isinstance(engine.role, Leader)


def test_candidate_that_adopts_its_own_removal_gives_up() -> None:
    group = PaxosGroup(3)
    group.elect(M1)
    group.change(M1, Remove(M3))
    group.exchange(Append, M1, M2)
    group.network.clear()
    engine = group.prepare(M3, BALLOT)
    group.stabilize({M2, M3})
    assert M3 not in engine.voters and isinstance(engine.role, Follower)


def test_live_member_is_not_removed_if_a_leader_crash_would_then_block_elections() -> None:
    """Four of the remaining five voters respond, but all five must promise until the removal is committed."""
    group = PaxosGroup(6, commit_quorum=2)
    engine = group.elect(M1)
    group.run(2 * SETTINGS.election_ms, without(M6))
    with pytest.raises(QuorumAtRisk):
        engine.change_members(Remove(M5))


def test_change_that_would_leave_no_election_quorum_is_refused() -> None:
    """Removing a dead member is allowed, because that is how a group regains its election quorum."""
    group = PaxosGroup(5, commit_quorum=2)
    engine = group.elect(M1)
    group.run(2 * SETTINGS.election_ms, without(M4, M5))
    with pytest.raises(QuorumAtRisk):
        engine.change_members(Remove(M3))
    group.change(M1, Remove(M5))
    group.run(SETTINGS.heartbeat_ms, without(M4, M5))
    assert engine.quorums.election == 3


# --- messages ---


@pytest.mark.parametrize(
    "message",
    [
        BallotRequest(3, 2, 1),
        BallotReply(3, 2, 1, True, False, (Member(M1, 1, "h1:1"),), 1),
        Prepare(3, 2, 1),
        Promise(3, 2, 1, 1),
        SuffixRequest(3, 2, 1, 0, 0),
        Suffix(3, Append(3, 1, 1, 1, (Entry(2, 2, EntryKind.NOOP),))),
    ],
    ids=lambda message: type(message).__name__,
)
def test_message_round_trips_and_is_refused_by_raft(message: ConsensusMessage) -> None:
    assert PaxosEngine.decode(encode_message(message)) == message
    with pytest.raises(RequestRefused):
        RaftEngine.decode(encode_message(message))


def test_votes_and_suffixes_with_gaps_are_refused() -> None:
    for message in (VoteRequest(3, 2, 1), Suffix(3, Append(3, 5, 1, 1, (Entry(2, 2, EntryKind.NOOP),)))):
        with pytest.raises(RequestRefused):
            PaxosEngine.decode(encode_message(message))
