#!/usr/bin/env bash
# By default, Spark escapes a quote inside a CSV field with a backslash instead of doubling it.
# pyarrow, pandas and Polars silently misread such fields, and not in the same way. DuckDB detects the dialect.
#     written   say "hi"          in the file   "say \"hi\""
#     read      say \hi\""        by pyarrow and pandas
#               say \hi\          by Polars
# Spark reads it correctly, as does any reader with escape="\\". In pyarrow, use ParseOptions(escape_char="\\").
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  pyarrow==26.0.1 duckdb==2.0.1 polars==2.2.0 pandas==3.1.2
printf 'id,name\n1,"say \\"hi\\""\n' > a.csv
PYTHONPATH=packages python3 - <<'PYTHON'
import duckdb
import pandas
import polars
import pyarrow.csv

told = pyarrow.csv.ParseOptions(escape_char="\\")
seen = {
    "pyarrow": pyarrow.csv.read_csv("a.csv")["name"][0].as_py(),
    "pyarrow, told": pyarrow.csv.read_csv("a.csv", parse_options=told)["name"][0].as_py(),
    "pandas": pandas.read_csv("a.csv")["name"][0],
    "polars": polars.read_csv("a.csv")["name"][0],
    "duckdb": duckdb.sql("select name from read_csv('a.csv')").fetchall()[0][0],
}
print('say "hi" is read as', seen)
garbled, right = 'say \\hi\\""', 'say "hi"'
assert seen == {
    "pyarrow": garbled, "pyarrow, told": right, "pandas": garbled, "polars": "say \\hi\\", "duckdb": right
}
PYTHON
