"""Compiles a dataset's logical plan to the stage graph of a job.

The compiler visits the plan's nodes from the sources to the output. It appends each node's operators to the stages that
are still under construction, called *branches* (see `branches.py`). A shuffle *closes* those stages and starts a new
one. For example, `read_csv().filter().groupby().aggregate()` gives two stages:

    read, filter, partial aggregate ──shuffle──► final aggregate

If a node's input has a schema, `on_tables.py` chooses operators on Arrow batches, and calls the branches a *table*.
Otherwise `on_records.py` chooses operators on Python values. Joins, aggregates, sorts, windows, `map_groups` and
functions with a cache each have a module of their own, which handles both cases.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from functools import cached_property, partial
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Literal

import msgspec

from jobrunner.data.formats.lazy_imports import ndarrays, pa, row_values
from jobrunner.data.formats.outputs import (
    DatabaseFormat,
    OutputFormat,
    TransactionalFormat,
    merge_rule_of,
    part_sink,
    row_policy_of,
)
from jobrunner.data.formats.registry import output_format
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.dataset.expressions.arguments import ARRAY_FORMATS
from jobrunner.dataset.expressions.tree import FunctionCall, bindings_in, walk
from jobrunner.dataset.lowering.branches import Branch, Spread, Stages, spread_branch
from jobrunner.dataset.lowering.equal_stages import with_equal_stages_merged
from jobrunner.dataset.lowering.field_tracking import FieldTracker
from jobrunner.dataset.lowering.known_types import TypeKeeper, with_known_types
from jobrunner.dataset.lowering.map_groups import groups_of_records, groups_of_table
from jobrunner.dataset.lowering.on_records import Branches, RecordPlanner
from jobrunner.dataset.lowering.rescans import find_rescans
from jobrunner.dataset.lowering.shared_sources import with_shared_sources
from jobrunner.dataset.lowering.spreading import calls_that_may_be_uneven, nodes_to_spread, useful_tasks
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.checks import (
    BatchFindings,
    BatchRowCounter,
    CheckVerdict,
    RecordCounter,
    RecordFindings,
)
from jobrunner.dataset.operators.functions import RecordsToBatches
from jobrunner.dataset.operators.materialized import EncodeBatches, EncodeRecords, StoreFields
from jobrunner.dataset.operators.output import BatchesToCount, BatchesToOutput, ToCount, ToLines, ToOutput, ToPickles
from jobrunner.dataset.operators.records.columns import ChunksToOutput, JsonToOutput
from jobrunner.dataset.operators.records.known_types import UnmarkForBatches
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.filter_digests import bound_digests, filter_digests
from jobrunner.dataset.plan.graph import CallSite, Node, OrderUse, is_limit, ordered_nodes, summary, topological
from jobrunner.dataset.plan.inferred_types import non_inferred_columns
from jobrunner.dataset.plan.nodes import joins_of, output_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.optimizer import optimize
from jobrunner.dataset.rules.stored_results import in_compile_order
from jobrunner.dataset.scans.interface import PrunedSource
from jobrunner.engine.graph.limits import StepResources
from jobrunner.engine.graph.stages import Description, JobGraph
from jobrunner.engine.shipping.loop_variables import check_calls, check_loop_variables, check_steps
from jobrunner.lakehouse.commit.terms import Replacement
from jobrunner.protocol.values import FIELDS_OUTPUT
from jobrunner.support.spec.error_policy import ErrorPolicy

if TYPE_CHECKING:
    from jobrunner.dataset.lowering.joins import JoinPlanner
    from jobrunner.dataset.lowering.on_tables import TablePlanner, TableStep, TypedBranches
    from jobrunner.dataset.lowering.packing import OperationPlanner

Sink = Literal["rows", "lines", "count", "pickles", "encoded"]  # What the output receives.

# Each operator adds a few frames to the task's call stack.
FUSED_OPERATORS_MAX = 100

_SHOWN_COLUMNS = 40

_ONE_TASK_SORT_ROWS_MAX = 1 << 22  # In the sources of a materialized dataset.


class CompiledPlan(msgspec.Struct, frozen=True):
    graph: JobGraph
    notes: Mapping[str, Sequence[str]]  # For each stage, the lines that `explain` adds.
    optimized: ResolvedPlan
    on_python_values: Set[str]  # The stages whose rows do not stay in Arrow.
    gives_batches: bool  # All records reach the output as record batches.
    mark_depth: int  # The `TypeKeeper.mark_depth` of the result.


@storage_errors("input")
def compile_plan(
    plan: ResolvedPlan,
    sink: Sink,
    format: OutputFormat | str,
    *,
    is_collected: bool = False,
    is_ordered: bool = False,
    parts: int | None = None,
    is_single_file: bool = False,
    counts_rows: bool = False,
    table_columns: Mapping[str, pa.DataType] | None = None,
    replacement: Replacement | None = None,
) -> CompiledPlan:
    """Optimize a plan, and return the stages that write its records. Raises SpecError.

    With `is_collected`, the records go to the submitter, and their order must not depend on the number of reducers.
    `is_ordered` asks for that order too, but for any number of records.
    `parts` is the number of output files, if the user has chosen one. `counts_rows` adds a counter for `min_rows`.
    With `table_columns`, the output is a table with these columns, which takes further ones from the rows.
    """
    _check_variables(topological(plan.root))
    compiler = Compiler(
        msgspec.structs.replace(plan, needs_result=sink != "count", needs_fields=sink == "encoded"),
        is_ordered=is_ordered or is_collected or is_single_file,
    )
    stages = compiler.stages

    format = output_format(format)
    is_table = isinstance(format, TransactionalFormat)
    schema = _written_schema(plan, sink, is_table=is_table)

    rule = merge_rule_of(format)
    if rule is not None:
        from jobrunner.dataset.lowering.merges import add_merge_stages, check_new_columns  # Lazy: it imports pyarrow.

        check_new_columns(plan, rule, needs_column_names=isinstance(format, DatabaseFormat))
    if isinstance(format, DatabaseFormat):
        rule = None

    if rule is None:
        in_one_task = is_collected or (is_ordered and _has_few_rows(compiler))
        branches = _single_branch(compiler) if is_single_file else _output_branches(compiler, parts, in_one_task)
    else:
        branches = compiler.final_branches(needs_order=False)
    branches = _with_row_policy(compiler.after_checks(branches), plan, format)
    if table_columns is not None:
        branches = with_known_types(branches, plan, existing=table_columns)
    if counts_rows:
        branches = [branch.then(BatchRowCounter() if branch.gives_batches else RecordCounter()) for branch in branches]

    if rule is not None:
        if schema is not None:
            schema = rule.stored_schema(schema)
        branches = [add_merge_stages(stages, branches, rule, plan, format)]
    if replacement is not None:
        from jobrunner.dataset.lowering.merges import with_replacement  # Lazy, because it imports pyarrow.

        branches = with_replacement(branches, replacement, plan)

    output = output_of(compiler.plan.root)
    infers_types = sink == "rows" and not (format.is_text or is_table) and format.row_schema() is None
    if sink == "encoded":
        branches = list(map(compiler.fields.at_root, compiler.types.in_one_form(output, branches)))
    elif sink != "rows" or format.is_text:
        branches = [compiler.types.at_untyped_sink(output, branch, is_text=sink == "rows") for branch in branches]
    elif infers_types:
        branches = with_known_types(branches, plan, existing={})

    gives_batches = all(branch.gives_batches for branch in branches)
    # A merge has shuffled the results, and mixed them with the table's rows.
    result_policy = compiler.policy_of_results(output) if rule is None else None
    for branch in branches:
        ended = _ended(branch, sink, format, all_give_batches=gives_batches, infers_types=infers_types)
        ended = msgspec.structs.replace(ended, result_policy=result_policy)
        stages.builder.write(stages.close(ended), format=format, schema=schema)

    graph = _finished_graph(compiler, sink, root=plan.root)
    check_loop_variables(graph.user_functions())

    mark_depth = compiler.types.mark_depth(output)
    return CompiledPlan(graph, stages.notes, compiler.plan, stages.on_python_values, gives_batches, mark_depth)


def _written_schema(plan: ResolvedPlan, sink: Sink, *, is_table: bool) -> pa.Schema | None:
    # Called even for a count, because it rejects conflicting column metadata.
    schema = plan.result_schema()
    if schema is None or sink != "rows":
        return None
    # Some CSV columns stay text until they are written.
    if plan.unparsed:
        schema = pa.schema([field.with_type(plan.unparsed.get(field.name, field.type)) for field in schema])
    # Tables store their own schema metadata.
    return row_values.without_metadata(schema) if is_table else schema


def _check_variables(all_nodes: Sequence[Node]) -> None:
    """Raise SpecError if a function would see the value that a variable has in a later round of a loop."""
    check_steps(node.bindings for node in all_nodes)
    expressions = [expression for node in all_nodes if node.functions for expression in node.expressions]
    check_calls(bindings for expression in expressions for bindings in bindings_in(expression))


def _finished_graph(compiler: Compiler, sink: Sink, *, root: Node) -> JobGraph:
    """Build the compiler's stages, with what `status` and the run's advice need to know about the dataset."""
    stages = compiler.stages
    graph = with_equal_stages_merged(stages.builder.build())
    if sink == "encoded":
        graph = msgspec.structs.replace(graph, named_outputs={FIELDS_OUTPUT: output_format("jsonl")})

    uneven_calls = stages.running_any_of(graph, calls_that_may_be_uneven(compiler.plan))
    description = Description(
        summary=summary(root),
        filters=partial(filter_digests, root),
        bound_values=partial(bound_digests, root),
        operations=stages.operations(graph),
        uneven_calls=uneven_calls,
    )
    return msgspec.structs.replace(graph, description=description)


def _with_row_policy(branches: Branches, plan: ResolvedPlan, format: OutputFormat) -> Branches:
    """Append operators that apply the output table's `on_error` policy to rows that do not fit it."""
    policy = row_policy_of(format) or ErrorPolicy(name="write")
    if policy.on_error == "fail" and not plan.unparsed:
        return branches
    from jobrunner.dataset.operators.tables.screening import (  # Lazy, because it imports pyarrow.
        BatchScreen,
        RecordScreen,
    )

    fixed_names = non_inferred_columns(plan)
    on_records = RecordScreen(policy, merge_rule_of(format), fixed_names)
    on_batches = BatchScreen(policy, merge_rule_of(format), fixed_names, tuple(plan.unparsed))
    return [branch.then(on_batches if branch.gives_batches else on_records) for branch in branches]


