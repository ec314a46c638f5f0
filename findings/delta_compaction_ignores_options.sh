#!/usr/bin/env bash
# deltalake's optimize.compact() accepts the commit options of a write, but ignores two that a write obeys: it deletes
# expired log entries despite cleanup_expired_logs=False, and does not commit app_transactions. No error is raised.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages deltalake==1.7.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from pathlib import Path

import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, PostCommitHookProperties, Transaction, write_deltalake


def options(name):
    return {
        "commit_properties": CommitProperties(app_transactions=[Transaction(name, 1)]),
        "post_commithook_properties": PostCommitHookProperties(cleanup_expired_logs=False),
    }


def state(name):
    entries = sorted(int(path.stem) for path in Path("t/_delta_log").glob("*.json"))
    transaction = DeltaTable("t").transaction_version(name)
    print(f"after {name}: log entries {entries}, transaction {transaction}")
    return entries, transaction


settings = {"delta.logRetentionDuration": "interval 0 seconds", "delta.checkpointInterval": "1"}
for number in range(3):
    write_deltalake("t", pa.table({"n": [number]}), mode="append", configuration=settings, **options("write"))
assert state("write") == ([0, 1, 2], 1)
DeltaTable("t").optimize.compact(**options("compact"))
assert state("compact") == ([3], None)
PYTHON
