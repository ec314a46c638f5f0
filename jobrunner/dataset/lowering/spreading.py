"""Decides where to redistribute rows over more tasks.

Most rows may be in a few tasks, for example after reading one gzip file. That is slow if an expensive function
follows, or a broadcast join that finds many matches for each row.

Rows that come from the user's code are spread only by `repartition`. Spreading copies them, runs that code to its end
before the next step starts, and needs it to be deterministic, any of which can change a job's result.
"""

from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.file_checks import RECORD_SPLIT_BYTES_MAX
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, unwrapped
from jobrunner.data.formats.registry import input_format, is_built_in
from jobrunner.data.formats.source_kinds import MemorySource, scan_listing_of, scan_work_of, urls_or_default
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.filesystem import read_head
from jobrunner.data.storage.listing import list_inputs
from jobrunner.dataset.expressions.tree import polars_calls_in
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import SPLIT_ROW_PARTS, Estimates, local_files
from jobrunner.dataset.plan.graph import CallSite, Key, Node, is_limit, topological
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.engine.planner.file_cuts import read_context
from jobrunner.engine.planner.splits import plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.task_rules import Sizing, TaskRule
from jobrunner.engine.planner.workloads import Workload
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

# The cluster's size is not known yet. So a source is asked for a fixed number of splits, and must give about as many.
_REQUESTED_SPLITS = 10
_SPLITS_MIN = 5

# A join gets another task for each this many rows that it may give, in Arrow and as Python values.
_TASK_ROWS = 1 << 18
_TASK_RECORDS = 1 << 15

_JOIN_TASKS_MIN = 8  # Few joins come near their bound, so a lower one does not count.
_MATCHES_MIN = 8  # With fewer matches for each row, spreading the rows costs about as much as joining them.
_SAMPLED_ROWS = 4_096
_SAMPLED_BYTES = 1 << 17


def nodes_to_spread(plan: ResolvedPlan, estimates: Estimates, *, busy_joins: Iterable[nodes.JoinNode]) -> set[Node]:
    """Return the nodes whose few tasks would otherwise call an expensive function, or run one of `busy_joins`.

    Rows on their way to a limit are never spread, because each task would make as many calls as the limit allows.
    """
    before_limits = nodes_stopped_by_limits(plan)
    before_calls = set[Node]()
    from_user_code = _nodes_after_user_code(plan)
    spread = set[Node]()
    for node in reversed(topological(plan.root)):
        inputs = _inputs_in_same_task(plan, node)
        may_spread = node not in before_limits and node not in from_user_code
        if node in before_calls and may_spread and _has_few_tasks(plan, node):
            spread.add(node)
        elif node in before_calls:
            before_calls.update(inputs)

        if _makes_expensive_calls_in_place(node):
            before_calls.update(node.inputs)

    def inputs_since_spreading(node: Node) -> list[Node]:
        return [source for source in _inputs_in_same_task(plan, node) if source not in spread]

    for join in busy_joins:
        probe = _multiplied_input(plan, join, estimates)
        if probe is None or probe in before_limits or probe in from_user_code:
            continue
        if any(_has_few_tasks(plan, step) for step in topological(probe, inputs_since_spreading)):
            spread.add(probe)
    return spread


def nodes_stopped_by_limits(plan: ResolvedPlan) -> set[Node]:
    """Return the nodes whose rows reach a limit in the same task, so that only their first ones are computed."""
    before_limits = set[Node]()
    for node in reversed(topological(plan.root)):
        if is_limit(node) or node in before_limits:
            before_limits.update(_inputs_in_same_task(plan, node))
    return before_limits


def calls_that_may_be_uneven(plan: ResolvedPlan) -> set[CallSite]:
    """Return the expensive calls whose rows only `repartition` may spread, unless a rate limit sets their pace."""
    from_user_code = _nodes_after_user_code(plan)
    return {
        node.call
        for node in topological(plan.root)
        if _makes_expensive_calls_in_place(node)
        and not from_user_code.isdisjoint(node.inputs)
        and not node.is_rate_limited
    }


