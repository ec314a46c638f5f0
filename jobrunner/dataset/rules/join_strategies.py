"""The rule that chooses between a shuffle and a broadcast for each join."""

from collections.abc import Callable

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types
from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import JoinStrategy, Key, Node, Projection, ordered_nodes, rewritten, topological
from jobrunner.dataset.plan.lineage import RowSchema
from jobrunner.dataset.plan.nodes import joins_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.pushdown import push_down_filters
from jobrunner.dataset.rules.used_columns import prune_columns

# A side with more joins in a row is estimated without being optimized. Otherwise planning a loop would take quadratic
# time, because each round would optimize all earlier ones.
_OPTIMIZED_JOINS_MAX = 8


def broadcast_small_sides(plan: ResolvedPlan) -> Node:
    """Send a small side of a join to every task, so that the other side needs no shuffle."""
    if not joins_of(plan.root):
        return plan.root
    estimates = Estimates(prune_columns(plan))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, nodes.JoinNode) and node.strategy is None:
            return plan.copy(node, inputs=inputs, strategy=_join_strategy(plan, node, estimates.is_small))
        return plan.with_inputs(node, inputs)

    return rewritten(plan.root, rewrite)


def with_pinned_strategies(plan: ResolvedPlan, *, is_ordered: bool) -> Node:
    """Pin the strategy of joins with `broadcast=`, an observable order, or a schema but a schemaless right side.

    The strategy affects the order of the rows, which must not depend on filters or projections after the join. The size
    of each side is therefore estimated without them.
    """
    ordered = ordered_nodes(plan.root, is_ordered=is_ordered)
    depths = _join_depths(plan.root)
    unoptimized = Estimates(plan)

    def is_small_alone(side: Node, as_records: bool) -> bool:
        if depths[side] > _OPTIMIZED_JOINS_MAX:
            return unoptimized.is_small(side, as_records)

        side_plan = replace(plan, root=side, needs_result=True)
        side_plan = replace(side_plan, root=push_down_filters(side_plan))
        return Estimates(prune_columns(side_plan)).is_small(side_plan.root, as_records)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not isinstance(node, nodes.JoinNode):
            return plan.with_inputs(node, inputs)
        if plan.is_typed(node) and not plan.is_typed(inputs[1]) and node.spec.left.columns and not node.functions:
            strategy = _join_strategy(plan, node, is_small_alone)
            matched = _matched_keys(plan, replace(node, inputs=inputs, strategy=strategy))
            spec = replace(node.spec, right=node.spec.left)
            return plan.copy(node, inputs=(inputs[0], matched), spec=spec, strategy=strategy)
        if node in ordered or node.broadcast is not None:
            return plan.copy(node, inputs=inputs, strategy=_join_strategy(plan, node, is_small_alone))
        return plan.with_inputs(node, inputs)

    return rewritten(plan.root, rewrite)


def _join_depths(root: Node) -> dict[Node, int]:
    """Return for each node the greatest number of joins between a source and its result."""
    depths: dict[Node, int] = {}
    for node in topological(root):
        depths[node] = max((depths[source] for source in node.inputs), default=0) + isinstance(node, nodes.JoinNode)
    return depths


def _matched_keys(plan: ResolvedPlan, node: nodes.JoinNode) -> Node:
    """Return a node with the left keys that match a schemaless right side. Only keys are then converted to Python."""
    table, records = node.inputs
    names = node.spec.left.columns or ()
    projection = Projection({name: Column(name) for name in names}, keeps_others=False)
    keys = plan.add(nodes.ProjectNode(node.call, (table,), projection))
    distinct = plan.add(nodes.DistinctNode(node.call, (keys,), Key("join", names)))
    matched = nodes.JoinNode(
        node.call, (distinct, records), replace(node.spec, how="semi"), node.broadcast, node.strategy
    )

    # Unlike the user's own semi join, it has plain types, because the order of categories is lost in Python.
    types = {name: arrow_types.value_type(data_type) for name, data_type in plan.row_schemas[keys].types.items()}
    plan.row_schemas[matched] = RowSchema(types, is_open=False)
    return matched


def _join_strategy(plan: ResolvedPlan, node: nodes.JoinNode, is_small: Callable[[Node, bool], bool]) -> JoinStrategy:
    left, right = node.inputs
    spec = node.spec
    if spec.how == "outer" or node.broadcast is False:
        return "shuffle"
    as_records = not plan.joins_tables(node)
    needs_left_fields = as_records and spec.suffix is not None and not spec.is_semi_or_anti
    if node.broadcast or (not needs_left_fields and is_small(right, as_records)):
        return "broadcast right"
    if spec.how == "inner" and not as_records and is_small(left, as_records):
        return "broadcast left"
    return "shuffle"
