"""The key hash and row digest: stable across versions and processes, and evenly distributed."""

import math
import os
import pickle
import subprocess
import sys

import numpy as np
import pyarrow as pa
import pytest

from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.functions.reducers import Mean, Sum
from jobrunner.engine.shuffle.files.blocks import ROWS_VERSION
from jobrunner.engine.shuffle.kernels.partition import OutputDigest, hash_column, partition_of, row_hashes

KEYS = ["", "a", "hello world", "x" * 300, None, True, -1, 1 << 70, 1.5, b"\x00", ("a", 1)]
GOLDEN = [
    "0xf25a20620b72c4e2",
    "0xf74efd80afd2d126",
    "0xb4224f941cebd5dc",
    "0xae1ed476271fce55",
    "0x6b473cf5f3372322",
    "0xa2888ec05e9a148e",
    "0xe9d6ef65fa3d1b42",
    "0xc8bb39790d781ff9",
    "0xf32cdef28f5851aa",
    "0x731eaf90356021d2",
    "0x99832a99b5fbb2ee",
]

GOLDEN_DIGEST = "0x107a9476f6889001"

PROGRAM = f"""
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.shuffle.kernels.partition import hash_column
print(hash_column(encode_keys({KEYS!r})).tolist())
"""


def test_hash_matches_pinned_values() -> None:
    """Otherwise a map rerun by another version would send a key to a different reducer."""
    assert ROWS_VERSION == 4
    assert [hex(value) for value in hash_column(encode_keys(KEYS)).tolist()] == GOLDEN


@pytest.mark.long
def test_hash_is_independent_of_python_hash_seed() -> None:
    """Python's hash() differs between processes, which would send a key to two reducers."""
    responses = {
        subprocess.run(
            [sys.executable, "-c", PROGRAM], env={**os.environ, "PYTHONHASHSEED": seed}, capture_output=True, check=True
        ).stdout
        for seed in ("1", "2")
    }
    assert len(responses) == 1


def test_hash_is_independent_of_row_position() -> None:
    column = encode_keys(KEYS * 3)
    assert hash_column(column.slice(11, 11)).tolist() == hash_column(encode_keys(KEYS)).tolist()
    assert hash_column(column.cast(pa.large_binary())).tolist() == hash_column(column).tolist()


def test_hash_is_independent_of_column_length():
    keys = encode_keys(KEYS)
    assert hash_column(pa.concat_arrays([keys] * 4_000)).tolist() == hash_column(keys).tolist() * 4_000


def test_hash_is_independent_of_other_rows() -> None:
    """The shortest row of a batch selects the code path. If the paths disagreed, a key would reach two reducers."""
    column = pa.array([b"x" * length for length in (0, 1, 7, 8, 9, 16, 255, 256, 257)])
    alone = [hash_column(column.slice(row, 1)).item() for row in range(len(column))]
    assert hash_column(column).tolist() == alone


def test_keys_are_spread_evenly_over_reducers() -> None:
    counts = np.bincount(partition_of(hash_column(encode_keys([f"user-{i}" for i in range(10_000)])), 7))
    assert len(counts) == 7
    assert counts.min() > 1200


def rows_digest(keys: pa.Array, values: pa.Array) -> int:
    digest = OutputDigest()
    digest.add(0, row_hashes(keys, values))
    return digest.value


def test_digest_depends_on_content_but_not_order() -> None:
    """A rerun map may write its rows in a different order, but not different rows."""
    keys, values = encode_keys(["a", "b"]), pa.array([1, 2])
    swapped = rows_digest(encode_keys(["b", "a"]), pa.array([2, 1]))
    assert rows_digest(keys, values) == swapped
    others = [(["a", "b"], [2, 1]), (["a", "c"], [1, 2]), (["a", "b"], [1.0, 2.0])]
    assert swapped not in [rows_digest(encode_keys(ks), pa.array(vs)) for ks, vs in others]


def test_all_nans_have_same_digest() -> None:
    """The sign of NaN + NaN differs between new and warmed-up processes, so reruns would seem nondeterministic."""
    keys = encode_keys(["a", "b"])
    digests = {rows_digest(keys, pa.array([1.0, nan])) for nan in (math.nan, -math.nan)}
    totals = [pickle.dumps(reducer.merge(*map(reducer.start, nans)))
              for reducer in (Sum(), Mean()) for nans in ((math.nan, -math.nan), (-math.nan, math.nan))]  # fmt: skip
    assert len(digests) == 1 and len(set(totals)) == 2


def test_digest_is_independent_of_batching() -> None:
    """Fixed-width and variable-width batches use different code paths, which must agree."""
    texts = ["", "a", "abcdefg", "abcdefgh", "abcdefgi", "x" * 99, "x" * 98 + "y", "x" * 300, "y" + "x" * 299]
    keys, values = encode_keys(texts), encode_keys(texts[::-1])
    whole = rows_digest(keys, values)
    for size in (1, 2, 3):
        chunks = [(keys.slice(at, size), values.slice(at, size)) for at in range(0, len(texts), size)]
        assert sum(rows_digest(*chunk) for chunk in chunks) % 2**64 == whole


@pytest.mark.parametrize("length", [1, 7, 8, 9, 16, 99, 256, 300])
def test_digest_covers_every_byte(length: int) -> None:
    """An uncovered byte could differ between runs undetected."""
    row = bytes(range(length % 251)) + bytes(length - length % 251)
    changed = [row] + [row[:at] + bytes([row[at] ^ bit]) + row[at + 1 :] for at in range(length) for bit in (1, 128)]
    zeros = pa.array(np.zeros(1, np.int64))
    digests = {rows_digest(pa.array([one], pa.binary()), zeros) for one in [*changed, row + b"\x00", row[:-1]]}
    assert len(digests) == len(changed) + 2


def test_digest_matches_pinned_values() -> None:
    """Otherwise a map rerun by another version would be reported as nondeterministic."""
    assert hex(rows_digest(encode_keys(KEYS), pa.array(np.arange(len(KEYS))))) == GOLDEN_DIGEST
