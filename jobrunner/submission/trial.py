"""Trial runs with the option `limit`, which read only the first records of each source.

A trial has the splits of a full run, up to the one with the last record. The submitter finds that split by counting
records. So functions see the same files in the same tasks as they will later.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from jobrunner.errors import JobrunnerError, SpecError
from jobrunner.functions.decorators import is_batch, stream_of
from jobrunner.graph.definition import JobDefinition
from jobrunner.spec.plan_values import FileRange, InputFile, InputPlan, OutputTarget
from jobrunner.spec.settings import Settings
from jobrunner.storage.urls import shown_url

if TYPE_CHECKING:
    from jobrunner.spec.job import JobSpec


def check_trial_output(spec: "JobSpec", target: OutputTarget) -> None:
    """Raise SpecError if a trial would replace the result of a full run."""
    from jobrunner.commit.reader import open_output

    if spec.if_exists == "error":  # Also for a table, whose committer lets a trial only create one.
        return
    try:
        is_trial = bool(open_output(target.url).manifest.limit)
    except SpecError:  # There is nothing to replace.
        return
    if not is_trial:
        raise SpecError(
            f"limit: {shown_url(target.url)} has the result of a full run, which a trial must not replace; choose "
            "another output"
        )


def first_splits(
    job: JobDefinition, spec: "JobSpec", files: Sequence[InputFile], settings: Settings, uncut: frozenset[int]
) -> tuple[tuple[int, int], ...]:
    """Return for each source how many splits a trial reads, and how many records of the last. Raises SpecError."""
    from jobrunner.planner.build import input_plans, source_splits

    found = []
    for source, plan in enumerate(input_plans(spec, settings)):
        splits = [split for split in source_splits(spec, source, files, settings.input, uncut) if split]
        function = job.sources[source].map
        kept = 1
        left = spec.limit
        batches = is_batch(function) or stream_of(function) == "batches"
        while kept < len(splits) and (count := _count(plan, files, splits[kept - 1], left, batches=batches)) < left:
            kept = kept + 1
            left = left - count
        found.append((kept, left))
    return tuple(found)


def _count(plan: InputPlan, files: Sequence[InputFile], split: list[FileRange], most: int, *, batches: bool) -> int:
    from jobrunner.formats.limit import RecordBudget
    from jobrunner.runtime.user_code import summary

    budget = RecordBudget(most)
    try:
        for file_range in split:
            if budget.left:
                reader = budget.open_file_range(plan, files, file_range, {}, lambda *bad: None, batches=batches)
                for _ in reader.batches() if batches else reader:
                    pass
    except Exception as error:  # A custom format is user code.
        if isinstance(error, JobrunnerError):
            reason = error.message
        else:
            reason = summary(error)
        raise SpecError(f"limit: cannot count the first records of the input: {reason}") from error
    return most - budget.left
