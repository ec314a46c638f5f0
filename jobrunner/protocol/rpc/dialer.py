"""Outgoing connections: the client handshake, fetching values, and reconnection with backoff."""

import asyncio
import contextlib
import logging
import os
import random
import socket as sockets
import ssl
from collections.abc import Awaitable, Callable, Iterator
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.channel import (
    FRAME_BYTES_MAX,
    OPENING_BYTES_MAX,
    PROTOCOL,
    BadFrame,
    Hello,
    OpeningFrame,
    OpeningResponse,
    Rejection,
    Role,
    Welcome,
)
from jobrunner.protocol.rpc.connection import Connection, Peer, RejectingHandler
from jobrunner.protocol.rpc.hosts import open_stream
from jobrunner.protocol.rpc.levels import MESSAGE_LEVEL
from jobrunner.protocol.rpc.tls import Certificates, client_certificates, client_context
from jobrunner.protocol.rpc.token_guard import TLS_ADVICE, PeerOfOtherUser, UntrustedPeer, check_transport
from jobrunner.protocol.rpc.tokens import claims_of
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, Denied, JobrunnerError, RequestRefused
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    import aiohttp

logger = logging.getLogger(__name__)

Decode = Callable[[bytes], msgspec.Struct]
OnPush = Callable[[Connection, msgspec.Struct], None]
OnConnection = Callable[[Connection], None]


class ClusterSession:
    """The credentials for a cluster's ports, and an HTTP client that uses them. Must be closed after use."""

    def __init__(self, cluster_token: str, certificates: Certificates | None = None) -> None:
        self.cluster_token = cluster_token
        self.context: ssl.SSLContext | None = None
        if certificates is not None:
            self.context = client_context(certificates)
        self._client: aiohttp.ClientSession | None = None

    @property
    def client(self) -> "aiohttp.ClientSession":
        if self._client is None:
            import aiohttp

            self._client = aiohttp.ClientSession(
                headers={"Authorization": f"Bearer {self.cluster_token}"},
                connector=self._new_connector(),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=None),
            )
        return self._client

    def _new_connector(self) -> "aiohttp.TCPConnector":
        import aiohttp

        if self.context is not None:
            return aiohttp.TCPConnector(limit=0, ssl=self.context)
        token = self.cluster_token

        class GuardedConnector(aiohttp.TCPConnector):
            """Checks the connection of every request, including retries and redirects."""

            async def connect(self, *args: Any, **options: Any) -> aiohttp.connector.Connection:
                connection = await super().connect(*args, **options)
                try:
                    check_transport(token, connection.transport)
                except OSError:
                    connection.close()
                    raise
                return connection

        return GuardedConnector(limit=0)

    def url(self, address: str, path: str) -> str:
        if self.context is None:
            return f"http://{address}{path}"
        return f"https://{address}{path}"

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()


class _Callbacks(RejectingHandler):
    """Handler for an outgoing connection. It rejects incoming requests."""

    def __init__(self, decode: Decode, on_push: OnPush | None) -> None:
        self._decode = decode
        self._on_push = on_push

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        return self._decode(body)

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        if self._on_push:
            self._on_push(peer, message)


