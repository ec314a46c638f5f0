"""Jobs whose functions misbehave at the process level, or block at a gate that the test controls."""

import os
import subprocess
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

from jobrunner import Job, Sum, param, task
from tests.support.jobs.crash_jobs import words


class Gate:
    """A directory through which a test blocks user code and sees what has arrived. `stage` is "map" or "reduce"."""

    def __init__(self, directory: Path, *stages: str) -> None:
        """Block these stages until they are opened."""
        self.directory = directory
        directory.mkdir(parents=True)
        for stage in stages:
            (directory / f"hold.{stage}").touch()

    @property
    def params(self) -> dict[str, str]:
        return {"gate": str(self.directory)}

    def open(self, stage: str, what: str = "") -> None:
        """Unblock a whole stage, or only the task that arrived with `what`."""
        if what:
            (self.directory / f"pass.{stage}.{what}").touch()
        else:
            (self.directory / f"hold.{stage}").unlink()

    def pids(self, stage: str) -> list[int]:
        """Return the pids of the processes that reached the gate."""
        return [int(path.name.rpartition(".")[2]) for path in self.directory.glob(f"seen.{stage}.*")]


def _pass_gate(stage: str, what: str) -> None:
    gate = Path(param("gate"))
    hold, let = gate / f"hold.{stage}", gate / f"pass.{stage}.{what}"
    if hold.exists():
        (gate / f"seen.{stage}.{what}.{os.getpid()}").touch()
        while hold.exists() and not let.exists():
            task().progress()
            time.sleep(0.02)


def held_words(line: str) -> Iterator[tuple[str, int]]:
    """Count words, blocking at the gate on each line that starts with "slow0"."""
    if line.startswith("slow0"):
        _pass_gate("map", line.split()[1])
    yield from words(line)


def held_total(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    """Sum values, blocking at the gate on each key that starts with "slow"."""
    if key.startswith("slow"):
        _pass_gate("reduce", key)
    yield key, sum(values)


def by_slow_word(key: str, reducers: int) -> int:
    """Send the key slowN to partition N, and other keys to arbitrary partitions."""
    return int(key[4:]) % reducers if key.startswith("slow") else zlib.crc32(key.encode()) % reducers


def all_to_first(key: str, reducers: int) -> int:
    return 0


def leave_child(line: str) -> Iterator[tuple[str, int]]:
    """Count words. On the line "bad", start child processes, write their pids to the file `pids`, and hang."""
    if line == "bad":
        group = subprocess.Popen(["sleep", "1000"])
        session = subprocess.Popen(["sleep", "1000"], start_new_session=True)
        _tell("pids", f"{os.getpid()} {group.pid} {session.pid}")
        time.sleep(1000)
    yield from words(line)


def exit_in_reduce(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    """Sum values, but exit the process on the key "bad"."""
    if key == "bad":
        os._exit(9)
    yield key, sum(values)


def nondeterministic(line: str) -> Iterator[tuple[str, int]]:
    """Count words, adding random values that sum to 0, so that no two runs have the same digest."""
    if line.startswith("slow0"):
        noise = int.from_bytes(os.urandom(6), "big")
        yield "noise", noise
        yield "noise", -noise
    yield from words(line)


def incompressible(line: str) -> Iterator[tuple[str, str]]:
    """Emit 100 kB of incompressible data per line."""
    yield line, os.urandom(50_000).hex()


def count_values(key: str, values: Iterator[str]) -> Iterator[tuple[str, int]]:
    yield key, sum(1 for _ in values)


def _tell(name: str, text: str) -> None:
    path = param(name)
    with open(f"{path}.tmp", "w") as file:
        file.write(text)
    os.rename(f"{path}.tmp", path)


held = Job(map=held_words, reduce=held_total, partition=by_slow_word)
lopsided = Job(map=words, reduce=Sum(), partition=all_to_first)
orphans = Job(map=leave_child, reduce=Sum())
bad_reduce = Job(map=words, reduce=exit_in_reduce)
random_map = Job(map=nondeterministic, reduce=held_total, partition=by_slow_word)
large = Job(map=incompressible, reduce=count_values)
