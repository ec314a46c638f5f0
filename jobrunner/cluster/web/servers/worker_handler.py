"""A worker's HTTP endpoints: probes and metrics. Workers serve no web UI."""

import asyncio
import time
from collections.abc import Iterable

from aiohttp import web
from prometheus_client.core import Metric

from jobrunner.cluster.web.access.authorization import READS, Authorizer, Caller
from jobrunner.cluster.web.monitoring.metrics import METRICS, build_info, counter, gauge, metrics_response
from jobrunner.cluster.web.servers.frontend import HealthCheck, HttpFrontEnd, problem_of
from jobrunner.protocol.worker import LossKind
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.worker.daemon.master_session import measure_load
from jobrunner.worker.daemon.server import WorkerParts


async def worker_metrics(parts: WorkerParts) -> Iterable[Metric]:
    config = parts.config
    totals = parts.totals
    load = await asyncio.to_thread(measure_load, config.directory, config.capacity.memory_bytes)
    busy = sum(1 for _ in parts.core.running())
    free = parts.core.slots_max - busy

    seconds: dict[tuple[str, ...], float] = {}
    sizes: dict[tuple[str, ...], float] = {}
    for kind, phases in totals.phase_us.items():
        seconds |= {(kind.value, phase): us / 1e6 for phase, us in phases.items()}
    for kind, phases in totals.phase_bytes.items():
        sizes |= {(kind.value, phase): count for phase, count in phases.items()}

    return [
        build_info(),
        gauge("worker_session_start_time_seconds", "Start time of the worker's session with the masters.",
              totals.session_began),
        gauge("worker_slots", "Slots of this worker.", {("busy",): busy, ("free",): free}, ("state",)),
        gauge("worker_memory_bytes", "Memory used by this worker and its attempts.", load.memory_bytes),
        gauge("worker_memory_limit_bytes", "Memory limit for all attempts, or 0 if unlimited.", load.memory_max_bytes),
        gauge("worker_disk_free_bytes", "Free space on the map output disk.", load.disk_free_bytes),
        gauge("worker_disk_size_bytes", "Size of the map output disk.", load.disk_total_bytes),
        counter("phase_seconds", "Time that successful attempts spent in each phase.", seconds, ("kind", "phase")),
        counter("phase_bytes", "Bytes read or written by successful attempts, by phase.", sizes, ("kind", "phase")),
        counter("shuffle_served_bytes", "Bytes of map output served to other workers.", totals.served_bytes),
        counter("shuffle_fetch_failures", "Times that an attempt could not read map output.",
                {(kind,): totals.lost_inputs.get(kind, 0) for kind in LossKind}, ("kind",)),
    ]  # fmt: skip


# A revoked token may still be accepted for this long.
_CACHE_S = 10.0

_CACHED_USERS_MAX = 1_000


class WorkerWebHandler:
    """The handler to which the worker's RPC server passes HTTP requests for health probes and metrics."""

    def __init__(self, parts: WorkerParts) -> None:
        self._parts = parts
        self._generations: dict[str, tuple[float, int]] = {}  # User -> (fetch time, token generation).
        config = parts.config
        authorizer = Authorizer(
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            host_names=[config.host, config.advertised_host, *config.settings.web.hosts.split(",")],
            generation=self._generation,
        )
        self._frontend = HttpFrontEnd(authorizer, self._handle, health=self._health, serves_ui=False)
        self._frontend.on_authenticated.append(parts.server.mark_authenticated)  # Keeps the connection open.

    async def handle(self, request: web.Request) -> web.StreamResponse:
        return await self._frontend.handle(request)

    async def close(self) -> None:
        pass

    async def _handle(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        if request.path == METRICS and request.method in READS:
            return await metrics_response(request, await worker_metrics(self._parts))
        return problem_of(SpecError(f"a worker has no {request.path}: ask a master"), 404)

    def _health(self) -> list[HealthCheck]:
        return [
            HealthCheck("event loop", ok=True, critical=True),  # Implied by handling this request.
            HealthCheck("session", ok=bool(self._parts.core.session)),
        ]

    async def _generation(self, user: str) -> int:
        """Return the generation of a user's tokens, a number that increases each time they are revoked.

        If no master responds, fall back to the cached value: metrics matter most during an outage.
        """
        fetched_at, generation = self._generations.get(user, (float("-inf"), 0))
        if time.monotonic() - fetched_at < _CACHE_S:
            return generation
        try:
            generation = await self._parts.token_generation(user)
        except JobrunnerError:
            return generation
        if len(self._generations) >= _CACHED_USERS_MAX:
            self._generations.clear()
        self._generations[user] = time.monotonic(), generation
        return generation
