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
    # If another thread has paused the collector, disabling it now could undo that thread's `enable`.
    if was_enabled:
        gc.disable()
    try:
        yield
    finally:
        if freezes:
            freeze_objects()
        if was_enabled:
            gc.enable()


def freeze_objects() -> None:
    # Files that a script leaves open must be flushed at exit, but the final garbage collection skips frozen objects.
    # Python also clears the globals of each module that is still alive at exit, which closes such files. This frozen
    # reference cycle keeps `__main__` alive until then.
    cycle: list[object] = [sys.modules.get("__main__")]
    cycle.append(cycle)
    gc.freeze()
