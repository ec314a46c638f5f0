"""The rule that filters the larger side of a join by the keys of the smaller one. See `tables/key_filters.py`.

    smaller side ─┬──────────────────────────────────────────► join
                  └─► KeySetNode ─┐                             ▲
    source ───────────────► KeyFilterNode ─► ... ─► larger side ┘

The filter moves towards the sources as long as its columns are only copied, and stops at a node with another consumer.
Sizes are only estimated here, because a wrong estimate costs time, but cannot lose rows or exhaust memory.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import conjuncts
from jobrunner.dataset.plan import JoinNode, KeyFilterNode, KeySetNode, Node, ReadNode, keeps_unmatched, topological
from jobrunner.dataset.planning.estimates import Estimates
from jobrunner.dataset.planning.pushdown import column_sources
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.protocol.client import EDGES_MAX

_CONDITION_SELECTIVITY = 0.2  # The fraction of rows that is assumed to pass one condition.
_STORED_ROW_BYTES = 50  # The assumed size of a row, for a source whose row count is unknown.
_ROWS_MAX = 1 << 27  # The keys of more rows than this are unlikely to fit in a filter.
_UNFILTERED_RATIO = 3  # An unfiltered side often contains every key, so it filters only a side this many times larger.

_Edge = tuple[Node, int]  # A consumer, and the position of one of its inputs.


class _RowEstimate(NamedTuple):
    source_rows: float  # Infinite if unknown.
    selectivity: float = 1.0  # The fraction of the source's rows that is left.

    @property
    def rows(self) -> float:
        return self.source_rows * self.selectivity


class _FilteredColumn(NamedTuple):
    column: str  # The key column of the filtered side.
    position: int  # Its position in the join's key.
    type: pa.DataType


class _FilterPlace(NamedTuple):
    """An input of a node, at which a filter can test `columns`."""

    consumer: Node
    position: int
    columns: tuple[str, ...]
    saves_shuffle: bool  # True if the rows that the filter drops would otherwise be shuffled.
    precedes_groups: bool = False  # True if an `aggregate` or a `distinct` lies between this place and the join.

    @property
    def source(self) -> Node:
        return self.consumer.inputs[self.position]


def with_key_filters(plan: ResolvedPlan) -> ResolvedPlan:
    """Add key filters and pin the join strategies. If the plan changes, the caller must prune its columns again."""
    all_joins = [node for node in topological(plan.root) if isinstance(node, JoinNode)]
    joins = [join for join in all_joins if plan.joins_tables(join) and not join.functions]
    if not joins:
        return plan
    planner = _FilterPlanner(plan)
    for join in joins:
        planner.add(join)
    return planner.rewritten()


class _FilterPlanner:
    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._estimates = Estimates(plan)
        self._uses = Counter[Node]()
        self._row_estimates: dict[Node, _RowEstimate] = {}
        self._filters: dict[_Edge, list[tuple[_FilterPlace, KeySetNode]]] = defaultdict(list)
        self._key_sets: dict[Node, KeySetNode] = {}  # By join. They get their input when the plan is rewritten.
        for node in topological(plan.root):
            self._uses.update(node.inputs)
            self._row_estimates[node] = self._estimate_rows(node)
        broadcasts = sum(
            isinstance(node, JoinNode) and plan.strategy(node) != "shuffle" for node in self._row_estimates
        )
        self._spare_edges = EDGES_MAX - 1 - broadcasts  # Each filter takes one of a stage's EDGES_MAX inputs.

    def _estimate_rows(self, node: Node) -> _RowEstimate:
        if isinstance(node, ReadNode):
            if node not in self._plan.scans:
                return _RowEstimate(math.inf)
            source = self._plan.pruned_source(node)
            if source.size is None:
                return _RowEstimate(source.stored_bytes / _STORED_ROW_BYTES or math.inf)
            return _RowEstimate(source.size.rows)
        inputs = [self._row_estimates[source] for source in node.inputs]
        rows, selectivity = inputs[0]
        match node:
            case nodes.FilterNode(condition=condition):
                selectivity *= _CONDITION_SELECTIVITY ** len(list(conjuncts(condition)))
            case nodes.MapNode(method="filter"):
                selectivity *= _CONDITION_SELECTIVITY
            case nodes.SampleNode(fraction=fraction):
                selectivity *= fraction
            case nodes.LimitNode(count=count):
                return _RowEstimate(min(count, rows * selectivity))
            case nodes.AggregateNode(is_global=True):
                return _RowEstimate(1)
            case nodes.UnionNode():
                return _RowEstimate(sum(estimate.rows for estimate in inputs))
            case JoinNode(spec=spec):  # Assume a join of a foreign key with its primary key.
                if not spec.is_semi_or_anti:
                    rows = max(rows, inputs[1].source_rows)
                if spec.how in ("inner", "semi"):
                    selectivity *= inputs[1].selectivity
        return _RowEstimate(rows, selectivity)

    def add(self, join: JoinNode) -> None:
        """Plan the filter of a join, if a filter is allowed and may save time."""
        filtered_side = self._side_to_filter(join)
        if filtered_side is None or not (parts := list(_filtered_columns(self._plan, join, filtered_side))):
            return
        columns, positions, types = zip(*parts, strict=True)
        start = _FilterPlace(join, filtered_side, columns, saves_shuffle=self._plan.strategy(join) == "shuffle")
        places = list(self._earliest_places(start))
        if any(map(self._may_save_time, places)):
            self._key_sets[join] = KeySetNode(join.call, (), 1 - filtered_side, positions, types)
            for place in places:
                self._filters[place.consumer, place.position].append((place, self._key_sets[join]))

    def _side_to_filter(self, join: JoinNode) -> int | None:
        for position in (0, 1):
            if keeps_unmatched(join.spec.how, is_left=position == 0):
                continue
            other = self._row_estimates[join.inputs[1 - position]]
            ratio = _UNFILTERED_RATIO if other.selectivity == 1 else 1
            is_larger = self._row_estimates[join.inputs[position]].rows > ratio * other.rows
            if is_larger and not self._plan.is_broadcast(join, position) and other.rows <= _ROWS_MAX:
                return position
        return None

    def _may_save_time(self, place: _FilterPlace) -> bool:
        source = place.source
        may_skip_files = isinstance(source, ReadNode) and self._plan.pruned_source(source).files > 0
        has_edge = len(self._filters[place.consumer, place.position]) < self._spare_edges
        return (place.saves_shuffle or (may_skip_files and has_edge)) and not self._estimates.is_small(source)

    def _earliest_places(self, start: _FilterPlace) -> Iterator[_FilterPlace]:
        stack = [start]
        while stack:
            place = stack.pop()
            earlier = self._places_before(place)
            stack += earlier
            if not earlier:
                yield place

    def _places_before(self, place: _FilterPlace) -> list[_FilterPlace]:
        node = place.source
        if self._uses[node] > 1 or node.functions or not self._plan.input_schemas(node):
            return []
        sources, copyable = column_sources(self._plan, node)  # For each input, maps result columns to its columns.
        if isinstance(node, JoinNode) and node.spec.how in ("inner", "semi"):
            sources = copyable  # `copyable` also maps the left key columns to the right ones.
        if isinstance(node, nodes.KeyedNode) or (isinstance(node, JoinNode) and self._plan.strategy(node) == "shuffle"):
            place = place._replace(saves_shuffle=True)
        if isinstance(node, nodes.AggregateNode | nodes.DistinctNode):
            place = place._replace(precedes_groups=True)
        places = []
        for position, names in enumerate(sources):
            if names.keys() >= set(place.columns):
                columns = tuple(names[name] for name in place.columns)
                places.append(place._replace(consumer=node, position=position, columns=columns))
            elif isinstance(node, nodes.UnionNode):
                return []
        return places

    def rewritten(self) -> ResolvedPlan:
        plan = self._plan
        if not self._key_sets:
            return plan
        copies: dict[Node, Node] = {}
        joins: dict[Node, Node] = {key_set: join for join, key_set in self._key_sets.items()}

        def edges_into(node: Node) -> list[_Edge]:
            if isinstance(node, KeySetNode):  # It shares one input of its join, including the filters on that input.
                return [(joins[node], node.side)]
            return [(node, position) for position in range(len(node.inputs))]

        def dependencies(node: Node) -> list[Node]:
            key_sets = [key_set for edge in edges_into(node) for _, key_set in self._filters[edge]]
            return [*key_sets, *(consumer.inputs[position] for consumer, position in edges_into(node))]

        @cache
        def filtered_input(edge: _Edge) -> Node:
            consumer, position = edge
            source = copies[consumer.inputs[position]]
            for place, key_set in self._filters[edge]:
                source = KeyFilterNode(key_set.call, (source, copies[key_set]), place.columns, place.precedes_groups)
                plan.schemas[source] = plan.schemas[place.source]
            return source

        for node in topological(plan.root, dependencies):
            inputs = tuple(map(filtered_input, edges_into(node)))
            if isinstance(node, ReadNode):  # Keep the node, because its pruned list of files is cached.
                copies[node] = node
            elif isinstance(node, JoinNode):
                key_set = copies[self._key_sets[node]] if node in self._key_sets else None
                copies[node] = plan.copy(node, inputs=inputs, strategy=plan.strategy(node), key_set=key_set)
            else:
                copies[node] = plan.copy(node, inputs=inputs)
        return replace(plan, root=copies[plan.root])


def _filtered_columns(plan: ResolvedPlan, join: JoinNode, filtered_side: int) -> Iterator[_FilteredColumn]:
    """Yield the key columns of the filtered side, except those whose conversion to the common type could fail."""
    from jobrunner.dataset.planning.type_rules import key_types  # Lazy, because it imports pyarrow.

    schemas = [plan.schemas[source] for source in join.inputs]
    types = key_types(join.spec, *schemas)
    for position, (column, common_type) in enumerate(zip(join.keys[filtered_side].fields, types, strict=True)):
        if isinstance(column, str) and common_type is not None:
            data_type = arrow_types.value_type(common_type)
            may_overflow = pa.types.is_temporal(data_type) or pa.types.is_decimal256(data_type)
            if not may_overflow or arrow_types.value_type(schemas[filtered_side].field(column).type) == data_type:
                yield _FilteredColumn(column, position, data_type)
