"""The stages of `map_groups`, which calls a user's function with all rows of each key.

Records need no pyarrow here, so the operators of tables are imported late.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import asdict, replace

from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches, RecordPlanner, with_read_steps
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.records import grouping
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import Key
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.total_order import TotalOrder

if TYPE_CHECKING:
    from jobrunner.dataset.lowering.on_tables import TablePlanner, TypedBranches


def groups_of_table(
    tables: TablePlanner, node: nodes.MapGroupsNode, table: TypedBranches, *, is_ordered: bool
) -> Branches:
    """Shuffle and sort batches by the key, so that each group is a run of rows."""
    from jobrunner.dataset.lowering.sorts import SortPlanner
    from jobrunner.dataset.operators.tables.exchange import LoadBatches
    from jobrunner.dataset.operators.tables.keys import SortKey
    from jobrunner.dataset.operators.tables.sorting import BatchGroups, RowGroups, Sort

    columns = tuple(table.types)
    if node.order is not None:
        table = SortPlanner(tables).sort(node.order, node.descending, table, node.call)
    table, names = tables.with_keys(table, node.key)
    keys = tuple(map(SortKey, names))
    if is_ordered:
        branch = tables.by_range(table, keys, node.call, breaks_ties=False)
    else:
        parents = tables.by_hash(table, names, node.call)
        branch = Branch(parents=parents, shuffle=ShuffleOptions()).then(LoadBatches())

    group_class = RowGroups if node.batch_format is None else BatchGroups
    groups = branch.then(Sort((*keys, *table.order))).then(group_class(tuple(names), node.key.is_tuple, columns))
    return [groups.then(_group_caller(node, tables.plan, is_on_tables=True), node.call)]


def groups_of_records(
    records: RecordPlanner, node: nodes.MapGroupsNode, branches: Branches, *, is_ordered: bool
) -> Branch:
    """Shuffle pairs of a key and a record, so that a function can stream a group of any size."""
    by_key: grouping.Keyed = grouping.ByKey(node.key)
    if node.order is not None:
        by_key = grouping.ByKeyThenOrder(node.key, node.order, node.descending)
    by_key = records.with_numbered_keys(by_key, node)

    shuffle = ShuffleOptions(partition=TotalOrder() if is_ordered else None, sort_values=node.order is not None)
    if is_ordered and Estimates(records.plan).is_small_final_aggregate(node):
        # A single task needs no sampling to order its keys.
        shuffle = replace(shuffle, partition=None, tasks=1)

    keys = [key for key in asdict(by_key).values() if isinstance(key, Key)]
    senders = [with_read_steps(branch, *keys) for branch in records.stages.limit_fan_in(branches)]
    parents = records.stages.close_all(senders, by_key, node.call)
    return Branch(parents=parents, shuffle=shuffle).then(_group_caller(node, records.plan), node.call)


def _group_caller(node: nodes.MapGroupsNode, plan: ResolvedPlan, *, is_on_tables: bool = False) -> Operator:
    """Return the operator that calls the function of `map_groups`. `is_on_tables` if batches were shuffled."""
    order = None if is_on_tables else node.order
    limits = CallLimits(is_expensive=True) if node.is_expensive else None
    if node.batch_format is None:
        return grouping.MapGroups(node.function, limits, order=order)
    from jobrunner.dataset.operators.tables.whole_groups import MapWholeGroups

    return MapWholeGroups(
        node.function,
        limits,
        order=order,
        batch_format=node.batch_format,
        record_schema=None if is_on_tables else plan.arrow_schema(node.inputs[0]),
        result_schema=node.declared,
    )
