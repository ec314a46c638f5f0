"""The jobrunner adapter for the coordination service benchmark, loaded by its `bench.py --peer jobrunner`.

That benchmark (see coordination.py) drives etcd and ZooKeeper through modules with the same interface. Sequential
writes, single locks and all failure scenarios use the public `Client`, as a user's program would. Concurrent clients
are coroutines in one process that share one connection per master, as in the etcd adapter; each has its own session and
sends requests sequentially.
"""

import asyncio
import importlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from importlib.metadata import version
from pathlib import Path
from typing import Any

from jobrunner.client.remote.client import Client
from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.protocol.locks import (
    Acquire,
    AnyOperation,
    AnyOutcome,
    AwaitGrant,
    LockGrant,
    OpenClient,
    OpenClientResponse,
    OperationRequest,
    OperationResponse,
    Put,
    Release,
    Transact,
)
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.support.errors import JobrunnerError, Unavailable
from jobrunner.support.settings.structs import ClusterSection, LimitsSection, Settings

PROFILES = {"default": Settings()}  # Three masters with default settings.
TTL_S = 5.0
_READY_S = 60.0
_LOOK_S = 0.02
_TTL_MS = 600_000  # Longer than any load, so that session renewal is not measured.
_LOADERS = 128

summary: Callable[..., dict[str, Any]] = importlib.import_module("common").summary
handoffs: Callable[..., dict[str, Any]] = importlib.import_module("lockutil").handoffs


class Proc:
    """One master process."""

    def __init__(self, argv: list[str], log: Path, env: dict[str, str]) -> None:
        self._argv, self._log, self._env = argv, log, env
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with open(self._log, "ab") as log:
            self._process = subprocess.Popen(
                self._argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._env, start_new_session=True
            )

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def signal(self, number: int) -> None:
        if self.alive():
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()

    def stop(self) -> None:
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        try:
            assert self._process is not None
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self.kill()


