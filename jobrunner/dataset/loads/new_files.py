"""Checks the operations on incremental sources, and finds the filter conditions that select their new files.

An incremental job must read exactly the files that it marks as loaded. So files that filters rule out are dropped
before the plan is compiled, by rules that depend neither on the optimizer nor on the columns of those files.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from functools import partial
from itertools import chain

from jobrunner.data.storage.urls import canonical_url
from jobrunner.dataset.expressions import tree
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in
from jobrunner.dataset.plan.graph import InputRole, Node, PlanEdge, Schemas, edges_of, topological
from jobrunner.dataset.plan.hints import UNKNOWN_COLUMN, trace_filters, without_functions
from jobrunner.dataset.plan.lineage import Derivation
from jobrunner.dataset.plan.nodes import output_of, reads_of
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError


def refuse_limits(root: Node) -> None:
    """Raise SpecError if a limit could stop in the middle of new files, because the rest would never be loaded."""
    # The nodes that get the records of new files while those are being read.
    streaming: set[Node] = {node for node in reads_of(root) if node.incremental}
    for edge in chain.from_iterable(map(edges_of, topological(root))):
        sorts_or_groups = edge.use.shuffles and edge.use.reads and not edge.use.is_join_side
        if edge.source not in streaming or sorts_or_groups:
            continue

        streaming.add(edge.node)
        if edge.use.role is InputRole.LIMITED:
            raise SpecError(
                f"an incremental source cannot be combined with {edge.node.call}, which would record files that "
                "are not read in full; to try the job, use show() or take()"
            )


def refuse_joins(root: Node) -> None:
    """Raise SpecError for a join that would lose rows, or mistake those of earlier runs for missing ones."""
    # The URLs of the incremental sources that each node depends on.
    urls: dict[Node, set[str]] = defaultdict(set)
    for read in reads_of(root):
        if read.incremental:
            table_ids = [table.table_id for table in read.incremental.tables]
            urls[read].update(table_ids or map(canonical_url, parse_urls("input", read.source.urls)))

    # The nodes whose rows all derive from new rows.
    new_row_nodes = set[Node]()
    output_nodes = set(topological(output_of(root)))
    for node in topological(root):
        urls[node].update(*(urls[source] for source in node.inputs))
        # The inputs whose rows are kept even without a match.
        preserved = list(node.inputs)
        for edge in (edge for edge in edges_of(node) if edge.use.is_join_side):
            other = node.inputs[1 - edge.position]
            if urls[edge.source] and urls[other] and urls[edge.source] != urls[other]:
                raise SpecError(
                    f"join at {node.call.place}: its two sides have different incremental sources, so rows that arrive "
                    "in different runs would never meet; load the side that arrives earlier into a table first, as in "
                    'orders.write_delta("lake/orders", mode="append"), and join the other with '
                    'jr.read_delta("lake/orders")'
                )

            if edge.use.role is not InputRole.MISSED:
                preserved.remove(other)
            elif urls[edge.source] and other not in new_row_nodes and node in output_nodes:
                raise SpecError(
                    f"{node.call} would treat the rows that earlier runs read from its incremental side as missing; "
                    'read that side in full, or use how="inner"'
                )

        if urls[node] and new_row_nodes.issuperset(preserved):
            new_row_nodes.add(node)


def row_conditions(root: Node, schemas: Schemas) -> Mapping[Node, Expression]:
    """Return for each source a condition that a row must meet to affect the output through any consumer."""
    return trace_filters(root, _condition_on_input, schemas)


def _condition_on_input(edge: PlanEdge, condition: Expression) -> Expression:
    # A load promises no particular random choice, so leaving out files does not disturb one.
    origin_of = edge.lineage.origin if edge.use.role is InputRole.RANDOMIZED else edge.filter_origin
    origins = {name: origin for name in columns_in(condition) if (origin := origin_of(name)) is not None}

    converted = {name for name, origin in origins.items() if origin.derivation is not Derivation.SAME_ROW}
    if converted:
        condition = tree.rewritten(condition, partial(_if_independent_of_types, converted))

    values = {name: without_functions(origin.expression) for name, origin in origins.items()}
    return tree.substitute(condition, dict.fromkeys(columns_in(condition), UNKNOWN_COLUMN) | values)


def _if_independent_of_types(names: Container[str], call: Expression) -> Expression:
    """Replace a call by UNKNOWN_COLUMN if its result may depend on the types in which it gets the columns `names`."""
    from jobrunner.dataset.expressions.functions import FUNCTIONS  # Lazy, because it imports pyarrow.

    if not isinstance(call, tree.Call) or not any(
        isinstance(each, Column) and each.name in names for each in call.operands
    ):
        return call

    # A float constant is adapted to the type of the column.
    constants = [
        *call.options.get("other", ()),
        *(each.value for each in call.operands if isinstance(each, tree.Literal)),
    ]
    function = FUNCTIONS[call.name]
    is_test = function.tests_value or function.tests_null or call.name in ("&", "|", "~")
    return call if is_test and not any(isinstance(value, float) for value in constants) else UNKNOWN_COLUMN
