"""The scaling policy, which matches reservations and workers on Ray to the runnable tasks. It does no I/O.

    reservation: pending ─► granted ─► a worker's slot ─idle─► the masters remove the slot ─► released
    worker:      starts where a reservation is granted ─► has no reservation and is not needed ─► stopped

A reservation is an idle actor that holds Ray's resources for one task. It is released only after the masters have
confirmed that no attempt uses it. All slots of a worker have the same size (a `ResourceRequest`) and the same GPUs.
"""

import math
from collections import Counter
from collections.abc import Mapping
from itertools import count

import msgspec

from jobrunner.protocol.cluster import SlotDemand, WorkerUsage
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.ids import SessionId

ANY_NODE = ""
# The limit on pending reservations per resource request is the number already granted, but at least this many.
_PENDING_MIN = 64
_GPU_IDLE_S = 1.0  # How long an idle GPU slot is kept: just long enough to run the commit after a job's last stage.
_WORKER_IDLE_S = 2.0  # A worker without slots stays this long, since a later stage may need it again.


class RayNode(msgspec.Struct, frozen=True):
    """A live node. Its resources have Ray's names and units."""

    total: Mapping[str, float]
    free: Mapping[str, float] = {}
    removal_in_s: float | None = None  # If Ray is draining it, the time until its removal, which may be infinite.

    def capacity_for(self, bundle: Mapping[str, float]) -> int:
        """Return how many reservations of `bundle` fit on the node when it is empty."""
        return min(int(self.total.get(name, 0) / amount) for name, amount in bundle.items())


class PoolLimits(msgspec.Struct, frozen=True, kw_only=True):
    workers_max: int = 0  # Here and in `slots`, 0 means no limit.
    slots: int = 0  # The slots of each worker.
    slots_min: int = 0  # The number of slots to keep even without tasks.
    idle_s: float = 10.0  # How long an unneeded reservation is kept.
    drain_margin_s: float = 5.0  # How long before the removal of its node a worker is stopped.
    worker_resources: Mapping[str, float] = {}  # Ray resources for each worker, divided among its `slots`.
    driver_node: str = ""  # The node of Ray's driver. Idle workers stay there, because Ray cannot remove it anyway.

    def bundle(self, request: ResourceRequest) -> dict[str, float]:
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
    """What Ray has assigned to a reservation."""

    node: str
    gpus: tuple[str, ...] = ()
    threads: str = ""  # OMP_NUM_THREADS, which Ray sets to the reserved CPUs unless the environment has it.


class SlotReservation(msgspec.Struct, eq=False):
    request: ResourceRequest
    node: str = ANY_NODE  # The node on which it is requested.
    used_at: float = 0.0


class PoolWorker(msgspec.Struct, eq=False):
    number: int
    request: ResourceRequest
    grant: ResourceGrant
    seen_at: float  # When it last had a session with the masters, or else when it was added.
    needed_at: float = 0.0  # When it last had reservations, attempts or files that may be read, or had no session.
    reservations: list[SlotReservation] = []  # Reservations in use come first.
    usage: WorkerUsage | None = None  # None while it has no session.
    slots: int = 0  # The largest number of slots that the masters may currently be using.
    wanted_slots: int = 0
    is_leaving: bool = False  # The worker or its node is being drained.


