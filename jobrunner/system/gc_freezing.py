"""Short garbage collection pauses in a daemon with millions of long-lived objects."""

import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

_OLDEST = 2  # The generation of a full collection.


class SurvivorFreezer:
    """A callback for `gc.callbacks`. After a slow full collection, later ones skip the objects that survived it.

    Reference counting still frees those objects. Only their cycles stay, so they are collected again once the process
    has grown by `growth_max` memory blocks, of about 100 bytes each.
    """

    def __init__(self, *, slow_s: float = 0.015, growth_max: int = 3_000_000) -> None:
        self._slow_s = slow_s
        self._growth_max = growth_max
        self._began_s = 0.0
        self._blocks: int | None = None  # The size of the process at the first freeze. None: nothing is frozen.

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != _OLDEST:
            return
        if phase == "start":
            if self._blocks is not None and sys.getallocatedblocks() > self._blocks + self._growth_max:
                gc.unfreeze()
                self._blocks = None
            self._began_s = time.thread_time()
        elif time.thread_time() - self._began_s >= self._slow_s:
            gc.freeze()
            if self._blocks is None:
                self._blocks = sys.getallocatedblocks()


@contextmanager
def short_collections() -> Iterator[None]:
    """Install a SurvivorFreezer."""
    freezer = SurvivorFreezer()
    gc.callbacks.append(freezer)
    try:
        yield
    finally:
        gc.callbacks.remove(freezer)
