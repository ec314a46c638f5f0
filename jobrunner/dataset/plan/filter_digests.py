"""Digests of filter expressions, by which a later run notices that it selects other rows.

Tables and outputs store them, so they depend only on what the user has written, and not on the classes of the nodes.
"""

from jobrunner.client.submission.work_digests import unordered_digest, value_digest
from jobrunner.dataset.expressions.tree import POLARS, Call, Column, Expression, FunctionCall, Literal, conjuncts, walk
from jobrunner.dataset.plan.graph import Node, topological
from jobrunner.dataset.plan.nodes import FilterNode, WindowNode, output_of, whole_plan


def filter_digests(root: Node) -> list[str]:
    """Return a digest of each condition that selects the rows of the output, also before a `materialize`."""
    conditions = list[Expression]()
    for node in topological(output_of(whole_plan(root))):
        if isinstance(node, FilterNode):
            conditions += conjuncts(node.condition)
        elif isinstance(node, WindowNode) and node.is_for_filter:
            conditions.append(node.window)
    return list(map(expression_digest, conditions))


def expression_digest(expression: Expression) -> str:
    """Hash an expression, without the code of the user's functions in it."""
    digests: dict[int, str] = {}
    for node in walk(expression):
        parts = list[object]()
        if isinstance(node, Column):
            parts += ["col", node.name]
        elif isinstance(node, Literal):
            parts += ["lit", node.value]
        elif isinstance(node, Call):
            # The values of `is_in` may come from a set, whose order differs between processes.
            options = unordered_digest(node.options["other"]) if node.name == "is_in" else node.options
            parts += [node.name, options, *(digests[id(operand)] for operand in node.operands)]
        if isinstance(node, FunctionCall) and node.name == POLARS:
            parts.append(node.function.serialized)  # type: ignore[attr-defined]
        digests[id(node)] = value_digest(parts)
    return digests[id(expression)]
