"""The one port of a process: `/rpc` for connections, the HTTP routes that its owner adds, and what people ask for.

Requests for `/rpc` and for the owner's routes come from other processes of the cluster. They need the cluster's token.
A request that a web page may have caused (an `Origin` header, or a `Host` that is not ours) is refused even with the
token. `listener.py` closes connections that do not show the token in time.

All other paths go to the handler `people`, which has rules of its own: see `web/authorization.py`. Without it, they
need the cluster's token too.

Requests without the token are not logged, because a port scan must not fill the disk.
"""

import asyncio
import errno
import hmac
import importlib
import logging
import socket as sockets
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

import msgspec
from aiohttp import ClientError, web
from aiohttp.http_exceptions import HttpProcessingError

from jobrunner.clock import Clock
from jobrunner.errors import SpecError, Unavailable
from jobrunner.rpc.address import canonical_host, join_address, split_address
from jobrunner.rpc.channel import PROTOCOL, ROLES, Hello, Role, Turned, Welcome
from jobrunner.rpc.connection import Connection, FastPath, Handler, Outbox, Peer
from jobrunner.rpc.listener import Listener, clients_max
from jobrunner.rpc.tls import certificates_of, server_context
from jobrunner.rpc.websocket import WebSocketStream, close_wire
from jobrunner.spec.settings import Settings

logger = logging.getLogger(__name__)
http_logger = logging.getLogger(f"{__name__}.http")  # Messages of aiohttp, mostly tracebacks of our handlers.
http_logger.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

HttpHandler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))
_CLOSE_S = 0.1  # Wait for the peer's part of the closing handshake, after a refusal.
_REFUSED_MAX = 100
_HEX = frozenset("0123456789abcdef")


class RpcServer:
    """Serves one handler. `connections` has the open ones. `admit` returns "" or why to refuse a caller for now."""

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
        """For `fast_path` see Connection."""
        self.connections: set[Connection] = set()
        self.outbox = Outbox()  # Sends the answers of a turn together.
        self._refused: set[tuple[str, str]] = set()  # (identity, reason) of refused callers, to log each of them once.
        self.address = ""
        self.people: HttpHandler | None = None  # Answers requests for all paths that nobody has added.
        self._welcome = Welcome(PROTOCOL, cluster_id, role, identity, name)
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
        """Serve GET and HEAD at an aiohttp path pattern. Call it before `start`."""
        self._app.router.add_get(path, handler)

    def add_post(self, path: str, handler: HttpHandler) -> None:
        """Serve POST at an aiohttp path pattern. Call it before `start`."""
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
        context = server_context(certificates) if certificates else None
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
        """Stop listening, write what is queued if that is quick, and close all connections."""
        if self._runner is None:
            return
        if self._listener is not None:
            await self._listener.stop()
        await asyncio.gather(*(connection.close() for connection in list(self.connections)))
        await self._runner.cleanup()
        self._runner = None

    # --- HTTP ---

    def let_in(self, request: web.Request) -> None:
        """Keep the request's connection open: its caller has proved who it is."""
        if self._listener is not None:
            self._listener.authenticated(request.protocol)

    @web.middleware
    async def _authorize(self, request: web.Request, handler: HttpHandler) -> web.StreamResponse:
        if self.people is not None and isinstance(request.match_info.http_exception, web.HTTPNotFound):
            return await self.people(request)
        authorization = request.headers.get("Authorization", "").encode(errors="surrogateescape")
        if not hmac.compare_digest(authorization, self._authorization):
            refusal = web.Response(status=401)
            refusal.force_close()
            return refusal
        self.let_in(request)
        if "Origin" in request.headers:
            return web.Response(status=403, text="requests of web pages are refused (Origin)\n")
        if split_address(request.headers.get("Host", ""))[0] not in self._host_names:
            return web.Response(status=403, text="that is not my name (Host)\n")
        return await handler(request)

    # --- /rpc ---

    async def _rpc(self, request: web.Request) -> web.StreamResponse:
        limits = self._settings.limits
        wire = web.WebSocketResponse(
            compress=False,
            autoping=False,  # Otherwise the reader would write a pong.
            autoclose=False,
            timeout=_CLOSE_S,
            max_msg_size=limits.frame_bytes_max + 1,  # aiohttp refuses frames of this size and more.
        )
        frames = peer = None
        try:
            async with asyncio.timeout(limits.call_timeout_ms / 1000):
                await wire.prepare(request)
                frames = WebSocketStream(wire, dials=False, frame_bytes_max=limits.frame_bytes_max)
                peer = await self._handshake(frames, _peer_address(request))
        except (TimeoutError, ClientError, OSError) as error:  # The caller gave up, which is harmless.
            logger.debug("%s: no handshake: %s", _peer_address(request), error)
        if frames is None:  # The connection ended before the upgrade.
            return web.Response(status=400)
        if peer is None:
            close_wire(wire, linger=True)
            return wire
        connection = Connection(
            frames, peer, handler=self._handler, settings=self._settings, clock=self._clock, fast_path=self._fast_path,
            outbox=self.outbox,
        )  # fmt: skip
        self.connections.add(connection)
        try:
            await connection.run()
        finally:
            self.connections.discard(connection)
        return wire

    async def _handshake(self, frames: WebSocketStream, address: str) -> Peer | None:
        try:
            hello = msgspec.msgpack.decode(await frames.first(), type=Hello)
        except Unavailable:
            return None
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            logger.warning("%s sent no handshake: %s", address, error)
            return None
        if reason := self._refusal_reason(hello):
            if (hello.identity, reason) not in self._refused:  # It will try again several times per second.
                self._refused = {*list(self._refused)[:_REFUSED_MAX], (hello.identity, reason)}
                text = "%s (%s) at %s turned away: %s"
                logger.warning(text, hello.name or hello.role, hello.identity, address, reason)
            frames.write(msgspec.msgpack.encode(Turned(reason)))
            return None
        reason = self._admit(hello) if self._admit is not None else ""
        if hello.role == "client" and self._is_full():
            reason = "too many clients are connected"
        if reason:
            frames.write(msgspec.msgpack.encode(Turned(reason, for_now=True)))
            return None
        frames.write(msgspec.msgpack.encode(self._welcome))
        return Peer(hello.role, hello.identity, hello.name, address, hello.address)

    def _is_full(self) -> bool:
        """Return whether half of the file descriptors belong to clients. The rest is for masters, workers and files."""
        limit = clients_max()
        if len(self.connections) < limit or sum(each.role == "client" for each in self.connections) < limit:
            return False
        if self._listener is not None:
            self._listener.warn(f"{limit} clients are connected, half of the file descriptors: no more are let in")
        return True

    def _refusal_reason(self, hello: Hello) -> str:
        """Return why this caller is refused, or ""."""
        own = self._welcome
        if hello.protocol != own.protocol:
            return f"protocol {own.protocol} is spoken here, you speak {hello.protocol}"
        # A client that knows only addresses and the token has no cluster id. The token proves that it belongs here.
        if hello.cluster_id != own.cluster_id and (hello.cluster_id or hello.role != "client"):
            return f"this is cluster {own.cluster_id}, you belong to {hello.cluster_id or 'none'}"
        if hello.role not in ROLES:
            return f"no role {hello.role!r} (one of {', '.join(sorted(ROLES))})"
        if hello.role != "client" and not (len(hello.identity) == 32 and _HEX.issuperset(hello.identity)):
            return f"a {hello.role} needs its directory's uuid (32 hex digits), not {hello.identity!r}"
        if hello.expects and hello.expects != own.identity:
            return f"this is {own.identity or 'nobody'}, you expect {hello.expects}"
        return ""


