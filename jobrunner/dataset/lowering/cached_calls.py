"""The stages of a function with `cache=`. See `dataset/cache/steps.py`."""

from collections.abc import Sequence

from msgspec.structs import replace

from jobrunner.dataset.cache.arguments import Arguments
from jobrunner.dataset.cache.steps import (
    AddColumn,
    AddField,
    AnswerInPlace,
    AnswerRange,
    ByCacheKey,
    DecodeRecords,
    ReceiveInOrder,
)
from jobrunner.dataset.lowering.branches import USEFUL_TASKS_MAX, Branch, ShuffleOptions, receiving, sending
from jobrunner.dataset.lowering.on_records import Branches
from jobrunner.dataset.lowering.on_tables import TableStep, TypedBranches
from jobrunner.dataset.lowering.packing import OperationPlanner
from jobrunner.dataset.operators.spreading import SendRecords, SendRows
from jobrunner.dataset.plan.graph import Node
from jobrunner.dataset.plan.nodes import CachedNode


class CachePlanner(OperationPlanner):
    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        assert isinstance(node, CachedNode), node

        def add_column(table: TypedBranches) -> TypedBranches:
            return TypedBranches(self._compile(node, table.branches), node.with_result(table.types))

        return add_column if node.arguments else None

    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        assert isinstance(node, CachedNode), node
        return self._compile(node, *inputs)

    def _compile(self, node: CachedNode, branches: Branches) -> Branches:
        # Batches without a schema may differ in their columns, and could not be sorted together.
        is_typed = self._plan.is_typed(*node.inputs)
        arguments = Arguments(node.arguments, self._records.types.mark_depth(node))
        limits = self._records.limits_of(node)
        policy = self._records.policy_of(node)
        assert policy is not None

        if node in self._records.stopped_by_limits:
            options = {"keeps_splits": False, "keeps_places": True}
            send = SendRows(**options) if is_typed else SendRecords(**options, starts_small=True)
            in_place = AnswerInPlace(node.function, limits, policy, cache=node.cache, arguments=arguments)
            branches = [branch.then(send).then(in_place, node.call) for branch in branches]
        else:
            calls = AnswerRange(node.function, limits, policy, cache=node.cache, arguments=arguments)
            branches = [self._spread(node, branches, calls, as_records=not is_typed)]

        if not node.arguments:
            return [branch.then(DecodeRecords()) for branch in branches]
        branches = [branch.then(AddColumn(node.result, node.result_type, policy)) for branch in branches]
        return branches if is_typed else [branch.then(AddField(node.result, node.arguments)) for branch in branches]

    def _spread(self, node: CachedNode, branches: Branches, calls: AnswerRange, *, as_records: bool) -> Branch:
        branches = self._stages.limit_fan_in(branches)
        senders = sending(branches, keeps_places=True, as_records=as_records)
        # The rows return to as many tasks as have sent them, and their answers may be much larger than they are.
        senders = [sender.with_useful_tasks(USEFUL_TASKS_MAX) for sender in senders]
        parents = self._stages.close_all(
            senders, ByCacheKey(calls.arguments, len(senders)), replace(node.call, step="keys")
        )

        by_key = ShuffleOptions(keeps_order=True, is_spread=True, may_coalesce=False)
        calling = Branch(parents=parents, shuffle=by_key, resources=(node.resources,))
        answered = self._stages.close(calling.then(calls, node.call))

        home = receiving(Branch(parents=(answered,), shuffle=ShuffleOptions(keeps_order=True)), branches)
        return replace(home, operators=(ReceiveInOrder("batches"),)).with_call(replace(node.call, step="order"))
