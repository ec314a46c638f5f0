"""The types with which a module defines its BENCHMARK."""

import operator
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from subprocess import Popen

ROOT = Path(__file__).parents[2]
CPUS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()

# Costs, so less is better. Each label names its unit.
Figures = dict[str, float]
Samples = dict[str, dict[str, list[float]]]  # The value in each round, by label and side.
Table = list[list[str]]  # Rows of Markdown cells. The first is the header.

# Starts the process of a side, with further environment variables.
Launch = Callable[[dict[str, str]], "Popen[bytes]"]


class BenchmarkError(Exception):
    """A program is missing, a side has failed, or an answer is wrong."""


class Trial(NamedTuple):
    """One run of one side. Its working directory is new, and is the parent of `output`."""

    workload: str
    size: int
    data: Path
    output: Path  # Does not exist yet.

    @property
    def files(self) -> list[str]:
        return sorted(map(str, self.data.iterdir()))


class Peer(NamedTuple):
    """Another system, which gets a virtual environment of its own."""

    packages: Sequence[str] = ()  # From PyPI, as NAME==VERSION.
    jars: Sequence[str] = ()  # From Maven Central, as GROUP:NAME:VERSION. They are on $CLASSPATH.
    lone_jars: Sequence[str] = ()  # The same, without their dependencies.
    java_sources: Sequence[Path] = ()
    programs: Sequence[str] = ()  # Must be on PATH.


class Side(NamedTuple):
    """A column of a benchmark's table. If `run` returns no figures, its process is timed from start to exit."""

    name: str
    run: Callable[[Trial], Figures | None]
    peer: Peer | None = None  # None for jobrunner.
    workloads: Sequence[str] | None = None  # None for all.


class Benchmark(NamedTuple):
    """Workloads that several sides run on the same data. The first side is jobrunner."""

    workloads: Sequence[str]
    sides: Sequence[Side]
    unit: str  # Of the sizes.
    size: int
    tiny_size: int
    rounds: int = 3
    generate: Callable[[Path, int], None] | None = None  # Fills a directory with data of a size.
    input_directories: Callable[[Trial], list[Path]] = lambda trial: [trial.data]  # The data that a trial reads.
    fixture: Callable[[Trial], AbstractContextManager[object]] = nullcontext  # Surrounds each trial, and is not timed.
    answer: Callable[[Trial], object] | None = None  # Reads a trial's output. None if the sides check themselves.
    is_same: Callable[[object, object], bool] = operator.eq
    samples_peaks: bool = False  # Each workload also gets rows for its memory and its temporary disk.
    packages: Sequence[str] = ()  # Further ones for jobrunner's side, as NAME==VERSION.
    supervise: Callable[[Side, Trial, Launch], Figures] | None = None  # Runs a trial, in place of one timed process.
    tabulate: Callable[[Samples, Sequence[str]], list[Table]] | None = None  # Replaces the table of medians and ratios.
    published_rows: int | None = None  # A page shows only the first rows of each table. The record has all.
