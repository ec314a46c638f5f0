#!/usr/bin/env bash
# deltalake's overwrite and delete leave rows in a table if the log spells a file's path differently than deltalake would.
# The protocol says that paths are URIs, so k=a and k%3Da are the same directory, and deltalake reads both. But it
# writes the `remove` action with its own spelling, and then matches actions by their text. No error is raised:
# mode="overwrite" appends, and delete() reports the deleted file while its rows stay.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages deltalake==1.7.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake


def table(name, spelling):
    """Return a table with the row 1, in a file whose directory the log spells as given."""
    write_deltalake(name, pa.table({"k": ["a-b"], "v": [1]}), partition_by=["k"])
    log = Path(name, "_delta_log", f"{0:020}.json")
    log.write_text(log.read_text().replace('"path":"k=a-b/', f'"path":"{spelling}/'))
    assert values(name) == [1]
    return name


def values(name):
    return sorted(pa.table(DeltaTable(name).scan())["v"].to_pylist())


found = {}
for number, spelling in enumerate(["k=a-b", "k%3Da-b"]):
    write_deltalake(table(f"o{number}", spelling), pa.table({"k": ["c"], "v": [2]}), mode="overwrite")
    removed = DeltaTable(table(f"d{number}", spelling)).delete()["num_removed_files"]
    found[spelling] = values(f"o{number}"), removed, values(f"d{number}")
    print("{}: {} after overwriting with [2]; delete() removes {} file and leaves {}".format(spelling, *found[spelling]))
assert found == {"k=a-b": ([2], 1, []), "k%3Da-b": ([1, 2], 1, [1])}
PYTHON
