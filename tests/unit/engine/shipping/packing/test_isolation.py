"""An inline task must not leave state behind, which the next task would not see on a cluster."""

import decimal
import functools
import gzip
import os
import random
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from email.message import Message
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, create_autospec

import numpy as np
import pytest

from jobrunner import Job, SpecError, Sum, TaskError, TotalOrder, counter, from_items, param
from jobrunner.engine.shipping.packing import isolation
from jobrunner.testing import run_inline

TOTAL = 0
FILE: Any = None
STATE = SimpleNamespace(counts=Counter(), queue=deque())
SEEN: set[int] = set()
VECTOR = np.zeros(1, dtype=int)
IDS = iter(range(1, 9))
MESSAGE = Message()
LARGE = np.zeros(1 << 20)
MOCK = MagicMock(return_value=1)
AUTOSPEC = create_autospec(lambda n: n, return_value=2)
RANDOM, NUMPY_RANDOM = random.Random(1), np.random.default_rng(1)


@pytest.fixture(autouse=True)
def forget_failed_runs() -> Iterator[None]:
    """The tests share the globals above, and do not set them again."""
    yield
    isolation._failed_runs.clear()


class Tally:
    __slots__ = ("calls",)
    total = 0


TALLY = Tally()


@functools.cache
def cached() -> list[int]:
    return []


@functools.singledispatch
def dispatched(value: object) -> int:
    return 1


class Options:
    @functools.cached_property
    def factor(self) -> int:
        return param("factor", 0)

    def remember(self, n: int) -> Any:
        self.last = n


OPTIONS = Options()


def in_global(n: int) -> int:
    global TOTAL
    TOTAL += 1
    return TOTAL


def in_nested_counter(n: int) -> int:
    STATE.counts["calls"] += 1
    return STATE.counts["calls"]


def in_slot(n: int) -> int:
    TALLY.calls = getattr(TALLY, "calls", 0) + 1
    return TALLY.calls


def in_class(n: int) -> int:
    Tally.total += 1
    return Tally.total


def in_array(n: int) -> int:
    VECTOR[0] += 1
    return int(VECTOR[0])


def in_closure() -> Callable[[int], int]:
    calls = 0

    def count(n: int) -> int:
        nonlocal calls
        calls += 1
        return calls

    return count


def in_new_global(n: int) -> None:
    global CREATED
    CREATED = n


CHANGES: dict[str, Callable[[int], object]] = {
    "global 'TOTAL'": in_global,
    "global 'CREATED'": in_new_global,
    "global 'STATE'": in_nested_counter,
    "global 'TALLY'": in_slot,
    "attribute 'total' of class Tally": in_class,
    "global 'VECTOR'": in_array,
    "global 'LARGE'": lambda n: np.add.at(LARGE, n, 1),
    "closure variable 'calls' of in_closure.<locals>.count": in_closure(),
    "global 'SEEN'": lambda n: SEEN.add(len(SEEN)),
    "a default argument of <lambda>": lambda n, seen=[]: seen.append(n),
    "global 'IDS'": lambda n: next(IDS),
    "global 'MESSAGE'": lambda n: MESSAGE.add_header("n", str(n)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_change_is_refused_by_name_unless_processes_are_reused(name: str) -> None:
    change = CHANGES[name]

    def call(n: int) -> Any:
        change(n)
        yield n, 1

    with pytest.raises(SpecError, match=f"a task changed {name}.* reuse_processes=True"):
        run_inline(Job(map=call), range(2))
    assert run_inline(Job(map=call, reuse_processes=True), range(2)) == [(0, 1), (1, 1)]


def test_change_through_bound_method_is_refused() -> None:
    with pytest.raises(SpecError, match="is bound to"):
        run_inline(Job(map=Options().remember), [1])


def test_change_that_a_later_task_takes_back_is_refused() -> None:
    """On a cluster, the reduce task would find an empty list."""
    passed: list[int] = []
    job = Job(map=lambda n: [(n, passed.append(n))], reduce=lambda key, values: [(key, passed.pop())])
    with pytest.raises(SpecError, match="'passed'"):
        run_inline(job, [1])


def test_task_may_take_back_its_own_change() -> None:
    assert run_inline(Job(map=lambda n: [(STATE.queue.append(n), STATE.queue.pop())]), [1]) == [(None, 1)]


def test_error_of_task_takes_precedence() -> None:
    with pytest.raises(ZeroDivisionError):
        run_inline(Job(map=lambda n: [(n, in_global(n) / 0)]), [1])


def test_refused_run_writes_no_output_even_if_only_the_sample_changed_something(tmp_path: Path) -> None:
    """After the sample, the tasks would drop every line as a duplicate."""
    (tmp_path / "in").write_text("a\nb\n")
    seen: set[str] = set()
    job = Job(
        map=lambda line: [] if line in seen else [(line, seen.add(line) or 1)], reduce=Sum(), partition=TotalOrder()
    )
    with pytest.raises(SpecError, match="a task changed closure variable 'seen'"):
        job.run(input=tmp_path / "in", output=tmp_path / "out", reducers=2, inline=True)
    assert os.listdir(tmp_path) == ["in"]


def test_dataset_may_reuse_processes() -> None:
    totals = from_items(range(2)).map(in_global)
    with pytest.raises(TaskError, match="global 'TOTAL'"):
        totals.collect(inline=True)
    assert len(totals.collect(inline=True, reuse_processes=True)) == 2


def test_mocks_and_random_generators_may_change() -> None:
    job = Job(map=lambda n: [(MOCK(n) + AUTOSPEC(n) + dispatched(n), RANDOM.random() + NUMPY_RANDOM.random())])
    assert [key for key, _ in run_inline(job, range(4))] == [4] * 4
    assert MOCK.call_count == AUTOSPEC.call_count == 4


def test_caches_may_change_and_serve_no_later_task() -> None:
    job = Job(map=lambda n: [(cached().append(n) or len(cached()), OPTIONS.factor)])
    for factor in (2, 3):
        assert run_inline(job, range(4), params={"factor": factor}) == [(1, factor), (2, factor)] * 2


@pytest.mark.parametrize("size", [None, 8])
def test_result_that_was_cached_before_the_run_stays_until_a_task_changes_it(size: int | None) -> None:
    @functools.lru_cache(size)
    def seen() -> list[int]:
        return []

    before = seen()
    assert run_inline(Job(map=lambda n: [(n, len(seen()))]), range(2)) == [(0, 0), (1, 0)]
    assert seen() is before
    assert run_inline(Job(map=lambda n: [(n, seen().append(n) or len(seen()))]), range(2)) == [(0, 1), (1, 1)]
    assert seen() == []


def test_reused_process_keeps_its_cache_between_tasks() -> None:
    @functools.cache
    def load() -> None:
        counter("loads").add()

    counters: dict[str, int] = {}
    run_inline(Job(map=lambda n: [(n, load())], reuse_processes=True), range(4), counters=counters)
    assert counters == {"loads": 1} and load.cache_info().currsize == 0


def test_each_task_repeats_a_lazy_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "lazy_state.py").write_text("calls = []")
    monkeypatch.syspath_prepend(tmp_path)

    def count(n: int) -> Any:
        import lazy_state

        lazy_state.calls.append(n)
        yield n, len(lazy_state.calls)

    assert run_inline(Job(map=count), range(4)) == [(0, 1), (1, 2), (2, 1), (3, 2)]
    assert "lazy_state" not in sys.modules


def test_open_file_stays_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"text"))
    with gzip.open(tmp_path / "a.gz") as file:
        monkeypatch.setitem(globals(), "FILE", file)
        job = Job(map=lambda n: [(n, (FILE.seek(0), FILE.read())[1])])
        assert run_inline(job, range(2)) == [(0, b"text"), (1, b"text")]


