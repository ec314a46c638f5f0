"""The scaling policy, which matches reservations and workers on Ray to the runnable tasks. It does no I/O.

    reservation: pending ─► granted ─► a worker's slot ─idle─► the masters remove the slot ─► released
    worker:      starts where a reservation is granted ─► has no reservation and is not needed ─► stopped

A reservation is an idle actor that holds Ray's resources for one task. It is released only after the masters have
confirmed that no attempt uses it. All slots of a worker have the same size (a `ResourceRequest`) and the same GPUs.

A slot for a retry or a straggler must avoid certain places. Ray can exclude a node, but not a GPU. So the pool keeps
the reservations of an avoided GPU while it asks for another. sharing.py decides when slots go to those who wait.
"""

import math
from collections import Counter
from collections.abc import Mapping, Set
from itertools import count

import msgspec

from jobrunner.cluster.ray.nodes import (
    NODE_ID_LABEL,
    LabelConstraint,
    PendingRequest,
    RayBundle,
    RayNode,
    RayView,
    Resources,
    combined,
)
from jobrunner.cluster.ray.sharing import Claim, Holding, SlotSharing
from jobrunner.protocol.cluster import SlotDemand, SlotKind, WorkerUsage
from jobrunner.protocol.values import Place, ResourceRequest
from jobrunner.support.ids import SessionId

ANY_NODE = ""
# The limit on pending reservations per resource request is the number already granted, but at least this many.
_PENDING_MIN = 64
# Ray starts a node's processes in order, so a worker would start only after all the reservations there. Until the first
# worker has joined, or for this long, there are only a few reservations.
_FIRST_RESERVATIONS = 2
_FIRST_WORKER_S = 30.0

# How long a kind of slot stays unavailable after the wait for it has ended.
_REFUSAL_KEPT_S = 120.0

# A slot that is idle for this long is not just between two tasks.
_UNUSED_S = 2.0

# How long an idle GPU slot is kept: just long enough to run the commit after a job's last stage.
_GPU_IDLE_S = 1.0

# A worker without slots stays this long, since a later stage may need it again.
_WORKER_IDLE_S = 2.0


class PoolLimits(msgspec.Struct, frozen=True, kw_only=True):
    workers_max: int = 0  # Here and in `slots`, 0 means no limit.
    slots: int = 0  # The slots of each worker.
    slots_min: int = 0  # The number of slots to keep even without tasks.
    idle_s: float = 10.0  # How long an unneeded reservation is kept.
    finished_work_s: float = 0.0  # How long an unneeded worker is kept in case its job fails and is resumed.
    lease_s: float = 5.0  # How long a new slot is kept although others wait for it.
    retry_wait_s: float = 30.0  # How long a slot that avoids some places is awaited.
    aging_s: float = 300.0  # How long a job of low weight goes without any slot.
    drain_margin_s: float = 5.0  # How long before the removal of its node a worker is stopped.
    worker_resources: Mapping[str, float] = {}  # Ray resources for each worker, divided among its `slots`.
    worker_labels: Mapping[str, str] = {}
    driver_node: str = ""  # The node of Ray's driver. Idle workers stay there, because Ray cannot remove it anyway.

    def labels(self, request: ResourceRequest) -> dict[str, str]:
        return {**self.worker_labels, **dict(request.labels)}

    def resources(self, request: ResourceRequest) -> dict[str, float]:
        """Return what Ray must reserve for one task."""
        amounts = {
            "CPU": request.milli_cpus / 1000 or 1,
            "GPU": request.milli_gpus / 1000,
            "memory": request.memory_bytes,
        }
        for name, amount in self.worker_resources.items():
            amounts[name] = max(amounts.get(name, 0), amount / (self.slots or 1))
        return {name: amount for name, amount in amounts.items() if amount}


class ResourceGrant(msgspec.Struct, frozen=True):
    """The node and the resources that Ray has assigned to a reservation."""

    node: str
    gpus: tuple[str, ...] = ()
    threads: str = ""  # OMP_NUM_THREADS, which Ray sets to the reserved CPUs unless the environment has it.


