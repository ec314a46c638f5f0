"""What the submitter can tell about a node without running it: whether it is small, and its field names.

Sizes are generous, so filters do not reduce them. Those of tables come from footers and statistics. Of sources
without a schema, only local files are examined, and errors are left for the submission to report.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.lines import LineFormat
from jobrunner.data.formats.values.fields import as_row
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.filesystem import read_head
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import compression_of, is_local
from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.plan import Aggregated, Concat, Joined, Limit, Narrow, Node, Read, Sampled, Shuffle, topological
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.records.columns import Compute, Drop, Explode, Rename
from jobrunner.dataset.records.grouping import ByOrder, ByValue
from jobrunner.dataset.records.joins import JoinSpec
from jobrunner.dataset.scans.factory import PrunedSource
from jobrunner.engine.graph.stages import IncrementalOptions, Source
from jobrunner.engine.shipping.loading.importing import is_importing
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.spec.plan_values import InputFile

# A side that exceeds its limits is broadcast only on request.
TABLE_BYTES_MAX = 32 << 20  # In Arrow, with its index.
RECORD_BYTES_MAX = 10 << 20  # Python values take several times this much.
RECORDS_MAX = 200_000
# No footer bounds the length of repeated or computed text, so a side that was judged to be small may exceed this.
HELD_BYTES_MAX = 2 * TABLE_BYTES_MAX

LARGE_INPUT_BYTES = 4 << 30  # Such a job has so many tasks that a further stage costs nothing in comparison.

_INDEX_BYTES = 8  # For each row of a broadcast table.
_COMPUTED_BYTES = 32  # The size of the widest number.
_HEAD_BYTES = 1 << 16

Fields = tuple[object, ...]


class SizeEstimate(NamedTuple):
    rows: int
    bytes: int  # Of the columns that the plan needs.


class Estimates:
    """The estimates for one plan. `needed` has the columns of each node with a schema, and `inputs` each scan."""

    def __init__(
        self, plan: ResolvedPlan, needed: Mapping[Node, Sequence[str]], inputs: Mapping[Node, PrunedSource]
    ) -> None:
        self._plan = plan
        self._needed = needed
        self._inputs = inputs
        self._sizes: dict[Node, SizeEstimate | None] = {}

    def is_small(self, node: Node) -> bool:
        """Return whether the batches of a node are known to fit in the memory of every task."""
        size = self._size(node)
        return size is not None and size.bytes + _INDEX_BYTES * size.rows <= TABLE_BYTES_MAX

    def has_large_input(self) -> bool:
        return sum(narrowed.stored_bytes for narrowed in self._inputs.values()) > LARGE_INPUT_BYTES

    def has_few_records(self, node: Node) -> bool:
        """Return whether the records of a node are known to fit in the memory of every task as Python values."""
        if node not in self._plan.schemas:
            return _has_few_lines(node)
        size = self._size(node)
        return size is not None and size.rows <= RECORDS_MAX and size.bytes <= RECORD_BYTES_MAX

    def fields(self, root: Node) -> Fields | None:
        """Return the field names that a join assumes if the node turns out to have no records, or None if unknown."""
        fields: dict[Node, Fields] = {}
        for node in topological(root):
            if node in self._plan.schemas:
                names = self._plan.schemas[node].names
            else:
                names = _fields_of(node, [fields[source] for source in node.inputs])
            fields[node] = tuple(dict.fromkeys(names))
        return fields[root] or None

    def _size(self, root: Node) -> SizeEstimate | None:
        for node in topological(root):
            if node not in self._sizes:
                self._sizes[node] = self._measure(node)
        return self._sizes[root]

    def _measure(self, node: Node) -> SizeEstimate | None:
        if node not in self._plan.schemas:
            return None
        if node in self._inputs:
            narrowed = self._inputs[node]
            if narrowed.rows is None or narrowed.bytes is None:
                return None
            return SizeEstimate(narrowed.rows, narrowed.bytes)
        inputs = [self._sizes[source] for source in node.inputs]
        known = [size for size in inputs if size is not None]
        size = None
        if len(known) == len(inputs):
            size = _derived_size(node, known)
        rows = _rows_max(node, size)
        schema = self._plan.schemas[node]
        widths = [_fixed_width(schema.field(name).type) for name in self._needed[node]]
        if rows is not None and None not in widths:
            return SizeEstimate(rows, rows * sum(filter(None, widths)))
        if node.functions and isinstance(node, Narrow | Aggregated) and not _is_selection(node):
            return None  # A function's values may be of any size.
        return size


def _fixed_width(kind: pa.DataType) -> int | None:
    if pa.types.is_primitive(kind) or pa.types.is_decimal(kind):
        return int(max(1, kind.bit_width // 8))
    return None


def _rows_max(node: Node, size: SizeEstimate | None) -> int | None:
    if size is not None:
        return size.rows
    if isinstance(node, Limit):
        return node.count
    if isinstance(node, Aggregated) and node.is_total:
        return 1
    return None


def _derived_size(node: Node, inputs: Sequence[SizeEstimate]) -> SizeEstimate | None:
    rows, size = inputs[0]
    match node:
        case Limit(count=count) if count < rows:
            return SizeEstimate(count, size * count // rows)
        case Concat():
            return SizeEstimate(sum(one.rows for one in inputs), sum(one.bytes for one in inputs))
        case Joined(spec=JoinSpec(filters=False)):
            right = inputs[1]
            return SizeEstimate((rows + 1) * (right.rows + 1), size * (right.rows + 1) + right.bytes * (rows + 1))
        case Aggregated(is_total=True):
            return SizeEstimate(1, size * len(node.reducers) + _COMPUTED_BYTES * len(node.reducers))
        case Aggregated():
            return SizeEstimate(rows, size + rows * _COMPUTED_BYTES * len(node.reducers))
        case Narrow(operator=Compute() | Drop() | Rename()):
            computed = [expression for expression in node.expressions if not isinstance(expression, Column)]
            return SizeEstimate(rows, size + rows * _COMPUTED_BYTES * len(computed))
    if isinstance(node, Joined) or _is_selection(node):
        return inputs[0]
    return None


def _is_selection(node: Node) -> bool:
    """Return whether a node has some of the records of its input, in any order."""
    if isinstance(node, Narrow):
        return node.operator.only_filters
    if isinstance(node, Shuffle):
        return isinstance(node.before, ByValue | ByOrder)
    return isinstance(node, Limit | Sampled)


# --- without a schema ------------------------------------------------------------------------------------------------


def local_files(source: Input | Source, incremental: IncrementalOptions | None) -> Sequence[InputFile]:
    """List the files of a source. Return none unless all are local, or while a worker imports the job's file."""
    from jobrunner.data.storage.listing import list_inputs

    if not isinstance(source.format, FileInputFormat):
        return ()
    urls = parse_urls("input", source.urls)
    are_files = all(is_local(url) and not pipe_name(url) for url in urls)
    if are_files and incremental is not None:
        return incremental.files
    if are_files and not is_importing():
        listing = list_inputs(urls, may_be_empty=True)
        if not listing.missing:
            return listing.files
    return ()


