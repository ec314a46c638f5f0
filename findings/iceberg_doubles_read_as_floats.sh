#!/usr/bin/env bash
# pyiceberg reads the doubles in a manifest with 32-bit precision, so a table that is partitioned by a double loses rows.
# The manifest holds 0.1, and pyiceberg's compiled Avro decoder returns 0.10000000149011612; its Python decoder is right.
# The filter `rate = 0.1` then skips the file and returns nothing, while 0.5, which is exact in 32 bits, works.
# Deleting another partition rewrites the manifest, which stores the rounded value for all other readers too.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  'pyiceberg[sql-sqlite,pyiceberg-core]==0.12.0' pyarrow==27.0.0 fastavro==1.14.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os
import struct

import fastavro
import pyarrow as pa
from pyiceberg.avro.decoder import StreamingBinaryDecoder, new_decoder
from pyiceberg.catalog.sql import SqlCatalog

catalog = SqlCatalog("shop", uri="sqlite:///catalog.db", warehouse=f"file://{os.getcwd()}")
catalog.create_namespace("shop")
rows = pa.table({"id": [1, 2], "rate": [0.1, 0.5]})
table = catalog.create_table("shop.orders", rows.schema)
table.update_spec().add_identity("rate").commit()
table.append(rows)


def stored():
    """Return the partition values of the live files, as another Avro library reads them."""
    values = []
    for manifest in table.current_snapshot().manifests(table.io):
        with open(manifest.manifest_path.removeprefix("file://"), "rb") as file:
            values += [one["data_file"]["partition"]["rate"] for one in fastavro.reader(file) if one["status"] != 2]
    return sorted(values)


def ids(condition):
    return sorted(table.scan(condition).to_arrow()["id"].to_pylist())


data = struct.pack("<d", 0.1)
found = {"decoders": (new_decoder(data).read_double(), StreamingBinaryDecoder(data).read_double()), "stored": stored()}
found |= {condition: ids(condition) for condition in ("id > 0", "rate = 0.1", "rate <= 0.1", "rate = 0.5")}
table.delete("rate = 0.5")
found["stored after the delete"] = stored()
print(found)
assert found == {
    "decoders": (0.10000000149011612, 0.1), "stored": [0.1, 0.5],
    "id > 0": [1, 2], "rate = 0.1": [], "rate <= 0.1": [], "rate = 0.5": [2],
    "stored after the delete": [0.10000000149011612],
}
PYTHON
