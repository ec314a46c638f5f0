"""The workloads as datasets with expressions. They give the planner no hints, such as `columns=` or `broadcast=`."""

from collections.abc import Callable
from datetime import date
from decimal import Decimal

import jobrunner as jr
from benchmarks.tables.tpch.keywords import keyword
from jobrunner import Dataset, col

Read = Callable[[str], Dataset]  # Takes the name of a table.

REVENUE = col("l_extendedprice") * (1 - col("l_discount"))


def _during(column: str, first: date, end: date):
    """Return the condition that a date is `first` or later, and before `end`."""
    return (col(column) >= first) & (col(column) < end)


def _nations_of(read: Read, region: str) -> Dataset:
    return read("nation").join(read("region").filter(col("r_name") == region), "n_regionkey", "r_regionkey")


def _suppliers_of(read: Read, nation: str) -> Dataset:
    return read("supplier").join(read("nation").filter(col("n_name") == nation), "s_nationkey", "n_nationkey")


def _with_scalar(rows: Dataset, scalar: Dataset) -> Dataset:
    """Add the columns of a dataset with one row to all `rows`, as a scalar subquery does."""
    return rows.with_columns(one=jr.lit(1)).join(scalar.with_columns(one=jr.lit(1)), "one")


def q1(read: Read) -> Dataset:
    keys = ["l_returnflag", "l_linestatus"]
    items = read("lineitem").filter(col("l_shipdate") <= date(1998, 9, 2))
    totals = items.groupby(keys).aggregate(
        quantity=jr.Sum("l_quantity"),
        price=jr.Sum("l_extendedprice"),
        revenue=jr.Sum(REVENUE),
        charge=jr.Sum(REVENUE * (1 + col("l_tax"))),
        mean_quantity=jr.Mean("l_quantity"),
        mean_price=jr.Mean("l_extendedprice"),
        mean_discount=jr.Mean("l_discount"),
        items=jr.Count(),
    )
    return totals.sort(keys)


def q2(read: Read) -> Dataset:
    suppliers = read("supplier").join(_nations_of(read, "EUROPE"), "s_nationkey", "n_nationkey")
    parts = read("part").filter((col("p_size") == 15) & col("p_type").str.ends_with("BRASS"))
    offers = read("partsupp").join(parts, "ps_partkey", "p_partkey").join(suppliers, "ps_suppkey", "s_suppkey")
    lowest = offers.groupby("p_partkey").aggregate(ps_supplycost=jr.Min("ps_supplycost"))
    best = offers.join(lowest, ["p_partkey", "ps_supplycost"])
    best = best.select("s_acctbal", "s_name", "n_name", "p_partkey", "p_mfgr", "s_address", "s_phone", "s_comment")
    return best.sort(["s_acctbal", "n_name", "s_name", "p_partkey"], descending=[True, False, False, False]).limit(100)


def q3(read: Read) -> Dataset:
    day = date(1995, 3, 15)
    customers = read("customer").filter(col("c_mktsegment") == "BUILDING")
    orders = read("orders").filter(col("o_orderdate") < day).join(customers, "o_custkey", "c_custkey")
    items = read("lineitem").filter(col("l_shipdate") > day).join(orders, "l_orderkey", "o_orderkey")
    totals = items.groupby(["l_orderkey", "o_orderdate", "o_shippriority"]).aggregate(revenue=jr.Sum(REVENUE))
    return totals.sort(["revenue", "o_orderdate"], descending=[True, False]).limit(10)


def q4(read: Read) -> Dataset:
    late = read("lineitem").filter(col("l_commitdate") < col("l_receiptdate"))
    orders = read("orders").filter(_during("o_orderdate", date(1993, 7, 1), date(1993, 10, 1)))
    orders = orders.join(late, "o_orderkey", "l_orderkey", how="semi")
    return orders.groupby("o_orderpriority").aggregate(placed=jr.Count()).sort("o_orderpriority")


def q5(read: Read) -> Dataset:
    customers = read("customer").join(_nations_of(read, "ASIA"), "c_nationkey", "n_nationkey")
    orders = read("orders").filter(col("o_orderdate").is_between(date(1994, 1, 1), date(1994, 12, 31)))
    orders = orders.join(customers, "o_custkey", "c_custkey")
    items = read("lineitem").join(orders, "l_orderkey", "o_orderkey")
    items = items.join(read("supplier"), ["l_suppkey", "c_nationkey"], ["s_suppkey", "s_nationkey"])
    return items.groupby("n_name").aggregate(revenue=jr.Sum(REVENUE)).sort("revenue", descending=True)