def _has_few_rows(compiler: Compiler) -> bool:
    """Guess whether one task sorts the result sooner than several that must first sample and partition it."""
    plan = compiler.plan
    if compiler.estimates.source_rows(plan.root) > _ONE_TASK_SORT_ROWS_MAX:
        return False
    return not any(useful_tasks(plan, join, compiler.estimates) for join in joins_of(plan.root))


def _output_branches(compiler: Compiler, parts: int | None, in_one_task: bool) -> Branches:
    """Return the final branches, whose tasks each write one part of the output. See `Compiler.final_branches`."""
    # The estimate may read the footers of all files.
    is_small = parts is None and not in_one_task and compiler.estimates.is_small(output_of(compiler.plan.root))
    branches = compiler.final_branches(in_one_task=in_one_task or is_small or parts == 1)
    if not parts:
        return branches
    if len(branches) == 1:
        (branch,) = branches
        has_task_per_reducer = branch.shuffle is not None and not branch.shuffle.tasks and not branch.spread
        if has_task_per_reducer or (branch.has_one_task and parts == 1):
            return branches
    # With `tasks=0`, the gathering stage has one task per reducer.
    return [compiler.stages.gather(compiler.stages.limit_fan_in(branches), tasks=int(parts == 1))]


def _single_branch(compiler: Compiler) -> Branches:
    """Return a branch with one task, which gets all rows in order. Unlike with `parts=1`, a large sort is parallel."""
    branches = compiler.final_branches(in_one_task=compiler.estimates.is_small(output_of(compiler.plan.root)))
    if len(branches) == 1 and branches[0].has_one_task:
        return branches
    return [compiler.stages.gather(compiler.stages.limit_fan_in(branches), tasks=1)]


