"""A single-threaded lock service and clients, with invariants checked after every step."""

import msgspec

from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.service import LockService
from jobrunner.protocol.locks import Acquire, AnyOutcome, LockGrant, Release
from jobrunner.support.ids import ClientId, Token
from tests.support.masters.lock_invariants import broken_locks


class LockHarness:
    """A lock service with named `clients`. Each request uses the client's next sequence number by default."""

    def __init__(self, **limits: int) -> None:
        self.tokens = 0
        self.service = LockService(self.next_token)
        self.service.limits = LockLimits(**limits)
        self.numbers: dict[ClientId, int] = {}

    def next_token(self) -> Token:
        self.tokens += 1
        return Token(self.tokens)

    def check(self) -> None:
        broken = list(broken_locks(self.service))
        assert not broken, broken

    def client(self, name: str = "a", ttl_ms: int = 1000) -> ClientId:
        client = self.service.open(f"key-{name}", name, ttl_ms)
        self.numbers.setdefault(client, 0)
        self.check()
        return client

    def send(self, client: ClientId, operation: object, *, sequence: int = 0, lowest: int = 1) -> AnyOutcome:
        """Send a request through the wire format. Responses are retained unless `lowest` acknowledges them."""
        if not sequence:
            self.numbers[client] += 1
            sequence = self.numbers[client]
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(operation), type=type(operation))
        try:
            return self.service.run(client, sequence, lowest, sent, 0)
        finally:
            self.check()

    def lock(self, client: ClientId, name: str = "x", *, shared: bool = False, wait: bool = True, delay: int = 0):  # type: ignore[no-untyped-def]
        """Request a lock and return (ticket, outcome)."""
        outcome = self.send(client, Acquire(name, shared, wait, delay))
        return self.numbers[client], outcome

    def unlock(self, client: ClientId, ticket: int, name: str = "x") -> AnyOutcome:
        return self.send(client, Release(name, ticket))

    def end(self, client: ClientId, *, failed: bool = True) -> bool:
        ended = self.service.end(client, 0, failed=failed)
        self.check()
        return ended

    def end_delay(self, token: Token) -> bool:
        ended = self.service.names.end_delay(token, 0)
        self.check()
        return ended

    def token(self, client: ClientId, ticket: int, name: str = "x") -> Token | None:
        """Return the fencing token that a ticket holds, if any."""
        outcome = self.service.names.outcome(client, name, ticket)
        return outcome.token if isinstance(outcome, LockGrant) else None
