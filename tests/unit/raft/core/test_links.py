"""Rules for a network of which only some links are cut, on engines moved by hand."""

from zlib import crc32

import pytest
from msgspec.structs import replace

from jobrunner.ids import MemberId
from jobrunner.raft.core.engine import Engine
from jobrunner.raft.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.raft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    PreVoteReply,
    PreVoteRequest,
    Resignation,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteRequest,
)
from jobrunner.raft.core.roles import Follower, Leader, PreCandidate
from jobrunner.raft.core.snapshot import Snapshot, read_chunk
from tests.support.raft_group import SETTINGS, Kept, RaftGroup

M1, M2, M3, M4, M5 = (MemberId(f"m{slot}") for slot in range(1, 6))
SMALL_PIECES = replace(SETTINGS, snapshot_piece_bytes=10)


def give_logs(group: RaftGroup, logs: dict[MemberId, list[int]], *, term: int) -> None:
    for member, terms in logs.items():
        group.give_log(member, terms, term=term)


def terms_of(engine: Engine) -> list[int | None]:
    return [engine.log.term_at(index) for index in range(2, engine.log.last_index + 1)]


def campaign(group: RaftGroup, member: MemberId, others: set[MemberId]) -> Engine:
    """Let `member` ask for votes in a network where it reaches only `others`, and they only it."""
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


def test_a_master_that_alone_reaches_a_majority_gets_what_its_log_lacks_and_leads() -> None:
    """Otherwise the group stands still until the links are whole again: nobody else can win."""
    group = RaftGroup(5)
    give_logs(group, {M1: [2, 2, 2], M2: [2], M3: [2, 2, 2], M4: [2, 2], M5: [2, 2, 2]}, term=2)
    hub = campaign(group, M2, {M3, M4, M5})
    assert isinstance(hub.role, Leader)
    assert terms_of(hub) == [2, 2, 2, 3]


def test_what_a_log_has_instead_is_replaced_in_a_later_term() -> None:
    """A leader of this term may count on the old entries: it would tell this master to commit what it lost."""
    group = RaftGroup(5)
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


def test_a_copy_from_a_log_that_is_behind_by_now_is_refused() -> None:
    """The answer to an old question may come when this master has acknowledged more than it brings."""
    group = RaftGroup(3)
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


def test_a_copy_is_acknowledged_to_nobody() -> None:
    """A leader would count entries that this master may still replace."""
    group = RaftGroup(5)
    give_logs(group, {M2: [2], M3: [2, 2]}, term=2)
    group.engines[M2].campaign()
    group.stabilize(only={M2, M3})
    assert terms_of(group.engines[M2]) == [2, 2]
    assert not [line for line in group.story if "AppendReply" in line or "HeartbeatReply" in line]


def test_a_vote_is_asked_for_only_when_the_copy_is_durable() -> None:
    """The request names entries: a power cut must not take them back."""
    group = RaftGroup(3)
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


def test_a_follower_of_a_living_leader_takes_no_copy() -> None:
    """It comes too late, and would replace what the leader has sent."""
    group = RaftGroup(3)
    give_logs(group, {M1: [2]}, term=2)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    engine.step(M2, Heartbeat(2, 1))
    missing = Append(2, 2, 2, 1, (Entry(3, 2, EntryKind.DATA),))
    engine.step(M3, PreVoteReply(3, False, missing, 3, 2))
    assert terms_of(engine) == [2]
    assert engine.leader == M2


def test_a_snapshot_is_copied_if_the_voter_has_no_more_of_the_log() -> None:
    """A hub that was cut off for long would never lead."""
    settings = SETTINGS
    group = RaftGroup(5, settings)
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
    assert [line for line in group.story if "SnapshotChunk" in line]
    assert isinstance(hub.role, Leader)
    assert hub.commit_index == hub.log.last_index == 7


def test_a_leader_that_no_majority_answers_says_so_to_whom_it_reaches() -> None:
    """They would wait for an election timeout of their own, after the leader had waited for one."""
    group = RaftGroup(5)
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


def test_a_leader_waits_for_the_last_answers_of_a_majority_not_for_a_window() -> None:
    """A window counts an answer for up to twice its length."""
    group = RaftGroup(3)
    leader = group.elect(M1)
    silent_ms = 0
    while isinstance(leader.role, Leader):
        group.tick(M1, SETTINGS.heartbeat_ms)
        silent_ms += SETTINGS.heartbeat_ms
    assert SETTINGS.election_ms < silent_ms <= 2 * SETTINGS.election_ms


