#!/usr/bin/env bash
# The Python value of a month_day_nano_interval, pyarrow.MonthDayNano, cannot be pickled: its class names `builtins` as its
# module. The array that holds the same value can. So the rows of `to_pylist` cannot be sent to another process.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
import pickle

import pyarrow

intervals = pyarrow.array([(1, 2, 3)], pyarrow.month_day_nano_interval())
assert pickle.loads(pickle.dumps(intervals)) == intervals
(value,) = intervals.to_pylist()
assert type(value).__module__ == "builtins"
try:
    pickle.dumps(value)
    raise AssertionError("the value is pickled")
except pickle.PicklingError as error:
    print(error)
PYTHON
