"""The server on a process's single port: `/rpc`, internal HTTP routes, and the hook for the HTTP front end.

`/rpc` and the internal routes serve other cluster processes and require the cluster token. Requests that a web page may
have triggered (an `Origin` header or a foreign `Host`) are rejected even with the token. `listener.py` closes
connections that do not authenticate in time.

All other paths go to the HTTP front end, which does its own authorization (see `web/access/authorization.py`). Without
a front end, they require the cluster token too.

Unauthenticated requests are not logged, so a port scan cannot fill the disk.
"""

import asyncio
import errno
import hmac
import logging
import socket as sockets
from collections.abc import Awaitable, Callable, Iterable
from typing import Generic, Protocol, TypeVar

import msgspec
from aiohttp import ClientError, web
from aiohttp.http_exceptions import HttpProcessingError

from jobrunner.errors import SpecError, Unavailable
from jobrunner.rpc.address import canonical_host, join_address, split_address
from jobrunner.rpc.channel import PROTOCOL, ROLES, Hello, Rejection, Role, Welcome
from jobrunner.rpc.connection import Connection, FastPath, Handler, Outbox, Peer, Wire
from jobrunner.rpc.listener import Listener, clients_max
from jobrunner.rpc.tls import certificates_of, server_context
from jobrunner.spec.settings import Settings
from jobrunner.system.clock import Clock

logger = logging.getLogger(__name__)
http_logger = logging.getLogger(f"{__name__}.http")  # aiohttp's messages, mostly handler tracebacks.
http_logger.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

