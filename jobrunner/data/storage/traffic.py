"""Counters of this process's requests to remote stores, and the threads that send requests in the background."""

import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

from jobrunner.support.spec.notes import StoreTraffic

T = TypeVar("T")
Item = TypeVar("Item")

REQUESTS_MAX = 64  # Concurrent requests of one process.
# The fields of StoreTraffic.
REQUESTS = "requests"
RETRIES = "retries"
READ_BYTES = "read_bytes"
WRITTEN_BYTES = "written_bytes"
WAIT_MS = "wait_ms"

REQUEST_THREAD = "storage-request"
_IDLE_TIMEOUT_S = 1.0
_planning_start = ContextVar[Counter[str]]("planning_start")


class TrafficMeter:
    """Monotonic counters. `WAIT_MS` is the time during which at least one foreground thread waited for a store."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._counts = Counter[str]()
        self._waiters = 0
        self._waiting_since = 0.0

    def add(self, name: str, amount: int = 1) -> None:
        with self._lock:
            self._counts[name] += amount

    def counts(self) -> Counter[str]:
        with self._lock:
            return self._counts.copy()

    def since(self, earlier: Counter[str]) -> StoreTraffic | None:
        """Return the traffic since `counts` returned `earlier`, or None if there was none."""
        if self._counts[REQUESTS] == earlier[REQUESTS]:
            return None
        return StoreTraffic(**self.counts() - earlier)

    @contextmanager
    def planning(self) -> Iterator[None]:
        """Start counting the traffic of the job that is being planned, unless an outer context has already started."""
        token = _planning_start.set(_planning_start.get(self.counts()))
        try:
            yield
        finally:
            _planning_start.reset(token)

    def since_planning_started(self) -> StoreTraffic | None:
        return self.since(_planning_start.get())

    @contextmanager
    def waiting(self) -> Iterator[None]:
        if threading.current_thread().name == REQUEST_THREAD:
            yield
            return
        with self._lock:
            if not self._waiters:
                self._waiting_since = time.monotonic()
            self._waiters += 1
        try:
            yield
        finally:
            with self._lock:
                self._waiters -= 1
                if not self._waiters:
                    self._counts[WAIT_MS] += round((time.monotonic() - self._waiting_since) * 1000)


class BackgroundCall(Generic[T]):
    """A call that starts as soon as one of `REQUESTS_MAX` threads is free. Callers limit how many they create.

    With `is_deferred`, the call runs only when a thread asks for its result, and in that thread. When used as a context
    manager, the call does not outlive the block, except after an interrupt.
    """

    def __init__(self, call: Callable[[], T], *, is_deferred: bool = False) -> None:
        self._call = call
        self._error: BaseException | None = None
        self._unfinished = threading.Lock()  # Held until the call ends. Much cheaper than a Future.
        self._unfinished.acquire()
        self._claim = threading.Lock()  # Acquired by the thread that makes the call, and never released.
        if not is_deferred:
            self._call = partial(copy_context().run, call)
            _threads.submit(self)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.cancel()
        if kind is None or issubclass(kind, Exception):
            with suppress(Exception):
                self.result()

    def run(self) -> None:
        if not self._claim.acquire(blocking=False):
            return
        try:
            self._value = self._call()
        except BaseException as error:  # `result` raises it.
            self._error = error
            if not isinstance(error, Exception):  # Propagate Ctrl-C immediately.
                raise
        finally:
            self._unfinished.release()

    def result(self) -> T:
        """Wait for the result. If the call has not started, run it in this thread, so nested calls cannot deadlock."""
        self.run()
        if self._unfinished.locked():
            with traffic.waiting(), self._unfinished:
                pass
        if self._error is not None:
            raise self._error
        return self._value

    def cancel(self) -> None:
        """Prevent the call unless it has begun."""
        if self._claim.acquire(blocking=False):
            self._error = CancelledError()
            self._unfinished.release()


def map_in_background(call: Callable[[Item], T], items: Iterable[Item]) -> Iterator[T]:
    """Like `map`, with concurrent calls. An error or an interrupt is raised without waiting for the other calls."""
    calls = deque[BackgroundCall[T]]()
    try:
        for item in items:
            calls.append(BackgroundCall(partial(call, item)))
            if len(calls) >= 2 * REQUESTS_MAX:
                yield calls.popleft().result()
        while calls:
            yield calls.popleft().result()
    finally:
        for unneeded in calls:
            unneeded.cancel()


class _RequestThreads:
    """A pool of daemon threads that exit when idle. ThreadPoolExecutor would delay Ctrl-C until all retries end."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._calls = SimpleQueue[BackgroundCall[Any]]()
        self._unfinished = 0
        self._thread_count = 0

    def submit(self, call: BackgroundCall[Any]) -> None:
        with self._lock:
            self._calls.put(call)
            self._unfinished += 1
            if self._thread_count >= min(self._unfinished, REQUESTS_MAX):
                return
            self._thread_count += 1
        threading.Thread(target=self._work, name=REQUEST_THREAD, daemon=True).start()

    def _work(self) -> None:
        while True:
            try:
                self._calls.get(timeout=_IDLE_TIMEOUT_S).run()
            except Empty:
                with self._lock:
                    if self._thread_count > self._unfinished:
                        self._thread_count -= 1
                        return
            else:
                with self._lock:
                    self._unfinished -= 1


traffic = TrafficMeter()
_threads = _RequestThreads()
os.register_at_fork(after_in_child=traffic.reset)
os.register_at_fork(after_in_child=_threads.reset)
