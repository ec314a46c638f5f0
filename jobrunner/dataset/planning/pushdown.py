"""Rewrites of a plan that read and shuffle less, and the columns that each node must give. They need schemas.

A condition moves towards the sources only if that cannot change a result, add a failure or hide one. So it never
crosses a user's function, and it stays where it is if it or the expression before it can fail. Even then its source
learns of it as a *hint*, to skip the files and row groups that have no matching row.
"""

import operator
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from functools import reduce

import msgspec
from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import Column, Expression, conjuncts, disjuncts, substitute
from jobrunner.dataset.keys import Key
from jobrunner.dataset.plan import (
    Aggregated,
    CallSite,
    Concat,
    Joined,
    Limit,
    Narrow,
    Node,
    Read,
    Sampled,
    Shuffle,
    is_plain,
    topological,
)
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.planning.type_rules import expression_of, key_types, right_names
from jobrunner.dataset.records.columns import Compute, Drop, Explode, Rename, Where
from jobrunner.dataset.records.grouping import ByOrder, ByValue
from jobrunner.dataset.tables.columns import outputs_of
from jobrunner.engine.functions.reducers import Count

Sources = Mapping[str, str]  # For the columns of a node that are copies, the column of one of its inputs.


class _Condition(msgspec.Struct, frozen=True, eq=False):
    expression: Expression
    call: CallSite
    is_hint: bool = False  # A later filter checks it.


def optimized(plan: ResolvedPlan) -> ResolvedPlan:
    """Return a plan with the same result. Its sources have their `hints`."""
    return _with_filters_moved(_with_scans_repeated(plan))


def _copied(plan: ResolvedPlan, node: Node, **changes: object) -> Node:
    """Return a changed node with the same schema, and add it to what the plan knows."""
    copy = replace(node, **changes)
    if node in plan.schemas:
        plan.schemas[copy] = plan.schemas[node]
    if node in plan.scans:
        plan.scans[copy] = plan.scans[node]
    return copy


def _with_scans_repeated(plan: ResolvedPlan) -> ResolvedPlan:
    """Give each consumer of columnar files its own scan, with its own columns and filters, instead of a stored copy."""
    nodes = topological(plan.root)
    if sum(len(node.inputs) for node in nodes) < len(nodes):  # No node has several consumers.
        return plan
    repeatable = set[Node]()
    for node in nodes:
        is_cheap_scan = node in plan.scans and plan.scans[node].narrow((), ()).is_cheap_to_repeat
        if is_cheap_scan or (is_plain(node) and node.inputs[0] in repeatable):
            repeatable.add(node)
    copies: dict[Node, Node] = {}
    for node in nodes:
        if node in repeatable:
            continue
        inputs = []
        for source in node.inputs:
            if source in repeatable:
                inputs.append(_copied_chain(plan, source))
            else:
                inputs.append(copies[source])
        copies[node] = _copied(plan, node, inputs=tuple(inputs))
    return ResolvedPlan(copies.get(plan.root, plan.root), plan.schemas, plan.scans)


def _copied_chain(plan: ResolvedPlan, last: Node) -> Node:
    inputs: tuple[Node, ...] = ()
    for node in topological(last):
        inputs = (_copied(plan, node, inputs=inputs),)
    return inputs[0]


# --- filters ---------------------------------------------------------------------------------------------------------


def _with_filters_moved(plan: ResolvedPlan) -> ResolvedPlan:
    nodes = topological(plan.root)
    uses = Counter(source for node in nodes for source in node.inputs)
    arriving: dict[Node, list[_Condition]] = defaultdict(list)  # The conditions on the result of each node.
    staying: dict[Node, list[_Condition]] = {}  # Those that do not move below it.
    shared: dict[tuple[Node, int], list[_Condition]] = {}  # Those for an input that others read too.
    for node in reversed(nodes):
        staying[node], passed = _pass_on(plan, node, arriving[node])
        for position, (source, conditions) in enumerate(zip(node.inputs, passed, strict=True)):
            if uses[source] == 1:
                arriving[source] = conditions
            else:
                shared[node, position] = conditions
    rewritten: dict[Node, Node] = {}
    for node in nodes:
        inputs = tuple(
            _filtered(plan, rewritten[source], shared.get((node, position), ()))
            for position, source in enumerate(node.inputs)
        )
        if isinstance(node, Read):
            result = _copied(plan, node, hints=tuple(condition.expression for condition in arriving[node]))
        elif _movable_condition(plan, node) is not None:
            result = inputs[0]
        else:
            result = _copied(plan, node, inputs=inputs)
        rewritten[node] = _filtered(plan, result, staying[node])
    return ResolvedPlan(rewritten[plan.root], plan.schemas, plan.scans)


