"""Infers the schema of each node of a plan without running it, and rejects wrong column names and types.

Some nodes have no schema, such as a `map` without `schema=`.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence, Set
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.data.formats.read_context import ExpectedColumns
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.listing import Listing
from jobrunner.data.storage.traffic import BackgroundCall
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.plan.ambiguous_text import (
    AmbiguousColumns,
    check_use_of,
    columns_read_as_text,
    explain,
    passed_on,
)
from jobrunner.dataset.plan.graph import (
    HIDDEN_PREFIX,
    InputRole,
    JoinStrategy,
    Node,
    PlanEdge,
    Schemas,
    count_consumers,
    downstream,
    edges_of,
    fingerprint,
    ordered_nodes,
    topological,
    trace_back,
)
from jobrunner.dataset.plan.hints import source_hints
from jobrunner.dataset.plan.lineage import EVERY_COLUMN, Derivation, RowSchema
from jobrunner.dataset.plan.nodes import JoinNode, ReadNode, WindowNode, joins_of, reads_of
from jobrunner.dataset.scans.factory import begin_listing, is_file_scan, open_scan
from jobrunner.dataset.scans.interface import EmptySourceError, PrunedSource, Scan
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings

_Node = TypeVar("_Node", bound=Node)


class ResolvedPlan(msgspec.Struct, frozen=True):
    """A plan with the schemas of its nodes, and the optimizer's decisions about them."""

    root: Node
    row_schemas: dict[Node, RowSchema]
    scans: dict[Node, Scan]  # Only for the sources whose schema is closed.
    settings: Settings | Mapping[str, object] | None = None  # Those with which the sources were opened.
    needs_result: bool = True  # False for a count, which uses no column of the root.
    needs_fields: bool = False  # Whether the field names of the root are stored, as for `materialize`.
    keeps_sources: bool = False  # Whether each source needs a stage of its own, as for a trial's `limit`.
    used_columns: Mapping[Node, Set[str]] = {}  # Those that later nodes use, for the nodes that may omit others.
    # The decisions of `skew.py`.
    rank_bounds: Mapping[Node, int] = {}  # The greatest rank of a window that later filters may keep.
    divided_windows: Mapping[Node, Sequence[WindowNode]] = {}  # With all the windows that each node computes.
    divided_counts: Set[Node] = frozenset()
    unparsed: Mapping[str, pa.DataType] = {}  # CSV columns that stay text until written, with their final types.
    ambiguous: dict[Node, AmbiguousColumns] = {}  # The CSV columns that are text, but look like something else.
    _pruned: dict[tuple[Scan, tuple[str, ...], Hashable], PrunedSource] = {}

    def is_typed(self, *nodes: Node) -> bool:
        """Return whether these nodes have closed schemas, so that their rows stay in Arrow."""
        return not any(self.row_schemas[node].is_open for node in nodes)

    def arrow_schema(self, node: Node) -> pa.Schema | None:
        """Return the schema of a node if it is closed."""
        return self.row_schemas[node].arrow if self.is_typed(node) else None

    def edges(self, node: Node) -> list[PlanEdge]:
        return edges_of(node, self.row_schemas)

    def pruned_source(self, node: Node) -> PrunedSource:
        """Return the scan of a source with a schema, for its used columns and its hints."""
        assert isinstance(node, ReadNode), node
        columns = self.columns(node)
        # The copies of a node get the same object, so that their stages are known to be equal.
        key = (self.scans[node], tuple(columns), fingerprint(node.hints))
        if key not in self._pruned:
            self._pruned[key] = self.scans[node].narrow(columns, node.hints)
        return self._pruned[key]

    def result_schema(self) -> pa.Schema | None:
        """Return the schema of the root, with the metadata of the columns that are carried to it. Raises SpecError."""
        if not any(map(self.is_typed, self.row_schemas)):
            return None
        from jobrunner.data.columns.metadata import with_metadata  # Lazy, because they import pyarrow.
        from jobrunner.dataset.plan.column_metadata import result_metadata

        metadata = result_metadata(self.root, self.row_schemas, self.scans)
        return with_metadata(self.arrow_schema(self.root), metadata) if self.is_typed(self.root) else None

    def joins_tables(self, node: Node) -> bool:
        """Return whether a join can run on Arrow: both inputs have schemas, and its keys read only named columns."""
        return self.is_typed(*node.inputs) and not any(EVERY_COLUMN in use.columns for use in node.uses)

    def strategy(self, node: JoinNode) -> JoinStrategy:
        return node.strategy or "shuffle"

    def shuffles(self, node: Node) -> bool:
        """Return whether a node needs a shuffle, given the strategy of a join."""
        if isinstance(node, JoinNode):
            return self.strategy(node) == "shuffle"
        return any(use.shuffles for use in node.uses)

    def is_broadcast(self, node: JoinNode, side: int) -> bool:
        """Return whether the left (0) or right (1) side of a join is broadcast."""
        return self.strategy(node) == ("broadcast left", "broadcast right")[side]

    def columns(self, node: Node) -> list[str]:
        """Return the columns that a node with a schema must give, in order."""
        names = self.row_schemas[node].types
        return list(filter(self.used_columns[node].__contains__, names) if node in self.used_columns else names)

    def add(self, node: _Node) -> _Node:
        """Derive the schema of a new node from those of its inputs, and return the node."""
        self.row_schemas[node] = node.schema([self.row_schemas[source] for source in node.inputs])
        return node

    def copy(self, node: Node, **changes: object) -> Node:
        """Return a changed copy of a node, which inherits the node's schema and scan."""
        copy = replace(node, **changes)
        self.row_schemas[copy] = self.row_schemas[node]
        if node in self.scans:
            self.scans[copy] = self.scans[node]
        return copy

    def with_inputs(self, node: Node, inputs: tuple[Node, ...]) -> Node:
        return node if inputs == node.inputs else self.copy(node, inputs=inputs)


