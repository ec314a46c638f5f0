"""Concurrent calls of an async function, or of a blocking one in threads, with results in the order of the input.

    records ──► window: [finished] [running] [finished] [waiting for the rate limit] ──► results of the oldest call

Three limits bound the memory: the calls in flight, the window of calls whose results have not been consumed, and the
items that an async generator may produce ahead of the consumer.

The task's thread reads the records and consumes the results, and the slot's event loop makes the calls in another
thread. A slow reader or consumer therefore does not delay the calls in flight. The threads share only deques, and
attributes that just one of them assigns.
"""

import asyncio
import inspect
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import aclosing
from functools import partial
from itertools import count
from typing import Any, TypeVar

from jobrunner.data.columns.object_reuse import is_large
from jobrunner.engine.functions.context import PROGRESS_S, CallContext, current_call, task
from jobrunner.engine.functions.event_loop import in_thread
from jobrunner.engine.functions.rate_limit import RateLimiter
from jobrunner.engine.functions.slot_state import slot_state
from jobrunner.engine.functions.timing import FunctionTimer
from jobrunner.engine.functions.user_function import UserFunction
from jobrunner.engine.runtime.cursor import RecordCursor
from jobrunner.engine.runtime.record_errors import ErrorGuard, RecordCall
from jobrunner.engine.runtime.user_code import blame_record

CONCURRENCY = 16  # The default number of calls in flight.

# A slow call blocks new calls only when the window holds this many times `concurrency` calls.
WINDOW_FACTOR = 16

# An async generator is paused while this many of its items are waiting.
ITEMS_MAX = 256

Item = TypeVar("Item")


