"""Word count, with a Python function and with each system's native operators.

In `python`, jobrunner runs the README's job, which yields a pair for each word. The other systems fill a
Counter for each partition or batch. In `native`, no Python touches a word.
"""

import operator
from collections import Counter
from collections.abc import Iterable

from benchmarks.jobs import text
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import CPUS, Benchmark, Side, Trial


def count_lines(lines: Iterable[str]) -> Counter[str]:
    counts = Counter()
    for line in lines:
        counts.update(line.split())
    return counts


def count_file(path: str) -> Counter[str]:
    with open(path) as file:
        return count_lines(file)


def add_counts(partial_counts: Iterable[Counter[str]]) -> Counter[str]:
    total = Counter()
    for counts in partial_counts:
        total.update(counts)
    return total


def write_counts(trial: Trial, counts: Counter[str]) -> None:
    trial.output.mkdir()
    with open(trial.output / "part", "w") as file:
        file.writelines(f"{word}\t{count}\n" for word, count in counts.items())


def with_jobrunner(trial: Trial) -> None:
    script = "count_batches.py" if trial.workload == "native" else "count_job.py"
    peers.become_jobrunner("run", text.SCRIPTS / script, trial.data, "--output", trial.output)


def with_pool(trial: Trial) -> None:
    import multiprocessing

    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        write_counts(trial, add_counts(pool.imap_unordered(count_file, trial.files)))


def with_hadoop(trial: Trial) -> None:
    peers.become_hadoop("HadoopJobs", "wordcount", trial.data, trial.output)


def with_spark(trial: Trial) -> None:
    from pyspark.sql.functions import explode, split

    with peers.spark_session() as spark:
        if trial.workload == "native":
            words = spark.read.text(trial.files).select(explode(split("value", " ")).alias("word"))
            words.groupBy("word").count().write.csv(str(trial.output), sep="\t")
        else:
            lines = spark.sparkContext.textFile(str(trial.data))
            counts = lines.mapPartitions(lambda some: count_lines(some).items()).reduceByKey(operator.add, CPUS)
            counts.map(lambda pair: f"{pair[0]}\t{pair[1]}").saveAsTextFile(str(trial.output))


def with_dask(trial: Trial) -> None:
    import dask.bag

    with peers.dask_client():
        write_counts(trial, dask.bag.read_text(trial.files).reduction(count_lines, add_counts).compute())


def with_ray_data(trial: Trial) -> None:
    import pyarrow as pa
    import pyarrow.compute as pc
    from pyarrow import csv

    def count_batch(batch: pa.Table) -> pa.Table:
        if trial.workload == "native":
            counts = pc.value_counts(pc.list_flatten(pc.ascii_split_whitespace(batch["line"])))
            return pa.table({"word": counts.field("values"), "count": counts.field("counts")})
        counts = count_lines(batch["line"].to_pylist())
        return pa.table({"word": list(counts), "count": list(counts.values())})

    with peers.ray_data() as data:
        # read_text would build a Python row for each line.
        lines = data.read_csv(trial.files, read_options=csv.ReadOptions(column_names=["line"]), file_extensions=None)
        counts = lines.map_batches(count_batch, batch_size=None, batch_format="pyarrow")
        peers.write_ray_lines(counts.groupby("word").sum("count"), trial.output)


def with_duckdb(trial: Trial) -> None:
    import duckdb

    lines = f"read_csv({trial.files}, columns = {{line: varchar}}, header = false, auto_detect = false)"
    counts = f"select word, count(*) from (select unnest(string_split(line, ' ')) as word from {lines}) group by word"
    duckdb.sql(f"copy ({counts}) to '{trial.output}' (delimiter '\t', header false, per_thread_output)")


def with_polars(trial: Trial) -> None:
    import polars as pl

    words = pl.scan_lines(trial.files, name="line").select(word=pl.col("line").str.split(" ")).explode("word")
    words.group_by("word").len().sink_csv(trial.output / "part", separator="\t", include_header=False, mkdir=True)


BENCHMARK = Benchmark(
    workloads=["python", "native"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", with_pool, peers.PLAIN_PYTHON, workloads=["python"]),
        Side("Hadoop", with_hadoop, peers.HADOOP, workloads=["native"]),
        Side("Spark", with_spark, peers.SPARK),
        Side("Ray Data", with_ray_data, peers.RAY),
        Side("Dask", with_dask, peers.DASK, workloads=["python"]),
        Side("DuckDB", with_duckdb, peers.DUCKDB, workloads=["native"]),
        Side("Polars", with_polars, peers.POLARS, workloads=["native"]),
    ],
    unit="MiB",
    size=256,
    tiny_size=1,
    generate=text.write_mib,
    answer=lines_in_any_order,
)
