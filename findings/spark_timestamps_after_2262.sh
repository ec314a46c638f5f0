#!/usr/bin/env bash
# pyarrow and pandas silently read the timestamp 9999-12-31 as a day in 1816 from Spark's default Parquet type, INT96.
# Many tables use that date for "valid until". DuckDB and Polars read it correctly.
# INT96 stores a day and the nanoseconds since midnight. Converted to 64-bit nanoseconds since 1970, it overflows in 2262
# and wraps around to 1677. Workaround in pyarrow: coerce_int96_timestamp_unit="us".
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  pyarrow==26.0.1 duckdb==2.0.1 polars==2.2.0 pandas==3.1.2
PYTHONPATH=packages python3 - <<'PYTHON'
import datetime

import duckdb
import pandas
import polars
import pyarrow
import pyarrow.compute
import pyarrow.parquet

until = pyarrow.table({"until": [datetime.datetime(9999, 12, 31)]})
pyarrow.parquet.write_table(until, "a.parquet", use_deprecated_int96_timestamps=True)


def by_pyarrow(**options):
    return pyarrow.compute.year(pyarrow.parquet.read_table("a.parquet", **options)["until"])[0].as_py()


seen = {
    "pyarrow": by_pyarrow(),
    "pyarrow, told": by_pyarrow(coerce_int96_timestamp_unit="us"),
    "pandas": int(pandas.read_parquet("a.parquet")["until"].dt.year[0]),
    "polars": polars.read_parquet("a.parquet")["until"].dt.year()[0],
    "duckdb": duckdb.sql("select year(until) from 'a.parquet'").fetchall()[0][0],
}
print("year of 9999-12-31:", seen)
assert seen == {"pyarrow": 1816, "pyarrow, told": 9999, "pandas": 1816, "polars": 9999, "duckdb": 9999}
PYTHON
