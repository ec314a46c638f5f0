"""Mutation tests: each mutant omits one rule, and the simulation must detect it within a few seeds.

This shows that the invariant checks are effective. Many mutants reproduce bugs from real systems.
"""

import re

import pytest

from tests.simulation.consensus.mutation_report import INVARIANTS, MUTANTS, PLAYS, Mutant, finding
from tests.simulation.consensus.scenarios import Play

SEEDS = 20
UNCHANGED_SEEDS = 8
DISTINCT_RUNS = {(one.play, one.first, id(one.variant)): one for one in MUTANTS.values()}.values()


@pytest.mark.extended
@pytest.mark.parametrize("play", PLAYS)
def test_unmodified_engine_passes_mutant_scenarios(play: Play) -> None:
    assert {seed: text for seed in range(1, UNCHANGED_SEEDS + 1) if (text := finding(play, seed))} == {}


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=MUTANTS.keys())
def test_mutant_is_detected(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first violation in the first failing seed must be the expected one."""
    mutant.install(monkeypatch)
    seeds = range(mutant.first, mutant.first + SEEDS)
    found = next((text for seed in seeds if (text := finding(mutant.play, seed, mutant.variant))), "nothing")
    assert found != "nothing"
    assert re.search(mutant.pattern, found), found


@pytest.mark.parametrize("mutant", DISTINCT_RUNS, ids=lambda one: one.install.__name__)
@pytest.mark.extended
def test_unmodified_engine_passes_the_seed_that_detects_a_mutant(mutant: Mutant) -> None:
    """Otherwise detecting the mutant would prove nothing."""
    assert finding(mutant.play, mutant.first, mutant.variant) is None


@pytest.mark.parametrize("invariant", INVARIANTS)
def test_each_invariant_is_violated_by_some_mutant(invariant: str) -> None:
    """A check that has never failed may be vacuous."""
    mutant = MUTANTS[INVARIANTS[invariant].__name__]
    assert mutant.pattern, f"no expected failure for {invariant}"