def q6(read: Read) -> Dataset:
    items = read("lineitem").filter(
        _during("l_shipdate", date(1994, 1, 1), date(1995, 1, 1))
        & col("l_discount").is_between(Decimal("0.05"), Decimal("0.07"))
        & (col("l_quantity") < 24)
    )
    return items.aggregate(revenue=jr.Sum(col("l_extendedprice") * col("l_discount")))


def q7(read: Read) -> Dataset:
    keys = ["seller", "buyer", "shipped"]
    nations = read("nation").filter(col("n_name").is_in(["FRANCE", "GERMANY"]))
    suppliers = read("supplier").join(
        nations.select(s_nationkey=col("n_nationkey"), seller=col("n_name")), "s_nationkey"
    )
    customers = read("customer").join(
        nations.select(c_nationkey=col("n_nationkey"), buyer=col("n_name")), "c_nationkey"
    )
    orders = read("orders").join(customers, "o_custkey", "c_custkey")
    items = read("lineitem").filter(_during("l_shipdate", date(1995, 1, 1), date(1997, 1, 1)))
    items = items.join(suppliers, "l_suppkey", "s_suppkey").join(orders, "l_orderkey", "o_orderkey")
    exports = items.filter(col("seller") != col("buyer")).with_columns(shipped=col("l_shipdate").dt.year())
    return exports.groupby(keys).aggregate(revenue=jr.Sum(REVENUE)).sort(keys)


def q8(read: Read) -> Dataset:
    parts = read("part").filter(col("p_type") == "ECONOMY ANODIZED STEEL")
    customers = read("customer").join(_nations_of(read, "AMERICA"), "c_nationkey", "n_nationkey", how="semi")
    orders = read("orders").filter(_during("o_orderdate", date(1995, 1, 1), date(1997, 1, 1)))
    orders = orders.join(customers, "o_custkey", "c_custkey")
    suppliers = read("supplier").join(read("nation"), "s_nationkey", "n_nationkey")
    items = read("lineitem").join(parts, "l_partkey", "p_partkey").join(orders, "l_orderkey", "o_orderkey")
    items = items.join(suppliers, "l_suppkey", "s_suppkey").with_columns(ordered=col("o_orderdate").dt.year())
    from_brazil = jr.when(col("n_name") == "BRAZIL").then(REVENUE).otherwise(0)
    totals = items.groupby("ordered").aggregate(brazil=jr.Sum(from_brazil), total=jr.Sum(REVENUE))
    return totals.select("ordered", market_share=col("brazil") / col("total")).sort("ordered")


def q9(read: Read) -> Dataset:
    keys = ["n_name", "ordered"]
    parts = read("part").filter(col("p_name").str.contains("green"))
    suppliers = read("supplier").join(read("nation"), "s_nationkey", "n_nationkey")
    offers = read("partsupp").join(parts, "ps_partkey", "p_partkey").join(suppliers, "ps_suppkey", "s_suppkey")
    items = read("lineitem").join(offers, ["l_partkey", "l_suppkey"], ["ps_partkey", "ps_suppkey"])
    items = items.join(read("orders"), "l_orderkey", "o_orderkey").with_columns(ordered=col("o_orderdate").dt.year())
    profits = items.groupby(keys).aggregate(profit=jr.Sum(REVENUE - col("ps_supplycost") * col("l_quantity")))
    return profits.sort(keys, descending=[False, True])


def q10(read: Read) -> Dataset:
    keys = ["c_custkey", "c_name", "c_acctbal", "c_phone", "n_name", "c_address", "c_comment"]
    orders = read("orders").filter(_during("o_orderdate", date(1993, 10, 1), date(1994, 1, 1)))
    customers = read("customer").join(read("nation"), "c_nationkey", "n_nationkey")
    items = read("lineitem").filter(col("l_returnflag") == "R").join(orders, "l_orderkey", "o_orderkey")
    totals = items.join(customers, "o_custkey", "c_custkey").groupby(keys).aggregate(revenue=jr.Sum(REVENUE))
    return totals.sort("revenue", descending=True).limit(20)


def q11(read: Read) -> Dataset:
    stock = read("partsupp").join(_suppliers_of(read, "GERMANY"), "ps_suppkey", "s_suppkey")
    parts = stock.groupby("ps_partkey").aggregate(worth=jr.Sum(col("ps_supplycost") * col("ps_availqty")))
    parts = _with_scalar(parts, parts.aggregate(total=jr.Sum("worth")))
    important = parts.filter(col("worth") > col("total") * 0.0001).select("ps_partkey", "worth")
    return important.sort(["worth", "ps_partkey"], descending=[True, False])


