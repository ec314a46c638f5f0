"""Request handlers for client sessions, locks and the key-value store.

Writes go through the log. Reads and keepalives wait for the read barrier, because this master may have been deposed
without knowing it. `applied` wakes requests that are waiting for a lock or a key change.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

import msgspec

from jobrunner.master.leader.controller import Controller
from jobrunner.master.locks.named_locks import Ticket
from jobrunner.master.locks.service import LockService
from jobrunner.master.state.commands import (
    AnyCommand,
    BeginClient,
    EndClient,
    ForceReleaseLock,
    RecordRevocation,
    RunOperation,
)
from jobrunner.master.state.model import MasterState
from jobrunner.protocol import locks as lock_protocol
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX
from jobrunner.protocol.rpc.connection import Respond
from jobrunner.protocol.rpc.tokens import check_user
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, NotLeader, RequestRefused
from jobrunner.support.ids import ClientId
from jobrunner.support.settings.structs import Settings

_PAGE_BYTES_MAX = 262_144
_OWNERS_SHOWN_MAX = 200  # Holders and waiters per page of the lock listing.
_ITEM_BYTES = 80  # Maximum size of a response item, excluding its key and value.
_ENVELOPE_BYTES = 256  # Maximum size of a response, excluding its items.

Handler = Callable[[Any], Awaitable[msgspec.Struct]]
Submit = Callable[[RunOperation, Callable[[object], None]], None]


class StateAccess(Protocol):
    """The interface through which handlers read and modify the replicated state."""

    state: MasterState
    settings: Settings

    def now(self) -> float: ...
    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, for display only."""
        ...

    def require_leader(self) -> Controller:
        """Return the controller if this master is the leader. Raises NotLeader, with the leader's address if known."""
        ...

    async def propose(self, command: AnyCommand) -> Any:
        """Propose a command and return its result once applied.

        Raises the command's error, NotLeader or OutcomeUnknown.
        """
        ...

    async def barrier(self) -> None:
        """Wait until everything committed before the call is applied and leadership is confirmed. Raises NotLeader."""
        ...


