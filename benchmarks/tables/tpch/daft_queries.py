"""The workloads in Daft, which runs their SQL wherever it can."""

from collections.abc import Callable
from datetime import date

import daft
from daft import DataFrame, col

from benchmarks.tpch.keywords import keyword
from benchmarks.tpch.workloads import SQL, tables_of

Read = Callable[[str], DataFrame]  # Takes the name of a table.

_REVENUE = "l_extendedprice * (1 - l_discount)"
_TOO_WIDE = ("q1", "q8", "q9", "q14")  # Daft refuses an expression whose type would have more than 38 digits.

# Without correlated subqueries, as in `queries.py`.
_Q21 = """
    select s_name, count(*) as waiting
    from lineitem join supplier on l_suppkey = s_suppkey join nation on s_nationkey = n_nationkey
        join orders on l_orderkey = o_orderkey
        join (
            select l_orderkey as counted, count(distinct l_suppkey) as suppliers,
                count(distinct case when l_receiptdate > l_commitdate then l_suppkey else null end) as late_suppliers
            from lineitem group by l_orderkey) as counts on l_orderkey = counted
    where o_orderstatus = 'F' and l_receiptdate > l_commitdate and n_name = 'SAUDI ARABIA'
        and suppliers > 1 and late_suppliers = 1
    group by s_name order by waiting desc, s_name limit 100"""


def frame_of(query: str, read: Read) -> DataFrame:
    if query == "comments":
        return _comments(read)
    if query == "dedup":
        return _with_keyword(read("wide").distinct("l_orderkey", "l_linenumber"), "l_comment")
    sql = SQL[query]
    if query == "q21":
        sql = _Q21
    if query in _TOO_WIDE:
        sql = sql.replace(_REVENUE, f"cast({_REVENUE} as decimal(15, 4))")
    if query in ("q8", "q14"):  # Daft has no common type for a decimal and 0, and rounds quotients of decimals.
        sql = sql.replace("as decimal(15, 4))", "as double)")
    return daft.sql(sql, **{table: read(table) for table in tables_of(query)})


def _comments(read: Read) -> DataFrame:
    orders = read("orders").where(col("o_orderdate") >= date(1994, 1, 1))
    orders = orders.join(read("customer"), left_on="o_custkey", right_on="c_custkey")
    groups = _with_keyword(orders, "o_comment").groupby("c_mktsegment", "o_orderpriority", "word")
    return groups.agg(col("o_custkey").count().alias("placed"), col("o_totalprice").sum().alias("price"))


def _with_keyword(frame: DataFrame, column: str) -> DataFrame:
    function = daft.func(keyword, return_dtype=daft.DataType.string())
    return frame.with_column("word", function(col(column)))
