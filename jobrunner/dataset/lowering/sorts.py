"""The stages of `sort` and `shuffle`. Rows are partitioned by ranges of their keys, and each range is sorted in a task.

A table only notes its keys, because its sort is postponed until an operation can observe it. See `on_tables.py`.
"""

from collections.abc import Sequence
from functools import partial

from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches
from jobrunner.dataset.lowering.on_tables import TableStep, TypedBranches
from jobrunner.dataset.lowering.packing import OperationPlanner
from jobrunner.dataset.operators.records.transport import ORDER, Pack, RestoreOrder, Unpack, WithoutOrder
from jobrunner.dataset.operators.tables.exchange import LoadBatches, StoreBatches
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.sorting import Sort, TopRows
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import CallSite, Directions, Key, Node


class SortPlanner(OperationPlanner):
    # --- tables -------------------------------------------------------------------------------------------------------

    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        if isinstance(node, nodes.RandomOrderNode):
            return partial(self._tables.in_random_order, node)

        assert isinstance(node, nodes.SortNode), node
        return partial(self.sort, node.key, node.descending, call=node.call)

    def sort(self, key: Key, directions: Directions, table: TypedBranches, call: CallSite) -> TypedBranches:
        if key.function is not None:
            table, name = self._tables.with_encoded_key(table, key, directions is True)
            return table.ordered_by([SortKey(name)], call)
        table, names = self._tables.with_keys(table, key)
        if isinstance(directions, bool):
            directions = (directions,) * len(names)
        keys = [SortKey(name, descending, nulls_last=True) for name, descending in zip(names, directions, strict=True)]
        return table.ordered_by(keys, call)

    # --- records ------------------------------------------------------------------------------------------------------

    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        if isinstance(node, nodes.RandomOrderNode):
            return [self._shuffle_records(node, *inputs)]

        assert isinstance(node, nodes.SortNode), node
        return [self._sort_records(node, *inputs)]

    def _sort_records(self, node: nodes.SortNode, branches: Branches) -> Branch:
        top = TopRows((SortKey(ORDER),), node.count)
        then = (top, StoreBatches()) if node.count else (StoreBatches(),)
        parents = self._packed(node, branches, Pack(then, order=node.key, descending=node.descending, count=node.count))
        summary = self._summary(node, parents, order=node.key)

        if node.count:
            branch = Branch(parents=parents, shuffle=ShuffleOptions(tasks=1)).then(LoadBatches()).then(top)
        else:
            stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
            branch = self._sorted_records(node, stored)
        return self._with_summary(node, branch, summary, Unpack)

    def _sorted_records(self, node: nodes.SortNode, stored: Branches) -> Branch:
        """Sort packed records by the column ORDER, without shuffling the text of a key twice."""
        keys = (SortKey(ORDER),)
        if node.key.functions:
            return self._sorted(node, stored, *keys)

        wrap = partial(WithoutOrder, key=node.key)
        ranges = self._tables.by_range(TypedBranches(stored, {}), keys, node.call, breaks_ties=True, wrap=wrap)
        return ranges.then(RestoreOrder(node.key, node.descending), node.call).then(Sort(keys), node.call)

    def _shuffle_records(self, node: nodes.RandomOrderNode, branches: Branches) -> Branch:
        parents = self._packed(node, branches, Pack((StoreBatches(),)))
        stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
        branch = self._tables.sorted_branch(self._tables.in_random_order(node, TypedBranches(stored, {})))
        return self._with_summary(node, branch, self._summary(node, parents), Unpack)
