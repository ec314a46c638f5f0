"""What a plan asks of its sources, as far as that is known before their schemas are.

It lets a source skip partitions without opening them, and a load choose its new files.
The optimizer finds more later, when it has the schemas.
"""

import operator
from collections import Counter
from collections.abc import Callable, Mapping
from functools import reduce

from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in, conjuncts, functions_in, substitute
from jobrunner.dataset.plan import Node
from jobrunner.dataset.scans.interface import Demand

UNKNOWN_COLUMN = Column(f"{nodes.HIDDEN}unknown")  # No directory has it, so it may have any value.


def trace_filters(root: Node, origin: Callable[[Node, int, str], Expression]) -> Mapping[Node, Expression]:
    """Return for each node the condition that later filters put on its rows.

    `origin` gives a node's column in terms of its input at a position, or UNKNOWN_COLUMN if filters must stop there.
    """
    conditions: dict[Node, Expression] = {root: UNKNOWN_COLUMN}
    for node in reversed(nodes.topological(root)):
        later = conditions[node]
        if isinstance(node, nodes.FilterNode):
            later = reduce(operator.and_, map(without_functions, conjuncts(node.condition)), later)
        for position, source in enumerate(node.inputs):
            origins = {name: origin(node, position, name) for name in columns_in(later) if name != UNKNOWN_COLUMN.name}
            condition = substitute(later, origins)
            if source in conditions:
                condition = condition | conditions[source]
            if set(columns_in(condition)) == {UNKNOWN_COLUMN.name}:
                condition = UNKNOWN_COLUMN
            conditions[source] = condition
    return conditions


def without_functions(expression: Expression) -> Expression:
    if functions_in(expression):
        return UNKNOWN_COLUMN
    return expression


def find_demands(root: Node, *, needs_result: bool) -> dict[Node, Demand]:
    """Return the demand on each node. A node with several consumers must provide all its columns and rows."""
    ordered = nodes.ordered_nodes(root, is_ordered=needs_result)
    uses = Counter(source for node in nodes.topological(root) for source in node.inputs)

    def origin(node: Node, position: int, name: str) -> Expression:
        if node.functions or uses[node.inputs[position]] > 1:
            return UNKNOWN_COLUMN
        match node:
            case nodes.FilterNode() | nodes.SortNode():
                return Column(name)
            case nodes.JoinNode() if position == 0 and node.spec.how != "outer" and node not in ordered:
                return Column(name)  # The order of a join depends on the size of its sides.
            case nodes.ProjectNode(projection=projection) if copied := projection.copied_column(name):
                return Column(copied)
        return UNKNOWN_COLUMN

    conditions = trace_filters(root, origin)
    demands = {root: Demand(columns=None if needs_result else frozenset())}
    for node in reversed(nodes.topological(root)):
        columns = _named_columns(node, demands[node].columns)
        for source in node.inputs:
            demands[source] = Demand(columns if uses[source] == 1 else None, tuple(conjuncts(conditions[source])))
    return demands


def _named_columns(node: Node, later: frozenset[str] | None) -> frozenset[str] | None:
    if isinstance(node, nodes.JoinNode) and node.spec.suffix:  # What a name refers to depends on all columns.
        return None
    reads = node.reads
    if isinstance(node, nodes.ProjectNode):
        reads = node.projection.reads
    if isinstance(node, nodes.AggregateNode) or (
        isinstance(node, nodes.ProjectNode) and not node.projection.keeps_others
    ):
        later = frozenset()
    if reads is None or later is None:
        return None
    return later.union(reads)
