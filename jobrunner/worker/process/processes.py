"""Helpers for forking, killing and reaping child processes.

Each child leads a process group and is killed together with it. When a child dies, the rest of its group is killed.
Children ignore SIGTERM, because a supervisor may send it to all of a worker's processes, and attempts must keep running
while the worker drains.
"""

import contextlib
import faulthandler
import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterable
from functools import cache
from types import FrameType

import msgspec

from jobrunner.support.system.portability import process_control, process_info, process_memory
from jobrunner.support.system.streams import flush_stdio

_HEAP_KEPT_BYTES = 160 << 20  # Roughly the footprint of a map with the default buffer size.
_RESET_SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGCHLD, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)


class ExitStatus(msgspec.Struct, frozen=True):
    """The exit status of a process. `signal` is 0 unless it was killed by a signal."""

    pid: int
    status: int
    signal: int


def run_child(main: Callable[[], int | None]) -> None:
    """Run `main` in a forked child and exit with its return value. Never returns into the parent's code."""
    status = 1
    try:
        status = main() or 0
    except SystemExit as exit_:
        status = exit_.code if isinstance(exit_.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        flush_stdio()
        os._exit(status)


def keep_freed_memory(limit: int = 0) -> None:
    """Make glibc's malloc retain freed memory, up to a quarter of `limit` bytes. Forked children inherit the setting.

    Attempts allocate and free thousands of large arrays. By default glibc returns each one to the kernel, which must
    then zero the pages again. This slows down vectorized maps considerably.
    """
    process_memory.retain_freed_memory(min(_HEAP_KEPT_BYTES, limit // 4 or _HEAP_KEPT_BYTES))


def return_freed_memory() -> None:
    """Release the freed memory retained by malloc and Arrow to the operating system."""
    process_memory.trim_heap()
    arrow = sys.modules.get("pyarrow")
    if arrow is not None:
        arrow.default_memory_pool().release_unused()


def begin_child(keep: Iterable[int]) -> None:
    """Give a new child its own process group and default signals, and close all descriptors but 0, 1, 2 and `keep`.

    Some inherited objects own descriptors that are closed here. `gc.freeze` keeps them alive, because their finalizers
    would close unrelated descriptors that reuse the numbers.
    """
    # The parent already did this, or this process is a session leader.
    with contextlib.suppress(OSError):
        os.setpgid(0, 0)
    signal.set_wakeup_fd(-1)
    _survive_sigterm()
    for number in _RESET_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    gc.freeze()
    close_all_but(keep)
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        # If already enabled, enable() would not reinstall its handlers.
        faulthandler.disable()
        faulthandler.enable(file=2, all_threads=False)


def _survive_sigterm() -> None:
    """Ignore SIGTERM in this process, but not in its subprocesses, which user code must be able to terminate.

    This uses a no-op handler, because SIG_IGN would be inherited. A handler is reset by exec, and after a fork by
    `_register_fork_hooks`.
    """
    signal.signal(signal.SIGTERM, _ignore)
    signal.siginterrupt(signal.SIGTERM, False)
    _register_fork_hooks()


def _ignore(number: int, frame: FrameType | None) -> None:
    pass


@cache
def _register_fork_hooks() -> None:
    """Restore SIGTERM in forked children. It is blocked during the fork, so that an early signal is not lost."""
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is _ignore:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def close_all_but(keep: Iterable[int]) -> None:
    """Close every descriptor above 2 that is not in `keep`.

    If libuv or Arrow is loaded, redirect the descriptors to /dev/null instead. Both libraries close the descriptor
    numbers of an internal pipe in each forked child, even if they have been reused. Arrow aborts if they are not open.
    """
    sorted_fds = sorted({fd for fd in keep if fd > 2})
    if "uvloop" in sys.modules or "pyarrow" in sys.modules:
        redirect_to_null_except(sorted_fds)
        return
    low = 3
    for fd in sorted_fds:
        os.closerange(low, fd)
        low = fd + 1
    os.closerange(low, process_info.descriptor_upper_bound())


def redirect_to_null_except(keep: list[int]) -> None:
    """Redirect every open descriptor above 2 that is not in `keep` to /dev/null, so that its number is not reused."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3, process_info.descriptor_upper_bound()):
        if fd != null and fd not in keep:
            with contextlib.suppress(OSError):
                # Raises OSError for an unused number, which stays unused.
                os.fstat(fd)
                os.dup2(null, fd, inheritable=False)
    os.close(null)


def reap() -> list[ExitStatus]:
    """Reap every dead child, and kill the rest of its group."""
    exits: list[ExitStatus] = []
    with contextlib.suppress(ChildProcessError):
        while dead := process_control.reap_child():
            # A negative status is the number of a signal.
            pid, status = dead
            exits.append(ExitStatus(pid, max(status, 0), max(-status, 0)))
    return exits
