"""Suspension of garbage collection. This module is imported first at startup, so keep it small."""

import gc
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
            freeze_objects()
        if was_enabled:
            gc.enable()


def freeze_objects() -> None:
    """Exempt all existing objects from garbage collection."""
    # Files that a script leaves open must still be flushed at exit, although the final collection skips frozen objects.
    # Python also flushes them when it clears the modules that are still alive, so keep `__main__` alive with a frozen
    # cycle.
    cycle: list[object] = [sys.modules.get("__main__")]
    cycle.append(cycle)
    gc.freeze()
