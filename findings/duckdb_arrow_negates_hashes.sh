#!/usr/bin/env bash
# DuckDB exports UHUGEINT to Arrow as a signed decimal with the same bits. md5_number() has that type, so about half of
# all hashes arrive as negative numbers, although fetchall() returns them exactly. TIMETZ loses its offset without
# being converted, so two different instants become equal. No error or warning is raised.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages duckdb==2.0.1 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import duckdb

hashes = "SELECT md5_number(range::VARCHAR) AS hash FROM range(100)"
exact = [value for (value,) in duckdb.sql(hashes).fetchall()]
exported = [int(value) for value in duckdb.sql(hashes).to_arrow_table()["hash"].to_pylist()]
negative = sum(value < 0 for value in exported)
print(f"{negative} of 100 hashes are negative in Arrow")
assert min(exact) > 0 and 30 < negative < 70 and [value % 2**128 for value in exported] == exact

(times,) = duckdb.sql("SELECT TIMETZ '12:00:00+02' AS east, TIMETZ '12:00:00-05' AS west").to_arrow_table().to_pylist()
print(times)
assert times["east"] == times["west"]
PYTHON
