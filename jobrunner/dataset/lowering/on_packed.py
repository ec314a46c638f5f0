"""Plans sort, shuffle, distinct, join, window functions and aggregates for records that have no schema.

The records are first *packed* into Arrow batches, beside their encoded keys. The operators for rows with a schema can
then process them, and give them the same order. See `records/transport.py`.
"""

from collections.abc import Callable, Sequence
from functools import partial

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions, Stages
from jobrunner.dataset.lowering.on_records import Branches, RecordPlanner, with_read_steps
from jobrunner.dataset.lowering.on_tables import TablePlanner, TypedBranches, divisible_shuffle
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldStep
from jobrunner.dataset.operators.records.column_folding import (
    Aggregation,
    CountsAsStates,
    FoldColumns,
    FoldRecords,
    MergeColumns,
)
from jobrunner.dataset.operators.records.folds import aggregate_fields
from jobrunner.dataset.operators.records.joins import ProbeChunks, UnpackJoined, packed_join
from jobrunner.dataset.operators.records.transport import (
    ORDER,
    RECORD,
    RIGHT_RECORD,
    FirstInOrder,
    FoldPackedWindow,
    MergePackedWindow,
    MergeSummaries,
    Pack,
    PackedWindow,
    Unpack,
    UnpackWindow,
    computes_with_values,
    packed_window_operator,
)
from jobrunner.dataset.operators.tables.aggregation import (
    ByKeyAndValue,
    CountValues,
    FoldRows,
    GroupingSpec,
    MergeGroups,
)
from jobrunner.dataset.operators.tables.columns import RowsWhere
from jobrunner.dataset.operators.tables.exchange import KEY, AddPositions, ByHash, ByJoinKey, LoadBatches, StoreBatches
from jobrunner.dataset.operators.tables.joins import ShuffleJoin
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.packing import PACKED_PREFIX
from jobrunner.dataset.operators.tables.sorting import Sort, TopRows
from jobrunner.dataset.operators.tables.windows import DropHighRanks
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, JoinSpec, Key, Node, edges_of, keeps_unmatched
from jobrunner.dataset.plan.lineage import EVERY_COLUMN
from jobrunner.dataset.plan.schemas import ResolvedPlan

_POSITION = f"{HIDDEN_PREFIX}position"
_RIGHT_POSITION = f"{HIDDEN_PREFIX}right_position"
_FIRST_OF_EACH_KEY = GroupingSpec((KEY,))

StageNames = tuple[str, ...]


