"""Tasks of run_inline are isolated from each other and from the caller, as they are on a cluster."""

import functools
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
