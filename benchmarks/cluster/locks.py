"""Locks and failover, beside etcd.

Each side has three servers with default settings, which sync every write on a majority. The clients are coroutines of
one Python process, so the figures include the client library. A cycle acquires a lock and releases it.
"""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

CLIENTS = 32

_SIGNALS = {"killed": signal.SIGKILL, "paused": signal.SIGSTOP}


class LockService(Protocol):
    leader_pid: int

    def lock(self, name: str, client: int) -> AbstractAsyncContextManager[object]: ...

    async def put(self, key: str, value: bytes) -> None:
        """Write a value, even if the leader has just failed."""

    async def get(self, key: str) -> bytes: ...


async def _cycle_ms(service: LockService, *, clients: int, locks: int, cycles: int) -> float:
    """Return the elapsed time divided by the cycles of all clients."""
    held = set()
    cycles_each = max(1, cycles // clients)

    async def run_client(client: int) -> None:
        name = f"lock-{client % locks}"
        for _ in range(cycles_each):
            async with service.lock(name, client):
                assert name not in held, f"{name} has two holders"
                held.add(name)
                await asyncio.sleep(0)
                held.remove(name)

    started = time.perf_counter()
    await asyncio.gather(*map(run_client, range(clients)))
    return 1000 * (time.perf_counter() - started) / (clients * cycles_each)


async def _failover_ms(service: LockService, fault: signal.Signals) -> float:
    await service.put("before", b"1")
    # Followers learn that the cluster is healthy.
    await asyncio.sleep(1)
    os.kill(service.leader_pid, fault)
    started = time.perf_counter()
    try:
        await service.put("after", b"2")
        elapsed_s = time.perf_counter() - started
    finally:
        if fault is signal.SIGSTOP:
            os.kill(service.leader_pid, signal.SIGKILL)
    assert await service.get("before") == b"1"
    assert await service.get("after") == b"2"
    return 1000 * elapsed_s


async def _measure(servers: AbstractAsyncContextManager[LockService], trial: Trial) -> Figures:
    async with servers as service:
        if fault := _SIGNALS.get(trial.workload):
            return {f"First write after the leader is {trial.workload}, ms": await _failover_ms(service, fault)}
        await _cycle_ms(service, clients=CLIENTS, locks=CLIENTS, cycles=CLIENTS)  # Opens connections and sessions.
        alone = await _cycle_ms(service, clients=1, locks=1, cycles=trial.size)
        parallel = await _cycle_ms(service, clients=CLIENTS, locks=CLIENTS, cycles=trial.size)
        contended = await _cycle_ms(service, clients=CLIENTS, locks=1, cycles=trial.size)
    return {
        "One client, ms per cycle": alone,
        f"{CLIENTS} clients with a lock each, ms per cycle": parallel,
        f"{CLIENTS} clients with one lock, ms per cycle": contended,
    }


class JobrunnerService:
    def __init__(self, client, leader_pid: int) -> None:
        self._client = client
        self.leader_pid = leader_pid

    def lock(self, name: str, client: int) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name, ttl=60)

    async def put(self, key: str, value: bytes) -> None:
        await self._client.kv.put(key, value)

    async def get(self, key: str) -> bytes:
        entry = await self._client.kv.get(key)
        return entry.value


@asynccontextmanager
async def _masters(trial: Trial, consensus: str) -> AsyncIterator[LockService]:
    from jobrunner import AsyncClient
    from jobrunner.testing import LocalCluster

    with LocalCluster(workers=0, settings={"cluster.consensus": consensus}, directory=trial.output) as cluster:
        async with AsyncClient.from_dir(cluster.directory) as client:
            yield JobrunnerService(client, leader_pid=cluster.leader().pid)


def with_raft(trial: Trial) -> Figures:
    return asyncio.run(_measure(_masters(trial, "raft"), trial))


def with_paxos(trial: Trial) -> Figures:
    return asyncio.run(_measure(_masters(trial, "paxos"), trial))


def with_etcd(trial: Trial) -> Figures:
    from benchmarks.cluster.etcd import etcd_servers

    return asyncio.run(_measure(etcd_servers(trial.output, clients=CLIENTS), trial))


BENCHMARK = Benchmark(
    workloads=["cycles", *_SIGNALS],
    sides=[Side("jobrunner", with_raft), Side("With Paxos", with_paxos), Side("etcd", with_etcd, peers.ETCD)],
    unit="cycles",
    size=640,
    tiny_size=32,
)
