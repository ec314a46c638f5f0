"""Client sessions, which own locks and ephemeral keys.

    open ──► keepalives ──► each response extends the lease
      │                └──► no response within the TTL: the locks are in doubt, then lost
      └──► execute(operation): carries a sequence number, so the masters apply it at most once

Sessions run in the ClusterConnection's thread, so user code cannot delay keepalives.
"""

import asyncio
import contextlib
import socket
import uuid
from collections.abc import Callable
from os import getpid

from jobrunner.client.remote.cluster_connection import ClusterConnection
from jobrunner.client.remote.lease import Lease, LeaseState
from jobrunner.client.submission.requests import this_user
from jobrunner.protocol.locks import (
    AnyOperation,
    AnyOutcome,
    CloseClient,
    KeepAlive,
    KeepAliveResponse,
    OpenClient,
    OpenClientResponse,
    OperationRequest,
    OperationResponse,
    Transact,
)
from jobrunner.protocol.messages import Ack
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, LockLost, RequestRefused, SessionEnded
from jobrunner.support.ids import ClientId, Token
from jobrunner.support.system.portability import machine_info

_POLL_S = 0.02
_CLOSE_WAIT_S = 2.0
_OPEN_TRIES = 3
_EMPTY_TRANSACTION = Transact([], [], [])

OnChange = Callable[[], None]


def lease_now() -> float:
    """Return the time in seconds on a clock that keeps running during system suspend.

    The masters keep running while this machine is suspended, so leases must continue to expire.
    """
    return machine_info.uptime()


def owner_name() -> str:
    """Return the owner name that `jobrunner locks` displays for this process."""
    user = this_user() or "?"
    return f"{user}@{socket.gethostname()}:{getpid()}"


