"""What a plan asks of its sources, as far as that is known before their schemas are.

It lets a source skip partitions without opening them. The optimizer finds more later, when it has the schemas.
"""

from jobrunner.dataset.expressions.tree import Column, Expression, conjuncts, substitute
from jobrunner.dataset.plan import (
    AggregateNode,
    FilterNode,
    JoinNode,
    Node,
    ProjectNode,
    SortNode,
    ordered_nodes,
    topological,
)
from jobrunner.dataset.scans.interface import Demand


def find_demands(root: Node, *, needs_result: bool) -> dict[Node, Demand]:
    """Return the demand on each node. A node with several consumers must give everything."""
    ordered = ordered_nodes(root, is_ordered=needs_result)
    demands = {root: Demand(columns=None if needs_result else frozenset())}
    for node in reversed(topological(root)):
        columns = _named_columns(node, demands[node].columns)
        for position, source in enumerate(node.inputs):
            conditions = _conditions(node, position, demands[node].conditions, is_ordered=node in ordered)
            if source in demands:
                demands[source] = Demand()
            else:
                demands[source] = Demand(columns, conditions)
    return demands


def _named_columns(node: Node, later: frozenset[str] | None) -> frozenset[str] | None:
    if isinstance(node, JoinNode) and node.spec.suffix:  # What a name refers to depends on all columns.
        return None
    reads = node.reads
    if isinstance(node, ProjectNode):
        reads = node.projection.reads
    if isinstance(node, AggregateNode) or (isinstance(node, ProjectNode) and not node.projection.keeps_others):
        later = frozenset()
    if reads is None or later is None:
        return None
    return later.union(reads)


def _conditions(
    node: Node, position: int, later: tuple[Expression, ...], *, is_ordered: bool
) -> tuple[Expression, ...]:
    """Return conditions that a row of an input must meet to affect the result, if the input has their columns."""
    if node.functions:
        return ()
    match node:
        case FilterNode():
            return (*conjuncts(node.condition), *later)
        case SortNode():
            return later
        case JoinNode() if position == 0 and node.spec.how != "outer" and not is_ordered:
            return later  # The order of a join depends on the size of its sides.
        case ProjectNode(projection=projection):
            passed = []
            for condition in later:
                sources = {name: projection.copied_column(name) for name in condition.columns}
                copies = {name: Column(source) for name, source in sources.items() if source is not None}
                if len(copies) == len(sources):
                    passed.append(substitute(condition, copies))
            return tuple(passed)
    return ()
