"""The stages of operations on Python values.

A hash shuffle orders its output by reducer, which depends on the size of the cluster. Wherever a later operation can
observe that order, as `limit` does, the shuffle partitions by range instead, so its output is in key order.
"""

from collections import Counter
from collections.abc import Sequence
from typing import TypeVar

from msgspec.structs import asdict, replace

from jobrunner.dataset.keys import Key
from jobrunner.dataset.operators import Apply, Filter, Head, Operator, Ungroup
from jobrunner.dataset.plan import Aggregated, Concat, Joined, Limit, Narrow, Node, Sampled, Shuffle
from jobrunner.dataset.planning.branches import Branch, ShuffleOptions, Stages
from jobrunner.dataset.planning.estimates import Estimates
from jobrunner.dataset.records.columns import Compute, Drop, Explode, Rename, Where
from jobrunner.dataset.records.grouping import ByOrder
from jobrunner.dataset.records.joins import BroadcastJoin, Join, JoinSpec, Summarize
from jobrunner.engine.functions.user_function import short_name

Branches = Sequence[Branch]
_Holder = TypeVar("_Holder", Operator, JoinSpec)


class RecordPlanner:
    """Continues the branches of a node's inputs. They give records, or batches whose columns the plan does not know."""

    def __init__(self, stages: Stages, estimates: Estimates) -> None:
        self._stages = stages
        self._estimates = estimates
        self._methods = Counter[str]()  # The calls so far that report on field names, by method.
        self._rate_limits = 0

    def compile(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        """With `is_ordered`, a later operation can observe the order of the result."""
        match node:
            case Narrow():
                return self.narrow(node, inputs[0])
            case Concat():
                return [branch for branches in inputs for branch in branches]
            case Shuffle():
                return [self._shuffle(node, inputs[0], is_ordered=is_ordered)]
            case Limit():
                return [self.limit(node, inputs[0])]
            case Sampled():
                return self.sample(node, inputs[0])
        assert isinstance(node, Joined), node
        return self._join(node, *inputs, is_ordered=is_ordered)

    def narrow(self, node: Narrow, branches: Branches) -> Branches:
        operator = node.operator
        if isinstance(operator, Apply) and operator.limits and operator.limits.rate:  # Each call has its own rate.
            self._rate_limits += 1
            operator = replace(operator, limits=replace(operator.limits, group=self._rate_limits))
        if isinstance(operator, Apply) and operator.policy is not None:
            name = self._next_call(short_name(operator.function))
            operator = replace(operator, policy=replace(operator.policy, name=name))
        if isinstance(operator, Compute | Where | Drop | Rename | Explode):
            operator = replace(operator, method=self._next_call(node.call.method))
        continued = []
        for branch in branches:
            if branch.gives_batches:
                continued.append(branch.then(_on_batches(operator), node.call))
            else:
                continued.append(branch.then(operator, node.call))
        return continued

    def _next_call(self, method: str) -> str:
        """Return a name for one call of a method, such as "join #2".

        Tasks raise and refute suspicions by their message, so those of different calls must differ.
        """
        self._methods[method] += 1
        if self._methods[method] == 1:
            return method
        name, comma, side = method.partition(",")
        return f"{name} #{self._methods[method]}{comma}{side}"

    def _numbered(self, holder: _Holder) -> _Holder:
        """Return an operator or a JoinSpec whose keys say which call of their method they belong to."""
        for name, key in asdict(holder).items():
            if isinstance(key, Key):
                holder = replace(holder, **{name: replace(key, method=self._next_call(key.method))})
        return holder

    def _shuffle(self, node: Shuffle, branches: Branches, *, is_ordered: bool) -> Branch:
        before = self._numbered(node.before)
        if isinstance(before, ByOrder):
            before = replace(before, breaks_ties=True)
        parents = self._stages.close_all(self._stages.few(branches), before, node.call)
        if isinstance(node, Aggregated) and node.is_total:
            shuffle = ShuffleOptions(tasks=1, combine=node.combine)
        else:
            is_sorted = node.is_sorted or is_ordered
            shuffle = ShuffleOptions(is_sorted=is_sorted, combine=node.combine, sort_values=node.sort_values)
        return Branch(parents=parents, shuffle=shuffle).then(node.after, node.call)

    def limit(self, node: Limit, branches: Branches) -> Branch:
        stages = self._stages
        if node.before is None:
            return first_records(stages, branches, node)
        parents = stages.close_all(stages.few(branches), self._numbered(node.before), node.call)
        return (
            Branch(parents=parents, shuffle=ShuffleOptions(tasks=1)).then(Ungroup()).then(Head(node.count), node.call)
        )

    def sample(self, node: Sampled, branches: Branches) -> Branches:
        from jobrunner.dataset.tables.exchange import SampleRecords, SampleRows

        def sampling(branch: Branch, edges: tuple[int, ...], position: int) -> Operator:
            kind = SampleRows if branch.gives_batches else SampleRecords
            return kind(edges=edges, branch=position, fraction=node.fraction, seed=node.seed)

        return self._stages.numbered(self._stages.few(branches), sampling, node.call)

    def _join(self, node: Joined, left: Branches, right: Branches, *, is_ordered: bool) -> Branches:
        spec = self._numbered(node.spec)
        left_node, right_node = node.inputs
        if spec.how in ("left", "outer") and spec.right_fields is None:
            spec = replace(spec, right_fields=self._estimates.fields(right_node))
            right = self._side(right, spec.right_fields)
        if spec.how == "outer" and spec.left_fields is None:
            spec = replace(spec, left_fields=self._estimates.fields(left_node))
            left = self._side(left, spec.left_fields)
        broadcasts = node.broadcast
        if broadcasts is None:
            broadcasts = (spec.suffix is None or spec.filters) and self._estimates.has_few_records(right_node)
        if broadcasts and spec.how != "outer":
            return self._broadcast_join(node, spec, left, right)
        stages = self._stages
        left_side, right_side = spec.sides()
        lefts = stages.close_all(stages.few(left), left_side, node.call)
        rights = stages.close_all(stages.few(right), right_side, node.call)
        if is_ordered:  # The pieces of a partition would each have several keys, and so be out of order.
            shuffle = ShuffleOptions(is_sorted=True)
        else:
            edges = range(len(rights) + len(lefts))
            shuffle = ShuffleOptions(sides=spec.divisible(left=edges[len(rights) :], right=edges[: len(rights)]))
        return [Branch(parents=(*rights, *lefts), shuffle=shuffle).then(Join(spec), node.call)]

    def _side(self, branches: Branches, fields: tuple[object, ...] | None) -> Branches:
        """Return a side of a join whose fields unmatched rows need. Unless they are known, its filters note them."""
        if fields:
            return branches
        return [branch.with_filters_joined() for branch in self._stages.few(branches)]

    def _broadcast_join(self, node: Joined, spec: JoinSpec, left: Branches, right: Branches) -> Branches:
        stages = self._stages
        right_stages = [stages.stored_records(branch).parents[0] for branch in stages.few(right)]
        summary_stages = []
        if spec.suffix and not spec.filters:  # A name clashes if any left row has it.
            left = list(map(stages.stored, stages.few(left)))
            summaries = [branch.then(Summarize(), node.call) for branch in left]
            summary_stages = [stages.stored_records(branch).parents[0] for branch in summaries]
        joined = []
        for branch in left:
            receiving, edges = stages.with_broadcasts(branch, [*right_stages, *summary_stages])
            join = BroadcastJoin(spec, edges[: len(right_stages)], edges[len(right_stages) :])
            joined.append(receiving.then(join, node.call))
        return joined


def first_records(stages: Stages, branches: Branches, node: Limit) -> Branch:
    """Return a branch with one task, which has the first records of branches that are in order."""
    heads = [branch.head(node.count, node.call) for branch in branches]
    if len(heads) == 1 and heads[0].has_one_task:
        return heads[0]
    return stages.gather(stages.few(heads), tasks=1).head(node.count, node.call)


def _on_batches(operator: Operator) -> Operator:
    """Return the equivalent of an operator that keeps batches in Arrow, or the operator itself if there is none."""
    from jobrunner.dataset.tables.columns import ExplodeRows, FilterRows, ProjectColumns, RowsWhere

    match operator:
        case Compute() | Drop() | Rename():
            return ProjectColumns(operator, operator.method)
        case Where():
            return RowsWhere(operator.condition, method=operator.method)
        case Explode():
            return ExplodeRows(operator.name, operator.method)
        case Filter():
            return FilterRows(operator)
    return operator
