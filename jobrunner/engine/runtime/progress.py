"""Progress reports between the calls of a user's function.

Records flow through `map`, `chain` and `compress`, which run in C, because per-record Python code would cost more
than many map functions do. Records are therefore processed in steps. A step is a short iterator whose length hint is
the number of remaining items, from which the record count and the current record can be derived at any time.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, repeat
from typing import TYPE_CHECKING, Any

from jobrunner.engine.functions.context import Task, task

if TYPE_CHECKING:
    pass


# A faster step (the records between two progress reports) doubles the step size.
_FAST_STEP_S = 0.001

# A slower step resets the step size to 1.
_SLOW_STEP_S = 0.05

_STEP_MAX = 4_096


def with_progress(items: Iterable[Any], progress: Callable[[], None]) -> Iterator[Any]:
    """Yield `items`, and call `progress` after each step."""

    def steps() -> Iterator[Iterable[bool]]:
        # `compress` has already taken the first item, which may have been slow.
        progress()

        end_step = StepTimer(progress)
        size = 1
        while True:
            yield repeat(True, size)
            size = end_step(size)

    return compress(items, chain.from_iterable(steps()))


class StepTimer:
    """A callback that reports progress after each step and returns the next step size."""

    def __init__(self, progress: Callable[[], None]) -> None:
        self._progress = progress
        self._started = time.monotonic()

    def __call__(self, size: int) -> int:
        now = time.monotonic()
        started = self._started
        self._started = now
        self._progress()
        return next_step(size, now - started)


class Steps:
    """Cuts lists of records into steps, and reports progress after each. The steps shrink if the records are slow."""

    def __init__(self, current: Task | None = None) -> None:
        self._task = current or task()
        self._size = 1

    def of(self, lists: Iterable[list[Any]]) -> Iterator[list[Any]]:
        clock = self._task.clock
        for records in lists:
            end = 0
            while end < len(records):
                started = clock()
                step = records[end : end + self._size]
                end += len(step)
                yield step
                self._task.progress()
                self._size = next_step(self._size, clock() - started)


def next_step(size: int, seconds: float) -> int:
    """Return the next step size, given that `size` items took `seconds`. Slow items are processed one at a time."""
    if seconds < _FAST_STEP_S:
        return min(size * 2, _STEP_MAX)
    if seconds > _SLOW_STEP_S:
        return 1
    return size
