"""Mutation tests: the simulation must detect each control plane mutant within a few dozen seeds.

They show that the simulation's checks are not vacuous.
"""

import logging
import re
from collections.abc import Iterator

import pytest

from jobrunner.support.ids import MemberId
from tests.simulation.cluster.faults import ControlFaults
from tests.simulation.cluster.lock_mutants import LOCK_MUTANTS
from tests.simulation.cluster.mutants import MUTANTS, Mutant, finding
from tests.simulation.cluster.world import ControlWorld

SEEDS = 30
ALL = {**MUTANTS, **LOCK_MUTANTS}


def control_runs() -> Iterator[object]:
    """Yield a mutant for each run, marked as extended unless an unrelated fault could pass for a detection."""
    by_run: dict[tuple[int, int], list[Mutant]] = {}
    for mutant in ALL.values():
        by_run.setdefault((id(mutant.profile), mutant.first), []).append(mutant)
    for mutants in by_run.values():
        if any(not mutant.expected or "unfinished" in mutant.expected for mutant in mutants):
            yield mutants[0]
        else:
            yield pytest.param(mutants[0], marks=pytest.mark.extended)


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("mutant", list(control_runs()), ids=lambda mutant: mutant.apply.__name__)
@pytest.mark.ci_cases("dead_client_stays_queued", "state_depends_on_the_process")
def test_unmutated_system_passes_detecting_seed(mutant: Mutant) -> None:
    """Otherwise detecting the mutant would prove nothing."""
    assert finding(mutant.first, mutant.profile) is None


@pytest.mark.parametrize("mutant", ALL.values(), ids=ALL.keys())
@pytest.mark.ci_cases(
    "dead_client_stays_queued",
    "state_depends_on_the_process",
)
def test_mutant_is_detected(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first failing seed must fail in the expected way. `first` is a seed known to fail."""
    mutant.apply(monkeypatch)
    found = next(
        (text for seed in range(mutant.first, mutant.first + SEEDS) if (text := finding(seed, mutant.profile))),
        "nothing",
    )
    assert re.search(mutant.expected, found), found
    assert found != "nothing"


def test_every_mutant_can_be_applied() -> None:
    """CI simulates only a few mutants, but must notice if a function that another one patches is renamed."""
    for mutant in ALL.values():
        with pytest.MonkeyPatch.context() as patch:
            mutant.apply(patch)


def test_corrupted_master_is_detected_and_stops() -> None:
    """After a memory fault on one master, no guarantee may be violated before it stops."""
    world = ControlWorld(3, faults=ControlFaults(), members=3)
    # The masters must detect the divergence themselves.
    world.control.comparing = False

    def alter() -> None:
        world.nodes["m2"].state.ended_counts["altered"] = 1

    world.at(800_000, alter)
    world.play_all(1_500_000)
    world.run(1_000_000)
    assert list(world.stopped) == [MemberId("m2")]
    world.nodes["m2"].start()
    world.run(100_000)
    assert not world.nodes["m2"].running, "a diverged master must stop again after a restart"
