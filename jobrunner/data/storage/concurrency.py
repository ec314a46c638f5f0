"""Concurrent operations on the many files of one output, so that the latency of a store does not add up."""

import errno
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from jobrunner.data.storage.traffic import REQUESTS_MAX

T = TypeVar("T")
R = TypeVar("R")

SERIAL_MAX = 64  # On a local disk, starting threads for so few operations would take longer than they do.
_ERRORS_MAX = 1_000


def map_concurrently(action: Callable[[T], R], items: Sequence[T], *, serial_max: int = SERIAL_MAX) -> list[R]:
    """Return the result of `action` for each item. The calls must not depend on each other's order.

    Up to `serial_max` items are processed by this thread. Otherwise the calls go on after an error, so that a retry has
    little left to do, unless there are very many errors. That of the first item is raised once no call is running.
    EIO takes precedence, because a retry could hide it: a second fsync may succeed although the data was lost.
    """
    if len(items) <= serial_max:
        return [action(item) for item in items]
    results: dict[int, R] = {}
    errors: dict[int, Exception] = {}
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
            except Exception as error:
                errors[number] = error

    threads = min(REQUESTS_MAX, len(items))
    with ThreadPoolExecutor(threads) as pool:
        try:
            for worker in [pool.submit(work) for _ in range(threads)]:
                worker.result()
        finally:
            is_abandoned.set()  # After an interrupt, the pool would otherwise wait for all items.
    if errors:
        in_order = [errors[number] for number in sorted(errors)]
        raise next(filter(_is_io_error, in_order), in_order[0])
    return [results[number] for number in range(len(items))]


def _is_io_error(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno == errno.EIO
