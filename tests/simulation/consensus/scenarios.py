"""Directed scenarios, each of which repeatedly creates the conditions for one class of bugs.

Every scenario takes a seed and a variant, and ends with `settle`, so the unmodified engine must stay safe and make
progress.
"""

from collections.abc import Callable

from msgspec.structs import replace

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.raft.state import Candidate
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.node import Node
from tests.simulation.consensus.variants import RAFT, Variant
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults

Play = Callable[[int, Variant], ConsensusWorld]

HARD = Faults(
    loss=0.05, duplicates=0.1, late=0.1, crashes=8, pauses=1, cuts=4, breaks=4, stalls=0.1, lose_all=True,
    transfers=1,
)  # fmt: skip
FAILING = Faults(failed_syncs=6, crashes=6, lose_all=True)
LOSSY = Faults(loss=0.3)
SLOW = Faults(delay_us=(50, 5 * MS))
ONE_BY_ONE = ConsensusSettings(
    heartbeat_ms=10, election_ms=60, append_bytes_max=40, bulk_bytes_max=2_000, inflight_max=1, sync_hang_ms=1_000
)
SNAPSHOTS = replace(
    ONE_BY_ONE, heartbeat_ms=20, election_ms=200, inflight_max=8, snapshot_bytes=200, trailing_entries=0
)


