"""Tests for the rules of Raft's elections, on manually stepped engines."""

import pytest

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.membership import Remove
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
)
from jobrunner.consensus.core.ready import HardState
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.raft.messages import PreVoteReply, PreVoteRequest, VoteReply, VoteRequest
from jobrunner.consensus.raft.state import Candidate, PreCandidate
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, ManualGroup

M1, M2, M3, M4, M5 = (MemberId(f"m{master_id}") for master_id in range(1, 6))


def candidate(group: ManualGroup, member: MemberId = M1) -> Engine:
    """Make `member` a candidate whose own vote is not yet durable, with no messages in flight."""
    engine = group.engines[member]
    engine.campaign()
    group.pump(member)
    for peer in group.engines:
        if peer != member:
            engine.step(peer, PreVoteReply(engine.term + 1, True))
            if isinstance(engine.role, Candidate):
                break
    group.network.clear()
    group.pump(member)
    assert isinstance(engine.role, Candidate)
    return engine


def test_own_vote_counts_only_when_durable() -> None:
    """A vote that a crash can erase could be cast twice."""
    group = ManualGroup(3)
    engine = candidate(group)
    engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)
    group.save(M1)
    assert isinstance(engine.role, Leader)


def test_vote_requests_are_sent_after_save() -> None:
    """Otherwise a candidate that loses its log tail would collect votes for entries that it no longer has."""
    group = ManualGroup(3)
    candidate(group)
    assert not group.sent(VoteRequest)
    group.save(M1)
    assert len(group.sent(VoteRequest)) == 2


@pytest.mark.parametrize("count", [1, 3])
def test_leader_counts_own_entry_only_when_durable(count: int) -> None:
    """etcd#14370: a single-member group would acknowledge writes that a power loss erases."""
    group = ManualGroup(count)
    engine = group.elect(M1)
    before = engine.commit_index
    group.propose(M1, b"x")
    group.network.clear()
    assert engine.commit_index == before
    group.save(M1)
    assert engine.commit_index == (before + 1 if count == 1 else before)


def test_duplicate_votes_count_once() -> None:
    """See xraft#27."""
    group = ManualGroup(5)
    engine = candidate(group)
    group.save(M1)
    for _ in range(4):
        engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)
    engine.step(M3, VoteReply(2, True))
    assert isinstance(engine.role, Leader)


def test_only_first_reply_from_voter_counts() -> None:
    """A delayed rejection must not override a vote, or vice versa."""
    group = ManualGroup(3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, VoteReply(2, False))
    engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)


def test_vote_is_repeated_for_same_candidate_and_denied_to_others() -> None:
    """akka-raft#29: a lost reply must not cost the election, and a member must not vote twice."""
    group = ManualGroup(3)
    voter = group.engines[M2]
    for _ in range(2):
        voter.step(M1, VoteRequest(2, 1, 1))
        group.pump(M2)
        if M2 in group.saving:
            group.save(M2)
        assert [sent.message for sent in group.network] == [VoteReply(2, True)]
        group.network.clear()
    voter.step(M3, VoteRequest(2, 9, 1))
    group.pump(M2)
    assert [sent.message for sent in group.network] == [VoteReply(2, False)]


def test_vote_survives_restart() -> None:
    """See PySyncObj#84."""
    group = ManualGroup(3)
    group.engines[M2].step(M1, VoteRequest(5, 1, 1))
    group.pump(M2)
    group.save(M2)
    group.network.clear()
    group.restart(M2).step(M3, VoteRequest(5, 1, 1))
    group.pump(M2)
    assert [sent.message for sent in group.network] == [VoteReply(5, False)]


def test_vote_is_kept_when_candidate_steps_down_in_same_term() -> None:
    """CCF#8094: clearing the vote without a higher term can elect two leaders."""
    group = ManualGroup(3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, VoteReply(2, False))
    engine.step(M3, VoteReply(2, False))
    assert isinstance(engine.role, Follower) and engine.vote == M1
    engine.step(M2, VoteRequest(2, 5, 1))
    group.network.clear()
    group.pump(M1)
    assert group.sent(VoteReply, M2)[0].message == VoteReply(2, False)


def test_stale_vote_replies_are_ignored() -> None:
    """Neither a pre-vote nor a vote from an earlier term counts as a vote."""
    group = ManualGroup(3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, PreVoteReply(2, True))
    engine.step(M2, VoteReply(1, True))
    assert isinstance(engine.role, Candidate) and set(engine.role.votes) == {M1}


