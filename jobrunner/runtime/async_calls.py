"""Concurrent calls of an async function, with results in the order of the input.

    records ──► window: [finished] [running] [finished] [waiting for a permit] ──► results of the oldest call

Three limits bound the memory: the calls in flight, the window of calls whose results have not been consumed, and the
items that an async generator may produce ahead of the consumer. Records are read and results are consumed between runs
of the event loop, so the code on either side may be synchronous, or use the same loop.
"""

import asyncio
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import aclosing
from typing import Any, Generic, TypeVar

import msgspec

from jobrunner.formats.values.object_reuse import is_large
from jobrunner.functions.context import PROGRESS_S, AsyncCall, current_call, task
from jobrunner.functions.rate_limit import RateLimiter
from jobrunner.functions.slot_state import slot_state
from jobrunner.functions.user_function import UserFunction
from jobrunner.runtime.user_code import RecordCursor

CONCURRENCY = 16  # The default number of calls in flight.
WINDOW_FACTOR = 16  # A slow call stalls the others only after this multiple of the concurrency has been started.
ITEMS_MAX = 256  # An async generator is paused while this many of its items are waiting.
_PAUSE_S = 0.01  # The event loop runs at least this often, unless a single record or result takes longer.

Tag = TypeVar("Tag")


class _Call(msgspec.Struct, Generic[Tag], eq=False):
    tag: Tag
    context: AsyncCall
    mark: RecordCursor | None  # The input record from which the argument comes.
    items: list[Any] = []
    error: BaseException | None = None
    is_done: bool = False
    consumed: "asyncio.Future[None] | None" = None  # A paused generator waits for this.
    task: "asyncio.Task[None] | None" = None


class AsyncCalls(Generic[Tag]):
    """The calls of one async function in one task.

    returned: Converts the result of a coroutine to items that user code can no longer modify.
    yielded:  Does the same for each item of an async generator.
    batches:  The arguments are large, so no more of them are held than there are calls in flight.
    skips:    The consumer continues after a failed call, and needs all items of a call at once.
    """

    def __init__(
        self,
        function: UserFunction,
        *,
        returned: Callable[[Any], Iterable[Any]],
        yielded: Callable[[Any], Iterable[Any]],
        batches: bool = False,
        skips: bool = False,
    ) -> None:
        self._function, self._returned, self._yielded, self._skips = function.call, returned, yielded, skips
        self._reads_input = function.whole
        self._task, self._slot = task(), slot_state()
        self._cursor: RecordCursor = self._task.cursor or RecordCursor()
        self._limiter = self._slot.limiter(function.limits) if function.limits.rate else None
        self._concurrency = function.limits.concurrency or CONCURRENCY
        self._window_max = self._concurrency * (1 if batches else WINDOW_FACTOR)
        self._items_max = 1 if batches else ITEMS_MAX
        self._window: deque[_Call[Tag]] = deque()
        self._running = 0
        self._has_failed = False
        self._turn = asyncio.Lock()  # Calls take their permits in order.
        self._changed: asyncio.Future[None] | None = None

    def run(self, arguments: Iterable[tuple[Tag, Any]]) -> Iterator[tuple[Tag, list[Any], BaseException | None]]:
        """Call the function for each (tag, argument), and yield (tag, items, error) in the same order.

        The items of an async generator may come in several parts. Unless `skips` is set, the consumer must stop at the
        first error. While it handles a result, `task().split` and the task's cursor are those of the argument.
        """
        window, unread, ran_at = self._window, iter(arguments), time.monotonic()
        has_more = True
        try:
            while has_more or window:
                if has_more and self._has_capacity:
                    has_more = self._start_next(unread)
                elif self._is_ready(window[0]):
                    yield from self._consume(window[0])
                else:
                    self._changed = self._slot.loop.create_future()
                    self._slot.run_until(self._changed)
                    ran_at = time.monotonic()
                if time.monotonic() - ran_at > _PAUSE_S:
                    self._slot.run_until(asyncio.sleep(0))
                    ran_at = time.monotonic()
        finally:
            self._slot.cancel({call.task for call in window if call.task and not call.task.done()})

    @property
    def _has_capacity(self) -> bool:
        return self._running < self._concurrency and len(self._window) < self._window_max and not self._has_failed

    def _is_ready(self, call: _Call[Tag]) -> bool:
        return call.is_done or (bool(call.items) and not self._skips)

    def _start_next(self, unread: Iterator[tuple[Tag, Any]]) -> bool:
        """Start a call for the next argument. Return False if there is none."""
        for tag, argument in unread:
            call = _Call(tag, AsyncCall(self._task.split), None if self._reads_input else self._cursor.mark())
            call.task = self._slot.loop.create_task(self._call(call, argument))
            self._window.append(call)
            self._running += 1
            return True
        return False

    def _consume(self, call: _Call[Tag]) -> Iterator[tuple[Tag, list[Any], BaseException | None]]:
        items, call.items = call.items, []
        if call.is_done:
            self._window.popleft()
        _complete(call.consumed)
        before = self._task.split, self._cursor.pinned
        self._task.split, self._cursor.pinned = call.context.split, call.mark
        rows, call.context.named_rows = call.context.named_rows, None if call.is_done else []
        for name, row in rows or ():
            self._task.write_named(name, row)
        yield call.tag, items, call.error
        self._task.split, self._cursor.pinned = before
        self._task.progress()

    async def _call(self, call: _Call[Tag], argument: Any) -> None:
        if not self._reads_input:
            current_call.set(call.context)
        try:
            if self._limiter is not None:
                await self._take_permit(self._limiter)
            result = self._function(argument)
            if inspect.isasyncgen(result):
                async with aclosing(result):
                    async for item in result:
                        await self._add(call, item)
            else:
                call.items.extend(self._returned(await result))
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # Includes SystemExit, and a CancelledError that user code lets escape.
            call.error = error
            self._cancel_after(call)
        call.is_done = True
        self._running -= 1
        self._task.progress()
        _complete(self._changed)

    async def _add(self, call: _Call[Tag], item: Any) -> None:
        call.items.extend(self._yielded(item))
        self._task.progress()
        if call.items and not self._skips:
            if self._window and call is self._window[0]:
                _complete(self._changed)
            if len(call.items) >= self._items_max or is_large(item):
                call.consumed = self._slot.loop.create_future()
                await call.consumed

    def _cancel_after(self, failed: _Call[Tag]) -> None:
        """Stop the calls after a failed one. Earlier ones continue, so that a retry reports the same record."""
        if not (self._skips or self._has_failed):
            self._has_failed = True
            for call in reversed(self._window):
                if call is failed:
                    break
                assert call.task is not None
                call.task.cancel()

    async def _take_permit(self, limiter: RateLimiter) -> None:
        async with self._turn:
            while (delay_s := limiter.take()) != 0:
                if delay_s is None:
                    await asyncio.to_thread(limiter.renew)
                else:
                    await asyncio.sleep(min(delay_s, PROGRESS_S))
                self._task.progress()


def _complete(future: "asyncio.Future[None] | None") -> None:
    if future is not None and not future.done():
        future.set_result(None)
