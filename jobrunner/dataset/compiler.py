"""Compilation of a plan to the stage graph of a job.

A node compiles to branches: stages that are still open, whose outputs in order are its records. A narrow operator is
appended to each branch. A branch is closed, and becomes a stage, at a shuffle, at a broadcast, at the output, and at a
node with several consumers, whose records are stored so that they are computed once.

A hash shuffle orders its output by reducer, which depends on the size of the cluster. Wherever a later operation can
observe that order, as `limit` does, the shuffle partitions by range instead, so its output is in key order.
"""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, TypeVar

import msgspec
from msgspec.structs import asdict, replace

from jobrunner.api.job import Input, Job
from jobrunner.dataset.estimates import expected_fields, is_small
from jobrunner.dataset.keys import Key
from jobrunner.dataset.operators import (
    Apply,
    BatchesToOutput,
    ByPosition,
    Filter,
    Fused,
    Head,
    Load,
    Operator,
    Store,
    ToOutput,
    Ungroup,
)
from jobrunner.dataset.plan import Call, Concat, Joined, Limit, Narrow, Node, Read, Shuffle, topological
from jobrunner.dataset.records.grouping import Project
from jobrunner.dataset.records.joins import BroadcastJoin, Filtered, Join, JoinSpec
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.registry import input_format
from jobrunner.formats.tabular.columnar import ColumnFormat
from jobrunner.formats.values.items import Items
from jobrunner.functions.decorators import Gives, Takes
from jobrunner.functions.total_order import TotalOrder
from jobrunner.graph.builder import GraphBuilder
from jobrunner.protocol.client import EDGES_MAX
from jobrunner.shipping.loop_variables import check_loop_variables

_BRANCHES_MAX = (EDGES_MAX - 1) // 2  # Of one input of a stage, which may have two.
_NAME_CHARS_MAX = 22  # The stages that the graph adds have longer names.


_Holder = TypeVar("_Holder", Operator, JoinSpec)