def _has_few_lines(node: Node) -> bool:
    """Only uncompressed lines have a size that bounds that of their records, and only if no function enlarges them."""
    while _is_selection(node):
        node = node.inputs[0]
    if not isinstance(node, Read) or not isinstance(node.source.format, LineFormat):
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


def _fields_of(node: Node, inputs: list[Fields]) -> Sequence[object]:
    """Return the field names of a node, given those of its inputs. They are empty if unknown."""
    match node:
        case Read():
            return _first_fields(node)
        case Aggregated():
            return *node.key.names, *node.reducers
        case Joined():
            return _joined_fields(node.spec, left=inputs[0], right=inputs[1])
        case Narrow(operator=Compute(keeps_others=False, columns=columns)):
            return [name for name, _ in columns]
    if not all(inputs):
        return ()
    match node:
        case Concat():
            return *inputs[0], *inputs[1]
        case Narrow(operator=Compute(columns=columns)):
            return *inputs[0], *(name for name, _ in columns)
        case Narrow(operator=Drop(names=dropped)):
            return [name for name in inputs[0] if name not in dropped]
        case Narrow(operator=Rename(names=pairs)):
            new_names: dict[object, object] = dict(pairs)
            return [new_names.get(name, name) for name in inputs[0]]
        case Narrow(operator=Explode()):
            return inputs[0]
    if _is_selection(node):
        return inputs[0]
    return ()


def _joined_fields(spec: JoinSpec, *, left: Fields, right: Fields) -> Sequence[object]:
    left = spec.left_fields or left
    if spec.filters:
        return left
    right = spec.right_fields or right
    if not left or not right:
        return ()
    names = list(left)
    for name in right:
        if name in spec.shared:
            continue
        if name in left:
            name = f"{name}{spec.suffix or ''}"
        names.append(name)
    return names


def _first_fields(node: Read) -> Sequence[object]:
    """Return the fields of the first item, or of the first line of JSON."""
    format = node.source.format
    if isinstance(format, Items) and format.items:
        return tuple(as_row(format.items[0]) or ())
    if not isinstance(format, JsonLines):
        return ()
    for file in local_files(node.source, node.incremental):
        if file.bytes <= 0 or compression_of(file.url):
            continue
        with suppress(ValueError, LookupError):
            line = read_head(file.url, _HEAD_BYTES).splitlines()[0]
            row = json.loads(line.decode(format.encoding or "utf-8-sig"))
            if not isinstance(row, dict):
                return ()
            return *file_columns(file), *row
    return ()
