"""The base class of the planners of joins, aggregates, sorts and windows.

They first *pack* records without a schema into Arrow batches, beside their encoded keys. The operators of tables can
then process those, and give them the same order. See `operators/records/transport.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches, with_read_steps
from jobrunner.dataset.lowering.on_tables import TablePlanner, TableStep, TypedBranches
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldStep
from jobrunner.dataset.operators.records.transport import MergeSummaries, Pack
from jobrunner.dataset.operators.tables.aggregation import GroupingSpec
from jobrunner.dataset.operators.tables.exchange import KEY
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, Key, Node

POSITION = f"{HIDDEN_PREFIX}position"
FIRST_OF_EACH_KEY = GroupingSpec((KEY,))

StageNames = tuple[str, ...]


class OperationPlanner(ABC):
    """Chooses the operators of one kind of node. With `is_ordered`, a later operation can observe the rows' order."""

    def __init__(self, tables: TablePlanner) -> None:
        self._tables = tables
        self._records = tables.records
        self._plan = tables.plan
        self._stages = tables.stages
        self._estimates = tables.estimates

    @abstractmethod
    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        """Return the function that compiles a node from its input tables, or None if it must run on Python values."""

    @abstractmethod
    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        """Return the branches of a node that runs on Python values."""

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