@storage_errors("input")
def resolve(
    root: Node,
    settings: Settings | Mapping[str, object] | None = None,
    *,
    tolerated: type[UnreadableSourceError] | tuple[()] = EmptySourceError,
    needs_result: bool = True,
) -> ResolvedPlan:
    """Read the schemas of the sources and derive the others. Raises SpecError for a wrong name or type.

    A source that cannot be read raises UnreadableSourceError, or has no schema if that error is `tolerated`.
    """
    plan = ResolvedPlan(root, row_schemas={}, scans={}, settings=settings)
    ordered = ordered_nodes(root, is_ordered=needs_result)  # The nodes whose row order affects the result.

    def input_column(edge: PlanEdge, name: str) -> str | None:
        # Skipping files changes the sizes of a join's sides, on which the order of its result depends.
        if edge.use.is_join_side and (edge.position > 0 or edge.node in ordered):
            return None

        # No types are known yet, so the column must be one that is never converted.
        origin = edge.filter_origin(name)
        return origin.column if origin and origin.derivation is Derivation.SAME_ROW else None

    referenced_names = _named_columns(root, needs_result=needs_result)
    hints = source_hints(root, input_column)
    for node in reads_of(root):
        if EVERY_COLUMN in referenced_names[node] and not getattr(node.source.format, "columns", ()):
            # Whole rows are used, so the schema must include the columns of all files.
            del hints[node]
    reads_to_list = [node for node in reads_of(root) if node.incremental is None and is_file_scan(node.source)]
    listings = {node: begin_listing(node.source, settings) for node in reads_to_list}
    try:
        _add_schemas(plan, settings, tolerated, listings, hints)
        if not _has_unopened_files(plan) or not _needs_unopened_files(plan, referenced_names):
            return plan
    except SpecError:
        if not _has_unopened_files(plan):
            raise
    # A column may exist only in files that the hints ruled out, and whose footers were therefore not read.
    plan = ResolvedPlan(root, row_schemas={}, scans={}, settings=settings)
    _add_schemas(plan, settings, tolerated, listings, hints={})
    return plan


def schemas_without_new_rows(root: Node, settings: Settings | None) -> Schemas:
    """Return the schemas that tell the sides of joins apart, as far as they do not depend on any incremental source."""
    incremental = {node for node in reads_of(root) if node.incremental}
    reached = downstream(root, incremental.__contains__)
    schemas = {}
    for join in reached.intersection(joins_of(root)):
        # The right side of a semi or an anti join gives no columns, so there is nothing to tell apart.
        for side in set(join.inputs) - reached if join.row_count.may_multiply else ():
            # The error is reported when the whole plan is resolved.
            with suppress(SpecError):
                schemas[side] = resolve(side, settings).row_schemas[side]
    return schemas