class AsyncCalls:
    """The concurrent calls of one function in one task.

    convert_result:   Converts the result of a call to items that user code can no longer modify.
    convert_item:     Does the same for each item of an async generator.
    batches:          The arguments are large, so no more of them are held than there are calls in flight.
    guard:            Repeats or skips failed calls. The items of a call are then held until it has succeeded.
    reports_argument: A failure report shows the call's argument instead of the stage's input record.
    """

    def __init__(
        self,
        function: UserFunction,
        *,
        convert_result: Callable[[Any], Iterable[Any]],
        convert_item: Callable[[Any], Iterable[Any]],
        batches: bool = False,
        guard: ErrorGuard | None = None,
        reports_argument: bool = False,
    ) -> None:
        self._function = function.call
        self._is_blocking = not function.is_async
        self._timer = FunctionTimer(function.label)  # Calls overlap, so this times the task's waits for them.
        self._convert_result = convert_result
        self._convert_item = convert_item

        self._guard = guard
        if guard is not None:
            guard.make_call = self._make_call
            guard.wait_for_calls = partial(self._wait_until, lambda: not self._in_flight)
        self._skips_failures = guard is not None and guard.policy.on_error != "fail"
        self._reports_argument = reports_argument
        self._is_stage_function = function.traits.is_stage_function

        self._task = task()
        self._loop = slot_state().loop
        self._cursor: RecordCursor = self._task.cursor or RecordCursor()  # The record that errors are blamed on.

        self._limiter: RateLimiter | None = None
        if function.limits.rate:
            self._limiter = slot_state().limiter(function.limits)
        self._concurrency = function.limits.concurrency or CONCURRENCY
        if batches:
            self._window_max = self._concurrency
            self._items_max = 1
        else:
            self._window_max = self._concurrency * WINDOW_FACTOR
            self._items_max = ITEMS_MAX

        self._changed = threading.Event()  # A call has finished, or has produced items.
        self._unstarted: deque[tuple[RecordCall, object]] = deque()  # Calls on their way to the loop, with arguments.

        # Owned by the task's thread.
        self._window: deque[RecordCall] = deque()
        self._started_count = 0

        # Owned by the event loop.
        self._running: dict[RecordCall, asyncio.Task[None]] = {}  # In the order of the input.
        self._paused: dict[RecordCall, asyncio.Future[None]] = {}  # Generators that wait for the consumer.
        self._finished_count = 0
        self._is_stopped = False  # No further call may start.
        self._permit_lock = asyncio.Lock()  # Makes calls take their rate-limit permits in order.

    # --- in the task's thread ---

    def run(self, arguments: Iterable[object]) -> Iterator[Iterable[Any]]:
        """Call the function for each argument, and yield the items in the same order. Raises the first call's error.

        The items of an async generator may come in several parts. While the consumer handles a result,
        `task().split` and the task's cursor are those of the argument.
        """
        window = self._window
        unread = iter(arguments)
        has_more = True
        try:
            while has_more or window:
                if has_more and self._has_capacity:
                    has_more = self._start_next(unread)
                elif window and self._is_ready(window[0]):
                    yield from self._consume(window[0])
                else:
                    self._wait_for_change()
            if self._guard is not None:
                yield from self._guard.finish()
        finally:
            if window or self._in_flight:
                self._loop.cancel(self._stop)

    def _wait_for_change(self) -> None:
        self._timer.call(self._changed.wait)
        # Clear before the conditions are checked again, so that no change is missed.
        self._changed.clear()

    def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._wait_for_change()

    @property
    def _in_flight(self) -> int:
        return self._started_count - self._finished_count

    @property
    def _has_capacity(self) -> bool:
        return self._in_flight < self._concurrency and len(self._window) < self._window_max and not self._is_stopped

    def _is_ready(self, call: RecordCall) -> bool:
        return bool(call.ended_at) or (bool(call.items) and self._guard is None)

    def _start_next(self, unread: Iterator[object]) -> bool:
        """Start a call for the next argument. Return False if there is none."""
        for argument in unread:
            mark = None if self._is_stage_function else self._cursor.mark()
            call = RecordCall(argument, self._task.split, mark)
            if self._guard is not None:
                call.record = self._guard.original(argument)
                call.retries = self._guard.policy.retries
            self._window.append(call)
            self._start(call, argument)
            return True
        return False

    def _start(self, call: RecordCall, argument: object) -> None:
        self._started_count += 1
        self._unstarted.append((call, argument))
        # A wake-up is expensive, and one is already pending unless this call is the first.
        if len(self._unstarted) == 1:
            self._loop.call_soon(self._start_calls)

    def _make_call(self, call: RecordCall, argument: object) -> None:
        """Make a call outside the window, and wait for its end."""
        self._wait_until(lambda: self._in_flight < self._concurrency)
        self._start(call, argument)
        self._wait_until(lambda: call.ended_at)

    def _consume(self, call: RecordCall) -> Iterator[Iterable[Any]]:
        # Read before taking the items, or the call's last items could be missed.
        is_done = bool(call.ended_at)
        if is_done:
            self._window.popleft()

        if self._guard is not None:
            yield from self._guard.settle(call)
        elif self._is_stage_function:
            # The function itself moves the cursor.
            yield self._take_items(call, is_done=is_done)
        else:
            yield from call.deliver(self._cursor, partial(self._take_items, call, is_done=is_done))
        self._task.progress()

    def _take_items(self, call: RecordCall, *, is_done: bool) -> list[Any]:
        items = _take_all(call.items)
        if not is_done:
            self._loop.call_soon(partial(self._resume, call))
        elif call.error is not None:
            raise call.error
        return items

    # --- in the event loop ---

    def _start_calls(self) -> None:
        while self._unstarted:
            call, argument = self._unstarted.popleft()
            if not self._is_stopped:
                self._running[call] = asyncio.create_task(self._call(call, argument))

    def _stop(self) -> "list[asyncio.Task[None]]":
        self._is_stopped = True
        return list(self._running.values())

    async def _call(self, call: RecordCall, argument: object) -> None:
        context = CallContext(call.split, call.named_rows)
        if not self._is_stage_function:
            current_call.set(context)
        try:
            if self._guard is None:
                await self._call_once(call, argument)
            else:
                await self._call_with_retries(call, argument, self._guard)
        except BaseException as error:
            # Includes SystemExit, and a CancelledError that user code lets escape.
            if self._reports_argument:
                blame_record(error, call.record)
            call.error = error
            self._cancel_after(call)

        # The call has returned, so later rows are written directly.
        context.named_rows = None
        del self._running[call]
        self._finished_count += 1
        call.ended_at = time.monotonic()
        self._notify()

    async def _call_once(self, call: RecordCall, argument: object) -> None:
        if self._limiter is not None:
            await self._take_permit(self._limiter)
        elif self._guard is not None:
            await self._wait_for_service()
        if self._is_blocking:
            call.items.extend(await in_thread(self._call_and_collect, argument))
        else:
            await self._call_in_loop(call, argument)
        self._task.progress()

    async def _call_in_loop(self, call: RecordCall, argument: object) -> None:
        result = self._function(argument)
        if inspect.isasyncgen(result):
            async with aclosing(result):
                async for item in result:
                    await self._add(call, item)
        else:
            call.items.extend(self._convert_result(await result))

    async def _call_with_retries(self, call: RecordCall, argument: object, guard: ErrorGuard) -> None:
        for tries in count(1):
            try:
                await self._call_once(call, argument)
                return
            except Exception as error:
                for pause_s in guard.pauses_after(call, error, tries):
                    await asyncio.sleep(pause_s)
                if not call.is_retried(error, tries):
                    raise
            call.items.clear()
            call.named_rows.clear()
            argument = guard.original(call.record)

    async def _wait_for_service(self) -> None:
        """Wait while another call's Retry-After lasts."""
        if self._guard is not None:
            for pause_s in self._guard.holds():
                await asyncio.sleep(pause_s)

    def _notify(self) -> None:
        if not self._changed.is_set():
            self._changed.set()

    async def _add(self, call: RecordCall, item: object) -> None:
        call.items.extend(self._convert_item(item))
        self._task.progress()
        if self._guard is not None:
            return
        self._notify()
        if len(call.items) >= self._items_max or is_large(item):
            while call.items:
                self._paused[call] = asyncio.get_running_loop().create_future()
                await self._paused[call]

    def _resume(self, call: RecordCall) -> None:
        consumed = self._paused.pop(call, None)
        if consumed is not None and not consumed.done():
            consumed.set_result(None)

    def _cancel_after(self, failed: RecordCall) -> None:
        """Stop the calls after a failed one. Earlier ones continue, so every attempt reports the same record."""
        if self._skips_failures or self._is_stopped:
            return
        self._is_stopped = True
        for call, running in reversed(self._running.items()):
            if call is failed:
                break
            running.cancel()

    async def _take_permit(self, limiter: RateLimiter) -> None:
        async with self._permit_lock:
            # Waiting with a permit in hand would let all queued calls start together afterwards.
            await self._wait_for_service()
            while (delay_s := limiter.take()) != 0:
                if delay_s is None:
                    # The reserved permits are used up or have expired.
                    await asyncio.to_thread(limiter.renew)
                else:
                    await asyncio.sleep(min(delay_s, PROGRESS_S))
                self._task.progress()
                await self._wait_for_service()

    # --- in the thread of a blocking call ---

    def _call_and_collect(self, argument: object) -> list[Any]:
        """Call the function and exhaust its result in this thread.

        Iterating over a lazy result may block too, and the thread's next call may reuse a buffer.
        """
        items = []
        try:
            for item in self._convert_result(self._function(argument)):
                items.append(item)
                self._task.progress()
        except StopIteration as error:
            # asyncio cannot set StopIteration on a future.
            raise RuntimeError("the function raised StopIteration") from error
        return items


def _take_all(shared: deque[Item]) -> list[Item]:
    """Remove and return the items of a deque, to which another thread may be appending."""
    return [shared.popleft() for _ in range(len(shared))]
