"""Pipelines in which a Python function parses lines, and table operations follow.

All sides call the same function. The script turns its rows into Arrow in a process pool, and DuckDB does the rest.
Sail runs the same SQL.
"""

import multiprocessing
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TypedDict

from benchmarks.runner import peers
from benchmarks.runner.definition import CPUS, Benchmark, Side, Trial

_FILES = 8
_BATCH_LINES = 4_096
_QUERIES = {
    "convert": "select * from hits",
    "traffic": "select page, count(*) as views from hits where status = 200 group by page",
    "profiles": """
        select visitor, count(*) as n, min(seen) as first, max(size) as largest, count(distinct page) as pages
        from hits group by visitor""",
    "enrich": "select * from hits join visitors using (visitor)",
    "order": "select * from hits order by visitor, seen",
    "distinct": "select distinct visitor, page from hits",
    "tags": """
        select tags, hour(seen) as hour, count(*) as n
        from (select unnest(tags) as tags, seen from hits) group by 1, 2""",
}


class Hit(TypedDict):
    id: int
    seen: datetime
    visitor: int
    page: str
    status: int
    size: int | None
    tags: list[str]


def parse(line: str) -> Hit:
    number, seen, visitor, page, status, size, tags = line.split()
    return {
        "id": int(number),
        "seen": datetime.fromisoformat(seen),
        "visitor": int(visitor),
        "page": page,
        "status": int(status),
        "size": None if size == "-" else int(size),
        "tags": tags.split(","),
    }


def generate(data: Path, lines: int) -> None:
    import duckdb

    fields = f"""
        i, strftime(timestamp '2026-12-01' + to_seconds(i), '%Y-%m-%dT%H:%M:%S'), hash(i) % {lines // 10},
        '/p/' || hash(i + 1) % 500, if(i % 9 = 0, 404, 200), if(i % 17 = 0, '-', (hash(i + 2) % 70000)::text),
        't' || i % 7 || ',u' || i % 11"""
    (data / "logs").mkdir()
    for part in range(_FILES):
        hits = duckdb.sql(f"select {fields} from range({part}, {lines}, {_FILES}) t(i)")
        hits.write_csv(f"{data}/logs/{part}.log", sep=" ", header=False)

    visitors = f"select i as visitor, md5(i::text) as name, i % 200 as country from range({lines // 2}) t(i)"
    duckdb.sql(visitors).write_parquet(f"{data}/visitors.parquet")


def with_jobrunner(trial: Trial, schema: type | None = Hit) -> None:
    import jobrunner as jr

    c = jr.col
    hits = jr.read_text(trial.data / "logs").map(parse, schema=schema)
    hourly_tags = hits.explode("tags").with_columns(hour=c("seen").dt.hour())
    results = {
        "convert": hits,
        "traffic": hits.filter(c("status") == 200).groupby("page").aggregate(views=jr.Count()),
        "profiles": hits.groupby("visitor").aggregate(
            n=jr.Count(), first=jr.Min("seen"), largest=jr.Max("size"), pages=jr.CountDistinct("page")
        ),
        "enrich": hits.join(jr.read_parquet(trial.data / "visitors.parquet"), on="visitor"),
        "order": hits.sort(["visitor", "seen"]),
        "distinct": hits.select("visitor", "page").distinct(),
        "tags": hourly_tags.groupby(["tags", "hour"]).aggregate(n=jr.Count()),
    }
    results[trial.workload].write_parquet(trial.output)


def without_schema(trial: Trial) -> None:
    with_jobrunner(trial, schema=None)


def parse_file(path: Path) -> object:
    import pyarrow as pa

    tables = []
    with path.open() as lines:
        while rows := [parse(line) for line in islice(lines, _BATCH_LINES)]:
            tables.append(pa.Table.from_pylist(rows))
    return pa.concat_tables(tables)


def with_script(trial: Trial) -> None:
    import pyarrow as pa

    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        hits = pa.concat_tables(pool.map(parse_file, sorted((trial.data / "logs").iterdir())))

    # DuckDB starts threads, so it is imported after the pool has forked.
    import duckdb

    duckdb.register("hits", hits)
    duckdb.read_parquet(f"{trial.data}/visitors.parquet").create_view("visitors")
    trial.output.mkdir()
    duckdb.sql(f"copy ({_QUERIES[trial.workload]}) to '{trial.output}/part.parquet'")


def with_sail(trial: Trial) -> None:
    import pyarrow as pa
    from pyspark.sql import functions
    from pyspark.sql.pandas.types import from_arrow_type

    integers = dict.fromkeys(["id", "visitor", "status", "size"], pa.int64())
    hit_type = pa.struct({**integers, "seen": pa.timestamp("us"), "page": pa.string(), "tags": pa.list_(pa.string())})

    # Sail recommends functions of Arrow arrays.
    @functions.arrow_udf(from_arrow_type(hit_type, prefer_timestamp_ntz=True))
    def parse_lines(lines: pa.Array) -> pa.Array:
        return pa.array([parse(line) for line in lines.to_pylist()], hit_type)

    with peers.sail_session() as spark:
        lines = spark.read.text(f"{trial.data}/logs")
        lines.select(parse_lines("value").alias("hit")).select("hit.*").createOrReplaceTempView("hits")
        spark.read.parquet(f"{trial.data}/visitors.parquet").createOrReplaceTempView("visitors")
        query = _QUERIES[trial.workload].replace("unnest(", "explode(")
        # The other sides compress with Snappy too.
        spark.sql(query).write.parquet(str(trial.output), compression="snappy")


def answer(trial: Trial) -> object:
    """Return the number of rows, and a hash of them in any order."""
    import duckdb

    rows = duckdb.read_parquet(f"{trial.output}/*.parquet")
    columns = ", ".join(f'"{column}"::text' for column in sorted(rows.columns))
    return rows.aggregate(f"count(*), sum(hash({columns}))").fetchall()


BENCHMARK = Benchmark(
    workloads=list(_QUERIES),
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Without a schema", without_schema),
        Side("Script", with_script, peers.DUCKDB),
        Side("Sail", with_sail, peers.SAIL),
    ],
    unit="lines",
    size=4_000_000,
    tiny_size=4_000,
    generate=generate,
    answer=answer,
)
