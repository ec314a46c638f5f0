"""The rule for a filter that keeps only the first ranks, as in `rank <= 3`.

Each task can then rank its own rows before the shuffle, and drop the others.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import (
    RANKING_FUNCTIONS,
    Call,
    Column,
    Expression,
    Literal,
    conjuncts,
    disjuncts,
)
from jobrunner.dataset.plan.graph import Node, consumers_by_node, only_filters_or_projects
from jobrunner.dataset.plan.nodes import WindowNode, windows_of
from jobrunner.dataset.plan.schemas import ResolvedPlan


def bound_ranks(plan: ResolvedPlan) -> ResolvedPlan:
    """Find the ranks and row numbers of which a filter keeps only the lowest."""
    consumers = consumers_by_node(plan.root)
    bounds = dict[Node, int]()
    for node in windows_of(plan.root):
        if node.window.name in RANKING_FUNCTIONS and (found := list(_rank_bounds(plan, node, consumers))):
            bounds[node] = max(1, min(found))
    return replace(plan, rank_bounds=bounds)


def _rank_bounds(plan: ResolvedPlan, window: WindowNode, consumers: Mapping[Node, Sequence[Node]]) -> Iterator[int]:
    """Yield the upper bounds that filters put on a window's column, before any step can notice a missing row."""
    from jobrunner.dataset.expressions.functions import can_fail  # Lazy, because it imports pyarrow.

    node: Node = window
    names = {window.name}
    while len(consumers[node]) == 1 and only_filters_or_projects(node := consumers[node][0]):
        if any(map(can_fail, node.expressions)):
            return

        (edge,) = plan.edges(node)
        if edge.use.condition is not None:
            yield from _upper_bounds(edge.use.condition, names)

        origins = {name: edge.lineage.origin(name) for name in {*names, *edge.lineage.named}}
        names = {name for name, origin in origins.items() if origin is not None and origin.column in names}


def _upper_bounds(condition: Expression, names: set[str]) -> Iterator[int]:
    match condition:
        case Call(name="&"):
            for term in conjuncts(condition):
                yield from _upper_bounds(term, names)
        case Call(name="|"):
            bounds = [list(_upper_bounds(term, names)) for term in disjuncts(condition)]
            if all(bounds):
                yield max(map(min, bounds))
        case Call(name=">" | ">=" | "==", operands=(Literal(value=int(bound)), Column(name=name))) if name in names:
            yield bound
        case Call(name="<" | "<=" | "==", operands=(Column(name=name), Literal(value=int(bound)))) if name in names:
            yield bound
        case Call(name="is_in", operands=(Column(name=name),), options={"other": values}) if name in names:
            if values and all(isinstance(value, int) for value in values):
                yield max(values)
