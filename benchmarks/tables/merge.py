"""A small merge into a large Delta table.

The table has 100 files, in the order of its key. The new rows, a thousandth as many, update rows all over two files
that are far apart, and a tenth of them are inserts.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

if TYPE_CHECKING:
    import numpy as np
    import pyarrow as pa

_FILES = 100
_TOUCHED = (17, 71)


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


@contextmanager
def copy_of_table(trial: Trial) -> Iterator[None]:
    # Delta never changes a file.
    shutil.copytree(trial.data / "table", trial.output, copy_function=os.link)
    yield


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    jr.read_parquet(trial.data / "new.parquet").write_delta(trial.output, mode="merge", on="id")


def with_deltalake(trial: Trial) -> None:
    import pyarrow.parquet as pq
    from deltalake import DeltaTable

    new = pq.read_table(trial.data / "new.parquet")
    table = DeltaTable(trial.output)
    # Without streaming, the range of the new keys prunes files.
    merge = table.merge(new, "old.id = new.id", source_alias="new", target_alias="old", streamed_exec=False)
    merge.when_matched_update_all().when_not_matched_insert_all().execute()


def with_spark(trial: Trial) -> None:
    with peers.spark_session(peers.delta_settings()) as spark:
        spark.read.parquet(str(trial.data / "new.parquet")).createOrReplaceTempView("new")
        spark.sql(
            f"MERGE INTO delta.`{trial.output}` AS old USING new ON old.id = new.id "
            "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
        )


def answer(trial: Trial) -> object:
    """Return the number of rows, and the sum of their hashes."""
    import duckdb
    from deltalake import DeltaTable

    rows = duckdb.read_parquet(DeltaTable(trial.output).file_uris(), union_by_name=True)
    columns = "id, epoch_us(updated), customer, product, country, quantity, price, is_paid"
    return rows.aggregate(f"count(*), sum(hash({columns}))").fetchall()


BENCHMARK = Benchmark(
    workloads=["merge"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("deltalake", with_deltalake, peers.DELTALAKE),
        Side("Spark", with_spark, peers.SPARK_WITH_DELTA),
    ],
    unit="rows",
    size=20_000_000,
    tiny_size=20_000,
    generate=generate,
    fixture=copy_of_table,
    answer=answer,
)
