"""Kv and AsyncKv: the cluster's key-value store, available as `client.kv`.

The masters keep all keys in memory, so the store suits configuration and coordination, not bulk data.
"""

from collections.abc import AsyncIterator, Iterator, Sequence

from jobrunner.client.remote.cluster_connection import LONG_POLL_MS
from jobrunner.client.remote.sessions import Sessions
from jobrunner.protocol.locks import (
    Compare,
    Delete,
    Get,
    KeyChange,
    KeyChanges,
    KeyPage,
    KeyStep,
    KeyValue,
    Put,
    ReadKeys,
    Transact,
    TransactionResult,
    WatchKeys,
)
from jobrunner.support.public_calls import public_methods

__all__ = ["AsyncKv", "Compare", "Delete", "Get", "KeyChange", "KeyValue", "Kv", "Put"]


def _conditions(key: str, if_modified: int | None) -> list[Compare]:
    if if_modified is None:
        return []
    return [Compare(key, modified=if_modified)]


class _KvRequests:
    """The requests shared by Kv and AsyncKv, as coroutines that run in the connection's loop."""

    def __init__(self, sessions: Sessions, ttl_ms: int) -> None:
        self.connection = sessions.connection
        self._sessions = sessions
        self._ttl_ms = ttl_ms

    async def get(self, key: str) -> KeyValue | None:
        page = await self.connection.request(ReadKeys(key, exact=True), KeyPage)
        if not page.items:
            return None
        return page.items[0]

    async def list(self, prefix: str) -> "list[KeyValue]":
        page = await self.connection.request(ReadKeys(prefix), KeyPage)
        items = list(page.items)
        while page.more:
            page = await self.connection.request(ReadKeys(prefix, after=items[-1].key), KeyPage)
            items += page.items
        return items

    async def put(self, key: str, value: bytes | str, *, ephemeral: bool, if_modified: int | None) -> KeyValue | None:
        if isinstance(value, str):
            value = value.encode()
        result = await self.transact(_conditions(key, if_modified), then=[Put(key, value, ephemeral)], otherwise=[])
        if not result.succeeded:
            return None
        return result.found[0]

    async def delete(self, key: str, *, if_modified: int | None) -> bool:
        result = await self.transact(_conditions(key, if_modified), then=[Delete(key)], otherwise=[])
        return result.succeeded and result.found[0] is not None

    async def transact(
        self, compares: Sequence[Compare], then: Sequence[KeyStep], otherwise: Sequence[KeyStep]
    ) -> TransactionResult:
        session = await self._sessions.get(self._ttl_ms)
        outcome = await session.execute(Transact([*compares], [*then], [*otherwise]))
        assert isinstance(outcome, TransactionResult)
        return outcome

    async def next_revision(self, prefix: str) -> int:
        page = await self.connection.request(ReadKeys(prefix, exact=True), KeyPage)
        return page.revision + 1

    async def changes(self, prefix: str, revision: int) -> KeyChanges:
        return await self.connection.poll(WatchKeys(prefix, revision, LONG_POLL_MS), KeyChanges)


