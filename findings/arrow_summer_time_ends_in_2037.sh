#!/usr/bin/env bash
# pyarrow's compute functions know no daylight saving time after 2037, although `as_py` of the same timestamp does.
# They read only the changes that a zone's file lists, and ignore the rule at its end that covers all later years.
# So `hour` is off by one in summer without an error, and `day` is wrong around midnight.
# Workaround: take the offsets from Python's zoneinfo.
# Observed with the version below and with 17.0.0, on Python 3.11 and Debian. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.compute as pc

evenings = [datetime(year, 6, 30, 22, 30, tzinfo=UTC) for year in (2037, 2038)]
times = pa.array(evenings, pa.timestamp("s", "Europe/Paris"))
in_python = [(time.day, time.hour) for time in times.to_pylist()]
in_arrow = list(zip(pc.day(times).to_pylist(), pc.hour(times).to_pylist()))
print("day and hour in Python:", in_python, "in Arrow:", in_arrow)
assert in_python == [(1, 0), (1, 0)]
assert in_arrow == [(1, 0), (30, 23)]
PYTHON
