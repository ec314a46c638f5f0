"""A simulated operator that adds, promotes, removes and replaces members.

Like a human operator, it sees the leader's status and knows which disks are lost.
"""

from typing import TYPE_CHECKING

from jobrunner.consensus.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.roles import Leader
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.faults import MS

if TYPE_CHECKING:
    from tests.simulation.consensus.node import Node
    from tests.simulation.consensus.world import ConsensusWorld

VOTERS_MAX = 5
FLEXIBLE_VOTERS_MAX = 7


class Operator:
    def __init__(self, world: "ConsensusWorld") -> None:
        self._world = world

    def change_something(self) -> None:
        """Request one change from any member that believes it is the leader, including a deposed one."""
        world = self._world
        leaders = [node for node in world.awake() if isinstance(node.engine.role, Leader)]
        if not leaders:
            return
        leader = world.rng.choice(leaders)
        wanted = self._draw(leader)
        if wanted is not None:
            self.ask(leader, wanted)

    def ask(self, leader: "Node", wanted: Change) -> bool:
        """Request a change, and return whether the leader accepted it."""
        world = self._world
        try:
            leader.engine.change_members(wanted)
        except JobrunnerError as error:
            world.mark(f"refused: {type(error).__name__}")
            return False
        world.note(f"{leader.member} begins {wanted}: {leader.engine.membership}")
        world.mark(self._name(leader, wanted))
        leader.pump()
        # Interrupt the change by partitioning the leader.
        if world.faults.cuts and world.rng.random() < 0.3:
            world.cut_off(leader)
        return True

    def lose_a_disk(self) -> None:
        """Kill a member and destroy its disk, if every possible configuration keeps an election quorum."""
        world = self._world
        alive = [node for node in world.nodes.values() if not node.wiped]
        node = world.rng.choice(alive)
        if not self.may_lose(node):
            return
        node.lose_disk()
        if world.rng.random() < 0.5 and node.member in {one.id for one in world.members}:
            world.at(world.rng.randint(1, 200 * MS), lambda: world.start_blank(node))

    def may_lose(self, node: "Node") -> bool:
        """Return whether the committed and any pending configurations keep an election quorum without `node`."""
        world = self._world
        alive = [one for one in world.nodes.values() if not one.wiped]
        lost = {one.member for one in world.nodes.values() if one.wiped} | {node.member}
        views = [one for one in alive if hasattr(one, "engine")]
        if node.member in world.history.voters() and any(self._dead(one.engine.voters, lost) for one in views):
            return False
        return all(len(one.engine.voters.keys() - lost) >= one.election_size(after_restart=True) for one in views)

    def _dead(self, voters: "dict[MemberId, Member] | object", lost: set[MemberId]) -> bool:
        """Return whether more than one voter is lost. An entry may have been on a bare majority that included them."""
        return len(lost & set(voters)) > 1  # type: ignore[call-overload]

    def _draw(self, leader: "Node") -> Change | None:
        world, group = self._world, leader.engine.membership
        lost = [name for name in group.members if world.nodes[name].wiped]
        learners = [name for name in group.learners if name not in lost]
        kinds: list[Change] = []
        if len(group.learners) < 2:
            strangers = [
                node for node in world.nodes.values()
                if not node.wiped and node.member not in group.members and not world.history.was_member(node.member)
            ]  # fmt: skip
            if strangers or len(world.nodes) < 12:
                node = strangers[0] if strangers else world.join()
                kinds.append(AddLearner(Member(node.member, node.master_id, f"host{node.master_id}:1")))
        if len(group.voters) < (FLEXIBLE_VOTERS_MAX if world.variant.commit_quorum else VOTERS_MAX):
            kinds += [Promote(name) for name in learners]
        kinds += [Remove(name) for name in group.members if len(group.voters) > 1 or name in group.learners]
        kinds += [Remove(name) for name in lost] * 3
        wanted = world.rng.choice(kinds) if kinds else None
        return wanted if wanted is None or self._is_safe(leader, wanted) else None

    def _is_safe(self, leader: "Node", wanted: Change) -> bool:
        """Return False for a change that would leave no election quorum with intact disks."""
        voters = set(leader.engine.voters)
        if isinstance(wanted, Remove):
            voters.discard(wanted.member)
        elif isinstance(wanted, Promote):
            voters.add(wanted.member)
        living = [name for name in voters if not self._world.nodes[name].wiped]
        return bool(voters) and len(living) >= self._world.variant.election_size(len(voters), len(leader.engine.voters))

    def _name(self, leader: "Node", wanted: Change) -> str:
        match wanted:
            case AddLearner():
                return "learner added"
            case Promote():
                return "learner promoted"
            case Remove(member) if member == leader.member:
                return "leader removed"
            case Remove(member) if self._world.nodes[member].wiped:
                return "lost member removed"
        return "member removed"