def test_environment_and_decimal_context_are_restored() -> None:
    def change(n: int) -> Any:
        decimal.getcontext().prec -= 1
        os.environ["SET_IN_TASK"] = os.getenv("SET_IN_TASK", "") + "x"
        yield os.environ["SET_IN_TASK"], decimal.getcontext().prec

    assert run_inline(Job(map=change), range(2)) == [("x", 27)] * 2 and "SET_IN_TASK" not in os.environ


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.long
def test_state_that_a_refused_or_failed_run_left_is_not_shipped(fails: bool, tmp_path: Path) -> None:
    """After a notebook's preview of this job, a real run would drop the previewed records as duplicates."""
    seen: set[int] = set()

    def first_time(n: int) -> Any:
        if n not in seen:
            seen.add(n)
            yield n, 1 / (not fails or param("divisor", 0))

    with pytest.raises((SpecError, ZeroDivisionError, TaskError)):
        run_inline(Job(map=first_time), [1])
    with pytest.raises(SpecError, match=r"closure variable 'seen' .* still holds what a task"):
        Job(map=first_time).run(items=[1], output=tmp_path / "out", params={"divisor": 1})
    assert run_inline(Job(map=lambda n: [(n, 1)]), [1]) == [(1, 1)], "other jobs do not reach it"
    seen.clear()
    assert run_inline(Job(map=lambda n: [(n, len(seen))]), [1]) == [(1, 0)]


def test_global_that_a_refused_run_rebound_is_shipped_once_it_is_set_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "TOTAL", 100)
    with pytest.raises(SpecError, match="a task changed global 'TOTAL'"):
        run_inline(Job(map=lambda n: [(n, in_global(n))]), [1])
    reader = Job(map=lambda n: [(n, TOTAL)])
    with pytest.raises(SpecError, match=r"global 'TOTAL' .* still holds what a task"):
        run_inline(reader, [1])
    globals()["TOTAL"] = 200
    assert run_inline(reader, [1]) == [(1, 200)]


def test_attribute_with_a_computed_name_is_refused() -> None:
    class Seen:
        pass

    def count(word: str) -> Any:
        setattr(Seen, word, getattr(Seen, word, 0) + 1)
        yield word, getattr(Seen, word)

    with pytest.raises(SpecError, match=r"a task changed attribute 'apple' of class .*Seen"):
        run_inline(Job(map=count), ["apple", "apple"])


def test_change_is_found_after_the_comparisons_have_become_too_costly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isolation, "_COMPARED_BYTES_MAX", 1)
    seen = []

    def note_later_numbers(number: int) -> int:
        if number >= 2:
            seen.append(number)
        return number

    with pytest.raises(TaskError, match="a task changed closure variable 'seen'"):
        from_items(range(4)).map(note_later_numbers).collect(inline=True, mappers=4)

    # Only the end of the run was checked.
    assert seen == [2, 3]
