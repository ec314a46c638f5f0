#!/usr/bin/env bash
# ADBC's PostgreSQL driver appends to an existing table without comparing types. It sends the binary form of the Arrow
# type, which the server accepts whenever the column's type has the same width. So the integer 1 becomes 5e-324 in a
# double precision column, and 1.0, as pandas stores an integer among nulls, becomes 4607182418800017408 in a bigint
# column. No error or warning is raised.
# Observed with the versions below, on Python 3.11, Linux and PostgreSQL 15. Requires PyPI and Debian's postgresql.
# The script fails if the behaviour changes.
set -euo pipefail
programs=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
here=$(mktemp -d); chmod 777 "$here"; cd "$here"
server() { if [ "$(id -u)" = 0 ]; then runuser -u nobody -- "$programs/$1" "${@:2}"; else "$programs/$1" "${@:2}"; fi; }
trap 'server pg_ctl stop -s -D data -m immediate || true; rm -rf "$here"' EXIT
server initdb --no-sync --auth=trust --username=postgres data >/dev/null
server pg_ctl start -s -D data -l log -o "-F -h '' -k $here"
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages adbc-driver-{manager,postgresql}==1.13.0 pyarrow==27.0.0
PYTHONPATH=packages PGHOST=$here python3 - <<'PYTHON'
import adbc_driver_postgresql.dbapi
import pyarrow as pa

with adbc_driver_postgresql.dbapi.connect("postgresql://postgres@/postgres") as connection, connection.cursor() as cursor:
    cursor.execute("CREATE TABLE orders (price double precision, quantity bigint, customer bigint)")
    rows = pa.table({"price": [1], "quantity": [1.0], "customer": ["12345678"]})
    cursor.adbc_ingest("orders", rows, mode="append")
    cursor.execute("SELECT price::text, quantity::text, customer::text FROM orders")
    stored = cursor.fetchone()
print(f"appended {rows.to_pylist()}; the table has {stored}")
assert stored == ("5e-324", "4607182418800017408", "3544952156018063160")
PYTHON
