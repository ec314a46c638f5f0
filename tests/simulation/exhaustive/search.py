"""The search over all schedules of a model.

A state of the search is a history (`graph.py`) and, for each member, a *set* of states with the same durable state. It
stands for every group whose members are in those sets and whose history is a part of that history.

1. Quiet steps do not branch. All of them are taken at once, until neither the sets nor the history grow. A member keeps
   its earlier states too, as if it could take a quiet step back after its messages have left.
2. A move branches. The member's new set has the results of that move from all states of its old set.
3. A state is dropped if another one with the same budgets contains its sets and its history.
4. Messages from before the term on the receiver's disk are merged if they have the same effect. That term never falls.

No schedule is missed. By induction, each group that a schedule reaches has a state that stands for it: 1 covers a quiet
step, and 2 any other. 3 loses nothing, because a larger history disables no step and hides no broken invariant.

Rules 1 and 2 add behavior that no schedule has. A violation therefore counts as confirmed only when `trace.py` has
found a schedule for it. An unconfirmed violation fails the check too.
"""

import gc
import heapq
import time
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from tests.simulation.exhaustive.graph import Graph, Move, Phase, Spent, bits
from tests.simulation.exhaustive.member import Budget
from tests.simulation.exhaustive.model import Model
from tests.simulation.exhaustive.trace import Violation, explain

STATES_MAX = 5_000_000
UNCONFIRMED_MAX = 20
CLOSURES_CACHED = 500_000


class TooLarge(Exception):
    """The search ended before it had seen all states, so it proves nothing."""


class Result(msgspec.Struct):
    states: int = 0
    transitions: int = 0
    member_states: int = 0
    engine_steps: int = 0
    cpu_seconds: float = 0
    commits: bool = False  # Some state has a committed entry that the start state lacks.
    violation: Violation | None = None
    phases: list[tuple[Phase, ...]] = []  # The combinations of durable states that were reached.


class Closure(NamedTuple):
    """All that a member can reach by quiet steps with `inputs`, and the moves from there."""

    phase: Phase
    nodes: int
    inputs: int = 0
    outputs: int = 0
    moves: tuple[tuple[Move, int, int], ...] = ()  # Each with the nodes that it leads to, and its outputs.


class State(msgspec.Struct, gc=False):
    members: list[Closure]
    history: int
    spent: Spent
    path: tuple[Move, ...] = ()
    dropped: bool = False

    def contains(self, other: "State") -> bool:
        """Compare with a state that has the same phases and budgets."""
        return self.history | other.history == self.history and all(
            own.nodes | its.nodes == own.nodes for own, its in zip(self.members, other.members, strict=True)
        )


def check(model: Model, *, states_max: int = STATES_MAX) -> Result:
    """Explore `model` to the end, or to the first confirmed violation. Raises TooLarge."""
    begun = time.process_time()
    search = _Search(Graph(model))
    # The search creates millions of objects, but no garbage with cycles.
    gc.disable()
    try:
        result = search.run(states_max)
    finally:
        gc.enable()
    result.phases = [key[1:] for key in search.largest]
    result.member_states, result.engine_steps = len(search.graph.nodes), search.graph.engine_steps
    result.cpu_seconds = time.process_time() - begun
    return result


class _Search:
    def __init__(self, graph: Graph) -> None:
        self.graph = graph
        self._closure = lru_cache(CLOSURES_CACHED)(self._close)
        self.largest: dict[tuple[Any, ...], list[State]] = {}  # By budgets and phases.
        # Low ranks go first, so that rule 3 usually drops a state before it is expanded.
        self._queue: list[tuple[int, int, State]] = []
        self._added = 0

    def run(self, states_max: int) -> Result:
        graph, result = self.graph, Result()
        self._add(State([Closure(node.phase, node.bit) for node in graph.start], graph.history, (0,) * len(Budget)))
        checked: set[int] = set()
        unconfirmed = 0

        while self._queue:
            state = heapq.heappop(self._queue)[2]
            if state.dropped:
                continue
            result.states += 1
            if result.states > states_max:
                raise TooLarge(f"the model has more than {states_max} states")

            if (facts := state.history & graph.facts) not in checked:
                if conflict := graph.conflict(facts):
                    result.violation = explain(graph, state.path, conflict)
                    unconfirmed += 1
                    if result.violation.schedule or unconfirmed == UNCONFIRMED_MAX:
                        break
                    continue
                checked.add(facts)
                result.commits |= graph.has_new_commit(facts)

            for position, closure in enumerate(state.members):
                for move, nodes, outputs in closure.moves:
                    if (spent := graph.spend(state.spent, move)) is not None:
                        result.transitions += 1
                        members = state.members.copy()
                        members[position] = Closure(move.phase, nodes)
                        self._add(State(members, state.history | outputs, spent, (*state.path, move)))
        return result

    def _add(self, state: State) -> None:
        rivals = self.largest.setdefault((state.spent, *[closure.phase for closure in state.members]), [])
        # A rival is closed, so it contains the closure too.
        if any(rival.contains(state) for rival in rivals):
            return
        before = None
        while before != state.history:
            before = state.history
            for position, closure in enumerate(state.members):
                inputs = state.history & self.graph.inputs[closure.phase.member]
                if inputs != closure.inputs:
                    closed = state.members[position] = self._closure(closure.phase, closure.nodes, inputs)
                    state.history |= closed.outputs
        for rival in rivals:
            rival.dropped = state.contains(rival)
        rivals[:] = [*(rival for rival in rivals if not rival.dropped), state]
        self._added += 1
        rank = sum(state.spent) + sum(closure.phase.rank for closure in state.members)
        heapq.heappush(self._queue, (rank, self._added, state))

    def _close(self, phase: Phase, start: int, inputs: int) -> Closure:
        nodes, outputs = start, 0
        moves: dict[Move, tuple[int, int]] = {}
        pending = [phase.nodes[bit] for bit in bits(start)]
        for node in pending:
            for (target, sent, move, _), causes in self.graph.steps(node, inputs).items():
                if not causes & inputs:
                    continue
                if move is not None:
                    targets, all_sent = moves.get(move, (0, 0))
                    moves[move] = (targets | target.bit, all_sent | sent)
                    continue
                outputs |= sent
                if not nodes & target.bit:
                    nodes |= target.bit
                    pending.append(target)
        return Closure(phase, nodes, inputs, outputs, tuple((move, *results) for move, results in moves.items()))