HttpHandler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))
_CLOSE_S = 0.1  # Timeout for the closing handshake after a rejection.
_REFUSED_MAX = 100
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
        """Create a server. See Connection for `fast_path`."""
        self.connections: set[Connection] = set()
        self.outbox = Outbox()  # Batches the responses of one loop iteration.
        self._refused: set[tuple[str, str]] = set()  # (identity, reason) pairs, to log each rejection once.
        self.address = ""
        self.frontend: HttpHandler | None = None  # The HTTP front end. Handles all unregistered paths.
        self._welcome = Welcome(protocol=PROTOCOL, cluster_id=cluster_id, role=role, identity=identity, name=name)
        self._authorization = f"Bearer {cluster_token}".encode()
        self._settings = settings
        self._handler = handler
        self._host_names = {*_LOOPBACK, *map(canonical_host, (settings.cluster.host, *host_names))}
        self._admit = admit
        self._clock = clock
        self._fast_path = fast_path
        self._app = web.Application(middlewares=[self._authorize])
        self._app.router.add_get("/rpc", self._rpc)
        self._runner: web.AppRunner | None = None
        self._listener: Listener | None = None

    def add_get(self, path: str, handler: HttpHandler) -> None:
        """Serve GET and HEAD at an aiohttp path pattern. Must be called before `start`."""
        self._app.router.add_get(path, handler)

    def add_post(self, path: str, handler: HttpHandler) -> None:
        """Serve POST at an aiohttp path pattern. Must be called before `start`."""
        self._app.router.add_post(path, handler)

    async def start(self, sock: sockets.socket | None = None, host: str = "127.0.0.1", port: int = 0) -> str:
        """Listen on a bound socket, or on (host, port). Port 0 lets the system choose. Return "host:port".

        Raises SpecError if the address is in use or does not belong to this machine.
        """
        self._runner = web.AppRunner(
            self._app, access_log=None, handle_signals=False, shutdown_timeout=_CLOSE_S, logger=http_logger
        )
        await self._runner.setup()
        if sock is None:
            sock = bind(host, port)
        certificates = certificates_of(self._settings.cluster)
        context = None
        if certificates:
            context = server_context(certificates)
        assert self._runner.server is not None
        self._listener = Listener(
            sock, self._runner.server, authenticate_s=self._settings.limits.call_timeout_ms / 1000, context=context
        )
        self._listener.start()
        bound, port = sock.getsockname()[:2]
        self._host_names.add(bound)
        self.address = join_address(bound, port)
        return self.address

    async def stop(self) -> None:
        """Stop listening, briefly flush queued messages, and close all connections."""
        if self._runner is None:
            return
        if self._listener is not None:
            await self._listener.stop()
        await asyncio.gather(*(connection.close() for connection in list(self.connections)))
        await self._runner.cleanup()
        self._runner = None

    # --- HTTP ---

    def mark_authenticated(self, request: web.Request) -> None:
        """Mark the request's connection as authenticated so that the listener keeps it open."""
        if self._listener is not None:
            self._listener.authenticated(request.protocol)

    @web.middleware
    async def _authorize(self, request: web.Request, handler: HttpHandler) -> web.StreamResponse:
        if self.frontend is not None and isinstance(request.match_info.http_exception, web.HTTPNotFound):
            return await self.frontend(request)
        authorization = request.headers.get("Authorization", "").encode(errors="surrogateescape")
        if not hmac.compare_digest(authorization, self._authorization):
            refusal = web.Response(status=401)
            refusal.force_close()
            return refusal
        self.mark_authenticated(request)
        if "Origin" in request.headers:
            return web.Response(status=403, text="browser requests are not allowed (Origin header)\n")
        if split_address(request.headers.get("Host", ""))[0] not in self._host_names:
            return web.Response(status=403, text="unknown host name (Host header)\n")
        return await handler(request)

    # --- /rpc ---

    async def _rpc(self, request: web.Request) -> web.StreamResponse:
        limits = self._settings.limits
        socket = web.WebSocketResponse(
            compress=False,
            autoping=False,  # Otherwise the reader would write a pong.
            autoclose=False,
            timeout=_CLOSE_S,
            max_msg_size=limits.frame_bytes_max + 1,  # aiohttp's limit is exclusive.
        )
        wire = peer = None
        try:
            async with asyncio.timeout(limits.call_timeout_ms / 1000):
                await socket.prepare(request)
                if request.transport is not None:
                    wire = Wire(socket, request.transport)
                    peer = await self._handshake(wire, _peer_address(request))
        except (TimeoutError, ClientError, OSError) as error:  # The caller disconnected, which is harmless.
            logger.debug("%s: no handshake: %s", _peer_address(request), error)
        if wire is None:  # The connection closed during the upgrade.
            return web.Response(status=400)
        if peer is None:
            wire.close(linger=True)
            return socket
        connection = Connection(
            wire,
            peer,
            handler=self._handler,
            settings=self._settings,
            clock=self._clock,
            fast_path=self._fast_path,
            outbox=self.outbox,
        )
        self.connections.add(connection)
        try:
            await connection.run()
        finally:
            self.connections.discard(connection)
        return socket

    async def _handshake(self, wire: Wire, address: str) -> Peer | None:
        try:
            hello = msgspec.msgpack.decode(await wire.receive(), type=Hello)
        except Unavailable:
            return None
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            logger.warning("%s sent no handshake: %s", address, error)
            return None
        if reason := self._refusal_reason(hello):
            if (hello.identity, reason) not in self._refused:  # The caller retries several times per second.
                self._refused = {*list(self._refused)[:_REFUSED_MAX], (hello.identity, reason)}
                text = "%s (%s) at %s was rejected: %s"
                logger.warning(text, hello.name or hello.role, hello.identity, address, reason)
            await wire.socket.send_bytes(msgspec.msgpack.encode(Rejection(reason)))
            return None
        reason = ""
        if self._admit is not None:
            reason = self._admit(hello)
        if hello.role == "client" and self._is_full():
            reason = "too many clients are connected"
        if reason:
            await wire.socket.send_bytes(msgspec.msgpack.encode(Rejection(reason, for_now=True)))
            return None
        await wire.socket.send_bytes(msgspec.msgpack.encode(self._welcome))
        return Peer(
            role=hello.role, identity=hello.identity, name=hello.name, address=address, reached_at=hello.address
        )

    def _is_full(self) -> bool:
        """Return whether clients use half of the file descriptors. The rest are for masters, workers and files."""
        limit = clients_max()
        if len(self.connections) < limit or sum(each.role == "client" for each in self.connections) < limit:
            return False
        if self._listener is not None:
            self._listener.warn(f"{limit} clients are connected, half of the file descriptors: rejecting new clients")
        return True

    def _refusal_reason(self, hello: Hello) -> str:
        """Return the reason for rejecting this caller, or ""."""
        own = self._welcome
        if hello.protocol != own.protocol:
            return f"the server uses protocol {own.protocol}, the caller uses {hello.protocol}"
        # A client configured with only addresses and the token has no cluster id. The token is proof enough.
        if hello.cluster_id != own.cluster_id and (hello.cluster_id or hello.role != "client"):
            return f"this is cluster {own.cluster_id}, but the caller belongs to {hello.cluster_id or 'none'}"
        if hello.role not in ROLES:
            return f"no role {hello.role!r} (one of {', '.join(sorted(ROLES))})"
        if hello.role != "client" and not (len(hello.identity) == 32 and _HEX.issuperset(hello.identity)):
            return f"a {hello.role} needs its directory's uuid (32 hex digits), not {hello.identity!r}"
        if hello.expects and hello.expects != own.identity:
            return f"this is {own.identity or 'an anonymous server'}, but the caller expects {hello.expects}"
        # The protocols share their replication messages, so a master would follow a leader elected under other rules.
        consensus = self._settings.cluster.consensus, self._settings.cluster.commit_quorum
        callers = hello.consensus
        if hello.role in ("master", "bulk") and callers != consensus:
            return f"cluster.consensus and cluster.commit_quorum are {consensus} here, but {callers} at the caller"
        return ""


