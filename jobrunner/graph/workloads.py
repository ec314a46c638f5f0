"""The needs of a job's functions that affect its splits. `planner.splits` makes the decisions."""

from jobrunner.formats.registry import input_format, output_format
from jobrunner.formats.values.items import Items
from jobrunner.functions.decorators import (
    has_slot_setup,
    is_async,
    is_batch,
    takes_blocks,
    takes_split,
    user_functions,
)
from jobrunner.functions.reducers import BuiltinReducer
from jobrunner.graph.definition import JobDefinition
from jobrunner.planner.splits import Workload


def workloads_of(job: JobDefinition) -> list[Workload]:
    """Return the workload of each of the job's sources."""
    feeds_expensive = _feeds_expensive(job)
    # Each map task may write a file to every partition, so fewer tasks write fewer files.
    writes_partitions = len(job.stages) == 1 and bool(output_format(job.output_format).partitioning())
    workloads = []
    for source, is_upstream in zip(job.sources, feeds_expensive, strict=True):
        format = input_format(source.format)
        has_unsized_work = isinstance(format, Items) or format.one_record_per_file
        # Such a task reads quickly, and a larger split combines more rows, so less data is written and merged.
        combines_batches = is_batch(source.map) and isinstance(job.first.reduce, BuiltinReducer)
        workload = Workload(
            format=format,
            fills_slots=has_unsized_work or is_upstream or _is_expensive(source.map),
            prefers_large_splits=combines_batches or writes_partitions,
            takes_split=takes_split(source.map),
            takes_blocks=takes_blocks(source.map),
        )
        workloads.append(workload)
    return workloads


def _feeds_expensive(job: JobDefinition) -> list[bool]:
    """Return whether each source feeds an expensive map stage, which has only as many tasks as its parents."""
    steps = (*job.chain, *job.added_steps)
    stages = job.stages
    feeding = set[str]()
    for stage in reversed(stages):
        if stage.is_reduce or not stage.parents:
            continue
        if stage.name in feeding or _is_expensive(steps[stage.step].map):
            feeding.update(stage.parents)
    roots = [stage for stage in stages if not stage.parents]
    found = []
    for source in range(len(job.sources)):
        reader = next(root for root in reversed(roots) if root.first_source <= source)
        found.append(reader.name in feeding)
    return found


def _is_expensive(function: object) -> bool:
    """Return True for an async map function, and for a class with `setup_slot()`."""
    return any(is_async(one) or has_slot_setup(one) for one in user_functions(function))
