"""The asyncio client for a running cluster: jobs, locks and the key-value store."""

import asyncio
from collections.abc import Mapping, Sequence
from os import PathLike
from typing import Self, Unpack

from jobrunner.client.remote.client import Client, remote_cluster
from jobrunner.client.remote.handle import JobHandle, JobResult, await_result
from jobrunner.client.remote.kv import AsyncKv
from jobrunner.client.remote.locks import AsyncLock, force_release, list_locks, make_lock_handle, new_async_lock
from jobrunner.engine.graph.stages import JobDefinition
from jobrunner.protocol.locks import LockList, LockOwner
from jobrunner.protocol.run_options import SubmitOptions
from jobrunner.support.public_calls import private_constructor
from jobrunner.support.settings.structs import Settings


class AsyncClient:
    """An asyncio connection to a running cluster. Use it as an async context manager, or call `close`.

        async with AsyncClient.from_dir(".jobrunner") as client:
            async with client.lock("warehouse/orders", ttl=10) as lock:
                await load_orders(token=lock.token)  # Cancelled when the lock is in doubt.

    `addresses` are the masters' "host:port", `token` is the cluster's secret, `cluster_id` its expected id, and
    `settings` a dict {"section.key": value}. `Client` describes their defaults and the errors.

    Attributes:
        client: A blocking `Client` for all other operations. Call its methods in a thread, as in
            `await asyncio.to_thread(client.client.jobs)`.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        token: str | None = None,
        cluster_id: str = "",
        settings: Settings | Mapping[str, object] | None = None,
    ) -> None:
        self._attach(Client(addresses, token=token, cluster_id=cluster_id, settings=settings))

    def _attach(self, client: Client) -> None:
        self.client = client
        self._cluster = remote_cluster(client)
        self._connection = self._cluster.connection

    @classmethod
    def from_dir(
        cls, directory: str | PathLike[str], *, settings: Settings | Mapping[str, object] | None = None
    ) -> "AsyncClient":
        """Return a client for the cluster in `directory`, with `settings` overriding its own. Raises SpecError."""
        return new_async_client(Client.from_dir(directory, settings=settings))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections, release this client's locks and delete its ephemeral keys."""
        await asyncio.shield(asyncio.to_thread(self.client.close))

    async def submit(self, job: JobDefinition, **options: Unpack[SubmitOptions]) -> JobHandle:
        """Plan and submit `job` in a thread. See `Client.submit` for the `options` and the errors.

        Cancelling the call does not stop the submission.
        """
        return await asyncio.to_thread(self.client.submit, job, **options)

    async def wait(self, handle: JobHandle) -> JobResult:
        """Wait for the job of `handle`. Raises TaskError or JobKilled. Cancelling the call leaves the job running."""
        return await await_result(handle)

    def lock(
        self,
        name: str,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
        shared: bool = False,
        delay: float | None = None,
        interrupt: bool = True,
    ) -> AsyncLock:
        """Return an async context manager for the lock `name`. See `Client.lock` for defaults and errors.

        `ttl` is the lease, `timeout` the longest wait for the lock, and `delay` how long it stays unavailable if this
        process dies, all in seconds. A `shared` lock excludes only exclusive holders.
        With `interrupt`, the task is cancelled when the lock is in doubt or lost, and `async with` raises LockInDoubt
        or LockLost.
        """
        sessions = self._cluster.sessions
        handle = make_lock_handle(
            sessions, self.client.settings.locks, name, ttl=ttl, timeout=timeout, shared=shared, delay=delay
        )
        return new_async_lock(sessions.connection, handle, interrupt=interrupt)

    async def locks(self, prefix: str = "") -> LockList:
        """List the locks whose names start with `prefix`. See `Client.locks`."""
        return await self._connection.run_async(list_locks(self._connection, prefix))

    async def release_lock(self, name: str, *, reason: str) -> list[LockOwner]:
        """Force-release the lock `name`, record the `reason`, and return its former holders."""
        return await self._connection.run_async(force_release(self._connection, name, reason=reason))

    @property
    def kv(self) -> AsyncKv:
        """The cluster's key-value store: `await client.kv.put("config/rate", "5")`."""
        return AsyncKv(self._cluster.sessions, self.client.settings.locks.ttl_ms)


new_async_client = private_constructor(AsyncClient, AsyncClient._attach)
