"""The schema of each node of a plan, where it can be known without running anything."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.listing import Listing
from jobrunner.data.storage.traffic import BackgroundCall
from jobrunner.dataset.expressions.tree import Call
from jobrunner.dataset.plan import (
    HIDDEN,
    JoinNode,
    JoinStrategy,
    Node,
    ReadNode,
    reads_of,
    topological,
)
from jobrunner.dataset.planning.demands import find_demands
from jobrunner.dataset.scans.factory import begin_listing, is_file_scan, open_scan
from jobrunner.dataset.scans.interface import Demand, EmptySourceError, PrunedSource, Scan, UnreadableSourceError
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


class ResolvedPlan(msgspec.Struct, frozen=True):
    """A plan with what is known about its nodes."""

    root: Node
    schemas: dict[Node, pa.Schema]  # Only for the nodes that have a schema.
    scans: dict[Node, Scan]  # Only for the sources that have a schema.
    retained: dict[Node, pa.Schema] = {}  # The `retained_types` of nodes without a schema.
    needs_result: bool = True  # False for a count, which uses no column of the root.
    used: Mapping[Node, frozenset[str]] = {}  # The columns that later nodes use, for the nodes that may omit others.
    strategies: Mapping[Node, JoinStrategy] = {}  # For the joins whose node does not fix a strategy.
    unparsed: Mapping[str, pa.DataType] = {}  # The root's columns of text that its table parses, with their types.
    _pruned: dict[Node, PrunedSource] = {}

    def pruned_source(self, node: ReadNode) -> PrunedSource:
        """Return the input that gives the `columns` of a source with a schema, which must be final."""
        if node not in self._pruned:
            self._pruned[node] = self.scans[node].narrow(self.columns(node), node.hints)
        return self._pruned[node]

    def result_schema(self) -> pa.Schema | None:
        """Return the schema of the root, with the metadata of the columns that are carried to it. Raises SpecError."""
        if not self.schemas:
            return None
        from jobrunner.data.columns.metadata import with_metadata  # Lazy, because they import pyarrow.
        from jobrunner.dataset.planning.lineage import result_metadata

        metadata = result_metadata(self.root, self.schemas, self.scans)
        return with_metadata(self.schemas[self.root], metadata) if self.root in self.schemas else None

    def joins_tables(self, node: JoinNode) -> bool:
        """Return whether a join can run on Arrow."""
        return node.reads is not None and self.input_schemas(node) is not None

    def strategy(self, node: JoinNode) -> JoinStrategy:
        return node.strategy or self.strategies.get(node, "shuffle")

    def columns(self, node: Node) -> list[str]:
        """Return the columns that a node with a schema must give, in order."""
        used = self.used.get(node)
        return [name for name in self.schemas[node].names if used is None or name in used]

    def copy(self, node: Node, **changes: object) -> Node:
        """Return a changed node with the same records, and add it to what the plan knows."""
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

    A source that cannot be read raises UnreadableSourceError. If that error is `tolerated`, the source has no schema
    instead.
    """
    plan = ResolvedPlan(root, schemas={}, scans={})
    demands = find_demands(root, needs_result=needs_result)
    listed = [node for node in reads_of(root) if node.incremental is None and is_file_scan(node.source)]
    listings = {node: begin_listing(node.source, settings) for node in listed}
    try:
        _add_schemas(plan, settings, tolerated, listings, demands)
        if not _is_partial(plan) or _has_checked_names(plan, demands):
            return plan
    except SpecError:
        if not _is_partial(plan):
            raise
    # A column may exist only in the partitions that were not opened.
    plan = ResolvedPlan(root, schemas={}, scans={})
    _add_schemas(plan, settings, tolerated, listings, demands={})
    return plan


def _is_partial(plan: ResolvedPlan) -> bool:
    return any(scan.unopened_files for scan in plan.scans.values())


def _has_checked_names(plan: ResolvedPlan, demands: Mapping[Node, Demand]) -> bool:
    """Return False if a column that is missing from a schema would be noticed only by a node without a schema."""
    return not any(
        demands[source].columns is not None and source in plan.schemas and node not in plan.schemas
        for node in demands
        for source in node.inputs
    )


def _add_schemas(
    plan: ResolvedPlan,
    settings: Settings | Mapping[str, object] | None,
    tolerated: type[UnreadableSourceError] | tuple[()],
    listings: Mapping[ReadNode, BackgroundCall[Listing]],
    demands: Mapping[Node, Demand],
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
                    demand=demands.get(node),
                    listed=listings.get(node),
                )
            except tolerated:
                continue
            if scan is not None:
                plan.scans[node] = scan
                schema = scan.schema
        elif any(source in plan.schemas for source in node.inputs) or getattr(node, "schema", None) is not None:
            schema = _derived(node, [plan.schemas.get(source) for source in node.inputs])
        if schema is not None:
            _check_names(node, schema)
            plan.schemas[node] = schema
        elif retained := _retained(plan, node):
            plan.retained[node] = retained


def _check_names(node: Node, schema: pa.Schema) -> None:
    for name in schema.names:
        if name.startswith(HIDDEN):
            raise SpecError(
                f"{node.call.method} at {node.call.place}: the column {name!r} starts with {HIDDEN!r}, which is "
                "reserved; leave it out with columns=, or name it differently"
            )


def _derived(node: Node, inputs: list[pa.Schema | None]) -> pa.Schema | None:
    from jobrunner.dataset.planning.type_rules import schema_of  # Lazy, because it imports pyarrow.

    with _naming_call(node):
        return schema_of(node, inputs)


def _retained(plan: ResolvedPlan, node: Node) -> pa.Schema | None:
    if isinstance(node, ReadNode):
        declared = node.source.format.types if type(node.source.format) is JsonLines else {}
        names = [name for name, kind in declared.items() if value_texts.named_type(kind) == pa.float32()]
        return pa.schema(dict.fromkeys(names, pa.float32())) if names else None
    inputs = [plan.schemas.get(source) or plan.retained.get(source) for source in node.inputs]
    has_cast = any(
        isinstance(expression, Call) and str(expression.options.get("type")) == "float"
        for expression in node.expressions
    )
    if not (any(inputs) or has_cast):
        return None
    from jobrunner.dataset.planning.type_rules import retained_types

    with _naming_call(node):
        return retained_types(node, [schema or pa.schema([]) for schema in inputs])


@contextmanager
def _naming_call(node: Node) -> Iterator[None]:
    try:
        yield
    except SpecError as error:
        raise SpecError(f"{node.call.method} at {node.call.place}: {error.message}") from None
