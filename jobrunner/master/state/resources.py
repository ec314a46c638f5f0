"""Tells what a task takes of a worker: slots, memory and GPUs.

A slot is a share of its worker: the worker's processors and memory, divided by its slots. A task that needs more than
one share takes several slots. So masters and workers need to count only slots and GPUs.

An attempt that ended for want of memory is tried again with twice as much, at most with all that the largest worker
has. Only then it counts as a failure of the task.

All functions follow from their arguments, because every master must reach the same state.
"""

from collections.abc import Iterable

from msgspec.structs import astuple, replace

from jobrunner.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, Stage
from jobrunner.protocol.values import AttemptSize, Capacity, ResourceRequest

WorkerShape = tuple[int, Capacity]  # Slots, and what they have together.
DEFAULT_REQUEST = ResourceRequest()
ONE_SLOT = AttemptSize()
_NAMED_MAX = 3  # Sizes of workers that a message names.


class WholeWorker(ResourceRequest, frozen=True):
    """The needs of a task that must run alone: it takes all slots of any worker that it fits."""


def slots_for(needs: ResourceRequest, shape: WorkerShape) -> int:
    """Return the slots that a task takes at a worker of this shape, or 0 if it does not fit."""
    slots, capacity = shape
    taken = max(
        1,
        _share(needs.milli_cpus, capacity.milli_cpus, slots),
        _share(needs.memory_bytes, capacity.memory_bytes, slots),
    )
    if taken > slots or needs.gpus > capacity.gpus:
        return 0
    return slots if isinstance(needs, WholeWorker) else taken


def _share(needed: int, available: int, slots: int) -> int:
    return -(-needed * slots // available) if available else 0


def fits_any(needs: ResourceRequest, shapes: Iterable[WorkerShape]) -> bool:
    """Return whether a worker of one of these shapes is large enough for a task."""
    return needs == DEFAULT_REQUEST or any(slots_for(needs, shape) for shape in shapes)


def needs_more(job: JobRecord, shapes: Iterable[WorkerShape]) -> bool:
    """Return whether some task of the job may need more than one slot, or a GPU. `shapes` are those of live workers."""
    needs = job.submit.needs
    if needs != DEFAULT_REQUEST and (needs.gpus or any(slots_for(needs, shape) != 1 for shape in shapes)):
        return True
    return any(
        stage.memory or any(job.runs_alone(stage, partition) for partition in job.losses.get(name, ()))
        for name, stage in job.stages.items()
    )


def task_resource_request(
    job: JobRecord, stage: Stage, partition: int, shapes: Iterable[WorkerShape]
) -> ResourceRequest:
    """Return what a task needs. `shapes` are those of all live workers."""
    if stage.spec.kind in COMMIT_KINDS:
        return DEFAULT_REQUEST
    needs, grown = job.submit.needs, stage.memory.get(partition, 0)
    if grown:
        needs = replace(needs, memory_bytes=max(needs.memory_bytes, min(grown, largest_memory(shapes, needs))))
    return WholeWorker(*astuple(needs)) if job.losses and job.runs_alone(stage, partition) else needs


def largest_memory(shapes: Iterable[WorkerShape], needs: ResourceRequest) -> int:
    """Return the memory of the largest worker that a task with these needs may have alone."""
    return max((shape[1].memory_bytes for shape in shapes if slots_for(needs, shape)), default=0)


def size_at(needs: ResourceRequest, session: WorkerSession) -> AttemptSize | None:
    """Return what an attempt takes of this worker, or None if it does not fit."""
    if needs == DEFAULT_REQUEST:
        return ONE_SLOT
    taken = slots_for(needs, (session.slots, session.capacity))
    if not taken:
        return None
    own = slots_for(
        ResourceRequest(*astuple(needs)), (session.slots, session.capacity)
    )  # Running alone gives no more memory.
    return AttemptSize(taken, needs.memory_bytes or _memory_of(own, session), needs.gpus)


def _memory_of(slots: int, session: WorkerSession) -> int:
    return session.capacity.memory_bytes * slots // session.slots if session.slots else 0


def grow_memory(
    job: JobRecord, stage: Stage, running: AssignedAttempt, session: WorkerSession, shapes: Iterable[WorkerShape]
) -> bool:
    """Let the next attempt of a task have twice the memory. Return False if no worker can give it more."""
    had = running.size.memory_bytes or _memory_of(running.size.slots, session)
    if running.kind in COMMIT_KINDS or not had or largest_memory(shapes, job.submit.needs) <= had:
        return False
    stage.memory[running.attempt.partition] = 2 * had
    return True


def describe_workers(shapes: Iterable[WorkerShape]) -> str:
    """Say what the largest workers have."""
    sizes = {ResourceRequest(one.milli_cpus, one.memory_bytes, one.gpus): None for _, one in shapes}
    texts = [str(size) for size in sorted(sizes, key=_order_of, reverse=True)[:_NAMED_MAX]]
    return f"the workers have {'; '.join(texts)}"


def _order_of(needs: ResourceRequest) -> tuple[int, int, int]:
    return needs.memory_bytes, needs.milli_cpus, needs.gpus
