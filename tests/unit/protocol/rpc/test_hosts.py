"""Tests for connections to hosts that are known by name."""

import asyncio
import socket
import threading
from typing import Any

import pytest

from jobrunner.protocol.rpc import hosts
from jobrunner.protocol.rpc.address import split_address
from jobrunner.support.errors import ClusterUnavailable
from tests.support.fakes.rpc import Recorder, dial, outcome, run, serving


class NameServer:
    """Gives `localhost` the listed addresses, once `answers` is set."""

    def __init__(self) -> None:
        self.addresses = ["127.0.0.1"]
        self.answers = threading.Event()
        self.answers.set()
        self.lookups = 0
        self._real = socket.getaddrinfo

    def getaddrinfo(self, host: str, *arguments: Any, **options: Any) -> list[Any]:
        if host != "localhost":
            return self._real(host, *arguments, **options)
        self.lookups += 1
        self.answers.wait(60)
        if not self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [entry for address in self.addresses for entry in self._real(address, *arguments, **options)]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> NameServer:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(hosts, "_lookups", {})
    return server


def by_name(address: str) -> str:
    return f"localhost:{split_address(address)[1]}"


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_retries_share_one_slow_lookup(names: NameServer, loop: str) -> None:
    async def main() -> None:
        async with serving(Recorder()) as server:
            names.answers.clear()
            for _ in range(3):
                assert isinstance(await outcome(dial(by_name(server.address), timeout_s=0.01)), ClusterUnavailable)
            names.answers.set()
            await (await dial(by_name(server.address))).close()
            assert names.lookups == 1

    run(main, loop=loop)


def test_failed_and_old_lookups_are_repeated(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosts, "_CACHE_S", 0.0)

    async def main() -> None:
        async with serving(Recorder()) as server:
            for addresses, problem in (([], "cannot resolve its name"), (["::1"], "cannot be reached")):
                names.addresses = addresses
                assert problem in str(await outcome(dial(by_name(server.address))))
            names.addresses = ["::1", "127.0.0.1"]
            await (await dial(by_name(server.address))).close()

    run(main)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_silent_address_does_not_hide_the_next(names: NameServer, monkeypatch: pytest.MonkeyPatch, loop: str) -> None:
    names.addresses = ["192.0.2.1", "127.0.0.1"]
    monkeypatch.setattr(hosts, "_NEXT_ADDRESS_S", 0.01)
    open_connection = asyncio.open_connection

    async def main() -> None:
        abandoned = asyncio.Event()

        async def open_unless_silent(host: str, port: int, **options: Any) -> hosts.Stream:
            if host == "192.0.2.1":
                try:
                    await asyncio.Future()
                finally:
                    abandoned.set()
            return await open_connection(host, port, **options)

        monkeypatch.setattr(asyncio, "open_connection", open_unless_silent)
        async with serving(Recorder()) as server:
            await (await dial(by_name(server.address))).close()
            await abandoned.wait()

    run(main, loop=loop)


def test_address_is_looked_up_again_after_a_failed_connection(names: NameServer) -> None:
    async def main() -> None:
        async with serving(Recorder()) as server:
            names.addresses = ["::1"]
            assert isinstance(await outcome(dial(by_name(server.address))), ClusterUnavailable)
            names.addresses = ["127.0.0.1"]
            await (await dial(by_name(server.address))).close()

    run(main)
