"""Entries for the writers of datasets, and for the maintenance of tables."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.sweep import scripts
from benchmarks.sweep.entries import OUTPUT, entry
from benchmarks.sweep.operations import sales

# The peer's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner import Dataset

OUTPUT_CATALOG = {"uri": "sqlite:///output.db"}
OUTPUT_TABLE = "default.sales"
_DATABASE_COLUMNS = ["id", "shop", "customer", "cents"]


def _copy(options: str, query: str = "from 'sales.parquet'") -> None:
    import duckdb

    duckdb.sql(f"copy ({query}) to '{OUTPUT}' ({options})")


def _table(path: str = "sales.parquet") -> pa.Table:
    from pyarrow import parquet

    return parquet.read_table(path)


@entry("from 'sales.csv'")
def write_parquet() -> Dataset:
    return jr.read_csv("sales.csv")


@entry(partial(_copy, "format parquet, partition_by country"))
def write_partitions() -> None:
    sales().write_parquet(OUTPUT, partition_by=["country"])


@entry(partial(_copy, "format csv, per_thread_output"), result="csv")
def write_csv() -> None:
    sales().write_csv(OUTPUT)


@entry(partial(_copy, "format json, per_thread_output"), result="json")
def write_json() -> None:
    sales().write_json(OUTPUT)


def _write_uppercase(path: Path) -> None:
    Path(OUTPUT, path.name).write_text("".join(f"{line.upper()}\n" for line in scripts.records(path)))


def _text_script() -> None:
    Path(OUTPUT).mkdir()
    scripts.pool_map(_write_uppercase, scripts.parts("text"))


@entry(_text_script, result="lines")
def write_text() -> None:
    jr.read_text("parts/text").map(str.upper).write_text(OUTPUT)


def _arrow_script() -> None:
    from pyarrow import feather

    Path(OUTPUT).mkdir()
    feather.write_feather(_table(), Path(OUTPUT, "part.arrow"))


@entry(_arrow_script, covers="write", result="arrow")
def write_arrow() -> None:
    sales().write(OUTPUT, "arrow")


def _delta_script() -> None:
    from deltalake import write_deltalake

    write_deltalake(OUTPUT, _table())


@entry(_delta_script, result="delta")
def write_delta() -> None:
    sales().write_delta(OUTPUT)


def _merge_script() -> None:
    from deltalake import DeltaTable

    merge = DeltaTable(OUTPUT).merge(_table(), "old.id = new.id", source_alias="new", target_alias="old")
    merge.when_matched_update_all().when_not_matched_insert_all().execute()


@entry(_merge_script, result="delta", old_output="some.delta")
def merge() -> None:
    sales().write_delta(OUTPUT, mode="merge", on="id")


def _skip_existing_script() -> None:
    from deltalake import DeltaTable, write_deltalake

    known = DeltaTable(OUTPUT).to_pyarrow_table(columns=["id"])
    write_deltalake(OUTPUT, _table().join(known, "id", join_type="left anti"), mode="append")


@entry(_skip_existing_script, result="delta", old_output="some.delta")
def skip_existing() -> None:
    sales().skip_existing(OUTPUT, on="id").write_delta(OUTPUT, mode="append")


def _compact_script() -> None:
    from deltalake import DeltaTable

    DeltaTable(OUTPUT).optimize.compact()


@entry(_compact_script, result="delta", old_output="fragments.delta")
def compact() -> None:
    jr.compact(OUTPUT)


def _output_catalog() -> dict[str, str]:
    return OUTPUT_CATALOG | {"warehouse": Path(OUTPUT).absolute().as_uri()}


def _iceberg_script() -> None:
    from pyiceberg.catalog.sql import SqlCatalog

    table = _table()
    catalog = SqlCatalog("default", **_output_catalog())
    catalog.create_namespace("default")
    catalog.create_table(OUTPUT_TABLE, table.schema).append(table)


@entry(_iceberg_script, result="iceberg")
def write_iceberg() -> None:
    sales().write_iceberg(OUTPUT_TABLE, catalog=_output_catalog())


def _database_script() -> None:
    columns = _table("parts/parquet").select(_DATABASE_COLUMNS).to_pydict()
    with sqlite3.connect("output.db") as connection:
        connection.execute("create table sales (id integer, shop integer, customer text, cents integer)")
        connection.executemany("insert into sales values (?, ?, ?, ?)", zip(*columns.values(), strict=True))


@entry(_database_script, result="sqlite")
def write_database() -> None:
    jr.read_parquet("parts/parquet").select(*_DATABASE_COLUMNS).write_database("sqlite:///output.db", "sales")
