"""Lock and AsyncLock: named locks with fencing tokens, for `with` and `async with`.

    acquire ──granted──► held under a session's lease ──release──► released
       └─queued─► in the wait queue until granted, timed out or cancelled

A lock provides mutual exclusion only while its holder's lease is valid: nothing stops a paused process from writing
after it resumes. Call `lock.check()` before each critical step, and pass `lock.token` to the storage system so that it
can reject tokens lower than the highest it has seen.

Both classes wrap a LockHandle, whose coroutines run in the ClusterConnection's event loop.
"""

import asyncio
import logging
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Self

from jobrunner.client.remote.cluster_connection import LONG_POLL_MS, OVERRUN_S, ClusterConnection, deadline_after
from jobrunner.client.remote.lease import LeaseState
from jobrunner.client.remote.sessions import LockSession, Sessions
from jobrunner.protocol.locks import (
    DELAY_MS_MAX,
    TTL_MS_MAX,
    TTL_MS_MIN,
    Acquire,
    AnyOutcome,
    AwaitGrant,
    ForceRelease,
    ListLocks,
    LockConflict,
    LockGrant,
    LockList,
    LockOwner,
    OperationResponse,
    QueuePosition,
    Release,
    ReleaseResult,
)
from jobrunner.protocol.messages import Ack
from jobrunner.support.errors import (
    ClusterUnavailable,
    LockBusy,
    LockInDoubt,
    LockLost,
    RequestRefused,
    SessionEnded,
    SpecError,
)
from jobrunner.support.ids import Token
from jobrunner.support.public_calls import NoPublicConstructor, private_constructor, public_methods
from jobrunner.support.settings.structs import LocksSection
from jobrunner.support.spelling import option

logger = logging.getLogger(__name__)

OnInDoubt = Callable[["Lock"], None]

_POLL_S = 0.02
_SESSIONS_MAX = 10  # A wait for a lock fails once this many of its sessions have expired.

# After this timeout, leaving the wait queue continues in the background.
_WITHDRAW_TIMEOUT_S = 2.0