def bind(host: str, port: int, *, shared: bool = False) -> sockets.socket:
    """Return a TCP socket that is bound to (host, port) but not yet listening. Raises SpecError.

    With `shared`, other processes of this user may bind the same port, and the kernel distributes the connections.
    """
    if ":" in host:
        family = sockets.AF_INET6
    else:
        family = sockets.AF_INET
    sock = None
    try:
        sock = sockets.socket(family, sockets.SOCK_STREAM)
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


def _peer_address(request: web.Request) -> str:
    name = None
    if request.transport:
        name = request.transport.get_extra_info("peername")
    if not name:
        return "?"
    return join_address(name[0], name[1])


# --- HTTP front end --------------------------------------------------------------------------------------------------


class WebHandler(Protocol):
    """Handler for HTTP requests from browsers and API clients."""

    async def handle(self, request: web.Request) -> web.StreamResponse: ...
    async def close(self) -> None: ...


Host = TypeVar("Host")
# Imports a web handler, and returns the function that builds it for its host process.
WebLoader = Callable[[], Callable[[Host], WebHandler]]


class LazyHandler(Generic[Host]):
    """A WebHandler that is loaded on the first request."""

    def __init__(self, load: WebLoader[Host], host: Host) -> None:
        self._load = load
        self._host = host
        self._made: asyncio.Task[WebHandler] | None = None

    def begin(self) -> "asyncio.Task[WebHandler]":
        """Start loading the handler, unless that is already in progress."""
        if self._made is None:
            self._made = asyncio.create_task(self._make())
        return self._made

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        handler = await asyncio.shield(self.begin())  # One cancelled request must not cancel the shared load.
        return await handler.handle(request)

    async def _make(self) -> WebHandler:
        # Import in a thread: blocking the loop for that long would trigger an election.
        make_handler = await asyncio.to_thread(self._load)
        return make_handler(self._host)

    async def close(self) -> None:
        if self._made is not None and self._made.done() and not self._made.exception():
            await self._made.result().close()
