"""Follows the CSV columns that look like numbers or dates but are text, so that no step orders them as text.

It also follows the columns that end with their total, until a step may have dropped that row.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set

from jobrunner.data.formats.read_context import AmbiguousText
from jobrunner.dataset.expressions.tree import Call, Expression, columns_in, walk
from jobrunner.dataset.plan.graph import InputUse, Node, PlanEdge, trace_back
from jobrunner.dataset.plan.lineage import Derivation
from jobrunner.dataset.plan.nodes import AggregateNode, ProjectNode, SortNode, UnionNode
from jobrunner.support.errors import SpecError

AmbiguousColumns = Mapping[str, AmbiguousText]

_ORDERING_CALLS = frozenset({"<", "<=", ">", ">=", "min_horizontal", "max_horizontal", "clip"})
_CHOOSING_CALLS = frozenset({"fill_null", "coalesce", "when"})


def columns_read_as_text(root: Node) -> dict[Node, set[str]]:
    """Return the columns of each node that a later `.str` method reads. Whoever parses a column needs its text."""

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        calls = (call for call in _calls_of(edge.use) if call.name.startswith("str."))
        return edge.lineage.copied_from(names).union(*(columns_in(call.operands[0]) for call in calls))

    return trace_back(root, set(), step)


def _calls_of(use: InputUse) -> Iterator[Call]:
    return (call for key in use.reads for value in key.values for call in walk(value) if isinstance(call, Call))


def check_use_of(node: Node, inputs: list[AmbiguousColumns]) -> None:
    """Raise SpecError if a node orders or adds such text, or aggregates a total with the rows above it."""
    for use, columns in zip(node.uses, inputs, strict=True):
        texts = {name: column for name, column in columns.items() if not column.has_total}
        compared = (call.operands for call in _calls_of(use) if call.name in _ORDERING_CALLS)
        ordered = [*use.ranked, *(operand for operands in compared for operand in operands)]
        if any(_carried_by(expression, texts) for expression in ordered):
            raise SpecError("it would compare the values as text")
        added = (call.operands for call in _calls_of(use) if call.name == "+")
        if any(all(_carried_by(operand, texts) for operand in operands) for operands in added):
            raise SpecError("it would join the values as text")
        # Under a key, the row of totals is a group of its own.
        is_one_group = isinstance(node, AggregateNode) and not use.key.values
        if is_one_group and use.columns.intersection(columns).difference(texts):
            raise SpecError("it would take a total for a value")


def check_typed_output(columns: AmbiguousColumns) -> None:
    """Raise SpecError if an output would store a column as text today, and as dates on another day."""
    for column in columns.values():
        if column.has_open_dates:
            raise SpecError(f"output: the type of a column would depend on the dates that it has. {column.message}")


def explain(node: Node, inputs: list[AmbiguousColumns]) -> str:
    """Return the end of the message for a node's error: why a column that it reads is text, or ""."""
    read = (columns.get(name) for use, columns in zip(node.uses, inputs, strict=True) for name in sorted(use.columns))
    texts = sorted(filter(None, read), key=lambda text: text.has_total)
    return f". {texts[0].message}" if texts else ""


def passed_on(node: Node, edges: list[PlanEdge], inputs: list[AmbiguousColumns]) -> AmbiguousColumns:
    """Return the columns of a node that have the values of such columns of its inputs."""
    passed = {}
    for edge, columns in zip(edges, inputs, strict=True):
        if not isinstance(node, ProjectNode | SortNode | UnionNode):
            columns = {name: column for name, column in columns.items() if not column.has_total}
        for name in (*columns, *edge.lineage.named):
            origin = edge.lineage.origin(name)
            if origin is not None and origin.derivation is not Derivation.DEPENDENT:
                for text in _carried_by(origin.expression, columns):
                    passed[name] = text
    return passed


def _carried_by(expression: Expression, columns: AmbiguousColumns) -> list[AmbiguousText]:
    """Return the columns whose values an expression may give unchanged."""
    if not isinstance(expression, Call):
        return [columns[name] for name in columns_in(expression) if name in columns]
    operands = expression.operands if expression.name in _CHOOSING_CALLS else ()
    return [column for operand in operands for column in _carried_by(operand, columns)]
