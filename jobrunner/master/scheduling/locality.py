"""Data locality: a task prefers the worker that stores most of its input, if that worker has a free slot.

- A map in a later step reads the output of one task, which is stored on one worker.
- A reduce reads part of every map output. Workers usually hold similar shares, in which case any worker will do.
- A map that reads the job's input prefers the hosts of its split (see `DataLocalMaps`).
"""

from collections.abc import Container, Iterable, Iterator
from heapq import heapify, heappop, heapreplace

from jobrunner.master.apply.access import allows, later_requirements_may_differ, same_requirement_until
from jobrunner.master.apply.map_locality import host_keys_of
from jobrunner.master.scheduling.capacity import (
    FittingWorkers,
    LeastLoadedWorkers,
    WorkerCapacity,
)
from jobrunner.master.scheduling.placement_rule import is_retry
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import slots_for, task_resource_request
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.client import EdgeKind
from jobrunner.protocol.locations import SplitLocations, host_keys
from jobrunner.support.ids import JobId, SessionId, StageName
from jobrunner.support.spec.plan_values import DataHost

# Locality is ignored above this many outputs, which are widely spread and expensive to scan.
_OUTPUTS_MAX = 10_000

# A task that reads one stored output of at least this size waits for a slot on the worker that has it, until another
# slot has been idle for _WAIT_S. Source: Zaharia et al., Delay Scheduling, EuroSys 2010.
_LARGE_OUTPUT_BYTES = 1 << 18
_WAIT_S = 3.0

_Sources = tuple[JobId, tuple[StageName, ...]]  # The stages that shuffle into a task.


class InputLocator:
    """A leader-local cache of where task inputs are stored."""

    def __init__(self) -> None:
        self._holders: dict[_Sources, tuple[int, SessionId]] = {}  # (sum of the sources' versions, nearest worker)
        self._hosts = HostDirectory()
        self._idle_since: dict[tuple[JobId, StageName], float] = {}  # Since when a stage has left a slot idle.

    def hosts(self, state: MasterState) -> "HostDirectory":
        self._hosts.refresh(state)
        return self._hosts

    def nearest(self, job: JobRecord, stage: StageRecord, partition: int) -> SessionId:
        """Return the worker that stores more than half of a task's input, or 0. The worker may no longer be live."""
        inputs = [edge for edge in job.inputs_of(stage, partition) if edge.kind != EdgeKind.BROADCAST]
        sources = [edge.source for edge in inputs]
        if not inputs:
            return SessionId(0)
        if inputs[0].kind == EdgeKind.ONE_TO_ONE:
            started = (source for source in sources if partition < len(source.owner))
            outputs = [(source.bytes[partition], source.owner[partition]) for source in started]
            _, owner = max(outputs, default=(0, 0))
            return SessionId(owner)
        key = job.submit.job, tuple(source.spec.name for source in sources)
        cached_version, holder = self._holders.get(key, (-1, SessionId(0)))
        current_version = sum(source.version for source in sources)
        if cached_version != current_version:
            holder = _worker_with_most_output(sources)
            self._holders[key] = current_version, holder
        return holder

    def should_wait(self, state: MasterState, job: JobRecord, stage: StageRecord, partition: int, now: float) -> bool:
        """Return whether a task should run only on its `nearest` worker, because its input would have to be sent."""
        inlet = stage.index.inlet
        # An expensive function takes much longer than the transfer of its input.
        if inlet is None or stage.spec.is_expensive or not self.hosts(state).has_several:
            return False
        if now - self._idle_since.get((job.submit.job, stage.spec.name), now) >= _WAIT_S:
            return False

        producer = job.stages[inlet.producer]
        holder = state.sessions.live.get(SessionId(producer.owner[partition]))
        if holder is None or state.sessions.is_draining(holder) or producer.bytes[partition] < _LARGE_OUTPUT_BYTES:
            return False
        return slots_for(stage.spec.resources, (holder.slots, holder.capacity)) > 0

    def note_idle_slots(self, stages: Iterable[tuple[JobId, StageName]], now: float) -> None:
        """Record the stages whose waiting tasks have left a slot idle in this tick."""
        self._idle_since = {stage: self._idle_since.get(stage, now) for stage in stages}

    def keep_only(self, jobs: Container[JobId]) -> None:
        self._holders = {key: holder for key, holder in self._holders.items() if key[0] in jobs}
        self._hosts.keep_only(jobs)