def _has_unopened_files(plan: ResolvedPlan) -> bool:
    return any(scan.unopened_files for scan in plan.scans.values())


def _needs_unopened_files(plan: ResolvedPlan, referenced_names: Mapping[Node, Set[str]]) -> bool:
    """Return whether unopened files could change a column's type, or have a column that a schemaless node uses."""
    for node, scan in plan.scans.items():
        names = referenced_names[node]
        types = (field.type for field in scan.schema if EVERY_COLUMN in names or field.name in names)
        if scan.unopened_files and any(arrow_types.contains_type(data_type, _is_null_or_struct) for data_type in types):
            return True
    inputs_of_untyped = (source for node in plan.row_schemas if not plan.is_typed(node) for source in node.inputs)
    return any(EVERY_COLUMN not in referenced_names[source] and plan.is_typed(source) for source in inputs_of_untyped)


def _is_null_or_struct(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_null(data_type) or pa.types.is_struct(data_type))


def _named_columns(root: Node, *, needs_result: bool) -> dict[Node, set[str]]:
    """Return the columns of each node that later nodes use. A node with several consumers gets EVERY_COLUMN."""
    consumer_counts = count_consumers(topological(root))

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        # Renaming with a suffix depends on all columns of both sides.
        has_suffix = edge.use.is_join_side and any(side.lineage.suffix for side in edges_of(edge.node))
        keeps_all = EVERY_COLUMN in names and edge.lineage.others is not None
        if keeps_all or has_suffix or consumer_counts[edge.source] > 1 or edge.use.role is InputRole.CHECKED:
            return {EVERY_COLUMN}

        return edge.lineage.copied_from(names).union(edge.use.columns, edge.named_columns)

    return trace_back(root, {EVERY_COLUMN} if needs_result else set(), step)


def _add_schemas(
    plan: ResolvedPlan,
    settings: Settings | Mapping[str, object] | None,
    tolerated: type[UnreadableSourceError] | tuple[()],
    listings: Mapping[ReadNode, BackgroundCall[Listing]],
    hints: Mapping[Node, list[Expression]],
) -> None:
    ambiguous = plan.ambiguous
    has_csv = any(isinstance(node.source.format, CsvOptions) for node in reads_of(plan.root))
    texts = columns_read_as_text(plan.root) if has_csv else {}
    for node in topological(plan.root):
        scan = None
        if isinstance(node, ReadNode):
            with suppress(*([tolerated] if tolerated else [])):
                scan = open_scan(
                    node.source,
                    settings,
                    incremental=node.incremental,
                    expected=replace(node.expected or ExpectedColumns(), texts=frozenset(texts.get(node, ()))),
                    hints=hints.get(node, ()),
                    pending_listing=listings.get(node),
                )
        if scan is not None:
            plan.scans[node] = scan

        inputs = [ambiguous[source] for source in node.inputs]
        ambiguous[node] = scan.ambiguous if scan else {}
        try:
            plan.row_schemas[node] = _checked_schema(plan, node)
            if any(inputs):
                check_use_of(node, inputs)
                ambiguous[node] = passed_on(node, plan.edges(node), inputs)
        except SpecError as error:
            message = f"{node.call.method} at {node.call.place}: {error.message}{explain(node, inputs)}"
            raise SpecError(message) from None


def _checked_schema(plan: ResolvedPlan, node: Node) -> RowSchema:
    inputs = [plan.row_schemas[source] for source in node.inputs]
    for use, schema in zip(node.uses, inputs, strict=True):
        if schema.types or not schema.is_open:
            from jobrunner.dataset.plan.type_rules import check_use  # Lazy, because it imports pyarrow.

            check_use(use, schema)

    schema = RowSchema.closed(plan.scans[node].schema) if node in plan.scans else node.schema(inputs)

    # The columns that pass from an input have been checked there.
    lineages = node.lineage(inputs)
    has_others = any(lineage.others for lineage in lineages)
    for name in [name for lineage in lineages for name in lineage.named] if has_others else schema.types:
        if name.startswith(HIDDEN_PREFIX) and not schema.is_open:
            raise SpecError(
                f"the column {name!r} starts with {HIDDEN_PREFIX!r}, which is reserved; leave it out with columns=, "
                "or name it differently"
            )
    return schema