def _makes_expensive_calls_in_place(node: Node) -> bool:
    # The function of a grouping or a window runs in the tasks of its own shuffle.
    return node.has_expensive_calls and all(use.is_join_side or not use.shuffles for use in node.uses)


def _nodes_after_user_code(plan: ResolvedPlan) -> set[Node]:
    """Return the nodes whose rows have passed through the user's code since the last shuffle."""
    found = set[Node]()
    for node in topological(plan.root):
        if _runs_user_code(plan, node) or not found.isdisjoint(_inputs_in_same_task(plan, node)):
            found.add(node)
    return found


def _runs_user_code(plan: ResolvedPlan, node: Node) -> bool:
    """Return whether the user's code makes or sees a node's rows in the tasks that give them."""
    match node:
        case nodes.DecodeNode():
            return False
        case nodes.ReadNode():
            # Such a record may be any object, or stand for a file that is open only in its task.
            format = unwrapped(input_format(node.source.format))
            return node not in plan.scans and (isinstance(format, Files) or not _is_ours(format))

    harmless = [call.function for call in polars_calls_in(node.expressions)]
    if plan.shuffles(node):
        # Key functions run before the shuffle.
        harmless += [function for use in node.uses for key in (use.key, *use.compared) for function in key.functions]
    return not set(map(id, harmless)).issuperset(map(id, node.functions))


def _is_ours(format: InputFormat) -> bool:
    return is_built_in(format) or isinstance(format, Items)


def _inputs_in_same_task(plan: ResolvedPlan, node: Node) -> Sequence[Node]:
    if plan.shuffles(node) or isinstance(node, nodes.RepartitionNode):
        return []
    if isinstance(node, nodes.JoinNode):
        return [source for side, source in enumerate(node.inputs) if not plan.is_broadcast(node, side)]
    return node.inputs


def _has_few_tasks(plan: ResolvedPlan, node: Node) -> bool:
    match node:
        case nodes.UnionNode():
            # Spread all inputs together, because each would otherwise get tasks for all slots.
            return any(map(_may_unbalance, topological(node, partial(_inputs_in_same_task, plan))))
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
    return _may_unbalance(node)


def _may_unbalance(node: Node) -> bool:
    """Return whether a step may leave most rows in a few tasks, even if its input is divided evenly."""
    match node:
        case nodes.DecodeNode():
            # A stored batch is one line, which cannot be divided.
            return node.method == "map_batches"
        case nodes.FilterNode() | nodes.KeyFilterNode() | nodes.ExplodeNode():
            return True
        case nodes.JoinNode() | nodes.WindowNode():
            return True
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

    rule = TaskRule(Sizing.GIVEN, tasks=_REQUESTED_SPLITS)
    workload = Workload(format=unwrapped(format), rule=rule, calls_python=True, scan=scan_work_of(format))
    request = SplitRequest(workloads=[workload], section=InputSection(), slots=lambda: 1)
    (splits,) = plan_splits(large, request, StoredFiles()).splits
    return len(splits) < _SPLITS_MIN


def useful_tasks(plan: ResolvedPlan, node: nodes.JoinNode, estimates: Estimates) -> int:
    """Return the number of tasks that a join may keep busy by multiplying rows, or 0 if it needs no more than usual.

    A join gives more rows than it reads only if keys repeat on both sides. No result depends on this guess.
    """
    if not node.row_count.may_multiply:
        return 0

    smaller, larger = sorted(plan.edges(node), key=lambda edge: estimates.source_rows(edge.source))
    pairs = estimates.source_rows(smaller.source) * estimates.source_rows(larger.source)
    tasks = pairs // _rows_per_task(plan, node)
    if tasks < _JOIN_TASKS_MIN:
        return 0

    has_unique_side = any(_rows_per_key(plan, edge.source, edge.use.key) == 1 for edge in (smaller, larger))
    return 0 if has_unique_side else tasks


def _rows_per_task(plan: ResolvedPlan, join: nodes.JoinNode) -> int:
    return _TASK_ROWS if plan.joins_tables(join) else _TASK_RECORDS


