"""Tests for elections and catch-up under partial partitions, on manually stepped engines."""

from zlib import crc32

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    Resignation,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
)
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.core.snapshot import Snapshot, read_chunk
from jobrunner.consensus.raft.messages import PreVoteReply, PreVoteRequest, VoteRequest
from jobrunner.consensus.raft.state import PreCandidate
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, ManualGroup, StoredSnapshotStub

M1, M2, M3, M4, M5 = (MemberId(f"m{master_id}") for master_id in range(1, 6))
SMALL_CHUNKS = replace(SETTINGS, snapshot_chunk_bytes=10)


def give_logs(group: ManualGroup, logs: dict[MemberId, list[int]], *, term: int) -> None:
    for member, terms in logs.items():
        group.set_log(member, terms, term=term)


def terms_of(engine: Engine) -> list[int | None]:
    return [engine.log.term_at(index) for index in range(2, engine.log.last_index + 1)]


def campaign(group: ManualGroup, member: MemberId, others: set[MemberId]) -> Engine:
    """Let `member` campaign in a star network where it is connected only to `others`."""
    engine = group.engines[member]
    engine.campaign()
    for _ in range(200):
        group.pump(member)
        for saving in list(group.saving):
            group.save(saving)
        batch = [sent for sent in group.network if member in (sent.sender, sent.to) and {sent.sender, sent.to} & others]
        group.network.clear()
        for sent in batch:
            group.deliver(sent)
        if not batch and not group.saving:
            if isinstance(engine.role, Leader):
                break
            group.tick(member, SETTINGS.heartbeat_ms)
    return engine


def test_lagging_hub_copies_missing_entries_and_leads() -> None:
    """No other member can win, so the group would otherwise stall until the partition heals."""
    group = ManualGroup(5)
    give_logs(group, {M1: [2, 2, 2], M2: [2], M3: [2, 2, 2], M4: [2, 2], M5: [2, 2, 2]}, term=2)
    hub = campaign(group, M2, {M3, M4, M5})
    assert isinstance(hub.role, Leader)
    assert terms_of(hub) == [2, 2, 2, 3]


def test_copy_advances_term_before_replacing_entries() -> None:
    """The current term's leader may rely on the old entries and could instruct this member to commit their indexes."""
    group = ManualGroup(5)
    give_logs(group, {M2: [2, 2, 2, 2], M3: [2, 3, 3], M4: [2, 3, 3], M5: [2]}, term=5)
    engine = group.engines[M2]
    engine.campaign()
    group.pump(M2)
    assert engine.term == 5
    group.stabilize(only={M2, M3})
    assert terms_of(engine) == [2, 3, 3]
    assert engine.term == 6
    engine.step(M1, Heartbeat(5, 4))
    assert engine.commit_index == 1


def test_copy_from_outdated_donor_is_ignored() -> None:
    """A delayed reply may arrive after this member has acknowledged newer entries."""
    group = ManualGroup(3)
    give_logs(group, {M1: [2], M2: [2, 3]}, term=5)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    group.deliver(group.sent(PreVoteRequest, M2)[0])
    (late,) = group.sent(PreVoteReply)
    engine.step(M3, Append(5, 2, 2, 1, (Entry(3, 5, EntryKind.NOOP),)))
    group.pump(M1)
    group.save(M1)
    assert group.sent(AppendReply)
    engine.campaign()
    group.deliver(late)
    assert terms_of(engine) == [2, 5]


def test_copy_is_not_acknowledged() -> None:
    """A leader would count entries that this member may still replace."""
    group = ManualGroup(5)
    give_logs(group, {M2: [2], M3: [2, 2]}, term=2)
    group.engines[M2].campaign()
    group.stabilize(only={M2, M3})
    assert terms_of(group.engines[M2]) == [2, 2]
    assert not [line for line in group.trace if "AppendReply" in line or "HeartbeatReply" in line]


def test_vote_request_waits_until_copy_is_durable() -> None:
    """The request refers to the copied entries, so they must survive a power loss."""
    group = ManualGroup(3)
    give_logs(group, {M1: [2], M2: [2, 2]}, term=2)
    group.engines[M1].campaign()
    group.pump(M1)
    for kind in (PreVoteRequest, PreVoteReply, PreVoteRequest, PreVoteReply):
        (sent,) = [sent for sent in group.sent(kind) if M3 not in (sent.sender, sent.to)]
        group.network.clear()
        group.deliver(sent)
    assert not group.sent(VoteRequest)
    while M1 in group.saving:
        group.save(M1)
    assert {sent.message.last_index for sent in group.sent(VoteRequest)} == {3}  # type: ignore[union-attr]


