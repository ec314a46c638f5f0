"""One schema for all parts of an output, although tasks write them independently.

    seal a part ─► widen_schema ─► ... ─► all sealed ─► reopen_narrow_parts ─► rewrite those parts ─► commit

An attempt starts with the schema of the parts sealed so far. A part is "narrow" if it had no rows, only None, fewer
fields or narrower numeric types, and was sealed before a wider one. Only narrow parts are rewritten. Schemas only
widen, so the rewriting ends. Nothing is published before that.

A task that has called the user's functions must not call them again. It becomes "moving" (see handover.py), so that its
next attempt converts the parts that its worker has kept. It runs again only if that fails.
"""

import json
from collections.abc import Mapping, Sequence

from jobrunner.master.locks.table import SealedOutput
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import (
    StageRecord,
    TaskEvent,
)
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import (
    EarlierAttempt,
    OutputResult,
)
from jobrunner.support.ids import Token
from jobrunner.support.spec.column_types import ONE_TYPE, describe_conflict, is_row_schema, is_schema, merge_schemas
from jobrunner.support.spec.notes import FALLBACK_ROLE


def widen_schema(job: JobRecord, stage: StageRecord, item: OutputResult, *, level: int) -> str:
    """Widen the schemas of the job's outputs for an attempt's parts. Return an error message if none fits, else ""."""
    frees_sizes = level >= 3
    for file in item.files:
        output = _output_of(stage, file)
        schema = job.schemas.get(output, "")
        if file.schema and file.schema != schema:
            merged = merge_schemas(schema, file.schema, frees_sizes=frees_sizes)
            if merged is None:
                return _describe_mismatch(schema, file, frees_sizes=frees_sizes)
            # Earlier files may lack a schema.
            job.has_mixed_schemas |= bool(schema) or is_row_schema(merged)
            job.schemas[output] = merged
    return ""


def _output_of(stage: StageRecord, file: OutputFile) -> str:
    """Return the output whose schema a file shares. Any final stage can write rows to a named output."""
    if is_row_schema(file.schema):
        return file.output
    return stage.spec.output


def _describe_mismatch(schema: str, file: OutputFile, *, frees_sizes: bool) -> str:
    if is_row_schema(schema) and is_row_schema(file.schema) and is_schema(schema) and is_schema(file.schema):
        conflict = describe_conflict(json.loads(schema), json.loads(file.schema), frees_sizes=frees_sizes)
        return f"output {file.output}: {conflict} in different tasks; {ONE_TYPE}"
    return (
        f"{file.file} has keys and values of types {file.schema}, other parts {schema}: a column has one type; "
        "emit values of one type, or use output_format = jsonl"
    )


def _is_narrow(job: JobRecord, stage: StageRecord, files: Sequence[OutputFile]) -> bool:
    """Return whether an attempt wrote a part whose schema differs from its output's, or pairs instead of rows."""
    if any(file.schema not in ("", job.schemas.get(_output_of(stage, file), "")) for file in files):
        return True
    stage_files = [file for file in files if file.output == stage.spec.output]
    has_pairs = any(file.records for file in stage_files) and not any(file.schema for file in stage_files)
    return has_pairs and is_row_schema(job.schema_of(stage))


def _attempts_to_convert(
    state: MasterState, job: JobRecord, stage: StageRecord, winners: Mapping[int, SealedOutput]
) -> dict[int, EarlierAttempt]:
    """Return the winners whose parts are to be converted, by partition, each with the worker that has kept them."""
    functions = job.tally.of_stage(stage.spec.name).functions.values()
    has_calls = any(function.label.role != FALLBACK_ROLE for function in functions)
    if state.level < 2 or job.submit.keeps is None or not has_calls:
        return {}
    return {
        partition: EarlierAttempt(Token(winner.token), state.address_of(winner.session))
        for partition, winner in winners.items()
        if winner.session in state.sessions.live
    }


def reopen_narrow_parts(state: MasterState, job: JobRecord) -> list[tuple[StageRecord, list[int]]]:
    """Reopen the sealed partitions whose schema differs from the job's, and return those that must run again.

    All partitions must be sealed.
    """
    if not job.has_mixed_schemas:
        return []

    job.has_mixed_schemas = False
    # Every task is already in the job's counters, so the reruns must not count twice.
    job.is_counted = True

    id = job.submit.job
    reopened = []
    for stage in job.final_stages():
        winners = state.locks.winners[id, stage.spec.name]
        schema = job.schema_of(stage)
        narrow = {task: winner.attempt for task, winner in winners.items() if _is_narrow(job, stage, winner.files)}
        if not narrow:
            # The narrow parts belong to another final stage.
            continue

        earlier = _attempts_to_convert(state, job, stage, {partition: winners[partition] for partition in narrow})
        for partition in narrow:
            job.add_written(winners[partition].files, -1)  # Subtracts these files from the job's totals.
        state.locks.unseal(id, stage.spec.name, narrow)
        for partition, attempt in narrow.items():
            # A late duplicate report must not win.
            stage.revoke(partition, attempt, state.locks.next_token())
            stage.transition(partition, TaskEvent.OUTPUT_LOST)

        cause = f"{len(narrow)} of {stage.spec.tasks} parts had a schema other than {schema}"
        job.add_event(state.at_ms, "rewritten", cause=cause)
        stage.moving.update(earlier)
        reopened.append((stage, [partition for partition in narrow if partition not in earlier]))

    job.version += 1
    return reopened
