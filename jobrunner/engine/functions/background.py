"""The threads, and the work in thread pools, that a task's calls have left running.

Python waits for them at its exit, but a task's process is killed. Python's own shutdown is of no use here: it disables
all thread pools, which the task needs for its output, and it also joins the threads that the import has started.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import thread as thread_pools
from contextlib import contextmanager
from typing import Any

from jobrunner.support.errors import NonRetryableError

# The threads of the event loop have this prefix. Whatever still runs in them belongs to a call that was given up.
LOOP_THREAD = "jobrunner-async"

WAIT_S_MAX = 600.0
_POLL_S_MIN = 0.001
_POLL_S_MAX = 0.1

_import_threads: set[threading.Thread] = set()
_unfinished_work: set["_WatchedWork"] = set()


class _WatchedWork(thread_pools._WorkItem):  # type: ignore[type-arg]
    """A call that was submitted to a thread pool. Unlike its future, it is unfinished until the callbacks have run."""

    thread: threading.Thread | None = None  # None while it is queued.

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        _unfinished_work.add(self)

    def run(self, *arguments: Any) -> None:
        self.thread = threading.current_thread()
        try:
            super().run(*arguments)
        finally:
            _unfinished_work.discard(self)


def watch_threads() -> None:
    """Count the threads and the work that start from now on. Call this after the job's import."""
    _import_threads.update(threading.enumerate())
    vars(thread_pools)["_WorkItem"] = _WatchedWork


@contextmanager
def work_ignored() -> Iterator[None]:
    """Let no task wait for what the block submits to thread pools."""
    earlier = _unfinished_work.copy()
    try:
        yield
    finally:
        _unfinished_work.intersection_update(earlier)


def busy_threads(*, only_pools: bool) -> list[str]:
    """Return the names of the threads that a task must still wait for."""
    names = [] if only_pools else _started_threads()
    for work in _unfinished_work.copy():
        if work.thread is not None:
            names.insert(0, work.thread.name)
        elif work.future.done():
            # Its pool has dropped it, as at `shutdown(cancel_futures=True)`.
            _unfinished_work.discard(work)
        else:
            names.append("a thread pool")
    # A pool's last call may have started a thread since the first look.
    if not only_pools:
        names += _started_threads()
    return [name for name in names if not name.startswith(LOOP_THREAD)]


def _started_threads() -> list[str]:
    """Name the threads that the calls have started, except daemons and those that only end with their pool."""
    return [
        thread.name
        for thread in threading.enumerate()
        if not (thread.daemon or thread in _import_threads or _serves_pool(thread))
    ]


def _serves_pool(thread: threading.Thread) -> bool:
    """Return True for a thread of a thread pool, and for the thread of a process pool that has nothing to do."""
    is_idle_manager = getattr(thread, "pending_work_items", None) == {}
    return is_idle_manager or getattr(thread, "_target", None) is thread_pools._worker


def end_main_thread() -> None:
    """Tell the threads that run for as long as the main thread is alive that it has ended, as Python's exit does."""
    vars(threading.main_thread())["_os_thread_handle"]._set_done()


def wait_for_threads(find_busy: Callable[[], list[str]], report: Callable[[str], None]) -> None:
    """Wait until `find_busy` names no thread, and `report` the first name meanwhile. Raises NonRetryableError."""
    began = time.monotonic()
    pause_s = _POLL_S_MIN
    while names := find_busy():
        if time.monotonic() - began > WAIT_S_MAX:
            raise NonRetryableError(
                f"the thread {names[0]!r} is still running {WAIT_S_MAX / 60:g} minutes after the task's last call; "
                "stop it in the function's close(), or start it with daemon=True"
            )
        report(names[0])
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_S_MAX)
