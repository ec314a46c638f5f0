"""Simulated admission of a member that restarts with an empty disk and its usual command line.

Like `wait_admission`, it polls the masters in its copy of cluster.json until `consensus/core/admission.py` reaches a
decision. Its old UUID is retired (`wiped`) unless the decision is to bootstrap.
"""

from typing import TYPE_CHECKING

from jobrunner.consensus.core.admission import Admission, PeerStatus, admit_new
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.faults import MS

if TYPE_CHECKING:
    from tests.simulation.consensus.node import Node
    from tests.simulation.consensus.world import ConsensusWorld

PATIENCE_US = 300 * MS


class BlankStart:
    """The admission of one new directory. `seen_at_bootstrap` is persisted before it bootstraps."""

    def __init__(self, world: "ConsensusWorld", node: "Node") -> None:
        assert node.wiped and not node.running, node.member
        self._world, self._node = world, node
        self.directory = f"d{world.rng.getrandbits(32):08x}"
        self.seen_at_bootstrap: dict[MemberId, str] = {}
        self._said: dict[MemberId, PeerStatus] = {}
        self._others = [one.id for one in world.members if one.id != node.member]
        self._began_us = world.now_us
        node.blank = self
        self._poll()

    def _poll(self) -> None:
        """Query every reachable peer, then decide."""
        world, node = self._world, self._node
        if node.blank is not self:
            # The disk was lost again.
            return
        if world.history.is_removed(node.member):
            # The operator has replaced it and stops this process.
            node.blank = None
            return

        for other in self._others:
            if world.is_heard(other, node.member):
                said = peer_status(world.nodes[other], node.member)
                if said is not None:
                    self._said[other] = said

        patient = world.now_us - self._began_us < PATIENCE_US
        admission = admit_new(self.directory, self._said.values(), others=len(self._others), wait_for_all=patient)
        if admission is Admission.WAIT:
            world.at(world.rng.randint(1, 30 * MS), self._poll)
            return

        node.blank = None
        world.note(f"{node.member} has a new disk: {admission.name}")
        if admission is Admission.BOOTSTRAP:
            world.mark("group bootstrapped by a new directory")
            node.seen_at_bootstrap = {other: said.new for other, said in self._said.items()}
            node.found(world.members)
        else:
            world.mark("rejoined with an empty disk")
            node.successor = world.join()


def peer_status(node: "Node", requester: MemberId) -> PeerStatus | None:
    """Return the peer status that the process at the address of `node` reports to `requester`."""
    while node.successor is not None:
        node = node.successor
    if node.blank is not None:
        return PeerStatus(new=node.blank.directory)
    if not node.running or node.paused_since is not None:
        return None
    term, index = node.engine.acknowledged_by(requester)
    new = node.member if node.engine.log.last_index == 0 else ""
    return PeerStatus(new=new, seen_at_bootstrap=node.seen_at_bootstrap.get(requester, ""), term=term, index=index)
