"""Some workloads as datasets with row functions, which the planner cannot see into.

They name their columns and broadcast the dimension tables by hand, and they also run on builds without expressions.
"""

import re
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from typing import Any

import jobrunner as jr
from benchmarks.tpch.keywords import keyword
from jobrunner import Dataset

Read = Callable[..., Dataset]  # Takes the name of a table, and optionally its columns, separated by spaces.
Row = dict[str, Any]


def _revenue(item: Row) -> Decimal:
    return item["l_extendedprice"] * (1 - item["l_discount"])


def q1(read: Read) -> Dataset:
    keys = ["l_returnflag", "l_linestatus"]
    last = date(1998, 9, 2)

    def priced(item: Row) -> Row:
        item["revenue"] = _revenue(item)
        item["charge"] = item["revenue"] * (1 + item["l_tax"])
        return item

    items = read("lineitem", "l_returnflag l_linestatus l_quantity l_extendedprice l_discount l_tax l_shipdate")
    items = items.filter(lambda item: item["l_shipdate"] <= last).map(priced)
    totals = items.groupby(keys).aggregate(
        quantity=jr.Sum("l_quantity"),
        price=jr.Sum("l_extendedprice"),
        revenue=jr.Sum("revenue"),
        charge=jr.Sum("charge"),
        mean_quantity=jr.Mean("l_quantity"),
        mean_price=jr.Mean("l_extendedprice"),
        mean_discount=jr.Mean("l_discount"),
        items=jr.Count(),
    )
    return totals.sort(keys)


def q3(read: Read) -> Dataset:
    day = date(1995, 3, 15)
    customers = read("customer", "c_custkey c_mktsegment").filter(lambda one: one["c_mktsegment"] == "BUILDING")
    orders = read("orders", "o_orderkey o_custkey o_orderdate o_shippriority")
    orders = orders.filter(lambda order: order["o_orderdate"] < day)
    orders = orders.join(customers, "o_custkey", "c_custkey", broadcast=True)
    items = read("lineitem", "l_orderkey l_extendedprice l_discount l_shipdate")
    items = items.filter(lambda item: item["l_shipdate"] > day)
    items = items.map(lambda item: {"l_orderkey": item["l_orderkey"], "revenue": _revenue(item)})
    items = items.join(orders, "l_orderkey", "o_orderkey")
    totals = items.groupby(["l_orderkey", "o_orderdate", "o_shippriority"]).aggregate(revenue=jr.Sum("revenue"))
    return totals.sort(["revenue", "o_orderdate"], descending=[True, False]).limit(10)


def q5(read: Read) -> Dataset:
    asia = read("region", "r_regionkey r_name").filter(lambda region: region["r_name"] == "ASIA")
    nations = read("nation", "n_nationkey n_name n_regionkey").join(asia, "n_regionkey", "r_regionkey", broadcast=True)
    customers = read("customer", "c_custkey c_nationkey").join(nations, "c_nationkey", "n_nationkey", broadcast=True)
    suppliers = read("supplier", "s_suppkey s_nationkey").join(nations, "s_nationkey", "n_nationkey", broadcast=True)
    orders = read("orders", "o_orderkey o_custkey o_orderdate").filter(lambda order: order["o_orderdate"].year == 1994)
    orders = orders.join(customers, "o_custkey", "c_custkey", broadcast=True)
    orders = orders.map(lambda order: {"order": order["o_orderkey"], "n_name": order["n_name"]})
    items = read("lineitem", "l_orderkey l_suppkey l_extendedprice l_discount")
    items = items.join(suppliers, "l_suppkey", "s_suppkey", broadcast=True)
    items = items.map(lambda item: {"order": item["l_orderkey"], "n_name": item["n_name"], "revenue": _revenue(item)})
    totals = items.join(orders, ["order", "n_name"]).groupby("n_name").aggregate(revenue=jr.Sum("revenue"))
    return totals.sort("revenue", descending=True)


def q6(read: Read) -> Dataset:
    low = Decimal("0.05")
    high = Decimal("0.07")
    items = read("lineitem", "l_shipdate l_discount l_quantity l_extendedprice").filter(
        lambda item: item["l_shipdate"].year == 1994 and low <= item["l_discount"] <= high and item["l_quantity"] < 24
    )
    items = items.map(lambda item: {"revenue": item["l_extendedprice"] * item["l_discount"]})
    totals = items.groupby(lambda item: 0).aggregate(total=jr.Sum("revenue"))
    return totals.map(lambda row: {"revenue": row["total"]})


def q13(read: Read) -> Dataset:
    special = re.compile("special.*requests")
    orders = read("orders", "o_custkey o_comment").filter(lambda order: not special.search(order["o_comment"]))
    counts = orders.groupby("o_custkey").aggregate(placed=jr.Count())
    customers = read("customer", "c_custkey").join(counts, "c_custkey", "o_custkey", how="left")
    customers = customers.map(lambda customer: {"placed": customer["placed"] or 0})
    return customers.groupby("placed").aggregate(customers=jr.Count()).sort(["customers", "placed"], descending=True)


def q18(read: Read) -> Dataset:
    fields = ("c_name", "o_custkey", "o_orderkey", "o_orderdate", "o_totalprice", "quantity")
    sums = read("lineitem", "l_orderkey l_quantity").groupby("l_orderkey").aggregate(quantity=jr.Sum("l_quantity"))
    large = sums.filter(lambda order: order["quantity"] > 300)
    orders = read("orders", "o_orderkey o_custkey o_orderdate o_totalprice")
    orders = orders.join(large, "o_orderkey", "l_orderkey", broadcast=True)
    rows = read("customer", "c_custkey c_name").join(orders, "c_custkey", "o_custkey", broadcast=True)
    rows = rows.map(lambda row: {name: row[name] for name in fields})
    return rows.sort(["o_totalprice", "o_orderdate"], descending=[True, False]).limit(100)


def comments(read: Read) -> Dataset:
    first = date(1994, 1, 1)
    orders = read("orders", "o_custkey o_orderdate o_orderpriority o_totalprice o_comment")
    orders = orders.filter(lambda order: order["o_orderdate"] >= first)
    orders = orders.join(read("customer", "c_custkey c_mktsegment"), "o_custkey", "c_custkey", broadcast=True)
    tagged = orders.map(lambda order: order | {"word": keyword(order["o_comment"])})
    groups = tagged.groupby(["c_mktsegment", "o_orderpriority", "word"])
    return groups.aggregate(placed=jr.Count(), price=jr.Sum("o_totalprice"))


def dedup(read: Read) -> Dataset:
    items = read("wide").distinct(["l_orderkey", "l_linenumber"])
    return items.map(lambda item: item | {"word": keyword(item["l_comment"])})


def sort(read: Read) -> Dataset:
    return read("wide").sort("l_partkey")


def month(read: Read) -> Dataset:
    items = read("by_month", "month l_shipmode l_quantity").filter(lambda item: item["month"] == "1995-06")
    return items.groupby("l_shipmode").aggregate(quantity=jr.Sum("l_quantity"))


def range(read: Read) -> Dataset:
    return read("lineitem").filter(lambda item: 30_000 <= item["l_orderkey"] <= 40_000)
