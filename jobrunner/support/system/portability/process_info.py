"""Inspecting processes, and what they have open."""

import contextlib
import fcntl
import os
import resource
import stat
import time
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from jobrunner.support.system.portability.selection import LINUX

if not LINUX:
    import psutil


def _stat(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat after the name. Raises OSError."""
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()


def inherited_attributes() -> list[str]:
    """Describe the user, umask, priority, limits and CPUs that a child of this process would have."""
    limits = [resource.getrlimit(number) for name, number in vars(resource).items() if name.startswith("RLIMIT_")]
    attributes = [repr((os.geteuid(), os.getegid(), os.getgroups(), os.getpriority(os.PRIO_PROCESS, 0), limits))]
    if LINUX:
        with contextlib.suppress(OSError):
            status = Path("/proc/self/status").read_text(errors="replace").splitlines()
            return attributes + [line for line in status if line.startswith(("Umask:", "Cpus_allowed:"))]

    # POSIX can read the umask only by setting it, which briefly affects other threads.
    umask = os.umask(0o077)
    os.umask(umask)
    return [*attributes, oct(umask)]


def process_alive(pid: int) -> bool:
    """Return whether `pid` is running or stopped. A zombie, which is dead but not yet reaped, is not alive."""
    if LINUX:
        try:
            return _stat(pid)[0] not in ("Z", "X")  # The states "zombie" and "dead".
        except OSError as error:
            if isinstance(error, FileNotFoundError) and os.path.exists("/proc/self/stat"):
                return False
    else:
        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def process_start_time(pid: int) -> int:
    """Return the start time of `pid` in system-specific units, or 0. With the pid, it identifies a process."""
    if LINUX:
        with contextlib.suppress(OSError, IndexError, ValueError):
            return int(_stat(pid)[19])  # The field `starttime`.
    else:
        with contextlib.suppress(psutil.Error):
            return int(psutil.Process(pid).create_time() * 1000)
    return 0


def children() -> list[int]:
    """Return the pids of all unreaped children, including adopted ones, or an empty list if unavailable."""
    if not LINUX:
        return [child.pid for child in psutil.Process().children()]
    try:
        with open(f"/proc/self/task/{os.getpid()}/children", "rb", buffering=0) as file:
            return [int(word) for word in file.read().split()]
    except OSError:
        return []


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process. This scans the whole process table."""
    table = _children_by_parent()
    pids = list(table.pop(pid, ()))
    for parent in pids:
        pids += table.pop(parent, ())
    return pids


def group_alive(group: int) -> bool:
    """Return whether a process group has a member that is not a zombie."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        # macOS raises it for a group of only zombies.
        pass
    for pids in _children_by_parent().values():
        for pid in pids:
            with contextlib.suppress(OSError):
                if os.getpgid(pid) == group and process_alive(pid):
                    return True
    return False


def _children_by_parent() -> dict[int, list[int]]:
    table: dict[int, list[int]] = {}
    if LINUX:
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                parent = int(_stat(name)[1])
                table.setdefault(parent, []).append(int(name))
    else:
        # On macOS, process 0 is its own parent.
        for pid in filter(None, psutil.pids()):
            with contextlib.suppress(psutil.Error):
                table.setdefault(psutil.Process(pid).ppid(), []).append(pid)
    return table


@lru_cache(maxsize=1)
def _children_by_parent_at(second: int) -> dict[int, list[int]]:
    """Cache `_children_by_parent` for one value of `second`."""
    return _children_by_parent()


def recent_children(pid: int) -> list[int]:
    """Return the children of a process, cheaply enough for polling. The fallback's result may be a second old."""
    if not LINUX:
        return _children_by_parent_at(int(time.monotonic())).get(pid, [])
    pids: list[int] = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            # The thread has just exited.
            with contextlib.suppress(OSError, ValueError):
                with open(f"/proc/{pid}/task/{thread}/children", "rb") as file:
                    pids += map(int, file.read().split())
    return pids


def thread_count() -> int:
    """Count this process's threads, including native threads started by libraries."""
    if LINUX:
        return len(os.listdir("/proc/self/task"))
    return int(psutil.Process().num_threads())


def short_path(directory: str) -> str:
    """Return a short path to a directory, which other processes can use for as long as this one lives.

    It costs one descriptor. The fallback returns `directory`. Raises OSError.
    """
    if not LINUX:
        return directory
    path = f"/proc/{os.getpid()}/fd/{os.open(directory, os.O_RDONLY)}"
    return path if os.path.realpath(path) == os.path.realpath(directory) else directory


def descriptor_upper_bound() -> int:
    """Return a number above every open descriptor of this process."""
    try:
        return max(int(name) for name in os.listdir("/proc/self/fd" if LINUX else "/dev/fd")) + 1
    except OSError, ValueError:
        return os.sysconf("SC_OPEN_MAX")


def _open_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """Yield each descriptor other than the standard streams, with its status."""
    for fd in range(3, descriptor_upper_bound()):
        with contextlib.suppress(OSError):
            yield fd, os.fstat(fd)


def open_files() -> set[tuple[int, int]]:
    """Return the descriptor and inode of each file, pipe and socket that this process has open."""
    kinds = (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK)
    return {(fd, status.st_ino) for fd, status in _open_descriptors() if stat.S_IFMT(status.st_mode) in kinds}


def has_open_output() -> bool:
    """Return whether a file, device or pipe to another process is open for writing, besides stdout and stderr."""
    written_inodes = set()
    # Event loops wake themselves through pipes of which they hold both ends.
    read_pipe_inodes = set()
    for fd, status in _open_descriptors():
        try:
            access_mode = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
        except OSError:
            # Another thread has closed it.
            continue

        inode = (status.st_dev, status.st_ino)
        kind = stat.S_IFMT(status.st_mode)
        if access_mode != os.O_RDONLY and kind in (stat.S_IFREG, stat.S_IFIFO, stat.S_IFCHR, stat.S_IFBLK):
            written_inodes.add(inode)
        elif kind == stat.S_IFIFO:
            read_pipe_inodes.add(inode)
    return bool(written_inodes - read_pipe_inodes)


def has_loaded_library(name: str) -> bool:
    """Return whether this process has mapped a shared library with such a file name. Only Linux can tell."""
    return LINUX and f"/{name}".encode() in Path("/proc/self/maps").read_bytes()


def initial_environment() -> dict[str, str]:
    """Return the environment that this process was started with."""
    if not LINUX:
        return dict(psutil.Process().environ())
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    return {name: value for name, _, value in (entry.partition("=") for entry in entries if entry)}
