"""The stages of a join: a shuffle of both sides, or a broadcast of one. `rules/join_strategies.py` has chosen which.

Tables and records use the same hash join. Records are packed beside their encoded keys, and merged after the match.
"""

from collections.abc import Hashable, Sequence
from functools import partial, reduce
from operator import and_

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import Column, Expression, when
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions
from jobrunner.dataset.lowering.on_records import Branches, with_read_steps
from jobrunner.dataset.lowering.on_tables import (
    TablePlanner,
    TableStep,
    TypedBranches,
    Types,
    as_step,
    column_references,
    encode_columns,
)
from jobrunner.dataset.lowering.packing import FIRST_OF_EACH_KEY, POSITION, OperationPlanner, StageNames
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldStep
from jobrunner.dataset.operators.records.joins import ProbeChunks, UnpackJoined, packed_join
from jobrunner.dataset.operators.records.transport import RECORD, RIGHT_RECORD, Pack
from jobrunner.dataset.operators.tables.aggregation import FoldRows, GroupingSpec
from jobrunner.dataset.operators.tables.columns import RowsWhere
from jobrunner.dataset.operators.tables.exchange import KEY, AddPositions, ByJoinKey, Partitioner, StoreBatches
from jobrunner.dataset.operators.tables.joins import BroadcastHashJoin, HashJoin, ShuffleJoin
from jobrunner.dataset.operators.tables.key_filters import ApplyKeyFilter, BuildKeyFilter, CollectKeys
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.sorting import Sort
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import BROADCAST_MEMORY_BYTES_MAX
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, JoinSpec, Key, Node, edges_of, fingerprint, keeps_unmatched
from jobrunner.dataset.plan.type_rules import key_types, type_of

_RIGHT_POSITION = f"{HIDDEN_PREFIX}right_position"

# Each join adds to the keys of a pending sort. The rows of a loop are sorted before they carry more of them.
_PENDING_KEYS_MAX = 16


