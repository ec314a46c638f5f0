"""Tests for the driver: three members on one event loop, with real directories and an in-memory transport."""

import asyncio
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings, RoleName
from jobrunner.consensus.core.messages import Append, Entry, EntryKind, Heartbeat, encode_message
from jobrunner.consensus.driver import Driver
from jobrunner.consensus.storage.store import LogStore
from jobrunner.support.errors import ClusterUnavailable, NotLeader, OutcomeUnknown, RequestRefused, StorageFailed
from jobrunner.support.ids import MemberId
from jobrunner.support.system.clock import SystemClock
from tests.support.consensus.descriptions import describe
from tests.support.consensus.drivers import (
    LONG_TIMEOUTS,
    SETTINGS,
    Counter,
    Group,
    Link,
    add,
    play,
    until,
)


def test_new_group_elects_leader_immediately(protocol: type[Engine], tmp_path: Path) -> None:
    """Otherwise an embedded job would wait for an election timeout before starting."""

    async def body(group: Group) -> None:
        # The deadline is half the election timeout.
        assert (await group.leader()).member == "m1"

    play(protocol, tmp_path, 3, body, LONG_TIMEOUTS)


@pytest.mark.parametrize("count", [1, 3])
def test_proposals_are_applied_once_and_in_order_on_all_members(
    protocol: type[Engine], tmp_path: Path, count: int
) -> None:

    async def body(group: Group) -> None:
        leader = await group.leader()
        results = await asyncio.gather(*(leader.propose(add(1)) for _ in range(200)))
        assert results == list(range(1, 201))
        await until(lambda: all(machine.total == 200 for machine in group.machines.values()))

    play(protocol, tmp_path, count, body)


def test_error_returned_by_machine_reaches_only_its_proposer(protocol: type[Engine], tmp_path: Path) -> None:
    """A rejected command is not a failure of the group."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        good, bad = await asyncio.gather(leader.propose(add(1)), leader.propose(add(-1)), return_exceptions=True)
        assert good == 1 and isinstance(bad, ValueError)
        assert await leader.propose(add(1)) == 2

    play(protocol, tmp_path, 3, body)


def test_follower_rejects_proposal_with_leader_hint(protocol: type[Engine], tmp_path: Path) -> None:
    """The failure is definite, so the client can safely retry on the leader."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        follower = next(driver for driver in group.drivers.values() if driver is not leader)
        await until(lambda: follower.status().leader == leader.member or None)
        with pytest.raises(NotLeader) as refusal:
            await follower.propose(add(1))
        assert refusal.value.fields["leader"] == "h1:1"
        with pytest.raises(RequestRefused):
            await leader.propose(bytes(SETTINGS.bulk_bytes_max))

    play(protocol, tmp_path, 3, body)


def test_killed_leader_is_replaced_and_recovers_from_disk(protocol: type[Engine], tmp_path: Path) -> None:
    """Acknowledged entries survive both the failover and the restart."""

    async def body(group: Group) -> None:
        first = await group.leader()
        for number in (1, 2, 3):
            await first.propose(add(number))
        await group.kill(first.member)
        second = await group.leader()
        assert second.member != first.member
        assert await second.propose(add(4)) == 10
        await group.start(first.member)
        await until(lambda: group.machines[first.member].applied == [1, 2, 3, 4] or None)

    play(protocol, tmp_path, 3, body)


def test_leader_disconnect_triggers_early_election(protocol: type[Engine], tmp_path: Path) -> None:
    """Otherwise failover after a kill would take a full election timeout."""

    async def body(group: Group) -> None:
        group.settings = LONG_TIMEOUTS
        await (await group.leader()).propose(add(1))
        for member in [member.id for member in group.members]:
            await group.drivers.pop(member).stop()
        for member in group.members:
            await group.start(member.id, campaign=member.master_id == 1)
        leader = await group.leader()
        # Followers must know the leader to notice its loss.
        await leader.propose(add(1))
        await group.kill(leader.member)
        # The deadline is half the election timeout.
        assert (await group.leader()).member != leader.member

    play(protocol, tmp_path, 3, body)


def test_leader_without_quorum_returns_unknown_and_steps_down(protocol: type[Engine], tmp_path: Path) -> None:
    """Another leader may still commit the entry, so the failure is not definite."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        group.cut.add(leader.member)
        with pytest.raises(OutcomeUnknown):
            await leader.propose(add(5))
        assert leader.status().role is not RoleName.LEADER
        assert group.machines[leader.member].heard[-1][0] == "following"
        group.cut.clear()
        await (await group.leader()).propose(add(1))

    play(protocol, tmp_path, 3, body)


def test_invalid_message_is_rejected_without_effect(protocol: type[Engine], tmp_path: Path) -> None:
    """A peer with another version, or a port scanner, must not crash a master."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        for data in (b"", b"\xff" * 10, b"\x92\x63\x01", encode_message(Heartbeat(1, 0))[:-1]):
            with pytest.raises(RequestRefused):
                leader.receive(MemberId("m2"), data)
        assert await leader.propose(add(1)) == 1
        assert not group.fatal

    play(protocol, tmp_path, 3, body)


class BrokenStore(LogStore):
    broken = False

    def sync(self) -> None:
        if self.broken:
            raise StorageFailed("the disk is gone")
        super().sync()


