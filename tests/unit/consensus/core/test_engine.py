"""Tests for the replication rules that both protocols share, on manually stepped engines. Raft elects the leaders."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.engine import Engine, status_of
from jobrunner.consensus.core.messages import Append, AppendReply, Entry, EntryKind, Heartbeat, HeartbeatReply
from jobrunner.consensus.core.progress import ProgressState
from jobrunner.consensus.core.roles import Leader
from jobrunner.support.errors import ClusterUnavailable, CorruptData, NotLeader, RequestRefused
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, ManualGroup

M1, M2, M3, M4, M5 = (MemberId(f"m{master_id}") for master_id in range(1, 6))


def leader_role(engine: Engine) -> Leader:
    assert isinstance(engine.role, Leader), engine.role
    return engine.role


# --- replication ---


def test_new_leader_appends_noop_entry() -> None:
    """Otherwise entries from earlier terms would never commit in an idle group."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    assert engine.log.slice(2, 2, 1)[0].kind == EntryKind.NOOP and engine.commit_index == 2
    assert all(other.commit_index == 2 for other in group.engines.values())


def test_heartbeat_commit_never_exceeds_match_index() -> None:
    """Beyond it, the follower may hold conflicting entries from an older term."""
    group = ManualGroup(3)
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
    group = ManualGroup(3)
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
    group = ManualGroup(3)
    engine = group.elect(M1)
    group.propose(M1, b"x")
    group.stabilize()
    engine.step(M2, AppendReply(2, 1))
    assert leader_role(engine).progress[M2].match == 3


def test_delayed_append_does_not_truncate_log() -> None:
    """akka-raft#66: entries acknowledged since then must be kept."""
    group = ManualGroup(3)
    group.elect(M1)
    follower = group.engines[M2]
    first = Entry(3, 2, EntryKind.DATA, b"a")
    follower.step(M1, Append(2, 2, 2, 2, (first, Entry(4, 2, EntryKind.DATA, b"b"))))
    follower.step(M1, Append(2, 2, 2, 2, (first,)))
    follower.step(M1, Append(2, 1, 1, 2, ()))
    assert follower.log.last_index == 4


def test_conflict_truncates_from_first_mismatch() -> None:
    """Raft, figure 7: a deposed leader's tail is replaced, and the matching prefix is kept."""
    group = ManualGroup(3)
    follower = group.set_log(M2, [1, 1, 2, 2, 2])
    entries = (Entry(3, 1, EntryKind.DATA, b"old3"), Entry(4, 3, EntryKind.DATA, b"new"))
    follower.step(M1, Append(3, 2, 1, 1, entries))
    assert follower.log.last_index == 4 and follower.log.term_at(4) == 3


def test_long_divergence_takes_one_round_per_term() -> None:
    """Backing up one entry at a time would take 1,000 round trips."""
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=1 << 20, bulk_bytes_max=1 << 20))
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
    group = ManualGroup(3)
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
    group = ManualGroup(3)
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
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=1_024, inflight_max=4))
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
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=1_024, bulk_bytes_max=10_000))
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
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=1_024, bulk_bytes_max=10_000))
    group.elect(M1)
    group.propose(M1, b"x" * 2_000)
    group.network.clear()
    for _ in range(2 * SETTINGS.election_ms // SETTINGS.heartbeat_ms):
        group.tick(M1, SETTINGS.heartbeat_ms)
        group.stabilize()
    assert all(engine.commit_index == 3 for engine in group.engines.values())


def test_unreachable_follower_gets_only_heartbeats_until_it_responds() -> None:
    """Otherwise appends would be built and dropped over and over."""
    group = ManualGroup(3)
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
    group = ManualGroup(3, replace(SETTINGS, inflight_max=2, append_bytes_max=1_024))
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
    group = ManualGroup(3, replace(SETTINGS, proposals_bytes_max=1_000, bulk_bytes_max=900))
    engine = group.elect(M1)
    with pytest.raises(NotLeader) as refusal:
        group.engines[M2].propose(b"x")
    assert refusal.value.fields["leader"] == "h1:1"
    with pytest.raises(RequestRefused):
        engine.propose(b"x" * 900)
    for _ in range(2):
        engine.propose(b"x" * 400)
    with pytest.raises(ClusterUnavailable):
        engine.propose(b"x" * 400)
    group.stabilize()
    engine.propose(b"x" * 400)


# --- corruption ---


def test_losing_acknowledged_entries_is_fatal() -> None:
    """The directory is most likely a stale copy, and the member must not vote with it."""
    group = ManualGroup(3)
    group.elect(M1)
    with pytest.raises(CorruptData, match="corrupted or rolled back"):
        group.restart(M2).step(M1, Heartbeat(2, 40))


def test_two_leaders_in_one_term_is_corruption() -> None:
    """This implies that a member voted twice, so it is safer to stop."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    with pytest.raises(CorruptData):
        engine.step(M2, Append(2, 1, 1, 1, ()))


def test_ack_beyond_leader_log_is_corruption() -> None:
    """This implies that the leader's log lost its tail."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    with pytest.raises(CorruptData):
        engine.step(M2, AppendReply(2, 50))


def test_former_leader_remembers_acknowledgements() -> None:
    """Otherwise a stale copy of a follower's disk could vote as soon as its leader stepped down."""
    group = ManualGroup(3)
    engine = group.elect(M1)
    assert engine.acknowledged_by(M2) == (2, 2)
    group.propose(M1, b"x")
    group.stabilize()
    engine.become_follower(None)
    assert engine.acknowledged_by(M2) == (2, 3)
    assert engine.acknowledged_by(MemberId("m9")) == (0, 0)


@pytest.mark.parametrize("compacted", [False, True])
def test_follower_reports_replication_lag(compacted: bool) -> None:
    """A member that restarts after a long outage must not count as ready immediately."""
    group = ManualGroup(3, replace(SETTINGS, append_bytes_max=40, snapshot_chunk_bytes=10))
    group.elect(M1)
    for _ in range(30):
        group.propose(M1, b"x")
    group.stabilize({M1, M2})
    if compacted:
        group.compact(M1)
    group.network.clear()
    group.engines[M1].report_unreachable(M3)
    group.engines[M1].step(M3, HeartbeatReply(2))
    group.pump(M1)
    (first,) = group.network
    group.deliver(first)
    assert status_of(group.engines[M3]).behind == (30 if compacted else 29)
    group.stabilize()
    assert status_of(group.engines[M3]).behind == 0
