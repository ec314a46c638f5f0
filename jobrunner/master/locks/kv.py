"""Key-value store: keys with revisions, transactions, ephemeral keys, and watches.

Every transaction that modifies the store creates one revision, shared by all its changes. The store retains a
size-limited history of whole revisions. A client that requests older changes gets RevisionCompacted and must re-read
all keys.

All masters apply the same operations in log order, with the same result.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice, takewhile

from jobrunner.master.locks.limits import LockLimits
from jobrunner.protocol import locks as lock_protocol
from jobrunner.support.errors import RequestRefused, RevisionCompacted
from jobrunner.support.ids import ClientId

CHANGE_BYTES = 64  # Overhead of a retained change, excluding its key and value.

# Greater than any revision. See `_encode_cursor`.
_REVISION_LIMIT = 1 << 40

# A transaction's pending writes. None deletes the key.
StagedChanges = dict[str, lock_protocol.KeyValue | None]


class KvStore:
    def __init__(self) -> None:
        self.items: dict[str, lock_protocol.KeyValue] = {}
        self.revision = 0
        self.bytes = 0  # Size of all keys and values.
        self.of_client: dict[ClientId, dict[str, None]] = {}  # Ephemeral keys by client.
        self.history: deque[lock_protocol.KeyChange] = deque()
        self.history_bytes = 0
        self.compacted = 0  # Changes up to this revision have been discarded.
        self._sorted_keys: list[str] | None = None

    def transact(
        self, client: ClientId, request: lock_protocol.Transact, limits: LockLimits
    ) -> lock_protocol.TransactionResult:
        """Apply a transaction atomically. Raises RequestRefused, leaving the store unchanged."""
        if len(request.compares) + len(request.then) + len(request.otherwise) > limits.steps_max:
            raise RequestRefused(f"a transaction may have at most {limits.steps_max} steps")
        succeeded = all(self._is_satisfied(compare) for compare in request.compares)
        staged: StagedChanges = {}
        steps = request.then if succeeded else request.otherwise
        results = [self._stage_step(client, step, staged, limits) for step in steps]
        self._check_capacity(staged, limits)
        self._commit(staged, limits)
        return lock_protocol.TransactionResult(self.revision, succeeded, results)

    def put_beyond_quota(self, key: str, value: bytes, limits: LockLimits) -> None:
        """Store a key of the masters themselves, which applications must not be able to crowd out."""
        staged: StagedChanges = {}
        self._stage_step(ClientId(0), lock_protocol.Put(key, value), staged, limits)
        self._commit(staged, limits)

    def end_client(self, client: ClientId, limits: LockLimits) -> None:
        """Delete the ephemeral keys of a client, in one revision."""
        self._commit(dict.fromkeys(self.of_client.get(client, {})), limits)

    def _is_satisfied(self, compare: lock_protocol.Compare) -> bool:
        item = self.items.get(compare.key)
        # A missing key has no value, and both of its revisions are 0.
        if item is None:
            return compare.modified in (None, 0) and compare.created in (None, 0) and compare.value is None
        return (
            compare.modified in (None, item.modified)
            and compare.created in (None, item.created)
            and compare.value in (None, item.value)
        )

    def _stage_step(
        self, client: ClientId, step: lock_protocol.KeyStep, staged: StagedChanges, limits: LockLimits
    ) -> lock_protocol.KeyValue | None:
        if not step.key or len(step.key.encode()) > limits.name_bytes_max:
            raise RequestRefused(f"a key must have 1 to {limits.name_bytes_max} bytes")

        old_item = staged.get(step.key, self.items.get(step.key))
        if isinstance(step, lock_protocol.Get):
            return old_item
        if isinstance(step, lock_protocol.Delete):
            staged[step.key] = None
            return old_item

        if len(step.value) > limits.value_bytes_max:
            limit = f"the limit is {limits.value_bytes_max}"
            raise RequestRefused(f"the value of {step.key} has {len(step.value)} bytes, but {limit}")

        revision = self.revision + 1
        item = lock_protocol.KeyValue(
            key=step.key,
            value=step.value,
            created=old_item.created if old_item else revision,
            modified=revision,
            client=client if step.ephemeral else ClientId(0),
        )
        staged[step.key] = item
        return item

    def _check_capacity(self, staged: StagedChanges, limits: LockLimits) -> None:
        growth = sum(_size(item) - _size(self.items.get(key)) for key, item in staged.items())
        if growth > 0 and self.bytes + growth > limits.kv_bytes_max:
            raise RequestRefused(f"{self.bytes} bytes are stored: locks.kv_bytes_max is {limits.kv_bytes_max}")

    def _commit(self, staged: StagedChanges, limits: LockLimits) -> None:
        changed = {key: item for key, item in staged.items() if item is not None or key in self.items}
        if not changed:
            return
        self.revision += 1
        for key, item in changed.items():
            self._replace(key, item)
            value = item.value if item is not None else None
            self.history.append(lock_protocol.KeyChange(self.revision, key, value))
            self.history_bytes += _change_bytes(self.history[-1])
        while self.history and self.history_bytes > limits.history_bytes_max:
            self._compact_oldest()

    def _replace(self, key: str, item: lock_protocol.KeyValue | None) -> None:
        old_item = self.items.get(key)
        self.bytes += _size(item) - _size(old_item)
        if old_item is not None and old_item.client:
            keys = self.of_client[old_item.client]
            del keys[key]
            if not keys:
                del self.of_client[old_item.client]
        if (old_item is None) != (item is None):
            self._sorted_keys = None
        if item is None:
            del self.items[key]
            return
        self.items[key] = item
        if item.client:
            self.of_client.setdefault(item.client, {})[key] = None

    def _compact_oldest(self) -> None:
        """Discard the entire oldest revision, since a partial one is useless to a watch."""
        self.compacted = self.history[0].revision
        while self.history and self.history[0].revision == self.compacted:
            self.history_bytes -= _change_bytes(self.history.popleft())

    def result_bytes(self, step: lock_protocol.KeyStep) -> int:
        """Return the size of the key and value that a step would return now."""
        if isinstance(step, lock_protocol.Put):
            return len(step.key.encode()) + len(step.value)
        return _size(self.items.get(step.key))

    def read(self, prefix: str, *, exact: bool, after: str, bytes_max: int) -> lock_protocol.KeyPage:
        """Return as many items as fit in `bytes_max` (at least one), sorted by key."""
        if exact:
            item = self.items.get(prefix)
            if item is None:
                return lock_protocol.KeyPage(self.revision, [], more=False)
            return lock_protocol.KeyPage(self.revision, [item], more=False)
        if self._sorted_keys is None:
            self._sorted_keys = sorted(self.items)
        items: list[lock_protocol.KeyValue] = []
        budget = bytes_max
        first = max(bisect_left(self._sorted_keys, prefix), bisect_right(self._sorted_keys, after))
        for key in islice(self._sorted_keys, first, None):
            if not key.startswith(prefix):
                break
            item = self.items[key]
            budget -= _size(item) + CHANGE_BYTES
            if budget < 0 and items:
                return lock_protocol.KeyPage(self.revision, items, more=True)
            items.append(item)
        return lock_protocol.KeyPage(self.revision, items, more=False)

    def changes(self, prefix: str, start: int, *, bytes_max: int) -> tuple[list[lock_protocol.KeyChange], int]:
        """Return a page of changes from `start`, and the `start` of the next page. Raises RevisionCompacted.

        `start` is a revision or a previously returned cursor. A page holds up to `bytes_max`, but at least one change.
        A revision is split only if it alone exceeds the limit.
        """
        revision, skipped = _decode_cursor(start)
        if revision <= self.compacted:
            raise RevisionCompacted(
                f"revision {revision} was requested, but changes up to {self.compacted} have been compacted",
                compacted=self.compacted,
            )

        matching = (change for change in self._history_from(revision) if change.key.startswith(prefix))
        changes: list[lock_protocol.KeyChange] = []
        complete_count = 0  # Number of changes that belong to complete revisions.
        budget = bytes_max
        for change in islice(matching, skipped, None):
            if changes and changes[-1].revision != change.revision:
                complete_count = len(changes)

            budget -= _change_bytes(change)
            if budget < 0 and complete_count:
                return changes[:complete_count], change.revision
            if budget < 0 and changes:
                return changes, _encode_cursor(change.revision, skipped + len(changes))
            changes.append(change)

        return changes, max(revision, self.revision + 1)

    def _history_from(self, revision: int) -> Sequence[lock_protocol.KeyChange]:
        """Return the retained changes from `revision`. Scan from the end, because watches are rarely far behind."""
        changes = list(takewhile(lambda change: change.revision >= revision, reversed(self.history)))
        changes.reverse()
        return changes


def _size(item: lock_protocol.KeyValue | None) -> int:
    if item is None:
        return 0
    return len(item.key.encode()) + len(item.value)


def _change_bytes(change: lock_protocol.KeyChange) -> int:
    return len(change.key.encode()) + len(change.value or b"") + CHANGE_BYTES


def _encode_cursor(revision: int, skipped: int) -> int:
    """Return a cursor into a revision, positioned after `skipped` changes under the watched prefix.

    It is encoded as a single negative number, which clients pass back unchanged.
    """
    return -(skipped * _REVISION_LIMIT + revision)


def _decode_cursor(start: int) -> tuple[int, int]:
    if start > -_REVISION_LIMIT:
        return start, 0
    skipped, revision = divmod(-start, _REVISION_LIMIT)
    return revision, skipped
