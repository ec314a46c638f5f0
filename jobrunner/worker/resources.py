"""What a worker has: processors, memory and GPUs. Workers of one cluster on one host divide them."""

import os
import re
import signal
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from jobrunner.errors import SpecError
from jobrunner.ids import Token
from jobrunner.protocol.values import Capacity
from jobrunner.spec.settings import Settings
from jobrunner.system import machine_bytes, private_bytes, processors, recent_children

# --- gpus ------------------------------------------------------------------------------------------------------------
# The GPUs of a worker, by their names in CUDA_VISIBLE_DEVICES.

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
NO_GPUS = "none"
_NAME = re.compile(r"[\w./-]+")
_DEVICE = re.compile(r"nvidia(\d+)")


def find_gpus(setting: str, environ: Mapping[str, str] | None = None, devices: str = "/dev") -> tuple[str, ...]:
    """Return the GPUs of this host. `setting` names them, or says "none"; with "" they are looked for.

    CUDA_VISIBLE_DEVICES comes first, as for every other program. Without it, the devices of the NVIDIA driver count.
    Raises SpecError for a setting that names no devices.
    """
    environ = os.environ if environ is None else environ
    if setting == NO_GPUS:
        return ()
    if setting or VISIBLE_GPUS in environ:
        names = [name.strip() for name in (setting or environ[VISIBLE_GPUS]).split(",")]
        if setting and (len(set(names)) < len(names) or not all(map(_NAME.fullmatch, names))):
            raise SpecError(f"worker.gpus: found {setting!r}, allowed: names such as 0,1 or GPU-3f..., or none")
        known: list[str] = []
        for name in names:  # CUDA ignores everything behind the first wrong name.
            if not _NAME.fullmatch(name) or name == "-1" or name in known:
                break
            known.append(name)
        return tuple(known)
    try:
        numbers = [int(match[1]) for name in os.listdir(devices) if (match := _DEVICE.fullmatch(name))]
    except OSError:
        return ()
    return tuple(map(str, sorted(numbers)))


def gpus_of_worker(gpus: tuple[str, ...], number: int, workers: int) -> tuple[str, ...]:
    """Return the part of this host's GPUs that worker `number` of `workers` on this host gets."""
    return gpus[number % workers :: workers] if workers > 1 else gpus


# --- memory ----------------------------------------------------------------------------------------------------------
# Limits the memory of attempts.
#
#     agent, at each tick: a slot and its children are above the limit ─► WarnChild ─► slot
#                          still above after a second, or above twice the limit ─► the slot is killed
#     slot, when warned:   returns freed memory to the system; if it is still above the limit, raises MemoryError
#
# The slot is warned first because its MemoryError tells the user the traceback and the record.
# Mapped block files do not count: the system can drop them. Pages that a slot shares with its fork server do count.

MEMORY_SIGNAL = signal.SIGUSR2
GRACE_S = 1.0  # From the warning to the kill, so that the slot can report its error.
_SHARE = 0.75  # Of the machine's memory, for attempts. Masters, agents and the page cache need the rest.


class Watched(msgspec.Struct, frozen=True):
    """A running attempt. `limit` is in bytes, 0 for none. `pid` is None while it is not known."""

    slot: int
    token: Token
    pid: int | None
    limit: int


class MemoryWatch:
    """Finds attempts above their limit, and remembers which were warned."""

    def __init__(self) -> None:
        self._warned: dict[Token, float] = {}  # Time of the first warning, in monotonic seconds.

    def look(self, running: Iterable[Watched], now: float) -> Iterator[tuple[Watched, int | None]]:
        """Give out the attempts above their limit. Call this at each tick.

        With None, the attempt must be warned, perhaps again. With its size in bytes, it must be killed.
        """
        before, self._warned = self._warned, {}
        for watched in running:
            size = tree_bytes(watched.pid) if watched.pid and watched.limit else 0
            if size <= watched.limit:
                continue
            warned = self._warned[watched.token] = before.get(watched.token, now)
            late = size >= 2 * watched.limit or now - warned >= GRACE_S
            yield watched, size if late else None


def memory_message(size: int, limit: int) -> str:
    """Return the error message for the user."""
    return (
        f"the attempt has {size / (1 << 20):,.0f} MiB of memory, more than it may have: {limit} bytes "
        "(attempt.memory_bytes, or the slot's share of worker.memory_bytes)"
    )


def memory_share(worker_bytes: int, *, slots: int) -> int:
    """Return the limit of each slot in bytes, or 0 if the size of the machine's memory is not known."""
    if worker_bytes:
        return worker_bytes // slots
    return int(machine_bytes() * _SHARE) // max(slots, processors())  # Other workers may run on this machine.


def tree_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants, or 0 if it is gone or not known."""
    return private_bytes(pid) + sum(map(tree_bytes, recent_children(pid)))


# --- capacity --------------------------------------------------------------------------------------------------------


def worker_capacity(
    settings: Settings, *, slots: int, number: int = 0, workers: int = 1, has_reservation: bool = False
) -> tuple[Capacity, tuple[str, ...]]:
    """Return the capacity of worker `number` of `workers` on this host, and the names of its GPUs.

    `has_reservation`: somebody else, such as Ray, has reserved one processor for each slot. Raises SpecError.
    """
    gpus = gpus_of_worker(find_gpus(settings.worker.gpus), number, workers)
    milli_cpus = 1_000 * slots if has_reservation else 1_000 * processors() // workers
    return Capacity(milli_cpus, memory_share(settings.worker.memory_bytes, slots=slots) * slots, len(gpus)), gpus
