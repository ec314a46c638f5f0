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
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from jobrunner.api.graph import GraphBuilder
from jobrunner.api.job import Job
from jobrunner.dataset.columnar import ColumnarProject
from jobrunner.dataset.estimates import expected_fields, is_small
from jobrunner.dataset.grouping import Aggregation, MapGroups, Project
from jobrunner.dataset.joins import BroadcastJoin, Filtered, Join, JoinSide, JoinSpec
from jobrunner.dataset.keys import Key
from jobrunner.dataset.loop_variables import check_loop_variables
from jobrunner.dataset.operators import (
    Apply,
    BatchesToOutput,
    ByPosition,
    Filter,
    FlatMap,
    Fused,
    Head,
    Load,
    Map,
    Operator,
    Store,
    ToOutput,
    Ungroup,
)
from jobrunner.dataset.plan import Call, Concat, Joined, Limit, Narrow, Node, Read, Shuffle, topological
from jobrunner.formats.registry import input_format
from jobrunner.formats.tabular.columnar import ColumnFormat
from jobrunner.formats.values.items import Items
from jobrunner.functions.decorators import Stream, user_functions
from jobrunner.functions.reducers import Count, Max, Mean, Min, Sum
from jobrunner.functions.total_order import TotalOrder
from jobrunner.graph.definition import Input
from jobrunner.protocol.client import EDGES_MAX

_BRANCHES_MAX = (EDGES_MAX - 1) // 2  # Of one input of a stage, which may have two.
_NAME_CHARS_MAX = 22  # The stages that the graph adds have longer names.


class _Branch(msgspec.Struct, frozen=True):
    """An open stage. It reads `source`, or the one stage in `parents`, or, if it has `shuffle`, reduces all of them."""

    source: Input | None = None
    parents: tuple[str, ...] = ()
    shuffle: dict[str, Any] | None = None  # Options of `GraphBuilder.reduce`.
    operators: tuple[Operator, ...] = ()
    calls: tuple[Call, ...] = ()
    broadcasts: tuple[str, ...] = ()

    def then(self, operator: Operator, call: Call | None = None) -> "_Branch":
        if call is None or call in self.calls[-1:]:
            calls = self.calls
        else:
            calls = (*self.calls, call)
        earlier = self.operators
        if isinstance(operator, Project) and earlier and isinstance(earlier[-1], BroadcastJoin):
            earlier = (*earlier[:-1], replace(earlier[-1], wanted=operator.fields_read))
        if isinstance(operator, Apply) and not operator.takes_batches:
            earlier = tuple(
                replace(one, spec=replace(one.spec, copies=True)) if isinstance(one, Join | BroadcastJoin) else one
                for one in earlier
            )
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

    def in_columns(self, aggregation: Aggregation) -> "_Branch":
        """Return a branch that ends with `Project`, with a `ColumnarProject` instead if that is possible."""
        *earlier, project = self.operators
        assert isinstance(project, Project), project
        folds = all(isinstance(one, Count | Sum | Mean | Min | Max) for one in aggregation.reducers)
        # A function's values may change after it has yielded them.
        has_own_values = not any(isinstance(one, Map | FlatMap | MapGroups) for one in earlier)
        if not (project.fields_read and folds and has_own_values):
            return self
        join = None
        if earlier and isinstance(earlier[-1], BroadcastJoin):
            join = earlier[-1]
        if join and (join.spec.suffix or join.spec.left.is_tuple or not join.spec.left.fields):
            join = None
        operators = (*earlier[: -1 if join else None], ColumnarProject(join, project, aggregation))
        return replace(self, operators=operators)

    @property
    def has_one_task(self) -> bool:
        return self.shuffle is not None and self.shuffle["tasks"] == 1

    @property
    def is_in_arrow(self) -> bool:
        if self.operators or self.source is None:
            return self.operators[-1].gives_batches
        return isinstance(input_format(self.source.format), ColumnFormat)


