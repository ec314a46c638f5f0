"""A live majority must elect a leader even if its members do not all know each other."""

import pytest

from jobrunner.consensus.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.node import Node
from tests.simulation.consensus.scenarios import ONE_BY_ONE
from tests.simulation.consensus.world import MS, ConsensusWorld, Faults


def play_all_replaced_but_one(world: ConsensusWorld) -> None:
    """Replace both peers of m3 while it is down, kill one replacement, and restart m3, which knows neither."""
    asleep, *old = (world.nodes[MemberId(name)] for name in ("m3", "m1", "m2"))
    fresh: list[Node] = []

    def is_done(leader: Node, wanted: Change) -> bool:
        group = leader.engine.membership
        match wanted:
            case AddLearner(member):
                return member.id in group.learners
            case Promote(name):
                return name in group.voters
            case Remove(name):
                return name not in group.members

    def ask(wanted: Change) -> None:
        """Retry the change until it is committed."""

        def done() -> bool:
            leaders = [node for node in world.awake() if node.leading_epoch]
            for leader in leaders:
                if not is_done(leader, wanted):
                    world.operator.ask(leader, wanted)
                elif leader.engine.membership.index <= leader.engine.commit_index:
                    return True
            return False

        assert world.run(5_000 * MS, done), wanted

    world.run(500 * MS)
    asleep.crash(power=False)
    for gone in old:
        fresh.append(world.join())
        ask(AddLearner(Member(fresh[-1].member, fresh[-1].master_id, "host:1")))
        ask(Promote(fresh[-1].member))
        ask(Remove(gone.member))
    world.run(500 * MS)
    fresh[1].crash(power=False)
    asleep.start()
    assert world.run(5_000 * MS, lambda: fresh[0].leading_epoch > 0), "no leader"
    fresh[1].start()
    world.settle()


def test_member_replies_to_peer_missing_from_its_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a live, connected majority stalls: the stale member can learn of its peers only from those peers."""
    play_all_replaced_but_one(ConsensusWorld(1, members=3, faults=Faults(), settings=ONE_BY_ONE))
    monkeypatch.setattr(ConsensusWorld, "answers_who_dials", False)
    with pytest.raises(AssertionError, match=r"no leader|no progress"):
        play_all_replaced_but_one(ConsensusWorld(1, members=3, faults=Faults(), settings=ONE_BY_ONE))
