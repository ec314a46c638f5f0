#!/usr/bin/env bash
# pyiceberg turns a null map into an empty one if the map's values are structs, and keeps the null if they are integers.
# It rebuilds such a column from its offsets, without the validity bitmap. The Parquet file here has the null, and is
# added to the table unchanged, yet a scan returns []. No error or warning is raised.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages 'pyiceberg[sql-sqlite]==0.12.0' pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg.catalog.sql import SqlCatalog

catalog = SqlCatalog("default", uri="sqlite:///catalog.db", warehouse=os.getcwd())
catalog.create_namespace("a")
schema = pa.schema({
    "integers": pa.map_(pa.string(), pa.int64()), "structs": pa.map_(pa.string(), pa.struct({"n": pa.int64()})),
})
pq.write_table(pa.Table.from_pylist([{"integers": None, "structs": None}], schema), "rows.parquet")
table = catalog.create_table("a.b", schema)
table.add_files([os.path.abspath("rows.parquet")])
stored, scanned = pq.read_table("rows.parquet").to_pylist(), table.scan().to_arrow().to_pylist()
print(f"the file has {stored}; the scan returns {scanned}")
assert stored == [{"integers": None, "structs": None}] and scanned == [{"integers": None, "structs": []}]
PYTHON
