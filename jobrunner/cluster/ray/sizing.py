"""The number and size of workers that fit the free CPUs of a Ray cluster.

Masters reserve a fraction of a CPU each, which would leave a whole CPU unused on each of their nodes. Where CPUs are
short, the workers therefore reserve slightly less than one CPU for each slot.
"""

from collections.abc import Sequence

import msgspec

WORKERS_MAX = 64
SLOTS_MAX = 1024
_SHARED_MILLI_CPUS_MAX = 500  # If the masters together reserve more than this, they keep the rest.


class WorkerSizing(msgspec.Struct, frozen=True):
    """`milli_cpus` is what each worker reserves in Ray."""

    workers: int
    slots: int
    milli_cpus: int


def fit_workers(
    free: Sequence[float], masters_milli_cpus: int, *, workers: int | None, slots: int | None
) -> WorkerSizing:
    """Choose the sizes that are None so that the workers use the free CPUs of the nodes, with at least one slot.

    `masters_milli_cpus` is the total for all masters, any of which may be placed on any node.
    """
    shared = min(masters_milli_cpus, _SHARED_MILLI_CPUS_MAX)

    def count(size: int, reserved: int = masters_milli_cpus - shared) -> list[int]:
        """Return how many workers of this size each node holds, besides `reserved` milli-CPUs."""
        return [max(0, round(cpus * 1000) - reserved) // (size * 1000) for cpus in free]

    def used_cpus(size: int) -> int:
        """Return the CPUs that one worker of this size on each node would use."""
        nodes = [capacity for capacity in count(size) if capacity]
        return size * len(nodes)

    if slots is None:
        largest = min(SLOTS_MAX, int(max(free, default=0)))
        sizes = range(largest, 0, -1)
        if workers is None:
            slots = max(filter(used_cpus, sizes), key=used_cpus, default=1)
        else:
            slots = next((size for size in sizes if sum(count(size)) >= workers), 1)
    capacity = sum(count(slots))
    if not workers:
        workers = max(1, min(WORKERS_MAX, capacity))
    milli_cpus = slots * 1000
    if sum(count(slots, masters_milli_cpus)) < workers <= capacity:  # They fit only if they share with the masters.
        milli_cpus -= shared
    return WorkerSizing(workers, slots, milli_cpus)