def compile_job(
    root: Node, sink: Operator, format: Any, *, is_ordered: bool = False, parts: int | None = None, **options: Any
) -> Job:
    """Return the job that passes the records of `root` through `sink` to the output. Raises SpecError.

    With `is_ordered`, the order of the records does not depend on the number of reducers. `parts` is that number, if
    the user has asked for so many output files. `options` are arguments of Job.
    """
    compiler = _Compiler(root, is_ordered=is_ordered)
    branches = compiler.branches_of(root)
    if parts and any(branch.shuffle is None or branch.shuffle["tasks"] for branch in branches):
        branches = [compiler.gather(compiler.few(branches), tasks=int(parts == 1))]
    for branch in branches:
        last = BatchesToOutput() if isinstance(sink, ToOutput) and branch.is_in_arrow else sink
        compiler.graph.write(compiler.close(branch.then(last)), format=format)
    job = compiler.graph.build(**options)
    check_loop_variables(one for step in job.steps for part in (step.map, step.reduce) for one in user_functions(part))
    return job


class _Compiler:
    def __init__(self, root: Node, *, is_ordered: bool) -> None:
        self.graph = GraphBuilder()
        self._nodes = topological(root)
        self._uses = Counter(source for node in self._nodes for source in node.inputs)
        self._ordered = {root} if is_ordered else set()  # The nodes whose order can be observed.
        for node in reversed(self._nodes):
            if node.sees_order if isinstance(node, Shuffle) else isinstance(node, Limit) or node in self._ordered:
                self._ordered.update(node.inputs)
        self._branches: dict[Node, list[_Branch]] = {}
        self._stages = 0
        self._methods = Counter[str]()  # Keys so far, by method.

    def branches_of(self, root: Node) -> list[_Branch]:
        for number, node in enumerate(self._nodes):
            branches = self._compile(node, number, [self._branches[source] for source in node.inputs])
            if self._uses[node] > 1:
                self._branches[node] = [_loading(self._store(one)) for one in branches]
            else:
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
                options: dict[str, Any] = {"combine": node.combine, "sort_values": node.sort_values}
                parents = self._close_all(self.few(inputs[0]), self._numbered(node.before), node.call, node.combine)
                is_sorted = node.is_sorted or node in self._ordered
                return [_reducing(parents, is_sorted=is_sorted, **options).then(node.after, node.call)]
            case Limit():
                return [self._limit(replace(node, before=self._numbered(node.before)), inputs[0])]
        assert isinstance(node, Joined), node
        spec = self._numbered(node.spec)
        (left, right, *_) = node.inputs
        if spec.how != "inner" and spec.right_fields is None:
            spec = replace(spec, right_fields=expected_fields(right))
            inputs[1] = self._side(inputs[1], spec.right_fields)
        if spec.how == "outer" and spec.left_fields is None:
            spec = replace(spec, left_fields=expected_fields(left))
            inputs[0] = self._side(inputs[0], spec.left_fields)
        is_wanted = node.broadcast or (node.broadcast is None and spec.suffix is None and is_small(right))
        if is_wanted and spec.how != "outer":
            return self._broadcast_join(node, spec, *inputs)
        return self._join(node, spec, *inputs)

    def _numbered(self, holder: Any) -> Any:
        """Return an operator or a JoinSpec whose keys say which call of their method they belong to: "join #2".

        Tasks raise and refute suspicions by their message, so those of different calls must differ.
        """
        for name, key in asdict(holder).items() if holder is not None else ():
            if isinstance(key, Key):
                self._methods[key.method] += 1
                if (count := self._methods[key.method]) > 1:
                    method, comma, side = key.method.partition(",")
                    holder = replace(holder, **{name: replace(key, method=f"{method} #{count}{comma}{side}")})
        return holder

    def _side(self, branches: list[_Branch], fields: tuple[Any, ...] | None) -> list[_Branch]:
        """Return a side of a join whose fields unmatched rows need. Unless they are known, its filters note them."""
        if fields:
            return branches
        return [branch.with_filters_joined() for branch in self.few(branches)]

    def _limit(self, node: Limit, branches: list[_Branch]) -> _Branch:
        if node.before is None and len(branches) == 1 and branches[0].has_one_task:
            return branches[0].then(Head(node.count), node.call)
        if node.before is None:
            branches = [branch.then(Head(node.count), node.call) for branch in branches]
        parents = self._close_all(self.few(branches), node.before or Store(), node.call)
        return _reducing(parents, tasks=1).then(Ungroup()).then(Head(node.count), node.call)

    def _join(self, node: Joined, spec: JoinSpec, left: list[_Branch], right: list[_Branch]) -> list[_Branch]:
        lefts = self._close_all(self.few(left), JoinSide(spec.left, True, spec.how != "inner"), node.call)
        rights = self._close_all(self.few(right), JoinSide(spec.right, False, spec.how == "outer"), node.call)
        return [_reducing((*rights, *lefts), is_sorted=node in self._ordered).then(Join(spec), node.call)]

    def _broadcast_join(
        self, node: Joined, spec: JoinSpec, left: list[_Branch], *small: list[_Branch]
    ) -> list[_Branch]:
        sources = [[self._store(branch) for branch in self.few(branches)] for branches in small]
        joined = []
        for branch in left:
            added = [name for names in sources for name in names]
            if len(branch.parents) + len({*branch.broadcasts, *added}) > EDGES_MAX:
                branch = _loading(self._store(branch))
            branch = replace(branch, broadcasts=tuple(dict.fromkeys((*branch.broadcasts, *added))))
            edges, *summary = (tuple(map(branch.broadcasts.index, names)) for names in sources)
            joined.append(branch.then(BroadcastJoin(spec, edges, summary[0] if summary else ()), node.call))
        return joined

    def few(self, branches: list[_Branch]) -> list[_Branch]:
        """Return the same records in so few branches that one stage can read them."""
        while len(branches) > _BRANCHES_MAX:
            branches = [self.gather(branches[at : at + EDGES_MAX]) for at in range(0, len(branches), EDGES_MAX)]
        return branches

    def gather(self, branches: list[_Branch], tasks: int = 0) -> _Branch:
        """Return one branch with the records of all, in order. Unless it has one task, it has one for each reducer."""
        return _reducing(self._close_all(branches, ByPosition()), is_sorted=not tasks, tasks=tasks).then(Ungroup())

    def _close_all(
        self, branches: list[_Branch], last: Operator, call: Call | None = None, combine: object = None
    ) -> tuple[str, ...]:
        ended = (branch.then(last.for_branch(at), call) for at, branch in enumerate(branches))
        return tuple(self.close(one.in_columns(combine) if isinstance(combine, Aggregation) else one) for one in ended)

    def _store(self, branch: _Branch) -> str:
        """Return a stage whose unpartitioned output has the records of the branch."""
        if branch.operators == (Load(),):
            return branch.parents[0]
        return self.close(branch.then(Store()))

    def close(self, branch: _Branch) -> str:
        """Add a branch to the graph as a stage, and return its name."""
        self._stages += 1
        name = _stage_name(self._stages, branch.calls)
        graph = self.graph
        broadcasts = branch.broadcasts
        if branch.shuffle is not None:
            graph.reduce(
                name, Fused(branch.operators, "groups"), *branch.parents, broadcasts=broadcasts, **branch.shuffle
            )
        elif branch.source is None:
            graph.map(name, Fused(branch.operators, "records"), *branch.parents, broadcasts=broadcasts)
        else:
            format = input_format(branch.source.format)
            has_batches = not (isinstance(format, Items) or format.one_record_per_file)
            stream: Stream = "batches" if has_batches and branch.operators[0].takes_batches else "records"
            graph.read(name, branch.source.urls, Fused(branch.operators, stream), format=format, broadcasts=broadcasts)
        graph.describe(name, " -> ".join(map(str, branch.calls)) or "copying")
        return name


def _loading(stage: str) -> _Branch:
    return _Branch(parents=(stage,), operators=(Load(),))


def _reducing(parents: tuple[str, ...], *, is_sorted: bool = False, tasks: int = 0, **options: Any) -> _Branch:
    return _Branch(
        parents=parents, shuffle={"partition": TotalOrder() if is_sorted else None, "tasks": tasks, **options}
    )


def _stage_name(number: int, calls: Sequence[Call]) -> str:
    """Return a name such as "2-parse-is_paid". If not everything fits, the user's own functions are preferred."""
    everything = [call.function or call.method for call in calls] or ["copy"]
    for words in (everything, [call.function for call in calls if call.function] or everything):
        name = re.sub(r"[^A-Za-z0-9_-]", "", "-".join([str(number), *dict.fromkeys(words)]))
        if len(name) <= _NAME_CHARS_MAX:
            return name
    name = name[: _NAME_CHARS_MAX + 1]
    if name.count("-") > 1:
        return name.rpartition("-")[0]
    return name[:-1]
