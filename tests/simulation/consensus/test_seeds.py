"""Randomized simulations: safety after every event under faults, then liveness once the faults stop."""

from collections import Counter

import pytest

from tests.simulation.consensus.mutation_report import PAXOS_PLAYS
from tests.simulation.consensus.scenarios import Play
from tests.simulation.consensus.variants import draw_paxos
from tests.simulation.traces import play_paxos, play_raft, play_seeds, with_seeds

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


@with_seeds(usual=40, extended=100)
def test_raft_runs_are_safe_and_make_progress(seeds: range) -> None:
    """Finds event orderings that the unit tests miss."""
    marks = play_seeds(play_raft, seeds)
    if len(seeds) >= 100:
        assert not {what: marks[what] for what in EXPECTED if marks[what] < 5}, "some events were rarely covered"
        assert marks[ONCE], ONCE


EXPECTED_OF_PAXOS = (
    "committed without a majority", "ballot taken without an election", "takeover requested",
    "preferred leader took over", "elected during a change", "entries replaced by a copy", "voters changed by a copy",
    "snapshot copied from a voter",
)  # fmt: skip


@with_seeds(usual=40, extended=100)
def test_paxos_runs_are_safe_and_make_progress(seeds: range) -> None:
    """Half of the seeds use flexible quorums."""
    marks = play_seeds(play_paxos, seeds)
    if len(seeds) >= 100:
        assert not [what for what in (*EXPECTED, *EXPECTED_OF_PAXOS) if not marks[what]], "some events were not covered"


# What a scenario exists to bring about.
PURPOSES = {
    "play_links": ("writes with a hub",),
    "play_changing_links": ("writes with a hub", "voters changed by a copy"),
    "play_adoptions": ("log copied from a voter", "snapshot copied from a voter"),
    "play_ballots": ("elected during a change", "ballot taken without an election"),
    "play_lossy_leaders": ("entries replaced by a copy",),
    "play_split_removal": ("configuration rolled back",),
    "play_stale_candidate": ("voters changed by a copy",),
    "play_lost_disks": ("rejoined with an empty disk",),
    "play_handover": ("takeover requested", "preferred leader took over"),
}


@with_seeds(usual=1, extended=4, divisor=25)
@pytest.mark.parametrize("play", PAXOS_PLAYS)
def test_paxos_passes_directed_scenarios(play: Play, seeds: range) -> None:
    """Raft's turn is in test_mutants.py."""
    marks: Counter[str] = Counter()
    for seed in seeds:
        print(f"seed {seed}: {draw_paxos(seed)}")  # Shown on a failure.
        marks += play(seed, draw_paxos(seed)).marks

    # A few other seeds might not cover everything.
    if len(seeds) >= 4 and seeds.start == 1:
        assert not [what for what in PURPOSES.get(play.__name__, ()) if not marks[what]]
