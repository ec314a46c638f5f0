"""The rule that moves filters towards the sources. It applies to nodes with a schema.

A condition moves towards the sources only if that cannot change a result, add a failure or hide one. So it never
crosses a user's function, and stays in place if it or the preceding expression can fail. A condition that stays because
of a possible failure still reaches the source as a hint (see `hints.py`).
"""

import operator
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial, reduce

import msgspec
from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import Expression, columns_in, conjuncts
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import CallSite, Node, PlanEdge, count_consumers, topological
from jobrunner.dataset.plan.hints import MOVING_CONDITIONS_MAX, implied_conditions, reads_only, renamed, source_hints
from jobrunner.dataset.plan.lineage import Derivation
from jobrunner.dataset.plan.schemas import ResolvedPlan


class _Condition(msgspec.Struct, frozen=True, eq=False):
    expression: Expression
    call: CallSite


def push_down_filters(plan: ResolvedPlan) -> Node:
    """Filter rows as early as possible, and give the sources their `hints`."""
    all_nodes = topological(plan.root)
    consumer_counts = count_consumers(all_nodes)
    incoming: dict[Node, list[_Condition]] = defaultdict(list)  # The conditions on the result of each node.
    # The conditions that cannot move to each node's inputs.
    remaining: dict[Node, list[_Condition]] = {}
    on_shared_inputs: dict[tuple[Node, int], list[_Condition]] = {}  # The conditions on inputs with several consumers.
    for node in reversed(all_nodes):
        remaining[node], per_input = _push_through_node(plan, node, incoming[node])
        for position, (source, conditions) in enumerate(zip(node.inputs, per_input, strict=True)):
            if consumer_counts[source] == 1:
                incoming[source] = conditions
            else:
                on_shared_inputs[node, position] = conditions

    hints = source_hints(plan.root, partial(input_column, plan), plan.row_schemas)
    rewritten: dict[Node, Node] = {}
    for node in all_nodes:
        inputs = tuple(
            _with_filters(plan, rewritten[source], on_shared_inputs.get((node, position), ()))
            for position, source in enumerate(node.inputs)
        )
        if node in hints:
            result = plan.copy(node, hints=tuple(hints[node]))
        elif _movable_condition(plan, node) is not None:
            result = inputs[0]
        else:
            result = plan.with_inputs(node, inputs)
        rewritten[node] = _with_filters(plan, result, remaining[node])
    return rewritten[plan.root]


def _with_filters(plan: ResolvedPlan, node: Node, conditions: Iterable[_Condition]) -> Node:
    by_call: dict[int, list[_Condition]] = defaultdict(list)
    for condition in conditions:
        by_call[id(condition.call)].append(condition)
    for same_call in by_call.values():
        expression = reduce(operator.and_, (condition.expression for condition in same_call))
        call = replace(same_call[0].call, arguments=str(expression))
        node = plan.add(nodes.FilterNode(call, (node,), expression))
    return node


def _can_fail(expression: Expression) -> bool:
    from jobrunner.dataset.expressions.functions import can_fail  # Lazy, because it imports pyarrow.

    return can_fail(expression)


def _movable_condition(plan: ResolvedPlan, node: Node) -> Expression | None:
    if plan.is_typed(node) and node.inputs and not node.functions:
        return node.uses[0].condition
    return None


def _push_through_node(
    plan: ResolvedPlan, node: Node, conditions: list[_Condition]
) -> tuple[list[_Condition], list[list[_Condition]]]:
    """Return the conditions that stay after a node, and those that move to each of its inputs."""
    own_condition = _movable_condition(plan, node)
    if own_condition is not None:
        own_parts = [_Condition(part, node.call) for part in conjuncts(own_condition)]
        safe_parts = [part for part in own_parts if not _can_fail(part.expression)]
        if fallible_parts := [part for part in own_parts if _can_fail(part.expression)]:
            return fallible_parts + conditions, [safe_parts]
        return [], [safe_parts + conditions]
    per_input: list[list[_Condition]] = [[] for _ in node.inputs]
    if not (conditions and node.inputs) or node.functions or not plan.is_typed(*node.inputs):
        return conditions, per_input
    if any(map(_can_fail, node.expressions)) or isinstance(node, nodes.RepartitionNode):
        return conditions, per_input

    edges = plan.edges(node)
    remaining = []
    for condition in conditions[:MOVING_CONDITIONS_MAX]:
        names = columns_in(condition.expression)
        for edge in edges:
            sources = input_columns(plan, edge, names)
            parts = implied_conditions(condition.expression, sources)
            if reads_only(condition.expression, sources):
                parts = [condition.expression]
            per_input[edge.position] += [replace(condition, expression=renamed(part, sources)) for part in parts]

        if not names or not is_enforced_by_inputs(plan, edges, names):
            remaining.append(condition)
    return remaining + conditions[MOVING_CONDITIONS_MAX:], per_input


def input_column(plan: ResolvedPlan, edge: PlanEdge, name: str) -> str | None:
    """Return the input column to which a test of a result column can be applied too. It must have the same type."""
    origin = edge.filter_origin(name)
    if origin is None or origin.column is None or not plan.is_typed(edge.node, edge.source):
        return None

    input_type = plan.row_schemas[edge.source].types.get(origin.column)
    has_same_type = input_type is not None and input_type == plan.row_schemas[edge.node].types.get(name)
    return origin.column if has_same_type else None


def input_columns(plan: ResolvedPlan, edge: PlanEdge, names: Iterable[str]) -> dict[str, str]:
    """Map those result columns that have an `input_column` to it."""
    return {name: source for name in names if (source := input_column(plan, edge, name)) is not None}


def is_enforced_by_inputs(plan: ResolvedPlan, edges: Sequence[PlanEdge], names: Sequence[str]) -> bool:
    """Return whether a node's result passes a test of these columns, once each input that can take it has passed."""

    def derives(edge: PlanEdge, derivation: Derivation) -> bool:
        origins = (edge.lineage.origin(name) if input_column(plan, edge, name) else None for name in names)
        return all(origin is not None and origin.derivation is derivation for origin in origins)

    is_from_one = any(derives(edge, Derivation.SAME_ROW) for edge in edges)
    return is_from_one or all(derives(edge, Derivation.WIDENED) for edge in edges)
