"""Simulated runs of jobs whose map output is deleted early, while workers crash, drain and lose their disks."""

from tests.simulation.cluster.mutants import LOW_DISKS, Profile
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS
from tests.simulation.traces import play_seeds, with_seeds

FILE = "cluster/test_long_jobs.py"


def play(seed: int, profile: Profile) -> ControlWorld:
    world = ControlWorld(seed, faults=profile.faults, load=profile.load, cluster=profile.cluster, members=1)
    world.play_all(profile.play_ms * MS)
    world.finish()
    return world


@with_seeds(usual=2, extended=30)
def test_jobs_end_with_the_right_output_on_disks_that_run_low(seeds: range) -> None:
    marks = play_seeds(lambda seed: play(seed, LOW_DISKS), seeds, file=FILE)
    if len(seeds) > 1:
        assert marks["output deleted"] and marks["deleted output recomputed"] and marks["job committed"]
        assert marks["stages overlapped"]
