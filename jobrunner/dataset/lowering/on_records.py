"""Plans the stages of operations whose input has no schema, and which therefore run on Python values.

A hash shuffle orders its output by reducer, which depends on the size of the cluster. Wherever a later operation can
observe that order, as `limit` does, the shuffle partitions by range instead, so its output is in key order.

A *branch* is a stage under construction. Its `steps` record how each operation reads or changes the field names.
Closing a branch adds its stage to the graph. `limit_fan_in` merges branches until one stage can read them all.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TypeVar

from msgspec.structs import asdict, replace

from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.inputs import FileInputFormat, unwrapped
from jobrunner.data.formats.lazy_imports import arrow_types
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.registry import input_format, is_built_in
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.dataset.expressions.tree import (
    Call,
    Expression,
    KnownColumn,
    columns_in,
    operands_of,
    polars_calls_in,
    substitute,
)
from jobrunner.dataset.lowering.branches import Branch, Spread, Stages, spread_branch
from jobrunner.dataset.lowering.field_tracking import FieldTracker, field_step
from jobrunner.dataset.lowering.known_types import TypeKeeper
from jobrunner.dataset.lowering.spreading import nodes_stopped_by_limits
from jobrunner.dataset.operators.chain import Operator, RefuseRecords
from jobrunner.dataset.operators.fields import FieldStep
from jobrunner.dataset.operators.functions import Apply, Filter, FlatMap, Map, MapBatches
from jobrunner.dataset.operators.records.columns import Explode, ProjectFields, ToChunks, Where
from jobrunner.dataset.operators.records.known_types import FilterMarkedRows
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import CallSite, InputUse, JoinSpec, Key, Node, PlanEdge, edges_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.stored_results import in_compile_order
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.user_function import short_name
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.spec.error_policy import ErrorPolicy

Branches = Sequence[Branch]

# Drops the columns of a scan that is repeated only to count its rows. None means that the rows are to be stored.
Narrowing = Callable[[Branch], Branch | None]
_WithKeys = TypeVar("_WithKeys", bound=Operator | JoinSpec)


class _CallNames:
    def __init__(self) -> None:
        self._counts = Counter[str]()  # The number of calls of each method so far.
        self._names: dict[tuple[Node, str], str] = {}

    def name_of(self, node: Node, method: str) -> str:
        """Return the name that identifies a node's call of a method within the job, such as "join #2"."""
        if (node, method) not in self._names:
            self._counts[method] += 1
            number = self._counts[method]
            name, comma, side = method.partition(",")
            self._names[node, method] = f"{name} #{number}{comma}{side}" if number > 1 else method
        return self._names[node, method]


