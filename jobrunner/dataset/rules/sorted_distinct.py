"""The rule that merges a sort into the `distinct` that follows it."""

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, count_consumers, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan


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
