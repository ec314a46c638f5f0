"""A small aggregate in a process that has run it once before, as in a notebook."""

import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, BenchmarkError, Figures, Side, Trial

SHOPS = 50


def generate(directory: Path, rows: int) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    sales = pa.table({"shop": [row % SHOPS for row in range(rows)], "cents": list(range(rows))})
    pq.write_table(sales, directory / "sales.parquet")


def double(cents: int) -> int:
    return 2 * cents


def time_second(trial: Trial, query: Callable[[], list[dict]]) -> Figures:
    query()
    started = time.perf_counter()
    totals = query()
    seconds = time.perf_counter() - started
    if len(totals) != SHOPS or sum(row["cents"] for row in totals) != trial.size * (trial.size - 1):
        raise BenchmarkError(f"wrong totals: {totals}")
    return {f"{trial.workload}, ms": 1000 * seconds}


def with_jobrunner(trial: Trial) -> Figures:
    import jobrunner as jr

    def query() -> list[dict]:
        sales = jr.read_parquet(trial.files)
        if trial.workload == "expressions":
            sales = sales.with_columns(cents=2 * jr.col("cents"))
        else:
            sales = sales.map(lambda sale: {**sale, "cents": double(sale["cents"])})
        return sales.groupby("shop").aggregate(cents=jr.Sum("cents")).collect()

    return time_second(trial, query)


def with_polars(trial: Trial) -> Figures:
    import polars as pl

    def query() -> list[dict]:
        cents = 2 * pl.col("cents")
        if trial.workload == "function":
            cents = pl.col("cents").map_elements(double, return_dtype=pl.Int64)
        sales = pl.scan_parquet(trial.files).with_columns(cents=cents)
        return sales.group_by("shop").agg(pl.sum("cents")).collect().to_dicts()

    return time_second(trial, query)


BENCHMARK = Benchmark(
    workloads=["expressions", "function"],
    sides=[Side("jobrunner", with_jobrunner), Side("Polars", with_polars, peers.POLARS)],
    unit="rows",
    size=1_000,
    tiny_size=100,
    rounds=5,
    generate=generate,
)
