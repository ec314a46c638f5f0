"""State that outlives a task: the attributes from `setup_slot()`, the event loop, and permits under a rate limit.

The state belongs to one job and one process. That process is a *slot*, which runs a worker's tasks one at a time.
`run_inline` and `replay` also act as slots.
"""

import gc
import hashlib
import inspect
import pickle
import time
import traceback
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from types import MemberDescriptorType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

import cloudpickle
import msgspec

from jobrunner.engine.functions.background import work_ignored
from jobrunner.engine.functions.context import OutsideTask, running, task
from jobrunner.engine.functions.random_numbers import preserve_random_state
from jobrunner.engine.functions.rate_limit import CallLimits, CallSchedule, RateLimiter, Reservation
from jobrunner.engine.functions.traits import has_slot_close

if TYPE_CHECKING:
    from jobrunner.engine.functions.event_loop import LoopThread

Reserve = Callable[[CallLimits, int], Reservation]  # Requests permits for this many rate-limited calls.

# Calls a method of the user's class, and awaits it if necessary.
CallHook = Callable[[Callable[[], object]], object]

_END = object()
_REFERENCE_DEPTH_MAX = 4


class _SlotSetup(msgspec.Struct):
    """What `setup_slot()` has done for one of the user's classes."""

    function: object  # Storing it keeps its id unique.
    attributes: dict[str, object]
    instance: Any  # That of the latest task.
    call: CallHook

    def share_with(self, instance: object) -> None:
        self.instance = instance
        for name, value in self.attributes.items():
            object.__setattr__(instance, name, value)

    def close(self) -> None:
        """Run `close_slot()`. Its errors are only logged, since the slot's tasks may have been committed."""
        if has_slot_close(self.instance):
            try:
                self.call(self.instance.close_slot)
            except Exception:
                traceback.print_exc()


class JobSlotState:
    """The state of one job in this process. Without `reserve`, a rate limit applies to this process alone."""

    def __init__(self, job: str, reserve: Reserve | None) -> None:
        self.job = job
        self._reserve = reserve or self._reserve_locally
        self._first_task = task()
        self._setups: dict[int, _SlotSetup] = {}  # By `id(function)`.
        # By function name, how many times in a row setting it up again has saved no record.
        self.futile_setups: dict[str, int] = {}
        self._limiters: dict[int, RateLimiter] = {}  # By group: the functions that share one rate limit.
        self._schedules: dict[int, CallSchedule] = {}
        self._loop: LoopThread | None = None

    def set_up(self, function: object, instance: Any, call: CallHook) -> None:
        """Run `setup_slot()` through `call` on the first instance of a user's class. Later ones get its attributes."""
        if id(function) in self._setups:
            self._setups[id(function)].share_with(instance)
            return

        before = _attributes(instance)
        digests = {name: _digest(value) for name, value in before.items()}

        # A task must draw the same numbers even if it is the first in its slot. Work that starts here may
        # go on until `close_slot()`.
        with preserve_random_state(), work_ignored():
            call(getattr(instance, "setup_slot", lambda: None))
        changed = {
            name: value
            for name, value in _attributes(instance).items()
            if name not in before or before[name] is not value or digests[name] != _digest(value)
        }
        self._setups[id(function)] = _SlotSetup(function, changed, instance, call)

    def set_up_again(self, function: object, instance: object, create: Callable[[], Any], call: CallHook) -> None:
        """Replace what `setup_slot()` has given `instance`, which keeps the state of its task.

        What `setup()` has derived from that, such as a connection's cursor, is replaced too.
        """
        old = self._setups.pop(id(function))
        own = {name: value for name, value in _attributes(instance).items() if name not in old.attributes}
        derived = [name for name, value in own.items() if _refers_to(value, old.attributes.values())]
        old.close()

        # Two models may not fit in memory.
        old.attributes = dict.fromkeys(old.attributes)
        old.share_with(instance)

        fresh = create()
        self.set_up(function, fresh, old.call)
        self._setups[id(function)].share_with(instance)

        if derived and hasattr(fresh, "setup"):
            emitted = call(fresh.setup)
            if inspect.isgenerator(emitted):
                deque(emitted, maxlen=0)
            for name in _attributes(fresh).keys() & derived:
                object.__setattr__(instance, name, getattr(fresh, name))

    def limiter(self, limits: CallLimits) -> RateLimiter:
        if limits.group not in self._limiters:
            self._limiters[limits.group] = RateLimiter(limits.rate, partial(self._reserve, limits), time.monotonic)
        return self._limiters[limits.group]

    def _reserve_locally(self, limits: CallLimits, requested: int) -> Reservation:
        schedule = self._schedules.setdefault(limits.group, CallSchedule())
        return schedule.reserve(limits.rate, requested, time.monotonic())

    @property
    def loop(self) -> "LoopThread":
        """The event loop. It is the same for all tasks, because connections belong to the loop that opened them."""
        if self._loop is None:
            # Lazy: asyncio is slow to import.
            from jobrunner.engine.functions.event_loop import LoopThread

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
            except BaseException as error:
                # Raised below, so that its traceback has no frames of asyncio.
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
        with ExitStack() as stack:
            # `close_slot()` may read parameters, although no task is running any more.
            try:
                task()
            except OutsideTask:
                stack.enter_context(running(self._first_task))
            while self._setups:
                _, setup = self._setups.popitem()
                setup.close()

        if self._loop is not None:
            self._loop.close()


