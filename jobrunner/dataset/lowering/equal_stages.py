"""Merges the stages that would store the same rows, such as the shuffle of the same edges in each round of a loop.

Two stages are equal if they apply equal operators to the same input, and their readers expect the same partitions.
A stage that calls a user's function equals no other, because each call may have another result or a side effect.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence

from msgspec.structs import replace

from jobrunner.dataset.operators.chain import Fused
from jobrunner.dataset.plan.graph import fingerprint
from jobrunner.engine.graph.stages import JobGraph, Stage, StageFunctions
from jobrunner.engine.planner.task_rules import TaskRules


def with_equal_stages_merged(graph: JobGraph) -> JobGraph:
    """Return a graph in which the readers of a stage read the first equal stage instead."""
    readers = defaultdict[str, list[Stage]](list)
    for stage in graph.stages:
        for name in (*stage.parents, *stage.broadcasts):
            readers[name].append(stage)
    rules = TaskRules(graph)
    split_sharers = {source.shares_splits_with for source in graph.sources}

    kept: dict[str, Stage] = {}
    names: dict[str, str] = {}  # The kept stage that stands for each stage.
    firsts: dict[Hashable, str] = {}  # By `_work_of` and `_partitions_of`.
    for original in graph.stages:
        parents = tuple(names[name] for name in original.parents)
        stage = replace(original, parents=parents, broadcasts=tuple(names[name] for name in original.broadcasts))

        first = stage.name
        if stage.name not in split_sharers and _may_merge(stage):
            shuffles = [reader for reader in readers[stage.name] if reader.is_reduce and stage.name in reader.parents]
            partitions = frozenset(_partitions_of(reader, rules) for reader in shuffles)
            first = firsts.setdefault((_work_of(stage), partitions), stage.name)

        # A stage cannot have two edges from the same stage.
        if first == stage.name or _have_common_stage(readers[first], readers[stage.name]):
            names[stage.name] = stage.name
            kept[stage.name] = stage
        else:
            names[stage.name] = first
            readers[first] += readers[stage.name]
            if not _function_of(stage).is_rescan:
                # The rows of a source must still count as read.
                kept[first] = replace(stage, name=first, label=kept[first].label)
    return replace(graph, stages=tuple(kept.values()))


def _may_merge(stage: Stage) -> bool:
    shares_splits = any(source.shares_splits_with for source in stage.sources)
    return stage.stores_batches and not shares_splits and not stage.functions.user_functions()


def _function_of(stage: Stage) -> Fused:
    assert isinstance(stage.function, Fused), stage
    return stage.function


def _work_of(stage: Stage) -> Hashable:
    """Return a value that is equal for the stages that compute the same rows."""
    # The pickle of a format may omit its files or rows, so equal scans share one format object instead.
    formats = tuple(id(source.format) for source in stage.sources)
    options = replace(stage, name="", label="", functions=StageFunctions(), sources=())
    urls = [source.urls for source in stage.sources]
    return formats, fingerprint((urls, options, replace(_function_of(stage), is_rescan=False)))


def _partitions_of(reader: Stage, rules: TaskRules) -> Hashable:
    """Return all that decides how many partitions a reduce stage expects of its parents."""
    return rules.of(reader), reader.is_spread, reader.input_bytes, reader.reads_headers


def _have_common_stage(first: Sequence[Stage], second: Sequence[Stage]) -> bool:
    return not {stage.name for stage in first}.isdisjoint(stage.name for stage in second)
