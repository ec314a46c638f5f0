"""A limit on the requests that one turn of the event loop handles, so that consensus messages never wait for long."""

import asyncio
from collections import deque


class TurnQuota:
    """Lets at most `count` tasks proceed in each turn of the event loop, in the order of their arrival."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._left = count
        self._waiting: deque[asyncio.Future[None]] = deque()  # At most one for each request in progress.
        self._loop = asyncio.get_running_loop()

    async def wait(self) -> None:
        """Return in this turn if the quota allows it, or else in a later one."""
        if self._left:
            self._take()
            return
        future = self._loop.create_future()
        self._waiting.append(future)
        await future

    def _take(self) -> None:
        if self._left == self._count:
            self._loop.call_soon(self._next_turn)
        self._left -= 1

    def _next_turn(self) -> None:
        self._left = self._count
        while self._waiting and self._left:
            future = self._waiting.popleft()
            if not future.cancelled():
                future.set_result(None)
                self._take()
