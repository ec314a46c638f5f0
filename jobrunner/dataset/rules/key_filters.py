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

from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.plan.graph import InputRole, Node, keeps_unmatched, topological
from jobrunner.dataset.plan.nodes import JoinNode, KeyFilterNode, KeySetNode, joins_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.pushdown import input_columns
from jobrunner.dataset.rules.used_columns import prune_columns
from jobrunner.protocol.client import EDGES_MAX

# The assumed size of a row, for a source whose row count is unknown.
_STORED_ROW_BYTES = 50

# The keys of more rows than this are unlikely to fit in a filter.
_ROWS_MAX = 1 << 27

# An unfiltered side often contains every key, so it filters only a side this many times larger.
_UNFILTERED_RATIO = 3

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
    """A position in the plan where a key filter could be inserted. There, the join keys are named `columns`."""

    consumer: Node
    position: int
    columns: tuple[str, ...]
    saves_shuffle: bool  # True if the rows that the filter drops would otherwise be shuffled.
    precedes_groups: bool = False  # True if an `aggregate` or a `distinct` lies between this place and the join.

    @property
    def source(self) -> Node:
        return self.consumer.inputs[self.position]


def filter_by_join_keys(plan: ResolvedPlan) -> Node:
    """Drop the rows of a join's larger side that cannot match, as near to their source as possible."""
    joins = [join for join in joins_of(plan.root) if plan.joins_tables(join) and not join.functions]
    if not joins:
        return plan.root

    planner = _FilterPlanner(prune_columns(plan))
    for join in joins:
        planner.add(join)
    return planner.rewritten()


class _FilterPlanner:
    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._estimates = Estimates(plan)
        self._consumer_counts = Counter[Node]()
        self._row_estimates: dict[Node, _RowEstimate] = {}
        self._filters: dict[_Edge, list[tuple[_FilterPlace, KeySetNode]]] = defaultdict(list)
        self._key_sets: dict[Node, KeySetNode] = {}  # By join. They get their input when the plan is rewritten.
        for node in topological(plan.root):
            self._consumer_counts.update(node.inputs)
            self._row_estimates[node] = self._estimate_rows(node)
        broadcasts = sum(not plan.shuffles(join) for join in joins_of(plan.root))
        self._spare_edges = EDGES_MAX - 1 - broadcasts  # Each filter takes one of a stage's EDGES_MAX inputs.

    def _estimate_rows(self, node: Node) -> _RowEstimate:
        if not node.inputs:
            if node not in self._plan.scans:
                return _RowEstimate(math.inf)
            source = self._plan.pruned_source(node)
            if source.size is None:
                return _RowEstimate(source.stored_bytes / _STORED_ROW_BYTES or math.inf)
            return _RowEstimate(source.size.rows)
        inputs = [self._row_estimates[source] for source in node.inputs]
        rows, selectivity = inputs[0]
        count = node.row_count
        if count.rows_max is not None:
            return _RowEstimate(min(count.rows_max, rows * selectivity))

        if node.uses[0].is_join_side:
            # Assume a join of a foreign key with its primary key.
            if count.may_multiply:
                rows = max(rows, inputs[1].source_rows)
            if node.uses[1].role is not InputRole.MISSED:
                selectivity *= inputs[1].selectivity
        elif len(inputs) > 1:
            return _RowEstimate(sum(estimate.rows for estimate in inputs))
        return _RowEstimate(rows, selectivity * count.selectivity)

    def add(self, join: JoinNode) -> None:
        """Plan the filter of a join, if a filter is allowed and may save time."""
        filtered_side = self._side_to_filter(join)
        if filtered_side is None or not (parts := list(_filtered_columns(self._plan, join, filtered_side))):
            return
        columns, positions, types = zip(*parts, strict=True)
        start = _FilterPlace(join, filtered_side, columns, saves_shuffle=self._plan.strategy(join) == "shuffle")
        places = list(self._earliest_places(start))
        if any(map(self._may_save_time, places)):
            self._key_sets[join] = self._plan.add(KeySetNode(join.call, (), 1 - filtered_side, positions, types))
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
        may_skip_files = source in self._plan.scans and self._plan.pruned_source(source).files > 0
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
        if self._consumer_counts[node] > 1 or node.functions or not self._plan.is_typed(*node.inputs):
            return []

        places = []
        for edge in self._plan.edges(node):
            names = input_columns(self._plan, edge, place.columns)

            # A filter may let any row pass, and that row must still find its match.
            if names.keys() >= set(place.columns) and edge.use.role is not InputRole.MISSED:
                earlier = _FilterPlace(
                    consumer=node,
                    position=edge.position,
                    columns=tuple(names[name] for name in place.columns),
                    saves_shuffle=place.saves_shuffle or self._plan.shuffles(node),
                    precedes_groups=place.precedes_groups or edge.use.forms_groups,
                )
                places.append(earlier)
            elif not edge.use.is_join_side:
                return []
        return places

    def rewritten(self) -> Node:
        plan = self._plan
        if not self._key_sets:
            return plan.root
        copies: dict[Node, Node] = {}
        sides: dict[Node, _Edge] = {key_set: (join, key_set.side) for join, key_set in self._key_sets.items()}

        def edges_into(node: Node) -> list[_Edge]:
            # A key set shares one input of its join, including the filters on that input.
            if node in sides:
                return [sides[node]]
            return [(node, position) for position in range(len(node.inputs))]

        def dependencies(node: Node) -> list[Node]:
            key_sets = [key_set for edge in edges_into(node) for _, key_set in self._filters[edge]]
            return [*key_sets, *(consumer.inputs[position] for consumer, position in edges_into(node))]

        @cache
        def filtered_input(edge: _Edge) -> Node:
            consumer, position = edge
            source = copies[consumer.inputs[position]]
            for place, key_set in self._filters[edge]:
                source = KeyFilterNode(
                    key_set.call, (source, copies[key_set]), place.columns, key_set.types, place.precedes_groups
                )
                plan.add(source)
            return source

        for node in topological(plan.root, dependencies):
            inputs = tuple(map(filtered_input, edges_into(node)))
            if isinstance(node, JoinNode):
                key_set = copies[self._key_sets[node]] if node in self._key_sets else None
                copies[node] = plan.copy(node, inputs=inputs, key_set=key_set)
            else:
                copies[node] = plan.with_inputs(node, inputs)
        return copies[plan.root]


def _filtered_columns(plan: ResolvedPlan, join: JoinNode, filtered_side: int) -> Iterator[_FilteredColumn]:
    """Yield the key columns of the filtered side, except those whose conversion to the common type could fail."""
    from jobrunner.dataset.plan.type_rules import key_types  # Lazy, because it imports pyarrow.

    schemas = [plan.row_schemas[source] for source in join.inputs]
    types = key_types(join.spec, *schemas)
    for position, (column, common_type) in enumerate(zip(join.uses[filtered_side].key.fields, types, strict=True)):
        if isinstance(column, str) and common_type is not None:
            data_type = arrow_types.value_type(common_type)
            may_overflow = pa.types.is_temporal(data_type) or pa.types.is_decimal256(data_type)
            if not may_overflow or arrow_types.value_type(schemas[filtered_side].types[column]) == data_type:
                yield _FilteredColumn(column, position, data_type)
