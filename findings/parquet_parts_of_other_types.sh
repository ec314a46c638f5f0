#!/usr/bin/env bash
# If a column's type differs between Parquet files in a directory, DuckDB rounds values, while other readers fail.
# Writers that infer types easily produce such files: pyarrow infers decimal(2,1) for 1.5 and decimal(3,2) for 1.55. DuckDB
# applies the first file's type to all files: 1.55 becomes 1.6, or 2 if the first file has integers. With union_by_name=true,
# it widens the type correctly. If the first file has only nulls, every reader fails.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  pyarrow==26.0.1 duckdb==2.0.1 polars==2.2.0 pandas==3.1.2
PYTHONPATH=packages python3 - <<'PYTHON'
import os
from decimal import Decimal

import duckdb
import pandas
import polars
import pyarrow
import pyarrow.parquet

os.mkdir("parts")
readers = {
    "duckdb": lambda: [value for (value,) in duckdb.sql("from 'parts/*.parquet'").fetchall()],
    "duckdb, by name": lambda: [
        value for (value,) in duckdb.sql("from read_parquet('parts/*.parquet', union_by_name=true)").fetchall()
    ],
    "polars": lambda: polars.read_parquet("parts/*.parquet")["v"].to_list(),
    "pyarrow": lambda: pyarrow.parquet.read_table("parts")["v"].to_pylist(),
    "pandas": lambda: pandas.read_parquet("parts")["v"].tolist(),
}


def read(*values: object) -> dict[str, object]:
    for name, value in zip("ab", values):
        pyarrow.parquet.write_table(pyarrow.table({"v": [value]}), f"parts/{name}.parquet")
    found = {}
    for reader, rows in readers.items():
        try:
            found[reader] = rows()[1]
        except Exception:
            found[reader] = "refused"
    print(values, "->", {reader: str(value) for reader, value in found.items()})
    return found


refused = dict.fromkeys(("polars", "pyarrow", "pandas"), "refused")
price = Decimal("1.55")
assert read(Decimal("1.5"), price) == {"duckdb": Decimal("1.6"), "duckdb, by name": price, **refused}
assert read(1, 1.55) == {"duckdb": 2, "duckdb, by name": 1.55, **refused}
assert read(None, "x") == {"duckdb": "refused", "duckdb, by name": "x", **refused}
PYTHON
