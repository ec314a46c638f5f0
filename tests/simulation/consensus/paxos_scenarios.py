"""Directed scenarios for Paxos: competing ballots, adoption, flexible quorums and the handover to preferred leaders."""

from dataclasses import replace

from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.paxos.ballot_election import HANDOVER_TIMEOUTS
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.history import Broken
from tests.simulation.consensus.links import COMPACTING, QUICK, Writer, star
from tests.simulation.consensus.scenarios import ONE_BY_ONE, leader_of
from tests.simulation.consensus.variants import Variant
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults

COMPETING = Faults(
    loss=0.05, duplicates=0.1, late=0.1, delay_us=(50, 5 * MS), crashes=6, cuts=4, changes=20, ballots=15, lose_all=True
)


def play_ballots(seed: int, variant: Variant) -> ConsensusWorld:
    """Let any member prepare at any time, often with the same ballot as another, while the membership changes."""
    world = ConsensusWorld(seed, variant, members=3 + seed % 3, faults=COMPETING)
    world.play(2_000 * MS)
    world.settle()
    return world


def play_adoptions(seed: int, variant: Variant) -> ConsensusWorld:
    """Let a member fall behind the others' snapshots, make it the only hub, and sometimes crash it as it adopts."""
    world = ConsensusWorld(seed, variant, members=5, faults=Faults(duplicates=0.1), settings=COMPACTING)
    writer, rng, names, election_ms = Writer(world), world.rng, set(world.nodes), COMPACTING.election_ms

    for _ in range(3):
        world.heal()
        writer.gap_ms(10 * election_ms)
        leader = leader_of(world)
        hub = world.nodes[rng.choice(sorted(names - {leader.member}))]
        world.cut_between({hub.member}, names)
        world.run(rng.randint(1, 5) * election_ms * MS)

        world.heal()
        star(world, hub)
        world.cut_between({hub.member}, {leader.member})
        end = hub.engine.log.last_index
        world.run(
            4 * election_ms * MS, lambda hub=hub, end=end: hub.engine.installing or hub.engine.log.last_index > end
        )  # type: ignore[misc]

        if rng.random() < 0.5:
            world.run(rng.randint(0, 2 * MS))
            hub.crash(power=True)
            hub.start()
        writer.gap_ms(5 * election_ms)

    world.settle()
    return world


def play_stale_candidate(seed: int, variant: Variant) -> ConsensusWorld:
    """Let a member that missed two promotions prepare among an old election quorum, while the others commit."""
    world = ConsensusWorld(seed, variant, members=3, faults=Faults(), settings=QUICK)
    Writer(world).gap_ms(10 * QUICK.election_ms)
    leader = leader_of(world)
    others = sorted(set(world.nodes) - {leader.member})
    far = world.rng.sample(others, variant.election_size(len(others) + 1))
    stale = world.nodes[far[0]]
    stale.crash(power=False)
    for learner in (world.join(), world.join()):
        for change in (AddLearner(Member(learner.member, learner.master_id, "host:1")), Promote(learner.member)):
            world.operator.ask(leader, change)
            world.run(world.rng.randint(30, 60) * MS)
    world.cut_between(set(far), set(world.nodes) - set(far))
    world.run(20 * MS)
    stale.start()
    world.take_ballot(stale)
    world.run(3 * QUICK.election_ms * MS)
    world.settle()
    return world


def play_split_promotion(seed: int, variant: Variant) -> ConsensusWorld:
    """Start a promotion on the side of a partition that leaves an old election quorum on the other side."""
    world = ConsensusWorld(seed, variant, members=4, faults=Faults(), settings=QUICK)
    writer = Writer(world)
    writer.gap_ms(10 * QUICK.election_ms)
    leader, learner = leader_of(world), world.join()
    assert world.operator.ask(leader, AddLearner(Member(learner.member, learner.master_id, "host:1")))
    world.run(world.rng.randint(30, 60) * MS)
    others = sorted(set(leader.engine.voters) - {leader.member})
    far = set(world.rng.sample(others, variant.election_size(len(others) + 1)))
    world.cut_between(set(world.nodes) - far, far)
    assert world.operator.ask(leader, Promote(learner.member))
    world.run(5 * QUICK.election_ms * MS)
    world.settle()
    return world


def play_split_removal(seed: int, variant: Variant) -> ConsensusWorld:
    """Strand a removal on a deposed leader, then partition it from an old commit quorum that has moved on.

    The next leader and the member to be removed commit without the removal. The deposed leader reaches the rest.
    """
    world = ConsensusWorld(seed, variant, members=5, faults=Faults(), settings=ONE_BY_ONE)
    names = set(world.nodes)
    old = leader_of(world)
    world.run(world.rng.randint(30, 60) * MS)
    world.cut_between({old.member}, names)
    # It has the worst rank, so it does not lead.
    removed = max(names - {old.member})
    assert world.operator.ask(old, Remove(removed))
    rest = sorted(names - {old.member})

    def promised() -> set[MemberId | None]:
        return {world.nodes[name].engine.vote for name in rest}

    assert world.run(1_000 * MS, lambda: len(promised()) == 1 and old.member not in promised())
    (new,) = (name for name in rest if name in promised())
    near = {new, removed, *world.rng.sample(sorted(set(rest) - {new, removed}), variant.commit_size(len(names)) - 2)}
    # The promises still arrive.
    world.cut_one_way({new}, names - near)
    leader_of(world, {new})
    world.heal()
    world.cut_between(near, names - near)
    world.run(5 * ONE_BY_ONE.election_ms * MS)
    world.settle()
    return world


def play_handover(seed: int, variant: Variant) -> ConsensusWorld:
    """Reconnect the preferred leader to fewer members than an election quorum, and then to all."""
    world = ConsensusWorld(seed, replace(variant, preferred_leaders=(2,)), members=5, faults=Faults(), settings=QUICK)
    names, preferred = set(world.nodes), world.members[1].id
    world.cut_between({preferred}, names)
    writer = Writer(world)
    writer.gap_ms(10 * QUICK.election_ms)
    world.run(QUICK.election_ms * MS)
    leader = leader_of(world)
    ballot = leader.engine.term
    others = sorted(names - {preferred, leader.member})
    for name in (leader.member, *world.rng.sample(others, variant.election_size(len(names)) - 3)):
        world.heal_between(preferred, name)
    world.run((HANDOVER_TIMEOUTS + 2) * QUICK.election_ms * MS)
    if leader.leading_epoch != ballot:
        raise Broken(f"{preferred} deposed {leader.member} without reaching an election quorum")
    world.settle()
    world.await_preferred_leader()
    return world
