"""Jobs for web UI tests: one fails on a bad record, one waits for a file, and one has markup in its names."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

from jobrunner import Count, Job, NonRetryableError, Sum, param, task

EVIL = "<script>alert(1)</script>"


def numbers(line: str) -> Iterator[tuple[str, int]]:
    print(f"read {line}")
    yield "sum", int(line)


def slowly(line: str) -> Iterator[tuple[str, int]]:
    """Emit words once the file named by the `gate` parameter exists."""
    print(f"waiting with {line} in attempt {task().attempt}", flush=True)
    while not os.path.exists(param("gate")):
        time.sleep(0.05)
    yield line, 1


def stuck(line: str) -> Iterator[tuple[str, int]]:
    """Like `slowly`, but only for the line "stuck"."""
    if line == "stuck":
        yield from slowly(line)


def evil(line: str) -> Iterator[str]:
    print(EVIL, flush=True)
    yield EVIL
    if line == "bad":
        raise ValueError(EVIL)


def noisy(line: str) -> Iterator[str]:
    """Log an error and 400 kB after it, then fail with a long message."""
    print("ERROR: the first line")
    print("é, a line of no interest\n" * 16_000)
    raise NonRetryableError(line * 5)


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def lookup(line: str) -> Iterator[tuple[str, int]]:
    time.sleep(0.3)
    yield line, 1


def total(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    yield key, sum(values)


def nothing(line: str) -> Iterator[tuple[str, int]]:
    return iter(())


FAILS = Job(map=numbers, reduce=Sum())
WAITS = Job(map=slowly, reduce=Sum())
NOISY = Job(map=noisy)
STUCK = Job(map=stuck, reduce=Sum())
WORDS = Job(map=words, reduce=Sum())
LOOKS_LIKE_MARKUP = Job(map=evil, reduce=Count(), name=EVIL)
SLOW = Job(map=lookup, reduce=total)
EMPTY = Job(map=nothing, reduce=Sum())


def write_input(home: Path, *lines: str, name: str = "in") -> Path:
    """Write one file for each line. Each becomes a map task if `input.split_files_max` is 1."""
    directory = home / name
    directory.mkdir(parents=True)
    for number, line in enumerate(lines):
        (directory / f"{number}.txt").write_text(line + "\n")
    return directory
