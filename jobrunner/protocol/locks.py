"""Messages for client sessions, locks and the key-value store.

A client opens a session and keeps it alive. Each operation has a sequence number within the session, so a retried
operation is applied only once and gets the same response.
"""

from jobrunner.protocol.values import Message, Time, Value
from jobrunner.support.ids import ClientId, Token

# "output:URL" is the lock on a job's output. Clients can acquire it too.
OUTPUT_PREFIX = "output:"

# The session TTLs and lock delays that a client may request.
TTL_MS_MIN = 500
TTL_MS_MAX = 3_600_000
DELAY_MS_MAX = 60_000


class TransactionStep(Value, frozen=True, array_like=True):
    """Base class of transaction steps."""


class Compare(TransactionStep, frozen=True):
    """A condition on a key: all given fields must be equal. A missing key has `modified` and `created` 0."""

    key: str
    modified: int | None = None
    created: int | None = None
    value: bytes | None = None


class Put(TransactionStep, frozen=True, tag=True):
    """Write a key. An `ephemeral` key is deleted with the session that wrote it."""

    key: str
    value: bytes
    ephemeral: bool = False


class Delete(TransactionStep, frozen=True, tag=True):
    key: str


class Get(TransactionStep, frozen=True, tag=True):
    key: str


KeyStep = Put | Delete | Get


# --- session operations, applied at most once ------------------------------------------------------------------------


class Operation(Value, frozen=True, array_like=True, tag=True):
    """An operation within a client session, in the form stored in the log."""


class Acquire(Operation, frozen=True):
    """Acquire a lock, or queue for it if `wait` is set. Its sequence number is the `ticket` of later requests."""

    name: str
    shared: bool
    wait: bool
    delay_ms: int  # Lock delay: how long the lock stays unavailable if its holder fails.


class Release(Operation, frozen=True):
    """Release the lock held by `ticket`, or leave the wait queue."""

    name: str
    ticket: int


class Transact(Operation, frozen=True):
    """Atomically apply `then` if all of `compares` are true, and `otherwise` if not."""

    compares: list[Compare]
    then: list[KeyStep]
    otherwise: list[KeyStep]


AnyOperation = Acquire | Release | Transact


class OperationResult(Value, frozen=True, array_like=True, tag=True):
    """The result of an operation. Masters keep it until the client has acknowledged it."""


class LockGrant(OperationResult, frozen=True):
    token: Token


class QueuePosition(OperationResult, frozen=True):
    """The client is in the wait queue, with `before` waiters ahead of it."""

    before: int


class LockConflict(OperationResult, frozen=True):
    owner: str  # Describes the holder, or the failed holder during a lock delay.


class ReleaseResult(OperationResult, frozen=True):
    """The result of Release. `held` is True if the ticket held the lock, and False if it was waiting or unknown."""

    held: bool


class KeyValue(Value, frozen=True, gc=False):  # Cannot form cycles, so GC tracking is unnecessary.
    """A key. `client` is the owner of an ephemeral key, else 0."""

    key: str
    value: bytes
    created: int  # `created` and `modified` are revisions.
    modified: int
    client: ClientId = ClientId(0)


class TransactionResult(OperationResult, frozen=True):
    """The result of Transact. `found[i]` is the key that step i read, wrote or deleted."""

    revision: int
    succeeded: bool
    found: list[KeyValue | None]


class OperationRefusal(OperationResult, frozen=True):
    """The operation violates a limit or rule. A retry with a new sequence number may succeed."""

    reason: str


AnyOutcome = LockGrant | QueuePosition | LockConflict | ReleaseResult | TransactionResult | OperationRefusal


# --- client to master ------------------------------------------------------------------------------------------------


class OpenClient(Message, frozen=True):
    """Open a session. Idempotent for the same `key`, a uuid. `owner` is a human-readable label."""

    key: str
    owner: str
    ttl_ms: int


class OpenClientResponse(Message, frozen=True):
    client: ClientId


class KeepAlive(Message, frozen=True):
    """Renew a session. `held` lists the fencing tokens that the client believes it holds.

    A master responds only after confirming that it was still the leader when the request arrived.
    """

    client: ClientId
    held: list[Token]


