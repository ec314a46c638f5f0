"""Entries for the sources of datasets. Most add up a column by country."""

from __future__ import annotations

import sqlite3
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.sweep import scripts
from benchmarks.sweep.data import CATALOG
from benchmarks.sweep.entries import entry

# The peer's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner import Dataset

_TOTALS = "select country, sum(cents)::bigint as cents from {} group by all"
_COLUMNS = ["country", "cents"]


def _totals(sales: Dataset) -> Dataset:
    return sales.groupby("country").aggregate(cents=jr.Sum("cents"))


def _arrow_totals(sales: pa.Table) -> pa.Table:
    return sales.group_by("country").aggregate([("cents", "sum")]).rename_columns(_COLUMNS)


@entry(_TOTALS.format("'sales.parquet'"), covers="Parquet")
def read_parquet() -> Dataset:
    return _totals(jr.read_parquet("sales.parquet"))


@entry(_TOTALS.format("'sales.csv'"), covers="Csv")
def read_csv() -> Dataset:
    return _totals(jr.read_csv("sales.csv"))


@entry(_TOTALS.format("'sales.json'"), covers="JsonLines")
def read_json() -> Dataset:
    return _totals(jr.read_json("sales.json"))


def _orc_script() -> pa.Table:
    from pyarrow import orc

    return _arrow_totals(orc.read_table("sales.orc", columns=_COLUMNS))


@entry(_orc_script, covers="read Orc")
def read_orc() -> Dataset:
    return _totals(jr.read("sales.orc", "orc"))


def _arrow_script() -> pa.Table:
    from pyarrow import feather

    return _arrow_totals(feather.read_table("sales.arrow", columns=_COLUMNS))


@entry(_arrow_script, covers="Arrow")
def read_arrow() -> Dataset:
    return _totals(jr.read("sales.arrow", "arrow"))


def _totals_of_file(path: Path) -> Counter[str]:
    totals: Counter[str] = Counter()
    for sale in scripts.records(path):
        totals[sale["country"]] += sale["cents"]
    return totals


def _avro_script() -> pa.Table:
    import pyarrow as pa

    totals = sum(scripts.pool_map(_totals_of_file, scripts.parts("avro")), Counter())
    return pa.table([list(totals), list(totals.values())], names=_COLUMNS)


@entry(_avro_script, covers="Avro")
def read_avro() -> Dataset:
    return _totals(jr.read("parts/avro", "avro"))


def _delta_script() -> pa.Table:
    from deltalake import DeltaTable

    return _arrow_totals(DeltaTable("sales.delta").to_pyarrow_table(columns=_COLUMNS))


@entry(_delta_script, covers="Delta")
def read_delta() -> Dataset:
    return _totals(jr.read_delta("sales.delta"))


def _iceberg_script() -> pa.Table:
    return _arrow_totals(scripts.iceberg_table("shop.sales").scan(selected_fields=_COLUMNS).to_arrow())


@entry(_iceberg_script, covers="Iceberg")
def read_iceberg() -> Dataset:
    return _totals(jr.read_iceberg("shop.sales", catalog=CATALOG))


def _database_script() -> pa.Table:
    import pyarrow as pa

    cursor = sqlite3.connect("sales.db").execute("select * from sales")
    columns = list(map(list, zip(*cursor, strict=True)))
    return pa.table(columns, names=[column[0] for column in cursor.description])


@entry(_database_script, covers="Database")
def read_database() -> Dataset:
    return jr.read_database("sqlite:///sales.db", "sales", partition_on="id")


def _is_common(line: str) -> bool:
    return " w1 " in line


def _common_lines(path: Path) -> int:
    return sum(map(_is_common, scripts.records(path)))


@entry(lambda: sum(scripts.pool_map(_common_lines, scripts.parts("text"))), covers="Text count", result="lines")
def read_text() -> int:
    return jr.read_text("parts/text").filter(_is_common).count()


def _checksum_of_path(path: Path) -> int:
    return zlib.crc32(path.read_bytes())


def _checksum_of_file(file: Any) -> int:
    return zlib.crc32(file.read())


@entry(lambda: sum(scripts.pool_map(_checksum_of_path, Path("small").iterdir())), covers="Files", result="lines")
def read_files() -> int:
    return sum(jr.read_files("small").map(_checksum_of_file).collect())


def _items() -> range:
    """Return a number for each row of the table."""
    from benchmarks.sweep.data import ROWS_PER_SMALL_FILE

    return range(len(list(Path("small").iterdir())) * ROWS_PER_SMALL_FILE)


def _square(number: int) -> int:
    return number * number


@entry(lambda: sum(scripts.pool_map(_square, _items())), covers="collect", result="lines")
def from_items() -> int:
    return sum(jr.from_items(_items()).map(_square).collect())


def _frame() -> Any:
    import pandas as pd

    return pd.read_parquet("sales.parquet", columns=["id", "customer", "cents"])


def _pandas_script() -> list[int]:
    ordered = _frame().sort_values(["cents", "id"])
    return ordered["id"].iloc[::1000].tolist()


@entry(_pandas_script, covers="to_pandas", result="lines")
def from_arrow() -> list[int]:
    return jr.from_arrow(_frame()).sort(["cents", "id"]).to_pandas()["id"].iloc[::1000].tolist()
