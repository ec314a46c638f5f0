"""This machine, and its processes. If a process on the same machine has died, others notice at once, without a
timeout."""

import contextlib
import math
import os
import socket
from functools import cache
from pathlib import Path

from jobrunner.errors import SpecError
from jobrunner.protocol.values import HostInfo
from jobrunner.rpc.address import ip_of
from jobrunner.spec.settings import Settings, WebSection

_CGROUPS, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


@cache
def this_host() -> HostInfo:
    """Return the identity of this machine. Hosts with equal boot_id and pid_namespace see each other's pids.

    Both are empty if the system does not provide them.
    """
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespace = os.readlink("/proc/self/ns/pid")
    except OSError:
        boot_id = namespace = ""
    return HostInfo(socket.gethostname(), boot_id, namespace)


def processors() -> int:
    """Return the number of CPUs that this process may use: its affinity, or its cgroup's quota, rounded up."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _cgroups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            if len(numbers := _limits(group, *names)) == 2:
                counts.append(math.ceil(numbers[0] / numbers[1]))
    return min(counts)


def _cgroups(controller: str) -> list[Path]:
    """Return the directories of this process's cgroups (v1 and v2) and of their ancestors, whose limits apply too.

    A container may see its own cgroup at the root, so some of the directories may not exist.
    """
    groups = [_CGROUPS, _CGROUPS / controller]
    with contextlib.suppress(OSError):
        for line in _OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                own = Path(path.lstrip("/"))
                groups += [_CGROUPS / (controller if controllers else "") / one for one in (own, *own.parents)]
    return list(dict.fromkeys(groups))


def _limits(group: Path, *names: str) -> list[int]:
    """Return the positive numbers in files of a cgroup. Without a limit, a file is missing or says "max" or -1."""
    try:
        words = [word for name in names for word in (group / name).read_text().split()]
    except OSError:
        return []
    return [int(word) for word in words if word.isdecimal() and int(word)]


def default_slots(settings: Settings, *, workers: int = 1, slots: int | None = None) -> int:
    """Return the slots of each worker on this machine: `slots` or `worker.slots` if set, else the processors divided by
    the workers, at least 1."""
    return slots or settings.worker.slots or max(1, processors() // max(1, workers))


def machine_bytes() -> int:
    """Return the memory of the machine, or the limit of this process's cgroup if that is less."""
    try:
        sizes = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    except (OSError, ValueError):
        return 0
    for group in _cgroups("memory"):
        sizes += _limits(group, "memory.max") + _limits(group, "memory.limit_in_bytes")
    return min(sizes)


def is_loopback(host: str) -> bool:
    """Return whether `host` means loopback on every machine. No name is looked up."""
    ip = ip_of(host)
    return ip.is_loopback if ip else host.lower() == "localhost"


def pages_address(section: WebSection) -> tuple[str, int] | None:
    """Return the host and port of `web.listen`, or None if it is not set. Raises SpecError."""
    if not section.listen:
        return None
    host, _, port = section.listen.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise SpecError(f"web.listen: found {section.listen!r}, allowed: host:port, such as 0.0.0.0:7180")
    if bool(section.tls_cert) != bool(section.tls_key):
        raise SpecError("web.tls_cert, web.tls_key: give both files, or none")
    if not section.tls_cert and not is_loopback(host):
        raise SpecError(
            f"web.listen: {host} is not loopback, which needs web.tls_cert and web.tls_key. Behind a proxy on this "
            f"machine: 127.0.0.1:{port}"
        )
    return host.strip("[]"), int(port)


def same_pid_space(other: HostInfo) -> bool:
    mine = this_host()
    return bool(mine.boot_id) and (mine.boot_id, mine.pid_namespace) == (other.boot_id, other.pid_namespace)


def process_alive(pid: int) -> bool:
    """Return whether `pid` is running or stopped. A zombie, which is dead but not yet reaped, is not alive."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError:
        if Path("/proc/self/stat").exists():
            return False
        return _answers_signal(pid)
    except OSError:
        return _answers_signal(pid)
    return stat.rpartition(")")[2].split()[0] not in ("Z", "X")


def _answers_signal(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True


def process_started(pid: int) -> int:
    """Return when `pid` started, in clock ticks since boot (0 if unknown). Both together identify a process."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    except (OSError, IndexError, ValueError):
        return 0
