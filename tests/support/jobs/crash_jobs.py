"""Jobs for the crash tests, with configurable delays that give a test time to inject faults."""

import os
import time
from collections.abc import Iterator

from jobrunner import Job, NonRetryableError, Step, Sum, param


def _delay(name: str) -> None:
    seconds = param(f"{name}_s", default=0.0)
    if seconds:
        time.sleep(seconds)


def _wait_for_gate(name: str) -> None:
    gate = param(f"{name}_gate", default="")
    while gate and not os.path.exists(gate):
        time.sleep(0.02)


def words(line: str) -> Iterator[tuple[str, int]]:
    """Count words. On each line that starts with "slow", sleep `map_s` seconds and wait until `map_gate` exists."""
    if line.startswith("slow"):
        _delay("map")
        _wait_for_gate("map")
    for word in line.split():
        yield word, 1


def total(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    """Sum values. Sleep `reduce_s` seconds on keys that start with "slow"; all keys wait for `reduce_gate`."""
    # Every partition has some keys, but not necessarily slow ones.
    _wait_for_gate("reduce")
    if key.startswith("slow"):
        _delay("reduce")
    yield key, sum(values)


def misbehave(line: str) -> Iterator[tuple[str, int]]:
    """Count words, but misbehave as `how` specifies on the line "bad", unless the file `once` exists."""
    if line == "bad" and not _has_misbehaved():
        how = param("how")
        if how == "exit":
            os._exit(7)
        if how == "raise":
            raise ValueError("no such luck")
        if how == "fatal":
            raise NonRetryableError("give up at once")
        if how == "segfault":
            import ctypes

            ctypes.string_at(0)
        if how == "hang":
            while True:
                pass
        if how == "shout":
            os.write(1, b"x" * 10_000_000)
        if how == "sysexit":
            raise SystemExit(0)
        if how == "kill":
            os.kill(os.getpid(), 9)
    for word in line.split():
        yield word, 1


def numbered(line: str) -> list[tuple[str, int]] | int:
    """Return a number instead of pairs on the line "bad"."""
    return 5 if line == "bad" else []


def _has_misbehaved() -> bool:
    """Return True if the parameter `once` is set and the job has already misbehaved."""
    path = param("once", default="")
    if not path:
        return False
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return True
    return False


wordcount = Job(map=words, reduce=Sum())
slow_reduce = Job(map=words, reduce=total)
bad = Job(map=misbehave, reduce=Sum())
number_job = Job(map=numbered, reduce=Sum())
map_only = Job(map=words)
chained = Job(steps=[Step(map=words, reduce=Sum()), Step(map=lambda pair: [pair], reduce=total)])
