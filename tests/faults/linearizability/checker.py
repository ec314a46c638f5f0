"""A linearizability checker: searches for an order of operations that respects real time and satisfies the model.

    operations ──split by key──► one search each: linearize a call that began before the first return, else backtrack
                                                   └─ fails ─► shrink the history to a minimal counterexample

An operation with an unknown outcome never returns: it may take effect at any time after its call, or never.

Sources: Wing and Gong, Testing and verifying concurrent objects, 1993; Lowe, Testing for linearizability, 2017
(memoization of visited states); Horn and Kroening, Faster linearizability checking via P-compositionality, 2015.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Protocol

OPEN = float("inf")
STEPS_MAX = 2_000_000


@dataclass(frozen=True, slots=True)
class Operation:
    """One call. If its outcome is unknown, `returned` is OPEN and `output` is None. All times use the same clock."""

    process: str
    key: str
    kind: str
    input: Hashable
    output: Hashable
    call: float
    returned: float

    @property
    def is_open(self) -> bool:
        return self.returned == OPEN

    def __str__(self) -> str:
        end = "?" if self.is_open else f"{self.returned:.6f}"
        given = "" if self.input is None else repr(self.input)
        result = "unknown" if self.is_open else repr(self.output)
        return f"{self.call:.6f} .. {end:>12}  {self.process:<10} {self.key} {self.kind}({given}) -> {result}"


@dataclass(frozen=True, slots=True)
class Touch:
    """The values that an operation wrote and observed. With `any_absence`, it also depends on absent writes.

    Shrinking uses this to drop operations without making the history fail for a different reason.
    """

    writes: frozenset[Hashable] = frozenset()
    observes: frozenset[Hashable] = frozenset()
    any_absence: bool = False


class Model(Protocol):
    """A sequential specification. States are hashable values."""

    initial: Hashable

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Return the possible states after applying `operation` to `state`, or none if it is not allowed."""

    def touch(self, operation: Operation) -> Touch: ...


class NotLinearizable(AssertionError):
    """A linearizability violation. `operations` is the smallest counterexample found."""

    def __init__(self, key: str, operations: Sequence[Operation], of: int) -> None:
        self.operations = list(operations)
        lines = "\n".join(f"  {each}" for each in sorted(operations, key=lambda each: each.call))
        super().__init__(f"{key} is not linearizable; {len(operations)} of {of} operations show it:\n{lines}")


class Undecided(AssertionError):
    """The search hit its step limit because the history has too many concurrent operations."""


def check(model: Model, history: Iterable[Operation], *, steps_max: int = STEPS_MAX) -> int:
    """Check each key's history separately and return the number of keys. Raises NotLinearizable or Undecided."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    for key, operations in by_key.items():
        if not is_linearizable(model, operations, steps_max=steps_max):
            raise NotLinearizable(key, smallest(model, operations, steps_max=steps_max), len(operations))
    return len(by_key)


class _Events:
    """Calls and returns in time order, as a doubly linked list that supports removing and restoring operations.

    Event 2 * n is the call of operation n, and 2 * n + 1 its return. `head` and `end` are sentinels. At equal times
    calls come first, so such operations count as concurrent.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        events = [(each.call, 0, 2 * n) for n, each in enumerate(operations)]
        events += [(each.returned, 1, 2 * n + 1) for n, each in enumerate(operations) if not each.is_open]
        self.end = 2 * len(operations)
        self.head = self.end + 1
        order = [self.head, *(event for _, _, event in sorted(events)), self.end]
        self.after = dict(pairwise(order))
        self.before = {later: event for event, later in self.after.items()}
        self.has_return = [not each.is_open for each in operations]

    @property
    def first(self) -> int:
        return self.after[self.head]

    def lift(self, number: int) -> None:
        self._unlink(2 * number)
        if self.has_return[number]:
            self._unlink(2 * number + 1)

    def put_back(self, number: int) -> None:
        if self.has_return[number]:
            self._link(2 * number + 1)
        self._link(2 * number)

    def _unlink(self, event: int) -> None:
        before, after = self.before[event], self.after[event]
        self.after[before], self.before[after] = after, before

    def _link(self, event: int) -> None:
        self.after[self.before[event]] = self.before[self.after[event]] = event


def is_linearizable(model: Model, operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> bool:
    """Return whether one object's history is linearizable. Raises Undecided after `steps_max` steps."""
    events = _Events(operations)
    missing = sum(events.has_return)  # Completed operations that are not linearized yet.
    done = 0  # Bit set of the linearized operations.
    states = frozenset([model.initial])
    visited: set[tuple[int, frozenset[Hashable]]] = set()
    order: list[tuple[int, frozenset[Hashable]]] = []  # Each with its preceding states.
    event = events.first

    for _ in range(steps_max):
        if not missing:
            return True
        number, is_return = divmod(event, 2)
        if not is_return:
            follow = frozenset(after for state in states for after in model.step(state, operations[number]))
            # An open no-op can be deferred.
            idle = follow == states and not events.has_return[number]
            if follow and not idle and (done | 1 << number, follow) not in visited:
                visited.add((done | 1 << number, follow))
                order.append((number, states))
                states, done = follow, done | 1 << number
                missing -= events.has_return[number]
                events.lift(number)
                event = events.first
            else:
                event = events.after[event]
            continue

        if not order:
            # No order allows this completed operation to take effect.
            return False
        number, states = order.pop()
        done &= ~(1 << number)
        missing += events.has_return[number]
        events.put_back(number)
        event = events.after[2 * number]

    raise Undecided(f"{len(operations)} operations on {operations[0].key}: given up after {steps_max} steps")


def smallest(model: Model, operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> list[Operation]:
    """Shrink a non-linearizable history to a small one that fails for the same reason.

    First drop everything after the failure, then every unneeded operation. A write is dropped only together with all
    operations that observed it.
    """

    def fails(part: Sequence[Operation]) -> bool:
        try:
            return bool(part) and not is_linearizable(model, part, steps_max=steps_max)
        except Undecided:
            return False

    found = _shortest_prefix(operations, fails)
    smaller = True
    while smaller:
        smaller = False
        for operation in sorted(found, key=lambda each: each.call):
            if operation in found:
                without = _without(model, found, operation)
                if fails(without):
                    found, smaller = without, True
    return found


def _shortest_prefix(operations: Sequence[Operation], fails: Any) -> list[Operation]:
    """Bisect for the first return that breaks linearizability, which is prefix-closed."""
    times = sorted(each.returned for each in operations if not each.is_open)
    low, high = 0, len(times) - 1
    while low < high:
        middle = (low + high) // 2
        if fails(_until(operations, times[middle])):
            high = middle
        else:
            low = middle + 1
    return _until(operations, times[low])


def _until(operations: Sequence[Operation], time: float) -> list[Operation]:
    """Return the history as it was known at `time`."""
    return [
        each
        if each.returned <= time
        else Operation(each.process, each.key, each.kind, each.input, None, each.call, OPEN)
        for each in operations
        if each.call <= time
    ]


def _without(model: Model, operations: Sequence[Operation], dropped: Operation) -> list[Operation]:
    """Remove `dropped` and, transitively, the operations that observed its write."""
    gone = {dropped}
    while True:
        writes = frozenset().union(*(model.touch(each).writes for each in gone))
        more = {
            each
            for each in operations
            if each not in gone
            and (touch := model.touch(each), touch.observes & writes or (writes and touch.any_absence))[1]
        }
        if not more:
            return [each for each in operations if each not in gone]
        gone |= more
