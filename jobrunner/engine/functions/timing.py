"""The time that an attempt spends in each of the user's functions.

    calls   ####..............................####..............................####
            # is a timed call, and . an untimed one. Each sample estimates the time of the gap before it.

Reading the clock takes longer than many user functions do. A timer therefore has a budget of measurements, which grows
with the elapsed time. Slow calls stay within the budget, so all of them are timed. Fast calls are sampled.

Only the function's own code is inside a measurement: a call, or one step of a generator. The surrounding operators
are not measured. Timing never affects results, and is reported in the attempt's notes.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, compress, islice, repeat
from operator import length_hint
from typing import Any, TypeVar

import msgspec

from jobrunner.support.spec.notes import FALLBACK_ROLE, FUNCTION_CHARS_MAX, FUNCTIONS_MAX, FunctionLabel, FunctionTime
from jobrunner.support.system.fallback_time import fallback_time

Item = TypeVar("Item")
Result = TypeVar("Result")

_GROUP_ROLES = ("reduce", "map_groups")

_SAMPLE_SIZE = 4
_INITIAL_MEASUREMENTS = 256  # The initial budget, so that a small task is timed completely.

# The budget grows by one measurement in this time.
_NS_PER_MEASUREMENT = 2_000_000


class RecordCounter:
    """Counts the records that a function receives. `records_in` gives the size of an item that is a batch."""

    def __init__(self, records_in: Callable[[Any], int] | None = None) -> None:
        self._records_in = records_in
        self._in_batches = 0
        # Each record takes an item from this iterator, which needs no Python code.
        self._countdown = repeat(True, sys.maxsize)

    @property
    def records(self) -> int:
        return self._in_batches + sys.maxsize - length_hint(self._countdown)

    def counted(self, items: Iterator[Item]) -> Iterator[Item]:
        return compress(items, self._countdown) if self._records_in is None else map(self._count_batch, items)

    def add(self, records: int) -> None:
        self._in_batches += records

    def _count_batch(self, batch: Item) -> Item:
        assert self._records_in is not None
        self.add(self._records_in(batch))
        return batch


class _Total(msgspec.Struct):
    label: FunctionLabel
    ns: int = 0
    setup_ns: int = 0
    counter: RecordCounter | None = None  # Of its latest stream of calls.
    earlier_records: int = 0

    @property
    def records(self) -> int:
        return self.earlier_records + (self.counter.records if self.counter else 0)


class FunctionTimes:
    """The totals of the running attempt. There is one instance, because a process runs one attempt at a time."""

    def __init__(self) -> None:
        self.clock: Callable[[], int] = time.perf_counter_ns
        self.input_ns = 0  # The time spent producing the functions' input. See `timed_as_input`.
        self.shuffled_rows = 0  # The rows that a reduce task has read so far.
        self._totals: dict[str, _Total] = {}

    def begin(self) -> None:
        self.shuffled_rows = 0
        self._totals = {}

    @property
    def has_user_functions(self) -> bool:
        return any(total.label.role != FALLBACK_ROLE for total in self._totals.values())

    def paces(self) -> Iterator[tuple[FunctionLabel, int, int]]:
        """Yield each function with its nanoseconds and its records so far. Any thread may call this."""
        for total in list(self._totals.values()):
            records = total.records
            # One call for a large group takes long, but more tasks would not divide it.
            if total.label.role in _GROUP_ROLES:
                records = max(records, self.shuffled_rows)
            yield total.label, total.ns, records

    def total_of(self, label: FunctionLabel) -> _Total:
        total = self._totals.get(str(label)) or _Total(label)
        total.label = label
        if len(self._totals) < FUNCTIONS_MAX:
            self._totals[str(label)] = total
        return total

    def new_counter(self, label: FunctionLabel | None, records_in: Callable[[Any], int] | None = None) -> RecordCounter:
        """Return the counter for a function's next stream of calls. Without a `label`, `paces` ignores it."""
        counter = RecordCounter(records_in)
        if label is not None:
            total = self.total_of(label)
            total.earlier_records = total.records
            total.counter = counter
        return counter

    def notes(self) -> tuple[FunctionTime, ...]:
        totals = self._totals.values()
        return tuple(
            FunctionTime(total.label, us=total.ns // 1000, setup_us=total.setup_ns // 1000) for total in totals
        )


function_times = FunctionTimes()


@contextmanager
def reporting_fallbacks(step: object) -> Iterator[None]:
    """Report the block's `fallback_time` under the name of a built-in step, unless an inner block has done so."""
    outer_ns = fallback_time.take()
    try:
        yield
    finally:
        if ns := fallback_time.take():
            function_times.total_of(FunctionLabel(FALLBACK_ROLE, str(step)[:FUNCTION_CHARS_MAX])).ns += ns
        fallback_time.ns = outer_ns


def timed_as_input(parts: Iterable[Item]) -> Iterator[Item]:
    """Yield a function's input. The time spent producing the input is not counted as the function's time."""
    source = iter(parts)
    while True:
        began = function_times.clock() - function_times.input_ns
        next_item = list(islice(source, 1))
        # `+=` would count nested iterators twice.
        function_times.input_ns = function_times.clock() - began
        if not next_item:
            return
        yield next_item.pop()


class FunctionTimer:
    """Measures one stream of calls. Without a `label`, the function is one of jobrunner's, and is not reported."""

    def __init__(self, label: FunctionLabel | None, *, is_setup: bool = False) -> None:
        self._total: _Total | None = None
        if label is not None:
            self._total = function_times.total_of(label)
        self._is_setup = is_setup
        self._clock = function_times.clock
        self._began = self._clock()
        self._ns = 0
        self._measurements = 0
        self._schedule: Iterator[tuple[bool, int]] | None = None  # Shared by all calls of `runs`.
        self._is_sampling = False
        self._items_left = 0  # Items until the next entry of the schedule.

    def call(self, function: Callable[..., Result], *arguments: object) -> Result:
        input_before = function_times.input_ns
        clock = self._clock
        before = clock()
        began = clock()
        try:
            return function(*arguments)
        finally:
            ended = clock()
            # For a cheap function, the clock itself takes as long as the call.
            clock_ns = began - before
            self._measurements += 1
            self._add(max(0, ended - began - clock_ns - (function_times.input_ns - input_before)))

    def _add(self, ns: int) -> None:
        self._ns += ns
        if self._total is None:
            return
        if self._is_setup:
            self._total.setup_ns += ns
        else:
            self._total.ns += ns

    def runs(self, items: Iterable[Item]) -> Iterator[tuple[bool, Iterator[Item]]]:
        """Split call arguments into runs of consecutive items, and yield (whether to measure the calls, run).

        Exhaust each run before taking the next. To pass a stream in several parts, each must have a length hint.
        """
        source = iter(items)
        self._schedule = self._schedule or self._new_schedule()
        while True:
            if not self._is_sampling and (size := min(self._items_left, length_hint(source, self._items_left))):
                self._items_left -= size
                yield False, islice(source, size)
                continue

            # Peek, without keeping a large item alive after its use.
            first = iter(list(islice(source, 1)))
            if not length_hint(first):
                return
            if not self._items_left:
                self._is_sampling, self._items_left = next(self._schedule)
            size = min(self._items_left, 1 + length_hint(source, self._items_left))
            self._items_left -= size
            yield self._is_sampling, chain(first, islice(source, size - 1))

    def items(self, source: Iterator[Item]) -> Iterator[Item]:
        """Forward the items of an iterator that runs the function's code, and sample the time to produce them."""
        return chain.from_iterable(self._sampled_runs(source))

    def _sampled_runs(self, source: Iterator[Item]) -> Iterator[Iterator[Item]]:
        ended: list[bool] = []

        def sample(size: int) -> Iterator[Item]:
            try:
                for _ in range(size):
                    yield self.call(next, source)
            except StopIteration:
                ended.append(True)

        for is_sample, size in self._new_schedule():
            if is_sample:
                yield sample(size)
            else:
                yield islice(source, size)
            if ended:
                return

    def _new_schedule(self) -> Iterator[tuple[bool, int]]:
        """Yield (whether to measure, number of calls) for each run. Each sample estimates the untimed run before it."""
        began = self._clock()
        count = 0
        skipped = 0
        # The elapsed time of untimed runs, minus the estimates so far. It caps the next estimate.
        unattributed_ns = 0

        while True:
            ns_before = self._ns
            yield True, _SAMPLE_SIZE
            estimate_ns = min((self._ns - ns_before) * skipped // _SAMPLE_SIZE, unattributed_ns)
            self._add(estimate_ns)
            unattributed_ns -= estimate_ns

            count += skipped + _SAMPLE_SIZE
            now = self._clock()
            # If the budget is overdrawn, leave as many calls untimed as it takes for the budget to recover.
            debt_ns = (self._measurements - _INITIAL_MEASUREMENTS) * _NS_PER_MEASUREMENT - (now - self._began)
            calls_to_repay = max(0, debt_ns) * count // max(1, now - began)
            # Keep untimed runs short: the last one gets no estimate.
            skipped = min(calls_to_repay, count // 2)
            if skipped:
                yield False, skipped
                unattributed_ns += self._clock() - now