def q12(read: Read) -> Dataset:
    items = read("lineitem").filter(
        col("l_shipmode").is_in(["MAIL", "SHIP"])
        & (col("l_commitdate") < col("l_receiptdate"))
        & (col("l_shipdate") < col("l_commitdate"))
        & _during("l_receiptdate", date(1994, 1, 1), date(1995, 1, 1))
    )
    is_urgent = col("o_orderpriority").is_in(["1-URGENT", "2-HIGH"])
    modes = read("orders").join(items, "o_orderkey", "l_orderkey").groupby("l_shipmode")
    counts = modes.aggregate(
        high=jr.Sum(jr.when(is_urgent).then(1).otherwise(0)), low=jr.Sum(jr.when(is_urgent).then(0).otherwise(1))
    )
    return counts.sort("l_shipmode")


def q13(read: Read) -> Dataset:
    orders = read("orders").filter(~col("o_comment").str.contains("special.*requests"))
    joined = read("customer").join(orders, "c_custkey", "o_custkey", how="left")
    counts = joined.groupby("c_custkey").aggregate(placed=jr.Count("o_orderkey"))
    return counts.groupby("placed").aggregate(customers=jr.Count()).sort(["customers", "placed"], descending=True)


def q14(read: Read) -> Dataset:
    items = read("lineitem").filter(_during("l_shipdate", date(1995, 9, 1), date(1995, 10, 1)))
    items = items.join(read("part"), "l_partkey", "p_partkey")
    promoted = jr.when(col("p_type").str.starts_with("PROMO")).then(REVENUE).otherwise(0)
    totals = items.aggregate(promoted=jr.Sum(promoted), total=jr.Sum(REVENUE))
    return totals.select(promoted_percent=100 * col("promoted") / col("total"))


def q15(read: Read) -> Dataset:
    items = read("lineitem").filter(_during("l_shipdate", date(1996, 1, 1), date(1996, 4, 1)))
    totals = items.groupby("l_suppkey").aggregate(revenue=jr.Sum(REVENUE))
    best = totals.join(totals.aggregate(revenue=jr.Max("revenue")), "revenue")
    suppliers = read("supplier").join(best, "s_suppkey", "l_suppkey")
    return suppliers.select("s_suppkey", "s_name", "s_address", "s_phone", "revenue").sort("s_suppkey")


def q16(read: Read) -> Dataset:
    keys = ["p_brand", "p_type", "p_size"]
    parts = read("part").filter(
        (col("p_brand") != "Brand#45")
        & ~col("p_type").str.starts_with("MEDIUM POLISHED")
        & col("p_size").is_in([49, 14, 23, 45, 19, 3, 36, 9])
    )
    criticized = read("supplier").filter(col("s_comment").str.contains("Customer.*Complaints"))
    offers = read("partsupp").join(parts, "ps_partkey", "p_partkey")
    offers = offers.join(criticized, "ps_suppkey", "s_suppkey", how="anti")
    counts = offers.groupby(keys).aggregate(suppliers=jr.CountDistinct("ps_suppkey"))
    return counts.sort(["suppliers", *keys], descending=[True, False, False, False])


def q17(read: Read) -> Dataset:
    parts = read("part").filter((col("p_brand") == "Brand#23") & (col("p_container") == "MED BOX"))
    items = read("lineitem").join(parts, "l_partkey", "p_partkey")
    means = items.groupby("l_partkey").aggregate(mean=jr.Mean("l_quantity"))
    small = items.join(means, "l_partkey").filter(col("l_quantity") < 0.2 * col("mean"))
    return small.aggregate(total=jr.Sum("l_extendedprice")).select(yearly=col("total") / 7)


def q18(read: Read) -> Dataset:
    sums = read("lineitem").groupby("l_orderkey").aggregate(quantity=jr.Sum("l_quantity"))
    orders = read("orders").join(sums.filter(col("quantity") > 300), "o_orderkey", "l_orderkey")
    orders = orders.join(read("customer"), "o_custkey", "c_custkey")
    orders = orders.select("c_name", "o_custkey", "o_orderkey", "o_orderdate", "o_totalprice", "quantity")
    return orders.sort(["o_totalprice", "o_orderdate"], descending=[True, False]).limit(100)


