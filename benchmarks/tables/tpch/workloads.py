"""The workloads, as SQL. DuckDB's result is the correct answer."""

import re

TPCH_TABLES = ("lineitem", "orders", "customer", "part", "partsupp", "supplier", "nation", "region")
TABLES = (*TPCH_TABLES, "wide", "by_month")

TPCH = {
    "q1": """
        select l_returnflag, l_linestatus, sum(l_quantity) as quantity, sum(l_extendedprice) as price,
            sum(l_extendedprice * (1 - l_discount)) as revenue,
            sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) as charge, avg(l_quantity) as mean_quantity,
            avg(l_extendedprice) as mean_price, avg(l_discount) as mean_discount, count(*) as items
        from lineitem where l_shipdate <= date '1998-09-02'
        group by l_returnflag, l_linestatus order by l_returnflag, l_linestatus""",
    "q2": """
        with offers as (
            select * from partsupp join supplier on ps_suppkey = s_suppkey join nation on s_nationkey = n_nationkey
                join region on n_regionkey = r_regionkey
            where r_name = 'EUROPE')
        select s_acctbal, s_name, n_name, p_partkey, p_mfgr, s_address, s_phone, s_comment
        from part join offers on p_partkey = ps_partkey
            join (select ps_partkey as offered, min(ps_supplycost) as lowest from offers group by ps_partkey) as costs
                on p_partkey = offered and ps_supplycost = lowest
        where p_size = 15 and p_type like '%BRASS'
        order by s_acctbal desc, n_name, s_name, p_partkey limit 100""",
    "q3": """
        select l_orderkey, o_orderdate, o_shippriority, sum(l_extendedprice * (1 - l_discount)) as revenue
        from customer join orders on c_custkey = o_custkey join lineitem on o_orderkey = l_orderkey
        where c_mktsegment = 'BUILDING' and o_orderdate < date '1995-03-15' and l_shipdate > date '1995-03-15'
        group by l_orderkey, o_orderdate, o_shippriority order by revenue desc, o_orderdate limit 10""",
    "q4": """
        select o_orderpriority, count(*) as placed from orders
        where o_orderdate >= date '1993-07-01' and o_orderdate < date '1993-10-01'
            and o_orderkey in (select l_orderkey from lineitem where l_commitdate < l_receiptdate)
        group by o_orderpriority order by o_orderpriority""",
    "q5": """
        select n_name, sum(l_extendedprice * (1 - l_discount)) as revenue
        from region join nation on r_regionkey = n_regionkey join customer on n_nationkey = c_nationkey
            join orders on c_custkey = o_custkey join lineitem on o_orderkey = l_orderkey
            join supplier on l_suppkey = s_suppkey and c_nationkey = s_nationkey
        where r_name = 'ASIA' and o_orderdate >= date '1994-01-01' and o_orderdate < date '1995-01-01'
        group by n_name order by revenue desc""",
    "q6": """
        select sum(l_extendedprice * l_discount) as revenue from lineitem
        where l_shipdate >= date '1994-01-01' and l_shipdate < date '1995-01-01'
            and l_discount between 0.05 and 0.07 and l_quantity < 24""",
    "q7": """
        select seller, buyer, shipped, sum(volume) as revenue from (
            select seller, buyer, extract(year from l_shipdate) as shipped, l_extendedprice * (1 - l_discount) as volume
            from lineitem join supplier on l_suppkey = s_suppkey join orders on l_orderkey = o_orderkey
                join customer on o_custkey = c_custkey
                join (select n_nationkey as seller_key, n_name as seller from nation) as n1 on s_nationkey = seller_key
                join (select n_nationkey as buyer_key, n_name as buyer from nation) as n2 on c_nationkey = buyer_key
            where (seller = 'FRANCE' and buyer = 'GERMANY' or seller = 'GERMANY' and buyer = 'FRANCE')
                and l_shipdate between date '1995-01-01' and date '1996-12-31') as shipping
        group by seller, buyer, shipped order by seller, buyer, shipped""",
    "q8": """
        select ordered, sum(case when seller = 'BRAZIL' then volume else 0 end) / sum(volume) as market_share from (
            select extract(year from o_orderdate) as ordered, l_extendedprice * (1 - l_discount) as volume, seller
            from part join lineitem on p_partkey = l_partkey join supplier on l_suppkey = s_suppkey
                join orders on l_orderkey = o_orderkey join customer on o_custkey = c_custkey
                join nation on c_nationkey = n_nationkey join region on n_regionkey = r_regionkey
                join (select n_nationkey as seller_key, n_name as seller from nation) as n2 on s_nationkey = seller_key
            where r_name = 'AMERICA' and o_orderdate between date '1995-01-01' and date '1996-12-31'
                and p_type = 'ECONOMY ANODIZED STEEL') as sales
        group by ordered order by ordered""",
    "q9": """
        select n_name, ordered, sum(amount) as profit from (
            select n_name, extract(year from o_orderdate) as ordered,
                l_extendedprice * (1 - l_discount) - ps_supplycost * l_quantity as amount
            from part join lineitem on p_partkey = l_partkey join supplier on l_suppkey = s_suppkey
                join partsupp on l_partkey = ps_partkey and l_suppkey = ps_suppkey
                join orders on l_orderkey = o_orderkey join nation on s_nationkey = n_nationkey
            where p_name like '%green%') as profits
        group by n_name, ordered order by n_name, ordered desc""",
    "q10": """
        select c_custkey, c_name, c_acctbal, c_phone, n_name, c_address, c_comment,
            sum(l_extendedprice * (1 - l_discount)) as revenue
        from customer join orders on c_custkey = o_custkey join lineitem on o_orderkey = l_orderkey
            join nation on c_nationkey = n_nationkey
        where o_orderdate >= date '1993-10-01' and o_orderdate < date '1994-01-01' and l_returnflag = 'R'
        group by c_custkey, c_name, c_acctbal, c_phone, n_name, c_address, c_comment order by revenue desc limit 20""",
    "q11": """
        with stock as (
            select ps_partkey, ps_supplycost * ps_availqty as cost
            from partsupp join supplier on ps_suppkey = s_suppkey join nation on s_nationkey = n_nationkey
            where n_name = 'GERMANY')
        select ps_partkey, worth from (select ps_partkey, sum(cost) as worth from stock group by ps_partkey) as parts
        where worth > (select sum(cost) * 0.0001 from stock) order by worth desc, ps_partkey""",
    "q12": """
        select l_shipmode, sum(case when o_orderpriority in ('1-URGENT', '2-HIGH') then 1 else 0 end) as high,
            sum(case when o_orderpriority in ('1-URGENT', '2-HIGH') then 0 else 1 end) as low
        from orders join lineitem on o_orderkey = l_orderkey
        where l_shipmode in ('MAIL', 'SHIP') and l_commitdate < l_receiptdate and l_shipdate < l_commitdate
            and l_receiptdate >= date '1994-01-01' and l_receiptdate < date '1995-01-01'
        group by l_shipmode order by l_shipmode""",
    "q13": """
        select placed, count(*) as customers from (
            select c_custkey, count(o_orderkey) as placed
            from customer left join (select * from orders where o_comment not like '%special%requests%') as usual
                on c_custkey = o_custkey
            group by c_custkey) as counts
        group by placed order by customers desc, placed desc""",
    "q14": """
        select 100 * sum(case when p_type like 'PROMO%' then l_extendedprice * (1 - l_discount) else 0 end)
            / sum(l_extendedprice * (1 - l_discount)) as promoted_percent
        from lineitem join part on l_partkey = p_partkey
        where l_shipdate >= date '1995-09-01' and l_shipdate < date '1995-10-01'""",
    "q15": """
        with totals as (
            select l_suppkey, sum(l_extendedprice * (1 - l_discount)) as revenue from lineitem
            where l_shipdate >= date '1996-01-01' and l_shipdate < date '1996-04-01' group by l_suppkey)
        select s_suppkey, s_name, s_address, s_phone, revenue from supplier join totals on s_suppkey = l_suppkey
        where revenue = (select max(revenue) from totals) order by s_suppkey""",
    "q16": """
        select p_brand, p_type, p_size, count(distinct ps_suppkey) as suppliers
        from partsupp join part on ps_partkey = p_partkey
        where p_brand <> 'Brand#45' and p_type not like 'MEDIUM POLISHED%' and p_size in (49, 14, 23, 45, 19, 3, 36, 9)
            and ps_suppkey not in (select s_suppkey from supplier where s_comment like '%Customer%Complaints%')
        group by p_brand, p_type, p_size order by suppliers desc, p_brand, p_type, p_size""",
    "q17": """
        select sum(l_extendedprice) / 7.0 as yearly from lineitem join part on l_partkey = p_partkey
        where p_brand = 'Brand#23' and p_container = 'MED BOX'
            and l_quantity < (select 0.2 * avg(l_quantity) from lineitem where l_partkey = p_partkey)""",
    "q18": """
        select c_name, o_custkey, o_orderkey, o_orderdate, o_totalprice, quantity
        from (select l_orderkey, sum(l_quantity) as quantity from lineitem group by l_orderkey) as sums
            join orders on l_orderkey = o_orderkey join customer on o_custkey = c_custkey
        where quantity > 300 order by o_totalprice desc, o_orderdate limit 100""",
    "q19": """
        select sum(l_extendedprice * (1 - l_discount)) as revenue from lineitem join part on l_partkey = p_partkey
        where l_shipmode in ('AIR', 'AIR REG') and l_shipinstruct = 'DELIVER IN PERSON' and (
            p_brand = 'Brand#12' and p_container in ('SM CASE', 'SM BOX', 'SM PACK', 'SM PKG')
                and l_quantity between 1 and 11 and p_size between 1 and 5
            or p_brand = 'Brand#23' and p_container in ('MED BAG', 'MED BOX', 'MED PKG', 'MED PACK')
                and l_quantity between 10 and 20 and p_size between 1 and 10
            or p_brand = 'Brand#34' and p_container in ('LG CASE', 'LG BOX', 'LG PACK', 'LG PKG')
                and l_quantity between 20 and 30 and p_size between 1 and 15)""",
    "q20": """
        select s_name, s_address from supplier join nation on s_nationkey = n_nationkey
        where n_name = 'CANADA' and s_suppkey in (
            select ps_suppkey from partsupp
            where ps_partkey in (select p_partkey from part where p_name like 'forest%') and ps_availqty > (
                select 0.5 * sum(l_quantity) from lineitem
                where l_partkey = ps_partkey and l_suppkey = ps_suppkey
                    and l_shipdate >= date '1994-01-01' and l_shipdate < date '1995-01-01'))
        order by s_name""",
    "q21": """
        select s_name, count(*) as waiting
        from supplier join lineitem as l1 on s_suppkey = l1.l_suppkey join orders on l1.l_orderkey = o_orderkey
            join nation on s_nationkey = n_nationkey
        where o_orderstatus = 'F' and l1.l_receiptdate > l1.l_commitdate and n_name = 'SAUDI ARABIA'
            and exists (
                select * from lineitem as l2 where l2.l_orderkey = l1.l_orderkey and l2.l_suppkey <> l1.l_suppkey)
            and not exists (
                select * from lineitem as l3 where l3.l_orderkey = l1.l_orderkey and l3.l_suppkey <> l1.l_suppkey
                    and l3.l_receiptdate > l3.l_commitdate)
        group by s_name order by waiting desc, s_name limit 100""",
    "q22": """
        with chosen as (
            select c_custkey, c_acctbal, left(c_phone, 2) as country from customer
            where left(c_phone, 2) in ('13', '31', '23', '29', '30', '18', '17'))
        select country, count(*) as customers, sum(c_acctbal) as balance from chosen
        where c_acctbal > (select avg(c_acctbal) from chosen where c_acctbal > 0)
            and not exists (select * from orders where o_custkey = c_custkey)
        group by country order by country""",
}

