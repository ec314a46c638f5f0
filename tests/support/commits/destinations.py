"""Every kind of output that can lie in a directory, with a reader that is independent of jobrunner."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

import jobrunner as jr

KINDS = ("parquet", "delta", "iceberg", "sqlite")


def write(kind: str, rows: jr.Dataset, directory: Path, **options: object) -> jr.JobResult:
    match kind:
        case "parquet":
            return rows.write_parquet(directory / "days/out", **options)
        case "delta":
            return rows.write_delta(directory / "tables/sales", **options)
        case "iceberg":
            return rows.write_iceberg("shop.sales", catalog=str(directory / "lake"), **options)
    return rows.write_database(f"sqlite:///{directory}/shop.db", "sales", **options)


def rows_with(*ids: int) -> jr.Dataset:
    return jr.from_arrow(pa.table({"id": ids, "cents": [5] * len(ids)}))


def read_ids(kind: str, directory: Path) -> list[int]:
    match kind:
        case "parquet":
            table = pq.read_table(directory / "days/out")
        case "delta":
            from deltalake import DeltaTable

            table = DeltaTable(directory / "tables/sales").to_pyarrow_table()
        case "iceberg":
            from pyiceberg.catalog import load_catalog

            with load_catalog("default", uri=f"sqlite:///{directory}/lake/catalog.db") as catalog:
                table = catalog.load_table("shop.sales").scan().to_arrow()
        case _:
            with closing(sqlite3.connect(directory / "shop.db")) as database:
                return sorted(id for (id,) in database.execute("SELECT id FROM sales"))
    return sorted(table["id"].to_pylist())
