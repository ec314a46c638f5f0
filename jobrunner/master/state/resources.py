"""Resource accounting: the slots, memory and GPUs that a task takes on a worker.

A slot is an equal share of a worker's CPUs and memory. A task that needs more than one share takes several slots, so
masters and workers only have to count slots and GPUs.

An elastic worker is different: an external scheduler has reserved each of its slots for one task with a given request.

An attempt that runs out of memory is retried with twice as much, up to the memory of the largest worker. Only a failure
at that size counts as a task failure. Once two tasks of a stage have needed more, its other tasks start with that much.

All functions are deterministic, because every master must reach the same state.
"""

from collections import Counter
from collections.abc import Iterable
from operator import attrgetter

from msgspec.structs import astuple, replace

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, StageRecord
from jobrunner.protocol.values import AttemptSize, Capacity, ResourceRequest

WorkerShape = tuple[int, Capacity]  # The *shape* of a worker: its slot count and total capacity.
DEFAULT_REQUEST = ResourceRequest()
ONE_SLOT = AttemptSize()
_SIZES_NAMED_MAX = 3  # Maximum number of worker sizes listed in a message.


class WholeWorker(ResourceRequest, frozen=True):
    """The request of a task that takes all slots of its worker, because workers were lost while it ran."""


def plain_request(resources: ResourceRequest) -> ResourceRequest:
    """Return the same resources, without any claim to a whole worker."""
    return ResourceRequest(*astuple(resources))


def slots_for(resources: ResourceRequest, shape: WorkerShape) -> int:
    """Return the slots that a task takes on a worker of this shape, or 0 if it does not fit."""
    slots, capacity = shape
    if capacity.reserved is not None and astuple(resources) != astuple(capacity.reserved.request):
        return 0
    task_slots = max(
        1,
        _slots_needed(resources.milli_cpus, capacity.milli_cpus, slots),
        _slots_needed(resources.memory_bytes, capacity.memory_bytes, slots),
    )
    if task_slots > slots or resources.milli_gpus > 1000 * capacity.gpus:
        return 0
    if isinstance(resources, WholeWorker):
        return slots
    return task_slots


