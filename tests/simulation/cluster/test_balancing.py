"""Simulated runs of jobs whose partitions are coalesced or split, while workers crash and lose their disks."""

from collections import Counter

from tests.simulation.cluster.mutants import BALANCED
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS

SEEDS = range(1, 2)
RARE = ("partitions coalesced", "join split", "parent of a balanced stage rerun")


def test_each_block_is_read_exactly_once_through_losses() -> None:
    """Three masters must also choose the same slices, and restore them from snapshots."""
    marks = Counter[str]()
    for seed in SEEDS:
        world = ControlWorld(seed, faults=BALANCED.faults, load=BALANCED.load, cluster=BALANCED.cluster, members=3)
        world.play_all(BALANCED.play_ms * MS)
        world.finish()
        marks += world.marks
    assert not [what for what in RARE if not marks[what]]
