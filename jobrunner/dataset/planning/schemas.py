"""The schema of each node of a plan, where it can be known without running anything."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.dataset.plan import HIDDEN, Node, Read, topological
from jobrunner.dataset.scans.factory import Scan, open_scan
from jobrunner.dataset.scans.interface import EmptySourceError, UnreadableSourceError
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    import pyarrow as pa


class ResolvedPlan(msgspec.Struct, frozen=True):
    """A plan with what is known about its nodes."""

    root: Node
    schemas: dict[Node, pa.Schema]  # Of the nodes that have one.
    scans: dict[Node, Scan]  # Of the sources that have one.
    unread: list[Node] = []  # The sources that may have one when they can be read.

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
    opens_sources: bool = True,
    tolerated: type[UnreadableSourceError] | tuple[()] = EmptySourceError,
) -> ResolvedPlan:
    """Read the schemas of the sources and derive the others. Raises SpecError for a wrong name or type.

    A source that cannot be read raises UnreadableSourceError. If that error is `tolerated`, the source has no schema
    instead.
    """
    plan = ResolvedPlan(root, schemas={}, scans={})
    for node in topological(root):
        schema = None
        if isinstance(node, Read) and opens_sources:
            try:
                scan = open_scan(node.source, settings, incremental=node.incremental)
            except tolerated:
                plan.unread.append(node)
                continue
            if scan is not None:
                plan.scans[node] = scan
                schema = scan.schema
        elif any(source in plan.schemas for source in node.inputs) or node.schema is not None:
            schema = _derived(node, [plan.schemas.get(source) for source in node.inputs])
        if schema is not None:
            _check_names(node, schema)
            plan.schemas[node] = schema
    return plan


def _check_names(node: Node, schema: pa.Schema) -> None:
    for name in schema.names:
        if name.startswith(HIDDEN):
            raise SpecError(
                f"{node.call.method} at {node.call.place}: found the column {name!r}, allowed: names that do not start "
                f"with {HIDDEN!r}, which is reserved; leave it out with columns=, or name it differently"
            )


def _derived(node: Node, inputs: list[pa.Schema | None]) -> pa.Schema | None:
    from jobrunner.dataset.planning.type_rules import schema_of  # Lazy, because it imports pyarrow.

    try:
        return schema_of(node, inputs)
    except SpecError as error:
        raise SpecError(f"{node.call.method} at {node.call.place}: {error.message}") from None
