#!/usr/bin/env bash
# If several branches of an Avro union accept a value, fastavro writes the first and Apache's avro the last.
# No branch order is correct for both. An id above 2^53 loses its last digit in ["double", "long"] with fastavro, and in
# ["long", "double"] with avro. A datetime in [date, timestamp] loses its time of day only with fastavro; with
# [timestamp, date], avro fails. No other case raises an error, and readers see the altered value.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages avro==1.12.2 fastavro==1.14.0
PYTHONPATH=packages python3 - <<'PYTHON'
import io
import json
from datetime import date, datetime, timezone

import avro.datafile
import avro.io
import avro.schema
import fastavro

DATE = {"type": "int", "logicalType": "date"}
TIME = {"type": "long", "logicalType": "timestamp-micros"}


def written(value, *union):
    schema = {"type": "record", "name": "Row", "fields": [{"name": "v", "type": list(union)}]}
    fastavro.writer(first := io.BytesIO(), schema, [{"v": value}])
    writer = avro.datafile.DataFileWriter(
        last := io.BytesIO(), avro.io.DatumWriter(), avro.schema.parse(json.dumps(schema))
    )
    try:
        writer.append({"v": value})
        writer.flush()
    except TypeError:
        last = None
    found = [file and next(fastavro.reader(io.BytesIO(file.getvalue())))["v"] for file in (first, last)]
    print(f"{value} in {json.dumps(union)}: fastavro writes {found[0]}, avro {found[1] or 'fails'}")
    return found


number, noon = 2**53 + 1, datetime(2024, 5, 1, 12, tzinfo=timezone.utc)
assert written(number, "double", "long") == [2**53, number]
assert written(number, "long", "double") == [number, 2**53]
assert written(noon, DATE, TIME) == [date(2024, 5, 1), noon]
assert written(noon, TIME, DATE) == [noon, None]
PYTHON
