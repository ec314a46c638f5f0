"""The stages of a window function. The rows of a partition are shuffled to one task, and sorted there.

`rules/skew.py` marks the windows whose partitions several tasks share: a reducer then becomes an aggregate and a join,
and a rank becomes a sort by ranges.
"""

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.dataset.lowering.arrangements import Arrangement, arrangement_for
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches
from jobrunner.dataset.lowering.on_tables import TableStep, TypedBranches, known_bytes
from jobrunner.dataset.lowering.packing import POSITION, OperationPlanner, StageNames
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.records.transport import (
    ORDER,
    RECORD,
    FoldPackedWindow,
    MergePackedWindow,
    Pack,
    PackedWindow,
    UnpackWindow,
    computes_with_values,
    packed_window_operator,
)
from jobrunner.dataset.operators.tables.aggregation import MergeGroups
from jobrunner.dataset.operators.tables.exchange import KEY, AddPositions, ByHash, LoadBatches, StoreBatches
from jobrunner.dataset.operators.tables.joins import HashJoin, ShuffleJoin
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.packing import PACKED_PREFIX
from jobrunner.dataset.operators.tables.sorting import Sort
from jobrunner.dataset.operators.tables.windows import (
    AddTotals,
    ContinueRanks,
    DropHighRanks,
    FoldPartitions,
    WindowOperator,
    as_aggregate,
    window_operator,
)
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, CallSite, Key, Node, OrderUse

# Each reducer over a divided window repeats the joins of the earlier ones, so at some point a new shuffle is cheaper.
_JOINED_EDGES_MAX = 5


