"""Shared fixtures for RPC tests on real sockets: messages, a handler, a server and a polling helper."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import msgspec
import uvloop

from jobrunner.protocol.rpc.channel import Hello
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import ClusterSession, connect, open_wire
from jobrunner.protocol.rpc.server import RpcServer
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.settings.structs import LimitsSection, SessionSection, Settings

CLUSTER = "c" * 32
TOKEN = "the-token"
MEMBER = "a" * 32


class EchoRequest(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    text: str
    data: bytes = b""


class EchoResponse(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    text: str
    data: bytes = b""


class LeaderPush(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    epoch: int
    address: str


_decoder = msgspec.msgpack.Decoder(EchoRequest | EchoResponse | LeaderPush)
decode: Callable[[bytes], msgspec.Struct] = _decoder.decode

SETTINGS = Settings(
    limits=LimitsSection(call_timeout_ms=3_000, connect_timeout_ms=5_000),
    session=SessionSection(beacon_ms=20),
)


class Recorder:
    """A handler that responds with the uppercased request and records all events."""

    def __init__(self) -> None:
        self.opened: list[Connection] = []
        self.closed: list[Connection] = []
        self.pushed: list[tuple[Connection, msgspec.Struct]] = []
        self.asked: list[str] = []
        self.cancelled: list[str] = []
        self.gate = asyncio.Event()  # The response to "wait" is delayed until this is set.

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        return decode(body)

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        assert isinstance(message, EchoRequest)
        self.asked.append(message.text)
        if message.text == "wait":
            try:
                await self.gate.wait()
            except asyncio.CancelledError:
                self.cancelled.append(message.text)
                raise
        if message.text == "bug":
            raise ZeroDivisionError("a bug of the handler")
        if message.text == "large":
            return EchoResponse("large", bytes(100_000))
        if message.text == "fill":
            return EchoResponse("fill", bytes(60_000))
        return EchoResponse(message.text.upper(), message.data)

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        self.pushed.append((peer, message))

    def on_open(self, peer: Connection) -> None:
        self.opened.append(peer)

    def on_close(self, peer: Connection) -> None:
        self.closed.append(peer)


def run(main: Callable[[], Coroutine[Any, Any, None]], *, loop: str = "uvloop", timeout_s: float = 120) -> None:
    """Run a test's coroutine on a new loop."""

    async def limited() -> None:
        async with asyncio.timeout(timeout_s):
            await main()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop if loop == "uvloop" else None) as runner:
        runner.run(limited())


async def until(condition: Callable[[], object], timeout_s: float = 60) -> None:
    """Wait until `condition()` is true."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.002)


@contextlib.asynccontextmanager
async def serving(handler: Any, **options: Any) -> AsyncIterator[RpcServer]:
    """Run a server for `handler`."""
    port = options.pop("port", 0)
    given: dict[str, Any] = {"cluster_id": CLUSTER, "cluster_token": TOKEN, "settings": SETTINGS, "identity": MEMBER}
    server = RpcServer(handler=handler, **(given | options))
    await server.start(port=port)
    try:
        yield server
    finally:
        await server.stop()


async def dial(address: str, **options: Any) -> Connection:
    given: dict[str, Any] = {
        "cluster_id": CLUSTER, "cluster_token": TOKEN, "role": "client", "decode": decode, "settings": SETTINGS,
        "timeout_s": 5,
    }  # fmt: skip
    return await connect(address, **(given | options))


async def raw_wire(address: str, hello: Hello | bytes | None, token: str = TOKEN) -> Wire:
    """Present the token and send `hello`, without reading the response to it."""
    wire, _ = await open_wire(ClusterSession(token), address)
    if isinstance(hello, Hello):
        wire.send(msgspec.msgpack.encode(hello))
    elif hello is not None:
        wire.send(hello)
    return wire


async def frames_until_closed(wire: Wire) -> list[bytes]:
    """Read frames until the peer closes the connection."""
    frames = []
    with contextlib.suppress(OSError):
        while True:
            frames.append(await wire.receive(1 << 20))
    wire.close()
    return frames


async def outcome(call: Coroutine[Any, Any, Any]) -> JobrunnerError:
    """Return the error that `call` raises."""
    try:
        result = await call
    except JobrunnerError as error:
        return error
    raise AssertionError(f"expected an error, got {result}")
