"""Invariants of a LockService. Tests and the simulator check them after every step."""

from collections.abc import Iterator

from jobrunner.master.locks.kv import CHANGE_BYTES, KvStore
from jobrunner.master.locks.named_locks import NamedLock, NamedLocks, Ticket
from jobrunner.master.locks.service import LockService


def broken_locks(service: LockService) -> Iterator[str]:
    """Yield a message for each violated invariant."""
    yield from _clients(service)
    for name, lock in service.names.locks.items():
        yield from (f"lock {name}: {text}" for text in _lock(service, lock))
    yield from _indexes(service.names)
    yield from _keys(service, service.keys)


def _clients(service: LockService) -> Iterator[str]:
    live = service.clients.live
    if {session.key: id for id, session in live.items()} != service.clients.by_key:
        yield "the index of sessions by key does not match the live sessions"
    for session in live.values():
        if any(number < session.lowest for number in session.responses):
            yield f"client {session.id}: an acknowledged response is still cached"
        if len(session.responses) > service.limits.unacknowledged_max:
            yield f"client {session.id}: {len(session.responses)} responses are cached"


def _lock(service: LockService, lock: NamedLock) -> Iterator[str]:
    standing = [*lock.holders.values(), *lock.delays.values()]
    if len(standing) > 1 and not all(request.shared for request in standing):
        yield f"{len(standing)} holders or lock delays, one of them exclusive"
    if lock.job is not None and standing:
        yield f"held by job {lock.job} and by clients"
    if not standing and lock.job is None and not lock.waiters:
        yield "it exists without holders or waiters"
    first = next(iter(lock.waiters.values()), None)
    if first is not None and lock.is_free(shared=first.shared):
        yield f"{first.owner} waits for a free lock"
    for request in [*lock.holders.values(), *lock.waiters.values()]:
        if request.client not in service.clients.live:
            yield f"client {request.client} holds or awaits it, but its session has ended"
    tokens = [request.token for request in standing]
    if len(set(tokens)) != len(tokens) or 0 in tokens:
        yield f"tokens {tokens}"
    if any(request.token for request in lock.waiters.values()):
        yield "a waiter has a token"


def _indexes(names: NamedLocks) -> Iterator[str]:
    requests: dict[Ticket, str] = {}
    delayed = {}
    for name, lock in names.locks.items():
        for ticket in [*lock.holders, *lock.waiters]:
            requests[ticket] = name
        for token in lock.delays:
            delayed[token] = name
    listed = {ticket: name for tickets in names.of_client.values() for ticket, name in tickets.items()}
    if listed != requests:
        yield f"requests by client {listed}, by lock {requests}"
    if names.delayed != delayed:
        yield f"delays listed {names.delayed}, by lock {delayed}"


def _keys(service: LockService, keys: KvStore) -> Iterator[str]:
    size = sum(len(key.encode()) + len(item.value) for key, item in keys.items.items())
    if keys.bytes != size:
        yield f"{keys.bytes} bytes of keys recorded, actual {size}"
    owned = {(item.client, key) for key, item in keys.items.items() if item.client}
    if owned != {(client, key) for client, of in keys.of_client.items() for key in of}:
        yield "the index of ephemeral keys does not match the keys"
    for client, key in owned:
        if client not in service.clients.live:
            yield f"key {key} exists, but its session has ended"
    for item in keys.items.values():
        if not 0 < item.created <= item.modified <= keys.revision:
            yield f"key {item.key}: created {item.created}, modified {item.modified}, revision {keys.revision}"
    revisions = [change.revision for change in keys.history]
    if revisions != sorted(revisions) or (revisions and not keys.compacted < revisions[0] <= revisions[-1]):
        yield f"history starts at {revisions[:1]}, but is compacted up to {keys.compacted}"
    kept = sum(len(change.key.encode()) + len(change.value or b"") + CHANGE_BYTES for change in keys.history)
    if keys.history_bytes != kept:
        yield f"{keys.history_bytes} bytes of history recorded, actual {kept}"
