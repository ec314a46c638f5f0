"""The schema of each node of a plan, where it can be known without running anything."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types, pa, value_texts
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.listing import Listing
from jobrunner.data.storage.traffic import BackgroundCall
from jobrunner.dataset.expressions.tree import Call, Expression
from jobrunner.dataset.plan import (
    HIDDEN_PREFIX,
    AggregateNode,
    JoinNode,
    JoinStrategy,
    Node,
    ProjectNode,
    ReadNode,
    named_fields,
    ordered_nodes,
    reads_of,
    topological,
)
from jobrunner.dataset.planning.hints import pushdown_column, source_hints
from jobrunner.dataset.scans.factory import begin_listing, is_file_scan, open_scan
from jobrunner.dataset.scans.interface import EmptySourceError, PrunedSource, Scan, UnreadableSourceError
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


class ResolvedPlan(msgspec.Struct, frozen=True):
    """A plan with the schemas of its nodes, and the optimizer's decisions about them."""

    root: Node
    schemas: dict[Node, pa.Schema]  # Only for the nodes that have a schema.
    scans: dict[Node, Scan]  # Only for the sources that have a schema.
    # For nodes without a schema, the types that Python values lose but comparisons need: float32, ordered categoricals.
    retained: dict[Node, pa.Schema] = {}
    needs_result: bool = True  # False for a count, which uses no column of the root.
    used: Mapping[Node, frozenset[str]] = {}  # The columns that later nodes use, for the nodes that may omit others.
    strategies: Mapping[Node, JoinStrategy] = {}  # For the joins whose node does not fix a strategy.
    unparsed: Mapping[str, pa.DataType] = {}  # CSV columns that stay text until written, with their final types.
    _pruned: dict[Node, PrunedSource] = {}

    def pruned_source(self, node: ReadNode) -> PrunedSource:
        """Return the pruned scan of a source with a schema. It is cached, so the node's `columns` must be final."""
        if node not in self._pruned:
            self._pruned[node] = self.scans[node].narrow(self.columns(node), node.hints)
        return self._pruned[node]

    def result_schema(self) -> pa.Schema | None:
        """Return the schema of the root, with the metadata of the columns that are carried to it. Raises SpecError."""
        if not self.schemas:
            return None
        from jobrunner.data.columns.metadata import with_metadata  # Lazy, because they import pyarrow.
        from jobrunner.dataset.planning.column_metadata import result_metadata

        metadata = result_metadata(self.root, self.schemas, self.scans)
        return with_metadata(self.schemas[self.root], metadata) if self.root in self.schemas else None

    def joins_tables(self, node: JoinNode) -> bool:
        """Return whether a join can run on Arrow: both inputs have schemas, and its keys read only named columns."""
        return node.reads is not None and self.input_schemas(node) is not None

    def strategy(self, node: JoinNode) -> JoinStrategy:
        return node.strategy or self.strategies.get(node, "shuffle")

    def is_broadcast(self, node: JoinNode, side: int) -> bool:
        """Return whether the left (0) or right (1) side of a join is broadcast."""
        return self.strategy(node) == ("broadcast left", "broadcast right")[side]

    def columns(self, node: Node) -> list[str]:
        """Return the columns that a node with a schema must give, in order."""
        used = self.used.get(node)
        return [name for name in self.schemas[node].names if used is None or name in used]

    def copy(self, node: Node, **changes: object) -> Node:
        """Return a changed copy of a node, which inherits the node's schema and scan."""
        copy = replace(node, **changes)
        if node in self.schemas:
            self.schemas[copy] = self.schemas[node]
        if node in self.retained:
            self.retained[copy] = self.retained[node]
        if node in self.scans:
            self.scans[copy] = self.scans[node]
        return copy

    def input_schemas(self, node: Node) -> list[pa.Schema] | None:
        """Return the schemas of a node's inputs, or None unless all have one."""
        if all(source in self.schemas for source in node.inputs):
            return [self.schemas[source] for source in node.inputs]
        return None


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
    plan = ResolvedPlan(root, schemas={}, scans={})
    ordered = ordered_nodes(root, is_ordered=needs_result)  # The nodes whose row order affects the result.

    def input_column(node: Node, position: int, name: str) -> str | None:
        # A filter after a join may skip files of the left side, unless it is a full outer join or row order matters:
        # skipping files changes the sizes of the sides, on which the order of the join's result depends.
        if isinstance(node, JoinNode) and position == 0 and node.spec.how != "outer" and node not in ordered:
            return name
        return pushdown_column(node, name)  # The input column to which a filter on `name` can move, or None.

    referenced_names = _named_columns(root, needs_result=needs_result)
    hints = source_hints(root, input_column)
    for node in reads_of(root):
        if referenced_names[node] is None and not getattr(node.source.format, "columns", ()):
            del hints[node]  # Whole rows are used, so the schema must include the columns of all files.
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
    plan = ResolvedPlan(root, schemas={}, scans={})
    _add_schemas(plan, settings, tolerated, listings, hints={})
    return plan


