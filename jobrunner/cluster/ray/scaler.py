"""The scaler, which reserves slots and starts workers on Ray for the masters' tasks. The policy is in pool.py.

In an embedded cluster, it is a thread of the driver. The driver thus owns all actors, and they exit only with it.
In a long-running cluster it is an actor, and all actors are detached. A restarted scaler adopts the others.
"""

import asyncio
import contextlib
import logging
import math
import threading
import time
import uuid
from concurrent.futures import Future

import msgspec
import ray
from ray.exceptions import ActorUnschedulableError, OutOfMemoryError, RayActorError, RayError

from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.local import masters_of
from jobrunner.cluster.ray.daemon import ClusterFiles, WorkerActor, WorkerSpec, temporary_node_directory
from jobrunner.cluster.ray.head import RayDisconnected, connection_id, ray_view, staying_connected
from jobrunner.cluster.ray.nodes import (
    NODE_ID_LABEL,
    OWNER_LABEL,
    LabelConstraint,
    RayBundle,
    RayNode,
    in_group,
)
from jobrunner.cluster.ray.placement import (
    Actor,
    ActorCall,
    CallerGroup,
    actors_of,
    call_actors,
    create_actor,
    describe_error,
    json_setting,
)
from jobrunner.cluster.ray.pool import PoolLimits, PoolWorker, ResourceGrant, SlotReservation, WorkerPool
from jobrunner.cluster.ray.reservation import ReservationActor
from jobrunner.protocol.client import KillJob, ListJobs
from jobrunner.protocol.cluster import DrainWorker, ForgetWorker, ScaleWorkers, Shortage, SlotDemand, SlotKind
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import JobList
from jobrunner.protocol.values import ReservedSlot, ResourceRequest
from jobrunner.protocol.worker import LeaveCluster
from jobrunner.support.backoff import Backoff
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import JobrunnerError, RequestRefused
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import remove_tree

logger = logging.getLogger(__name__)

_POLL_S = 0.2

# Used for _FAST_POLL_PERIOD_S after a change, when tasks are probably waiting for the scaler.
_FAST_POLL_S = 0.03

_FAST_POLL_PERIOD_S = 2.0
_LIST_NODES_INTERVAL_S = 1.0
_CALL_TIMEOUT_S = 10.0
_RETRY = Backoff(first_s=1.0, max_s=60.0)
_RESTART = Backoff(first_s=0.2, max_s=30.0)
_FAILED_STARTS_MAX = 3
_START_TIMEOUT_S_MAX = 3_600.0

# How long a node is avoided after a worker has failed to start there.
_FAILED_NODE_S = 60.0

# How often in a row a worker's killed actor is replaced before the worker has joined again.
_RESTARTS_MAX = 10

_DEFAULT_PLANNED_SLOTS = 16  # For a Ray cluster that has no CPUs yet.
_MEMORY_BYTES_MIN = 512 << 20
_REASON_CHARS_MAX = 1000

PoolMember = SlotReservation | PoolWorker


class ScalerActor:
    """Runs the scaler of a long-running cluster, and replaces its lost masters."""

    def __init__(self, files: ClusterFiles, operator_directory: str) -> None:
        """`operator_directory` is the directory that was given to `cluster up`."""
        from jobrunner.cluster.ray.masters import MasterReplacer  # Lazy, to start a program's first job sooner.

        self._stopping = threading.Event()
        self._scaler: Future[Scaler] = Future()
        try:
            self._cluster = files.write(temporary_node_directory(files, "scaler"))
            self._scaler.set_result(Scaler(self._cluster))
        except Exception as error:
            self._scaler.set_exception(error)
            return

        replacer = MasterReplacer(self._cluster, operator_directory)
        self._replacing = threading.Thread(target=replacer.run, args=(self._stopping,), daemon=True)
        self._replacing.start()

    def check(self) -> None:
        """Raise the error that has kept the scaler from starting, if any."""
        self._scaler.result()

    def stop(self) -> None:
        """Stop scaling and all workers."""
        self._stopping.set()
        self._scaler.result().stop()
        self._replacing.join(_CALL_TIMEOUT_S)
        remove_tree(str(self._cluster.path))


def planned_slots(settings: Settings, cpus: float) -> int:
    """Return the number of slots for which a job is planned, on a Ray cluster that now has `cpus` CPUs in total."""
    slots = int(cpus) or _DEFAULT_PLANNED_SLOTS
    return min(slots, settings.ray.workers_max * settings.worker.slots or slots)


