#!/usr/bin/env bash
# deltalake's create_write_transaction takes a schema, but neither of its modes handles a new one safely.
# An append ignores it without an error, so the new column of its files is invisible. An overwrite stores it without the
# table feature that a timestamp without a zone needs: the call raises, but only after it has committed a version that
# deltalake itself cannot open. write_deltalake and alter.add_columns both add the feature.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages deltalake==1.7.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os
from datetime import datetime

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import DeltaError
from deltalake.transaction import AddAction

new = pa.table({"id": [2], "at": [datetime(2026, 1, 1)]})


def commit(mode):
    write_deltalake(mode, pa.table({"id": [1]}))
    pq.write_table(new, f"{mode}/new.parquet")
    added = AddAction("new.parquet", os.path.getsize(f"{mode}/new.parquet"), {}, 0, True, '{"numRecords": 1}')
    DeltaTable(mode).create_write_transaction([added], mode, new.schema)


def error_of(call):
    try:
        call("overwrite")
    except DeltaError as error:
        return str(error)
    return ""


commit("append")
rows = pa.table(DeltaTable("append").scan()).sort_by("id").to_pylist()
print("after the append:", rows)
assert rows == [{"id": 1}, {"id": 2}]

errors = error_of(commit), error_of(DeltaTable)
print("the overwrite raises: {}\nand opening the table: {}".format(*errors))
assert all("timestampNtz" in error for error in errors) and os.path.exists(f"overwrite/_delta_log/{1:020}.json")
PYTHON
