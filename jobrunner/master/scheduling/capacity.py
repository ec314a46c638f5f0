"""Worker capacity accounting and worker selection, for single-slot tasks and for wide tasks (several slots, or a GPU).

Short attempts (typically up to 50 ms) are prefetched: queued at a worker so that its slots do not wait for the masters.
`depth` is the number of queued attempts allowed per slot. At depth 0, attempts are assigned only to free slots.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from heapq import heapify, heappop, heappush, heapreplace

import msgspec

from jobrunner.master.scheduling.fair_share import SlotLimits
from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import WorkerShape, slots_for, task_resource_request
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.ids import JobId, SessionId, StageName

# Queued attempts per worker. A heartbeat lists them all and must fit in a frame.
PREFETCH_MAX = 8_192


def prefetch_limit(slots: int, depth: int) -> int:
    """Return how many attempts may be queued at a worker, at `depth` per slot."""
    return min(slots * depth, PREFETCH_MAX)


def refill_threshold(slots: int, depth: int) -> int:
    """Return the low-water mark, in attempts, at which a worker's queue is refilled.

    By then half of the queued attempts have started, so one log entry can assign many at once.
    """
    return slots - 1 + prefetch_limit(slots, depth) // 2


class WideTask(msgspec.Struct, frozen=True):
    """The task for which a worker is reserved. The worker gets no other task until this task fits."""

    job: JobId
    stage: StageName
    partition: int


class WorkerCapacity:
    """The schedulable workers and the slots that their attempts need. Commit tasks need none.

    A placement adds to a worker's load immediately. The load is refreshed whenever the replicated state changes.
    """

    def __init__(self) -> None:
        self.slots_of: dict[SessionId, int] = {}
        self.slots = 0  # Total across these workers.
        self.free: dict[SessionId, int] = {}  # The load (slots needed by attempts) of each worker with a free slot.
        self.full: dict[SessionId, int] = {}  # Load of the other workers.
        self.reserved: dict[SessionId, WideTask] = {}  # Workers reserved for a wide task.

    def update(self, id: SessionId, slots: int, load: int) -> None:
        self.slots += slots - self.slots_of.get(id, 0)
        self.slots_of[id] = slots
        if load < slots:
            self.free[id] = load
            self.full.pop(id, None)
        else:
            self.full[id] = load
            self.free.pop(id, None)

    def mark_full(self, id: SessionId, slots: int) -> None:
        """Treat a worker's slots and its queue as full, so that it gets only tasks that need no slot."""
        self.update(id, slots, load=slots + PREFETCH_MAX)

    def remove(self, id: SessionId) -> None:
        """Remove a worker that is lost or draining."""
        self.slots -= self.slots_of.pop(id, 0)
        self.free.pop(id, None)
        self.full.pop(id, None)
        self.reserved.pop(id, None)

    def free_slots(self) -> dict[SessionId, int]:
        """Return the number of free slots on each unreserved worker that has any."""
        return {id: self.slots_of[id] - used for id, used in self.free.items() if id not in self.reserved}

    def is_reserved_for(self, job: JobId) -> bool:
        return any(task.job == job for task in self.reserved.values())

    def load_of(self, id: SessionId) -> int:
        used = self.free.get(id)
        if used is None:
            return self.full[id]
        return used


