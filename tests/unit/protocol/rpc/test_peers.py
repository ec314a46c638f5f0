"""Tests for the links between masters: routing, dropped messages and callbacks."""

import asyncio
from typing import Any

import msgspec
import pytest

from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import connect
from jobrunner.protocol.rpc.peers import PeerLinks
from jobrunner.support.errors import Denied, SpecError
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.structs import ClusterSection
from tests.support.fakes.rpc import CLUSTER, SETTINGS, TOKEN, EchoRequest, Recorder, run, serving, until

A, B, C = (MemberId(letter * 32) for letter in "abc")


class Heard:
    """A recorder for the callbacks of PeerLinks."""

    def __init__(self) -> None:
        self.unreachable = list[MemberId]()
        self.lost = list[MemberId]()

    def links(self, **options: Any) -> PeerLinks:
        given: dict[str, Any] = {
            "member": A, "name": "master-0", "cluster_id": CLUSTER, "cluster_token": TOKEN, "settings": SETTINGS,
            "on_unreachable": self.unreachable.append, "on_lost": self.lost.append, "on_up": lambda member: None,
        }  # fmt: skip
        return PeerLinks(**(given | options))


def word(text: str, size: int = 0) -> bytes:
    return msgspec.msgpack.encode(EchoRequest(text, bytes(size)))


def linked(links: PeerLinks, member: MemberId) -> bool:
    """Return whether both connections are open locally. The remote end sees them slightly earlier."""
    link = links._links[member]
    return link.control.connection is not None and link.bulk.connection is not None


def roles(handler: Recorder) -> list[str]:
    return sorted(peer.role for peer in handler.opened)


def test_messages_use_requested_link_in_order() -> None:
    """A snapshot on the control link would delay heartbeats and trigger elections."""

    async def main() -> None:
        handler, heard = Recorder(), Heard()
        async with serving(handler, identity=B) as server:
            links = heard.links()
            links.set_members({A: "127.0.0.1:1", B: server.address})
            await until(lambda: linked(links, B) and roles(handler) == ["bulk", "master"])
            for number in range(100):
                links.send(B, word(str(number)), bulk=number % 2 == 1)
            await until(lambda: len(handler.pushed) == 100)
            for role, rest in (("master", 0), ("bulk", 1)):
                got = [message.text for peer, message in handler.pushed if peer.role == role]  # type: ignore[attr-defined]
                assert got == [str(number) for number in range(100) if number % 2 == rest]
            assert {(one.peer.identity, one.peer.name) for one in handler.opened} == {(A, "master-0")}
            assert not links.connected(A) and not heard.unreachable
            await links.close()

    run(main)


def test_dropped_message_is_reported_in_later_loop_iteration() -> None:
    """Raft must be notified, but not reentrantly."""

    async def main() -> None:
        heard = Heard()
        links = heard.links()
        links.set_members({B: "127.0.0.1:1"})
        for _ in range(10):
            links.send(B, word("x"), bulk=False)
            links.send(C, word("x"), bulk=True)
        assert heard.unreachable == []
        await until(lambda: heard.unreachable == [B, C])
        await links.close()

    run(main)


def test_peer_with_wrong_uuid_is_not_connected() -> None:
    """A directory recreated at the same address has lost its votes and must not pass for the old member."""

    async def main() -> None:
        handler, heard = Recorder(), Heard()
        async with serving(handler, identity=C) as server:
            links = heard.links()
            links.set_members({B: server.address})
            await until(lambda: links._links[B].control.failure is not None)
            assert C in str(links._links[B].control.failure)
            links.send(B, word("x"), bulk=False)
            await until(lambda: heard.unreachable == [B])
            assert not handler.opened and not links.connected(B)
            await links.close()

    run(main)


