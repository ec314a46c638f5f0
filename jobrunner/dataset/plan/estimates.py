"""Size estimates, from which the submitter decides whether a node of a dataset's plan is small without running it.

Estimates are cautious, so filters do not reduce them. The sizes of tables come from footers and statistics. For sources
without a schema, only local files are examined, and errors are left for the submission to report.
"""

from __future__ import annotations

from collections.abc import Sequence

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.scans import TableSize
from jobrunner.data.formats.textual.blocks import LineFormat
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.filesystem import read_head
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.urls import compression_of, is_local
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import InputRole, Node, is_limit, keeps_records, only_filters_or_projects, topological
from jobrunner.dataset.plan.lineage import COPYING
from jobrunner.dataset.plan.nodes import joins_of, reads_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import Source
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.spec.plan_values import InputFile

# A join side that exceeds these limits is broadcast only on request.
TABLE_BYTES_MAX = 32 << 20  # The size in Arrow, including the hash index.

# For a join of Python records, which take several times this much memory.
RECORD_BYTES_MAX = 10 << 20

RECORDS_MAX = 200_000
# A broadcast side that turns out larger than this stays on disk. Footers can understate the size of strings.
BROADCAST_MEMORY_BYTES_MAX = 2 * TABLE_BYTES_MAX

# Above this input size, the overhead of an extra stage is negligible.
LARGE_INPUT_BYTES = 4 << 30

# The number of rows that `explode` or `flat_map` is assumed to make of one. Too high a guess only adds small tasks.
SPLIT_ROW_PARTS = 1_000

# A higher bound says nothing. In a loop of joins, the number of its digits would double in each round.
_ROWS_MAX = 1 << 62

_INDEX_BYTES_PER_ROW = 8  # The overhead of a broadcast table's hash index.

# The assumed size of a computed value: that of a decimal256, the widest number.
_COMPUTED_VALUE_BYTES = 32

_TEXT_ROW_BYTES = 16  # The assumed size of a row in a file without a row count.

# This much of a text file is read to estimate the length of its lines.
_HEAD_BYTES = 1 << 16


