"""A job whose stages exchange record batches, and its result computed in plain Python.

numbers ─► first ─► second ─► scaled ─► main
factor ─────────────────────────┘ (broadcast)
"""

import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner import Job, named_output, param, task
from jobrunner.client.job import job_from_graph
from jobrunner.data.columns.arrow import number_column, numbers_of
from jobrunner.engine.functions.context import StoredBatches
from jobrunner.engine.functions.traits import stage_function
from jobrunner.engine.graph.builder import GraphBuilder

NUMBERS = [number * 37 % 600 for number in range(600)]
FACTOR = 3
Partitioned = Iterator[tuple[int, pa.RecordBatch]]


def _divided(batches: Iterable[pa.RecordBatch], divisor: int) -> Partitioned:
    count = task().output_partitions
    for batch in batches:
        partitions = numbers_of(batch.column("n")) // divisor % count
        for partition in range(count):
            yield partition, batch.take(number_column(np.flatnonzero(partitions == partition)))


@stage_function(takes="batches", gives="partitioned")
def parse(batches: Iterator[pa.RecordBatch]) -> Partitioned:
    return _divided((pa.record_batch([one.column("line").cast(pa.int64())], ["n"]) for one in batches), 1)


@stage_function(takes="stored", gives="partitioned")
def by_tens(edges: list[StoredBatches]) -> Partitioned:
    (stored,) = edges
    assert stored.rows == sum(map(len, stored)) and stored.bytes >= 8 * stored.rows
    if param("notes", default=False):
        named_output("notes").write({"rows": stored.rows, "tasks": task().stage_tasks})
    return _divided(stored, 10)


@stage_function(takes="stored", gives="partitioned")
def gated(edges: list[StoredBatches]) -> Partitioned:
    while (gate := param("gate", default="")) and not os.path.exists(gate):
        time.sleep(0.02)
    return _divided(edges[0], 1)


@stage_function(takes="stored", gives="batches")
def scale(edges: list[StoredBatches]) -> Iterator[pa.RecordBatch]:
    assert list(task().broadcasts) == ["factor"]
    (factor,) = task().stored_broadcasts["factor"]
    for batch in edges[0]:
        yield pa.record_batch([pc.multiply(batch.column("n"), factor.column("n")[0])], ["n"])


def batch_job(*, numbers: Any = "numbers", factor: Any = "factor", tasks: int = 5, **options: Any) -> Job:
    graph = GraphBuilder()
    source = graph.read("numbers", numbers, parse)
    broadcast = graph.read("factor", factor, parse, format="text")
    first = graph.reduce("first", by_tens, source, tasks=3)
    second = graph.reduce("second", gated, first, tasks=tasks)
    graph.write(graph.map("scaled", scale, second, broadcasts=[broadcast]), format="parquet")
    return job_from_graph(graph.build(), **options)


def batch_job_in(directory: Path, **options: Any) -> Job:
    """Write the input files into `directory` and return the job."""
    (directory / "numbers").mkdir(parents=True)
    for number in range(6):
        (directory / f"numbers/{number}.txt").write_text("".join(f"{n}\n" for n in NUMBERS[100 * number :][:100]))
    (directory / "factor.txt").write_text(f"{FACTOR}\n")
    return batch_job(numbers=directory / "numbers", factor=directory / "factor.txt", **options)


def expected_rows(tasks: int = 5) -> list[dict[str, int]]:
    """Return the job's output in order: by task of `second`, then by task of `first`, then as in the input."""
    return [{"n": FACTOR * n} for n in sorted(NUMBERS, key=lambda n: (n // 10 % tasks, n % 3))]


@stage_function(takes="stored", gives="batches")
def unchanged(edges: list[StoredBatches]) -> Iterator[pa.RecordBatch]:
    return iter(edges[0])


def tiny_job(numbers: Path) -> Job:
    """Return a chain of stages with one task each."""
    graph = GraphBuilder()
    first = graph.reduce("first", by_tens, graph.read("numbers", numbers, parse), tasks=1)
    second = graph.reduce("second", by_tens, first, tasks=1)
    graph.write(graph.reduce("third", unchanged, second, tasks=1), format="parquet")
    return job_from_graph(graph.build())


@stage_function(takes="records", gives="partitioned")
def generate(lines: Iterator[str]) -> Partitioned:
    """Give 8 MiB as many times as the input says."""
    for number in range(int(next(lines))):
        yield number % task().output_partitions, pa.record_batch([number_column(np.arange(1 << 20))], ["n"])


@stage_function(takes="stored", gives="partitioned")
def pass_on(edges: list[StoredBatches]) -> Partitioned:
    return ((0, batch) for batch in edges[0])


@stage_function(takes="stored", gives="records")
def measure(edges: list[StoredBatches]) -> Iterator[dict[str, int]]:
    size = resident = 0
    for batch in edges[0]:
        assert pc.max(batch.column("n")).as_py() < 1 << 20  # Touches every page.
        size += 8 * len(batch)
        resident = max(resident, psutil.Process().memory_info().rss)
    yield {"bytes": size, "resident": resident}


def large_job(count: Path, **options: Any) -> Job:
    graph = GraphBuilder()
    passed = graph.reduce("pass_on", pass_on, graph.read("generate", count, generate), tasks=2)
    graph.write(graph.reduce("measure", measure, passed, tasks=1), format="parquet")
    return job_from_graph(graph.build(settings={"shuffle.compression": "none"}), **options)
