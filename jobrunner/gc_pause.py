"""Pauses garbage collection during imports. Every start imports this module first, so it must stay small."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gc_paused() -> Iterator[None]:
    """Turn off garbage collection. Nearly all objects of an import stay alive, so a search would waste time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
