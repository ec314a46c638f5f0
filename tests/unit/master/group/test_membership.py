"""The master roster and membership changes, tested in process against a fake Raft driver."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from jobrunner.consensus.core.interfaces import FollowerStatus, MemberList
from jobrunner.consensus.core.membership import AddLearner, Change, Promote
from jobrunner.consensus.core.messages import Member
from jobrunner.master.config import MasterConfig
from jobrunner.master.group.membership import GroupMembership, describe_replacement_time, find_replacement
from jobrunner.master.group.peers import Roster
from jobrunner.protocol.cluster import AddMaster, MasterList, MasterMember
from jobrunner.protocol.rpc.connection import Peer
from jobrunner.protocol.rpc.dialer import ClusterSession
from jobrunner.protocol.status import MasterInfo
from jobrunner.support.errors import ClusterUnavailable, MemberBehind, QuorumAtRisk, RequestRefused
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.structs import LimitsSection, RaftSection, Settings
from tests.support.fakes.rpc import TOKEN, Recorder, serving

A, B, C, D = (MemberId(letter * 32) for letter in "abcd")
SETTINGS = Settings(
    raft=RaftSection(heartbeat_ms=5, election_ms=60, replace_after_ms=1000),
    limits=LimitsSection(call_timeout_ms=240_000),
)


def member(id: MemberId, master_id: int) -> Member:
    return Member(id, master_id, f"127.0.0.1:{1000 + master_id}")


class FakeDriver:
    """The leader of A, B and C. Members in `silent` do not respond, and changes commit immediately."""

    def __init__(self) -> None:
        self.members = MemberList(1, True, (member(A, 0), member(B, 1), member(C, 2)))
        self.silent: set[MemberId] = set()
        self.behind: set[MemberId] = set()
        self.copying: set[MemberId] = set()

    async def info_of(self, id: MemberId) -> MasterInfo:
        is_copying = id in self.copying
        return MasterInfo(0, id, "", 1, "follower", 1, 1, 1, missing_blobs=int(is_copying), has_backlog=is_copying)

    def status(self) -> Any:
        others = [one.id for one in (*self.members.voters, *self.members.learners) if one.id != A]
        follows = tuple(
            FollowerStatus(id, 5_000 if id in self.silent else 0, id not in self.silent | self.behind) for id in others
        )
        return SimpleNamespace(members=self.members, followers=follows, leader=A)

    async def read_barrier(self) -> None:
        pass

    async def change_members(self, change: Change) -> MemberList:
        if isinstance(change, AddLearner):
            return self._become(learners=(*self.members.learners, change.member))
        if isinstance(change, Promote):
            return self._promote(change.member)
        return self._remove(change.member)

    def _promote(self, id: MemberId) -> MemberList:
        if id in self.behind:
            raise MemberBehind("behind", member=id)
        found = next(one for one in self.members.learners if one.id == id)
        rest = tuple(one for one in self.members.learners if one.id != id)
        return self._become(voters=(*self.members.voters, found), learners=rest)

    def _remove(self, id: MemberId) -> MemberList:
        voters = tuple(one for one in self.members.voters if one.id != id)
        return self._become(voters=voters, learners=tuple(one for one in self.members.learners if one.id != id))

    def _become(self, **parts: tuple[Member, ...]) -> MemberList:
        found = {"voters": self.members.voters, "learners": self.members.learners} | parts
        self.members = MemberList(self.members.index + 1, True, **found)
        return self.members


def play(scene: Callable[[GroupMembership, FakeDriver], Awaitable[None]]) -> None:
    async def main() -> None:
        driver = FakeDriver()
        changes = GroupMembership(
            config(),
            driver,
            require_leader=lambda: None,
            addresses=list,
            info_of=driver.info_of,
            on_fatal=lambda error: None,  # type: ignore[arg-type]
        )
        await scene(changes, driver)
        await changes.stop()

    asyncio.run(main())


def config() -> MasterConfig:
    places = {A: (0, "127.0.0.1:1000"), B: (1, "127.0.0.1:1001")}
    return MasterConfig("c", "t", Path("/nowhere"), 0, A, places, SETTINGS)


@pytest.mark.parametrize(
    ("address", "after_ms", "said"),
    [("a:1", 0, "when it has caught up"), ("b:1", 3000, "unreachable for 3 s"), ("b:1", 0, "masters add --replace 0")],
)
def test_joining_master_reports_how_it_will_replace_lost_one(address: str, after_ms: int, said: str) -> None:
    """Regression test: the message asked for a command even when the leader replaces the master automatically."""
    config = MasterConfig(
        "c", "t", Path("/d/master-0"), 0, A, {A: (0, "a:1")}, Settings(raft=RaftSection(replace_after_ms=after_ms))
    )
    assert said in describe_replacement_time(MasterMember(0, B, address, True), config)


def test_membership_change_is_idempotent() -> None:
    """The operator reruns the command after a lost response."""

    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        wanted = AddMaster(3, D, "127.0.0.1:1003")
        assert await changes.add(wanted) == await changes.add(wanted)
        assert await changes.promote(D) == await changes.promote(D)
        assert await changes.remove(D) == await changes.remove(D)
        assert driver.members.index == 4

    play(scene)


def test_master_id_has_one_learner_and_address_has_one_id() -> None:
    """Two directories that both claim to be the new master 1 must not both become voters."""

    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        await changes.add(AddMaster(1, D, "127.0.0.1:1001"))  # Replaces B at the same address.
        with pytest.raises(RequestRefused, match="has a learner"):
            await changes.add(AddMaster(1, MemberId("e" * 32), "127.0.0.1:1005"))
        with pytest.raises(RequestRefused, match="address of master 2"):
            await changes.add(AddMaster(4, MemberId("e" * 32), "127.0.0.1:1002"))

    play(scene)


def test_promotion_of_lagging_learner_is_retryable() -> None:
    """With a permanent rejection, a new master with a lot to catch up on would never become a voter."""

    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        await changes.add(AddMaster(3, D, "127.0.0.1:1003"))
        driver.behind.add(D)
        with pytest.raises(ClusterUnavailable):
            await changes.promote(D)
        driver.behind.clear()
        assert any(one.member == D and one.votes for one in (await changes.promote(D)).masters)

    play(scene)


def test_changes_wait_until_shipped_data_is_copied() -> None:
    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        await changes.add(AddMaster(3, D, "127.0.0.1:1003"))
        driver.copying = {C, D}
        with pytest.raises(ClusterUnavailable, match="still copying"):
            await changes.promote(D)
        # A learner's copies were never counted on.
        await changes.remove(D)
        with pytest.raises(ClusterUnavailable, match="yet to be copied"):
            await changes.remove(B)
        await changes.remove(C)

    play(scene)


def test_change_without_responsive_majority_is_rejected() -> None:
    """It could never commit, and would block any later change that might repair the group."""

    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        driver.silent.add(C)
        with pytest.raises(QuorumAtRisk, match="2 voters"):
            await changes.remove(B)
        await changes.remove(C)

    play(scene)


def test_only_unresponsive_voter_is_replaced_and_only_by_caught_up_learner() -> None:
    """A master that pauses for a second must not lose its membership."""
    driver = FakeDriver()
    driver.members = with_parts(driver.members, learners=(member(D, 2),))

    def found(led_s: float = 9.0) -> Any:
        return find_replacement(driver, RaftSection(replace_after_ms=2000), led_s=led_s)  # type: ignore[arg-type]

    assert found() is None
    driver.silent = {C}
    assert found() == (member(C, 2), member(D, 2))
    driver.behind = {D}
    assert found() is None
    driver.behind, driver.silent = set(), {B}
    # D has a different master id.
    assert found() is None


def with_parts(members: MemberList, **changes: Any) -> MemberList:
    from msgspec.structs import replace

    return replace(members, **changes)


class FakeLinks:
    def __init__(self) -> None:
        self.members: dict[MemberId, str] = {}

    def set_members(self, members: dict[MemberId, str]) -> None:
        self.members = dict(members)


def roster(http: ClusterSession | None = None) -> tuple[Roster, FakeLinks, list[MasterList], list[str]]:
    links, told, removed = FakeLinks(), list[MasterList](), list[str]()
    made = Roster(
        config(),
        links,
        http,
        on_change=told.append,
        on_removed=lambda: removed.append("removed"),  # type: ignore[arg-type]
    )
    return made, links, told, removed


def test_peer_links_follow_log_and_incoming_connections() -> None:
    """A joining master must be able to respond to a leader that it does not know yet."""
    made, links, told, _ = roster()
    made.link()
    assert set(links.members) == {A, B}
    stranger = Peer("master", C, "master-2", "127.0.0.1:55555", "127.0.0.1:1002")
    made.opened(stranger)
    made.opened(stranger)
    made.closed(stranger)
    assert links.members[C] == "127.0.0.1:1002"
    made.closed(stranger)
    assert C not in links.members
    made.on_members(MemberList(3, True, (member(A, 0), member(C, 2)), (member(D, 3),), (member(B, 1),)))
    assert set(links.members) == {A, B, C, D}
    assert [(one.member, one.votes) for one in told[0].masters] == [(A, True), (C, True), (D, False)]


def test_address_of_leader_missing_from_log_is_known() -> None:
    """Clients are redirected to the address that was known when this master started following."""
    made, *_ = roster()
    assert made.address_of(C) == ""
    made.opened(Peer("master", C, "master-2", "127.0.0.1:55555", "127.0.0.1:1002"))
    assert made.address_of(C) == "127.0.0.1:1002"


def test_slow_master_is_not_down_and_is_seen_to_recover(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each response takes longer than the leader waits for a master that it knows to be down."""
    monkeypatch.setattr("jobrunner.master.group.peers._KNOWN_DOWN_S", 0.001)
    own = MasterInfo(0, A, "", 10, "leader", 1, 1, 1)

    async def main() -> None:
        statuses: asyncio.Queue[int] = asyncio.Queue()

        async def respond(name: str) -> bytes:
            if await statuses.get() != 200:
                raise ClusterUnavailable("broken")
            return msgspec.json.encode(MasterInfo(1, B, "", 11, "follower", 1, 1, 1))

        async def query(status: int | None = None) -> tuple[str, int | None]:
            if status is not None:
                asyncio.get_running_loop().call_later(0.05, statuses.put_nowait, status)
            _, other = await made.infos(own)
            return other.role, other.pid

        made, *_ = roster(ClusterSession(TOKEN))
        async with asyncio.timeout(60), serving(Recorder()) as server:
            server.values["/member"] = respond
            made.on_members(MemberList(1, True, (member(A, 0), Member(B, 1, server.address))))
            assert await query(200) == ("follower", 11)
            assert await query(500) == ("down", 11)
            assert await query() == ("down", 11)  # Does not wait for the response.
            statuses.put_nowait(200)
            while made._infos[B].role == "down":
                await asyncio.sleep(0.005)
            assert await query(200) == ("follower", 11)
            await made.close()

    asyncio.run(main())


def test_uncommitted_change_is_not_announced() -> None:
    """If the change were rolled back, clients would have dropped addresses that are still valid."""
    made, _, told, _ = roster()
    made.on_members(MemberList(3, False, (member(A, 0),)))
    assert not told


def test_master_exits_when_removed_but_not_while_joining() -> None:
    """A joining master first replays configurations that do not include it."""
    made, _, _, removed = roster()
    made.on_members(MemberList(1, True, (member(B, 1),)))
    assert not removed
    made.on_members(MemberList(2, True, (member(B, 1),), (member(A, 0),)))
    made.on_members(MemberList(3, True, (member(B, 1),)))
    assert removed == ["removed"]


def test_new_learner_replaces_a_lost_one_at_its_address() -> None:
    async def scene(changes: GroupMembership, driver: FakeDriver) -> None:
        await changes.add(AddMaster(3, D, "127.0.0.1:1003"))
        await changes.add(AddMaster(3, "e" * 32, "127.0.0.1:1003"))
        assert [one.id for one in driver.members.learners] == ["e" * 32]

    play(scene)
