"""A function that several steps have must not see a later round's value."""

import sys
from collections.abc import Callable
from functools import cache, partial, singledispatch, wraps

import pytest

import jobrunner as jr

THIS_MODULE = sys.modules[__name__]
step = 0
table: dict[int, int] | None = None
calls = jr.counter("calls")


def add_step(number: int) -> int:
    return number + step


def through_helper(number: int) -> int:
    return add_step(number)


def through_module(number: int) -> int:
    return number + THIS_MODULE.step


def apply_to(function: Callable[[int], int], number: int) -> int:
    return function(number)


def logged(function: Callable[[int], int]) -> Callable[[int], int]:
    @wraps(function)
    def wrapper(number: int) -> int:
        return function(number)

    return wrapper


class Adder:
    def __call__(self, number: int) -> int:
        return self.add(number)

    def add(self, number: int) -> int:
        return number + step


class Holder:
    def __init__(self, function: Callable[[int], int]) -> None:
        self.function = function

    def __call__(self, number: int) -> int:
        return self.function(number)


class Configurable:
    @property
    def offset(self) -> int:
        return step

    def configure(self, value: int) -> None:
        global step
        step = value

    def __call__(self, number: int) -> int:
        return number + self.offset


def shifted(function: Callable[[int], int]) -> Callable[[int], int]:
    @wraps(function)
    def wrapper(number: int) -> int:
        return function(number) + step

    return wrapper


@singledispatch
def generic(value: object) -> object:
    return value


generic.register(int, add_step)
HANDLERS = {"numbers": [add_step]}


def through_import(number: int) -> int:
    from tests.unit.dataset import test_loop_variables  # noqa: PLW0406

    return number + test_loop_variables.step


READERS = {
    "attribute": Holder(add_step),
    "property and setter": Configurable(),
    "wrapper": shifted(lambda number: number),
    "singledispatch": generic,
    "container": lambda number: HANDLERS["numbers"][0](int(number)),
    "import": through_import,
    "function": add_step,
    "helper": through_helper,
    "module": through_module,
    "partial": partial(apply_to, add_step),
    "decorated": logged(add_step),
    "cached": cache(add_step),
    "class": Adder,
    "method": Adder().add,
}


@pytest.mark.parametrize("name", READERS)
def test_rebound_variable_of_a_repeated_function_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = jr.from_items([0])
    for value in (1, 2):
        monkeypatch.setattr(THIS_MODULE, "step", value)
        numbers = numbers.map(READERS[name])

    with pytest.raises(jr.SpecError, match=r"step was 1, .* with 2; .*materialize\(\)"):
        numbers.collect(inline=True)


def test_key_function_and_apply_are_checked_too() -> None:
    def weight(number: object) -> int:
        return factor

    for make in (lambda rows: rows.sort(weight), lambda rows: rows.with_columns(n=jr.apply(weight, "n", type="int64"))):
        rows = jr.from_items([{"n": 1}])
        for factor in (1, 2):  # noqa: B007
            rows = make(rows)
        with pytest.raises(jr.SpecError, match="factor was 1"):
            rows.collect(inline=True)


def test_variable_that_is_rebound_between_two_applies_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = jr.from_items([{"n": 0}])
    columns = {}
    for value in (1, 2):
        monkeypatch.setattr(THIS_MODULE, "step", value)
        columns[f"plus_{value}"] = jr.apply(add_step, "n", type="int64")

    with pytest.raises(jr.SpecError, match="step was 1"):
        rows.select(**columns).collect(inline=True)

    one_step = rows.select(a=jr.apply(add_step, "n", type="int64"), b=jr.apply(add_step, "n", type="int64"))
    monkeypatch.setattr(THIS_MODULE, "step", 3)
    assert one_step.collect(inline=True) == [{"a": 3, "b": 3}]


def test_variable_may_be_rebound_to_an_equal_value() -> None:
    def add_first(number: int) -> int:
        seen.add()
        return number + weights[0]

    numbers = jr.from_items([0])
    for _ in range(2):
        weights = [1, 2]
        seen = jr.counter("seen")
        numbers = numbers.map(add_first)
    assert numbers.collect(inline=True) == [2]


def test_bound_and_materialized_rounds_see_their_own_values(monkeypatch: pytest.MonkeyPatch) -> None:
    bound = stored = jr.from_items([0])
    for value in (1, 2):
        monkeypatch.setattr(THIS_MODULE, "step", value)
        bound = bound.map(lambda number, value=value: number + value)
        stored = stored.map(add_step).materialize(inline=True)

    assert bound.collect(inline=True) == stored.map(add_step).map(lambda number: number - 2).collect(inline=True) == [3]


def test_function_of_one_step_sees_the_latest_value(monkeypatch: pytest.MonkeyPatch) -> None:
    once = jr.from_items([0]).map(add_step)
    monkeypatch.setattr(THIS_MODULE, "step", 5)
    assert once.union(once).collect(inline=True) == [5, 5]
    assert once.map(logged(abs)).map(logged(through_helper)).collect(inline=True) == [10]


def look_up(number: int) -> int:
    global table
    calls.add()
    if table is None:
        table = {0: 1, 1: 2}
    return table[number]


def test_cache_and_counter_of_a_repeated_function_may_change() -> None:
    twice = jr.from_items([0]).map(look_up).map(look_up)
    look_up(0)
    assert twice.collect(inline=True) == twice.collect(inline=True) == [2]