class LeastLoadedWorkers:
    """A selector that picks the least loaded worker with spare capacity for each attempt.

    Selectors with different depths can share one WorkerCapacity.
    """

    def __init__(self, capacity: WorkerCapacity, depth: int, has_short_attempt: Callable[[SessionId], bool]) -> None:
        """Queue attempts only where `has_short_attempt` is true; other workers may have no free slot for hours."""
        self._capacity = capacity
        self.depth = depth
        self._has_short_attempt = has_short_attempt
        self.fills_one_worker_at_a_time = False  # Applies to prefetching, once no slot is free.
        slots_of = capacity.slots_of
        # Ordered by excess load: load minus slots, which is negative if a slot is free.
        self._heap = [(used - slots_of[id], id) for id, used in capacity.free.items()]
        if depth:
            self._heap += [
                (used - slots, id)
                for id, used in capacity.full.items()
                if used <= refill_threshold(slots := slots_of[id], depth)
            ]
        if capacity.reserved:
            self._heap = [entry for entry in self._heap if entry[1] not in capacity.reserved]
        heapify(self._heap)

    def __bool__(self) -> bool:
        """Return whether there may be spare capacity."""
        return bool(self._heap)

    def count(self) -> int:
        """Return an upper bound on the number of attempts that can be placed."""
        return sum(prefetch_limit(self._capacity.slots_of[id], self.depth) - excess for excess, id in self._heap)

    def take(self, excluded: Container[SessionId]) -> SessionId | None:
        """Return the worker for one more attempt, or None if only `excluded` workers have capacity."""
        heap = self._heap
        capacity = self._capacity
        skipped = []
        chosen = None

        while heap and chosen is None:
            excess, id = heap[0]
            if id in capacity.reserved:
                heappop(heap)
                continue

            slots = capacity.slots_of[id]
            used = capacity.load_of(id)
            queued_max = prefetch_limit(slots, self.depth)
            if used - slots != excess:
                # Another selector placed an attempt on this worker.
                if used - slots < queued_max:
                    heapreplace(heap, (used - slots, id))
                else:
                    heappop(heap)
            elif excess >= 0 and not self._has_short_attempt(id):
                heappop(heap)
            elif id in excluded:
                skipped.append(heappop(heap))
            else:
                chosen = id
                capacity.update(id, slots, used + 1)
                if excess + 1 >= queued_max:
                    heappop(heap)
                elif self.fills_one_worker_at_a_time and excess >= 0:
                    # Keep this worker on top of the heap until its queue is full.
                    heap[0] = excess + 1, id
                else:
                    heapreplace(heap, (excess + 1, id))

        for entry in skipped:
            heappush(heap, entry)
        return chosen


# --- wide tasks -------------------------------------------------------------------------------------------------------
# A wide task needs more than one slot, or a GPU.
#
# - It goes to the worker with the most free slots, if it fits there.
# - If it fits nowhere, one worker is reserved and gets no other task until it fits. Otherwise short tasks of other
#   jobs would take each slot as it became free, and the wide task would starve.
# - Only a fraction of the workers can be reserved, and at most one per job, so other jobs keep making progress.
# - To prevent starvation, an overdue job (one that has long had no slot) overrides the reservations of jobs that are
#   not overdue.
# - No worker is reserved for a task that would exceed its job's or queue's limit.
# - No worker is reserved for GPUs that the same job is using: a finishing attempt frees all that the next one needs.
#
# Reservations are not replicated. A new leader simply makes its own.

# At most a quarter of the workers are reserved, but one is always allowed.
_WORKERS_PER_RESERVATION = 4


