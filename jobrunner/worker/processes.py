"""Forks, kills and reaps child processes.

Each child leads a process group, and is killed with its group. When a child has died, its group is killed once more
before the child is reaped: until then the system cannot give its number to another process.
"""

import contextlib
import ctypes
import faulthandler
import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterable

import msgspec

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_HEAP_KEPT_BYTES = 160 << 20  # About as much as a map has with the default buffer.
_HEAP_LARGEST_BYTES = 32 << 20  # The largest value that glibc allows.
_LINUX = sys.platform == "linux"
_RESET = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)

# Loaded before any fork: the loader has a lock, and a thread of the parent may hold it during the fork.
_libc = ctypes.CDLL(None, use_errno=True) if _LINUX else None


class Exit(msgspec.Struct, frozen=True):
    """How a process ended. `signal` is 0 unless a signal killed it."""

    pid: int
    status: int
    signal: int


def run_child(main: Callable[[], int | None]) -> None:
    """Run `main` in a forked child, then exit with the status that it returns. Never return into the parent's code."""
    status = 1
    try:
        status = main() or 0
    except SystemExit as exit_:
        status = exit_.code if isinstance(exit_.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        os._exit(status)


def die_with_parent(parent: int) -> None:
    """Have this process killed when its parent dies. A child calls this first, with the pid that forked it."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # The parent died before the call above.
        os._exit(1)


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent has died (Linux only)."""
    if _libc is not None:
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def keep_freed_memory(limit: int = 0) -> None:
    """Have glibc's malloc keep freed memory for later: up to a quarter of `limit` bytes. Forked children do the same.

    Attempts allocate and free thousands of large arrays. By default glibc returns each one to the system, which then
    has to clear its pages again. This slows down vectorised maps much.
    """
    mallopt = getattr(_libc, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_TRIM_THRESHOLD, min(_HEAP_KEPT_BYTES, limit // 4 or _HEAP_KEPT_BYTES))
        mallopt(_M_MMAP_THRESHOLD, _HEAP_LARGEST_BYTES)


def return_freed_memory() -> None:
    """Return freed memory to the system that `keep_freed_memory` and Arrow have kept."""
    trim = getattr(_libc, "malloc_trim", None)
    if trim is not None:
        trim(0)
    arrow = sys.modules.get("pyarrow")
    if arrow is not None:
        arrow.default_memory_pool().release_unused()


def begin_child(keep: Iterable[int]) -> None:
    """Give a new child its own process group and default signals, and close all descriptors but 0, 1, 2 and `keep`.

    Some of the parent's objects own descriptors that are closed here. `gc.freeze` keeps these objects alive. If they
    were freed, they would close later descriptors with the same numbers.
    """
    with contextlib.suppress(OSError):  # The parent has done it, or this process leads its session.
        os.setpgid(0, 0)
    signal.set_wakeup_fd(-1)
    for number in _RESET:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    gc.freeze()
    close_all_but(keep)
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        faulthandler.disable()  # If it is enabled already, enable() does not install its handlers again.
        faulthandler.enable(file=2, all_threads=False)


def close_all_but(keep: Iterable[int]) -> None:
    """Close every descriptor above 2 that is not in `keep`.

    If libuv or Arrow is loaded, the descriptors become /dev/null instead. Both libraries remember a pipe and close its
    numbers in each forked child, whatever these numbers mean by then. Arrow aborts if they are not open.
    """
    kept = sorted({fd for fd in keep if fd > 2})
    if "uvloop" in sys.modules or "pyarrow" in sys.modules:
        _replace_all_but(kept)
        return
    low = 3
    for fd in kept:
        os.closerange(low, fd)
        low = fd + 1
    os.closerange(low, _open_max())


def _replace_all_but(kept: list[int]) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3, _open_max()):
        if fd != null and fd not in kept:
            with contextlib.suppress(OSError):
                os.fstat(fd)  # Raises OSError for a number that is free, and leaves it free.
                os.dup2(null, fd, inheritable=False)
    os.close(null)


def _open_max() -> int:
    try:
        return max(int(name) for name in os.listdir("/proc/self/fd" if _LINUX else "/dev/fd")) + 1
    except (OSError, ValueError):
        return os.sysconf("SC_OPEN_MAX")


def threads() -> int:
    """Count the threads of this process, also those that libraries have started."""
    if _LINUX:
        return len(os.listdir("/proc/self/task"))
    import threading

    return threading.active_count()


def kill_group(pid: int) -> None:
    """Kill a child and its process group. The child must not be reaped yet."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):  # The child may not have made its group yet.
        os.kill(pid, signal.SIGKILL)


def reap() -> list[Exit]:
    """Reap every dead child, after killing the rest of its group."""
    exits: list[Exit] = []
    while True:
        try:
            dead = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:
            return exits
        if dead is None:
            return exits
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(dead.si_pid, signal.SIGKILL)
        os.waitpid(dead.si_pid, 0)
        killed = dead.si_code in (os.CLD_KILLED, os.CLD_DUMPED)
        exits.append(Exit(dead.si_pid, 0 if killed else dead.si_status, dead.si_status if killed else 0))


def children() -> list[int]:
    """Return the pids of all children that are not reaped, also of adopted ones. Empty if the system does not tell."""
    try:
        with open(f"/proc/self/task/{os.getpid()}/children", "rb", buffering=0) as file:
            return [int(word) for word in file.read().split()]
    except OSError:
        return []


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
