"""Queries on a running Ray: a first small one, later ones, one with a shuffle, and a start on a large node."""

import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from benchmarks.runner import peers
from benchmarks.runner.definition import CPUS, Benchmark, Figures, Side, Trial

_KEYS = 1000  # Also the rows of the small input.
_FILES = 8
_LATER_QUERIES = 5

# Logical CPUs, whatever the machine has.
_LARGE_NODE_CPUS = 16

Rows = list[dict[str, int]]


def generate(directory: Path, size: int) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.table({"id": range(_KEYS)}), directory / "small.parquet")
    (directory / "large").mkdir()
    for number in range(_FILES):
        ids = range(size * number // _FILES, size * (number + 1) // _FILES)
        pq.write_table(pa.table({"id": ids}), directory / "large" / f"{number}.parquet")


def _measure(query: Callable[[str, Callable, bool], Rows], trial: Trial) -> Figures:
    def add_key(row: dict[str, int]) -> dict[str, object]:
        return {"key": f"k{row['id'] % _KEYS}", "value": row["id"]}

    def seconds(name: str, size: int) -> float:
        started = time.perf_counter()
        rows = query(str(trial.data / name), add_key, size > _KEYS)
        elapsed = time.perf_counter() - started
        assert len(rows) == _KEYS and sum(row["value"] for row in rows) == sum(range(size))
        return elapsed

    with peers.ray_cluster():
        return {
            "A first small query, s": seconds("small.parquet", _KEYS),
            "A later one, s": median(seconds("small.parquet", _KEYS) for _ in range(_LATER_QUERIES)),
            "A function and a shuffle, s": seconds("large", trial.size),
        }


def _measure_start(run_tasks: Callable[[Callable], list[dict[str, float]]]) -> Figures:
    """Measure how long a node with many CPUs takes to start one of as many tasks."""

    def note_start(row: object) -> dict[str, float]:
        started = time.time()
        time.sleep(1)
        return {"started": started}

    with peers.ray_cluster(cpus=_LARGE_NODE_CPUS):
        submitted = time.time()
        starts = [row["started"] for row in run_tasks(note_start)]
    assert len(starts) == _LARGE_NODE_CPUS
    return {f"The first task on {_LARGE_NODE_CPUS} CPUs, s": min(starts) - submitted}


def with_jobrunner(trial: Trial) -> Figures:
    def query(path: str, function: Callable, has_shuffle: bool) -> Rows:
        import jobrunner as jr

        rows = jr.read_parquet(path).map(function)
        if has_shuffle:
            rows = rows.groupby("key").aggregate(value=jr.Sum("value"))
        return rows.collect(ray=True)

    def run_tasks(function: Callable) -> list[dict[str, float]]:
        import jobrunner as jr

        return jr.from_items(range(_LARGE_NODE_CPUS)).map(function).collect(ray=True, mappers=_LARGE_NODE_CPUS)

    return _measure(query, trial) | _measure_start(run_tasks)


def with_ray_data(trial: Trial) -> Figures:
    def query(path: str, function: Callable, has_shuffle: bool) -> Rows:
        import ray.data
        from ray.data.aggregate import Sum

        rows = ray.data.read_parquet(path).map(function)
        if has_shuffle:
            rows = rows.groupby("key", num_partitions=CPUS).aggregate(Sum("value", alias_name="value"))
        return rows.take_all()

    def run_tasks(function: Callable) -> list[dict[str, float]]:
        import ray.data

        return ray.data.range(_LARGE_NODE_CPUS, override_num_blocks=_LARGE_NODE_CPUS).map(function).take_all()

    return _measure(query, trial) | _measure_start(run_tasks)


BENCHMARK = Benchmark(
    workloads=["queries"],
    sides=[Side("jobrunner", with_jobrunner), Side("Ray Data", with_ray_data, peers.RAY)],
    unit="rows",
    size=2_000_000,
    tiny_size=2 * _KEYS,
    generate=generate,
    packages=("ray==2.61.0", "cryptography==51.0.1"),
)
