"""Randomized Raft simulations: safety after every event under faults, then liveness once the faults stop."""

import os

import pytest

from tests.simulation.traces import play_raft, play_seeds

FIRST = int(os.environ.get("JOBRUNNER_SEED", "1"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "100"))


EXPECTED = (
    "message lost", "message duplicated", "message delayed", "links cut", "links cut one way",
    "single links cut", "single links cut one way", "log copied from a voter", "connection broken",
    "power cut", "power cut between file operations", "process killed", "process stopped", "clock jumped",
    "sync stalled", "sync failed", "disk lost", "snapshot taken", "snapshot installed", "read served",
    "transfer requested", "transfer refused", "learner added", "learner promoted", "member removed", "leader removed",
    "lost member removed", "rejoined with an empty disk", "removed member started",
    "refused: ChangePending", "refused: MemberBehind", "refused: QuorumAtRisk",
)  # fmt: skip
ONCE = "configuration rolled back"  # Rare here. `play_overlapping_changes` triggers it reliably.


@pytest.mark.timeout(300 + 5 * SEEDS)
def test_random_runs_are_safe_and_make_progress() -> None:
    """Finds event orderings that the unit tests miss."""
    marks = play_seeds(play_raft, range(FIRST, FIRST + SEEDS))
    if SEEDS >= 100:
        assert not {what: marks[what] for what in EXPECTED if marks[what] < 5}, "some events were rarely covered"
        assert marks[ONCE], ONCE
