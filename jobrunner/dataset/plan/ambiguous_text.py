"""Follows the CSV columns that look like numbers or dates but are text, so that no step orders them as text."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set

from jobrunner.data.formats.read_context import AmbiguousText, warn_once
from jobrunner.dataset.expressions.tree import Call, Expression, columns_in, walk
from jobrunner.dataset.plan.graph import InputUse, Node, PlanEdge, trace_back
from jobrunner.dataset.plan.lineage import Derivation
from jobrunner.support.errors import SpecError

AmbiguousColumns = Mapping[str, AmbiguousText]

_ORDERING_CALLS = frozenset({"<", "<=", ">", ">=", "min_horizontal", "max_horizontal", "clip"})
_CHOOSING_CALLS = frozenset({"fill_null", "coalesce"})


def columns_read_as_text(root: Node) -> dict[Node, set[str]]:
    """Return the columns of each node that a later `.str` method reads. Whoever parses a column needs its text."""

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        calls = (call for call in _calls_of(edge.use) if call.name.startswith("str."))
        return edge.lineage.copied_from(names).union(*(columns_in(call.operands[0]) for call in calls))

    return trace_back(root, set(), step)


def _calls_of(use: InputUse) -> Iterator[Call]:
    return (call for key in use.reads for value in key.values for call in walk(value) if isinstance(call, Call))


def check_order_of(node: Node, inputs: list[AmbiguousColumns]) -> None:
    """Raise SpecError if a node orders such a column. Only warn if the column may well be text."""
    for use, columns in zip(node.uses, inputs, strict=True):
        compared = (call.operands for call in _calls_of(use) if call.name in _ORDERING_CALLS)
        ordered = [*use.ranked, *(operand for operands in compared for operand in operands)]
        for text in (text for expression in ordered for text in _carried_by(expression, columns)):
            if text.has_wrong_order:
                raise SpecError("it would compare the values as text")
            warn_once(text.message)


def explain(node: Node, inputs: list[AmbiguousColumns]) -> str:
    """Return the end of the message for a node's error: why a column that it reads is text, or ""."""
    read = (columns.get(name) for use, columns in zip(node.uses, inputs, strict=True) for name in sorted(use.columns))
    texts = sorted(filter(None, read), key=lambda text: not text.has_wrong_order)
    return f". {texts[0].message}" if texts else ""


def passed_on(edges: list[PlanEdge], inputs: list[AmbiguousColumns]) -> AmbiguousColumns:
    """Return the columns of a node that have the values of such columns of its inputs."""
    passed = {}
    for edge, columns in zip(edges, inputs, strict=True):
        for name in (*columns, *edge.lineage.named):
            origin = edge.lineage.origin(name)
            if origin is not None and origin.derivation is not Derivation.DEPENDENT:
                for text in _carried_by(origin.expression, columns):
                    passed[name] = text
    return passed


def _carried_by(expression: Expression, columns: AmbiguousColumns) -> Iterator[AmbiguousText]:
    if all(call.name in _CHOOSING_CALLS for call in walk(expression) if isinstance(call, Call)):
        yield from (columns[name] for name in columns_in(expression) if name in columns)
