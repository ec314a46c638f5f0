"""Many small blocks: their size, and writing, spilling and merging them in bulk."""

import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from jobrunner.engine.functions.reducers import Mean, Sum
from jobrunner.engine.shuffle.files.merge import merge_all
from jobrunner.engine.shuffle.files.runs import BytesRun, FileRun, JoinedRun, StoredRun, join_small_runs
from jobrunner.engine.shuffle.map_side.writer import BlockSummary, MapOutputWriter
from jobrunner.engine.shuffle.reduce_side.reduce import pairs_of
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from tests.support.inline.block_files import read_index, read_partition_bytes

PLAN = ShufflePlan(reducers=1, compression="none")


def write(path: Path, pairs: list[Any], reducers: int, combine: Any = None, **limits: Any) -> BlockSummary:
    """Write the pairs, whose keys are integers. A key's partition is its remainder."""
    attempt = AttemptId(JobId("j-x"), StageName("map"), 0, 0)
    plan = msgspec.structs.replace(PLAN, **limits)
    writer = MapOutputWriter(path.parent, path, attempt, Token(1), reducers, plan, combine, lambda key, n: key % n)
    writer.add(pairs)
    return writer.finish()


def pairs_in(path: Path, partition: int) -> list[Any]:
    run = BytesRun(read_partition_bytes(path, partition), "")
    return [pair for rows in run.batches() for pair in pairs_of(rows)]


def test_block_has_at_most_32_bytes_of_framing(tmp_path: Path) -> None:
    pairs = [(key, key) for key in range(1_000)]
    whole = write(tmp_path / "whole.jrb", pairs, 50)
    divided = write(tmp_path / "divided.jrb", pairs, 1_000)
    sparse = write(tmp_path / "sparse.jrb", pairs, 2_000)
    assert divided.bytes - whole.bytes <= 950 * 32
    assert sparse.bytes - divided.bytes == 1_000 * 12, "an empty block is only its index entry"


@pytest.mark.parametrize("combine", [None, Sum(), Mean()], ids=repr)
def test_blocks_and_digest_do_not_depend_on_spills_or_batches(tmp_path: Path, combine: Any) -> None:
    """Partition 7 is too large to be merged together with others, and the first and the last ones are empty."""
    rng = random.Random(1)
    keys = [100 * rng.randrange(3_000) + rng.choice([7, rng.randrange(3, 90)]) for _ in range(6_000)]
    pairs = list(zip(keys, range(6_000), strict=True))
    held = write(tmp_path / "held.jrb", pairs, 100, combine)
    spilled = write(
        tmp_path / "spilled.jrb", pairs, 100, combine, buffer_bytes_max=65_536, batch_rows_max=100, compression="lz4"
    )
    assert (held.spills, spilled.digest, spilled.rows) == (0, held.digest, held.rows)
    assert spilled.spills > 1
    ordered = sorted(pairs, key=lambda pair: pair[0])
    for partition in range(100):
        found = pairs_in(tmp_path / "spilled.jrb", partition)
        assert found == pairs_in(tmp_path / "held.jrb", partition)
        if combine is None:
            assert found == [pair for pair in ordered if pair[0] % 100 == partition]


def test_small_runs_are_joined_and_keep_the_order_of_values(tmp_path: Path) -> None:
    """Map 20 is large, the values change their type, and some keys have an original."""
    maps: list[list[Any]] = [[(key, number) for key in (3, 1, 2, 1)] for number in range(40)]
    maps[5] = [(1, "text"), (2, "more")]
    maps[6] = [(True, 0.5)]
    maps[7] = []
    maps[20] = [(key % 5, -key) for key in range(500)]
    runs: list[StoredRun] = []
    for number, pairs in enumerate(maps):
        path = tmp_path / f"{number}.jrb"
        write(path, pairs, 1)
        index = read_index(path)
        runs.append(BytesRun(read_partition_bytes(path, 0), ""))
        if number % 2:
            runs[-1] = FileRun(path, index.offsets[0], index.lengths[0])
    plan = msgspec.structs.replace(PLAN, buffer_bytes_max=1 << 20)
    joined = join_small_runs(runs, plan)
    assert [type(run) for run in joined] == [JoinedRun, BytesRun, JoinedRun]
    merged = [pair for rows in merge_all(joined, plan, tmp_path) for pair in pairs_of(rows)]
    assert repr(merged) == repr(sorted((pair for pairs in maps for pair in pairs), key=lambda pair: pair[0]))


def test_joined_runs_fit_into_the_buffer(tmp_path: Path) -> None:
    write(tmp_path / "0.jrb", [(1, 1)], 1)
    run = BytesRun(read_partition_bytes(tmp_path / "0.jrb", 0), "")
    plan = msgspec.structs.replace(PLAN, buffer_bytes_max=65_536)
    joined = join_small_runs([run] * 5_000, plan)
    assert 1 < len(joined) < 20
    assert max(run.peak_bytes for run in joined) <= plan.buffer_bytes // 2