def _worker_with_most_output(sources: list[StageRecord]) -> SessionId:
    """Return the worker that stores more than half of the bytes of these stages' output, or 0."""
    bytes_by_owner: dict[int, int] = {}
    if sum(len(source.owner) for source in sources) <= _OUTPUTS_MAX:
        for source in sources:
            for owner, size in zip(source.owner, source.bytes, strict=True):
                bytes_by_owner[owner] = bytes_by_owner.get(owner, 0) + size
    largest = max(bytes_by_owner, key=lambda owner: (bytes_by_owner[owner], owner), default=0)
    if largest and 2 * bytes_by_owner[largest] > sum(bytes_by_owner.values()):
        return SessionId(largest)
    return SessionId(0)


# Once the scheduler has picked a job whose input splits have locations, a map and a worker are chosen as follows:
#
# 1. Previously failed maps go first, so that a buggy job fails early.
# 2. A worker with a free slot gets a map whose input is stored on its host.
# 3. Otherwise the least loaded worker gets the next map.
#
# A map is never assigned to a worker that cannot access its input (see apply/access.py).
#
# Only the next WINDOW open maps are considered, which bounds the cost of a tick and the growth of the task table.
# Source: Dean and Ghemawat, MapReduce, OSDI 2004, section 3.4.

WINDOW = 4_096

# The window is rebuilt once the reopened maps amount to 1/64 of its size.
_REBUILD_DIVISOR = 64

# Maps skipped per job and tick because they cannot run on any worker with capacity.
_SKIPPED_MAX = 256

PlacedMap = tuple[int, SessionId, int]  # The partition, its worker, and the slots that it takes there.


class MapWindow:
    """A stage's next open maps by host, in reverse order. Some may have been assigned since."""

    def __init__(self, stage: StageRecord, locations: SplitLocations) -> None:
        self._stage = stage
        self._started = stage.started - stage.speculative_started
        self._open_count = stage.open_count
        self.by_host: dict[DataHost, list[int]] = {}
        self.by_worker: dict[SessionId, list[list[int]]] | None = None  # The lists of `by_host`, or None if stale.
        for partition in reversed(stage.next_open(WINDOW)):
            for host in locations.of(partition):
                self.by_host.setdefault(host, []).append(partition)

    def is_current(self, stage: StageRecord) -> bool:
        started = stage.started - stage.speculative_started - self._started
        reopened = stage.open_count - (self._open_count - started)
        has_reopened = reopened * _REBUILD_DIVISOR >= min(WINDOW, stage.open_count)
        return stage is self._stage and started < WINDOW // 2 and not has_reopened


class HostDirectory:
    """A leader-local index of the workers and open maps on each host."""

    def __init__(self) -> None:
        self.has_several = False  # The live workers are on more than one host.
        self._version = -1
        self._keys: dict[SessionId, list[str]] = {}
        self._workers: dict[str, list[SessionId]] = {}  # By normalized host name or address.
        self._windows: dict[tuple[JobId, StageName], MapWindow] = {}

    def refresh(self, state: MasterState) -> None:
        """Refresh the index if sessions have started or ended."""
        if self._version == state.assigned.sessions_version:
            return
        self._version = state.assigned.sessions_version
        self.has_several = len({session.place.machine for session in state.sessions.live.values()}) > 1
        self._workers = {}
        self._keys = {id: self._keys.get(id) or host_keys_of(session) for id, session in state.sessions.live.items()}
        for id, keys in self._keys.items():
            for key in keys:
                self._workers.setdefault(key, []).append(id)
        for window in self._windows.values():
            window.by_worker = None

    def workers_on(self, host: DataHost) -> list[SessionId]:
        return sorted({id for key in host_keys(host.name, host.address) for id in self._workers.get(key, ())})

    def maps_by_worker(
        self, job: JobRecord, stage: StageRecord, locations: SplitLocations
    ) -> dict[SessionId, list[list[int]]]:
        """Return the open maps whose input is local to each worker, as one list per matching host."""
        window = self._windows.get((job.submit.job, stage.spec.name))
        if window is None or not window.is_current(stage):
            window = self._windows[job.submit.job, stage.spec.name] = MapWindow(stage, locations)
        if window.by_worker is None:
            window.by_worker = {}
            for host, partitions in window.by_host.items():
                for id in self.workers_on(host):
                    window.by_worker.setdefault(id, []).append(partitions)
        return window.by_worker

    def keep_only(self, jobs: Container[JobId]) -> None:
        self._windows = {key: window for key, window in self._windows.items() if key[0] in jobs}


