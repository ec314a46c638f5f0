"""A few hundred randomized simulations of masters, workers and jobs, and one day of a small team's workload.

`cluster/` runs other seeds and the mutation tests.
"""

from collections.abc import Callable

import pytest

from tests.simulation.cluster.team_day import TeamDay
from tests.simulation.consensus.world import ConsensusWorld
from tests.simulation.traces import play_control, play_paxos, play_raft, play_seeds

# tests/simulation uses seeds starting at 1.
FIRST = 2001


@pytest.mark.timeout(1800)  # CPU-bound: 30 seconds, or many minutes on a busy machine.
@pytest.mark.parametrize(
    ("play", "seeds"), [(play_raft, 200), (play_paxos, 30), (play_control, 10)], ids=["raft", "paxos", "control"]
)
@pytest.mark.extended
def test_invariants_hold_under_random_faults(play: Callable[[int], ConsensusWorld], seeds: int) -> None:
    """Despite lost messages, disk failures, crashes and clock jumps, the state stays correct and every job finishes."""
    play_seeds(play, range(FIRST, FIRST + seeds))


def test_simulated_day_of_shared_cluster_keeps_invariants() -> None:
    """Despite lost workers and leaders, every job finishes, shares are respected, and no job waits without a reason."""
    marks = TeamDay(1, jobs=100, workers=1).run()
    assert marks["share checked"] > 100 and marks["leader"] > 10 and marks["worker lost"]
