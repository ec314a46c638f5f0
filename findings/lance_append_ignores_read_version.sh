#!/usr/bin/env bash
# Lance's commit with max_retries=0 is conditional on read_version for an overwrite, but not for an append.
# The same append, based on the same version, is accepted twice, and the table then has the file's rows twice. So a
# writer that repeats a commit after a lost response cannot rely on read_version to append exactly once.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pylance==15.0.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from contextlib import suppress

import lance
import pyarrow as pa
from lance.commit import CommitConflictError

rows = pa.table({"n": [1]})


def commit_twice(name, operation_of):
    lance.write_dataset(pa.table({"n": [0]}), name)
    operation = operation_of(lance.fragment.write_fragments(rows, name))
    for _ in range(2):
        with suppress(CommitConflictError):
            lance.LanceDataset.commit(name, operation, read_version=1, max_retries=0)
    table = lance.dataset(name)
    return table.version, table.to_table()["n"].to_pylist()


overwritten = commit_twice("overwritten", lambda fragments: lance.LanceOperation.Overwrite(rows.schema, fragments))
appended = commit_twice("appended", lance.LanceOperation.Append)
print(f"version and rows: {overwritten} after two overwrites, {appended} after two appends")
assert (overwritten, appended) == ((2, [1]), (3, [0, 1, 1]))
PYTHON