_state: JobSlotState | None = None
_reserve: Reserve | None = None
# By function name, the records that have failed in a row in this slot. A worker passes them on to the next process.
consecutive_failures: dict[str, int] = {}


def slot_state() -> JobSlotState:
    """Return the state of the current task's job. Raises OutsideTask."""
    global _state
    if _state is None or _state.job != task().job:
        close_slot_state()
        _state = JobSlotState(task().job, _reserve)
    return _state


@lru_cache(maxsize=1)
def stage_cache(job: str, stage: str, broadcast_digests: tuple[int, ...]) -> list[tuple[object, Any]]:
    """Return the (key, value) cache of what tasks build from broadcasts. It lasts until the arguments change."""
    return []


def set_permit_source(reserve: Reserve) -> None:
    """Make all jobs in this process obtain their permits from `reserve`."""
    global _reserve
    _reserve = reserve


@contextmanager
def new_slot() -> Iterator[None]:
    """Run the tasks in this block as one new slot, and release its state afterwards."""
    close_slot_state()
    consecutive_failures.clear()
    try:
        yield
    finally:
        stage_cache.cache_clear()
        close_slot_state()


def close_slot_state() -> None:
    """Run each `close_slot()`, and release the state of this process's job."""
    global _state
    try:
        if _state is not None:
            _state.close()
    finally:
        _state = None


def _attributes(instance: object) -> dict[str, object]:
    """Return the attributes of an object, including those in `__slots__`."""
    attributes = dict(getattr(instance, "__dict__", {}))
    for cls in type(instance).__mro__:
        for name, member in vars(cls).items():
            if type(member) is MemberDescriptorType:
                # It has no value.
                with suppress(AttributeError):
                    attributes[name] = member.__get__(instance)
    return attributes


def _refers_to(value: object, targets: Iterable[object]) -> bool:
    """Return whether a value is a handle that depends on one of the targets, as a cursor does on its connection."""
    target_ids = {id(target) for target in targets if gc.is_tracked(target)}
    level = [value]
    for _ in range(_REFERENCE_DEPTH_MAX):
        if not target_ids.isdisjoint(map(id, level)):
            # Anything that can be pickled is data, which may hold the task's results.
            return id(value) in target_ids or not _digest(value)
        level = gc.get_referents(*(part for part in level if not isinstance(part, type | ModuleType)))
    return False


def _digest(value: object) -> bytes:
    """Return a digest that shows whether a value was modified in place, or b"" if it cannot be pickled."""
    # cloudpickle would include the code of a script's class, and the globals that it uses.
    for dump in (pickle.dump, cloudpickle.dump):
        digest = hashlib.sha256()
        with suppress(Exception):
            dump(value, SimpleNamespace(write=digest.update), pickle.HIGHEST_PROTOCOL)
            return digest.digest()
    return b""
