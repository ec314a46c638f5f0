"""Worker resources: CPUs, memory and GPUs. Workers of one cluster on the same host split the host's resources."""

import os
import re
import signal
import time
from collections.abc import Mapping, Sequence

import msgspec

from jobrunner.engine.shipping.variables import VISIBLE_GPUS
from jobrunner.protocol.values import Capacity
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Token
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability.machine_info import cpu_count, machine_bytes
from jobrunner.support.system.portability.process_info import recent_children
from jobrunner.support.system.portability.process_memory import (
    private_bytes,
    proportional_bytes,
    shared_bytes,
    writable_shared_bytes,
)

# GPUs are identified by their names in CUDA_VISIBLE_DEVICES.

NO_GPUS = "none"
_NAME = re.compile(r"[\w./-]+")
_CUDA_NAME = re.compile(r"\d+|(GPU|MIG)-[\w./-]+")  # Unlike -1, or Slurm's NoDevFiles.
_DEVICE = re.compile(r"nvidia\d+")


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
            if name in valid or not (setting or _CUDA_NAME.fullmatch(name)):
                break
            valid.append(name)
        return tuple(valid)
    try:
        files = [os.path.join(devices, name) for name in os.listdir(devices) if _DEVICE.fullmatch(name)]
    except OSError:
        return ()
    # CUDA numbers the cards that it can open from 0. A container's only card may be /dev/nvidia5, and a cgroup may deny
    # access to the others.
    count = sum(os.access(file, os.R_OK | os.W_OK) for file in files)
    return tuple(map(str, range(count)))


# Enforcement of per-attempt memory limits.
#
#     agent, on each tick: a slot and its children are over the limit ─► WarnChild ─► slot
#                          still over after a second, or over twice the limit ─► the slot is killed
#                          all attempts together endanger the machine ─► those over their limits are killed
#     slot, when warned:   releases freed memory; raises MemoryError if it is still over the limit
#
# The slot is warned first because its MemoryError gives the user a traceback and the current input record.
# Memory-mapped files are not counted, since the kernel can evict them. Pages shared with the fork server are counted.
# Pages that a slot shares with its own forks count once. So does shared memory, unless the attempt can only read it.

MEMORY_SIGNAL = signal.SIGUSR2

# Delay between the warning and the kill, so that the slot can report its error.
GRACE_S = 1.0

# Of the machine's memory. Masters, agents and the page cache need the rest.
_ATTEMPTS_FRACTION = 0.75

# The further part of the machine's memory that warned attempts may use. Native code does not heed a warning.
_OVERDRAFT_FRACTION = 0.05

# How fast attempts may fill memory. The less of it is left, the sooner they are checked again.
_FILL_BYTES_PER_S = 8 << 30
_PAUSE_MIN_S = 0.01
_PAUSE_MAX_S = 0.1

# Measuring large forks is slow, so a pause is at least this many times the CPU time of the last check.
_PAUSE_FACTOR = 4


class WatchedAttempt(msgspec.Struct, frozen=True):
    """A running attempt. `limit` is in bytes, or 0 for none. `pid` is None until it is known."""

    slot: int
    token: Token
    pid: int | None
    limit: int


class MemoryWatch:
    """A monitor that detects attempts over their memory limit and tracks which were warned."""

    def __init__(self, worker_bytes: int) -> None:
        """`worker_bytes` is the memory for all attempts, or 0 if each has its own reservation."""
        self.pause_s = _PAUSE_MAX_S  # Until the next check.
        self._worker_bytes = worker_bytes
        self._overdraft_bytes = int(machine_bytes() * _OVERDRAFT_FRACTION)
        self._warned_at: dict[Token, float] = {}  # Time of the first warning, in monotonic seconds.

    def check(self, running: Sequence[WatchedAttempt], now: float) -> list[tuple[WatchedAttempt, int | None]]:
        """Return the attempts that are over their limit, and set `pause_s`.

        Each is paired with None if it must be warned (possibly again), or with its size in bytes if it must be killed.
        """
        began = time.thread_time()
        sizes = {each: attempt_bytes(each.pid, limit=each.limit) for each in running if each.pid and each.limit}
        measuring_s = time.thread_time() - began

        granted_bytes = max(self._worker_bytes, sum(watched.limit for watched in running))
        spare_bytes = granted_bytes + self._overdraft_bytes - sum(sizes.values())
        until_full_s = min(_PAUSE_MAX_S, spare_bytes / _FILL_BYTES_PER_S)
        self.pause_s = max(_PAUSE_MIN_S, until_full_s, _PAUSE_FACTOR * measuring_s)

        excessive = {watched: size for watched, size in sizes.items() if size > watched.limit}
        self._warned_at = {watched.token: self._warned_at.get(watched.token, now) for watched in excessive}
        verdicts = []
        for watched, size in excessive.items():
            is_overdue = now - self._warned_at[watched.token] >= GRACE_S
            must_be_killed = is_overdue or spare_bytes < 0 or size >= 2 * watched.limit
            verdicts.append((watched, size if must_be_killed else None))
        return verdicts


def memory_message(size: int, limit: int) -> str:
    return (
        f"the attempt uses {divide_up(size, 1 << 20):,} MiB of memory, more than its limit of {limit >> 20:,} MiB "
        "(attempt.memory_bytes, or the slot's share of worker.memory_bytes)"
    )


def memory_share(worker_bytes: int, *, slots: int, workers: int = 1) -> int:
    """Return the limit of a slot on one of this machine's `workers`, or 0 if the machine's memory size is unknown."""
    return (worker_bytes or int(machine_bytes() * _ATTEMPTS_FRACTION) // workers) // slots


def default_limit(settings: Settings, capacity: Capacity, slots: int) -> int:
    """Return the memory of an attempt that requests none. A worker on Ray has no `slots`, and shares its node."""
    if slots:
        return memory_share(capacity.memory_bytes or settings.worker.memory_bytes, slots=slots)
    return memory_share(settings.worker.memory_bytes, slots=1, workers=cpu_count())


def process_tree_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants, or 0 if it has exited or the size is unknown."""
    return sum(map(private_bytes, _process_tree(pid)))


def attempt_bytes(pid: int, *, limit: int) -> int:
    """Return the memory of a slot and its descendants. A result up to `limit` may be too high."""
    pids = _process_tree(pid)
    sizes = list(map(private_bytes, pids))
    shared_sizes = {pid: size for pid in pids if (size := shared_bytes(pid))}
    if (upper_bound := sum(sizes) + sum(shared_sizes.values())) <= limit:
        return upper_bound
    own_bytes = sizes[0] if len(pids) == 1 else max(*sizes, sum(map(proportional_bytes, pids)))
    return own_bytes + sum(map(writable_shared_bytes, shared_sizes))


def _process_tree(pid: int) -> list[int]:
    pids = [pid]
    for parent in pids:
        pids += recent_children(parent)
    return pids


def worker_capacity(
    settings: Settings, *, slots: int, number: int = 0, workers: int = 1
) -> tuple[Capacity, tuple[str, ...]]:
    """Return the capacity of worker `number` of `workers` on this host, and the names of its GPUs.

    Raises SpecError.
    """
    gpus = find_gpus(settings.worker.gpus)[number % workers :: workers]
    milli_cpus = 1_000 * cpu_count() // workers
    memory_bytes = memory_share(settings.worker.memory_bytes, slots=slots, workers=workers) * slots
    return Capacity(milli_cpus, memory_bytes, len(gpus)), gpus
