"""Partial partition scenarios, and measurement of the write outages that they cause.

A *hub* is a voter with two-way links to an election quorum, including itself. If a hub exists, writes must continue.
During a membership change, it must be a hub in both the old and the new configuration, even if its own log has neither.
With flexible quorums, writes must also continue without a hub while the leader keeps its links to a commit quorum.

    quorum loss                     constrained election               chained links
    leader ── hub ── b              leader     hub ── b                leader ── hub ── c
              / \\                              / \\
             d   e                            d   e
    The leader keeps one link.      The hub lacks the dead leader's    The two ends cannot
                                    last entries.                      reach each other.

Source: Ng, Haridi, Carbone: Omni-Paxos, EuroSys 2023, section 2.
"""

from random import Random

from msgspec.structs import replace

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.consensus.core.messages import EntryKind, Member
from jobrunner.consensus.core.roles import Leader
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.node import Node
from tests.simulation.consensus.scenarios import ONE_BY_ONE, begin_figure_8, leader_of
from tests.simulation.consensus.variants import RAFT, Variant
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults

QUICK = replace(ONE_BY_ONE, append_bytes_max=400, inflight_max=8)
COMPACTING = replace(QUICK, snapshot_bytes=1_000, trailing_entries=10, snapshot_chunk_bytes=60)

# Maximum write outage in any network with a hub, in election timeouts.
GAP_MAX = 4


