"""Short garbage collection pauses in a daemon with millions of long-lived objects."""

import asyncio
import gc
import sys
import time
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")

_CHECK_S = 0.25
_OLDEST = 2  # The generation of a full collection.


class SurvivorFreezer:
    """A callback for `gc.callbacks`. After a slow full collection, later ones skip the objects that survived it.

    Reference counting still frees those objects. Only their cycles stay, so they are collected again once the process
    has grown by `growth_max` memory blocks, of about 100 bytes each.
    """

    def __init__(self, *, slow_s: float = 0.015, growth_max: int = 3_000_000, interval_s: float = 0.5) -> None:
        self._slow_s = slow_s
        self._growth_max = growth_max
        self._interval_s = interval_s
        self._due_s = time.process_time() + interval_s
        self._began_s = 0.0
        self._blocks: int | None = None  # The size of the process at the first freeze. None: nothing is frozen.

    def collect_if_due(self) -> None:
        """Run a full collection if the process has used `interval_s` of CPU time since this method last ran one.

        Python collects only once more objects have been allocated than freed. That is rare while each new attempt
        replaces an old attempt, so its eventual collection would have to visit all attempts at once.
        """
        if time.process_time() >= self._due_s:
            gc.collect()
            self._due_s = time.process_time() + self._interval_s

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


async def with_short_collections(work: Awaitable[T]) -> T:
    """Await `work` while a SurvivorFreezer is installed."""
    freezer = SurvivorFreezer()
    gc.callbacks.append(freezer)
    collecting = asyncio.create_task(_collect_regularly(freezer))
    try:
        return await work
    finally:
        collecting.cancel()
        gc.callbacks.remove(freezer)


async def _collect_regularly(freezer: SurvivorFreezer) -> None:
    while True:
        await asyncio.sleep(_CHECK_S)
        freezer.collect_if_due()
