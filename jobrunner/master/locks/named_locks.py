"""Named locks: holders, wait queues, and lock delays.

    Acquire ──► wait queue ──first, and the lock is free──► held ──Release, session closed──► the next in the queue
                                                             └─session expired, forced──► delayed ──EndDelay──┘

A lock is exclusive or shared. Requests of both modes are served in FIFO order, so readers cannot starve a writer. Each
grant carries a fencing token higher than all earlier ones.

All masters apply the same operations in log order, with the same result. There is no clock: a delay is ended by a log
entry.

Source: Burrows, The Chubby lock service, OSDI 2006, section 2.4 (sequencers, lock-delay).
"""

from collections.abc import Callable, Iterator
from itertools import islice

import msgspec

from jobrunner.master.locks.limits import LockLimits
from jobrunner.protocol.locks import (
    Acquire,
    AnyOutcome,
    ForcedRelease,
    LockConflict,
    LockGrant,
    LockInfo,
    LockOwner,
    QueuePosition,
)
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import ClientId, JobId, Token
from jobrunner.support.system.clock import rfc3339

FORCED_KEPT_MAX = 100
WAITERS_SHOWN_MAX = 100

# Limit on the listed holders, and on the listed delays, of one lock.
OWNERS_SHOWN_MAX = 1_000

# Identifies a lock request: the client, and the sequence number of its Acquire.
Ticket = tuple[ClientId, int]


class LockRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A lock request that is waiting (token 0), holding the lock, or delaying it after its holder failed."""

    client: ClientId
    ticket: int  # The sequence number of the client's Acquire.
    shared: bool
    delay_ms: int
    owner: str
    since_ms: int  # When the request entered its current state. For display only.
    token: Token = Token(0)


class NamedLock:
    """One lock. A lock on a job's output is held by `job`, without a session or token."""

    __slots__ = ("delays", "holders", "job", "waiters")

    def __init__(self) -> None:
        self.holders: dict[Ticket, LockRequest] = {}
        self.waiters: dict[Ticket, LockRequest] = {}  # In order of arrival.
        self.delays: dict[Token, LockRequest] = {}
        self.job: JobId | None = None

    def is_free(self, *, shared: bool) -> bool:
        """Return whether the holders and delays permit a grant in this mode, ignoring the wait queue."""
        if self.job is not None:
            return False
        owners = [*self.holders.values(), *self.delays.values()]
        if shared:
            return all(request.shared for request in owners)
        return not owners

    def owner(self) -> str:
        """Describe the holder of an unavailable lock, or the failed holder that caused its lock delay."""
        if self.job is not None:
            return f"job {self.job}"
        for request in self.holders.values():
            return request.owner
        failed = next(iter(self.delays.values()))
        return f"{failed.owner} (failed; lock delay of {failed.delay_ms} ms)"


