"""Tests for the individual Raft rules, on manually stepped engines."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.engine import Engine, status_of
from jobrunner.consensus.core.messages import Append, AppendReply, Entry, EntryKind, Heartbeat, HeartbeatReply
from jobrunner.consensus.core.progress import ProgressState
from jobrunner.consensus.core.ready import HardState
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.errors import CorruptData, NotLeader, Refused, Unavailable
from jobrunner.ids import MemberId
from jobrunner.raft.engine import RaftEngine
from jobrunner.raft.messages import PreVoteReply, PreVoteRequest, VoteReply, VoteRequest
from jobrunner.raft.state import Candidate, PreCandidate
from tests.support.raft_group import SETTINGS, RaftGroup

M1, M2, M3, M4, M5 = (MemberId(f"m{master_id}") for master_id in range(1, 6))


def candidate(group: RaftGroup, member: MemberId = M1) -> Engine:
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


def leader_role(engine: Engine) -> Leader:
    assert isinstance(engine.role, Leader), engine.role
    return engine.role


# --- elections ---


def test_own_vote_counts_only_when_durable() -> None:
    """A vote that a crash can erase could be cast twice."""
    group = RaftGroup(3)
    engine = candidate(group)
    engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)
    group.save(M1)
    assert isinstance(engine.role, Leader)


def test_vote_requests_are_sent_after_save() -> None:
    """Otherwise a candidate that loses its log tail would collect votes for entries that it no longer has."""
    group = RaftGroup(3)
    candidate(group)
    assert not group.sent(VoteRequest)
    group.save(M1)
    assert len(group.sent(VoteRequest)) == 2


@pytest.mark.parametrize("count", [1, 3])
def test_leader_counts_own_entry_only_when_durable(count: int) -> None:
    """etcd#14370: a single-member group would acknowledge writes that a power loss erases."""
    group = RaftGroup(count)
    engine = group.elect(M1)
    before = engine.commit_index
    group.propose(M1, b"x")
    group.network.clear()
    assert engine.commit_index == before
    group.save(M1)
    assert engine.commit_index == (before + 1 if count == 1 else before)


def test_duplicate_votes_count_once() -> None:
    """See xraft#27."""
    group = RaftGroup(5)
    engine = candidate(group)
    group.save(M1)
    for _ in range(4):
        engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)
    engine.step(M3, VoteReply(2, True))
    assert isinstance(engine.role, Leader)


def test_only_first_reply_from_voter_counts() -> None:
    """A delayed rejection must not override a vote, or vice versa."""
    group = RaftGroup(3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, VoteReply(2, False))
    engine.step(M2, VoteReply(2, True))
    assert isinstance(engine.role, Candidate)


def test_vote_is_repeated_for_same_candidate_and_denied_to_others() -> None:
    """akka-raft#29: a lost reply must not cost the election, and a member must not vote twice."""
    group = RaftGroup(3)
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
    group = RaftGroup(3)
    group.engines[M2].step(M1, VoteRequest(5, 1, 1))
    group.pump(M2)
    group.save(M2)
    group.network.clear()
    group.restart(M2).step(M3, VoteRequest(5, 1, 1))
    group.pump(M2)
    assert [sent.message for sent in group.network] == [VoteReply(5, False)]


def test_vote_is_kept_when_candidate_steps_down_in_same_term() -> None:
    """CCF#8094: clearing the vote without a higher term can elect two leaders."""
    group = RaftGroup(3)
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
    group = RaftGroup(3)
    engine = candidate(group)
    group.save(M1)
    engine.step(M2, PreVoteReply(2, True))
    engine.step(M2, VoteReply(1, True))
    assert isinstance(engine.role, Candidate) and set(engine.role.votes) == {M1}