class LockHandle:
    """A lock request and, once granted, the held lock."""

    def __init__(
        self, sessions: Sessions, name: str, *, ttl_ms: int, shared: bool, wait_s: float | None, delay_ms: int
    ) -> None:
        """Create a request that waits up to `wait_s` seconds. None waits indefinitely; 0 does not wait."""
        self.name = name
        self.shared = shared
        self._sessions = sessions
        self._ttl_ms = ttl_ms
        self._wait_s = wait_s
        self._delay_ms = delay_ms
        self._session: LockSession | None = None
        self._ticket = 0  # Sequence number of the request that acquired the lock.
        self._token: Token | None = None

    # --- thread-safe methods -----------------------------------------------------------------------------------------

    @property
    def token(self) -> Token:
        """The fencing token. Raises LockLost before the first grant."""
        if self._token is None:
            raise LockLost(f"lock {self.name} is not held", name=self.name)
        return self._token

    @property
    def state(self) -> LeaseState:
        session = self._session
        token = self._token
        if session is None or token is None or session.is_revoked(token):
            return LeaseState.LOST
        return session.state

    def check(self) -> None:
        """Raise LockInDoubt or LockLost unless the lock is currently held."""
        state = self.state
        if state is LeaseState.IN_DOUBT:
            raise LockInDoubt(f"lock {self.name} is in doubt: no master confirmed it in time", name=self.name)
        if state is LeaseState.LOST:
            raise LockLost(f"lock {self.name} is lost", name=self.name)

    def lost_while_held_error(self) -> LockLost:
        return LockLost(f"lock {self.name} was lost while in use", name=self.name)

    # --- methods that run in the connection's loop -------------------------------------------------------------------

    async def acquire(self, on_change: Callable[[], None]) -> None:
        """Acquire the lock. `on_change` is called in this loop whenever the lock's state may have changed.

        Raises LockBusy, LockLost, RequestRefused, ClusterUnavailable or OutcomeUnknown. After an error, the request is
        neither held nor queued.
        """
        if self._session is not None:
            raise RequestRefused(f"this Lock of {self.name} is in use: create a separate Lock for each holder")

        deadline = deadline_after(self._wait_s)
        limit_s = None if self._wait_s is None else self._wait_s + OVERRUN_S
        try:
            async with asyncio.timeout(limit_s):
                for tries_left in reversed(range(_SESSIONS_MAX)):
                    session = await self._sessions.get(self._ttl_ms)
                    try:
                        return await self._acquire_in(session, deadline, on_change)
                    except LockLost:
                        # An election can outlast a short lease. A waiter holds nothing yet, so it can queue again.
                        if not (session.has_expired and tries_left):
                            raise
        except TimeoutError:
            raise ClusterUnavailable(
                f"lock {self.name}: no master responded as leader within {self._wait_s:g} s"
            ) from None

    async def _acquire_in(self, session: LockSession, deadline: float, on_change: Callable[[], None]) -> None:
        ticket = session.reserve_sequence_number()
        outcome: AnyOutcome | None = None
        try:
            request = Acquire(self.name, self.shared, self._wait_s != 0, self._delay_ms)
            outcome = await session.execute(request, sequence=ticket)
            while isinstance(outcome, QueuePosition) and time.monotonic() < deadline:
                outcome = await self._await_grant(session, ticket, deadline)
            if not isinstance(outcome, LockGrant):
                raise self._not_granted_error(outcome)
            await self._wait_until_confirmed(session)
        except BaseException:
            # A LockConflict request was never queued.
            if not isinstance(outcome, LockConflict):
                await self._withdraw(session, ticket, deadline)
            raise

        self._session = session
        self._ticket = ticket
        self._token = outcome.token
        session.add_lock(outcome.token, on_change)

    async def _await_grant(self, session: LockSession, ticket: int, deadline: float) -> AnyOutcome:
        message = AwaitGrant(session.client, self.name, ticket, LONG_POLL_MS)
        try:
            response = await self._sessions.connection.poll(message, OperationResponse, deadline=deadline)
            return response.outcome
        except SessionEnded as error:
            raise LockLost(f"{error}: no longer waiting for lock {self.name}", name=self.name) from error

    def _not_granted_error(self, outcome: AnyOutcome) -> RequestRefused:
        if isinstance(outcome, ReleaseResult):
            return LockLost(f"lock {self.name}: the request is no longer in the wait queue", name=self.name)
        if isinstance(outcome, LockConflict) and outcome.owner:
            return LockBusy(f"lock {self.name} is not free: {outcome.owner}", name=self.name, owner=outcome.owner)
        return LockBusy(f"lock {self.name} is not free after {self._wait_s:g} s", name=self.name, owner="")

    async def _withdraw(self, session: LockSession, ticket: int, deadline: float) -> None:
        """Leave the wait queue, or release the lock if it has been granted in the meantime."""
        if session.state is LeaseState.LOST:
            return
        release = Release(self.name, ticket)
        left_s = deadline + OVERRUN_S - time.monotonic()
        try:
            await session.execute(release, deadline_s=min(_WITHDRAW_TIMEOUT_S, left_s))
        except LockLost:
            pass
        except ClusterUnavailable, RequestRefused:
            session.execute_in_background(release)
        except asyncio.CancelledError:
            session.execute_in_background(release)
            raise

    async def _wait_until_confirmed(self, session: LockSession) -> None:
        """Wait while the session is in doubt, since a grant is valid only under a confirmed lease."""
        while session.state is LeaseState.IN_DOUBT:
            await asyncio.sleep(_POLL_S)
        if session.state is LeaseState.LOST:
            raise LockLost(f"lock {self.name} was lost before it was used", name=self.name)

    async def release(self) -> bool:
        """Release the lock and return True if it was held continuously until now. Idempotent.

        If the caller is cancelled, the release continues in the background.
        """
        session = self._session
        token = self._token
        if session is None or token is None:
            return False
        self._session = None
        session.remove_lock(token)
        if session.is_revoked(token):
            return False
        release = Release(self.name, self._ticket)
        try:
            return await self._send_release(session, release)
        except asyncio.CancelledError:
            session.execute_in_background(release)
            raise

    async def _send_release(self, session: LockSession, release: Release) -> bool:
        while session.state is not LeaseState.LOST:
            try:
                outcome = await session.execute(release, deadline_s=2 * session.ttl_s)
                return isinstance(outcome, ReleaseResult) and outcome.held
            except LockLost:
                break
            except ClusterUnavailable:
                # The outcome is unknown, so let the lease expire instead.
                session.abandon()
            except RequestRefused:
                # The session has too many requests in flight. Retry.
                await asyncio.sleep(_POLL_S)
        return False


