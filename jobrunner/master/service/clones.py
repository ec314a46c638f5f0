"""Detection of copied worker directories, such as those in a cloned machine image.

A restarted worker and a clone both register with the uuid of a directory that has a live session. Host identity cannot
distinguish them: a clone may have the same machine id and host name, and a restarted pod has new ones. But a directory
is locked while in use, so a restarted worker's predecessor is dead. If the existing session still sends requests, the
new process is a clone. It is rejected and generates a new uuid.

A clone that starts while the original is unreachable takes over its session. The original is then treated as the clone.
"""

import asyncio
import contextlib

from jobrunner.master.locks.sessions import SessionTable, WorkerSession
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.support.errors import DirectoryCopied
from jobrunner.support.ids import SessionId

# A dead process's last request may be read just before its connection closes.
_CLOSE_GRACE_S = 0.1


class CloneDetector:
    """Watches for activity on sessions that another process is trying to replace."""

    def __init__(self) -> None:
        self._waiting: dict[SessionId, set[asyncio.Future[Connection]]] = {}
        self._last_worker_id = 0  # Last worker id offered to a clone. Several clones may start concurrently.

    def on_request(self, session: SessionId, connection: Connection) -> None:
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
                await asyncio.sleep(_CLOSE_GRACE_S)
                if not connection.closed.is_set():
                    where = f"{session.host.hostname} ({session.address})"
                    live_ids = [worker.name for worker in sessions.live.values()]
                    self._last_worker_id = 1 + max([self._last_worker_id, *live_ids])
                    raise DirectoryCopied(
                        f"worker {session.name} on {where} runs from a copy of the same directory",
                        number=self._last_worker_id,
                    )
        finally:
            waiting.discard(future)
            if not waiting:
                del self._waiting[session.id]