class LockSession:
    """A session, created by `open`. Only `state` and `is_revoked` may be used outside the connection's loop."""

    def __init__(self, connection: ClusterConnection, client: ClientId, *, ttl_ms: int, sent_at: float) -> None:
        self.client = client  # The id that the masters have given this session.
        self._connection = connection
        self._sequence = 0
        self._open_requests: set[int] = set()  # Sequence numbers whose callers are still waiting.
        self._unacknowledged: set[int] = set()  # Sequence numbers without a response, even if the caller has given up.
        self._locks: dict[Token, OnChange] = {}
        self._revoked: set[Token] = set()  # Locks force-released by an operator.
        self._lease = Lease(ttl_ms / 1000, sent_at=sent_at, grace_s=ttl_ms / 1000)
        self._tasks = [asyncio.ensure_future(self._send_keepalives(sent_at)), asyncio.ensure_future(self._watch())]

    @classmethod
    async def open(cls, connection: ClusterConnection, *, ttl_ms: int, owner: str) -> "LockSession":
        """Open a session. Raises RequestRefused or ClusterUnavailable."""
        sent_at = lease_now()
        opened = await connection.request(OpenClient(uuid.uuid4().hex, owner, ttl_ms), OpenClientResponse)
        return cls(connection, opened.client, ttl_ms=ttl_ms, sent_at=sent_at)

    # --- locks -------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> LeaseState:
        if self._connection.is_inherited:
            return LeaseState.LOST
        return self._lease.state(lease_now())

    @property
    def has_expired(self) -> bool:
        return self._lease.has_expired(lease_now())

    @property
    def ttl_s(self) -> float:
        return self._lease.ttl_s

    def add_lock(self, token: Token, on_change: OnChange) -> None:
        """Register `on_change` to be called whenever the lock's state may have changed."""
        self._locks[token] = on_change

    def remove_lock(self, token: Token) -> None:
        self._locks.pop(token, None)

    def is_revoked(self, token: Token) -> bool:
        return token in self._revoked

    # --- requests ----------------------------------------------------------------------------------------------------

    def reserve_sequence_number(self) -> int:
        self._sequence += 1
        self._open_requests.add(self._sequence)
        return self._sequence

    async def execute(
        self, operation: AnyOperation, *, sequence: int = 0, deadline_s: float | None = None
    ) -> AnyOutcome:
        """Apply an operation at most once and return its outcome.

        Raises RequestRefused, ClusterUnavailable, OutcomeUnknown, or LockLost if the session has expired. After
        OutcomeUnknown or LockLost, the operation may have been applied. After OutcomeUnknown it may also be applied
        later, but never after the next request.
        """
        sequence = sequence or self.reserve_sequence_number()
        self._unacknowledged.add(sequence)
        try:
            await self._cancel_abandoned(deadline_s)
            outcome = await self._send(sequence, operation, deadline_s)
            self._unacknowledged.discard(sequence)
            return outcome
        except SessionEnded as error:
            self._lease.ended()
            raise LockLost(f"{error}: its locks are lost") from error
        finally:
            self._open_requests.discard(sequence)

    async def _send(self, sequence: int, operation: AnyOperation, deadline_s: float | None) -> AnyOutcome:
        message = OperationRequest(self.client, sequence, min(self._open_requests), operation)
        response = await self._connection.request(message, OperationResponse, deadline_s=deadline_s)
        return response.outcome

    async def _cancel_abandoned(self, deadline_s: float | None) -> None:
        """Ensure that no abandoned request (one whose caller has stopped waiting) is applied after the next request.

        Otherwise a delayed Acquire could follow its own Release and orphan the lock. The masters reject sequence
        numbers below that of the oldest open request. Higher abandoned numbers are used up by sending an empty
        transaction.
        """
        for earlier in sorted(self._unacknowledged - self._open_requests):
            if earlier > min(self._open_requests):
                with contextlib.suppress(RequestRefused):
                    await self._send(earlier, _EMPTY_TRANSACTION, deadline_s)
            self._unacknowledged.discard(earlier)

    def execute_in_background(self, operation: AnyOperation) -> None:
        """Retry an operation in the background until it is applied or the session expires."""
        task = asyncio.ensure_future(self._retry_until_applied(operation))
        self._tasks.append(task)
        task.add_done_callback(self._tasks.remove)

    async def _retry_until_applied(self, operation: AnyOperation) -> None:
        while self.state is not LeaseState.LOST:
            try:
                await self.execute(operation, deadline_s=self._lease.ttl_s)
                return
            except ClusterUnavailable, RequestRefused:
                await asyncio.sleep(self._lease.keepalive_s)

    def abandon(self) -> None:
        """Stop sending keepalives, so that the masters release the session's locks when its lease expires."""
        was_lost = self.state is LeaseState.LOST
        self._stop()
        if not was_lost:
            self._notify_locks()

    def _notify_locks(self) -> None:
        # A callback may remove its lock.
        for on_change in list(self._locks.values()):
            on_change()

    def _stop(self) -> None:
        self._lease.ended()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Close the session and release its locks. If no master responds promptly, they expire with the lease."""
        was_lost = self.state is LeaseState.LOST
        self._stop()
        if not was_lost:
            with contextlib.suppress(ClusterUnavailable, RequestRefused):
                await self._connection.request(CloseClient(self.client), Ack, deadline_s=min(_CLOSE_WAIT_S, self.ttl_s))

    # --- background tasks --------------------------------------------------------------------------------------------

    async def _send_keepalives(self, sent_at: float) -> None:
        """Send keepalives until the session is closed or lost. `sent_at` is when the session was requested."""
        await self._wait_for_next_keepalive(sent_at)
        while self.state is not LeaseState.LOST:
            sent_at = lease_now()
            try:
                message = KeepAlive(self.client, list(self._locks))
                response = await self._connection.request(message, KeepAliveResponse, deadline_s=self._lease.ttl_s / 2)
            except SessionEnded:
                self._lease.ended()
            except JobrunnerError:
                await asyncio.sleep(_POLL_S)
            else:
                self._lease.confirmed(sent_at=sent_at, now=lease_now())
                self._revoke(response.gone)
                await self._wait_for_next_keepalive(sent_at)

    async def _wait_for_next_keepalive(self, sent_at: float) -> None:
        """Sleep until the next keepalive is due. Like the lease, the interval starts when the last request was sent."""
        await asyncio.sleep(sent_at + self._lease.keepalive_s - lease_now())

    def _revoke(self, tokens: list[Token]) -> None:
        for token in tokens:
            on_change = self._locks.pop(token, None)
            if on_change is not None:
                self._revoked.add(token)
                on_change()

    async def _watch(self) -> None:
        """Notify the locks of lease state changes."""
        last_state = LeaseState.HELD
        while last_state is not LeaseState.LOST:
            if last_state is LeaseState.IN_DOUBT:
                await asyncio.sleep(_POLL_S)
            else:
                await asyncio.sleep(min(0.1, self._lease.ttl_s / 20))
            state = self.state
            if state is not last_state:
                last_state = state
                self._notify_locks()


class Sessions:
    """A client's sessions, one per TTL. Each is opened on demand and reopened if lost."""

    def __init__(self, connection: ClusterConnection) -> None:
        self.connection = connection
        self._by_ttl: dict[int, LockSession] = {}  # Keyed by TTL in milliseconds.
        self._opening = asyncio.Lock()

    def __bool__(self) -> bool:
        return bool(self._by_ttl)

    async def get(self, ttl_ms: int) -> LockSession:
        """Return the session with this TTL. Raises RequestRefused or ClusterUnavailable if it cannot be opened."""
        async with self._opening:
            session = self._by_ttl.get(ttl_ms)
            # After a slow response, the new lease may have expired already.
            for _ in range(_OPEN_TRIES):
                if session is not None and session.state is not LeaseState.LOST:
                    break
                session = await LockSession.open(self.connection, ttl_ms=ttl_ms, owner=owner_name())
                self._by_ttl[ttl_ms] = session
            assert session is not None
            return session

    async def close(self) -> None:
        """Close all sessions. Idempotent."""
        sessions = self._by_ttl
        self._by_ttl = {}
        await asyncio.gather(*(session.close() for session in sessions.values()))
