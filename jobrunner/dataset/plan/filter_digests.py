"""Digests of filter expressions, by which a later run notices that it selects other rows.

Tables and outputs store them, so they depend only on what the user has written, and not on the classes of the nodes.
"""

import re
from collections.abc import Sequence

from jobrunner.client.submission.work_digests import unordered_digest, value_digest
from jobrunner.dataset.expressions.tree import (
    POLARS,
    Call,
    Column,
    Expression,
    FunctionCall,
    Literal,
    conjuncts,
    functions_in,
    walk,
)
from jobrunner.dataset.plan.graph import Node, topological
from jobrunner.dataset.plan.nodes import FilterNode, MapNode, WindowNode, output_of, whole_plan
from jobrunner.engine.program.variables import bound_values

_CLOCK = r"\d\d:\d\d(:[\d.]+)?(Z|[+-][\d:]+)?"
_TIME = re.compile(rf"\d{{4}}-\d\d-\d\d([ T]{_CLOCK})?|{_CLOCK}")


def filter_digests(root: Node) -> list[str]:
    """Return a digest of each condition that selects the rows of the output, also before a `materialize`."""
    return [expression_digest(term) for node in topological(output_of(whole_plan(root))) for term in terms_of(node)]


def bound_digests(root: Node) -> list[str]:
    """Like `filter_digests`, for the values that the functions of the filters bind."""
    nodes = topological(output_of(whole_plan(root)))
    values = (set(bound_values(function)) for node in nodes for function in filter_functions(node))
    return list(map(unordered_digest, filter(None, values)))


def terms_of(node: Node) -> Sequence[Expression]:
    """Return the conditions with which a node filters rows."""
    if isinstance(node, FilterNode):
        return conjuncts(node.condition)
    return [node.window] if isinstance(node, WindowNode) and node.is_for_filter else []


def filter_functions(node: Node) -> Sequence[object]:
    if isinstance(node, MapNode) and node.method == "filter":
        return [node.function]
    return [function for term in terms_of(node) for function in functions_in(term)]


def is_time(value: object) -> bool:
    """Return True for a date or a time of any library, also as text."""
    return _TIME.fullmatch(str(value)) is not None


def expression_digest(expression: Expression, *, ignores_times: bool = False) -> str:
    """Hash an expression, without the code of the user's functions in it."""

    def counts(value: object) -> bool:
        return not (ignores_times and is_time(value))

    digests: dict[int, str] = {}
    for node in walk(expression):
        parts = list[object]()
        if isinstance(node, Column):
            parts += ["col", node.name]
        elif isinstance(node, Literal):
            parts += ["lit", node.value if counts(node.value) else None]
        elif isinstance(node, Call):
            # The values of `is_in` may come from a set, whose order differs between processes.
            options = unordered_digest(filter(counts, node.options["other"])) if node.name == "is_in" else node.options
            parts += [node.name, options, *(digests[id(operand)] for operand in node.operands)]
        if isinstance(node, FunctionCall) and node.name == POLARS:
            if ignores_times and _TIME.search(node.function_name):
                parts.append(_TIME.sub("", node.function_name))
            else:
                parts.append(node.function.serialized)  # type: ignore[attr-defined]
        digests[id(node)] = value_digest(parts)
    return digests[id(expression)]
