"""Tests for the server over loopback sockets: handshakes, authorization, malformed frames and HTTP routes."""

import asyncio
import os
import pickle
import resource
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web

from jobrunner.protocol.rpc import transfer
from jobrunner.protocol.rpc.address import join_address, split_address
from jobrunner.protocol.rpc.channel import PROTOCOL, Hello, OpeningFrame, Push, Rejection, Welcome
from jobrunner.protocol.rpc.connection import RejectingHandler
from jobrunner.protocol.rpc.dialer import ClusterSession, fetch, open_wire
from jobrunner.protocol.rpc.server import RpcServer, bind
from jobrunner.support.errors import ClusterUnavailable, Denied, RequestRefused, SpecError
from tests.support.fakes.rpc import (
    CLUSTER,
    MEMBER,
    SETTINGS,
    TOKEN,
    EchoRequest,
    Recorder,
    dial,
    frames_until_closed,
    outcome,
    raw_wire,
    run,
    serving,
    until,
)

GOOD = {"Authorization": f"Bearer {TOKEN}"}


async def status_of(address: str, headers: dict[str, str], path: str = "/nothing") -> tuple[int, str]:
    async with aiohttp.ClientSession() as session:
        async with session.get(f"http://{address}{path}", headers=headers) as response:
            return response.status, await response.text()


def client_hello(**changes: Any) -> Hello:
    given = {"protocol": PROTOCOL, "cluster_id": CLUSTER, "role": "client", "identity": "", "name": "c"}
    return Hello(**(given | changes))


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_valid_handshake_is_accepted(loop: str) -> None:
    """Runs on both event loops, because uvloop is not available everywhere."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler, name="master-0") as server:
            connection = await dial(server.address, role="worker", identity="b" * 32, name="worker-1")
            assert (connection.role, connection.peer.identity, connection.peer.name) == ("master", MEMBER, "master-0")
            reply = await connection.call(EchoRequest("hello"), 5)
            assert reply.text == "HELLO"  # type: ignore[attr-defined]
            (peer,) = handler.opened
            assert (peer.role, peer.peer.identity, peer.peer.name) == ("worker", "b" * 32, "worker-1")
            await connection.close()
            await until(lambda: handler.closed == [peer] and not server.connections)

    run(main, loop=loop)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_disconnect_during_handshake_logs_no_traceback(caplog: pytest.LogCaptureFixture, loop: str) -> None:
    """Aborted connection attempts are harmless and must not fill a master's log."""
    frames = [msgspec.msgpack.encode(each) for each in (OpeningFrame(TOKEN, "localhost"), client_hello())]
    whole = b"".join(len(frame).to_bytes(4) + frame for frame in frames)

    async def main() -> None:
        async with serving(Recorder()) as server:
            for said in (*(whole[:end] for end in range(0, len(whole), 7)), whole, b"GET / HTTP/1.1\r\n"):
                _, writer = await asyncio.open_connection(*split_address(server.address))
                writer.write(said)
                writer.transport.abort()
            assert await status_of(server.address, {}) == (401, "")
            await (await dial(server.address)).close()

    run(main, loop=loop)
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


@pytest.mark.parametrize(
    "said", [b"\x00\xff\xff\xff", b"\x00\x00\x00\x00", b"\x00\x00\x10\x00" + b"\x91" * 4_096], ids=len
)
def test_malformed_opening_gets_no_response(caplog: pytest.LogCaptureFixture, said: bytes) -> None:
    async def main() -> None:
        async with serving(Recorder()) as server:
            reader, writer = await asyncio.open_connection(*split_address(server.address))
            writer.write(said)
            assert await reader.read() == b""
            writer.close()

    run(main)
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def test_every_path_requires_token_and_reveals_nothing() -> None:
    """A loopback port is open to every user of the machine."""

    async def main() -> None:
        server = RpcServer(cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=Recorder())

        async def blob(name: str) -> bytes:
            return b"secret"

        server.values["/blobs/"] = blob
        address = await server.start()
        for headers in (
            {},
            {"Authorization": "Bearer wrong"},
            {"Authorization": TOKEN},
            {"Authorization": "Bearer \xff"},
        ):
            for path in ("/blobs/x", "/nothing"):
                assert await status_of(address, headers, path) == (401, "")
        assert await status_of(address, GOOD, "/blobs/x") == (200, "secret")
        assert (await status_of(address, GOOD, "/nothing"))[0] == 404
        assert isinstance(await outcome(dial(address, cluster_token="wrong")), Denied)
        await server.stop()

    run(main)