class FittingWorkers:
    """A selector for one tick's tasks. Workers of one shape (slots and resources) share a heap, by free slots."""

    def __init__(
        self, state: MasterState, capacity: WorkerCapacity, rule: PlacementRule, is_overdue: Callable[[JobId], bool]
    ) -> None:
        self._rule = rule
        self._state = state
        self._capacity = capacity
        self._is_overdue = is_overdue
        self._heaps: dict[tuple[WorkerShape, bool], list[tuple[int, SessionId]]] = {}
        self._milli_gpus: dict[SessionId, int] = {}  # Thousandths of a GPU allocated in this tick (scheduling pass).
        self.placed_jobs: set[JobId] = set()  # Jobs for which a wide task was placed in this tick.
        self.slots_needed: dict[JobId, int] = {}  # The most slots that each job's waiting task takes on any worker.

    def take(
        self, resources: ResourceRequest, slots_max: float, excluded: Container[SessionId]
    ) -> tuple[SessionId, int] | None:
        """Return a worker on which the task fits now in at most `slots_max` slots, and the slots it takes, or None."""
        # Save large workers for large tasks.
        for shape in sorted(self._state.assigned.shapes, key=_shape_sort_key):
            slots = slots_for(resources, shape)
            id = None
            if 0 < slots <= slots_max:
                id = self._take_of_shape(shape, slots, resources.milli_gpus, excluded)
            if id is not None:
                self._allocate(id, slots, resources.milli_gpus)
                return id, slots
        return None

    def take_for_task(
        self,
        job: JobRecord,
        stage: StageRecord,
        partition: int,
        *,
        candidates: LeastLoadedWorkers | None,
        slots_max: float,
        preferred: Sequence[SessionId] = (),
    ) -> tuple[SessionId, int] | None:
        """Return a worker that the placement rule allows for an open task, and the slots that it takes there.

        A `preferred` worker is chosen if it has room. `candidates` selects among the others if the job has no wide
        tasks. Without it, a worker may be reserved for a task that does not fit now. The result is then None.
        """
        excluded = self._rule.excluded(job, stage, partition)
        resources = task_resource_request(job, stage, partition, self._state.assigned.shapes)
        for id in preferred:
            if id not in excluded and (slots := self.take_on_worker(id, resources, slots_max)):
                return id, slots

        if candidates is not None:
            chosen = candidates.take(excluded)
            return None if chosen is None else (chosen, 1)

        choice = self.take(resources, slots_max, excluded)
        if choice is None and job.submit.job not in self.slots_needed:
            self._reserve(WideTask(job.submit.job, stage.spec.name, partition), resources, slots_max, excluded)
        return choice

    def take_on_worker(self, id: SessionId, resources: ResourceRequest, slots_max: float) -> int:
        """Place the task on this worker and return the slots it takes, or return 0 if it does not fit now."""
        capacity = self._capacity
        if id not in capacity.free or id in capacity.reserved:
            return 0
        if resources.milli_gpus and resources.milli_gpus > self._free_milli_gpus(id):
            return 0
        slots = slots_for(resources, self._state.assigned.shape_of(id))
        if not 0 < slots <= min(slots_max, capacity.slots_of[id] - capacity.free[id]):
            return 0
        self._allocate(id, slots, resources.milli_gpus)
        return slots

    def _take_of_shape(
        self, shape: WorkerShape, slots: int, milli_gpus: int, excluded: Container[SessionId]
    ) -> SessionId | None:
        heap = self._heap(shape, has_gpus=milli_gpus > 0)
        all_slots, _ = shape
        skipped = []
        chosen = None

        while heap and chosen is None:
            excess, id = heap[0]
            current_excess = self._capacity.load_of(id) - all_slots
            if id in self._capacity.reserved or current_excess >= 0 or (milli_gpus and not self._free_milli_gpus(id)):
                heappop(heap)
            elif current_excess != excess:
                heapreplace(heap, (current_excess, id))
            elif -excess < slots:
                # The remaining workers have no more free slots than this worker.
                break
            elif milli_gpus > self._free_milli_gpus(id) or id in excluded:
                skipped.append(heappop(heap))
            else:
                chosen = id

        for entry in skipped:
            heappush(heap, entry)
        return chosen

    def _heap(self, shape: WorkerShape, *, has_gpus: bool) -> list[tuple[int, SessionId]]:
        heap = self._heaps.get((shape, has_gpus))
        if heap is None:
            all_slots, _ = shape
            free = self._capacity.free.items()
            heap = [(used - all_slots, id) for id, used in free if self._state.assigned.shape_of(id) == shape]
            heapify(heap)
            self._heaps[shape, has_gpus] = heap
        return heap

    def _free_milli_gpus(self, id: SessionId) -> int:
        session = self._state.sessions.live[id]
        taken = self._state.assigned.milli_gpus.get(id, 0) + self._milli_gpus.get(id, 0)
        # An attempt of a model may be queued behind another.
        return max(0, 1000 * session.capacity.gpus - taken)

    def _allocate(self, id: SessionId, slots: int, milli_gpus: int) -> None:
        self._capacity.update(id, self._capacity.slots_of[id], self._capacity.load_of(id) + slots)
        if milli_gpus:
            self._milli_gpus[id] = self._milli_gpus.get(id, 0) + milli_gpus

    # --- reservations -------------------------------------------------------------------------------------------------

    def _reserve(
        self, task: WideTask, resources: ResourceRequest, slots_max: float, excluded: Container[SessionId]
    ) -> None:
        """Reserve the worker on which the task is likely to fit first, within the per-job and cluster limits."""
        reserved = self._capacity.reserved
        assigned = self._state.assigned
        slots_by_shape = {shape: slots_for(resources, shape) for shape in assigned.shapes}
        self.slots_needed[task.job] = max(slots_by_shape.values(), default=0)

        if self._is_overdue(task.job):
            reserved = {id: other for id, other in reserved.items() if self._is_overdue(other.job)}
        reserved_max = max(1, len(self._capacity.slots_of) // _WORKERS_PER_RESERVATION)
        if len(reserved) >= reserved_max or self._capacity.is_reserved_for(task.job):
            return

        fitting_shapes = {shape for shape, slots in slots_by_shape.items() if 0 < slots <= slots_max}
        if not fitting_shapes:
            return
        usable_workers: Iterable[SessionId] = (id for id in self._capacity.slots_of if id not in excluded)
        if resources.milli_gpus:
            usable_workers = [
                id
                for id in usable_workers
                if resources.milli_gpus <= self._free_milli_gpus(id) or not self._may_use_gpus(task.job, id)
            ]
        candidates = (id for id in usable_workers if id not in reserved and assigned.shape_of(id) in fitting_shapes)

        def shortfall(id: SessionId) -> tuple[int, int, SessionId]:
            missing_gpus = max(0, resources.milli_gpus - self._free_milli_gpus(id))
            return missing_gpus, self._capacity.load_of(id) - self._capacity.slots_of[id], id

        chosen = min(candidates, key=shortfall, default=None)
        if chosen is not None:
            self._capacity.reserved[chosen] = task

    def _may_use_gpus(self, job: JobId, id: SessionId) -> bool:
        """Return whether a job is using a worker's GPUs, or may have been allocated some in this tick."""
        # An overdue job that got no task placed in this tick may still reserve the worker. Otherwise the job that has
        # just been given the GPU could be given it again.
        if id in self._milli_gpus and (job in self.placed_jobs or not self._is_overdue(job)):
            return True
        assigned = self._state.assigned
        if id not in assigned.milli_gpus:
            return False
        attempts = assigned.by_session[id].values()
        return any(running.size.milli_gpus and running.attempt.job == job for running in attempts)

    def place_reserved(self, limits: SlotLimits) -> list[tuple[WideTask, SessionId]]:
        """Return the tasks that now fit on their reserved workers. Cancel reservations whose task cannot run."""
        placed = []
        for id, task in list(self._capacity.reserved.items()):
            resources = self._assignable_request(task, id)
            slots = 0
            if resources is not None:
                slots = slots_for(resources, self._state.assigned.shape_of(id))
            if resources is None or not slots or not limits.allows(self._state.jobs[task.job], slots):
                del self._capacity.reserved[id]
                continue
            free_slots = self._capacity.slots_of[id] - self._capacity.load_of(id)
            if slots <= free_slots and resources.milli_gpus <= self._free_milli_gpus(id):
                del self._capacity.reserved[id]
                self._allocate(id, slots, resources.milli_gpus)
                limits.just_allocated.add(self._state.jobs[task.job].submit, slots)
                placed.append((task, id))
                self.placed_jobs.add(task.job)
        return placed

    def _assignable_request(self, task: WideTask, id: SessionId) -> ResourceRequest | None:
        """Return a task's resource request, or None if the task cannot be assigned to this worker now."""
        job = self._state.started.get(task.job)
        if job is None:
            return None
        stages = job.open_stages()
        stage = next((stage for stage in stages if stage.spec.name == task.stage), None)
        if stage is None or not stage.awaits_slot(task.partition):
            return None
        # Otherwise the job's own model would wait for this whole task, although its input is ready.
        if stages[0].index.is_gpu_model and stages[0] is not stage:
            return None
        if id in self._rule.excluded(job, stage, task.partition):
            return None
        return task_resource_request(job, stage, task.partition, self._state.assigned.shapes)


def _shape_sort_key(shape: WorkerShape) -> tuple[int, int, int, int]:
    slots, capacity = shape
    return capacity.gpus, capacity.memory_bytes, capacity.milli_cpus, slots
