"""Writes must continue under any partial partition in which one master reaches an election quorum."""

from dataclasses import replace

import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from tests.simulation.consensus.links import CASES, QUICK, begin, must_write, play_links
from tests.simulation.consensus.variants import FLEXIBLE, PAXOS, RAFT, TWO_OF_FIVE, Variant
from tests.simulation.consensus.world import MS

VARIANTS = {"raft": RAFT, "paxos": PAXOS, "two of five": TWO_OF_FIVE}


@pytest.mark.ci_cases("quorum loss-raft", "constrained election-paxos", "chained links-raft")
@pytest.mark.parametrize("variant", VARIANTS.values(), ids=VARIANTS.keys())
@pytest.mark.parametrize("case", CASES)
def test_writes_resume_within_one_second(case: str, variant: Variant) -> None:
    """Uses the default settings. A late step-down or a master with missing entries would take longer."""
    for seed in range(1, 6):
        _, writer = CASES[case](seed, ConsensusSettings(), variant)
        assert writer.gap_ms(1_000) <= 1_000
        # Writes must keep succeeding.
        for _ in range(20):
            writer.gap_ms(100)


def test_writes_resume_in_any_network_with_hub() -> None:
    """The three named cases are those seen in practice; this covers random topologies. See also test_seeds.py."""
    for seed in range(101, 105):
        play_links(seed)


@pytest.mark.ci_cases("2-4", "3-6")
@pytest.mark.parametrize(("commit_quorum", "voters"), FLEXIBLE)
def test_leader_keeps_writing_with_only_a_commit_quorum(commit_quorum: int, voters: int) -> None:
    """The other side may be a majority, but it is no election quorum, and it must not disrupt when it returns."""
    variant = replace(PAXOS, commit_quorum=commit_quorum)
    world, writer, leader, others = begin(1, variant, voters, QUICK)
    epoch, far = leader.leading_epoch, {node.member for node in others[commit_quorum - 1 :]}
    world.cut_between(set(world.nodes) - far, far)
    assert must_write(world) and world.marks["writes without a hub"]
    for _ in range(15):
        writer.gap_ms(QUICK.heartbeat_ms)
        world.run(2 * QUICK.heartbeat_ms * MS)
    world.settle()
    assert leader.leading_epoch == epoch