def test_a_master_that_was_asked_soon_asks_itself() -> None:
    """The first that misses the leader may not reach a majority. Its neighbour should not wait for its own timeout."""
    group = RaftGroup(5)
    voter = group.engines[M1]
    voter.step(M2, PreVoteRequest(2, 1, 1))
    assert voter.wait_ms() <= 3 * SETTINGS.heartbeat_ms


def test_a_master_that_asked_in_an_old_term_asks_again_at_once() -> None:
    group = RaftGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    engine.step(M2, PreVoteReply(7, False))
    assert engine.term == 7
    assert engine.wait_ms() <= SETTINGS.heartbeat_ms // 5


def test_what_a_member_acknowledged_is_remembered_with_the_term_of_that_time() -> None:
    """A master that was cut off, and missed a later term, was taken for an older copy of itself when it started."""
    group = RaftGroup(3)
    leader = group.elect(M1)
    term, index = leader.acknowledged_by(M2)
    assert (term, index) == (2, 2)
    leader.step(M3, HeartbeatReply(9))
    assert leader.acknowledged_by(M2) == (2, 2)


def test_a_damaged_copy_is_ignored() -> None:
    missing = SnapshotChunk(2, 5, 2, 0, 10, 0, b"x")
    group = RaftGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    group.pump(M1)
    engine.step(M2, PreVoteReply(2, False, missing, 9, 2))
    assert isinstance(engine.role, PreCandidate)
    assert not engine.installing


def test_logs_that_differ_in_several_terms_are_searched_for_the_last_shared_entry() -> None:
    """The voter can only guess it: what follows a wrong guess would mix two logs."""
    group = RaftGroup(5)
    give_logs(group, {M2: [2, 2, 3, 3, 5, 5], M3: [2, 2, 2, 4, 4, 6], M4: [2], M5: [2]}, term=6)
    engine = campaign(group, M2, {M3, M4})
    assert isinstance(engine.role, Leader)
    assert terms_of(engine)[:6] == [2, 2, 2, 4, 4, 6]


def test_a_snapshot_that_the_leader_had_begun_to_send_goes_on_after_a_pause() -> None:
    """On a link that fails every second, a large one would never arrive."""
    group = RaftGroup(3)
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


# --- membership changes that a member has missed ---


def run_star(group: RaftGroup, hub: MemberId, leaves: set[MemberId]) -> Engine:
    """Let four election timeouts pass for `hub` and `leaves`, with no links but those between the hub and a leaf."""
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


def commit(group: RaftGroup, change: Change, among: set[MemberId]) -> None:
    """Let M1, the leader, make a change that only the members `among` learn of."""
    group.change(M1, change)
    group.stabilize(among)
    group.tick(M1, SETTINGS.heartbeat_ms)
    group.stabilize(among)
    group.network.clear()
    assert group.engines[M1].commit_index == group.engines[M1].membership.index


def add_learner(group: RaftGroup, member: MemberId, among: set[MemberId]) -> None:
    group.join(member)
    commit(group, AddLearner(Member(member, int(member[1:]), f"{member}:1")), among)


def assert_leads(engine: Engine, voters: set[MemberId]) -> None:
    assert isinstance(engine.role, Leader)
    assert set(engine.voters) == voters
    assert engine.commit_index == engine.log.last_index


@pytest.mark.parametrize("compacted", [False, True])
def test_hub_that_missed_its_promotion_leads(compacted: bool) -> None:
    group = RaftGroup(4, SMALL_PIECES)
    group.elect(M1)
    add_learner(group, M5, {M1, M2, M3, M4, M5})
    commit(group, Promote(M5), {M1, M2, M3, M4})
    for member in (M2, M3, M4) if compacted else ():
        group.compact(member)
    assert_leads(run_star(group, M5, {M2, M3, M4}), {M1, M2, M3, M4, M5})