def test_lagging_candidate_gets_no_vote_or_pre_vote() -> None:
    """Raft, 5.4.1: the leader must hold every committed entry."""
    group = RaftGroup(3)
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
    group = RaftGroup(3)
    for _ in range(10):
        group.tick(M3, 2_000)
    for sent in list(group.network):
        group.deliver(sent)
    assert {engine.term for engine in group.engines.values()} == {1}
    assert not group.saving and all(engine.vote is None for engine in group.engines.values())


def test_voters_with_live_leader_reject_candidates() -> None:
    """Thesis, 4.2.3: a member that loses contact with the leader must not depose it."""
    group = RaftGroup(3)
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
    group = RaftGroup(3)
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
    group = RaftGroup(3)
    group.elect(M1)
    group.engines[M2].peer_disconnected(M1)
    group.engines[M2].step(M1, Heartbeat(2, 1))
    group.network.clear()
    group.tick(M2, SETTINGS.election_ms - 1)
    assert not group.sent(PreVoteRequest)


def test_follower_disconnect_starts_no_election() -> None:
    group = RaftGroup(3)
    group.elect(M1)
    group.engines[M2].peer_disconnected(M3)
    group.tick(M2, SETTINGS.election_ms - 1)
    assert isinstance(group.engines[M2].role, Follower)


def test_simultaneous_early_candidates_back_off() -> None:
    """Split votes would cost more time than the early election saves."""
    group = RaftGroup(3)
    group.elect(M1)
    engine = group.engines[M2]
    engine.peer_disconnected(M1)
    engine.step(M3, PreVoteRequest(3, 2, 2))
    group.network.clear()
    group.tick(M2, 5)
    assert not group.sent(PreVoteRequest)


def test_stale_leader_and_candidate_learn_higher_term() -> None:
    """etcd#8499: silently dropping their messages leaves them stuck forever."""
    group = RaftGroup(3)
    engine = group.set_log(M2, [], term=7)
    for message in (Append(5, 1, 1, 1, ()), Heartbeat(5, 1), PreVoteRequest(5, 1, 1), VoteRequest(5, 1, 1)):
        engine.step(M1, message)
        group.pump(M2)
        assert [sent.message.term for sent in group.network] == [7], message
        group.network.clear()


def test_leader_without_quorum_steps_down() -> None:
    """A leader that can send but not receive would otherwise block elections forever."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    for _ in range(2):
        group.tick(M1, SETTINGS.election_ms)
    assert isinstance(engine.role, Follower) and engine.leader is None and engine.term == 2


def test_leader_with_quorum_stays_leader() -> None:
    """One of two followers is enough; the other may be down for days."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    for _ in range(100):
        engine.step(M2, HeartbeatReply(2))
        group.tick(M1, SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Leader)


def test_paused_leader_must_confirm_quorum_quickly() -> None:
    """It may have been deposed, although no time has passed on its engine clock."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    engine.skip_gap(60_000)
    group.tick(M1, 0)
    assert len(group.sent(Heartbeat)) == 2
    group.tick(M1, 4 * SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Follower)


def test_paused_follower_does_not_campaign_immediately() -> None:
    """The follower caused the silence itself, so the leader gets one more heartbeat interval."""
    group = RaftGroup(3)
    group.elect(M1)
    engine = group.engines[M2]
    group.tick(M2, SETTINGS.election_ms - 1)
    engine.skip_gap(60_000)
    group.tick(M2, 1)
    assert isinstance(engine.role, Follower) and engine.leader == M1


def test_single_member_elects_itself_immediately() -> None:
    """There is no separate code path for unreplicated groups."""
    group = RaftGroup(1)
    group.tick(M1, 0)
    engine = group.engines[M1]
    assert isinstance(engine.role, Candidate)
    group.save(M1)
    assert isinstance(engine.role, Leader) and engine.commit_index == 1
    group.save(M1)
    assert engine.commit_index == 2


def test_member_outside_configuration_never_campaigns() -> None:
    """Otherwise a directory from another group would disrupt the term."""
    group = RaftGroup(3)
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
    group = RaftGroup(3)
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
    group = RaftGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    group.network.clear()
    engine.peer_connected(M2)
    group.pump(M1)
    assert [str(sent) for sent in group.network] == ["m1 -> m2 PreVoteRequest term=2 last=1/1"]
    assert isinstance(engine.role, PreCandidate)


# --- replication ---


def test_new_leader_appends_noop_entry() -> None:
    """Otherwise entries from earlier terms would never commit in an idle group."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    assert engine.log.slice(2, 2, 1)[0].kind == EntryKind.NOOP and engine.commit_index == 2
    assert all(other.commit_index == 2 for other in group.engines.values())


