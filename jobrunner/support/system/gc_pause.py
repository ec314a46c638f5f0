"""Suspension of garbage collection. This module is imported first at startup, so keep it small."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gc_paused(*, freezes: bool = True) -> Iterator[None]:
    """Disable garbage collection. With `freezes`, exempt all existing objects from it afterwards.

    Nearly all objects created by imports survive, so traversing them would waste time and copy the pages of a fork.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if freezes:
            gc.freeze()
        if was_enabled:
            gc.enable()