@pytest.mark.parametrize("compacted", [False, True])
def test_hub_that_knows_none_of_its_peers_leads(compacted: bool) -> None:
    group = RaftGroup(3, SMALL_PIECES)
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
    group = RaftGroup(5)
    group.elect(M1)
    commit(group, Remove(M5), {M1, M2, M4})
    commit(group, Remove(M4), {M1, M2})
    group.restart(M2)
    assert_leads(campaign(group, M3, {M2}), {M1, M2, M3})


def test_member_with_an_empty_log_copies_from_a_candidate() -> None:
    """The configuration that it copies first does not name it."""
    group = RaftGroup(3, replace(SETTINGS, bulk_bytes_max=100))
    group.elect(M1)
    add_learner(group, M4, {M1, M2, M3, M4})
    commit(group, Promote(M4), {M1, M2, M3})
    group.join(M4)
    assert_leads(run_star(group, M4, {M2, M3}), {M1, M2, M3, M4})


def test_member_that_missed_its_removal_is_ignored() -> None:
    group = RaftGroup(3)
    term = group.elect(M1).term
    commit(group, Remove(M3), {M1, M2})
    removed = run_star(group, M3, {M2})
    assert not isinstance(removed.role, Leader)
    assert removed.term == group.engines[M2].term == term


def test_hub_needs_a_majority_of_an_uncommitted_configuration() -> None:
    """M1, M3 and M4 might have committed the promotion, and M1 and M4 might have writes that followed it."""
    group = RaftGroup(3)
    group.elect(M1)
    add_learner(group, M4, {M1, M2, M3, M4})
    group.change(M1, Promote(M4))
    group.stabilize({M1, M3})
    assert not isinstance(run_star(group, M2, {M3}).role, Leader)
    assert_leads(run_star(group, M2, {M3, M4}), {M1, M2, M3, M4})


def test_member_whose_promotion_is_undone_by_a_copy_does_not_campaign() -> None:
    group = RaftGroup(3)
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


def snapshot_piece(group: RaftGroup, term: int) -> SnapshotChunk:
    """A whole snapshot of entry 9, in one piece."""
    snapshot = Kept(Snapshot(9, 1, group.engines[M1].membership, b"state"))
    return read_chunk(snapshot, term=term, offset=0, bytes_max=snapshot.size)


def test_late_pre_vote_starts_no_election_during_a_snapshot_install() -> None:
    group = RaftGroup(3)
    engine = group.engines[M1]
    engine.campaign()
    engine.step(M2, PreVoteReply(2, False, snapshot_piece(group, 1), 9, 1))
    assert engine.installing
    engine.step(M3, PreVoteReply(2, True))
    assert engine.elections == 0
    group.pump(M1)
    group.save(M1)
    group.tick(M1, 0)
    assert group.sent(PreVoteRequest, M3)[-1].message == PreVoteRequest(2, 9, 1)


def test_transfer_starts_no_election_during_a_snapshot_install() -> None:
    group = RaftGroup(3)
    engine = group.engines[M1]
    engine.step(M2, snapshot_piece(group, 1))
    assert engine.installing
    engine.step(M2, TimeoutNow(1))
    assert engine.elections == 0


def compacted_donor(group: RaftGroup, member: MemberId, terms: list[int], *, index: int) -> None:
    engine = group.give_log(member, terms, term=5)
    engine.commit_index = index
    group.pump(member)
    group.compact(member)


def test_snapshot_is_copied_if_the_last_shared_entry_is_compacted() -> None:
    """The donor's first guess is still in its log, so each piece is preceded by a search for the shared entry."""
    group = RaftGroup(5, SMALL_PIECES)
    give_logs(group, {M2: [3, 3, 3, 3], M4: []}, term=5)
    compacted_donor(group, M3, [2, 2, 2, 4], index=3)
    hub = run_star(group, M2, {M3, M4})
    assert isinstance(hub.role, Leader)
    assert terms_of(hub)[1:5] == [2, 2, 4, hub.term]


def test_copy_switches_to_the_snapshot_of_a_more_up_to_date_donor() -> None:
    """Without waiting for another election timeout."""
    group = RaftGroup(5, SMALL_PIECES)
    give_logs(group, {M2: []}, term=5)
    compacted_donor(group, M3, [2, 2], index=3)
    compacted_donor(group, M4, [2, 2, 2], index=4)
    group.engines[M2].campaign()
    group.stabilize({M2, M3, M4})
    assert group.engines[M2].log.last_index == 4
