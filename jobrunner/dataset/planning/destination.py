"""The types of a table as a guide for the CSV files that are loaded into it.

A sample of one night may be empty in a column of numbers, or have only digits in a column of text. So a column takes
the table's type if its sample fits. That is only done where no operation can tell the difference.
"""

from __future__ import annotations

import dataclasses

from msgspec.structs import replace

from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, open_table
from jobrunner.data.formats.lakehouse.table import table_errors
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.plan import (
    AggregateNode,
    DistinctNode,
    JoinNode,
    Node,
    Projection,
    ProjectNode,
    ReadNode,
    reads_of,
    topological,
    with_reads,
)

# For the columns of a node, the column of the output that each is carried to, or None if an operation reads it.
Targets = dict[str, str | None]


def with_destination_types(root: Node, url: str, table: OutputFormat) -> Node:
    """Return a plan whose CSV sources prefer the types of the table that it is written to. Raises SpecError."""
    has_csv = any(type(node.source.format) is Csv for node in reads_of(root))
    if not has_csv or not isinstance(table, LakehouseFormat) or table.schema_mode == "overwrite":
        return root
    address = table.address(url)
    with table_errors("write to", address):
        snapshot = open_table(address).load()
        fields = []
        if snapshot is not None:
            fields = list(snapshot.layout("append").schema)
    if table.delete_if is not None:  # It is empty on a night without deletions.
        fields = [field for field in fields if field.name != table.delete_if]
        fields.append(pa.field(table.delete_if, pa.bool_()))
    by_name = {field.name: field for field in fields}
    targets = carried_columns(root, list(by_name))

    def typed(node: ReadNode) -> ReadNode:
        csv = node.source.format
        preferred = [by_name[target].with_name(name) for name, target in targets[node].items() if target is not None]
        if type(csv) is not Csv or not csv.infer_types or not preferred:
            return node
        return replace(node, source=dataclasses.replace(node.source, format=csv.preferring(preferred)))

    return with_reads(root, typed)


def carried_columns(root: Node, names: list[str]) -> dict[Node, Targets]:
    """Trace the columns `names` of the output back to each node. It needs no schema, so some may not exist."""
    targets: dict[Node, Targets] = {root: {name: name for name in names}}
    read_whole = set[Node]()  # The nodes whose records reach a function.
    for node in reversed(topological(root)):
        if node in read_whole:
            targets[node] = {}
        if node in read_whole or (node.reads is None and (node.functions or not isinstance(node, DistinctNode))):
            read_whole.update(node.inputs)
        for position, source in enumerate(node.inputs):
            known = targets.setdefault(source, {})
            for name, target in _input_targets(node, position, targets[node]):
                if known.setdefault(name, target) != target:
                    known[name] = None
    return targets


def _input_targets(node: Node, position: int, targets: Targets) -> list[tuple[str, str | None]]:
    carried = list(targets.items())
    reads = node.reads
    match node:
        case AggregateNode():
            carried = []
        case DistinctNode():  # The destination decides which of its values are equal.
            reads = tuple(name for expression in node.expressions for name in expression.columns)
        case ProjectNode(projection=projection):
            sources = [(_copied_column(projection, name), target) for name, target in carried]
            carried = [(source, target) for source, target in sources if source is not None]
        case JoinNode(spec=spec):
            reads = node.keys[position].columns
            if position and spec.filters:
                carried = []
            elif position and spec.suffix:
                renamed = {name.removesuffix(spec.suffix): one for name, one in carried if name.endswith(spec.suffix)}
                carried = list((targets | renamed).items())
    return [*carried, *dict.fromkeys(reads or ()).items()]


def _copied_column(projection: Projection, name: str) -> str | None:
    """Return the input column of which a projection's column is a copy."""
    expression = projection.computed.get(name)
    if isinstance(expression, Column):
        return expression.name
    for old, new in projection.renamed.items():
        if new == name:
            return old
    if not projection.keeps_others or name in (*projection.computed, *projection.dropped, *projection.renamed):
        return None
    return name
