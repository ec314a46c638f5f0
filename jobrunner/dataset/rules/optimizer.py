"""The optimizations of a logical plan, in two lists of rules.

    REWRITES     each returns the root of an equivalent plan
    DECISIONS    each records something about the nodes of the final plan, and changes none of them

A decision is stored by node, so it would be lost if a rewrite copied that node afterwards. The order within a list
matters, but any rule can be left out, so tests can disable one and check that the results stay the same.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, rewritten
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.join_strategies import broadcast_small_sides, with_pinned_strategies
from jobrunner.dataset.rules.key_filters import filter_by_join_keys
from jobrunner.dataset.rules.pushdown import push_down_filters
from jobrunner.dataset.rules.rank_bounds import bound_ranks
from jobrunner.dataset.rules.repeated_scans import repeat_scans
from jobrunner.dataset.rules.skew import divide_distinct_counts, divide_windows
from jobrunner.dataset.rules.sorted_distinct import skip_sorts_before_distinct
from jobrunner.dataset.rules.stored_results import with_stored_results
from jobrunner.dataset.rules.struct_fields import prune_struct_fields
from jobrunner.dataset.rules.top_n import limit_sorts
from jobrunner.dataset.rules.unions import merge_unions
from jobrunner.dataset.rules.used_columns import prune_columns


def optimize(plan: ResolvedPlan, *, is_ordered: bool) -> ResolvedPlan:
    """Apply all rules. With `is_ordered`, the order of the result can be observed."""
    plan = replace(plan, root=_with_comparable_uuids(plan))
    plan = replace(plan, root=with_stored_results(plan))
    plan = replace(plan, root=with_pinned_strategies(plan, is_ordered=is_ordered))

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


def _with_comparable_uuids(plan: ResolvedPlan) -> Node:
    """Give each `skip_existing` the keys that its types require, before any rule relies on those keys."""

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not isinstance(node, nodes.SkipExistingNode):
            return plan.with_inputs(node, inputs)
        join = node.with_comparable_uuids([plan.row_schemas[source] for source in inputs])
        return plan.copy(node, inputs=inputs, spec=join.spec)

    return rewritten(plan.root, rewrite)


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
