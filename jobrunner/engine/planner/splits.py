"""The division of a job's input into splits, one for each map task. Each input of files passes through three steps.

1. `task_goals.py` decides how many tasks the input should get.
2. `file_cuts.py` decides where each file may be cut.
3. `packing.py` cuts the files into byte ranges, and packs the ranges into splits.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.engine.planner.file_cuts import CutChooser, FileProbe, known_bytes
from jobrunner.engine.planner.packing import FileToSplit, Split, pack_splits
from jobrunner.engine.planner.task_goals import (
    GoalChooser,
    RequiredTasks,
    RowsPerTask,
    SplitRequest,
    effective_settings,
)
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import FileRange, PlannedInput, file_bytes, files_among


class InputDivision(msgspec.Struct, frozen=True, kw_only=True):
    files: Sequence[PlannedInput]  # The listing, which now also says how each file may be divided.
    splits: Sequence[Sequence[Split]]  # The splits of each input. No split is empty, so an empty input has none.
    section: InputSection  # The `input` settings, with the split limits that were applied.
    required_tasks: int = 0  # The number of map tasks that the user or the functions demand, over all inputs.
    has_whole_files: bool = False  # Some file cannot be cut.
    last_records: Sequence[int] = ()  # With `limit`, the number of records to read from each input's last split.
    rows: int = 0  # The estimated number of rows, as far as it is known. It is counted only in a job with a model.
    exact_rows: Mapping[int, int] = {}  # The rows of each input whose number is known. For display only.

    @property
    def bytes(self) -> int:
        """The size of the input. A file of unknown size counts as -1."""
        return sum(map(file_bytes, self.files))

    @property
    def data_bytes(self) -> int:
        """The size of what the tasks read, as far as it is known. It includes sources other than files."""
        return sum(file.data_bytes for file in self.files)


def plan_splits(listing: Sequence[PlannedInput], request: SplitRequest, probe: FileProbe) -> InputDivision:
    """Divide the files of a listing, which is sorted by input. Raises SpecError if a file does not match its format."""
    all_files = files_among(listing)
    section = effective_settings(all_files, request)
    job_bytes = known_bytes(all_files)
    goals = GoalChooser(listing, request, section.split_bytes)
    by_source = [list[PlannedInput]() for _ in request.workloads]
    for file in listing:
        by_source[file.source].append(file)

    files = list[PlannedInput]()
    splits = list[list[Split]]()
    required_tasks = 0
    rows = 0
    exact_rows = dict[int, int]()
    has_whole_files = False
    # A workload describes one input.
    for workload, inputs in zip(request.workloads, by_source, strict=True):
        format = workload.format
        if not isinstance(format, FileInputFormat):
            # Each entry is already a split, so its range is a dummy.
            splits.append([[FileRange(index, 0, 1)] for index in range(len(files), len(files) + len(inputs))])
            files += inputs
            has_whole_files |= bool(inputs)
            continue

        source_files = files_among(inputs)
        goal = goals.choose(source_files, workload)
        file_rows = probe.count_rows(source_files, workload) if workload.counts_rows and source_files else ()
        rows += sum(file_rows)
        # Reading the footers is worth it only for slow functions.
        if isinstance(goal, RequiredTasks) and (footer_rows := probe.exact_rows(source_files, workload)):
            exact_rows[len(splits)] = footer_rows
        if isinstance(goal, RequiredTasks) and (task_rows := request.task_rows(workload, sum(file_rows), goal.count)):
            goal = RowsPerTask(divide_up(sum(file_rows), task_rows), task_rows, file_rows)

        entries = [FileToSplit(index, file) for index, file in enumerate(source_files, start=len(files))]
        CutChooser(entries, workload, format, request, section, job_bytes, probe).choose(goal)
        splits.append(pack_splits(entries, format, goal, section))
        files += [entry.file for entry in entries]
        has_whole_files |= not all(entry.is_splittable for entry in entries)
        if isinstance(goal, RequiredTasks):
            required_tasks += goal.count

    return InputDivision(
        files=files,
        splits=splits,
        section=section,
        required_tasks=required_tasks,
        has_whole_files=has_whole_files,
        rows=rows,
        exact_rows=exact_rows,
    )


def with_shared_splits(division: InputDivision, owners: Mapping[int, int]) -> InputDivision:
    """Give some inputs a copy of the files and splits of others. See `JobGraph.split_owners`."""
    file_sources = [file.source for file in division.files]
    files = list[PlannedInput]()
    splits = list[list[Split]]()
    for source in range(len(division.splits)):
        owner = owners.get(source, source)
        start = bisect_left(file_sources, owner)
        end = bisect_left(file_sources, owner + 1)

        shift = len(files) - start
        splits.append(
            [[replace(piece, file=piece.file + shift) for piece in split] for split in division.splits[owner]]
        )
        files += [replace(file, source=source) for file in division.files[start:end]]
    return replace(division, files=files, splits=splits)
