"""Detection of state that one attempt could leak to the next."""

import functools
import math
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import random
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar

import numpy as np
import pyarrow.compute
import pytest

from jobrunner import Count, Sum, batch, counter, param
from jobrunner.engine.program.checks.process_reuse import may_leave_state

COUNTS: Counter[str] = Counter()
STOP = frozenset({"a", "the"})
SPACE = SimpleNamespace(counts=Counter())
NESTED: tuple[Any, ...] = (1, ([],))
HELPER: Any = ModuleType("helper")
HELPER.LIMIT, HELPER.held = 5, []
LISTS: dict[str, list[int]] = {"a": []}
NUMBER = re.compile(r"\d+")
seen = 0


class Text(str):
    """A str subclass whose instances can have attributes."""


TEXT = Text()


def clean(word: str) -> str:
    return word.lower().strip(".,")


def reads(line: str) -> Iterator[tuple[Any, int]]:
    for word in map(clean, line.split()):
        if word in STOP or not NUMBER.match(word):
            continue
        counter("words").add(len([each for each in line if each not in STOP]))
        yield math.floor(random() * HELPER.LIMIT), int(param("n", default=1))


def counts_globally(line: str) -> None:
    COUNTS.update(line.split())


def rebinds(line: str) -> None:
    global seen
    seen += 1


def by_default(line: str, held: list[str] = []) -> None:  # noqa: B006
    held.append(line)


def in_closure() -> Callable[..., Any]:
    held: list[str] = []
    return lambda line: held.append(line + line)


def nonlocally() -> Callable[..., Any]:
    total = 0

    def add(line: str) -> None:
        nonlocal total
        total += 1

    return add


class OfClass:
    held: ClassVar[list[str]] = []

    def __call__(self, line: str) -> None:
        self.held.append(line)


class Numbered:
    seen = 0

    def __call__(self, line: str) -> None:
        Numbered.seen += 1


class OfItsType(Numbered):
    def __call__(self, line: str) -> None:
        type(self).seen += 1


class ByMethod(Numbered):
    @classmethod
    def count(cls) -> None:
        cls.seen += 1

    def __call__(self, line: str) -> None:
        self.count()


def calls(line: str) -> None:
    [counts_globally(word) for word in line]


def with_attribute(line: str) -> None:
    with_attribute.lines = line  # type: ignore[attr-defined]


def reads_lists(line: str) -> Any:
    return LISTS[line]


@functools.cache
def cached(line: str) -> list[str]:
    return line.split()


def imports(line: str) -> Any:
    import tests.not_yet_imported as own  # type: ignore[import-not-found]

    return own


def bound(line: str, add: Any = COUNTS.update) -> None:
    add(line)


@batch
def tables(lines: Any) -> Any:
    return {"key": pyarrow.compute.utf8_lower(lines["line"])}


def takes_module(module: Any) -> None:
    module.held.append(1)


STATELESS = [
    *(clean, reads, tables, len, str.split, Sum(), Count(), None),
    *(functools.partial(clean), lambda line: [(os.path.basename(line), Path("a"))]),
]
STATEFUL = [
    *(counts_globally, calls, functools.partial(counts_globally), reads_lists, rebinds, by_default, bound),
    *(in_closure(), nonlocally(), OfClass, OfClass(), Numbered, OfItsType, ByMethod, with_attribute, cached, imports),
    lambda line: SPACE.counts.update(line.split()),
    lambda line: NESTED[1][0].append(len(line)),
    lambda line: TEXT,
    lambda line: takes_module(HELPER),
    lambda line: getattr(HELPER, line, None),
    lambda line: clean.__dict__.update(line=line),
    lambda line: globals()[line],
    lambda line: os.environ.update(LINE=line),
    lambda line: os.chdir(line + line),
]


@pytest.mark.parametrize("function", STATELESS)
def test_stateless_functions_may_share_process(function: Any) -> None:
    """Otherwise each of their tasks would cost a fork."""
    assert not may_leave_state([function])


@pytest.mark.parametrize("function", STATEFUL)
def test_stateful_functions_are_detected(function: Any) -> None:
    """Otherwise a task's output would include data from earlier tasks."""
    assert may_leave_state([clean, function])


def test_built_in_method_has_the_state_of_its_object() -> None:
    assert may_leave_state([LISTS["a"].append])
    assert not may_leave_state([", ".join, np.add])


@pytest.mark.parametrize(
    ("source", "is_stateful"),
    [
        ("import csv, os\nf = lambda line: os.path.basename(next(csv.reader([line]))[0])", False),
        ("from html import unescape as f", False),
        ("seen = []\nf = lambda line: seen.append(line)", True),
        ("def f(line, seen=set()): seen.add(line)", True),
        ("def f(line): f.last = line", True),
        ("def g(line):\n global last; last = line\nf = lambda line: g(line)", True),
        ("import io\nf = io.StringIO().write", True),
        ("import functools\nf = functools.partial(lambda seen, line: seen.append(line), [])", True),
        ("class f:\n seen = []\n def __call__(self, line): self.seen.append(line)", True),
        ("class C:\n def call(self, line): self.last = line\nf = C().call", True),
    ],
)
def test_only_the_users_state_counts_with_a_timeout(source: str, is_stateful: bool) -> None:
    names: dict[str, object] = {"__name__": "users_module"}
    exec(source, names)
    assert may_leave_state([names["f"]], with_timeout=[names["f"]]) == is_stateful


@pytest.mark.parametrize(("shipped", "is_stateful"), [([], False), (["unimported"], True)])
def test_module_that_only_tasks_import_has_state_unless_it_is_a_library(shipped, is_stateful):
    names = {"__name__": "users_module"}
    exec("def f(line):\n import unimported.part", names)
    assert may_leave_state([names["f"]], with_timeout=[names["f"]], shipped=shipped) == is_stateful
