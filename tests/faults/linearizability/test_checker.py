"""The checker itself: known histories, and every small one against a search of all orders."""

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
from tests.faults.linearizability.world import check_lines


def op(kind: str, given: object, output: object, call: float, returned: float = OPEN, key: str = "k") -> Operation:
    return Operation(f"p{call:g}", key, kind, given, output, call, returned)  # type: ignore[arg-type]


def holds(model: Model, *operations: Operation) -> bool:
    return is_linearizable(model, operations)


# --- keys ------------------------------------------------------------------------------------------------------------


def test_a_read_during_a_write_may_see_either() -> None:
    """They are concurrent: either order is one."""
    write = op("put", "a", 1, 0, 10)
    assert holds(KeyModel(), write, op("get", None, ("a", 1), 1, 2))
    assert holds(KeyModel(), write, op("get", None, None, 1, 2))


def test_a_read_after_a_write_must_see_it() -> None:
    """The stale read: what a deposed leader answers."""
    assert not holds(KeyModel(), op("put", "a", 1, 0, 1), op("get", None, None, 2, 3))


def test_two_reads_in_a_row_do_not_go_back() -> None:
    """Both are concurrent with the write, but not with each other."""
    write = op("put", "a", 1, 0, 10)
    assert not holds(KeyModel(), write, op("get", None, ("a", 1), 1, 2), op("get", None, None, 3, 4))


def test_an_unknown_write_may_take_effect_late_or_never() -> None:
    """It may sit in a queue for as long as it likes, but once seen it has happened."""
    unknown = op("put", "a", None, 0)
    assert holds(KeyModel(), unknown, op("get", None, None, 5, 6))
    assert holds(KeyModel(), unknown, op("get", None, None, 5, 6), op("get", None, ("a", 4), 7, 8))
    assert not holds(KeyModel(), unknown, op("get", None, ("a", 4), 5, 6), op("get", None, None, 7, 8))


def test_nothing_is_written_twice() -> None:
    """A request that was sent again and carried out again: b, then a comes back."""
    seen = [op("get", None, (v, r), t, t + 0.5) for t, (v, r) in enumerate([("a", 1), ("b", 2), ("a", 3)], start=10)]
    assert not holds(KeyModel(), op("put", "a", None, 0), op("put", "b", 2, 1, 20), *seen)


def test_a_compare_and_set_needs_the_revision_it_names() -> None:
    """Two that name the same one: the loser must know."""
    first = op("put", "a", 1, 0, 1)
    assert holds(KeyModel(), first, op("cas", (1, "b"), 2, 2, 5), op("cas", (1, "c"), None, 3, 6))
    assert not holds(KeyModel(), first, op("cas", (1, "b"), 2, 2, 5), op("cas", (1, "c"), 3, 3, 6))
    assert not holds(KeyModel(), first, op("cas", (1, "c"), None, 3, 6))
    assert holds(KeyModel(), op("put", "a", None, 0), op("cas", (7, "b"), 8, 1, 2))
    assert not holds(KeyModel(), op("cas", (1, "b"), 2, 2, 3))


def test_revisions_rise() -> None:
    """A leader that lost its log would count anew."""
    assert not holds(KeyModel(), op("put", "a", 5, 0, 1), op("put", "b", 4, 2, 3))


def test_a_swap_tells_what_it_replaced() -> None:
    """The chain of values has no gap and no fork."""
    swaps = [op("swap", "a", (None, 0, 1), 0, 1), op("swap", "b", ("a", 1, 2), 2, 3)]
    assert holds(KeyModel(), *swaps)
    assert not holds(KeyModel(), *swaps, op("swap", "c", ("a", 1, 3), 4, 5))


def test_a_deleted_key_is_gone_until_it_is_written() -> None:
    """And only one of two deletes found it."""
    write, first = op("put", "a", 1, 0, 1), op("delete", None, True, 2, 6)
    assert holds(KeyModel(), write, first, op("delete", None, False, 3, 7), op("get", None, None, 8, 9))
    assert not holds(KeyModel(), write, first, op("delete", None, True, 3, 7))
    assert not holds(KeyModel(), write, first, op("get", None, ("a", 1), 8, 9))


# --- locks, winners, jobs --------------------------------------------------------------------------------------------


def test_a_lock_has_one_holder() -> None:
    """The double grant, and the one legal way to it: the first holder has lost it."""
    first, second = op("acquire", None, 3, 0, 1), op("acquire", None, 4, 2, 3)
    assert not holds(LockModel(), first, second)
    assert not holds(LockModel(), first, second, op("release", 3, True, 4, 5))
    assert holds(LockModel(), first, op("release", 3, True, 1.5, 2.5), second)
    assert holds(LockModel(), first, op("expire", 3, None, 1.5), second)


def test_a_lock_is_shared_by_those_who_ask_for_that_and_by_nobody_else() -> None:
    """A writer beside readers; readers beside a writer."""
    reader, second = op("acquire", "shared", 3, 0, 1), op("acquire", "shared", 4, 2, 3)
    writer = op("acquire", None, 5, 4, 5)
    assert holds(LockModel(), reader, second)
    assert not holds(LockModel(), reader, second, writer)
    assert not holds(LockModel(), reader, second, op("release", 3, True, 3, 3.5), writer)
    assert holds(LockModel(), reader, second, *(op("release", token, True, 3, 3.5) for token in (3, 4)), writer)
    assert not holds(LockModel(), writer, op("acquire", "shared", 6, 6, 7))


def look(call: float, waiters: list[tuple[int, int]], holders: list[tuple[int, int]]) -> Operation:
    return op("line", None, (waiters, holders), call, call + 0.5)