class DataLocalMaps:
    """Map placement for one job during one tick."""

    def __init__(
        self,
        state: MasterState,
        job: JobRecord,
        stage: StageRecord,
        hosts: HostDirectory,
        capacity: WorkerCapacity,
        fitting: FittingWorkers,
    ) -> None:
        self._state = state
        self._job = job
        self._hosts = hosts
        self._fitting = fitting  # Finds and claims room on a worker for a task's resource request.
        self._placed: set[int] = set()
        self._stage = stage
        self._locations = state.blobs.locations(stage.spec.locations)
        self._maps_by_worker = hosts.maps_by_worker(job, stage, self._locations)
        self._free_workers = [  # A heap, ordered by attempts minus slots.
            (capacity.free[id] - capacity.slots_of[id], id) for id in self._maps_by_worker.keys() & capacity.free.keys()
        ]
        heapify(self._free_workers)
        self._retries = sorted(filter(self._is_open, stage.faults), reverse=True)[-_SKIPPED_MAX:]
        self._later_maps = self._open_maps_in_order()
        self._next_map = next(self._later_maps, None)
        self._skipped = 0
        self._blocked = range(0)  # Maps that are excluded from all workers with capacity.

    @property
    def is_exhausted(self) -> bool:
        return len(self._placed) >= self._stage.open_count

    def take(self, candidates: LeastLoadedWorkers | None, slots_max: float) -> PlacedMap | None:
        """Place one more map, using at most `slots_max` slots. Return None if there is no capacity.

        `candidates` picks workers for one-slot tasks. It is None if tasks may need several slots or a GPU (wide tasks).
        """
        placement = None
        while self._retries and placement is None:
            placement = self._take_task(self._retries.pop(), candidates, slots_max)
        placement = placement or self._take_local(slots_max) or self._take_next(candidates, slots_max)
        if placement is not None:
            partition, _, _ = placement
            self._placed.add(partition)
        return placement

    def _is_open(self, partition: int) -> bool:
        return partition not in self._placed and self._stage.awaits_slot(partition)

    def _open_maps_in_order(self) -> Iterator[int]:
        count = 0
        while batch := self._stage.next_open(2 * count + 1)[count:]:
            count += len(batch)
            yield from batch

    def _local_map(self, id: SessionId) -> int | None:
        """Return the next map whose input is stored on a worker's host."""
        for partitions in self._maps_by_worker.get(id, ()):
            while partitions:
                if self._is_open(partitions[-1]) and not is_retry(self._job, self._stage, partitions[-1]):
                    if allows(self._job, self._stage, partitions[-1], id):
                        return partitions[-1]
                    # Another worker on the same host may have access.
                    break
                # If its placement is never applied, `_take_next` still finds the map.
                partitions.pop()
        return None

    def _take_local(self, slots_max: float) -> PlacedMap | None:
        """Place a data-local map on the least loaded worker that has one."""
        while self._free_workers:
            excess, id = self._free_workers[0]
            partition = self._local_map(id)
            if partition is not None:
                resources = task_resource_request(self._job, self._stage, partition, self._state.assigned.shapes)
                if slots := self._fitting.take_on_worker(id, resources, slots_max):
                    heapreplace(self._free_workers, (excess + slots, id))
                    return partition, id, slots
            heappop(self._free_workers)
        return None

    def _take_next(self, candidates: LeastLoadedWorkers | None, slots_max: float) -> PlacedMap | None:
        while (partition := self._next_map) is not None and self._skipped < _SKIPPED_MAX:
            if partition in self._blocked:
                self._skipped += 1
            elif partition not in self._placed:
                placement = self._take_task(partition, candidates, slots_max)
                # `memory` has the tasks whose memory request was raised after they ran out of memory.
                is_unrestricted = not (is_retry(self._job, self._stage, partition) or partition in self._stage.memory)
                if placement and candidates is not None and is_unrestricted:
                    _, worker, _ = placement
                    local_map = self._local_map(worker)
                    if local_map is not None:
                        # Queue a data-local map at that worker instead.
                        return local_map, worker, 1

                if placement or (candidates is not None and not candidates):
                    return placement
                if is_unrestricted:
                    if not later_requirements_may_differ(self._job, self._stage, partition):
                        return None
                    self._blocked = range(partition, same_requirement_until(self._job, self._stage, partition))
                self._skipped += 1

            self._next_map = next(self._later_maps, None)
        return None

    def _take_task(self, partition: int, candidates: LeastLoadedWorkers | None, slots_max: float) -> PlacedMap | None:
        """Find a worker for this map, preferring its hosts."""
        local_workers = [id for host in self._locations.of(partition) for id in self._hosts.workers_on(host)]
        choice = self._fitting.take_for_task(
            self._job, self._stage, partition, candidates=candidates, slots_max=slots_max, preferred=local_workers
        )
        if choice is None:
            return None
        return partition, *choice
