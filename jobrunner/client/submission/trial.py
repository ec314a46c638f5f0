"""Trial runs with the option `limit`, which read only the first records of each source.

A trial has the splits of a full run, up to the split in which the limit is reached. The submitter finds that split by
counting records. Functions therefore see the same files in the same tasks as in a full run.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from jobrunner.data.formats.limit import RecordBudget
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.planner.splits import InputDivision
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.spec.plan_values import FileRange, InputPlan, OutputTarget, PlannedInput


def check_trial_output(request: JobRequest, target: OutputTarget) -> None:
    """Raise SpecError if a trial would replace the result of a full run."""
    # With this mode nothing is replaced. Tables have it too: a trial may only create them.
    if not request.limit or request.file_mode == "error" or request.graph.is_single_file:
        return
    from jobrunner.commit.reader import NoOutput, manifest_of, open_output

    try:
        is_trial = bool(manifest_of(open_output(target.url)).limit)
    except NoOutput:
        return
    if not is_trial:
        raise SpecError(
            f"limit: {shown_url(target.url)} has the result of a full run, which a trial must not replace; choose "
            "another output"
        )


def trial_division(request: JobRequest, division: InputDivision) -> InputDivision:
    """Return the first splits of each source, which hold the records that a trial reads. Raises SpecError."""
    from jobrunner.engine.planner.build import input_plans

    first_splits = []
    # For each source, how many records to read from the last of its splits.
    last_records = []
    plans = input_plans(request.graph, division.section)
    for source, plan, splits in zip(request.graph.sources, plans, division.splits, strict=True):
        batches = traits_of(source.map).takes == "batches"
        split_count = 1
        remaining = request.limit
        for split in splits[:-1]:
            count = _count_records(plan, division.files, split, remaining, batches=batches)
            if count >= remaining:
                break
            split_count += 1
            remaining -= count
        first_splits.append(splits[:split_count])
        last_records.append(remaining)
    return replace(division, splits=first_splits, last_records=last_records)


def _count_records(
    plan: InputPlan, files: Sequence[PlannedInput], split: list[FileRange], limit: int, *, batches: bool
) -> int:
    from jobrunner.engine.runtime.user_code import summary

    budget = RecordBudget(limit)
    try:
        for file_range in split:
            if budget.left:
                reader = budget.open_file_range(plan, files, file_range, {}, lambda *bad: None, batches=batches)
                parts = reader.batches() if batches else reader
                for _ in parts:
                    pass
    except Exception as error:
        # A custom format is user code.
        if isinstance(error, JobrunnerError):
            reason = error.message
        else:
            reason = summary(error)
        raise SpecError(f"limit: cannot count the first records of the input: {reason}") from error
    return limit - budget.left
