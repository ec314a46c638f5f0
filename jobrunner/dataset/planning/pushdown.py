"""The rule that moves filters towards the sources. It applies to nodes with a schema.

A condition moves towards the sources only if that cannot change a result, add a failure or hide one. So it never
crosses a user's function, and stays in place if it or the preceding expression can fail. A condition that stays because
of a possible failure still reaches the source as a hint (see `hints.py`).
"""

import operator
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial, reduce

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import Column, Expression, conjuncts, substitute
from jobrunner.dataset.plan import Node
from jobrunner.dataset.planning.hints import implied_conditions, pushdown_column, reads_only, source_hints
from jobrunner.dataset.planning.schemas import ResolvedPlan

Sources = Mapping[str, str]  # Maps each column that a node copies from an input to its name in that input.


class _Condition(msgspec.Struct, frozen=True, eq=False):
    expression: Expression
    call: nodes.CallSite


def push_down_filters(plan: ResolvedPlan) -> ResolvedPlan:
    """Filter rows as early as possible, and give the sources their `hints`."""
    all_nodes = nodes.topological(plan.root)
    uses = Counter(source for node in all_nodes for source in node.inputs)
    incoming: dict[Node, list[_Condition]] = defaultdict(list)  # The conditions on the result of each node.
    remaining: dict[Node, list[_Condition]] = {}  # The conditions that cannot move to each node's inputs.
    on_shared_inputs: dict[tuple[Node, int], list[_Condition]] = {}  # The conditions on inputs with several consumers.
    for node in reversed(all_nodes):
        remaining[node], per_input = _push_through_node(plan, node, incoming[node])
        for position, (source, conditions) in enumerate(zip(node.inputs, per_input, strict=True)):
            if uses[source] == 1:
                incoming[source] = conditions
            else:
                on_shared_inputs[node, position] = conditions
    sources_of = cache(partial(column_sources, plan))

    def input_column(node: Node, position: int, name: str) -> str | None:
        if plan.input_schemas(node) is None:
            return None
        _, copyable = sources_of(node)
        return copyable[position].get(name)

    hints = source_hints(plan.root, input_column)
    rewritten: dict[Node, Node] = {}
    for node in all_nodes:
        inputs = tuple(
            _with_filters(plan, rewritten[source], on_shared_inputs.get((node, position), ()))
            for position, source in enumerate(node.inputs)
        )
        if isinstance(node, nodes.ReadNode):
            result = plan.copy(node, hints=tuple(hints[node]))
        elif _movable_condition(plan, node) is not None:
            result = inputs[0]
        else:
            result = plan.copy(node, inputs=inputs)
        rewritten[node] = _with_filters(plan, result, remaining[node])
    return replace(plan, root=rewritten[plan.root])


def _with_filters(plan: ResolvedPlan, node: Node, conditions: Iterable[_Condition]) -> Node:
    by_call: dict[int, list[_Condition]] = defaultdict(list)
    for condition in conditions:
        by_call[id(condition.call)].append(condition)
    for same_call in by_call.values():
        expression = reduce(operator.and_, (condition.expression for condition in same_call))
        call = replace(same_call[0].call, arguments=str(expression))
        filtered = nodes.FilterNode(call, (node,), expression)
        plan.schemas[filtered] = plan.schemas[node]
        node = filtered
    return node


def _can_fail(expression: Expression) -> bool:
    from jobrunner.dataset.expressions.functions import can_fail  # Lazy, because it imports pyarrow.

    return can_fail(expression)


def _movable_condition(plan: ResolvedPlan, node: Node) -> Expression | None:
    if node in plan.schemas and isinstance(node, nodes.FilterNode) and not node.functions:
        return node.condition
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
    if not (conditions and node.inputs) or node.functions or plan.input_schemas(node) is None:
        return conditions, per_input
    if any(map(_can_fail, node.expressions)):
        return conditions, per_input
    movable, copyable = column_sources(plan, node)
    remaining = []
    for condition in conditions:
        if not _move(node, condition, movable, per_input):
            remaining.append(condition)
        for sources, movable_sources, target in zip(copyable, movable, per_input, strict=True):
            if not reads_only(condition.expression, movable_sources):
                parts = implied_conditions(condition.expression, sources)
                target += [_renamed(condition, part, sources) for part in parts]
    return remaining, per_input


def _renamed(condition: _Condition, expression: Expression, sources: Sources) -> _Condition:
    columns = {name: Column(source) for name, source in sources.items()}
    return replace(condition, expression=substitute(expression, columns))


def _move(node: Node, condition: _Condition, movable: Sequence[Sources], per_input: list[list[_Condition]]) -> bool:
    """Pass a condition to the inputs that have its columns. Return whether the node's result then satisfies it."""
    have_columns = [reads_only(condition.expression, sources) for sources in movable]
    for has_columns, sources, target in zip(have_columns, movable, per_input, strict=True):
        if has_columns:
            target.append(_renamed(condition, condition.expression, sources))
    if isinstance(node, nodes.UnionNode):
        return all(have_columns)
    return any(have_columns)


def column_sources(plan: ResolvedPlan, node: Node) -> tuple[list[Sources], list[Sources]]:
    """Return, for each input, the columns on which a filter can be moved from the node's result to that input.

    Also return the columns on which a filter can be copied to the input, provided that the result is still filtered.
    """
    schemas = [plan.schemas[source] for source in node.inputs]
    if isinstance(node, nodes.JoinNode):
        return _join_sources(node.spec, *schemas)
    fields = plan.schemas[node]
    if isinstance(node, nodes.UnionNode):
        same: list[Sources] = [{field.name: field.name for field in schema if field in fields} for schema in schemas]
        return same, same
    input_names = set(schemas[0].names)
    movable = {
        name: source for name in fields.names if (source := pushdown_column(node, name)) and source in input_names
    }
    return [movable], [movable]


def _join_sources(spec: nodes.JoinSpec, left: "pa.Schema", right: "pa.Schema") -> tuple[list[Sources], list[Sources]]:
    if spec.how == "outer":
        return [{}, {}], [{}, {}]
    from_left = {name: name for name in left.names}
    from_right: dict[str, str] = {}
    if spec.how == "inner":
        from_right = spec.right_names(left, right)
    right_keys = {}  # A right row whose key fails a condition can only match left rows that fail it too.
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=False):
        are_names = isinstance(left_field, str) and isinstance(right_field, str)
        if are_names and left.field(left_field).type == right.field(right_field).type:
            right_keys[str(left_field)] = str(right_field)
    return [from_left, from_right], [from_left, right_keys | from_right]
