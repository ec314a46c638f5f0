#!/usr/bin/env bash
# DuckDB and Polars on a glob of parts, one of which has no records, as a reducer without keys writes it.
# Both skip such a part if it is uncompressed. With gzip they do not: both fail on CSV, and Polars fails on JSON Lines if
# the empty part sorts first. union_by_name, raise_if_empty and an explicit schema avoid the errors.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages duckdb==2.0.1 polars==2.2.0
PYTHONPATH=packages python3 - <<'PYTHON'
import gzip
import tempfile
from pathlib import Path

import duckdb
import polars

ROWS = [("a", 3)]
BODIES = {"csv": b"a,3\n", "jsonl": b'{"key": "a", "value": 3}\n'}


def outcome(format, read, *, suffix=".gz", empty=0):
    directory = Path(tempfile.mkdtemp(dir="."))
    for number in range(2):
        data = b"" if number == empty else BODIES[format]
        (directory / f"part-{number}.{format}{suffix}").write_bytes(gzip.compress(data) if suffix else data)
    try:
        found = read(f"{directory}/part-*")
    except Exception as error:
        found = str(error).splitlines()[0]
    print(f"{format}{suffix}, part {empty} empty:", found)
    return found


def by_duckdb(call):
    return lambda glob: duckdb.connect().sql("from " + call.format(glob)).fetchall()


def polars_csv(**options):
    return lambda glob: polars.read_csv(glob, has_header=False, **options).rows()


def polars_json(**options):
    return lambda glob: polars.read_ndjson(glob, **options).rows()


duckdb_csv, duckdb_json = by_duckdb("read_csv('{}', header=false)"), by_duckdb("read_json('{}')")
for format, read in [("csv", duckdb_csv), ("csv", polars_csv()), ("jsonl", duckdb_json), ("jsonl", polars_json())]:
    assert outcome(format, read, suffix="") == ROWS

assert "Schema mismatch between globbed files" in outcome("csv", duckdb_csv)
assert "empty CSV" in outcome("csv", polars_csv())
assert "Cannot infer NDJSON types" in outcome("jsonl", polars_json())
assert outcome("jsonl", polars_json(), empty=1) == outcome("jsonl", duckdb_json) == ROWS

assert outcome("csv", by_duckdb("read_csv('{}', header=false, union_by_name=true)")) == ROWS
assert outcome("csv", polars_csv(raise_if_empty=False)) == ROWS
assert outcome("jsonl", polars_json(schema={"key": polars.String, "value": polars.Int64})) == ROWS
PYTHON
