"""A total sort of random lines of 100 bytes, from text files to text files."""

from pathlib import Path

from benchmarks.jobs.text import SCRIPTS
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_order
from benchmarks.runner.definition import CPUS, Benchmark, Side, Trial


def generate(directory: Path, mib: int) -> None:
    import numpy as np

    rng = np.random.default_rng(0)
    files = 4 * CPUS
    for number in range(files):
        lines = rng.integers(ord("a"), ord("z") + 1, size=(mib * 2**20 // files // 100, 100), dtype=np.uint8)
        lines[:, -1] = ord("\n")
        lines.tofile(directory / f"{number}.txt")


def with_jobrunner(trial: Trial) -> None:
    peers.become_jobrunner("run", SCRIPTS / "sort_job.py", trial.data, "--output", trial.output)


def with_hadoop(trial: Trial) -> None:
    peers.become_hadoop("HadoopJobs", "sort", trial.data, trial.output)


def with_spark(trial: Trial) -> None:
    with peers.spark_session() as spark:
        spark.read.text(trial.files).orderBy("value").write.text(str(trial.output))


def with_ray_data(trial: Trial) -> None:
    from pyarrow import csv

    with peers.ray_data() as data:
        lines = data.read_csv(trial.files, read_options=csv.ReadOptions(column_names=["line"]), file_extensions=None)
        lines.context.execution_options.preserve_order = True
        peers.write_ray_lines(lines.sort("line"), trial.output)


def with_duckdb(trial: Trial) -> None:
    import duckdb

    trial.output.mkdir()
    lines = f"read_csv({trial.files}, columns = {{line: varchar}}, header = false, auto_detect = false)"
    duckdb.sql(f"copy (from {lines} order by line) to '{trial.output}/part' (header false)")


def with_polars(trial: Trial) -> None:
    import polars as pl

    lines = pl.scan_lines(trial.files, name="line")
    lines.sort("line").sink_csv(trial.output / "part", include_header=False, quote_style="never", mkdir=True)


BENCHMARK = Benchmark(
    workloads=["sort"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Hadoop", with_hadoop, peers.HADOOP),
        Side("Spark", with_spark, peers.SPARK),
        Side("Ray Data", with_ray_data, peers.RAY),
        Side("DuckDB", with_duckdb, peers.DUCKDB),
        Side("Polars", with_polars, peers.POLARS),
    ],
    unit="MiB",
    size=1024,
    tiny_size=1,
    generate=generate,
    answer=lines_in_order,
)
