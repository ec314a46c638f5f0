"""A linearizability checker: is there an order of the operations, true to real time, that the model allows?

    operations ──split by key──► one search each: linearize a call that began before the first return, else go back
                                                   └─ fails ─► the smallest part of the history that still fails

An operation whose outcome is unknown never returns: it may take effect at any time after its call, or never.
Sources: Wing and Gong, Testing and verifying concurrent objects, 1993; Lowe, Testing for linearizability, 2017 (the
memory of visited states); Horn and Kroening, Faster linearizability checking via P-compositionality, 2015.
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
    """One call; `returned` is OPEN, and `output` None, if its outcome is unknown. Times are of one clock."""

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
    """What an operation wrote, and whose writes its output tells of; `any_absence`: also of writes that are not there.

    Says which operations of a failing history may be left out without making it fail for another reason.
    """

    writes: frozenset[Hashable] = frozenset()
    observes: frozenset[Hashable] = frozenset()
    any_absence: bool = False


class Model(Protocol):
    """A sequential object. States are hashable values."""

    initial: Hashable

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Every state that may follow if `operation` takes effect in `state`; none: it cannot."""

    def touch(self, operation: Operation) -> Touch: ...


class NotLinearizable(AssertionError):
    """Field `operations`: the smallest offending part found."""

    def __init__(self, key: str, operations: Sequence[Operation], of: int) -> None:
        self.operations = list(operations)
        lines = "\n".join(f"  {each}" for each in sorted(operations, key=lambda each: each.call))
        super().__init__(f"{key} is not linearizable; {len(operations)} of {of} operations show it:\n{lines}")


class Undecided(AssertionError):
    """The search was given up: the history has too many operations at once."""


def check(model: Model, history: Iterable[Operation], *, steps_max: int = STEPS_MAX) -> int:
    """Check the history of each key by itself; the number of keys. Raises NotLinearizable, Undecided."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    for key, operations in by_key.items():
        if not is_linearizable(model, operations, steps_max=steps_max):
            raise NotLinearizable(key, smallest(model, operations, steps_max=steps_max), len(operations))
    return len(by_key)


# --- the search ------------------------------------------------------------------------------------------------------


class _Events:
    """Calls and returns in order of time, as a doubly linked list out of which operations are lifted.

    Event 2 * n is the call of operation n, 2 * n + 1 its return; `head` is before the first, `end` after the last.
    At equal times calls come first: such operations count as concurrent.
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
    """Of one object. Raises Undecided after `steps_max` steps."""
    events = _Events(operations)
    missing = sum(events.has_return)  # Operations that returned and are not in the order yet.
    done = 0  # A bit for each operation in the order.
    states = frozenset([model.initial])
    visited: set[tuple[int, frozenset[Hashable]]] = set()
    order: list[tuple[int, frozenset[Hashable]]] = []  # With the states before it.
    event = events.first
    for _ in range(steps_max):
        if not missing:
            return True
        number, is_return = divmod(event, 2)
        if not is_return:
            follow = frozenset(after for state in states for after in model.step(state, operations[number]))
            idle = follow == states and not events.has_return[number]  # Unknown, and without effect: it may wait.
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
        if not order:  # It returned, and whatever is tried before it, it cannot have taken effect.
            return False
        number, states = order.pop()
        done &= ~(1 << number)
        missing += events.has_return[number]
        events.put_back(number)
        event = events.after[2 * number]
    raise Undecided(f"{len(operations)} operations on {operations[0].key}: given up after {steps_max} steps")


# --- the smallest part -----------------------------------------------------------------------------------------------


def smallest(model: Model, operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> list[Operation]:
    """A small part of a history that is not linearizable, and for the same reason.

    First what came after the failure is cut off; then whatever can be spared is left out, a write only together with
    all that tell of it.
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
    """Linearizability is closed under prefixes: search by halves for the return that breaks it."""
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
    """The history as it was known at `time`."""
    return [
        each
        if each.returned <= time
        else Operation(each.process, each.key, each.kind, each.input, None, each.call, OPEN)
        for each in operations
        if each.call <= time
    ]


def _without(model: Model, operations: Sequence[Operation], dropped: Operation) -> list[Operation]:
    """All but `dropped`, and but those that tell of what it wrote, and so on."""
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