def _filtered(plan: ResolvedPlan, node: Node, conditions: Iterable[_Condition]) -> Node:
    """Return a node followed by one filter for each call that the conditions come from."""
    by_call: dict[int, list[_Condition]] = defaultdict(list)
    for condition in conditions:
        if not condition.is_hint:
            by_call[id(condition.call)].append(condition)
    for same_call in by_call.values():
        expression = _all_of(condition.expression for condition in same_call)
        call = replace(same_call[0].call, arguments=str(expression))
        filtered = Narrow(call, (node,), Where(expression))
        plan.schemas[filtered] = plan.schemas[node]
        node = filtered
    return node


def _all_of(expressions: Iterable[Expression]) -> Expression:
    result: Expression = reduce(operator.and_, expressions)
    return result


def _movable_condition(plan: ResolvedPlan, node: Node) -> Expression | None:
    if node in plan.schemas and isinstance(node, Narrow) and isinstance(node.operator, Where) and not node.functions:
        return node.operator.condition
    return None


def _pass_on(
    plan: ResolvedPlan, node: Node, conditions: list[_Condition]
) -> tuple[list[_Condition], list[list[_Condition]]]:
    """Return the conditions that stay after a node, and those that move to each of its inputs."""
    own_condition = _movable_condition(plan, node)
    if own_condition is not None:
        return _pass_filter(node.call, own_condition, conditions)
    passed: list[list[_Condition]] = [[] for _ in node.inputs]
    if not (conditions and node.inputs) or node.functions or plan.input_schemas(node) is None:
        return conditions, passed
    can_fail = any(expression.can_fail for expression in node.expressions)
    exact, implied = _sources(plan, node)
    staying = []
    for condition in conditions:
        is_checked = _move(node, condition, exact, passed)
        if not is_checked or can_fail:
            staying.append(condition)
        for sources, exact_sources, target in zip(implied, exact, passed, strict=True):
            if not _has_all(exact_sources, condition.expression):
                target += _implied(condition, sources)
    if can_fail:
        passed = [list(map(_as_hint, target)) for target in passed]
    return staying, passed


def _pass_filter(
    call: CallSite, own: Expression, later: list[_Condition]
) -> tuple[list[_Condition], list[list[_Condition]]]:
    parts = [_Condition(part, call) for part in conjuncts(own)]
    fallible = [part for part in parts if part.expression.can_fail]
    safe = [part for part in parts if not part.expression.can_fail]
    if not fallible:
        return [], [safe + later]
    staying = fallible + later
    return staying, [safe + list(map(_as_hint, staying))]


def _as_hint(condition: _Condition) -> _Condition:
    return replace(condition, is_hint=True)


def _has_all(sources: Container[str], expression: Expression) -> bool:
    return bool(expression.columns) and all(name in sources for name in expression.columns)


def _renamed(condition: _Condition, expression: Expression, sources: Sources) -> _Condition:
    columns = {name: Column(source) for name, source in sources.items()}
    return replace(condition, expression=substitute(expression, columns))


def _move(node: Node, condition: _Condition, exact: Sequence[Sources], passed: list[list[_Condition]]) -> bool:
    """Pass a condition to the inputs that have its columns. Return whether the node's result then satisfies it."""
    are_able = [_has_all(sources, condition.expression) for sources in exact]
    for is_able, sources, target in zip(are_able, exact, passed, strict=True):
        if is_able:
            target.append(_renamed(condition, condition.expression, sources))
    if isinstance(node, Concat):
        return all(are_able)
    return any(are_able)


def _implied(condition: _Condition, sources: Sources) -> list[_Condition]:
    """Return what a condition says about some of its columns: `(a & x) | (b & y)` implies `a | b`."""
    alternatives = []
    for alternative in disjuncts(condition.expression):
        parts = [part for part in conjuncts(alternative) if _has_all(sources, part)]
        if not parts:
            return []
        alternatives.append(_all_of(parts))
    return [_renamed(condition, reduce(operator.or_, alternatives), sources)]


