"""State that outlives a task: the attributes from `setup_slot()`, the event loop, and permits under a rate limit.

It belongs to one job and one process. A slot runs its tasks one at a time, and so do `run_inline` and `replay`.
The event loop has a thread of its own, so that calls in flight continue while a task runs its other functions.
"""

import hashlib
import inspect
import random
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from types import MemberDescriptorType, SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar

from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.rate_limit import CONCURRENCY_MAX, CallLimits, CallSchedule, RateLimiter, Reservation

if TYPE_CHECKING:
    import asyncio

Reserve = Callable[[CallLimits, int], Reservation]  # Reserves up to this many calls.
Result = TypeVar("Result")

_CANCEL_S = 5.0  # The time that cancelled coroutines get to clean up.
_END = object()


class LoopThread:
    """An event loop, and the thread that runs it. Any thread may call the methods."""

    def __init__(self) -> None:
        import asyncio  # Slow to import, and most jobs do not need it.
        from concurrent.futures import ThreadPoolExecutor

        self._loop = asyncio.new_event_loop()
        # The default size of the pool would cap the concurrency of a function that uses asyncio.to_thread().
        self._loop.set_default_executor(ThreadPoolExecutor(CONCURRENCY_MAX + 1))
        self._is_closed = False
        self._thread = threading.Thread(target=self._serve, name="jobrunner-async", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while not self._is_closed:
            with suppress(KeyboardInterrupt, SystemExit):  # A coroutine has raised it, and its waiter gets it too.
                self._loop.run_forever()
        self._loop.close()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call a function in the loop, with a copy of the caller's context variables."""
        self._loop.call_soon_threadsafe(callback)

    def run(self, coroutine: Coroutine[object, object, Result]) -> Result:
        """Run a coroutine in the loop, and wait for its result."""
        import asyncio

        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def cancel(self, find_tasks: "Callable[[], Collection[asyncio.Task[Any]]]") -> None:
        """Cancel the tasks that a function, called in the loop, returns. Wait briefly for them to clean up."""
        if not self._is_closed:
            self._run_briefly(_cancel(find_tasks))

    def close(self) -> None:
        """Cancel all tasks, and end the thread."""
        import asyncio

        self.cancel(asyncio.all_tasks)
        self._run_briefly(self._loop.shutdown_asyncgens())
        self.call_soon(self._stop)
        self._thread.join(_CANCEL_S)

    def _stop(self) -> None:
        self._is_closed = True
        self._loop.stop()

    def _run_briefly(self, coroutine: Coroutine[object, object, None]) -> None:
        import asyncio

        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        if threading.current_thread() is not self._thread:  # The garbage collector may run in any thread.
            with suppress(TimeoutError):  # User code blocks the loop, or ignores its cancellation.
                future.result(_CANCEL_S)


async def _cancel(find_tasks: "Callable[[], Collection[asyncio.Task[Any]]]") -> None:
    import asyncio

    tasks = set(find_tasks()) - {asyncio.current_task()}
    for one in tasks:
        one.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_CANCEL_S)