class Writer:
    """A client that continuously writes to any member that believes it is the leader."""

    def __init__(self, world: ConsensusWorld) -> None:
        self._world = world
        self._serial = 0
        self._seen = 0  # Committed entries inspected so far.
        self._write()

    def _write(self) -> None:
        self._serial += 1
        for node in self._world.awake():
            if node.leading_epoch:
                node.propose(b"%d:w" % self._serial)
        self._world.at(self._world.settings.heartbeat_ms * MS // 4, self._write)

    def gap_ms(self, bound_ms: int) -> int:
        """Return the time until a write that starts now succeeds. Fails after `bound_ms`."""
        begun_us, first = self._world.now_us, self._serial + 1
        self._seen = len(self._world.history.committed)

        def succeeded() -> bool:
            new = self._world.history.committed[self._seen :]
            self._seen += len(new)
            written = [entry for entry in new if entry.kind == EntryKind.DATA and entry.data.endswith(b":w")]
            return any(int(entry.data.partition(b":")[0]) >= first for entry in written)

        assert self._world.run(bound_ms * MS, succeeded), f"no write succeeds within {bound_ms} ms"
        return (self._world.now_us - begun_us) // MS


def star(world: ConsensusWorld, hub: Node) -> None:
    """Cut all links except those of `hub`."""
    leaves = set(world.nodes) - {hub.member}
    for leaf in leaves:
        world.cut_between({leaf}, leaves - {leaf})


def begin(
    seed: int, variant: Variant, members: int, settings: ConsensusSettings
) -> tuple[ConsensusWorld, Writer, Node, list[Node]]:
    """Start a healthy group under load. Return the world, the writer, the leader, and the shuffled followers."""
    world = ConsensusWorld(seed, variant, members=members, faults=Faults(), settings=settings)
    writer = Writer(world)
    leader = leader_of(world)
    world.run(world.rng.randint(400, 600) * MS)
    others = [node for node in world.nodes.values() if node is not leader]
    world.rng.shuffle(others)
    return world, writer, leader, others


def quorum_loss(seed: int, settings: ConsensusSettings, variant: Variant = RAFT) -> tuple[ConsensusWorld, Writer]:
    world, writer, _, (hub, *_) = begin(seed, variant, 5, settings)
    star(world, hub)
    return world, writer


def constrained_election(
    seed: int, settings: ConsensusSettings, variant: Variant = RAFT
) -> tuple[ConsensusWorld, Writer]:
    world, writer, leader, (hub, *_) = begin(seed, variant, 5, settings)
    world.cut_between({leader.member}, {hub.member})
    world.run(world.rng.randint(5, 20) * settings.heartbeat_ms * MS)
    star(world, hub)
    world.cut_between({leader.member}, {hub.member})
    return world, writer


def chained_links(seed: int, settings: ConsensusSettings, variant: Variant = RAFT) -> tuple[ConsensusWorld, Writer]:
    world, writer, leader, (_, end, *_) = begin(seed, variant, 3, settings)
    world.cut_between({leader.member}, {end.member})
    return world, writer


CASES = {"quorum loss": quorum_loss, "constrained election": constrained_election, "chained links": chained_links}


def hubs(world: ConsensusWorld) -> list[MemberId]:
    """Return the members that are hubs in the latest committed configuration and in all that may still commit."""
    committed_index, _ = world.history.configurations[-1]
    committed = world.history.voters()
    groups = [(committed, world.variant.election_size(len(committed)))]
    groups += [
        (set(node.engine.voters), node.election_size())
        for node in world.nodes.values()
        if node.engine.membership.index > committed_index or node.engine.voters.keys() == committed
    ]
    return [name for name in world.nodes if all(reaches(world, name, *group) for group in groups)]


def reaches(world: ConsensusWorld, one: MemberId, voters: set[MemberId], count: int) -> bool:
    """Return whether `one` is among `voters`, and has two-way links to `count` of them, including itself."""
    reached = {other for other in voters if world.is_linked(one, other) and world.is_linked(other, one)}
    return one in reached and len(reached) >= count


def has_sitting_leader(world: ConsensusWorld) -> bool:
    """Return whether an unchallenged leader is in contact with a commit quorum, and no change is in progress."""
    newest = max(world.nodes.values(), key=lambda node: (node.engine.term, node.leading_epoch))
    engine, role = newest.engine, newest.engine.role
    if (
        not isinstance(role, Leader)
        or engine.now_ms < role.quorum_due_ms
        or engine.membership.index > engine.commit_index
    ):
        return False
    since_ms = engine.now_ms - 2 * world.settings.heartbeat_ms
    heard = {voter for voter in engine.voters if voter == newest.member or role.progress[voter].heard_ms > since_ms}
    return reaches(world, newest.member, heard, world.variant.commit_size(len(engine.voters)))


def must_write(world: ConsensusWorld) -> bool:
    """Return whether the links allow writes."""
    if hubs(world):
        world.mark("writes with a hub")
    elif world.variant.commit_quorum and has_sitting_leader(world):
        world.mark("writes without a hub")
    else:
        return False
    return True


def cut_at_random(world: ConsensusWorld, rng: Random) -> None:
    """Cut random links, some in one direction only, until at most one hub remains."""
    names = sorted(world.nodes)
    links = [(a, b) for a in names for b in names if a < b]
    rng.shuffle(links)
    for one, other in links[: rng.randint(1, len(links))]:
        world.cut_between({one}, {other}) if rng.random() < 0.6 else world.cut_one_way({one}, {other})


def play_links(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Repeatedly cut random links, and check that writes continue as long as the links allow it."""
    rng = Random(seed)
    world = ConsensusWorld(seed, variant, members=rng.choice((3, 5, 5, 7)), faults=Faults(), settings=QUICK)
    writer = Writer(world)
    election_ms = QUICK.election_ms
    world.run(5 * election_ms * MS)
    for _ in range(6):
        if rng.random() < 0.5:
            world.heal()
        cut_at_random(world, rng)
        if must_write(world):
            writer.gap_ms(GAP_MAX * election_ms)
            # Writes must keep succeeding.
            for _ in range(20):
                writer.gap_ms(GAP_MAX * election_ms)
                world.run(rng.randint(0, election_ms // 2) * MS)
        else:
            world.run(rng.randint(0, 4 * election_ms) * MS)
    world.settle()
    return world


def change_members(world: ConsensusWorld, *, growth: float) -> None:
    """Start one membership change. With probability `growth`, it is the next step in adding a voter."""
    leader = leader_of(world)
    group = leader.engine.membership
    change: Change
    if len(group.voters) >= 7 or (len(group.voters) > 2 and world.rng.random() >= growth):
        change = Remove(world.rng.choice(list(group.members)))
    elif group.learners:
        change = Promote(world.rng.choice(list(group.learners)))
    else:
        unused = (node for node in world.nodes.values() if not world.history.was_member(node.member))
        node = next(unused, None) or world.join()
        change = AddLearner(Member(node.member, node.master_id, f"host{node.master_id}:1"))
    world.operator.ask(leader, change)


def miss_changes(world: ConsensusWorld, absent: Node, *, growth: float) -> None:
    """Change the membership several times while `absent` is partitioned."""
    for _ in range(world.rng.randint(1, 8)):
        world.cut_between({absent.member}, set(world.nodes) - {absent.member})
        if not hubs(world):
            return
        change_members(world, growth=growth)
        world.cut_between({absent.member}, set(world.nodes) - {absent.member})  # Including any new member.
        world.run(world.rng.randint(15, 30) * MS)


def interrupt_change(world: ConsensusWorld, witness: Node, *, growth: float) -> None:
    """Start a change that only `witness` receives, and let the others elect a leader that rolls it back."""
    side = {leader_of(world).member, witness.member}
    world.cut_between(side, set(world.nodes) - side)
    change_members(world, growth=growth)
    world.run(world.rng.randint(2, 4) * world.settings.election_ms * MS)


def cut_unless_needed(world: ConsensusWorld, one: MemberId, other: MemberId) -> None:
    """Cut a link, unless the last hub needs it."""
    if one != other and world.is_linked(one, other) and world.is_linked(other, one):
        had_hub = bool(hubs(world))
        world.cut_between({one}, {other})
        if had_hub and not hubs(world):
            world.heal_between(one, other)


def play_changing_links(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Run like `play_links`, but favor hubs whose configuration is stale or will be rolled back."""
    rng = Random(seed)
    world = ConsensusWorld(
        seed, variant, members=rng.choice((3, 3, 4, 5)), faults=Faults(), settings=rng.choice((QUICK, COMPACTING))
    )
    writer = Writer(world)
    election_ms = QUICK.election_ms

    for _ in range(4):
        world.heal()
        writer.gap_ms(10 * election_ms)
        growth = rng.choice((0.2, 0.7, 1.0))
        for _ in range(rng.randint(0, 1)):
            change_members(world, growth=growth)
        world.run(election_ms * MS)

        group = leader_of(world).engine.membership
        stale = world.nodes[rng.choice(list(group.learners or group.voters))]
        rng.choice((miss_changes, miss_changes, interrupt_change))(world, stale, growth=growth)

        world.heal()
        star(world, stale) if rng.random() < 0.8 else cut_at_random(world, rng)
        leaders = [node.member for node in world.awake() if node.leading_epoch]
        known = list(stale.engine.voters) if hubs(world) and rng.random() < 0.7 else []
        for name in (*leaders, *known):
            cut_unless_needed(world, stale.member, name)
        # An in-flight change may arrive and leave no hub.
        world.run(5 * MS)

        if must_write(world):
            for _ in range(3):
                writer.gap_ms(GAP_MAX * election_ms)
        else:
            world.run(rng.randint(2, 4) * election_ms * MS)

    world.settle()
    return world


def play_copies(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Make each master the hub in turn so that it copies from the others, with some messages delayed."""
    faults = Faults(late=0.1, duplicates=0.1, sync_us=(100, 5 * MS))
    world = ConsensusWorld(
        seed, variant, members=5, faults=faults, settings=replace(QUICK, append_bytes_max=40, bulk_bytes_max=150)
    )
    rng = world.rng

    for _ in range(30):
        world.heal()
        hub, leaf = rng.sample(list(world.nodes.values()), 2)
        star(world, hub)
        if rng.random() < 0.5:
            world.cut_between({hub.member}, {leaf.member})

        for _ in range(rng.randint(3, 15)):
            world.propose_somewhere()
            world.run(rng.randint(1, 20) * MS)
        if rng.random() < 0.3:
            hub.crash(power=True)
            world.run(rng.randint(1, 30) * MS)
            hub.start()

    world.settle()
    return world


def play_replaced_copies(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Let a copy replace an old entry that the member has acknowledged, then reconnect that leader.

    The scenario starts like figure 8 of the Raft paper.
    """
    world = ConsensusWorld(seed, variant, members=5, faults=Faults(), settings=ONE_BY_ONE)
    names = set(world.nodes)
    fifth, third = begin_figure_8(world)[1:]
    world.heal()
    world.cut_between({third.member, fifth.member}, names - {third.member, fifth.member})
    fifth.start()
    world.run(world.rng.randint(3, 6) * ONE_BY_ONE.election_ms * MS)
    world.heal()
    world.settle()
    return world


def play_last_holder(seed: int, variant: Variant = RAFT) -> ConsensusWorld:
    """Connect the last remaining holder of the latest entry to an old leader with a longer, conflicting log."""
    world = ConsensusWorld(seed, variant, members=5, faults=Faults(), settings=QUICK)
    names = set(world.nodes)

    for _ in range(3):
        old = leader_of(world)
        world.run(100 * MS)
        world.cut_between({old.member}, names - {old.member})
        for _ in range(10):
            old.propose(b"1:old")

        leader = leader_of(world, names - {old.member})
        left, behind, other = world.rng.sample(sorted(names - {old.member, leader.member}), 3)
        world.cut_between({behind}, names)
        assert leader.propose(b"2:new")
        last = leader.engine.log.last_index
        assert world.run(1_000 * MS, lambda leader=leader, last=last: leader.engine.commit_index == last)  # type: ignore[misc]

        for gone in (leader, world.nodes[other]):
            gone.crash(power=False)
        world.heal()
        world.run(5 * QUICK.election_ms * MS)
        assert world.nodes[left].running

        for gone in (leader, world.nodes[other]):
            gone.start()
        world.run(100 * MS)

    world.settle()
    return world
