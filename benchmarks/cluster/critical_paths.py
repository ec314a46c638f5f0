"""The critical paths of lopsided jobs on 16 slots: a bound that is computed on one machine, without a network.

A job is planned for 16 slots, but its queue runs one task at a time. A task's work is the CPU time that the worker's
child processes use meanwhile. Stages of the same depth could run together, and then take as long as their largest task,
or as a sixteenth of their work if that is more. The path is the sum of those times, including the commit.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from statistics import median
from typing import TYPE_CHECKING

from benchmarks.cluster.lopsided_jobs import QUERIES, generate, prepare, run
from benchmarks.runner.definition import Benchmark, BenchmarkError, Figures, Samples, Side, Table, Trial

if TYPE_CHECKING:
    import jobrunner as jr

_SLOTS = 16
_SAMPLE_INTERVAL_S = 0.01


def _cpu_s(pid: int) -> float:
    """Read the clock that clock_getcpuclockid(3) gives on Linux. The times in /proc are too coarse for short tasks."""
    return time.clock_gettime(~pid << 3 | 2)


def _sample_children(worker_pid: int, stop: threading.Event) -> dict[float, float]:
    """Return the total CPU seconds of a worker's descendants, by the time in milliseconds since 1970."""
    import psutil

    worker = psutil.Process(worker_pid)
    by_process = dict[int, float]()
    samples = dict[float, float]()
    while not stop.is_set():
        for child in worker.children(recursive=True):
            with suppress(OSError):
                by_process[child.pid] = _cpu_s(child.pid)
        samples[1_000 * time.time()] = sum(by_process.values())
        time.sleep(_SAMPLE_INTERVAL_S)
    return samples


def _levels(job: "jr.JobHandle", samples: dict[float, float]) -> list[list[float]]:
    """Return the CPU seconds of the tasks at each depth. Each step of the commit is a level of its own."""
    import numpy as np

    depths = dict[str, int]()
    for stage in job.status().stages:
        depths[stage.name] = 1 + max((depths[edge.source] for edge in stage.edges), default=0)

    levels = defaultdict[int | str, list[float]](list)
    for attempt in job.attempts():
        if attempt.began_ms and attempt.ended_ms:
            began_s, ended_s = np.interp([attempt.began_ms, attempt.ended_ms], list(samples), list(samples.values()))
            stage_name = attempt.attempt.stage
            levels[depths.get(stage_name, stage_name)].append(float(ended_s - began_s))
    return list(levels.values())


def with_jobrunner(trial: Trial) -> Figures:
    import jobrunner as jr
    from jobrunner.testing import LocalCluster

    prepare(trial)
    settings = {"queues.serial.share_max": 1 / _SLOTS, "worker.memory_bytes": _SLOTS << 30, "session.ttl_ms": 60_000}
    with LocalCluster(masters=1, workers=1, slots=_SLOTS, settings=settings) as cluster, ThreadPoolExecutor() as pool:
        # The start of the worker's first processes is no part of the job.
        jr.from_items([0]).count(cluster=cluster.client)

        stop = threading.Event()
        samples = pool.submit(_sample_children, cluster.workers[0].pid, stop)
        try:
            with jr.configure(cluster=cluster.client, queue="serial"):
                result = run(trial)
        finally:
            stop.set()
        levels = _levels(cluster.client.job(result.status.id), samples.result())

    work_s = sum(map(sum, levels))
    path_s = sum(max(*tasks, sum(tasks) / _SLOTS) for tasks in levels)
    return {f"{trial.workload}: all work, s": work_s, f"{trial.workload}: critical path, s": path_s}


def answer(trial: Trial) -> object:
    """Return the number of rows and a hash of them in any order. Raises BenchmarkError unless DuckDB agrees."""
    import duckdb

    import jobrunner as jr

    connection = duckdb.connect()
    connection.execute(f"set file_search_path = '{trial.data}'")
    expected = connection.sql(QUERIES[trial.workload])
    columns = ", ".join(f"{name}::text" for name in expected.columns)
    summary = f"count(*), sum(hash({columns}))"

    found = connection.from_arrow(jr.open_output(trial.output)).aggregate(summary).fetchall()
    if found != expected.aggregate(summary).fetchall():
        raise BenchmarkError("the rows differ from DuckDB's")
    return found


def tabulate(samples: Samples, sides: Sequence[str]) -> list[Table]:
    """Return the totals of all jobs. The record has each job's figures."""

    def total(side: str, figure: str) -> float:
        return sum(median(row[side]) for label, row in samples.items() if label.endswith(figure))

    rows = [["All jobs together", "Work, s", "Critical paths, s", "Speed-up at best"]]
    for side in sides:
        work_s = total(side, "all work, s")
        path_s = total(side, "critical path, s")
        rows.append([side, f"{work_s:.1f}", f"{path_s:.1f}", f"{work_s / path_s:.1f}"])
    return [rows]


BENCHMARK = Benchmark(
    workloads=list(QUERIES),
    sides=[Side("jobrunner", with_jobrunner)],
    unit="events",
    size=6_000_000,
    tiny_size=12_000,
    rounds=1,
    generate=generate,
    answer=answer,
    tabulate=tabulate,
)
