"""Per-phase timing of an attempt. Phases are disjoint and cover the attempt's whole duration.

    map      read ─ map (user code and buffering) ─ combine ─ sort ─ write ─ merge (of spills)
    reduce   fetch ─ reduce (merging runs, and user code) ─ sync

Both may begin with "fetch", of which "network" is the wait for data from other workers.

Phases switch per batch, never per record. There is one stopwatch per process, because a slot runs one attempt at a
time; other threads do not use it. Timings are reported in the attempt's notes, and the masters sum them.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

Batch = TypeVar("Batch")

# The time of a smaller transfer is mostly latency.
_TIMED_BYTES_MIN = 1 << 16

_RATES_MAX = 8  # For each attempt.


class Stopwatch:
    def __init__(self, clock: Callable[[], int] = time.perf_counter_ns) -> None:
        self._clock = clock
        self._phase = ""
        self._phase_started_ns = 0
        self._spent_ns: dict[str, int] = {}
        self._bytes: dict[str, int] = {}
        self.fetch_rates: dict[int, int] = {}  # See `AttemptNotes`.

    def begin(self, name: str) -> None:
        """Reset the stopwatch and start timing a new attempt in this phase."""
        self._spent_ns = {}
        self._bytes = {}
        self.fetch_rates = {}
        self._phase = name
        self._phase_started_ns = self._clock()

    def switch(self, name: str) -> str:
        """Switch to this phase and return the previous one."""
        now = self._clock()
        previous = self._phase
        self._spent_ns[previous] = self._spent_ns.get(previous, 0) + now - self._phase_started_ns
        self._phase = name
        self._phase_started_ns = now
        return previous

    def add_bytes(self, name: str, count: int) -> None:
        """Count bytes that a phase has read or written."""
        self._bytes[name] = self._bytes.get(name, 0) + count

    def add_transfer(self, source: int, count: int, seconds: float) -> None:
        """Count the bytes that were fetched from the worker with the session `source`."""
        self.add_bytes("network", count)
        if count >= _TIMED_BYTES_MIN and seconds and len(self.fetch_rates) < _RATES_MAX:
            self.fetch_rates[source] = int(count / seconds)

    @property
    def read_bytes(self) -> int:
        """The bytes that this attempt has read from the job's input and from other attempts' output."""
        return self._bytes.get("read", 0) + self._bytes.get("fetch", 0)

    def spent_us(self) -> dict[str, int]:
        """Return the time spent so far in each phase that took at least a microsecond."""
        self.switch(self._phase)
        return {name: ns // 1000 for name, ns in self._spent_ns.items() if ns >= 1000}

    def moved_bytes(self) -> dict[str, int]:
        return {name: count for name, count in self._bytes.items() if count}


stopwatch = Stopwatch()


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Attribute the time of the `with` block to this phase. The block must not contain a `yield`."""
    previous = stopwatch.switch(name)
    try:
        yield
    finally:
        stopwatch.switch(previous)


def phased(name: str, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Forward batches, attributing the time spent producing each one to this phase."""
    source = iter(batches)
    while True:
        previous = stopwatch.switch(name)
        try:
            batch = next(source)
        except StopIteration:
            return
        finally:
            stopwatch.switch(previous)
        yield batch
