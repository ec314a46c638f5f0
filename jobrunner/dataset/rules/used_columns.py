"""The rule that finds the columns which a plan uses."""

from collections.abc import Set
from functools import partial

from msgspec.structs import replace

from jobrunner.dataset.plan.graph import InputRole, PlanEdge, edges_of, trace_back
from jobrunner.dataset.plan.lineage import EVERY_COLUMN
from jobrunner.dataset.plan.schemas import ResolvedPlan


def prune_columns(plan: ResolvedPlan) -> ResolvedPlan:
    """Find the columns or fields of each node that later nodes use, so that no others are read, computed or stored."""
    start = {EVERY_COLUMN} if plan.needs_result else set()
    used = trace_back(plan.root, start, partial(_used_in_input, plan), plan.row_schemas)
    return replace(plan, used_columns={node: names for node, names in used.items() if EVERY_COLUMN not in names})


def _used_in_input(plan: ResolvedPlan, edge: PlanEdge, used: Set[str]) -> Set[str]:
    node = edge.node
    if edge.use.role is InputRole.CHECKED:
        return {EVERY_COLUMN}

    # To find clashes, a join of records must see the fields that the other side may have too, unless a schema has them.
    if edge.use.is_join_side and not plan.joins_tables(node):
        tables = [plan.row_schemas[source].types for source in node.inputs if plan.is_typed(source)]
        if len(tables) != 1 or EVERY_COLUMN in used or any(side.lineage.suffix for side in edges_of(node)):
            return {EVERY_COLUMN}
        return edge.lineage.sources(used).union(edge.use.columns, () if plan.is_typed(edge.source) else tables[0])

    # Without a schema, only the records show whether a name is taken or misspelled.
    if not plan.is_typed(edge.source):
        if edge.lineage.may_clash:
            return {EVERY_COLUMN}
        return edge.lineage.sources(used).union(edge.use.columns, edge.named_columns)

    if EVERY_COLUMN in used and plan.is_typed(node):
        # Do not list the columns at each step of a long chain that only adds some.
        input_names = plan.row_schemas[edge.source].types.keys()
        if edge.lineage.others and not edge.lineage.removed and input_names.isdisjoint(edge.lineage.named):
            return {EVERY_COLUMN}
        used = plan.row_schemas[node].types.keys()
    sources = edge.lineage.sources(used)
    return sources if edge.use.reads_on_demand else sources | edge.use.columns
