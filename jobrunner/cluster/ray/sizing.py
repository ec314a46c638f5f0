"""The number and size of workers that fit the free CPUs of a Ray cluster.

Masters reserve a fraction of a CPU each, which would leave a whole CPU unused on each of their nodes. Where CPUs are
short, the workers therefore reserve slightly less than one CPU for each slot.
"""

from collections.abc import Sequence

import msgspec

WORKERS_MAX = 64
SLOTS_MAX = 1024
_SHARED_MILLI_CPUS_MAX = 500  # If the masters are configured to reserve more than this, they keep the rest.


class Size(msgspec.Struct, frozen=True):
    """`milli_cpus` is what each worker reserves in Ray."""

    workers: int
    slots: int
    milli_cpus: int


def fit_workers(free: Sequence[float], masters_milli_cpus: int, *, workers: int | None, slots: int | None) -> Size:
    """Choose the sizes that are None so that the workers use the free CPUs of the nodes, with at least one slot.

    `masters_milli_cpus` is the total for all masters, any of which may be placed on any node.
    """
    shared = min(masters_milli_cpus, _SHARED_MILLI_CPUS_MAX)

    def count(size: int, reserved: int = masters_milli_cpus - shared) -> list[int]:
        """Return how many workers of this size each node holds, besides `reserved` milli-CPUs."""
        return [max(0, round(cpus * 1000) - reserved) // (size * 1000) for cpus in free]

    if slots is None:
        sizes = range(min(SLOTS_MAX, int(max(free, default=0))), 0, -1)
        if workers is None:  # The size that uses the most CPUs with one worker on each node.
            slots = max(sizes, key=lambda size: size * sum(map(bool, count(size))), default=1)
            slots = slots if any(count(slots)) else 1
        else:
            slots = next((size for size in sizes if sum(count(size)) >= workers), 1)
    workers = workers or max(1, min(WORKERS_MAX, sum(count(slots))))
    is_tight = sum(count(slots, masters_milli_cpus)) < workers <= sum(count(slots))
    return Size(workers, slots, slots * 1000 - (shared if is_tight else 0))