async def connect(
    address: str,
    *,
    cluster_id: str,
    cluster_token: str,
    role: Role,
    identity: str = "",
    name: str = "",
    expects: str = "",
    listen_address: str = "",
    decode: Decode,
    on_push: OnPush | None = None,
    settings: Settings,
    timeout_s: float,
) -> Connection:
    """Connect to the server at `address`. A background task serves the connection until it closes.

    `expects` is the required server identity, or "" for any. `listen_address` is this process's listen address.
    Nothing is received before the caller's next await.

    Raises Denied (wrong token, cluster, protocol or identity) or ClusterUnavailable (unreachable or timed out).
    """
    session = ClusterSession(cluster_token, client_certificates(settings.cluster))
    consensus = settings.cluster.consensus, settings.cluster.commit_quorum
    hello = Hello(
        protocol=PROTOCOL,
        cluster_id=cluster_id,
        role=role,
        identity=identity,
        name=name,
        expects=expects,
        address=listen_address,
        consensus=consensus,
        level=MESSAGE_LEVEL,
    )

    try:
        async with asyncio.timeout(timeout_s):
            wire, _ = await open_wire(session, address)
            with _closed_on_error(wire, address):
                wire.send(msgspec.msgpack.encode(hello))
                welcome = _checked_welcome(await wire.receive(FRAME_BYTES_MAX), hello, address)
    except TimeoutError:
        raise ClusterUnavailable(f"{address} did not answer within {timeout_s:g} s", address=address) from None
    except ClusterUnavailable as error:
        # A user should get the remedy at once.
        if role == "client" and error.fields.get("is_other_user"):
            raise Denied(str(error), address=address) from None
        raise

    peer = Peer(welcome.role, welcome.identity, welcome.name, address, level=welcome.level)
    handler = _Callbacks(decode, on_push)
    connection = Connection(wire, peer, handler=handler, settings=settings)
    connection.start()
    return connection


async def open_wire(session: ClusterSession, address: str, path: str = "") -> tuple[Wire, OpeningResponse]:
    """Open a connection and present the token. The caller must close it. Raises Denied or ClusterUnavailable."""
    host, port = split_address(address)
    try:
        reader, writer = await open_stream(host, port, session.context)
    except (OSError, ValueError, OverflowError) as error:
        # The last two mean an invalid name or port.
        text = f"{address} cannot be reached: {_describe_error(error)}"
        is_unresolved = isinstance(error, sockets.gaierror)
        is_tls_error = isinstance(error, ssl.SSLError)
        raise ClusterUnavailable(
            text, address=address, is_unresolved=is_unresolved, is_tls_error=is_tls_error
        ) from None

    wire = Wire(reader, writer)
    hint = ""
    if session.context is None and claims_of(session.cluster_token):
        # It is a user's personal token.
        hint = f"; if it uses TLS, {TLS_ADVICE}"

    with _closed_on_error(wire, address, hint=hint):
        if session.context is None:
            check_transport(session.cluster_token, wire.transport)

        wire.send(msgspec.msgpack.encode(OpeningFrame(session.cluster_token, address, path)))
        answer = msgspec.msgpack.decode(await wire.receive(OPENING_BYTES_MAX), type=OpeningResponse)
        if answer.status == HTTPStatus.UNAUTHORIZED:
            reason = await wire.read(min(answer.size, OPENING_BYTES_MAX))
            raise Denied(f"{address}: {reason.decode(errors='replace')}", address=address)
        if answer.status == HTTPStatus.TOO_EARLY:
            raise ClusterUnavailable(f"{address} cannot verify a personal token without a leader", address=address)
        if answer.status == HTTPStatus.FORBIDDEN:
            raise Denied(f"{address}: the server rejects this host name", address=address)
    return wire, answer


@contextlib.contextmanager
def _closed_on_error(wire: Wire, address: str, *, hint: str = "") -> Iterator[None]:
    """Close the connection if the block raises, and convert connection errors to ClusterUnavailable."""
    try:
        yield
    except BaseException as error:
        wire.close()
        if isinstance(error, BadFrame | msgspec.DecodeError):
            raise ClusterUnavailable(f"{address} is neither a master nor a worker", address=address) from None
        if isinstance(error, PeerOfOtherUser):
            # To a daemon, this is a dead master. Denied would let any local user stop the workers.
            raise ClusterUnavailable(f"{address}: {error}", address=address, is_other_user=True) from None
        if isinstance(error, UntrustedPeer):
            raise Denied(f"{address}: {error}", address=address) from None
        if isinstance(error, OSError):
            raise ClusterUnavailable(f"{address} closed the connection{hint}", address=address) from None
        raise


