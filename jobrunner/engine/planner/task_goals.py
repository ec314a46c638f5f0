"""How many map tasks each input of a job gets, given its rule (see `task_rules.py`). The first matching row applies.

the rows feed a model                 RowsPerTask     see `model_tasks.py`, if their number is known
the rule has a minimum                RequiredTasks   at least that many, even for a small input
a small input with `useful_tasks`     RequiredTasks   that many, up to two for each slot
a dataset's Parquet files             PreferredTasks  a multiple of the slot count, if each task has enough to read
less than one split for each slot     PreferredTasks  one for each slot, if each task has enough to read
otherwise                             SplitBySize     one for each `input.split_bytes` (see `counts.py`)
"""

from collections.abc import Callable, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.inputs import FileSource
from jobrunner.data.formats.read_context import ScanWork, opening_bytes
from jobrunner.data.storage.urls import compression_of
from jobrunner.engine.planner.counts import SPLITS_PER_SLOT, TASKS_MAX_DIVISOR, small_split_bytes, split_bytes_for
from jobrunner.engine.planner.task_rules import Sizing
from jobrunner.engine.planner.workloads import Workload
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection, LimitsSection
from jobrunner.support.spec.plan_values import InputFile, PlannedInput, files_among

# A task is added for an idle slot only if it gets this many bytes,
TASK_BYTES_MIN = 4 << 20

_PYTHON_ROWS_MIN = 1 << 15  # or this many rows for a Python function.

# If the work per byte is small, splits may be up to this many times the default size.
_SPLIT_FACTOR_MAX = 4

# Where the work does not follow the bytes, a second task for each slot evens it out.
_UNEVEN_TASKS_PER_SLOT = 2

# The stored size that is assumed for a row of Parquet whose footer has not been read.
_ROW_BYTES = 8

# The compression ratio that is assumed for text that has not been examined.
_ASSUMED_RATIO = 4

_FILES_UNLIMITED = 1 << 30


class RequiredTasks(msgspec.Struct, frozen=True):
    """A number of tasks that the user or the function needs. Even small files are divided to reach it."""

    count: int


class RowsPerTask(RequiredTasks, frozen=True):
    """Tasks of `task_rows` each, from files that have about `file_rows`."""

    task_rows: int
    file_rows: Sequence[int]


class PreferredTasks(msgspec.Struct, frozen=True):
    """A number of tasks that keeps the slots busy. Files are cut to reach it only where that is cheap and safe."""

    count: int


class SplitBySize:
    """Any number of tasks: the split size decides."""


TaskGoal = RequiredTasks | PreferredTasks | SplitBySize


class SplitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The options that determine a job's splits, together with its list of files."""

    workloads: Sequence[Workload]  # For each input, its format and the needs of the functions that process it.
    section: InputSection
    slots: Callable[[], int]  # Asks the masters, so it is called only if the splits depend on it.
    slots_max: int | None = None
    tasks_max: int = LimitsSection().tasks_max

    @property
    def has_custom_split_bytes(self) -> bool:
        return self.section.split_bytes != InputSection().split_bytes

    def usable_slots(self) -> int:
        slots = self.slots()
        return max(1, min(slots, self.slots_max or slots))

    def split_bytes(self, input_bytes: int) -> int:
        if self.has_custom_split_bytes:
            return self.section.split_bytes
        return split_bytes_for(input_bytes, slots=self.usable_slots, tasks_max=self.tasks_max)

    def tasks_min(self, workload: Workload, input_bytes: int | None = None) -> int | None:
        """Return the minimum number of tasks for an input, if it has a minimum."""
        if workload.rule.sizing is Sizing.GIVEN:
            # The inputs share the tasks.
            return divide_up(workload.rule.tasks, len(self.workloads))
        return workload.rule.tasks_min(self.usable_slots, input_bytes)

    def task_rows(self, workload: Workload, rows: int, tasks: int) -> int:
        """Return the rows in each task of an input that would otherwise get `tasks`, or 0 if rows do not decide."""
        model = workload.rule.model
        if model is None or self.has_custom_split_bytes:
            return 0
        tasks_max = max(1, self.tasks_max // TASKS_MAX_DIVISOR)
        return model.task_rows(rows, tasks=tasks, slots=self.usable_slots(), tasks_max=tasks_max)

    def scan_tasks(self, input_bytes: int, work: ScanWork, *, calls_python: bool = False) -> int:
        """Return the number of tasks for a dataset's scan of Parquet files, given the default split size."""
        read_bytes = int(input_bytes * max(work.share, 1 / _SPLIT_FACTOR_MAX))  # `share`: the fraction that is read.
        tasks = max(1, divide_up(read_bytes, self.split_bytes(read_bytes)))
        tasks_max = max(1, min(work.groups, (input_bytes + work.opening_bytes) // TASK_BYTES_MIN))

        # Python is slow enough that it pays to divide a row group among several tasks.
        if calls_python:
            tasks_for_rows = max(work.rows // _PYTHON_ROWS_MIN, min(work.rows, read_bytes // TASK_BYTES_MIN))
            tasks_max = max(tasks_max, self.limit_to_slots(tasks_for_rows))
        if tasks >= tasks_max:
            return tasks_max
        return min(tasks_max, self.round_up_to_slots(tasks))

    def round_up_to_slots(self, tasks: int) -> int:
        slots = self.usable_slots()
        return divide_up(tasks, slots) * slots

    def limit_to_slots(self, tasks: int) -> int:
        if tasks < 2:  # Avoids a request to the masters.
            return tasks
        return min(tasks, self.usable_slots(), self.tasks_max // TASKS_MAX_DIVISOR)


class GoalChooser:
    """Chooses the goal of each input that consists of files."""

    def __init__(self, listing: Sequence[PlannedInput], request: SplitRequest, split_bytes: int) -> None:
        files = files_among(listing)
        self._request = request
        self._split_bytes = split_bytes
        self._job_bytes = bytes_to_split(files)
        self._non_file_tasks = len(listing) - len(files)

    def choose(self, files: Sequence[InputFile], workload: Workload) -> TaskGoal:
        request = self._request
        input_bytes = bytes_to_split(files)
        rule = workload.rule
        if rule.sizing is Sizing.GIVEN and self._job_bytes:
            file_tasks = rule.tasks - self._non_file_tasks
            return RequiredTasks(max(1, round(file_tasks * input_bytes / self._job_bytes)))
        tasks_min = request.tasks_min(workload, input_bytes)
        if tasks_min is None:
            useful_slots = 0 if request.has_custom_split_bytes else request.limit_to_slots(rule.tasks)
            if useful_slots > max(1, input_bytes // TASK_BYTES_MIN):
                return RequiredTasks(min(rule.tasks, _UNEVEN_TASKS_PER_SLOT * useful_slots))
            return self._choose_for_idle_slots(files, workload, input_bytes)
        if rule.sizing is Sizing.GIVEN:
            # All files are empty, so the inputs get equal shares.
            return RequiredTasks(tasks_min)
        tasks_for_bytes = divide_up(input_bytes, self._split_bytes)
        tasks_for_files = divide_up(len(files), request.section.split_files_max)
        return RequiredTasks(request.round_up_to_slots(max(tasks_min, tasks_for_bytes, tasks_for_files)))

    def _choose_for_idle_slots(self, files: Sequence[InputFile], workload: Workload, input_bytes: int) -> TaskGoal:
        request = self._request
        source = workload.format.open_source()
        if request.has_custom_split_bytes or not isinstance(source, FileSource) or source.chooses_splits:
            return SplitBySize()
        if workload.scan:  # A dataset's Parquet files.
            return PreferredTasks(request.scan_tasks(input_bytes, workload.scan, calls_python=workload.calls_python))
        if workload.needs_whole_files:
            return SplitBySize()
        work_bytes = opening_bytes(file.url for file in files if file.bytes)
        work_bytes += sum(file.bytes * (_ASSUMED_RATIO if compression_of(file.url) else 1) for file in files)
        tasks = work_bytes // TASK_BYTES_MIN
        if workload.calls_python and source.can_seek_to_row:
            tasks = max(tasks, input_bytes // (_ROW_BYTES * _PYTHON_ROWS_MIN))
        tasks = request.limit_to_slots(tasks)
        if tasks < 2 or tasks < divide_up(input_bytes, self._split_bytes):
            return SplitBySize()
        return PreferredTasks(tasks)


def effective_settings(files: Sequence[InputFile], request: SplitRequest) -> InputSection:
    """Adapt the limits of a split to the job. A limit that the user has set stays as it is."""
    section = request.section
    default = InputSection()
    split_bytes = request.split_bytes(bytes_to_split(files))
    prefers_large_splits = all(workload.prefers_large_splits for workload in request.workloads)
    if prefers_large_splits and not request.has_custom_split_bytes:
        large_bytes = _large_split_bytes(section.split_bytes, sum(file.bytes for file in files), request.slots)
        split_bytes = max(split_bytes, large_bytes)
    if split_bytes == default.split_bytes and all(workload.shuffles_every_pair for workload in request.workloads):
        # Without a combiner, large splits have no benefit.
        split_bytes = small_split_bytes(bytes_to_split(files))
    has_given_tasks = any(workload.rule.sizing is Sizing.GIVEN for workload in request.workloads)
    if has_given_tasks and section.split_files_max == default.split_files_max:
        section = replace(section, split_files_max=_FILES_UNLIMITED)
    return replace(section, split_bytes=split_bytes)


def _large_split_bytes(split_bytes: int, input_bytes: int, slots: Callable[[], int]) -> int:
    """Double the split size for as long as each slot still gets several splits."""
    size = split_bytes
    while size < split_bytes * _SPLIT_FACTOR_MAX:
        splits = divide_up(input_bytes, 2 * size)
        # The first condition avoids a request to the masters for a small input.
        if splits < SPLITS_PER_SLOT or splits < SPLITS_PER_SLOT * slots():
            break
        size *= 2
    return size


def bytes_to_split(files: Iterable[InputFile]) -> int:
    """Return the total size without skipped row groups. An unknown size (-1) counts as 1, so the file gets a range."""
    return sum(abs(file.wanted_bytes) for file in files)
