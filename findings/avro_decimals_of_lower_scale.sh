#!/usr/bin/env bash
# Apache's avro for Python writes Decimal("1.5") as 0.15, and Decimal("100") as 1.00, into a decimal of scale 2.
# It writes the digits and silently drops the exponent, so a value with fewer decimal places than the schema is too small by
# a factor of ten per missing place. Decimal("1.50") is written correctly, and fastavro writes all of them correctly.
# The file itself is wrong, so every reader sees the wrong number. Workaround: call Decimal.quantize before writing.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages avro==1.12.2 fastavro==1.14.0
PYTHONPATH=packages python3 - <<'PYTHON'
import io
import json
from decimal import Decimal

import avro.datafile
import avro.io
import avro.schema
import fastavro

price = {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}
schema = {"type": "record", "name": "Sale", "fields": [price]}


def by_avro(file, rows):
    writer = avro.datafile.DataFileWriter(file, avro.io.DatumWriter(), avro.schema.parse(json.dumps(schema)))
    for row in rows:
        writer.append(row)
    writer.flush()


def by_fastavro(file, rows):
    fastavro.writer(file, schema, rows)


def found(write):
    write(file := io.BytesIO(), [{"price": Decimal(text)} for text in ("1.50", "1.5", "100")])
    read = [str(row["price"]) for row in fastavro.reader(io.BytesIO(file.getvalue()))]
    again = avro.datafile.DataFileReader(io.BytesIO(file.getvalue()), avro.io.DatumReader())
    assert read == [str(row["price"]) for row in again]
    print("1.50, 1.5 and 100, written", write.__name__, "are", read)
    return read


assert found(by_avro) == ["1.50", "0.15", "1.00"]
assert found(by_fastavro) == ["1.50", "1.50", "100.00"]
PYTHON
