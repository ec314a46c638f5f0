"""Tests for `MasterClient` against three fake masters: leader discovery, failover and errors."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.server import RpcServer
from jobrunner.support.errors import ClusterUnavailable, Denied, NotLeader, OutcomeUnknown, RequestRefused, SpecError
from tests.support.fakes.rpc import (
    CLUSTER,
    MEMBER,
    SETTINGS,
    TOKEN,
    EchoRequest,
    EchoResponse,
    LeaderPush,
    Recorder,
    decode,
    outcome,
    run,
    until,
)


class FakeMaster(Recorder):
    """A master that serves requests if it is the group's leader, and otherwise returns a leader hint."""

    def __init__(self, group: "Group", number: int) -> None:
        super().__init__()
        self.group = group
        self.number = number
        self.address = ""
        self.believes: int | None = None  # The hinted master, or None for the actual leader.
        self.mute = False
        self.server: RpcServer | None = None

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        assert isinstance(message, EchoRequest)
        self.asked.append(message.text)
        if self.mute:
            await asyncio.sleep(3600)
        if message.text == "elected meanwhile" and self.group.leader < 0:
            self.group.lead(self.number, epoch=9)
            raise NotLeader("not yet", leader="")
        if self.number != self.group.leader:
            named = self.group.leader if self.believes is None else self.believes
            raise NotLeader("not me", leader=self.group.masters[named].address if named >= 0 else "")
        if message.text == "not yet" and self.asked.count("not yet") < 3:
            raise ClusterUnavailable("maps are missing")
        if message.text == "in doubt" and self.asked.count("in doubt") < 2:
            raise OutcomeUnknown("leadership lost while it was proposed")
        if message.text == "refuse":
            raise RequestRefused("a rule says no")
        if message.text == "wait":
            await self.gate.wait()
        return EchoResponse(f"{message.text} by {self.number}")

    async def start(self) -> None:
        port = int(self.address.rpartition(":")[2]) if self.address else 0
        self.server = RpcServer(
            cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=self, identity=MEMBER
        )

        async def blob(name: str) -> bytes | None:
            if name != f"h{self.number}":
                return None
            return f"of {self.number}".encode()

        self.server.values["/blobs/"] = blob
        self.address = await self.server.start(port=port)

    async def stop(self) -> None:
        """Stop abruptly, like kill -9."""
        assert self.server is not None
        for connection in list(self.server.connections):
            connection.abort()
        await self.server.stop()
        self.server = None

    def announce(self, epoch: int, address: str) -> None:
        for connection in self.opened:
            connection.push(LeaderPush(epoch, address))


class Group:
    def __init__(self) -> None:
        self.leader = -1
        self.masters = [FakeMaster(self, number) for number in range(3)]
        self.beating: asyncio.Task[None] | None = None

    @property
    def addresses(self) -> list[str]:
        return [master.address for master in self.masters]

    def lead(self, number: int, epoch: int) -> None:
        """Make a master the leader, and have all running masters announce it."""
        self.leader = number
        for master in self.masters:
            if master.server is not None:
                master.announce(epoch, self.masters[number].address)

    def beat(self, epoch: int) -> None:
        """Start sending the leader's beacons, except while it is muted."""

        async def beats() -> None:
            while True:
                leader = self.masters[self.leader]
                if not leader.mute:
                    leader.announce(epoch, leader.address)
                await asyncio.sleep(SETTINGS.session.beacon_ms / 1000)

        self.beating = asyncio.get_running_loop().create_task(beats())


@contextlib.asynccontextmanager
async def group() -> AsyncIterator[Group]:
    made = Group()
    for master in made.masters:
        await master.start()
    try:
        yield made
    finally:
        if made.beating:
            made.beating.cancel()
        for master in made.masters:
            if master.server is not None:
                await master.stop()


@contextlib.asynccontextmanager
async def client(addresses: list[str], **options: Any) -> AsyncIterator[MasterClient]:
    def on_push(connection: Connection, message: msgspec.Struct) -> None:
        assert isinstance(message, LeaderPush)
        masters.set_leader(message.epoch, message.address, source=connection)

    given: dict[str, Any] = {
        "cluster_id": CLUSTER, "cluster_token": TOKEN, "role": "client", "decode": decode, "on_push": on_push,
        "settings": SETTINGS,
    }  # fmt: skip
    masters = MasterClient(addresses, **(given | options))
    try:
        yield masters
    finally:
        await masters.close()


async def text(masters: MasterClient, word: str, **options: Any) -> str:
    reply = await masters.call(EchoRequest(word), **options)
    assert isinstance(reply, EchoResponse)
    return reply.text


