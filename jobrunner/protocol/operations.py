"""The status of a dataset's job in terms of the user's operations, each of which may need several stages."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from jobrunner.protocol.client import EdgeKind, StageSpec
from jobrunner.protocol.status import JobStatus, StageStatus
from jobrunner.support.ids import StageName


def by_operation(status: JobStatus) -> JobStatus:
    """Return a status for display that merges the stages of each operation. The status of a `Job` is unchanged."""
    if not any(stage.operation for stage in status.stages):
        return status
    names = {str(stage.name): _display_name(stage, status) for stage in status.stages}
    groups = defaultdict[str, list[StageStatus]](list)
    for stage in status.stages:
        groups[names[stage.name]].append(stage)
    stages = [_merge_stages(name, members) for name, members in groups.items()]
    return replace(status, stages=stages, waiting_for=status.waiting_for and _rename_stages(status.waiting_for, names))


def names_for_reuse(stages: Sequence[StageStatus | StageSpec], operations: Mapping[str, str]) -> dict[str, str]:
    """Return the name under which each stage's reused tasks are listed, or "" if it only prepares the next one's input.

    A stage that sends rows to a function must not bear its name, or an edited function would seem to have been reused.
    """
    names = {str(stage.name): operations.get(stage.name, stage.name) for stage in stages}
    for source, reader in ((edge.source, stage.name) for stage in stages for edge in stage.edges):
        first_call = operations.get(reader, "").partition(" -> ")[0]
        if reader in operations and operations.get(source) == operations[reader]:
            names[source] = ""
        elif first_call.endswith(")"):
            names[source] = f" -> {names[source]}".removesuffix(f" -> {first_call}").removeprefix(" -> ")
    return names


def _display_name(stage: StageStatus, job: JobStatus) -> str:
    """Name a stage by its operation and any resources of its own, so stages with different resources stay apart."""
    name = stage.operation or stage.name
    if stage.resources == job.resources:
        return name
    return f"{name} [{stage.resources}]"


def _merge_stages(name: str, members: Sequence[StageStatus]) -> StageStatus:
    intermediate = {edge.source for stage in members for edge in stage.edges if edge.kind != EdgeKind.HEADERS}
    last_stages = [stage for stage in members if stage.name not in intermediate]

    return StageStatus(
        name=StageName(name),
        kind=members[-1].kind,
        tasks=sum(stage.tasks for stage in members),
        done=sum(stage.done for stage in members),
        running=sum(stage.running for stage in members),
        attempts=sum((Counter(stage.attempts) for stage in members), Counter()),
        reused=sum(stage.reused for stage in members),
        reruns=sum((Counter(stage.reruns) for stage in members), Counter()),
        label="; ".join(dict.fromkeys(stage.label or "" for stage in last_stages)),
        rows=sum(stage.rows or 0 for stage in last_stages),
        bytes=sum(stage.bytes or 0 for stage in last_stages),
        input_rows=sum(stage.input_rows or 0 for stage in members),
        input_bytes=sum(stage.input_bytes or 0 for stage in members),
        functions=tuple(function for stage in members for function in stage.functions),
        resources=members[0].resources,
        filtered_rows=sum(stage.filtered_rows for stage in members),
        skipped_files=sum(stage.skipped_files for stage in members),
    )


def _rename_stages(waiting_for: str, names: Mapping[str, str]) -> str:
    """Replace stage names with operation names in a wait reason, and omit stages that only wait for other stages."""
    clauses = []
    for clause in waiting_for.split("; "):
        stage, _, reason = clause.partition(": ")
        if stage not in names:
            clauses.append(clause)
        elif not reason.startswith("waiting for "):
            clauses.append(f"{names[stage]}: {reason}")
    return "; ".join(clauses) or waiting_for
