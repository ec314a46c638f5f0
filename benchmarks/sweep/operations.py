"""Entries for the operations of datasets on columns, beside DuckDB. Both sides write Parquet."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from benchmarks.sweep.entries import OUTPUT, entry

# The peer's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr
    from jobrunner import col

if TYPE_CHECKING:
    from jobrunner import Dataset

_SALES = "'sales.parquet'"


def sales() -> Dataset:
    return jr.read_parquet("sales.parquet")


@entry(f"from {_SALES} where cents > 90000 and country <> 'country-3'")
def filter() -> Dataset:
    return sales().filter(col("cents") > 90_000, col("country") != "country-3")


@entry(rf"select id, note from {_SALES} where regexp_matches(note, 'w1\d+7 w\d*3$')")
def filter_by_pattern() -> Dataset:
    return sales().filter(col("note").str.contains(r"w1\d+7 w\d*3$")).select("id", "note")


@entry(f"select id, upper(customer) as name, month(day) as month, len(note) as size from {_SALES}")
def select() -> Dataset:
    name = col("customer").str.to_uppercase()
    return sales().select("id", name=name, month=col("day").dt.month(), size=col("note").str.len_chars())


@entry(
    f"select * exclude (note) rename (shop as store), if(cents > 5000, 'high', 'low') as band from {_SALES}",
    covers="drop rename",
)
def with_columns() -> Dataset:
    band = jr.when(col("cents") > 5_000).then(jr.lit("high")).otherwise(jr.lit("low"))
    return sales().with_columns(band=band).drop("note").rename({"shop": "store"})


@entry("select id, unnest(items) as items from 'baskets.parquet'")
def explode() -> Dataset:
    return jr.read_parquet("baskets.parquet").select("id", "items").explode("items")


@entry("select id, unnest(origin) from 'baskets.parquet'")
def unnest() -> Dataset:
    return jr.read_parquet("baskets.parquet").select("id", "origin").unnest("origin")


@entry(f"select row_number() over () - 1 as index, * from {_SALES}")
def with_row_index() -> Dataset:
    return sales().with_row_index()


@entry(f"select id, sum(cents) over (partition by customer order by id)::bigint as total from {_SALES}")
def window() -> Dataset:
    return sales().select("id", total=col("cents").cum_sum().over("customer", order_by="id"))


@entry(f"select distinct customer, country from {_SALES}")
def distinct() -> Dataset:
    return sales().select("customer", "country").distinct()


@entry(f"from {_SALES} order by customer, id", result="sorted")
def sort() -> Dataset:
    return sales().sort(["customer", "id"])


@entry(f"from {_SALES} order by cents desc, id limit 100", result="sorted")
def limit() -> Dataset:
    return sales().sort(["cents", "id"], descending=[True, False]).limit(100)


@entry(f"from {_SALES} using sample 10% (bernoulli)", result="sample")
def sample() -> Dataset:
    return sales().sample(0.1)


@entry(f"from {_SALES} order by random()")
def shuffle() -> Dataset:
    return sales().shuffle(seed=1)


def _repartition_script() -> None:
    import duckdb

    duckdb.sql(f"copy (select *, id % 8 as part from {_SALES}) to '{OUTPUT}' (format parquet, partition_by part)")


@entry(_repartition_script, result="sample")
def repartition() -> Dataset:
    return sales().repartition(8)


@entry(f"select id, cents from {_SALES} union all select id, refund from 'refunds.parquet'")
def union() -> Dataset:
    refunds = jr.read_parquet("refunds.parquet").rename({"refund": "cents"})
    return sales().select("id", "cents").union(refunds)


@entry(f"from {_SALES} join 'shops.parquet' using (shop)")
def join() -> Dataset:
    return sales().join(jr.read_parquet("shops.parquet"), on="shop")


@entry(f"from {_SALES} full join 'refunds.parquet' using (id)")
def outer_join() -> Dataset:
    return sales().join(jr.read_parquet("refunds.parquet"), on="id", how="outer")


@entry(
    "select customer, count(*) as n, sum(cents)::bigint as cents, min(day) as first, max(note) as note "
    f"from {_SALES} group by all",
    covers="aggregate Count Sum Min Max",
)
def groupby() -> Dataset:
    groups = sales().groupby("customer")
    return groups.aggregate(n=jr.Count(), cents=jr.Sum("cents"), first=jr.Min("day"), note=jr.Max("note"))


@entry(
    f"select shop, floor(avg(cents) + 0.123)::int as mean, floor(stddev(cents))::int as std, "
    f"floor(median(cents))::int as median from {_SALES} group by all",
    covers="Mean Std Quantile",
)
def statistics() -> Dataset:
    shops = (
        sales().groupby("shop").aggregate(mean=jr.Mean("cents"), std=jr.Std("cents"), median=jr.Quantile("cents", 0.5))
    )
    floats = {"mean": col("mean") + 0.123, "std": col("std"), "median": col("median")}
    return shops.select("shop", **{name: value.floor().cast("int32") for name, value in floats.items()})


@entry(f"select shop, count(distinct customer) as customers from {_SALES} group by all", covers="CountDistinct")
def count_distinct() -> Dataset:
    return sales().groupby("shop").aggregate(customers=jr.CountDistinct("customer"))


@entry(
    f"select customer, arg_min(shop, id) as first, max(cents, 3) as top, list(id order by id) as ids from {_SALES} "
    "group by all",
    covers="First TopK Collect",
)
def lists() -> Dataset:
    groups = sales().groupby("customer")
    return groups.aggregate(first=jr.First("shop"), top=jr.TopK(3, "cents"), ids=jr.Collect("id"))


def _value_of(query: str) -> object:
    import duckdb

    return duckdb.sql(query).fetchall()[0][0]


@entry(lambda: _value_of(f"select list(id) from (from {_SALES} where shop = 7 limit 5)"), result="lines")
def take() -> list[int]:
    return [sale["id"] for sale in sales().filter(col("shop") == 7).take(5)]


def _show_script() -> str:
    import duckdb

    duckdb.sql(f"from {_SALES} limit 10").show()
    return "shown"


@entry(_show_script, result="lines")
def show() -> str:
    sales().show()
    return "shown"


def _to_arrow_script() -> int:
    import duckdb

    return len(duckdb.sql(f"from {_SALES} where cents > 10000").to_arrow_table())


@entry(_to_arrow_script, result="lines")
def to_arrow() -> int:
    return len(sales().filter(col("cents") > 10_000).to_arrow())


def _materialize_script() -> list[object]:
    import duckdb

    duckdb.sql(f"create table large as from {_SALES} where cents > 50000")
    return [_value_of("select count(*) from large"), _value_of("select count(*) from large where shop = 7")]


@entry(_materialize_script, result="lines")
def materialize() -> list[int]:
    large = sales().filter(col("cents") > 50_000).materialize()
    return [large.count(), large.filter(col("shop") == 7).count()]