SQL = TPCH | {
    # Filter, join, call Python on a text column, aggregate, and write a partitioned table.
    "comments": """
        select c_mktsegment, o_orderpriority, word, count(*) as placed, sum(o_totalprice) as price from (
            select c_mktsegment, o_orderpriority, keyword(o_comment) as word, o_totalprice
            from orders join customer on o_custkey = c_custkey where o_orderdate >= date '1994-01-01') as tagged
        group by c_mktsegment, o_orderpriority, word""",
    # Drop the repeated rows of a table with 24 columns, add a column with Python, and write everything.
    "dedup": "select *, keyword(l_comment) as word from (select distinct on (l_orderkey, l_linenumber) * from wide)",
    "sort": "select * from wide order by l_partkey",
    # Read one of 84 partitions.
    "month": "select l_shipmode, sum(l_quantity) as quantity from by_month where month = '1995-06' group by l_shipmode",
    # Read whole rows for a narrow range of the key by which the table is sorted.
    "range": "select * from lineitem where l_orderkey between 30000 and 40000",
}

# In "month-delta" and the like, datasets read a table of that format. DuckDB reads the same rows from Parquet files.
WORKLOADS = (*SQL, "month-delta", "month-iceberg", "range-delta", "range-iceberg")
POLARS_WORKLOADS = ("q1", "q3", "q5", "q6", "q13", "q18", "comments", "dedup", "sort", "month", "range")

PARTITION_BY = {"comments": ["c_mktsegment"]}
SORTED_BY = {"sort": "l_partkey"}
LARGE_RESULTS = ("dedup", "sort", "range")


def split_workload(workload: str) -> tuple[str, str]:
    """Return the name of a workload's query, and the format of its tables."""
    query, _, table_format = workload.partition("-")
    return query, table_format or "parquet"


def tables_of(query: str) -> list[str]:
    return [table for table in TABLES if re.search(rf"(from|join) {table}\b", SQL[query])]
