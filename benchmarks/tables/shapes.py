"""Ordinary jobs that no standard benchmark has: wide tables, dirty text, nested values and exports.

Each workload is a dataset and the equivalent SQL. Both sides read and write files.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import chdir, suppress
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

# DuckDB's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    from jobrunner import Dataset

EVENTS = """
    select i as id, (hash(i) % ({rows} // 10))::bigint as visitor, (hash(i, 1) % 2000)::bigint as shop,
        timestamp '2026-01-01' + to_seconds((hash(i, 2) % 30000000)::bigint) as seen,
        (hash(i, 3) % 100000)::bigint as cents, ((hash(i, 4) % 100000) / 100)::decimal(12, 2) as price,
        'https://shop' || shop || '.example/item/' || md5((hash(i, 5) % ({rows} // 4))::text) as url,
        strftime(seen, '%d/%b/%Y:%H:%M:%S') as logged,
        if(i % 20 = 0, 'n/a', cents::text) as typed,
        if(i % 2 = 0, 0, visitor) as account
    from range({rows}) t(i)
"""
ORDERS = """
    select id, {{'visitor': visitor, 'shop': 'shop' || shop}} as buyer,
        [{{'sku': 's' || (id + n) % 5000, 'cents': cents + n}} for n in range(1 + id % 4)] as items
    from 'events.parquet' where id < {rows} // 2
"""
NOTES = """select id, seen, 'said "so",' || chr(10) || url as note from 'events.parquet' where id % 2 = 0"""
FEATURES = [f"f{n}" for n in range(1000)]
WIDE = ", ".join(f"(hash(i, {n}) % 1000)::bigint as {name}" for n, name in enumerate(FEATURES))
BANDS = " ".join(f"when shop < {n * 40} then {n}" for n in range(1, 50))

# The query and DuckDB's options for each input. Later ones are made from earlier ones.
FILES = {
    "events.parquet": (EVENTS, ""),
    "orders.parquet": (ORDERS, ""),
    "orders.json": ("from 'orders.parquet'", ""),
    "wide.parquet": (f"select i as id, {WIDE} from range({{rows}} // 50) t(i)", "(row_group_size 20000)"),
    "wide.csv": ("from 'wide.parquet' where id < {rows} // 200", ""),
    "accounts.parquet": ("select i as account, md5(i::text) as name from range({rows} // 2) t(i)", ""),
    "notes.csv": (NOTES, ""),
    "days": ("select id, visitor, cents, id % 200 as day from 'events.parquet'", "(format parquet, partition_by day)"),
}


class Workload(NamedTuple):
    build: Callable[[], Dataset]
    sql: str
    output: str  # The name of the format.
    partition_by: str


WORKLOADS: dict[str, Workload] = {}


def workload(
    sql: str, *, output: str = "parquet", partition_by: str = "", workloads: dict[str, Workload] = WORKLOADS
) -> Callable[[Callable[[], Dataset]], None]:
    """Register a function that builds the dataset which is equivalent to `sql`."""

    def register(build: Callable[[], Dataset]) -> None:
        workloads[build.__name__.replace("_", "-")] = Workload(build, sql, output, partition_by)

    return register


def events() -> Dataset:
    return jr.read_parquet("events.parquet")


@workload("select id, strptime(logged, '%d/%b/%Y:%H:%M:%S') as seen from 'events.parquet'")
def parse_times() -> Dataset:
    return events().select("id", seen=jr.col("logged").str.to_datetime("%d/%b/%Y:%H:%M:%S"))


@workload("select id, try_cast(typed as bigint) as cents from 'events.parquet'")
def dirty_numbers() -> Dataset:
    return events().select("id", cents=jr.col("typed").cast("int64", strict=False))


@workload("select id, seen, price, url from 'events.parquet'", output="csv")
def export_csv() -> Dataset:
    return events().select("id", "seen", "price", "url")


@workload("from 'orders.parquet'", output="json")
def export_json() -> Dataset:
    return jr.read_parquet("orders.parquet")


@workload("from 'orders.json'")
def import_json() -> Dataset:
    return jr.read_json("orders.json")


@workload("select i.sku, sum(i.cents)::bigint as cents from (select unnest(items) i from 'orders.json') group by all")
def explode_json() -> Dataset:
    return jr.read_json("orders.json").explode("items").unnest("items").groupby("sku").aggregate(cents=jr.Sum("cents"))


@workload("select id, name from 'orders.json' join 'accounts.parquet' on id = account")
def join_json() -> Dataset:
    accounts = jr.read_parquet("accounts.parquet")
    return jr.read_json("orders.json").join(accounts, on="id", right_on="account").select("id", "name")


@workload("from 'notes.csv'")
def quoted_csv() -> Dataset:
    return jr.read_csv("notes.csv")


@workload("from 'wide.csv'")
def wide_csv() -> Dataset:
    return jr.read_csv("wide.csv")


@workload("from 'wide.parquet' order by f0")
def wide_sort() -> Dataset:
    return jr.read_parquet("wide.parquet").sort("f0")


@workload("select min(columns('f.*')) as 'min_\\0', max(columns('f.*')) as 'max_\\0' from 'wide.parquet'")
def wide_profile() -> Dataset:
    reducers = {f"{kind.__name__.lower()}_{name}": kind(name) for kind in (jr.Min, jr.Max) for name in FEATURES}
    return jr.read_parquet("wide.parquet").aggregate(**reducers)


@workload(f"select * replace ({', '.join(f'{name} + 1 as {name}' for name in FEATURES[:200])}) from 'wide.parquet'")
def columns_in_a_loop() -> Dataset:
    table = jr.read_parquet("wide.parquet")
    for name in FEATURES[:200]:
        table = table.with_columns(**{name: jr.col(name) + 1})
    return table


@workload("select visitor, sum(cents)::bigint as cents from 'days/*/*.parquet' group by all")
def union_in_a_loop() -> Dataset:
    days = [jr.read_parquet(f"days/day={day}/").select("visitor", "cents") for day in range(200)]
    return functools.reduce(jr.Dataset.union, days).groupby("visitor").aggregate(cents=jr.Sum("cents"))


@workload("select id, cents, shop from 'events.parquet'", partition_by="shop")
def many_partitions() -> Dataset:
    return events().select("id", "cents", "shop")


@workload(
    "select shop, count(distinct visitor) as visitors, count(distinct url) as urls from 'events.parquet' group by all"
)
def two_distincts() -> Dataset:
    return events().groupby("shop").aggregate(visitors=jr.CountDistinct("visitor"), urls=jr.CountDistinct("url"))


@workload("select visitor, list(cents order by id) as cents from 'events.parquet' group by all")
def collect_lists() -> Dataset:
    return events().groupby("visitor").aggregate(cents=jr.Collect("cents"))


@workload("select url, count(*) as views, max(logged) as logged from 'events.parquet' group by all")
def long_keys() -> Dataset:
    return events().groupby("url").aggregate(views=jr.Count(), logged=jr.Max("logged"))


@workload("select id, account, name from 'events.parquet' full join 'accounts.parquet' using (account)")
def hot_outer_join() -> Dataset:
    return events().select("id", "account").join(jr.read_parquet("accounts.parquet"), on="account", how="outer")


@workload("select id from 'events.parquet' where visitor in (from range(0, 300000, 3))")
def long_is_in() -> Dataset:
    return events().filter(jr.col("visitor").is_in(list(range(0, 300_000, 3)))).select("id")


@workload(f"select id, case {BANDS} else 50 end as band from 'events.parquet'")
def long_when() -> Dataset:
    band = jr
    for n in range(1, 50):
        band = band.when(jr.col("shop") < n * 40).then(n)
    return events().select("id", band=band.otherwise(50))


@workload("select id, round(price * 1.0000001, 2)::decimal(12, 2) as price from 'events.parquet'")
def round_money() -> Dataset:
    return events().select("id", price=(jr.col("price") * Decimal("1.0000001")).round(2).cast("decimal(12, 2)"))


@workload("select id, shop || '-' || seen::date || '-' || price as label from 'events.parquet'")
def build_labels() -> Dataset:
    shop, day, price = (part.cast("string") for part in (jr.col("shop"), jr.col("seen").dt.date(), jr.col("price")))
    return events().select("id", label=shop + "-" + day + "-" + price)


@workload("select distinct buyer from 'orders.parquet'")
def distinct_structs() -> Dataset:
    return jr.read_parquet("orders.parquet").select("buyer").distinct()


@workload(
    "select id, visitor, seen, url from 'events.parquet' "
    "qualify row_number() over (partition by visitor order by seen desc, id desc) = 1"
)
def latest_rows() -> Dataset:
    return events().select("id", "visitor", "seen", "url").sort(["seen", "id"], descending=True).distinct("visitor")


def generate(data: Path, rows: int, files: dict[str, tuple[str, str]] = FILES) -> None:
    import duckdb

    with chdir(data):
        for name, (sql, options) in files.items():
            duckdb.sql(f"copy ({sql.format(rows=rows)}) to '{name}' {options}")


def with_jobrunner(trial: Trial, workloads: dict[str, Workload] = WORKLOADS) -> None:
    build, _, output, partition_by = workloads[trial.workload]
    options = {"partition_by": [partition_by]} if partition_by else {}
    with chdir(trial.data):
        write = getattr(build(), f"write_{output}")
        write(trial.output, **options)


def with_duckdb(trial: Trial, workloads: dict[str, Workload] = WORKLOADS) -> None:
    import duckdb

    _, sql, output, partition_by = workloads[trial.workload]
    with chdir(trial.data):
        if partition_by:
            duckdb.sql(f"copy ({sql}) to '{trial.output}' (format {output}, partition_by {partition_by})")
        else:
            trial.output.mkdir()
            duckdb.sql(f"copy ({sql}) to '{trial.output}/part.{output}'")


def answer(trial: Trial, workloads: dict[str, Workload] = WORKLOADS) -> object:
    """Return the number of rows, and a hash of their text in any order."""
    import duckdb

    files = [str(path) for path in trial.output.rglob("[!_.]*") if path.is_file()]
    rows = duckdb.sql(f"from read_{workloads[trial.workload].output}({files})")
    columns = ", ".join(f'"{column}"::text' for column in sorted(rows.columns))
    return rows.aggregate(f"count(*), sum(hash({columns}))").fetchall()


BENCHMARK = Benchmark(
    workloads=list(WORKLOADS),
    sides=[Side("jobrunner", with_jobrunner), Side("DuckDB", with_duckdb, peers.DUCKDB)],
    unit="events",
    size=5_000_000,
    tiny_size=4_000,
    generate=generate,
    answer=answer,
)
