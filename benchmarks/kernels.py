"""Microbenchmarks of the shuffle kernels, in nanoseconds per row. Not part of the test suite.

pytest benchmarks/kernels.py --benchmark-columns=min,median
"""

import io
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from jobrunner.engine.functions.keys import decode_keys, encode_keys
from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.planner.build import plan_shuffle
from jobrunner.engine.shuffle.files.merge import merge_batches
from jobrunner.engine.shuffle.files.runs import RowsRun
from jobrunner.engine.shuffle.kernels.columns import make_rows
from jobrunner.engine.shuffle.kernels.fold import fold_rows
from jobrunner.engine.shuffle.kernels.partition import hash_column, partition_of, row_hashes
from jobrunner.engine.shuffle.kernels.sorting import sort_order, sort_rows
from jobrunner.support.settings.structs import Settings

pytest.importorskip("pytest_benchmark")

ROWS = 200_000
WORDS = [f"word{number * 7919 % ROWS}" for number in range(ROWS)]
KEYS = encode_keys(WORDS)
PAIRS = make_rows(KEYS, pa.array(np.ones(ROWS, np.int64)))
LIMITS = plan_shuffle(Settings(), reducers=1, hash_version=1)


def test_encode(benchmark: Any) -> None:
    assert len(benchmark(encode_keys, WORDS)) == ROWS


def test_decode(benchmark: Any) -> None:
    assert benchmark(decode_keys, KEYS) == WORDS


def test_hash(benchmark: Any) -> None:
    assert len(benchmark(hash_column, KEYS)) == ROWS


def test_partition(benchmark: Any) -> None:
    hashes = hash_column(KEYS)
    assert int(benchmark(partition_of, hashes, 8).max()) == 7


def test_digest(benchmark: Any) -> None:
    assert len(benchmark(row_hashes, KEYS, PAIRS.column("value")))


def test_sort(benchmark: Any) -> None:
    assert len(benchmark(sort_order, KEYS)) == ROWS


def test_fold(benchmark: Any) -> None:
    assert len(benchmark(fold_rows, PAIRS, Sum())) == ROWS


def test_merge(benchmark: Any) -> None:
    """Merge eight sorted runs."""
    runs = [RowsRun(PAIRS.slice(start, ROWS // 8), sort_order(KEYS.slice(start, ROWS // 8)), LIMITS)
            for start in range(0, ROWS, ROWS // 8)]  # fmt: skip
    assert sum(map(len, benchmark(lambda: list(merge_batches(runs))))) == ROWS


@pytest.mark.parametrize("compression", [None, "lz4", "zstd"])
def test_write(benchmark: Any, compression: str | None) -> None:
    rows, options = sort_rows(PAIRS), pa.ipc.IpcWriteOptions(compression=compression, use_threads=False)

    def write() -> int:
        file = io.BytesIO()
        with pa.ipc.new_stream(file, rows.schema, options=options) as writer:
            writer.write_batch(rows)
        return len(file.getvalue())

    assert benchmark(write) > ROWS
