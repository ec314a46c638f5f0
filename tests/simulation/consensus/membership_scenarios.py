"""Directed scenarios with badly timed membership changes."""

from msgspec.structs import replace

from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.roles import Leader
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.node import Node
from tests.simulation.consensus.scenarios import ONE_BY_ONE, leader_of
from tests.simulation.consensus.variants import RAFT, Variant
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults

CHANGING = Faults(loss=0.05, cuts=8, crashes=1)
TAKEN_BACK = replace(ONE_BY_ONE, snapshot_bytes=200, trailing_entries=3)


def play_changes(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Partition leaders in the middle of changes, including right after their election."""
    world = ConsensusWorld(seed, variant, members=4, faults=CHANGING, settings=ONE_BY_ONE)
    rng = world.rng
    for _ in range(200):
        for node in world.awake():
            if isinstance(node.engine.role, Leader) and rng.random() < 0.3:
                world.operator.change_something()
        world.propose_somewhere()
        world.run(rng.randint(1 * MS, rng.choice((5, 40, 150)) * MS))
    world.settle()
    return world


def play_overlapping_changes(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Give two leaders one change each that the other lacks (the four-server example from raft-dev, 2015)."""
    world = ConsensusWorld(seed, variant, members=4, settings=ONE_BY_ONE, faults=Faults())

    def leads(names: set[MemberId]) -> Node | None:
        return next(
            (world.nodes[name] for name in sorted(names) if isinstance(world.nodes[name].engine.role, Leader)), None
        )

    assert world.run(1_000 * MS, lambda: leads(set(world.nodes)) is not None)
    world.run(100 * MS)
    first = leads(set(world.nodes))
    assert first is not None
    learner = world.join()
    others = set(world.nodes) - {first.member, learner.member}
    world.operator.ask(first, AddLearner(Member(learner.member, learner.master_id, "host5:1")))
    world.run(200 * MS)
    world.cut_between({first.member, learner.member}, others)
    world.operator.ask(first, Promote(learner.member))
    assert world.run(2_000 * MS, lambda: leads(others) is not None)
    second = leads(others)
    assert second is not None
    third = world.nodes[world.rng.choice(sorted(others - {second.member}))]
    third.crash(power=True)
    world.operator.ask(second, Remove(first.member))
    world.run(world.rng.randint(5, 40) * MS)
    third.start()
    world.heal()
    world.cut_between({first.member, learner.member, third.member}, others - {third.member})
    world.run(1_000 * MS)
    world.settle()
    return world


def play_reverted_changes(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Partition a leader with an uncommitted change, let the others make progress, then heal the partition."""
    world = ConsensusWorld(seed, variant, members=5, settings=TAKEN_BACK, faults=Faults())
    rng = world.rng
    for _ in range(6):
        world.run(rng.randint(150, 300) * MS)
        leaders = [node for node in world.awake() if isinstance(node.engine.role, Leader)]
        if len(leaders) != 1 or len(leaders[0].engine.voters) < 4:
            continue
        (leader,) = leaders
        others = sorted(set(leader.engine.voters) - {leader.member})
        for _ in range(4):
            world.propose_somewhere()
        world.operator.ask(leader, Remove(rng.choice(others)))
        world.run(rng.randint(0, 3 * MS))
        world.cut_between({leader.member}, set(others))
        world.run(rng.randint(100, 300) * MS)
        world.heal()
    world.settle()
    return world


def play_changes_while_cut_off(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Let a leader remove the followers that it cannot reach, in back-to-back changes."""
    world = ConsensusWorld(seed, variant, members=5, settings=ONE_BY_ONE, faults=Faults())
    rng = world.rng

    for _ in range(4):
        world.run(rng.randint(50, 200) * MS)
        leader = leader_of(world)
        world.run(30 * MS)
        others = sorted(set(leader.engine.voters) - {leader.member})
        if len(others) < 2 or not isinstance(leader.engine.role, Leader):
            continue

        gone = rng.sample(others, rng.randint(2, len(others)))
        world.cut_between({leader.member, *others} - set(gone), set(gone))
        for name in gone[: rng.randint(1, 3)]:
            world.run(rng.randint(0, 2) * MS)
            world.operator.ask(leader, Remove(name))

        world.run(rng.randint(50, 200) * MS)
        world.propose_somewhere()
        world.run(rng.randint(1, 50) * MS)
        world.heal()

    world.settle()
    return world


def play_lost_disks(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Combine a lagging member, a wiped member and a paused member with the full log, in random order."""
    world = ConsensusWorld(seed, variant, members=3, settings=ONE_BY_ONE, faults=Faults())
    rng = world.rng
    world.run(300 * MS)
    for _ in range(20):
        world.propose_somewhere()
        world.run(rng.randint(1, 5) * MS)

    complete, behind, blank = rng.sample(list(world.nodes.values()), 3)
    behind.crash(power=True)
    for _ in range(20):
        world.propose_somewhere()
        world.run(rng.randint(5, 20) * MS)

    events = [behind.start, lambda: world.start_blank(blank)]
    rng.shuffle(events)
    if complete.running and blank.running:
        blank.lose_disk()
        complete.pause()
        for event in events:
            event()
            world.run(rng.randint(0, 400) * MS)
        world.run(500 * MS)
        complete.wake()

    world.settle()
    return world


def play_first_starts(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Bootstrap a group from empty disks, and lose one disk again in the process."""
    world = ConsensusWorld(
        seed, variant, members=3 + 2 * (seed % 2), settings=ONE_BY_ONE, faults=Faults(loss=0.3), blank=True
    )
    rng = world.rng
    unlucky = rng.choice(list(world.nodes.values()))
    world.run(rng.randint(0, 500) * MS)
    unlucky.lose_disk()
    world.at(rng.randint(0, 300 * MS), lambda: world.start_blank(unlucky))
    for _ in range(50):
        world.propose_somewhere()
        world.run(rng.randint(1, 20) * MS)
    world.settle()
    return world