def test_follower_with_live_leader_ignores_copy() -> None:
    """A delayed copy would overwrite entries from the leader."""
    group = ManualGroup(3)
    give_logs(group, {M1: [2]}, term=2)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    engine.step(M2, Heartbeat(2, 1))
    missing = Append(2, 2, 2, 1, (Entry(3, 2, EntryKind.DATA),))
    engine.step(M3, PreVoteReply(3, False, missing, 3, 2))
    assert terms_of(engine) == [2]
    assert engine.leader == M2


def test_snapshot_is_copied_if_donor_log_is_compacted() -> None:
    """Otherwise a hub that was partitioned for a long time could never lead."""
    settings = SETTINGS
    group = ManualGroup(5, settings)
    leader = group.engines[M3]
    leader.campaign()
    group.stabilize(only={M3, M4, M5})
    for number in range(4):
        group.propose(M3, b"%d" % number)
        group.stabilize(only={M3, M4, M5})
    group.tick(M3, settings.heartbeat_ms)
    group.stabilize(only={M3, M4, M5})
    for member in (M4, M5):
        group.compact(member)
        group.tick(member, 2 * settings.election_ms)
    group.network.clear()
    hub = campaign(group, M2, {M1, M4, M5})
    assert [line for line in group.trace if "SnapshotChunk" in line]
    assert isinstance(hub.role, Leader)
    assert hub.commit_index == hub.log.last_index == 7


