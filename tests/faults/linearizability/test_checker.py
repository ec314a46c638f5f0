"""Tests for the linearizability checker: known histories, and small random ones compared with brute force."""

import itertools
import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.faults.linearizability.checker import (
    OPEN,
    Model,
    NotLinearizable,
    Operation,
    Undecided,
    check,
    is_linearizable,
    smallest,
)
from tests.faults.linearizability.models import JobModel, KeyModel, LockModel, WinnerModel
from tests.faults.linearizability.world import check_wait_queues


def op(kind: str, given: object, output: object, call: float, returned: float = OPEN, key: str = "k") -> Operation:
    return Operation(f"p{call:g}", key, kind, given, output, call, returned)  # type: ignore[arg-type]


def holds(model: Model, *operations: Operation) -> bool:
    return is_linearizable(model, operations)


# --- keys ------------------------------------------------------------------------------------------------------------


def test_read_concurrent_with_write_may_see_either_value() -> None:
    write = op("put", "a", 1, 0, 10)
    assert holds(KeyModel(), write, op("get", None, ("a", 1), 1, 2))
    assert holds(KeyModel(), write, op("get", None, None, 1, 2))


def test_read_after_write_must_see_it() -> None:
    """This is the stale read that a deposed leader would serve."""
    assert not holds(KeyModel(), op("put", "a", 1, 0, 1), op("get", None, None, 2, 3))


def test_sequential_reads_are_monotonic() -> None:
    """Both are concurrent with the write, but not with each other."""
    write = op("put", "a", 1, 0, 10)
    assert not holds(KeyModel(), write, op("get", None, ("a", 1), 1, 2), op("get", None, None, 3, 4))


def test_unknown_write_may_take_effect_late_or_never() -> None:
    """It may be delayed indefinitely, but once observed it has taken effect."""
    unknown = op("put", "a", None, 0)
    assert holds(KeyModel(), unknown, op("get", None, None, 5, 6))
    assert holds(KeyModel(), unknown, op("get", None, None, 5, 6), op("get", None, ("a", 4), 7, 8))
    assert not holds(KeyModel(), unknown, op("get", None, ("a", 4), 5, 6), op("get", None, None, 7, 8))


def test_duplicate_write_is_detected() -> None:
    """A retried request that executes twice makes the old value reappear."""
    seen = [op("get", None, (v, r), t, t + 0.5) for t, (v, r) in enumerate([("a", 1), ("b", 2), ("a", 3)], start=10)]
    assert not holds(KeyModel(), op("put", "a", None, 0), op("put", "b", 2, 1, 20), *seen)


def test_compare_and_set_requires_matching_revision() -> None:
    """Of two requests with the same revision, only one may succeed."""
    first = op("put", "a", 1, 0, 1)
    assert holds(KeyModel(), first, op("cas", (1, "b"), 2, 2, 5), op("cas", (1, "c"), None, 3, 6))
    assert not holds(KeyModel(), first, op("cas", (1, "b"), 2, 2, 5), op("cas", (1, "c"), 3, 3, 6))
    assert not holds(KeyModel(), first, op("cas", (1, "c"), None, 3, 6))
    assert holds(KeyModel(), op("put", "a", None, 0), op("cas", (7, "b"), 8, 1, 2))
    assert not holds(KeyModel(), op("cas", (1, "b"), 2, 2, 3))


def test_revisions_increase() -> None:
    """A leader that lost its log would reuse revisions."""
    assert not holds(KeyModel(), op("put", "a", 5, 0, 1), op("put", "b", 4, 2, 3))


def test_swap_returns_previous_value() -> None:
    """The chain of values must have no gaps or forks."""
    swaps = [op("swap", "a", (None, 0, 1), 0, 1), op("swap", "b", ("a", 1, 2), 2, 3)]
    assert holds(KeyModel(), *swaps)
    assert not holds(KeyModel(), *swaps, op("swap", "c", ("a", 1, 3), 4, 5))


def test_deleted_key_stays_absent_until_written() -> None:
    """Only one of two deletes may find the key."""
    write, first = op("put", "a", 1, 0, 1), op("delete", None, True, 2, 6)
    assert holds(KeyModel(), write, first, op("delete", None, False, 3, 7), op("get", None, None, 8, 9))
    assert not holds(KeyModel(), write, first, op("delete", None, True, 3, 7))
    assert not holds(KeyModel(), write, first, op("get", None, ("a", 1), 8, 9))


# --- locks, winners, jobs --------------------------------------------------------------------------------------------