def test_entry_from_older_term_is_not_committed_by_counting() -> None:
    """See Raft, 5.4.2."""
    group = RaftGroup(3)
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


def test_heartbeat_commit_never_exceeds_match_index() -> None:
    """Beyond it, the follower may hold conflicting entries from an older term."""
    group = RaftGroup(3)
    group.set_log(M3, [1, 1, 1, 1, 1, 1])
    group.set_log(M1, [1, 1, 2])
    group.set_log(M2, [1, 1, 2])
    engine = group.engines[M1]
    engine.campaign()
    group.stabilize({M1, M2})
    assert engine.commit_index == 5
    group.network.clear()
    group.tick(M1, SETTINGS.heartbeat_ms)
    assert [sent.message for sent in group.sent(Heartbeat, M3)] == [Heartbeat(3, 0)]
    follower = group.engines[M3]
    follower.step(M1, Append(3, 3, 1, 5, ()))
    assert follower.commit_index == 3 and follower.log.last_index == 7


def test_delayed_rejection_does_not_undo_progress() -> None:
    """See openraft#1500."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    for number in range(18):
        group.propose(M1, b"%d" % number)
    group.stabilize()
    progress = leader_role(engine).progress[M2]
    before = replace(progress)
    engine.step(M2, AppendReply(2, 10, True, 3, 1))
    assert (progress.match, progress.next, progress.state) == (before.match, before.next, before.state)


def test_delayed_ack_does_not_undo_progress() -> None:
    """Acknowledgements may arrive in any order."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    group.propose(M1, b"x")
    group.stabilize()
    engine.step(M2, AppendReply(2, 1))
    assert leader_role(engine).progress[M2].match == 3


def test_delayed_append_does_not_truncate_log() -> None:
    """akka-raft#66: entries acknowledged since then must be kept."""
    group = RaftGroup(3)
    group.elect(M1)
    follower = group.engines[M2]
    first = Entry(3, 2, EntryKind.DATA, b"a")
    follower.step(M1, Append(2, 2, 2, 2, (first, Entry(4, 2, EntryKind.DATA, b"b"))))
    follower.step(M1, Append(2, 2, 2, 2, (first,)))
    follower.step(M1, Append(2, 1, 1, 2, ()))
    assert follower.log.last_index == 4


def test_conflict_truncates_from_first_mismatch() -> None:
    """Raft, figure 7: a deposed leader's tail is replaced, and the matching prefix is kept."""
    group = RaftGroup(3)
    follower = group.set_log(M2, [1, 1, 2, 2, 2])
    entries = (Entry(3, 1, EntryKind.DATA, b"old3"), Entry(4, 3, EntryKind.DATA, b"new"))
    follower.step(M1, Append(3, 2, 1, 1, entries))
    assert follower.log.last_index == 4 and follower.log.term_at(4) == 3


