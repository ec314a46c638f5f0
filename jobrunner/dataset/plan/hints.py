"""Traces filter conditions back to the sources, which use them as *hints* to skip files, row groups or rows.

A hint never replaces its filter, so a source may ignore it. Filters are traced up to three times:

    before compilation  to choose the new files of an incremental source
    before the schemas  to avoid reading the footers of partitions that are ruled out
    in the optimizer    where schemas also let a filter pass a union, or reach the right side of a join
"""

import operator
from collections.abc import Callable, Container, Mapping
from functools import reduce

from jobrunner.dataset.expressions.tree import (
    Column,
    Expression,
    columns_in,
    conjuncts,
    disjuncts,
    functions_in,
    substitute,
)
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, Node, PlanEdge, Schemas, count_consumers, edges_of, topological
from jobrunner.dataset.plan.lineage import RowSchema
from jobrunner.dataset.plan.nodes import reads_of

# At most this many conditions of later filters pass a node, so that planning time stays in proportion to the plan.
MOVING_CONDITIONS_MAX = 32
UNKNOWN_COLUMN = Column(f"{HIDDEN_PREFIX}unknown")  # A placeholder for an unknown value, which rules out no rows.


def trace_filters(
    root: Node,
    translate: Callable[[PlanEdge, Expression], Expression],
    schemas: Schemas,
    *,
    terms_max: int | None = None,
) -> Mapping[Node, Expression]:
    """Return for each source the condition that later filters put on its rows.

    `translate` expresses a condition on a node in terms of one input, with UNKNOWN_COLUMN for what cannot be.
    Only the first `terms_max` conditions pass a node, if that is set.
    """
    conditions: dict[Node, list[Expression]] = {root: []}  # The terms of a conjunction.
    for node in reversed(topological(root)):
        for edge in edges_of(node, schemas):
            terms = conditions[node]
            if edge.use.condition is not None:
                terms = [*map(without_functions, conjuncts(edge.use.condition)), *terms]

            translated = (translate(edge, term) for term in terms[:terms_max])
            terms = [term for term in translated if columns_in(term) != (UNKNOWN_COLUMN.name,)]

            # With several consumers, a row is needed if any of them needs it.
            if edge.source in conditions:
                others = conditions[edge.source]
                terms = [_all_of(terms) | _all_of(others)] if terms and others else []
            conditions[edge.source] = terms
    return {node: _all_of(conditions[node]) for node in reads_of(root)}


def _all_of(terms: list[Expression]) -> Expression:
    return reduce(operator.and_, terms or [UNKNOWN_COLUMN])


def has_filters(root: Node) -> bool:
    return any(use.condition is not None for node in topological(root) for use in node.uses)


def without_functions(expression: Expression) -> Expression:
    if functions_in(expression):
        # It calls a user's function.
        return UNKNOWN_COLUMN
    return expression


def source_hints(
    root: Node, input_column: Callable[[PlanEdge, str], str | None], schemas: Mapping[Node, RowSchema] = {}
) -> dict[Node, list[Expression]]:
    """Return the hints of each source. No hint is pushed through a user's function, or a node with several consumers.

    `input_column(edge, name)` returns a column's name in the edge's input, or None to stop filters.
    """
    if not has_filters(root):
        return {node: [] for node in reads_of(root)}

    consumer_counts = count_consumers(topological(root))

    def translate(edge: PlanEdge, condition: Expression) -> Expression:
        if edge.node.functions or consumer_counts[edge.source] > 1:
            return UNKNOWN_COLUMN
        names = {name: input_column(edge, name) or UNKNOWN_COLUMN.name for name in columns_in(condition)}
        return renamed(condition, names)

    conditions = trace_filters(root, translate, schemas, terms_max=MOVING_CONDITIONS_MAX)
    hints: dict[Node, list[Expression]] = {}
    for node in reads_of(root):
        known_names = set(columns_in(conditions[node])) - {UNKNOWN_COLUMN.name}
        hints[node] = [hint for part in conjuncts(conditions[node]) for hint in implied_conditions(part, known_names)]
    return hints


def renamed(expression: Expression, names: Mapping[str, str]) -> Expression:
    changes = {old: Column(new) for old, new in names.items() if old != new}
    return substitute(expression, changes) if changes else expression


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
