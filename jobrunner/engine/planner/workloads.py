"""The properties of a job's functions that affect its splits. `splits.py` makes the decisions."""

from collections.abc import Callable

import msgspec

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import InputFormat, unwrapped
from jobrunner.data.formats.read_context import ScanWork
from jobrunner.data.formats.source_kinds import MemorySource, QuerySource, scan_work_of
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.traits import (
    is_batch,
    is_expensive,
    is_fused,
    is_stage_function,
    traits_of,
    user_functions,
)
from jobrunner.engine.graph.limits import stage_request
from jobrunner.engine.graph.stages import JobGraph, Stage, StageFunctions
from jobrunner.support.spec.error_policy import ErrorPolicy


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The format of one input, and the needs of the functions that process it."""

    format: InputFormat
    fills_slots: bool = False  # Use all slots, because even a small input may take long.
    useful_tasks: int = 0  # See `Stage`.
    prefers_small_splits: bool = False  # Redoing a lost task costs much more than starting an extra task.
    prefers_large_splits: bool = False  # Fewer tasks shuffle fewer rows or write fewer files.
    shuffles_every_pair: bool = False  # A per-record map function feeds a shuffle without a combiner.
    needs_whole_files: bool = False  # The function may rely on seeing a compressed or small file whole.
    calls_python: bool = False  # Processing a record takes much longer than decoding it.
    may_share_records: bool = True  # Several tasks may divide the records of a small file.
    scan: ScanWork | None = None  # Set if a dataset has read the Parquet footers of the input.


def workloads_of(graph: JobGraph) -> list[Workload]:
    before_expensive = _upstream_stages(graph, lambda stage: _is_expensive(stage.function))
    before_small_tasks = _upstream_stages(graph, lambda stage: _needs_small_tasks(graph, stage, stage.function))
    before_python = _upstream_stages(graph, lambda stage: _calls_python(stage.function))
    # Each map task may write a file to every partition directory, so fewer tasks write fewer files.
    writes_partitions = len(graph.stages) == 1 and bool(graph.output_format.partitioning())

    workloads = []
    for stage in graph.stages:
        for source in stage.sources:
            format = unwrapped(source.format)  # Without any wrapper that selects columns.
            has_unsized_work = isinstance(format.open_source(), MemorySource | QuerySource) or isinstance(format, Files)
            # A @batch function with a built-in reducer is fast, and shuffles fewer rows if its splits are larger.
            combines_batches = is_batch(source.map) and is_fold(stage.functions.reduce)

            # The programs of Streaming and mrjob need no whole files, because Hadoop may also divide their input.
            needs_whole_files = is_stage_function(source.map) and not traits_of(source.map).runs_program
            # A dataset's fused (chained) operators take a whole split, but pass only records or batches to user code.
            calls_per_record = is_fused(source.map) and bool(
                user_functions(source.map) or stage.useful_tasks or stage.name in before_expensive | before_python
            )

            is_per_record = not (is_batch(source.map) or is_stage_function(source.map))
            needs_small_tasks = stage.name in before_small_tasks or _needs_small_tasks(graph, stage, source.map)
            is_slow = needs_small_tasks or stage.name in before_expensive or _is_expensive(source.map)

            workload = Workload(
                format=format,
                fills_slots=has_unsized_work or is_slow,
                useful_tasks=stage.useful_tasks,
                prefers_small_splits=needs_small_tasks,
                prefers_large_splits=combines_batches or writes_partitions,
                shuffles_every_pair=is_per_record and _reduces_without_combiner(stage.functions),
                needs_whole_files=needs_whole_files and not is_fused(source.map),
                calls_python=stage.name in before_python or _calls_python(source.map),
                may_share_records=calls_per_record or not needs_whole_files,
                scan=scan_work_of(source.format),
            )
            workloads.append(workload)
    return workloads


def shuffles_before_expensive_calls(graph: JobGraph) -> set[str]:
    """Return the reduce stages that decide how many tasks an expensive function gets."""
    upstream = _upstream_stages(graph, lambda stage: _needs_small_tasks(graph, stage, stage.function))
    resizable = [stage for stage in graph.stages if stage.is_reduce and not stage.tasks and not stage.samples_input]
    return {
        stage.name for stage in resizable if stage.name in upstream or _needs_small_tasks(graph, stage, stage.function)
    }


def is_expensive_stage(graph: JobGraph, stage: Stage) -> bool:
    """Return whether a stage calls an expensive function, or one that needs a GPU."""
    functions: list[object] = [source.map for source in stage.sources] or [stage.function]
    return any(_has_expensive_calls(graph, stage, function) for function in functions)


def _reduces_without_combiner(functions: StageFunctions) -> bool:
    if functions.reduce is None or is_fold(functions.reduce):
        return False
    return functions.combine is None


def _upstream_stages(graph: JobGraph, predicate: Callable[[Stage], bool]) -> set[str]:
    """Return the stages that decide the task count of a later map stage that satisfies `predicate`."""
    upstream = set[str]()
    for stage in reversed(graph.stages):
        if not stage.is_reduce and (stage.name in upstream or predicate(stage)):
            upstream.update(stage.parents)
    return upstream


def _calls_python(function: object) -> bool:
    """Return True if the stage calls a user's function, and no limit stops it early."""
    return any(called is not None for called in user_functions(function)) and not traits_of(function).stops_early


def _is_expensive(function: object) -> bool:
    return any(map(is_expensive, user_functions(function)))


def _needs_small_tasks(graph: JobGraph, stage: Stage, function: object) -> bool:
    """Return whether repeating the calls of a stage's function would cost much more than starting extra tasks.

    If `limit()` follows, extra tasks are not cheap, because each computes as many records as the limit allows.
    """
    return not traits_of(function).stops_early and _has_expensive_calls(graph, stage, function)


def _has_expensive_calls(graph: JobGraph, stage: Stage, function: object) -> bool:
    traits = traits_of(function)
    if not user_functions(function):
        return False
    if traits.has_expensive_calls or _is_expensive(function):
        return True

    has_gpus = stage_request(stage.resources, graph.resources).milli_gpus > 0
    if is_fused(function):
        return has_gpus

    # The options of a Job describe the calls of its map functions.
    if stage.is_reduce or stage.is_inserted or traits.is_stage_function:
        return False
    policy = ErrorPolicy(retries=graph.retries, timeout_s=graph.timeout_s)
    return has_gpus or is_expensive(function, stage.functions.limits, policy)
