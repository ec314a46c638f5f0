#!/usr/bin/env bash
# pyiceberg destroys a table if its commit request reaches the catalog twice and it has no retries left.
# The catalog applies the first request and answers the second with a conflict, as after a gateway's retry. pyiceberg
# takes that for proof that nothing was applied, and deletes the manifests of what is now the current snapshot.
# With retries left, it reloads the table, finds its snapshot and succeeds. commit.retry.num-retries=0 leaves none.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages 'pyiceberg[sql-sqlite]==0.12.0' pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os

import pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import CommitFailedException


class Repeating(SqlCatalog):
    def commit_table(self, *request):
        super().commit_table(*request)
        return super().commit_table(*request)


options = {"uri": "sqlite:///catalog.db", "warehouse": f"file://{os.getcwd()}"}
catalog, gateway = SqlCatalog("shop", **options), Repeating("shop", **options)
catalog.create_namespace("shop")
old, new = pa.table({"id": [1]}), pa.table({"id": [2]})
found = {}
for retries in ("1", "0"):
    name = f"shop.retries_{retries}"
    catalog.create_table(name, old.schema, properties={"commit.retry.num-retries": retries}).append(old)
    try:
        gateway.load_table(name).append(new)
        append = "succeeds"
    except CommitFailedException:
        append = "fails"
    table = catalog.load_table(name)
    try:
        ids = sorted(table.scan().to_arrow()["id"].to_pylist())
    except FileNotFoundError as error:
        ids = "no manifest list" if "/snap-" in str(error) else str(error)
    found[retries] = (append, len(table.snapshots()), ids)
print(found)
assert found == {"1": ("succeeds", 2, [1, 2]), "0": ("fails", 2, "no manifest list")}
PYTHON
