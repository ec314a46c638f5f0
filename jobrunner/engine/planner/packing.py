"""The packing of one input's files into splits: large files are cut into byte ranges, and small files are combined.

Each byte belongs to exactly one range, and ranges are in file order. A range that starts in the middle of a file is
always the first of its split. Row groups that a dataset's filter skips do not count towards the size of a split.

A file's `cut` says how it is divided, if not at arbitrary bytes: into shares of its text, for which each task scans it
from the start (TextRanges), into shares of its records (RecordShares), or where its format chooses (SplitStarts).
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

import msgspec

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.read_context import opening_bytes
from jobrunner.engine.planner.task_goals import (
    PreferredTasks,
    RequiredTasks,
    RowsPerTask,
    SplitBySize,
    TaskGoal,
    bytes_to_split,
)
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import FileRange, InputFile, RecordShares, SplitStarts, TextRanges

Split = list[FileRange]

# A file's last range may exceed the split size by 10%, which avoids a tiny remainder.
_LAST_RANGE_PERCENT_MAX = 110

# A balanced split may miss its target size by 1/8 to keep a file whole.
_TOLERANCE_DIVISOR = 8


class FileToSplit(msgspec.Struct, gc=False):
    """An input file during planning."""

    index: int  # The file's position in `JobPlan.inputs`.
    file: InputFile
    is_splittable: bool = True  # If false, the file stays whole unless it is cut into shares of its text.

    @property
    def can_cut_anywhere(self) -> bool:
        return self.is_splittable and not isinstance(self.file.cut, TextRanges)

    def set_cut(self, cut: TextRanges | RecordShares | SplitStarts) -> None:
        self.file = msgspec.structs.replace(self.file, cut=cut)

    def initial_ranges(self) -> list[FileRange]:
        """Return one range for the whole file, or equal ranges if its cut is TextRanges."""
        # An unknown size (-1) counts as 1, so that the file gets a range.
        size = abs(self.file.wanted_bytes)
        cut = self.file.cut
        if not isinstance(cut, TextRanges):
            return [FileRange(self.index, 0, size)]
        offsets = sorted({size * step // cut.count for step in range(cut.count + 1)})
        return [FileRange(self.index, start, end - start) for start, end in pairwise(offsets)]


def pack_splits(
    entries: Sequence[FileToSplit], format: FileInputFormat, goal: TaskGoal, section: InputSection
) -> list[Split]:
    """Return the splits of one input. An empty file is in no split, unless its format needs it."""
    if format.open_source().chooses_splits:
        splits = _splits_at_format_offsets(entries)
    elif isinstance(goal, SplitBySize):
        splits = _splits_by_size(entries, section)
    elif isinstance(goal, RowsPerTask) and _can_cut_at_any_row(entries, format):
        splits = _splits_by_rows(entries, goal)
    else:
        splits = _balanced_splits(entries, goal, section, is_file_a_record=isinstance(format, Files))
    files = {entry.index: entry.file for entry in entries}
    return [[_to_file_offsets(piece, files[piece.file]) for piece in split] for split in splits]


def fits_in_split(size: int, split_bytes: int) -> bool:
    return size * 100 <= split_bytes * _LAST_RANGE_PERCENT_MAX


def task_count(entries: Sequence[FileToSplit], goal: RequiredTasks | PreferredTasks) -> int:
    """Return the number of splits to aim for. A preferred number is raised so that each text range gets a task."""
    if isinstance(goal, RequiredTasks):
        return goal.count
    return max(goal.count, sum(entry.file.cut.count for entry in entries if isinstance(entry.file.cut, TextRanges)))


def _splits_at_format_offsets(entries: Sequence[FileToSplit]) -> Iterator[Split]:
    for entry in entries:
        assert isinstance(entry.file.cut, SplitStarts)
        for start, end in pairwise((*entry.file.cut.offsets, abs(entry.file.bytes))):
            yield [FileRange(entry.index, start, end - start)]


def _splits_by_size(entries: Sequence[FileToSplit], section: InputSection) -> Iterator[Split]:
    split = Split()
    filled_bytes = 0
    for piece in _ranges_by_size(entries, section.split_bytes):
        is_full = filled_bytes + piece.length > section.split_bytes or len(split) >= section.split_files_max
        if split and (is_full or piece.start > 0):
            yield split
            split = []
            filled_bytes = 0
        split.append(piece)
        filled_bytes += piece.length
    if split:
        yield split


def _ranges_by_size(entries: Sequence[FileToSplit], split_bytes: int) -> Iterator[FileRange]:
    for entry in entries:
        for piece in entry.initial_ranges():
            while not fits_in_split(piece.length, split_bytes) and entry.can_cut_anywhere:
                head, piece = _cut_range(piece, split_bytes)
                yield head
            if piece.length:
                yield piece


def _can_cut_at_any_row(entries: Sequence[FileToSplit], format: FileInputFormat) -> bool:
    return isinstance(format, Files) or all(isinstance(entry.file.cut, RecordShares) for entry in entries)


def _splits_by_rows(entries: Sequence[FileToSplit], goal: RowsPerTask) -> Iterator[Split]:
    split = Split()
    split_rows = 0
    for entry, rows in zip(entries, goal.file_rows, strict=True):
        size = abs(entry.file.wanted_bytes)
        start = 0
        for row in range(goal.task_rows - split_rows, rows, goal.task_rows):
            end = round(size * row / rows)
            # A file may have fewer bytes than rows.
            if start < end < size:
                yield [*split, FileRange(entry.index, start, end - start)]
                split = []
                start = end

        split.append(FileRange(entry.index, start, size - start))
        split_rows = (split_rows + rows) % goal.task_rows
        if rows and not split_rows:
            yield split
            split = []
    if split:
        yield split


def _balanced_splits(
    entries: Sequence[FileToSplit],
    goal: RequiredTasks | PreferredTasks,
    section: InputSection,
    *,
    is_file_a_record: bool,
) -> Iterator[Split]:
    """Yield splits of similar size: about as many as the goal asks for, or fewer if the files cannot be cut."""
    overhead_bytes = 0  # Added to the size of each file.
    # With the mean size as overhead, the number of files weighs as much as their bytes.
    if is_file_a_record:
        overhead_bytes = bytes_to_split(entry.file for entry in entries) // max(1, len(entries)) + 1
    elif isinstance(goal, PreferredTasks) and goal.count < len(entries):
        overhead_bytes = opening_bytes([entries[0].file.url])
    can_cut_any_file = not is_file_a_record and any(entry.can_cut_anywhere for entry in entries)
    entries_to_read = [entry for entry in entries if entry.file.bytes or is_file_a_record]
    pieces = [(entry, piece) for entry in entries_to_read for piece in entry.initial_ranges()]

    # This and `bytes_left` include the split that is being filled.
    tasks_left = task_count(entries, goal)
    bytes_left = sum(piece.length + overhead_bytes for _, piece in pieces)
    split = Split()
    filled_bytes = 0

    for position, (entry, piece) in enumerate(pieces):
        can_cut = can_cut_any_file and entry.can_cut_anywhere
        # Finish splits until the rest of the piece fits in the current one.
        while True:
            target_bytes = divide_up(bytes_left, tasks_left)
            free_bytes = target_bytes - filled_bytes
            tolerance = target_bytes // _TOLERANCE_DIVISOR
            if can_cut:
                is_full = free_bytes <= tolerance
            else:
                # The piece is added if at least half of it fits, and enough pieces remain for the later tasks.
                needs_own_split = not can_cut_any_file and len(pieces) - position < tasks_left
                is_full = needs_own_split or 2 * free_bytes < piece.length + overhead_bytes

            is_finished = (is_full and tasks_left > 1) or len(split) >= section.split_files_max
            if split and (is_finished or piece.start > 0):
                yield split
                split = []
                bytes_left -= filled_bytes
                filled_bytes = 0
                tasks_left = max(1, tasks_left - 1)
            elif can_cut and piece.length > free_bytes + tolerance:
                head, piece = _cut_range(piece, free_bytes)
                split.append(head)
                filled_bytes = target_bytes
            else:
                break

        split.append(piece)
        filled_bytes += piece.length + overhead_bytes
    if split:
        yield split


def _cut_range(piece: FileRange, head_bytes: int) -> tuple[FileRange, FileRange]:
    head = FileRange(piece.file, piece.start, head_bytes)
    return head, FileRange(piece.file, piece.start + head_bytes, piece.length - head_bytes)


def _to_file_offsets(piece: FileRange, file: InputFile) -> FileRange:
    """Convert a range that counts only the row groups to read (`file.spans`) to offsets in the whole file."""
    if not file.spans:
        return piece
    start = _offset_in_file(piece.start, file)
    end = _offset_in_file(piece.start + piece.length, file)
    return FileRange(piece.file, start, end - start)


def _offset_in_file(offset: int, file: InputFile) -> int:
    if isinstance(file.cut, RecordShares) or offset == 0:
        return offset * file.bytes // file.wanted_bytes
    for start, end in file.spans:
        if offset < end - start:
            return start + offset
        offset -= end - start
    return file.bytes
