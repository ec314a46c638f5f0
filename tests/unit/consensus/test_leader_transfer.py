"""Tests for linearizable reads and leadership transfer, on the engine and on drivers with real directories."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import RoleName
from jobrunner.consensus.core.messages import Heartbeat, HeartbeatReply, TimeoutNow, encode_message
from jobrunner.consensus.core.roles import Leader, ReadIndexQueue, ReadState
from jobrunner.support.errors import ClusterUnavailable, NotLeader, OutcomeUnknown, RequestRefused
from jobrunner.support.ids import MemberId
from tests.support.consensus.drivers import LONG_TIMEOUTS, SETTINGS, Group, add, play, until
from tests.support.consensus.group import ManualGroup

M1, M2, M3 = MemberId("m1"), MemberId("m2"), MemberId("m3")


def test_reads_arriving_during_round_share_next_round() -> None:
    """One round per read would cause a heartbeat storm under load."""
    reads = ReadIndexQueue()
    reads.add(1)
    assert reads.begin_round(5) and reads.round == 1
    reads.add(2)
    reads.add(3)
    assert not reads.begin_round(6)
    assert reads.confirmed(1) == [ReadState(1, 5)]
    assert reads.begin_round(7) and reads.confirmed(1) == []
    assert reads.confirmed(2) == [ReadState(2, 7), ReadState(3, 7)]
    assert not reads.begin_round(8)


def test_heartbeat_starts_new_round_while_one_is_pending() -> None:
    """Otherwise a lost reply would block all later reads."""
    reads = ReadIndexQueue()
    reads.add(1)
    assert reads.begin_round(5)
    reads.add(2)
    assert reads.begin_round(6, at_heartbeat=True)
    assert reads.confirmed(2) == [ReadState(1, 5), ReadState(2, 6)]


def test_pending_read_is_dropped_when_leadership_ends(protocol: type[Engine]) -> None:
    """If the same member confirmed it in a later term, the read would use a stale commit index."""
    group = ManualGroup(3, protocol=protocol)
    engine = group.elect(M1)
    engine.read()
    engine.ready()
    engine.become_follower(None)
    engine.step(M2, HeartbeatReply(engine.term, 1))
    assert not engine.ready().reads


def test_timeout_now_from_non_leader_is_ignored(protocol: type[Engine]) -> None:
    """Otherwise a faulty peer could trigger elections at will."""
    group = ManualGroup(3, protocol=protocol)
    group.elect(M1)
    engine = group.engines[M2]
    engine.step(M3, TimeoutNow(engine.term))
    group.stabilize()
    assert engine.leader == M1


def test_transfer_can_be_retargeted_and_aborts_on_disconnect(protocol: type[Engine]) -> None:
    """Proposals must not wait for a member that is gone."""
    group = ManualGroup(3, protocol=protocol)
    engine = group.elect(M1)
    group.propose(M1, b"waits")
    assert engine.transfer(M2) == M2
    assert engine.transfer(M3) == M3 and engine.transferring == M3
    engine.peer_disconnected(M3)
    assert engine.transferring is None
    group.propose(M1, b"taken")
    with pytest.raises(RequestRefused):
        engine.transfer(MemberId("m9"))


def test_transfer_to_unresponsive_member_is_rejected(protocol: type[Engine]) -> None:
    """Writes would stall for an election timeout, or for a minute if the client retries."""
    engine = ManualGroup(3, protocol=protocol).elect(M1)
    for _ in range(2 * engine.settings.election_ms // engine.settings.heartbeat_ms + 1):
        engine.tick(engine.settings.heartbeat_ms)
        engine.step(M2, HeartbeatReply(engine.term))
    with pytest.raises(RequestRefused, match="does not respond"):
        engine.transfer(M3)
    engine.propose(b"taken")
    assert engine.transfer(M2) == M2


def test_unreachable_member_is_not_chosen_as_successor(protocol: type[Engine]) -> None:
    """The transfer would time out although another member could take over."""
    group = ManualGroup(3, protocol=protocol)
    engine = group.elect(M1)
    group.propose(M1, b"known to all")
    group.stabilize()
    engine.report_unreachable(M3)
    assert engine.transfer() == M2


def test_transfer_bypasses_leader_stickiness(protocol: type[Engine]) -> None:
    """Otherwise voters would reject every transfer for an election timeout."""
    group = ManualGroup(3, protocol=protocol)
    engine = group.elect(M1)
    engine.transfer(M3)
    group.stabilize()
    assert isinstance(group.engines[M3].role, Leader)
    assert not group.sent(Heartbeat, M3)


def test_read_barrier_sees_earlier_acknowledged_writes(protocol: type[Engine], tmp_path: Path) -> None:
    """A stale status after an acknowledged submission would look like a lost job."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        for number in range(1, 20):
            await leader.propose(add(1))
            await asyncio.gather(*(leader.read_barrier() for _ in range(5)))
            assert group.machines[leader.member].total == number
        other = next(driver for driver in group.drivers.values() if driver is not leader)
        with pytest.raises(NotLeader):
            await other.read_barrier()

    play(protocol, tmp_path, 3, body)


