"""Tests for membership rules: quorums, unknown senders, and how configurations track the log."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.membership import (
    MEMBERS_MAX,
    AddLearner,
    Membership,
    Memberships,
    Promote,
    Remove,
    apply_change,
)
from jobrunner.consensus.core.messages import (
    Append,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    TimeoutNow,
    config_entry,
)
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.raft.messages import PreVoteRequest, VoteReply
from jobrunner.support.errors import ChangePending, ClusterUnavailable, CorruptData, MemberRefused
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, ManualGroup

M1, M2, M3, M4 = (MemberId(f"m{master_id}") for master_id in range(1, 5))


def member(master_id: int) -> Member:
    return Member(MemberId(f"m{master_id}"), master_id, f"h{master_id}:1")


def configuration(*slots: int) -> Configuration:
    return Configuration(tuple(member(master_id) for master_id in slots))


def test_configurations_track_log_changes() -> None:
    """A configuration that outlives truncation or is lost in compaction would count the wrong voters."""
    known = Memberships()
    assert known.current.index == 0 and not known.current.members
    for index, slots in ((1, (1, 2, 3)), (5, (1, 2)), (9, (1, 2, 4))):
        known.add(config_entry(index, 1, configuration(*slots)))
    assert [set(known.at(index).voters) for index in (1, 4, 5, 20)] == [
        {M1, M2, M3},
        {M1, M2, M3},
        {M1, M2},
        {M1, M2, M4},
    ]
    known.truncate(9)
    assert known.current.index == 5
    known.compact(7)
    assert known.at(7).index == 5 and not known.at(4).members
    known.start_after_snapshot(30, Membership.of(12, configuration(4)))
    assert set(known.current.voters) == {M4} and known.current.index == 12


def test_undecodable_configuration_is_corruption() -> None:
    """Stopping is safer than guessing the voters."""
    with pytest.raises(CorruptData, match="entry 3"):
        Memberships().add(Entry(3, 1, EntryKind.CONFIG, b"\xff"))


def test_member_limit_and_last_voter_are_enforced() -> None:
    full = Membership.of(1, configuration(*range(1, MEMBERS_MAX + 1)))
    with pytest.raises(MemberRefused, match="limit"):
        apply_change(full, AddLearner(member(99)))
    with pytest.raises(MemberRefused, match="last voter"):
        apply_change(Membership.of(1, configuration(1)), Remove(M1))


def test_change_requires_committed_configuration() -> None:
    """Two concurrent changes can produce disjoint majorities."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    engine.change_members(AddLearner(member(4)))
    with pytest.raises(ChangePending, match="not yet committed"):
        engine.change_members(Remove(M4))
    group.join(M4)
    group.stabilize()
    engine.transfer(M2)
    with pytest.raises(ClusterUnavailable, match="transfer is in progress"):
        engine.change_members(Remove(M4))


def test_learner_counts_toward_no_quorum() -> None:
    """NuRaft#463: a learner must not affect commits, elections or the quorum check."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    group.join(M4)
    group.change(M1, AddLearner(member(4)))
    group.stabilize()
    before = engine.commit_index
    group.propose(M1, b"x")
    group.stabilize({M1, M4})
    assert group.engines[M4].log.last_index > before == engine.commit_index
    group.network.clear()
    for _ in range(2 * SETTINGS.election_ms // SETTINGS.heartbeat_ms):
        engine.step(M4, HeartbeatReply(engine.term))
        group.tick(M1, SETTINGS.heartbeat_ms)
    assert isinstance(engine.role, Follower)
    engine.campaign()
    engine.step(M4, VoteReply(engine.term, True))
    assert not isinstance(engine.role, Leader)


def test_learner_ignores_timeout_now() -> None:
    """The message may have been sent before its promotion was rolled back."""
    group = ManualGroup(1)
    group.elect(M1)
    learner = group.join(M2)
    group.change(M1, AddLearner(member(2)))
    group.stabilize()
    learner.step(M1, TimeoutNow(learner.term))
    group.tick(M2, 5_000)
    assert isinstance(learner.role, Follower) and not group.sent(PreVoteRequest)


def test_leader_outside_local_configuration_is_accepted() -> None:
    """Its term proves its leadership. It was added by entries that this member lacks."""
    group = ManualGroup(3)
    follower = group.engines[M2]
    follower.step(MemberId("m9"), Heartbeat(4, 0))
    entry = config_entry(2, 4, configuration(1, 2, 3, 9))
    follower.step(MemberId("m9"), Append(4, 1, 1, 1, (entry,)))
    assert follower.leader == "m9" and follower.leader_address() == "h9:1"


def test_inflight_window_is_bounded_in_bytes() -> None:
    """Otherwise an unresponsive follower would tie up 64 messages of 64 KiB."""
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=1_024, inflight_max=64, inflight_bytes_max=2_000))
    engine = group.elect(M1)
    for _ in range(50):
        engine.propose(b"x" * 500)
    group.pump(M1)
    # One entry each; a fifth would start above the limit.
    assert len(group.sent(Append, M2)) == 4
    group.stabilize()
    assert group.engines[M2].log.last_index == engine.log.last_index


def test_only_learners_can_be_promoted() -> None:
    before = Membership.of(1, configuration(1, 2))
    for id, text in ((M1, "already a voter"), (M3, "is not a member")):
        with pytest.raises(MemberRefused, match=text):
            apply_change(before, Promote(id))
