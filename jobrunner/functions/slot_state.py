"""State that outlives a task: the attributes from `setup_slot()`, the event loop, and permits under a rate limit.

It belongs to one job and one process. A slot runs its tasks one at a time, and so do `run_inline` and `replay`.
The event loop runs on the tasks' own thread, and only while a task waits for it.
"""

import hashlib
import inspect
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import MemberDescriptorType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from jobrunner.functions.context import task
from jobrunner.functions.rate_limit import CONCURRENCY_MAX, CallLimits, CallSchedule, RateLimiter, Reservation

if TYPE_CHECKING:
    import asyncio

Reserve = Callable[[CallLimits, int], Reservation]  # Reserves up to this many calls.

_CANCEL_S = 5.0  # The time that cancelled coroutines get to clean up.
_END = object()


class SlotState:
    """The state of one job in this process. Without `reserve`, a rate limit applies to this process alone."""

    def __init__(self, job: str, reserve: Reserve | None) -> None:
        self.job = job
        self._reserve = reserve or self._reserve_here
        self._attributes: dict[int, tuple[Any, dict[str, Any]]] = {}  # By id of the function, which is kept alive.
        self._limiters: dict[int, RateLimiter] = {}
        self._schedules: dict[int, CallSchedule] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def set_up(self, function: Any, instance: Any, call: Callable[[Callable[[], Any]], Any]) -> None:
        """Call `setup_slot()` of the first instance of `function` with `call`, and give later ones its attributes."""
        if id(function) in self._attributes:
            for name, value in self._attributes[id(function)][1].items():
                object.__setattr__(instance, name, value)
            return
        before = {name: (value, _digest(value)) for name, value in _attributes(instance).items()}
        with random_state_kept():  # A task must draw the same numbers whether or not it is the first in its slot.
            call(instance.setup_slot)
        changed = {
            name: value
            for name, value in _attributes(instance).items()
            if name not in before or before[name][0] is not value or before[name][1] != _digest(value)
        }
        self._attributes[id(function)] = function, changed

    def limiter(self, limits: CallLimits) -> RateLimiter:
        if limits.group not in self._limiters:
            self._limiters[limits.group] = RateLimiter(limits.rate, partial(self._reserve, limits), time.monotonic)
        return self._limiters[limits.group]

    def _reserve_here(self, limits: CallLimits, wanted: int) -> Reservation:
        return self._schedules.setdefault(limits.group, CallSchedule()).reserve(limits.rate, wanted, time.monotonic())

    @property
    def loop(self) -> "asyncio.AbstractEventLoop":
        """The event loop. It is the same for all tasks, because connections belong to the loop that opened them."""
        if self._loop is None:
            import asyncio  # Slow to import, and most jobs do not need it.
            from concurrent.futures import ThreadPoolExecutor

            self._loop = asyncio.new_event_loop()
            # The default size of the pool would cap the concurrency of a function that uses asyncio.to_thread().
            self._loop.set_default_executor(ThreadPoolExecutor(CONCURRENCY_MAX + 1))
        return self._loop

    def run_until(self, awaitable: Awaitable[Any]) -> Any:
        """Run the event loop until `awaitable` is done, and return its result."""
        import asyncio

        if asyncio._get_running_loop() is None:
            return self.loop.run_until_complete(awaitable)
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(1) as pool:  # This thread already runs a loop, as in a notebook.
            return pool.submit(self.loop.run_until_complete, awaitable).result()

    def call_in_loop(self, function: Callable[[], Any]) -> Any:
        """Call a function inside the event loop. Await a coroutine, and convert an async generator to a generator."""

        async def outcome() -> tuple[Any, BaseException | None]:
            try:
                result = function()
                return await result if inspect.iscoroutine(result) else result, None
            except BaseException as error:  # Raised below, so that its traceback has no frames of asyncio.
                return None, error

        result, error = self.run_until(outcome())
        if error is not None:
            raise error
        return self._iterate(result) if inspect.isasyncgen(result) else result

    def _iterate(self, items: AsyncIterator[Any]) -> Iterator[Any]:
        async def take() -> Any:
            return await anext(items, _END)

        while (item := self.call_in_loop(take)) is not _END:
            yield item

    def cancel(self, tasks: "set[asyncio.Task[Any]]") -> None:
        """Cancel tasks of the event loop, and let them clean up."""
        import asyncio

        if tasks and not self.loop.is_closed():
            for one in tasks:
                one.cancel()
            if not self.loop.is_running():
                self.run_until(asyncio.wait(tasks, timeout=_CANCEL_S))

    def close(self) -> None:
        self._attributes.clear()
        if self._loop is not None:
            import asyncio

            self.cancel(asyncio.all_tasks(self._loop))
            self.run_until(self._loop.shutdown_asyncgens())
            self._loop.close()


_state: SlotState | None = None
_reserve: Reserve | None = None


def slot_state() -> SlotState:
    """Return the state of the current task's job. Raises OutsideTask."""
    global _state
    if _state is None or _state.job != task().job:
        _discard()
        _state = SlotState(task().job, _reserve)
    return _state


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
        _discard()


def _discard() -> None:
    global _state
    state, _state = _state, None
    if state is not None:
        state.close()


@contextmanager
def random_state_kept() -> Iterator[None]:
    """Save and restore the global random generators."""
    import numpy.random

    python_state, numpy_state = random.getstate(), numpy.random.get_state(legacy=False)
    try:
        yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)


def _attributes(instance: Any) -> dict[str, Any]:
    """Return the attributes of an object, including those in `__slots__`."""
    found = dict(getattr(instance, "__dict__", {}))
    for kind in type(instance).__mro__:
        for name, member in vars(kind).items():
            if type(member) is MemberDescriptorType:
                with suppress(AttributeError):  # It has no value.
                    found[name] = member.__get__(instance)
    return found


def _digest(value: Any) -> bytes:
    """Return a digest that shows whether a value was modified in place, or b"" if it cannot be pickled."""
    import cloudpickle

    digest = hashlib.sha256()
    try:
        cloudpickle.dump(value, SimpleNamespace(write=digest.update))
    except Exception:
        return b""
    return digest.digest()
