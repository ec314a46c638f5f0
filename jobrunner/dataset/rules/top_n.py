"""The rule that keeps only the first rows of a sort."""

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import TOP_RECORDS_MAX, Node, count_consumers, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan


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