def test_partitioned_leader_serves_no_reads(protocol: type[Engine], tmp_path: Path) -> None:
    """The others may have elected a new leader and accepted writes."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        await leader.read_barrier()
        group.cut.add(leader.member)
        with pytest.raises(NotLeader):
            await leader.read_barrier()
        group.cut.clear()

    play(protocol, tmp_path, 3, body)


def test_single_member_serves_reads_and_rejects_transfer(protocol: type[Engine], tmp_path: Path) -> None:
    """An embedded cluster may have a single member."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        await leader.read_barrier()
        with pytest.raises(RequestRefused):
            await leader.transfer()
        waiting = asyncio.ensure_future(leader.read_barrier())
        await asyncio.sleep(0)
        await leader.stop()
        outcome = (await asyncio.gather(waiting, return_exceptions=True))[0]
        assert outcome is None or isinstance(outcome, ClusterUnavailable)

    play(protocol, tmp_path, 1, body)


def test_transfers_under_load_lose_no_acknowledged_proposal(protocol: type[Engine], tmp_path: Path) -> None:
    """Proposals accepted before a transfer complete first. Those that arrive during it are rejected, not lost."""

    async def body(group: Group) -> None:
        done, unknown = 0, []

        async def client() -> None:
            nonlocal done
            while done < 120:
                for driver in list(group.drivers.values()):
                    if driver.status().role is RoleName.LEADER:
                        try:
                            await driver.propose(add(1))
                        except OutcomeUnknown:
                            unknown.append(done)
                        except NotLeader, ClusterUnavailable:
                            pass
                        else:
                            done += 1
                await asyncio.sleep(0.001)

        clients = [asyncio.ensure_future(client()) for _ in range(3)]
        for turn in range(6):
            leader = await group.leader()
            target = MemberId(f"m{turn % 3 + 1}")
            if target != leader.member:
                assert await leader.transfer(target) == target
        await asyncio.gather(*clients)
        leader = await group.leader()
        await leader.read_barrier()
        assert group.machines[leader.member].total == done and not unknown

    play(protocol, tmp_path, 3, body, LONG_TIMEOUTS)


def test_transfer_to_partitioned_member_times_out(protocol: type[Engine], tmp_path: Path) -> None:
    """The leader must resume accepting proposals."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        target = next(member for member in group.drivers if member != leader.member)
        await leader.propose(add(1))

        group.cut.add(target)
        proposing = asyncio.ensure_future(leader.propose(add(2)))
        await asyncio.sleep(0)
        await asyncio.sleep(0)

        with (
            mock.patch.object(asyncio, "timeout", wraps=asyncio.timeout) as timeout,
            pytest.raises(ClusterUnavailable, match="did not take over in time"),
        ):
            await leader.transfer(target)
        timeout.assert_called_once()
        (timeout_s,) = timeout.call_args.args
        assert timeout_s < 20 * SETTINGS.election_ms / 1000
        await proposing

        # The engine does not count pauses of the process, so it may give up later than the caller.
        await until(lambda: leader._engine.transferring is None)
        group.cut.clear()
        await until(lambda: leader.status().role is RoleName.LEADER or None)
        await leader.propose(add(3))

    play(protocol, tmp_path, 3, body)


def test_transfer_fails_on_target_disconnect_after_leader_steps_down(protocol: type[Engine], tmp_path: Path) -> None:
    """Otherwise masters that shut down together would wait seconds for a candidate that has already exited."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        await leader.propose(add(1))
        target = next(member for member in group.drivers if member != leader.member)
        group.cut.add(target)
        handing = asyncio.ensure_future(leader.transfer(target))
        await asyncio.sleep(0)
        term = leader.status().epoch + 1
        leader.receive(target, encode_message(HeartbeatReply(term)))
        assert leader.status().role is RoleName.FOLLOWER and not handing.done()
        leader.peer_disconnected(target)
        with pytest.raises(ClusterUnavailable, match="is gone"):
            await handing
        group.cut.clear()

    play(protocol, tmp_path, 3, body)
