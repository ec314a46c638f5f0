"""A filter, a computed column and a grouped sum over JSON lines, for which no side is given a schema.

`expressions` uses each system's expressions, and `functions` calls Python for each row.
"""

from benchmarks.jobs import events
from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

_CENTS_MIN = 1_000
_POSTAGE = 495


def is_large(event: dict) -> bool:
    return event["cents"] >= _CENTS_MIN


def priced(event: dict) -> dict:
    return {"country": event["country"], "total": event["cents"] + _POSTAGE}


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    rows = jr.read_json(trial.data / "jsonl")
    if trial.workload == "functions":
        rows = rows.filter(is_large).map(priced)
    else:
        rows = rows.filter(jr.col("cents") >= _CENTS_MIN).with_columns(total=jr.col("cents") + _POSTAGE)
    rows.groupby("country").aggregate(total=jr.Sum("total")).write_parquet(trial.output)


def with_spark(trial: Trial) -> None:
    from pyspark.sql.functions import col

    with peers.spark_session() as spark:
        rows = spark.read.json(str(trial.data / "jsonl"), samplingRatio=0.01)
        rows = rows.filter(col("cents") >= _CENTS_MIN).withColumn("total", col("cents") + _POSTAGE)
        rows.groupBy("country").sum("total").write.parquet(str(trial.output))


def with_ray_data(trial: Trial) -> None:
    with peers.ray_data() as data:
        from ray.data.expressions import col

        rows = data.read_json(str(trial.data / "jsonl"))
        rows = rows.filter(expr=col("cents") >= _CENTS_MIN).with_column("total", col("cents") + _POSTAGE)
        rows.select_columns(["country", "total"]).groupby("country").sum("total").write_parquet(str(trial.output))


def with_dask(trial: Trial) -> None:
    import json
    import operator

    import dask.bag

    with peers.dask_client():
        rows = dask.bag.read_text(f"{trial.data}/jsonl/*").map(json.loads).filter(is_large).map(priced)
        totals = rows.foldby("country", lambda total, row: total + row["total"], initial=0, combine=operator.add)
        totals.to_dataframe(meta={"country": str, "total": int}).to_parquet(trial.output, write_index=False)


def with_duckdb(trial: Trial) -> None:
    import duckdb

    rows = f"'{trial.data}/jsonl/*.jsonl'"
    query = f"select country, sum(cents + {_POSTAGE}) from {rows} where cents >= {_CENTS_MIN} group by country"
    duckdb.sql(f"copy ({query}) to '{trial.output}' (format parquet, per_thread_output)")


def with_polars(trial: Trial) -> None:
    import polars as pl

    rows = pl.scan_ndjson(f"{trial.data}/jsonl/*")
    rows = rows.filter(pl.col("cents") >= _CENTS_MIN).with_columns(total=pl.col("cents") + _POSTAGE)
    rows.group_by("country").agg(pl.sum("total")).sink_parquet(trial.output / "part.parquet", mkdir=True)


def answer(trial: Trial) -> object:
    import duckdb

    return sorted(duckdb.read_parquet(f"{trial.output}/*.parquet").fetchall())


BENCHMARK = Benchmark(
    workloads=["expressions", "functions"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Spark", with_spark, peers.SPARK, workloads=["expressions"]),
        Side("Ray Data", with_ray_data, peers.RAY, workloads=["expressions"]),
        Side("Dask", with_dask, peers.DASK, workloads=["functions"]),
        Side("DuckDB", with_duckdb, peers.DUCKDB, workloads=["expressions"]),
        Side("Polars", with_polars, peers.POLARS, workloads=["expressions"]),
    ],
    unit="events",
    size=2_000_000,
    tiny_size=4_000,
    generate=events.generate,
    answer=answer,
)
