"""Eight queries of TPC-H at scale 30 with 2 GiB of memory: time, peak memory and temporary disk."""

import os
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial
from benchmarks.tables.tpch import sides
from benchmarks.tables.tpch.answers import is_same
from benchmarks.tables.tpch.workloads import SQL, tables_of

QUERIES = ["q1", "q3", "q5", "q8", "q9", "q17", "q18", "q21"]
MEMORY_BYTES = 2 << 30

# Daft rejects decimals whose type would have more than 38 digits.
_DAFT_SPELLINGS = {
    "l_extendedprice * (1 - l_discount) *": "cast(l_extendedprice * (1 - l_discount) as decimal(15, 4)) *",
    "l_extendedprice * (1 - l_discount) as volume": "cast(l_extendedprice * (1 - l_discount) as double) as volume",
    "l_extendedprice * (1 - l_discount) -": "cast(l_extendedprice * (1 - l_discount) as decimal(15, 4)) -",
}


def generate(directory: Path, orders: int) -> None:
    from benchmarks.tables.tpch.data import prepare

    prepare(directory, QUERIES, scale=orders / sides.ORDERS_AT_SCALE_1)


def input_directories(trial: Trial) -> list[Path]:
    return [trial.data / table for table in tables_of(trial.workload)]


def with_jobrunner(trial: Trial) -> None:
    dataset = sides.dataset_of(trial.workload, trial.data)
    dataset.write_parquet(trial.output, settings={"worker.memory_bytes": MEMORY_BYTES})


def with_duckdb(trial: Trial) -> None:
    database = sides.connect_duckdb(trial.workload, trial.data)
    database.sql(f"set memory_limit = '{MEMORY_BYTES}B'; set temp_directory = 'spilled'")
    trial.output.mkdir()
    database.sql(f"copy ({SQL[trial.workload]}) to '{trial.output}/part.parquet'")


def with_daft(trial: Trial) -> None:
    os.environ.update(DAFT_PROGRESS_BAR="0", DAFT_MEMORY_LIMIT=str(MEMORY_BYTES))
    import daft

    query = SQL[trial.workload]
    for rejected, accepted in _DAFT_SPELLINGS.items():
        query = query.replace(rejected, accepted)
    tables = {name: daft.read_parquet(f"{trial.data}/{name}/*.parquet") for name in tables_of(trial.workload)}
    daft.sql(query, **tables).write_parquet(str(trial.output))


def with_spark(trial: Trial) -> None:
    # With its default number of partitions, each fits in memory, and Spark coalesces the small ones.
    spark = peers.spark_session(
        {"spark.driver.memory": f"{MEMORY_BYTES >> 20}m", "spark.sql.shuffle.partitions": "200"}
    )
    for name in tables_of(trial.workload):
        spark.read.parquet(f"{trial.data}/{name}").createOrReplaceTempView(name)
    spark.sql(SQL[trial.workload]).write.parquet(str(trial.output))
    spark.stop()


BENCHMARK = Benchmark(
    workloads=QUERIES,
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("DuckDB", with_duckdb, peers.DUCKDB),
        Side("Daft", with_daft, peers.DAFT, workloads=[query for query in QUERIES if query != "q21"]),
        Side("Spark", with_spark, peers.SPARK),
    ],
    unit="orders",
    size=30 * sides.ORDERS_AT_SCALE_1,
    tiny_size=sides.ORDERS_AT_SCALE_1 // 100,
    rounds=1,
    generate=generate,
    input_directories=input_directories,
    answer=sides.answer,
    is_same=is_same,
    samples_peaks=True,
)
