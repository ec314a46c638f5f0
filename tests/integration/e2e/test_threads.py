"""Jobs that one program submits or runs from several threads at once."""

import gc
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.engine.program.sources import syntax_tree
from jobrunner.testing import run_inline
from tests.support.clusters.crash_cluster import cluster_for

THREADS = 4


@pytest.fixture(autouse=True)
def frequent_switches() -> Iterator[None]:
    """Also switch threads in each garbage collection, as a finalizer that closes a file does."""

    def yield_thread(phase: str, info: object) -> None:
        time.sleep(0.0001)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    thresholds = gc.get_threshold()
    # As in a user's program: tests/conftest.py makes collections rare.
    gc.set_threshold(700)
    gc.callbacks.append(yield_thread)
    yield
    gc.callbacks.remove(yield_thread)
    gc.set_threshold(*thresholds)
    sys.setswitchinterval(interval)


def in_threads(function: Callable[[int], object]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(function, range(THREADS)))


def check_dataset(number: int, **options: Any) -> None:
    """Each call has a class of its own, by which the records of other calls are recognized."""

    @dataclass
    class Sale:
        shop: int
        cents: int

    sales = jr.from_items(range(20)).map(lambda cents: Sale(number, -cents)).sort("cents")
    assert sales.collect(**options) == [Sale(number, cents) for cents in range(-19, 1)]


def sampled_job(number: int, directory: Path) -> jr.Job:
    """Return a job whose map function reads a side file, and runs in the submitter to choose the range bounds."""
    (side_file := directory / str(number) / "prefix.txt").parent.mkdir()
    side_file.write_text(str(number))

    def prefixed(line: str) -> Iterator[tuple[str, int]]:
        yield Path("prefix.txt").read_text() + line, 1

    return jr.Job(map=prefixed, reduce=jr.Sum(), partition=jr.TotalOrder(), files=[side_file])


@pytest.mark.extended
def test_submissions_to_a_cluster(tmp_path: Path) -> None:
    (letters := tmp_path / "letters.txt").write_text("b\na\nd\nc\n")

    def check(number: int) -> None:
        job = sampled_job(number, tmp_path)
        result = job.run(input=letters, output=tmp_path / f"out-{number}", reducers=2, cluster=cluster.directory)
        assert list(result.results()) == [f"{number}{letter}\t1" for letter in "abcd"]
        check_dataset(number, cluster=cluster.directory)

    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        in_threads(check)


@pytest.mark.extended
def test_embedded_clusters_beside_inline_runs(tmp_path: Path) -> None:
    """Their workers must not inherit the temporary directory of an inline run's side files."""
    home, is_done = os.getcwd(), threading.Event()

    def run_inline_jobs() -> None:
        job = sampled_job(0, tmp_path)
        while not is_done.wait(0.001):
            run_inline(job, "ba")

    def check(number: int) -> None:
        assert jr.from_items([number]).map(lambda _: os.getcwd()).collect(slots=1, masters=1) == [home]

    with ThreadPoolExecutor(1) as pool:
        inline = pool.submit(run_inline_jobs)
        try:
            in_threads(check)
        finally:
            is_done.set()
        inline.result()


def test_inline_runs(tmp_path: Path) -> None:
    def check(number: int) -> None:
        check_dataset(number, inline=True)
        assert run_inline(sampled_job(number, tmp_path), "ba") == [(f"{number}a", 1), (f"{number}b", 1)]

    in_threads(check)


def test_modules_are_parsed_at_different_stack_depths() -> None:
    source = Path(__file__).read_text()

    def new_source() -> str:
        return f"{source}# {time.perf_counter_ns()}"

    def parse(depth: int) -> int:
        return parse(depth - 1) if depth else len({len(syntax_tree(new_source()).body) for _ in range(10)})

    in_threads(parse)
    assert gc.isenabled()
