"""Heavy hitter sampling, and merging a partition in parts."""

from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from jobrunner import CountDistinct, First, Max, Mean, Sum, TopK
from jobrunner.engine.shuffle.files.blocks import BlockReader
from jobrunner.engine.shuffle.files.merge import merge_all
from jobrunner.engine.shuffle.files.runs import BytesRun
from jobrunner.engine.shuffle.kernels.columns import key_columns
from jobrunner.engine.shuffle.kernels.partition import HeavyHitters
from jobrunner.engine.shuffle.map_side.writer import write_partitions
from jobrunner.engine.shuffle.reduce_side.reduce import reduce_partition
from jobrunner.protocol.values import KEYS_MAX, PARTITIONS_MAX, heaviest_partitions
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.notes import empty_tally
from tests.support.inline.block_files import read_partition_bytes
from tests.support.inline.shuffle_pipeline import PLAN, write


def zipf(rows: int, seed: int) -> list[str]:
    rng = Random(seed)
    return [f"w{int(rng.paretovariate(1.0))}" for _ in range(rows)]


def test_small_map_is_counted_exactly() -> None:
    """Sampling a small input would only add error."""
    heavy = HeavyHitters()
    for _ in range(3):
        heavy.add(key_columns(["a", "b", "a", 1]))
    assert [(one.key, one.rows) for one in heavy.heaviest()] == [("'a'", 6), ("1", 3), ("'b'", 3)]


def test_heavy_hitters_are_found_with_approximate_counts() -> None:
    """Otherwise `status` would report the wrong key."""
    heavy, true = HeavyHitters(), Counter[str]()
    for seed in range(4):
        keys = zipf(50_000, seed)
        true.update(keys)
        heavy.add(key_columns(keys))
    found = heavy.heaviest()
    assert len(found) <= KEYS_MAX
    assert [one.key for one in found[:3]] == [repr(key) for key, _ in true.most_common(3)]
    for one, (_, rows) in zip(found[:3], true.most_common(3), strict=True):
        assert abs(one.rows - rows) < rows / 5


def test_periodic_keys_do_not_bias_sample() -> None:
    """A map that yields the same few keys per record is periodic, so a fixed stride could see only one key."""
    for period in (2, 3, 8, 12, 24):
        heavy = HeavyHitters()
        heavy.add(key_columns(list(range(period)) * (100_000 // period)))
        shares = [one.rows / 100_000 for one in heavy.heaviest()]
        assert len(shares) == min(period, KEYS_MAX)
        assert all(abs(share - 1 / period) < 0.5 / period for share in shares), (period, shares)


def test_long_keys_are_truncated_but_stay_distinct() -> None:
    """They are stored in the masters' log for every map, and keys with a common prefix must remain distinct."""
    heavy = HeavyHitters()
    heavy.add(key_columns(["x" * 10_000, "x" * 10_000 + "y"]))
    found = [one.key for one in heavy.heaviest()]
    assert len(set(found)) == 2 and max(map(len, found)) < 100


def test_reported_partition_weights_are_bounded() -> None:
    """Otherwise a million reducers would flood the log."""
    found = heaviest_partitions(list(range(1000)), [1] * 999 + [0])
    assert len(found) == PARTITIONS_MAX
    assert (found[0].partition, found[0].bytes) == (998, 998)


VALUES: dict[Any, Any] = {
    Sum(): lambda n: n % 11, Max(): lambda n: n * 7 % 31, First(): lambda n: n, Mean(): lambda n: n % 13,
    TopK(3): lambda n: n * 5 % 23, CountDistinct(): lambda n: n % 17,
}  # fmt: skip


@pytest.mark.parametrize("reducer", VALUES, ids=lambda reducer: type(reducer).__name__)
def test_partition_reduced_in_parts_matches_whole(reducer: Any, tmp_path: Path) -> None:
    """An intermediate pass of a merge must not change the output's values, order or digests."""
    value = VALUES[reducer]
    maps = [[(f"k{(n * 3 + m) % 40}", value(n + m)) for n in range(200)] for m in range(5)]
    paths = [write(tmp_path, pairs, number=m, combine=reducer)[0] for m, pairs in enumerate(maps)]
    runs = [BytesRun(read_partition_bytes(path, 0), str(path)) for path in paths]
    whole = list(reduce_partition(runs, reducer, PLAN, tmp_path))
    parts = []
    for number, share in enumerate((range(2), range(2, 5))):
        attempt = AttemptId(JobId("j-x"), StageName("reduce"), number, 0)
        for path in (tmp_path / f"{number}.jrb", tmp_path / f"{number}-again.jrb"):
            batches = merge_all([runs[m] for m in share], PLAN, tmp_path, reducer)
            summary = write_partitions(path, [batches], PLAN, attempt, Token(3), 77, empty_tally)
            with BlockReader(path) as file:
                stored = file.description()
                assert (file.index().digest, stored.rows, stored.input_digest) == (summary.digest, summary.rows, 77)
            parts.append((path, summary.digest))
    assert parts[0][1] == parts[1][1] and parts[2][1] == parts[3][1]
    merged = [BytesRun(read_partition_bytes(path, 0), str(path)) for path, _ in (parts[0], parts[2])]
    assert list(reduce_partition(merged, reducer, PLAN, tmp_path)) == whole


def test_heavy_hitter_in_last_rows_is_found() -> None:
    """A stride that is rounded down would reach only the first 512 of 1,000 rows."""
    heavy = HeavyHitters()
    heavy.add(key_columns([*range(600), *["last"] * 400]))
    first = heavy.heaviest()[0]
    assert first.key == "'last'" and abs(first.rows - 400) < 5


def test_long_keys_take_bounded_memory() -> None:
    hitters = HeavyHitters()
    for start in range(0, 400, 100):
        hitters.add(key_columns([str(number).ljust(50_000) for number in range(start, start + 100)]))
    assert sum(keys.bytes for keys in hitters._keys) < 3 << 20
