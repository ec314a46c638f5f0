"""Groupings with many keys: of JSON without a schema, after a Python function, and by long text.

`visits.json` has a fifth as many rows as there are events, about two and a half for each visitor. Both sides write
Parquet.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial
from benchmarks.tables import shapes

# DuckDB's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner import Dataset

# The query of each input. Later ones are made from earlier ones.
FILES = {
    "events.parquet": shapes.EVENTS,
    "visits.json": "select id, visitor, shop, cents from 'events.parquet' where id < {rows} // 5 order by id",
    "visits.parquet": "select id, visitor % 20000 as visitor, cents from 'visits.json'",
}

WORKLOADS: dict[str, shapes.Workload] = {}
workload = partial(shapes.workload, workloads=WORKLOADS)


@workload(
    "select visitor, count(*) as n, sum(cents)::bigint as cents, arg_min(shop, id) as shop "
    "from 'visits.json' group by all"
)
def first_shop() -> Dataset:
    by_visitor = jr.read_json("visits.json").groupby("visitor")
    return by_visitor.aggregate(n=jr.Count(), cents=jr.Sum("cents"), shop=jr.First("shop"))


@workload("select visitor, count(*) as n, max(cents // 100) as euros from 'visits.json' where cents > 999 group by all")
def after_a_function() -> Dataset:
    rows = jr.read_json("visits.json").map(lambda visit: {"visitor": visit["visitor"], "euros": visit["cents"] // 100})
    return rows.filter(jr.col("euros") > 9).groupby("visitor").aggregate(n=jr.Count(), euros=jr.Max("euros"))


@workload("select visitor, max(cents) - min(cents) as spread from 'visits.parquet' group by all")
def row_for_each_group() -> Dataset:
    def spread(visitor: int, group: pa.Table) -> dict[str, int]:
        cents = group["cents"].to_pylist()
        return {"visitor": visitor, "spread": max(cents) - min(cents)}

    by_visitor = jr.read_parquet("visits.parquet").groupby("visitor")
    return by_visitor.map_groups(spread, batch_format="arrow", schema={"visitor": "int64", "spread": "int64"})


@workload("select url, count(*) as n, sum(cents)::bigint as cents from 'events.parquet' group by all")
def long_text_keys() -> Dataset:
    return shapes.events().groupby("url").aggregate(n=jr.Count(), cents=jr.Sum("cents"))


@workload("select url, count(*) as n from 'events.parquet' group by all order by n desc, url limit 20")
def top_urls() -> Dataset:
    counts = shapes.events().groupby("url").aggregate(n=jr.Count())
    return counts.sort(["n", "url"], descending=[True, False]).limit(20)


def generate(data: Path, rows: int) -> None:
    shapes.generate(data, rows, {name: (sql, "") for name, sql in FILES.items()})


def with_jobrunner(trial: Trial) -> None:
    shapes.with_jobrunner(trial, WORKLOADS)


def with_duckdb(trial: Trial) -> None:
    shapes.with_duckdb(trial, WORKLOADS)


def answer(trial: Trial) -> object:
    return shapes.answer(trial, WORKLOADS)


BENCHMARK = Benchmark(
    workloads=list(WORKLOADS),
    sides=[Side("jobrunner", with_jobrunner), Side("DuckDB", with_duckdb, peers.DUCKDB)],
    unit="events",
    size=5_000_000,
    tiny_size=4_000,
    generate=generate,
    answer=answer,
)
