"""Moving the windows out of the expressions of a call, into plan nodes of their own."""

from collections.abc import Sequence

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import (
    RANKING_FUNCTIONS,
    Call,
    Column,
    Expression,
    WindowCall,
    functions_in,
    operands_of,
    temporary_name,
    windows_in,
    with_replaced_nodes,
)
from jobrunner.dataset.plan.graph import CallSite, Node, Projection
from jobrunner.dataset.plan.nodes import ProjectNode, WindowNode
from jobrunner.support.errors import SpecError


class WindowColumns:
    """A plan, `node`, that adds a temporary column for each window, and the `expressions` that read those instead."""

    def __init__(self, source: Node, expressions: Sequence[Expression], call: CallSite) -> None:
        self.node = source
        self._call = call
        self._names: list[str] = []

        # As parts of one tree, the expressions still share their common nodes afterwards.
        tree: Expression = Call("all", tuple(expressions))
        if any(window.name in RANKING_FUNCTIONS for window in windows_in(tree)):
            tree = self._without_plain_calls(tree)
        while windows := windows_in(tree):
            tree = self._without_innermost(tree, windows)
        self.expressions = operands_of(tree)

    def dropped_from(self, node: Node) -> Node:
        if not self._names:
            return node
        return ProjectNode(self._call, (node,), Projection(dropped=tuple(self._names)))

    def _without_plain_calls(self, tree: Expression) -> Expression:
        """Compute the expressions that need no window first.

        A filter on a rank can then drop rows before the shuffle, without hiding an error in those expressions.
        """
        computed: dict[str, Expression] = {}
        columns: dict[int, Expression] = {}
        for expression in operands_of(tree):
            if isinstance(expression, Call) and not windows_in(expression) and not functions_in(expression):
                name = temporary_name(expression.name, len(self._names) + 1)
                self._names.append(name)
                computed[name] = expression
                columns[id(expression)] = Column(name)

        if computed:
            self.node = ProjectNode(self._call, (self.node,), Projection(computed))
        return Call("all", tuple(columns.get(id(expression), expression) for expression in operands_of(tree)))

    def _without_innermost(self, tree: Expression, windows: Sequence[Call]) -> Expression:
        innermost = []
        for window in windows:
            if not isinstance(window, WindowCall):
                fix = 'write .over("key", order_by="time") directly after it, or .over() for all rows in their order'
                raise SpecError(f"{self._call.method}: {window} needs a window; {fix}")
            if len(windows_in(window)) == 1:
                innermost.append(window)

        # Neighbours with equal keys share a shuffle, and a window without an order can use the sort of any other.
        innermost.sort(key=lambda window: (sorted(map(str, window.partition)), not window.order, str(window.order)))

        columns: dict[int, Expression] = {}
        for window in innermost:
            name = temporary_name(f"{window.name}.over", len(self._names) + 1)
            self._names.append(name)
            call = replace(self._call, method="window", arguments=str(window))
            self.node = WindowNode(call, (self.node,), name, window, is_for_filter=self._call.method == "filter")
            columns[id(window)] = Column(name)
        return with_replaced_nodes(tree, columns)
