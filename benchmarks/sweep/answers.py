"""Summaries of the sweep's results, by which the runner compares the sides."""

from __future__ import annotations

import math
import sqlite3
from contextlib import chdir, closing
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import Trial
from benchmarks.sweep.entries import ENTRIES, OUTPUT, Result
from benchmarks.sweep.writers import OUTPUT_CATALOG, OUTPUT_TABLE

if TYPE_CHECKING:
    import duckdb

# Two random samples may differ in size by this many standard deviations.
_SAMPLE_DEVIATIONS_MAX = 8


def answer(trial: Trial) -> object:
    """Return the number of rows and a hash of their text, or only that number if they are a random sample."""
    result = ENTRIES[trial.workload].result
    if result == "lines":
        return lines_in_any_order(trial)
    with chdir(trial.output.parent):
        rows = _rows(result)
        if result == "sample":
            return len(rows)
        if result == "sorted":
            rows = rows.project("*, row_number() over () as position")
        columns = ", ".join(f'"{column}"::text' for column in sorted(rows.columns))
        return rows.aggregate(f"count(*), sum(hash({columns}))").fetchall()


def is_same(left: object, right: object) -> bool:
    if isinstance(left, int) and isinstance(right, int):
        return abs(left - right) <= _SAMPLE_DEVIATIONS_MAX * math.sqrt(left)
    return left == right


def _rows(result: Result) -> duckdb.DuckDBPyRelation:
    import duckdb
    import fastavro
    import pyarrow as pa
    import pyarrow.dataset
    from deltalake import DeltaTable
    from pyiceberg.catalog.sql import SqlCatalog

    files = sorted(str(path) for path in Path(OUTPUT).rglob("[!_.]*") if path.is_file())
    match result:
        case "delta":
            table = DeltaTable(OUTPUT).to_pyarrow_table()
        case "iceberg":
            table = SqlCatalog("default", **OUTPUT_CATALOG).load_table(OUTPUT_TABLE).scan().to_arrow()
        case "arrow":
            table = pyarrow.dataset.dataset(files, format="arrow").to_table()
        case "avro":
            rows = []
            for path in files:
                with open(path, "rb") as file:
                    rows += fastavro.reader(file)
            table = pa.Table.from_pylist(rows)
        case "sqlite":
            with closing(sqlite3.connect("output.db")) as connection:
                cursor = connection.execute("select * from sales")
                table = pa.table(list(zip(*cursor, strict=True)), names=[column[0] for column in cursor.description])
        case "csv" | "json":
            return duckdb.sql(f"from read_{result}({files})")
        case _:
            return duckdb.sql(f"from read_parquet({files})")
    return duckdb.from_arrow(table)
