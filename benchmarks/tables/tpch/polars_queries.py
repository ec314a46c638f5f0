"""Some workloads as lazy frames of Polars, which join in the same order as the datasets of `queries.py`."""

from collections.abc import Callable
from datetime import date
from decimal import Decimal

import polars as pl
from polars import LazyFrame, col

from benchmarks.tables.tpch.keywords import keyword

Scan = Callable[[str], LazyFrame]  # Takes the name of a table.

# A product of decimals has the larger of their scales, so without this cast each row would be rounded to cents.
PRICE = col("l_extendedprice").cast(pl.Decimal(38, 4))
REVENUE = PRICE * (1 - col("l_discount"))


def q1(scan: Scan) -> LazyFrame:
    keys = ["l_returnflag", "l_linestatus"]
    items = scan("lineitem").filter(col("l_shipdate") <= date(1998, 9, 2))
    totals = items.group_by(keys).agg(
        quantity=col("l_quantity").sum(),
        price=col("l_extendedprice").sum(),
        revenue=REVENUE.sum(),
        charge=(REVENUE.cast(pl.Decimal(38, 6)) * (1 + col("l_tax"))).sum(),
        mean_quantity=col("l_quantity").mean(),
        mean_price=col("l_extendedprice").mean(),
        mean_discount=col("l_discount").mean(),
        items=pl.len(),
    )
    return totals.sort(keys)


def q3(scan: Scan) -> LazyFrame:
    day = date(1995, 3, 15)
    customers = scan("customer").filter(col("c_mktsegment") == "BUILDING")
    orders = scan("orders").filter(col("o_orderdate") < day).join(customers, left_on="o_custkey", right_on="c_custkey")
    items = scan("lineitem").filter(col("l_shipdate") > day).join(orders, left_on="l_orderkey", right_on="o_orderkey")
    totals = items.group_by("l_orderkey", "o_orderdate", "o_shippriority").agg(revenue=REVENUE.sum())
    return totals.sort("revenue", "o_orderdate", descending=[True, False]).head(10)


def q5(scan: Scan) -> LazyFrame:
    asia = scan("region").filter(col("r_name") == "ASIA")
    nations = scan("nation").join(asia, left_on="n_regionkey", right_on="r_regionkey")
    customers = scan("customer").join(nations, left_on="c_nationkey", right_on="n_nationkey")
    orders = scan("orders").filter(col("o_orderdate").is_between(date(1994, 1, 1), date(1994, 12, 31)))
    orders = orders.join(customers, left_on="o_custkey", right_on="c_custkey")
    items = scan("lineitem").join(orders, left_on="l_orderkey", right_on="o_orderkey")
    items = items.join(scan("supplier"), left_on=["l_suppkey", "c_nationkey"], right_on=["s_suppkey", "s_nationkey"])
    return items.group_by("n_name").agg(revenue=REVENUE.sum()).sort("revenue", descending=True)


def q6(scan: Scan) -> LazyFrame:
    items = scan("lineitem").filter(
        col("l_shipdate").is_between(date(1994, 1, 1), date(1994, 12, 31))
        & col("l_discount").is_between(Decimal("0.05"), Decimal("0.07"))
        & (col("l_quantity") < Decimal(24))
    )
    return items.select(revenue=(PRICE * col("l_discount")).sum())


def q13(scan: Scan) -> LazyFrame:
    orders = scan("orders").filter(~col("o_comment").str.contains("special.*requests"))
    joined = scan("customer").join(orders, left_on="c_custkey", right_on="o_custkey", how="left")
    counts = joined.group_by("c_custkey").agg(placed=col("o_orderkey").count())
    return counts.group_by("placed").agg(customers=pl.len()).sort("customers", "placed", descending=True)


def q18(scan: Scan) -> LazyFrame:
    sums = scan("lineitem").group_by("l_orderkey").agg(quantity=col("l_quantity").sum())
    orders = scan("orders").join(sums.filter(col("quantity") > 300), left_on="o_orderkey", right_on="l_orderkey")
    orders = orders.join(scan("customer"), left_on="o_custkey", right_on="c_custkey")
    orders = orders.select("c_name", "o_custkey", "o_orderkey", "o_orderdate", "o_totalprice", "quantity")
    return orders.sort("o_totalprice", "o_orderdate", descending=[True, False]).head(100)


def comments(scan: Scan) -> LazyFrame:
    orders = scan("orders").filter(col("o_orderdate") >= date(1994, 1, 1))
    orders = orders.join(scan("customer"), left_on="o_custkey", right_on="c_custkey")
    tagged = orders.with_columns(word=col("o_comment").map_elements(keyword, return_dtype=pl.String))
    groups = tagged.group_by("c_mktsegment", "o_orderpriority", "word")
    return groups.agg(placed=pl.len(), price=col("o_totalprice").sum())


def dedup(scan: Scan) -> LazyFrame:
    items = scan("wide").unique(["l_orderkey", "l_linenumber"])
    return items.with_columns(word=col("l_comment").map_elements(keyword, return_dtype=pl.String))


def sort(scan: Scan) -> LazyFrame:
    return scan("wide").sort("l_partkey")


def month(scan: Scan) -> LazyFrame:
    items = scan("by_month").filter(col("month") == "1995-06")
    return items.group_by("l_shipmode").agg(quantity=col("l_quantity").sum())


def range(scan: Scan) -> LazyFrame:
    return scan("lineitem").filter(col("l_orderkey").is_between(30_000, 40_000))