def q19(read: Read) -> Dataset:
    def is_like(brand: str, containers: list[str], *, quantity_min: int, size_max: int):
        return (
            (col("p_brand") == brand)
            & col("p_container").is_in(containers)
            & col("l_quantity").is_between(quantity_min, quantity_min + 10)
            & col("p_size").is_between(1, size_max)
        )

    by_air = col("l_shipmode").is_in(["AIR", "AIR REG"])
    items = read("lineitem").filter(by_air & (col("l_shipinstruct") == "DELIVER IN PERSON"))
    items = items.join(read("part"), "l_partkey", "p_partkey").filter(
        is_like("Brand#12", ["SM CASE", "SM BOX", "SM PACK", "SM PKG"], quantity_min=1, size_max=5)
        | is_like("Brand#23", ["MED BAG", "MED BOX", "MED PKG", "MED PACK"], quantity_min=10, size_max=10)
        | is_like("Brand#34", ["LG CASE", "LG BOX", "LG PACK", "LG PKG"], quantity_min=20, size_max=15)
    )
    return items.aggregate(revenue=jr.Sum(REVENUE))


def q20(read: Read) -> Dataset:
    parts = read("part").filter(col("p_name").str.starts_with("forest"))
    items = read("lineitem").filter(_during("l_shipdate", date(1994, 1, 1), date(1995, 1, 1)))
    shipped = items.groupby(["l_partkey", "l_suppkey"]).aggregate(quantity=jr.Sum("l_quantity"))
    offers = read("partsupp").join(parts, "ps_partkey", "p_partkey", how="semi")
    offers = offers.join(shipped, ["ps_partkey", "ps_suppkey"], ["l_partkey", "l_suppkey"])
    excess = offers.filter(col("ps_availqty") > 0.5 * col("quantity"))
    suppliers = _suppliers_of(read, "CANADA").join(excess, "s_suppkey", "ps_suppkey", how="semi")
    return suppliers.select("s_name", "s_address").sort("s_name")


def q21(read: Read) -> Dataset:
    is_late = col("l_receiptdate") > col("l_commitdate")
    late_supplier = jr.when(is_late).then(col("l_suppkey")).otherwise(None)
    counts = read("lineitem").groupby("l_orderkey")
    counts = counts.aggregate(suppliers=jr.CountDistinct("l_suppkey"), late_suppliers=jr.CountDistinct(late_supplier))
    delayed_by_one = counts.filter((col("suppliers") > 1) & (col("late_suppliers") == 1))
    finished = read("orders").filter(col("o_orderstatus") == "F")
    items = read("lineitem").filter(is_late).join(_suppliers_of(read, "SAUDI ARABIA"), "l_suppkey", "s_suppkey")
    items = items.join(finished, "l_orderkey", "o_orderkey").join(delayed_by_one, "l_orderkey", how="semi")
    waiting = items.groupby("s_name").aggregate(waiting=jr.Count())
    return waiting.sort(["waiting", "s_name"], descending=[True, False]).limit(100)


def q22(read: Read) -> Dataset:
    customers = read("customer").with_columns(country=col("c_phone").str.slice(0, 2))
    customers = customers.filter(col("country").is_in(["13", "31", "23", "29", "30", "18", "17"]))
    mean = customers.filter(col("c_acctbal") > 0).aggregate(mean=jr.Mean("c_acctbal"))
    wealthy = _with_scalar(customers, mean).filter(col("c_acctbal") > col("mean"))
    idle = wealthy.join(read("orders"), "c_custkey", "o_custkey", how="anti")
    return idle.groupby("country").aggregate(customers=jr.Count(), balance=jr.Sum("c_acctbal")).sort("country")


def comments(read: Read) -> Dataset:
    orders = read("orders").filter(col("o_orderdate") >= date(1994, 1, 1))
    orders = orders.join(read("customer"), "o_custkey", "c_custkey")
    tagged = orders.with_columns(word=jr.apply(keyword, "o_comment", type="string"))
    groups = tagged.groupby(["c_mktsegment", "o_orderpriority", "word"])
    return groups.aggregate(placed=jr.Count(), price=jr.Sum("o_totalprice"))


def dedup(read: Read) -> Dataset:
    items = read("wide").distinct(["l_orderkey", "l_linenumber"])
    return items.with_columns(word=jr.apply(keyword, "l_comment", type="string"))


def sort(read: Read) -> Dataset:
    return read("wide").sort("l_partkey")


def month(read: Read) -> Dataset:
    items = read("by_month").filter(col("month") == "1995-06")
    return items.groupby("l_shipmode").aggregate(quantity=jr.Sum("l_quantity"))


def range(read: Read) -> Dataset:
    return read("lineitem").filter(col("l_orderkey").is_between(30_000, 40_000))
