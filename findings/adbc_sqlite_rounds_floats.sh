#!/usr/bin/env bash
# If a REAL column holds one text, such as the '' that the sqlite3 shell imports for an empty CSV field, ADBC's SQLite
# driver returns the column as text. It prints the floats of the other rows with only seven digits, so 1234567.89
# comes back as '1.234568e+06', and converting the column to numbers again loses the cents. No error or warning is raised.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages adbc-driver-{manager,sqlite}==1.13.0 pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import adbc_driver_sqlite.dbapi

with adbc_driver_sqlite.dbapi.connect() as connection, connection.cursor() as cursor:
    cursor.execute("CREATE TABLE orders (total REAL)")
    cursor.execute("INSERT INTO orders VALUES (1234567.89), (''), (1234567.89)")
    cursor.execute("SELECT total FROM orders")
    totals = cursor.fetch_arrow_table()["total"].to_pylist()
print(f"stored [1234567.89, '', 1234567.89]; read {totals}")
assert totals == ["1.234568e+06", "", "1.234568e+06"]
PYTHON
