"""The stages of `aggregate` and `distinct`. Each task folds its own rows, and their groups are merged after a shuffle.

A table whose key is a function, or whose reducer has no kernel, is aggregated as records.
"""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from jobrunner.data.columns.types import is_tensor
from jobrunner.dataset.expressions.arguments import parse_type
from jobrunner.dataset.expressions.tree import Column, Expression, FunctionCall, struct
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches, with_read_steps
from jobrunner.dataset.lowering.on_tables import (
    TableStep,
    TypedBranches,
    Types,
    as_step,
    column_references,
    encode_columns,
)
from jobrunner.dataset.lowering.packing import FIRST_OF_EACH_KEY, OperationPlanner
from jobrunner.dataset.operators.records.column_folding import (
    Aggregation,
    CountsAsStates,
    FoldColumns,
    FoldRecords,
    MergeColumns,
)
from jobrunner.dataset.operators.records.columns import ProjectFields
from jobrunner.dataset.operators.records.folds import aggregate_fields, unchanged
from jobrunner.dataset.operators.records.transport import FirstInOrder, Pack, Unpack
from jobrunner.dataset.operators.tables.aggregation import (
    ByKeyAndValue,
    CountValues,
    FoldRows,
    GroupingSpec,
    MergeGroups,
    ResultColumn,
    kernel_for,
    plan_reducer,
)
from jobrunner.dataset.operators.tables.exchange import KEY, ByHash, LoadBatches
from jobrunner.dataset.operators.tables.keys import SortKey, is_comparable
from jobrunner.dataset.operators.tables.sorting import Sort
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import Node, Projection, expression_of
from jobrunner.dataset.plan.lineage import EVERY_COLUMN
from jobrunner.dataset.plan.type_rules import type_of