def test_only_unregistered_paths_reach_front_end() -> None:
    """The front end's authorization must never expose an internal route."""

    async def frontend(request: web.Request) -> web.Response:
        return web.Response(text="page")

    async def blob(request: web.Request) -> web.Response:
        return web.Response(text="secret")

    async def main() -> None:
        server = RpcServer(cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=Recorder())
        server.load_routes = lambda: [web.get("/blobs/{hash}", blob)]
        server.frontend = frontend
        address = await server.start()
        for path in ("/", "/api/v1/jobs", "/blobs/x/y", "/blobs"):
            assert await status_of(address, {"Origin": "http://x"}, path) == (200, "page")
        for path in ("/blobs/x", "/blobs/x?y", "/%62lobs/x"):
            assert await status_of(address, {}, path) == (401, "")
        async with aiohttp.ClientSession() as session, session.post(f"http://{address}/blobs/x") as answer:
            assert answer.status == 401
        await server.stop()

    run(main)


def test_browser_requests_are_rejected() -> None:
    """Web pages can reach loopback ports. Origin reveals cross-site requests, and Host reveals DNS rebinding."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler, host_names=["master.example"]) as server:
            address = server.address
            port = address.rpartition(":")[2]
            assert (await status_of(address, GOOD | {"Origin": f"http://{address}"}))[0] == 403
            for host in ("evil.example", f"evil.example:{port}", "[::2]", "127.0.0.1.evil.example"):
                assert (await status_of(address, GOOD | {"Host": host}))[0] == 403, host
            for host in ("localhost", f"LOCALHOST:{port}", f"[::1]:{port}", "master.example", address):
                assert (await status_of(address, GOOD | {"Host": host}))[0] == 404, host
            assert not handler.opened

    run(main)


def test_client_without_cluster_id_is_accepted() -> None:
    """`--cluster ADDR --token-file FILE` provides no cluster id, and the token is proof enough."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            wire = await raw_wire(server.address, client_hello(cluster_id=""))
            welcome = msgspec.msgpack.decode(await wire.receive(1_000), type=Welcome)
            assert welcome.cluster_id
            wire.close()

    run(main)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"protocol": PROTOCOL + 1}, "protocol"),
        ({"cluster_id": "d" * 32}, "cluster"),
        ({"cluster_id": "", "role": "worker", "identity": "a" * 32}, "cluster"),
        ({"role": "king"}, "role"),
        ({"role": "master", "identity": ""}, "uuid"),
        ({"role": "worker", "identity": "../etc"}, "uuid"),
        ({"expects": "e" * 32}, "expect"),
        ({"name": "removed"}, "not a member"),
    ],
)
def test_invalid_handshake_is_rejected_with_reason(changes: dict[str, Any], reason: str) -> None:
    """A daemon with the wrong cluster, version or directory must exit rather than stay half connected."""

    async def main() -> None:
        handler = Recorder()

        def admit(hello: Hello) -> str:
            return "not a member" if hello.name == "removed" else ""

        async with serving(handler, admit=admit) as server:
            wire = await raw_wire(server.address, client_hello(**changes))
            (answer,) = await frames_until_closed(wire)
            assert reason in msgspec.msgpack.decode(answer, type=Rejection).reason
            assert not handler.opened and not server.connections

    run(main)


