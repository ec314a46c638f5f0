"""The map output writer."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from jobrunner import Count, Sum
from jobrunner.engine.shuffle.files.blocks import block_path, scan_blocks
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from tests.support.inline.shuffle_pipeline import collect, run


class FailingPartitioner:
    def __call__(self, key: int, reducers: int) -> int:
        return key % reducers

    def close(self) -> None:
        raise ValueError("in close")


def test_partitioner_that_fails_in_close_leaves_no_block_to_offer(tmp_path: Path) -> None:
    """A restarted worker would offer the block, and the masters would finish the task with it."""
    attempt = AttemptId(JobId("j-x"), StageName("map"), 0, 0)
    path = block_path(tmp_path, attempt, Token(1))
    plan = ShufflePlan(reducers=2, compression="none")
    writer = MapOutputWriter(tmp_path, path, attempt, Token(1), 2, plan, partition_fn=FailingPartitioner())
    writer.add([(1, 1), (2, 2)])
    with pytest.raises(ValueError, match="in close"):
        writer.finish()
    assert scan_blocks(tmp_path) == []


def add_up(key: object, values: Iterator[int]) -> Iterator[tuple[object, int]]:
    yield key, sum(values)


@pytest.mark.parametrize("reducer", [Count(), Sum(), add_up])
def test_counts_add_up_across_buffers_with_other_kinds_of_keys(
    reducer: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("buffer.ROWS_MAX", "buffer.CHUNK"):
        monkeypatch.setattr(f"jobrunner.engine.shuffle.map_side.{name}", 20)
    keys = ["a", "b"] * 300 + [7] * 100 + [b"a"] * 100 + [0.5] * 100 + ["a"] * 100
    [pairs], _ = run([[(key, 1) for key in keys]], 1, reducer, reducer)
    assert dict(pairs) == Counter(keys)


def test_combine_function_takes_the_pairs_of_a_table() -> None:
    table = pa.table({"key": pa.array([b"a", b"b", b"a"], pa.large_binary()), "value": [1, 2, 3]})
    [pairs], _ = run([table], 1, collect, add_up, table=True)
    assert pairs == [(b"a", [4]), (b"b", [2])]


def test_strings_of_a_group_that_exceeds_the_buffer_are_sorted() -> None:
    values = [str(number * 37 % 1_000) for number in range(1_000)]
    [pairs], _ = run([[("k", value) for value in values]], 1, collect, sort_values=True)
    assert pairs == [("k", sorted(values))]
