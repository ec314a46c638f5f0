"""The rule for running a query in the calling process, which requires a small input and no cluster feature.

`client.launch.run.run_job` applies the `LocalQuery` that results.

A source with a schema is measured when the query is compiled. Other sources are measured from the job's plan, so that
their files are listed only once. `ClusterChoice` still sends a small query to a cluster whose cores save time.
"""

import glob
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import Any, cast

from jobrunner.client.job import Job, job_from_graph
from jobrunner.client.launch.request import LocalQuery
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.data.formats.inputs import FileInputFormat, FormatWrapper
from jobrunner.data.formats.outputs import OutputFormat, TransactionalFormat
from jobrunner.data.formats.registry import input_format, is_built_in, output_format
from jobrunner.data.formats.source_kinds import scan_listing_of
from jobrunner.data.formats.values.arrow_data import ArrowData
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.urls import compression_of, is_local, is_object_store, local_path
from jobrunner.dataset.loads.deferred import DeferredPlan
from jobrunner.dataset.lowering.compiler import FUSED_OPERATORS_MAX
from jobrunner.dataset.plan.estimates import RECORDS_MAX
from jobrunner.dataset.plan.graph import InputRole, Node, PlanEdge, only_filters_or_projects, topological, trace_back
from jobrunner.dataset.plan.nodes import JoinNode, LimitNode, ReadNode, RepartitionNode, reads_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.scans.interface import PrunedSource
from jobrunner.engine.functions.context import IN_TASK
from jobrunner.engine.graph.stages import graph_of
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.run_options import CollectOptions, parse_urls
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import UNSIZED, InputFile, PlannedInput

# One CPU processes this much in about the time that a cluster takes to start.
SMALL_BYTES_MAX = 32 << 20

# One CPU processes this much in about the time that a running cluster adds to a job, whose slots start cold.
_JOB_OVERHEAD_BYTES = 24 << 20

# A join, a grouping or a sort of columns costs as much as reading this fraction of their size as text.
_KEYED_STEP_COST = 1 / 3

# Later steps mostly get fewer rows, so only this many count for each source.
_KEYED_STEPS_MAX = 3

# The display of a dataset may process this much, which takes a few seconds at most.
_DISPLAY_BYTES_MAX = 4 * SMALL_BYTES_MAX
_DISPLAY_ROWS_MAX = 100_000

_TOO_LARGE_BYTES = _DISPLAY_BYTES_MAX + 1

# Opening a file takes about as long as processing this many bytes.
_FILE_OPEN_BYTES = 8 << 10

# The same for an object store, whose requests take more CPU time and hold the GIL.
_OBJECT_OPEN_BYTES = 32 << 10

_COMPRESSION_RATIO = 4  # The assumed factor by which a compressed file expands.

# Columnar data is faster to process, so its size is divided by this factor.
_TABLE_SPEEDUP = 12

# Each row counts as at least this many bytes, however well it is compressed.
_ROW_BYTES = 4

_ALL_ROWS = frozenset({"all rows"})
_LOCAL_OPTIONS = {"settings", "mappers", "reducers", "limit", "params", "max_error_rate", "name", "progress"}
_PREVIEW_OPTIONS = {"settings", "progress"}
_CLUSTER_SECTIONS = ("cluster", "worker", "attempt", "web", "notify")  # Sections of the settings.


# Wait for inline tasks in other threads, which also set the variable IN_TASK.
@planning_lock()
def needs_cluster(root: Node, options: CollectOptions) -> bool:
    """Return whether a query's options, functions or sources prevent local execution. Raises SpecError."""
    option_names = {name for name, value in options.items() if value is not None}
    if option_names - _LOCAL_OPTIONS or IN_TASK in os.environ or any(node.functions for node in topological(root)):
        return True
    for node in reads_of(root):
        format = input_format(node.source.format)
        if not format.open_source().pins_versions or not (is_built_in(format) or type(format) in (Items, ArrowData)):
            return True
    settings = checked_settings(options.get("settings"))
    has_cluster_settings = any(getattr(settings, name) != getattr(Settings(), name) for name in _CLUSTER_SECTIONS)
    return has_cluster_settings or bool(settings.output.external_lock)


