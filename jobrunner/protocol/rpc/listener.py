"""Accept loop that closes connections which do not authenticate in time.

Anyone who can reach the port can open idle connections. These must neither lock out legitimate peers nor exhaust the
file descriptors needed for masters, workers and files. A connection is therefore *pending* until a request presents the
cluster token. Pending connections time out, and their number is limited both in total and per host. At the limit, the
oldest is evicted first. Authenticated connections have no per-host limit.
"""

import asyncio
import contextlib
import errno
import logging
import resource
import socket as sockets
from collections.abc import Awaitable, Callable
from ssl import SSLCertVerificationError, SSLContext
from typing import cast

import msgspec

logger = logging.getLogger(__name__)

_BACKLOG = 1024  # Hundreds of workers may connect at once to a restarted master.
_ACCEPTS_MAX = 64  # Per event loop iteration, so that open connections are not starved.
_PAUSE_S = 0.1  # Delay before accepting again when file descriptors are exhausted.
_WARNING_INTERVAL_S = 60.0

# Pending connections may use one eighth of all file descriptors.
_PENDING_DIVISOR = 8

_PENDING_MAX = 4_096

# Clients may use half of all file descriptors.
_CLIENTS_DIVISOR = 2

_FALLBACK_LIMIT = 65_536  # Used if the system has no limit.
_NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def raise_descriptor_limit() -> None:
    """Raise the soft file descriptor limit as far as the system permits.

    Call this only in daemons, after forking the processes for user code: `select()` fails for descriptors above 1,023,
    and some programs close every possible descriptor.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports an infinite hard limit but accepts only values such as 10,240.
    for limit in (hard, 10_240):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def descriptor_limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return _FALLBACK_LIMIT
    return soft


def clients_max() -> int:
    """Return the client connection limit. The other descriptors are reserved for masters, workers and files."""
    return descriptor_limit() // _CLIENTS_DIVISOR


class _PendingConnection(msgspec.Struct, frozen=True):
    socket: sockets.socket
    host: str
    timer: asyncio.TimerHandle


class ProtocolSniffer(asyncio.Protocol):
    """A temporary protocol that buffers a new connection's first bytes, from which the real protocol is chosen."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.data = b""
        self.owner: asyncio.Protocol = self  # The connection's current protocol.
        self.data_or_close = asyncio.Event()  # Set once data has arrived or the connection has closed.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.transport.pause_reading()
        self.data_or_close.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.data_or_close.set()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Pass the connection and its data to `protocol`. Raises OSError if the connection is closed."""
        if self.transport.is_closing():
            raise ConnectionResetError("the connection is closed")
        self.owner = protocol
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        self.transport.resume_reading()
        protocol.data_received(self.data)


class Listener:
    """Accept loop for a bound socket.

    `serve` runs in a task for each connection that has sent something. The server must call `authenticated` for
    connections that present the token.
    """

    def __init__(
        self,
        sock: sockets.socket,
        serve: Callable[[ProtocolSniffer], Awaitable[None]],
        *,
        authenticate_s: float,
        context: SSLContext | None = None,
    ) -> None:
        self._socket = sock
        self._serve = serve
        self._authenticate_s = authenticate_s
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._pending: dict[ProtocolSniffer, _PendingConnection] = {}  # Oldest first.
        self._tasks: set[asyncio.Task[None]] = set()
        self._resume: asyncio.TimerHandle | None = None
        self._warned_at = -_WARNING_INTERVAL_S

    def start(self) -> None:
        self._socket.setblocking(False)
        self._socket.listen(_BACKLOG)
        self._loop.add_reader(self._socket, self._accept)

    def stop_accepting(self) -> None:
        """Stop listening, and close the pending connections."""
        if self._resume is not None:
            self._resume.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()
        for sniffer in list(self._pending):
            self._drop(sniffer)

    async def stop(self) -> None:
        """Close the connections that are still being served. Call `stop_accepting` first."""
        # Let new tasks start: if cancelled earlier, they would not close their sockets.
        await asyncio.sleep(0)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def authenticated(self, protocol: asyncio.BaseProtocol) -> None:
        for sniffer in reversed(self._pending):
            if sniffer.owner is protocol:
                self._pending.pop(sniffer).timer.cancel()
                return

    def warn(self, text: str) -> None:
        """Log a warning, at most once per minute."""
        if self._loop.time() - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = self._loop.time()
            logger.warning("%s", text)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_MAX):
            try:
                sock, address = self._socket.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno not in _NO_DESCRIPTOR:
                    raise
                self._wait_for_descriptor(error)
                return
            self._add_pending(sock, address[0])

    def _wait_for_descriptor(self, error: OSError) -> None:
        self.warn(f"no new connection can be accepted: {error.strerror}")
        if self._pending:
            self._drop(next(iter(self._pending)))

        # Stop listening, or the unaccepted connection would cause a busy loop.
        self._loop.remove_reader(self._socket)
        self._resume = self._loop.call_later(_PAUSE_S, self._loop.add_reader, self._socket, self._accept)

    def _add_pending(self, sock: sockets.socket, host: str) -> None:
        self._evict_pending(host)
        sock.setblocking(False)
        with contextlib.suppress(OSError):  # Already closed.
            sock.setsockopt(sockets.IPPROTO_TCP, sockets.TCP_NODELAY, 1)
            sock.setsockopt(sockets.SOL_SOCKET, sockets.SO_KEEPALIVE, 1)
        sniffer = ProtocolSniffer()
        timer = self._loop.call_later(self._authenticate_s, self._drop, sniffer)
        self._pending[sniffer] = _PendingConnection(sock, host, timer)
        task = self._loop.create_task(self._connect(sock, sniffer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, sock: sockets.socket, sniffer: ProtocolSniffer) -> None:
        limits = {}
        if self._context:
            limits = {"ssl_handshake_timeout": self._authenticate_s}
        try:
            await self._loop.connect_accepted_socket(lambda: sniffer, sock, ssl=self._context, **limits)
        except OSError as error:
            if isinstance(error, SSLCertVerificationError):
                # The peer sees only a closed connection.
                self.warn(f"the certificate of a peer was rejected: {error.verify_message}")
            else:
                # A port scan must not fill the log.
                logger.debug("a connection was not accepted: %s", error)
            self._drop(sniffer)
            sock.close()
            return

        try:
            await sniffer.data_or_close.wait()
            if sniffer.data:
                await self._serve(sniffer)
        except asyncio.CancelledError:
            sniffer.transport.abort()
            raise
        except Exception:
            if not sniffer.transport.is_closing():
                logger.exception("a connection could not be served")
            sniffer.transport.abort()

    def _evict_pending(self, host: str) -> None:
        """Evict pending connections until one more from `host` fits within the limits."""
        limit = max(16, min(_PENDING_MAX, descriptor_limit() // _PENDING_DIVISOR))
        if len(self._pending) < limit // 2:
            return
        for sniffer in [sniffer for sniffer, pending in self._pending.items() if pending.socket.fileno() < 0]:
            self._drop(sniffer)  # Closed without authenticating.
        from_same_host = [sniffer for sniffer, pending in self._pending.items() if pending.host == host]
        if len(from_same_host) >= limit // 2:
            self.warn(f"{host} opens connections without the cluster's token: the oldest are closed")
            self._drop(from_same_host[0])
        elif len(self._pending) >= limit:
            self.warn("many hosts open connections without the cluster's token: the oldest are closed")
            self._drop(next(iter(self._pending)))

    def _drop(self, sniffer: ProtocolSniffer) -> None:
        """Close a pending connection. Shutting down the socket works in any state, even during a TLS handshake."""
        if pending := self._pending.pop(sniffer, None):
            pending.timer.cancel()
            with contextlib.suppress(OSError):  # Already closed.
                pending.socket.shutdown(sockets.SHUT_RDWR)