def bind(host: str, port: int, *, shared: bool = False) -> sockets.socket:
    """Return a TCP socket that is bound to (host, port) but does not listen yet. Raises SpecError.

    `shared`: other processes of this user may bind the same port. Then the system shares out the connections.
    """
    family = sockets.AF_INET6 if ":" in host else sockets.AF_INET
    sock = None
    try:
        sock = sockets.socket(family, sockets.SOCK_STREAM)
        if host == "::":  # All interfaces, with IPv4 too, whatever the system's default is.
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
    name = request.transport.get_extra_info("peername") if request.transport else None
    return join_address(name[0], name[1]) if name else "?"


# --- people ----------------------------------------------------------------------------------------------------------
# Imports what answers people at their first request. A process that nobody looks at does not pay for it.


class WebHandler(Protocol):
    """Answers requests of people and of their programs."""

    async def answer(self, request: web.Request) -> web.StreamResponse: ...
    async def close(self) -> None: ...


class LazyHandler:
    """Calls `make_handler(host)` of `module` for a WebHandler. `host` is the process that people ask."""

    def __init__(self, module: str, host: object) -> None:
        self._module = module
        self._host = host
        self._made: asyncio.Task[WebHandler] | None = None

    def begin(self) -> "asyncio.Task[WebHandler]":
        """Make the handler, if that has not begun."""
        if self._made is None:
            self._made = asyncio.create_task(self._make())
        return self._made

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        handler = await asyncio.shield(self.begin())  # A caller that gives up must not cancel it for the others.
        return await handler.answer(request)

    async def _make(self) -> WebHandler:
        # The import takes longer than masters may be silent, so it runs in a thread.
        module = await asyncio.to_thread(importlib.import_module, self._module)
        handler: WebHandler = module.make_handler(self._host)
        return handler

    async def close(self) -> None:
        if self._made is not None and self._made.done() and not self._made.exception():
            await self._made.result().close()
