#!/usr/bin/env bash
# DuckDB on a Parquet file from pyarrow: "where not isnan(x)" keeps the NaNs, and "where isnan(x)" finds none.
# pyarrow excludes NaN from a column's min/max statistics, as the format specifies. DuckDB concludes that there is no NaN
# and optimizes the filter away. Likewise, "x < 5" keeps NaN and "x > 5" drops it. The results are correct if the rows are
# copied to a table or to a file written by DuckDB, or after PRAGMA disable_optimizer.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==26.0.1 duckdb==2.0.1
PYTHONPATH=packages python3 - <<'PYTHON'
import duckdb
import pyarrow
import pyarrow.parquet

pyarrow.parquet.write_table(pyarrow.table({"x": [1.0, 2.0, float("nan")]}), "pyarrow.parquet")
duckdb.sql("create table copied as from 'pyarrow.parquet'")
duckdb.sql("copy copied to 'duckdb.parquet'")


def found(source):
    filters = ("not isnan(x)", "isnan(x)", "x < 5", "x > 5")
    rows = [duckdb.sql(f"select x from {source} where {each}").fetchall() for each in filters]
    answer = {each: " ".join(str(x) for x, in some) for each, some in zip(filters, rows)}
    print(source, answer)
    return answer


right = {"not isnan(x)": "1.0 2.0", "isnan(x)": "nan", "x < 5": "1.0 2.0", "x > 5": "nan"}
wrong = {"not isnan(x)": "1.0 2.0 nan", "isnan(x)": "", "x < 5": "1.0 2.0 nan", "x > 5": ""}
assert found("'pyarrow.parquet'") == wrong
assert found("copied") == found("'duckdb.parquet'") == right
duckdb.sql("pragma disable_optimizer")
assert found("'pyarrow.parquet'") == right
PYTHON
