"""The cost of starting: a word count of a few kilobytes in a new process, and `import jobrunner`."""

from importlib import import_module

from benchmarks.jobs import text, wordcount
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import Benchmark, Side, Trial


def with_jobrunner(trial: Trial) -> None:
    if trial.workload == "import":
        import_module("jobrunner")
    else:
        wordcount.with_jobrunner(trial)


def answer(trial: Trial) -> object:
    return None if trial.workload == "import" else lines_in_any_order(trial)


BENCHMARK = Benchmark(
    workloads=["wordcount", "import"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", wordcount.with_pool, peers.PLAIN_PYTHON, workloads=["wordcount"]),
        Side("Hadoop", wordcount.with_hadoop, peers.HADOOP, workloads=["wordcount"]),
        Side("Spark", wordcount.with_spark, peers.SPARK, workloads=["wordcount"]),
        Side("Ray Data", wordcount.with_ray_data, peers.RAY, workloads=["wordcount"]),
        Side("Dask", wordcount.with_dask, peers.DASK, workloads=["wordcount"]),
        Side("DuckDB", wordcount.with_duckdb, peers.DUCKDB, workloads=["wordcount"]),
        Side("Polars", wordcount.with_polars, peers.POLARS, workloads=["wordcount"]),
    ],
    unit="KiB",
    size=10,
    tiny_size=10,
    generate=text.write_kib,
    answer=answer,
)