def test_wrong_cluster_identity_or_host_name_raises_denied() -> None:
    """A daemon exits on Denied, but would retry ClusterUnavailable forever."""

    async def main() -> None:
        async with serving(Recorder()) as server:
            for options in ({"cluster_id": "d" * 32}, {"expects": "e" * 32}, {"role": "worker", "identity": "x"}):
                assert isinstance(await outcome(dial(server.address, **options)), Denied)
            error = await outcome(dial(server.address.replace("127.0.0.1", "127.1")))
            assert isinstance(error, Denied) and "host name" in str(error)
        assert isinstance(await outcome(dial(server.address)), ClusterUnavailable)

    run(main)


def test_hello_with_unknown_fields_gets_protocol_error() -> None:
    """During an upgrade, a version mismatch must not look like a network failure."""

    async def main() -> None:
        async with serving(Recorder()) as server:
            fields = msgspec.to_builtins(client_hello(protocol=PROTOCOL + 1)) | {"type": "hello", "moon": "full"}
            wire = await raw_wire(server.address, msgspec.msgpack.encode(fields))
            assert "protocol" in msgspec.msgpack.decode(await wire.receive(1_000), type=Rejection).reason

    run(main)


def test_connection_without_handshake_times_out() -> None:
    """Otherwise each idle connection would hold a file descriptor forever."""

    async def main() -> None:
        settings = msgspec.structs.replace(
            SETTINGS, limits=msgspec.structs.replace(SETTINGS.limits, call_timeout_ms=100)
        )
        async with serving(Recorder(), settings=settings) as server:
            wire = await raw_wire(server.address, None)
            assert not await frames_until_closed(wire)

    run(main)


_WORD = msgspec.msgpack.encode(EchoRequest("x"))
_UNKNOWN = msgspec.msgpack.encode({"type": "Launch", "missiles": 3})

HOSTILE = {
    "random bytes": os.urandom(200),
    "empty": b"",
    "pickle": pickle.dumps({"__reduce__": os.system}),
    "envelope of unknown kind": b"\x91\x92\x63\x01",
    "unknown message": msgspec.msgpack.encode([Push(msgspec.Raw(_UNKNOWN))]),
    "pickle in a push": msgspec.msgpack.encode([[3, pickle.dumps(os.system)]]),
    "nested a million deep": b"\x91\x92\x03" + b"\x91" * 60_000 + b"\x01",
    "a list of four billion": b"\x91\x92\x03\xdd\xff\xff\xff\xff",
    "oversized": bytes(65_537),
    "far too large": bytes(20_000_000),
}


@pytest.mark.parametrize("what", HOSTILE)
def test_malformed_frame_closes_only_its_connection(what: str) -> None:
    """A faulty or malicious peer must not affect the process, other connections or memory usage."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            other = await dial(server.address)
            wire = await raw_wire(server.address, client_hello())
            await wire.receive(1_000)
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            wire.send(HOSTILE[what])
            await frames_until_closed(wire)
            await until(lambda: len(server.connections) == 1)
            assert (await other.call(EchoRequest("still here"), 5)).text == "STILL HERE"  # type: ignore[attr-defined]
            assert handler.asked == ["still here"] and not handler.pushed
            grown_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
            # Allow for the test's own copies of the frame.
            assert grown_kib < 65_536 + len(HOSTILE[what]) // 256
            await other.close()

    run(main)


def test_oversized_frame_is_rejected_by_its_header(caplog: pytest.LogCaptureFixture) -> None:
    """The server must not buffer the gigabyte that a peer announces."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            connection._transport.write((1 << 30).to_bytes(4))
            await until(lambda: handler.closed and connection.closed.is_set())

    run(main)
    assert "a frame is too large" in caplog.text


