"""The rule that ends a stage with each function that has `expensive=True`.

`resume` reuses a task only if its stage is unchanged. A `StoreNode` therefore needs all of its input, in order, and no
other rule moves anything across it. Nothing that follows it can then change the stages before it.
"""

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import (
    Call,
    Column,
    Expression,
    FunctionCall,
    has_expensive_apply,
    operands_of,
    temporary_name,
    with_replaced_nodes,
)
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, Projection, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan

# These evaluate their first operand for all rows, and each other one only for some.
_CONDITIONALS = ("when", "coalesce", "fill_null")


def with_stored_results(plan: ResolvedPlan) -> Node:
    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not node.stores_results:
            return plan.with_inputs(node, inputs)
        # A filter must pass records without a schema on unchanged, so they cannot carry a further field.
        if isinstance(node, nodes.ProjectNode) or (isinstance(node, nodes.FilterNode) and plan.is_typed(node)):
            return _with_calls_first(plan, node, *inputs)
        if isinstance(node, nodes.MapNode | nodes.MapGroupsNode) and node.declares_rows:
            # The next stage converts the rows, so that a corrected `schema=` repeats no call.
            calls = plan.add(replace(node, inputs=inputs, declared=None))
            return plan.add(nodes.StoreNode(node.call, (calls,), method="map", declared=node.declared))
        return plan.add(nodes.StoreNode(node.call, (plan.with_inputs(node, inputs),)))

    return rewritten(plan.root, rewrite)


def _with_calls_first(plan: ResolvedPlan, step: nodes.ProjectNode | nodes.FilterNode, source: Node) -> Node:
    """Store the results of each expensive `apply` in a temporary column, so that the rest of a step may change."""
    computed = step.projection.computed if isinstance(step, nodes.ProjectNode) else {"": step.condition}
    # As parts of one tree, the expressions still share their common nodes afterwards.
    tree: Expression = Call("all", tuple(computed.values()))
    # The stage's name is part of its fingerprint, and must not depend on the method that has the expressions.
    call = replace(step.call, method="apply")
    names = list[str]()
    while parts := _next_stored_parts(tree):
        columns = {temporary_name("apply", number): part for number, part in enumerate(parts, len(names) + 1)}
        names += columns
        calls = plan.add(nodes.ProjectNode(call, (source,), Projection(columns)))
        source = plan.add(nodes.StoreNode(call, (calls,)))
        tree = with_replaced_nodes(tree, {id(part): Column(name) for name, part in columns.items()})

    expressions = operands_of(tree)
    rest: Node
    if isinstance(step, nodes.FilterNode):
        rest = replace(step, inputs=(source,), condition=expressions[0])
    else:
        projection = replace(step.projection, computed=dict(zip(computed, expressions, strict=True)))
        rest = replace(step, inputs=(source,), projection=projection)
        if not projection.keeps_others:
            return plan.add(rest)
    return plan.add(nodes.ProjectNode(step.call, (plan.add(rest),), Projection(dropped=tuple(names))))


def _next_stored_parts(tree: Expression) -> list[Expression]:
    """Return the first expensive call that all rows reach, or else all conditionals that have such calls.

    Outside its conditional, a function would be called for rows from which that protects it.
    """
    reached = [tree]
    conditionals = {}
    for part in reached:
        operands = operands_of(part)
        if isinstance(part, Call) and part.name in _CONDITIONALS and has_expensive_apply(operands[1:]):
            conditionals[id(part)] = part
            operands = operands[:1]
        reached += [operand for operand in operands if has_expensive_apply([operand])]

    calls = [part for part in reached if isinstance(part, FunctionCall) and "expensive" in part.options]
    innermost = [call for call in calls if not has_expensive_apply(call.operands)]
    return [*innermost[:1]] or list(conditionals.values())


def before_stores(root: Node) -> list[Node]:
    """Return the nodes whose results are stored, and all that they depend on, each after its inputs."""
    stores = [node for node in topological(root) if isinstance(node, nodes.StoreNode)]
    return list(dict.fromkeys(node for store in stores for node in topological(store)))


def in_compile_order(root: Node) -> list[Node]:
    """Return each node after its inputs, and first those whose results are stored.

    Stages and calls are numbered in this order, and `resume` compares their names. A join that is added after an
    expensive function must not change them.
    """
    return list(dict.fromkeys([*before_stores(root), *topological(root)]))
