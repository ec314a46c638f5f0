"""The optimizations of a logical plan, in two lists of rules.

    REWRITES     each returns the root of an equivalent plan
    DECISIONS    each records something about the nodes of the final plan, and changes none of them

A decision is stored by node, so it would be lost if a rewrite copied that node afterwards. The order within a list
matters, but any rule can be left out, so tests can disable one and check that the results stay the same.
"""

from collections.abc import Callable, Sequence, Set
from functools import partial

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types
from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import (
    TOP_RECORDS_MAX,
    InputRole,
    JoinStrategy,
    Key,
    Node,
    PlanEdge,
    Projection,
    count_consumers,
    edges_of,
    only_filters_or_projects,
    ordered_nodes,
    rewritten,
    topological,
    trace_back,
)
from jobrunner.dataset.plan.lineage import EVERY_COLUMN, RowSchema
from jobrunner.dataset.plan.nodes import joins_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.key_filters import with_key_filters
from jobrunner.dataset.rules.pushdown import push_down_filters
from jobrunner.dataset.rules.skew import bound_ranks, divide_distinct_counts, divide_windows
from jobrunner.dataset.rules.struct_fields import prune_struct_fields


def optimize(plan: ResolvedPlan, *, is_ordered: bool) -> ResolvedPlan:
    """Apply all rules. With `is_ordered`, the order of the result can be observed."""
    plan = replace(plan, root=_with_comparable_uuids(plan))
    plan = replace(plan, root=_with_pinned_strategies(plan, is_ordered=is_ordered))

    for rewrite in REWRITES:
        root = rewrite(plan)
        assert isinstance(root, Node), f"{rewrite} must return a node, or else it belongs in DECISIONS"
        plan = replace(plan, root=root)

    for decide in DECISIONS:
        decided = decide(plan)
        keeps_nodes = isinstance(decided, ResolvedPlan) and decided.root is plan.root
        assert keeps_nodes, f"{decide} changes the plan, so it belongs in REWRITES"
        plan = decided
    return plan


def repeat_scans(plan: ResolvedPlan) -> Node:
    """Give each consumer of columnar files its own scan, with its own columns and filters, instead of a stored copy."""
    all_nodes = topological(plan.root)
    if sum(len(node.inputs) for node in all_nodes) < len(all_nodes):
        # No node has several consumers.
        return plan.root
    repeatable = set[Node]()

    def private_copy(source: Node) -> Node:
        if source not in repeatable:
            return source
        return rewritten(source, lambda node, inputs: plan.copy(node, inputs=inputs))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        is_cheap_scan = node in plan.scans and plan.scans[node].narrow((), ()).is_cheap_to_repeat
        if is_cheap_scan or (only_filters_or_projects(node) and inputs[0] in repeatable):
            repeatable.add(node)
            return node
        return plan.copy(node, inputs=tuple(map(private_copy, inputs)))

    return rewritten(plan.root, rewrite)


def merge_unions(plan: ResolvedPlan) -> Node:
    """Turn nested unions into one, so that the rows of each input are converted only once."""
    consumer_counts = count_consumers(topological(plan.root))
    unions = {node for node in topological(plan.root) if isinstance(node, nodes.UnionNode)}

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        merged = list[Node]()
        for source, new_source in zip(node.inputs, inputs, strict=True):
            is_nested = node in unions and source in unions and consumer_counts[source] == 1
            merged += new_source.inputs if is_nested and plan.is_typed(node) == plan.is_typed(source) else [new_source]
        return plan.with_inputs(node, tuple(merged))

    return rewritten(plan.root, rewrite)


def limit_sorts(plan: ResolvedPlan) -> Node:
    """Turn a sort that is followed by a limit into a top-N, unless that would call its key function again."""
    consumer_counts = count_consumers(topological(plan.root))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, nodes.LimitNode) and isinstance(inputs[0], nodes.SortNode):
            count = node.offset + node.count
            would_repeat_calls = consumer_counts[node.inputs[0]] > 1 and bool(inputs[0].functions)
            if count <= TOP_RECORDS_MAX and not would_repeat_calls:
                inputs = (plan.copy(inputs[0], count=count),)
        return plan.with_inputs(node, inputs)

    return rewritten(plan.root, rewrite)


