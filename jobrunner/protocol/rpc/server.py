"""The server for a process's single port: RPC, values (bytes that peers fetch by path), streams, and HTTP.

The first byte of a connection distinguishes frames (`wire.py`) from HTTP (`http.py`). Frames require a token, and a web
page cannot send frames. `listener.py` closes connections that do not authenticate in time.

A personal token carries a *grant*: a user, a role and an expiry. It gives access only to `submit_streams` and to client
connections. On these connections, the handler must check the token's role for each request.

Unauthenticated requests are not logged, so a port scan cannot fill the disk.
"""

import asyncio
import errno
import hmac
import logging
import socket as sockets
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

import msgspec

from jobrunner.protocol.rpc.address import canonical_host, family_of, join_address, split_address
from jobrunner.protocol.rpc.channel import (
    FRAME_BYTES_MAX,
    OPENING_BYTES_MAX,
    PROTOCOL,
    ROLES,
    BadFrame,
    Hello,
    OpeningFrame,
    Rejection,
    Role,
    Welcome,
)
from jobrunner.protocol.rpc.connection import Connection, FastPath, Handler, Outbox, Peer
from jobrunner.protocol.rpc.levels import MESSAGE_LEVEL
from jobrunner.protocol.rpc.listener import Listener, ProtocolSniffer, clients_max
from jobrunner.protocol.rpc.tls import certificates_of, server_context
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer, claims_of, refuse_other_format
from jobrunner.protocol.rpc.transfer import send_value
from jobrunner.protocol.rpc.turns import TurnQuota
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.errors import ClusterUnavailable, Denied, JobrunnerError, SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.clock import Clock

if TYPE_CHECKING:
    from aiohttp import web

    from jobrunner.protocol.rpc.http import HttpHandler

logger = logging.getLogger(__name__)

# Returns the named value, or None if it does not exist. Raises JobrunnerError if that is currently unknown.
ReadValue = Callable[[str], Awaitable[bytes | None]]
RouteLoader = Callable[[], Iterable["web.RouteDef"]]

# Keeps a burst from thousands of workers from delaying other masters' messages.
_WORKER_FRAMES_PER_TURN = 32

_LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))

# The number of rejections to remember, so that repeats are not logged.
_REFUSED_MAX = 100

_RECHECK_S = 1.0  # Interval between checks that a connection's personal token is still valid.
_HEX = frozenset("0123456789abcdef")


