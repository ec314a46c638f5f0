"""The timed process, in which one side runs one workload and writes the answer as Parquet.

    python -m benchmarks.tpch.timed ENGINE WORKLOAD DATA_DIR OUTPUT [OPTION=VALUE ...]

The options are those of `Dataset.write_parquet`. Every import counts towards the time, so each engine has its own.
"""

import os
import sys

from benchmarks.tpch.workloads import PARTITION_BY, SQL, split_workload, tables_of

OUT_OF_MEMORY = "attempts out of memory: "


def dataset_of(engine: str, workload: str, data: str):
    """Return a workload as a dataset, with row functions if the engine is "rows" and otherwise with expressions."""
    import jobrunner as jr

    query, table_format = split_workload(workload)

    def read(table: str, columns: str = ""):
        if table_format == "delta":
            return jr.read_delta(f"{data}/{table}-delta")
        if table_format == "iceberg":
            return jr.read_iceberg(f"tpch.{table}", catalog=f"{data}/{table}-iceberg")
        if columns:
            return jr.read_parquet(f"{data}/{table}", columns=columns.split())
        return jr.read_parquet(f"{data}/{table}")

    if engine == "rows":
        from benchmarks.tpch import row_queries as queries
    else:
        from benchmarks.tpch import queries
    return getattr(queries, query)(read)


def run_jobrunner(engine: str, workload: str, *, data: str, output: str, options: dict[str, str]) -> None:
    dataset = dataset_of(engine, workload, data)
    result = dataset.write_parquet(output, partition_by=PARTITION_BY.get(workload, ()), **options)
    count = sum(stage.attempts.get("memory", 0) for stage in result.status.stages)
    print(f"{OUT_OF_MEMORY}{count}")


def connect_duckdb(query: str, data: str):
    """Return a connection with the views and the function that a query needs."""
    import duckdb

    database = duckdb.connect()
    for table in tables_of(query):
        database.sql(f"create view {table} as from read_parquet('{data}/{table}/**/*.parquet')")
    if "keyword(" in SQL[query]:
        import pyarrow as pa

        from benchmarks.tpch.keywords import keyword

        def keywords(texts):  # Several times as fast as a function that DuckDB calls for each row.
            return pa.array(map(keyword, texts.to_pylist()), pa.string())

        database.create_function("keyword", keywords, ["varchar"], "varchar", type="arrow")
    return database


def run_duckdb(query: str, *, data: str, output: str) -> None:
    database = connect_duckdb(query, data)
    if query in PARTITION_BY:
        columns = ", ".join(PARTITION_BY[query])
        database.sql(f"copy ({SQL[query]}) to '{output}' (format parquet, partition_by ({columns}))")
    else:
        os.mkdir(output)
        database.sql(f"copy ({SQL[query]}) to '{output}/part.parquet'")


def run_polars(query: str, *, data: str, output: str) -> None:
    import polars as pl

    from benchmarks.tpch import polars_queries

    frame = getattr(polars_queries, query)(lambda table: pl.scan_parquet(f"{data}/{table}/"))
    if query in PARTITION_BY:
        frame.collect(engine="streaming").write_parquet(output, partition_by=PARTITION_BY[query], compression="snappy")
    else:
        frame.sink_parquet(f"{output}/part.parquet", mkdir=True, compression="snappy", engine="streaming")


def run_daft(query: str, *, data: str, output: str) -> None:
    os.environ.update(DAFT_ANALYTICS_ENABLED="0", DO_NOT_TRACK="1", DAFT_PROGRESS_BAR="0")
    import daft

    from benchmarks.tpch.daft_queries import frame_of

    def read(table: str):
        return daft.read_parquet(f"{data}/{table}/**/*.parquet", hive_partitioning=table == "by_month")

    frame_of(query, read).write_parquet(output, partition_cols=PARTITION_BY.get(query))


PEERS = {"duckdb": run_duckdb, "polars": run_polars, "daft": run_daft}


def main() -> None:
    engine, workload, data, output, *words = sys.argv[1:]
    if engine in PEERS:
        query, _ = split_workload(workload)
        PEERS[engine](query, data=data, output=output)
    else:
        options = dict(word.split("=", 1) for word in words)
        run_jobrunner(engine, workload, data=data, output=output, options=options)


if __name__ == "__main__":
    main()
