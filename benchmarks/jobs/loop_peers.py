"""The other sides of `loops.py`: a script with DuckDB, NumPy or plain Python, and Spark with cached data."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable

from benchmarks.jobs.loop_steps import LOOPS, Loop, fit, reach, stack, visit, write_rows
from benchmarks.runner import peers
from benchmarks.runner.definition import Trial

Store = Callable[[str, str], None]  # Runs a query, and gives its result a name.
Count = Callable[[str], int]  # Runs a query for one number.


def _run_sql(loop: Loop, *, store: Store, count: Count) -> str:
    """Run the rounds on the table `source`, and return the query of the result."""
    if loop.algorithm == "pagerank":
        store("pages", "select src as id, count(*) as links, 1e0 as rank from source group by src")
        totals = "select dst, sum(rank / links) as total from source join pages on src = id group by dst"
        columns = "id, links, 0.15 + 0.85 * coalesce(total, 0) as rank, rank as old"
        step = f"select {columns} from pages left join ({totals}) t on id = dst"
        has_changed = "abs(rank - old) > 1e-14"
        result = "id, links, rank"
    else:
        store("edges", "select src, dst from source union all select dst, src from source")
        store("pages", "select distinct src as id, src as label from edges")
        offers = "select dst, min(label) as offer from edges join pages on src = id group by dst"
        columns = "id, least(label, offer) as label, offer < label as changed"
        step = f"select {columns} from pages join ({offers}) t on id = dst"
        has_changed = "changed"
        result = "id, label"

    for _ in range(loop.rounds):
        store("pages", step)
        if not loop.is_one_plan and not count(f"select count(*) from pages where {has_changed}"):
            break
    return f"select {result} from pages"


def with_script(trial: Trial) -> None:
    loop = LOOPS[trial.workload]
    path = trial.data / loop.file

    if loop.algorithm == "search":
        pages = list(map(json.loads, path.read_text().splitlines()))
        while any(page.get("is_new", True) for page in pages):
            groups = defaultdict(list)
            for page in pages:
                for id, value in visit(page):
                    groups[id].append(value)
            pages = [page for id, values in groups.items() for page in reach(id, values)]
        write_rows([{"id": page["id"], "hops": page["hops"]} for page in pages], trial.output)
    elif loop.algorithm in ("kmeans", "logistic"):
        from pyarrow.parquet import ParquetFile

        blocks = list(map(stack, ParquetFile(path).iter_batches()))
        write_rows(fit(loop, lambda function: sum(map(function, blocks))), trial.output)
    else:
        import duckdb

        def store(name: str, query: str) -> None:
            duckdb.sql(f"create or replace table {name} as {query}")

        store("source", f"from '{path}'")
        query = _run_sql(loop, store=store, count=lambda query: duckdb.sql(query).fetchall()[0][0])
        trial.output.mkdir()
        duckdb.sql(f"copy ({query}) to '{trial.output}/part.parquet'")


def with_spark(trial: Trial) -> None:
    loop = LOOPS[trial.workload]
    path = str(trial.data / loop.file)
    spark = peers.spark_session()

    if loop.algorithm == "search":
        pages = spark.sparkContext.textFile(path).map(json.loads)
        while pages.filter(lambda page: page.get("is_new", True)).count():
            pages = pages.flatMap(visit).groupByKey().flatMap(lambda group: reach(*group)).cache()
        write_rows(pages.map(lambda page: {"id": page["id"], "hops": page["hops"]}).collect(), trial.output)
    elif loop.algorithm in ("kmeans", "logistic"):
        from pyarrow.parquet import ParquetFile

        groups = spark.sparkContext.parallelize(range(ParquetFile(path).num_row_groups))
        blocks = groups.map(lambda group: stack(ParquetFile(path).read_row_group(group))).cache()
        write_rows(fit(loop, lambda function: blocks.map(function).sum()), trial.output)
    else:

        def store(name: str, query: str) -> None:
            spark.sql(query).localCheckpoint().createOrReplaceTempView(name)

        spark.read.parquet(path).cache().createOrReplaceTempView("source")
        query = _run_sql(loop, store=store, count=lambda query: spark.sql(query).first()[0])
        spark.sql(query).write.parquet(str(trial.output))