class LockRequests:
    def __init__(self, master: StateAccess) -> None:
        self._master = master
        self._lock_waiters: dict[Ticket, set[asyncio.Future[None]]] = {}
        self._watchers: set[asyncio.Future[None]] = set()  # Requests waiting for key changes.
        # The store's revision and the client table's version when waiters were last woken.
        self._revision_seen = 0
        self._clients_seen = 0
        self.handlers: dict[type, Handler] = {
            lock_protocol.OpenClient: self._open,
            lock_protocol.KeepAlive: self._keep_alive,
            lock_protocol.CloseClient: self._close,
            lock_protocol.OperationRequest: self._run_operation,
            lock_protocol.AwaitGrant: self._await_grant,
            lock_protocol.ListLocks: self._list,
            lock_protocol.ForceRelease: self._force,
            lock_protocol.RevokeTokens: self._revoke_tokens,
            lock_protocol.ReadKeys: self._read,
            lock_protocol.WatchKeys: self._watch,
        }

    @property
    def _service(self) -> LockService:
        return self._master.state.service

    # --- sessions ----------------------------------------------------------------------------------------------------

    async def _open(self, message: lock_protocol.OpenClient) -> lock_protocol.OpenClientResponse:
        controller = self._master.require_leader()
        existing = self._service.clients.by_key.get(message.key)
        if existing is not None:
            # A retry: the lease must not expire before the response is sent.
            controller.lock_timers.renew(self._service, existing, self._master.now())
        client: ClientId = await self._master.propose(BeginClient(message.key, message.owner, message.ttl_ms))
        controller.lock_timers.renew(self._service, client, self._master.now())
        return lock_protocol.OpenClientResponse(client)

    async def _keep_alive(self, message: lock_protocol.KeepAlive) -> lock_protocol.KeepAliveResponse:
        controller = self._master.require_leader()
        controller.lock_timers.renew(self._service, message.client, self._master.now())
        await self._master.barrier()
        if self._master.require_leader() is not controller:
            raise NotLeader("the lease was renewed by an earlier leader", leader="")
        self._service.clients.session(message.client)  # Raises SessionEnded.
        if controller.lock_timers.is_ending(message.client):
            raise ClusterUnavailable(f"the session of client {message.client} is expiring")

        # The response lists the locks that the client has lost.
        held = self._service.names.tokens(message.client)
        return lock_protocol.KeepAliveResponse([token for token in message.held if token not in held])

    async def _close(self, message: lock_protocol.CloseClient) -> Ack:
        await self._master.propose(EndClient(message.client, False, "closed by its client"))
        return Ack()

    async def _run_operation(self, message: lock_protocol.OperationRequest) -> lock_protocol.OperationResponse:
        self._master.require_leader()
        if isinstance(message.operation, lock_protocol.Transact):
            self._check_response_size(message, message.operation)
        return _to_response(await self._master.propose(_to_command(message)))

    def _check_response_size(self, message: lock_protocol.OperationRequest, request: lock_protocol.Transact) -> None:
        """Raise RequestRefused if a transaction's response would not fit in a frame. Call this before proposing it."""
        session = self._service.clients.live.get(message.client)
        if session is not None and message.sequence in session.responses:  # A retry of an applied request.
            return
        limit = FRAME_BYTES_MAX - _ENVELOPE_BYTES
        for steps in (request.then, request.otherwise):
            size = sum(_ITEM_BYTES + self._service.keys.result_bytes(step) for step in steps)
            if size > limit:
                raise RequestRefused(f"the results of these {len(steps)} steps take {size} bytes; the limit is {limit}")

    # --- locks -------------------------------------------------------------------------------------------------------

    async def _await_grant(self, message: lock_protocol.AwaitGrant) -> lock_protocol.OperationResponse:
        self._master.require_leader()
        ticket = (message.client, message.ticket)  # Identifies the client's earlier request for the lock.
        if isinstance(self._outcome(message), lock_protocol.QueuePosition):
            try:
                await self._wait(self._lock_waiters.setdefault(ticket, set()), message.timeout_ms)
            finally:
                if not self._lock_waiters[ticket]:
                    del self._lock_waiters[ticket]
        outcome = self._outcome(message)
        if outcome is None:
            # This master's state may be stale.
            await self._master.barrier()
            self._service.clients.session(message.client)  # Raises SessionEnded.
            outcome = self._outcome(message)
        self._master.require_leader()
        return lock_protocol.OperationResponse(outcome or lock_protocol.ReleaseResult(False))  # No longer queued.

    def _outcome(
        self, message: lock_protocol.AwaitGrant
    ) -> lock_protocol.LockGrant | lock_protocol.QueuePosition | None:
        return self._service.names.outcome(message.client, message.name, message.ticket)

    async def _list(self, message: lock_protocol.ListLocks) -> lock_protocol.LockList:
        await self._master.barrier()
        locks: list[lock_protocol.LockInfo] = []
        shown_count = 0
        names = self._service.names
        for info in names.infos(message.prefix, message.after, self._master.wall_ms()):
            if shown_count >= _OWNERS_SHOWN_MAX:
                return lock_protocol.LockList(locks, list(names.forced), next=locks[-1].name)
            locks.append(info)
            shown_count += 1 + len(info.holders) + len(info.waiters) + len(info.delayed_by)
        return lock_protocol.LockList(locks, list(names.forced))

    async def _force(self, message: lock_protocol.ForceRelease) -> Ack:
        self._master.require_leader()
        if not message.reason.strip() or len(message.reason.encode()) > self._service.limits.name_bytes_max:
            raise RequestRefused(f"the reason must have 1 to {self._service.limits.name_bytes_max} bytes")
        try:
            await self._master.propose(ForceReleaseLock(message.name, message.token, message.reason))
        except RequestRefused:
            requested = (message.name, message.token, message.reason)
            if requested not in [(forced.name, forced.token, forced.reason) for forced in self._service.names.forced]:
                # Otherwise this is a retry of a request that already succeeded.
                raise
        return Ack()

    # --- key-value store ---------------------------------------------------------------------------------------------

    async def _revoke_tokens(self, message: lock_protocol.RevokeTokens) -> Ack:
        await self._master.propose(RecordRevocation(check_user(message.user)))
        return Ack()

    async def _read(self, message: lock_protocol.ReadKeys) -> lock_protocol.KeyPage:
        await self._master.barrier()
        keys = self._service.keys
        return keys.read(message.prefix, exact=message.exact, after=message.after, bytes_max=_PAGE_BYTES_MAX)

    async def _watch(self, message: lock_protocol.WatchKeys) -> lock_protocol.KeyChanges:
        self._master.require_leader()
        deadline = self._master.now() + message.timeout_ms / 1000
        cursor = message.revision
        while True:
            changes, cursor = self._service.keys.changes(message.prefix, cursor, bytes_max=_PAGE_BYTES_MAX)
            left_s = deadline - self._master.now()

            # Otherwise the client would ask the next leader for a revision that is gone.
            needs_new_cursor = message.revision <= self._service.keys.compacted
            if changes or needs_new_cursor or left_s <= 0:
                return lock_protocol.KeyChanges(changes, cursor)
            await self._wait(self._watchers, int(left_s * 1000) + 1)

    # --- waiting requests --------------------------------------------------------------------------------------------

    async def _wait(self, waiters: set[asyncio.Future[None]], timeout_ms: int) -> None:
        """Wait until `applied` wakes this request or the timeout expires. Raises NotLeader."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters.add(future)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await future
        except TimeoutError:
            pass
        finally:
            waiters.discard(future)

    def applied(self) -> None:
        """Wake the requests affected by the entry that was just applied."""
        service = self._service
        for ticket in service.names.granted:
            _wake(self._lock_waiters.get(ticket, ()))
        if service.keys.revision != self._revision_seen:
            self._revision_seen = service.keys.revision
            _wake(self._watchers)
        if service.clients.version != self._clients_seen:
            self._clients_seen = service.clients.version
            for (client, _), futures in self._lock_waiters.items():
                if client not in service.clients.live:
                    _wake(futures)

    def on_leadership_lost(self) -> None:
        """Fail all waiting requests with NotLeader, so that clients retry on the new leader."""
        for futures in [*self._lock_waiters.values(), self._watchers]:
            for future in list(futures):
                if not future.done():
                    future.set_exception(NotLeader("this master is no longer the leader", leader=""))


def try_fast_path(message: msgspec.Struct, submit: Submit, respond: Respond) -> bool:
    """Handle a client operation on the fast path, which avoids the cost of an asyncio task.

    Return False, and do nothing, for other requests and for multi-step transactions. `submit(command, done)` proposes a
    command. It either raises NotLeader or calls `done` with the result or error.
    """
    if not isinstance(message, lock_protocol.OperationRequest):
        return False
    operation = message.operation
    if isinstance(operation, lock_protocol.Transact) and len(operation.then) + len(operation.otherwise) > 1:
        return False

    def done(outcome: Any) -> None:
        try:
            respond(outcome if isinstance(outcome, JobrunnerError) else _to_response(outcome))
        except RequestRefused as refusal:
            respond(refusal)

    try:
        submit(_to_command(message), done)
    except NotLeader as error:
        respond(error)
    return True


def _to_command(message: lock_protocol.OperationRequest) -> RunOperation:
    return RunOperation(message.client, message.sequence, message.lowest, message.operation)


def _to_response(outcome: lock_protocol.AnyOutcome) -> lock_protocol.OperationResponse:
    """Convert an operation's outcome to a response. Raises RequestRefused."""
    if isinstance(outcome, lock_protocol.OperationRefusal):
        raise RequestRefused(outcome.reason)
    return lock_protocol.OperationResponse(outcome)


def _wake(futures: Iterable[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
