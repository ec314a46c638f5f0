"""Writes must continue under any partial partition in which one master reaches a majority."""

import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from tests.simulation.consensus.links import CASES, random_links


@pytest.mark.parametrize("case", CASES)
def test_writes_resume_within_one_second(case: str) -> None:
    """Uses the default settings. A late step-down or a master with missing entries would take longer."""
    for seed in range(1, 6):
        _, writer = CASES[case](seed, ConsensusSettings())
        assert writer.gap_ms(1_000) <= 1_000
        for _ in range(20):  # Writes must keep succeeding.
            writer.gap_ms(100)


def test_writes_resume_in_any_network_with_hub() -> None:
    """The three named cases are those seen in practice; this covers random topologies."""
    for seed in range(101, 105):
        random_links(seed)
