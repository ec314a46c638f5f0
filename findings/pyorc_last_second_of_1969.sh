#!/usr/bin/env bash
# pyorc writes the timestamp 1969-12-31 23:59:59.5 as 1970-01-01 00:00:00.5, so two different values become equal.
# Only the last second of 1969 is affected, from its first millisecond on. pyarrow's ORC writer keeps the value, and
# both libraries read each file in the same way.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyorc==0.12.0 pyarrow==26.0.1
PYTHONPATH=packages python3 - <<'PYTHON'
from datetime import UTC, datetime, timedelta

import pyarrow.orc
import pyorc

offsets = [-1.5, -1, -0.9995, -0.999, -0.5, 0, 0.5]
times = [datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=offset) for offset in offsets]
with open("pyorc.orc", "wb") as file, pyorc.Writer(file, "struct<at:timestamp>") as writer:
    writer.writerows((time,) for time in times)
pyarrow.orc.write_table(pyarrow.table({"at": [time.replace(tzinfo=None) for time in times]}), "pyarrow.orc")


def read(path):
    with open(path, "rb") as file:
        seconds = [time.timestamp() for (time,) in pyorc.Reader(file)]
    assert seconds == [value.value / 1e9 for value in pyarrow.orc.read_table(path)["at"]]
    return seconds


print("seconds since 1970:", offsets)
print("written by pyarrow:", read("pyarrow.orc"))
print("written by pyorc:  ", read("pyorc.orc"))
assert read("pyarrow.orc") == offsets
assert read("pyorc.orc") == [-1.5, -1, -0.9995, 0.001, 0.5, 0, 0.5]
PYTHON