def _has_unopened_files(plan: ResolvedPlan) -> bool:
    return any(scan.unopened_files for scan in plan.scans.values())


def _needs_unopened_files(plan: ResolvedPlan, referenced_names: Mapping[Node, frozenset[str] | None]) -> bool:
    """Return whether unopened files could change a column's type, or have a column that a schemaless node uses."""
    for node, scan in plan.scans.items():
        names = referenced_names[node]
        types = (field.type for field in scan.schema if names is None or field.name in names)
        if scan.unopened_files and any(arrow_types.contains_type(data_type, _is_null_or_struct) for data_type in types):
            return True
    inputs_of_untyped = (source for node in referenced_names if node not in plan.schemas for source in node.inputs)
    return any(referenced_names[source] is not None and source in plan.schemas for source in inputs_of_untyped)


def _is_null_or_struct(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_null(data_type) or pa.types.is_struct(data_type))


def _named_columns(root: Node, *, needs_result: bool) -> dict[Node, frozenset[str] | None]:
    """Map each node to the columns that later nodes use, or to None if they use all or it has several consumers."""
    names_by_node = {root: None if needs_result else frozenset[str]()}
    for node in reversed(topological(root)):
        later_names = names_by_node[node]
        if isinstance(node, AggregateNode) or (isinstance(node, ProjectNode) and not node.projection.keeps_others):
            later_names = frozenset()
        has_suffix = isinstance(node, JoinNode) and node.spec.suffix  # Renaming depends on all columns of both sides.
        for source in node.inputs:
            if later_names is None or node.reads is None or has_suffix or source in names_by_node:
                names_by_node[source] = None
            else:
                names_by_node[source] = later_names.union(named_fields(node))
    return names_by_node


def _add_schemas(
    plan: ResolvedPlan,
    settings: Settings | Mapping[str, object] | None,
    tolerated: type[UnreadableSourceError] | tuple[()],
    listings: Mapping[ReadNode, BackgroundCall[Listing]],
    hints: Mapping[Node, list[Expression]],
) -> None:
    for node in topological(plan.root):
        schema = None
        if isinstance(node, ReadNode):
            try:
                scan = open_scan(
                    node.source,
                    settings,
                    incremental=node.incremental,
                    expected=node.expected,
                    hints=hints.get(node, ()),
                    pending_listing=listings.get(node),
                )
            except tolerated:
                continue
            if scan is not None:
                plan.scans[node] = scan
                schema = scan.schema
        elif any(source in plan.schemas for source in node.inputs) or getattr(node, "schema", None) is not None:
            schema = _derived_schema(node, [plan.schemas.get(source) for source in node.inputs])
        if schema is not None:
            _check_names(node, schema)
            plan.schemas[node] = schema
        elif retained := _retained_schema(plan, node):
            plan.retained[node] = retained


def _check_names(node: Node, schema: pa.Schema) -> None:
    for name in schema.names:
        if name.startswith(HIDDEN_PREFIX):
            raise SpecError(
                f"{node.call.method} at {node.call.place}: the column {name!r} starts with {HIDDEN_PREFIX!r}, which is "
                "reserved; leave it out with columns=, or name it differently"
            )


def _derived_schema(node: Node, inputs: list[pa.Schema | None]) -> pa.Schema | None:
    from jobrunner.dataset.planning.type_rules import schema_of  # Lazy, because it imports pyarrow.

    with _errors_with_call_site(node):
        return schema_of(node, inputs)


def _retained_schema(plan: ResolvedPlan, node: Node) -> pa.Schema | None:
    if isinstance(node, ReadNode):
        declared = node.source.format.types if type(node.source.format) is JsonLines else {}
        names = [name for name, type_name in declared.items() if value_texts.named_type(type_name) == pa.float32()]
        return pa.schema(dict.fromkeys(names, pa.float32())) if names else None
    inputs = [plan.schemas.get(source) or plan.retained.get(source) for source in node.inputs]
    has_cast = any(
        isinstance(expression, Call) and str(expression.options.get("type")) == "float"  # Arrow's float32.
        for expression in node.expressions
    )
    if not (any(inputs) or has_cast):
        return None
    from jobrunner.dataset.planning.type_rules import retained_types

    with _errors_with_call_site(node):
        return retained_types(node, [schema or pa.schema([]) for schema in inputs])


@contextmanager
def _errors_with_call_site(node: Node) -> Iterator[None]:
    try:
        yield
    except SpecError as error:
        raise SpecError(f"{node.call.method} at {node.call.place}: {error.message}") from None
