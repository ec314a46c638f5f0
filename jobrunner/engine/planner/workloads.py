"""The properties of a job's functions that affect its splits. `splits.py` makes the decisions."""

import msgspec

from jobrunner.data.formats.inputs import InputFormat, unwrapped
from jobrunner.data.formats.read_context import ScanWork
from jobrunner.data.formats.source_kinds import scan_work_of
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.traits import (
    is_batch,
    is_fused,
    is_stage_function,
    traits_of,
    user_functions,
)
from jobrunner.engine.graph.stages import JobGraph, StageFunctions
from jobrunner.engine.planner.task_rules import TaskRule, TaskRules, upstream_stages


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The format of one input, and the needs of the functions that process it."""

    format: InputFormat
    rule: TaskRule = TaskRule()
    prefers_large_splits: bool = False  # Fewer tasks shuffle fewer rows or write fewer files.
    shuffles_every_pair: bool = False  # A per-record map function feeds a shuffle without a combiner.
    needs_whole_files: bool = False  # The function may rely on seeing a compressed or small file whole.
    calls_python: bool = False  # Processing a record takes much longer than decoding it.
    may_share_records: bool = True  # Several tasks may divide the records of a small file.
    scan: ScanWork | None = None  # Set if a dataset has read the Parquet footers of the input.
    is_narrowed: bool = False  # A dataset has found the columns of the input, and chosen some.
    counts_rows: bool = False  # The tasks of this stage or a later one depend on the number of rows.


def workloads_of(graph: JobGraph, mappers: int | None = None) -> list[Workload]:
    rules = TaskRules(graph, mappers=mappers)
    before_python = upstream_stages(graph, lambda stage: _calls_python(stage.function))
    # Each map task may write a file to every partition directory, so fewer tasks write fewer files.
    writes_partitions = len(graph.stages) == 1 and bool(graph.output_format.partitioning())

    models = (rules.of(stage).model for stage in graph.stages)
    counts_rows = any(model and (model.waits_on_disk or model.batch_rows > 1) for model in models)

    workloads = []
    for stage in graph.stages:
        for source in stage.sources:
            format = unwrapped(source.format)  # Without any wrapper that selects columns.
            # A @batch function with a built-in reducer is fast, and shuffles fewer rows if its splits are larger.
            combines_batches = is_batch(source.map) and is_fold(stage.functions.reduce)

            # The programs of Streaming and mrjob need no whole files, because Hadoop may also divide their input.
            needs_whole_files = is_stage_function(source.map) and not traits_of(source.map).runs_program
            # A dataset's fused (chained) operators take a whole split, but pass only records or batches to user code.
            calls_per_record = is_fused(source.map) and bool(
                user_functions(source.map)
                or stage.useful_tasks
                or stage.name in rules.before_slow_setup | before_python
            )

            is_per_record = not (is_batch(source.map) or is_stage_function(source.map))
            workload = Workload(
                format=format,
                rule=rules.of(stage, source),
                prefers_large_splits=combines_batches or writes_partitions,
                shuffles_every_pair=is_per_record and _reduces_without_combiner(stage.functions),
                needs_whole_files=needs_whole_files and not is_fused(source.map),
                calls_python=stage.name in before_python or _calls_python(source.map),
                may_share_records=calls_per_record or not needs_whole_files,
                scan=scan_work_of(source.format),
                is_narrowed=format is not source.format,
                counts_rows=counts_rows,
            )
            workloads.append(workload)
    return workloads


def _reduces_without_combiner(functions: StageFunctions) -> bool:
    if functions.reduce is None or is_fold(functions.reduce):
        return False
    return functions.combine is None


def _calls_python(function: object) -> bool:
    """Return True if the stage calls a user's function, and no limit stops it early."""
    return any(called is not None for called in user_functions(function)) and not traits_of(function).stops_early
