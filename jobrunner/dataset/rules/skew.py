"""Finds the windows and aggregates that would send most rows to one task, and whose work can be divided.

The rules here only mark such nodes. The planners then compile them differently:

- If a filter keeps only the first ranks, as in `rank <= 3`, each task first ranks its own rows, and drops the others.
- A reducer over a window is computed as an aggregate, and joined to the rows. A join can divide a hot key.
- A rank over all rows sorts them by ranges, and each task adds the number of rows before its range.
- A distinct count shuffles by key and value, and then adds up the counts of the tasks.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import (
    RANKING_FUNCTIONS,
    Call,
    Column,
    Expression,
    Literal,
    conjuncts,
    disjuncts,
    is_same_expression,
)
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import Node, only_filters_or_projects, topological
from jobrunner.dataset.plan.nodes import AggregateNode, WindowNode
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.engine.functions.reducers import CountDistinct


def bound_ranks(plan: ResolvedPlan) -> ResolvedPlan:
    """Find the ranks and row numbers of which a filter keeps only the lowest."""
    consumers = _consumers(plan)
    bounds = dict[Node, int]()
    for node in _windows(plan):
        if node.window.name in RANKING_FUNCTIONS and (found := list(_rank_bounds(plan, node, consumers))):
            bounds[node] = max(1, min(found))
    return replace(plan, rank_bounds=bounds)


def _rank_bounds(plan: ResolvedPlan, window: WindowNode, consumers: Mapping[Node, Sequence[Node]]) -> Iterator[int]:
    """Yield the upper bounds that filters put on a window's column, before any step can notice a missing row."""
    from jobrunner.dataset.expressions.functions import can_fail  # Lazy, because it imports pyarrow.

    node: Node = window
    names = {window.name}
    while len(consumers[node]) == 1 and only_filters_or_projects(node := consumers[node][0]):
        if any(map(can_fail, node.expressions)):
            return

        (edge,) = plan.edges(node)
        if edge.use.condition is not None:
            yield from _upper_bounds(edge.use.condition, names)

        origins = {name: edge.lineage.origin(name) for name in {*names, *edge.lineage.named}}
        names = {name for name, origin in origins.items() if origin is not None and origin.column in names}


def _upper_bounds(condition: Expression, names: set[str]) -> Iterator[int]:
    match condition:
        case Call(name="&"):
            for term in conjuncts(condition):
                yield from _upper_bounds(term, names)
        case Call(name="|"):
            bounds = [list(_upper_bounds(term, names)) for term in disjuncts(condition)]
            if all(bounds):
                yield max(map(min, bounds))
        case Call(name=">" | ">=" | "==", operands=(Literal(value=int(bound)), Column(name=name))) if name in names:
            yield bound
        case Call(name="<" | "<=" | "==", operands=(Column(name=name), Literal(value=int(bound)))) if name in names:
            yield bound
        case Call(name="is_in", operands=(Column(name=name),), options={"other": values}) if name in names:
            if values and all(isinstance(value, int) for value in values):
                yield max(values)


def divide_windows(plan: ResolvedPlan) -> ResolvedPlan:
    """Let several tasks share a window's partition, unless another window needs that partition in one task anyway."""
    by_partition = defaultdict[frozenset[str], list[WindowNode]](list)
    for node in _windows(plan):
        by_partition[frozenset(map(str, node.window.partition))].append(node)

    estimates = Estimates(plan)
    consumers = _consumers(plan)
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


def _windows(plan: ResolvedPlan) -> list[WindowNode]:
    return [node for node in topological(plan.root) if isinstance(node, WindowNode)]


def _consumers(plan: ResolvedPlan) -> Mapping[Node, Sequence[Node]]:
    consumers = defaultdict[Node, list[Node]](list)
    for node in topological(plan.root):
        for source in node.inputs:
            consumers[source].append(node)
    return consumers
