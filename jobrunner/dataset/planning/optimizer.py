"""The optimizations of a logical plan. Each is a rule: a function that returns an equivalent plan.

Their order matters, but any rule can be left out, so tests can disable one and check that the results stay the same.
"""

from collections.abc import Callable, Collection

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import Column, columns_in
from jobrunner.dataset.plan import Node
from jobrunner.dataset.planning.estimates import Estimates
from jobrunner.dataset.planning.key_filters import with_key_filters
from jobrunner.dataset.planning.pushdown import push_down_filters
from jobrunner.dataset.planning.schemas import ResolvedPlan

_Columns = Collection[str] | None  # None stands for whole records.


def optimize(plan: ResolvedPlan, *, is_ordered: bool) -> ResolvedPlan:
    """Apply all rules. With `is_ordered`, the order of the result can be observed."""
    plan = _with_pinned_strategies(plan, is_ordered=is_ordered)
    for rule in RULES:
        plan = rule(plan)
    return plan


def repeat_scans(plan: ResolvedPlan) -> ResolvedPlan:
    """Give each consumer of columnar files its own scan, with its own columns and filters, instead of a stored copy."""
    all_nodes = nodes.topological(plan.root)
    if sum(len(node.inputs) for node in all_nodes) < len(all_nodes):  # No node has several consumers.
        return plan
    repeatable = set[Node]()

    def private_copy(source: Node) -> Node:
        if source not in repeatable:
            return source
        return nodes.rewritten(source, lambda node, inputs: plan.copy(node, inputs=inputs))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        is_cheap_scan = node in plan.scans and plan.scans[node].narrow((), ()).is_cheap_to_repeat
        if is_cheap_scan or (nodes.only_filters_or_projects(node) and inputs[0] in repeatable):
            repeatable.add(node)
            return node
        return plan.copy(node, inputs=tuple(map(private_copy, inputs)))

    return replace(plan, root=nodes.rewritten(plan.root, rewrite))


def limit_sorts(plan: ResolvedPlan) -> ResolvedPlan:
    """Turn a sort that is followed by a limit into a top-N, unless that would call its key function again."""
    uses = nodes.use_counts(plan.root)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, nodes.LimitNode) and isinstance(inputs[0], nodes.SortNode):
            count = node.offset + node.count
            would_repeat_calls = uses[node.inputs[0]] > 1 and bool(inputs[0].functions)
            if count <= nodes.TOP_RECORDS_MAX and not would_repeat_calls:
                inputs = (plan.copy(inputs[0], count=count),)
        return plan.copy(node, inputs=inputs)

    return replace(plan, root=nodes.rewritten(plan.root, rewrite))


# --- columns ---------------------------------------------------------------------------------------------------------


def prune_columns(plan: ResolvedPlan) -> ResolvedPlan:
    """Find the columns or fields of each node that later nodes use, so that no others are read, computed or stored."""
    used: dict[Node, frozenset[str] | None] = {plan.root: None}
    if not plan.needs_result:
        used[plan.root] = frozenset()
    for node in reversed(nodes.topological(plan.root)):
        needed: _Columns = used[node]
        if needed is None and node in plan.schemas:
            needed = plan.schemas[node].names
        for source, names in zip(node.inputs, _used_inputs(plan, node, needed), strict=True):
            used_so_far = used.get(source, frozenset())
            if used_so_far is None or names is None:
                used[source] = None
            else:
                used[source] = used_so_far.union(names)
    return replace(plan, used={node: names for node, names in used.items() if names is not None})


def _used_inputs(plan: ResolvedPlan, node: Node, used: _Columns) -> list[_Columns]:
    reads = node.reads  # The columns that the node itself needs, or None for whole records.
    schemas = plan.input_schemas(node)
    if isinstance(node, nodes.CheckedNode):  # The root of a plan with data quality checks.
        return [None] * len(node.inputs)
    if isinstance(node, nodes.AggregateNode | nodes.KeySetNode):
        return [reads]
    if isinstance(node, nodes.ProjectNode) and not schemas:
        return [_used_fields(node.projection, used)]
    if used is None or reads is None or (isinstance(node, nodes.JoinNode) and not plan.joins_tables(node)):
        return [None] * len(node.inputs)
    if isinstance(node, nodes.ProjectNode) and schemas:
        outputs = node.projection.outputs(schemas[0])
        return [[column for name in outputs.keys() & used for column in columns_in(outputs[name])]]
    if isinstance(node, nodes.JoinNode) and schemas:
        right_names = node.spec.right_names(*schemas)
        left = [name for name in used if name not in right_names]
        right = [right_names[name] for name in used if name in right_names]
        return [[*left, *(node.spec.left.columns or ())], [*right, *(node.spec.right.columns or ())]]
    return [[*used, *reads]] * len(node.inputs)


