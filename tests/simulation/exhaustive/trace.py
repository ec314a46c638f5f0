"""From a violation in the search to a schedule in which each member is in one state at a time.

The moves that led to the violation are repeated, to find a small set of inputs that it depends on. A breadth-first
search without any of the rules of `search.py` then finds the shortest schedule of those inputs.
"""

from collections import deque

import msgspec

from tests.simulation.exhaustive.graph import Graph, Move, Node, Phase, bits
from tests.simulation.exhaustive.member import Budget
from tests.simulation.exhaustive.model import broken_invariant

STATES_MAX = 200_000

Needs = frozenset[tuple[Phase, int]]  # Inputs, each with the phase in which its member gets it.


class Violation(msgspec.Struct, frozen=True):
    invariant: str
    facts: tuple[str, ...]
    schedule: tuple[str, ...]  # Empty if none was found.

    def __str__(self) -> str:
        steps = [f"{number:4}. {step}" for number, step in enumerate(self.schedule, 1)]
        missing = "No schedule was found, so this may be an artifact of the search."
        return "\n".join([f"Violation of {self.invariant}: {', but '.join(self.facts)}", *(steps or [missing])])


def explain(graph: Graph, path: tuple[Move, ...], conflict: int) -> Violation:
    facts = [graph.items[bit] for bit in bits(conflict)]
    needs = _trace_needs(graph, path)
    schedule = _shortest_schedule(graph, frozenset().union(*(needs[bit] for bit in bits(conflict))), conflict)
    return Violation(broken_invariant(facts[0], facts[-1]), tuple(map(str, facts)), schedule)


def _trace_needs(graph: Graph, path: tuple[Move, ...]) -> dict[int, Needs]:
    """Return the inputs that each message and fact at the end of `path` depends on."""
    history: dict[int, Needs] = dict.fromkeys(bits(graph.history), frozenset())
    members: dict[str, dict[Node, Needs]] = {node.phase.member: {node: frozenset()} for node in graph.start}

    def take(name: str, move: Move | None, targets: dict[Node, Needs]) -> bool:
        """Take all steps of one kind. Return whether anything is new or has fewer needs than before."""
        inputs, improved = sum(history) & graph.inputs[name], False
        for node, before in list(members[name].items()):
            for step, causes in graph.steps(node, inputs).items():
                if step.move == move and causes & inputs:
                    needs = min((before | history[bit] | {(node.phase, bit)} for bit in bits(causes & inputs)), key=len)
                    for known, key in [(targets, step.target), *((history, bit) for bit in bits(step.outputs))]:
                        if key not in known or len(needs) < len(known[key]):
                            known[key], improved = needs, True
        return improved

    for move in (None, *path):
        if move is not None:
            take(move.phase.member, move, targets := {})
            members[move.phase.member] = targets
        while sum(take(name, None, nodes) for name, nodes in members.items()):
            pass
    return history


def _shortest_schedule(graph: Graph, needs: Needs, conflict: int) -> tuple[str, ...]:
    allowed: dict[Phase, int] = {}
    relevant = conflict
    for phase, bit in needs:
        allowed[phase] = allowed.get(phase, 0) | bit
        relevant |= bit

    start = (graph.start, graph.history & relevant, (0,) * len(Budget))
    queue, seen = deque([(start, ())]), {start}
    while queue and len(seen) < STATES_MAX:
        (nodes, history, spent), schedule = queue.popleft()
        if history & conflict == conflict:
            return tuple(_describe(graph, *taken) for taken in schedule)

        for position, node in enumerate(nodes):
            inputs = history & allowed.get(node.phase, 0)
            for step, causes in graph.steps(node, inputs).items():
                if causes & inputs and (now_spent := graph.spend(spent, step.move)) is not None:
                    now_nodes = (*nodes[:position], step.target, *nodes[position + 1 :])
                    state = (now_nodes, history | step.outputs & relevant, now_spent)
                    if state not in seen:
                        seen.add(state)
                        queue.append((state, (*schedule, (next(bits(causes & inputs)), step.crashed))))
    return ()


def _describe(graph: Graph, bit: int, crashed: bool) -> str:
    return f"{graph.items[bit]}{', sends, and restarts without its unsaved write' if crashed else ''}"
