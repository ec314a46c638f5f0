"""The actor that reserves slots and starts workers on Ray for the masters' tasks. The policy is in pool.py.

In an embedded cluster, the driver owns the scaler, which owns all other actors, so they all exit with the driver.
In a long-running cluster the actors are detached. A restarted scaler adopts them, so jobs lose no slots.
"""

import asyncio
import contextlib
import logging
import threading
import time
import uuid
from concurrent.futures import Future

import msgspec
import ray
from ray.exceptions import ActorUnschedulableError, RayActorError, RayError

from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.local import masters_of
from jobrunner.cluster.ray.daemon import ClusterFiles, WorkerActor, WorkerSpec, temporary_node_directory
from jobrunner.cluster.ray.head import ray_nodes
from jobrunner.cluster.ray.placement import (
    Actor,
    ActorCall,
    actors_of,
    call_actors,
    create_actor,
    describe_error,
    json_setting,
)
from jobrunner.cluster.ray.pool import PoolLimits, PoolWorker, RayNode, ResourceGrant, SlotReservation, WorkerPool
from jobrunner.cluster.ray.reservation import ReservationActor
from jobrunner.protocol.client import KillJob, ListJobs
from jobrunner.protocol.cluster import DrainWorker, ForgetWorker, ScaleWorkers, Shortage, SlotDemand
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import JobList
from jobrunner.protocol.values import ReservedSlot, ResourceRequest
from jobrunner.protocol.worker import LeaveCluster
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import JobrunnerError, Refused
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import remove_tree

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_FAST_POLL_S = 0.03  # Used for _FAST_POLL_PERIOD_S after a change, when tasks are probably waiting for the scaler.
_FAST_POLL_PERIOD_S = 2.0
_LIST_NODES_INTERVAL_S = 1.0
_CALL_TIMEOUT_S = 10.0
_RETRY = Backoff(first_s=1.0, max_s=60.0)
_FAILED_STARTS_MAX = 3
_DEFAULT_PLANNED_SLOTS = 16  # For a Ray cluster that has no CPUs yet.
_MEMORY_BYTES_MIN = 512 << 20
_REASON_CHARS_MAX = 1000

PoolMember = SlotReservation | PoolWorker


class ScalerActor:
    """Runs a Scaler. With an `operator_directory` (the one given to `cluster up`), it also replaces lost masters."""

    def __init__(self, files: ClusterFiles, operator_directory: str) -> None:
        self._stopping = threading.Event()
        self._scaler: Future[Scaler] = Future()
        self._threads = [threading.Thread(target=self._run, args=(files, operator_directory), daemon=True)]
        self._threads[0].start()

    def _run(self, files: ClusterFiles, operator_directory: str) -> None:
        try:
            cluster = files.write(temporary_node_directory(files, "scaler"))
            scaler = Scaler(cluster)
        except Exception as error:
            self._scaler.set_exception(error)
            return
        if operator_directory:
            from jobrunner.cluster.ray.masters import MasterReplacer  # Lazy, to start a program's first job sooner.

            replacer = MasterReplacer(cluster, operator_directory)
            self._threads.append(threading.Thread(target=replacer.run, args=(self._stopping,), daemon=True))
            self._threads[-1].start()
        self._scaler.set_result(scaler)
        while not self._stopping.is_set():
            try:
                asyncio.run(scaler.run(self._stopping))
            except Exception as error:  # Ray raises various errors while its head is down.
                logger.warning("cannot scale: %s", error, exc_info=not isinstance(error, JobrunnerError))
                self._stopping.wait(_RETRY.first_s)

    def check(self) -> None:
        """Raise the error that has kept the scaler from starting, if any."""
        self._scaler.result()

    def stop(self, wants_logs: bool = False) -> dict[str, bytes]:
        """Stop scaling and all workers. With `wants_logs`, return their logs by path in a cluster directory."""
        scaler = self._scaler.result()
        self._stopping.set()
        for thread in self._threads:
            thread.join(_CALL_TIMEOUT_S)
        return scaler.close(wants_logs=wants_logs)


