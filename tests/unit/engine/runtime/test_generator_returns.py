"""Pairs in a generator's return value are included in the output, wherever the generator runs."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from jobrunner import Count, Job, Sum, TaskError
from jobrunner.engine.functions.user_function import items_of, prepare_function
from jobrunner.testing import run_inline
from tests.support.jobs.user_shapes import PLACES, job_of


def giving(returned: Any, *arguments: Any) -> Any:
    yield "a", 1
    return returned


def words(line: str) -> Any:
    if not line:
        return [("(empty)", 1)]
    for word in line.split():
        yield word, 1


def words_or_none(line: str) -> Any:
    yield from ((word, 1) for word in line.split())
    # Ends with the constant None, which a jump skips.
    return (not line and [("(empty)", 1)]) or None


class Words:
    def __call__(self, line: str) -> Any:
        yield from ((word, 1) for word in line.split())
        return None if line else [("(empty)", 1)]


def alternating(line: str) -> Any:
    return ((word, 1) for word in line.split()) if line else words(line)


@pytest.mark.parametrize("place", PLACES)
def test_returned_pairs_follow_yielded_ones(place: str) -> None:
    job = job_of(place, lambda: giving(giving([("b", 2)])))
    expected = [("a", 1), ("a", 1), ("b", 2)] if place.startswith("reduce") else [("a", 2), ("b", 2)]
    assert run_inline(job, ["line"], mappers=1, reducers=1) == expected


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("returned", [("b", 2), 7])
def test_invalid_return_value_is_rejected(place: str, returned: Any) -> None:
    with pytest.raises(TaskError, match=r"function .*Giver.* from a return statement of .*`yield key, value`"):
        run_inline(job_of(place, lambda: giving(returned)), ["line"], mappers=1, reducers=1)


@pytest.mark.parametrize("function", [words, words_or_none, Words, Words().__call__, partial(words), alternating])
@pytest.mark.parametrize("options", [{}, {"reduce": Sum()}, {"reduce": Count()}, {"on_error": "skip"}])
def test_every_kind_of_map_keeps_returned_pairs(function: Callable[..., Any], options: dict[str, Any]) -> None:
    pairs = run_inline(Job(map=function, **options), ["tea", "milk", "", "rum"], mappers=1)
    assert sorted(pairs) == [("(empty)", 1), ("milk", 1), ("rum", 1), ("tea", 1)]


@pytest.mark.parametrize("returned", [None, [], False, True])
def test_empty_result_or_status_adds_nothing(returned: Any) -> None:
    job = Job(map=partial(giving, returned), reduce=partial(giving, returned))
    assert run_inline(job, ["line"]) == [("a", 1)]


def test_generator_that_only_yields_is_not_wrapped() -> None:
    """A wrapper would add overhead to every pair."""

    def plain(line: str) -> Iterator[tuple[str, int]]:
        if not line:
            return
        for word in line.split():
            yield word, 1

    assert prepare_function(plain, "map").is_plain_generator
    for generator in (plain("a"), ((word, 1) for word in "ab")):
        assert items_of(generator) is generator


def test_generators_that_one_function_returns_are_checked_separately() -> None:
    def with_return(number: int) -> Iterator[tuple[int, str]]:
        yield number, "yielded"
        return [(number, "returned")]

    def choose(number: int) -> Iterator[tuple[int, str]]:
        if number == 2:
            return with_return(number)
        return ((number, "plain") for _ in range(1))

    results = prepare_function(choose, "map").results(choose, range(3))
    assert [how for pairs in results for _, how in pairs] == ["plain", "plain", "yielded", "returned"]
