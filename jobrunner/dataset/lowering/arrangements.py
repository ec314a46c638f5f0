"""Decides whether a window function can reuse the shuffle and the sort of an earlier one.

For example, two windows with `over("user", order_by="time")` need the rows partitioned by user and sorted by time only
once, as long as no step between them changes those columns or moves the rows.
"""

from collections.abc import Mapping
from enum import Enum, auto

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import Expression, WindowCall, columns_in, is_same_expression, substitute
from jobrunner.dataset.plan.graph import Node, only_filters_or_projects
from jobrunner.dataset.plan.hints import UNKNOWN_COLUMN
from jobrunner.dataset.plan.lineage import Derivation
from jobrunner.dataset.plan.schemas import ResolvedPlan

# The nodes of the windows that some rows have passed: with the window if it has moved them, and otherwise with None.
EarlierWindows = Mapping[Node, WindowCall | None]


class Arrangement(Enum):
    SCATTERED = auto()
    DIVIDED = auto()  # They have been shuffled by the partition, but several tasks may share a hot one.
    PARTITIONED = auto()  # The rows of each partition are adjacent, in one task.
    SORTED = auto()  # They are also in the window's order.


def arrangement_for(window: WindowCall, source: Node, plan: ResolvedPlan, earlier: EarlierWindows) -> Arrangement:
    """Return how the rows of `source` lie."""
    keys: Expression = replace(window, operands=(*window.partition, *window.order))

    # Express the keys in the columns of each earlier node, for as long as the rows stay in place.
    while source in earlier or only_filters_or_projects(source):
        (edge,) = plan.edges(source)
        inputs: dict[str, Expression] = dict.fromkeys(columns_in(keys), UNKNOWN_COLUMN)
        for name in inputs:
            origin = edge.lineage.origin(name)
            if origin is not None and origin.derivation is Derivation.SAME_ROW:
                inputs[name] = origin.expression
        keys = substitute(keys, inputs)

        if (moved_by := earlier.get(source)) is not None:
            assert isinstance(keys, WindowCall)
            if source in plan.divided_windows:
                return Arrangement.DIVIDED if _have_same_hash(keys, moved_by) else Arrangement.SCATTERED
            return _compare(keys, moved_by)
        source = edge.source
    return Arrangement.SCATTERED


def _have_same_hash(wanted: WindowCall, present: WindowCall) -> bool:
    has_same_length = len(wanted.partition) == len(present.partition)
    return has_same_length and all(map(is_same_expression, wanted.partition, present.partition))


def _compare(wanted: WindowCall, present: WindowCall) -> Arrangement:
    def includes(window: WindowCall, other: WindowCall) -> bool:
        return all(any(is_same_expression(key, own) for own in window.partition) for key in other.partition)

    if not (includes(wanted, present) and includes(present, wanted)):
        return Arrangement.SCATTERED
    if wanted.descending == present.descending and all(map(is_same_expression, wanted.order, present.order)):
        return Arrangement.SORTED
    return Arrangement.PARTITIONED