class KeepAliveResponse(Message, frozen=True):
    """The response to KeepAlive. `gone` lists the tokens in `held` that an operator has revoked."""

    gone: list[Token]


class CloseClient(Message, frozen=True):
    """Close the session and release everything it holds, without lock delays."""

    client: ClientId


class OperationRequest(Message, frozen=True):
    """Apply an operation at most once. Sequence numbers below `lowest` are acknowledged and will not be reused.

    Raises SessionEnded if the session has ended. The operation will then never be applied in the future, but may
    already have been if an earlier response was lost.
    """

    client: ClientId
    sequence: int
    lowest: int
    operation: AnyOperation


class OperationResponse(Message, frozen=True):
    outcome: AnyOutcome


class AwaitGrant(Message, frozen=True):
    """Wait for a lock. Returns LockGrant, QueuePosition on timeout, or ReleaseResult if the ticket is unknown."""

    client: ClientId
    name: str
    ticket: int
    timeout_ms: int


class LockOwner(Value, frozen=True):
    """A current, waiting or former lock holder. `token` is the fencing token, or null for a waiter."""

    owner: str
    client: ClientId
    token: Token | None
    shared: bool
    since: Time
    age_s: float


class LockInfo(Value, frozen=True):
    """A lock. `mode` is exclusive, shared, closed (in its lock delay) or free (about to be granted).

    `job` is the id of the job that holds the lock. `waiting` is the length of the wait queue. While the lock is closed,
    `delayed_by` lists the failed holders. Each list may have only its first entries.
    """

    name: str
    mode: str
    job: str | None
    holders: list[LockOwner]
    waiting: int
    waiters: list[LockOwner]
    delayed_by: list[LockOwner]


class ForcedRelease(Value, frozen=True):
    """A lock that was force-released by an operator."""

    name: str
    owner: str
    token: Token
    reason: str
    at: Time


class ListLocks(Message, frozen=True):
    """List locks whose names start with `prefix` and sort after `after`."""

    prefix: str = ""
    after: str = ""


class LockList(Message, frozen=True):
    """Locks by name, and forced releases, oldest first.

    `next` is the value of `after` for the next page, or null at the end.
    """

    locks: list[LockInfo]
    forced: list[ForcedRelease]
    next: str | None = None


class ForceRelease(Message, frozen=True):
    """Revoke the lock from the holder with `token`. Raises RequestRefused if it no longer holds the lock."""

    name: str
    token: Token
    reason: str


class RevokeTokens(Message, frozen=True):
    """Revoke a user's personal tokens. It needs neither a session nor room in the store. The response is Ack."""

    user: str


class ReadKeys(Message, frozen=True):
    """Read the key `prefix` if `exact`, else the keys that start with `prefix` and sort after `after`."""

    prefix: str
    exact: bool = False
    after: str = ""


class KeyPage(Message, frozen=True):
    """A page of sorted keys. If `more` is set, continue after the last one."""

    revision: int
    items: list[KeyValue]
    more: bool


class WatchKeys(Message, frozen=True):
    """Wait up to `timeout_ms` for changes at or after `revision`. Raises RevisionCompacted if they were discarded.

    `revision` may be the `next` of an earlier response.
    """

    prefix: str
    revision: int
    timeout_ms: int


class KeyChange(Value, frozen=True, gc=False):
    """A change to a key. `value` is None if the key was deleted."""

    revision: int
    key: str
    value: bytes | None


class KeyChanges(Message, frozen=True):
    """Changes in order. `next` is an opaque cursor for the next request.

    A revision is split across responses only if it is too large for one message.
    """

    changes: list[KeyChange]
    next: int


LockMessage = (
    OpenClient | OpenClientResponse | KeepAlive | KeepAliveResponse | CloseClient | OperationRequest | OperationResponse
    | AwaitGrant | ListLocks | LockList | ForceRelease | ReadKeys | KeyPage | WatchKeys | KeyChanges | RevokeTokens
)  # fmt: skip
