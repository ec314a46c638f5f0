#!/usr/bin/env bash
# A Zstandard file may consist of several frames, as after `cat a.zst b.zst`. Daft reads only the first frame of such a
# CSV file, without an error or a warning. It reads all members of a gzip file, and pyarrow reads both files in full.
# Output seen: "gzip: Daft [1, 2], pyarrow [1, 2]" and "zstd: Daft [1], pyarrow [1, 2]".
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages daft==0.7.26 pyarrow==25.0.1
DO_NOT_TRACK=1 PYTHONPATH=packages python3 - <<'PYTHON'
from pathlib import Path

import daft
import pyarrow as pa
import pyarrow.csv

for codec, name, expected in [("gzip", "a.csv.gz", [1, 2]), ("zstd", "a.csv.zst", [1])]:
    frames = [pa.compress(text, codec, asbytes=True) for text in (b"n\n1\n", b"2\n")]
    Path(name).write_bytes(b"".join(frames))
    by_daft = daft.read_csv(name).to_pydict()["n"]
    by_arrow = pyarrow.csv.read_csv(name)["n"].to_pylist()
    print(f"{codec}: Daft {by_daft}, pyarrow {by_arrow}")
    assert (by_daft, by_arrow) == (expected, [1, 2])
PYTHON