class _Shuffling(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the shuffle that feeds a reduce stage. See `GraphBuilder.reduce`."""

    is_sorted: bool = False
    tasks: int = 0
    combine: object = None
    sort_values: bool = False


class _Branch(msgspec.Struct, frozen=True):
    """An open stage. It reads `source`, or the one stage in `parents`, or, if it has `shuffle`, reduces all of them."""

    source: Input | None = None
    parents: tuple[str, ...] = ()
    shuffle: _Shuffling | None = None
    operators: tuple[Operator, ...] = ()
    calls: tuple[Call, ...] = ()
    broadcasts: tuple[str, ...] = ()

    def then(self, operator: Operator, call: Call | None = None) -> "_Branch":
        """Return the branch with one more operator."""
        calls = self.calls
        if call is not None and call not in calls[-1:]:
            calls = (*calls, call)
        earlier = self.operators
        if isinstance(operator, Project) and earlier and isinstance(earlier[-1], BroadcastJoin):
            earlier = (*earlier[:-1], replace(earlier[-1], wanted=operator.fields_read))
        if isinstance(operator, Apply) and not operator.takes_batches:
            earlier = tuple(map(_with_copied_rows, earlier))
        return replace(self, operators=(*earlier, operator), calls=calls)

    def with_filters_joined(self) -> "_Branch":
        """Return the branch with the filters at its end in one `Filtered`."""
        at = len(self.operators)
        while at and isinstance(self.operators[at - 1], Filter):
            at -= 1
        filters = self.operators[at:]
        if filters:
            return replace(self, operators=(*self.operators[:at], Filtered(filters)))
        return self

    @property
    def has_one_task(self) -> bool:
        return self.shuffle is not None and self.shuffle.tasks == 1

    @property
    def has_task_per_reducer(self) -> bool:
        return self.shuffle is not None and not self.shuffle.tasks

    @property
    def is_in_arrow(self) -> bool:
        if self.operators or self.source is None:
            return self.operators[-1].gives_batches
        return isinstance(input_format(self.source.format), ColumnFormat)


def _with_copied_rows(operator: Operator) -> Operator:
    """Make a join copy its rows, because a later function may change them."""
    if isinstance(operator, Join | BroadcastJoin):
        return replace(operator, spec=replace(operator.spec, copies=True))
    return operator


def compile_job(
    root: Node,
    sink: Operator,
    format: OutputFormat | str,
    *,
    is_ordered: bool = False,
    parts: int | None = None,
    **options: Any,
) -> Job:
    """Return the job that passes the records of `root` through `sink` to the output. Raises SpecError.

    With `is_ordered`, the order of the records does not depend on the number of reducers. `parts` is that number, if
    the user has asked for so many output files. `options` are arguments of Job.
    """
    compiler = _Compiler(root, is_ordered=is_ordered)
    branches = compiler.branches_of(root)
    if parts and not all(branch.has_task_per_reducer for branch in branches):
        tasks = 1 if parts == 1 else 0
        branches = [compiler.gather(compiler.few(branches), tasks=tasks)]
    for branch in branches:
        last = sink
        if isinstance(sink, ToOutput) and branch.is_in_arrow:
            last = BatchesToOutput()
        compiler.builder.write(compiler.close(branch.then(last)), format=format)
    job = Job.from_graph(compiler.builder.build(), **options)
    check_loop_variables(job.graph.user_functions())
    return job


def _ordered_nodes(nodes: Sequence[Node], *, is_ordered: bool) -> set[Node]:
    """Return the nodes whose order can be observed. `nodes` are in topological order, and end with the root."""
    ordered = set[Node]()
    if is_ordered:
        ordered.add(nodes[-1])
    for node in reversed(nodes):
        if isinstance(node, Shuffle):
            sees_order = node.sees_order
        else:
            sees_order = isinstance(node, Limit) or node in ordered
        if sees_order:
            ordered.update(node.inputs)
    return ordered


class _Compiler:
    """Turns the nodes of one plan into branches, and adds each branch that it closes to `builder`."""

    def __init__(self, root: Node, *, is_ordered: bool) -> None:
        self.builder = GraphBuilder()
        self._nodes = topological(root)
        self._uses = Counter(source for node in self._nodes for source in node.inputs)
        self._ordered = _ordered_nodes(self._nodes, is_ordered=is_ordered)
        self._branches: dict[Node, list[_Branch]] = {}
        self._stages = 0
        self._methods = Counter[str]()  # Keys so far, by method.

    def branches_of(self, root: Node) -> list[_Branch]:
        for number, node in enumerate(self._nodes):
            branches = self._compile(node, number, [self._branches[source] for source in node.inputs])
            if self._uses[node] > 1:
                branches = [_loading(self._store(branch)) for branch in branches]
            self._branches[node] = branches
        return self._branches[root]

    def _compile(self, node: Node, number: int, inputs: list[list[_Branch]]) -> list[_Branch]:
        match node:
            case Read():
                return [_Branch(source=node.source, calls=(node.call,))]
            case Narrow(operator=operator):
                if isinstance(operator, Apply) and operator.limits and operator.limits.rate:  # Each has its own rate.
                    operator = replace(operator, limits=replace(operator.limits, group=number + 1))
                return [branch.then(operator, node.call) for branch in inputs[0]]
            case Concat():
                return [branch for branches in inputs for branch in branches]
            case Shuffle():
                return [self._shuffle(node, inputs[0])]
            case Limit():
                return [self._limit(node, inputs[0])]
        assert isinstance(node, Joined), node
        return self._join(node, *inputs)

    def _numbered(self, holder: _Holder) -> _Holder:
        """Return an operator or a JoinSpec whose keys say which call of their method they belong to: "join #2".

        Tasks raise and refute suspicions by their message, so those of different calls must differ.
        """
        for name, key in asdict(holder).items():
            if not isinstance(key, Key):
                continue
            self._methods[key.method] += 1
            count = self._methods[key.method]
            if count > 1:
                method, comma, side = key.method.partition(",")
                holder = replace(holder, **{name: replace(key, method=f"{method} #{count}{comma}{side}")})
        return holder

    def _shuffle(self, node: Shuffle, branches: list[_Branch]) -> _Branch:
        parents = self._close_all(self.few(branches), self._numbered(node.before), node.call)
        is_sorted = node.is_sorted or node in self._ordered
        shuffle = _Shuffling(is_sorted=is_sorted, combine=node.combine, sort_values=node.sort_values)
        return _Branch(parents=parents, shuffle=shuffle).then(node.after, node.call)

    def _join(self, node: Joined, left: list[_Branch], right: list[_Branch], *summary: list[_Branch]) -> list[_Branch]:
        spec = self._numbered(node.spec)
        left_node, right_node, *_ = node.inputs
        if spec.how in ("left", "outer") and spec.right_fields is None:
            spec = replace(spec, right_fields=expected_fields(right_node))
            right = self._side(right, spec.right_fields)
        if spec.how == "outer" and spec.left_fields is None:
            spec = replace(spec, left_fields=expected_fields(left_node))
            left = self._side(left, spec.left_fields)
        broadcasts = node.broadcast
        if broadcasts is None:
            broadcasts = spec.suffix is None and is_small(right_node)
        if broadcasts and spec.how != "outer":
            return self._broadcast_join(node, spec, left, right, *summary)
        return [self._shuffle_join(node, spec, left, right)]

    def _side(self, branches: list[_Branch], fields: tuple[object, ...] | None) -> list[_Branch]:
        """Return a side of a join whose fields unmatched rows need. Unless they are known, its filters note them."""
        if fields:
            return branches
        return [branch.with_filters_joined() for branch in self.few(branches)]

    def _limit(self, node: Limit, branches: list[_Branch]) -> _Branch:
        if node.before is not None:
            before = self._numbered(node.before)
        else:
            branches = [branch.then(Head(node.count), node.call) for branch in branches]
            if len(branches) == 1 and branches[0].has_one_task:
                return branches[0]
            before = Store()
        parents = self._close_all(self.few(branches), before, node.call)
        return _Branch(parents=parents, shuffle=_Shuffling(tasks=1)).then(Ungroup()).then(Head(node.count), node.call)

    def _shuffle_join(self, node: Joined, spec: JoinSpec, left: list[_Branch], right: list[_Branch]) -> _Branch:
        left_side, right_side = spec.sides()
        lefts = self._close_all(self.few(left), left_side, node.call)
        rights = self._close_all(self.few(right), right_side, node.call)
        shuffle = _Shuffling(is_sorted=node in self._ordered)
        return _Branch(parents=(*rights, *lefts), shuffle=shuffle).then(Join(spec), node.call)

    def _broadcast_join(
        self, node: Joined, spec: JoinSpec, left: list[_Branch], right: list[_Branch], summary: Sequence[_Branch] = ()
    ) -> list[_Branch]:
        right_stages = [self._store(branch) for branch in self.few(right)]
        summary_stages = [self._store(branch) for branch in self.few(list(summary))]
        added = (*right_stages, *summary_stages)
        joined = []
        for branch in left:
            if len(branch.parents) + len({*branch.broadcasts, *added}) > EDGES_MAX:
                branch = _loading(self._store(branch))
            broadcasts = tuple(dict.fromkeys((*branch.broadcasts, *added)))
            # An operator holds no stage name, so it refers to a broadcast edge by position.
            right_edges = tuple(map(broadcasts.index, right_stages))
            summary_edges = tuple(map(broadcasts.index, summary_stages))
            join = BroadcastJoin(spec, right_edges, summary_edges)
            joined.append(replace(branch, broadcasts=broadcasts).then(join, node.call))
        return joined

    def few(self, branches: list[_Branch]) -> list[_Branch]:
        """Return the same records in so few branches that one stage can read them."""
        while len(branches) > _BRANCHES_MAX:
            branches = [self.gather(branches[at : at + EDGES_MAX]) for at in range(0, len(branches), EDGES_MAX)]
        return branches

    def gather(self, branches: list[_Branch], tasks: int = 0) -> _Branch:
        """Return one branch with the records of all, in order. Unless it has one task, it has one for each reducer."""
        parents = self._close_all(branches, ByPosition())
        return _Branch(parents=parents, shuffle=_Shuffling(is_sorted=not tasks, tasks=tasks)).then(Ungroup())

    def _close_all(self, branches: list[_Branch], last: Operator, call: Call | None = None) -> tuple[str, ...]:
        """End each branch with the operator `last`, and return the names of their stages."""
        names = []
        for position, branch in enumerate(branches):
            ended = branch.then(last.for_branch(position), call)
            names.append(self.close(ended))
        return tuple(names)

    def _store(self, branch: _Branch) -> str:
        """Return a stage whose unpartitioned output has the records of the branch."""
        if branch.operators == (Load(),):
            return branch.parents[0]
        return self.close(branch.then(Store()))

    def close(self, branch: _Branch) -> str:
        """Add a branch to the graph as a stage, and return its name."""
        self._stages += 1
        name = _stage_name(self._stages, branch.calls)
        label = " -> ".join(map(str, branch.calls)) or "copying"
        broadcasts = branch.broadcasts
        gives: Gives = "records"
        if isinstance(branch.operators[-1], BatchesToOutput):
            gives = "batches"
        if branch.shuffle is not None:
            return self.builder.reduce(
                name,
                Fused(branch.operators, "groups", gives),
                *branch.parents,
                combine=branch.shuffle.combine,
                partition=TotalOrder() if branch.shuffle.is_sorted else None,
                sort_values=branch.shuffle.sort_values,
                tasks=branch.shuffle.tasks,
                broadcasts=broadcasts,
                label=label,
            )
        if branch.source is None:
            function = Fused(branch.operators, "records", gives)
            return self.builder.map(name, function, *branch.parents, broadcasts=broadcasts, label=label)
        format = input_format(branch.source.format)
        has_batches = not (isinstance(format, Items) or format.one_record_per_file)
        takes: Takes = "records"
        if has_batches and branch.operators[0].takes_batches:
            takes = "batches"
        function = Fused(branch.operators, takes, gives)
        return self.builder.read(name, branch.source.urls, function, format=format, broadcasts=broadcasts, label=label)


def _loading(stage: str) -> _Branch:
    return _Branch(parents=(stage,), operators=(Load(),))


def _stage_name(number: int, calls: Sequence[Call]) -> str:
    """Return a name such as "2-parse-is_paid". If not everything fits, the user's own functions are preferred."""
    everything = [call.function or call.method for call in calls] or ["copy"]
    functions = [call.function for call in calls if call.function] or everything
    for words in (everything, functions):
        name = re.sub(r"[^A-Za-z0-9_-]", "", "-".join([str(number), *dict.fromkeys(words)]))
        if len(name) <= _NAME_CHARS_MAX:
            return name
    # One more character shows whether the last word that fits is complete.
    name = name[: _NAME_CHARS_MAX + 1]
    if name.count("-") > 1:
        return name.rpartition("-")[0]
    return name[:-1]
