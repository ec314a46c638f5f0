"""Outgoing connections: the client handshake, HTTP downloads, and reconnection with backoff."""

import asyncio
import logging
import os
import random
import socket as sockets
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import aiohttp
import msgspec

from jobrunner.errors import Denied, JobrunnerError, Refused, Unavailable
from jobrunner.rpc.channel import PROTOCOL, Hello, Rejection, Role, Welcome
from jobrunner.rpc.connection import Connection, Peer, Wire
from jobrunner.rpc.tls import Certificates, certificates_of, client_context
from jobrunner.spec.settings import Settings
from jobrunner.system.clock import Clock

logger = logging.getLogger(__name__)

Decode = Callable[[bytes], msgspec.Struct]
OnPush = Callable[[Connection, msgspec.Struct], None]
OnRequest = Callable[[msgspec.Struct], Awaitable[msgspec.Struct]]
OnConnection = Callable[[Connection], None]

_CLOSE_S = 0.1  # Timeout for the closing handshake after a rejected frame.
_CHUNK_BYTES = 65_536

# Collects the HTTP responses during `ws_connect`. Only a request trace exposes aiohttp's transport publicly.
_upgrade_responses: ContextVar[list[aiohttp.ClientResponse]] = ContextVar("upgrade_responses")


class HttpSession(msgspec.Struct, frozen=True):
    """An HTTP client with the cluster token and optional TLS certificates. Must be closed after use."""

    client: aiohttp.ClientSession
    tls: bool

    def url(self, scheme: str, address: str, path: str) -> str:
        """Build a URL. `scheme` is "http" or "ws"."""
        return f"{scheme}{'s' if self.tls else ''}://{address}{path}"

    async def close(self) -> None:
        await self.client.close()


async def _collect_response(
    session: aiohttp.ClientSession, context: object, end: aiohttp.TraceRequestEndParams
) -> None:
    _upgrade_responses.get([]).append(end.response)


def new_session(cluster_token: str, certificates: Certificates | None = None) -> HttpSession:
    trace = aiohttp.TraceConfig()
    trace.on_request_end.append(_collect_response)
    client = aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {cluster_token}"},
        connector=aiohttp.TCPConnector(limit=0, ssl=client_context(certificates) if certificates else True),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None),
        trace_configs=[trace],
    )
    return HttpSession(client, certificates is not None)


class _Callbacks:
    """Handler for an outgoing connection. It rejects incoming requests unless `on_request` is set."""

    def __init__(
        self, decode: Decode, on_push: OnPush | None, on_request: OnRequest | None, on_close: OnConnection | None
    ) -> None:
        self._decode = decode
        self._on_push = on_push
        self._on_request = on_request
        self._on_close = on_close

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        return self._decode(body)

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        if self._on_request is None:
            raise Refused(f"{type(message).__name__}: this peer does not accept requests")
        return await self._on_request(message)

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        if self._on_push:
            self._on_push(peer, message)

    def on_open(self, peer: Connection) -> None:
        pass

    def on_close(self, peer: Connection) -> None:
        if self._on_close:
            self._on_close(peer)


