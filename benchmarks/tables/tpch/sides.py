"""The 22 queries of TPC-H, pipelines that call Python on a column, a sort, and selective reads."""

from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial
from benchmarks.tables.tpch.answers import is_same, read_answer
from benchmarks.tables.tpch.workloads import PARTITION_BY, POLARS_WORKLOADS, SQL, WORKLOADS, split_workload, tables_of

ORDERS_AT_SCALE_1 = 1_500_000


def generate(directory: Path, orders: int) -> None:
    from benchmarks.tables.tpch.data import prepare

    prepare(directory, WORKLOADS, scale=orders / ORDERS_AT_SCALE_1)


def dataset_of(workload: str, data: Path):
    import jobrunner as jr
    from benchmarks.tables.tpch import queries

    query, table_format = split_workload(workload)

    def read(table: str):
        if table_format == "delta":
            return jr.read_delta(f"{data}/{table}-delta")
        if table_format == "iceberg":
            return jr.read_iceberg(f"tpch.{table}", catalog=f"{data}/{table}-iceberg")
        return jr.read_parquet(f"{data}/{table}")

    return getattr(queries, query)(read)


def with_jobrunner(trial: Trial) -> None:
    dataset = dataset_of(trial.workload, trial.data)
    dataset.write_parquet(trial.output, partition_by=PARTITION_BY.get(trial.workload, ()))


def connect_duckdb(query: str, data: Path):
    """Return a connection with the views and the function that a query needs."""
    import duckdb

    database = duckdb.connect()
    for table in tables_of(query):
        database.sql(f"create view {table} as from read_parquet('{data}/{table}/**/*.parquet')")
    if "keyword(" in SQL[query]:
        import pyarrow as pa

        from benchmarks.tables.tpch.keywords import keyword

        # Several times as fast as a function that DuckDB calls for each row.
        def keywords(texts):
            return pa.array(map(keyword, texts.to_pylist()), pa.string())

        database.create_function("keyword", keywords, ["varchar"], "varchar", type="arrow")
    return database


def with_duckdb(trial: Trial) -> None:
    query, _ = split_workload(trial.workload)
    database = connect_duckdb(query, trial.data)
    if query in PARTITION_BY:
        columns = ", ".join(PARTITION_BY[query])
        database.sql(f"copy ({SQL[query]}) to '{trial.output}' (format parquet, partition_by ({columns}))")
    else:
        trial.output.mkdir()
        database.sql(f"copy ({SQL[query]}) to '{trial.output}/part.parquet'")


def with_polars(trial: Trial) -> None:
    import polars as pl

    from benchmarks.tables.tpch import polars_queries

    frame = getattr(polars_queries, trial.workload)(lambda table: pl.scan_parquet(f"{trial.data}/{table}/"))
    if columns := PARTITION_BY.get(trial.workload):
        frame.collect(engine="streaming").write_parquet(trial.output, partition_by=columns, compression="snappy")
    else:
        frame.sink_parquet(trial.output / "part.parquet", mkdir=True, compression="snappy", engine="streaming")


def answer(trial: Trial) -> object:
    query, _ = split_workload(trial.workload)
    return read_answer(query, trial.output)


BENCHMARK = Benchmark(
    workloads=WORKLOADS,
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("DuckDB", with_duckdb, peers.DUCKDB),
        Side("Polars", with_polars, peers.POLARS, workloads=POLARS_WORKLOADS),
    ],
    unit="orders",
    size=2 * ORDERS_AT_SCALE_1,
    tiny_size=ORDERS_AT_SCALE_1 // 100,
    generate=generate,
    answer=answer,
    is_same=is_same,
)
