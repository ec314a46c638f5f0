"""The map output writer."""

from pathlib import Path

import pytest

from jobrunner.engine.shuffle.files.blocks import block_path, scan_blocks
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan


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
