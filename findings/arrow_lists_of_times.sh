#!/usr/bin/env bash
# pyarrow.array infers a list's type from its first value, and silently converts later values.
# After a date, a datetime loses its time of day. After a naive datetime, an aware one is converted to UTC and loses its time
# zone. After an aware one, a naive one is read as UTC and shifted by the offset. A date after a datetime is an error.
# A time always loses its time zone, and a pandas.Timestamp loses its nanoseconds if the type is given.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==26.0.1 pandas==3.1.2
PYTHONPATH=packages python3 - <<'PYTHON'
from datetime import date, datetime, time, timedelta, timezone

import pandas
import pyarrow

east = timezone(timedelta(hours=2))
day, naive, aware = date(2020, 1, 1), datetime(2020, 1, 1, 5), datetime(2020, 1, 1, 5, tzinfo=east)
fine = pandas.Timestamp("2020-01-01 00:00:00.000000001")


def second(*values: object) -> str:
    found = pyarrow.array(list(values))[1].as_py()
    print(f"{values[1]} behind {values[0]} is {found}")
    return str(found)


assert second(day, naive) == "2020-01-01"
assert second(naive, aware) == "2020-01-01 03:00:00"
assert second(aware, naive) == "2020-01-01 07:00:00+02:00"
try:
    second(naive, day)
    raise AssertionError("a date behind a datetime is taken")
except pyarrow.ArrowTypeError as error:
    print("a date behind a datetime:", error)
assert pyarrow.array([time(1, tzinfo=east)])[0].as_py() == time(1)
assert pyarrow.array([fine], pyarrow.timestamp("us"))[0].as_py() == datetime(2020, 1, 1)
PYTHON