def skip_sorts_before_distinct(plan: ResolvedPlan) -> Node:
    """Let a `distinct` of sorted records choose the first of each key itself, which saves the shuffle of the sort."""
    consumer_counts = count_consumers(topological(plan.root))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, nodes.DistinctNode) and isinstance(sort := inputs[0], nodes.SortNode):
            names_fields = node.key.columns and sort.key.columns and not (node.functions or sort.functions)
            if names_fields and consumer_counts[node.inputs[0]] == 1 and not plan.is_typed(node):
                return plan.copy(node, inputs=sort.inputs, order=sort.key, descending=sort.descending)
        return plan.with_inputs(node, inputs)

    return rewritten(plan.root, rewrite)


# --- columns ---------------------------------------------------------------------------------------------------------


def prune_columns(plan: ResolvedPlan) -> ResolvedPlan:
    """Find the columns or fields of each node that later nodes use, so that no others are read, computed or stored."""
    start = {EVERY_COLUMN} if plan.needs_result else set()
    used = trace_back(plan.root, start, partial(_used_in_input, plan), plan.row_schemas)
    return replace(plan, used_columns={node: names for node, names in used.items() if EVERY_COLUMN not in names})


def _used_in_input(plan: ResolvedPlan, edge: PlanEdge, used: Set[str]) -> Set[str]:
    node = edge.node
    if edge.use.role is InputRole.CHECKED:
        return {EVERY_COLUMN}

    # To find clashes, a join of records must see the fields that the other side may have too, unless a schema has them.
    if edge.use.is_join_side and not plan.joins_tables(node):
        tables = [plan.row_schemas[source].types for source in node.inputs if plan.is_typed(source)]
        if len(tables) != 1 or EVERY_COLUMN in used or any(side.lineage.suffix for side in edges_of(node)):
            return {EVERY_COLUMN}
        return edge.lineage.sources(used).union(edge.use.columns, () if plan.is_typed(edge.source) else tables[0])

    # Without a schema, only the records show whether a name is taken or misspelled.
    if not plan.is_typed(edge.source):
        if edge.lineage.may_clash:
            return {EVERY_COLUMN}
        return edge.lineage.sources(used).union(edge.use.columns, edge.named_columns)

    if EVERY_COLUMN in used and plan.is_typed(node):
        # Do not list the columns at each step of a long chain that only adds some.
        input_names = plan.row_schemas[edge.source].types.keys()
        if edge.lineage.others and not edge.lineage.removed and input_names.isdisjoint(edge.lineage.named):
            return {EVERY_COLUMN}
        used = plan.row_schemas[node].types.keys()
    sources = edge.lineage.sources(used)
    return sources if edge.use.reads_on_demand else sources | edge.use.columns


# --- joins -----------------------------------------------------------------------------------------------------------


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


def filter_by_join_keys(plan: ResolvedPlan) -> Node:
    """Drop the rows of a join's larger side that cannot match, as near to their source as possible."""
    return with_key_filters(prune_columns(plan)) if joins_of(plan.root) else plan.root


def _with_comparable_uuids(plan: ResolvedPlan) -> Node:
    """Give each `skip_existing` the keys that its types require, before any rule relies on those keys."""

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not isinstance(node, nodes.SkipExistingNode):
            return plan.with_inputs(node, inputs)
        join = node.with_comparable_uuids([plan.row_schemas[source] for source in inputs])
        return plan.copy(node, inputs=inputs, spec=join.spec)

    return rewritten(plan.root, rewrite)


def _with_pinned_strategies(plan: ResolvedPlan, *, is_ordered: bool) -> Node:
    """Pin the strategy of joins with `broadcast=`, an observable order, or a schema but a schemaless right side.

    The strategy affects the order of the rows, which must not depend on filters or projections after the join. The size
    of each side is therefore estimated without them.
    """
    ordered = ordered_nodes(plan.root, is_ordered=is_ordered)

    def is_small_alone(side: Node, as_records: bool) -> bool:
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


REWRITES: Sequence[Callable[[ResolvedPlan], Node]] = (
    repeat_scans,
    merge_unions,
    push_down_filters,
    limit_sorts,
    skip_sorts_before_distinct,
    prune_struct_fields,
    broadcast_small_sides,
    filter_by_join_keys,
)

DECISIONS: Sequence[Callable[[ResolvedPlan], ResolvedPlan]] = (
    prune_columns,
    bound_ranks,
    divide_windows,
    divide_distinct_counts,
)
