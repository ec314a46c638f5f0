"""Reading several byte ranges through the entry point of map tasks."""

from collections.abc import Iterator, MutableMapping, Sequence
from typing import Any

from jobrunner.formats.inputs import SkipRecord, open_file_range
from jobrunner.spec.plan_values import FileRange, InputFile, InputPlan


def record_lists(
    plan: InputPlan,
    files: Sequence[InputFile],
    ranges: Sequence[FileRange],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[list[Any]]:
    for file_range in ranges:
        yield from open_file_range(plan, files, file_range, counters, skip_record)


def record_batches(
    plan: InputPlan,
    files: Sequence[InputFile],
    ranges: Sequence[FileRange],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[Any]:
    for file_range in ranges:
        yield from open_file_range(plan, files, file_range, counters, skip_record, batches=True).batches()