class AggregatePlanner(OperationPlanner):
    # --- tables -------------------------------------------------------------------------------------------------------

    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        if isinstance(node, nodes.DistinctNode):
            return partial(self._distinct, node, is_ordered=is_ordered)

        # The result of a key function need not have an Arrow type, nor need the states of a fold without a kernel.
        assert isinstance(node, nodes.AggregateNode), node
        types = self._plan.row_schemas[node].types
        adds_tensors = any(
            reducer.adds_values and is_tensor(types.get(name)) for name, reducer in node.reducers.items()
        )
        if node.key.function is None and all(map(kernel_for, node.reducers.values())) and not adds_tensors:
            return partial(self._aggregate, node, is_ordered=is_ordered)
        return None

    def _aggregate(self, node: nodes.AggregateNode, table: TypedBranches, *, is_ordered: bool) -> TypedBranches:
        schema = self._plan.row_schemas[node]
        keys = node.key.names
        inputs = dict(zip(keys, node.key.values, strict=True))
        merge = MergeGroups.of(keys, self._result_columns(node, inputs=inputs))
        projected = self._tables.project(self._tables.in_order(table), inputs)
        return self._grouped(node, projected, merge, schema.types, is_ordered=is_ordered)

    def _result_columns(self, node: nodes.AggregateNode, *, inputs: dict[str, Expression]) -> list[ResultColumn]:
        """Return how to compute each reducer, and add the columns that they read to `inputs`."""
        schema = self._plan.row_schemas[node.inputs[0]]
        # With these in place, finding a reducer's column needs no search.
        for reducer in node.reducers.values():
            if isinstance(reducer.field, str):
                inputs.setdefault(reducer.field, Column(reducer.field))

        results = []
        for name, reducer in node.reducers.items():
            source = None
            if reducer.field is not None:
                source = self._tables.find_or_add(inputs, expression_of(reducer.field))
            elif reducer.reads_values:
                source = self._tables.find_or_add(inputs, struct(*schema.types))
            source_type = type_of(reducer.field, schema)
            field = self._plan.row_schemas[node].arrow.field(name)
            shown = f"aggregate: {field.name}={reducer}"
            results.append(plan_reducer(reducer, source=source, source_type=source_type, result=field, shown=shown))
        return results

    def _distinct(self, node: nodes.DistinctNode, table: TypedBranches, *, is_ordered: bool) -> TypedBranches:
        key = node.key
        table = self._tables.in_order(table)
        if key.function is not None:
            table, name = self._tables.with_encoded_key(table, key)
            names = [name]
        elif key.columns is None:
            names = sorted(table.types)
        else:
            table, names = self._tables.with_keys(table, key)
        key_copies = {name: self._tables.new_hidden_name() for name in names if not is_comparable(table.types[name])}
        outputs = column_references(list(table.types)) | {copy: Column(name) for name, copy in key_copies.items()}
        table = encode_columns(self._tables.project(table, outputs), list(key_copies.values()))
        names = [key_copies.get(name, name) for name in names]
        table = self._tables.keep(table, list(dict.fromkeys([*self._plan.columns(node), *names])))
        return self._grouped(node, table, MergeGroups(GroupingSpec(tuple(names))), table.types, is_ordered=is_ordered)

    def _grouped(
        self, node: Node, table: TypedBranches, merge: MergeGroups, types: Types, *, is_ordered: bool
    ) -> TypedBranches:
        keys = merge.grouping.keys
        folded = table.then(FoldRows(merge.grouping), node.call)
        if node in self._plan.divided_counts:
            parents = self._stages.close_all(self._stages.limit_fan_in(folded.branches), ByKeyAndValue(merge.grouping))
            by_value = Branch(parents=parents, shuffle=ShuffleOptions())
            folded = replace(
                folded, branches=[by_value.then(CountValues(merge.grouping), as_step(node.call, "values"))]
            )
            merge = replace(merge, has_counts=True)

        sorts_in_one_task = is_ordered and self._estimates.is_small_final_aggregate(node)
        branch = self._tables.shuffled(folded, () if sorts_in_one_task else keys, node.call)
        groups = TypedBranches([branch.then(merge, node.call)], types)
        if is_ordered:
            return groups.ordered_by(list(map(SortKey, keys)), node.call)
        return groups

    # --- records ------------------------------------------------------------------------------------------------------

    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        if isinstance(node, nodes.DistinctNode):
            return [self._distinct_records(node, *inputs, is_ordered=is_ordered)]

        assert isinstance(node, nodes.AggregateNode), node
        branch = self._aggregate_records(node, *inputs, is_ordered=is_ordered)
        return [branch if self._plan.is_typed(node) else self._with_result_types(node, branch)]

    def _aggregate_records(self, node: nodes.AggregateNode, branches: Branches, *, is_ordered: bool) -> Branch:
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
        has_one_task = not node.key.names or (is_ordered and self._estimates.is_small_final_aggregate(node))
        if is_ordered and not has_one_task:
            return self._tables.by_range(TypedBranches(branches, {}), (SortKey(KEY),), node.call, breaks_ties=False)

        parents = self._stages.close_all(branches, ByHash((KEY,)))
        return Branch(parents=parents, shuffle=ShuffleOptions(tasks=int(has_one_task))).then(LoadBatches())

    def _with_result_types(self, node: nodes.AggregateNode, branch: Branch) -> Branch:
        """Convert the results of aggregates to their declared types, in rows that have no schema to do so."""
        converted: dict[str, Expression] = {}
        for name, reducer in node.reducers.items():
            if reducer.result_type is not None:
                options = {"type": parse_type(name, reducer.result_type)}
                shown = type(reducer).__name__
                converted[name] = FunctionCall("apply", (Column(name),), options, unchanged, shown)

        if not converted:
            return branch
        projection = ProjectFields(Projection(converted), "aggregate", marks_floats=self._records.types.has_marks(node))
        return self._records.in_chunks(branch, None).then(projection)

    def _distinct_records(self, node: nodes.DistinctNode, branches: Branches, *, is_ordered: bool) -> Branch:
        drop_repeats = FoldRows(FIRST_OF_EACH_KEY) if node.order is None else FirstInOrder(is_sorted=False)
        pack = Pack((drop_repeats, ByHash((KEY,))), key=node.key, order=node.order, descending=node.descending)
        parents = self._packed(node, branches, pack)
        summary = self._summary(node, parents, order=node.order)

        branch = Branch(parents=parents, shuffle=ShuffleOptions())
        if node.order is None:
            branch = branch.then(MergeGroups(FIRST_OF_EACH_KEY), node.call)
        else:
            branch = (
                branch.then(LoadBatches()).then(Sort((SortKey(KEY),))).then(FirstInOrder(is_sorted=True), node.call)
            )
        if is_ordered:
            branch = self._sorted(node, [branch], SortKey(KEY))
        return self._with_summary(node, branch, summary, Unpack)
