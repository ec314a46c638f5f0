"""The operations that are allowed on incremental sources, and the conditions that select their new files.

An incremental job must read exactly the files that it marks as loaded. So files that filters rule out are dropped
before the plan is compiled, by rules that depend neither on the optimizer nor on the columns of those files.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from jobrunner.data.storage.urls import canonical_url
from jobrunner.dataset.expressions.tree import Column, Expression
from jobrunner.dataset.plan import (
    JoinNode,
    KeyedNode,
    LimitNode,
    MapNode,
    Node,
    ProjectNode,
    ReadNode,
    SampleNode,
    ShuffleNode,
    UnionNode,
    output_of,
    topological,
)
from jobrunner.dataset.planning.hints import UNKNOWN_COLUMN, pushdown_column, trace_filters, without_functions
from jobrunner.dataset.planning.schemas import resolve
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


def refuse_limits(root: Node) -> None:
    """Raise SpecError if a limit could stop in the middle of new files, because the rest would never be loaded."""
    streaming_nodes = set[Node]()  # The nodes that get the records of new files while those are being read.
    for node in topological(root):
        is_incremental = isinstance(node, ReadNode) and node.incremental is not None
        if isinstance(node, KeyedNode) or (not is_incremental and streaming_nodes.isdisjoint(node.inputs)):
            continue  # A KeyedNode groups records by key, so its input is read in full.
        streaming_nodes.add(node)
        if isinstance(node, LimitNode):
            raise SpecError(
                f"an incremental source cannot be combined with limit({node.count}), which would record files that "
                "are not read in full; to try the job, use show() or take()"
            )


def refuse_joins(root: Node) -> None:
    """Raise SpecError for a join whose result would depend on how the new rows are divided among runs."""
    urls: dict[Node, set[str]] = {}  # The URLs of the incremental sources that each node depends on.
    new_row_nodes = set[Node]()  # The nodes whose rows all derive from new rows.
    output_nodes = set(topological(output_of(root)))
    for node in topological(root):
        input_urls = [urls[source] for source in node.inputs]
        urls[node] = set().union(*input_urls)
        if isinstance(node, ReadNode) and node.incremental:
            table_ids = [table.table_id for table in node.incremental.tables]
            urls[node].update(table_ids or map(canonical_url, parse_urls("input", node.source.urls)))
        if isinstance(node, JoinNode) and all(input_urls) and input_urls[0] != input_urls[1]:
            raise SpecError(
                f"join at {node.call.place}: its two sides have different incremental sources, so rows that arrive "
                "in different runs would never meet; load the side that arrives earlier into a table first, as in "
                'orders.write_delta("lake/orders", mode="append"), and join the other with jr.read_delta("lake/orders")'
            )
        preserved_inputs = node.inputs  # The inputs whose rows are kept even without a match.
        if isinstance(node, JoinNode):
            preserved_count = {"left": 1, "anti": 1, "outer": 2}.get(node.spec.how, 0)
            preserved_inputs = node.inputs[:preserved_count]
            with_opposite_urls = zip(preserved_inputs, input_urls[::-1], strict=False)
            misses_rows = any(side not in new_row_nodes and opposite_urls for side, opposite_urls in with_opposite_urls)
            if misses_rows and node in output_nodes:
                raise SpecError(
                    f"join at {node.call.place}: how={node.spec.how!r} would treat the rows that earlier runs read "
                    'from its incremental side as missing; read that side in full, or use how="inner"'
                )
        if urls[node] and new_row_nodes.issuperset(preserved_inputs):
            new_row_nodes.add(node)


def row_conditions(root: Node, settings: Settings) -> Mapping[Node, Expression]:
    """Return for each node a condition that a row must meet to affect the output through any consumer."""
    return trace_filters(root, partial(_origin, settings))


def _origin(settings: Settings, node: Node, position: int, name: str) -> Expression:
    """Express a node's column in terms of one input, or return UNKNOWN_COLUMN if a filter cannot be pushed there."""
    source = pushdown_column(node, name)
    match node:
        case ProjectNode(projection=projection) if name in projection.computed:
            return without_functions(projection.computed[name])
        case SampleNode() | ShuffleNode() | UnionNode() | MapNode(method="filter"):
            source = name
        case JoinNode():
            source = _joined_column(node, position, settings, name)
    return UNKNOWN_COLUMN if source is None else Column(source)


def _joined_column(node: JoinNode, position: int, settings: Settings, name: str) -> str | None:
    spec = node.spec
    if name in spec.shared_keys:
        return name
    if spec.how == "outer":
        return None
    if position == 0:
        return name
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=False):
        if isinstance(left_field, str) and isinstance(right_field, str) and left_field == name:
            return right_field
    if spec.how != "inner":
        return None
    if spec.suffix is None:
        return name
    left = node.inputs[0]
    with suppress(SpecError, KeyError):  # Without its schema, the left side may have any column.
        left_names = resolve(left, settings).schemas[left].names
        if name not in left_names:
            without_suffix = name.removesuffix(spec.suffix)
            is_renamed = without_suffix in left_names and without_suffix not in spec.shared_keys
            return without_suffix if is_renamed else name
    return None
