"""The number of map tasks for each input of a job.

    `mappers` is given                          that many tasks, shared by the inputs
    items, Files(), or an expensive function    a multiple of the slots, however small the input
    otherwise                                   0, which means one task per `input.split_bytes`

`planner.build.spread_splits` then divides the files.
"""

from collections.abc import Callable, Sequence
from typing import Any

from jobrunner.formats.inputs import FileInputFormat
from jobrunner.formats.values.items import Items
from jobrunner.functions.decorators import has_slot_setup, is_async, user_functions
from jobrunner.graph.definition import JobDefinition
from jobrunner.spec.plan_values import InputFile
from jobrunner.spec.settings import InputSection


def wanted_tasks(job: JobDefinition, mappers: int | None, slots: Callable[[], int]) -> list[int]:
    """Return the number of tasks for each source, before the sizes of the sources are known."""
    if mappers:
        return [-(-mappers // len(job.sources))] * len(job.sources)
    return [max(1, slots()) if fills else 0 for fills in fills_slots(job)]


def final_tasks(
    job: JobDefinition, wanted: Sequence[int], files: Sequence[InputFile], mappers: int | None, section: InputSection
) -> tuple[int, ...]:
    """Return the number of tasks for each source of files, given their listing. It is 0 for all other sources."""
    if not any(wanted):
        return (0,) * len(wanted)
    sizes = [0] * len(wanted)
    counts = [0] * len(wanted)
    for file in files:
        sizes[file.source] += abs(file.bytes) if file.split is None else 0
        counts[file.source] += 1
    has_files = [isinstance(source.format, FileInputFormat) for source in job.sources]
    left = (mappers or 0) - sum(count for count, is_files in zip(counts, has_files, strict=True) if not is_files)
    tasks = []
    for least, size, count, is_files in zip(wanted, sizes, counts, has_files, strict=True):
        usual = max(-(-size // section.split_bytes), -(-count // section.split_files_max), 1)
        if not (is_files and least):
            tasks.append(0)
        elif mappers:
            tasks.append(max(1, round(left * size / sum(sizes))) if any(sizes) else least)
        else:
            tasks.append(-(-usual // least) * least)
    return tuple(tasks)


def fills_slots(job: JobDefinition) -> list[bool]:
    """Return whether each source gets all slots by default, because its size says little about the work."""
    sources = job.sources
    steps = (*job.chain, *job.added_steps)
    stages = job.stages
    # A map stage has as many tasks as its parents, so an expensive function also needs many tasks upstream.
    expensive: set[str] = set()
    for stage in reversed(stages):
        if not stage.is_reduce and stage.parents and (stage.name in expensive or _is_expensive(steps[stage.step].map)):
            expensive.update(stage.parents)
    roots = [stage for stage in stages if not stage.parents]
    return [
        isinstance(source.format, Items)
        or source.format.one_record_per_file
        or _is_expensive(source.map)
        or next(root for root in reversed(roots) if root.first_source <= index).name in expensive
        for index, source in enumerate(sources)
        if not isinstance(source.format, str)  # `sources` has resolved all names.
    ]


def _is_expensive(function: Any) -> bool:
    """Return True for an async map function, and for a class with `setup_slot()`."""
    return any(is_async(one) or has_slot_setup(one) for one in user_functions(function))
