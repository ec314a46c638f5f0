#!/usr/bin/env bash
# ADBC's PostgreSQL driver reads the date or timestamp 'infinity', the usual end of a period that is still open, as a
# time in the remote past: adding the offset between the epochs wraps around. A filter such as valid_to > today then
# drops exactly the current rows. It also flattens an array of several dimensions. No error or warning is raised.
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
import datetime

import adbc_driver_postgresql.dbapi
import pyarrow.compute as pc

with adbc_driver_postgresql.dbapi.connect("postgresql://postgres@/postgres") as connection, connection.cursor() as cursor:
    cursor.execute("SELECT date 'infinity' AS day, timestamp 'infinity' AS time, ARRAY[[1, 2], [3, 4]] AS matrix")
    table = cursor.fetch_arrow_table()
(day_is_past,) = pc.less(table["day"], datetime.date(1, 1, 1)).to_pylist()
(time_is_past,) = pc.less(table["time"], datetime.datetime(1, 1, 1)).to_pylist()
(matrix,) = table["matrix"].to_pylist()
print(f"infinity is before the year 1: {day_is_past} as a date, {time_is_past} as a timestamp; the matrix is {matrix}")
assert day_is_past and time_is_past and matrix == [1, 2, 3, 4]
PYTHON
