"""The metadata of a result's columns, such as class labels. Metadata is kept unless the values change."""

import logging
from collections.abc import Mapping

import pyarrow as pa

from jobrunner.data.columns.metadata import ColumnMetadata, common_metadata, has_semantic_metadata, metadata_of
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.scans.interface import Scan
from jobrunner.engine.functions.reducers import First, Max, Min

_Schemas = Mapping[nodes.Node, pa.Schema]
_Columns = Mapping[str, ColumnMetadata]


def result_metadata(root: nodes.Node, schemas: _Schemas, scans: Mapping[nodes.Node, Scan]) -> _Columns:
    """Return the metadata of each output column. Raises SpecError if a union or join mixes conflicting metadata."""
    by_node: dict[nodes.Node, _Columns] = {}
    for node in nodes.topological(nodes.output_of(root)):
        inputs = [by_node.get(source, {}) for source in node.inputs]
        if node in scans:
            by_node[node] = scans[node].metadata
        elif (declared_schema := getattr(node, "schema", None)) is not None:
            by_node[node] = metadata_of(declared_schema)
        elif node in schemas:
            by_node[node] = _derived_metadata(schemas, node, inputs)
        elif len(inputs) > 1 and (lost_names := [name for side in inputs for name in side if side[name]]):
            message = "%s: the columns %s lose their metadata, because the other side has no schema; declare one"
            logging.getLogger(__name__).warning(message, node.call, lost_names)
        elif node.functions and (
            lost_names := [name for side in inputs for name in side if has_semantic_metadata(side[name])]
        ):
            message = (
                "%s: the columns %s lose their metadata (class labels, shapes or coordinate systems) in this function; "
                "to keep them, pass schema=, such as schema=dataset.schema"
            )
            logging.getLogger(__name__).warning(message, node.call, lost_names)
    return by_node.get(nodes.output_of(root), {})


def _derived_metadata(schemas: _Schemas, node: nodes.Node, inputs: list[_Columns]) -> _Columns:
    labels = ("the left", f"the right side of {node.call}")

    def common(name: str) -> ColumnMetadata:
        sides = zip(labels, inputs, strict=True)
        return common_metadata(name, [(side, columns[name]) for side, columns in sides if name in columns])

    if isinstance(node, nodes.JoinNode):  # Reject join keys with conflicting metadata, such as different class labels.
        for pair in zip(node.spec.left.fields, node.spec.right.fields, strict=False):
            keys = [columns.get(str(field), {}) for columns, field in zip(inputs, pair, strict=True)]
            if all(keys):
                common_metadata(str(pair[0]), list(zip(labels, keys, strict=True)))
    names = schemas[node].names
    sources: dict[str, object] = {name: name for name in names}
    match node:
        case nodes.UnionNode():
            return {name: common(name) for name in names}
        case nodes.JoinNode(spec=spec) if not spec.is_semi_or_anti:
            right_names = spec.right_names(*(schemas[source] for source in node.inputs))
            merged = [
                name for name in spec.shared_keys if spec.how == "outer" or all(side.get(name) for side in inputs)
            ]
            right = {new: inputs[1].get(old, {}) for new, old in right_names.items()}
            return {**inputs[0], **right, **{name: common(name) for name in merged}}
        case nodes.ProjectNode(projection=projection):
            sources = {name: projection.copied_column(name) for name in names if name not in projection.unnested}
        case nodes.ExplodeNode():
            sources[node.name] = None
        case nodes.AggregateNode():
            sources = dict(zip(node.key.names, node.key.fields, strict=True))
            for name, reducer in node.reducers.items():
                sources[name] = nodes.parse_field(reducer.field) if isinstance(reducer, First | Min | Max) else None
    return {name: inputs[0].get(source, {}) if isinstance(source, str) else {} for name, source in sources.items()}