def test_long_divergence_takes_one_round_per_term() -> None:
    """Backing up one entry at a time would take 1,000 round trips."""
    group = RaftGroup(3, replace(SETTINGS, append_bytes_max=1 << 20, bulk_bytes_max=1 << 20))
    group.set_log(M1, [1] * 10 + [7], term=8)
    group.set_log(M2, [1] * 10 + [7], term=8)
    group.set_log(M3, [1] * 10 + [2] * 200 + [3] * 200 + [4] * 200 + [5] * 200 + [6] * 200, term=8)
    engine = group.engines[M1]
    engine.campaign()
    group.stabilize({M1, M2})
    group.network.clear()
    leader_role(engine).progress[M3].probe()
    rounds = group.stabilize()
    assert group.engines[M3].log.last_term == 9 and group.engines[M3].log.last_index == engine.log.last_index
    assert rounds / 2 <= 5 + 3


def test_acknowledgement_waits_for_save() -> None:
    """A quorum must never count entries that a power loss can erase. Rejections wait too."""
    group = RaftGroup(3)
    group.elect(M1)
    follower = group.engines[M2]
    follower.step(M1, Append(2, 2, 2, 2, (Entry(3, 2, EntryKind.DATA, b"a"),)))
    group.pump(M2)
    follower.step(M1, Append(2, 3, 2, 2, (Entry(4, 2, EntryKind.DATA, b"b"),)))
    group.pump(M2)
    assert not group.network
    group.save(M2)
    assert [sent.message for sent in group.network] == [AppendReply(2, 3)]
    group.save(M2)
    assert [sent.message for sent in group.network] == [AppendReply(2, 3), AppendReply(2, 4)]


def test_entry_replaced_during_write_is_not_marked_durable() -> None:
    """The ABA race of overlapping writes (etcd-io/raft, async_storage_writes_append_aba_race)."""
    group = RaftGroup(3)
    follower = group.engines[M2]
    follower.step(M1, Append(2, 1, 1, 1, (Entry(2, 2, EntryKind.DATA, b"a"), Entry(3, 2, EntryKind.DATA, b"b"))))
    group.pump(M2)
    follower.step(M3, Append(3, 1, 1, 1, (Entry(2, 3, EntryKind.DATA, b"c"),)))
    group.save(M2)
    assert follower.log.durable_index == 1
    group.save(M2)
    assert follower.log.durable_index == 2
    assert [entry.data for entry in group.disks[M2].entries[1:]] == [b"c"]


def test_appends_are_bounded_in_size_and_count() -> None:
    """A returning follower must not receive the whole log at once."""
    group = RaftGroup(3, replace(SETTINGS, append_bytes_max=1_024, inflight_max=4))
    engine = group.elect(M1)
    for _ in range(100):
        engine.propose(b"x" * 100)
    group.pump(M1)
    appends = group.sent(Append, M2)
    assert len(appends) == 4
    for sent in appends:
        assert isinstance(sent.message, Append)
        assert 0 < sum(entry.size for entry in sent.message.entries) <= 1_024
    group.stabilize()
    assert group.engines[M2].log.last_index == 102


def test_large_entries_use_bulk_connection_without_reordering() -> None:
    """There is no ordering across connections, and a message that overtakes another would be rejected."""
    group = RaftGroup(3, replace(SETTINGS, append_bytes_max=1_024, bulk_bytes_max=10_000))
    engine = group.elect(M1)
    engine.propose(b"small")
    engine.propose(b"x" * 2_000)
    engine.propose(b"y" * 2_000)
    engine.propose(b"small")
    sends = [send for send in engine.ready().send_now if send.to == M2]
    assert [send.bulk for send in sends] == [False]
    engine.step(M2, AppendReply(2, 3))
    sends = [send for send in engine.ready().send_now if send.to == M2]
    assert [send.bulk for send in sends] == [True]
    engine.step(M2, HeartbeatReply(2))
    assert not engine.ready().send_now
    assert isinstance(sends[0].message, Append)
    engine.step(M2, AppendReply(2, sends[0].message.entries[-1].index))
    assert leader_role(engine).progress[M2].match >= 5


