"""Window functions over the events of users, from Parquet to Parquet.

A user has ten events on average. In `hot-sessions`, one user has half of all events.
"""

from datetime import timedelta
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

_FILES = 8
_KINDS = ["view", "search", "cart", "order", "refund"]
_PAUSE_MINUTES = 30
_DAY_US = 86_400_000_000
_IN_TIME = "partition by who order by time"
_QUERIES = {
    "top-three": "select *, rank() over (partition by who order by cents desc) as x from events qualify x <= 3",
    "sessions": f"""
        select * replace ((sum(x::int) over ({_IN_TIME} rows unbounded preceding))::bigint as x)
        from (
            select *, coalesce(time - lag(time) over ({_IN_TIME}) > interval {_PAUSE_MINUTES} minute, true) as x
            from events
        )""",
    "share": "select *, cents / sum(cents) over (partition by who) as x from events",
}


def generate(data: Path, rows: int) -> None:
    """Write the events of one day in random order. No two have the same time, so each query has one answer."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    chance = np.random.default_rng(1)
    even = {
        "id": np.arange(rows),
        "who": chance.integers(rows // 10, size=rows),
        "time": np.datetime64("2026-12-01", "us") + chance.permutation(rows) * (_DAY_US // rows),
        "kind": pa.array(_KINDS).take(chance.integers(len(_KINDS), size=rows)),
        "cents": chance.integers(1, 1000, rows),
    }
    hot = even | {"who": np.where(chance.random(rows) < 0.5, 0, even["who"])}

    for name, columns in {"even": even, "hot": hot}.items():
        (data / name).mkdir()
        table = pa.table(columns)
        for number in range(_FILES):
            part = table[rows * number // _FILES : rows * (number + 1) // _FILES]
            pq.write_table(part, data / name / f"{number}.parquet", row_group_size=131_072)


def events_of(trial: Trial) -> Path:
    return trial.data / ("hot" if trial.workload.startswith("hot-") else "even")


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    c = jr.col
    events = jr.read_parquet(events_of(trial))
    if trial.workload == "top-three":
        result = events.with_columns(x=jr.rank().over("who", order_by="cents", descending=True)).filter(c("x") <= 3)
    elif trial.workload == "share":
        result = events.with_columns(x=c("cents") / jr.Sum("cents").over("who"))
    else:
        gap = c("time") - c("time").shift().over("who", order_by="time")
        is_new = (gap > timedelta(minutes=_PAUSE_MINUTES)).fill_null(True)
        result = events.with_columns(x=is_new.cum_sum().over("who", order_by="time"))
    result.write_parquet(trial.output)


def with_duckdb(trial: Trial) -> None:
    import duckdb

    duckdb.read_parquet(f"{events_of(trial)}/*.parquet").create_view("events")
    query = _QUERIES[trial.workload.removeprefix("hot-")]
    duckdb.sql(f"copy ({query}) to '{trial.output}' (format parquet, per_thread_output)")


def answer(trial: Trial) -> object:
    """Return the number of rows, and a hash of them in any order."""
    import duckdb

    rows = duckdb.read_parquet(f"{trial.output}/*.parquet")
    return rows.aggregate("count(*), sum(hash(id, who, time, kind, cents, x))").fetchall()


BENCHMARK = Benchmark(
    workloads=[*_QUERIES, "hot-sessions"],
    sides=[Side("jobrunner", with_jobrunner), Side("DuckDB", with_duckdb, peers.DUCKDB)],
    unit="events",
    size=10_000_000,
    tiny_size=4_000,
    generate=generate,
    input_directories=lambda trial: [events_of(trial)],
    answer=answer,
)