def test_call_finds_leader_from_hints() -> None:
    """A new client knows only the seed addresses."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            masters.leader = 2
            for number in range(3):
                assert await text(asking, f"w{number}") == f"w{number} by 2"
            assert asking.leader_address == masters.addresses[2]
            await until(lambda: len(asking.connected) == 3)

    run(main)


def test_rejection_that_predates_election_is_ignored() -> None:
    """Workers call during the first election, so cluster startup would otherwise wait for the next beacon."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as calls:
            await until(lambda: len(calls.connected) == 3)
            answered = await text(calls, "elected meanwhile")
            assert answered == f"elected meanwhile by {masters.leader}"
            assert [len(each.asked) for each in masters.masters].count(0) == 2, "no other master should get a request"

    run(main)


def test_client_follows_membership_changes() -> None:
    """Otherwise a long-lived client would end up with only dead addresses."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses[:1]) as asking:
            first, second, third = masters.addresses
            asking.set_masters(5, [first, second])
            await until(lambda: asking.connected == [first, second])
            asking.set_masters(4, [third])  # From a lagging master.
            assert third not in asking._dialers
            asking.set_masters(7, [third])
            # Seed addresses stay connected.
            await until(lambda: asking.connected == [first, third])
            masters.leader = 2
            assert await text(asking, "x") == "x by 2"

    run(main)


def test_removal_announced_twice_does_not_fail_close() -> None:
    """Every master announces it, and their announcements may arrive together."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses[:1]) as asking:
            asking.set_masters(5, masters.addresses)
            for _ in range(2):
                asking.set_masters(6, masters.addresses[:2])
            await asking.close()

    run(main)


def test_announced_leader_is_used_and_stale_epoch_is_ignored() -> None:
    """An isolated former leader keeps announcing itself and must not attract calls."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(1, epoch=5)
            await until(lambda: asking.leader_epoch == 5)
            masters.masters[0].announce(4, masters.addresses[0])
            assert await text(asking, "x") == "x by 1"
            assert asking.leader_address == masters.addresses[1] and not masters.masters[0].asked
            masters.masters[1].announce(6, "")
            await until(lambda: asking.leader_address == "" and asking.leader_epoch == 6)

    run(main)


def test_disconnected_follower_does_not_clear_known_leader() -> None:
    """Otherwise calls would cycle through the masters although the leader is reachable."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(1, epoch=5)
            await until(lambda: asking.leader_epoch == 5)
            cut_off, leader = (asking.connection(address) for address in masters.addresses[:2])
            assert cut_off is not None and leader is not None
            asking.set_leader(5, "", source=cut_off)
            assert asking.leader_address == masters.addresses[1]
            asking.set_leader(5, "", source=leader)
            assert asking.leader_address == ""

    run(main)


def test_pending_calls_move_to_newly_announced_leader() -> None:
    """A suspended leader never responds, and waiting for the timeout would cost ten seconds per call."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=1)
            masters.masters[0].mute = True
            calls = [asyncio.ensure_future(text(asking, f"p{number}")) for number in range(20)]
            await until(lambda: len(masters.masters[0].asked) == 20)
            masters.lead(1, epoch=2)
            assert await asyncio.gather(*calls) == [f"p{number} by 1" for number in range(20)]

    run(main)


def test_call_survives_leader_crash_and_restart() -> None:
    """The same message is resent to the next leader, and then to the restarted one."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=1)
            waiting = asyncio.ensure_future(text(asking, "wait"))
            await until(lambda: masters.masters[0].asked == ["wait"])
            masters.masters[1].gate.set()
            await masters.masters[0].stop()
            masters.leader = 1
            assert await waiting == "wait by 1"
            await masters.masters[0].start()
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=3)
            assert await text(asking, "again") == "again by 0"

    run(main)


def test_silent_leader_is_abandoned_after_three_beacons() -> None:
    """SIGSTOP closes no connections, so the client must fail over before the call times out."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=1)
            masters.beat(epoch=1)
            assert await text(asking, "x") == "x by 0"
            masters.masters[0].mute = True
            call = asyncio.ensure_future(text(asking, "y"))
            await until(lambda: "y" in masters.masters[1].asked or "y" in masters.masters[2].asked)
            masters.leader = 2
            assert await call == "y by 2"

    run(main)


def test_leader_with_rare_beacons_is_not_abandoned() -> None:
    """In a large cluster the leader announces a longer interval, and is silent in between."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=1)
            assert await text(asking, "x") == "x by 0"
            leader = asking.connection(masters.addresses[0])
            assert leader is not None
            asking.set_leader(2, leader.address, 3_600_000, source=leader)
            waiting = asyncio.ensure_future(text(asking, "wait"))
            first = asking._tick
            await until(lambda: asking._tick > first + 8)
            assert masters.masters[0].asked.count("wait") == 1 and "wait" not in masters.masters[1].asked
            masters.masters[0].gate.set()
            assert await waiting == "wait by 0"

    run(main)