class Cluster:
    def __init__(self, wd: Path, profile: str = "default") -> None:
        settings = PROFILES[profile]
        self._directory: ClusterDir = create_cluster_dir(wd / "cluster", settings, workers=0, slots=1)
        self.dirs, self.procs = [], []
        for daemon in self._directory.file.masters:
            self._directory.init_master(daemon.id)
            home = self._directory.path / f"master-{daemon.id}"
            self.dirs.append(home)
            self.procs.append(Proc(daemon.argv, home / "master.log", dict(os.environ)))
        self._client: Client | None = None

    def version(self) -> str:
        return f"jobrunner {version('jobrunner')}"

    def client(self, *, only: Iterable[int] | None = None, reach_s: float = 60.0) -> Client:
        addresses = self._directory.addresses
        asked = [addresses[slot] for slot in only] if only is not None else addresses
        limits = LimitsSection(connect_timeout_ms=round(reach_s * 1000))
        settings = Settings(cluster=ClusterSection(workers=0), limits=limits)
        return Client(asked, token=self._directory.token, cluster_id=self._directory.cluster_id, settings=settings)

    def masters(self) -> MasterClient:
        """Create connections for a load. Requires a running event loop."""

        def on_push(connection: Connection, message: object) -> None:
            if isinstance(message, LeaderChanged):
                masters.set_leader(message.epoch, message.address, source=connection)

        masters = MasterClient(
            self._directory.addresses,
            cluster_id=self._directory.cluster_id,
            cluster_token=self._directory.token,
            role="client",
            decode=message_decoder().decode,
            on_push=on_push,
            settings=Settings(),
        )
        return masters

    def start(self) -> None:
        for proc in self.procs:
            proc.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until there is a leader and all running masters have nearly caught up."""
        end = time.monotonic() + _READY_S
        while time.monotonic() < end:
            infos = [one for one in self._infos() if one.role in ("leader", "follower")]
            applied = [one.applied_index for one in infos]
            if len(infos) == len(self.procs) and max(applied) - min(applied) < 50:
                return
            time.sleep(0.05)
        raise TimeoutError("jobrunner is not ready")

    def _infos(self) -> list[Any]:
        if self._client is None:
            self._client = self.client(reach_s=1.0)
        try:
            return list(self._client.cluster().masters)
        except JobrunnerError:
            return []

    def leader(self) -> int | None:
        return next((one.id for one in self._infos() if one.role == "leader"), None)

    def pids(self) -> list[int]:
        return [proc.pid for proc in self.procs if proc.alive()]

    def kill(self, slot: int) -> None:
        self.procs[slot].kill()

    def restart(self, slot: int) -> None:
        self.procs[slot].start()

    def stop(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None
        for proc in self.procs:
            if proc.alive():
                proc.stop()


# --- c1: writes


def c1_seq(cl: Cluster, sec: float, val: bytes, where: str = "leader") -> dict[str, Any]:
    """Measure sequential writes. `where` is ignored, because a client always uses the leader."""
    run = time.monotonic_ns()
    with cl.client() as client:
        for number in range(50):
            client.kv.put(f"w{number}", val)
        keys, latencies, number = client.kv, [], 0
        end = time.perf_counter() + sec
        while (before := time.perf_counter()) <= end:
            keys.put(f"s{run}/{number:09}", val)
            number += 1
            latencies.append(time.perf_counter() - before)
    return {**summary(latencies, 1e3), "unit": "ms", "ops_s": round(number / sec)}


class _Session:
    """One of many clients, sending sequential requests over shared connections."""

    def __init__(self, masters: MasterClient) -> None:
        self._masters = masters
        self._client: Any = 0
        self.sequence = 0

    async def open(self, name: str) -> None:
        opened = await self._masters.call(OpenClient(name, "benchmark", _TTL_MS))
        assert isinstance(opened, OpenClientResponse)
        self._client = opened.client

    async def ask(self, operation: AnyOperation) -> AnyOutcome:
        self.sequence += 1
        answer = await self._masters.call(OperationRequest(self._client, self.sequence, self.sequence, operation))
        assert isinstance(answer, OperationResponse)
        return answer.outcome

    async def put(self, key: str, value: bytes) -> None:
        await self.ask(Transact([], [Put(key, value)], []))

    async def acquire(self, name: str) -> int:
        """Wait until the lock is held and return the ticket."""
        outcome = await self.ask(Acquire(name, False, True, 1_000))
        ticket = self.sequence
        while not isinstance(outcome, LockGrant):
            answer = await self._masters.call(AwaitGrant(self._client, name, ticket, 5_000))
            assert isinstance(answer, OperationResponse)
            outcome = answer.outcome
        return ticket

    async def release(self, name: str, ticket: int) -> None:
        await self.ask(Release(name, ticket))


Body = Callable[[_Session, int, int], Awaitable[None]]


def _load(cl: Cluster, n: int, sec: float, body: Body) -> dict[str, Any]:
    """Run `n` sessions for `sec` seconds, each repeatedly calling `body(session, its number, count)`."""

    async def main() -> dict[str, Any]:
        masters = cl.masters()
        sessions = [_Session(masters) for _ in range(n)]
        run = time.monotonic_ns()
        await asyncio.gather(*(session.open(f"{run}-{k}") for k, session in enumerate(sessions)))
        latencies: list[float] = []
        begun = time.perf_counter()
        end = begun + sec

        async def work(k: int) -> None:
            count = 0
            while (before := time.perf_counter()) <= end:
                await body(sessions[k], k, count)
                count += 1
                latencies.append(time.perf_counter() - before)

        await asyncio.gather(*(work(k) for k in range(n)))
        elapsed = time.perf_counter() - begun
        await masters.close()
        return {**summary(latencies, 1e3), "unit": "ms", "ops_s": round(len(latencies) / elapsed)}

    return _run(main())


def _run(work: Any) -> Any:
    import uvloop

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(work)


def c1_conc(cl: Cluster, n: int, sec: float, val: bytes) -> dict[str, Any]:
    run = time.monotonic_ns()

    async def body(session: _Session, k: int, count: int) -> None:
        await session.put(f"c{run}/{k:02}/{count:09}", val)

    return _load(cl, n, sec, body)


def native(cl: Cluster, sec: float) -> None:
    """Do nothing: jobrunner has no native load generator."""


# --- c2: locks


def c2_pairs(cl: Cluster, n: int, sec: float) -> dict[str, Any]:
    if n == 1:
        return _pairs_of_one(cl, sec)

    async def body(session: _Session, k: int, count: int) -> None:
        await session.release(f"lk/{k}", await session.acquire(f"lk/{k}"))

    result = _load(cl, n, sec, body)
    result["pairs_s"] = result.pop("ops_s")
    return result


def _pairs_of_one(cl: Cluster, sec: float) -> dict[str, Any]:
    latencies = []
    with cl.client() as client:
        lock = client.lock("lk/alone", ttl=60)
        end = time.perf_counter() + sec
        while (before := time.perf_counter()) <= end:
            with lock:
                pass
            latencies.append(time.perf_counter() - before)
    return {**summary(latencies, 1e3), "unit": "ms", "pairs_s": round(len(latencies) / sec)}


def c2_contended(cl: Cluster, n: int, sec: float) -> dict[str, Any]:
    events: list[tuple[float, float]] = []

    async def body(session: _Session, k: int, count: int) -> None:
        ticket = await session.acquire("one")
        granted = time.perf_counter()
        events.append((granted, time.perf_counter()))
        await session.release("one", ticket)

    _load(cl, n, sec, body)
    return handoffs(events, sec)


# --- c3, c4: failures


class Writer:
    """A sequential writer. `attempt` is ignored, because `Client` discovers the leader itself."""

    def __init__(self, cl: Cluster, first: int, attempt: float | None = None, val: bytes = b"x" * 128) -> None:
        self.acks: list[float] = []
        self.errors = 0
        self.run = True
        self._cl, self._val = cl, val
        self._base = f"k{time.monotonic_ns()}-"
        self._thread = threading.Thread(target=self._go)
        self._thread.start()

    def _go(self) -> None:
        with self._cl.client() as client:
            sequence = 0
            while self.run:
                try:
                    client.kv.put(f"{self._base}{sequence:09}", self._val)
                except JobrunnerError:
                    self.errors += 1
                    time.sleep(_LOOK_S)
                    continue
                self.acks.append(time.monotonic())
                sequence += 1

    def stop(self) -> None:
        self.run = False
        self._thread.join()

    def lost(self) -> int:
        """Count the acknowledged writes that are missing."""
        with self._cl.client() as client:
            found = {item.key for item in client.kv.list(self._base)}
        return sum(1 for number in range(len(self.acks)) if f"{self._base}{number:09}" not in found)


class Contenders:
    """Threads with one client each that contend for one lock and record their hold intervals on a shared clock."""

    def __init__(self, cl: Cluster, n: int = 4, hold: float = 0.02) -> None:
        self.iv: list[tuple[float, float, float, int]] = []
        self.run = True
        self._cl, self._hold = cl, hold
        self._threads = [threading.Thread(target=self._go, args=(k,)) for k in range(n)]
        for thread in self._threads:
            thread.start()

    def _go(self, k: int) -> None:
        doubts: list[float] = []
        with self._cl.client() as client:
            while self.run:
                lock = client.lock("cont", ttl=TTL_S, wait=3, on_doubt=lambda _: doubts.append(time.monotonic()))
                try:
                    lock.acquire()
                except JobrunnerError:
                    time.sleep(_LOOK_S)
                    continue
                begun = time.monotonic()
                time.sleep(self._hold)
                ended = time.monotonic()
                self.iv.append((begun, ended, min([ended, *(at for at in doubts if at >= begun)]), k))
                lock.release()

    def stop(self) -> list[tuple[float, float, float, int]]:
        self.run = False
        for thread in self._threads:
            thread.join()
        return self.iv


# A holder that knows only a stopped leader cannot occur, since a client discovers all masters from the first one.
pinned_holder = None


# --- c5: many keys


def load_keys(cl: Cluster, n: int, val: bytes) -> None:
    async def main() -> None:
        masters = cl.masters()
        numbers = iter(range(n))

        async def work(k: int) -> None:
            session = _Session(masters)
            await session.open(f"load-{k}-{time.monotonic_ns()}")
            for number in numbers:
                await session.put(f"key/{number:09}", val)

        await asyncio.gather(*(work(k) for k in range(_LOADERS)))
        await masters.close()

    _run(main())


def first_write(cl: Cluster, deadline: float = 120.0) -> float | None:
    """Return the seconds until a write is acknowledged."""
    begun = time.monotonic()
    with cl.client(reach_s=deadline) as client:
        try:
            client.kv.put("first", b"")
        except Unavailable:
            return None
        return time.monotonic() - begun


def count_keys(cl: Cluster) -> int:
    with cl.client() as client:
        return len(client.kv.list("key/"))