def _multiplied_input(plan: ResolvedPlan, join: nodes.JoinNode, estimates: Estimates) -> Node | None:
    """Return the input whose tasks run a broadcast join, if there is evidence that its rows have many matches.

    Spreading costs a shuffle, which an ordinary lookup must not pay. So it is not enough that keys may repeat.
    """
    if plan.shuffles(join):
        return None

    probe, build = sorted(plan.edges(join), key=lambda edge: plan.is_broadcast(join, edge.position))
    if _may_be_lookup_table(build.source, probe=probe.source):
        return None

    matches = estimates.source_rows(build.source)
    # A cross join has a constant key, so all rows match.
    if build.use.key.columns != ():
        matches = min(matches, _rows_per_key(plan, build.source, build.use.key) or 1)

    tasks = estimates.source_rows(probe.source) * matches // _rows_per_task(plan, join)
    return probe.source if matches >= _MATCHES_MIN and tasks >= _JOIN_TASKS_MIN else None


def _may_be_lookup_table(build: Node, *, probe: Node) -> bool:
    """Return whether a side may keep only one of the rows that its source has for a key, such as the latest version."""
    steps = [node for node in topological(build) if node.inputs]
    drops_rows = any(step.row_count.may_drop for step in steps)
    has_window = any(isinstance(step, nodes.WindowNode) for step in steps)

    # The purpose of a self-join is to pair the rows of a key, unless a window has picked one of them.
    is_self_join = _source_calls(build) == _source_calls(probe)
    return drops_rows and (has_window or not is_self_join)


def _source_calls(node: Node) -> set[tuple[str, str]]:
    # The nodes cannot be compared, because each use of a columnar source has its own copy.
    return {(read.call.method, read.call.arguments) for read in nodes.reads_of(node)}


def _rows_per_key(plan: ResolvedPlan, node: Node, key: Key) -> int | None:
    """Guess how many rows share a key, from the grouping, the explosion or the source that its columns come from.

    Return 1 only if there is no sign of a duplicate, and None if nothing is known.
    """
    names = set(key.names) if key.columns and not key.expressions else set()
    while names and node.inputs:
        for edge in plan.edges(node):
            copies = edge.lineage.copied_from(names)
            if len(copies) == len(names) and all(map(plan.row_schemas[edge.source].may_have, copies)):
                break
        else:
            return None

        if node.row_count.splits_rows:
            return SPLIT_ROW_PARTS

        is_grouping = isinstance(node, nodes.AggregateNode | nodes.DistinctNode)
        if is_grouping and edge.use.key.columns is not None:
            return 1 if copies.issuperset(edge.use.key.columns) else None
        node, names = edge.source, copies

    # The job reads the same rows, and reports their errors.
    with suppress(Exception):
        if names and isinstance(node, nodes.ReadNode):
            keys = _first_keys(plan, node, sorted(names))
            return divide_up(len(keys), len(set(keys))) if keys else None
    return None


def _first_keys(plan: ResolvedPlan, node: nodes.ReadNode, names: Sequence[str]) -> Sequence[Hashable]:
    """Return the keys of a source's first rows, or their hashes. Return none if that would run a query or user code."""
    format = input_format(node.source.format)
    files = local_files(node.source, node.incremental) if is_built_in(format) else ()
    if node in plan.scans:
        from jobrunner.dataset.operators.tables.keys import row_hashes  # Lazy, because it imports pyarrow.

        source = plan.scans[node].narrow(names, ())
        batch = next(source.read(), None) if files or source.is_cheap_to_repeat else None
        return [] if batch is None else list(row_hashes(batch[:_SAMPLED_ROWS], names).tolist())

    rows = []
    if isinstance(format, Items):
        rows = list(format.items[:_SAMPLED_ROWS])
    elif isinstance(format, JsonLines) and files:
        whole_lines, _, _ = read_head(files[0].url, _SAMPLED_BYTES).rpartition(b"\n")
        rows = msgspec.json.Decoder().decode_lines(whole_lines)
    return [tuple(map(row.get, names)) for row in rows if type(row) is dict]