def local_query(root: Node, plan: ResolvedPlan, job: Job, options: CollectOptions) -> LocalQuery | None:
    """Return the terms on which a dataset's job may run in this process, or None. `plan` is the optimized one."""
    if needs_cluster(root, options):
        return None

    schemaless_reads = [node for node in reads_of(plan.root) if node not in plan.scans]
    typed_bytes = scanned_bytes(plan)
    # The budget that is left for the sources without a schema.
    spare_bytes = SMALL_BYTES_MAX - typed_bytes
    if spare_bytes < 0 or looks_large(schemaless_reads):
        return None

    def is_small(inputs: Sequence[PlannedInput]) -> bool:
        more_bytes = schemaless_bytes(job, inputs)
        slots = default_slots(checked_settings(options.get("settings")))
        work_bytes = typed_bytes + keyed_bytes(plan) + more_bytes
        return more_bytes <= spare_bytes and not cluster_choice.pays_off(work_bytes, slots=slots)

    if schemaless_reads:
        return LocalQuery(is_small=is_small)
    if not is_small(()):
        return None
    return LocalQuery(is_read_here=not options.get("mappers") and _only_reads_arrow_data(plan, job))


def may_write_locally(root: Node, format: OutputFormat | str, options: Mapping[str, Any]) -> bool:
    """Return whether a write may follow the rule for queries, as far as that is known before it is compiled."""
    format = output_format(format)
    if isinstance(format, TransactionalFormat) or not is_built_in(format) or not is_local(os.fspath(options["output"])):
        return False
    # The result of a cross join may be huge although its input is small.
    if any(isinstance(node, JoinNode) and node.spec.is_cross for node in topological(root)):
        return False
    if any(node.source.incremental for node in reads_of(root)):
        return False
    return not needs_cluster(root, _query_options(options)) and not looks_large(reads_of(root))


def local_write(root: Node, deferred: DeferredPlan, options: Mapping[str, Any]) -> LocalQuery:
    """Like `local_query`, for a plan that is compiled only when its job is planned."""

    def is_small(inputs: Sequence[PlannedInput]) -> bool:
        assert deferred.compiled is not None
        job = job_from_graph(deferred.compiled.graph, outputs=deferred.compiled.graph.named_outputs)
        query = local_query(root, deferred.compiled.optimized, job, _query_options(options))
        return query is not None and (query.is_small is None or query.is_small(inputs))

    return LocalQuery(is_small=is_small, is_write=True)


def _query_options(options: Mapping[str, Any]) -> CollectOptions:
    return cast(CollectOptions, {name: value for name, value in options.items() if name not in ("output", "mode")})


def _only_reads_arrow_data(plan: ResolvedPlan, job: Job) -> bool:
    """Return whether all sources are tables in memory, and no class of the user's can send the job to a cluster."""
    from jobrunner.engine.shipping.packing.pickling import may_have_user_code  # Lazy, because workers never need it.

    are_in_memory = all(isinstance(node.source.format, ArrowData) for node in reads_of(plan.root))
    return are_in_memory and not may_have_user_code(graph_of(job))


@planning_lock()
def is_preview(node: LimitNode, options: CollectOptions) -> bool:
    """Return whether rows to show come straight from a source, so that its size and its kind do not matter."""
    # A job that ran inside a task would replace the state of that task's own job.
    if options.keys() - _PREVIEW_OPTIONS or IN_TASK in os.environ:
        return False
    _, *between, _ = topological(node)
    if any(isinstance(step, RepartitionNode) for step in between):
        return False
    # A longer chain would store all its rows halfway.
    return len(between) < FUSED_OPERATORS_MAX // 2 and all(map(only_filters_or_projects, between))


class ClusterChoice:
    """Decides whether a query that this process could run is worth a cluster.

    As in the ski rental problem, a cluster starts once it would have saved the queries so far as much as a start costs.
    """

    def __init__(self) -> None:
        self._missed_bytes = 0.0

    def pays_off(self, work_bytes: float, *, slots: int) -> bool:
        """Return whether to use a cluster for this much work, in bytes of text. If not, note the time that is lost."""
        saved_bytes = work_bytes - work_bytes / slots - _JOB_OVERHEAD_BYTES
        if saved_bytes <= 0:
            return False
        from jobrunner.cluster.idle_cluster import cluster_cache  # Lazy, because most small queries never need it.

        self._missed_bytes += saved_bytes
        if self._missed_bytes < SMALL_BYTES_MAX and not cluster_cache.has_local_cluster:
            return False
        self._missed_bytes = 0
        return True


cluster_choice = ClusterChoice()


def keyed_bytes(plan: ResolvedPlan) -> float:
    """Return the cost, in bytes, of the joins, groupings and sorts that follow the sources with a schema."""
    steps = defaultdict[Node, int](int)  # The most such steps between each node and the result.
    for node in reversed(topological(plan.root)):
        for source, use in zip(node.inputs, node.uses, strict=True):
            is_keyed = use.shuffles and any(key.fields for key in (use.key, *use.compared))
            steps[source] = max(steps[source], steps[node] + is_keyed)

    sizes = {node: plan.pruned_source(node).size for node in reads_of(plan.root) if node in plan.scans}
    keyed_sizes = (size.bytes * min(steps[node], _KEYED_STEPS_MAX) for node, size in sizes.items() if size)
    return _KEYED_STEP_COST * sum(keyed_sizes)