class RecordPlanner:
    """Compiles nodes by adding operators on Python values, or on batches of unknown schema, to their branches."""

    def __init__(self, plan: ResolvedPlan, stages: Stages) -> None:
        self.plan = plan
        self.stages = stages
        self.types = TypeKeeper(plan)
        # Not a method: a reference cycle through `fields` would delay the deletion of materialized inputs.
        self._call_name = _CallNames().name_of
        self._rate_limit_count = 0

    @cached_property
    def fields(self) -> FieldTracker:
        # Number the calls in their order now, because the tracker asks for their names from last to first.
        for node in in_compile_order(self.plan.root):
            keys = (key for use in node.uses for key in use.reads if use.shuffles or key.function is None)
            for key in () if self.plan.is_typed(*node.inputs) else keys:
                self._call_name(node, key.method)
        return FieldTracker(self.plan, self._call_name)

    def tracked_inputs(self, node: Node, inputs: Sequence[Branches]) -> list[Branches]:
        """Prepare the branches of each input, so that their field names and types survive the node's operators."""
        edges = self.plan.edges(node)
        return [[self._prepare_input(edge, branch) for branch in inputs[edge.position]] for edge in edges]

    def tracked_result(self, node: Node, branches: Branches) -> Branches:
        """Record what the node's operators have done to the field names."""
        step = field_step(node)
        return [self.fields.after(node, branch, step) for branch in branches]

    def _prepare_input(self, edge: PlanEdge, branch: Branch) -> Branch:
        checked = _with_order_check(branch, edge.use)
        return self.types.before(edge, self.fields.before(edge, checked))

    def refusal(self, node: Node) -> RefuseRecords | None:
        """Return an operator that fails at the first record, if the node needs a schema that its input lacks."""
        if self.plan.is_typed(*node.inputs):
            return None
        if isinstance(node, nodes.MapGroupsNode) and node.batch_format is not None:
            return RefuseRecords(node.describe_missing_schema())
        return RefuseRecords(nodes.POLARS_NEEDS_SCHEMA) if polars_calls_in(node.expressions) else None

    def compile(self, node: Node, inputs: Sequence[Branches]) -> Branches:
        """Return the branches of a node that compares no keys."""
        match node:
            case nodes.UnionNode():
                return [branch for branches in inputs for branch in branches]
            case nodes.LimitNode():
                return [first_records(self.stages, self.types.in_one_form(node, inputs[0]), node)]
            case nodes.RepartitionNode():
                return self.repartition(node, inputs[0])
            case nodes.StoreNode():
                return self.store(node, inputs[0])
            case nodes.SampleNode():
                return self.sample(node, inputs[0])
            case nodes.RowIndexNode():
                return self.with_row_index(node, inputs[0])
        return self.narrow(node, inputs[0])

    def read(self, node: nodes.ReadNode) -> Branch:
        source = node.source
        known_names: Sequence[str] = ()
        if type(format := source.format) is JsonLines:
            used = self.used_fields(node)
            sides = [self.plan.row_schemas[side] for join in nodes.joins_of(self.plan.root) for side in join.inputs]
            joined = tuple(name for name in used or () if any(name in side.types for side in sides))
            source = dataclasses.replace(source, format=with_hints(format, used_fields=used, joined_fields=joined))
            known_names = format.columns
            # New files may lack expected fields.
            if node.incremental and node.expected and not known_names:
                known_names = sorted({*node.expected.optional, *format.types})

        branch = Branch(source=source, read=node, calls=(node.call,))
        return self.fields.after(node, branch, FieldStep(keeps_others=False, added=known_names))

    def used_fields(self, node: Node) -> tuple[str, ...] | None:
        """Return the fields of a node without a schema that later nodes use, or None for whole records."""
        if node not in self.plan.used_columns or self.plan.is_typed(node):
            return None
        return tuple(sorted(self.plan.used_columns[node]))

    def in_chunks(self, branch: Branch, used: tuple[str, ...] | None, *, keeps_positions: bool = True) -> Branch:
        """If a branch gives single records, collect them in chunks. See `ToChunks`."""
        if not branch.gives_single_records:
            return branch
        return branch.then(ToChunks(used, keeps_positions))

    def narrow(self, node: Node, branches: Branches) -> Branches:
        """Append the operator of a narrow node (one that needs no shuffle) to each branch."""
        operator = self._narrow_operator(node)
        key = Key(operator.method, tuple(sorted(edges_of(node)[0].named_columns)))
        continued = []
        for branch in branches:
            branch = with_read_steps(branch, key)
            if branch.gives_batches:
                continued.append(branch.then(_on_batches(operator), node.call))
            elif operator.takes == "chunks":
                continued.append(self.in_chunks(branch, self.used_fields(*node.inputs)).then(operator, node.call))
            else:
                continued.append(branch.then(operator, node.call))
        return continued

    def _narrow_operator(self, node: Node) -> Where | ProjectFields | Explode | Apply:
        match node:
            case nodes.FilterNode():
                (condition,) = self._with_known_types([node.condition], node.inputs[0])
                return Where(condition, self._call_name(node, "filter"))
            case nodes.ProjectNode(projection=projection):
                expressions = self._with_known_types(list(projection.computed.values()), node.inputs[0])
                computed = dict(zip(projection.computed, expressions, strict=True))
                return ProjectFields(
                    replace(projection, computed=computed),
                    self._call_name(node, node.call.method),
                    marks_floats=self.types.has_marks(node),
                )
            case nodes.ExplodeNode():
                return Explode(
                    node.name,
                    self._call_name(node, "explode"),
                    keeps_empty=node.keeps_empty,
                    marks_floats=self.types.has_marks(node),
                )

        assert isinstance(node, nodes.MapNode), f"no operator was chosen for {node.call}"
        limits = self.limits_of(node)
        policy = self.policy_of(node)
        if node.method == "map_batches":
            return MapBatches(node.function, limits, policy, node.batch_size, node.batch_format, node.declared)
        if node.method == "filter" and self.types.has_marks(node):
            return FilterMarkedRows(node.function, limits, policy, depth=self.types.mark_depth(node))
        operator_classes: dict[str, type[Apply]] = {"map": Map, "flat_map": FlatMap, "filter": Filter}
        return operator_classes[node.method](node.function, limits, policy)

    def limits_of(self, node: nodes.MapNode) -> CallLimits:
        """Call this once for each function, because each step of the dataset has its own rate limit."""
        if not node.limits.rate:
            return node.limits
        self._rate_limit_count += 1
        return replace(node.limits, group=self._rate_limit_count)

    def policy_of(self, node: nodes.MapNode) -> ErrorPolicy | None:
        """Return a function's policy, even if it is the default: `resume` may add `on_error`, and then needs counts."""
        if isinstance(node, nodes.DecodeNode):
            return None
        return replace(node.policy or ErrorPolicy(), name=self._call_name(node, short_name(node.function)))

    def policy_of_results(self, node: Node) -> ErrorPolicy | None:
        """Return the policy of the function whose results a node gives, unchanged or through expressions."""
        while _passes_results_on(node):
            (node,) = node.inputs
        return self.policy_of(node) if isinstance(node, nodes.MapNode) else None

    def store(self, node: nodes.StoreNode, branches: Branches) -> Branches:
        """End the stages of an expensive function, unless a limit must be able to stop its calls."""
        if node in self.stopped_by_limits:
            return branches
        call = CallSite("results", f"of {node.call.function or node.call.method}", node.call.place)
        policy = self.policy_of_results(node)
        return [
            self.stages.stored_results(replace(branch, result_policy=policy)).with_call(call) for branch in branches
        ]

    @cached_property
    def stopped_by_limits(self) -> set[Node]:
        return nodes_stopped_by_limits(self.plan)

    def _with_known_types(self, expressions: Sequence[Expression], source: Node) -> Sequence[Expression]:
        """Make expressions read the fields of `source` in their known types, which Python's values do not keep."""
        # Rewriting them as one tree keeps a shared `apply` shared.
        tree = Call("all", tuple(expressions))
        types = self.plan.row_schemas[source].types
        names = [name for name in columns_in(tree) if name in types]
        columns = {name: KnownColumn(name, arrow_types.value_type(types[name])) for name in names}
        return operands_of(substitute(tree, columns)) if columns else expressions

    def with_numbered_keys(self, holder: _WithKeys, node: Node) -> _WithKeys:
        """Label the keys of an operator or a JoinSpec with the number of their call, as in "join #2"."""
        for name, key in asdict(holder).items():
            if isinstance(key, Key):
                source = node.inputs[1] if name == "right" else node.inputs[0]
                typed = iter(self._with_known_types(key.expressions, source))
                fields = tuple(next(typed) if isinstance(field, Expression) else field for field in key.fields)
                method = self._call_name(node, key.method)
                mark_depth = max(self.types.mark_depth(source), self.types.mark_depth(node))
                key = replace(key, fields=fields, method=method, mark_depth=mark_depth)
                holder = replace(holder, **{name: key})
        return holder

    def numbered(
        self,
        branches: Sequence[Branch],
        make_operator: Callable[[Branch, int, int], Operator],
        call: CallSite,
        narrowed: Narrowing | None,
    ) -> Branches:
        """Like `Stages.numbered`. With `narrowed`, a plain scan is repeated for counting instead of being stored."""

        def rescan(branch: Branch) -> Branch | None:
            may_repeat = _is_plain_scan(branch) and not self.plan.keeps_sources
            return narrowed(branch) if narrowed and may_repeat else None

        return self.stages.numbered(self.stages.limit_fan_in(branches), make_operator, call, rescan=rescan)

    def sample(
        self, node: nodes.SampleNode, branches: Branches, *, narrowed: Narrowing = lambda branch: branch
    ) -> Branches:
        from jobrunner.dataset.operators.tables.exchange import SampleRecords, SampleRows

        def sampling(branch: Branch, edge: int, position: int) -> Operator:
            operator_class = SampleRows if branch.gives_batches else SampleRecords
            return operator_class(edge=edge, branch=position, fraction=node.fraction, seed=node.seed)

        return self.numbered(branches, sampling, node.call, narrowed)

    def repartition(self, node: nodes.RepartitionNode, branches: Branches) -> Branches:
        spread = Spread(self.types.in_one_form(node, branches), node.call, is_automatic=False)
        return [spread_branch(spread, tasks=node.tasks)]

    def with_row_index(
        self, node: nodes.RowIndexNode, branches: Branches, *, narrowed: Narrowing | None = None
    ) -> Branches:
        from jobrunner.dataset.operators.tables.exchange import IndexRecords, IndexRows

        def indexing(branch: Branch, edge: int, position: int) -> Operator:
            operator_class = IndexRows if branch.gives_batches else IndexRecords
            return operator_class(edge=edge, branch=position, name=node.name)

        return self.numbered(branches, indexing, node.call, narrowed)