def _slots_needed(needed: int, available: int, slots: int) -> int:
    """Return how many of `slots` equal shares of `available` it takes to cover `needed`."""
    if not available:
        return 0
    return -(-needed * slots // available)  # Division that rounds up.


def fits_any(resources: ResourceRequest, shapes: Iterable[WorkerShape]) -> bool:
    return any(slots_for(resources, shape) for shape in shapes)


def needs_extra_resources(job: JobRecord, shapes: Iterable[WorkerShape]) -> bool:
    """Return whether any of the job's tasks may need several slots or a GPU on workers of these shapes."""
    for resources in job.requests():
        if resources.milli_gpus or any(slots_for(resources, shape) != 1 for shape in shapes):
            return True
    interrupted = ((job.stages[name], task) for name in job.losses if name in job.stages for task in job.losses[name])
    return bool(job.enlarged_stages) or any(job.runs_alone(stage, task) for stage, task in interrupted)


def task_resource_request(
    job: JobRecord, stage: StageRecord, partition: int, shapes: Iterable[WorkerShape]
) -> ResourceRequest:
    """Return a task's resource request, given the shapes of all live workers."""
    if stage.spec.kind in COMMIT_KINDS:
        return DEFAULT_REQUEST
    resources = _stage_request(job, stage, shapes, task_bytes=stage.memory.get(partition, 0))
    if job.losses and job.runs_alone(stage, partition):
        return WholeWorker(*astuple(resources))
    return resources


def _stage_request(
    job: JobRecord, stage: StageRecord, shapes: Iterable[WorkerShape], *, task_bytes: int = 0
) -> ResourceRequest:
    """Return the request of a stage's tasks. `task_bytes` is the increased memory of one that has run out."""
    resources = stage.spec.resources
    if not stage.has_increased_memory:
        return resources

    # If some workers lack access, a task that has not run out of memory must remain free to use the small ones.
    largest_bytes = largest_memory(shapes, resources)
    learned_bytes = stage.learned_memory_bytes
    if job.exclusions.has_any and largest_bytes:
        learned_bytes = min(learned_bytes, *(capacity.memory_bytes for _, capacity in shapes))

    increased_bytes = max(task_bytes, learned_bytes)
    possible_bytes = min(increased_bytes, largest_bytes or increased_bytes)
    return replace(resources, memory_bytes=max(resources.memory_bytes, possible_bytes))


def count_requests(job: JobRecord, stage: StageRecord, shapes: Iterable[WorkerShape]) -> Counter[ResourceRequest]:
    """Count the ready tasks of a stage by their resource requests. Copies request nothing."""
    counts = Counter[ResourceRequest]()
    total = stage.ready_count - sum(map(stage.is_ready, stage.moving))
    for partition in stage.memory:
        if stage.awaits_slot(partition):
            resources = task_resource_request(job, stage, partition, shapes)
            counts[plain_request(resources)] += 1
    if ordinary_count := total - counts.total():
        counts[_stage_request(job, stage, shapes)] += ordinary_count
    return counts


def has_fitting_task(job: JobRecord, stages: Iterable[StageRecord], shapes: Iterable[WorkerShape]) -> bool:
    """Return whether a worker of one of these shapes could run an open task of these stages."""
    for stage in stages:
        requests: Iterable[ResourceRequest] = (stage.spec.resources,)
        if stage.has_increased_memory or stage.moving:
            requests = count_requests(job, stage, shapes)
        if any(fits_any(resources, shapes) for resources in requests):
            return True
    return False


def largest_memory(shapes: Iterable[WorkerShape], resources: ResourceRequest) -> int:
    """Return the memory of the largest worker that satisfies this request, or 0 if that worker is elastic."""
    fitting = (shape for shape in shapes if slots_for(resources, shape))
    return max((capacity.memory_bytes for _, capacity in fitting), default=0)


def attempt_size_on(resources: ResourceRequest, session: WorkerSession) -> AttemptSize | None:
    """Return the resources that an attempt takes on this worker, or None if it does not fit."""
    if resources == DEFAULT_REQUEST and session.capacity.reserved is None:
        return ONE_SLOT
    task_slots = slots_for(resources, (session.slots, session.capacity))
    if not task_slots:
        return None
    # Having a worker to itself does not raise the memory limit.
    requested_slots = slots_for(plain_request(resources), (session.slots, session.capacity))
    return AttemptSize(task_slots, resources.memory_bytes or _memory_of(requested_slots, session), resources.milli_gpus)


def copy_size_on(session: WorkerSession) -> AttemptSize:
    """Return the size of an attempt that only copies finished output. It runs beside the tasks in the slots."""
    return AttemptSize(slots=0, memory_bytes=_memory_of(1, session))


def _memory_of(slots: int, session: WorkerSession) -> int:
    if session.capacity.reserved is not None:
        return session.capacity.reserved.memory_bytes
    if not session.slots:
        return 0
    return session.capacity.memory_bytes * slots // session.slots


def grow_memory(
    stage: StageRecord, running: AssignedAttempt, session: WorkerSession, shapes: Iterable[WorkerShape]
) -> bool:
    """Double the memory for a task's next attempt. Return False if no worker has more."""
    previous_bytes = running.size.memory_bytes or _memory_of(running.size.slots, session)
    increased_bytes = 2 * previous_bytes
    bytes_max = largest_memory(shapes, stage.spec.resources)
    if session.capacity.reserved is not None:
        bytes_max = session.capacity.reserved.retry_bytes_max
        increased_bytes = min(increased_bytes, bytes_max)
    if not stage.needs_slot(running.attempt.partition) or not previous_bytes or bytes_max <= previous_bytes:
        return False
    partition = running.attempt.partition
    stage.memory[partition] = increased_bytes

    largest = stage.largest_requests
    largest[partition] = max(largest.get(partition, 0), min(increased_bytes, bytes_max))
    if len(largest) > 2:
        del largest[min(largest, key=largest.__getitem__)]
    return True


def describe_workers(shapes: Iterable[WorkerShape]) -> str:
    sizes = {ResourceRequest(total.milli_cpus, total.memory_bytes, 1000 * total.gpus): None for _, total in shapes}
    by_size = attrgetter("memory_bytes", "milli_cpus", "milli_gpus")
    descriptions = [str(size) for size in sorted(sizes, key=by_size, reverse=True)[:_SIZES_NAMED_MAX]]
    return f"the workers have {'; '.join(descriptions)}"
