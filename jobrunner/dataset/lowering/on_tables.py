"""The stages of operations on rows with a schema. A *branch* is a stage under construction.

Sorting is postponed. A `TypedBranches` (a *table* here) lists its sort columns, and only an operation that
can observe the order, such as a user's function or the output, triggers the sort. So `sort().filter()` filters first,
and `sort().limit()` is a top-N. An aggregate followed by a sort is sorted only once, with its keys breaking ties.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from operator import and_

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in, functions_in, struct, when
from jobrunner.dataset.lowering.arrangements import Arrangement, EarlierWindows, arrangement_for
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions, Stages
from jobrunner.dataset.lowering.on_records import RecordPlanner, first_records, group_caller
from jobrunner.dataset.operators.chain import Operator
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
from jobrunner.dataset.operators.tables.columns import (
    ConformBatches,
    EncodeColumns,
    EncodeKey,
    ExplodeRows,
    ProjectColumns,
    RowsWhere,
    ToBatches,
    Widen,
)
from jobrunner.dataset.operators.tables.exchange import (
    AddPositions,
    AddRandomKey,
    ByHash,
    ByJoinKey,
    LoadBatches,
    Partitioner,
    StoreBatches,
)
from jobrunner.dataset.operators.tables.joins import BroadcastHashJoin, HashJoin, ShuffleJoin
from jobrunner.dataset.operators.tables.key_filters import ApplyKeyFilter, BuildKeyFilter, CollectKeys
from jobrunner.dataset.operators.tables.keys import SortKey, is_comparable
from jobrunner.dataset.operators.tables.sorting import (
    BatchGroups,
    ByRange,
    RowGroups,
    SampleKeys,
    Sort,
    ThinSample,
    TopRows,
)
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
from jobrunner.dataset.plan.estimates import BROADCAST_MEMORY_BYTES_MAX, Estimates
from jobrunner.dataset.plan.graph import (
    HIDDEN_PREFIX,
    TOP_RECORDS_MAX,
    CallSite,
    Directions,
    Key,
    Node,
    OrderUse,
    Projection,
    expression_of,
    keeps_unmatched,
    struct_fields,
)
from jobrunner.dataset.plan.lineage import UNKNOWN_SCHEMA, RowSchema
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.plan.type_rules import key_types, type_of

Types = dict[str, pa.DataType]

# Each reducer over a divided window repeats the joins of the earlier ones, so at some point a new shuffle is cheaper.
_JOINED_EDGES_MAX = 5


class TypedBranches(msgspec.Struct, frozen=True, eq=False):
    """Branches that produce batches with the columns in `types`. A stable sort by `order` is still pending."""

    branches: Sequence[Branch]
    types: Types
    order: tuple[SortKey, ...] = ()
    order_call: CallSite | None = None  # The call that defines `order`, such as a sort, aggregate or join.
    windows: EarlierWindows = {}

    @property
    def schema(self) -> RowSchema:
        return RowSchema(self.types, is_open=False)

    def then(self, operator: Operator, call: CallSite | None = None, *, types: Types | None = None) -> "TypedBranches":
        branches = [branch.then(operator, call) for branch in self.branches]
        return replace(self, branches=branches, types=self.types if types is None else types)

    def ordered_by(self, keys: Sequence[SortKey], call: CallSite) -> "TypedBranches":
        return replace(self, order=(*keys, *self.order), order_call=call)


def divisible_shuffle(parents: tuple[str, ...]) -> Branch:
    """Return an empty branch that reads a shuffle. Several of its tasks may share the rows of a hot key."""
    return Branch(parents=parents, shuffle=ShuffleOptions(sides=(tuple(range(len(parents))),)))


def _column_references(names: Sequence[str]) -> dict[str, Expression]:
    return {name: Column(name) for name in names}


def _encode_columns(table: TypedBranches, names: Sequence[str]) -> TypedBranches:
    if not names:
        return table
    return table.then(EncodeColumns(tuple(names)), types=table.types | dict.fromkeys(names, pa.binary()))


class TablePlanner:
    """Compiles the nodes whose inputs have a schema, by adding operators on Arrow batches to their branches."""

    def __init__(self, plan: ResolvedPlan, *, stages: Stages, estimates: Estimates, records: RecordPlanner) -> None:
        self._plan = plan
        self._stages = stages
        self._estimates = estimates
        self._records = records
        self._hidden_count = 0  # Hidden columns hold intermediate values, and never reach the result.
        self._sides: dict[tuple[Node, int], _Side] = {}  # By join and position. `key_set` and `_join` share them.

    def step_for(self, node: Node, *, is_ordered: bool) -> Callable[..., TypedBranches | Sequence[Branch]] | None:
        """Return the function that compiles a node from its input tables, or None if it must run on Python values.

        With `is_ordered`, a later operation can observe the order of the result.
        """
        match node:
            case nodes.ProjectNode():
                return partial(self._projection, node)
            case nodes.FilterNode():
                return partial(self._filter, node)
            case nodes.ExplodeNode():
                return partial(self._explode, node)
            case nodes.MapNode(method="filter"):
                return lambda table: replace(table, branches=self._records.narrow(node, table.branches))
            case nodes.JoinNode() if self._plan.joins_tables(node):
                return partial(self._join, node, is_ordered=is_ordered)
            case nodes.UnionNode():
                return partial(self._concat, node)
            # The result of a key function need not have an Arrow type, nor need the states of a fold without a kernel.
            case nodes.AggregateNode() if node.key.function is None and all(map(kernel_for, node.reducers.values())):
                return partial(self._aggregate, node, is_ordered=is_ordered)
            case nodes.MapGroupsNode() if node.key.function is None:
                return partial(self._map_groups, node, is_ordered=is_ordered)
            case nodes.WindowNode():
                return partial(self._window, node, is_ordered=is_ordered)
            case nodes.RowIndexNode():
                return partial(self._with_row_index, node)
            case nodes.DistinctNode():
                return partial(self._distinct, node, is_ordered=is_ordered)
            case nodes.SortNode():
                return partial(self._sort, node.key, node.descending, call=node.call)
            case nodes.LimitNode():
                return partial(self._limit, node)
            case nodes.RandomOrderNode():
                return partial(self.random_order, node)
            case nodes.RepartitionNode():
                return partial(self._repartition, node)
            case nodes.SampleNode():
                return partial(self._sample, node)
        return None

    def table_of_scan(self, node: Node, branch: Branch) -> TypedBranches:
        return TypedBranches([branch], self._used_types(node))

    def _used_types(self, node: Node) -> Types:
        types = self._plan.row_schemas[node].types
        return {name: types[name] for name in self._plan.columns(node)}

    def to_pruned_table(self, node: Node, result: TypedBranches | Sequence[Branch]) -> TypedBranches:
        """Convert a node's result to a table if necessary, and keep only the columns that later nodes use."""
        if not isinstance(result, TypedBranches):
            result = self._converted(node, result)
        return self._keep(result, self._plan.columns(node))

    def _converted(self, node: Node, branches: Sequence[Branch]) -> TypedBranches:
        schema = self._plan.row_schemas[node]
        types = schema.types if any(branch.gives_batches for branch in branches) else self._used_types(node)
        unused = tuple(name for name in schema.types if name not in types)

        converted = []
        for branch in branches:
            if branch.gives_batches:
                converted.append(branch.then(ConformBatches(schema.arrow, node.call.method)))
            else:
                converted.append(branch.then(ToBatches(schema.arrow, node.call.method, unused)))
        return TypedBranches(converted, types)

    # --- columns -----------------------------------------------------------------------------------------------------

    def _new_hidden_name(self) -> str:
        self._hidden_count += 1
        return f"{HIDDEN_PREFIX}{self._hidden_count}"

    def _find_or_add(self, outputs: dict[str, Expression], expression: Expression) -> str:
        """Return the name under which `outputs` has an expression. Add it as a hidden column if necessary."""
        if isinstance(expression, Column):
            output = outputs.get(expression.name)
            if isinstance(output, Column) and output.name == expression.name:
                return expression.name

        for name, output in outputs.items():
            is_same_column = (
                isinstance(output, Column) and isinstance(expression, Column) and output.name == expression.name
            )
            if output is expression or is_same_column:
                return name
        name = self._new_hidden_name()
        outputs[name] = expression
        return name

    def _project(
        self, table: TypedBranches, outputs: Mapping[str, Expression], call: CallSite | None = None
    ) -> TypedBranches:
        """Project a table to `outputs`, and keep any other columns that its pending sort needs."""
        outputs = dict(outputs)
        order = tuple(replace(key, name=self._find_or_add(outputs, Column(key.name))) for key in table.order)
        table = replace(table, branches=[branch.with_call(call) for branch in table.branches], order=order)
        changed = {
            name: output for name, output in outputs.items() if not (isinstance(output, Column) and output.name == name)
        }
        projection = Projection(outputs, keeps_others=False)
        # Project only the changed columns, which is cheaper.
        if list(outputs) == list(table.types | changed):
            if not changed:
                return table
            projection = Projection(changed)
        schema = table.schema
        types = table.types | {name: type_of(output, schema) for name, output in changed.items()}
        return table.then(ProjectColumns(projection), types={name: types[name] for name in outputs})

    def _keep(self, table: TypedBranches, names: list[str]) -> TypedBranches:
        """Keep these columns in this order, and those that the pending sort needs."""
        if names == list(table.types):
            return table

        # Name only the dropped columns if that is enough, because there may be thousands of others.
        wanted = set(names)
        extras = {key.name for key in table.order} - wanted
        is_in_order = names == list(filter(wanted.__contains__, table.types))
        if not is_in_order or not all(name.startswith(HIDDEN_PREFIX) for name in extras):
            return self._project(table, _column_references(names))

        projection = Projection(dropped=tuple(sorted(table.types.keys() - wanted - extras)))
        if not projection.dropped:
            return table
        return table.then(ProjectColumns(projection), types=projection.other_columns(table.types, struct_fields))

    def _widened(self, table: TypedBranches, types: Types, call: CallSite) -> TypedBranches:
        if list(types.items()) == list(table.types.items()):
            return table
        return table.then(Widen(pa.schema(types), call.method), types=types)

    def _projection(self, node: nodes.ProjectNode, table: TypedBranches) -> TypedBranches:
        lineage = self._plan.edges(node)[0].lineage
        changes_order = any(key.name in lineage.named or key.name in lineage.removed for key in table.order)
        if lineage.others is None or node.projection.unnested or changes_order:
            named = {name: origin.expression for name, origin in lineage.named.items()}
            outputs = {name: named.get(name, Column(name)) for name in self._plan.columns(node)}
            return self._project(table, outputs, node.call)

        # Name only the columns that change. `to_pruned_table` drops those that are no longer used.
        result_types = self._plan.row_schemas[node].types
        used = self._plan.used_columns.get(node, result_types)
        computed = {name: expression for name, expression in node.projection.computed.items() if name in used}
        renamed = {old: new for old, new in node.projection.renamed.items() if old in table.types}
        if not computed and not renamed:
            return replace(table, branches=[branch.with_call(node.call) for branch in table.branches])

        projection = Projection(computed, renamed=renamed)
        types = projection.other_columns(table.types, struct_fields)
        types.update((name, result_types[name]) for name in computed)
        return table.then(ProjectColumns(projection), node.call, types=types)

    def _filter(self, node: nodes.FilterNode, table: TypedBranches) -> TypedBranches:
        kept_names = {*self._plan.columns(node), *(key.name for key in table.order)}
        types = {name: data_type for name, data_type in table.types.items() if name in kept_names}
        return table.then(RowsWhere(node.condition, tuple(types)), node.call, types=types)

    def _explode(self, node: nodes.ExplodeNode, table: TypedBranches) -> TypedBranches:
        item_type = self._plan.row_schemas[node].types[node.name]
        return table.then(
            ExplodeRows(node.name, keeps_empty=node.keeps_empty), node.call, types=table.types | {node.name: item_type}
        )

    def _concat(self, node: nodes.UnionNode, *inputs: TypedBranches) -> TypedBranches:
        types = self._used_types(node)
        widened = [self._widened(self.in_order(table), types, node.call) for table in inputs]
        return TypedBranches([branch for table in widened for branch in table.branches], types)

    # --- order -------------------------------------------------------------------------------------------------------

    def unordered(self, table: TypedBranches) -> TypedBranches:
        """Drop a table's pending sort and hidden columns, for an operation that ignores the order of rows."""
        visible = [name for name in table.types if not name.startswith(HIDDEN_PREFIX)]
        return self._keep(replace(table, order=(), order_call=None), visible)

    def in_order(self, table: TypedBranches, *, in_one_task: bool = False) -> TypedBranches:
        """Apply a table's pending sort. `in_one_task` suits small tables, and avoids partitioning by range."""
        if not table.order:
            return table
        return self.unordered(TypedBranches([self.sorted_branch(table, in_one_task=in_one_task)], table.types))

    def sorted_branch(self, table: TypedBranches, *, in_one_task: bool = False) -> Branch:
        branch = table.branches[0]
        if len(table.branches) > 1 or not branch.has_one_task:
            if in_one_task:
                branch = self._stages.gather(self._stages.limit_fan_in(table.branches), tasks=1)
            else:
                branch = self.by_range(table, table.order, table.order_call, breaks_ties=True)
        return branch.then(Sort(table.order), table.order_call)

    def by_range(
        self, table: TypedBranches, keys: tuple[SortKey, ...], call: CallSite | None, *, breaks_ties: bool
    ) -> Branch:
        """Partition a table by ranges of `keys`. With `breaks_ties`, rows with equal keys may span several tasks."""
        stages = self._stages
        branches, branches_to_sample = self._read_twice(table.branches, [key.name for key in keys])
        samples = stages.close_all(branches_to_sample, SampleKeys(keys), _as_step(call, "sample"))
        if self._estimates.has_large_input():
            gathered = Branch(parents=samples, shuffle=ShuffleOptions(tasks=1, keeps_order=True))
            samples = (stages.close(gathered.then(ThinSample(keys), _as_step(call, "bounds"))),)

        parents = []
        for position, branch in enumerate(branches):
            receiver, edges = stages.with_broadcasts(branch, samples)
            by_range = ByRange(keys, edges, breaks_ties=breaks_ties, branch=position)
            parents.append(stages.close(receiver.then(by_range, _as_step(call, "ranges"))))

        shuffle = ShuffleOptions(keeps_order=True, input_bytes=_known_bytes(table))
        return Branch(parents=tuple(parents), shuffle=shuffle).then(LoadBatches())

    def _read_twice(self, branches: Sequence[Branch], names: Sequence[str]) -> tuple[list[Branch], list[Branch]]:
        """Return branches with all columns, and others with at least the columns `names` of the same rows."""
        whole = []
        narrow = []
        for branch in self._stages.limit_fan_in(branches):
            rescan = _rescan_branch(branch, names)
            whole.append(branch if rescan else self._stages.stored(branch))
            narrow.append(replace(rescan, is_rescan=True) if rescan else whole[-1])
        return whole, narrow

    def _by_hash(self, table: TypedBranches, keys: Sequence[str], call: CallSite) -> tuple[str, ...]:
        return self._stages.close_all(self._stages.limit_fan_in(table.branches), ByHash(tuple(keys)), call)

    def _with_positions(self, table: TypedBranches) -> TypedBranches:
        """Add row positions as the last sort key, so that the exact order can be restored after a shuffle."""
        name = self._new_hidden_name()
        merged = self._stages.limit_fan_in(table.branches)
        branches = [branch.then(AddPositions(name, position)) for position, branch in enumerate(merged)]
        return replace(
            table, branches=branches, types=table.types | {name: pa.int64()}, order=(*table.order, SortKey(name))
        )

    def _with_keys(self, table: TypedBranches, key: Key) -> tuple[TypedBranches, list[str]]:
        """Return a table that has a column for each field of a key, and the names of those columns."""
        outputs = _column_references(list(table.types))
        names = [self._find_or_add(outputs, expression) for expression in key.values]
        return self._project(table, outputs), names

    def _with_encoded_key(
        self, table: TypedBranches, key: Key, descending: bool | None = None
    ) -> tuple[TypedBranches, str]:
        name = self._new_hidden_name()
        return table.then(EncodeKey(name, key, descending), types=table.types | {name: pa.binary()}), name

    def _sort(self, key: Key, directions: Directions, table: TypedBranches, call: CallSite) -> TypedBranches:
        if key.function is not None:
            table, name = self._with_encoded_key(table, key, directions is True)
            return table.ordered_by([SortKey(name)], call)
        table, names = self._with_keys(table, key)
        if isinstance(directions, bool):
            directions = (directions,) * len(names)
        keys = [SortKey(name, descending, nulls_last=True) for name, descending in zip(names, directions, strict=True)]
        return table.ordered_by(keys, call)

    def _sample(self, node: nodes.SampleNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        return replace(table, branches=self._records.sample(node, table.branches, narrowed=_narrowed_for_counting))

    def _repartition(self, node: nodes.RepartitionNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        return TypedBranches(self._records.repartition(node, table.branches), table.types)

    def _with_row_index(self, node: nodes.RowIndexNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        return TypedBranches(self._records.with_row_index(node, table.branches), {node.name: pa.int64(), **table.types})

    def random_order(self, node: nodes.RandomOrderNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        name = self._new_hidden_name()
        seed = node.draw_seed()
        merged = self._stages.limit_fan_in(table.branches)
        keyed = self._stages.numbered(merged, lambda _, edge, index: AddRandomKey(edge, index, seed, name), node.call)
        return TypedBranches(keyed, table.types | {name: pa.int64()}).ordered_by([SortKey(name)], node.call)

    def _limit(self, node: nodes.LimitNode, table: TypedBranches) -> TypedBranches:
        count = node.offset + node.count
        if table.order and 0 < count <= TOP_RECORDS_MAX:
            top = TopRows(table.order, count)
            candidates = table.then(top, table.order_call).branches
            if len(candidates) > 1 or not candidates[0].has_one_task:
                gathered = self._stages.gather(self._stages.limit_fan_in(candidates), tasks=1)
                candidates = [gathered.then(top, table.order_call)]
            table = self.unordered(TypedBranches(candidates, table.types))
        table = self.in_order(table)
        return replace(table, branches=[first_records(self._stages, table.branches, node)])

    # --- groups ------------------------------------------------------------------------------------------------------

    def _grouped(
        self, node: Node, table: TypedBranches, merge: MergeGroups, types: Types, *, is_ordered: bool
    ) -> TypedBranches:
        keys = merge.grouping.keys
        folded = table.then(FoldRows(merge.grouping), node.call)
        if node in self._plan.divided_counts:
            parents = self._stages.close_all(self._stages.limit_fan_in(folded.branches), ByKeyAndValue(merge.grouping))
            by_value = Branch(parents=parents, shuffle=ShuffleOptions())
            folded = replace(
                folded, branches=[by_value.then(CountValues(merge.grouping), _as_step(node.call, "values"))]
            )
            merge = replace(merge, has_counts=True)

        sorts_in_one_task = is_ordered and self._estimates.is_small_final_aggregate(node)
        branch = self.shuffled(folded, () if sorts_in_one_task else keys, node.call)
        groups = TypedBranches([branch.then(merge, node.call)], types)
        if is_ordered:
            return groups.ordered_by(list(map(SortKey, keys)), node.call)
        return groups

    def shuffled(self, table: TypedBranches, keys: Sequence[str], call: CallSite) -> Branch:
        """Return an empty branch whose tasks each get all rows of some keys. Without keys, there is one task."""
        if keys:
            return Branch(parents=self._by_hash(table, keys, call), shuffle=ShuffleOptions())
        parents = self._stages.close_all(self._stages.limit_fan_in(table.branches), StoreBatches())
        return Branch(parents=parents, shuffle=ShuffleOptions(tasks=1))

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
                source = self._find_or_add(inputs, expression_of(reducer.field))
            elif reducer.reads_values:
                source = self._find_or_add(inputs, struct(*schema.types))
            source_type = type_of(reducer.field, schema)
            field = self._plan.row_schemas[node].arrow.field(name)
            shown = f"aggregate: {field.name}={reducer}"
            results.append(plan_reducer(reducer, source=source, source_type=source_type, result=field, shown=shown))
        return results

    def _aggregate(self, node: nodes.AggregateNode, table: TypedBranches, *, is_ordered: bool) -> TypedBranches:
        schema = self._plan.row_schemas[node]
        keys = node.key.names
        inputs = dict(zip(keys, node.key.values, strict=True))
        merge = MergeGroups.of(keys, self._result_columns(node, inputs=inputs))
        projected = self._project(self.in_order(table), inputs)
        return self._grouped(node, projected, merge, schema.types, is_ordered=is_ordered)

    def _distinct(self, node: nodes.DistinctNode, table: TypedBranches, *, is_ordered: bool) -> TypedBranches:
        key = node.key
        table = self.in_order(table)
        if key.function is not None:
            table, name = self._with_encoded_key(table, key)
            names = [name]
        elif key.columns is None:
            names = sorted(table.types)
        else:
            table, names = self._with_keys(table, key)
        key_copies = {name: self._new_hidden_name() for name in names if not is_comparable(table.types[name])}
        outputs = _column_references(list(table.types)) | {copy: Column(name) for name, copy in key_copies.items()}
        table = _encode_columns(self._project(table, outputs), list(key_copies.values()))
        names = [key_copies.get(name, name) for name in names]
        table = self._keep(table, list(dict.fromkeys([*self._plan.columns(node), *names])))
        return self._grouped(node, table, MergeGroups(GroupingSpec(tuple(names))), table.types, is_ordered=is_ordered)

    def _map_groups(self, node: nodes.MapGroupsNode, table: TypedBranches, *, is_ordered: bool) -> Sequence[Branch]:
        columns = tuple(table.types)
        if node.order is not None:
            table = self._sort(node.order, node.descending, table, node.call)
        table, names = self._with_keys(table, node.key)
        keys = tuple(map(SortKey, names))
        if is_ordered:
            branch = self.by_range(table, keys, node.call, breaks_ties=False)
        else:
            parents = self._by_hash(table, names, node.call)
            branch = Branch(parents=parents, shuffle=ShuffleOptions()).then(LoadBatches())

        group_class = RowGroups if node.batch_format is None else BatchGroups
        groups = branch.then(Sort((*keys, *table.order))).then(group_class(tuple(names), node.key.is_tuple, columns))
        return [groups.then(group_caller(node, self._plan, is_on_tables=True), node.call)]

    # --- windows -----------------------------------------------------------------------------------------------------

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
            return table if is_ordered else self.unordered(table)
        if not is_ordered and node.uses[0].order is OrderUse.KEPT:
            table = self.unordered(table)

        table, keys = self._with_keys(table, node.partition)
        table, order = self._with_keys(table, Key("window", window.order))
        order_keys = tuple(map(partial(SortKey, nulls_last=True), order, window.descending))
        sort_keys = (*map(SortKey, keys), *order_keys, *table.order)

        operators = []
        for each in computed:
            table, arguments = self._with_keys(table, Key("window", each.window.arguments))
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
            table = self._with_positions(table) if is_ordered and range_keys else table
            table = replace(table, branches=self.ranked_in_ranges(node, table, range_keys, *operators), windows={})
        else:
            is_scattered = arrangement in (Arrangement.SCATTERED, Arrangement.DIVIDED)
            if is_scattered:
                # If all groups are small, a bound on their ranks drops no rows.
                input_bytes = _known_bytes(table)
                if node in self._plan.rank_bounds:
                    table = table.then(DropHighRanks(operators[0], sort_keys, self._plan.rank_bounds[node]))
                table = self._in_partitions(table, keys, node.call, keeps_order=is_ordered, input_bytes=input_bytes)
            if is_scattered or (arrangement is Arrangement.PARTITIONED and node.reducer is None):
                table = replace(table.then(Sort(sort_keys)) if sort_keys else table, windows={node: window})
            table = table.then(operators[0], node.call)

        result_types = self._plan.row_schemas[node].types
        table = replace(table, types=table.types | {each.name: result_types[each.name] for each in computed})
        return replace(table, order_call=node.call) if is_ordered else self.unordered(table)

    def _reduced_in_parts(
        self, table: TypedBranches, merge: MergeGroups, call: CallSite, *, keeps_order: bool
    ) -> TypedBranches:
        """Compute reducers over a window as an aggregate and a join. With `keeps_order`, a sort can undo the join."""
        keys = merge.grouping.keys
        if keys:
            table = self._with_positions(table) if keeps_order else table
            whole = [divisible_shuffle(self._by_hash(table, keys, call))]
            narrow = [whole[0].then(LoadBatches())]
        else:
            whole, narrow = self._read_twice(table.branches, merge.grouping.columns)

        totals = self._totals(narrow, merge, call)
        joined = self.with_totals(TypedBranches(whole, table.types), totals, keys, call)
        return replace(table, branches=joined)

    def _reduced_in_place(self, table: TypedBranches, merge: MergeGroups, call: CallSite) -> TypedBranches:
        """Compute further reducers for the result of `_reduced_in_parts`, without shuffling its rows again.

        The rows are computed twice from their shuffle: for the new totals, and for the join with those.
        """
        totals = self._totals(table.branches, merge, call)
        return replace(table, branches=self.with_totals(table, totals, merge.grouping.keys, call))

    def _totals(self, branches: Sequence[Branch], merge: MergeGroups, call: CallSite) -> TypedBranches:
        totals_call = replace(call, step="totals")
        folded = TypedBranches(branches, {}).then(FoldPartitions(merge.grouping), totals_call)
        merged = self.shuffled(folded, merge.grouping.keys, totals_call).then(merge, totals_call)
        return TypedBranches([merged], {result.name: result.type for result in merge.results})

    def with_totals(
        self, table: TypedBranches, totals: TypedBranches, keys: tuple[str, ...], call: CallSite
    ) -> list[Branch]:
        """Give each row the columns of the one row of `totals` with its key.

        With keys, `table` must continue a `divisible_shuffle` by them. Without, its rows stay in place.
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

    def ranked_in_ranges(
        self, node: nodes.WindowNode, table: TypedBranches, keys: tuple[SortKey, ...], ranking: WindowOperator
    ) -> list[Branch]:
        """Sort all rows by `keys` in many tasks, and rank them as one partition."""
        branches = table.branches
        if keys:
            # Rows that share a rank must be in one task.
            ranges = self.by_range(table, keys, node.call, breaks_ties=node.window.name == "row_number")
            branches = [ranges.then(Sort(keys), node.call)]
        merged = self._stages.limit_fan_in(branches)
        return self._stages.numbered(merged, lambda _, edge, index: ContinueRanks(edge, index, ranking), node.call)

    def _in_partitions(
        self, table: TypedBranches, keys: Sequence[str], call: CallSite, *, keeps_order: bool, input_bytes: int
    ) -> TypedBranches:
        """Bring all rows with equal keys to one task. With `keeps_order`, the pending sort can undo that."""
        shuffle = ShuffleOptions(input_bytes=input_bytes)
        if keeps_order:
            table = self._with_positions(table)

        if keys:
            branch = Branch(parents=self._by_hash(table, keys, call), shuffle=shuffle).then(LoadBatches())
        else:
            branch = self._stages.gather(self._stages.limit_fan_in(table.branches), tasks=1)
        return replace(table, branches=[branch])

    # --- joins -------------------------------------------------------------------------------------------------------

    def key_set(
        self, node: nodes.KeySetNode, join: nodes.JoinNode, table: TypedBranches, *, is_ordered: bool
    ) -> Branch:
        """Store one side of a join, build a filter from its keys, and return a branch that loads the filter."""
        side = self._join_side(join, node.side, table, is_ordered=is_ordered)
        headers = Branch(parents=side.stages, shuffle=ShuffleOptions(tasks=1, reads_headers=True))
        return self._stages.stored(headers.then(BuildKeyFilter(), _as_step(node.call, "filter")))

    def key_filter(self, node: nodes.KeyFilterNode, table: TypedBranches, filter_branch: Branch) -> TypedBranches:
        note = f"key filter: {', '.join(node.columns)} in {filter_branch.parents[0]}"
        branches = []
        for branch in table.branches:
            receiver, (edge,) = self._stages.with_broadcasts(branch, filter_branch.parents)
            prunes = all(isinstance(operator, ApplyKeyFilter) for operator in receiver.operators)
            filter_operator = ApplyKeyFilter(
                node.columns, node.types, edge, prunes=prunes, precedes_groups=node.precedes_groups
            )
            branches.append(replace(receiver, notes=(*receiver.notes, note)).then(filter_operator))
        return replace(table, branches=branches)

    def _join(
        self, node: nodes.JoinNode, left: TypedBranches, right: TypedBranches, *, is_ordered: bool
    ) -> TypedBranches:
        spec = node.spec
        left_side = self._join_side(node, 0, left, is_ordered=is_ordered)
        right_side = self._join_side(node, 1, right, is_ordered=is_ordered)
        if self._plan.strategy(node) == "broadcast right":
            return self._broadcast_join(node, probe=left_side, build=right_side)
        if self._plan.strategy(node) == "broadcast left":
            return self._broadcast_join(node, probe=right_side, build=left_side)
        joined = self._shuffle_join(node, left_side, right_side, is_ordered=is_ordered)
        outputs = _column_references(self._plan.columns(node))
        if spec.how == "outer":
            for field, name in zip(spec.left.fields, left_side.keys, strict=True):
                if isinstance(field, str) and field in spec.shared_keys and field in outputs:
                    outputs[field] = Column(name)
        return self._project(joined, outputs)

    def _join_side(self, node: nodes.JoinNode, position: int, table: TypedBranches, *, is_ordered: bool) -> "_Side":
        """Return the left (0) or right (1) side of a join. The first call adds any stages that store its rows."""
        if (node, position) not in self._sides:
            side = self._projected_side(node, position, table)
            if self._plan.strategy(node) == "shuffle":
                side = self._shuffled_side(node, position, side, is_ordered=is_ordered)
            elif self._plan.is_broadcast(node, position):
                side = self._broadcast_side(node, side)
            self._sides[node, position] = side
        return self._sides[node, position]

    def _projected_side(self, node: nodes.JoinNode, position: int, table: TypedBranches) -> "_Side":
        """Compute the keys of one side of a join, and give its columns the names that they have in the result."""
        schemas = [self._plan.row_schemas[source] for source in node.inputs]
        common_types = key_types(node.spec, *schemas)

        # The key columns of both sides become one, which the left side carries.
        copies = node.lineage(schemas)[position].copies_of(schemas[position].types)
        needed = [name for name in self._plan.columns(node) if position == 0 or name not in schemas[0].types]
        outputs: dict[str, Expression] = {name: Column(copies[name]) for name in needed if name in copies}
        columns = list(outputs)

        keys = []
        for expression, data_type in zip(node.uses[position].key.values, common_types, strict=True):
            if node.spec.how != "outer" and type_of(expression, table.schema) == data_type:
                keys.append(self._find_or_add(outputs, expression))
            else:
                keys.append(self._new_hidden_name())
                outputs[keys[-1]] = expression

        # Copy the sort columns, because the join may change the type and the nulls of a key column.
        order = tuple(replace(sort_key, name=self._new_hidden_name()) for sort_key in table.order)
        outputs |= {new.name: Column(old.name) for new, old in zip(order, table.order, strict=True)}
        projected = replace(self._project(replace(table, order=()), outputs), order=order)

        common = dict(zip(keys, common_types, strict=True))
        projected = _encode_columns(projected, [name for name, data_type in common.items() if data_type is None])
        types = projected.types | {name: data_type for name, data_type in common.items() if data_type is not None}
        return _Side(self._widened(projected, types, node.call), tuple(keys), tuple(columns))

    def _broadcast_side(self, node: nodes.JoinNode, side: "_Side") -> "_Side":
        stages = self._stages
        rows = side.table
        branches = stages.limit_fan_in(rows.branches)
        # The matches of a row are in the order of the broadcast side.
        if rows.order and not node.spec.is_semi_or_anti:
            branches = [stages.gather(branches, tasks=1).then(Sort(rows.order), rows.order_call)]
        if node.key_set is not None:
            return replace(side, stages=stages.close_all(branches, side.collecting_keys(StoreBatches(), node.key_set)))
        return replace(side, stages=tuple(stages.stored(branch).parents[0] for branch in branches))

    def _broadcast_join(self, node: nodes.JoinNode, *, probe: "_Side", build: "_Side") -> TypedBranches:
        left_types = probe.types([key.name for key in probe.table.order])
        right_types = build.types()
        hash_join = HashJoin(node.spec.how, probe.keys, build.keys, pa.schema(left_types), pa.schema(right_types))
        bytes_max = None
        if not node.broadcast:
            bytes_max = BROADCAST_MEMORY_BYTES_MAX
        branches = []
        for branch in probe.table.branches:
            receiver, edges = self._stages.with_broadcasts(branch, build.stages)
            branches.append(receiver.then(BroadcastHashJoin(hash_join, edges, bytes_max), node.call))
        return replace(probe.table, branches=branches, types=left_types | right_types)

    def _shuffle_join(self, node: nodes.JoinNode, left: "_Side", right: "_Side", *, is_ordered: bool) -> TypedBranches:
        how = node.spec.how
        left_extras = [key.name for key in left.table.order]
        if is_ordered or how == "outer":
            left_extras += left.keys
        left_types = left.types(left_extras)
        right_types = right.types([key.name for key in right.table.order])
        hash_join = HashJoin(how, left.keys, right.keys, pa.schema(left_types), pa.schema(right_types))

        parents = (*left.stages, *right.stages)
        left_count = len(left.stages)
        sides = node.spec.divisible_sides(left=range(left_count), right=range(left_count, len(parents)))
        branch = Branch(parents=parents, shuffle=ShuffleOptions(sides=sides))
        joined = TypedBranches([branch.then(ShuffleJoin(hash_join, left_count), node.call)], left_types | right_types)
        if not is_ordered:
            return joined

        outputs = _column_references(list(joined.types))
        keys = left.keys
        # All keys that contain a null sort as equal.
        if len(keys) > 1 and how not in ("inner", "semi"):
            has_key = _all_not_null(keys)
            keys = tuple(self._find_or_add(outputs, when(has_key).then(Column(name))) for name in keys)
        order = [SortKey(name, nulls_last=True) for name in keys]

        # Among the rows without a key, those of the right side come first.
        if how == "outer":
            has_left_position = Column(left.table.order[-1].name).is_not_null()
            order.append(SortKey(self._find_or_add(outputs, has_left_position)))
        return self._project(joined, outputs).ordered_by([*order, *left.table.order, *right.table.order], node.call)

    def _shuffled_side(self, node: nodes.JoinNode, position: int, side: "_Side", *, is_ordered: bool) -> "_Side":
        table = side.table
        if not keeps_unmatched(node.spec.how, is_left=position == 0):
            table = table.then(RowsWhere(_all_not_null(side.keys)))
        needs_only_keys = position == 1 and node.spec.is_semi_or_anti
        if is_ordered and not needs_only_keys:
            table = self._with_positions(table)
        else:
            table = self._keep(replace(table, order=()), list(side.types(side.keys)))

        if needs_only_keys:
            # One row for each key is enough, which also removes skew.
            table = table.then(FoldRows(GroupingSpec(side.keys)))
        partitioner: Partitioner = ByJoinKey(side.keys)
        if node.key_set is not None and node.key_set.side == position:
            partitioner = side.collecting_keys(partitioner, node.key_set)
        stages = self._stages.close_all(self._stages.limit_fan_in(table.branches), partitioner, node.call)
        return replace(side, table=table, stages=stages)


class _Side(msgspec.Struct, frozen=True, eq=False):
    """An input of a join. `columns` are those that the result needs."""

    table: TypedBranches
    keys: tuple[str, ...]
    columns: tuple[str, ...]
    stages: tuple[str, ...] = ()  # The stages that store its rows, if it is shuffled or broadcast.

    def collecting_keys(self, partitioner: Partitioner, key_set: nodes.KeySetNode) -> CollectKeys:
        return CollectKeys(partitioner, tuple(self.keys[position] for position in key_set.key_positions), key_set.types)

    def types(self, extras: Sequence[str] = ()) -> Types:
        return {name: self.table.types[name] for name in (*self.columns, *extras)}


def _columns_scanned(branch: Branch, names: Sequence[str]) -> tuple[list[str], list[Operator]] | None:
    """Return the source columns and the operators that a branch needs to produce only the columns `names`.

    Return None unless the branch only filters and projects a source with a schema.
    """
    if branch.scan is None:
        return None
    columns = list(dict.fromkeys(names))
    operators: list[Operator] = []
    for operator in reversed(branch.operators):
        match operator:
            case ProjectColumns(projection=projection) if not operator.functions:
                named = projection.lineage(UNKNOWN_SCHEMA).named
                computed = {name: named[name].expression if name in named else Column(name) for name in columns}
                projection = Projection(computed, keeps_others=False)
                operators.insert(0, replace(operator, projection=projection))
                columns = list(projection.reads)
            case RowsWhere(condition=condition) if not functions_in(condition):
                operators.insert(0, replace(operator, columns=tuple(columns)))
                columns = list(dict.fromkeys([*columns, *columns_in(condition)]))
            case _:
                return None
    return columns, operators


def _rescan_branch(branch: Branch, names: Sequence[str]) -> Branch | None:
    """Return a branch that rereads the columns `names` from the source, or None if the rows must be stored."""
    scanned = _columns_scanned(branch, names)
    if scanned is None or branch.scan is None:
        return None
    columns, operators = scanned
    pruned = branch.scan(columns)
    if not pruned.is_cheap_to_repeat:
        return None
    return replace(branch, source=pruned.input, operators=tuple(operators), notes=(f"columns: {', '.join(columns)}",))


def _narrowed_for_counting(branch: Branch) -> Branch:
    # Both scans get the same splits, and those of a Delta or Iceberg table are made for their columns.
    has_byte_ranges = branch.source is not None and isinstance(branch.source.format, FileInputFormat)
    return (_rescan_branch(branch, ()) if has_byte_ranges else None) or branch


def _known_bytes(table: TypedBranches) -> int:
    """Return the size of an unfiltered scan, or 0 for any other table, which may have very few rows."""
    total = 0
    for branch in table.branches:
        scanned = _columns_scanned(branch, list(table.types))
        has_filter = any(isinstance(operator, RowsWhere) for operator in branch.operators)
        if scanned is None or branch.scan is None or has_filter:
            return 0
        columns, _ = scanned
        if size := branch.scan(columns).size:
            total += size.bytes
    return total


def _can_join_again(table: TypedBranches) -> bool:
    """Return whether the stage that has joined rows with their totals is still open, and can take more totals."""
    (branch,) = table.branches
    return branch.shuffle is not None and len(branch.parents) < _JOINED_EDGES_MAX


def _all_not_null(names: Sequence[str]) -> Expression:
    condition: Expression = reduce(and_, [Column(name).is_not_null() for name in names])
    return condition


def _as_step(call: CallSite | None, step: str) -> CallSite | None:
    """Return the call site for a preparatory stage, such as the sampling of a sort, so that it gets its own name."""
    if call is None:
        return None
    return replace(call, step=step)