class RpcServer:
    """RPC server for one handler. `admit` returns a reason to reject a caller temporarily, or "" to accept it."""

    def __init__(
        self,
        *,
        cluster_id: str,
        cluster_token: str,
        settings: Settings,
        handler: Handler,
        role: Role = "master",
        identity: str = "",
        name: str = "",
        host_names: Iterable[str] = (),
        admit: Callable[[Hello], str] | None = None,
        clock: Clock | None = None,
        fast_path: FastPath | None = None,
    ) -> None:
        """Create a server. `fast_path` may handle a request without an asyncio task; see Connection."""
        self.connections: set[Connection] = set()
        self.outbox = Outbox()  # Batches the responses of one loop iteration.
        self._worker_frames = TurnQuota(_WORKER_FRAMES_PER_TURN)  # A turn is one iteration of the event loop.
        self._refused: set[tuple[str, str]] = set()  # (identity, reason) pairs, to log each rejection once.
        self.address = ""

        # The owner must set the next six attributes before the first request.
        self.values: dict[str, ReadValue] = {}  # By path, for `fetch` and HTTP. A path that ends in "/" is a prefix.
        self.streams: dict[str, Callable[[Wire], Awaitable[None]]] = {}  # By path. Each takes over a connection.
        self.submit_streams: dict[str, Callable[[Wire], Awaitable[None]]] = {}  # Streams open to the role `submit`.
        # Returns the number that a user's tokens must carry, which a revocation increases. May raise
        # ClusterUnavailable.
        self.generation: Callable[[str], Awaitable[int]] | None = None
        self.load_routes: RouteLoader = list  # Called in a thread, so it may import slow modules.
        self.frontend: HttpHandler | None = None  # The HTTP front end. Handles all unregistered paths.

        self._welcome = Welcome(
            protocol=PROTOCOL, cluster_id=cluster_id, role=role, identity=identity, name=name, level=MESSAGE_LEVEL
        )
        self._cluster_token = cluster_token.encode()
        self._signer = Signer(cluster_token)
        self._settings = settings
        self._handler = handler
        self._host_names = {*_LOOPBACK, *map(canonical_host, (settings.cluster.host, *host_names))}
        self._admit = admit
        self._clock = clock
        self._fast_path = fast_path
        self._http: asyncio.Task[web.AppRunner] | None = None  # Started by the first HTTP request.
        self._listener: Listener | None = None

    async def start(self, host: str = "127.0.0.1", port: int = 0) -> str:
        """Listen on (host, port). Port 0 lets the system choose. Return "host:port".

        Raises SpecError if the address is in use or does not belong to this machine.
        """
        sock = bind(host, port)
        certificates = certificates_of(self._settings.cluster)
        context = None
        if certificates:
            context = server_context(certificates)
        self._listener = Listener(
            sock, self._serve, authenticate_s=self._settings.limits.call_timeout_ms / 1000, context=context
        )
        self._listener.start()
        bound_host, port = sock.getsockname()[:2]
        self._host_names.add(bound_host)
        self.address = join_address(bound_host, port)
        return self.address

    async def stop(self) -> None:
        """Stop listening, briefly flush queued messages, and close all connections."""
        if self._listener is None:
            return
        listener = self._listener
        self._listener = None
        listener.stop_accepting()
        await asyncio.gather(*(connection.close() for connection in list(self.connections)))
        await listener.stop()
        if self._http is not None:
            runner = await self._http
            await runner.cleanup()

    def lacks_certificate(self, transport: asyncio.BaseTransport | None) -> bool:
        """Return whether this server uses TLS, and the caller has presented no cluster certificate."""
        return bool(self._settings.cluster.tls_ca) and not (transport and transport.get_extra_info("peercert"))

    async def identify(self, token: str, transport: asyncio.BaseTransport | None) -> Grant | None:
        """Return the grant of a personal token, or None for the cluster token. Raises Denied or ClusterUnavailable."""
        if claims_of(token) is not None:
            grant = self._signer.read(GrantKind.TOKEN, token, time.time())
            await self.check_valid(grant)
            return grant
        is_cluster_token = hmac.compare_digest(token.encode(errors="surrogateescape"), self._cluster_token)
        if not is_cluster_token:
            refuse_other_format(token)
        if self.lacks_certificate(transport):
            raise Denied("without cluster.tls_cert and cluster.tls_key, only a personal token is accepted")
        if not is_cluster_token:
            raise Denied("wrong token")
        return None

    async def check_valid(self, grant: Grant) -> None:
        """Raise Denied if a token has expired or was revoked, and ClusterUnavailable if that is unknown."""
        if self.generation is None:
            raise ClusterUnavailable("this process is still starting")
        grant.check_expiry(time.time())
        grant.check_generation(await self.generation(grant.user))

    def is_own_address(self, address: str) -> bool:
        """Return whether an authenticated caller may use this name. DNS rebinding does not get a web page past TLS."""
        host, _ = split_address(address)
        return bool(self._settings.cluster.tls_ca) or host in self._host_names

    def mark_authenticated(self, request: "web.Request") -> None:
        """Mark the request's connection as authenticated so that the listener keeps it open."""
        if self._listener is not None:
            self._listener.authenticated(request.protocol)

    async def read_value(self, path: str) -> tuple[HTTPStatus, bytes]:
        name = ""
        if path not in self.values:
            directory, _, name = path.rpartition("/")
            path = f"{directory}/"
        if path not in self.values:
            return HTTPStatus.NOT_FOUND, b""
        try:
            value = await self.values[path](name)
        except JobrunnerError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"{error}\n".encode()
        if value is None:
            return HTTPStatus.NOT_FOUND, b""
        return HTTPStatus.OK, value

    async def _serve(self, sniffer: ProtocolSniffer) -> None:
        # The high byte of a frame's length. HTTP starts with a letter.
        if sniffer.data[0] == 0:
            await self._serve_frames(sniffer)
            return
        if self._http is None:
            self._http = asyncio.create_task(self._start_http())
        runner = await asyncio.shield(self._http)
        assert runner.server is not None
        sniffer.hand_over(runner.server())

    async def _start_http(self) -> "web.AppRunner":
        def load() -> "web.AppRunner":
            from jobrunner.protocol.rpc.http import make_runner

            return make_runner(self, self.load_routes(), self.values)

        try:
            # Importing on the event loop could block it and trigger an election.
            runner = await asyncio.to_thread(load)
        except Exception:
            # For example, file descriptors ran out. The next request tries again.
            self._http = None
            raise
        await runner.setup()
        return runner

    # --- frames ---

    async def _serve_frames(self, sniffer: ProtocolSniffer) -> None:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        sniffer.hand_over(protocol)
        wire = Wire(reader, asyncio.StreamWriter(sniffer.transport, protocol, reader, asyncio.get_running_loop()))

        try:
            opening = msgspec.msgpack.decode(await wire.receive(OPENING_BYTES_MAX), type=OpeningFrame)
        except BadFrame, OSError, msgspec.MsgspecError, ValueError, RecursionError:
            wire.close()
            return

        try:
            grant = await self.identify(opening.cluster_token, wire.transport)
            if grant is not None and opening.path:
                grant.require(AccessRole.SUBMIT if opening.path in self.submit_streams else None)
        except (Denied, ClusterUnavailable) as error:
            status = HTTPStatus.UNAUTHORIZED if isinstance(error, Denied) else HTTPStatus.TOO_EARLY
            with suppress(OSError):
                wire.answer(status, str(error).encode())
            wire.close(linger=True)
            return

        if self._listener is None:
            # The server is stopping.
            wire.close()
            return
        self._listener.authenticated(protocol)
        with self._closed_when_invalid(grant, wire):
            await self._serve_caller(wire, opening, grant)

    @contextmanager
    def _closed_when_invalid(self, grant: Grant | None, wire: Wire) -> Iterator[None]:
        """Close the connection if its personal token becomes invalid during the block."""

        async def watch(grant: Grant) -> None:
            with suppress(Denied, ClusterUnavailable):
                while True:
                    await asyncio.sleep(_RECHECK_S)
                    await self.check_valid(grant)
            wire.close()

        with ExitStack() as stack:
            if grant is not None:
                stack.callback(asyncio.create_task(watch(grant)).cancel)
            yield

    async def _serve_caller(self, wire: Wire, opening: OpeningFrame, grant: Grant | None) -> None:
        address = _peer_address(wire.transport)
        streams = self.streams if grant is None else self.submit_streams
        peer = None
        try:
            if not self.is_own_address(opening.address):
                # Fail early: HTTP requests to this host name would fail too.
                wire.answer(HTTPStatus.FORBIDDEN)
            elif opening.path in streams:
                wire.answer(HTTPStatus.OK)
                await streams[opening.path](wire)
            elif opening.path:
                status, value = await self.read_value(opening.path)
                await send_value(wire, status, value)
            else:
                wire.answer(HTTPStatus.OK)
                async with asyncio.timeout(self._settings.limits.call_timeout_ms / 1000):
                    peer = await self._handshake(wire, address, grant)
        except (BadFrame, OSError) as error:
            # The caller disconnected or is too slow, which is harmless.
            logger.debug("%s: %s", address, error)
            # Do not flush first, since the caller may never read the data.
            wire.close()
            return

        if peer is None:
            wire.close(linger=True)
            return

        quota = None
        if peer.role == "worker":
            quota = self._worker_frames
        connection = Connection(
            wire,
            peer,
            handler=self._handler,
            settings=self._settings,
            clock=self._clock,
            fast_path=self._fast_path if grant is None else None,
            outbox=self.outbox,
            quota=quota,
        )

        self.connections.add(connection)
        try:
            await connection.run()
        finally:
            self.connections.discard(connection)

    async def _handshake(self, wire: Wire, address: str, grant: Grant | None) -> Peer | None:
        try:
            hello = msgspec.msgpack.decode(await wire.receive(FRAME_BYTES_MAX), type=Hello)
        except (BadFrame, msgspec.MsgspecError, ValueError, RecursionError) as error:
            logger.warning("%s sent no handshake: %s", address, error)
            return None

        if reason := self._refusal_reason(hello, grant):
            # The caller retries several times per second.
            if (hello.identity, reason) not in self._refused:
                self._refused = {*list(self._refused)[:_REFUSED_MAX], (hello.identity, reason)}
                text = "%s (%s) at %s was rejected: %s"
                logger.warning(text, hello.name or hello.role, hello.identity, address, reason)
            wire.send(msgspec.msgpack.encode(Rejection(reason)))
            return None

        reason = ""
        if self._admit is not None:
            reason = self._admit(hello)
        if hello.role == "client" and self._has_too_many_clients():
            reason = "too many clients are connected"
        if reason:
            wire.send(msgspec.msgpack.encode(Rejection(reason, for_now=True)))
            return None

        wire.send(msgspec.msgpack.encode(self._welcome))
        return Peer(
            role=hello.role,
            identity=hello.identity,
            name=hello.name,
            address=address,
            listen_address=hello.address,
            grant=grant,
            level=hello.level,
        )

    def _has_too_many_clients(self) -> bool:
        limit = clients_max()
        if len(self.connections) < limit or sum(peer.role == "client" for peer in self.connections) < limit:
            return False
        if self._listener is not None:
            self._listener.warn(f"{limit} clients are connected, half of the file descriptors: rejecting new clients")
        return True

    def _refusal_reason(self, hello: Hello, grant: Grant | None) -> str:
        server = self._welcome
        if grant is not None and (hello.role != "client" or hello.identity or server.role != "master"):
            return "a personal token is only for clients of the masters; masters and workers need the cluster token"
        if hello.protocol != server.protocol:
            return f"the server uses protocol {server.protocol}, the caller uses {hello.protocol}"

        # A client configured with only addresses and the token has no cluster id. The token is proof enough.
        if hello.cluster_id != server.cluster_id and (hello.cluster_id or hello.role != "client"):
            return f"this is cluster {server.cluster_id}, but the caller belongs to {hello.cluster_id or 'none'}"
        if hello.role not in ROLES:
            return f"no role {hello.role!r} (one of {', '.join(sorted(ROLES))})"
        if hello.role != "client" and not (len(hello.identity) == 32 and _HEX.issuperset(hello.identity)):
            return f"a {hello.role} needs its directory's uuid (32 hex digits), not {hello.identity!r}"
        if hello.expects and hello.expects != server.identity:
            return f"this is {server.identity or 'an anonymous server'}, but the caller expects {hello.expects}"

        # Raft and Paxos share their replication messages, so without this check a master could follow a leader that was
        # elected under different rules.
        consensus = self._settings.cluster.consensus, self._settings.cluster.commit_quorum
        # "bulk" is a master's second connection, for large messages.
        if hello.role in ("master", "bulk") and hello.consensus != consensus:
            names = "cluster.consensus and cluster.commit_quorum"
            return f"{names} are {consensus} here, but {hello.consensus} at the caller"
        return ""