class Estimates:
    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._sizes: dict[Node, TableSize | None] = {}
        self._source_rows: dict[Node, int] = {}

    def is_small(self, node: Node, as_records: bool = False) -> bool:
        """Return whether a node is known to fit in the memory of every task, as batches or as Python values."""
        if not self._plan.is_typed(node):
            return as_records and _has_few_lines(node)
        size = self._size(node)
        if size is None:
            return False
        if as_records:
            return size.rows <= RECORDS_MAX and size.bytes <= RECORD_BYTES_MAX
        return size.bytes + _INDEX_BYTES_PER_ROW * size.rows <= TABLE_BYTES_MAX

    def has_few_rows(self, node: Node) -> bool:
        """Return whether a node is known to have so few rows that dividing them among tasks would not pay."""
        while not self._plan.is_typed(node) and len(node.inputs) == 1 and not node.row_count.may_multiply:
            (node,) = node.inputs
        return (isinstance(node, nodes.ReadNode) and _has_few_items(node)) or self.is_small(node, as_records=True)

    def is_small_final_aggregate(self, node: Node) -> bool:
        """Return whether a node aggregates small sources, and no work follows that would gain from several tasks."""
        last = self._plan.root
        while last is not node and (only_filters_or_projects(last) or is_limit(last)):
            last = last.inputs[0]
        if last is not node or node.row_count.may_multiply or node.uses[0].role is not InputRole.GROUPED:
            return False

        # A join may multiply rows.
        if any(self._plan.is_typed(join) and not self.is_small(join) for join in joins_of(node)):
            return False
        return all(_has_few_items(read) or self.is_small(read, as_records=True) for read in reads_of(node))

    def has_large_input(self) -> bool:
        scanned = [node for node in reads_of(self._plan.root) if node in self._plan.scans]
        return sum(self._plan.pruned_source(node).stored_bytes for node in scanned) > LARGE_INPUT_BYTES

    def source_rows(self, root: Node) -> int:
        """Guess the number of a node's rows from that of its sources. Unlike the other estimates, it is no bound."""
        known = self._source_rows
        for node in topological(root, lambda node: () if node in known else node.inputs):
            if node not in known:
                rows = (
                    self._read_rows(node)
                    if isinstance(node, nodes.ReadNode)
                    else sum(known[each] for each in node.inputs)
                )
                if node.row_count.splits_rows:
                    rows *= SPLIT_ROW_PARTS
                known[node] = min(rows, node.row_count.rows_max or rows)
        return known[root]

    def _read_rows(self, node: nodes.ReadNode) -> int:
        if node in self._plan.scans:
            source = self._plan.pruned_source(node)
            size = source.size if source.is_cheap_to_repeat or not source.stored_bytes else None
            return size.rows if size else source.stored_bytes // _TEXT_ROW_BYTES
        if isinstance(node.source.format, Items):
            return len(node.source.format.items)
        return sum(abs(file.bytes) for file in local_files(node.source, node.incremental)) // _TEXT_ROW_BYTES

    def _size(self, root: Node) -> TableSize | None:
        for node in topological(root, lambda node: () if node in self._sizes else node.inputs):
            if node not in self._sizes:
                self._sizes[node] = self._measure(node)
        return self._with_exact_width(root, self._sizes[root])

    def _measure(self, node: Node) -> TableSize | None:
        if not self._plan.is_typed(node):
            return None
        if node in self._plan.scans:
            # Without the columns and files that the scan skips.
            return self._plan.pruned_source(node).size

        size = self._derived_size(node)
        if node.functions and self._plan.edges(node)[0].lineage.named:
            # A function's values may be of any size, unless their type has a fixed width.
            return size and self._fixed_size(node, size.rows)
        if size is None and node.row_count.rows_max is not None:
            return self._fixed_size(node, node.row_count.rows_max)
        return size

    def _with_exact_width(self, node: Node, size: TableSize | None) -> TableSize | None:
        if size is None or node in self._plan.scans:
            return size
        return self._fixed_size(node, size.rows) or size

    def _fixed_size(self, node: Node, rows: int) -> TableSize | None:
        types = self._plan.row_schemas[node].types
        widths = [_fixed_width(types[name]) for name in self._plan.columns(node)]
        return None if None in widths else TableSize(rows, rows * sum(filter(None, widths)))

    def _derived_size(self, node: Node) -> TableSize | None:
        first, *others = self._plan.edges(node)
        edges = [first, *(edge for edge in others if edge.lineage.others)]  # The inputs that supply values.

        # `_size` looks at every column, which would take too long at each step of a long chain.
        size_of = self._sizes.get if only_filters_or_projects(node) else self._size
        inputs = [size for edge in edges if (size := size_of(edge.source)) is not None]
        if len(inputs) < len(edges):
            return None

        count = node.row_count
        if count.may_multiply and first.use.is_join_side:
            # At worst, all pairs match. Adding 1 allows for unmatched rows.
            left, right = inputs
            pairs = (left.rows + 1) * (right.rows + 1)
            pair_bytes = left.bytes * (right.rows + 1) + right.bytes * (left.rows + 1)
            return TableSize(pairs, pair_bytes) if pairs <= _ROWS_MAX else None
        if count.may_multiply:
            return None

        input_rows = sum(part.rows for part in inputs)
        rows = input_rows if count.rows_max is None else min(max(input_rows, 1), count.rows_max)
        total_bytes = sum(part.bytes for part in inputs)
        if first.use.role is InputRole.LIMITED and rows < input_rows:
            total_bytes = total_bytes * rows // input_rows

        origins = first.lineage.named.values()
        computed = sum(origin.column is None or origin.derivation not in COPYING for origin in origins)
        return TableSize(rows, total_bytes + rows * computed * _COMPUTED_VALUE_BYTES)


def _fixed_width(data_type: pa.DataType) -> int | None:
    if pa.types.is_primitive(data_type) or pa.types.is_decimal(data_type):
        return int(max(1, data_type.bit_width // 8))
    return None


# --- without a schema ------------------------------------------------------------------------------------------------


def local_files(source: Input | Source, incremental: ChosenInput | None) -> Sequence[InputFile]:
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
    while keeps_records(node):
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