def make_lock_handle(
    sessions: Sessions,
    section: LocksSection,
    name: str,
    *,
    ttl: float | None,
    timeout: float | None,
    shared: bool,
    delay: float | None,
) -> LockHandle:
    """Validate the arguments of `Client.lock` (times in seconds) and create a LockHandle. Raises SpecError."""
    if ttl is None:
        ttl_ms = section.ttl_ms
    else:
        ttl_ms = round(ttl * 1000)
    if delay is None:
        delay_ms = section.delay_ms
    else:
        delay_ms = round(delay * 1000)
    if not TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        low = TTL_MS_MIN / 1000
        high = TTL_MS_MAX / 1000
        raise SpecError(f"{option('ttl')} must be from {low:g} to {high:g} seconds, not {ttl_ms / 1000:g}")
    if not 0 <= delay_ms <= DELAY_MS_MAX:
        raise SpecError(f"{option('delay')} must be from 0 to {DELAY_MS_MAX / 1000:g} seconds, not {delay_ms / 1000:g}")
    if timeout is not None and not timeout >= 0:
        raise SpecError(f"{option('timeout')} must be at least 0 seconds, not {timeout!r}")
    return LockHandle(sessions, name, ttl_ms=ttl_ms, shared=shared, wait_s=timeout, delay_ms=delay_ms)


async def list_locks(connection: ClusterConnection, prefix: str) -> LockList:
    """Implement `Client.locks` in the connection's loop."""
    page = await connection.request(ListLocks(prefix), LockList)
    locks = list(page.locks)
    while page.next:
        page = await connection.request(ListLocks(prefix, after=page.next), LockList)
        locks += page.locks
    return LockList(locks, page.forced)


async def force_release(connection: ClusterConnection, name: str, *, reason: str) -> list[LockOwner]:
    """Implement `Client.release_lock` in the connection's loop."""
    listed = await list_locks(connection, name)
    lock = next((info for info in listed.locks if info.name == name), None)
    if lock is None or not (lock.holders or lock.job):
        raise RequestRefused(f"lock {name} is not held")
    if lock.job:
        raise RequestRefused(f"lock {name} is held by job {lock.job}: kill the job")

    for holder in lock.holders:
        assert holder.token is not None
        await connection.request(ForceRelease(name, holder.token, reason), Ack)
    return lock.holders


class _LockBase(NoPublicConstructor):
    def _attach(self, connection: ClusterConnection, handle: LockHandle) -> None:
        self._connection = connection
        self._handle = handle
        self.name = handle.name
        self.shared = handle.shared

    @property
    def token(self) -> Token:
        """The fencing token, greater than that of any earlier holder. Raises LockLost before the first grant."""
        return self._handle.token

    @property
    def state(self) -> LeaseState:
        """HELD, IN_DOUBT (the lease is unconfirmed but may recover) or LOST (permanently)."""
        return self._handle.state

    def check(self) -> None:
        """Raise LockInDoubt or LockLost unless the lock is currently held."""
        self._handle.check()


@public_methods
class Lock(_LockBase):
    """A named lock, created by `Client.lock`. Use it as a context manager.

        with client.lock("warehouse/orders", ttl=10, timeout=60) as lock:
            load_orders(token=lock.token)

    A Lock object represents one holder, so competing threads must each create their own.
    """

    _created_by = "Client.lock()"

    def _initialize(
        self, connection: ClusterConnection, handle: LockHandle, *, on_in_doubt: OnInDoubt | None, interrupt: bool
    ) -> None:
        self._attach(connection, handle)
        self._on_in_doubt = on_in_doubt
        self._interrupter: _Interrupter | None = None
        if interrupt:
            self._interrupter = _Interrupter(handle)

    def acquire(self) -> None:
        """Acquire the lock, blocking for up to the `timeout` seconds given to `Client.lock`.

        Raises:
            LockBusy: The wait timed out.
            LockLost: The masters have ended the session.
            RequestRefused: The masters rejected the request.
            ClusterUnavailable: No leader responded within the timeout, or for `limits.connect_timeout_ms`.
        """
        try:
            self._connection.run(self._handle.acquire(self._on_change))
        except Exception:
            raise
        except BaseException:
            # Ctrl-C may race with the grant.
            self._connection.spawn(self._handle.release())
            raise

    def release(self) -> bool:
        """Release the lock and return True if it was held continuously until now. Idempotent."""
        if self._connection.is_inherited:
            return False
        return self._connection.run(self._handle.release())

    def _on_change(self) -> None:
        if self.state is LeaseState.HELD:
            return
        if self._interrupter is not None:
            self._interrupter.interrupt()
        if self._on_in_doubt is not None:
            try:
                self._on_in_doubt(self)
            except Exception:
                logger.exception("on_in_doubt of lock %s", self.name)

    def __enter__(self) -> Self:
        if self._interrupter is not None:
            self._interrupter.check_thread()
        self.acquire()
        if self._interrupter is not None:
            try:
                self._interrupter.begin()
            except BaseException:
                # Already in doubt. __exit__ will not be called, so release the lock here.
                self._interrupter.end()
                self._connection.spawn(self._handle.release())
                raise
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock. Raises LockLost if it was lost during the body, unless the body itself raised."""
        if self._interrupter is not None:
            self._interrupter.end()
        if not self.release() and error_type is None:
            raise self._handle.lost_while_held_error()


new_lock = private_constructor(Lock, Lock._initialize)


class _Interrupter:
    """Signal-based delivery of LockInDoubt or LockLost to a `with` body in the main thread.

    The signal interrupts blocking system calls such as sleep and read. Like Ctrl-C, it cannot interrupt running C code.
    """

    _SIGNAL = signal.SIGURG  # Ignored by default, so a late signal is harmless.

    def __init__(self, handle: LockHandle) -> None:
        self._handle = handle
        self._may_interrupt = False  # True while the body runs, until the first interrupt.
        self._previous_handler: Callable[[int, FrameType | None], object] | int | None = None

    def check_thread(self) -> None:
        """Raise SpecError outside the main thread, since Python runs signal handlers only there."""
        if threading.current_thread() is not threading.main_thread():
            raise SpecError("interrupt=True works only in the main thread")

    def begin(self) -> None:
        self._previous_handler = signal.signal(self._SIGNAL, self._on_signal)
        self._may_interrupt = True
        if self._handle.state is not LeaseState.HELD:
            self.interrupt()

    def interrupt(self) -> None:
        """Signal the main thread. Called from the connection's thread."""
        if self._may_interrupt:
            signal.pthread_kill(threading.main_thread().ident or 0, self._SIGNAL)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._may_interrupt and self._handle.state is not LeaseState.HELD:
            self._may_interrupt = False
            self._handle.check()
        if callable(self._previous_handler):
            self._previous_handler(number, frame)

    def end(self) -> None:
        self._may_interrupt = False
        signal.signal(self._SIGNAL, self._previous_handler)


