"""Filters on the rows of an incremental source of files.

A file counts as loaded even if a filter has rejected its rows. So each file is recorded with a digest of the filters,
and a load that wants the file under other filters is refused. Two things do not count: conditions on directories, which
leave the other files unrecorded, and dates and times, so that a cutoff may move.
"""

from collections.abc import Iterator, Set

from msgspec.structs import replace

from jobrunner.client.submission.work_digests import unordered_digest
from jobrunner.dataset.expressions.tree import Expression, columns_in, conjuncts
from jobrunner.dataset.loads.new_files import row_conditions
from jobrunner.dataset.plan.filter_digests import expression_digest, filter_functions, is_time, terms_of
from jobrunner.dataset.plan.graph import Node, Schemas, downstream, topological
from jobrunner.dataset.plan.nodes import FilterNode, ReadNode
from jobrunner.engine.program.variables import bound_values
from jobrunner.lakehouse.loads.load import NO_FILTERS

_DIGEST_CHARS = 12


def filters_digest(output: Node, read: ReadNode, directories: Set[str], schemas: Schemas) -> str:
    """Hash the filters that decide which rows of a source reach the output. `directories` are its columns of paths."""
    own_nodes = downstream(output, lambda node: node is read)
    incremental_nodes = downstream(output, lambda node: isinstance(node, ReadNode) and node.incremental)

    def on_source(node: Node) -> dict[str, Expression]:
        return {expression_digest(term): term for term in conjuncts(row_conditions(node, schemas)[read])}

    def chooses_directories(node: Node, term: Expression) -> bool:
        # After a function, the same condition rules out no file, and so rejects the rows of files that get recorded.
        if not (directories and isinstance(node, FilterNode) and node in own_nodes):
            return False
        before = on_source(node.inputs[0])
        added = [each for digest, each in on_source(replace(node, condition=term)).items() if digest not in before]
        return bool(added) and all(set(columns_in(each)) <= directories for each in added)

    def digests_of(node: Node) -> Iterator[str]:
        for term in terms_of(node):
            if not chooses_directories(node, term):
                yield expression_digest(term, ignores_times=True)
        for function in filter_functions(node):
            yield unordered_digest({(place, value) for place, value in bound_values(function) if not is_time(value)})

    # The side of a join that is read in full selects rows too.
    nodes = (node for node in topological(output) if node in own_nodes or node not in incremental_nodes)
    digests = {digest for node in nodes for digest in digests_of(node)}
    return unordered_digest(digests)[:_DIGEST_CHARS] if digests else NO_FILTERS
