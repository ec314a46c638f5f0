"""What the submitter can tell about a dataset without running it: whether it is small, and its field names.

Only local files are examined, because the credentials of a remote store depend on the settings of the run. Errors are
left for the submission to report.
"""

import csv
import json
from collections.abc import Sequence
from contextlib import suppress

from jobrunner.api.job import Input
from jobrunner.dataset.operators import Filter
from jobrunner.dataset.plan import Concat, Joined, Limit, Narrow, Node, Read, Shuffle, topological
from jobrunner.dataset.records.grouping import ByOrder, ByValue, FinishAggregation
from jobrunner.dataset.records.joins import JoinSpec
from jobrunner.errors import JobrunnerError
from jobrunner.formats.inputs import FileInputFormat
from jobrunner.formats.lazy import pq
from jobrunner.formats.tabular.parquet import Parquet
from jobrunner.formats.textual.csv import Csv
from jobrunner.formats.textual.jsonl import JsonLines
from jobrunner.formats.textual.lines import LineFormat
from jobrunner.formats.values.fields import as_row
from jobrunner.formats.values.items import Items
from jobrunner.graph.stages import Source
from jobrunner.protocol.run_options import parse_urls
from jobrunner.shipping.loading.importing import is_importing
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.filesystem import read_head
from jobrunner.storage.partition_columns import file_columns
from jobrunner.storage.urls import compression_of, is_local, local_path
from jobrunner.submission.pipes import pipe_name

BROADCAST_BYTES_MAX = 10 << 20  # A side that exceeds either limit is broadcast only on request.
BROADCAST_RECORDS_MAX = 200_000
_HEAD_BYTES = 1 << 16


def local_files(source: Input | Source) -> Sequence[InputFile]:
    """List the files of a source. Return none unless all are local, or while a worker imports the job's file."""
    from jobrunner.storage.listing import list_sources

    with suppress(JobrunnerError, OSError):
        urls = parse_urls("input", source.urls)
        are_files = all(is_local(url) and not pipe_name(url) for url in urls)
        if isinstance(source.format, FileInputFormat) and are_files and not is_importing():
            return list_sources([urls]).files
    return ()


def _is_selection(node: Node) -> bool:
    """Return whether a node has some of the records of its input, in any order."""
    if isinstance(node, Narrow):
        return isinstance(node.operator, Filter)
    if isinstance(node, Shuffle):
        return isinstance(node.before, ByValue | ByOrder)
    return isinstance(node, Limit)


def is_small(node: Node) -> bool:
    """Return whether the records of a node are known to fit in the memory of every task.

    Only uncompressed lines have a size that bounds that of their records, and only if no function can enlarge them.
    """
    while _is_selection(node):
        node = node.inputs[0]
    if not isinstance(node, Read) or not isinstance(node.source.format, LineFormat):
        return False
    files = local_files(node.source)
    if not files or any(file.bytes < 0 or compression_of(file.url) for file in files):
        return False
    size = sum(file.bytes for file in files)
    if size > BROADCAST_BYTES_MAX:
        return False
    largest = max(files, key=lambda file: file.bytes)
    try:
        head = read_head(largest.url, _HEAD_BYTES)
    except OSError:
        return False
    head_lines = max(head.count(b"\n"), head.count(b"\r"))
    return size * head_lines <= BROADCAST_RECORDS_MAX * len(head)


def expected_fields(root: Node) -> tuple[object, ...] | None:
    """Return the field names that a join assumes if the node turns out to have no records, or None if unknown."""
    fields: dict[Node, tuple[object, ...]] = {}
    for node in topological(root):
        names = _fields_of(node, [fields[source] for source in node.inputs])
        fields[node] = tuple(dict.fromkeys(names))
    return fields[root] or None


def _fields_of(node: Node, inputs: list[tuple[object, ...]]) -> Sequence[object]:
    """Return the field names of a node, given those of its inputs. They are empty if unknown."""
    if _is_selection(node):
        return inputs[0]
    if isinstance(node, Concat):
        if not all(inputs):
            return ()
        return (*inputs[0], *inputs[1])
    if isinstance(node, Joined):
        return _joined_fields(node.spec, left=inputs[0], right=inputs[1])
    if isinstance(node, Shuffle) and isinstance(node.after, FinishAggregation):
        return *node.after.key_names, *node.after.aggregation.names
    if not isinstance(node, Read):
        return ()
    format = node.source.format
    if isinstance(format, Items):
        if not format.items:
            return ()
        return tuple(as_row(format.items[0]) or ())
    for file in local_files(node.source):
        if file.bytes <= 0 or compression_of(file.url):
            continue
        with suppress(OSError, ValueError, LookupError, csv.Error):  # Arrow's errors are ValueErrors.
            return _first_fields(format, file)
    return ()


def _joined_fields(spec: JoinSpec, *, left: tuple[object, ...], right: tuple[object, ...]) -> Sequence[object]:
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


def _first_fields(format: object, file: InputFile) -> Sequence[str]:
    if isinstance(format, Parquet):
        return format.columns or (*pq.read_schema(local_path(file.url)).names, *file_columns(file))
    if not isinstance(format, Csv | JsonLines):
        return ()
    head = read_head(file.url, _HEAD_BYTES)
    line = head.splitlines()[0].decode(format.encoding or "utf-8-sig")
    if isinstance(format, JsonLines):
        row = json.loads(line)
        if not isinstance(row, dict):
            return ()
        return (*file_columns(file), *row)
    header = next(csv.reader([line], delimiter=format.delimiter_of(file), quotechar=format.quote or None), [])
    if format.columns:
        return format.columns
    if format.names:
        return *format.names, *file_columns(file)
    if not format.has_header:
        header = [f"f{number}" for number in range(len(header))]
    return *header, *file_columns(file)