class WindowPlanner(OperationPlanner):
    # --- tables -------------------------------------------------------------------------------------------------------

    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        assert isinstance(node, nodes.WindowNode), node
        return partial(self._window, node, is_ordered=is_ordered)

    def _window(self, node: nodes.WindowNode, table: TypedBranches, *, is_ordered: bool) -> TypedBranches:
        """Add the column of a window. With `is_ordered`, the pending sort of the result restores the input's order."""
        window = node.window

        # The rows have been put back in their order for a user's function.
        arrangement = Arrangement.SCATTERED
        if not node.functions:
            arrangement = arrangement_for(window, node.inputs[0], self._plan, table.windows)
            table = replace(table, windows={**table.windows, node: None})

        divided = self._plan.divided_windows.get(node)
        computed = [each for each in divided or [node] if each.name in self._plan.columns(node)]
        if not computed:
            return table if is_ordered else self._tables.unordered(table)
        if not is_ordered and node.uses[0].order is OrderUse.KEPT:
            table = self._tables.unordered(table)

        table, keys = self._tables.with_keys(table, node.partition)
        table, order = self._tables.with_keys(table, Key("window", window.order))
        order_keys = tuple(map(partial(SortKey, nulls_last=True), order, window.descending))
        sort_keys = (*map(SortKey, keys), *order_keys, *table.order)

        operators = []
        for each in computed:
            table, arguments = self._tables.with_keys(table, Key("window", each.window.arguments))
            source = arguments[0] if arguments else None
            source_type = pa.null() if source is None else table.types[source]
            operators.append(
                window_operator(
                    each.window, each.name, keys=tuple(keys), order=tuple(order), source=source, source_type=source_type
                )
            )

        if divided and node.reducer is not None:
            merge = as_aggregate(operators)
            if arrangement is Arrangement.DIVIDED and _can_join_again(table):
                table = self._reduced_in_place(table, merge, node.call)
            else:
                table = self._reduced_in_parts(table, merge, node.call, keeps_order=is_ordered)
            table = replace(table, windows={node: window} if keys else {})
        elif divided:
            range_keys = sort_keys if window.name == "row_number" else order_keys
            table = self._tables.with_positions(table) if is_ordered and range_keys else table
            table = replace(table, branches=self._ranked_in_ranges(node, table, range_keys, *operators), windows={})
        else:
            is_scattered = arrangement in (Arrangement.SCATTERED, Arrangement.DIVIDED)
            if is_scattered:
                # If all groups are small, a bound on their ranks drops no rows.
                input_bytes = known_bytes(table)
                if node in self._plan.rank_bounds:
                    table = table.then(DropHighRanks(operators[0], sort_keys, self._plan.rank_bounds[node]))
                table = self._in_partitions(table, keys, node.call, keeps_order=is_ordered, input_bytes=input_bytes)
            if is_scattered or (arrangement is Arrangement.PARTITIONED and node.reducer is None):
                table = replace(table.then(Sort(sort_keys)) if sort_keys else table, windows={node: window})
            table = table.then(operators[0], node.call)

        result_types = self._plan.row_schemas[node].types
        table = replace(table, types=table.types | {each.name: result_types[each.name] for each in computed})
        return replace(table, order_call=node.call) if is_ordered else self._tables.unordered(table)

    def _reduced_in_parts(
        self, table: TypedBranches, merge: MergeGroups, call: CallSite, *, keeps_order: bool
    ) -> TypedBranches:
        """Compute reducers over a window as an aggregate and a join. With `keeps_order`, a sort can undo the join."""
        keys = merge.grouping.keys
        if keys:
            table = self._tables.with_positions(table) if keeps_order else table
            whole = [_divisible_shuffle(self._tables.by_hash(table, keys, call))]
            narrow = [whole[0].then(LoadBatches())]
        else:
            whole, narrow = self._tables.read_twice(table.branches, merge.grouping.columns)

        totals = self._totals(narrow, merge, call)
        joined = self._with_totals(TypedBranches(whole, table.types), totals, keys, call)
        return replace(table, branches=joined)

    def _reduced_in_place(self, table: TypedBranches, merge: MergeGroups, call: CallSite) -> TypedBranches:
        """Compute further reducers for the result of `_reduced_in_parts`, without shuffling its rows again.

        The rows are computed twice from their shuffle: for the new totals, and for the join with those.
        """
        totals = self._totals(table.branches, merge, call)
        return replace(table, branches=self._with_totals(table, totals, merge.grouping.keys, call))

    def _totals(self, branches: Sequence[Branch], merge: MergeGroups, call: CallSite) -> TypedBranches:
        totals_call = replace(call, step="totals")
        folded = TypedBranches(branches, {}).then(FoldPartitions(merge.grouping), totals_call)
        merged = self._tables.shuffled(folded, merge.grouping.keys, totals_call).then(merge, totals_call)
        return TypedBranches([merged], {result.name: result.type for result in merge.results})

    def _with_totals(
        self, table: TypedBranches, totals: TypedBranches, keys: tuple[str, ...], call: CallSite
    ) -> list[Branch]:
        """Give each row the columns of the one row of `totals` with its key.

        With keys, `table` must continue a `_divisible_shuffle` by them. Without, its rows stay in place.
        """
        if not keys:
            stored = self._stages.close_all(totals.branches, StoreBatches())
            receivers = [self._stages.with_broadcasts(branch, stored) for branch in table.branches]
            return [receiver.then(AddTotals(edge), call) for receiver, (edge,) in receivers]

        (rows,) = table.branches
        parents = rows.parents + self._stages.close_all(totals.branches, ByHash(keys))
        join = HashJoin("left", keys, keys, pa.schema(table.types), pa.schema(totals.types), nulls_match=True)
        shuffle_join = ShuffleJoin(join, len(rows.parents), left_operators=rows.operators)
        return [replace(rows, parents=parents, operators=()).then(shuffle_join, call)]

    def _ranked_in_ranges(
        self, node: nodes.WindowNode, table: TypedBranches, keys: tuple[SortKey, ...], ranking: WindowOperator
    ) -> list[Branch]:
        """Sort all rows by `keys` in many tasks, and rank them as one partition."""
        branches = table.branches
        if keys:
            # Rows that share a rank must be in one task.
            ranges = self._tables.by_range(table, keys, node.call, breaks_ties=node.window.name == "row_number")
            branches = [ranges.then(Sort(keys), node.call)]
        merged = self._stages.limit_fan_in(branches)
        return self._stages.numbered(merged, lambda _, edge, index: ContinueRanks(edge, index, ranking), node.call)

    def _in_partitions(
        self, table: TypedBranches, keys: Sequence[str], call: CallSite, *, keeps_order: bool, input_bytes: int
    ) -> TypedBranches:
        """Bring all rows with equal keys to one task. With `keeps_order`, the pending sort can undo that."""
        shuffle = ShuffleOptions(input_bytes=input_bytes)
        if keeps_order:
            table = self._tables.with_positions(table)

        if keys:
            branch = Branch(parents=self._tables.by_hash(table, keys, call), shuffle=shuffle).then(LoadBatches())
        else:
            branch = self._stages.gather(self._stages.limit_fan_in(table.branches), tasks=1)
        return replace(table, branches=[branch])

    # --- records ------------------------------------------------------------------------------------------------------

    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        assert isinstance(node, nodes.WindowNode), node
        (branches,) = inputs
        window = node.window
        column = f"{PACKED_PREFIX if window.name == 'shift' else HIDDEN_PREFIX}result"
        sort_keys = tuple(SortKey(name) for name, key in ((KEY, window.partition), (ORDER, window.order)) if key)

        steps: list[Operator] = [AddPositions(POSITION, branch=0)]
        if node in self._plan.rank_bounds:
            ranking = packed_window_operator(window, column, pa.null())
            steps.append(DropHighRanks(ranking, sort_keys, self._plan.rank_bounds[node]))
        pack = Pack(
            (*steps, ByHash((KEY,)) if window.partition else StoreBatches()),
            key=Key("window", window.partition, is_tuple=True) if window.partition else None,
            order=Key("window", window.order, is_tuple=True) if window.order else None,
            descending=tuple(window.descending),
            argument=Key("window", window.arguments) if window.arguments else None,
            needs_argument_type=computes_with_values(window),
            needs_dicts=node.is_for_filter,
        )
        parents = self._packed(node, branches, pack)
        summary = self._summary(node, parents, order=pack.order)

        if node in self._plan.divided_windows:
            results = self._divided_window(node, parents, column=column, summary=summary)
        else:
            branch = Branch(parents=parents, shuffle=ShuffleOptions(tasks=0 if pack.key else 1)).then(LoadBatches())
            if sort_keys:
                branch = branch.then(Sort(sort_keys))
            results = [self._with_summary(node, branch, summary, partial(PackedWindow, window, column))]

        if is_ordered and sort_keys:
            results = [self._sorted(node, results, SortKey(POSITION))]
        unpack = partial(UnpackWindow, column=column, name=node.name)
        return [self._with_summary(node, branch, summary, unpack) for branch in results]

    def _divided_window(self, node: nodes.WindowNode, parents: StageNames, *, column: str, summary: str) -> Branches:
        window = node.window
        stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
        # Every row has a match, so the join uses only the names of these columns.
        rows = TypedBranches(stored, dict.fromkeys([RECORD, POSITION], pa.null()))
        if node.reducer is None:
            ranking = packed_window_operator(window, column, pa.null())
            return self._ranked_in_ranges(node, rows, (SortKey(ORDER),) if window.order else (), ranking)

        keys = (KEY,) if window.partition else ()
        if keys:
            rows = replace(rows, branches=[_divisible_shuffle(parents)])
            stored = [_divisible_shuffle(parents).then(LoadBatches())]

        folded = [self._with_summary(node, each, summary, partial(FoldPackedWindow, window, column)) for each in stored]
        shuffled = self._tables.shuffled(TypedBranches(folded, {}), keys, node.call)
        totals = self._with_summary(node, shuffled, summary, partial(MergePackedWindow, window, column))
        return self._with_totals(rows, TypedBranches([totals], {column: pa.null()}), keys, node.call)


def _divisible_shuffle(parents: tuple[str, ...]) -> Branch:
    """Return an empty branch that reads a shuffle. Several of its tasks may share the rows of a hot key."""
    return Branch(parents=parents, shuffle=ShuffleOptions(sides=(tuple(range(len(parents))),)))


def _can_join_again(table: TypedBranches) -> bool:
    """Return whether the stage that has joined rows with their totals is still open, and can take more totals."""
    (branch,) = table.branches
    return branch.shuffle is not None and len(branch.parents) < _JOINED_EDGES_MAX