def test_lost_peer_is_reported_once_and_reconnected() -> None:
    """on_lost triggers an early election, so failover after a kill takes milliseconds."""

    async def main() -> None:
        handler, heard = Recorder(), Heard()
        async with serving(handler, identity=B) as server:
            address = server.address
            links = heard.links()
            links.set_members({B: address})
            await until(lambda: linked(links, B) and len(handler.opened) == 2)
            await server.stop()
        await until(lambda: heard.lost == [B])
        assert not links.connected(B)
        again = Recorder()
        async with serving(again, identity=B, port=int(address.rpartition(":")[2])):
            await until(lambda: roles(again) == ["bulk", "master"] and linked(links, B))
            links.send(B, word("welcome back"), bulk=False)
            await until(lambda: len(again.pushed) == 1)
            await links.close()
        assert heard.lost == [B]

    run(main)


def test_links_follow_added_removed_and_moved_members() -> None:

    async def main() -> None:
        old, new, third, heard = Recorder(), Recorder(), Recorder(), Heard()
        async with (
            serving(old, identity=B) as at_old,
            serving(new, identity=B) as at_new,
            serving(third, identity=C) as at_third,
        ):
            links = heard.links()
            links.set_members({B: at_old.address, C: at_third.address})
            await until(lambda: len(old.opened) == 2 and len(third.opened) == 2)
            links.set_members({B: at_new.address})
            await until(lambda: len(new.opened) == 2 and len(old.closed) == 2 and len(third.closed) == 2)
            links.set_members({B: at_new.address})
            await until(lambda: linked(links, B))
            links.send(B, word("x"), bulk=True)
            await until(lambda: len(new.pushed) == 1)
            assert len(new.opened) == 2 and heard.lost == []
            await links.close()

    run(main)


def test_stalled_bulk_link_is_bounded_and_spares_control_link() -> None:
    """A suspended follower's full bulk queue must not affect its control link or the leader's event loop."""

    async def main() -> None:
        heard = Heard()

        class Stuck(Recorder):
            def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
                super().on_push(peer, message)
                if peer.role == "bulk":
                    peer._transport.pause_reading()  # type: ignore[union-attr]

        handler = Stuck()
        async with serving(handler, identity=B) as server:
            links = heard.links()
            links.set_members({B: server.address})
            await until(lambda: linked(links, B) and len(handler.opened) == 2)
            sent = 0
            while not heard.unreachable:
                links.send(B, word("x", 60_000), bulk=True)
                sent += 1
                assert sent < 2_000, "the queue is unbounded"
                if sent % 10 == 0:
                    await asyncio.sleep(0)
            links.send(B, word("still fine"), bulk=False)
            await until(lambda: any(message == EchoRequest("still fine") for _, message in handler.pushed))
            with pytest.raises(SpecError):
                links.send(B, word("x", 70_000), bulk=True)
            await links.close()

    run(main)


def test_incoming_message_on_outgoing_link_is_rejected() -> None:
    """Each direction has its own connections, so there is no handler for such messages."""

    async def main() -> None:
        handler, heard = Recorder(), Heard()
        async with serving(handler, identity=B) as server:
            links = heard.links()
            links.set_members({B: server.address})
            await until(lambda: linked(links, B) and len(handler.opened) == 2)
            next(peer for peer in handler.opened if peer.role == "master").push(EchoRequest("psst"))
            await until(lambda: heard.lost == [B])
            await links.close()

    run(main)


@pytest.mark.parametrize("section", [ClusterSection(consensus="paxos"), ClusterSection(commit_quorum=2)])
def test_master_with_other_consensus_rules_is_rejected(section: ClusterSection) -> None:
    """Appends look the same in both protocols. Clients need not know the rules."""

    async def main() -> None:
        options: dict[str, Any] = {
            "cluster_id": CLUSTER, "cluster_token": TOKEN, "identity": A, "decode": bytes, "timeout_s": 60,
            "settings": msgspec.structs.replace(SETTINGS, cluster=section),
        }  # fmt: skip
        async with serving(Recorder(), identity=B) as server:
            for role in ("master", "bulk"):
                with pytest.raises(Denied, match=r"cluster\.consensus"):
                    await connect(server.address, role=role, **options)
            await (await connect(server.address, role="client", **options)).close()

    run(main)
