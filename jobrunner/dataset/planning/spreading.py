"""The rule that spreads rows over many tasks before an expensive function, if they may lie in only a few."""

from collections.abc import Sequence
from itertools import islice

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import RECORD_SPLIT_BYTES_MAX, FileInputFormat, unwrapped
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.source_kinds import MemorySource, scan_listing_of, scan_work_of, urls_or_default
from jobrunner.data.storage.listing import list_inputs
from jobrunner.dataset import nodes
from jobrunner.dataset.plan import Node, is_limit, topological
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.engine.planner.file_cuts import read_context
from jobrunner.engine.planner.splits import plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import Workload
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

# The cluster's size is not known yet. So a source is asked for a fixed number of splits, and must give about as many.
_REQUESTED_SPLITS = 10
_SPLITS_MIN = 5


def nodes_to_spread(plan: ResolvedPlan) -> set[Node]:
    """Return the nodes whose few tasks would otherwise make the calls of an expensive function.

    Rows on their way to a limit are never spread, because each task would make as many calls as the limit allows.
    """
    before_limits = set[Node]()
    before_calls = set[Node]()
    spread = set[Node]()
    for node in reversed(topological(plan.root)):
        inputs = _inputs_in_same_task(plan, node)
        if is_limit(node) or node in before_limits:
            before_limits.update(inputs)

        if node in before_calls and node not in before_limits and _has_few_tasks(plan, node):
            spread.add(node)
        elif node in before_calls:
            before_calls.update(inputs)

        # The function of a grouping or a window runs in the tasks of its own shuffle.
        if node.has_expensive_calls and all(use.is_join_side or not use.shuffles for use in node.uses):
            before_calls.update(node.inputs)
    return spread


def _inputs_in_same_task(plan: ResolvedPlan, node: Node) -> Sequence[Node]:
    if plan.shuffles(node):
        return []
    if isinstance(node, nodes.JoinNode):
        return [source for side, source in enumerate(node.inputs) if not plan.is_broadcast(node, side)]
    return node.inputs


def _has_few_tasks(plan: ResolvedPlan, node: Node) -> bool:
    match node:
        case nodes.SkipExistingNode():
            # New rows tend to be adjacent.
            return True
        case nodes.WindowNode():
            return not node.partition.fields
        case nodes.DecodeNode():
            # A stored batch is one line, which cannot be divided.
            return node.method == "map_batches"
        case nodes.ReadNode():
            # The job's own selection stays unused, in case it can list its splits only once.
            source = (
                plan.scans[node].narrow(plan.columns(node), node.hints).input if node in plan.scans else node.source
            )
            try:
                return _is_unsplittable(node, source)
            except Exception:
                # A format may be the user's code. The submission makes the same calls, and reports their errors.
                return False
    return is_limit(node)


def _is_unsplittable(node: nodes.ReadNode, input: Input) -> bool:
    format = input_format(input.format)
    urls = urls_or_default(format, parse_urls("input", input.urls))
    if isinstance(format, Files) or isinstance(unwrapped(format).open_source(), MemorySource):
        return False
    if not isinstance(format, FileInputFormat):
        splits = format.splits(urls, read_context(InputSection(), _REQUESTED_SPLITS))
        return 0 < len(list(islice(splits, _SPLITS_MIN))) < _SPLITS_MIN

    listing = scan_listing_of(format) or node.incremental or list_inputs([url for url in urls if not pipe_name(url)])
    return _has_whole_file(listing.files, format)


def _has_whole_file(files: Sequence[InputFile], format: FileInputFormat) -> bool:
    """Return whether a file that is much of the input must be read by one task."""
    from jobrunner.client.submission.input_check import StoredFiles  # Lazy, because workers import this module too.

    # Tasks can divide any small file by its records.
    bytes_min = max(RECORD_SPLIT_BYTES_MAX, sum(file.wanted_bytes for file in files) // _SPLITS_MIN)
    large = [file for file in files if file.wanted_bytes > bytes_min or file.bytes == UNSIZED]
    if not 0 < len(large) < _SPLITS_MIN:
        return False

    workload = Workload(format=unwrapped(format), calls_python=True, scan=scan_work_of(format))
    request = SplitRequest(workloads=[workload], section=InputSection(), slots=lambda: 1, mappers=_REQUESTED_SPLITS)
    (splits,) = plan_splits(large, request, StoredFiles()).splits
    return len(splits) < _SPLITS_MIN
