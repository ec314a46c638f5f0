"""Finds the windows and aggregates that would send most rows to one task, and whose work can be divided.

The rules here only mark such nodes. The planners then compile them differently:

- A reducer over a window is computed as an aggregate, and joined to the rows. A join can divide a hot key.
- A rank over all rows sorts them by ranges, and each task adds the number of rows before its range.
- A distinct count shuffles by key and value, and then adds up the counts of the tasks.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import is_same_expression
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import Node, consumers_by_node, topological
from jobrunner.dataset.plan.nodes import AggregateNode, WindowNode, windows_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.engine.functions.reducers import CountDistinct


def divide_windows(plan: ResolvedPlan) -> ResolvedPlan:
    """Let several tasks share a window's partition, unless another window needs that partition in one task anyway."""
    by_partition = defaultdict[frozenset[str], list[WindowNode]](list)
    for node in windows_of(plan.root):
        by_partition[frozenset(map(str, node.window.partition))].append(node)

    estimates = Estimates(plan)
    consumers = consumers_by_node(plan.root)
    divided = dict[Node, Sequence[WindowNode]]()
    used = dict(plan.used_columns)
    for windows in by_partition.values():
        if not all(_is_divisible(node) and node not in plan.rank_bounds for node in windows):
            continue

        for run in _runs(plan, windows, consumers):
            (source,) = run[0].inputs
            if not estimates.has_few_rows(source):
                # The last node computes the whole run, so the others only pass on its input.
                divided[run[-1]] = run
                used |= dict.fromkeys(run[:-1], frozenset(plan.columns(source)))
    return replace(plan, divided_windows=divided, used_columns=used)


def _is_divisible(node: WindowNode) -> bool:
    window = node.window
    counts_earlier_rows = window.name == "row_number" or (window.name == "rank" and bool(window.order))
    return node.reducer is not None or (counts_earlier_rows and not window.partition)


def _runs(
    plan: ResolvedPlan, windows: Sequence[WindowNode], consumers: Mapping[Node, Sequence[Node]]
) -> list[list[WindowNode]]:
    """Divide windows into runs of adjacent reducers that one aggregate can compute. Any other window is alone."""

    def extends(run: list[WindowNode], node: WindowNode) -> bool:
        are_plain_reducers = all(each.reducer is not None and not each.functions for each in (run[-1], node))
        has_same_key = all(map(is_same_expression, node.window.partition, run[-1].window.partition))
        is_independent = node.uses[0].columns.isdisjoint(each.name for each in run)
        return consumers[run[-1]] == [node] and are_plain_reducers and has_same_key and is_independent

    runs: list[list[WindowNode]] = []
    for node in windows:
        if runs and plan.is_typed(node) and extends(runs[-1], node):
            runs[-1].append(node)
        else:
            runs.append([node])
    return runs


def divide_distinct_counts(plan: ResolvedPlan) -> ResolvedPlan:
    """Let several tasks share the values of a distinct count, if there may be few groups. Records always do."""
    estimates = Estimates(plan)
    aggregates = [node for node in topological(plan.root) if isinstance(node, AggregateNode) and _counts_distinct(node)]
    return replace(plan, divided_counts={node for node in aggregates if not estimates.has_few_rows(node.inputs[0])})


def _counts_distinct(node: AggregateNode) -> bool:
    return any(type(reducer) is CountDistinct for reducer in node.reducers.values())
