"""Benchmark of block file compression (lz4, zstd, none): CPU time to write and read a partition, and its size.

    python -m benchmarks.compression [--rows 500000] [--rounds 5]

The `counts` data is sorted words with counts, as in a word count shuffle; `random` is random bytes. Prints the medians
of interleaved rounds as JSON: user and system time in ms, and the block file's size in bytes.
"""

import argparse
import json
import resource
import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.planner.build import plan_shuffle
from jobrunner.engine.shuffle.files.blocks import PartitionFile, read_partition_bytes
from jobrunner.engine.shuffle.files.runs import BytesRun, write_partition
from jobrunner.engine.shuffle.kernels.columns import make_rows, value_column
from jobrunner.engine.shuffle.kernels.sorting import sort_rows
from jobrunner.protocol.values import Weights
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.settings.structs import Settings, ShuffleSection
from jobrunner.support.spec.plan_values import ShufflePlan

ATTEMPT = AttemptId(JobId("j-x"), StageName("map"), 0, 0)


def plan(compression: Any) -> ShufflePlan:
    settings = Settings(shuffle=ShuffleSection(compression=compression))
    return plan_shuffle(settings, reducers=1, hash_version=1)


def data(name: str, rows: int) -> Any:
    chance = np.random.default_rng(1)
    if name == "counts":
        keys = encode_keys([f"word{number:x}" for number in chance.integers(0, 10 * rows, rows).tolist()])
        return sort_rows(make_rows(keys, pa.array(np.minimum(chance.zipf(1.5, rows), 1_000_000).astype(np.int64))))
    keys = encode_keys([chance.bytes(10) for _ in range(rows)])
    return sort_rows(make_rows(keys, value_column([chance.bytes(90) for _ in range(rows)])))


def cpu_ms() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return (used.ru_utime + used.ru_stime) * 1000


def measure(rows: Any, compression: str, path: Path) -> tuple[float, float, int]:
    before = cpu_ms()
    with PartitionFile(path.with_suffix(".tmp")) as file:
        write_partition(file, [rows], plan(compression))
        size = file.publish(path, attempt=ATTEMPT, token=Token(1), digest=0, weights=Weights())
    written = cpu_ms()
    count = sum(len(batch) for batch in BytesRun(read_partition_bytes(path, 0), str(path)).batches())
    assert count == len(rows)
    return written - before, cpu_ms() - written, size


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--rows", type=int, default=500_000)
    words.add_argument("--rounds", type=int, default=5)
    asked = words.parse_args()
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="compression-") as directory:
        for name in ("counts", "random"):
            rows = data(name, asked.rows)
            taken: dict[str, list[tuple[float, float, int]]] = {"none": [], "lz4": [], "zstd": []}
            for _ in range(asked.rounds):
                for compression, each in taken.items():
                    each.append(measure(rows, compression, Path(directory, "block.jrb")))
            found[name] = {
                compression: {
                    "write_ms": round(statistics.median(one[0] for one in each), 1),
                    "read_ms": round(statistics.median(one[1] for one in each), 1),
                    "bytes": each[0][2],
                }
                for compression, each in taken.items()
            }
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
