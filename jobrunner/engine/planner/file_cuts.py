"""Where the files of an input may be cut. `InputFile.cut` tells a task how to interpret its byte range.

    the format chooses its splits                     SplitStarts    at the offsets that the format returns
    compressed text or CSV that leaves slots idle     TextRanges     into equal shares of the text
    CSV whose sample has line breaks in quotes        TextRanges
    a small file, if a number of tasks is required    RecordShares   into equal shares of the records
    few row groups, read by a Python function         RecordShares
    Parquet, whose tasks need a number of rows        RecordShares
    otherwise                                         None           at any byte, if the file is splittable

A `TaskGoal` is a number of tasks that the user or the function needs (`RequiredTasks`), a number that would keep the
slots busy (`PreferredTasks`), or any number (`SplitBySize`). Files are read only through a `FileProbe`.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from typing import Protocol

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.file_checks import RECORD_SPLIT_BYTES_MAX
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.read_context import ReadContext, with_planning
from jobrunner.data.formats.registry import is_built_in
from jobrunner.data.formats.textual.blocks import LineFormat
from jobrunner.data.storage.urls import compression_of
from jobrunner.engine.planner.counts import SPLITS_PER_SLOT
from jobrunner.engine.planner.packing import FileToSplit, fits_in_split, task_count
from jobrunner.engine.planner.task_goals import (
    TASK_BYTES_MIN,
    PreferredTasks,
    RequiredTasks,
    RowsPerTask,
    SplitBySize,
    SplitRequest,
    TaskGoal,
    bytes_to_split,
)
from jobrunner.engine.planner.workloads import Workload
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import InputFile, RecordShares, SplitStarts, TextRanges

# A file with at most 1/4 of a task's bytes is not worth cutting.
_WHOLE_FILE_DIVISOR = 4

# Reading a file of this size takes less time than starting a task.
_TINY_FILE_BYTES = 1 << 20

# With n ranges, a file is decompressed about n / 2 times.
_RANGES_MAX = {"gzip": 64, "zstd": 64, "xz": 16, "bz2": 16}

_QUOTED_RANGES_MAX = 64
# A file is not examined if it would fit in a split after expanding by this ratio. The higher ratio applies if the
# file's suffix names a codec, since repetitive text such as a log compresses very well.
_RATIO_MAX = 16
_COMPRESSED_RATIO_MAX = 4_096

# Examining a zstd file imports Arrow, which would delay a tiny job.
_ZSTD_RATIO_MAX = 256


class FileProbe(Protocol):
    """The planner's only access to the content of files."""

    def whole_files(self, files: Sequence[InputFile], format: FileInputFormat, context: ReadContext) -> set[int]:
        """Return the positions of the files that cannot be cut. Raises SpecError if one does not match the format."""

    def split_starts(self, file: InputFile, format: FileInputFormat, context: ReadContext) -> Sequence[int]:
        """Return the offsets at which a format that chooses its splits starts them."""

    def compressed_text(self, file: InputFile, codecs: Container[str]) -> tuple[str, int] | None:
        """Return the file's codec and the estimated size of its text, if it has one of `codecs` and can be cut."""

    def quotes_newlines(self, files: Sequence[InputFile], format: LineFormat) -> bool:
        """Return whether a sample of these files has a line break inside a field."""

    def count_rows(self, files: Sequence[InputFile], workload: Workload) -> Sequence[int]:
        """Return the number of rows to read from each file, which may be an estimate. Return none if it is unknown."""

    def exact_rows(self, files: Sequence[InputFile], workload: Workload) -> int:
        """Return the number of rows to read from all files, if their format records it, or else 0."""