def test_exclusive_lock_has_one_holder() -> None:
    """A second grant is legal only if the first holder has lost the lock."""
    first, second = op("acquire", None, 3, 0, 1), op("acquire", None, 4, 2, 3)
    assert not holds(LockModel(), first, second)
    assert not holds(LockModel(), first, second, op("release", 3, True, 4, 5))
    assert holds(LockModel(), first, op("release", 3, True, 1.5, 2.5), second)
    assert holds(LockModel(), first, op("expire", 3, None, 1.5), second)


def test_only_shared_holders_may_overlap() -> None:
    reader, second = op("acquire", "shared", 3, 0, 1), op("acquire", "shared", 4, 2, 3)
    writer = op("acquire", None, 5, 4, 5)
    assert holds(LockModel(), reader, second)
    assert not holds(LockModel(), reader, second, writer)
    assert not holds(LockModel(), reader, second, op("release", 3, True, 3, 3.5), writer)
    assert holds(LockModel(), reader, second, *(op("release", token, True, 3, 3.5) for token in (3, 4)), writer)
    assert not holds(LockModel(), writer, op("acquire", "shared", 6, 6, 7))


def look(call: float, waiters: list[tuple[int, int]], holders: list[tuple[int, int]]) -> Operation:
    return op("line", None, (waiters, holders), call, call + 0.5)


def test_lock_queue_is_fifo() -> None:
    """A waiter is served before all later arrivals, including readers."""
    first = look(0, [(1, 10), (2, 11)], [(9, 3)])
    assert check_wait_queues([first, look(1, [(2, 11)], [(1, 4)])]) == 1
    assert check_wait_queues([first, look(1, [(2, 12), (1, 14)], [(3, 4)])]) == 0, (
        "the waiters left the queue and rejoined"
    )
    assert check_wait_queues([first, look(0.2, [(1, 10)], [(2, 4)])]) == 0, "concurrent observations are unordered"
    for wrong in (look(1, [(1, 10)], [(2, 4)]), look(1, [(2, 11), (1, 10)], [(9, 3)]), look(1, [(1, 10)], [(5, 4)])):
        with pytest.raises(AssertionError):
            check_wait_queues([first, wrong])


def test_lock_cannot_expire_before_holder_last_confirmed_it() -> None:
    """Otherwise a paused holder and its successor would both believe that they hold the lock."""
    assert not holds(LockModel(), op("acquire", None, 3, 0, 1), op("expire", 3, None, 5), op("acquire", None, 4, 2, 3))


def test_fencing_tokens_increase() -> None:
    """Otherwise a store that compares tokens would reject the rightful holder."""
    release = op("release", 4, True, 2, 3)
    assert not holds(LockModel(), op("acquire", None, 4, 0, 1), release, op("acquire", None, 3, 4, 5))


def test_winner_and_final_job_state_never_change() -> None:
    """Output that a reader has seen must stay."""
    seen = [op("seen", None, winner, t, t + 1) for t, winner in [(0, None), (2, "1"), (4, "1")]]
    assert holds(WinnerModel(), *seen)
    assert not holds(WinnerModel(), *seen, op("seen", None, "2", 6, 7))
    assert not holds(WinnerModel(), *seen, op("seen", None, None, 6, 7))
    states = [op("status", None, state, t, t + 1) for t, state in [(0, "queued"), (2, "committing"), (4, "committed")]]
    assert holds(JobModel(), *states)
    assert not holds(JobModel(), *states, op("status", None, "running", 6, 7))
    assert not holds(JobModel(), *states, op("status", None, "killed", 6, 7))


# --- the checker -----------------------------------------------------------------------------------------------------


def test_keys_are_checked_independently() -> None:
    """Otherwise the search space would be the product of their histories."""
    history = [op("put", f"v{n}", n + 1, n, n + 20, key=f"k{n % 7}") for n in range(200)]
    assert check(KeyModel(), history) == 7


def test_failure_reports_minimal_counterexample() -> None:
    fine = [op("put", f"v{n}", 2 * n + 1, n, n + 0.5) for n in range(100)]
    fine += [op("get", None, (f"v{n}", 2 * n + 1), n + 0.6, n + 0.7) for n in range(100)]
    stale = op("get", None, ("v40", 81), 70.65, 70.69)
    with pytest.raises(NotLinearizable) as caught:
        check(KeyModel(), [*fine, stale])
    assert stale in caught.value.operations
    assert [each.input for each in caught.value.operations if each.kind == "put"][:1] == ["v40"]
    assert len(caught.value.operations) == 3
    assert "of 201 operations" in str(caught.value)


def test_search_aborts_at_step_limit() -> None:
    history = [op("put", f"v{n}", None, 0) for n in range(30)] + [op("get", None, ("none", 1), 1, 2)]
    with pytest.raises(Undecided, match="given up"):
        is_linearizable(KeyModel(), history, steps_max=5_000)