def test_lagging_candidate_gets_no_vote_or_pre_vote() -> None:
    """Raft, 5.4.1: the leader must hold every committed entry."""
    group = ManualGroup(3)
    engine = group.set_log(M2, [1, 2], term=2)
    for last_index, last_term in ((2, 2), (9, 1)):
        engine.step(M1, PreVoteRequest(5, last_index, last_term))
        engine.step(M1, VoteRequest(5, last_index, last_term))
    group.pump(M2)
    group.save(M2)
    assert not any(sent.message.granted for sent in group.network)  # type: ignore[union-attr]
    assert engine.term == 5 and engine.vote is None


def test_pre_vote_changes_and_saves_no_state() -> None:
    """Thesis, 9.6: an isolated member can retry forever without raising any term, including its own."""
    group = ManualGroup(3)
    for _ in range(10):
        group.tick(M3, 2_000)
    for sent in list(group.network):
        group.deliver(sent)
    assert {engine.term for engine in group.engines.values()} == {1}
    assert not group.saving and all(engine.vote is None for engine in group.engines.values())


def test_voters_with_live_leader_reject_candidates() -> None:
    """Thesis, 4.2.3: a member that loses contact with the leader must not depose it."""
    group = ManualGroup(3)
    leader = group.elect(M1)
    voter = group.engines[M2]
    voter.step(M3, PreVoteRequest(9, 9, 9))
    voter.step(M3, VoteRequest(9, 9, 9))
    leader.step(M3, VoteRequest(9, 9, 9))
    group.pump(M2)
    assert voter.term == leader.term == 2
    assert [sent.message for sent in group.network] == [PreVoteReply(2, False)]
    voter.advance(SETTINGS.election_ms)
    voter.step(M3, VoteRequest(9, 9, 9))
    assert voter.term == 9 and voter.vote == M3


def test_leader_disconnect_lifts_stickiness() -> None:
    """Otherwise failover after a kill would take a full election timeout."""
    group = ManualGroup(3)
    group.elect(M1)
    for member in (M2, M3):
        group.engines[member].peer_disconnected(M1)
    group.tick(M2, 1)
    group.network = [sent for sent in group.network if sent.to != M1]
    group.stabilize({M2, M3})
    assert isinstance(group.engines[M2].role, Leader)
    assert group.engines[M2].now_ms < 2 * SETTINGS.heartbeat_ms


def test_leader_message_after_disconnect_cancels_early_election() -> None:
    """A dropped and reopened connection does not mean that the leader died."""
    group = ManualGroup(3)
    group.elect(M1)
    group.engines[M2].peer_disconnected(M1)
    group.engines[M2].step(M1, Heartbeat(2, 1))
    group.network.clear()
    group.tick(M2, SETTINGS.election_ms - 1)
    assert not group.sent(PreVoteRequest)


def test_follower_disconnect_starts_no_election() -> None:
    group = ManualGroup(3)
    group.elect(M1)
    group.engines[M2].peer_disconnected(M3)
    group.tick(M2, SETTINGS.election_ms - 1)
    assert isinstance(group.engines[M2].role, Follower)


def test_simultaneous_early_candidates_back_off() -> None:
    """Split votes would cost more time than the early election saves."""
    group = ManualGroup(3)
    group.elect(M1)
    engine = group.engines[M2]
    engine.peer_disconnected(M1)
    engine.step(M3, PreVoteRequest(3, 2, 2))
    group.network.clear()
    group.tick(M2, 5)
    assert not group.sent(PreVoteRequest)


def test_stale_leader_and_candidate_learn_higher_term() -> None:
    """etcd#8499: silently dropping their messages leaves them stuck forever."""
    group = ManualGroup(3)
    engine = group.set_log(M2, [], term=7)
    for message in (Append(5, 1, 1, 1, ()), Heartbeat(5, 1), PreVoteRequest(5, 1, 1), VoteRequest(5, 1, 1)):
        engine.step(M1, message)
        group.pump(M2)
        assert [sent.message.term for sent in group.network] == [7], message
        group.network.clear()


def test_leader_without_quorum_steps_down() -> None:
    """A leader that can send but not receive would otherwise block elections forever."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    for _ in range(2):
        group.tick(M1, SETTINGS.election_ms)
    assert isinstance(engine.role, Follower) and engine.leader is None and engine.term == 2


def test_leader_with_quorum_stays_leader() -> None:
    """One of two followers is enough; the other may be down for days."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    for _ in range(100):
        engine.step(M2, HeartbeatReply(2))
        group.tick(M1, SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Leader)


