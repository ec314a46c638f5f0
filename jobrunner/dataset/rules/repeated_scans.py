"""The rule that reads columnar files again, which is cheaper than storing their rows."""

from jobrunner.dataset.plan.graph import Node, only_filters_or_projects, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan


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