def _used_fields(projection: nodes.Projection, used: _Columns) -> _Columns:
    if not projection.keeps_others:
        return projection.reads
    if used is None or projection.renamed or projection.unnested:  # Any other field may clash with a new name.
        return None
    return [*projection.reads, *(name for name in used if name not in projection.computed)]


# --- joins -----------------------------------------------------------------------------------------------------------


def broadcast_small_sides(plan: ResolvedPlan) -> ResolvedPlan:
    """Send a small side of a join to every task, so that the other side needs no shuffle."""
    joins = [
        node for node in nodes.topological(plan.root) if isinstance(node, nodes.JoinNode) and node.strategy is None
    ]
    estimates = Estimates(plan)
    return replace(plan, strategies={node: _join_strategy(plan, node, estimates.is_small) for node in joins})


def filter_by_join_keys(plan: ResolvedPlan) -> ResolvedPlan:
    """Drop the rows of a join's larger side that cannot match, as near to their source as possible."""
    filtered = with_key_filters(plan)
    if filtered is plan or not plan.used:
        return filtered
    return prune_columns(filtered)


def _with_pinned_strategies(plan: ResolvedPlan, *, is_ordered: bool) -> ResolvedPlan:
    """Pin the strategy of joins with `broadcast=`, an observable order, or a schema but a schemaless right side.

    The strategy affects the order of the rows, which must not depend on filters or projections after the join. The size
    of each side is therefore estimated without them.
    """
    ordered = nodes.ordered_nodes(plan.root, is_ordered=is_ordered)

    def is_small_alone(side: Node, as_records: bool) -> bool:
        side_plan = prune_columns(push_down_filters(replace(plan, root=side, needs_result=True)))
        return Estimates(side_plan).is_small(side_plan.root, as_records)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not isinstance(node, nodes.JoinNode):
            return plan.copy(node, inputs=inputs)
        if node in plan.schemas and inputs[1] not in plan.schemas and node.spec.left.columns and not node.functions:
            strategy = _join_strategy(plan, node, is_small_alone)
            matched = _matched_keys(plan, replace(node, inputs=inputs, strategy=strategy))
            spec = replace(node.spec, right=node.spec.left)
            return plan.copy(node, inputs=(inputs[0], matched), spec=spec, strategy=strategy)
        if node in ordered or node.broadcast is not None:
            return plan.copy(node, inputs=inputs, strategy=_join_strategy(plan, node, is_small_alone))
        return plan.copy(node, inputs=inputs)

    return replace(plan, root=nodes.rewritten(plan.root, rewrite))


def _matched_keys(plan: ResolvedPlan, node: nodes.JoinNode) -> Node:
    """Return a node with the left keys that match a schemaless right side. Only keys are then converted to Python."""
    table, records = node.inputs
    names = node.spec.left.columns or ()
    keys = nodes.ProjectNode(
        node.call, (table,), nodes.Projection({name: Column(name) for name in names}, keeps_others=False)
    )
    distinct = nodes.DistinctNode(node.call, (keys,), nodes.Key("join", names))
    matched = replace(node, inputs=(distinct, records), spec=replace(node.spec, how="semi"))
    schema = pa.schema(map(plan.schemas[table].field, names))
    plan.schemas.update(dict.fromkeys((keys, distinct), schema))
    # Use plain types, because the order of categories is lost in the conversion to Python.
    plain_types = map(arrow_types.value_type, schema.types)
    plan.schemas[matched] = pa.schema(zip(names, plain_types, strict=True))
    return matched


def _join_strategy(
    plan: ResolvedPlan, node: nodes.JoinNode, is_small: Callable[[Node, bool], bool]
) -> nodes.JoinStrategy:
    left, right = node.inputs
    spec = node.spec
    if spec.how == "outer" or node.broadcast is False:
        return "shuffle"
    as_records = not plan.joins_tables(node)  # The join runs on Python records instead of Arrow tables.
    needs_left_fields = as_records and spec.suffix is not None and not spec.is_semi_or_anti
    if node.broadcast or (not needs_left_fields and is_small(right, as_records)):
        return "broadcast right"
    if spec.how == "inner" and not as_records and is_small(left, as_records):
        return "broadcast left"
    return "shuffle"


# The used columns and the join strategies are stored by node, so a later rule must set them for the nodes it copies.
RULES = (repeat_scans, push_down_filters, limit_sorts, prune_columns, broadcast_small_sides, filter_by_join_keys)
