"""The simulation finds planted bugs: each is a rule of the control plane left out, found within some tens of seeds.

A simulation that finds nothing may be one that looks at nothing.
"""

import logging
import re
from collections.abc import Iterator

import pytest

from jobrunner.ids import MemberId
from tests.simulation.cluster.faults import ControlFaults
from tests.simulation.cluster.lock_mutants import PLANTED_LOCKS
from tests.simulation.cluster.mutants import PLANTED, Planted, finding
from tests.simulation.cluster.world import ControlWorld

SEEDS = 30
ALL = {**PLANTED, **PLANTED_LOCKS}


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("planted", ALL.values(), ids=ALL.keys())
def test_the_unchanged_system_survives_the_seed_that_finds_the_bug(planted: Planted) -> None:
    """Otherwise the planted bugs would prove nothing."""
    assert finding(planted.first, planted.profile) is None


@pytest.mark.parametrize("planted", ALL.values(), ids=ALL.keys())
def test_a_planted_bug_is_found(planted: Planted, monkeypatch: pytest.MonkeyPatch) -> None:
    """By what the run then breaks, in the first seed that breaks anything; `first` is one that is known to."""
    planted.plant(monkeypatch)
    found = next(
        (text for seed in range(planted.first, planted.first + SEEDS) if (text := finding(seed, planted.profile))),
        "nothing",
    )
    assert re.search(planted.says, found), found
    assert found != "nothing"


def test_a_master_whose_state_is_altered_is_named_by_the_others_and_stops() -> None:
    """Memory fails on one machine: nobody's promise may break before its master is out."""
    world = ControlWorld(3, faults=ControlFaults(), members=3)
    world.control.comparing = False  # What the simulation would see at once the masters are to see by themselves.

    def alter() -> None:
        world.nodes["m2"].state.ended_counts["altered"] = 1

    world.at(800_000, alter)
    world.play_all(1_500_000)
    world.run(1_000_000)
    assert list(world.stopped) == [MemberId("m2")]
    assert "must not run on this directory again" in world.stopped[MemberId("m2")]
    world.nodes["m2"].start()
    world.run(100_000)
    assert not world.nodes["m2"].running, "it stops again when it reads why"
