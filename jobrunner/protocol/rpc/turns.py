"""Limits on the work in one turn (iteration) of the event loop, so that consensus messages never wait for long."""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

# Items visited at the start of a round. The rest are spread over the interval.
_BURST_ITEMS = 100


class RoundRobin(Generic[T]):
    """A schedule that visits each item once per interval. The visits of a large round are spread evenly."""

    def __init__(self, items: Callable[[], list[T]]) -> None:
        """`items` is called at the start of each round."""
        self._items = items
        self._round: list[T] = []
        self._visited = 0
        self._began_at = -math.inf

    def due(self, now: float, *, interval_s: float) -> list[T]:
        """Return the items to visit now."""
        if self._visited == len(self._round) and now - self._began_at >= interval_s:
            self._round = self._items()
            self._visited = 0
            self._began_at = now
        first = self._visited
        on_schedule = _BURST_ITEMS + int(len(self._round) * (now - self._began_at) / interval_s)
        self._visited = min(len(self._round), max(first, on_schedule))
        return self._round[first : self._visited]


class TurnQuota:
    """Lets at most `count` tasks proceed in each turn of the event loop, in the order of their arrival."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._remaining = count
        self._waiting: deque[asyncio.Future[None]] = deque()  # At most one for each request in progress.
        self._loop = asyncio.get_running_loop()

    async def wait(self) -> None:
        """Return in this turn if the quota allows it, or else in a later one."""
        if self._remaining:
            self._take()
            return
        future = self._loop.create_future()
        self._waiting.append(future)
        await future

    def _take(self) -> None:
        if self._remaining == self._count:
            self._loop.call_soon(self._next_turn)
        self._remaining -= 1

    def _next_turn(self) -> None:
        self._remaining = self._count
        while self._waiting and self._remaining:
            future = self._waiting.popleft()
            if not future.cancelled():
                future.set_result(None)
                self._take()