def _checked_welcome(data: bytes, hello: Hello, address: str) -> Welcome:
    try:
        response: Welcome | Rejection = msgspec.msgpack.decode(data, type=Welcome | Rejection)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Denied(f"{address} does not speak protocol {PROTOCOL}: {error}", address=address) from None
    if isinstance(response, Rejection):
        if response.for_now:
            raise ClusterUnavailable(f"{address}: {response.reason}", address=address)
        raise Denied(f"{address}: {response.reason}", address=address)
    # A client configured with only addresses and a token has no cluster id. The accepted token is proof enough.
    if response.protocol != hello.protocol or hello.cluster_id not in ("", response.cluster_id):
        raise Denied(
            f"{address} belongs to cluster {response.cluster_id}, protocol {response.protocol}", address=address
        )
    if hello.expects and response.identity != hello.expects:
        raise Denied(f"{address} is {response.identity}, not {hello.expects}", address=address)
    return response


async def fetch(session: ClusterSession, address: str, path: str, *, bytes_max: int, timeout_s: float) -> bytes:
    """Return the bytes that a server offers at `path`, such as a blob (see `RpcServer.values`).

    Raises ClusterUnavailable (unreachable, stalled for `timeout_s`, truncated or server error), Denied, or
    RequestRefused (not found, with a `status` field, or larger than `bytes_max`).
    """
    try:
        async with asyncio.timeout(timeout_s):
            wire, answer = await open_wire(session, address, path)
        async with wire.unless_stalled(timeout_s):
            with _closed_on_error(wire, address):
                if answer.status == HTTPStatus.NOT_FOUND:
                    raise RequestRefused(f"{address} has no {path}", address=address, status=answer.status)
                if answer.status != HTTPStatus.OK:
                    raise ClusterUnavailable(f"{address}: GET {path} returned status {answer.status}", address=address)
                if answer.size > bytes_max:
                    raise RequestRefused(f"{address}: {path} is larger than {bytes_max} bytes", address=address)
                value = await wire.read(answer.size)
    except TimeoutError:
        raise ClusterUnavailable(f"{address}: GET {path} stalled for {timeout_s:g} s", address=address) from None
    wire.close()
    return value


def _describe_error(error: Exception) -> str:
    if isinstance(error, sockets.gaierror):
        return f"cannot resolve its name: {error.strerror}"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


def jittered(pause_s: float) -> float:
    """Randomly shorten a pause by up to half, so that peers that failed together do not retry together."""
    return pause_s * random.SystemRandom().uniform(0.5, 1.0)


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
    ) -> None:
        self.connection: Connection | None = None
        self.failure: JobrunnerError | None = None
        self._dial = dial
        self._on_up = on_up
        self._on_down = on_down
        self._on_failure = on_failure
        self._backoff = backoff
        self._redials = 0  # Counts retries, for the backoff. Reset by a connection that lasts `backoff.max_s`.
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
                    needs_operator = error.fields.get("is_other_user") or error.fields.get("is_tls_error")
                    if isinstance(error, Denied) or needs_operator:
                        level = logging.WARNING
                    elif error.fields.get("is_unresolved"):
                        level = logging.INFO
                    else:
                        level = logging.DEBUG
                    logger.log(level, "%s", error)
                self.failure = error
                self._run_callback(self._on_failure)
            else:
                await self._serve_until_lost(connection)
            await asyncio.sleep(jittered(self._backoff.pause_s(self._redials)))
            self._redials += 1

    async def _serve_until_lost(self, connection: Connection) -> None:
        connected_at = self._loop.time()
        self.connection = connection
        self.failure = None
        self._run_callback(self._on_up, connection)
        await connection.closed.wait()
        self.connection = None
        self.failure = ClusterUnavailable(f"the connection to {connection.peer} was lost")
        self._run_callback(self._on_down, connection)
        if self._loop.time() - connected_at >= self._backoff.max_s:
            self._redials = 0

    def _run_callback(self, callback: Callable[..., object], *arguments: Connection) -> None:
        try:
            callback(*arguments)
        except Exception:
            logger.exception("a connection callback failed")