def test_lost_bulk_message_is_resent() -> None:
    """The connection may close silently while the message is queued."""
    group = RaftGroup(3, replace(SETTINGS, append_bytes_max=1_024, bulk_bytes_max=10_000))
    group.elect(M1)
    group.propose(M1, b"x" * 2_000)
    group.network.clear()
    for _ in range(2 * SETTINGS.election_ms // SETTINGS.heartbeat_ms):
        group.tick(M1, SETTINGS.heartbeat_ms)
        group.stabilize()
    assert all(engine.commit_index == 3 for engine in group.engines.values())


def test_unreachable_follower_gets_only_heartbeats_until_it_responds() -> None:
    """Otherwise appends would be built and dropped over and over."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    engine.report_unreachable(M2)
    group.propose(M1, b"x")
    assert not group.sent(Append, M2) and group.sent(Append, M3)
    engine.step(M2, HeartbeatReply(2))
    group.pump(M1)
    assert group.sent(Append, M2)
    group.stabilize()
    assert leader_role(engine).progress[M2].state is ProgressState.REPLICATE


def test_full_window_reopens_after_lost_acks() -> None:
    """Otherwise replication would stall forever."""
    group = RaftGroup(3, replace(SETTINGS, inflight_max=2, append_bytes_max=1_024))
    engine = group.elect(M1)
    for _ in range(20):
        group.propose(M1, b"x" * 500)
    for sent in group.sent(Append, M2):
        group.deliver(sent)
    group.save(M2)
    group.network.clear()
    for _ in range(4):
        group.tick(M1, SETTINGS.heartbeat_ms)
        group.stabilize()
    assert group.engines[M2].log.last_index == engine.log.last_index


def test_proposals_are_rejected_by_followers_and_over_limits() -> None:
    """These failures are definite: nothing is appended to any log."""
    group = RaftGroup(3, replace(SETTINGS, proposals_bytes_max=1_000, bulk_bytes_max=900))
    engine = group.elect(M1)
    with pytest.raises(NotLeader) as refusal:
        group.engines[M2].propose(b"x")
    assert refusal.value.fields["leader"] == "h1:1"
    with pytest.raises(Refused):
        engine.propose(b"x" * 900)
    for _ in range(2):
        engine.propose(b"x" * 400)
    with pytest.raises(Unavailable):
        engine.propose(b"x" * 400)
    group.stabilize()
    engine.propose(b"x" * 400)


# --- corruption ---


def test_losing_acknowledged_entries_is_fatal() -> None:
    """The directory is most likely a stale copy, and the member must not vote with it."""
    group = RaftGroup(3)
    group.elect(M1)
    with pytest.raises(CorruptData, match="corrupted or rolled back"):
        group.restart(M2).step(M1, Heartbeat(2, 40))


def test_two_leaders_in_one_term_is_corruption() -> None:
    """This implies that a member voted twice, so it is safer to stop."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    with pytest.raises(CorruptData):
        engine.step(M2, Append(2, 1, 1, 1, ()))


def test_ack_beyond_leader_log_is_corruption() -> None:
    """This implies that the leader's log lost its tail."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    with pytest.raises(CorruptData):
        engine.step(M2, AppendReply(2, 50))


def test_former_leader_remembers_acknowledgements() -> None:
    """Otherwise a stale copy of a follower's disk could vote as soon as its leader stepped down."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    assert engine.acknowledged_by(M2) == (2, 2)
    group.propose(M1, b"x")
    group.stabilize()
    engine.become_follower(None)
    assert engine.acknowledged_by(M2) == (2, 3)
    assert engine.acknowledged_by(MemberId("m9")) == (0, 0)


def test_follower_reports_replication_lag() -> None:
    """A member that restarts after a long outage must not count as ready immediately."""
    group = RaftGroup(3)
    engine = group.engines[M2]
    engine.step(M1, Append(2, 0, 0, 100, ()))
    assert status_of(engine).behind == 100
    engine.step(M1, Append(2, 90, 2, 100, ()))  # This log has no entry 90.
    assert status_of(engine).behind == 10