def test_fetch_distinguishes_refusals_from_transient_errors() -> None:
    """Server errors are transient; a missing or oversized blob is not."""

    async def main() -> None:
        async def blob(name: str) -> bytes | None:
            if name == "missing":
                return None
            if name == "broken":
                raise ClusterUnavailable("no leader")
            if name == "slow":
                await asyncio.sleep(20)
            return b"x" * 100_000

        server = RpcServer(cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=Recorder())
        server.values["/blobs/"] = blob
        address = await server.start()
        session, stranger = ClusterSession(TOKEN), ClusterSession("wrong")
        assert await fetch(session, address, "/blobs/x", bytes_max=100_000, timeout_s=60) == b"x" * 100_000
        for name, kind in (("missing", RequestRefused), ("broken", ClusterUnavailable)):
            error = await outcome(fetch(session, address, f"/blobs/{name}", bytes_max=10, timeout_s=60))
            assert type(error) is kind
        assert "larger" in str(await outcome(fetch(session, address, "/blobs/x", bytes_max=99_999, timeout_s=60)))
        assert "stalled" in str(await outcome(fetch(session, address, "/blobs/slow", bytes_max=9, timeout_s=0.05)))
        assert isinstance(await outcome(fetch(stranger, address, "/blobs/x", bytes_max=9, timeout_s=60)), Denied)
        await server.stop()
        assert type(await outcome(fetch(session, address, "/blobs/x", bytes_max=9, timeout_s=60))) is ClusterUnavailable
        await session.close()
        await stranger.close()

    run(main)


def test_client_connects_with_only_addresses_and_token() -> None:
    """The cluster id is stored in the cluster directory, which clients on other hosts do not have."""

    async def main() -> None:
        server = RpcServer(cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=Recorder())
        address = await server.start()
        connection = await dial(address, cluster_id="")
        await connection.close()
        error = await outcome(dial(address, cluster_id="f" * 32))
        assert isinstance(error, Denied)
        await server.stop()

    run(main)


def test_port_in_use_error_names_address() -> None:
    """The user gets exit status 2 instead of a traceback."""
    with bind("127.0.0.1", 0) as sock:
        sock.listen()
        port = sock.getsockname()[1]
        with pytest.raises(SpecError, match=f"cannot listen on 127.0.0.1:{port}"):
            bind("127.0.0.1", port)


def test_address_round_trip() -> None:
    """Without brackets, the last group of an IPv6 host would be parsed as the port."""
    for host, port in (("127.0.0.1", 80), ("::1", 8080), ("master-1.example", 7000)):
        assert split_address(join_address(host, port)) == (host, port)
    assert split_address("[::1]") == ("::1", 0) and split_address("h:x") == ("h", 0) and split_address("") == ("", 0)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_caller_that_stops_reading_a_value_is_disconnected(monkeypatch: pytest.MonkeyPatch, loop: str) -> None:
    """Otherwise a suspended `jobrunner backup` would hold a copy of the state in the leader's memory."""
    value = bytes(range(251)) * 100_000  # More than the kernel buffers.

    async def read_value(name: str) -> bytes:
        return value

    async def main() -> None:
        async with serving(Recorder()) as server:
            server.values["/large"] = read_value
            session = ClusterSession(TOKEN)
            assert await fetch(session, server.address, "/large", bytes_max=len(value), timeout_s=60) == value
            monkeypatch.setattr(transfer, "STALL_S", 0.01)
            wire, answer = await open_wire(session, server.address, "/large")
            await until(lambda: not server._listener._tasks)
            with pytest.raises(OSError):
                await wire.read(answer.size)
            wire.close()

    run(main, loop=loop)


def test_server_without_requests_refuses_a_call() -> None:
    async def main() -> None:
        async with serving(RejectingHandler()) as server:
            connection = await dial(server.address)
            with pytest.raises(RequestRefused, match="does not accept requests"):
                await connection.call(EchoRequest("hello"), 60)
            await connection.close()

    run(main)
