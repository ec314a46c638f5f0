"""Concurrent operations on the many files of one output, so that the latency of a store does not add up."""

import errno
import operator
import threading
from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any, TypeVar, overload

from jobrunner.data.storage.traffic import REQUESTS_MAX
from jobrunner.data.storage.urls import scheme_of

T = TypeVar("T")
U = TypeVar("U")
R = TypeVar("R")

# On a local disk, this many operations take less time than starting threads.
SERIAL_MAX = 64

_ERRORS_MAX = 1_000


def map_concurrently(action: Callable[[T], R], items: Sequence[T], *, serial_max: int = SERIAL_MAX) -> list[R]:
    """Return the result of `action` for each item. The calls must not depend on each other's order.

    Up to `serial_max` items are processed serially in this thread. With more items, processing continues after an error
    (up to `_ERRORS_MAX` errors), so that a retry has little left to do. The earliest item's error is raised at the end.
    EIO takes precedence, because a retry could hide it: a second fsync may succeed although the data was lost.
    """
    if len(items) <= serial_max:
        return [action(item) for item in items]
    results: dict[int, R] = {}
    errors: dict[int, BaseException] = {}
    numbers = iter(range(len(items)))
    lock = threading.Lock()
    is_abandoned = threading.Event()

    def work() -> None:
        while len(errors) < _ERRORS_MAX and not is_abandoned.is_set():
            with lock:
                number = next(numbers, None)
            if number is None:
                return
            try:
                results[number] = action(items[number])
            except BaseException as error:
                errors[number] = error

    # An interrupt must not wait for these threads, which may be waiting for a store for minutes.
    threads = [
        threading.Thread(target=copy_context().run, args=[work], daemon=True)
        for _ in range(min(REQUESTS_MAX, len(items)))
    ]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        is_abandoned.set()
    if errors:
        in_order = [errors[number] for number in sorted(errors)]
        io_errors = (error for error in in_order if isinstance(error, OSError) and error.errno == errno.EIO)
        raise next(io_errors, in_order[0])
    return [results[number] for number in range(len(items))]


@overload
def concurrently(url: str, a: Callable[[], T], b: Callable[[], U], /) -> tuple[T, U]: ...
@overload
def concurrently(url: str, a: Callable[[], T], b: Callable[[], U], c: Callable[[], R], /) -> tuple[T, U, R]: ...
@overload
def concurrently(url: str, /, *steps: Callable[[], object]) -> tuple[Any, ...]: ...
def concurrently(url: str, /, *steps: Callable[[], object]) -> tuple[Any, ...]:
    """Run steps that access the store of `url` concurrently, or in order if the store is local or in memory.

    Each step must be safe in any order, and even if another one fails.
    """
    if scheme_of(url) in ("file", "memory"):
        return tuple(step() for step in steps)
    return tuple(map_concurrently(operator.call, steps, serial_max=1))
