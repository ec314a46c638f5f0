"""The rule that ends a stage with each function that has `expensive=True`.

`resume` reuses a task only if its stage is unchanged. A `StoreNode` therefore needs all of its input, in order, and no
other rule moves anything across it. Nothing that follows it can then change the stages before it.
"""

from msgspec.structs import replace

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, rewritten, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan


def with_stored_results(plan: ResolvedPlan) -> Node:
    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if not node.stores_results:
            return plan.with_inputs(node, inputs)
        if isinstance(node, nodes.MapNode | nodes.MapGroupsNode) and node.declares_rows:
            # The next stage converts the rows, so that a corrected `schema=` repeats no call.
            calls = plan.add(replace(node, inputs=inputs, declared=None))
            return plan.add(nodes.StoreNode(node.call, (calls,), method="map", declared=node.declared))
        return plan.add(nodes.StoreNode(node.call, (plan.with_inputs(node, inputs),)))

    return rewritten(plan.root, rewrite)


def in_compile_order(root: Node) -> list[Node]:
    """Return each node after its inputs, and first those whose results are stored.

    Stages and calls are numbered in this order, and `resume` compares their names. A join that is added after an
    expensive function must not change them.
    """
    all_nodes = topological(root)
    stores = [node for node in all_nodes if isinstance(node, nodes.StoreNode)]
    before_stores = [node for store in stores for node in topological(store)]
    return list(dict.fromkeys([*before_stores, *all_nodes]))
