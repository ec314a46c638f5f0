"""Tests for ballot leader election and the handover to preferred leaders, on manually stepped engines."""

import pytest

from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.paxos.ballot_election import HANDOVER_TIMEOUTS
from jobrunner.consensus.paxos.messages import BallotRequest, Prepare
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS
from tests.support.consensus.paxos_group import M1, M2, M3, M4, M5, PaxosGroup, star, without

HEARTBEAT_MS, ELECTION_MS = SETTINGS.heartbeat_ms, SETTINGS.election_ms

# A leader makes an offer within this time.
OFFER_MS = (HANDOVER_TIMEOUTS + 1) * ELECTION_MS


@pytest.mark.parametrize(("preferred", "expected"), [((), M1), ((3, 2), M3), ((9, 2), M2)])
def test_best_ranked_member_wins_the_only_election(preferred: tuple[int, ...], expected: MemberId) -> None:
    group = PaxosGroup(3, preferred_leaders=preferred)
    group.run(2 * ELECTION_MS)
    assert group.leaders() == [expected]
    assert sum(engine.elections for engine in group.engines.values()) == 1


def test_candidate_with_a_slow_disk_is_not_overtaken() -> None:
    """Its Prepare waits for the save. A higher ballot taken meanwhile could depose it right after its election."""
    group = PaxosGroup(3)
    group.engines[M1].campaign()
    group.run(ELECTION_MS // 2, hung={M1})
    group.run(HEARTBEAT_MS)
    assert group.leaders() == [M1] and sum(engine.elections for engine in group.engines.values()) == 1


def test_members_with_different_preferences_elect_a_leader() -> None:
    """During a rolling change of the setting, each member may wait for another one."""
    group = PaxosGroup(3)
    for member, preferred in ((M1, 2), (M2, 3), (M3, 1)):
        group.engines[member].settings = PaxosGroup(1, preferred_leaders=(preferred,)).settings
    group.run(3 * ELECTION_MS)
    assert len(group.leaders()) == 1


def test_successor_leads_without_delay_when_the_leader_disconnects() -> None:
    group = PaxosGroup(3)
    group.elect(M1)
    for member in (M2, M3):
        group.engines[member].peer_disconnected(M1)
    group.stabilize({M2, M3})
    assert group.engines[M3].leader == M2


def test_one_broken_link_does_not_replace_the_leader() -> None:
    group = PaxosGroup(3)
    ballot = group.elect(M1).term
    group.engines[M3].peer_disconnected(M1)
    group.run(4 * ELECTION_MS, star(M2, M1, M3))
    assert group.leaders() == [M1] and {engine.term for engine in group.engines.values()} == {ballot}


def test_worst_ranked_member_with_a_stale_log_leads_if_only_it_reaches_a_quorum() -> None:
    group = PaxosGroup(5)
    group.elect(M1)
    group.propose(M1, b"x")
    group.run(HEARTBEAT_MS, without(M5))
    group.run(2 * ELECTION_MS, star(M5, M2, M3))
    assert group.leaders() == [M5] and group.engines[M5].log.slice(3, 3, 1)[0].data == b"x"


def test_no_ballot_is_taken_without_an_election_quorum() -> None:
    """A higher ballot would depose the leader, which still commits, as soon as the partition heals."""
    group = PaxosGroup(5, commit_quorum=2)
    ballot = group.elect(M1).term
    group.run(4 * ELECTION_MS, lambda sent: (sent.sender in (M1, M2)) == (sent.to in (M1, M2)))
    group.run(ELECTION_MS)
    assert group.leaders() == [M1] and {engine.term for engine in group.engines.values()} == {ballot}


def test_member_that_missed_its_promotion_can_lead() -> None:
    group = PaxosGroup(3)
    group.elect(M1)
    group.join(M4)
    group.change(M1, AddLearner(Member(M4, 4, "h4:1")))
    group.run(HEARTBEAT_MS)
    group.change(M1, Promote(M4))
    group.run(HEARTBEAT_MS, without(M4))
    group.run(3 * ELECTION_MS, star(M4, M2, M3))
    assert group.leaders() == [M4]


def test_removed_member_is_ignored() -> None:
    group = PaxosGroup(3)
    engine = group.elect(M1)
    group.change(M1, Remove(M3))
    group.run(HEARTBEAT_MS, without(M3))
    for message in (BallotRequest(99, 2, engine.term), Prepare(99, 2, engine.term)):
        engine.step(M3, message)
    assert not engine.ready().send_now and group.leaders() == [M1]


def test_member_whose_removal_was_superseded_is_not_ignored() -> None:
    """Only m1 has the removal, and a later leader's log rolls it back. Only m5 reaches a quorum, which needs m1."""
    group = PaxosGroup(5)
    group.elect(M1)
    group.change(M1, Remove(M5))
    group.network.clear()
    group.prepare(M2, 100)
    group.stabilize({M2, M3, M4})
    group.network.clear()
    group.run(4 * ELECTION_MS, star(M5, M1, M3))
    assert group.leaders() == [M5]


def test_leader_that_crashed_while_removing_itself_is_succeeded() -> None:
    """Its log is the most up to date, so the other voter must adopt it."""
    group = PaxosGroup(2)
    group.elect(M1)
    group.change(M1, Remove(M1))
    group.network.clear()
    group.save(M1)
    group.restart(M1)
    group.run(2 * ELECTION_MS)
    assert group.leaders() == [M2] and set(group.engines[M2].voters) == {M2}


# --- handover ---


def led_by_m1_although_m2_is_preferred() -> PaxosGroup:
    group = PaxosGroup(5, commit_quorum=2, preferred_leaders=(2,))
    group.run(2 * ELECTION_MS, without(M2))
    assert group.leaders() == [M1]
    return group


def test_preferred_leader_takes_over_and_stays() -> None:
    group = led_by_m1_although_m2_is_preferred()
    group.run(OFFER_MS)
    assert group.leaders() == [M2]
    ballot = group.engines[M2].term
    group.run(OFFER_MS)
    assert group.leaders() == [M2] and group.engines[M2].term == ballot


def test_preferred_leader_without_an_election_quorum_leaves_the_leader_alone() -> None:
    group = led_by_m1_although_m2_is_preferred()
    ballot = group.engines[M1].term
    group.run(OFFER_MS, without(M4, M5))
    assert group.engines[M2].handover is not None and group.engines[M2].term == ballot
    group.propose(M1, b"an offer does not block proposals")
    group.run(OFFER_MS)
    assert group.leaders() == [M2]


def test_member_with_a_hung_disk_does_not_count_toward_a_handover() -> None:
    """It responds, but its promise would never become durable, and nobody could succeed the deposed leader."""
    group = led_by_m1_although_m2_is_preferred()
    group.propose(M1, b"x")
    group.run(SETTINGS.sync_hang_ms + HEARTBEAT_MS, without(M2, M5), hung={M4})
    group.run(OFFER_MS, without(M5), hung={M4})
    assert group.engines[M2].handover is not None and group.leaders() == [M1]


def test_transfer_to_a_member_without_an_election_quorum_times_out() -> None:
    group = PaxosGroup(5, commit_quorum=2)
    engine = group.elect(M1)
    engine.transfer(M2)
    group.run(ELECTION_MS, without(M4, M5))
    assert group.leaders() == [M1] and engine.transferring is None
