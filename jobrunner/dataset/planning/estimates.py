"""Size estimates, from which the submitter decides whether a node of a dataset's plan is small without running it.

Estimates are cautious, so filters do not reduce them. The sizes of tables come from footers and statistics. For sources
without a schema, only local files are examined, and errors are left for the submission to report.
"""

from __future__ import annotations

from collections.abc import Sequence

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.inputs import FileInputFormat, TableSize
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.textual.lines import LineFormat
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.filesystem import read_head
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.urls import compression_of, is_local
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.plan import Node
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.engine.graph.stages import IncrementalOptions, Source
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.spec.plan_values import InputFile

# A join side that exceeds these limits is broadcast only on request.
TABLE_BYTES_MAX = 32 << 20  # The size in Arrow, including the hash index.
RECORD_BYTES_MAX = 10 << 20  # For a join of Python records, which take several times this much memory.
RECORDS_MAX = 200_000
# A broadcast side that turns out larger than this stays on disk. Footers can understate the size of strings.
BROADCAST_MEMORY_BYTES_MAX = 2 * TABLE_BYTES_MAX

LARGE_INPUT_BYTES = 4 << 30  # Above this input size, the overhead of an extra stage is negligible.

_INDEX_BYTES_PER_ROW = 8  # The overhead of a broadcast table's hash index.
_COMPUTED_VALUE_BYTES = 32  # The assumed size of a computed value: that of a decimal256, the widest number.
_HEAD_BYTES = 1 << 16  # This much of a text file is read to estimate the length of its lines.


class Estimates:
    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._sizes: dict[Node, TableSize | None] = {}

    def is_small(self, node: Node, as_records: bool = False) -> bool:
        """Return whether a node is known to fit in the memory of every task, as batches or as Python values."""
        if node not in self._plan.schemas:
            return as_records and _has_few_lines(node)
        size = self._size(node)
        if size is None:
            return False
        if as_records:
            return size.rows <= RECORDS_MAX and size.bytes <= RECORD_BYTES_MAX
        return size.bytes + _INDEX_BYTES_PER_ROW * size.rows <= TABLE_BYTES_MAX

    def is_small_final_aggregate(self, node: Node) -> bool:
        """Return whether a node aggregates small sources, and no work follows that would gain from several tasks."""
        last = self._plan.root
        while nodes.only_filters_or_projects(last) or isinstance(last, nodes.LimitNode):
            last = last.inputs[0]
        if last is not node or not isinstance(node, nodes.AggregateNode):
            return False
        joins = [step for step in nodes.topological(node) if isinstance(step, nodes.JoinNode)]
        if any(join in self._plan.schemas and not self.is_small(join) for join in joins):  # It may multiply rows.
            return False
        return all(_has_few_items(read) or self.is_small(read, as_records=True) for read in nodes.reads_of(node))

    def has_large_input(self) -> bool:
        scanned = [node for node in nodes.reads_of(self._plan.root) if node in self._plan.scans]
        return sum(self._plan.pruned_source(node).stored_bytes for node in scanned) > LARGE_INPUT_BYTES

    def _size(self, root: Node) -> TableSize | None:
        for node in nodes.topological(root):
            if node not in self._sizes:
                self._sizes[node] = self._measure(node)
        return self._sizes[root]

    def _measure(self, node: Node) -> TableSize | None:
        if node not in self._plan.schemas:
            return None
        if isinstance(node, nodes.ReadNode):
            return self._plan.pruned_source(node).size  # Without the columns and files that the scan skips.
        inputs = [self._sizes[source] for source in node.inputs]
        if isinstance(node, nodes.KeyFilterNode):  # A filter of its first input by the keys of a join's other side.
            return inputs[0]
        known_sizes = [size for size in inputs if size is not None]
        size = None
        if len(known_sizes) == len(inputs):
            size = _derived_size(node, known_sizes)
        rows = _rows_max(node, size)
        schema = self._plan.schemas[node]
        widths = [_fixed_width(schema.field(name).type) for name in self._plan.columns(node)]
        if rows is not None and None not in widths:
            return TableSize(rows, rows * sum(filter(None, widths)))
        if node.functions and isinstance(node, nodes.ProjectNode | nodes.AggregateNode):
            return None  # A function's values may be of any size.
        return size


def _fixed_width(data_type: pa.DataType) -> int | None:
    if pa.types.is_primitive(data_type) or pa.types.is_decimal(data_type):
        return int(max(1, data_type.bit_width // 8))
    return None


def _rows_max(node: Node, size: TableSize | None) -> int | None:
    if size is not None:
        return size.rows
    if isinstance(node, nodes.LimitNode):
        return node.count
    if isinstance(node, nodes.AggregateNode) and node.is_global:
        return 1
    return None


def _derived_size(node: Node, inputs: Sequence[TableSize]) -> TableSize | None:
    rows, size = inputs[0]
    match node:
        case nodes.LimitNode(count=count) if count < rows:
            return TableSize(count, size * count // rows)
        case nodes.UnionNode():
            return TableSize(sum(part.rows for part in inputs), sum(part.bytes for part in inputs))
        case nodes.JoinNode(spec=nodes.JoinSpec(is_semi_or_anti=False)):
            right = inputs[1]  # At worst, all pairs match. Adding 1 allows for unmatched rows.
            return TableSize((rows + 1) * (right.rows + 1), size * (right.rows + 1) + right.bytes * (rows + 1))
        case nodes.AggregateNode(is_global=True):
            return TableSize(1, size * len(node.reducers) + _COMPUTED_VALUE_BYTES * len(node.reducers))
        case nodes.AggregateNode():
            return TableSize(rows, size + rows * _COMPUTED_VALUE_BYTES * len(node.reducers))
        case nodes.ProjectNode():
            return TableSize(rows, size + rows * _COMPUTED_VALUE_BYTES * len(node.expressions))
    if isinstance(node, nodes.JoinNode) or nodes.drops_or_reorders(node):
        return inputs[0]
    return None


# --- without a schema ------------------------------------------------------------------------------------------------


def local_files(source: Input | Source, incremental: IncrementalOptions | None) -> Sequence[InputFile]:
    """List the files of a source. The result is empty unless all files are local."""
    if not isinstance(source.format, FileInputFormat):
        return ()
    urls = parse_urls("input", source.urls)
    if not all(is_local(url) and not pipe_name(url) for url in urls):
        return ()
    if incremental is not None:
        return incremental.files
    listing = list_inputs(urls, may_be_empty=True)
    return () if listing.missing else listing.files


def _has_few_items(node: nodes.ReadNode) -> bool:
    return isinstance(node.source.format, Items) and len(node.source.format.items) <= RECORDS_MAX


def _has_few_lines(node: Node) -> bool:
    """Return whether a node has few lines of uncompressed text. For other records, file sizes give no bound."""
    while nodes.drops_or_reorders(node):
        node = node.inputs[0]
    if not isinstance(node, nodes.ReadNode) or not isinstance(node.source.format, LineFormat):
        return False
    files = local_files(node.source, node.incremental)
    if not files or any(file.bytes < 0 or compression_of(file.url) for file in files):
        return False
    size = sum(file.bytes for file in files)
    if size > RECORD_BYTES_MAX:
        return False
    largest = max(files, key=lambda file: file.bytes)
    head = read_head(largest.url, _HEAD_BYTES)
    head_lines = max(head.count(b"\n"), head.count(b"\r"))
    return size * head_lines <= RECORDS_MAX * len(head)
