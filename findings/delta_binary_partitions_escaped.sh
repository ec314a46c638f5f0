#!/usr/bin/env bash
# deltalake does not read back the values that it writes to a binary partition column.
# It logs each byte as the six characters \u00XX, and its readers take that text for the value: b"a" returns as the six
# bytes \u0061, and a filter on b"a" finds nothing. The column is not in the data files, so copying the table with
# deltalake escapes it again, and each value grows sixfold. Without partitioning, the same column is right.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages deltalake==1.7.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import pyarrow as pa
from deltalake import DeltaTable, write_deltalake


def read(name):
    return pa.table(DeltaTable(name).scan())


rows = pa.table({"shard": [b"a"], "n": [1]})
write_deltalake("plain", rows)
write_deltalake("partitioned", rows, partition_by=["shard"])
write_deltalake("copy", read("partitioned"), partition_by=["shard"])
found = {name: read(name)["shard"][0].as_py() for name in ("plain", "partitioned", "copy")}
matches = DeltaTable("partitioned").to_pyarrow_table(filters=[("shard", "=", b"a")]).num_rows
print(found, f"{matches} rows match b'a'")
assert (found["plain"], found["partitioned"], len(found["copy"]), matches) == (b"a", rb"\u0061", 36, 0)
PYTHON
