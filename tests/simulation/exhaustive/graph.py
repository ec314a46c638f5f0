"""The transitions of each member, computed once by the real engine and then kept as integers.

Each action, message and fact is one bit. The *history* of a run is the set of messages sent and facts established so
far. It only grows, and any message in it can arrive at any time. That covers loss, reordering and duplication.
"""

from collections.abc import Hashable, Iterator
from typing import NamedTuple

from jobrunner.support.ids import MemberId
from tests.simulation.exhaustive import member
from tests.simulation.exhaustive.member import Action, Budget, Delivery, Input, Local
from tests.simulation.exhaustive.model import Committed, Fact, Model, broken_invariant

Spent = tuple[int, ...]  # By `Budget`.


def bits(mask: int) -> Iterator[int]:
    while mask:
        bit = mask & -mask
        yield bit
        mask ^= bit


class Phase:
    """The states of one member that have the same term, vote and entries on disk."""

    def __init__(self, name: MemberId, local: Local) -> None:
        state, entries = local.disk
        self.member, self.term = name, state.term
        self.durable = (state.term, state.vote, entries)
        self.nodes: dict[int, Node] = {}  # By bit.
        # Nearly every save raises this number.
        self.rank = 1_000 * state.term + (state.vote is not None) + sum(entry.term for entry in entries)


class Move(NamedTuple):
    """A kind of step that cannot be taken back: it changes the disk, spends a budget or extends a leader's log."""

    phase: Phase
    cost: Budget | None
    appended: Hashable


class Step(NamedTuple):
    target: "Node"
    outputs: int
    move: Move | None  # None for a *quiet* step, which changes only volatile state.
    crashed: bool


class Node:
    """A state of one member."""

    def __init__(self, local: Local, phase: Phase) -> None:
        self.local, self.phase = local, phase
        self.bit = 1 << len(phase.nodes)
        self.tried = 0  # The inputs whose steps are known.
        self.steps: dict[Step, int] = {}  # The inputs that cause each step. Steps without any effect are left out.
        phase.nodes[self.bit] = self


class Graph:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.items: dict[int, Input | Fact] = {}  # By bit.
        self.facts = 0
        self.engine_steps = 0
        self.nodes: dict[Local, Node] = {}
        self._bits: dict[Input | Fact, int] = {}
        self._phases: dict[Hashable, Phase] = {}
        self._conflicts: list[int] = []  # Sets of facts that break an invariant.
        self._candidates = model.candidates.split()

        group = model.start(model.setup)
        self.inputs = dict.fromkeys(group.engines, 0)  # The actions of each member, and the messages to it.
        self._commit_index = group.commit_index
        term = max(engine.term for engine in group.engines.values())
        self._term_max = term + model.terms

        self.history = 0  # Of the start state. It includes the actions, which are always possible.
        for name, engine in group.engines.items():
            self.history |= self._mask((*member.actions(model, name, term), *member.facts_of(engine)))
        self.start = tuple(
            self._node(name, member.local_of(model, engine, group.disks[name]))
            for name, engine in group.engines.items()
        )

    def steps(self, node: Node, inputs: int) -> dict[Step, int]:
        """Return the known steps from `node`, which include all that `inputs` cause."""
        for bit in bits(inputs & ~node.tried):
            self.engine_steps += 1
            for local, outputs, cost, appended, crashed in member.outcomes(self.model, node.local, self.items[bit]):
                target = node if local == node.local else self._node(node.phase.member, local)
                quiet = target.phase is node.phase and cost is None and appended is None
                step = Step(target, self._mask(outputs), None if quiet else Move(target.phase, cost, appended), crashed)
                if target is not node or outputs:
                    node.steps[step] = node.steps.get(step, 0) | bit
        node.tried |= inputs
        return node.steps

    def spend(self, spent: Spent, move: Move | None) -> Spent | None:
        """Return what is spent after `move`, or None if it exceeds the bounds."""
        if move is not None and move.phase.term > self._term_max:
            return None
        if move is None or move.cost is None:
            return spent
        cost, count = move.cost, spent[move.cost]
        if count >= (len(self._candidates), self.model.proposals, 1)[cost]:
            return None
        if cost is Budget.ELECTIONS and move.phase.member not in self._candidates[count]:
            return None
        return (*spent[:cost], count + 1, *spent[cost + 1 :])

    def conflict(self, history: int) -> int:
        """Return facts of `history` that together break an invariant, or 0."""
        return next((facts for facts in self._conflicts if facts & history == facts), 0)

    def has_new_commit(self, history: int) -> bool:
        facts = (self.items[bit] for bit in bits(history & self.facts))
        return any(isinstance(fact, Committed) and len(fact.log) > self._commit_index for fact in facts)

    def _node(self, name: MemberId, local: Local) -> Node:
        node = self.nodes.get(local)
        if node is None:
            state, entries = local.disk
            phase = self._phases.setdefault((name, state.term, state.vote, entries), Phase(name, local))
            node = self.nodes[local] = Node(local, phase)
        return node

    def _mask(self, items: tuple[Input | Fact, ...]) -> int:
        mask = 0
        for item in items:
            mask |= self._bits.get(item) or self._add(item)
        return mask

    def _add(self, item: Input | Fact) -> int:
        bit = self._bits[item] = 1 << len(self._bits)
        self.items[bit] = item
        if isinstance(item, Action | Delivery):
            self.inputs[item.member] |= bit
        else:
            self.facts |= bit
            self._conflicts += [bit | other for other in bits(self.facts) if broken_invariant(item, self.items[other])]
        return bit