class NamedLocks:
    def __init__(self, next_token: Callable[[], Token]) -> None:
        self._next_token = next_token
        self.locks: dict[str, NamedLock] = {}  # Contains only locks with a holder, a waiter or a delay.
        self.of_client: dict[ClientId, dict[Ticket, str]] = {}  # Held and awaited locks, by client.
        self.delayed: dict[Token, str] = {}  # Lock name by the delay's token.
        self.forced: list[ForcedRelease] = []  # The most recent releases that operators have forced.
        self.granted: list[Ticket] = []  # Waiters granted by the last entry. Not part of the replicated state.

    # --- clients -----------------------------------------------------------------------------------------------------

    def acquire(
        self, client: ClientId, ticket: int, operation: Acquire, *, owner: str, at_ms: int, limits: LockLimits
    ) -> AnyOutcome:
        """Return LockGrant, QueuePosition, or LockConflict if the client does not want to wait.

        Raises RequestRefused.
        """
        self._check(operation, limits)
        lock = self.locks.get(operation.name) or NamedLock()
        request = LockRequest(
            client=client,
            ticket=ticket,
            shared=operation.shared,
            delay_ms=operation.delay_ms,
            owner=owner,
            since_ms=at_ms,
        )

        if not lock.waiters and lock.is_free(shared=operation.shared):
            self.locks[operation.name] = lock
            return LockGrant(self._grant(operation.name, lock, request, at_ms))
        if not operation.wait:
            return LockConflict(lock.owner())

        if len(lock.waiters) >= limits.waiters_max:
            raise RequestRefused(f"lock {operation.name}: {len(lock.waiters)} clients are waiting, which is the limit")
        lock.waiters[client, ticket] = request
        self.of_client.setdefault(client, {})[client, ticket] = operation.name
        return QueuePosition(len(lock.waiters) - 1)

    def _check(self, operation: Acquire, limits: LockLimits) -> None:
        if not operation.name or len(operation.name.encode()) > limits.name_bytes_max:
            raise RequestRefused(f"a lock's name must have 1 to {limits.name_bytes_max} bytes")
        if not 0 <= operation.delay_ms <= limits.delay_ms_max:
            raise RequestRefused(
                f"the lock delay must be from 0 to {limits.delay_ms_max} ms, not {operation.delay_ms} ms"
            )
        if operation.name not in self.locks and len(self.locks) >= limits.locks_max:
            raise RequestRefused(f"there are {len(self.locks)} locks, which is the limit")

    def outcome(self, client: ClientId, name: str, ticket: int) -> LockGrant | QueuePosition | None:
        lock = self.locks.get(name)
        if lock is None:
            return None
        held = lock.holders.get((client, ticket))
        if held is not None:
            return LockGrant(held.token)
        if (client, ticket) in lock.waiters:
            return QueuePosition(list(lock.waiters).index((client, ticket)))
        return None

    def tokens(self, client: ClientId) -> set[Token]:
        """Return the fencing tokens of all locks that a client holds."""
        requests = self.of_client.get(client, {}).items()
        held = [self.locks[name].holders.get(ticket) for ticket, name in requests]
        return {request.token for request in held if request is not None}

    def release(self, client: ClientId, name: str, ticket: int, at_ms: int) -> bool:
        """Release a lock without delay, or leave its wait queue. Return whether the lock was held."""
        lock = self.locks.get(name)
        if lock is None:
            return False
        holder = lock.holders.pop((client, ticket), None)
        waiter = lock.waiters.pop((client, ticket), None)
        if holder is not None or waiter is not None:
            self._forget_request((client, ticket))
            self._grant_waiters(name, lock, at_ms)
        return holder is not None

    def end_client(self, client: ClientId, at_ms: int, *, failed: bool) -> None:
        """Remove an ended session's requests and release its locks, with a lock delay if the client `failed`."""
        requests = self.of_client.pop(client, {})
        for ticket, name in requests.items():
            lock = self.locks[name]
            lock.waiters.pop(ticket, None)
            held = lock.holders.pop(ticket, None)
            if held is not None and failed:
                self._delay(name, lock, held, at_ms)
        # Grant only after all removals, so that the ended session cannot receive a lock it was waiting for.
        for name in dict.fromkeys(requests.values()):
            self._grant_waiters(name, self.locks[name], at_ms)

    # --- delays, operators and jobs -----------------------------------------------------------------------------------

    def end_delay(self, token: Token, at_ms: int) -> bool:
        """End a lock delay. Return False if it has already ended."""
        name = self.delayed.pop(token, None)
        if name is None:
            return False
        lock = self.locks[name]
        del lock.delays[token]
        self._grant_waiters(name, lock, at_ms)
        return True

    def force(self, name: str, token: Token, reason: str, at_ms: int) -> None:
        """Revoke a lock from a possibly live holder on an operator's request, and start its delay.

        Raises RequestRefused.
        """
        lock = self.locks.get(name)
        if lock is not None and lock.job is not None:
            raise RequestRefused(f"lock {name} is held by job {lock.job}: kill the job")
        held = []
        if lock is not None:
            held = [request for request in lock.holders.values() if request.token == token]
        if lock is None or not held:
            raise RequestRefused(f"lock {name} is not held under token {token}")
        request = held[0]
        ticket = (request.client, request.ticket)
        del lock.holders[ticket]
        self._forget_request(ticket)
        forced = ForcedRelease(name=name, owner=request.owner, token=token, reason=reason, at=rfc3339(at_ms))
        self.forced = [*self.forced, forced][-FORCED_KEPT_MAX:]
        self._delay(name, lock, request, at_ms)
        self._grant_waiters(name, lock, at_ms)

    def reserve(self, name: str, job: JobId) -> str:
        """Grant a lock to a job. Return "" on success, otherwise the current owner. Idempotent."""
        lock = self.locks.get(name) or NamedLock()
        is_available = not lock.waiters and lock.is_free(shared=False)
        if lock.job != job and not is_available:
            return lock.owner()
        lock.job = job
        self.locks[name] = lock
        return ""

    def unreserve(self, name: str, job: JobId, at_ms: int) -> None:
        """Release a job's lock. Idempotent."""
        lock = self.locks.get(name)
        if lock is not None and lock.job == job:
            lock.job = None
            self._grant_waiters(name, lock, at_ms)

    # --- display ------------------------------------------------------------------------------------------------------

    def infos(self, prefix: str, after: str, now_ms: int) -> Iterator[LockInfo]:
        """Yield the locks whose names start with `prefix` and sort after `after`, in order."""
        for name in sorted(name for name in self.locks if name.startswith(prefix) and name > after):
            lock = self.locks[name]
            yield LockInfo(
                name=name,
                holders=_owners(lock.holders, OWNERS_SHOWN_MAX, now_ms),
                waiters=_owners(lock.waiters, WAITERS_SHOWN_MAX, now_ms),
                waiting=len(lock.waiters),
                delayed_by=_owners(lock.delays, OWNERS_SHOWN_MAX, now_ms),
                job=lock.job,
                mode=_mode(lock),
            )

    # --- internals ---------------------------------------------------------------------------------------------------

    def _grant(self, name: str, lock: NamedLock, request: LockRequest, at_ms: int) -> Token:
        held = msgspec.structs.replace(request, token=self._next_token(), since_ms=at_ms)
        lock.holders[request.client, request.ticket] = held
        self.of_client.setdefault(request.client, {})[request.client, request.ticket] = name
        return held.token

    def _delay(self, name: str, lock: NamedLock, request: LockRequest, at_ms: int) -> None:
        if request.delay_ms:
            lock.delays[request.token] = msgspec.structs.replace(request, since_ms=at_ms)
            self.delayed[request.token] = name

    def _grant_waiters(self, name: str, lock: NamedLock, at_ms: int) -> None:
        """Grant the lock to compatible waiters at the head of the queue. Delete the lock if it is unused."""
        while lock.waiters:
            ticket, request = next(iter(lock.waiters.items()))
            if not lock.is_free(shared=request.shared):
                return
            del lock.waiters[ticket]
            self._grant(name, lock, request, at_ms)
            self.granted.append(ticket)
        if not lock.holders and not lock.delays and lock.job is None:
            del self.locks[name]

    def _forget_request(self, ticket: Ticket) -> None:
        client, _ = ticket
        requests = self.of_client.get(client, {})
        requests.pop(ticket, None)
        if not requests:
            self.of_client.pop(client, None)


def _mode(lock: NamedLock) -> str:
    if lock.job:
        return "exclusive"
    if lock.holders:
        first = next(iter(lock.holders.values()))
        return "shared" if first.shared else "exclusive"
    return "closed" if lock.delays else "free"


def _owners(requests: dict[Ticket, LockRequest] | dict[Token, LockRequest], limit: int, now_ms: int) -> list[LockOwner]:
    return [
        LockOwner(
            owner=request.owner,
            client=request.client,
            token=request.token or None,
            shared=request.shared,
            since=rfc3339(request.since_ms),
            # The clocks of masters differ.
            age_s=max(0, now_ms - request.since_ms) / 1000,
        )
        for request in islice(requests.values(), limit)
    ]
