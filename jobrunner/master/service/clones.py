"""Tells a restarted worker from a copy of a worker's directory, such as one in a cloned machine image.

Both register with the uuid of a directory that has a live session. Nothing on a machine proves which is which: a clone
may have the same machine id and host name, and a pod returns with new ones. But a directory is locked while it is in
use, so a restarted worker's predecessor is dead and stays silent. If the session is still heard from, the newcomer has
a copy. It is refused and takes a new uuid.

A copy that starts while the original is silent takes over its session. The original is then the newcomer.
"""

import asyncio
import contextlib

from jobrunner.errors import DirectoryCopied
from jobrunner.ids import SessionId
from jobrunner.locks.sessions import SessionTable, WorkerSession
from jobrunner.rpc.connection import Connection

_SETTLE_S = 0.1  # The last request of a dead process may be read just before the end of its connection.


class CloneWatch:
    """Listens for the sessions that other processes want to replace."""

    def __init__(self) -> None:
        self._waiting: dict[SessionId, set[asyncio.Future[Connection]]] = {}
        self._last_number = 0  # Offered to a copy. Several copies may start at the same time.

    def heard(self, session: SessionId, connection: Connection) -> None:
        """Note a request of a session."""
        for future in self._waiting.get(session, ()):
            if not future.done():
                future.set_result(connection)

    async def refuse_if_alive(self, sessions: SessionTable, session: WorkerSession, *, wait_s: float) -> None:
        """Raise DirectoryCopied if the process of `session` sends a request within `wait_s`."""
        future: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(session.id, set())
        waiting.add(future)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    connection = await future
                await asyncio.sleep(_SETTLE_S)
                if not connection.closed.is_set():
                    where = f"{session.host.hostname} ({session.address})"
                    self._last_number = 1 + max([self._last_number, *(one.name for one in sessions.live.values())])
                    raise DirectoryCopied(
                        f"worker {session.name} on {where} runs from a copy of the same directory",
                        number=self._last_number,
                    )
        finally:
            waiting.discard(future)
            if not waiting:
                del self._waiting[session.id]
