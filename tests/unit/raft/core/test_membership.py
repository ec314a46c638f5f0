"""Members of the group: who counts, who is heard, and what a configuration is after which change of the log."""

import pytest
from msgspec.structs import replace

from jobrunner.errors import ChangePending, CorruptData, MemberRefused, Unavailable
from jobrunner.ids import MemberId
from jobrunner.raft.core.membership import (
    MEMBERS_MAX,
    AddLearner,
    Membership,
    Memberships,
    Promote,
    Remove,
    apply_change,
)
from jobrunner.raft.core.messages import (
    Append,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    config_entry,
)
from jobrunner.raft.core.roles import Follower, Leader
from tests.support.raft_group import SETTINGS, RaftGroup

M1, M2, M3, M4 = (MemberId(f"m{slot}") for slot in range(1, 5))


def member(slot: int) -> Member:
    return Member(MemberId(f"m{slot}"), slot, f"h{slot}:1")


def configuration(*slots: int) -> Configuration:
    return Configuration(tuple(member(slot) for slot in slots))


def test_configurations_follow_every_change_of_the_log() -> None:
    """One that stays when its entry is gone, or goes with a snapshot, would count voters who are none."""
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


def test_a_configuration_that_cannot_be_read_is_damage() -> None:
    """Guessing who votes is worse than stopping."""
    with pytest.raises(CorruptData, match="entry 3"):
        Memberships().add(Entry(3, 1, EntryKind.CONFIG, b"\xff"))


def test_the_group_has_a_limit_and_a_last_voter() -> None:
    """Neither mistake could be mended afterwards."""
    full = Membership.of(1, configuration(*range(1, MEMBERS_MAX + 1)))
    with pytest.raises(MemberRefused, match="limit"):
        apply_change(full, AddLearner(member(99)))
    with pytest.raises(MemberRefused, match="last that votes"):
        apply_change(Membership.of(1, configuration(1)), Remove(M1))


def test_a_second_change_waits_for_the_first_and_for_its_base() -> None:
    """T41: two at once can leave two majorities that do not meet."""
    group = RaftGroup(3)
    engine = group.elect(M1)
    with pytest.raises(ChangePending, match="meanwhile"):
        engine.change_members(AddLearner(member(4)), expected=7)
    engine.change_members(AddLearner(member(4)), expected=1)
    with pytest.raises(ChangePending, match="not yet committed"):
        engine.change_members(Remove(M4))
    group.join(M4)
    group.stabilize()
    engine.transfer(M2)
    with pytest.raises(Unavailable, match="handed over"):
        engine.change_members(Remove(M4))


def test_a_learner_counts_for_nothing() -> None:
    """NuRaft#463: its acknowledgement commits nothing, its vote elects nobody, its silence deposes nobody."""
    group = RaftGroup(3)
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


def test_a_learner_does_not_campaign_even_if_it_is_told_to() -> None:
    """A TimeoutNow that was meant for it before it was taken back."""
    group = RaftGroup(1)
    group.elect(M1)
    learner = group.join(M2)
    group.change(M1, AddLearner(member(2)))
    group.stabilize()
    learner.step(M1, TimeoutNow(learner.term))
    group.tick(M2, 5_000)
    assert isinstance(learner.role, Follower) and not group.sent(PreVoteRequest)


def test_a_stranger_is_answered_only_if_its_log_is_ahead() -> None:
    """A removed member must not raise terms; one that was added by entries that are not here yet must be heard."""
    group = RaftGroup(3)
    voter = group.engines[M2]
    voter.step(MemberId("m9"), VoteRequest(9, voter.log.last_index, voter.log.last_term))
    voter.step(MemberId("m9"), HeartbeatReply(9))
    assert voter.term == 1
    voter.step(MemberId("m9"), VoteRequest(9, 40, 3))
    assert voter.term == 9 and voter.vote == "m9"


def test_a_leader_that_a_log_does_not_name_is_followed() -> None:
    """Its claim is its term: it was added by entries that this member lacks."""
    group = RaftGroup(3)
    follower = group.engines[M2]
    follower.step(MemberId("m9"), Heartbeat(4, 0))
    entry = config_entry(2, 4, configuration(1, 2, 3, 9))
    follower.step(MemberId("m9"), Append(4, 1, 1, 1, (entry,)))
    assert follower.leader == "m9" and follower.leader_address() == "h9:1"


def test_a_voter_whose_removal_is_not_committed_may_still_be_needed() -> None:
    """Thesis, 4.2.2: of two, the one that is to go has the longer log, and the other cannot win against it."""
    group = RaftGroup(2)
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


def test_a_window_is_bounded_in_bytes_too() -> None:
    """64 messages of 64 KiB to a follower that does not answer are memory for nothing."""
    group = RaftGroup(3, replace(SETTINGS, append_bytes_max=1_024, inflight_max=64, inflight_bytes_max=2_000))
    engine = group.elect(M1)
    for _ in range(50):
        engine.propose(b"x" * 500)
    group.pump(M1)
    assert len(group.sent(Append, M2)) == 4  # Of one entry each; a fifth would begin above the limit.
    group.stabilize()
    assert group.engines[M2].log.last_index == engine.log.last_index


def test_a_promotion_needs_a_learner() -> None:
    """A voter is not made a voter, and nobody is from nothing."""
    before = Membership.of(1, configuration(1, 2))
    for id, text in ((M1, "votes already"), (M3, "is not a member")):
        with pytest.raises(MemberRefused, match=text):
            apply_change(before, Promote(id))
