"""Simulated runs of jobs with many stages, whose workers and masters crash when most of the work is done."""

import os
from itertools import product

import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.master.service.validation import STAGES_MAX
from jobrunner.master.state.job_lifecycle import JobPhase
from tests.simulation.cluster.faults import ControlFaults, Load
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS
from tests.support.masters.stage_graphs import SHAPES

SEED = int(os.environ.get("JOBRUNNER_SEED", "1"))
FAULTS = ControlFaults(worker_crashes=4, mass_crashes=2, worker_stops=1, wipes=0.7, crashes=2)

# The submission is one large entry.
CONSENSUS = ConsensusSettings(heartbeat_ms=50, election_ms=250, snapshot_bytes=10_000)


# The checks after each entry are linear in the stages, so the largest job takes minutes. The fuzzer has all shapes
# at that size.
@pytest.mark.ci_cases("stacked_diamonds-30")
@pytest.mark.parametrize(("shape", "stage_count"), [*product(SHAPES, [30, 300]), ("long_chain", STAGES_MAX)])
def test_job_commits_after_late_crashes(shape: str, stage_count: int) -> None:
    load = Load(jobs=(0, 0), users=(0, 0))
    world = ControlWorld(SEED, faults=FAULTS, load=load, members=3, consensus=CONSENSUS)
    world.control.replica.stride = stage_count // 30

    world.play_until_late(shape, stage_count)
    world.play_all(1_000 * MS)
    world.finish(stage_count * 2_000 * MS)

    assert list(world.control.newest.values()) == [JobPhase.COMMITTED_CLEAN]
    assert world.marks["worker disk wiped"] and world.marks["snapshot taken"] and world.control.replica.restores
