"""The protocol and the quorums of a simulated group.

Quorum sizes are derived here from their definitions, without the engine's `quorums.py`, so that the invariants can
detect its mistakes.
"""

from dataclasses import dataclass
from random import Random

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.raft.engine import RaftEngine

FLEXIBLE = ((2, 4), (2, 5), (2, 6), (2, 7), (3, 6), (3, 7))  # (commit quorum, voters)


@dataclass(frozen=True)
class Variant:
    protocol: type[Engine]
    commit_quorum: int = 0  # 0 means a majority.
    voters: int = 0  # The initial number. If 0, the scenario chooses.
    preferred_leaders: tuple[int, ...] = ()

    def commit_size(self, voters: int) -> int:
        majority = voters // 2 + 1
        return self.commit_quorum if 0 < self.commit_quorum < majority else majority

    def election_size(self, voters: int, before: int = 0) -> int:
        """Return the fewest voters that overlap every commit quorum and every other election quorum.

        During a change from `before` voters, they must also overlap the commit quorums of those.
        """
        size = voters // 2 + 1
        while any(max(count, voters) - size >= self.commit_size(count) for count in (voters, before or voters)):
            size += 1
        return size


RAFT = Variant(RaftEngine)
PAXOS = Variant(PaxosEngine)
TWO_OF_FOUR = Variant(PaxosEngine, commit_quorum=2, voters=4)
TWO_OF_FIVE = Variant(PaxosEngine, commit_quorum=2, voters=5)


def draw_paxos(seed: int) -> Variant:
    """Return majorities for even seeds and each flexible quorum in turn for odd ones, often with preferred leaders."""
    rng = Random(f"variant {seed}")
    commit_quorum, voters = FLEXIBLE[seed // 2 % len(FLEXIBLE)] if seed % 2 else (0, 0)
    # The last id belongs to a later member.
    preferred = rng.sample(range(1, (voters or 3) + 2), rng.choice((0, 1, 2)))
    return Variant(PaxosEngine, commit_quorum, voters, tuple(preferred))