def test_leader_without_quorum_announces_resignation() -> None:
    """Otherwise its followers would wait for an election timeout on top of the leader's quorum timeout."""
    group = ManualGroup(5)
    leader = group.elect(M1)
    for _ in range(SETTINGS.election_ms * 2 // SETTINGS.heartbeat_ms):
        group.tick(M1, SETTINGS.heartbeat_ms)
        leader.step(M2, HeartbeatReply(leader.term))
    assert isinstance(leader.role, Follower)
    assert group.sent(Resignation, M2)
    follower = group.engines[M2]
    follower.step(M1, Resignation(leader.term))
    assert follower.wait_ms() <= SETTINGS.heartbeat_ms // 5
    group.tick(M2, SETTINGS.heartbeat_ms // 5)
    assert isinstance(follower.role, PreCandidate)


def test_quorum_check_uses_last_response_times() -> None:
    """With fixed windows, a response would count for up to twice the window length."""
    group = ManualGroup(3)
    leader = group.elect(M1)
    silent_ms = 0
    while isinstance(leader.role, Leader):
        group.tick(M1, SETTINGS.heartbeat_ms)
        silent_ms += SETTINGS.heartbeat_ms
    assert SETTINGS.election_ms < silent_ms <= 2 * SETTINGS.election_ms


def test_pre_vote_request_triggers_early_campaign() -> None:
    """The first member to miss the leader may not reach a majority, so its peers should not wait for their timeouts."""
    group = ManualGroup(5)
    voter = group.engines[M1]
    voter.step(M2, PreVoteRequest(2, 1, 1))
    assert voter.wait_ms() <= 3 * SETTINGS.heartbeat_ms


def test_pre_vote_with_stale_term_is_retried_immediately() -> None:
    group = ManualGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    engine.step(M2, PreVoteReply(7, False))
    assert engine.term == 7
    assert engine.wait_ms() <= SETTINGS.heartbeat_ms // 5


def test_acknowledgement_is_recorded_with_its_own_term() -> None:
    """Otherwise a master that missed a later term would be mistaken for a stale copy when it restarts."""
    group = ManualGroup(3)
    leader = group.elect(M1)
    term, index = leader.acknowledged_by(M2)
    assert (term, index) == (2, 2)
    leader.step(M3, HeartbeatReply(9))
    assert leader.acknowledged_by(M2) == (2, 2)


def test_corrupt_copy_is_ignored() -> None:
    missing = SnapshotChunk(2, 5, 2, 0, 10, 0, b"x")
    group = ManualGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    engine.step(M2, PreVoteReply(2, False, missing, 9, 2))
    assert isinstance(engine.role, PreCandidate)
    assert not engine.installing


def test_copy_searches_divergent_terms_for_last_matching_entry() -> None:
    """The donor can only guess the match point, and appending after a wrong guess would mix two logs."""
    group = ManualGroup(5)
    give_logs(group, {M2: [2, 2, 3, 3, 5, 5], M3: [2, 2, 2, 4, 4, 6], M4: [2], M5: [2]}, term=6)
    engine = campaign(group, M2, {M3, M4})
    assert isinstance(engine.role, Leader)
    assert terms_of(engine)[:6] == [2, 2, 2, 4, 4, 6]


def test_interrupted_snapshot_transfer_resumes() -> None:
    """Otherwise a large snapshot would never arrive over a link that fails every second."""
    group = ManualGroup(3)
    engine = group.engines[M1]
    half = SnapshotChunk(1, 9, 1, 0, 10, crc32(b"half."), b"half.")
    engine.step(M2, half)
    group.tick(M1, 2 * SETTINGS.election_ms)
    assert isinstance(engine.role, PreCandidate)
    group.network.clear()
    engine.step(M2, half)
    group.pump(M1)
    (reply,) = group.sent(SnapshotReply, M2)
    assert reply.message == SnapshotReply(1, 9, 5)


# --- missed membership changes ---


def run_star(group: ManualGroup, hub: MemberId, leaves: set[MemberId]) -> Engine:
    """Run four election timeouts in a star network of `hub` and `leaves`."""
    links = {(hub, leaf) for leaf in leaves} | {(leaf, hub) for leaf in leaves}
    group.network.clear()
    for _ in range(4 * SETTINGS.election_ms // SETTINGS.heartbeat_ms):
        for member in (hub, *sorted(leaves)):
            group.tick(member, SETTINGS.heartbeat_ms)
        for _ in range(200):
            for member in list(group.saving):
                group.save(member)
            batch = [sent for sent in group.network if (sent.sender, sent.to) in links]
            group.network.clear()
            for sent in batch:
                group.deliver(sent)
    return group.engines[hub]


def commit(group: ManualGroup, change: Change, among: set[MemberId]) -> None:
    """Commit a membership change on the leader, M1, replicating it only to the members in `among`."""
    group.change(M1, change)
    group.stabilize(among)
    group.tick(M1, SETTINGS.heartbeat_ms)
    group.stabilize(among)
    group.network.clear()
    assert group.engines[M1].commit_index == group.engines[M1].membership.index


def add_learner(group: ManualGroup, member: MemberId, among: set[MemberId]) -> None:
    group.join(member)
    commit(group, AddLearner(Member(member, int(member[1:]), f"{member}:1")), among)


def assert_leads(engine: Engine, voters: set[MemberId]) -> None:
    assert isinstance(engine.role, Leader)
    assert set(engine.voters) == voters
    assert engine.commit_index == engine.log.last_index


@pytest.mark.parametrize("compacted", [False, True])
def test_hub_that_missed_its_promotion_becomes_leader(compacted: bool) -> None:
    group = ManualGroup(4, SMALL_CHUNKS)
    group.elect(M1)
    add_learner(group, M5, {M1, M2, M3, M4, M5})
    commit(group, Promote(M5), {M1, M2, M3, M4})
    for member in (M2, M3, M4) if compacted else ():
        group.compact(member)
    assert_leads(run_star(group, M5, {M2, M3, M4}), {M1, M2, M3, M4, M5})


@pytest.mark.parametrize("compacted", [False, True])
def test_hub_with_no_known_peers_becomes_leader(compacted: bool) -> None:
    group = ManualGroup(3, SMALL_CHUNKS)
    group.elect(M1)
    present = {M1, M2}
    for new in (M4, M5):
        present.add(new)
        add_learner(group, new, present)
        commit(group, Promote(new), present)
    for member in (M4, M5) if compacted else ():
        group.compact(member)
    assert_leads(run_star(group, M3, {M4, M5}), {M1, M2, M3, M4, M5})


def test_hub_that_missed_removals_leads_with_the_smaller_majority() -> None:
    group = ManualGroup(5)
    group.elect(M1)
    commit(group, Remove(M5), {M1, M2, M4})
    commit(group, Remove(M4), {M1, M2})
    group.restart(M2)
    assert_leads(campaign(group, M3, {M2}), {M1, M2, M3})


def test_member_with_an_empty_log_copies_from_a_candidate() -> None:
    """The first configuration that it copies does not include it."""
    group = ManualGroup(3, replace(SETTINGS, bulk_bytes_max=100))
    group.elect(M1)
    add_learner(group, M4, {M1, M2, M3, M4})
    commit(group, Promote(M4), {M1, M2, M3})
    group.join(M4)
    assert_leads(run_star(group, M4, {M2, M3}), {M1, M2, M3, M4})


def test_member_that_missed_its_removal_is_ignored() -> None:
    group = ManualGroup(3)
    term = group.elect(M1).term
    commit(group, Remove(M3), {M1, M2})
    removed = run_star(group, M3, {M2})
    assert not isinstance(removed.role, Leader)
    assert removed.term == group.engines[M2].term == term


def test_hub_needs_a_majority_of_an_uncommitted_configuration() -> None:
    """M1, M3 and M4 might have committed the promotion, and M1 and M4 might hold later writes."""
    group = ManualGroup(3)
    group.elect(M1)
    add_learner(group, M4, {M1, M2, M3, M4})
    group.change(M1, Promote(M4))
    group.stabilize({M1, M3})
    assert not isinstance(run_star(group, M2, {M3}).role, Leader)
    assert_leads(run_star(group, M2, {M3, M4}), {M1, M2, M3, M4})


def test_member_whose_promotion_is_undone_by_a_copy_does_not_campaign() -> None:
    group = ManualGroup(3)
    group.elect(M1)
    add_learner(group, M4, {M1, M2, M3, M4})
    group.change(M1, Promote(M4))
    group.stabilize({M1, M4})
    assert M4 in group.engines[M4].voters
    group.restart(M3)
    assert isinstance(campaign(group, M2, {M3}).role, Leader)
    for member in (M2, M3):
        group.restart(member)
    learner = run_star(group, M4, {M2, M3})
    assert M4 in learner.membership.learners
    assert learner.elections == 0


# --- snapshots ---


def snapshot_chunk(group: ManualGroup, term: int) -> SnapshotChunk:
    """Return a complete snapshot at index 9 as a single chunk."""
    snapshot = StoredSnapshotStub(Snapshot(9, 1, group.engines[M1].membership, b"state"))
    return read_chunk(snapshot, term=term, offset=0, bytes_max=snapshot.size)


def test_late_pre_vote_starts_no_election_during_a_snapshot_install() -> None:
    group = ManualGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    engine.step(M2, PreVoteReply(2, False, snapshot_chunk(group, 1), 9, 1))
    assert engine.installing
    engine.step(M3, PreVoteReply(2, True))
    assert engine.elections == 0
    group.pump(M1)
    group.save(M1)
    group.tick(M1, 0)
    assert group.sent(PreVoteRequest, M3)[-1].message == PreVoteRequest(2, 9, 1)


def test_transfer_starts_no_election_during_a_snapshot_install() -> None:
    group = ManualGroup(3)
    engine = group.engines[M1]
    engine.step(M2, snapshot_chunk(group, 1))
    assert engine.installing
    engine.step(M2, TimeoutNow(1))
    assert engine.elections == 0


def compacted_donor(group: ManualGroup, member: MemberId, terms: list[int], *, index: int) -> None:
    engine = group.set_log(member, terms, term=5)
    engine.commit_index = index
    group.pump(member)
    group.compact(member)


def test_snapshot_is_copied_if_the_last_shared_entry_is_compacted() -> None:
    """The donor's first guess is still in its log, so each chunk is preceded by a search for the match point."""
    group = ManualGroup(5, SMALL_CHUNKS)
    give_logs(group, {M2: [3, 3, 3, 3], M4: []}, term=5)
    compacted_donor(group, M3, [2, 2, 2, 4], index=3)
    hub = run_star(group, M2, {M3, M4})
    assert isinstance(hub.role, Leader)
    assert terms_of(hub)[1:5] == [2, 2, 4, hub.term]


def test_copy_switches_to_the_snapshot_of_a_more_up_to_date_donor() -> None:
    """The switch must not wait for another election timeout."""
    group = ManualGroup(5, SMALL_CHUNKS)
    give_logs(group, {M2: []}, term=5)
    compacted_donor(group, M3, [2, 2], index=3)
    compacted_donor(group, M4, [2, 2, 2], index=4)
    group.engines[M2].campaign()
    group.stabilize({M2, M3, M4})
    assert group.engines[M2].log.last_index == 4