class WorkerPool:
    """The reservations and workers that should exist. The caller keeps one actor for each of `members`."""

    def __init__(self, limits: PoolLimits) -> None:
        self.limits = limits
        self.pending: list[SlotReservation] = []
        self.workers: list[PoolWorker] = []
        self._taken_numbers: set[int] = set()  # A dead worker keeps its number until its session expires.

    def members(self) -> list[SlotReservation | PoolWorker]:
        granted = [reservation for worker in self.workers for reservation in worker.reservations]
        return [*self.workers, *granted, *self.pending]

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
            worker = PoolWorker(number, reservation.request, grant, seen_at=now)
            self.workers.append(worker)
        reservation.used_at = now
        worker.reservations.append(reservation)

    def lost(self, member: SlotReservation | PoolWorker) -> None:
        """Remove a member whose actor has died. Losing a reservation also removes the worker that was using it."""
        self.pending = [reservation for reservation in self.pending if reservation is not member]
        self.workers = [worker for worker in self.workers if member not in (worker, *worker.reservations)]

    def observe(self, demand: SlotDemand, now: float) -> None:
        """Record the masters' view of the workers."""
        usages = {usage.name: usage for usage in demand.workers}
        self._taken_numbers = set(usages)
        for worker in self.workers:
            worker.usage = usages.get(worker.number)
            if worker.reservations or worker.usage is None or worker.usage.is_needed:
                worker.needed_at = now
            if worker.usage is not None:
                worker.seen_at = now
                worker.slots = worker.usage.slots
                for reservation in worker.reservations[: worker.usage.used]:
                    reservation.used_at = now

    def adjust(self, demand: SlotDemand, nodes: Mapping[str, RayNode], now: float) -> list[PoolWorker]:
        """Add and remove members after `observe`. Return the workers that are stopped."""
        needed_slots = Counter(dict(demand.tasks))
        if needed_slots.keys() <= {ResourceRequest()}:  # `slots_min` must not block tasks with other requests.
            needed_slots |= Counter({ResourceRequest(): self.limits.slots_min})
        for worker in self.workers:
            is_draining = worker.usage is not None and worker.usage.is_draining
            worker.is_leaving = is_draining or _removal_in_s(worker, nodes) is not None
        reserved_slots = Counter[ResourceRequest]()
        for worker in self._staying_workers():
            reserved_slots[worker.request] += len(worker.reservations)
        self._shrink(reserved_slots - needed_slots, now, is_urgent=bool(needed_slots - reserved_slots))
        self._request(needed_slots - reserved_slots, reserved_slots, nodes)
        stopped = [worker for worker in self.workers if self._may_stop(worker, nodes, now)]
        self.workers = [worker for worker in self.workers if worker not in stopped]
        return stopped

    def resizes(self) -> list[tuple[SessionId, int]]:
        """Return the numbers of slots to send to the masters."""
        changes = []
        for worker in self.workers:
            if worker.usage is not None and worker.usage.slots != max(worker.wanted_slots, worker.usage.used):
                changes.append((worker.usage.session, worker.wanted_slots))
                # The masters may apply the change even if their response is lost.
                worker.slots = max(worker.slots, worker.wanted_slots)
        return changes

    def _staying_workers(self, request: ResourceRequest | None = None) -> list[PoolWorker]:
        return [worker for worker in self.workers if not worker.is_leaving and request in (None, worker.request)]

    def _shrink(self, surplus: Counter[ResourceRequest], now: float, *, is_urgent: bool) -> None:
        """Give up idle slots. `is_urgent` means that tasks with other requests may be waiting for those resources."""
        for worker in reversed(self.workers):
            idle_s = self.limits.idle_s
            if is_urgent:
                idle_s = 0.0
            elif worker.grant.gpus:
                idle_s = min(idle_s, _GPU_IDLE_S)
            worker.wanted_slots = 0
            if not worker.is_leaving:
                idle_count = sum(now - reservation.used_at > idle_s for reservation in worker.reservations)
                spare_count = min(idle_count, surplus[worker.request])
                surplus[worker.request] -= spare_count
                worker.wanted_slots = len(worker.reservations) - spare_count
            del worker.reservations[max(worker.wanted_slots, worker.slots) :]

    def _request(
        self,
        missing_slots: Counter[ResourceRequest],
        reserved_slots: Counter[ResourceRequest],
        nodes: Mapping[str, RayNode],
    ) -> None:
        """Make `pending` match the missing slots. The oldest reservations stay, since they are first in Ray's queue."""
        pending_counts = Counter[tuple[ResourceRequest, str]]()
        for request, tasks in missing_slots.items():
            to_request = min(tasks, max(_PENDING_MIN, reserved_slots[request]))
            for node, allowed in self._slots_allowed(request, nodes).items():
                pending_counts[request, node] = int(max(0, min(to_request, allowed)))
                to_request -= pending_counts[request, node]
        still_pending = []
        for reservation in self.pending:
            if pending_counts[reservation.request, reservation.node]:
                pending_counts[reservation.request, reservation.node] -= 1
                still_pending.append(reservation)
        self.pending = still_pending + [SlotReservation(request, node) for request, node in pending_counts.elements()]

    def _slots_allowed(self, request: ResourceRequest, nodes: Mapping[str, RayNode]) -> dict[str, float]:
        """Return how many slots the limits allow on new workers, and on the nodes of the existing ones."""
        by_node = self._slots_by_node()
        slots = self.limits.slots
        allowed = {ANY_NODE: self._workers_left(by_node) * (slots or 1)}
        for node, reserved_slots in by_node.items():
            if node in nodes:
                workers = [worker for worker in self._staying_workers(request) if worker.grant.node == node]
                same_request_slots = sum(len(worker.reservations) for worker in workers)
                allowed[node] = nodes[node].capacity_for(self.limits.bundle(request)) - same_request_slots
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
        return not is_beside_driver and not worker.reservations and now - worker.needed_at > _WORKER_IDLE_S


def _removal_in_s(worker: PoolWorker, nodes: Mapping[str, RayNode]) -> float | None:
    node = nodes.get(worker.grant.node)
    return node.removal_in_s if node else None