class SlotReservation(msgspec.Struct, eq=False):
    request: ResourceRequest
    node: str = ANY_NODE  # The node on which it is requested.
    excluded_nodes: frozenset[str] = frozenset()
    used_at: float = 0.0
    leased_at: float = math.inf  # When the masters first had its slot.


class PoolWorker(msgspec.Struct, eq=False):
    number: int
    request: ResourceRequest
    grant: ResourceGrant
    place: Place
    added_at: float
    needed_at: float = 0.0  # When it last had reservations, attempts or files that may be read, or had no session.
    reservations: list[SlotReservation] = []  # Reservations in use come first.
    usage: WorkerUsage | None = None  # None while it has no session.
    slots: int = 0  # The largest number of slots that the masters may currently be using.
    wanted_slots: int = 0
    is_leaving: bool = False  # The worker or its node is being drained.

    @property
    def busy_slots(self) -> int:
        return min(self.usage.used, len(self.reservations)) if self.usage else 0


class _Wait(msgspec.Struct):
    """Tracks how long the masters have been asking for a kind of slot that the pool does not have."""

    asked_at: float  # The latest request.
    waited_s: float = 0.0
    refused_s: float = 0.0  # The part of `waited_s` in which Ray could have granted it.


class WorkerPool:
    """The reservations and workers that should exist. The caller keeps one actor for each of `members`."""

    def __init__(self, limits: PoolLimits) -> None:
        self.limits = limits
        self.pending: list[SlotReservation] = []
        self.workers: list[PoolWorker] = []
        self.sharing = SlotSharing()
        self.unavailable = frozenset[SlotKind]()  # The masters should not wait for these.
        self.crowding = frozenset[SlotKind]()  # A model in such slots should not overlap with other stages.
        self.failed_nodes: dict[str, float] = {}  # Until when each node is avoided, because no worker starts there.
        self.group_resources: dict[ResourceRequest, Resources] = {}  # For the requests in the caller's placement group.
        self._waits: dict[SlotKind, _Wait] = {}
        self._adjusted_at = 0.0
        self._taken_numbers: set[int] = set()  # A dead worker keeps its number until its session expires.

    @property
    def refused(self) -> frozenset[SlotKind]:
        """The value for `ScaleWorkers.unavailable`."""
        return self.unavailable | self.crowding

    def members(self) -> list[SlotReservation | PoolWorker]:
        granted = [reservation for worker in self.workers for reservation in worker.reservations]
        return [*self.workers, *granted, *self.pending]

    def bundle(self, request: ResourceRequest) -> RayBundle:
        """Return what a reservation needs of its node."""
        resources = self.group_resources.get(request) or self.limits.resources(request)
        selector = frozenset(LabelConstraint.parse(key, text) for key, text in self.limits.labels(request).items())
        return RayBundle(resources, selector)

    def workers_for(self, kind: SlotKind) -> list[PoolWorker]:
        """Return the workers that have reservations of this kind, and are not leaving."""
        workers = self._staying_workers(kind.request)
        return [worker for worker in workers if worker.reservations and kind.allows(worker.place)]

    def held_slots(self, request: ResourceRequest) -> int:
        return sum(len(worker.reservations) for worker in self._staying_workers(request))

    def waited_s(self, kind: SlotKind) -> float:
        """Return how long tasks have been waiting without any slot of this kind."""
        return self._waits[kind].waited_s if kind in self._waits else 0.0

    def granted(self, reservation: SlotReservation, grant: ResourceGrant, now: float) -> None:
        """Give a reservation to a worker on its node, or drop it if that would exceed the limit on workers."""
        self.pending.remove(reservation)
        if self._workers_left(self._slots_by_node() + Counter([grant.node])) < 0:
            return
        candidates = [
            worker
            for worker in self._staying_workers(reservation.request)
            if worker.grant == grant and len(worker.reservations) < (self.limits.slots or math.inf)
        ]
        if candidates:
            # After a restart of the scaler, prefer a worker that has more slots than reservations.
            worker = max(candidates, key=lambda other: (other.slots > len(other.reservations), len(other.reservations)))
        else:
            taken_numbers = self._taken_numbers | {worker.number for worker in self.workers}
            number = next(number for number in count() if number not in taken_numbers)
            part = ",".join(grant.gpus) or (f"worker-{number}" if self.limits.slots else "")
            worker = PoolWorker(number, reservation.request, grant, Place(grant.node, part), added_at=now)
            self.workers.append(worker)
        reservation.used_at = now
        worker.reservations.append(reservation)

    def lost(self, member: SlotReservation | PoolWorker) -> None:
        """Remove a member whose actor has died. A worker that loses a reservation goes on with one slot less."""
        self.pending = [reservation for reservation in self.pending if reservation is not member]
        self.workers = [worker for worker in self.workers if worker is not member]
        for worker in self.workers:
            worker.reservations = [reservation for reservation in worker.reservations if reservation is not member]

    def observe(self, demand: SlotDemand, now: float) -> None:
        """Record the masters' view of the workers."""
        usages = {usage.name: usage for usage in demand.workers}
        self._taken_numbers = set(usages)
        for worker in self.workers:
            worker.usage = usages.get(worker.number)
            if worker.reservations or worker.usage is None or worker.usage.is_needed:
                worker.needed_at = now
            if worker.usage is not None:
                worker.slots = worker.usage.slots
                for reservation in worker.reservations[: worker.usage.used]:
                    reservation.used_at = now
                for reservation in worker.reservations[: worker.slots]:
                    reservation.leased_at = min(reservation.leased_at, now)

    def adjust(self, demand: SlotDemand, view: RayView, now: float) -> list[PoolWorker]:
        """Add and remove members after `observe`. Return the workers that are stopped.

        `view` must list only the pending requests of other tenants.
        """
        for worker in self.workers:
            is_draining = worker.usage is not None and worker.usage.is_draining
            worker.is_leaving = is_draining or _removal_in_s(worker, view.nodes) is not None
        self.failed_nodes = {node: until for node, until in self.failed_nodes.items() if until > now}

        needed = Counter(dict(demand.tasks))
        self._update_waits(needed.keys(), view, now)
        # `slots_min` must not block tasks with other requests.
        default_kind = SlotKind(ResourceRequest())
        if needed.keys() <= {default_kind}:
            needed |= Counter({default_kind: self.limits.slots_min})
        overlapping = {kind.request for kind in demand.standby}
        self.crowding = frozenset(SlotKind(one) for one in overlapping if self._is_crowding(one, overlapping, view))
        # A slot on standby must not hold the CPU that the other stage needs.
        if not any(self._is_starved(kind, view) for kind, _ in demand.tasks if not kind.avoided):
            for kind in demand.standby:
                # A GPU that went back to Ray would have to load its model again.
                held_slots = self.held_slots(kind.request) if kind.request.milli_gpus else 0
                needed[kind] = max(needed[kind], held_slots, 1)
        missing, spare = self._match(needed, view)

        claims = [*map(Claim, view.pending), *self._own_claims(missing, dict(demand.weights), now)]
        self.sharing.update(claims, self._holdings(), view.nodes, now)
        vacated_nodes = self._nodes_to_vacate(missing)
        self._shrink(spare, missing, vacated_nodes, now)
        self._request(missing, vacated_nodes, view, now)

        stopped = [worker for worker in self.workers if self._may_stop(worker, view.nodes, now)]
        self.workers = [worker for worker in self.workers if worker not in stopped]
        return stopped

    def resizes(self) -> list[tuple[SessionId, int]]:
        """Return the numbers of slots to send to the masters."""
        changes = []
        for worker in self.workers:
            if worker.usage is not None and worker.usage.slots != worker.wanted_slots:
                changes.append((worker.usage.session, worker.wanted_slots))
                # The masters may apply the change even if their response is lost.
                worker.slots = max(worker.slots, worker.wanted_slots)
        return changes

    def _staying_workers(self, request: ResourceRequest | None = None) -> list[PoolWorker]:
        return [worker for worker in self.workers if not worker.is_leaving and request in (None, worker.request)]

    # --- what is needed ----------------------------------------------------------------------------------------------

    def _update_waits(self, needed: Set[SlotKind], view: RayView, now: float) -> None:
        """Track the kinds of slots of which there is none, and decide which of them are unavailable."""
        elapsed_s = now - self._adjusted_at
        self._adjusted_at = now
        for kind in needed:
            wait = self._waits.get(kind)
            if wait is None:
                self._waits[kind] = _Wait(asked_at=now)
                continue
            wait.asked_at = now
            wait.waited_s += elapsed_s
            if self.sharing.may_request(kind.request) and not view.is_adding_node:
                wait.refused_s += elapsed_s

        # The masters stop asking for an unavailable kind. They would start again if it were forgotten at once.
        kept_s = _REFUSAL_KEPT_S + self.limits.retry_wait_s
        for kind, wait in list(self._waits.items()):
            is_remembered = needed and kind in self.unavailable and now - wait.asked_at < kept_s
            if self.workers_for(kind) or not (kind in needed or is_remembered):
                del self._waits[kind]

        self.unavailable = frozenset(
            kind
            for kind, wait in self._waits.items()
            if kind.avoided and (wait.refused_s >= self.limits.retry_wait_s or not self._is_possible(kind, view))
        )

    def _is_starved(self, kind: SlotKind, view: RayView) -> bool:
        """Return whether there is no slot of this kind, and none is likely unless other slots are released."""
        if self.workers_for(kind):
            return False
        has_room = any(node.has_room_for(self.bundle(kind.request)) for node in view.nodes.values())
        is_allowed = max(self._slots_allowed(kind.request, view.nodes).values()) > 0
        return not (has_room and is_allowed) or self.waited_s(kind) > self.limits.lease_s

    def _is_crowding(self, request: ResourceRequest, overlapping: Set[ResourceRequest], view: RayView) -> bool:
        """Return whether a stage that kept all slots that it can get would leave none for another overlapping stage."""
        bundle = self.bundle(request)
        slots = 0
        remainders = []
        for node in view.nodes.values():
            count = node.capacity_for(bundle)
            slots += count
            remaining = combined(node.total, bundle.resources, sign=-count)
            remainders.append(msgspec.structs.replace(node, free=remaining))

        # Without GPUs, nothing stops it from taking the CPUs of every node that joins.
        is_bounded = request.milli_gpus and slots < (self.limits.workers_max * self.limits.slots or math.inf)
        others = map(self.bundle, overlapping - {request})
        return not all(is_bounded and any(node.has_room_for(other) for node in remainders) for other in others)

    def _is_possible(self, kind: SlotKind, view: RayView) -> bool:
        """Return whether Ray could ever grant a slot of this kind."""
        excluded_nodes = _whole_machines(kind)
        # For a part of a machine, the masters have already asked for another machine in vain.
        if view.has_autoscaler and excluded_nodes and kind.request not in self.group_resources:
            return True

        # Ray grants another part of a machine only once the avoided parts are full.
        part_slots = self.limits.slots
        if kind.request.milli_gpus:
            part_slots = max(1, 1000 // kind.request.milli_gpus)
        avoided_parts = Counter(place.machine for place in kind.avoided)
        slots_max = self.limits.workers_max * self.limits.slots or math.inf
        bundle = self.bundle(kind.request)
        return any(
            min(node.capacity_for(bundle), slots_max) > avoided_parts[id] * part_slots
            for id, node in view.nodes.items()
            if id not in excluded_nodes
        )

    def _match(self, needed: Counter[SlotKind], view: RayView) -> tuple[Counter[SlotKind], Counter[PoolWorker]]:
        """Set idle slots aside for waiting tasks. Return the slots that are missing, and those that are left over."""
        spare = Counter({worker: len(worker.reservations) - worker.busy_slots for worker in self._staying_workers()})
        missing = Counter[SlotKind]()
        for needed_kind in sorted(needed, key=lambda kind: not kind.avoided):
            kind = needed_kind
            waiting = needed[kind]
            if not kind.avoided:
                waiting -= sum(worker.busy_slots for worker in self._staying_workers(kind.request))
                kind = self._on_healthy_workers(kind.request)

            for worker in self.workers_for(kind):
                matched = max(0, min(waiting, spare[worker]))
                spare[worker] -= matched
                waiting -= matched
            if waiting > 0 and (not needed_kind.avoided or self._is_possible(kind, view)):
                missing[kind] += waiting
        return missing, spare

    def _on_healthy_workers(self, request: ResourceRequest) -> SlotKind:
        """Return the kind of slot for ordinary tasks: not where the masters avoid a worker, if there are others."""
        avoided = (worker for worker in self._staying_workers(request) if worker.usage and worker.usage.is_avoided)
        kind = SlotKind(request, frozenset(worker.place for worker in avoided))
        return kind if self.workers_for(kind) else SlotKind(request)

    def _own_claims(
        self, missing: Counter[SlotKind], weights: Mapping[ResourceRequest, float], now: float
    ) -> list[Claim]:
        """Return the claims of jobs on the slots that other jobs hold for different requests."""
        claims = []
        for kind, slots in missing.items():
            # A job that leaves slots idle despite its tasks is at its queue's limit.
            reservations = (reservation for worker in self.workers_for(kind) for reservation in worker.reservations)
            has_idle_slots = any(now - max(slot.used_at, slot.leased_at) > _UNUSED_S for slot in reservations)
            if kind.request not in weights or has_idle_slots:
                continue

            bundle = self.bundle(kind.request)
            elsewhere = LabelConstraint(NODE_ID_LABEL, _whole_machines(kind), is_negated=True)
            bundles = [RayBundle(bundle.resources, bundle.selector | {elsewhere})]
            claim = Claim(
                PendingRequest(bundles, count=slots, held_slots=self.held_slots(kind.request)),
                request=kind.request,
                weight_ratios={request: weights[kind.request] / weight for request, weight in weights.items()},
                is_overdue=self.waited_s(kind) >= self.limits.aging_s,
            )
            claims.append(claim)
        return claims

    def _holdings(self) -> list[Holding]:
        return [
            Holding(
                worker=worker.number,
                node=worker.grant.node,
                request=worker.request,
                resources=self.bundle(worker.request).resources,
                slots=len(worker.reservations),
                idle_slots=len(worker.reservations) - worker.busy_slots,
            )
            for worker in self._staying_workers()
        ]

    def _nodes_to_vacate(self, missing: Counter[SlotKind]) -> Set[str]:
        """Return the avoided nodes whose workers must make way, because the limit allows no worker elsewhere."""
        if self._workers_left(self._slots_by_node()) > 0:
            return set()
        blocked = (kind for kind in missing if kind not in self.unavailable and not self.workers_for(kind))
        return {node for kind in blocked for node in _whole_machines(kind)}

    # --- what is released and requested ------------------------------------------------------------------------------

    def _shrink(
        self, spare: Counter[PoolWorker], missing: Counter[SlotKind], vacated_nodes: Set[str], now: float
    ) -> None:
        """Decide how many slots each worker should have, and release the reservations that the masters have freed."""
        for worker in self.workers:
            idle_s = self._idle_s(worker, missing)
            idle_count = sum(now - reservation.used_at > idle_s for reservation in worker.reservations)
            useful_slots = len(worker.reservations) - min(idle_count, spare[worker])

            # Without a minimum lease, two jobs could pass a slot back and forth before either has run a task.
            new_slots = sum(now - reservation.leased_at < self.limits.lease_s for reservation in worker.reservations)
            worker.wanted_slots = int(min(useful_slots, max(new_slots, self.sharing.slots_max(worker.number))))
            if worker.is_leaving or worker.grant.node in vacated_nodes:
                worker.wanted_slots = 0
            del worker.reservations[max(worker.wanted_slots, worker.slots) :]

    def _idle_s(self, worker: PoolWorker, missing: Counter[SlotKind]) -> float:
        """Return how long a worker keeps a slot for which there is no task."""
        # Ray would grant the avoided GPU or worker again.
        if any(kind.request == worker.request and worker.grant.node not in _whole_machines(kind) for kind in missing):
            return math.inf
        # Other requests may be waiting for the same resources.
        if missing or self.sharing.is_yielding:
            return 0.0
        if worker.grant.gpus:
            return min(self.limits.idle_s, _GPU_IDLE_S)
        return self.limits.idle_s

    def _request(self, missing: Counter[SlotKind], vacated_nodes: Set[str], view: RayView, now: float) -> None:
        """Make `pending` match the missing slots. The oldest reservations stay, since they are first in Ray's queue."""
        allowances = {kind.request: self._slots_allowed(kind.request, view.nodes) for kind in missing}
        wanted = Counter[tuple[ResourceRequest, str, frozenset[str]]]()
        for kind, slots in missing.items():
            excluded_nodes = self._excluded_nodes(kind, view)
            to_request = min(slots, self._pending_max(kind, view, now))
            allowance = allowances[kind.request]
            for node, allowed in allowance.items():
                if node not in excluded_nodes and node not in vacated_nodes:
                    requested = int(max(0, min(to_request, allowed)))
                    wanted[kind.request, node, excluded_nodes] += requested
                    allowance[node] -= requested
                    to_request -= requested

        still_pending = []
        for reservation in self.pending:
            key = (reservation.request, reservation.node, reservation.excluded_nodes)
            if wanted[key]:
                wanted[key] -= 1
                still_pending.append(reservation)
        self.pending = still_pending + [SlotReservation(*key) for key in wanted.elements()]

    def _excluded_nodes(self, kind: SlotKind, view: RayView) -> frozenset[str]:
        """Return the nodes that a kind of slot avoids, and those where no worker starts if there may be others."""
        stricter = SlotKind(kind.request, kind.avoided.union(map(Place, self.failed_nodes)))
        return _whole_machines(stricter if self._is_possible(stricter, view) else kind)

    def _pending_max(self, kind: SlotKind, view: RayView, now: float) -> int:
        if not self.sharing.may_request(kind.request):
            return 0

        workers = self._staying_workers(kind.request)
        held_slots = self.held_slots(kind.request)
        has_started = any(worker.usage or now - worker.added_at > _FIRST_WORKER_S for worker in workers)
        # Requests that fit nowhere start no process, and Ray's autoscaler needs to see all of them.
        bundle = self.bundle(kind.request)
        if not has_started and (workers or any(node.has_room_for(bundle) for node in view.nodes.values())):
            return _FIRST_RESERVATIONS - held_slots
        return max(_PENDING_MIN, held_slots)

    def _slots_allowed(self, request: ResourceRequest, nodes: Mapping[str, RayNode]) -> dict[str, float]:
        """Return how many slots the limits allow on new workers, and on the nodes of the existing ones."""
        by_node = self._slots_by_node()
        slots = self.limits.slots
        allowed = {ANY_NODE: self._workers_left(by_node) * (slots or 1)}
        for node, reserved_slots in by_node.items():
            if node in nodes:
                workers = [worker for worker in self._staying_workers(request) if worker.grant.node == node]
                same_request_slots = sum(len(worker.reservations) for worker in workers)
                allowed[node] = nodes[node].capacity_for(self.bundle(request)) - same_request_slots
                if slots:
                    allowed[node] = min(allowed[node], -reserved_slots % slots)  # Enough to fill the last worker.
        return allowed

    def _slots_by_node(self) -> Counter[str]:
        return Counter(worker.grant.node for worker in self._staying_workers() for _ in worker.reservations)

    def _workers_left(self, slots_by_node: Counter[str]) -> float:
        """Return how many more workers the limit allows, if each node's slots are packed into the fewest workers."""
        workers = sum(math.ceil(slots / (self.limits.slots or slots)) for slots in slots_by_node.values())
        return (self.limits.workers_max or math.inf) - workers

    def _may_stop(self, worker: PoolWorker, nodes: Mapping[str, RayNode], now: float) -> bool:
        removal_in_s = _removal_in_s(worker, nodes)
        if removal_in_s is not None and removal_in_s <= self.limits.drain_margin_s:
            return True
        is_beside_driver = worker.grant.node == self.limits.driver_node and worker.request == ResourceRequest()
        idle_s = _WORKER_IDLE_S
        if worker.usage is not None and worker.usage.has_finished_work and not worker.is_leaving:
            idle_s = max(idle_s, self.limits.finished_work_s)
        return not is_beside_driver and not worker.reservations and now - worker.needed_at > idle_s


def _whole_machines(kind: SlotKind) -> frozenset[str]:
    """Return the nodes that a kind of slot avoids entirely."""
    return frozenset(place.machine for place in kind.avoided if not place.part)


def _removal_in_s(worker: PoolWorker, nodes: Mapping[str, RayNode]) -> float | None:
    node = nodes.get(worker.grant.node)
    return node.removal_in_s if node else None