def _passes_results_on(node: Node) -> bool:
    if isinstance(node, nodes.MapNode):
        return isinstance(node, nodes.StoreNode) or node.method == "filter"
    return isinstance(node, nodes.FilterNode | nodes.ProjectNode | nodes.ExplodeNode)


def _is_plain_scan(branch: Branch) -> bool:
    """Return whether a branch reads files that can be read again, and runs no code or query of the user."""
    if branch.source is None or branch.broadcasts or any(operator.functions for operator in branch.operators):
        return False

    format = unwrapped(input_format(branch.source.format))
    if not is_built_in(format):
        return False
    if not isinstance(format, FileInputFormat):
        return branch.scan is not None and branch.scan(()).is_cheap_to_repeat

    # A web server need not send the same content twice.
    urls = parse_urls("input", branch.source.urls)
    return not any(pipe_name(url) or url.startswith(("http://", "https://")) for url in urls)


def with_read_steps(branch: Branch, *keys: Key) -> Branch:
    """Record which fields the keys read, for the tracking of field names."""
    for key in keys if branch.tracks_fields else ():
        branch = branch.with_step(FieldStep(method=key.method, reads=key.columns or ()))
    return branch


def _with_order_check(branch: Branch, use: InputUse) -> Branch:
    """Add a run-time check that the node ranks no ordered categorical, whose category order would be ignored."""
    if not branch.gives_batches or not use.ranked:
        return branch
    from jobrunner.dataset.operators.tables.columns import OrderCheck

    return branch.then(OrderCheck(use.ranked))


def first_records(stages: Stages, branches: Branches, node: nodes.LimitNode) -> Branch:
    """Apply a limit to ordered branches, and return the result as a branch with one task."""
    if len(branches) > 1 or not branches[0].has_one_task:
        heads = [branch.head(node.offset + node.count, node.call) for branch in branches]
        branches = [stages.gather(stages.limit_fan_in(heads), tasks=1)]
    return branches[0].head(node.count, node.call, offset=node.offset)


def _on_batches(operator: Operator) -> Operator:
    """Return the equivalent of an operator that keeps batches in Arrow, or the operator itself if there is none."""
    from jobrunner.dataset.operators.tables.columns import ExplodeRows, FilterRows, ProjectColumns, RowsWhere

    match operator:
        case ProjectFields():
            return ProjectColumns(operator.projection, operator.method)
        case Where():
            return RowsWhere(operator.condition, method=operator.method)
        case Explode():
            return ExplodeRows(operator.name, operator.method, operator.keeps_empty)
        case Filter():
            return FilterRows(operator)
    return operator
