"""Tests for closing unauthenticated connections without locking out others, over loopback sockets."""

import asyncio
import contextlib
import os
import resource
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import aiohttp
import msgspec
import pytest

from jobrunner.cluster.certificates import make_certificates
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import RealFileSystem
from tests.support.fakes.rpc import SETTINGS, TOKEN, EchoRequest, Recorder, dial, run, serving, until

HEAD = b"GET /rpc HTTP/1.1\r\nHost: localhost\r\nX: "  # An incomplete request head.
LOOPS = pytest.mark.parametrize("loop", ["asyncio", "uvloop"])


def hurried(call_timeout_ms: int, settings: Settings = SETTINGS) -> Settings:
    limits = msgspec.structs.replace(settings.limits, call_timeout_ms=call_timeout_ms)
    return msgspec.structs.replace(settings, limits=limits)


@contextlib.contextmanager
def descriptors(limit: int) -> Iterator[None]:
    """Allow this many descriptors, in addition to those that the libraries of earlier tests have left open."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(limit + len(os.listdir("/dev/fd")), before[0]), before[1]))
    try:
        with mock.patch("jobrunner.protocol.rpc.listener.descriptor_limit", return_value=limit):
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def silent(address: str, said: bytes = b"") -> socket.socket:
    host, _, port = address.rpartition(":")
    stranger = socket.create_connection((host, int(port)))
    stranger.sendall(said)
    stranger.setblocking(False)
    return stranger


def is_closed(stranger: socket.socket) -> bool:
    try:
        return stranger.recv(1000) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def keep_open(strangers: list[socket.socket]) -> int:
    """Drop the sockets that the server has closed, and return how many remain."""
    for stranger in [each for each in strangers if is_closed(each)]:
        strangers.remove(stranger)
        stranger.close()
    return len(strangers)


@LOOPS
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_only_unauthenticated_connections_time_out(tmp_path: Path, loop: str, tls: bool) -> None:
    """With TLS, an idle connection stalls before HTTP even starts."""
    settings = hurried(500)
    if tls:
        made = make_certificates(tmp_path / "tls")
        section = msgspec.structs.replace(
            settings.cluster, tls_ca=str(made.ca), tls_cert=str(made.cert), tls_key=str(made.key)
        )
        settings = msgspec.structs.replace(settings, cluster=section)

    async def main() -> None:
        async with serving(Recorder(), settings=settings) as server:
            friend = await dial(server.address, settings=settings)
            strangers = [silent(server.address, said) for said in (b"", HEAD, b"\x16\x03\x01\x02\x00")]
            await until(lambda: all(is_closed(each) for each in strangers), timeout_s=10)
            assert (await friend.call(EchoRequest("still here"), 5)).text == "STILL HERE"  # type: ignore[attr-defined]
            await friend.close()

    run(main, loop=loop)


@LOOPS
def test_rejected_request_closes_connection(loop: str) -> None:
    """Otherwise one bad request would keep a connection open just like a valid token."""

    async def main() -> None:
        async with serving(Recorder()) as server:
            stranger = silent(server.address, b"GET /rpc HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await until(lambda: is_closed(stranger), timeout_s=1)

    run(main, loop=loop)


@LOOPS
def test_flood_of_idle_connections_does_not_block_clients(loop: str) -> None:
    """The oldest idle connections are evicted, so valid clients can connect and files can be opened."""

    async def main() -> None:
        async with serving(Recorder()) as server, aiohttp.ClientSession() as session:
            old = await dial(server.address)
            strangers: list[socket.socket] = []
            for _ in range(40):
                strangers.extend(silent(server.address, HEAD) for _ in range(4))
                await until(lambda: keep_open(strangers) <= 16)
                new = await dial(server.address)
                assert (await new.call(EchoRequest("in"), 5)).text == "IN"  # type: ignore[attr-defined]
                await new.close()
            url = f"http://{server.address}/rpc"
            async with session.get(url, headers={"Authorization": f"Bearer {TOKEN}"}) as response:
                assert response.status == 404
            assert (await old.call(EchoRequest("old"), 5)).text == "OLD"  # type: ignore[attr-defined]
            await old.close()

    with descriptors(256):
        run(main, loop=loop)


@LOOPS
def test_client_limit_reserves_descriptors_for_masters_and_workers(loop: str) -> None:
    """The cluster must keep working even with thousands of authenticated clients."""

    async def main() -> None:
        async with serving(Recorder()) as server:
            clients = [await dial(server.address) for _ in range(most)]
            with pytest.raises(ClusterUnavailable):
                await dial(server.address)
            worker = await dial(server.address, role="worker", identity="b" * 32)
            await clients.pop().close()
            await until(lambda: len(server.connections) == most)
            clients.append(await dial(server.address))
            for connection in (worker, *clients):
                await connection.close()

    most = 32
    import jobrunner.protocol.rpc.server as module

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "clients_max", lambda: most)
        run(main, loop=loop)


@LOOPS
def test_accept_resumes_after_descriptor_exhaustion(loop: str) -> None:
    """The loop must neither spin nor stop listening."""

    async def main() -> None:
        async with serving(Recorder(), settings=hurried(10_000)) as server:
            early = await dial(server.address)
            late = socket.socket()
            late.setblocking(False)
            taken = take_all()
            late.connect_ex(address_of(server.address))
            await asyncio.sleep(0.05)
            for each in taken:
                each.close()
            new = await dial(server.address)
            assert (await new.call(EchoRequest("in"), 5)).text == "IN"  # type: ignore[attr-defined]
            for connection in (early, new):
                await connection.close()
            late.close()

    with descriptors(200):
        run(main, loop=loop)


def address_of(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


def take_all() -> list[socket.socket]:
    taken = []
    with contextlib.suppress(OSError):
        while True:
            taken.append(socket.socket())
    return taken


def test_file_open_waits_for_free_descriptor(tmp_path: Path) -> None:
    """A master must not mistake "too many open files" for a disk failure and exit."""
    import threading

    opened: list[Callable[[], None]] = []
    with descriptors(200):
        taken = take_all()
        thread = threading.Thread(target=lambda: opened.append(RealFileSystem().create(str(tmp_path / "file")).close))
        thread.start()
        thread.join(0.2)
        assert not opened
        for each in taken:
            each.close()
        thread.join(10)
    assert len(opened) == 1
    opened[0]()
