"""The time that built-in steps spend on single values in Python, because no kernel takes them."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager


class FallbackTime(threading.local):
    """The nanoseconds of this thread that have not been reported yet."""

    ns = 0

    @contextmanager
    def measuring(self) -> Iterator[None]:
        began = time.perf_counter_ns()
        try:
            yield
        finally:
            self.ns += time.perf_counter_ns() - began

    def take(self) -> int:
        ns = self.ns
        self.ns = 0
        return ns


fallback_time = FallbackTime()