class CutChooser(msgspec.Struct, frozen=True):
    """Sets the cuts of one input's files, and marks the files that are not splittable. It modifies `entries`."""

    entries: Sequence[FileToSplit]
    workload: Workload  # The needs of the functions that process this input.
    format: FileInputFormat
    request: SplitRequest
    section: InputSection  # The input settings, with the limits of a split adapted to this job.
    job_bytes: int  # The known size of all inputs, which compete for the slots.
    probe: FileProbe

    def choose(self, goal: TaskGoal) -> None:
        context = with_planning(read_context(self.section), has_read_footers=self.workload.scan is not None)
        context = with_planning(context, has_compared_columns=self.workload.is_narrowed)
        if isinstance(goal, RequiredTasks):
            context = replace(context, tasks=goal.count)
        else:
            self._cut_compressed_text_for_idle_slots()

        if self.format.open_source().chooses_splits:
            self._cut_at_format_offsets(goal, context)
        elif isinstance(goal, RequiredTasks) and not isinstance(self.format, Files):
            self._cut_for_required_tasks(goal.count, context)
        elif isinstance(goal, PreferredTasks) and not self.workload.scan:
            self._cut_for_preferred_tasks(goal.count, context)
        else:
            self._mark_unsplittable(context)

        self._cut_around_quoted_newlines(goal)
        if isinstance(goal, RowsPerTask) and self.workload.scan and self.format.open_source().can_seek_to_row:
            # Even a small file may have the rows that complete a batch.
            for entry in self.entries:
                entry.set_cut(RecordShares())
        elif self._should_divide_row_groups(goal):
            for entry in self.entries:
                if entry.is_splittable:
                    entry.set_cut(RecordShares())

    def _files(self) -> list[InputFile]:
        return [entry.file for entry in self.entries]

    def _bytes_per_task(self, tasks: int) -> int:
        return max(1, bytes_to_split(self._files()) // tasks)

    def _mark_unsplittable(self, context: ReadContext) -> None:
        """Set `is_splittable`. Files of up to `context.split_bytes` may go unexamined, so they must not be cut."""
        unsplittable = self.probe.whole_files(self._files(), self.format, context)
        for position, entry in enumerate(self.entries):
            entry.is_splittable = position not in unsplittable

    def _cut_at_format_offsets(self, goal: TaskGoal, context: ReadContext) -> None:
        if isinstance(goal, RequiredTasks):
            context = replace(context, split_bytes=self._bytes_per_task(goal.count))
        unsplittable = self.probe.whole_files(self._files(), self.format, context)
        for position, entry in enumerate(self.entries):
            starts = self.probe.split_starts(entry.file, self.format, context)
            if position in unsplittable:
                starts = starts[:1]
            entry.set_cut(SplitStarts(tuple(starts)))

    def _cut_for_required_tasks(self, tasks: int, context: ReadContext) -> None:
        task_bytes = self._bytes_per_task(tasks)
        self._cut_compressed_text(task_bytes, slots=lambda: tasks, total_bytes=known_bytes(self._files()))
        whole_bytes_max = task_bytes // _WHOLE_FILE_DIVISOR
        self._mark_unsplittable(replace(context, split_bytes=whole_bytes_max))
        for entry in self.entries:
            if entry.file.bytes <= whole_bytes_max:
                entry.is_splittable = False
            elif self.workload.may_share_records and self._is_cheap_to_reread(entry):
                # Dividing by records is more even than by bytes, and works for every format.
                entry.set_cut(RecordShares())
                entry.is_splittable = True

    def _is_cheap_to_reread(self, entry: FileToSplit) -> bool:
        """Return whether several tasks may each read the whole file. The limit is higher if no other cut works."""
        has_other_cut = entry.is_splittable or isinstance(entry.file.cut, TextRanges)
        if has_other_cut and not self.format.has_large_blocks:
            return entry.file.bytes <= _TINY_FILE_BYTES
        return entry.file.wanted_bytes <= RECORD_SPLIT_BYTES_MAX

    def _cut_for_preferred_tasks(self, tasks: int, context: ReadContext) -> None:
        task_bytes = self._bytes_per_task(tasks)
        whole_bytes_max = task_bytes // _WHOLE_FILE_DIVISOR
        if not self.format.open_source().can_seek_to_row:
            whole_bytes_max = max(whole_bytes_max, _TINY_FILE_BYTES)

        # Examine every file that may be cut, but warn only of unsplittable files far larger than a normal split.
        split_bytes = self.section.split_bytes
        context = with_planning(
            replace(context, split_bytes=whole_bytes_max), scale_split_bytes=lambda size: split_bytes
        )
        self._mark_unsplittable(context)

        may_quote_newlines = isinstance(self.format, LineFormat) and self.format.open_source().may_quote_newlines
        for entry in self.entries:
            size = entry.file.bytes
            if size <= whole_bytes_max:
                entry.is_splittable = False
            elif may_quote_newlines and entry.is_splittable and fits_in_split(size, split_bytes):
                # A cut inside a quoted field could fail a job that succeeds with fewer slots.
                self._cut_between_rows(entry, ranges=round(size / task_bytes))

    def _cut_around_quoted_newlines(self, goal: TaskGoal) -> None:
        """Avoid cuts at arbitrary lines if rows are seen to span lines. Each task then scans from the start."""
        if not isinstance(self.format, LineFormat):
            return
        source = self.format.open_source()
        if not source.allows_splits or not source.may_quote_newlines:
            return

        entries = [entry for entry in self.entries if entry.is_splittable and entry.file.cut is None]
        if isinstance(goal, SplitBySize):
            entries = [entry for entry in entries if not fits_in_split(entry.file.bytes, self.section.split_bytes)]
        if not entries or not self.probe.quotes_newlines([entry.file for entry in entries], self.format):
            return

        tasks = self.request.usable_slots() if isinstance(goal, SplitBySize) else goal.count
        task_bytes = self._bytes_per_task(tasks)
        for entry in entries:
            ranges = min(round(entry.file.bytes / task_bytes), _QUOTED_RANGES_MAX)
            self._cut_between_rows(entry, ranges=ranges)

    def _cut_between_rows(self, entry: FileToSplit, *, ranges: int) -> None:
        """Cut a file into ranges whose tasks track quoting from its start. A user's format gets the whole file."""
        entry.is_splittable = False
        if ranges > 1 and is_built_in(self.format):
            entry.set_cut(TextRanges(ranges, entry.file.bytes))

    def _cut_compressed_text_for_idle_slots(self) -> None:
        range_bytes = self.section.split_bytes
        if self.workload.calls_python and range_bytes == InputSection().split_bytes:
            range_bytes = TASK_BYTES_MIN
        self._cut_compressed_text(range_bytes, slots=self.request.slots, total_bytes=self.job_bytes)

    def _cut_compressed_text(self, range_bytes: int, *, slots: Callable[[], int], total_bytes: int) -> None:
        """Cut compressed files into ranges with about `range_bytes` of text.

        Each task must also decompress the text before its range. That extra work is harmless only if all tasks run at
        the same time, so a file gets no more ranges than its share of the slots.
        """
        format = self.format
        is_plain_lines = isinstance(format, LineFormat) and is_built_in(format) and format.open_source().allows_splits
        if self.workload.needs_whole_files or not is_plain_lines:
            return
        for entry in self.entries:
            file = entry.file
            ratio_max = _COMPRESSED_RATIO_MAX if compression_of(file.url) else _RATIO_MAX
            if file.bytes * ratio_max < range_bytes:
                continue
            if compression_of(file.url) == "zstd" and file.bytes * _ZSTD_RATIO_MAX < self.section.split_bytes:
                continue
            file_slots = int(slots() * file.bytes / total_bytes + 0.25)  # Rounds up from 3/4 of a slot.
            if file_slots > 1 and (compressed := self.probe.compressed_text(file, _RANGES_MAX)):
                codec, text_bytes = compressed
                ranges = min(file_slots, round(text_bytes / range_bytes), _RANGES_MAX[codec])
                if ranges > 1:
                    entry.set_cut(TextRanges(ranges, text_bytes))

    def _should_divide_row_groups(self, goal: TaskGoal) -> bool:
        """Return whether to divide Parquet files by rows, even though each task then decodes extra rows."""
        if not (
            self.workload.calls_python and self.workload.may_share_records and self.format.open_source().can_seek_to_row
        ):
            return False

        # Row group counts, if a dataset has read the Parquet footers.
        scan = self.workload.scan
        if isinstance(goal, SplitBySize):
            return scan is not None and scan.groups < self.request.usable_slots()
        tasks = task_count(self.entries, goal)
        if tasks == 1 or scan is None:
            return tasks > 1
        # If all tasks run at once, one extra row group delays the job.
        if tasks <= self.request.usable_slots():
            return scan.groups < SPLITS_PER_SLOT * tasks
        return scan.groups < tasks


def read_context(section: InputSection, tasks: int = 0) -> ReadContext:
    """Return the context in which the submitter calls a format."""
    return ReadContext(
        split_bytes=section.split_bytes, tasks=tasks, encoding=section.encoding, line_bytes_max=section.line_bytes_max
    )


def known_bytes(files: Iterable[InputFile]) -> int:
    return sum(max(0, file.bytes) for file in files)
