#!/usr/bin/env bash
# When JSON Lines is read into columns, one row's value can silently change another's.
# An id above 2^53 loses its last digit if any other row has a fraction in that column, in pyarrow, pandas, Polars and
# DuckDB alike. pyarrow also parses strings that look like timestamps, converts them to UTC and drops the time zone. If one
# row is not a timestamp, the whole column stays as the original strings.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  pyarrow==26.0.1 duckdb==2.0.1 polars==2.2.0 pandas==3.1.2
printf '{"id": 9007199254740993}\n{"id": 1.5}\n' > ids.jsonl
printf '{"at": "2024-05-01T10:00:00+02:00"}\n' > times.jsonl
printf '{"at": "2024-05-01T10:00:00+02:00"}\n{"at": "unknown"}\n' > texts.jsonl
PYTHONPATH=packages python3 - <<'PYTHON'
import duckdb
import pandas
import polars
import pyarrow.json

ids = {
    "pyarrow": pyarrow.json.read_json("ids.jsonl")["id"][0].as_py(),
    "pandas": pandas.read_json("ids.jsonl", lines=True)["id"][0],
    "polars": polars.read_ndjson("ids.jsonl")["id"][0],
    "duckdb": duckdb.sql("select id from 'ids.jsonl'").fetchall()[0][0],
}
print("9007199254740993 is read as", {name: f"{value:.0f}" for name, value in ids.items()})
assert {int(value) for value in ids.values()} == {9007199254740992}

alone, beside = (str(pyarrow.json.read_json(f"{name}.jsonl")["at"][0]) for name in ("times", "texts"))
print("2024-05-01T10:00:00+02:00 is read by pyarrow as", alone, "alone, and beside other text as", beside)
assert (alone, beside) == ("2024-05-01 08:00:00", "2024-05-01T10:00:00+02:00")
PYTHON
