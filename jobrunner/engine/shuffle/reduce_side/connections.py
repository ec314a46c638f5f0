"""Connections to other workers' block servers. A slot reuses them across attempts to avoid a 9 ms TLS handshake."""

import atexit
import threading
from typing import TYPE_CHECKING

import msgspec

from jobrunner.protocol.rpc import http_client
from jobrunner.protocol.rpc.tls import Certificates

if TYPE_CHECKING:
    import http.client

# Per slot. If all workers have n slots, each block server has up to about 64 * n idle connections.
IDLE_MAX = 64


class BlockServerAddress(msgspec.Struct, frozen=True):
    address: str
    certificates: Certificates | None

    def connect(self, *, token: str, timeout_s: float) -> "http.client.HTTPConnection":
        """Open a new connection that may carry `token`. Raises OSError."""
        return http_client.connect(self.address, token=token, certificates=self.certificates, timeout_s=timeout_s)


class IdleConnections:
    """At most one open connection for each peer, and IDLE_MAX in all. The oldest is closed first. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connections: dict[BlockServerAddress, http.client.HTTPConnection] = {}  # Oldest first.

    def has(self, peer: BlockServerAddress) -> bool:
        return peer in self._connections

    def take(self, peer: BlockServerAddress) -> "http.client.HTTPConnection | None":
        """Remove and return the peer's connection, which the peer may have closed."""
        with self._lock:
            return self._connections.pop(peer, None)

    def put(self, peer: BlockServerAddress, connection: "http.client.HTTPConnection") -> None:
        """Keep a connection that has no request in progress."""
        with self._lock:
            if peer in self._connections:
                self._connections.pop(peer).close()
            self._connections[peer] = connection
            if len(self._connections) > IDLE_MAX:
                oldest = next(iter(self._connections))
                self._connections.pop(oldest).close()

    def close(self) -> None:
        with self._lock:
            for connection in self._connections.values():
                connection.close()
            self._connections.clear()


idle_connections = IdleConnections()
atexit.register(idle_connections.close)