class AsyncLock(_LockBase):
    """A named lock for asyncio, created by `AsyncClient.lock`. Use it as an async context manager.

        async with client.lock("warehouse/orders", ttl=10) as lock:
            await load_orders(token=lock.token)

    If the lock is in doubt or lost, the task running the body is cancelled, and `async with` raises LockInDoubt or
    LockLost instead of CancelledError. Keepalives run in another thread, so a blocked event loop does not lose the
    lock.
    """

    _created_by = "AsyncClient.lock()"

    def _initialize(self, connection: ClusterConnection, handle: LockHandle, *, interrupt: bool) -> None:
        self._attach(connection, handle)
        self._interrupt = interrupt
        self._body: asyncio.Task[object] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._earlier_cancel_count = 0
        self._lock_error: LockLost | None = None  # The reason for cancelling the body.

    async def acquire(self) -> None:
        """Acquire the lock as `Lock.acquire` does. Cancellation removes the request from the wait queue."""
        self._loop = asyncio.get_running_loop()
        try:
            await self._connection.run_async(self._handle.acquire(self._on_change))
        except asyncio.CancelledError:
            # The grant may race with the cancellation.
            self._connection.spawn(self._handle.release())
            raise

    async def release(self) -> bool:
        """Release the lock as `Lock.release` does. The release is shielded from cancellation."""
        if self._connection.is_inherited:
            return False
        return await asyncio.shield(self._connection.run_async(self._handle.release()))

    def _on_change(self) -> None:
        assert self._loop is not None
        # If the loop is closed, the body is not running.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._cancel_body)

    def _cancel_body(self) -> None:
        if self._body is None or self._lock_error is not None:
            return
        try:
            self.check()
        except LockLost as error:
            self._lock_error = error
            self._body.cancel()

    async def __aenter__(self) -> Self:
        await self.acquire()
        if self._interrupt:
            self._body = asyncio.current_task()
            if self._body is not None:
                self._earlier_cancel_count = self._body.cancelling()

            # The lock may have been in doubt before `_body` was set.
            self._cancel_body()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock. Raises LockInDoubt or LockLost if it was lost during the body, unless the body raised.

        If the task was also cancelled externally, the CancelledError propagates.
        """
        body = self._body
        self._body = None
        lock_error = self._lock_error
        self._lock_error = None
        if lock_error is None:
            if not await self.release() and error_type is None:
                raise self._handle.lost_while_held_error()
            return
        cancelled_by_others = body is not None and body.uncancel() > self._earlier_cancel_count
        # Not awaited: the masters are unresponsive.
        self._connection.spawn(self._handle.release())
        if not cancelled_by_others and (error_type is None or issubclass(error_type, asyncio.CancelledError)):
            raise lock_error from error


new_async_lock = private_constructor(AsyncLock, AsyncLock._initialize)
