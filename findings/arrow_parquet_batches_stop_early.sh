#!/usr/bin/env bash
# If a column of a Parquet file is shorter than the footer says, pyarrow's `iter_batches` stops without an error.
# One wrong bit in the type of a page does that, since readers skip unknown pages. Page checksums do not cover headers.
#     the footer      300 rows
#     read_table      raises ArrowInvalid
#     iter_batches    0 rows, no error
# So count the rows of the batches, and compare them with the footer.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

path = Path("sales.parquet")
pq.write_table(pa.table({"id": range(300), "cents": range(300)}), path, use_dictionary=False, write_page_checksum=True)
data = bytearray(path.read_bytes())
data[pq.read_metadata(path).row_group(0).column(1).data_page_offset + 1] ^= 0x10
path.write_bytes(data)

source = pq.ParquetFile(path, page_checksum_verification=True)
rows = sum(map(len, source.iter_batches()))
print(f"the footer has {source.metadata.num_rows} rows, iter_batches gives {rows}")
assert (source.metadata.num_rows, rows) == (300, 0)
try:
    pq.read_table(path)
except pa.ArrowInvalid as error:
    print("read_table:", error)
else:
    raise AssertionError("read_table has not raised")
PYTHON