class PackedPlanner:
    def __init__(self, plan: ResolvedPlan, *, stages: Stages, records: RecordPlanner, tables: TablePlanner) -> None:
        self._plan = plan
        self._stages = stages
        self._records = records
        self._tables = tables

    def compile(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        """Return the branches of a node. With `is_ordered`, a later operation can observe the order of the result."""
        match node:
            case nodes.SortNode():
                return [self._sort(node, *inputs)]
            case nodes.RandomOrderNode():
                return [self._random_order(node, *inputs)]
            case nodes.DistinctNode():
                return [self._distinct(node, *inputs, is_ordered=is_ordered)]
            case nodes.AggregateNode():
                return [self._aggregate(node, *inputs, is_ordered=is_ordered)]
            case nodes.WindowNode():
                return self._window(node, *inputs, is_ordered=is_ordered)

        assert isinstance(node, nodes.JoinNode), node
        spec = self._records.with_numbered_keys(node.spec, node)
        if self._plan.shuffles(node):
            return [self._shuffle_join(node, spec, *inputs, is_ordered=is_ordered)]
        return self._broadcast_join(node, spec, *inputs)

    def _packed(self, node: Node, branches: Branches, pack: Pack) -> StageNames:
        """End the branches of an input with `pack`."""
        if not pack.is_join_side:
            pack = replace(
                self._records.with_numbered_keys(pack, node), used_fields=self._records.used_fields(*node.inputs)
            )

        # A join must see all field names, which may clash.
        used = None if pack.is_join_side else pack.used_fields
        names = []
        for position, branch in enumerate(self._stages.limit_fan_in(branches)):
            branch = self._records.in_chunks(branch, used, keeps_positions=bool(node.expressions or node.functions))
            branch = with_read_steps(branch, *filter(None, [pack.key, pack.order, pack.argument]))
            then = tuple(operator.for_branch(position) for operator in pack.then)
            names.append(self._stages.close(branch.then(replace(pack, then=then, steps=branch.steps), node.call)))
        return tuple(names)

    def _summary(self, node: Node, *inputs: StageNames, order: Key | None = None) -> str:
        headers = Branch(parents=sum(inputs, ()), shuffle=ShuffleOptions(tasks=1, reads_headers=True))
        merge = MergeSummaries(tuple(map(len, inputs)), order)
        return self._stages.close(headers.then(merge, replace(node.call, step="fields")))

    def _with_summary(self, node: Node, branch: Branch, summary: str, make: Callable[[int], Operator]) -> Branch:
        """Append the operator that `make` returns for the broadcast edge from the stage `summary`."""
        receiver, (edge,) = self._stages.with_broadcasts(branch, [summary])
        return receiver.then(make(edge), node.call).with_step(FieldStep())

    def _sorted(self, node: Node, branches: Branches, *keys: SortKey) -> Branch:
        return self._tables.sorted_branch(TypedBranches(branches, {}).ordered_by(keys, node.call))

    def _sort(self, node: nodes.SortNode, branches: Branches) -> Branch:
        top = TopRows((SortKey(ORDER),), node.count)
        then = (top, StoreBatches()) if node.count else (StoreBatches(),)
        parents = self._packed(node, branches, Pack(then, order=node.key, descending=node.descending, count=node.count))
        summary = self._summary(node, parents, order=node.key)

        if node.count:
            branch = Branch(parents=parents, shuffle=ShuffleOptions(tasks=1)).then(LoadBatches()).then(top)
        else:
            stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
            branch = self._sorted(node, stored, SortKey(ORDER))
        return self._with_summary(node, branch, summary, Unpack)

    def _random_order(self, node: nodes.RandomOrderNode, branches: Branches) -> Branch:
        parents = self._packed(node, branches, Pack((StoreBatches(),)))
        stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
        branch = self._tables.sorted_branch(self._tables.random_order(node, TypedBranches(stored, {})))
        return self._with_summary(node, branch, self._summary(node, parents), Unpack)

    def _distinct(self, node: nodes.DistinctNode, branches: Branches, *, is_ordered: bool) -> Branch:
        drop_repeats = FoldRows(_FIRST_OF_EACH_KEY) if node.order is None else FirstInOrder(is_sorted=False)
        pack = Pack((drop_repeats, ByHash((KEY,))), key=node.key, order=node.order, descending=node.descending)
        parents = self._packed(node, branches, pack)
        summary = self._summary(node, parents, order=node.order)

        branch = Branch(parents=parents, shuffle=ShuffleOptions())
        if node.order is None:
            branch = branch.then(MergeGroups(_FIRST_OF_EACH_KEY), node.call)
        else:
            branch = (
                branch.then(LoadBatches()).then(Sort((SortKey(KEY),))).then(FirstInOrder(is_sorted=True), node.call)
            )
        if is_ordered:
            branch = self._sorted(node, [branch], SortKey(KEY))
        return self._with_summary(node, branch, summary, Unpack)

    def _aggregate(self, node: nodes.AggregateNode, branches: Branches, *, is_ordered: bool) -> Branch:
        inputs, results = aggregate_fields(node.reducers)
        aggregation = Aggregation.of(node.key, results)
        fold = self._records.with_numbered_keys(FoldColumns(node.key, inputs, aggregation), node)
        folded = [self._folded(node, branch, fold) for branch in self._stages.limit_fan_in(branches)]

        counts = [SortKey(state.name) for _, state in aggregation.states_of("distinct")]
        if counts:
            grouping = aggregation.value_grouping
            by_value = Branch(parents=self._stages.close_all(folded, ByKeyAndValue(grouping)), shuffle=ShuffleOptions())
            counted = by_value.then(CountValues(grouping), replace(node.call, step="values"))
            folded = [counted.then(CountsAsStates(aggregation))]

        groups = self._by_key(node, folded, is_ordered=is_ordered).then(Sort((SortKey(KEY), *counts)))
        return groups.then(MergeColumns(aggregation), node.call)

    def _folded(self, node: nodes.AggregateNode, branch: Branch, fold: FoldColumns) -> Branch:
        branch = with_read_steps(branch, fold.key, fold.inputs)
        if EVERY_COLUMN in node.uses[0].columns or (branch.gives_single_records and not node.expressions):
            return branch.then(FoldRecords(fold.key, fold.inputs, fold.aggregation), node.call)
        return self._records.in_chunks(branch, self._records.used_fields(*node.inputs)).then(fold, node.call)

    def _by_key(self, node: nodes.AggregateNode, branches: Branches, *, is_ordered: bool) -> Branch:
        """Bring the partial results of each group to one task. With `is_ordered`, the tasks get ascending keys."""
        # A single task needs no sampling to order its keys.
        has_one_task = not node.key.names or (is_ordered and Estimates(self._plan).is_small_final_aggregate(node))
        if is_ordered and not has_one_task:
            return self._tables.by_range(TypedBranches(branches, {}), (SortKey(KEY),), node.call, breaks_ties=False)

        parents = self._stages.close_all(branches, ByHash((KEY,)))
        return Branch(parents=parents, shuffle=ShuffleOptions(tasks=int(has_one_task))).then(LoadBatches())

    def _window(self, node: nodes.WindowNode, branches: Branches, *, is_ordered: bool) -> Branches:
        window = node.window
        column = f"{PACKED_PREFIX if window.name == 'shift' else HIDDEN_PREFIX}result"
        sort_keys = tuple(SortKey(name) for name, key in ((KEY, window.partition), (ORDER, window.order)) if key)

        steps: list[Operator] = [AddPositions(_POSITION, branch=0)]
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
            results = [self._sorted(node, results, SortKey(_POSITION))]
        unpack = partial(UnpackWindow, column=column, name=node.name)
        return [self._with_summary(node, branch, summary, unpack) for branch in results]

    def _divided_window(self, node: nodes.WindowNode, parents: StageNames, *, column: str, summary: str) -> Branches:
        window = node.window
        stored = [Branch(parents=(parent,)).then(LoadBatches()) for parent in parents]
        # Every row has a match, so the join uses only the names of these columns.
        rows = TypedBranches(stored, dict.fromkeys([RECORD, _POSITION], pa.null()))
        if node.reducer is None:
            ranking = packed_window_operator(window, column, pa.null())
            return self._tables.ranked_in_ranges(node, rows, (SortKey(ORDER),) if window.order else (), ranking)

        keys = (KEY,) if window.partition else ()
        if keys:
            rows = replace(rows, branches=[divisible_shuffle(parents)])
            stored = [divisible_shuffle(parents).then(LoadBatches())]

        folded = [self._with_summary(node, each, summary, partial(FoldPackedWindow, window, column)) for each in stored]
        shuffled = self._tables.shuffled(TypedBranches(folded, {}), keys, node.call)
        totals = self._with_summary(node, shuffled, summary, partial(MergePackedWindow, window, column))
        return self._tables.with_totals(rows, TypedBranches([totals], {column: pa.null()}), keys, node.call)

    # --- joins -------------------------------------------------------------------------------------------------------

    def _joined_fields(self, node: nodes.JoinNode) -> tuple[str, ...] | None:
        """Return the fields that later nodes use, also under the names that they have on the right side."""
        used = self._records.used_fields(node)
        return used and tuple(sorted(edges_of(node)[1].lineage.copied_from(set(used)).union(used)))

    def _join_side(self, node: nodes.JoinNode, key: Key, *then: Operator, is_left: bool) -> Pack:
        name: str | None = RECORD if is_left else RIGHT_RECORD
        if node.spec.is_semi_or_anti and not is_left:
            # One row for each key is enough, which also removes skew.
            name = None
            then = (FoldRows(_FIRST_OF_EACH_KEY), *then)
        if not keeps_unmatched(node.spec.how, is_left=is_left):
            then = (RowsWhere(Column(KEY).is_not_null()), *then)
        return Pack(then, key=key, name=name, used_fields=self._joined_fields(node), is_join_side=True)

    def _shuffle_join(
        self, node: nodes.JoinNode, spec: JoinSpec, left: Branches, right: Branches, *, is_ordered: bool
    ) -> Branch:
        left_order = [_POSITION] if is_ordered else []
        right_order = [_RIGHT_POSITION] if is_ordered and not spec.is_semi_or_anti else []

        def close(branches: Branches, key: Key, order: list[str], *, is_left: bool) -> StageNames:
            numbering = [AddPositions(name, branch=0) for name in order]
            return self._packed(
                node, branches, self._join_side(node, key, *numbering, ByJoinKey((KEY,)), is_left=is_left)
            )

        lefts = close(left, spec.left, left_order, is_left=True)
        rights = close(right, spec.right, right_order, is_left=False)
        summary = self._summary(node, lefts, rights)

        parents = (*lefts, *rights)
        sides = spec.divisible_sides(left=range(len(lefts)), right=range(len(lefts), len(parents)))
        join = ShuffleJoin(packed_join(spec, left_numbers=left_order, right_numbers=right_order), len(lefts))
        branch = Branch(parents=parents, shuffle=ShuffleOptions(sides=sides)).then(join, node.call)
        if is_ordered:
            branch = self._sorted(
                node, [branch], SortKey(KEY, nulls_last=True), *map(SortKey, left_order + right_order)
            )
        return self._with_summary(
            node, branch, summary, lambda edge: UnpackJoined(spec, self._joined_fields(node), edge)
        )

    def _broadcast_join(self, node: nodes.JoinNode, spec: JoinSpec, left: Branches, right: Branches) -> Branches:
        rights = self._packed(node, right, self._join_side(node, spec.right, StoreBatches(), is_left=False))
        lefts: StageNames = ()
        # A name clashes if any left row has it.
        if spec.suffix and not spec.is_semi_or_anti:
            left = self._stages.shared(left)
            lefts = self._packed(node, left, Pack(name=None, is_join_side=True))
        summary = self._summary(node, lefts, rights)

        joined = []
        for branch in left:
            receiver, (summary_edge, *edges) = self._stages.with_broadcasts(branch, [summary, *rights])
            receiver = with_read_steps(receiver, spec.left)
            probe = ProbeChunks(spec, self._joined_fields(node), summary_edge, tuple(edges), step=len(receiver.steps))
            joined.append(receiver.then(probe, node.call).with_step(FieldStep(join=spec.name)))
        return joined
