#!/usr/bin/env bash
# With a checkpoint, Ray Data skips the rows that an earlier run has written. With SaveMode.OVERWRITE, it first deletes
# the files that hold them. A run that repeats a failed one thus succeeds, and leaves only the rest of the rows.
# Output seen: "append: 300 rows after the failure, 400 at the end" and "overwrite: 300 rows after the failure, 100 at the end".
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages 'ray[data]==2.61.0' pyarrow==27.0.0
# Each file needs a task of its own. Ray packs small Parquet files into one task, even with override_num_blocks.
export RAY_DATA_PARQUET_BIN_PACKING_BYTES=1 RAY_DATA_PARQUET_FOOTER_NUM_ACTORS=1 RAY_USAGE_STATS_ENABLED=0
PYTHONPATH=$here/packages python3 - 2> log <<'PYTHON' || { tail -20 log; exit 1; }
import time
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import ray.data
from ray.data.checkpoint import CheckpointConfig

HERE = Path.cwd()


def count_rows(output):
    return sum(pq.read_metadata(path).num_rows for path in output.glob("*.parquet"))


def run(mode, *, fails):
    output = HERE / mode.value
    checkpoints = HERE / f"{mode.value}-checkpoints"

    def process(row):
        if fails and row["id"] == 399:
            # Fail only when the other three tasks have written their rows and their checkpoints.
            while len(list(output.glob("*.parquet"))) < 3:
                time.sleep(0.5)
            time.sleep(10)
            raise ValueError("a late failure")
        return row

    ray.data.DataContext.get_current().checkpoint_config = CheckpointConfig("id", str(checkpoints))
    with suppress(ray.exceptions.RayTaskError):
        ray.data.read_parquet(str(HERE / "input")).map(process).write_parquet(str(output), mode=mode)
    return count_rows(output)


(HERE / "input").mkdir()
for part in range(4):
    pq.write_table(pa.table({"id": range(100 * part, 100 * part + 100)}), HERE / f"input/{part}.parquet")

ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
for mode, expected in [(ray.data.SaveMode.APPEND, 400), (ray.data.SaveMode.OVERWRITE, 100)]:
    after_failure = run(mode, fails=True)
    at_end = run(mode, fails=False)
    print(f"{mode.value}: {after_failure} rows after the failure, {at_end} at the end")
    assert (after_failure, at_end) == (300, expected)
PYTHON