def test_slow_leader_with_beacons_is_not_abandoned() -> None:
    """A long poll must stay with a live leader."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            masters.lead(0, epoch=1)
            masters.beat(epoch=1)
            waiting = asyncio.ensure_future(text(asking, "wait"))
            await until(lambda: asking._tick > 15)
            assert masters.masters[0].asked == ["wait"] and not masters.masters[1].asked
            masters.masters[0].gate.set()
            assert await waiting == "wait by 0"

    run(main)


@pytest.mark.long
def test_circular_leader_hints_do_not_trap_call() -> None:
    """Hints are stale during an election. The call must still succeed, without a retry storm."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            for number, master in enumerate(masters.masters):
                master.believes = (number + 1) % 3
            call = asyncio.ensure_future(text(asking, "z"))
            await until(lambda: sum(len(master.asked) for master in masters.masters) >= 12)
            masters.leader = 1
            assert await call == "z by 1"
            assert sum(len(master.asked) for master in masters.masters) < 60

    run(main)


def test_unavailable_and_unknown_are_retried() -> None:
    """Both are transient: they come from a leader that has lost its epoch or is not ready yet."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            masters.leader = 0
            assert await text(asking, "not yet") == "not yet by 0"
            assert await text(asking, "in doubt") == "in doubt by 0"
            assert type(await outcome(text(asking, "in doubt", deadline_s=0))) is ClusterUnavailable

    run(main)


def test_refusals_and_oversized_messages_are_not_retried() -> None:

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            masters.leader = 0
            assert type(await outcome(text(asking, "refuse"))) is RequestRefused
            assert type(await outcome(asking.call(EchoRequest("x", bytes(100_000))))) is SpecError
            assert masters.masters[0].asked.count("refuse") == 1

    run(main)


def test_slow_handshake_is_reported_as_unreachable() -> None:
    """The deadline expires before the first connection attempt fails."""

    async def main() -> None:
        # The kernel accepts, but nothing responds.
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            async with client([address]) as asking:
                error = await outcome(text(asking, "x", deadline_s=0.05))
        assert type(error) is ClusterUnavailable and f"no master of {address} could be reached for 0.05 s" in str(error)

    run(main)


@pytest.mark.long
def test_unreachable_error_lists_addresses() -> None:
    """A call that was sent to an unresponsive leader fails with OutcomeUnknown rather than ClusterUnavailable."""

    async def main() -> None:
        async with group() as masters:
            addresses = masters.addresses
            for master in masters.masters:
                await master.stop()
            async with client(addresses) as asking:
                error = await outcome(text(asking, "x", deadline_s=0.1))
                assert type(error) is ClusterUnavailable
                assert f"no master of {', '.join(addresses)} could be reached for 0.1 s" in str(error)
                await masters.masters[0].start()
                masters.lead(0, epoch=1)
                masters.masters[0].mute = True
                await until(lambda: asking.connected)
                error = await outcome(text(asking, "x", deadline_s=1, timeout_s=0.05))
                assert type(error) is OutcomeUnknown and "may or may not" in str(error)

    run(main)


@pytest.mark.long
def test_missing_leader_is_unavailable_not_unknown() -> None:
    """Every master rejected the call, so it was definitely not executed."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            error = await outcome(text(asking, "x", deadline_s=1))
            assert type(error) is ClusterUnavailable and "responded as leader" in str(error)

    run(main)


def test_denial_by_all_masters_fails_immediately() -> None:
    """Retrying cannot fix a wrong token."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses, cluster_token="wrong") as asking:
            assert type(await outcome(text(asking, "x"))) is Denied
            with pytest.raises(Denied):
                await asking.wait_connected(5)

    run(main)


def test_client_connects_to_hinted_master() -> None:
    """A master added later is not among the seed addresses."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses[:1]) as asking:
            masters.leader = 2
            assert await text(asking, "x") == "x by 2"
            assert asking.connected == [masters.addresses[0], masters.addresses[2]]

    run(main)


def test_fetch_falls_back_to_master_that_has_blob() -> None:
    """A follower may not have applied the latest blob yet."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            await until(lambda: len(asking.connected) == 3)
            for number in range(3):
                assert await asking.fetch(f"/blobs/h{number}", bytes_max=100) == f"of {number}".encode()
            assert type(await outcome(asking.fetch("/blobs/none", bytes_max=100))) is RequestRefused

    run(main)


def test_close_fails_pending_calls() -> None:
    """An interrupted command must not hang until its connect timeout."""

    async def main() -> None:
        async with group() as masters, client(masters.addresses) as asking:
            masters.lead(0, epoch=1)
            call = asyncio.ensure_future(outcome(text(asking, "wait")))
            await until(lambda: masters.masters[0].asked)
            await asking.close()
            assert isinstance(await call, ClusterUnavailable)
            assert isinstance(await outcome(text(asking, "x")), ClusterUnavailable)

    run(main)