@public_methods
class Kv:
    """The cluster's key-value store. Keys are strings and values are bytes.

        rate = client.kv.get("config/rate")                                  # None if there is no such key
        client.kv.put("config/rate", "5", if_modified=rate.modified if rate else 0)

    Each write increments the store's revision and records it in `KeyValue.modified`. Passing `if_modified` makes a
    write a compare-and-swap on that revision; 0 requires that the key does not exist. Writes are never applied twice,
    even if messages are lost. Reads are linearizable: they see every previously acknowledged write.
    """

    def __init__(self, sessions: Sessions, ttl_ms: int) -> None:
        self._requests = _KvRequests(sessions, ttl_ms)
        self._run = sessions.connection.run

    def get(self, key: str) -> KeyValue | None:
        """Return the entry for `key`, or None if it does not exist."""
        return self._run(self._requests.get(key))

    def list(self, prefix: str = "") -> "list[KeyValue]":
        """Return the entries whose keys start with `prefix`, sorted by key. Long listings are paginated, not atomic."""
        return self._run(self._requests.list(prefix))

    def put(
        self, key: str, value: bytes | str, *, ephemeral: bool = False, if_modified: int | None = None
    ) -> KeyValue | None:
        """Write a value and return the new entry, or None if `if_modified` does not match. Raises as `transact` does.

        Args:
            key: The key to create or replace.
            value: Bytes, or a str, which is encoded as UTF-8.
            ephemeral: Delete the key when this client closes or its session expires (`locks.ttl_ms`).
            if_modified: Write only if the key has this revision. 0 requires that the key does not exist.
        """
        return self._run(self._requests.put(key, value, ephemeral=ephemeral, if_modified=if_modified))

    def delete(self, key: str, *, if_modified: int | None = None) -> bool:
        """Delete a key. Return False if it did not exist or `if_modified` did not match its revision."""
        return self._run(self._requests.delete(key, if_modified=if_modified))

    def transact(
        self, compares: Sequence[Compare], then: Sequence[KeyStep], otherwise: Sequence[KeyStep] = ()
    ) -> TransactionResult:
        """Atomically apply `then` if all `compares` are true, or else `otherwise`. Each step is a Get, Put or Delete.

        The result's `succeeded` field is True if `then` was applied. Raises RequestRefused if the masters reject the
        transaction. After LockLost or OutcomeUnknown, it may or may not have been applied.
        """
        return self._run(self._requests.transact(compares, then, otherwise))

    def watch(self, prefix: str = "", *, revision: int | None = None) -> Iterator[KeyChange]:
        """Yield each change to keys under `prefix`, in order and indefinitely, starting at `revision` (default: now).

        Raises RevisionCompacted if that revision is no longer retained; recover by listing the keys again.
        """
        if revision is None:
            revision = self._run(self._requests.next_revision(prefix))
        return self._watch(prefix, revision)

    def _watch(self, prefix: str, revision: int) -> Iterator[KeyChange]:
        while True:
            page = self._run(self._requests.changes(prefix, revision))
            yield from page.changes
            revision = page.next


class AsyncKv:
    """The asyncio counterpart of Kv, with the same methods. A cancelled call may still be applied."""

    def __init__(self, sessions: Sessions, ttl_ms: int) -> None:
        self._requests = _KvRequests(sessions, ttl_ms)
        self._run = sessions.connection.run_async

    async def get(self, key: str) -> KeyValue | None:
        """Return the entry for `key`, or None if it does not exist."""
        return await self._run(self._requests.get(key))

    async def list(self, prefix: str = "") -> "list[KeyValue]":
        """Return the entries whose keys start with `prefix`, sorted by key. See `Kv.list`."""
        return await self._run(self._requests.list(prefix))

    async def put(
        self, key: str, value: bytes | str, *, ephemeral: bool = False, if_modified: int | None = None
    ) -> KeyValue | None:
        """Set `key` to `value` and return the new entry. `Kv.put` explains `ephemeral` and `if_modified`."""
        return await self._run(self._requests.put(key, value, ephemeral=ephemeral, if_modified=if_modified))

    async def delete(self, key: str, *, if_modified: int | None = None) -> bool:
        """Delete a key. Return False if it did not exist or `if_modified` did not match its revision."""
        return await self._run(self._requests.delete(key, if_modified=if_modified))

    async def transact(
        self, compares: Sequence[Compare], then: Sequence[KeyStep], otherwise: Sequence[KeyStep] = ()
    ) -> TransactionResult:
        """Atomically apply `then` if all `compares` are true, or else `otherwise`. See `Kv.transact`."""
        return await self._run(self._requests.transact(compares, then, otherwise))

    async def watch(self, prefix: str = "", *, revision: int | None = None) -> AsyncIterator[KeyChange]:
        """Yield changes under `prefix` as `Kv.watch` does. Without `revision`, it starts at the first `anext`."""
        if revision is None:
            revision = await self._run(self._requests.next_revision(prefix))
        while True:
            page = await self._run(self._requests.changes(prefix, revision))
            for change in page.changes:
                yield change
            revision = page.next
