"""What a worker has: processors, memory and GPUs. Workers of one cluster on one host divide them."""

from jobrunner.protocol.values import Capacity
from jobrunner.spec.settings import Settings
from jobrunner.system import processors
from jobrunner.worker.gpus import find_gpus, gpus_of_worker
from jobrunner.worker.memory import memory_share


def worker_capacity(
    settings: Settings, *, slots: int, number: int = 0, workers: int = 1, has_reservation: bool = False
) -> tuple[Capacity, tuple[str, ...]]:
    """Return the capacity of worker `number` of `workers` on this host, and the names of its GPUs.

    `has_reservation`: somebody else, such as Ray, has reserved one processor for each slot. Raises SpecError.
    """
    gpus = gpus_of_worker(find_gpus(settings.worker.gpus), number, workers)
    milli_cpus = 1_000 * slots if has_reservation else 1_000 * processors() // workers
    return Capacity(milli_cpus, memory_share(settings.worker.memory_bytes, slots=slots) * slots, len(gpus)), gpus
