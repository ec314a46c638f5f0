"""The stages of operations on rows with a schema. A *branch* is a stage under construction.

Sorting is postponed. A `TypedBranches` (a *table* here) lists its sort columns, and only an operation that
can observe the order, such as a user's function or the output, triggers the sort. So `sort().filter()` filters first,
and `sort().limit()` is a top-N. An aggregate followed by a sort is sorted only once, with its keys breaking ties.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in, functions_in
from jobrunner.dataset.lowering.arrangements import EarlierWindows
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions, Stages
from jobrunner.dataset.lowering.on_records import RecordPlanner, first_records
from jobrunner.dataset.operators.chain import Operator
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
from jobrunner.dataset.operators.tables.exchange import AddPositions, AddRandomKey, ByHash, LoadBatches, StoreBatches
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.sorting import ByRandomKey, ByRange, SampleKeys, Sort, ThinSample, TopRows
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import (
    HIDDEN_PREFIX,
    TOP_RECORDS_MAX,
    CallSite,
    Key,
    Node,
    Projection,
    struct_fields,
    topological,
)
from jobrunner.dataset.plan.lineage import UNKNOWN_SCHEMA, RowSchema
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.plan.type_rules import type_of

Types = dict[str, pa.DataType]

_MANY_FILES = 1_000
_TINY_FILE_BYTES = 1 << 16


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


TableStep = Callable[..., TypedBranches | Sequence[Branch]]


def column_references(names: Sequence[str]) -> dict[str, Expression]:
    return {name: Column(name) for name in names}


def encode_columns(table: TypedBranches, names: Sequence[str]) -> TypedBranches:
    if not names:
        return table
    return table.then(EncodeColumns(tuple(names)), types=table.types | dict.fromkeys(names, pa.binary()))


class TablePlanner:
    """Compiles the simple nodes whose inputs have a schema, and has the steps that all operations on tables share."""

    def __init__(self, plan: ResolvedPlan, *, stages: Stages, estimates: Estimates, records: RecordPlanner) -> None:
        self.plan = plan
        self.stages = stages
        self.estimates = estimates
        self.records = records
        self._hidden_count = 0  # Hidden columns hold intermediate values, and never reach the result.
        self._random_keys: set[str] = set()  # The hidden columns by which `shuffle` sorts.

    def step_for(self, node: Node) -> TableStep | None:
        """Return the function that compiles a node from its input tables, or None if it must run on Python values."""
        match node:
            case nodes.ProjectNode():
                return partial(self._projection, node)
            case nodes.FilterNode():
                return partial(self._filter, node)
            case nodes.ExplodeNode():
                return partial(self._explode, node)
            case nodes.StoreNode():
                return lambda table: replace(table, branches=self.records.store(node, table.branches))
            case nodes.MapNode(method="filter"):
                return lambda table: replace(table, branches=self.records.narrow(node, table.branches))
            case nodes.UnionNode():
                return partial(self._concat, node)
            case nodes.RowIndexNode():
                return partial(self._with_row_index, node)
            case nodes.LimitNode():
                return partial(self._limit, node)
            case nodes.RepartitionNode():
                return partial(self._repartition, node)
            case nodes.SampleNode():
                return partial(self._sample, node)
        return None

    def table_of_scan(self, node: Node, branch: Branch) -> TypedBranches:
        return TypedBranches([branch], self._used_types(node))

    def _used_types(self, node: Node) -> Types:
        types = self.plan.row_schemas[node].types
        return {name: types[name] for name in self.plan.columns(node)}

    def to_pruned_table(self, node: Node, result: TypedBranches | Sequence[Branch]) -> TypedBranches:
        """Convert a node's result to a table if necessary, and keep only the columns that later nodes use."""
        if not isinstance(result, TypedBranches):
            result = self._converted(node, result)
        return self.keep(result, self.plan.columns(node))

    def _converted(self, node: Node, branches: Sequence[Branch]) -> TypedBranches:
        schema = self.plan.row_schemas[node]
        types = schema.types if any(branch.gives_batches for branch in branches) else self._used_types(node)
        unused = tuple(name for name in schema.types if name not in types)

        policy = self.records.policy_of_results(node)
        converted = []
        for branch in branches:
            if branch.gives_batches:
                converted.append(branch.then(ConformBatches(schema.arrow, node.call.method)))
            else:
                converted.append(branch.then(ToBatches(schema.arrow, node.call.method, unused, policy=policy)))
        return TypedBranches(converted, types)

    # --- columns -----------------------------------------------------------------------------------------------------

    def new_hidden_name(self) -> str:
        self._hidden_count += 1
        return f"{HIDDEN_PREFIX}{self._hidden_count}"

    def find_or_add(self, outputs: dict[str, Expression], expression: Expression, *, new_name: str = "") -> str:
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
        name = new_name or self.new_hidden_name()
        outputs[name] = expression
        return name

    def project(
        self, table: TypedBranches, outputs: Mapping[str, Expression], call: CallSite | None = None
    ) -> TypedBranches:
        """Project a table to `outputs`, and keep any other columns that its pending sort needs."""
        outputs = dict(outputs)
        order = tuple(replace(key, name=self.find_or_add(outputs, Column(key.name))) for key in table.order)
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

    def keep(self, table: TypedBranches, names: list[str]) -> TypedBranches:
        """Keep these columns in this order, and those that the pending sort needs."""
        if names == list(table.types):
            return table

        # Name only the dropped columns if that is enough, because there may be thousands of others.
        wanted = set(names)
        extras = {key.name for key in table.order} - wanted
        is_in_order = names == list(filter(wanted.__contains__, table.types))
        if not is_in_order or not all(name.startswith(HIDDEN_PREFIX) for name in extras):
            return self.project(table, column_references(names))

        projection = Projection(dropped=tuple(sorted(table.types.keys() - wanted - extras)))
        if not projection.dropped:
            return table
        return table.then(ProjectColumns(projection), types=projection.other_columns(table.types, struct_fields))

    def widened(self, table: TypedBranches, types: Types, call: CallSite) -> TypedBranches:
        if list(types.items()) == list(table.types.items()):
            return table
        return table.then(Widen(pa.schema(types), call.method), types=types)

    def _projection(self, node: nodes.ProjectNode, table: TypedBranches) -> TypedBranches:
        lineage = self.plan.edges(node)[0].lineage
        changes_order = any(key.name in lineage.named or key.name in lineage.removed for key in table.order)
        if lineage.others is None or node.projection.unnested or changes_order:
            named = {name: origin.expression for name, origin in lineage.named.items()}
            outputs = {name: named.get(name, Column(name)) for name in self.plan.columns(node)}
            return self.project(table, outputs, node.call)

        # Name only the columns that change. `to_pruned_table` drops those that are no longer used.
        result_types = self.plan.row_schemas[node].types
        used = self.plan.used_columns.get(node, result_types)
        computed = {name: expression for name, expression in node.projection.computed.items() if name in used}
        renamed = {old: new for old, new in node.projection.renamed.items() if old in table.types}
        if not computed and not renamed:
            return replace(table, branches=[branch.with_call(node.call) for branch in table.branches])

        projection = Projection(computed, renamed=renamed)
        types = projection.other_columns(table.types, struct_fields)
        types.update((name, result_types[name]) for name in computed)
        return table.then(ProjectColumns(projection), node.call, types=types)

    def _filter(self, node: nodes.FilterNode, table: TypedBranches) -> TypedBranches:
        kept_names = {*self.plan.columns(node), *(key.name for key in table.order)}
        types = {name: data_type for name, data_type in table.types.items() if name in kept_names}
        return table.then(RowsWhere(node.condition, tuple(types)), node.call, types=types)

    def _explode(self, node: nodes.ExplodeNode, table: TypedBranches) -> TypedBranches:
        item_type = self.plan.row_schemas[node].types[node.name]
        return table.then(
            ExplodeRows(node.name, keeps_empty=node.keeps_empty), node.call, types=table.types | {node.name: item_type}
        )

    def _concat(self, node: nodes.UnionNode, *inputs: TypedBranches) -> TypedBranches:
        types = self._used_types(node)
        widened = [self.widened(self.in_order(table), types, node.call) for table in inputs]
        return TypedBranches([branch for table in widened for branch in table.branches], types)

    # --- order -------------------------------------------------------------------------------------------------------

    def unordered(self, table: TypedBranches) -> TypedBranches:
        """Drop a table's pending sort and hidden columns, for an operation that ignores the order of rows."""
        visible = [name for name in table.types if not name.startswith(HIDDEN_PREFIX)]
        return self.keep(replace(table, order=(), order_call=None), visible)

    def in_order(self, table: TypedBranches, *, in_one_task: bool = False) -> TypedBranches:
        """Apply a table's pending sort. `in_one_task` suits small tables, and avoids partitioning by range."""
        if not table.order:
            return table
        return self.unordered(TypedBranches([self.sorted_branch(table, in_one_task=in_one_task)], table.types))

    def sorted_branch(self, table: TypedBranches, *, in_one_task: bool = False) -> Branch:
        branch = table.branches[0]
        if len(table.branches) > 1 or not branch.has_one_task:
            if in_one_task:
                branch = self.stages.gather(self.stages.limit_fan_in(table.branches), tasks=1)
            else:
                branch = self.by_range(table, table.order, table.order_call, breaks_ties=True)
        return branch.then(Sort(table.order), table.order_call)

    def by_range(
        self,
        table: TypedBranches,
        keys: tuple[SortKey, ...],
        call: CallSite | None,
        *,
        breaks_ties: bool,
        wrap: Callable[[ByRange], Operator] = lambda partitioner: partitioner,
    ) -> Branch:
        """Partition a table by ranges of `keys`. With `breaks_ties`, rows with equal keys may span several tasks."""
        stages = self.stages
        shuffle = ShuffleOptions(keeps_order=True, input_bytes=known_bytes(table))
        # Random keys are spread evenly, so no sample is needed, and the rows are not stored for one.
        if keys[0].name in self._random_keys:
            partitioner = ByRandomKey(keys[0].name)
            senders = stages.close_all(stages.limit_fan_in(table.branches), partitioner, as_step(call, "ranges"))
            return Branch(parents=senders, shuffle=shuffle).then(LoadBatches())

        branches, branches_to_sample = self.read_twice(table.branches, [key.name for key in keys])
        samples = stages.close_all(branches_to_sample, SampleKeys(keys), as_step(call, "sample"))
        if self.estimates.has_large_input():
            gathered = Branch(parents=samples, shuffle=ShuffleOptions(tasks=1, keeps_order=True))
            samples = (stages.close(gathered.then(ThinSample(keys), as_step(call, "bounds"))),)

        parents = []
        for position, branch in enumerate(branches):
            receiver, edges = stages.with_broadcasts(branch, samples)
            by_range = ByRange(keys, edges, breaks_ties=breaks_ties, branch=position)
            parents.append(stages.close(receiver.then(wrap(by_range), as_step(call, "ranges"))))
        return Branch(parents=tuple(parents), shuffle=shuffle).then(LoadBatches())

    def read_twice(self, branches: Sequence[Branch], names: Sequence[str]) -> tuple[list[Branch], list[Branch]]:
        """Return branches with all columns, and others with at least the columns `names` of the same rows."""
        # Storing the rows changes the fingerprints of all later stages, so `resume` could not reuse the calls of a
        # run that has scanned twice.
        has_functions = any(node.functions for node in topological(self.plan.root))
        whole = []
        narrow = []
        for branch in self.stages.limit_fan_in(branches):
            rescan = _rescan_branch(branch, names, reopens_tiny_files=has_functions)
            whole.append(branch if rescan else self.stages.stored(branch))
            narrow.append(replace(rescan, is_rescan=True) if rescan else whole[-1])
        return whole, narrow

    def by_hash(self, table: TypedBranches, keys: Sequence[str], call: CallSite) -> tuple[str, ...]:
        return self.stages.close_all(self.stages.limit_fan_in(table.branches), ByHash(tuple(keys)), call)

    def with_positions(self, table: TypedBranches, *, new_name: str = "") -> TypedBranches:
        """Add row positions as the last sort key, so that the exact order can be restored after a shuffle."""
        name = new_name or self.new_hidden_name()
        merged = self.stages.limit_fan_in(table.branches)
        branches = [branch.then(AddPositions(name, position)) for position, branch in enumerate(merged)]
        return replace(
            table, branches=branches, types=table.types | {name: pa.int64()}, order=(*table.order, SortKey(name))
        )

    def with_keys(self, table: TypedBranches, key: Key) -> tuple[TypedBranches, list[str]]:
        """Return a table that has a column for each field of a key, and the names of those columns."""
        outputs = column_references(list(table.types))
        names = [self.find_or_add(outputs, expression) for expression in key.values]
        return self.project(table, outputs), names

    def with_encoded_key(
        self, table: TypedBranches, key: Key, descending: bool | None = None
    ) -> tuple[TypedBranches, str]:
        name = self.new_hidden_name()
        return table.then(EncodeKey(name, key, descending), types=table.types | {name: pa.binary()}), name

    def _sample(self, node: nodes.SampleNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        # Parsing all rows twice costs less than storing them for the few that a sample keeps.
        sampled = self.records.sample(node, table.branches, narrowed=lambda scan: _scan_for_counting(scan) or scan)
        return replace(table, branches=sampled)

    def _repartition(self, node: nodes.RepartitionNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        return TypedBranches(self.records.repartition(node, table.branches), table.types)

    def _with_row_index(self, node: nodes.RowIndexNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        indexed = self.records.with_row_index(node, table.branches, narrowed=_scan_for_counting)
        return TypedBranches(indexed, {node.name: pa.int64(), **table.types})

    def in_random_order(self, node: nodes.RandomOrderNode, table: TypedBranches) -> TypedBranches:
        table = self.in_order(table)
        name = self.new_hidden_name()
        self._random_keys.add(name)
        # The top bit makes it differ from the seed of any `sample`.
        seed = None if node.seed is None else node.seed | 1 << 63

        def adding_keys(branch: Branch, edge: int, position: int) -> Operator:
            return AddRandomKey(edge, position, seed, name)

        keyed = self.records.numbered(table.branches, adding_keys, node.call, _scan_for_counting)
        return TypedBranches(keyed, table.types | {name: pa.int64()}).ordered_by([SortKey(name)], node.call)

    def _limit(self, node: nodes.LimitNode, table: TypedBranches) -> TypedBranches:
        count = node.offset + node.count
        if table.order and 0 < count <= TOP_RECORDS_MAX:
            top = TopRows(table.order, count)
            candidates = table.then(top, table.order_call).branches
            if len(candidates) > 1 or not candidates[0].has_one_task:
                gathered = self.stages.gather(self.stages.limit_fan_in(candidates), tasks=1)
                candidates = [gathered.then(top, table.order_call)]
            table = self.unordered(TypedBranches(candidates, table.types))
        table = self.in_order(table)
        return replace(table, branches=[first_records(self.stages, table.branches, node)])

    def shuffled(self, table: TypedBranches, keys: Sequence[str], call: CallSite) -> Branch:
        """Return an empty branch whose tasks each get all rows of some keys. Without keys, there is one task."""
        if keys:
            return Branch(parents=self.by_hash(table, keys, call), shuffle=ShuffleOptions())
        parents = self.stages.close_all(self.stages.limit_fan_in(table.branches), StoreBatches())
        return Branch(parents=parents, shuffle=ShuffleOptions(tasks=1))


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


def _rescan_branch(branch: Branch, names: Sequence[str], *, reopens_tiny_files: bool = True) -> Branch | None:
    """Return a branch that rereads the columns `names` from the source, or None if the rows must be stored."""
    scanned = _columns_scanned(branch, names)
    if scanned is None or branch.scan is None:
        return None
    columns, operators = scanned
    pruned = branch.scan(columns)
    # One column of a tiny file takes as long to read as all of them.
    has_tiny_files = pruned.files >= _MANY_FILES and pruned.stored_bytes < pruned.files * _TINY_FILE_BYTES
    if not pruned.is_cheap_to_repeat or (has_tiny_files and not reopens_tiny_files):
        return None
    return replace(branch, source=pruned.input, operators=tuple(operators), notes=(f"columns: {', '.join(columns)}",))


def _scan_for_counting(branch: Branch) -> Branch | None:
    """Return a branch that counts the rows without reading other columns, or None if the format does not allow it."""
    # Both scans get the same splits, and those of a Delta or Iceberg table are made for their columns.
    has_byte_ranges = branch.source is not None and isinstance(branch.source.format, FileInputFormat)
    return _rescan_branch(branch, ()) if has_byte_ranges else None


def known_bytes(table: TypedBranches) -> int:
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


def as_step(call: CallSite | None, step: str) -> CallSite | None:
    """Return the call site for a preparatory stage, such as the sampling of a sort, so that it gets its own name."""
    if call is None:
        return None
    return replace(call, step=step)
