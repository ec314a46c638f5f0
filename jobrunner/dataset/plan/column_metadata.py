"""Determines which Arrow field metadata, such as class labels, the columns of a result inherit from the input.

A column keeps its metadata unless a step changes its values.
"""

import logging
from collections.abc import Iterator, Mapping

import pyarrow as pa

from jobrunner.data.columns.metadata import ColumnMetadata, common_metadata, has_semantic_metadata, metadata_of
from jobrunner.dataset.plan.graph import Node, PlanEdge, Schemas, edges_of, topological
from jobrunner.dataset.plan.lineage import COPYING, Derivation
from jobrunner.dataset.plan.nodes import output_of
from jobrunner.dataset.scans.interface import Scan

_Columns = Mapping[str, ColumnMetadata]

_KEEPING_VALUES = COPYING | {Derivation.CHOSEN}

logger = logging.getLogger(__name__)


def result_metadata(root: Node, schemas: Schemas, scans: Mapping[Node, Scan]) -> _Columns:
    """Return the metadata of the output's columns. Raises SpecError if a union or join mixes conflicting metadata."""
    by_node: dict[Node, _Columns] = {}  # Only the columns that have metadata.
    for node in topological(output_of(root)):
        edges = edges_of(node, schemas)
        inputs = [by_node[source] for source in node.inputs]
        columns: _Columns = {}
        if node in scans:
            columns = scans[node].metadata
        elif schemas[node].is_open:
            _warn_of_loss(node, inputs)
        elif any(edge.lineage.is_opaque for edge in edges):
            columns = metadata_of(schemas[node].declared or schemas[node].arrow)
        else:
            columns = _derived_metadata(edges, inputs, schemas)
        by_node[node] = {name: metadata for name, metadata in columns.items() if metadata}
    return by_node[output_of(root)]


def _warn_of_loss(node: Node, inputs: list[_Columns]) -> None:
    if len(inputs) > 1 and any(inputs):
        message = "%s: the columns %s lose their metadata, because the other side has no schema; declare one"
        logger.warning(message, node.call, [name for side in inputs for name in side])
    elif node.functions and (names := [name for side in inputs for name in side if has_semantic_metadata(side[name])]):
        message = (
            "%s: the columns %s lose their metadata (class labels, shapes or coordinate systems) in this function; "
            "to keep them, pass schema=, such as schema=dataset.schema"
        )
        logger.warning(message, node.call, names)


def _derived_metadata(edges: list[PlanEdge], inputs: list[_Columns], schemas: Schemas) -> _Columns:
    labels = ("the left", f"the right side of {edges[0].node.call}")

    # Keys that are matched must mean the same, as class labels may not.
    for fields in zip(*(edge.use.key.fields for edge in edges), strict=False):
        keys = [columns.get(str(field), {}) for columns, field in zip(inputs, fields, strict=True)]
        if all(keys):
            common_metadata(str(fields[0]), list(zip(labels, keys, strict=False)))

    def sides_of(name: str) -> Iterator[tuple[str, ColumnMetadata]]:
        for label, edge, columns in zip(labels, edges, inputs, strict=False):
            for source in edge.lineage.copied_from({name}, _KEEPING_VALUES):
                if schemas[edge.source].types.get(source, pa.null()) != pa.null():
                    yield label, columns.get(source, {})

    names = {name for edge in edges for name in edge.lineage.copies_of(inputs[edge.position], _KEEPING_VALUES)}
    return {name: common_metadata(name, list(sides_of(name))) for name in sorted(names)}
