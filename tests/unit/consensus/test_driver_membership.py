"""Tests for membership changes, using drivers with real directories."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings, MemberList, RoleName
from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.driver import Driver
from jobrunner.consensus.storage.store import init_store
from jobrunner.support.errors import ChangePending, MemberBehind, MemberRefused, NotLeader, QuorumAtRisk, RequestRefused
from jobrunner.support.ids import MemberId
from tests.support.consensus.drivers import SETTINGS, Group, add, play, until

M1, M2, M3, NEW = MemberId("m1"), MemberId("m2"), MemberId("m3"), MemberId("m4")
NEWCOMER = Member(NEW, 4, "h4:1")


async def join(group: Group, leader: Driver, member: Member = NEWCOMER) -> Driver:
    """Create a new member and add it as a learner."""
    init_store(
        str(group.directory / member.id), cluster_id="c", member=member.id, master_id=member.master_id, members=()
    )
    driver = await group.start(member.id)
    await leader.change_members(AddLearner(member))
    return driver


async def insist(change: Callable[[MemberId], Awaitable[MemberList]], member: MemberId) -> MemberList:
    """Retry a change until the learner has caught up and a quorum is responsive, as the admin tool does."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await change(member)
            except MemberBehind, QuorumAtRisk, ChangePending:
                await asyncio.sleep(0.01)


def ids(members: tuple[Member, ...]) -> set[MemberId]:
    return {member.id for member in members}


def test_dead_member_is_replaced_by_new_one(protocol: type[Engine], tmp_path: Path) -> None:
    """The group stays available while a learner is added and promoted and the dead member is removed."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        assert await leader.propose(add(1)) == 1
        dead = next(member.id for member in group.members if member.id != leader.member)
        await group.kill(dead)
        learner = await join(group, leader)
        await until(lambda: group.machines[NEW].total == 1 or None)
        assert learner.status().role is RoleName.LEARNER
        assert ids((await insist(leader.change_members, Promote(NEW))).voters) == {M1, M2, M3, NEW}
        assert ids((await insist(leader.change_members, Remove(dead))).voters) == {M1, M2, M3, NEW} - {dead}
        assert await leader.propose(add(1)) == 2
        await until(lambda: learner.status().role is RoleName.FOLLOWER or None)
        await group.kill(leader.member)
        assert await (await group.leader()).propose(add(1)) == 3
        assert not group.fatal

    play(protocol, tmp_path, 3, body)


def test_new_learner_receives_snapshot_from_idle_leader(protocol: type[Engine], tmp_path: Path) -> None:
    """openraft#1828: replication must start even if there are no new entries."""
    settings = ConsensusSettings(heartbeat_ms=20, election_ms=150, snapshot_entries=10, trailing_entries=0)

    async def run() -> None:
        group = Group(tmp_path, 1, settings, protocol)
        try:
            leader = await group.start(M1, campaign=True)
            await group.leader()
            for _ in range(50):
                await leader.propose(add(1))
            await until(lambda: leader._engine.log.first_index > 20 or None)
            await join(group, leader)
            await until(lambda: group.machines[NEW].total == 50 or None)
            await insist(leader.change_members, Promote(NEW))
            await group.kill(NEW)
            await group.start(NEW)
            await until(lambda: group.machines[NEW].total == 50 or None)
            assert ids(group.drivers[NEW].status().members.voters) == {M1, NEW}
            assert not group.fatal
        finally:
            for driver in group.drivers.values():
                await driver.stop()

    asyncio.run(run())


def test_leader_removing_itself_hands_over_immediately(protocol: type[Engine], tmp_path: Path) -> None:
    """Under load, no acknowledged write is lost, and the removed member does not disrupt the term afterwards."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        await leader.propose(add(1))
        after = await insist(leader.change_members, Remove(leader.member))
        assert leader.member not in ids(after.voters)
        successor = await group.leader()
        assert successor is not leader
        epoch = successor.status().epoch
        assert await successor.propose(add(1)) == 2
        await asyncio.sleep(4 * SETTINGS.election_ms / 1000)
        assert (await group.leader()) is successor and successor.status().epoch == epoch
        with pytest.raises(NotLeader):
            await leader.propose(add(1))

    play(protocol, tmp_path, 3, body)


def test_invalid_membership_changes_are_rejected(protocol: type[Engine], tmp_path: Path) -> None:
    """Each case has its own error, so that tools can suggest a fix."""

    async def body(group: Group) -> None:
        leader = await group.leader()
        follower = next(driver for driver in group.drivers.values() if driver is not leader)
        with pytest.raises(NotLeader):
            await follower.change_members(Remove(M1))
        with pytest.raises(MemberRefused, match="already a member"):
            await leader.change_members(AddLearner(group.members[0]))
        with pytest.raises(MemberRefused, match="not a member"):
            await leader.change_members(Remove(NEW))
        with pytest.raises(MemberRefused, match="already a voter"):
            await leader.change_members(Promote(M1))

        await leader.change_members(AddLearner(NEWCOMER))
        with pytest.raises(MemberBehind) as refusal:
            await leader.change_members(Promote(NEW))
        assert refusal.value.fields["index"] == 0
        with pytest.raises(RequestRefused, match="voting"):
            await leader.transfer(NEW)

        others = [member for member in group.drivers if member != leader.member]
        group.cut.add(others[0])
        await until(lambda: _silent(leader, others[0]) or None)
        with pytest.raises(QuorumAtRisk):
            await leader.change_members(Remove(others[1]))

    play(protocol, tmp_path, 3, body)


def _silent(leader: Driver, member: MemberId) -> bool:
    (follower,) = (one for one in leader.status().followers if one.member == member)
    return follower.silent_ms is None or follower.silent_ms > SETTINGS.election_ms
