"""Suspension of garbage collection. This module is imported first at startup, so keep it small."""

import gc
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gc_paused(*, freezes: bool = True) -> Iterator[None]:
    """Disable garbage collection. With `freezes`, exempt all existing objects from it afterwards.

    Nearly all objects created by imports survive, so scanning them wastes time and, after a fork, triggers
    copy-on-write. Never freeze in the user's process, where frozen cycles would leak until exit.
    """
    was_enabled = gc.isenabled()
    if was_enabled:  # If another thread has paused the collector, disabling it now could undo that thread's `enable`.
        gc.disable()
    try:
        yield
    finally:
        if freezes:
            _freeze()
        if was_enabled:
            gc.enable()


def skip_last_collection() -> None:
    """Skip the slow garbage collection at exit, unless it may have to flush a file that was left open."""
    files = (value for value in gc.get_objects() if type(value) is io.FileIO and not value.closed)
    if not any(file.writable() and file.fileno() > 2 for file in files):  # 0 to 2 are the standard streams.
        _freeze()


def _freeze() -> None:
    # Files that a script leaves open must still be flushed at exit, although the final collection skips frozen objects.
    # Python also flushes them when it clears the modules that are still alive, so keep `__main__` alive with a frozen
    # cycle.
    cycle: list[object] = [sys.modules.get("__main__")]
    cycle.append(cycle)
    gc.freeze()