def bind(host: str, port: int, *, shared: bool = False) -> sockets.socket:
    """Return a TCP socket that is bound to (host, port) but not yet listening. Raises SpecError.

    With `shared`, other processes of this user may bind the same port, and the kernel distributes the connections.
    """
    sock = None
    try:
        sock = sockets.socket(family_of(host), sockets.SOCK_STREAM)
        if host == "::":  # Dual-stack, regardless of the system default.
            sock.setsockopt(sockets.IPPROTO_IPV6, sockets.IPV6_V6ONLY, 0)
        sock.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
        if shared:
            sock.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEPORT, 1)
        sock.bind((host, port))
    except (OSError, OverflowError) as error:
        if sock is not None:
            sock.close()
        text = f"cannot listen on {join_address(host, port)}: {error}"
        if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
            text += "; it is not an address of this machine (a master or worker behind NAT needs --bind 0.0.0.0)"
        raise SpecError(text, address=host, port=port) from None
    return sock


def _peer_address(transport: asyncio.BaseTransport) -> str:
    name = transport.get_extra_info("peername")
    if not name:
        return "?"
    return join_address(name[0], name[1])


# --- HTTP front end --------------------------------------------------------------------------------------------------


class WebHandler(Protocol):
    """Handler for HTTP requests from browsers and API clients."""

    async def handle(self, request: "web.Request") -> "web.StreamResponse": ...
    async def close(self) -> None: ...


Host = TypeVar("Host")
# Imports a web handler, and returns the function that builds it for its host process.
WebLoader = Callable[[], Callable[[Host], WebHandler]]


class LazyHandler(Generic[Host]):
    """A WebHandler that is loaded on the first request."""

    def __init__(self, load: WebLoader[Host], host: Host) -> None:
        self._load = load
        self._host = host
        self._loading: asyncio.Task[WebHandler] | None = None

    def begin(self) -> "asyncio.Task[WebHandler]":
        """Start loading the handler, unless that is already in progress."""
        if self._loading is None:
            self._loading = asyncio.create_task(self._make())
        return self._loading

    async def __call__(self, request: "web.Request") -> "web.StreamResponse":
        # One cancelled request must not cancel the shared load.
        handler = await asyncio.shield(self.begin())
        return await handler.handle(request)

    async def _make(self) -> WebHandler:
        # Import in a thread, because a slow import on the event loop could trigger an election.
        make_handler = await asyncio.to_thread(self._load)
        return make_handler(self._host)

    async def close(self) -> None:
        if self._loading is not None and self._loading.done() and not self._loading.exception():
            await self._loading.result().close()