class JobSlotState:
    """The state of one job in this process. Without `reserve`, a rate limit applies to this process alone."""

    def __init__(self, job: str, reserve: Reserve | None) -> None:
        self.job = job
        self._reserve = reserve or self._reserve_here
        # By id of the function, which is kept alive.
        self._attributes: dict[int, tuple[object, dict[str, object]]] = {}
        self._limiters: dict[int, RateLimiter] = {}
        self._schedules: dict[int, CallSchedule] = {}
        self._loop: LoopThread | None = None

    def set_up(self, function: object, instance: Any, call: Callable[[Callable[[], object]], object]) -> None:
        """Call `setup_slot()` of the first instance of `function` with `call`, and give later ones its attributes."""
        if id(function) in self._attributes:
            _, attributes = self._attributes[id(function)]
            for name, value in attributes.items():
                object.__setattr__(instance, name, value)
            return
        before = _attributes(instance)
        digests = {name: _digest(value) for name, value in before.items()}
        with random_state_kept():  # A task must draw the same numbers whether or not it is the first in its slot.
            call(instance.setup_slot)
        changed = {
            name: value
            for name, value in _attributes(instance).items()
            if name not in before or before[name] is not value or digests[name] != _digest(value)
        }
        self._attributes[id(function)] = function, changed

    def limiter(self, limits: CallLimits) -> RateLimiter:
        if limits.group not in self._limiters:
            self._limiters[limits.group] = RateLimiter(limits.rate, partial(self._reserve, limits), time.monotonic)
        return self._limiters[limits.group]

    def _reserve_here(self, limits: CallLimits, wanted: int) -> Reservation:
        schedule = self._schedules.setdefault(limits.group, CallSchedule())
        return schedule.reserve(limits.rate, wanted, time.monotonic())

    @property
    def loop(self) -> LoopThread:
        """The event loop. It is the same for all tasks, because connections belong to the loop that opened them."""
        if self._loop is None:
            self._loop = LoopThread()
        return self._loop

    def call_in_loop(self, function: Callable[[], Any]) -> Any:
        """Call a function inside the event loop. Await a coroutine, and convert an async generator to a generator."""

        async def outcome() -> tuple[object, BaseException | None]:
            try:
                result = function()
                if inspect.iscoroutine(result):
                    result = await result
                return result, None
            except BaseException as error:  # Raised below, so that its traceback has no frames of asyncio.
                return None, error

        result, error = self.loop.run(outcome())
        if error is not None:
            raise error
        if inspect.isasyncgen(result):
            return self._iterate(result)
        return result

    def _iterate(self, items: AsyncIterator[object]) -> Iterator[object]:
        async def take() -> object:
            return await anext(items, _END)

        while (item := self.call_in_loop(take)) is not _END:
            yield item

    def close(self) -> None:
        self._attributes.clear()
        if self._loop is not None:
            self._loop.close()


_state: JobSlotState | None = None
_reserve: Reserve | None = None


def slot_state() -> JobSlotState:
    """Return the state of the current task's job. Raises OutsideTask."""
    global _state
    if _state is None or _state.job != task().job:
        _discard()
        _state = JobSlotState(task().job, _reserve)
    return _state


@lru_cache(maxsize=1)
def stage_cache(job: str, stage: str, broadcast_digests: tuple[int, ...]) -> list[tuple[object, Any]]:
    """Return the same `Task.cache` for consecutive tasks with the same broadcasts. Any other task needs the memory."""
    return []


def reserve_calls_with(reserve: Reserve) -> None:
    """Make all jobs in this process obtain their permits from `reserve`."""
    global _reserve
    _reserve = reserve


@contextmanager
def new_slot() -> Iterator[None]:
    """Run the tasks in this block as one new slot, and release its state afterwards."""
    _discard()
    try:
        yield
    finally:
        stage_cache.cache_clear()
        _discard()


def _discard() -> None:
    global _state
    state = _state
    _state = None
    if state is not None:
        state.close()


@contextmanager
def random_state_kept() -> Iterator[None]:
    """Save and restore the global random generators."""
    import numpy.random

    python_state = random.getstate()
    numpy_state = numpy.random.get_state(legacy=False)
    try:
        yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)


def _attributes(instance: object) -> dict[str, object]:
    """Return the attributes of an object, including those in `__slots__`."""
    found = dict(getattr(instance, "__dict__", {}))
    for kind in type(instance).__mro__:
        for name, member in vars(kind).items():
            if type(member) is MemberDescriptorType:
                with suppress(AttributeError):  # It has no value.
                    found[name] = member.__get__(instance)
    return found


def _digest(value: object) -> bytes:
    """Return a digest that shows whether a value was modified in place, or b"" if it cannot be pickled."""
    import cloudpickle

    digest = hashlib.sha256()
    try:
        cloudpickle.dump(value, SimpleNamespace(write=digest.update))
    except Exception:
        return b""
    return digest.digest()