def planned_slots(settings: Settings, cpus: float) -> int:
    """Return the number of slots for which a job is planned, on a Ray cluster that now has `cpus` CPUs in total."""
    slots = int(cpus) or _DEFAULT_PLANNED_SLOTS
    return min(slots, settings.ray.workers_max * settings.worker.slots or slots)


class _StartFailure(msgspec.Struct, frozen=True):
    reason: str = ""
    count: int = 0
    retry_at: float = 0.0


class Scaler:
    """Keeps one actor for each member of a WorkerPool, and tells the masters which slots exist."""

    def __init__(self, cluster: ClusterDir) -> None:
        self._cluster = cluster
        self._settings = cluster.settings()
        self._is_long_running = cluster.file.ray is not None
        section = self._settings.ray
        limits = PoolLimits(
            workers_max=section.workers_max,
            slots=self._settings.worker.slots,
            slots_min=section.slots_min,
            idle_s=section.idle_ms / 1000,
            drain_margin_s=section.drain_margin_ms / 1000,
            worker_resources=json_setting(section, "worker_resources"),
            driver_node="" if self._is_long_running else ray.get_runtime_context().get_node_id(),
        )
        self._pool = WorkerPool(limits)
        self._actors: dict[PoolMember, Actor] = {}
        self._calls: dict[PoolMember, ActorCall] = {}  # Pending calls, which finish on a grant or on an actor's exit.
        self._failures: dict[ResourceRequest, _StartFailure] = {}
        self._must_adopt = self._is_long_running
        self._nodes = ray_nodes()
        self._listed_at = self._changed_at = time.monotonic()

    async def run(self, stopping: threading.Event) -> None:
        """Scale until `stopping` is set. After an error, it can be called again."""
        masters = masters_of(self._cluster)
        for worker in self._pool.workers:  # Restart their timeouts: they could not join while the masters were down.
            worker.seen_at = time.monotonic()
        shortages: list[Shortage] = []
        try:
            while not stopping.is_set():
                cpus = sum(node.total.get("CPU", 0) for node in self._nodes.values())
                request = ScaleWorkers(self._pool.resizes(), planned_slots(self._settings, cpus), shortages)
                demand = await masters.call(request, deadline_s=_CALL_TIMEOUT_S)
                assert isinstance(demand, SlotDemand), demand
                await self._reconcile(demand, masters)
                shortages = self._shortages(demand)
                is_changing = time.monotonic() - self._changed_at < _FAST_POLL_PERIOD_S
                if not self._pool.resizes():
                    await asyncio.to_thread(stopping.wait, _FAST_POLL_S if is_changing else _POLL_S)
        finally:
            await masters.close()

    def close(self, *, wants_logs: bool) -> dict[str, bytes]:
        workers = {member: actor for member, actor in self._actors.items() if isinstance(member, PoolWorker)}
        logs: dict[str, bytes] = {}
        for files in call_actors(workers, "stop", wants_logs, timeout_s=_CALL_TIMEOUT_S).values():
            logs |= files
        for actor in self._actors.values():
            ray.kill(actor)
        remove_tree(str(self._cluster.path))
        return logs

    async def _reconcile(self, demand: SlotDemand, masters: MasterClient) -> None:
        now = time.monotonic()
        if self._must_adopt:
            self._adopt(demand, now)
        self._pool.observe(demand, now)
        self._collect_results(now)
        has_new_node = any(worker.grant.node not in self._nodes for worker in self._pool.workers)
        if has_new_node or now - self._listed_at > _LIST_NODES_INTERVAL_S:
            self._nodes = ray_nodes()
            self._listed_at = now
        for worker in self._pool.adjust(demand, self._nodes, now):
            if worker.usage is not None:  # End its session, or the masters would report the worker as lost.
                await _send_ignoring_refusal(masters, LeaveCluster(worker.usage.session))
                await _send_ignoring_refusal(masters, ForgetWorker(worker.number))
        for worker in list(self._pool.workers):
            await self._check_worker(worker, masters, now)
        self._update_actors(now)
        for failure in self._failures.values():
            if failure.count >= _FAILED_STARTS_MAX and not self._is_long_running:
                await _kill_jobs(masters, f"no worker can start on Ray: {failure.reason}")

    async def _check_worker(self, worker: PoolWorker, masters: MasterClient, now: float) -> None:
        timeout_s = self._settings.limits.connect_timeout_ms / 1000 + self._settings.cluster.start_timeout_ms / 1000
        if worker.grant.node not in self._nodes:
            self._pool.lost(worker)
        elif worker.usage is not None:  # The masters report usage only for workers that have a session.
            if worker.request in self._failures and worker.usage.slots:  # The job can go on with this worker.
                self._failures[worker.request] = _StartFailure(retry_at=self._failures[worker.request].retry_at)
            if worker.is_leaving and not worker.usage.is_draining:
                drain = DrainWorker(worker.number, reason="Ray is removing its node")
                await _send_ignoring_refusal(masters, drain)
        elif now - worker.seen_at > timeout_s:
            addresses = ", ".join(self._cluster.addresses)
            self._fail(worker, f"it did not reach the masters at {addresses} within {timeout_s:g} s", now)

    def _adopt(self, demand: SlotDemand, now: float) -> None:
        """Take over the actors of an earlier scaler. Actors that do not respond are killed and requested again."""
        workers = actors_of(self._cluster, "worker")
        reservations = actors_of(self._cluster, "slot")
        descriptions = call_actors(workers | reservations, "describe", timeout_s=_CALL_TIMEOUT_S)
        for name, actor in (workers | reservations).items():
            if name not in descriptions:
                ray.kill(actor)
        self._must_adopt = False
        for name in workers.keys() & descriptions.keys():
            spec: WorkerSpec = descriptions[name]
            worker = PoolWorker(spec.number, spec.slot.request, spec.grant, seen_at=now, needed_at=now)
            self._pool.workers.append(worker)
            self._watch(worker, workers[name])
        self._pool.observe(demand, now)
        for name in reservations.keys() & descriptions.keys():
            request, *grant = descriptions[name]
            reservation = SlotReservation(msgspec.msgpack.decode(request, type=ResourceRequest))
            self._pool.pending.append(reservation)
            self._pool.granted(reservation, ResourceGrant(*grant), now)
            self._watch(reservation, reservations[name])
        for worker in list(self._pool.workers):
            if worker.slots > len(worker.reservations):
                self._pool.lost(worker)

    def _watch(self, member: PoolMember, actor: Actor) -> None:
        self._actors[member] = actor
        self._calls[member] = actor.wait.remote()

    def _collect_results(self, now: float) -> None:
        """Update the pool with the reservations that Ray has granted and the actors that have exited."""
        members = {call: member for member, call in self._calls.items()}
        finished, _ = ray.wait(list(members), num_returns=max(1, len(members)), timeout=0)
        for call in finished:
            member = members[call]
            del self._calls[member]
            self._changed_at = now
            try:
                result = ray.get(call)
            except ActorUnschedulableError:  # Its node is leaving, or none is large enough yet.
                self._pool.lost(member)
                self._failures[member.request] = _StartFailure(retry_at=now + _RETRY.first_s)
            except RayError as error:
                is_killed = isinstance(error, RayActorError) and not error.actor_init_failed
                if is_killed and member not in self._pool.pending:
                    self._pool.lost(member)
                else:
                    self._fail(member, describe_error(error), now)
            else:
                if isinstance(member, PoolWorker):
                    self._fail(member, result, now)
                elif member in self._pool.pending:
                    _, *grant = result
                    self._pool.granted(member, ResourceGrant(*grant), now)
                    self._watch(member, self._actors[member])

    def _fail(self, member: PoolMember, reason: str, now: float) -> None:
        self._pool.lost(member)
        previous_failure = self._failures.get(member.request, _StartFailure())
        if now >= previous_failure.retry_at:  # Count simultaneous failures of several actors as one failure.
            logger.warning("a worker on Ray has failed: %s", reason)
            retry_at = now + _RETRY.pause_s(previous_failure.count)
            self._failures[member.request] = _StartFailure(reason, previous_failure.count + 1, retry_at)

    def _update_actors(self, now: float) -> None:
        members = self._pool.members()
        for member in self._actors.keys() - members:
            self._calls.pop(member, None)
            ray.kill(self._actors.pop(member))
        for member in members:
            if member in self._actors:
                continue
            self._changed_at = now
            if isinstance(member, PoolWorker):
                self._start_worker(member)
            elif now >= self._failures.get(member.request, _StartFailure()).retry_at:
                try:
                    self._reserve(member)
                except ValueError as error:  # Ray rejects the amounts or the labels.
                    self._fail(member, describe_error(error), now)

    def _reserve(self, reservation: SlotReservation) -> None:
        resources = self._pool.limits.bundle(reservation.request)  # The Ray resources of one slot.
        labels = json_setting(self._settings.ray, "worker_labels")
        actor = self._actors[reservation] = create_actor(
            self._cluster,
            ReservationActor,
            msgspec.msgpack.encode(reservation.request),
            name=f"{uuid.uuid4().hex[:12]}-slot-0",
            node=reservation.node,
            num_cpus=resources.pop("CPU"),
            num_gpus=resources.pop("GPU", None),
            memory=resources.pop("memory", None),
            resources=resources,
            label_selector=None if reservation.node else labels,
        )
        self._calls[reservation] = actor.describe.remote()

    def _start_worker(self, worker: PoolWorker) -> None:
        slot = self._slot_on(self._nodes[worker.grant.node], worker.request)
        spec = WorkerSpec(worker.number, slot, worker.grant)
        name = f"{uuid.uuid4().hex[:12]}-worker-{worker.number}"
        files = ClusterFiles.read(self._cluster)
        self._watch(worker, create_actor(self._cluster, WorkerActor, files, spec, name=name, node=worker.grant.node))

    def _slot_on(self, node: RayNode, request: ResourceRequest) -> ReservedSlot:
        """Choose the memory limits. Without a memory request, a task gets free memory in proportion to its CPUs."""
        bundle = self._pool.limits.bundle(request)
        share = bundle["CPU"] / node.total["CPU"]
        unreserved_bytes = max(_MEMORY_BYTES_MIN, node.free.get("memory", 0) * share)
        memory_bytes = bundle.get("memory") or self._settings.worker.memory_bytes * share or unreserved_bytes
        return ReservedSlot(request, int(memory_bytes), retry_bytes_max=int(node.total.get("memory", 0)) // 2)

    def _shortages(self, demand: SlotDemand) -> list[Shortage]:
        shortages = []
        for request, _ in demand.tasks:
            workers = [worker for worker in self._pool.workers if worker.request == request and worker.reservations]
            if not any(worker.usage for worker in workers):
                reason = self._wait_reason(request, is_starting=bool(workers))
                shortages.append(Shortage(request, reason[:_REASON_CHARS_MAX]))
        return shortages

    def _wait_reason(self, request: ResourceRequest, *, is_starting: bool) -> str:
        if failure := self._failures.get(request, _StartFailure()).reason:
            return f"a worker on Ray; the last one has failed: {failure}"
        if is_starting:
            return "a worker to start on Ray"
        section = self._settings.ray
        with_cpus = msgspec.structs.replace(request, milli_cpus=request.milli_cpus or 1000)
        requirements = " and ".join(filter(None, (str(with_cpus), section.worker_resources, section.worker_labels)))
        bundle = self._pool.limits.bundle(request)
        if any(node.capacity_for(bundle) for node in self._nodes.values() if node.removal_in_s is None):
            return f"Ray to reserve {requirements}"
        return f"a new node with {requirements}: no node of this Ray has that much"


async def _send_ignoring_refusal(masters: MasterClient, message: msgspec.Struct) -> None:
    with contextlib.suppress(Refused):  # The worker has just left, or has joined again.
        await masters.call(message, deadline_s=_CALL_TIMEOUT_S)


async def _kill_jobs(masters: MasterClient, reason: str) -> None:
    job_list = await masters.call(ListJobs(), deadline_s=_CALL_TIMEOUT_S)
    assert isinstance(job_list, JobList), job_list
    for job in job_list.jobs:
        if job.finished_at is None:
            await masters.call(KillJob(job.id, reason), deadline_s=_CALL_TIMEOUT_S)
