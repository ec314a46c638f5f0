"""The lock service in the replicated state: client sessions, named locks, and the key-value store.

    open ─► ClientTable      run(client, sequence, operation) ─► NamedLocks | KvStore      end ─► releases both

Each method applies one log entry. The service is independent of jobs, except that a job can hold a lock.
"""

from collections.abc import Callable

from jobrunner.master.locks.kv import KvStore
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.named_locks import NamedLocks
from jobrunner.master.locks.sessions import ClientSession, ClientTable
from jobrunner.protocol.locks import Acquire, AnyOperation, AnyOutcome, OperationRefusal, Release, ReleaseResult
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import ClientId, Token


class LockService:
    def __init__(self, next_token: Callable[[], Token]) -> None:
        self._next_token = next_token
        self.limits = LockLimits()  # Set by a log entry.
        self.clients = ClientTable()
        self.names = NamedLocks(next_token)
        self.keys = KvStore()

    def open(self, key: str, owner: str, ttl_ms: int) -> ClientId:
        """Return the session for the idempotency key `key`, opening it if necessary. Raises RequestRefused."""
        existing = self.clients.by_key.get(key)
        if existing is not None:
            return existing
        self.clients.check_open(key, owner, ttl_ms, self.limits)
        id = ClientId(self._next_token())
        self.clients.open(ClientSession(id=id, key=key, owner=owner, ttl_ms=ttl_ms))
        return id

    def run(self, client: ClientId, sequence: int, lowest: int, operation: AnyOperation, at_ms: int) -> AnyOutcome:
        """Apply an operation, or return its cached response.

        Raises SessionEnded or RequestRefused without applying it.
        """
        # The client has acknowledged the responses to all sequence numbers below `lowest`.
        cached = self.clients.find_response(client, sequence, lowest, self.limits)
        if cached is not None:
            return cached
        try:
            response = self._apply(client, sequence, operation, at_ms)
        except RequestRefused as refusal:
            response = OperationRefusal(str(refusal))
        self.clients.save_response(client, sequence, response)
        return response

    def _apply(self, client: ClientId, sequence: int, operation: AnyOperation, at_ms: int) -> AnyOutcome:
        if isinstance(operation, Acquire):
            owner = self.clients.live[client].owner
            return self.names.acquire(client, sequence, operation, owner=owner, at_ms=at_ms, limits=self.limits)
        if isinstance(operation, Release):
            # Its ticket is the sequence number of the Acquire.
            return ReleaseResult(self.names.release(client, operation.name, operation.ticket, at_ms))
        return self.keys.transact(client, operation, self.limits)

    def end(self, client: ClientId, at_ms: int, *, failed: bool) -> bool:
        """End a session, and release its locks and ephemeral keys. Return False if it has already ended."""
        if self.clients.end(client) is None:
            return False

        # A failed client's locks enter their lock delay.
        self.names.end_client(client, at_ms, failed=failed)
        self.keys.end_client(client, self.limits)
        return True
