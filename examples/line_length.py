"""Compute the average line length for each file extension.

jobrunner run examples/line_length.py examples/data/rhymes examples/data/links.txt examples/data/access

Map and combine yield (lines, characters), whose sum is associative and commutative. Only reduce divides.
"""

import os
from collections.abc import Iterable, Iterator

from jobrunner import Job, task

Totals = tuple[int, int]


def measure(line: str) -> Iterator[tuple[str, Totals]]:
    split = task().split
    assert split is not None, "a map task always has a split"
    yield os.path.splitext(split.path)[1] or "none", (1, len(line))


def add(suffix: str, totals: Iterable[Totals]) -> Iterator[tuple[str, Totals]]:
    lines = characters = 0
    for some_lines, some_characters in totals:
        lines += some_lines
        characters += some_characters
    yield suffix, (lines, characters)


def average(suffix: str, totals: Iterable[Totals]) -> Iterator[tuple[str, float]]:
    for _, (lines, characters) in add(suffix, totals):
        yield suffix, characters / lines


job = Job(map=measure, combine=add, reduce=average)
