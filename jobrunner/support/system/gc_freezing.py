"""Short garbage collection pauses in a daemon with millions of long-lived objects."""

import asyncio
import gc
import sys
import time
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")

_CHECK_INTERVAL_S = 0.25
_OLDEST = 2  # The generation of a full collection.


class SurvivorFreezer:
    """A `gc.callbacks` hook that freezes the survivors of a slow full collection, so later collections skip them.

    Reference counting still frees frozen objects, but frozen cycles leak. All objects are therefore unfrozen once the
    process has grown by `growth_max` memory blocks, of about 100 bytes each.
    """

    def __init__(self, *, slow_s: float = 0.015, growth_max: int = 3_000_000, interval_s: float = 0.5) -> None:
        self._slow_s = slow_s
        self._growth_max = growth_max
        self._interval_s = interval_s
        self._due_s = time.process_time() + interval_s
        self._began_s = 0.0
        self._base_blocks: int | None = None  # Allocated blocks at the first freeze. None if nothing is frozen.

    def collect_if_due(self) -> None:
        """Run a full collection if the process has used `interval_s` of CPU time since this method last ran one.

        Python starts a collection only when allocations outnumber deallocations. In a steady state, where new attempts
        replace old attempts, that is rare, and the eventual collection would scan all attempts in one long pause.
        """
        if time.process_time() >= self._due_s:
            gc.collect()
            self._due_s = time.process_time() + self._interval_s

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != _OLDEST:
            return
        if phase == "start":
            if self._base_blocks is not None and sys.getallocatedblocks() > self._base_blocks + self._growth_max:
                gc.unfreeze()
                self._base_blocks = None
            self._began_s = time.thread_time()
        elif time.thread_time() - self._began_s >= self._slow_s:
            gc.freeze()
            if self._base_blocks is None:
                self._base_blocks = sys.getallocatedblocks()


async def with_short_gc_pauses(work: Awaitable[T]) -> T:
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
        await asyncio.sleep(_CHECK_INTERVAL_S)
        freezer.collect_if_due()
