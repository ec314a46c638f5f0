#!/usr/bin/env bash
# pyarrow 27.0.0: ParquetSchema.equals ignores the names of lists and structs, because it compares only the leaves.
# A file with the list column "a" and one with the list column "b" have equal schemas, although their paths differ.
# Output seen: "plain False", "list True", "struct True".
# Observed on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import pyarrow as pa
import pyarrow.parquet as pq

for kind, value, expected in (("plain", 1, False), ("list", [1], True), ("struct", {"x": 1}, True)):
    for name in "ab":
        pq.write_table(pa.table({name: [value]}), name)
    one, other = (pq.read_metadata(name).schema for name in "ab")
    print(kind, one.equals(other))
    assert one.column(0).path != other.column(0).path and one.equals(other) == expected
PYTHON