class JoinPlanner(OperationPlanner):
    def __init__(self, tables: TablePlanner) -> None:
        super().__init__(tables)
        self._sides: dict[tuple[Node, int], _Side] = {}  # By join and position. `key_set` and `_join` share them.
        self._first_keys: dict[Hashable, Key] = {}  # See `_pack_side`.

    # --- tables -------------------------------------------------------------------------------------------------------

    def on_tables(self, node: Node, *, is_ordered: bool) -> TableStep | None:
        assert isinstance(node, nodes.JoinNode), node
        return partial(self._join, node, is_ordered=is_ordered) if self._plan.joins_tables(node) else None

    def key_set(
        self, node: nodes.KeySetNode, join: nodes.JoinNode, table: TypedBranches, *, is_ordered: bool
    ) -> Branch:
        """Store one side of a join, build a filter from its keys, and return a branch that loads the filter."""
        side = self._join_side(join, node.side, table, is_ordered=is_ordered)
        headers = Branch(parents=side.stages, shuffle=ShuffleOptions(tasks=1, reads_headers=True))
        return self._stages.stored(headers.then(BuildKeyFilter(), as_step(node.call, "filter")))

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
        outputs = column_references(self._plan.columns(node))
        if spec.how == "outer":
            for field, name in zip(spec.left.fields, left_side.keys, strict=True):
                if isinstance(field, str) and field in spec.shared_keys and field in outputs:
                    outputs[field] = Column(name)
        return self._tables.project(joined, outputs)

    def _join_side(self, node: nodes.JoinNode, position: int, table: TypedBranches, *, is_ordered: bool) -> "_Side":
        """Return the left (0) or right (1) side of a join. The first call adds any stages that store its rows."""
        if (node, position) not in self._sides:
            if len(table.order) > _PENDING_KEYS_MAX:
                table = self._tables.in_order(table)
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

        keys = list[str]()
        for expression, data_type in zip(node.uses[position].key.values, common_types, strict=True):
            new_name = _hidden_name(position, f"key_{len(keys)}")
            if node.spec.how != "outer" and type_of(expression, table.schema) == data_type:
                keys.append(self._tables.find_or_add(outputs, expression, new_name=new_name))
            else:
                keys.append(new_name)
                outputs[new_name] = expression

        # Copy the sort columns, because the join may change the type and the nulls of a key column.
        order = tuple(replace(key, name=_hidden_name(position, f"order_{at}")) for at, key in enumerate(table.order))
        outputs |= {new.name: Column(old.name) for new, old in zip(order, table.order, strict=True)}
        projected = replace(self._tables.project(replace(table, order=()), outputs), order=order)

        common = dict(zip(keys, common_types, strict=True))
        projected = encode_columns(projected, [name for name, data_type in common.items() if data_type is None])
        types = projected.types | {name: data_type for name, data_type in common.items() if data_type is not None}
        return _Side(self._tables.widened(projected, types, node.call), tuple(keys), tuple(columns))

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

        outputs = column_references(list(joined.types))
        keys = left.keys
        # All keys that contain a null sort as equal.
        if len(keys) > 1 and how not in ("inner", "semi"):
            has_key = _all_not_null(keys)
            keys = tuple(self._tables.find_or_add(outputs, when(has_key).then(Column(name))) for name in keys)
        order = [SortKey(name, nulls_last=True) for name in keys]

        # Among the rows without a key, those of the right side come first.
        if how == "outer":
            has_left_position = Column(left.table.order[-1].name).is_not_null()
            order.append(SortKey(self._tables.find_or_add(outputs, has_left_position)))
        return self._tables.project(joined, outputs).ordered_by(
            [*order, *left.table.order, *right.table.order], node.call
        )

    def _shuffled_side(self, node: nodes.JoinNode, position: int, side: "_Side", *, is_ordered: bool) -> "_Side":
        table = side.table
        if not keeps_unmatched(node.spec.how, is_left=position == 0):
            table = table.then(RowsWhere(_all_not_null(side.keys)))
        needs_only_keys = position == 1 and node.spec.is_semi_or_anti
        if is_ordered and not needs_only_keys:
            table = self._tables.with_positions(table, new_name=_hidden_name(position, "position"))
        else:
            table = self._tables.keep(replace(table, order=()), list(side.types(side.keys)))

        if needs_only_keys:
            # One row for each key is enough, which also removes skew.
            table = table.then(FoldRows(GroupingSpec(side.keys)))
        partitioner: Partitioner = ByJoinKey(side.keys)
        if node.key_set is not None and node.key_set.side == position:
            partitioner = side.collecting_keys(partitioner, node.key_set)
        stages = self._stages.close_all(self._stages.limit_fan_in(table.branches), partitioner, node.call)
        return replace(side, table=table, stages=stages)

    # --- records ------------------------------------------------------------------------------------------------------

    def on_records(self, node: Node, inputs: Sequence[Branches], *, is_ordered: bool) -> Branches:
        assert isinstance(node, nodes.JoinNode), node
        spec = self._records.with_numbered_keys(node.spec, node)
        if self._plan.shuffles(node):
            return [self._shuffle_join_records(node, spec, *inputs, is_ordered=is_ordered)]
        return self._broadcast_join_records(node, spec, *inputs)

    def _joined_fields(self, node: nodes.JoinNode) -> tuple[str, ...] | None:
        """Return the fields that later nodes use, also under the names that they have on the right side."""
        used = self._records.used_fields(node)
        return used and tuple(sorted(edges_of(node)[1].lineage.copied_from(set(used)).union(used)))

    def _pack_side(self, node: nodes.JoinNode, key: Key, *then: Operator, is_left: bool) -> Pack:
        name: str | None = RECORD if is_left else RIGHT_RECORD
        if node.spec.is_semi_or_anti and not is_left:
            # One row for each key is enough, which also removes skew.
            name = None
            then = (FoldRows(FIRST_OF_EACH_KEY), *then)
        if not keeps_unmatched(node.spec.how, is_left=is_left):
            then = (RowsWhere(Column(KEY).is_not_null()), *then)

        # Joins that read the same key of the same records use the first one's label, so that their stages are equal.
        source = node.inputs[0 if is_left else 1]
        if not key.functions:
            key = self._first_keys.setdefault((source, is_left, fingerprint(replace(key, method=""))), key)
        return Pack(then, key=key, name=name, used_fields=self._joined_fields(node), is_join_side=True)

    def _shuffle_join_records(
        self, node: nodes.JoinNode, spec: JoinSpec, left: Branches, right: Branches, *, is_ordered: bool
    ) -> Branch:
        left_order = [POSITION] if is_ordered else []
        right_order = [_RIGHT_POSITION] if is_ordered and not spec.is_semi_or_anti else []

        def close(branches: Branches, key: Key, order: list[str], *, is_left: bool) -> StageNames:
            numbering = [AddPositions(name, branch=0) for name in order]
            return self._packed(
                node, branches, self._pack_side(node, key, *numbering, ByJoinKey((KEY,)), is_left=is_left)
            )

        lefts = close(left, spec.left, left_order, is_left=True)
        rights = close(right, spec.right, right_order, is_left=False)
        summary = self._summary(node, lefts, rights)

        parents = (*lefts, *rights)
        sides = spec.divisible_sides(left=range(len(lefts)), right=range(len(lefts), len(parents)))
        join = ShuffleJoin(packed_join(spec, left_numbers=left_order, right_numbers=right_order), len(lefts))
        branch = Branch(parents=parents, shuffle=ShuffleOptions(sides=sides)).then(join, node.call)
        if is_ordered:
            branch = self._sorted(
                node, [branch], SortKey(KEY, nulls_last=True), *map(SortKey, left_order + right_order)
            )
        return self._with_summary(
            node, branch, summary, lambda edge: UnpackJoined(spec, self._joined_fields(node), edge)
        )

    def _broadcast_join_records(
        self, node: nodes.JoinNode, spec: JoinSpec, left: Branches, right: Branches
    ) -> Branches:
        rights = self._packed(node, right, self._pack_side(node, spec.right, StoreBatches(), is_left=False))
        lefts: StageNames = ()
        # A name clashes if any left row has it.
        if spec.suffix and not spec.is_semi_or_anti:
            left = self._stages.shared(left)
            lefts = self._packed(node, left, Pack(name=None, is_join_side=True))
        summary = self._summary(node, lefts, rights)

        joined = []
        for branch in left:
            receiver, (summary_edge, *edges) = self._stages.with_broadcasts(branch, [summary, *rights])
            receiver = with_read_steps(receiver, spec.left)
            probe = ProbeChunks(spec, self._joined_fields(node), summary_edge, tuple(edges), step=len(receiver.steps))
            joined.append(receiver.then(probe, node.call).with_step(FieldStep(join=spec.name)))
        return joined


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


def _hidden_name(position: int, role: str) -> str:
    """Return the name of a column that a side of a join adds, and that replaces all its earlier hidden columns.

    The name is the same for every join, so that a side which several joins share compiles to equal stages.
    """
    return f"{HIDDEN_PREFIX}side_{position}_{role}"


def _all_not_null(names: Sequence[str]) -> Expression:
    condition: Expression = reduce(and_, [Column(name).is_not_null() for name in names])
    return condition