async def connect(
    address: str,
    *,
    cluster_id: str,
    cluster_token: str = "",
    role: Role,
    identity: str = "",
    name: str = "",
    expects: str = "",
    reached_at: str = "",
    decode: Decode,
    on_push: OnPush | None = None,
    on_request: OnRequest | None = None,
    on_close: OnConnection | None = None,
    settings: Settings,
    timeout_s: float,
    session: HttpSession | None = None,
    clock: Clock | None = None,
) -> Connection:
    """Connect to the server at `address`. A background task serves the connection until it closes.

    `expects` is the required server identity, or "" for any. `reached_at` is this process's listen address. `session`
    (see `new_session`) can be shared and is left open; by default a private one is created with `cluster_token`.
    Nothing is received before the caller's next await.

    Raises Denied (wrong token, cluster, protocol or identity) or Unavailable (unreachable or timed out).
    """
    own_session = None
    if session is None:
        own_session = new_session(cluster_token, certificates_of(settings.cluster))
    consensus = settings.cluster.consensus, settings.cluster.commit_quorum
    hello = Hello(
        protocol=PROTOCOL,
        cluster_id=cluster_id,
        role=role,
        identity=identity,
        name=name,
        expects=expects,
        address=reached_at,
        consensus=consensus,
    )
    wire: Wire | None = None
    try:
        async with asyncio.timeout(timeout_s):
            wire = await _upgrade(session or own_session, address, settings)
            welcome = await _handshake(wire, hello, address)
    except BaseException as error:
        if wire is not None:
            wire.close()
        if own_session:
            await own_session.close()
        if isinstance(error, TimeoutError):
            raise Unavailable(f"{address} did not answer within {timeout_s:g} s", address=address) from None
        if isinstance(error, aiohttp.ClientError | OSError):
            text = f"{address} cannot be reached: {_reason(error)}"
            raise Unavailable(text, address=address, is_unresolved=_is_unresolved(error)) from None
        raise
    peer = Peer(welcome.role, welcome.identity, welcome.name, address)
    handler = _Callbacks(decode, on_push, on_request, on_close)
    connection = Connection(wire, peer, handler=handler, settings=settings, clock=clock)
    connection.start(own_session.close if own_session else None)
    return connection


async def _upgrade(session: HttpSession | None, address: str, settings: Settings) -> Wire:
    assert session is not None
    responses: list[aiohttp.ClientResponse] = []
    token = _upgrade_responses.set(responses)
    try:
        socket = await session.client.ws_connect(
            session.url("ws", address, "/rpc"),
            timeout=aiohttp.ClientWSTimeout(ws_close=_CLOSE_S),
            autoping=False,
            autoclose=False,
            compress=0,
            max_msg_size=settings.limits.frame_bytes_max + 1,  # aiohttp's limit is exclusive.
        )
    except aiohttp.WSServerHandshakeError as error:
        if error.status in (401, 403):
            what = "the server rejects this host name"
            if error.status == 401:
                what = "wrong token"
            raise Denied(f"{address}: {what}", address=address) from None
        raise Unavailable(f"{address} responded with HTTP status {error.status}", address=address) from None
    finally:
        _upgrade_responses.reset(token)
    response = responses[-1]
    assert response.connection is not None and response.connection.transport is not None
    return Wire(socket, response.connection.transport, response)


async def _handshake(wire: Wire, hello: Hello, address: str) -> Welcome:
    await wire.socket.send_bytes(msgspec.msgpack.encode(hello))
    try:
        data = await wire.receive()
    except Unavailable:
        raise Unavailable(f"{address} closed the connection", address=address) from None
    try:
        response: Welcome | Rejection = msgspec.msgpack.decode(data, type=Welcome | Rejection)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Denied(f"{address} does not speak protocol {PROTOCOL}: {error}", address=address) from None
    if isinstance(response, Rejection):
        if response.for_now:
            raise Unavailable(f"{address}: {response.reason}", address=address)
        raise Denied(f"{address}: {response.reason}", address=address)
    # A client configured with only addresses and a token has no cluster id. The accepted token is proof enough.
    if response.protocol != hello.protocol or hello.cluster_id not in ("", response.cluster_id):
        raise Denied(
            f"{address} belongs to cluster {response.cluster_id}, protocol {response.protocol}", address=address
        )
    if hello.expects and response.identity != hello.expects:
        raise Denied(f"{address} is {response.identity}, not {hello.expects}", address=address)
    return response


