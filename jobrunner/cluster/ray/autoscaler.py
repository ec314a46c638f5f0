"""The actor that adds, moves and removes workers on Ray, following autoscaling_policy.py.

    queue and workers ──► plan_workers ──► start, drain and stop workers
                                      └──► request_resources: request more nodes from Ray
    draining nodes ──► plan_moves ──► restart workers on other nodes
                  └──► better_leader ──► transfer leadership to another node

The autoscaler has no persistent state, so Ray can restart it on any node. While it is down, jobs continue on the
existing workers.
"""

import asyncio
import contextlib
import importlib
import logging
import math
import threading
import time
from collections.abc import Collection
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.members import MasterGroup, group_of
from jobrunner.cluster.ray.autoscaling_policy import (
    ScaledWorker,
    ScalingLimits,
    ScalingPlan,
    better_leader,
    plan_moves,
    plan_workers,
)
from jobrunner.cluster.ray.daemon import (
    DaemonSpec,
    DaemonStatus,
    connect_timeout_s,
    files_of_others,
    home_of,
    is_bootstrapped,
    read_files,
    record_masters,
    remove_home,
    write_files,
)
from jobrunner.cluster.ray.head import draining_nodes, import_ray
from jobrunner.cluster.ray.placement import (
    actors_of,
    daemon_actor,
    finished_calls,
    worker_bundle,
)
from jobrunner.protocol.client import JobState, ListJobs, TransferLeadership
from jobrunner.protocol.cluster import DrainWorker
from jobrunner.protocol.status import ClusterInfo, JobList, JobStatus, WorkerInfo, WorkerState, whole_cluster
from jobrunner.support.errors import JobrunnerError, Refused, Unavailable
from jobrunner.support.ids import JobId

T = TypeVar("T")
logger = logging.getLogger(__name__)

AUTOSCALER = "-scaler-0"  # Suffix of the actor's name.
REASON = "not needed, or its node is draining"  # Marks the autoscaler's own drains, so that it leaves others alone.
_STOP_S = 30.0
_CALL_TIMEOUT_S = 5.0  # Timeout for actor calls.
_PAUSE_S = 1.0