def play_hard(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Inject every kind of fault at a high rate."""
    world = ConsensusWorld(seed, variant, members=3 + 2 * (seed % 2), faults=HARD)
    world.play(3_000 * MS)
    world.settle()
    return world


def play_failing(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Fail syncs, restart processes so that they read from the page cache, and then cut the power."""
    world = ConsensusWorld(seed, variant, members=3 + 2 * (seed % 2), faults=FAILING)
    world.play(3_000 * MS)
    world.settle()
    return world


def play_lossy_leaders(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Cut the power of leaders whose entries are at most partly replicated (as in MIT 6.5840, Figure8)."""
    world = ConsensusWorld(seed, variant, members=3, faults=LOSSY, settings=ONE_BY_ONE)
    rng = world.rng
    for _ in range(150):
        for node in world.awake():
            if isinstance(node.engine.role, Leader):
                world.propose_somewhere()
                world.propose_somewhere()
                if rng.random() < 0.7:
                    world.run(rng.randint(0, rng.choice((0, 1, 5, 30)) * MS))
                    if node.running:
                        node.crash(power=True)
        world.run(rng.randint(5 * MS, 60 * MS))
        down = [node for node in world.nodes.values() if not node.running]
        if len(world.nodes) - len(down) < variant.election_size(len(world.nodes)) or (down and rng.random() < 0.3):
            rng.choice(down).start()
    world.settle()
    return world


def play_elections(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Run concurrent campaigns while voters lose power and restart within the same election."""
    world = ConsensusWorld(seed, variant, members=5, faults=SLOW, settings=ONE_BY_ONE)
    rng = world.rng
    for _ in range(60):
        for node in world.awake():
            if rng.random() < 0.5:
                node.engine.campaign()
                node.pump()
        for _ in range(4):
            world.run(rng.randint(0, 5 * MS))
            node = rng.choice(list(world.nodes.values()))
            node.crash(power=True)
            node.start()
        world.run(rng.randint(0, 100 * MS))
    world.settle()
    return world


def play_snapshots(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Partition a follower until it needs a snapshot, and deliver a duplicate of that snapshot much later."""
    world = ConsensusWorld(seed, variant, members=3, faults=Faults(duplicates=0.5, late=0.2), settings=SNAPSHOTS)
    for _ in range(10):
        leader = leader_of(world)
        world.cut_between({world.rng.choice(sorted(set(world.nodes) - {leader.member}))}, {leader.member})
        for step in range(80):
            world.propose_somewhere()
            world.run(world.rng.randint(1, 10) * MS)
            # The leader retains the missing entries for up to an election timeout.
            if step == 50:
                world.heal()
    world.settle()
    return world


def play_reads(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Pause a leader with heartbeat replies in flight, depose it, and read from it as soon as it resumes."""
    world = ConsensusWorld(seed, variant, members=3, faults=Faults(), settings=ONE_BY_ONE)
    rng = world.rng

    for _ in range(10):
        world.run(rng.randint(200 * MS, 400 * MS))
        for node in world.awake():
            if isinstance(node.engine.role, Leader):
                world.read_at(node)
                node.pause()
                world.run(rng.randint(0, 1 * MS))
                for _ in range(20):
                    world.run(20 * MS)
                    world.propose_somewhere()

                inbox, node.inbox = node.inbox, []
                node.wake()
                if isinstance(node.engine.role, Leader):
                    world.read_at(node)
                for sender, message in inbox:
                    node.receive(sender, message)
                break

    world.settle()
    return world


def play_reads_of_new_leaders(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Kill a leader right after a commit, and read from its successor the moment it is elected."""
    world = ConsensusWorld(seed, variant, members=3, faults=Faults(), settings=ONE_BY_ONE)
    rng = world.rng
    for _ in range(20):
        leader = leader_of(world)
        world.propose_somewhere()
        world.run(rng.randint(0, 8 * MS))
        leader.crash(power=rng.random() < 0.5)
        world.read_at(leader_of(world))
        world.run(rng.randint(0, 30 * MS))
        leader.start()
    world.settle()
    return world


def leader_of(world: ConsensusWorld, among: set[MemberId] | None = None) -> Node:
    """Wait for a leader, and return the one with the highest term."""
    found: list[Node] = []

    def leads() -> bool:
        names = sorted(among or world.nodes)
        leaders = [node for node in map(world.nodes.__getitem__, names) if node in world.awake()]
        found[:] = [node for node in leaders if isinstance(node.engine.role, Leader)]
        return bool(found)

    assert leads() or world.run(5_000 * MS, leads), "no leader"
    return max(found, key=lambda node: node.engine.term)


def play_figure_8(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Reproduce figure 8 of the Raft paper with timed partitions: an old entry on a majority, and a leader without it.

    (a) S1 replicates an entry only to S2. (b) S5 is elected by S3 and S4 but replicates nothing. (c) S1 or S2 leads
    again, and S3 receives the old entry but nothing from the new term. (d) S5 leads again.
    """
    world = ConsensusWorld(seed, variant, members=5, faults=Faults(), settings=ONE_BY_ONE)
    near, fifth, _ = begin_figure_8(world)
    for node in near:
        node.crash(power=True)
    world.heal()
    fifth.start()
    leader_of(world, set(world.nodes) - {node.member for node in near})
    world.run(world.rng.randint(0, 50) * MS)
    for node in near:
        node.start()
    world.settle()
    return world


def begin_figure_8(world: ConsensusWorld) -> tuple[list[Node], Node, Node]:
    """Run steps (a) to (c). Return S1 and S2 (one of them the leader), the crashed S5, and S3."""
    rng, names = world.rng, set(world.nodes)
    world.run(rng.randint(0, 300 * MS))
    first = leader_of(world)
    world.run(50 * MS)
    second = world.nodes[rng.choice(sorted(names - {first.member}))]
    far = names - {first.member, second.member}
    world.cut_between({first.member, second.member}, far)
    # Small, so it is not batched with the next entry on the bulk connection.
    assert first.propose(b"8:old")
    last = first.engine.log.last_index
    assert world.run(100 * MS, lambda: min(one.engine.log.durable_index for one in (first, second)) == last)
    first.crash(power=True)
    fifth = _elect_unheard(world, far)
    fifth.crash(power=True)
    world.heal()
    first.start()
    third = world.nodes[rng.choice(sorted(far - {fifth.member}))]
    (fourth,) = far - {third.member, fifth.member}
    _replicate_old_entry(world, first, second, third, world.nodes[fourth], last)
    return [first, second], fifth, third


def _elect_unheard(world: ConsensusWorld, far: set[MemberId]) -> Node:
    """Elect a member of `far` and isolate it while the votes are in flight, so its first entry is not replicated."""

    def elected_by_all() -> Node | None:
        for name in sorted(far):
            node = world.nodes[name]
            same = [one for one in far if world.nodes[one].engine.term == node.engine.term]
            votes = [one for one in same if world.nodes[one].engine.vote == name]
            if isinstance(node.engine.role, Candidate) and len(votes) == len(far):
                return node
        return None

    assert world.run(5_000 * MS, lambda: elected_by_all() is not None), "no leader was elected unanimously"
    winner = elected_by_all()
    assert winner is not None
    world.cut_one_way({winner.member}, far - {winner.member})
    assert world.run(1_000 * MS, lambda: isinstance(winner.engine.role, Leader))
    world.run(10 * MS)
    return winner


def _replicate_old_entry(
    world: ConsensusWorld, leader: Node, second: Node, third: Node, fourth: Node, last: int
) -> None:
    """Re-elect a holder of the old entry and replicate it to `third`, while `fourth` gets nothing from the new term.

    Until then only the leader reaches a majority. Otherwise another member would copy the entry and win.
    """
    others = set(world.nodes) - {leader.member}
    world.cut_between({third.member}, {leader.member})
    world.cut_between(others, others)
    assert world.run(5_000 * MS, lambda: fourth.engine.vote == leader.member)
    world.cut_one_way({leader.member}, {fourth.member})
    leader_of(world, {leader.member})
    world.heal()
    world.cut_between({leader.member}, others - {second.member, third.member})
    assert world.run(2_000 * MS, lambda: third.engine.log.last_index == last)
    world.cut_one_way({leader.member}, {third.member})
    world.run(world.rng.randint(5, 15) * MS)