def test_failed_sync_is_fatal_and_never_acknowledged(protocol: type[Engine], tmp_path: Path) -> None:
    """A retried sync could report lost data as durable."""

    async def run() -> None:
        group = Group(tmp_path, 1, SETTINGS, protocol)
        store = BrokenStore.open(str(tmp_path / "m1"), SETTINGS)
        assert isinstance(store, BrokenStore)
        driver = await group.start(MemberId("m1"), store=store)
        await group.leader()
        store.broken = True
        with pytest.raises(OutcomeUnknown):
            await driver.propose(add(1))
        with pytest.raises(ClusterUnavailable):
            await driver.propose(add(1))
        assert [type(error) for error in group.fatal] == [StorageFailed]
        assert group.machines[driver.member].total == 0
        await driver.stop()

    asyncio.run(run())


class Explosive(Counter):
    def apply(self, index: int, epoch: int, data: bytes) -> object:
        raise ZeroDivisionError


def test_exception_raised_by_machine_is_fatal(protocol: type[Engine], tmp_path: Path) -> None:
    """A member that skipped an entry would diverge from the others."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        leader._machine = Explosive()
        with pytest.raises(OutcomeUnknown):
            await leader.propose(add(1))
        assert [type(error) for error in group.fatal] == [ZeroDivisionError]

    play(protocol, tmp_path, 1, body)


class Instant(LogStore):
    """A store with instant syncs, which it records."""

    said: list[str]

    def sync(self) -> None:
        self.said.append("sync")


class Frozen(SystemClock):
    """A frozen clock, so that no sync appears slow."""

    now = staticmethod(lambda: 0.0)


def test_follower_acknowledges_before_applying(protocol: type[Engine], tmp_path: Path) -> None:
    """The acknowledgement is on the client's critical path; applying on a follower is not."""

    async def run() -> None:
        group = Group(tmp_path, 3)
        store = Instant.open(str(tmp_path / "m1"), SETTINGS)
        assert isinstance(store, Instant)
        said = store.said = []
        machine = Counter()
        machine.applied = said  # type: ignore[assignment]
        link = Link(group, MemberId("m1"))
        link.send = lambda to, message, bulk: said.append(describe(protocol.decode(message)))  # type: ignore[method-assign]
        driver = Driver(
            protocol=protocol,
            store=store, machine=machine, transport=link, settings=SETTINGS, clock=Frozen(), rng=random.Random(1),
            on_fatal=group.fatal.append, on_members=lambda _: None, on_completed=lambda: None,
        )  # fmt: skip

        await driver.start()
        for index in (2, 3):
            entry = Entry(index, 2, EntryKind.DATA, add(index))
            driver.receive(MemberId("m2"), encode_message(Append(2, index - 1, min(index - 1, 2), index - 1, (entry,))))
            await until(lambda last=index: f"AppendReply term=2 match={last}" in said)

        await until(lambda: 2 in said)
        assert said == ["sync", "AppendReply term=2 match=2", "sync", "AppendReply term=2 match=3", 2]
        await driver.stop()

    asyncio.run(run())


class JumpingClock(SystemClock):
    skipped = 0.0

    def now(self) -> float:
        return super().now() + self.skipped


def test_resumed_process_does_not_depose_live_leader(protocol: type[Engine], tmp_path: Path) -> None:
    """SIGSTOP, a laptop suspend or a long GC pause is not evidence that the leader failed."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        clock = JumpingClock()
        member = next(driver.member for driver in group.drivers.values() if driver is not leader)
        sleeper = group.drivers[member]
        sleeper._clock = clock
        await until(lambda: sleeper.status().leader == leader.member or None)
        epoch = leader.status().epoch
        for _ in range(5):
            clock.skipped += 100.0
            await leader.propose(add(1))
            await until(lambda: group.machines[member].total == leader.status().applied_index - 2 or None)
        assert sleeper.status().epoch == epoch and leader.status().role is RoleName.LEADER

    play(protocol, tmp_path, 3, body)


def test_stop_fails_pending_proposals(protocol: type[Engine], tmp_path: Path) -> None:
    """An unresolved future would hang its caller forever."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        waiting = [asyncio.ensure_future(leader.propose(add(1))) for _ in range(3)]
        await asyncio.sleep(0)
        await leader.stop()
        outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert all(
            isinstance(outcome, ClusterUnavailable) or outcome == place for place, outcome in enumerate(outcomes, 1)
        )

    play(protocol, tmp_path, 1, body)


def test_paused_member_is_stale_until_it_hears_from_the_group(
    protocol: type[Engine], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When it wakes, it still believes in the old leader."""

    async def body(group: Group) -> None:
        drivers = group.drivers.values()
        await until(lambda: all(driver.stale_s() < 100 for driver in drivers))
        group.cut |= set(group.drivers)
        now = SystemClock.now
        monkeypatch.setattr(SystemClock, "now", staticmethod(lambda: now() + 100))
        assert all(driver.stale_s() >= 100 for driver in drivers)
        group.cut.clear()
        await until(lambda: all(driver.stale_s() < 100 for driver in drivers))

    play(protocol, tmp_path, 3, body)


def test_failed_snapshot_write_is_fatal(
    protocol: type[Engine], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failure = StorageFailed("the disk is full")
    monkeypatch.setattr(LogStore, "save_snapshot", Mock(side_effect=failure))

    async def body(group: Group) -> None:
        await until(lambda: group.fatal or None)
        assert group.fatal == [failure]

    play(protocol, tmp_path, 1, body, ConsensusSettings(snapshot_entries=1))
