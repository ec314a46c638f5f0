"""A new or returning member must catch up under a continuous write load."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.membership import AddLearner
from jobrunner.consensus.core.messages import Member
from tests.simulation.consensus.node import Node
from tests.simulation.consensus.scenarios import ONE_BY_ONE, leader_of
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults

# Transferring a snapshot takes longer than the snapshot interval.
SETTINGS = replace(ONE_BY_ONE, inflight_max=8, snapshot_bytes=2_000, snapshot_chunk_bytes=2, trailing_entries=0)


@pytest.mark.parametrize("padding", [0, 5_000], ids=["slow", "large"])
def test_new_member_catches_up_despite_frequent_snapshots(padding: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the entries after a snapshot are compacted before it arrives, the leader sends snapshots forever.

    With a large state, more than ten snapshots can be taken during one transfer.
    """
    settings = SETTINGS
    if padding:
        settings = replace(SETTINGS, snapshot_bytes=40, snapshot_chunk_bytes=64, segment_bytes_max=100)
        snapshot, restore = Node.snapshot, Node.restore
        monkeypatch.setattr(Node, "snapshot", lambda node: snapshot(node) + bytes(padding))
        monkeypatch.setattr(Node, "restore", lambda node, data: restore(node, data[:-padding]))
    world = ConsensusWorld(1, members=3, faults=Faults(), settings=settings)
    assert world.run(1_000 * MS, lambda: any(node.leading_epoch for node in world.nodes.values()))
    leader = leader_of(world)

    def write() -> None:
        world.propose_somewhere()
        world.at(1 * MS, write)

    write()
    world.run(500 * MS)
    assert leader.engine.snapshot is not None
    learner = world.join()
    world.operator.ask(leader, AddLearner(Member(learner.member, learner.master_id, "host4:1")))

    def has_caught_up() -> bool:
        return learner.engine.log.last_index >= leader.engine.commit_index - 5 > 0

    assert world.run(5_000 * MS, has_caught_up), "the learner did not catch up"
