"""Some hundred random lives of masters, workers and their jobs, and a day of a small team.

tests/simulation plays others, and plants bugs.
"""

from collections.abc import Callable

import pytest

from tests.simulation.cluster.team_day import TeamDay
from tests.simulation.raft.world import RaftWorld
from tests.simulation.traces import play_control, play_raft, play_seeds

FIRST = 2001  # tests/simulation plays the seeds from 1 on.


@pytest.mark.timeout(1800)  # It computes all the time: half a minute, and many on a busy machine.
@pytest.mark.parametrize(("play", "seeds"), [(play_raft, 200), (play_control, 10)], ids=["raft", "control"])
def test_random_faults_break_no_promise(play: Callable[[int], RaftWorld], seeds: int) -> None:
    """Messages are lost, disks fail, processes die and clocks jump: the state stays right, and every job ends."""
    play_seeds(play, range(FIRST, FIRST + seeds))


def test_a_small_team_shares_a_cluster_for_a_day() -> None:
    """Every job ends, shares are kept and nobody waits without a reason, although workers and leaders are lost."""
    marks = TeamDay(1, jobs=100, workers=1).run()
    assert marks["share checked"] > 100 and marks["leader"] > 10 and marks["worker lost"]
