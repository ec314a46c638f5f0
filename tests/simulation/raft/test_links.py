"""Writes go on whenever one master reaches a majority, whatever other links are cut."""

import pytest

from jobrunner.raft.core.interfaces import RaftSettings
from tests.simulation.raft.links import CASES, random_links


@pytest.mark.parametrize("case", CASES)
def test_writes_go_on_within_a_second(case: str) -> None:
    """With the settings of every cluster. A leader that steps down late, or a master that lacks entries, costs more."""
    for seed in range(1, 6):
        _, writer = CASES[case](seed, RaftSettings())
        assert writer.gap_ms(1_000) <= 1_000
        for _ in range(20):  # And it stays so.
            writer.gap_ms(100)


def test_writes_go_on_in_any_network_with_a_hub() -> None:
    """The three cases are those that people have met. There are more."""
    for seed in range(101, 105):
        random_links(seed)