def test_nobody_overtakes_in_a_line() -> None:
    """First come, first served: whoever waits is served before all who came later, readers too."""
    first = look(0, [(1, 10), (2, 11)], [(9, 3)])
    assert check_lines([first, look(1, [(2, 11)], [(1, 4)])]) == 1
    assert check_lines([first, look(1, [(2, 12), (1, 14)], [(3, 4)])]) == 0, "they left, and came again"
    assert check_lines([first, look(0.2, [(1, 10)], [(2, 4)])]) == 0, "looks at once have no order"
    for wrong in (look(1, [(1, 10)], [(2, 4)]), look(1, [(2, 11), (1, 10)], [(9, 3)]), look(1, [(1, 10)], [(5, 4)])):
        with pytest.raises(AssertionError):
            check_lines([first, wrong])


def test_a_lock_expires_after_its_holder_last_knew_that_it_held() -> None:
    """Both believed: the paused holder that is not told."""
    assert not holds(LockModel(), op("acquire", None, 3, 0, 1), op("expire", 3, None, 5), op("acquire", None, 4, 2, 3))


def test_tokens_rise() -> None:
    """A store that compares tokens would refuse the rightful holder."""
    release = op("release", 4, True, 2, 3)
    assert not holds(LockModel(), op("acquire", None, 4, 0, 1), release, op("acquire", None, 3, 4, 5))


def test_a_winner_and_a_job_do_not_change_their_minds() -> None:
    """What a reader has seen of an output must stay."""
    seen = [op("seen", None, winner, t, t + 1) for t, winner in [(0, None), (2, "1"), (4, "1")]]
    assert holds(WinnerModel(), *seen)
    assert not holds(WinnerModel(), *seen, op("seen", None, "2", 6, 7))
    assert not holds(WinnerModel(), *seen, op("seen", None, None, 6, 7))
    states = [op("status", None, state, t, t + 1) for t, state in [(0, "queued"), (2, "committing"), (4, "committed")]]
    assert holds(JobModel(), *states)
    assert not holds(JobModel(), *states, op("status", None, "running", 6, 7))
    assert not holds(JobModel(), *states, op("status", None, "killed", 6, 7))


# --- the checker -----------------------------------------------------------------------------------------------------


def test_keys_are_checked_apart() -> None:
    """Together the search would grow with the product of their histories."""
    history = [op("put", f"v{n}", n + 1, n, n + 20, key=f"k{n % 7}") for n in range(200)]
    assert check(KeyModel(), history) == 7


def test_the_smallest_part_of_a_failing_history_is_shown() -> None:
    """Two hundred operations say nothing to a reader; the two that contradict each other do."""
    fine = [op("put", f"v{n}", 2 * n + 1, n, n + 0.5) for n in range(100)]
    fine += [op("get", None, (f"v{n}", 2 * n + 1), n + 0.6, n + 0.7) for n in range(100)]
    stale = op("get", None, ("v40", 81), 70.65, 70.69)
    with pytest.raises(NotLinearizable) as caught:
        check(KeyModel(), [*fine, stale])
    assert stale in caught.value.operations
    assert [each.input for each in caught.value.operations if each.kind == "put"][:1] == ["v40"]
    assert len(caught.value.operations) == 3
    assert "of 201 operations" in str(caught.value)


def test_a_search_that_explodes_is_given_up() -> None:
    """A test that never ends tells nothing."""
    history = [op("put", f"v{n}", None, 0) for n in range(30)] + [op("get", None, ("none", 1), 1, 2)]
    with pytest.raises(Undecided, match="given up"):
        is_linearizable(KeyModel(), history, steps_max=5_000)


def every_order(model: Model, operations: Sequence[Operation]) -> bool:
    """By trying all orders of all that returned and any of the open ones."""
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
    """Up to five operations with plausible answers: from values and revisions that occur."""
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


@settings(max_examples=150, deadline=None)
@given(key_histories())
def test_keys_are_judged_as_by_trying_every_order(history: list[Operation]) -> None:
    """A clever search that is wrong proves nothing."""
    assert is_linearizable(KeyModel(), history) == every_order(KeyModel(), history)


@settings(max_examples=150, deadline=None)
@given(lock_histories())
def test_locks_are_judged_as_by_trying_every_order(history: list[Operation]) -> None:
    assert is_linearizable(LockModel(), history) == every_order(LockModel(), history)


@settings(max_examples=100, deadline=None)
@given(key_histories())
def test_the_smallest_part_still_fails_and_is_a_part(history: list[Operation]) -> None:
    """What is printed must be true of the history it was taken from."""
    if is_linearizable(KeyModel(), history):
        return
    part = smallest(KeyModel(), history)
    assert not is_linearizable(KeyModel(), part)
    whole = {(each.kind, each.input, each.call) for each in history}
    assert {(each.kind, each.input, each.call) for each in part} <= whole


@pytest.mark.parametrize("seed", range(5))
def test_what_a_correct_object_did_passes_and_what_a_wrong_one_did_does_not(seed: int) -> None:
    """Long histories of eight clients, with answers lost: fast enough for what real processes record."""
    chance = random.Random(seed)
    history, value, revision = [], None, 0
    for n in range(400):
        at = n + chance.random()
        call, returned = at - 4 * chance.random(), at + 4 * chance.random()
        if chance.random() < 0.5:
            output = (value, revision) if value is not None else None
            history.append(op("get", None, output, call, returned))
            continue
        value, revision = f"v{n}", revision + 1
        lost = chance.random() < 0.03
        history.append(op("put", value, None if lost else revision, call, OPEN if lost else returned))
    assert is_linearizable(KeyModel(), history)
    last = max(each.returned for each in history if not each.is_open)
    assert not is_linearizable(KeyModel(), [*history, op("get", None, ("v1", 1), last + 5, last + 6)])
