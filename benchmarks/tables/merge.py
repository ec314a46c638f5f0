"""Benchmark of a small merge into a large Delta table, against rewriting the table and against PySpark's MERGE.

    python -m benchmarks.merge DATA_DIR [--rows 20000000] [--rounds 5] [--slow-rounds 3] [--spark PYTHON]

The table has 100 files, in the order of its key. The new rows, a thousandth as many, update rows all over two files
that are far apart, and a tenth of them are inserts. `rewrite` gets the same result with an anti join, a union and mode
"overwrite". PYTHON needs the PySpark of tests/README.md for tables, and Maven fetches Delta's jars before any timing.

Every run has a fresh copy of the table and all CPUs, and is timed from process start to exit, so it includes the start
of three masters or of a JVM. The last column leaves out Spark's start and its first read of the table. Spark has as
many shuffle partitions as CPUs, instead of 200, and 4 GiB of heap. The input is generated in DATA_DIR on first use.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import numpy as np
    import pyarrow as pa

_FILES = 100
_TOUCHED = (17, 71)
_SETTINGS = "SPARK_SETTINGS"  # The variable in which Spark's process receives them, as JSON.
_STATEMENT = "seconds of the statement: "


class Run(NamedTuple):
    seconds: float
    statement_seconds: float | None
    removed_files: int
    digest: tuple[object, ...]


def _orders(ids: "np.ndarray", seed: int) -> "pa.Table":
    import numpy as np
    import pyarrow as pa
    import pyarrow.compute as pc

    random = np.random.default_rng(seed)
    count = len(ids)

    def texts(prefix: str, distinct: int) -> pa.Array:
        return pc.binary_join_element_wise(prefix, pa.array(random.integers(distinct, size=count)).cast("string"), "-")

    microseconds = 1_790_000_000_000_000 + random.integers(10**13, size=count)
    return pa.table({
        "id": ids,
        "updated": pa.array(microseconds, pa.timestamp("us", "UTC")),
        "customer": texts("customer", 1_000_000),
        "product": texts("product", 20_000),
        "country": texts("country", 40),
        "quantity": random.integers(1, 10, count, np.int32),
        "price": random.integers(100_000, size=count) / 100,
        "is_paid": random.random(count) < 0.9,
    })  # fmt: skip


def generate(directory: Path, rows: int) -> None:
    import numpy as np
    import pyarrow.parquet as pq
    from deltalake import convert_to_deltalake

    shutil.rmtree(directory, ignore_errors=True)
    (directory / "table").mkdir(parents=True)
    file_rows = rows // _FILES
    for number in range(_FILES):
        ids = np.arange(number * file_rows, (number + 1) * file_rows)
        pq.write_table(_orders(ids, number), directory / f"table/{number:03d}.parquet")
    convert_to_deltalake(directory / "table")
    random = np.random.default_rng(0)
    new_rows = rows // 1_000
    inserted = new_rows // 10
    each = (new_rows - inserted) // len(_TOUCHED)
    updates = [number * file_rows + random.choice(file_rows, each, replace=False) for number in _TOUCHED]
    ids = random.permutation(np.concatenate([*updates, np.arange(rows, rows + inserted)]))
    pq.write_table(_orders(ids, _FILES), directory / "new.parquet")


def run_merge(table: str, new: str) -> None:
    import jobrunner as jr

    jr.read_parquet(new).write_delta(table, mode="merge", on="id")


def run_rewrite(table: str, new: str) -> None:
    import jobrunner as jr

    rows = jr.read_parquet(new)
    jr.read_delta(table).join(rows, on="id", how="anti").union(rows).write_delta(table, mode="overwrite")


def run_spark(table: str, new: str) -> None:
    from pyspark.sql import SparkSession

    spark = SparkSession.builder.config(map=json.loads(os.environ[_SETTINGS])).getOrCreate()
    spark.read.parquet(new).createOrReplaceTempView("new")
    spark.sql(f"DESCRIBE DETAIL delta.`{table}`").collect()  # MERGE would load the same snapshot, which is cached.
    started = time.perf_counter()
    spark.sql(
        f"MERGE INTO delta.`{table}` AS old USING new ON old.id = new.id "
        "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
    )
    print(f"{_STATEMENT}{time.perf_counter() - started}")
    spark.stop()


SIDES = {"merge": run_merge, "rewrite": run_rewrite, "spark": run_spark}


def _spark_settings() -> dict[str, str]:
    from tests.support.programs.spark import table_settings

    cpus = str(len(os.sched_getaffinity(0)))
    return {
        "spark.master": "local[*]",
        "spark.ui.enabled": "false",
        "spark.driver.memory": "4g",
        "spark.driver.extraClassPath": table_settings({})["spark.driver.extraClassPath"],
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.sql.shuffle.partitions": cpus,
        "spark.databricks.delta.snapshotPartitions": "1",
    }


def _live_files(table: Path) -> set[str]:
    from deltalake import DeltaTable

    return set(DeltaTable(table).file_uris())


def _digest(files: set[str]) -> tuple[object, ...]:
    """Return the number of rows, and an order-independent hash of them."""
    import duckdb

    columns = "id, epoch_us(updated), customer, product, country, quantity, price, is_paid"
    query = f"select count(*), sum(hash({columns})) from read_parquet({sorted(files)}, union_by_name=true)"
    return duckdb.sql(query).fetchall()[0]


def _link_data(source: str, target: str) -> None:
    if source.endswith(".parquet"):
        os.link(source, target)
    else:
        shutil.copy(source, target)


def measure(python: str, side: str, source: Path) -> Run:
    """Run one side in a new process, on a copy of the table."""
    with tempfile.TemporaryDirectory(dir=source.parent) as directory:
        table = Path(directory, "table")
        shutil.copytree(source / "table", table, copy_function=_link_data)
        before = _live_files(table)
        command = [python, "-m", "benchmarks.merge", str(source), "--run", side, str(table)]
        environment = {**os.environ, "SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": python}
        os.sync()  # Otherwise jobrunner would wait for the dirty pages of the previous side.
        started = time.perf_counter()
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if process.returncode:
            sys.exit(f"{side} failed: {process.stderr[-3_000:]}")
        statement_seconds = None
        if _STATEMENT in process.stdout:
            statement_seconds = float(process.stdout.partition(_STATEMENT)[2].split()[0])
        after = _live_files(table)
        return Run(seconds, statement_seconds, len(before - after), _digest(after))


def report(runs: dict[str, list[Run]], rows: int) -> None:
    digests = {run.digest for some in runs.values() for run in some}
    if len(digests) > 1:
        sys.exit(f"the tables differ: { {side: some[0].digest for side, some in runs.items()} }")
    print(f"{rows // 1_000:,} rows into {rows:,}, giving {digests.pop()[0]:,} that are equal on all sides\n")
    print("| Side | Median time | The merge's time relative to it | Files replaced | Rounds | The statement alone |")
    print("|---" * 6 + "|")
    for side, some in runs.items():
        seconds = statistics.median(run.seconds for run in some)
        pairs = zip(runs["merge"], some, strict=False)
        ratio = statistics.median(ours.seconds / theirs.seconds for ours, theirs in pairs)
        statement = ""
        if statements := [run.statement_seconds for run in some if run.statement_seconds]:
            statement = f"{statistics.median(statements):.2f} s"
        print(f"| {side} | {seconds:.2f} s | {ratio:.2f} | {some[0].removed_files} | {len(some)} | {statement} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rows", type=int, default=20_000_000, help="size of the table (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--slow-rounds", type=int, help="fewer rounds for PySpark")
    parser.add_argument("--spark", metavar="PYTHON", help="also compare with PySpark, using this interpreter")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        side, table = options.run
        SIDES[side](table, str(options.data / "new.parquet"))
        return
    source = options.data.resolve() / f"merge-{options.rows}"
    if not source.with_suffix(".complete").exists():
        generate(source, options.rows)
        source.with_suffix(".complete").touch()
    pythons = {"merge": sys.executable, "rewrite": sys.executable}
    if options.spark:
        pythons["spark"] = options.spark
        os.environ[_SETTINGS] = json.dumps(_spark_settings())
    runs = defaultdict(list)
    for number in range(options.rounds):
        for side, python in pythons.items():
            if side != "spark" or number < (options.slow_rounds or options.rounds):
                runs[side].append(measure(python, side, source))
                print(f"round {number + 1}: {side} {runs[side][-1].seconds:.2f} s", file=sys.stderr, flush=True)
    report(runs, options.rows)


if __name__ == "__main__":
    main()
