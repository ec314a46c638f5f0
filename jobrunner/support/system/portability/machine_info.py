"""The machine: its identity, CPUs, memory and uptime."""

import contextlib
import math
import os
import socket
import time
from itertools import takewhile
from pathlib import Path

from jobrunner.support.system.portability.selection import LINUX, PAGE_BYTES

if not LINUX:
    import psutil


_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")
_CPUS = Path("/proc/cpuinfo" if LINUX else os.devnull)


def pid_space() -> tuple[str, str]:
    """Return the boot id and pid namespace, or empty strings. Processes that share both see each other's pids."""
    if not LINUX:
        return f"{socket.gethostname()}-{psutil.boot_time():.0f}", ""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip(), os.readlink("/proc/self/ns/pid")
    except OSError:
        return "", ""


def cpu_count() -> int:
    """Return the number of CPUs that this process may use: its affinity, or its cgroup's quota, rounded up."""
    if not LINUX:
        return os.cpu_count() or 1
    counts = [len(os.sched_getaffinity(0))]
    for group in _cgroups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            numbers = _limits(group, *names)
            if len(numbers) == 2:
                quota, period = numbers
                counts.append(math.ceil(quota / period))
    return min(counts)


def is_zen_4() -> bool:
    """Return whether the CPU is AMD's Zen 4, the only one of its family with AVX-512. False in the fallback."""
    with contextlib.suppress(OSError), open(_CPUS, errors="replace") as file:
        # Read only the first CPU's entry.
        lines = takewhile(str.strip, file)
        fields = {name.strip(): value.split() for name, _, value in (line.partition(":") for line in lines)}
        is_family = (fields.get("vendor_id"), fields.get("cpu family")) == (["AuthenticAMD"], ["25"])
        return is_family and "avx512f" in fields.get("flags", ())
    return False


def machine_bytes() -> int:
    """Return the memory of the machine, or the limit of this process's cgroup if that is less."""
    try:
        if not LINUX:
            return int(psutil.virtual_memory().total)
        sizes = [os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES]
    except OSError, ValueError:
        return 0
    for group in _cgroups("memory"):
        # Above memory.high, the kernel stalls all processes of the group.
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            sizes += _limits(group, name)
    return min(sizes)


def _cgroups(controller: str) -> list[Path]:
    """Return the directories of this process's cgroups (v1 and v2) and of their ancestors, whose limits apply too.

    A container may see its own cgroup at the root, so some of the directories may not exist.
    """
    groups = [_CGROUPS, _CGROUPS / controller]
    with contextlib.suppress(OSError):
        for line in _OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            # Version 2 has a single hierarchy.
            if not controllers:
                root = _CGROUPS
            elif controller in controllers.split(","):
                root = _CGROUPS / controller
            else:
                continue
            relative_path = Path(path.lstrip("/"))
            groups += [root / ancestor for ancestor in (relative_path, *relative_path.parents)]
    return list(dict.fromkeys(groups))


def _limits(group: Path, *names: str) -> list[int]:
    """Return the positive numbers in a cgroup's files. Without a limit, a file is missing or contains "max" or -1."""
    try:
        words = [word for name in names for word in (group / name).read_text().split()]
    except OSError:
        return []
    return [int(word) for word in words if word.isdecimal() and int(word)]


def uptime() -> float:
    """Return seconds from a monotonic clock that includes time spent suspended.

    On macOS, CLOCK_MONOTONIC includes that time, but `time.monotonic` does not.
    """
    return time.clock_gettime(time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC)