def test_paused_leader_must_confirm_quorum_quickly() -> None:
    """It may have been deposed, although no time has passed on its engine clock."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    engine.skip_gap(60_000)
    group.tick(M1, 0)
    assert len(group.sent(Heartbeat)) == 2
    group.tick(M1, 4 * SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Follower)


def test_paused_follower_does_not_campaign_immediately() -> None:
    """The follower caused the silence itself, so the leader gets one more heartbeat interval."""
    group = ManualGroup(3)
    group.elect(M1)
    engine = group.engines[M2]
    group.tick(M2, SETTINGS.election_ms - 1)
    engine.skip_gap(60_000)
    group.tick(M2, 1)
    assert isinstance(engine.role, Follower) and engine.leader == M1


def test_single_member_elects_itself_immediately() -> None:
    """There is no separate code path for unreplicated groups."""
    group = ManualGroup(1)
    group.tick(M1, 0)
    engine = group.engines[M1]
    assert isinstance(engine.role, Candidate)
    group.save(M1)
    assert isinstance(engine.role, Leader) and engine.commit_index == 1
    group.save(M1)
    assert engine.commit_index == 2


def test_member_outside_configuration_never_campaigns() -> None:
    """Otherwise a directory from another group would disrupt the term."""
    group = ManualGroup(3)
    log = group.engines[M1].log
    stranger = RaftEngine(
        member=MemberId("m9"), log=log, state=HardState(1, None, 1), settings=SETTINGS, rng=group.engines[M1].rng
    )
    stranger.tick(2_000)
    assert isinstance(stranger.role, Follower) and not stranger.ready().send_now
    group.engines[M1].step(MemberId("m9"), VoteRequest(9, 1, 1))
    assert group.engines[M1].term == 1


def test_hung_disk_forces_step_down_and_blocks_campaigning() -> None:
    """etcd#3068: a leader that sends heartbeats but cannot commit stalls the group."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    group.propose(M1, b"x")
    for _ in range(SETTINGS.sync_hang_ms // SETTINGS.heartbeat_ms):
        engine.step(M2, HeartbeatReply(2))
        group.tick(M1, SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Follower)
    group.network.clear()
    group.tick(M1, 5_000)
    assert not group.sent(PreVoteRequest)
    group.save(M1)
    group.tick(M1, 5_000)
    assert group.sent(PreVoteRequest)


def test_vote_request_is_resent_when_peer_connects() -> None:
    """The first master of a new group campaigns before the others are listening."""
    group = ManualGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    group.network.clear()
    engine.peer_connected(M2)
    group.pump(M1)
    assert [str(sent) for sent in group.network] == ["m1 -> m2 PreVoteRequest term=2 last=1/1"]
    assert isinstance(engine.role, PreCandidate)


def test_entry_from_older_term_is_not_committed_by_counting() -> None:
    """See Raft, 5.4.2."""
    group = ManualGroup(3)
    group.set_log(M1, [2], term=3)
    group.set_log(M2, [2], term=3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, VoteReply(4, True))
    group.pump(M1)
    group.save(M1)
    engine.step(M2, AppendReply(4, 2))
    assert engine.commit_index == 1
    engine.step(M2, AppendReply(4, 3))
    assert engine.commit_index == 3


# --- membership ---


def test_unknown_candidate_gets_reply_only_if_its_log_is_ahead() -> None:
    """A removed member must not disrupt the term, but one added by entries that are missing locally needs a reply."""
    group = ManualGroup(3)
    voter = group.engines[M2]
    voter.step(MemberId("m9"), VoteRequest(9, voter.log.last_index, voter.log.last_term))
    voter.step(MemberId("m9"), HeartbeatReply(9))
    assert voter.term == 1
    voter.step(MemberId("m9"), VoteRequest(9, 40, 3))
    assert voter.term == 9 and voter.vote == "m9"


def test_voter_with_uncommitted_removal_may_campaign() -> None:
    """Thesis, 4.2.2: of two members, the one being removed has the longer log, so the other cannot win."""
    group = ManualGroup(2)
    group.elect(M1)
    group.change(M1, Remove(M1))
    group.network.clear()
    group.save(M1)
    group.restart(M1)
    group.engines[M2].peer_disconnected(M1)
    group.tick(M1, 2 * SETTINGS.election_ms)
    group.stabilize()
    group.tick(M2, 2 * SETTINGS.election_ms)
    group.stabilize()
    assert isinstance(group.engines[M2].role, Leader) and set(group.engines[M2].voters) == {M2}


# --- leadership transfer ---


def test_duplicate_timeout_now_starts_one_election() -> None:
    """A duplicate or delayed TimeoutNow would depose the new leader."""
    group = ManualGroup(3)
    group.elect(M1)
    target = group.engines[M2]
    target.step(M1, TimeoutNow(target.term))
    assert isinstance(target.role, Candidate)
    target.step(M1, TimeoutNow(target.term - 1))
    assert isinstance(target.role, Candidate) and target.term == 3
    group.pump(M2)
    group.stabilize()
    assert isinstance(target.role, Leader) and isinstance(group.engines[M1].role, Follower)
    target.step(M1, TimeoutNow(2))
    assert target.term == 3
