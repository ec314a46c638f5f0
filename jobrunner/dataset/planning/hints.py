"""Tracing filters back to the sources, which use them as *hints* to skip files, row groups or rows.

A hint never replaces its filter, so a source may ignore it. Filters are traced up to three times:

    before compilation  to choose the new files of an incremental source
    before the schemas  to avoid reading the footers of partitions that are ruled out
    in the optimizer    where schemas also let a filter pass a union, or reach the right side of a join
"""

import operator
from collections.abc import Callable, Container, Mapping
from functools import reduce

from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import (
    Column,
    Expression,
    columns_in,
    conjuncts,
    disjuncts,
    functions_in,
    substitute,
)
from jobrunner.dataset.plan import Node

UNKNOWN_COLUMN = Column(f"{nodes.HIDDEN_PREFIX}unknown")  # A placeholder for an unknown value, which rules out no rows.


def trace_filters(root: Node, origin: Callable[[Node, int, str], Expression]) -> Mapping[Node, Expression]:
    """Return for each node the condition that later filters put on its rows.

    `origin(node, position, name)` returns the node's column `name` as an expression on its input at `position`. It
    returns UNKNOWN_COLUMN if a filter on that column cannot be pushed to that input.
    """
    conditions: dict[Node, Expression] = {root: UNKNOWN_COLUMN}
    for node in reversed(nodes.topological(root)):
        pushed = conditions[node]
        if isinstance(node, nodes.FilterNode):
            pushed = reduce(operator.and_, [*map(without_functions, conjuncts(node.condition)), pushed])
        for position, source in enumerate(node.inputs):
            origins = {name: origin(node, position, name) for name in columns_in(pushed) if name != UNKNOWN_COLUMN.name}
            condition = substitute(pushed, origins)
            if source in conditions:  # With several consumers, a row is needed if any of them needs it.
                condition = condition | conditions[source]
            if set(columns_in(condition)) == {UNKNOWN_COLUMN.name}:
                condition = UNKNOWN_COLUMN
            conditions[source] = condition
    return conditions


def without_functions(expression: Expression) -> Expression:
    if functions_in(expression):  # It calls a user's function.
        return UNKNOWN_COLUMN
    return expression


def source_hints(root: Node, input_column: Callable[[Node, int, str], str | None]) -> dict[Node, list[Expression]]:
    """Return the hints of each source. No hint is pushed through a user's function, or a node with several consumers.

    `input_column(node, position, name)` returns a column's name in the input at `position`, or None to stop filters.
    """
    uses = nodes.use_counts(root)

    def origin(node: Node, position: int, name: str) -> Expression:
        if node.functions or uses[node.inputs[position]] > 1:
            return UNKNOWN_COLUMN
        return Column(input_column(node, position, name) or UNKNOWN_COLUMN.name)

    conditions = trace_filters(root, origin)
    hints: dict[Node, list[Expression]] = {}
    for node in nodes.reads_of(root):
        known_names = set(columns_in(conditions[node])) - {UNKNOWN_COLUMN.name}
        hints[node] = [hint for part in conjuncts(conditions[node]) for hint in implied_conditions(part, known_names)]
    return hints


def pushdown_column(node: Node, name: str) -> str | None:
    """Return the input column to which a filter on the result column `name` can be pushed down, or None."""
    match node:
        case nodes.ProjectNode(projection=projection) if name not in projection.unnested:
            return projection.copied_column(name)
        case nodes.FilterNode() | nodes.SortNode() | nodes.DistinctNode(key=nodes.Key(fields=(None,))):
            return name  # The key field None stands for the whole row.
        case nodes.ExplodeNode() if name != node.name:
            return name
        case nodes.AggregateNode(key=key) | nodes.DistinctNode(key=key):
            return next((field for field in key.fields if isinstance(field, str) and field == name), None)
    return None


def reads_only(expression: Expression, names: Container[str]) -> bool:
    """Return whether an expression reads some of these columns, and no others."""
    return bool(columns_in(expression)) and all(name in names for name in columns_in(expression))


def implied_conditions(condition: Expression, names: Container[str]) -> list[Expression]:
    """Return what a condition implies for some of its columns, if anything: `(a & x) | (b & y)` implies `a | b`."""
    alternatives = []
    for alternative in disjuncts(condition):
        parts = [part for part in conjuncts(alternative) if reads_only(part, names)]
        if not parts:
            return []
        alternatives.append(reduce(operator.and_, parts))
    return [reduce(operator.or_, alternatives)]
