"""Tasks of run_inline are isolated from each other and from the caller, as they are on a cluster."""

import decimal
import functools
import gzip
import os
import sys
from collections import Counter, deque
from collections.abc import Callable
from email.message import Message
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from jobrunner import Job, counter
from jobrunner.testing import run_inline

TOTAL = 0
FILE: Any = None
STATE = SimpleNamespace(counts=Counter(), queue=deque())
SEEN: set[int] = set()
VECTOR = np.zeros(1, dtype=int)
IDS = iter(range(1, 9))
MESSAGE = Message()


class Tally:
    __slots__ = ("calls",)
    total = 0


TALLY = Tally()


@functools.cache
def cached() -> list[int]:
    return []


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


COUNTERS = {
    "global": in_global,
    "nested counter": in_nested_counter,
    "slot": in_slot,
    "class": in_class,
    "array": in_array,
    "closure": in_closure(),
    "set": lambda n: SEEN.add(n) or len(SEEN),
    "deque": lambda n: STATE.queue.append(n) or len(STATE.queue),
    "default": lambda n, seen=[]: seen.append(n) or len(seen),
    "cache": lambda n: cached().append(n) or len(cached()),
    "iterator": lambda n: next(IDS),
}


@pytest.mark.parametrize("kind", COUNTERS)
def test_each_task_and_run_starts_from_the_callers_state(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    count = COUNTERS[kind]
    job = Job(map=lambda n: [(n, count(n))])
    for _ in range(2):
        assert run_inline(job, range(4)) == [(0, 1), (1, 2), (2, 1), (3, 2)]
    assert not caplog.messages


def test_state_is_restored_after_an_error() -> None:
    with pytest.raises(ZeroDivisionError):
        run_inline(Job(map=lambda n: [(n, in_global(n) / 0)]), [1])
    assert TOTAL == 0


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


def test_change_that_cannot_be_undone_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    run_inline(Job(map=lambda n: [(n, MESSAGE.set_payload("x"))]), [1])
    assert "global 'MESSAGE'" in caplog.text


class MultiMap(dict[str, list[int]]):
    def __setitem__(self, key: str, value: Any) -> None:
        self.setdefault(key, []).append(value)


def test_dict_subclass_is_restored_without_its_own_methods() -> None:
    table = MultiMap(x=[1])

    def add(n: int) -> Any:
        table["y"] = n
        yield n, len(table["x"] + table["y"])

    assert run_inline(Job(map=add), range(2)) == [(0, 2), (1, 2)] and table == {"x": [1]}


def test_open_file_stays_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"text"))
    with gzip.open(tmp_path / "a.gz") as file:
        monkeypatch.setitem(globals(), "FILE", file)
        job = Job(map=lambda n: [(n, (FILE.seek(0), FILE.read())[1])])
        assert run_inline(job, range(2)) == [(0, b"text"), (1, b"text")]


def test_result_that_was_cached_before_the_run_is_restored() -> None:
    cached()
    job = Job(map=lambda n: [(n, COUNTERS["cache"](n))])
    assert run_inline(job, range(2)) == [(0, 1), (1, 1)] and cached() == []


def test_environment_and_decimal_context_are_restored() -> None:
    def change(n: int) -> Any:
        decimal.getcontext().prec -= 1
        os.environ["ROLLED_BACK"] = os.getenv("ROLLED_BACK", "") + "x"
        yield os.environ["ROLLED_BACK"], decimal.getcontext().prec

    assert run_inline(Job(map=change), range(2)) == [("x", 27)] * 2 and "ROLLED_BACK" not in os.environ