def every_order(model: Model, operations: Sequence[Operation]) -> bool:
    """Decide linearizability by brute force, over all completed operations and any subset of the open ones."""
    opened = [each for each in operations if each.is_open]
    closed = [each for each in operations if not each.is_open]
    for count in range(len(opened) + 1):
        for chosen in itertools.combinations(opened, count):
            for order in itertools.permutations([*closed, *chosen]):
                if _is_true_to_time(order) and _is_allowed(model, order):
                    return True
    return False


def _is_true_to_time(order: Sequence[Operation]) -> bool:
    return all(first.call <= second.returned for n, first in enumerate(order) for second in order[n + 1 :])


def _is_allowed(model: Model, order: Sequence[Operation]) -> bool:
    states = {model.initial}
    for operation in order:
        states = {after for state in states for after in model.step(state, operation)}
    return bool(states)


@st.composite
def key_histories(draw: st.DrawFn) -> list[Operation]:
    """Generate up to five operations whose outputs are drawn from values and revisions that occur."""
    history = []
    for n in range(draw(st.integers(1, 5))):
        call = draw(st.integers(0, 8))
        returned = call + draw(st.integers(1, 6)) + 0.5
        kind = draw(st.sampled_from(["get", "put", "cas", "delete", "swap"]))
        revision, value = draw(st.integers(1, 4)), draw(st.sampled_from(["v0", "v1", "v2"]))
        outputs: dict[str, object] = {
            "get": draw(st.sampled_from([None, (value, revision)])), "put": revision,
            "cas": draw(st.sampled_from([None, revision])), "delete": draw(st.booleans()),
            "swap": draw(st.sampled_from([(None, 0, revision), (value, revision, revision + 1)])),
        }  # fmt: skip
        inputs = {"put": f"v{n}", "swap": f"v{n}", "cas": (draw(st.integers(0, 3)), f"v{n}")}
        is_open = kind != "get" and draw(st.integers(0, 3)) == 0
        output = None if is_open else outputs[kind]
        history.append(op(kind, inputs.get(kind), output, call + n / 100, OPEN if is_open else returned + n / 100))
    return history


@st.composite
def lock_histories(draw: st.DrawFn) -> list[Operation]:
    history = []
    for n in range(draw(st.integers(1, 5))):
        call = draw(st.integers(0, 8)) + n / 100
        returned = call + draw(st.integers(1, 6)) + 0.5
        kind, token = draw(st.sampled_from(["acquire", "release", "expire"])), draw(st.integers(1, 3))
        if kind == "acquire":
            history.append(op(kind, draw(st.sampled_from([None, "shared"])), token, call, returned))
        else:
            history.append(op(kind, token, None, call) if kind == "expire" else op(kind, token, True, call, returned))
    return history


@settings(max_examples=150)
@given(key_histories())
def test_key_verdict_matches_brute_force(history: list[Operation]) -> None:
    assert is_linearizable(KeyModel(), history) == every_order(KeyModel(), history)


@settings(max_examples=150)
@given(lock_histories())
def test_lock_verdict_matches_brute_force(history: list[Operation]) -> None:
    assert is_linearizable(LockModel(), history) == every_order(LockModel(), history)


@settings(max_examples=100)
@given(key_histories())
def test_counterexample_is_failing_subset_of_history(history: list[Operation]) -> None:
    if is_linearizable(KeyModel(), history):
        return
    part = smallest(KeyModel(), history)
    assert not is_linearizable(KeyModel(), part)
    whole = {(each.kind, each.input, each.call) for each in history}
    assert {(each.kind, each.input, each.call) for each in part} <= whole


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.extended
def test_long_history_passes_only_for_correct_object(seed: int) -> None:
    """With eight clients and lost responses, this also shows that the checker scales to real histories."""
    rng = random.Random(seed)
    history, value, revision = [], None, 0
    for n in range(400):
        at = n + rng.random()
        call, returned = at - 4 * rng.random(), at + 4 * rng.random()
        if rng.random() < 0.5:
            output = (value, revision) if value is not None else None
            history.append(op("get", None, output, call, returned))
            continue
        value, revision = f"v{n}", revision + 1
        lost = rng.random() < 0.03
        history.append(op("put", value, None if lost else revision, call, OPEN if lost else returned))
    assert is_linearizable(KeyModel(), history)
    last = max(each.returned for each in history if not each.is_open)
    assert not is_linearizable(KeyModel(), [*history, op("get", None, ("v1", 1), last + 5, last + 6)])
