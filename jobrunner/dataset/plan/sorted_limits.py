"""A limit after a sort takes the first rows of that sort, even if a `distinct` or a join lies between them.

Those steps order their rows by their own keys, so the plan sorts the rows again after the last of them. A grouping is
different: it makes new rows, and the sort only orders the rows within each group.
"""

from msgspec.structs import replace

from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import InputRole, Node, edges_of
from jobrunner.support.errors import SpecError


def in_sorted_order(root: Node, *, is_preview: bool) -> Node:
    """Return the plan whose first rows a limit takes. If they are lost, raise SpecError, except for a preview."""
    later_steps = []
    node = root
    while _keeps_order(node) and not isinstance(node, nodes.DecodeNode):
        later_steps.append(node)
        node = node.inputs[0]

    steps = []
    sort = nodes.whole_plan(node)
    while _keeps_order(sort) or _reorders(sort):
        steps.append(sort)
        sort = sort.inputs[0]
    reordering = next(filter(_reorders, steps), None)
    if reordering is None or not isinstance(sort, nodes.SortNode):
        return root

    if not all(_keeps_key(step, sort) for step in steps):
        if is_preview:
            return root
        raise SpecError(
            f"{reordering.call} orders the rows by its own key, so a limit would not give the first rows of "
            f"{sort.call}; sort() after that step"
        )
    node = replace(sort, inputs=(node,))
    for step in reversed(later_steps):
        node = replace(step, inputs=(node, *step.inputs[1:]))
    return node


def _reorders(node: Node) -> bool:
    return isinstance(node, nodes.DistinctNode) or (isinstance(node, nodes.JoinNode) and not node.broadcast)


def _keeps_order(node: Node) -> bool:
    """Return whether a node has the order of its first input."""
    if isinstance(node, nodes.JoinNode):
        return bool(node.broadcast)
    if isinstance(node, nodes.WindowNode | nodes.SampleNode | nodes.LimitNode | nodes.RowIndexNode):
        return True
    return len(node.uses) == 1 and node.uses[0].role is InputRole.EACH_ROW and not node.uses[0].shuffles


def _keeps_key(node: Node, sort: nodes.SortNode) -> bool:
    """Return whether the key of a sort has the same value in the rows of a node as in those of its first input."""
    if isinstance(node, nodes.RowChoiceNode | nodes.SkipExistingNode):
        return True
    names = sort.key.columns
    copies = edges_of(node)[0].lineage.copies_of(names or ())
    return names is not None and all(copies.get(name) == name for name in names)
