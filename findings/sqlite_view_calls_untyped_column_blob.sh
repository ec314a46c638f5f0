#!/usr/bin/env bash
# A temporary view is the usual way to learn the declared types of a query. In SQLite 3.54.1, a view reports BLOB for a
# column that declares no type and for an ANY column of a STRICT table, although the tables report '' and ANY, and the
# values are integers. A reader that maps declared types to Arrow then takes such columns for bytes.
# Observed on Linux. Requires micromamba and conda-forge. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
micromamba create -q -y -p "$here/env" -c conda-forge python=3.11 libsqlite=3.54.1
env/bin/python - <<'PYTHON'
import sqlite3

database = sqlite3.connect(":memory:")
database.executescript("""
    CREATE TABLE plain (a);
    CREATE TABLE checked (b ANY) STRICT;
    INSERT INTO plain VALUES (1);
    INSERT INTO checked VALUES (2);
    CREATE VIEW joined AS SELECT a, b FROM plain, checked;
""")
query = "SELECT type FROM pragma_table_info(?)"
types = {name: [kind for (kind,) in database.execute(query, [name])] for name in ("plain", "checked", "joined")}
print(sqlite3.sqlite_version, types)
assert types == {"plain": [""], "checked": ["ANY"], "joined": ["BLOB", "BLOB"]}
PYTHON