class _StartFailure(msgspec.Struct, frozen=True):
    """The consecutive failures to start a worker for one resource request."""

    reason: str = ""
    count: int = 0
    retry_at: float = 0.0
    nodes: frozenset[str] = frozenset()  # Where they happened, as far as that is known.
    is_slow: bool = False  # The last worker may only have needed more time.


class _WorkerStart(msgspec.Struct):
    """The progress of a worker's start."""

    spec: WorkerSpec
    seen_at: float = math.inf  # When it last had a session, or else when its actor began to run.
    reaches_masters: bool = True
    restarts: int = 0
    restart_at: float = 0.0


class Scaler:
    """A thread that keeps one actor for each member of a WorkerPool, and tells the masters which slots exist."""

    def __init__(self, cluster: ClusterDir, group: CallerGroup | None = None) -> None:
        """Start scaling. Slots are reserved in `group` if it has room for them."""
        self.connection = connection_id()
        self._cluster = cluster
        self._group = group
        self._settings = cluster.settings()
        self._is_long_running = cluster.file.ray is not None
        self._owner = cluster.cluster_id[:8]
        section = self._settings.ray

        limits = PoolLimits(
            workers_max=section.workers_max,
            slots=self._settings.worker.slots,
            slots_min=section.slots_min,
            idle_s=section.idle_ms / 1000,
            finished_work_s=self._settings.cluster.idle_ms / 1000,
            lease_s=section.lease_ms / 1000,
            retry_wait_s=section.retry_wait_ms / 1000,
            aging_s=self._settings.sharing.aging_ms / 1000,
            drain_margin_s=section.drain_margin_ms / 1000,
            worker_resources=json_setting(section, "worker_resources"),
            worker_labels=json_setting(section, "worker_labels"),
            driver_node="" if self._is_long_running else ray.get_runtime_context().get_node_id(),
        )
        self._pool = WorkerPool(limits)

        self._actors: dict[PoolMember, Actor] = {}
        self._calls: dict[PoolMember, ActorCall] = {}  # Pending calls, which finish on an actor's start or exit.
        self._starts: dict[PoolWorker, _WorkerStart] = {}
        self._stops: dict[ActorCall, tuple[Actor, float]] = {}  # Workers that delete their files, with a deadline.
        self._failures: dict[ResourceRequest, _StartFailure] = {}
        self._moved_at: dict[ResourceRequest, float] = {}  # When a request last entered or left the caller's group.
        self._must_adopt = self._is_long_running
        self._view = ray_view()
        self._listed_at = self._changed_at = time.monotonic()

        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ray-scaler", daemon=True)
        self._thread.start()

    def worker_logs(self) -> dict[str, bytes]:
        """Return the workers' logs and job files, by their paths in a cluster directory."""
        logs: dict[str, bytes] = {}
        with contextlib.suppress(RayDisconnected), staying_connected(self.connection):
            for files in call_actors(self._worker_actors(), "logs", timeout_s=_CALL_TIMEOUT_S).values():
                logs |= files
        return logs

    def stop(self) -> None:
        """Stop scaling, and all actors."""
        self._stopping.set()
        self._thread.join(_CALL_TIMEOUT_S)
        with contextlib.suppress(RayDisconnected), staying_connected(self.connection):
            call_actors(self._worker_actors(), "stop", timeout_s=_CALL_TIMEOUT_S)
            for actor in [*self._actors.values(), *(actor for actor, _ in self._stops.values())]:
                ray.kill(actor)

    def _worker_actors(self) -> dict[PoolWorker, Actor]:
        return {member: actor for member, actor in self._actors.items() if isinstance(member, PoolWorker)}

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                asyncio.run(self._scale())
            except RayDisconnected:
                return
            except Exception as error:
                # Ray raises various errors while its head is down.
                if not self._stopping.wait(_RETRY.first_s):
                    logger.warning("cannot scale: %s", error, exc_info=not isinstance(error, JobrunnerError | RayError))

    async def _scale(self) -> None:
        # Restart the workers' timeouts: they could not join while the masters were down.
        for start in self._starts.values():
            start.seen_at = max(start.seen_at, time.monotonic())

        masters = masters_of(self._cluster)
        shortages: list[Shortage] = []
        try:
            while not self._stopping.is_set():
                cpus = sum(node.total.get("CPU", 0) for node in self._view.nodes.values())
                slots = planned_slots(self._settings, cpus)
                request = ScaleWorkers(self._pool.resizes(), slots, shortages, self._pool.refused)
                demand = await masters.call(request, deadline_s=_CALL_TIMEOUT_S)
                assert isinstance(demand, SlotDemand), demand
                await self._reconcile(demand, masters)
                shortages = self._shortages(demand)

                has_news = (self._pool.resizes(), self._pool.refused) != (request.slots, request.unavailable)
                is_changing = time.monotonic() - self._changed_at < _FAST_POLL_PERIOD_S
                if not has_news:
                    # This blocks the loop, which has nothing else to do. An executor would refuse work at exit.
                    self._stopping.wait(_FAST_POLL_S if is_changing else _POLL_S)
        finally:
            await masters.close()

    async def _reconcile(self, demand: SlotDemand, masters: MasterClient) -> None:
        now = time.monotonic()
        with staying_connected(self.connection):
            if self._must_adopt:
                self._adopt(demand, now)
            self._pool.observe(demand, now)
            self._collect_results(now)
            has_new_node = any(worker.grant.node not in self._view.nodes for worker in self._pool.workers)
            if has_new_node or now - self._listed_at > _LIST_NODES_INTERVAL_S:
                self._view = ray_view()
                self._listed_at = now

        for kind, _ in demand.tasks:
            self._consider_group(kind, now)
        of_other_tenants = [request for request in self._view.pending if request.owner != self._owner]
        for worker in self._pool.adjust(demand, msgspec.structs.replace(self._view, pending=of_other_tenants), now):
            # End its session, or the masters would report the worker as lost.
            if worker.usage is not None:
                await _send_ignoring_refusal(masters, LeaveCluster(worker.usage.session))
                await _send_ignoring_refusal(masters, ForgetWorker(worker.number))
        for worker in list(self._pool.workers):
            await self._check_worker(worker, masters, now)

        with staying_connected(self.connection):
            if not self._stopping.is_set():
                self._remove_actors(now)
                self._add_actors(now)

        for kind, _ in demand.tasks:
            if not self._is_long_running and (reason := self._reason_to_give_up(kind)):
                await _kill_jobs(masters, reason[:_REASON_CHARS_MAX])

    def _consider_group(self, kind: SlotKind, now: float) -> None:
        """Move a request without slots into the caller's placement group if that has room, or out if it gets none."""
        group = self._group
        request = kind.request
        if group is None or self._pool.held_slots(request):
            return

        # A reservation that is starting looks like one that waits. Each side gets time for that, or none might finish.
        retry_wait_s = self._pool.limits.retry_wait_s
        trial_s = retry_wait_s + self._settings.cluster.start_timeout_ms / 1000
        since_move_s = now - self._moved_at.get(request, -math.inf)
        if request in self._pool.group_resources:
            patience_s = retry_wait_s if self._has_room_outside_group(request) else trial_s
            if min(since_move_s, self._pool.waited_s(kind)) > patience_s:
                del self._pool.group_resources[request]
                self._request_again(request, now)
            return

        if since_move_s < trial_s:
            return
        if not group.captures_children and not self._is_taken_by_groups(request):
            return

        outside = self._pool.bundle(request)
        resources = group.reservable(outside.resources)
        inside = RayBundle(in_group(resources, group.id), outside.selector)
        fits_one_bundle = group.fits_beside_caller(resources)
        if fits_one_bundle and any(node.has_room_for(inside) for node in self._view.nodes.values()):
            self._pool.group_resources[request] = inside.resources
            self._request_again(request, now)

    def _has_room_outside_group(self, request: ResourceRequest) -> bool:
        outside = RayBundle(self._pool.limits.resources(request), self._pool.bundle(request).selector)
        return any(node.has_room_for(outside) for node in self._view.nodes.values())

    def _request_again(self, request: ResourceRequest, now: float) -> None:
        """Withdraw the pending reservations of a request that has entered or left the caller's group."""
        self._pool.pending = [other for other in self._pool.pending if other.request != request]
        self._moved_at[request] = now

    def _is_taken_by_groups(self, request: ResourceRequest) -> bool:
        """Return whether some nodes are large enough for a request, but placement groups leave no room on them."""
        bundle = self._pool.bundle(request)
        nodes = [node for node in self._view.nodes.values() if node.capacity_for(bundle)]
        return bool(nodes) and not any(bundle.count_in(node.outside_groups()) for node in nodes)

    async def _check_worker(self, worker: PoolWorker, masters: MasterClient, now: float) -> None:
        node = self._view.nodes.get(worker.grant.node)
        if node is None:
            self._pool.lost(worker)
            return
        if worker not in self._starts:
            directory = f"worker-{uuid.uuid4().hex}"
            spec = WorkerSpec(worker.number, self._slot_on(node, worker), worker.grant, directory)
            self._starts[worker] = _WorkerStart(spec)

        # The masters report usage only for workers that have a session.
        start = self._starts[worker]
        if worker.usage is None:
            self._check_start(worker, start, now)
            return
        if start.seen_at < math.inf:
            start.seen_at = now
            start.restarts = 0
        # The job can go on with this worker.
        if worker.request in self._failures and worker.usage.slots:
            self._failures[worker.request] = _StartFailure(retry_at=self._failures[worker.request].retry_at)
        if worker.is_leaving and not worker.usage.is_draining:
            await _send_ignoring_refusal(masters, DrainWorker(worker.number, reason="Ray is removing its node"))

    def _check_start(self, worker: PoolWorker, start: _WorkerStart, now: float) -> None:
        """Replace a worker that does not join. If it may just be slow, the next one gets twice the time."""
        timeout_s = (self._settings.limits.connect_timeout_ms + self._settings.cluster.start_timeout_ms) / 1000
        problem = f"it did not reach the masters at {', '.join(self._cluster.addresses)}"
        if start.reaches_masters:
            failure = self._failures.get(worker.request, _StartFailure())
            timeout_s = Backoff(first_s=timeout_s, max_s=_START_TIMEOUT_S_MAX).pause_s(failure.count)
            problem = "it did not finish starting"
        if now - start.seen_at > timeout_s:
            self._fail(worker, f"{problem} within {timeout_s:g} s", now, is_slow=start.reaches_masters)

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
            worker = PoolWorker(
                spec.number, spec.slot.request, spec.grant, spec.slot.place, added_at=now, needed_at=now
            )
            self._starts[worker] = _WorkerStart(spec, seen_at=now)
            self._pool.workers.append(worker)
            self._watch(worker, workers[name])
        self._pool.observe(demand, now)

        for name in reservations.keys() & descriptions.keys():
            request, *grant = descriptions[name]
            reservation = SlotReservation(msgspec.msgpack.decode(request, type=ResourceRequest))
            self._pool.pending.append(reservation)
            self._pool.granted(reservation, ResourceGrant(*grant), now)
            self._watch(reservation, reservations[name])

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
            except ActorUnschedulableError:
                # Its node is leaving, or none is large enough yet.
                self._pool.lost(member)
                self._failures[member.request] = _StartFailure(retry_at=now + _RETRY.first_s)
            except RayError as error:
                self._on_actor_error(member, error, now)
            else:
                if isinstance(member, SlotReservation):
                    if member in self._pool.pending:
                        _, *grant = result
                        self._pool.granted(member, ResourceGrant(*grant), now)
                        self._watch(member, self._actors[member])
                elif isinstance(result, bool):
                    self._starts[member].seen_at = now
                    self._starts[member].reaches_masters = result
                    self._watch(member, self._actors[member])
                else:
                    self._fail(member, result, now)

    def _on_actor_error(self, member: PoolMember, error: RayError, now: float) -> None:
        """Replace an actor that was killed, for example by Ray's memory monitor. Anything else is a failed start."""
        has_died = isinstance(error, RayActorError) and not error.actor_init_failed
        was_killed = isinstance(error, OutOfMemoryError) or (has_died and member not in self._pool.pending)
        if not was_killed:
            self._fail(member, describe_error(error), now)
        elif isinstance(member, SlotReservation):
            self._pool.lost(member)
        elif (start := self._starts[member]).restarts < _RESTARTS_MAX:
            logger.warning("restarting worker %d, because its actor on Ray has died", member.number)
            restart_at = now + _RESTART.pause_s(start.restarts)
            self._starts[member] = _WorkerStart(start.spec, restarts=start.restarts + 1, restart_at=restart_at)
            ray.kill(self._actors.pop(member))
        else:
            self._fail(member, describe_error(error), now)

    def _fail(self, member: PoolMember, reason: str, now: float, *, is_slow: bool = False) -> None:
        self._pool.lost(member)
        previous = self._failures.get(member.request, _StartFailure())
        nodes = previous.nodes
        if node := member.grant.node if isinstance(member, PoolWorker) else member.node:
            self._pool.failed_nodes[node] = now + _FAILED_NODE_S
            nodes |= {node}
            reason = f"on node {node[:8]}: {reason}"

        # Count simultaneous failures of several actors as one failure.
        if now >= previous.retry_at:
            logger.warning("a worker on Ray has failed: %s", reason)
            retry_at = now + _RETRY.pause_s(previous.count)
            self._failures[member.request] = _StartFailure(reason, previous.count + 1, retry_at, nodes, is_slow)

    def _remove_actors(self, now: float) -> None:
        for member in self._actors.keys() - self._pool.members():
            self._calls.pop(member, None)
            actor = self._actors.pop(member)
            if isinstance(member, PoolWorker):
                self._stops[actor.stop.remote()] = actor, now + _CALL_TIMEOUT_S
            else:
                ray.kill(actor)
        self._starts = {worker: self._starts[worker] for worker in self._pool.workers}

        finished, _ = ray.wait(list(self._stops), num_returns=max(1, len(self._stops)), timeout=0)
        for call, (actor, deadline) in list(self._stops.items()):
            if call in finished or now > deadline:
                ray.kill(actor)
                del self._stops[call]

    def _add_actors(self, now: float) -> None:
        for member in self._pool.members():
            if member in self._actors:
                continue
            self._changed_at = now
            if isinstance(member, PoolWorker):
                if now >= self._starts[member].restart_at:
                    self._start_worker(member)
            elif now >= self._failures.get(member.request, _StartFailure()).retry_at:
                try:
                    self._reserve(member)
                except (ValueError, TypeError) as error:
                    # Ray rejects the amounts, labels or runtime environment.
                    self._fail(member, describe_error(error), now)

    def _reserve(self, reservation: SlotReservation) -> None:
        request = reservation.request
        resources = self._pool.limits.resources(request)
        strategy: object = "DEFAULT"
        if self._group is not None and request in self._pool.group_resources:
            resources = self._group.reservable(resources)
            strategy = self._group.strategy()
        elif self._failures.get(request, _StartFailure()).count:
            # Ray does not say where a reservation has failed to start, and would choose the same node again.
            strategy = "SPREAD"

        actor = self._actors[reservation] = create_actor(
            self._cluster,
            ReservationActor,
            msgspec.msgpack.encode(request),
            name=f"{uuid.uuid4().hex[:12]}-slot-0",
            scheduling_strategy=strategy,
            num_cpus=resources.pop("CPU"),
            num_gpus=resources.pop("GPU", None),
            memory=resources.pop("memory", None),
            resources=resources,
            label_selector=self._selector(reservation),
        )
        self._calls[reservation] = actor.describe.remote()

    def _selector(self, reservation: SlotReservation) -> dict[str, str]:
        """Return the label selector of a reservation. Raises ValueError if its steps have conflicting labels."""
        request = reservation.request
        if len(dict(request.labels)) < len(request.labels):
            raise ValueError(f"steps before a limit share their tasks, which cannot have {request}")
        selector = self._pool.limits.labels(request)
        selector[OWNER_LABEL] = f"!{self._owner}.{self._pool.held_slots(request)}"

        if reservation.node:
            selector[NODE_ID_LABEL] = reservation.node
        elif reservation.excluded_nodes:
            # A selector has one entry for each key, so combine ours with the user's.
            chosen = LabelConstraint.parse(NODE_ID_LABEL, selector.get(NODE_ID_LABEL, "!none"))
            if chosen.is_negated:
                selector[NODE_ID_LABEL] = f"!in({','.join(sorted(chosen.values | reservation.excluded_nodes))})"
            else:
                remaining = chosen.values - reservation.excluded_nodes or chosen.values
                selector[NODE_ID_LABEL] = f"in({','.join(sorted(remaining))})"
        return selector

    def _start_worker(self, worker: PoolWorker) -> None:
        name = f"{uuid.uuid4().hex[:12]}-worker-{worker.number}"
        files = ClusterFiles.read(self._cluster)
        spec = self._starts[worker].spec
        actor = create_actor(self._cluster, WorkerActor, files, spec, name=name, node=worker.grant.node)
        self._actors[worker] = actor
        self._calls[worker] = actor.reaches_masters.remote()

    def _slot_on(self, node: RayNode, worker: PoolWorker) -> ReservedSlot:
        """Choose the memory limits. Without a memory request, a task gets free memory in proportion to its CPUs."""
        resources = self._pool.limits.resources(worker.request)
        share = resources["CPU"] / node.total["CPU"]
        unreserved_bytes = max(_MEMORY_BYTES_MIN, node.free.get("memory", 0) * share)
        memory_bytes = resources.get("memory") or self._settings.worker.memory_bytes * share or unreserved_bytes
        retry_bytes_max = int(node.total.get("memory", 0)) // 2
        return ReservedSlot(worker.request, int(memory_bytes), retry_bytes_max, place=worker.place)

    # --- why tasks have no slot --------------------------------------------------------------------------------------

    def _reason_to_give_up(self, kind: SlotKind) -> str:
        """Return why tasks will never get a slot, or "" while they may."""
        if kind.avoided:
            return ""

        failure = self._failures.get(kind.request, _StartFailure())
        if failure.count >= _FAILED_STARTS_MAX and not failure.is_slow:
            bundle = self._pool.bundle(kind.request)
            untried = {id for id, node in self._view.nodes.items() if node.capacity_for(bundle)} - failure.nodes
            if not untried or not 0 < len(failure.nodes) < _FAILED_STARTS_MAX:
                return f"no worker can start on Ray: {failure.reason}"

        # The caller's group stays for as long as the job waits, and so do those of other callers that wait likewise.
        has_waited = self._pool.waited_s(kind) > self._pool.limits.retry_wait_s and not self._view.has_autoscaler
        if self._group is not None and has_waited and self._is_taken_by_groups(kind.request):
            return (
                f"its placement group has no room for {self._describe(kind.request)}, and placement groups hold the "
                "rest of this Ray; add a bundle for the job's tasks to the group, or run the job without Ray"
            )
        return ""

    def _shortages(self, demand: SlotDemand) -> list[Shortage]:
        shortages = []
        for kind, _ in demand.tasks:
            workers = self._pool.workers_for(kind)
            if kind not in self._pool.unavailable and not any(worker.usage for worker in workers):
                reason = self._wait_reason(kind, is_starting=bool(workers))
                shortages.append(Shortage(kind, reason[:_REASON_CHARS_MAX]))
        return shortages

    def _wait_reason(self, kind: SlotKind, *, is_starting: bool) -> str:
        request = kind.request
        if failure := self._failures.get(request, _StartFailure()).reason:
            return f"a worker on Ray; the last one has failed: {failure}"
        if is_starting:
            return "a worker to start on Ray"
        if not self._pool.sharing.may_request(request):
            return "its turn: other tenants or jobs were waiting for its resources on Ray"

        nodes = self._view.nodes.values()
        for key, text in self._pool.limits.labels(request).items():
            constraint = LabelConstraint.parse(key, text)
            if not any(constraint.matches(node.labels) for node in nodes):
                values = sorted({node.labels[key] for node in nodes if key in node.labels})
                only = f", only {first_few(values, 5)}" if values else ""
                return f"a new node: no node of this Ray has the label {key}={text}{only}"

        needs = self._describe(request)
        bundle = self._pool.bundle(request)
        if not any(node.capacity_for(bundle) for node in nodes):
            return f"a new node with {needs}: no node of this Ray has that much"
        if kind.avoided:
            return f"Ray to reserve {needs} away from where tasks have failed"
        if request in self._pool.group_resources:
            return f"Ray to reserve {needs} in its placement group"
        if self._is_taken_by_groups(request):
            return f"Ray to reserve {needs}: placement groups hold all of that"
        return f"Ray to reserve {needs}"

    def _describe(self, request: ResourceRequest) -> str:
        labels = tuple(self._pool.limits.labels(request).items())
        complete = msgspec.structs.replace(request, milli_cpus=request.milli_cpus or 1000, labels=labels)
        return " and ".join(filter(None, (str(complete), self._settings.ray.worker_resources)))


async def _send_ignoring_refusal(masters: MasterClient, message: msgspec.Struct) -> None:
    # The worker has just left, or has joined again.
    with contextlib.suppress(RequestRefused):
        await masters.call(message, deadline_s=_CALL_TIMEOUT_S)


async def _kill_jobs(masters: MasterClient, reason: str) -> None:
    job_list = await masters.call(ListJobs(), deadline_s=_CALL_TIMEOUT_S)
    assert isinstance(job_list, JobList), job_list
    for job in job_list.jobs:
        if job.finished_at is None:
            await masters.call(KillJob(job.id, reason), deadline_s=_CALL_TIMEOUT_S)
