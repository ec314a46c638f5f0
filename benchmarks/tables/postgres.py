"""Benchmark of loading rows from Parquet into an empty PostgreSQL table without indexes.

    python -m benchmarks.database DATA_DIR [--rows 5000000] [--rounds 3] [--spark PYTHON]

It starts its own server with the default settings, including fsync. psql copies the same rows from a CSV file, and
PySpark's JDBC sink has its default options. Runs alternate, are timed from process start to exit, and must leave the
same rows. jobrunner's time includes a cold start of three masters. The input is generated in DATA_DIR on first use.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import duckdb
import psycopg

from tests.support.programs import hadoop
from tests.support.stores.catalogs import POSTGRES_DRIVER
from tests.support.stores.postgres import Postgres, postgres

_FILES = 8
_COLUMNS = (
    "id bigint, customer integer, ordered_at timestamp, day date, amount numeric(12,2), weight double precision, "
    "is_gift boolean, country text, note text"
)
_ROWS = """
SELECT id, (hash(id, 1) % 1000000)::integer AS customer,
    timestamp '2026-01-01' + to_microseconds((hash(id, 2) % 31536000000000)::bigint) AS ordered_at,
    ordered_at::date AS day, ((hash(id, 3) % 100000) / 100)::decimal(12, 2) AS amount,
    (hash(id, 4) % 1000000) / 1000 AS weight, hash(id, 5) % 10 = 0 AS is_gift,
    ['us', 'de', 'in', 'br', 'jp', 'fr'][1 + (hash(id, 6) % 6)::integer] AS country,
    CASE WHEN hash(id, 7) % 5 > 0 THEN 'order ' || hex(hash(id, 8)) END AS note
FROM range({start}, {end}) AS numbers(id)"""
_JOBRUNNER = """
import sys
import jobrunner as jr

jr.read_parquet(sys.argv[1]).write_database(sys.argv[2], "orders", mode="append")
"""
_SPARK = """
import sys
from pyspark.sql import SparkSession

settings = {"spark.ui.enabled": "false", "spark.driver.extraClassPath": sys.argv[3]}
spark = SparkSession.builder.master("local[*]").config(map=settings).getOrCreate()
spark.read.parquet(sys.argv[1]).write.jdbc(sys.argv[2], "orders", mode="append")
spark.stop()
"""
_DIGEST = "SELECT count(*), sum(hashtextextended(orders::text, 0)) FROM orders"


def generate(directory: Path, rows: int) -> None:
    (directory / "parquet").mkdir(parents=True, exist_ok=True)
    for number in range(_FILES):
        query = _ROWS.format(start=rows * number // _FILES, end=rows * (number + 1) // _FILES)
        duckdb.sql(query).write_parquet(str(directory / "parquet" / f"{number}.parquet"))
    duckdb.read_parquet(str(directory / "parquet" / "*")).write_csv(str(directory / "rows.csv"), header=False)


def commands(server: Postgres, directory: Path, spark_python: str | None) -> dict[str, list[str]]:
    parquet = str(directory / "parquet")
    copy = f"\\copy orders FROM '{directory / 'rows.csv'}' (FORMAT csv)"
    sides = {
        "jobrunner": [sys.executable, "-c", _JOBRUNNER, parquet, server.url],
        "psql": [str(server.programs / "psql"), "--no-psqlrc", "--command", copy, server.url],
    }
    if spark_python:
        url = f"jdbc:postgresql://127.0.0.1:{server.port}/postgres?user=postgres"
        driver = hadoop.class_path((), alone=(POSTGRES_DRIVER,))
        sides["spark"] = [spark_python, "-c", _SPARK, parquet, url, driver]
    return sides


def measure(server: Postgres, side: str, command: list[str]) -> tuple[float, tuple[int, int]]:
    """Load a new table. Return the seconds, and the number of rows with an order-independent hash of them."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(f"CREATE TABLE orders ({_COLUMNS})")
        connection.execute("CHECKPOINT")  # Otherwise a side would pay for the dirty pages of the previous one.
        os.sync()
        started = time.perf_counter()
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if result.returncode:
            sys.exit(f"{side} failed: {result.stderr[-3_000:]}")
        [digest] = connection.execute(_DIGEST).fetchall()
        connection.execute("DROP TABLE orders")
    return seconds, digest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rows", type=int, default=5_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--spark", metavar="PYTHON", help="also compare with PySpark, using this interpreter")
    options = parser.parse_args()
    directory = options.data.resolve() / f"database-{options.rows}"
    if not (directory / "complete").exists():
        generate(directory, options.rows)
        (directory / "complete").touch()
    os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
    times = defaultdict(list)
    digests = defaultdict(set)
    with postgres(fsync=True) as server:
        sides = commands(server, directory, options.spark)
        for number in range(options.rounds):
            for side, command in sides.items():
                seconds, digest = measure(server, side, command)
                times[side].append(seconds)
                digests[digest].add(side)
                print(f"round {number + 1}: {side} {seconds:.1f} s", file=sys.stderr, flush=True)
    if [rows for rows, _ in digests] != [options.rows]:
        sys.exit(f"the tables differ: {dict(digests)}")
    print(f"{options.rows:,} rows, equal on all sides\n")
    print("| Side | Median time | jobrunner's time relative to it | Rounds |\n|---|---|---|---|")
    for side, some in times.items():
        ratio = statistics.median(ours / theirs for ours, theirs in zip(times["jobrunner"], some, strict=True))
        print(f"| {side} | {statistics.median(some):.1f} s | {ratio:.2f} | {len(some)} |")


if __name__ == "__main__":
    main()
