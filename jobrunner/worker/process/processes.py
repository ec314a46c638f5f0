"""Forks, kills and reaps child processes.

Each child leads a process group, and is killed with its group. When a child has died, its group is killed once more.
"""

import contextlib
import faulthandler
import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterable

import msgspec

from jobrunner import system

_HEAP_KEPT_BYTES = 160 << 20  # About as much as a map has with the default buffer.
_RESET = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)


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


def keep_freed_memory(limit: int = 0) -> None:
    """Have glibc's malloc keep freed memory for later: up to a quarter of `limit` bytes. Forked children do the same.

    Attempts allocate and free thousands of large arrays. By default glibc returns each one to the system, which then
    has to clear its pages again. This slows down vectorised maps much.
    """
    system.keep_heap(min(_HEAP_KEPT_BYTES, limit // 4 or _HEAP_KEPT_BYTES))


def return_freed_memory() -> None:
    """Return freed memory to the system that `keep_freed_memory` and Arrow have kept."""
    system.trim_heap()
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
    os.closerange(low, system.descriptor_end())


def _replace_all_but(kept: list[int]) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3, system.descriptor_end()):
        if fd != null and fd not in kept:
            with contextlib.suppress(OSError):
                os.fstat(fd)  # Raises OSError for a number that is free, and leaves it free.
                os.dup2(null, fd, inheritable=False)
    os.close(null)


def reap() -> list[Exit]:
    """Reap every dead child, and kill the rest of its group."""
    exits: list[Exit] = []
    with contextlib.suppress(ChildProcessError):
        while dead := system.reap_child():
            pid, status = dead
            exits.append(Exit(pid, max(status, 0), max(-status, 0)))
    return exits


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