def _sources(plan: ResolvedPlan, node: Node) -> tuple[list[Sources], list[Sources]]:
    """Return, for each input, the columns on which filtering it is the same as filtering the node's result.

    Also return those on which it is merely harmless, provided that the result is filtered too.
    """
    schemas = [plan.schemas[source] for source in node.inputs]
    same = {name: name for name in schemas[0].names}
    exact: Sources = {}
    match node:
        case Joined():
            return _join_sources(plan, node)
        case Concat():
            fields = plan.schemas[node]
            of_inputs: list[Sources] = [{one.name: one.name for one in schema if one in fields} for schema in schemas]
            return of_inputs, of_inputs
        case Narrow(operator=Compute() | Drop() | Rename() as projection):
            outputs = outputs_of(projection, schemas[0].names)
            exact = {name: output.name for name, output in outputs.items() if isinstance(output, Column)}
        case Narrow(operator=Explode(name=exploded)):
            exact = {name: name for name in same if name != exploded}
        case Shuffle(before=ByOrder()) | Shuffle(before=ByValue(key=Key(columns=None))):
            exact = same
        case Aggregated(key=key) | Shuffle(before=ByValue(key=key)):
            exact = {field: field for field in key.fields if isinstance(field, str)}
    return [exact], [exact]


def _join_sources(plan: ResolvedPlan, node: Joined) -> tuple[list[Sources], list[Sources]]:
    spec = node.spec
    left, right = (plan.schemas[source] for source in node.inputs)
    if spec.how == "outer":
        return [{}, {}], [{}, {}]
    from_left = {name: name for name in left.names}
    from_right: dict[str, str] = {}
    if spec.how == "inner":
        from_right = right_names(spec, left, right)
    right_keys = {}  # A right row whose key fails a condition can only match left rows that fail it too.
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=False):
        are_names = isinstance(left_field, str) and isinstance(right_field, str)
        if are_names and left.field(left_field).type == right.field(right_field).type:
            right_keys[str(left_field)] = str(right_field)
    return [from_left, from_right], [from_left, right_keys | from_right]


# --- columns ---------------------------------------------------------------------------------------------------------


def needed_columns(plan: ResolvedPlan, *, needs_result: bool) -> dict[Node, list[str]]:
    """Return the columns that each node with a schema must give, in order. A count needs none of the result."""
    wanted: dict[Node, set[str]] = defaultdict(set)
    if needs_result and plan.root in plan.schemas:
        wanted[plan.root].update(plan.schemas[plan.root].names)
    needed = {}
    for node in reversed(topological(plan.root)):
        if node in plan.schemas:
            needed[node] = [name for name in plan.schemas[node].names if name in wanted[node]]
        columns = None
        if node in plan.schemas and node.inputs and plan.input_schemas(node) is not None:
            columns = _columns_read(plan, node, needed[node])
        for position, source in enumerate(node.inputs):
            if columns is not None:
                wanted[source].update(columns[position])
            elif source in plan.schemas:
                wanted[source].update(plan.schemas[source].names)
    return needed


def _columns_read(plan: ResolvedPlan, node: Node, needed: list[str]) -> list[Iterable[str]] | None:
    """Return the columns that a node reads of each input to give those that are `needed`, or None for whole rows."""
    schemas = [plan.schemas[source] for source in node.inputs]
    match node:
        case Narrow(operator=Compute() | Drop() | Rename() as projection):
            outputs = outputs_of(projection, schemas[0].names)
            return [[column for name in needed for column in outputs[name].columns]]
        case Narrow(operator=Where(condition=condition)):
            return [[*needed, *condition.columns]]
        case Narrow(operator=Explode(name=name)):
            return [[*needed, name]]
        case Aggregated():
            return _columns_aggregated(node)
        case Shuffle(before=ByValue(key=key) | ByOrder(key=key)) | Limit(before=ByOrder(key=key)):
            if key.columns is not None:
                return [[*needed, *key.columns]]
        case Concat() | Limit() | Sampled():
            return [needed] * len(schemas)
        case Joined(spec=spec) if key_types(spec, *schemas) is not None:
            added = right_names(spec, *schemas)
            left = [name for name in needed if name not in added]
            right = [added[name] for name in needed if name in added]
            return [[*left, *(spec.left.columns or ())], [*right, *(spec.right.columns or ())]]
    return None


def _columns_aggregated(node: Aggregated) -> list[Iterable[str]] | None:
    columns = list(node.key.columns or ())
    for reducer in node.reducers.values():
        if reducer.field is not None:
            columns += expression_of(reducer.field).columns
        elif not isinstance(reducer, Count):
            return None
    return [columns]
