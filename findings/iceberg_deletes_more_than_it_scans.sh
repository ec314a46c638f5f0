#!/usr/bin/env bash
# pyiceberg's delete("store != 1") also deletes the rows whose store is null, but only if the table is partitioned by store.
# A scan with the same filter never returns those rows, so it is no preview of the delete, and the scan's own count()
# includes them. Rows are filtered as in SQL, where null != 1 is unknown; whole files are matched by their partition
# value, for which it is true. Without partitioning, all three agree.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages 'pyiceberg[sql-sqlite]==0.12.0' pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os

import pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog

catalog = SqlCatalog("shop", uri="sqlite:///catalog.db", warehouse=f"file://{os.getcwd()}")
catalog.create_namespace("shop")
rows = pa.table({"id": ["one", "two", "null"], "store": [1, 2, None]})
found = {}
for name in ("plain", "partitioned"):
    table = catalog.create_table(f"shop.{name}", rows.schema)
    if name == "partitioned":
        table.update_spec().add_identity("store").commit()
    table.append(rows)
    scan = table.scan("store != 1")
    scanned, counted = scan.to_arrow()["id"].to_pylist(), scan.count()
    table.delete("store != 1")
    found[name] = scanned, counted, sorted(table.scan().to_arrow()["id"].to_pylist())
    print("{}: the scan returns {} and counts {}; the delete leaves {}".format(name, *found[name]))
assert found == {"plain": (["two"], 1, ["null", "one"]), "partitioned": (["two"], 2, ["one"])}
PYTHON
