"""The simulation finds planted bugs: each is a rule of Raft left out, found by its invariant within some seeds.

A simulation that finds nothing may be one that looks at nothing. The bugs are those that real systems had.
"""

import re

import pytest

from tests.simulation.raft.mutation_report import INVARIANTS, PLANTED, PLAYS, Planted, finding
from tests.simulation.raft.plays import Play

SEEDS = 20
UNCHANGED_SEEDS = 8


@pytest.mark.parametrize("play", PLAYS)
def test_the_unchanged_engine_survives_the_same_lives(play: Play) -> None:
    """Otherwise the planted bugs would prove nothing."""
    assert {seed: text for seed in range(1, UNCHANGED_SEEDS + 1) if (text := finding(play, seed))} == {}


@pytest.mark.parametrize("planted", PLANTED.values(), ids=PLANTED.keys())
def test_a_planted_bug_is_found(planted: Planted, monkeypatch: pytest.MonkeyPatch) -> None:
    """By what it breaks first, in the first seed that breaks anything."""
    planted.plant(monkeypatch)
    seeds = range(planted.first, planted.first + SEEDS)
    found = next((text for seed in seeds if (text := finding(planted.play, seed))), "nothing")
    assert found != "nothing"
    assert re.search(planted.says, found), found


@pytest.mark.parametrize("invariant", INVARIANTS)
def test_each_of_the_twelve_invariants_can_fail(invariant: str) -> None:
    """A check that nothing has ever failed may be of nothing: the bug that breaks it is among those above."""
    planted = PLANTED[INVARIANTS[invariant].__name__]
    assert planted.says, f"nobody says how {invariant} fails"
