"""A ZooKeeper session that follows kazoo's `Lock` recipe, or Curator's `InterProcessMutex` with `recipe=curator`.

    PATH/j-...__lock__0000000007     ephemeral and sequential: the lowest number holds the lock

The two recipes ignore each other's nodes. This implementation waits for both kinds, and for kazoo's read locks.
"""

import contextlib
import logging
import re
import socket
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError, NoAuthError, NodeExistsError, NoNodeError
from kazoo.handlers.threading import SequentialThreadingHandler

from jobrunner.master.external_locks.address import ExternalLockAddress
from jobrunner.master.external_locks.session import CALL_S, TTL_S, ExternalLockError, ExternalSessionEnded, read_secret
from jobrunner.support.ids import JobId

_NODE_TEMPLATES = {"kazoo": "{}__lock__", "curator": "_c_{}-lock-"}
_QUEUE_NODE = re.compile(r"(?:__r?lock__|lock-)(-?\d{10})$")

logger = logging.getLogger(__name__)

# At lower levels, kazoo logs every disconnect and even passwords.
logger.setLevel(logging.ERROR)


class _DisconnectingHandler(SequentialThreadingHandler):  # type: ignore[misc]
    """A handler that can disconnect permanently. kazoo itself can only close the session, which releases all locks."""

    _is_disconnected = False
    _socket: socket.socket | None = None

    def create_connection(self, *args: Any, **options: Any) -> Any:
        if self._is_disconnected:
            raise OSError("disconnected")
        self._socket = super().create_connection(*args, **options)
        return self._socket

    def disconnect(self) -> None:
        self._is_disconnected = True
        if self._socket is not None:
            with contextlib.suppress(OSError):  # Already closed.
                self._socket.shutdown(socket.SHUT_RDWR)


class ZooKeeperSession:
    def __init__(self, address: ExternalLockAddress, id: str) -> None:
        client_id = None
        if id:
            # Resume this session, which an earlier leader may have opened.
            number, _, password = id.partition(":")
            client_id = (int(number), bytes.fromhex(password))

        auth_data = None
        if secret := read_secret(address):
            auth_data = [("digest", secret)]

        hosts = ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in address.hosts)
        options = address.options
        self._node_template = _NODE_TEMPLATES[options.get("recipe", "kazoo")]
        self._handler = _DisconnectingHandler()
        self._client = KazooClient(
            hosts,
            timeout=TTL_S,
            client_id=client_id,
            handler=self._handler,
            auth_data=auth_data,
            use_ssl="ca" in options,
            ca=options.get("ca"),
            certfile=options.get("cert"),
            keyfile=options.get("key"),
            logger=logger,
        )

        self._client.start_async().wait(CALL_S)
        try:
            self.id = self._session_id()
        except Exception:
            self.disconnect()
            raise
        if id and self.id != id:
            self.end()
            raise ExternalSessionEnded

    def _session_id(self) -> str:
        """Return the client's current session id. kazoo silently replaces an expired session."""
        if self._client.client_id is None:
            raise ConnectionError
        number, password = self._client.client_id
        return f"{number}:{password.hex()}"

    def _call(self, call: str, *args: Any, **options: Any) -> Any:
        if self._session_id() != self.id:
            raise ExternalSessionEnded
        try:
            return getattr(self._client, f"{call}_async")(*args, **options).get(timeout=CALL_S)
        except AuthFailedError, NoAuthError:
            raise ExternalLockError("ZooKeeper denied permission; check the auth option", is_final=True) from None

    def renew(self) -> None:
        """Sync the server with the ZooKeeper leader. kazoo sends the heartbeats itself."""
        self._call("sync", "/")

    def take(self, lock: str, job: JobId) -> str | None:
        """Acquire the lock or join its queue. Return None if the job holds it, or else a description of the holder."""
        queue = self._queue(lock)
        own_node = self._own_node(queue, job)
        if own_node is None:
            node = f"{lock}/{self._node_template.format(job)}"
            # Another client created the path concurrently.
            with contextlib.suppress(NodeExistsError):
                self._call(
                    "create", node, f"jobrunner job {job}".encode(), ephemeral=True, sequence=True, makepath=True
                )
            queue = self._queue(lock)
            own_node = self._own_node(queue, job)
        if not queue:
            # This job's node was not created, or has been deleted. The next call tries again.
            return "an unknown client"
        if queue[0] == own_node:
            return None
        return self._describe_holder(lock, queue[0])

    def _own_node(self, queue: list[str], job: JobId) -> str | None:
        return next((node for node in queue if node.startswith(self._node_template.format(job))), None)

    def _queue(self, lock: str) -> list[str]:
        try:
            nodes = self._call("get_children", lock)
        except NoNodeError:
            return []
        numbered = [(match[1], node) for node in nodes if (match := _QUEUE_NODE.search(node))]
        return [node for _, node in sorted(numbered)]

    def _describe_holder(self, lock: str, node: str) -> str:
        try:
            data, status = self._call("get", f"{lock}/{node}")
        except NoNodeError:
            return "a client that is releasing it"
        return data.decode(errors="replace").strip() or f"session {status.owner_session_id:#x}"

    def release(self, lock: str, job: JobId) -> None:
        """Delete this job's node. The parent path is kept because other clients may be about to use it."""
        own_node = self._own_node(self._queue(lock), job)
        if own_node is not None:
            with contextlib.suppress(NoNodeError):
                self._call("delete", f"{lock}/{own_node}")

    def end(self) -> None:
        self._client.stop()
        self._client.close()

    def disconnect(self) -> None:
        self._handler.disconnect()
        self.end()
