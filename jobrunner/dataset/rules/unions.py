"""The rule that merges nested unions."""

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, count_consumers, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan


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