def _ended(branch: Branch, sink: Sink, format: OutputFormat, *, all_give_batches: bool, infers_types: bool) -> Branch:
    if sink == "rows" and not branch.gives_batches and not part_sink(format).writes_rows():
        return branch.then(ToOutput(prefers_pairs=True))
    if sink != "encoded":
        return branch.then(_last_operator(sink, branch, infers_types=infers_types))
    # All parts of an encoded output must have the same form.
    encoded = branch.then(EncodeBatches() if all_give_batches else EncodeRecords())
    return encoded.then(StoreFields(encoded.steps))


def _last_operator(sink: Sink, branch: Branch, *, infers_types: bool) -> Operator:
    on_records: dict[Sink, Operator] = {
        "rows": ToOutput(),
        "lines": ToLines(),
        "count": ToCount(),
        "pickles": ToPickles(),
    }
    on_batches: dict[Sink, Operator] = {"rows": BatchesToOutput(), "count": BatchesToCount()}
    if branch.gives_batches and sink in on_batches:
        return on_batches[sink]
    if sink == "rows" and branch.gives_parsed_json:
        return JsonToOutput(infers_types)
    if infers_types and branch.gives_chunks:
        return ChunksToOutput()
    return on_records[sink]


class Compiler:
    """Turns the nodes of one plan into branches, and adds each branch that it closes to `stages`."""

    def __init__(self, plan: ResolvedPlan, *, is_ordered: bool = False) -> None:
        self.plan = optimize(plan, is_ordered=is_ordered)
        self.stages = Stages()
        self.estimates = Estimates(self.plan)
        self._record_planner = RecordPlanner(self.plan, self.stages)
        self._ordered = ordered_nodes(self.plan.root, is_ordered=is_ordered)
        self._tables: dict[Node, TypedBranches] = {}  # The results of the nodes with a schema.
        self._branches: dict[Node, Branches] = {}  # The results of the nodes without a schema.
        self._joins = {join.key_set: join for join in joins_of(self.plan.root) if join.key_set}  # By their KeySetNode.
        self._rescans = find_rescans(self.plan, before_limits=_nodes_before_limits(topological(self.plan.root)))

    @cached_property
    def _table_planner(self) -> TablePlanner:
        from jobrunner.dataset.lowering.on_tables import TablePlanner  # Lazy, because it imports pyarrow.

        return TablePlanner(self.plan, stages=self.stages, estimates=self.estimates, records=self._record_planner)

    @cached_property
    def _join_planner(self) -> JoinPlanner:
        from jobrunner.dataset.lowering.joins import JoinPlanner  # Lazy, because it imports pyarrow.

        return JoinPlanner(self._table_planner)

    def _operation_planner(self, node: Node) -> OperationPlanner | None:
        """Return the planner of an operation that has a module. Each is imported late, with its operators."""
        match node:
            case nodes.JoinNode():
                return self._join_planner
            case nodes.AggregateNode() | nodes.DistinctNode():
                from jobrunner.dataset.lowering.aggregates import AggregatePlanner

                return AggregatePlanner(self._table_planner)
            case nodes.SortNode() | nodes.RandomOrderNode():
                from jobrunner.dataset.lowering.sorts import SortPlanner

                return SortPlanner(self._table_planner)
            case nodes.WindowNode():
                from jobrunner.dataset.lowering.windows import WindowPlanner

                return WindowPlanner(self._table_planner)
            case nodes.CachedNode():
                from jobrunner.dataset.lowering.cached_calls import CachePlanner

                return CachePlanner(self._table_planner)
        return None

    def final_branches(self, *, in_one_task: bool = False, needs_order: bool = True) -> Branches:
        """Compile all nodes, and return the output's open branches. With `in_one_task`, one task does a final sort."""
        all_nodes = in_compile_order(self.plan.root)
        output = output_of(self.plan.root)

        # A KeySetNode is not a separate consumer: its keys are collected while its input is stored for the join.
        consumer_counts = Counter(source for node in all_nodes if node not in self._joins for source in node.inputs)
        before_limits = _nodes_before_limits(all_nodes)
        join_tasks = {join: useful_tasks(self.plan, join, self.estimates) for join in joins_of(self.plan.root)}
        busy_joins = [join for join, tasks in join_tasks.items() if tasks]
        to_spread = nodes_to_spread(self.plan, self.estimates, busy_joins=busy_joins)
        function_inputs = {source for node in all_nodes if node.functions for source in node.inputs}

        for node in all_nodes:
            # `after_checks` compiles the root of a plan with checks.
            if node is self.plan.root and node is not output:
                continue
            has_own_stage = isinstance(node, nodes.CachedNode) and node not in self._record_planner.stopped_by_limits
            if node.functions and not isinstance(node, nodes.StoreNode) and not has_own_stage:
                self._compile_with_resources(node, is_before_limit=node in before_limits)
            else:
                self._compile(node)
            if len(node.inputs) > 1 and not self.plan.keeps_sources:
                self._set_branches(node, with_shared_sources(self._branches_of(node)))
            if isinstance(node, nodes.JoinNode) and (tasks := join_tasks[node]):
                self._set_branches(node, [branch.with_useful_tasks(tasks) for branch in self._branches_of(node)])
            if node in to_spread:
                self._spread(node)

            branches = self._branches_of(node)
            if consumer_counts[node] > 1 or any(branch.depth > FUSED_OPERATORS_MAX for branch in branches):
                # Store the records for later stages. User functions on a source must still see their `task().split`.
                with_splits = not node.inputs and node in function_inputs
                self._set_branches(node, self.stages.shared(branches, with_splits=with_splits))

        if output in self._tables and self.plan.needs_result and needs_order:
            return self._table_planner.in_order(self._tables[output], in_one_task=in_one_task).branches
        return self._unordered(output)

    def after_checks(self, branches: Branches) -> Branches:
        """Add the stages of the data quality checks (`checks=`), and make the final branches wait for them."""
        root = self.plan.root
        if not isinstance(root, nodes.CheckedNode):
            return branches
        findings = []
        for name, node in zip(root.names, root.inputs[1:], strict=True):
            call = msgspec.structs.replace(root.call, method="check", arguments=repr(name))
            for branch in self._unordered(node):
                operator = BatchFindings(name) if branch.gives_batches else RecordFindings(name)
                findings.append(branch.then(operator, call))
        gathered = self.stages.gather(self.stages.limit_fan_in(findings, tasks=1), tasks=1)
        verdict = self.stages.stored(gathered.then(CheckVerdict(), root.call))
        return [self.stages.with_broadcasts(branch, verdict.parents)[0] for branch in branches]

    def policy_of_results(self, node: Node) -> ErrorPolicy | None:
        return self._record_planner.policy_of_results(node)

    @property
    def types(self) -> TypeKeeper:
        return self._record_planner.types

    @property
    def fields(self) -> FieldTracker:
        return self._record_planner.fields

    def _unordered(self, node: Node) -> Branches:
        if node in self._tables:
            return self._table_planner.unordered(self._tables[node]).branches
        return self._branches[node]

    def _branches_of(self, node: Node) -> Branches:
        if node in self._tables:
            return self._tables[node].branches
        return self._branches[node]

    def _set_branches(self, node: Node, branches: Branches) -> None:
        if node in self._tables:
            self._tables[node] = msgspec.structs.replace(self._tables[node], branches=branches)
        else:
            self._branches[node] = branches

    def _spread(self, node: Node) -> None:
        if node in self._tables:
            in_order = self._table_planner.in_order(self._tables[node])
            self._tables[node] = msgspec.structs.replace(in_order, windows={})

        # Batches would lose their types if they travelled with records.
        call = CallSite("spread", f"after {node.call.method}", node.call.place)
        groups = groupby(self._branches_of(node), attrgetter("gives_batches"))
        self._set_branches(node, [spread_branch(Spread(list(group), call, is_automatic=True)) for _, group in groups])

    def _compile_with_resources(self, node: Node, *, is_before_limit: bool) -> None:
        """Compile a node with user functions. Start a new stage if earlier functions request different resources.

        Functions before a limit always share a stage, because the limit could not stop an earlier stage early.
        """
        resources = node.resources if isinstance(node, nodes.MapNode | nodes.MapGroupsNode) else StepResources()
        input_resources = resources if isinstance(node, nodes.MapNode) else StepResources()
        # The function of `map_groups` runs after a shuffle, so only its key functions continue the input's stages.
        continues_inputs = not isinstance(node, nodes.MapGroupsNode) or len(node.functions) > 1
        if continues_inputs and not is_before_limit:
            for source in node.inputs:
                branches = [self._with_batches_for_gpu(node, branch) for branch in self._branches_of(source)]
                inputs = [self.stages.for_resources(branch, input_resources) for branch in branches]
                self._set_branches(source, inputs)

        gives_arrays = self._may_give_arrays(node)
        for source in node.inputs if gives_arrays and continues_inputs else ():
            self._note_arrays(source)
        self._compile(node)
        if gives_arrays:
            self._note_arrays(node)

        with_resources = [
            msgspec.structs.replace(branch, resources=tuple(dict.fromkeys([*branch.resources, resources])))
            for branch in self._branches_of(node)
        ]
        self._set_branches(node, with_resources)

    def _may_give_arrays(self, node: Node) -> bool:
        """Return whether a node's functions take NumPy or pandas batches, and its input may have lists."""
        calls = (part for expression in node.expressions for part in walk(expression) if isinstance(part, FunctionCall))
        formats = [getattr(node, "batch_format", None), *(call.options.get("batch_format") for call in calls)]
        if not any(name in ARRAY_FORMATS for name in formats):
            return False
        schemas = [self.plan.row_schemas[source] for source in node.inputs]
        types = (data_type for schema in schemas for data_type in schema.types.values())
        return any(schema.is_open for schema in schemas) or any(map(ndarrays.has_arrays, types))

    def _note_arrays(self, node: Node) -> None:
        self._set_branches(
            node, [msgspec.structs.replace(branch, gives_arrays=True) for branch in self._branches_of(node)]
        )

    def _with_batches_for_gpu(self, node: Node, branch: Branch) -> Branch:
        """Convert records in the stage before a model, because its GPU waits for all that its own process does."""
        # A batch of one record would no longer know its file.
        if not (isinstance(node, nodes.MapNode) and node.resources.milli_gpus and (node.batch_size or 0) > 1):
            return branch
        if branch.gives_batches or branch.resources in ((), (node.resources,)):
            return branch
        unmarked = self._record_planner.types.unmarked(node.inputs[0], branch, UnmarkForBatches)
        return unmarked.then(RecordsToBatches(None, holds_arrays=node.batch_format in ARRAY_FORMATS))

    def _compile(self, node: Node) -> None:
        if isinstance(node, nodes.ReadNode):
            self._read(node)
            return

        tables = self._input_tables(node)
        result: TypedBranches | Branches
        if isinstance(node, nodes.KeySetNode):
            join = self._joins[node]
            side = self._input_tables(join)[node.side]
            result = [self._join_planner.key_set(node, join, side, is_ordered=join in self._ordered)]
        elif isinstance(node, nodes.KeyFilterNode):
            result = self._join_planner.key_filter(node, tables[0], *self._branches[node.inputs[1]])
        elif len(tables) == len(node.inputs) and (step := self._table_step(node)):
            # A user's function can observe the order of the rows.
            result = step(*(map(self._table_planner.in_order, tables.values()) if node.functions else tables.values()))
        else:
            inputs = []
            for position, source in enumerate(node.inputs):
                if position in tables:
                    inputs.append(self._table_planner.in_order(tables[position]).branches)
                else:
                    inputs.append(self._branches[source])
            result = self._on_records(node, inputs)

        if self.plan.is_typed(node):
            self._tables[node] = self._table_planner.to_pruned_table(node, result)
        else:
            assert isinstance(result, Sequence)
            self._branches[node] = result

    def _table_step(self, node: Node) -> TableStep | None:
        """Return the function that compiles a node from its input tables, or None if it must run on Python values."""
        is_ordered = node in self._ordered
        if planner := self._operation_planner(node):
            return planner.on_tables(node, is_ordered=is_ordered)
        if isinstance(node, nodes.MapGroupsNode) and node.key.function is None:
            return partial(groups_of_table, self._table_planner, node, is_ordered=is_ordered)
        return self._table_planner.step_for(node)

    def _on_records(self, node: Node, inputs: Sequence[Branches]) -> Branches:
        records = self._record_planner
        is_ordered = node in self._ordered
        inputs = records.tracked_inputs(node, inputs)

        branches: Branches
        if refusal := records.refusal(node):
            branches = [branch.then(refusal) for branch in inputs[0]]
        elif planner := self._operation_planner(node):
            branches = planner.on_records(node, inputs, is_ordered=is_ordered)
        elif isinstance(node, nodes.MapGroupsNode):
            branches = [groups_of_records(records, node, inputs[0], is_ordered=is_ordered)]
        else:
            branches = records.compile(node, inputs)
        return records.tracked_result(node, branches)

    def _input_tables(self, node: Node) -> dict[int, TypedBranches]:
        """Return the inputs that are tables, by position. Drop their pending sorts if the node ignores the order."""
        tables = {}
        for position, source in enumerate(node.inputs):
            if source in self._tables:
                tables[position] = self._tables[source]
                if node.uses[position].order is OrderUse.IGNORED:
                    tables[position] = self._table_planner.unordered(tables[position])
        return tables

    def _read(self, node: nodes.ReadNode) -> None:
        if node not in self.plan.scans:
            branch = self._record_planner.read(node)
            self._branches[node] = [msgspec.structs.replace(branch, is_rescan=node in self._rescans)]
            return
        pruned = self.plan.pruned_source(node)
        notes = _scan_notes(node, pruned, self.plan.columns(node), column_count=len(self.plan.scans[node].schema))
        scan = partial(self.plan.scans[node].narrow, filters=node.hints)
        is_rescan = node in self._rescans
        branch = Branch(source=pruned.input, read=node, scan=scan, is_rescan=is_rescan, calls=(node.call,), notes=notes)
        if pruned.is_cheap_to_repeat:
            schema = self.plan.scans[node].schema
            text_columns = tuple(name for name in self.plan.columns(node) if schema.field(name).type == pa.string())
            branch = msgspec.structs.replace(branch, text_columns=text_columns)
        self._tables[node] = self._table_planner.table_of_scan(node, branch)


def _nodes_before_limits(all_nodes: Sequence[Node]) -> set[Node]:
    """Return the nodes whose records reach a limit without a shuffle. `all_nodes` is in topological order."""
    upstream = set[Node]()
    for node in reversed(all_nodes):
        if is_limit(node) or node in upstream:
            upstream.update(source for source in node.inputs if not any(use.shuffles for use in source.uses))
    return upstream


def _scan_notes(
    node: nodes.ReadNode, pruned: PrunedSource, columns: Sequence[str], *, column_count: int
) -> tuple[str, ...]:
    names = list(columns[:_SHOWN_COLUMNS])
    if len(columns) > _SHOWN_COLUMNS:
        names.append("...")
    notes = [f"columns ({len(columns)} of {column_count}): {', '.join(names) or 'none'}"]
    if node.hints:
        notes.append(f"filters: {', '.join(map(str, node.hints))}")
    if pruned.files or pruned.skipped_files:
        notes.append(f"files: {pruned.files} read, {pruned.skipped_files} skipped")
    return tuple(notes)