def is_quick_to_display(plan: ResolvedPlan) -> bool:
    """Return whether the sources of an optimized plan are known to be small, except those that a limit cuts short."""
    whole_reads = _whole_reads(plan)
    typed_bytes = sum(_source_bytes(plan.pruned_source(node)) for node in whole_reads if node in plan.scans)

    schemaless = [node for node in whole_reads if node not in plan.scans]
    if typed_bytes > _DISPLAY_BYTES_MAX or not all(map(_has_local_size, schemaless)):
        return False
    return not looks_large(schemaless, bytes_max=_DISPLAY_BYTES_MAX - typed_bytes)


def _whole_reads(plan: ResolvedPlan) -> list[ReadNode]:
    needs = trace_back(plan.root, _ALL_ROWS, _rows_needed)
    return [node for node in reads_of(plan.root) if needs[node]]


def _rows_needed(edge: PlanEdge, needed: Set[str]) -> Set[str]:
    """Return `_ALL_ROWS` if a node reads this input to its end, given what is `needed` of the node."""
    if edge.use.shuffles or isinstance(edge.node, RepartitionNode):
        return _ALL_ROWS
    if isinstance(edge.node, LimitNode) and edge.node.count <= _DISPLAY_ROWS_MAX:
        return set()
    return needed if edge.use.role is InputRole.EACH_ROW else _ALL_ROWS


def _has_local_size(node: ReadNode) -> bool:
    """Return whether `looks_large` can measure a source. A missing file counts as empty, so that a run reports it."""
    if isinstance(node.source.format, Items):
        return True

    urls = parse_urls("input", node.source.urls)
    if not all(map(is_local, urls)):
        return False
    if any(_local_paths(node)):
        return True
    return isinstance(node.source.format, FileInputFormat) and not list_inputs(urls, may_be_empty=True).files


def looks_large(reads: Iterable[ReadNode], *, bytes_max: int = SMALL_BYTES_MAX) -> bool:
    """Return whether these sources' items or local files are too large for local execution, without importing Arrow."""
    size = 0
    for node in reads:
        if isinstance(node.source.format, Items) and len(node.source.format.items) > RECORDS_MAX:
            return True
        for path in _local_paths(node):
            # Planning reports the error later.
            with suppress(OSError):
                size += _FILE_OPEN_BYTES + os.path.getsize(path)
            if size > bytes_max:
                return True
    return False


def _local_paths(node: ReadNode) -> Iterator[str]:
    for url in filter(is_local, parse_urls("input", node.source.urls)):
        for match in glob.iglob(local_path(url)):
            yield match
            for directory, _, names in os.walk(match):
                yield from (os.path.join(directory, name) for name in names)


def scanned_bytes(plan: ResolvedPlan) -> int:
    """Return the cost, in bytes, of reading those sources of an optimized plan that have a schema."""
    return sum(_source_bytes(plan.pruned_source(node)) for node in reads_of(plan.root) if node in plan.scans)


def _source_bytes(source: PrunedSource) -> int:
    opening_bytes = source.files * _FILE_OPEN_BYTES
    if opening_bytes > SMALL_BYTES_MAX:
        return _TOO_LARGE_BYTES
    if source.size is not None:
        return opening_bytes + max(source.size.bytes // _TABLE_SPEEDUP, source.size.rows * _ROW_BYTES)
    if listing := scan_listing_of(input_format(source.input.format)):
        return sum(map(_input_bytes, listing.files))
    return _TOO_LARGE_BYTES


def schemaless_bytes(job: Job, inputs: Iterable[PlannedInput]) -> int:
    """Return the cost, in bytes, of reading those sources of a planned job that have no schema."""
    # A dataset wraps the format of each source that has a schema.
    is_scanned = [isinstance(source.format, FormatWrapper) for source in graph_of(job).sources]
    return sum(_input_bytes(planned) for planned in inputs if not is_scanned[planned.source])


def _input_bytes(planned: PlannedInput) -> int:
    if not isinstance(planned, InputFile):
        # A split that carries its own data, in a large blob if `is_stored`.
        return _TOO_LARGE_BYTES if planned.is_stored else len(planned.data) + planned.data_bytes
    if planned.bytes == UNSIZED:
        return _TOO_LARGE_BYTES
    ratio = _COMPRESSION_RATIO if compression_of(planned.url) else 1
    opening_bytes = _OBJECT_OPEN_BYTES if is_object_store(planned.url) else _FILE_OPEN_BYTES
    return opening_bytes + max(planned.data_bytes, ratio * planned.bytes)
