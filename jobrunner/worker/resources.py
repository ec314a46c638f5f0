"""Worker resources: CPUs, memory and GPUs. Workers of one cluster on the same host split the host's resources."""

import os
import re
import signal
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from jobrunner.protocol.values import Capacity
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Token
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability import cpu_count, machine_bytes, private_bytes, recent_children

# GPUs are identified by their names in CUDA_VISIBLE_DEVICES.

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
NO_GPUS = "none"
_NAME = re.compile(r"[\w./-]+")
_DEVICE = re.compile(r"nvidia(\d+)")


def find_gpus(setting: str, environ: Mapping[str, str] = os.environ, devices: str = "/dev") -> tuple[str, ...]:
    """Return this host's GPUs. `setting` is a list of names, "none", or "" to detect them.

    Detection uses CUDA_VISIBLE_DEVICES if set, and otherwise the NVIDIA driver's device files. Raises SpecError for an
    invalid setting.
    """
    if setting == NO_GPUS:
        return ()
    if setting or VISIBLE_GPUS in environ:
        names = [name.strip() for name in (setting or environ[VISIBLE_GPUS]).split(",")]
        if setting and (len(set(names)) < len(names) or not all(map(_NAME.fullmatch, names))):
            raise SpecError(f"worker.gpus must be none or distinct names such as 0,1 or GPU-3f..., not {setting!r}")
        valid: list[str] = []
        # CUDA ignores everything after the first invalid name.
        for name in names:
            if not _NAME.fullmatch(name) or name == "-1" or name in valid:
                break
            valid.append(name)
        return tuple(valid)
    try:
        numbers = [int(match[1]) for name in os.listdir(devices) if (match := _DEVICE.fullmatch(name))]
    except OSError:
        return ()
    return tuple(map(str, sorted(numbers)))


# Enforcement of per-attempt memory limits.
#
#     agent, on each tick: a slot and its children are over the limit ─► WarnChild ─► slot
#                          still over after a second, or over twice the limit ─► the slot is killed
#     slot, when warned:   releases freed memory; raises MemoryError if it is still over the limit
#
# The slot is warned first because its MemoryError gives the user a traceback and the current input record.
# Memory-mapped files are not counted, since the kernel can evict them. Pages shared with the fork server are counted.

MEMORY_SIGNAL = signal.SIGUSR2

# Delay between the warning and the kill, so that the slot can report its error.
GRACE_S = 1.0

# Of the machine's memory. Masters, agents and the page cache need the rest.
_ATTEMPTS_FRACTION = 0.75


class WatchedAttempt(msgspec.Struct, frozen=True):
    """A running attempt. `limit` is in bytes, or 0 for none. `pid` is None until it is known."""

    slot: int
    token: Token
    pid: int | None
    limit: int


class MemoryWatch:
    """A monitor that detects attempts over their memory limit and tracks which were warned."""

    def __init__(self) -> None:
        self._warned_at: dict[Token, float] = {}  # Time of the first warning, in monotonic seconds.

    def check(self, running: Iterable[WatchedAttempt], now: float) -> Iterator[tuple[WatchedAttempt, int | None]]:
        """Yield the attempts that are over their limit. Call this on each tick.

        Each is paired with None if it must be warned (possibly again), or with its size in bytes if it must be killed.
        """
        earlier_warnings = self._warned_at
        self._warned_at = {}
        for watched in running:
            size = 0
            if watched.pid and watched.limit:
                size = process_tree_bytes(watched.pid)
            if size <= watched.limit:
                continue
            warned_at = self._warned_at[watched.token] = earlier_warnings.get(watched.token, now)
            if size >= 2 * watched.limit or now - warned_at >= GRACE_S:
                yield watched, size
            else:
                yield watched, None


def memory_message(size: int, limit: int) -> str:
    return (
        f"the attempt uses {size / (1 << 20):,.0f} MiB of memory, more than its limit of {limit} bytes "
        "(attempt.memory_bytes, or the slot's share of worker.memory_bytes)"
    )


def memory_share(worker_bytes: int, *, slots: int) -> int:
    """Return the per-slot limit in bytes, or 0 if the machine's memory size is unknown."""
    if worker_bytes:
        return worker_bytes // slots
    # Other workers may run on this machine.
    shares = max(slots, cpu_count())
    return int(machine_bytes() * _ATTEMPTS_FRACTION) // shares


def process_tree_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants, or 0 if it has exited or the size is unknown."""
    return private_bytes(pid) + sum(map(process_tree_bytes, recent_children(pid)))


def worker_capacity(
    settings: Settings, *, slots: int, number: int = 0, workers: int = 1
) -> tuple[Capacity, tuple[str, ...]]:
    """Return the capacity of worker `number` of `workers` on this host, and the names of its GPUs.

    Raises SpecError.
    """
    gpus = find_gpus(settings.worker.gpus)[number % workers :: workers]
    milli_cpus = 1_000 * cpu_count() // workers
    memory_bytes = memory_share(settings.worker.memory_bytes, slots=slots) * slots
    return Capacity(milli_cpus, memory_bytes, len(gpus)), gpus