class Autoscaler:
    """The actor class for the role "scaler" of `daemon_actor`."""

    def __init__(self, spec: bytes) -> None:
        self._spec = msgspec.msgpack.decode(spec, type=DaemonSpec)
        node = import_ray().get_runtime_context().get_node_id()
        self._home = home_of(self._spec.root, node, self._spec.cluster_id)
        self._stopping = threading.Event()
        self._idle_since: dict[int, float] = {}
        self._started: set[int] = set()  # Workers that this process has started.
        self._requested: list[dict[str, float]] = []  # Resources last requested from Ray.
        self._thread = threading.Thread(target=self._run, name="scale", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop scaling. After this returns, no worker is added or removed."""
        self._stopping.set()
        self._thread.join(_STOP_S)
        self._request_nodes([])

    def remove(self) -> None:
        """Delete the cluster's directory on this node. Call this only after all daemons have stopped."""
        remove_home(self._home)

    def _run(self) -> None:
        while not is_bootstrapped(read_files(self._home)):
            if files := files_of_others(self._spec):
                write_files(self._home, files)
            elif self._stopping.wait(_PAUSE_S):
                return
        while not self._stopping.is_set():
            try:
                record_masters(self._spec, self._home)
                asyncio.run(self._scale(ClusterDir.read(self._home)))
            except JobrunnerError as error:
                logger.warning("cannot reach the masters; not scaling: %s", error)
            except Exception:  # Ray raises various errors while its head is down, so retry.
                logger.warning("scaling failed; retrying", exc_info=True)
            self._stopping.wait(_PAUSE_S)

    async def _scale(self, cluster: ClusterDir) -> None:
        section = cluster.settings().ray
        async with group_of(cluster, connect_timeout_s(cluster)) as group:
            while not self._stopping.is_set():
                leaving = await asyncio.to_thread(draining_nodes)
                if section.workers_max or leaving:
                    await self._reconcile(cluster, group, leaving)
                await asyncio.to_thread(self._stopping.wait, section.scale_ms / 1000)

    async def _reconcile(self, cluster: ClusterDir, group: MasterGroup, leaving: dict[str, float]) -> None:
        """Reconcile the existing workers with the desired ones.

        `leaving` maps draining nodes to the seconds until Ray removes them.
        """
        section = cluster.settings().ray
        info = await whole_cluster(lambda request: group.masters.call(request, deadline_s=group.timeout_s))
        actors = await asyncio.to_thread(actors_of, cluster)
        draining = {}
        if leaving:
            statuses = await asyncio.to_thread(daemon_statuses, actors, timeout_s=_CALL_TIMEOUT_S)
            draining = {name: leaving[one.node] for name, one in statuses.items() if one and one.node in leaving}
        await _transfer_leadership(group, info, _of_role(draining, "master"))
        worker_actors = _of_role(actors, "worker")
        workers = self._workers(worker_actors, info.workers, _of_role(draining, "worker"), time.monotonic())
        leave_s = section.drain_margin_ms / 1000
        if not section.workers_max:
            await self._apply_plan(cluster, group, plan_moves(workers, leave_s), worker_actors)
            return
        active = info.jobs.get(JobState.RUNNING, 0) + info.jobs.get(JobState.QUEUED, 0)
        queued = 0
        if active:
            queued = sum(map(open_tasks, await _jobs(group)))
        limits = ScalingLimits(
            least=section.workers_min,
            most=section.workers_max,
            slots=cluster.file.slots,
            idle_s=section.idle_ms / 1000,
            leave_s=leave_s,
        )
        plan = plan_workers(workers, queued, limits)
        await self._apply_plan(cluster, group, plan, worker_actors)
        placed = sum(worker.live for worker in workers)
        bundles = []
        if plan.wanted > placed:
            bundles = [worker_bundle(cluster)] * plan.wanted
        await asyncio.to_thread(self._request_nodes, bundles)

    def _workers(
        self, actors: dict[int, Any], infos: list[WorkerInfo], node_deadlines: dict[int, float], now: float
    ) -> list[ScaledWorker]:
        known = {info.id: info for info in infos if info.state != WorkerState.LOST}
        workers = []
        for number in actors:
            worker = ScaledWorker(
                number=number, node_draining=number in node_deadlines, left_s=node_deadlines.get(number, math.inf)
            )
            info = known.get(number)
            if info is not None:
                is_drained_by_us = info.state == WorkerState.DRAINING and info.reason == REASON
                worker = replace(worker, live=True, running=info.running, needed=info.needed, draining=is_drained_by_us)
            if worker.running:
                self._idle_since.pop(number, None)
            else:
                since = self._idle_since.setdefault(number, now)
                worker = replace(worker, idle_s=now - since)
            workers.append(worker)
        self._idle_since = {number: since for number, since in self._idle_since.items() if number in actors}
        return workers

    async def _apply_plan(
        self, cluster: ClusterDir, group: MasterGroup, plan: ScalingPlan, actors: dict[int, Any]
    ) -> None:
        for number in plan.start:
            actors[number] = await asyncio.to_thread(daemon_actor, cluster, "worker", number)
            logger.info("added worker %d", number)
        for number, actor in actors.items():
            if number not in self._started and number not in plan.stop:
                actor.start.remote(read_files(self._home))  # Not awaited: it may not be placed yet.
                self._started.add(number)
        for number in plan.drain:
            with contextlib.suppress(Refused):  # The worker has just exited.
                await group.masters.call(DrainWorker(number, True, REASON), deadline_s=group.timeout_s)
                logger.info("worker %d drains", number)
        for number in plan.resume:
            with contextlib.suppress(Refused):
                await group.masters.call(DrainWorker(number, False, REASON), deadline_s=group.timeout_s)
                logger.info("worker %d is needed again", number)
        for number in plan.move:
            await asyncio.to_thread(_end, actors[number], restart=True)
            logger.info("moving worker %d off its node", number)
        for number in plan.stop:
            await asyncio.to_thread(_end, actors[number])
            self._started.discard(number)
            self._idle_since.pop(number, None)
            logger.info("removed worker %d", number)

    def _request_nodes(self, bundles: list[dict[str, float]]) -> None:
        """Request capacity for these bundles from Ray's autoscaler. An empty list cancels the request."""
        if bundles != self._requested:
            sdk = importlib.import_module("ray.autoscaler.sdk")
            sdk.request_resources(bundles=bundles)
            self._requested = bundles


def open_tasks(job: JobStatus) -> int:
    """Return the number of slots that the pending tasks of the job's runnable stages could use.

    On Ray, a slot is one CPU.
    """
    if job.state not in (JobState.QUEUED, JobState.RUNNING):
        return 0
    left = {stage.name: stage for stage in job.stages if stage.done < stage.tasks}
    runnable = [stage for stage in left.values() if not any(edge.source in left for edge in stage.edges)]
    waiting = sum(stage.tasks - stage.done - stage.running for stage in runnable)
    slots_per_task = math.ceil(job.resources.cpus or 1)
    return waiting * slots_per_task


async def _jobs(group: MasterGroup) -> list[JobStatus]:
    jobs: list[JobStatus] = []
    last: JobId | None = None
    while True:
        page = await group.masters.call(ListJobs(after=last), deadline_s=group.timeout_s)
        assert isinstance(page, JobList), page
        jobs += page.jobs
        last = page.next
        if last is None:
            return jobs


def _of_role(by_name: dict[str, T], role: str) -> dict[int, T]:
    """Filter items by role, and key them by daemon number instead of actor name."""
    return {int(name.rpartition("-")[2]): value for name, value in by_name.items() if f"-{role}-" in name}


def daemon_statuses(actors: dict[str, Any], *, timeout_s: float) -> dict[str, DaemonStatus | None]:
    """Return the status of each master's and worker's actor by name, with None for one that is not placed."""
    ray = import_ray()
    calls = {name: actor.status.remote() for name, actor in actors.items() if not name.endswith(AUTOSCALER)}
    ready = finished_calls(list(calls.values()), timeout_s=timeout_s)
    statuses: dict[str, DaemonStatus | None] = dict.fromkeys(calls)
    for name, call in calls.items():
        if call in ready:
            with contextlib.suppress(ray.exceptions.RayError):
                statuses[name] = ray.get(call)
    return statuses


async def _transfer_leadership(group: MasterGroup, info: ClusterInfo, draining: Collection[int]) -> None:
    """Transfer leadership to another node if the leader's node is draining."""
    followers = [master.id for master in info.masters if master.role == "follower"]
    better = better_leader(info.leader, followers, draining)
    if better is not None:
        with contextlib.suppress(Refused, Unavailable):  # The next `_reconcile` retries.
            await group.masters.call(TransferLeadership(better), deadline_s=group.timeout_s)
            logger.info("transferred leadership to master %d from %s, whose node is draining", better, info.leader)


def _end(actor: Any, *, restart: bool = False) -> None:
    """Stop a worker's daemon and kill its actor. With `restart`, Ray restarts the actor on another node."""
    ray = import_ray()
    with contextlib.suppress(ray.exceptions.RayError, TimeoutError):
        ray.get(actor.stop.remote(), timeout=_STOP_S)
    ray.kill(actor, no_restart=not restart)