async def fetch(session: HttpSession, address: str, path: str, *, bytes_max: int, timeout_s: float) -> bytes:
    """Return the body of GET http://address/path. `session` carries the token (see `new_session`).

    Raises Unavailable (unreachable, truncated or server error), Denied, or Refused (not found, with a `status` field,
    or larger than `bytes_max`).
    """
    chunks: list[bytes] = []
    size = 0
    try:
        async with asyncio.timeout(timeout_s), session.client.get(session.url("http", address, path)) as response:
            if response.status in (401, 403):
                raise Denied(f"{address}: GET {path} is refused", address=address)
            if response.status >= 500:
                raise Unavailable(f"{address}: GET {path} returned status {response.status}", address=address)
            if response.status != 200:
                raise Refused(f"{address} has no {path}", address=address, status=response.status)
            async for chunk in response.content.iter_chunked(_CHUNK_BYTES):
                size += len(chunk)
                if size > bytes_max:
                    raise Refused(f"{address}: {path} is larger than {bytes_max} bytes", address=address)
                chunks.append(chunk)
    except TimeoutError:
        raise Unavailable(f"{address}: GET {path} took longer than {timeout_s:g} s", address=address) from None
    except (aiohttp.ClientError, OSError) as error:
        raise Unavailable(f"{address}: GET {path}: {_reason(error)}", address=address) from None
    return b"".join(chunks)


def _is_unresolved(error: Exception) -> bool:
    return isinstance(getattr(error, "os_error", error), sockets.gaierror)


def _reason(error: Exception) -> str:
    """Describe a connection error. aiohttp's own message misleadingly mentions SSL settings."""
    if isinstance(error, OSError) and _is_unresolved(error):
        return f"cannot resolve its name: {error.strerror}"
    number = None
    if isinstance(error, OSError):
        number = error.errno
    if number:
        return os.strerror(number)
    return str(error)


class Backoff:
    """Exponential backoff from `start_s` to `max_s`. Jitter shortens each delay by up to half."""

    def __init__(self, start_s: float, max_s: float, rng: random.Random) -> None:
        self._start_s = start_s
        self._max_s = max_s
        self._rng = rng
        self._next_s = start_s

    def pause_s(self) -> float:
        pause = self._next_s * self._rng.uniform(0.5, 1.0)
        self._next_s = min(self._next_s * 2, self._max_s)
        return pause

    def reset(self) -> None:
        self._next_s = self._start_s


class Dialer:
    """A connection that reconnects indefinitely. While `connection` is None, `failure` holds the reason.

    `on_up` is called before anything is received on a new connection. `on_down` is called once for every `on_up`.
    """

    def __init__(
        self,
        dial: Callable[[], Awaitable[Connection]],
        *,
        on_up: OnConnection,
        on_down: OnConnection,
        on_failure: Callable[[], object],
        backoff: Backoff,
        stable_s: float,
    ) -> None:
        self.connection: Connection | None = None
        self.failure: JobrunnerError | None = None
        self._dial = dial
        self._on_up = on_up
        self._on_down = on_down
        self._on_failure = on_failure
        self._backoff = backoff
        self._stable_s = stable_s  # A connection that lasts this long resets the backoff.
        self._loop = asyncio.get_running_loop()
        self._task = self._loop.create_task(self._keep_connected())

    async def stop(self) -> None:
        """Close the connection and stop reconnecting. `on_down` is not called."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        if self.connection is not None:
            self.connection.abort("stopped")
            self.connection = None

    async def _keep_connected(self) -> None:
        while True:
            try:
                connection = await self._dial()
            except JobrunnerError as error:
                if self.failure is None or str(error) != str(self.failure):
                    if isinstance(error, Denied):
                        level = logging.WARNING
                    elif error.fields.get("is_unresolved"):
                        level = logging.INFO
                    else:
                        level = logging.DEBUG
                    logger.log(level, "%s", error)
                self.failure = error
                self._call_owner(self._on_failure)
            else:
                await self._serve_until_lost(connection)
            await asyncio.sleep(self._backoff.pause_s())

    async def _serve_until_lost(self, connection: Connection) -> None:
        since = self._loop.time()
        self.connection = connection
        self.failure = None
        self._call_owner(self._on_up, connection)
        await connection.closed.wait()
        self.connection = None
        self.failure = Unavailable(f"the connection to {connection.peer} was lost")
        self._call_owner(self._on_down, connection)
        if self._loop.time() - since >= self._stable_s:
            self._backoff.reset()

    def _call_owner(self, callback: Callable[..., object], *arguments: Connection) -> None:
        try:
            callback(*arguments)
        except Exception:
            logger.exception("a callback of a link failed")
