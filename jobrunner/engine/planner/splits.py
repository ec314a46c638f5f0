"""The division of a job's input into splits, one for each map task. `plan_splits` makes every such decision.

How many tasks an input gets:

    `mappers` is given                          that many tasks, shared by the inputs
    a class with `setup_slot()`                 ten for each slot, so that an interruption loses little work
    items, Files(), or an async function        a multiple of the slot count, even for a small input
    a dataset's Parquet files                   a multiple of the slot count, if each task still gets enough to read
    less than a split for each slot             one for each slot, if each gets enough bytes or files to read
    otherwise                                   one task for each `input.split_bytes`, which grows as in `counts.py`

Where a file may be cut:

    its format chooses                          at the offsets that the format returns
    large compressed text                       into equal shares of the text, if slots would otherwise be idle
    small, and the number of tasks is given     into equal shares of its records
    few row groups before a Python function     into equal shares of its records
    otherwise                                   at any byte, unless its format forbids it

Row groups that a dataset's filter rules out are excluded from the size of their file.

Each byte belongs to exactly one byte range, and ranges are in file order. Files are read only through a `FileProbe`.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Protocol

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.inputs import (
    SHARED_BYTES_MAX,
    FileInputFormat,
    InputFormat,
    ReadContext,
    ScanWork,
    opening_bytes,
)
from jobrunner.data.formats.registry import is_built_in
from jobrunner.data.formats.textual.lines import LineFormat
from jobrunner.data.storage.urls import compression_of
from jobrunner.engine.planner.counts import SPLITS_PER_SLOT, small_split_bytes, split_bytes_for
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection, LimitsSection
from jobrunner.support.spec.plan_values import (
    FileRange,
    InputFile,
    PlannedInput,
    RecordShares,
    SplitStarts,
    TextRanges,
    file_bytes,
    files_among,
)

Split = list[FileRange]

_SLOP_TENTHS = 11  # The last byte range of a file may be up to 1.1 times split_bytes.
_SLACK_DIVISOR = 8  # If the number of tasks is given, a split may miss its size by 1/8 to keep a file whole.
_CUT_DIVISOR = 4  # If the number of tasks is given, a file of less than 1/4 of a task's bytes stays whole.
_TINY_FILE_BYTES = 1 << 20  # Reading all of such a file takes less time than starting a task.
_SPLIT_FACTOR_MAX = 4  # If the work per byte is small, splits may be up to this many times the usual size.
_SMALL_SPLITS_PER_SLOT = 10  # An interrupted run loses one task per slot, which is then a tenth of the work.
_SMALL_SPLITS_MAX = 1_000  # Each split may write a file, so a large cluster gets fewer splits per slot.
_SMALL_SPLIT_BYTES_MIN = 32  # Smaller splits would often have no record.
_SCAN_BYTES_MIN = 4 << 20  # The minimum size of a split when a scan is spread over the slots.
_PYTHON_ROWS_MIN = 1 << 15  # The minimum number of rows in such a split if a Python function processes them.
_ROW_BYTES = 8  # The stored size that is assumed for a row of Parquet whose footer has not been read.
_ASSUMED_RATIO = 4  # The compression ratio that is assumed for text that has not been examined.
_FILES_UNLIMITED = 1 << 30
_RANGES_MAX = {"gzip": 64, "zstd": 64, "xz": 16, "bz2": 16}  # With n ranges, a file is decompressed about n / 2 times.
# A file is not examined if it would fit in a split after expanding by this ratio. The higher ratio applies if the
# file's suffix names a codec, since repetitive text such as a log compresses very well.
_RATIO_MAX = 16
_COMPRESSED_RATIO_MAX = 4_096
_ZSTD_RATIO_MAX = 256  # Examining a zstd file imports Arrow, which would delay a tiny job.


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The format of one input, and the needs of the functions that process it."""

    format: InputFormat
    fills_slots: bool = False  # Use all slots, because even a small input may take long.
    prefers_small_splits: bool = False  # Repeating a task costs much more than starting one.
    prefers_large_splits: bool = False
    shuffles_every_pair: bool = False  # A per-record map function feeds a shuffle without a combiner.
    needs_whole_files: bool = False  # The function may rely on seeing a compressed or small file whole.
    calls_python: bool = False  # Processing a record takes much longer than decoding it.
    may_share_records: bool = True  # Several tasks may divide the records of a small file.
    scan: ScanWork | None = None


class SplitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The options that determine a job's splits, together with its list of files."""

    workloads: Sequence[Workload]  # One for each input.
    section: InputSection
    slots: Callable[[], int]  # Asks the masters, so it is called only if the splits depend on it.
    mappers: int | None = None
    slots_max: int | None = None
    tasks_max: int = LimitsSection().tasks_max

    def split_bytes(self, size: int) -> int:
        """Return the split size for an input of `size` bytes. A size that the user has set is kept."""
        if self.section.split_bytes != InputSection().split_bytes:
            return self.section.split_bytes
        return split_bytes_for(size, slots=self.usable_slots, tasks_max=self.tasks_max)

    def wanted_tasks(self, source: int, size: int | None = None) -> int:
        """Return the least number of tasks for an input of `size` bytes, or 0 if `split_bytes` decides."""
        if self.mappers:
            return divide_up(self.mappers, len(self.workloads))
        workload = self.workloads[source]
        if not workload.fills_slots:
            return 0
        slots = self.usable_slots()
        if not workload.prefers_small_splits:
            return slots
        return model_tasks(slots, size)

    def scan_tasks(self, size: int, work: ScanWork, *, calls_python: bool = False) -> int:
        """Return the number of tasks for a dataset's scan of `size` bytes, or 0 if the user has set `split_bytes`."""
        if self.section.split_bytes != InputSection().split_bytes:
            return 0
        read_bytes = int(size * max(work.share, 1 / _SPLIT_FACTOR_MAX))
        tasks = max(1, divide_up(read_bytes, self.split_bytes(read_bytes)))
        tasks_max = max(1, min(work.groups, (size + work.opening_bytes) // _SCAN_BYTES_MIN))
        if calls_python:
            tasks_for_rows = max(work.rows // _PYTHON_ROWS_MIN, min(work.rows, read_bytes // _SCAN_BYTES_MIN))
            tasks_max = max(tasks_max, self._up_to_slots(tasks_for_rows))
        if tasks >= tasks_max:
            return tasks_max
        slots = self.usable_slots()
        return min(tasks_max, divide_up(tasks, slots) * slots)

    def spread_tasks(self, files: Sequence[InputFile], workload: Workload, split_bytes: int) -> int:
        """Return the number of tasks that fills the slots, or 0 if `split_bytes` decides."""
        size = _stored_bytes(files)
        if workload.scan:
            return self.scan_tasks(size, workload.scan, calls_python=workload.calls_python)
        if workload.needs_whole_files or self.section.split_bytes != InputSection().split_bytes:
            return 0
        work_bytes = opening_bytes(file.url for file in files if file.bytes)
        work_bytes += sum(file.bytes * (_ASSUMED_RATIO if compression_of(file.url) else 1) for file in files)
        tasks = work_bytes // _SCAN_BYTES_MIN
        if workload.calls_python and workload.format._shares_rows:
            tasks = max(tasks, size // (_ROW_BYTES * _PYTHON_ROWS_MIN))
        tasks = self._up_to_slots(tasks)
        return tasks if tasks >= max(2, divide_up(size, split_bytes)) else 0

    def _up_to_slots(self, tasks: int) -> int:
        if tasks < 2:
            return tasks
        return min(tasks, self.usable_slots(), self.tasks_max // _SPLIT_FACTOR_MAX)

    def usable_slots(self) -> int:
        slots = self.slots()
        return max(1, min(slots, self.slots_max or slots))


class InputDivision(msgspec.Struct, frozen=True, kw_only=True):
    """A job's input, divided into splits."""

    files: Sequence[PlannedInput]  # The listing, with the cut of each file.
    splits: Sequence[Sequence[Split]]  # For each input. No split is empty, so an empty input has none.
    section: InputSection  # With the limits that were applied.
    wanted_tasks: int = 0  # The total requested for all sources that read files.
    has_whole_files: bool = False  # Some file cannot be cut.
    last_records: Sequence[int] = ()  # In a trial, the records to read from the last split of each input.

    @property
    def bytes(self) -> int:
        """The size of the input. A file of unknown size counts as -1."""
        return sum(map(file_bytes, self.files))

    @property
    def data_bytes(self) -> int:
        """The size of what the tasks read, as far as it is known. It includes sources other than files."""
        return sum(file.data_bytes for file in self.files)


class FileProbe(Protocol):
    """The planner's only access to the content of files."""

    def whole_files(self, files: Sequence[InputFile], format: FileInputFormat, context: ReadContext) -> set[int]:
        """Return the positions of the files that cannot be cut. Raises SpecError if one does not match the format."""

    def split_starts(self, file: InputFile, format: FileInputFormat, context: ReadContext) -> Sequence[int]:
        """Return the offsets at which a format that chooses its splits starts them."""

    def compressed_text(self, file: InputFile, codecs: Container[str]) -> tuple[str, int] | None:
        """Return the file's codec and the estimated size of its text, if it has one of `codecs` and can be cut."""


def model_tasks(slots: int, size: int | None = None) -> int:
    """Return the number of tasks for a class with `setup_slot()`, whose input has `size` bytes."""
    tasks_max = _SMALL_SPLITS_MAX
    if size is not None:
        tasks_max = min(tasks_max, size // _SMALL_SPLIT_BYTES_MIN)
    return slots * max(1, min(_SMALL_SPLITS_PER_SLOT, tasks_max // slots))


def plan_splits(listed: Sequence[PlannedInput], request: SplitRequest, probe: FileProbe) -> InputDivision:
    """Divide the `listed` files, which are sorted by input. Raises SpecError if a file does not match its format."""
    listed_files = files_among(listed)
    section = _effective_section(listed_files, request)
    by_source = [list[PlannedInput]() for _ in request.workloads]
    for file in listed:
        by_source[file.source].append(file)
    task_counts = _task_counts(by_source, request, section.split_bytes)
    cuts = _CutChooser(probe, section, slots=request.slots, input_bytes=_known_bytes(listed_files))

    files = list[PlannedInput]()
    splits = list[list[Split]]()
    has_whole_files = False
    for workload, inputs, tasks in zip(request.workloads, by_source, task_counts, strict=True):
        if not isinstance(workload.format, FileInputFormat):
            numbers = range(len(files), len(files) + len(inputs))
            splits.append([[FileRange(number, 0, 1)] for number in numbers])
            files += inputs
            has_whole_files |= bool(inputs)
            continue
        source_files = files_among(inputs)
        spread_tasks = 0
        if not (tasks or workload.format._chooses_splits):
            spread_tasks = request.spread_tasks(source_files, workload, section.split_bytes)
        if spread_tasks:
            planned, uncut = cuts.choose_for_slots(source_files, workload, workload.format, spread_tasks)
            tasks = max(spread_tasks, sum(file.cut.count for file in planned if isinstance(file.cut, TextRanges)))
        else:
            planned, uncut = cuts.choose(source_files, workload, workload.format, tasks)
        if _divides_row_groups(workload, request, tasks):
            planned = [
                file if index in uncut else replace(file, cut=RecordShares()) for index, file in enumerate(planned)
            ]
        numbered = dict(enumerate(planned, start=len(files)))
        whole_numbers = {len(files) + position for position in uncut}
        open_cost_bytes = opening_bytes([planned[0].url]) if 0 < spread_tasks < len(planned) else 0
        source_splits = _splits_of(numbered, whole_numbers, workload.format, tasks, section, per_file=open_cost_bytes)
        splits.append([[_to_file_offsets(piece, numbered[piece.file]) for piece in split] for split in source_splits])
        files += planned
        has_whole_files |= bool(uncut)
    return InputDivision(
        files=files, splits=splits, section=section, wanted_tasks=sum(task_counts), has_whole_files=has_whole_files
    )


def read_context(section: InputSection, tasks: int) -> ReadContext:
    """Return the context in which the submitter calls a format."""
    return ReadContext(
        split_bytes=section.split_bytes, tasks=tasks, encoding=section.encoding, line_bytes_max=section.line_bytes_max
    )


# --- 1. how many tasks ------------------------------------------------------------------------------------------------


def _effective_section(listed: Sequence[InputFile], request: SplitRequest) -> InputSection:
    """Adapt the limits of a split to the job. A limit that the user has set stays as it is."""
    section = request.section
    default = InputSection()
    split_bytes = request.split_bytes(_stored_bytes(listed))
    prefers_large_splits = all(workload.prefers_large_splits for workload in request.workloads)
    if section.split_bytes == default.split_bytes and prefers_large_splits:
        large_bytes = _large_split_bytes(section.split_bytes, sum(file.bytes for file in listed), request.slots)
        split_bytes = max(split_bytes, large_bytes)
    if split_bytes == default.split_bytes and all(workload.shuffles_every_pair for workload in request.workloads):
        split_bytes = small_split_bytes(_stored_bytes(listed))
    if request.mappers and section.split_files_max == default.split_files_max:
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


def _task_counts(by_source: Sequence[Sequence[PlannedInput]], request: SplitRequest, split_bytes: int) -> list[int]:
    """Return the number of tasks for each input, or 0 if `split_bytes` or the input's format decides it."""
    sizes = dict[int, int]()
    other_tasks = 0
    for source, files in enumerate(by_source):
        if isinstance(request.workloads[source].format, FileInputFormat):
            sizes[source] = _stored_bytes(files_among(files))
        else:
            other_tasks += len(files)
    total_bytes = sum(sizes.values())

    counts = [0] * len(by_source)
    for source, size in sizes.items():
        wanted = request.wanted_tasks(source, size)
        if request.mappers and total_bytes:
            counts[source] = max(1, round((request.mappers - other_tasks) * size / total_bytes))
        elif request.mappers:
            counts[source] = wanted
        elif wanted:
            for_bytes = divide_up(size, split_bytes)
            for_files = divide_up(len(by_source[source]), request.section.split_files_max)
            slots = request.usable_slots()
            counts[source] = divide_up(max(for_bytes, for_files, wanted), slots) * slots
    return counts


# --- 2. where files may be cut ----------------------------------------------------------------------------------------


class _CutChooser:
    """Sets `InputFile.cut` for files that are not split by bytes, so that readers can interpret their ranges."""

    def __init__(self, probe: FileProbe, section: InputSection, *, slots: Callable[[], int], input_bytes: int) -> None:
        self._probe = probe
        self._section = section
        self._slots = slots
        self._input_bytes = input_bytes

    def choose(
        self, files: list[InputFile], workload: Workload, format: FileInputFormat, tasks: int
    ) -> tuple[list[InputFile], set[int]]:
        """Return the files of one input with their cuts, and the positions of those that stay whole."""
        context = replace(read_context(self._section, tasks), _has_read_footers=workload.scan is not None)
        if not tasks:
            files = self._with_ranges_for_slots(files, workload)
        if format._chooses_splits:
            return self._with_starts(files, format, context), set()
        if tasks and not format._one_record_per_file:
            return self._choose_for_tasks(files, workload, format, context)
        return files, self._probe.whole_files(files, format, context)

    def choose_for_slots(
        self, files: list[InputFile], workload: Workload, format: FileInputFormat, tasks: int
    ) -> tuple[list[InputFile], set[int]]:
        """Like `choose`, when `tasks` only aims to fill the slots. It avoids any cut that could make the job fail."""
        if workload.scan:
            return self.choose(files, workload, format, 0)
        task_bytes = _task_bytes(files, tasks)
        whole_bytes_max = task_bytes // _CUT_DIVISOR
        if not format._shares_rows:
            whole_bytes_max = max(whole_bytes_max, _TINY_FILE_BYTES)
        result = list(self._with_ranges_for_slots(files, workload))
        # Examine every file that may be cut, but warn only of unsplittable files far larger than a normal split.
        context = read_context(self._section, 0)
        context = replace(context, split_bytes=whole_bytes_max, _grown=lambda size: self._section.split_bytes)
        whole = self._probe.whole_files(result, format, context)
        whole |= {position for position, file in enumerate(files) if file.bytes <= whole_bytes_max}
        if not (isinstance(format, LineFormat) and format._may_quote_newlines):
            return result, whole
        for position, file in enumerate(files):
            if position not in whole and file.bytes * 10 <= self._section.split_bytes * _SLOP_TENTHS:
                whole.add(position)
                ranges = round(file.bytes / task_bytes)
                if ranges > 1 and is_built_in(format):  # Each task tracks quoting from the start of the file.
                    result[position] = replace(file, cut=TextRanges(ranges, file.bytes))
        return result, whole

    def _with_ranges_for_slots(self, files: list[InputFile], workload: Workload) -> list[InputFile]:
        split_bytes = self._section.split_bytes
        if workload.calls_python and split_bytes == InputSection().split_bytes:
            split_bytes = _SCAN_BYTES_MIN
        return self._with_ranges(
            files, workload, split_bytes=split_bytes, slots=self._slots, total_bytes=self._input_bytes
        )

    def _choose_for_tasks(
        self, files: list[InputFile], workload: Workload, format: FileInputFormat, context: ReadContext
    ) -> tuple[list[InputFile], set[int]]:
        task_bytes = _task_bytes(files, context.tasks)
        files = self._with_ranges(
            files, workload, split_bytes=task_bytes, slots=lambda: context.tasks, total_bytes=_known_bytes(files)
        )
        # The probe may skip files below the context's `split_bytes`, so those must stay whole.
        whole_bytes_max = task_bytes // _CUT_DIVISOR
        whole = self._probe.whole_files(files, format, replace(context, split_bytes=whole_bytes_max))
        result = list(files)
        for position, file in enumerate(files):
            if file.bytes <= whole_bytes_max:
                whole.add(position)
            elif workload.may_share_records and _is_small(file, format, is_whole=position in whole):
                # Dividing by records is more even than by bytes, and works for every format.
                result[position] = replace(file, cut=RecordShares())
                whole.discard(position)
        return result, whole

    def _with_starts(self, files: list[InputFile], format: FileInputFormat, context: ReadContext) -> list[InputFile]:
        if context.tasks:
            context = replace(context, split_bytes=_task_bytes(files, context.tasks))
        whole = self._probe.whole_files(files, format, context)
        result = []
        for position, file in enumerate(files):
            starts = self._probe.split_starts(file, format, context)
            if position in whole:
                starts = starts[:1]
            result.append(replace(file, cut=SplitStarts(tuple(starts))))
        return result

    def _with_ranges(
        self,
        files: list[InputFile],
        workload: Workload,
        *,
        split_bytes: int,
        slots: Callable[[], int],
        total_bytes: int,
    ) -> list[InputFile]:
        """Cut the compressed text files that would otherwise leave slots idle.

        Each task decompresses the text before its range too. If all start at once, none takes longer than a single
        task would, so a file gets no more ranges than its share of the slots.
        """
        format = workload.format
        is_plain_lines = isinstance(format, LineFormat) and is_built_in(format) and format._allows_splits
        if workload.needs_whole_files or not is_plain_lines:
            return files
        result = list(files)
        for position, file in enumerate(files):
            ratio_max = _COMPRESSED_RATIO_MAX if compression_of(file.url) else _RATIO_MAX
            if file.bytes * ratio_max < split_bytes:
                continue
            if compression_of(file.url) == "zstd" and file.bytes * _ZSTD_RATIO_MAX < self._section.split_bytes:
                continue
            share = int(slots() * file.bytes / total_bytes + 0.25)
            if share < 2:
                continue
            compressed = self._probe.compressed_text(file, _RANGES_MAX)
            if compressed is None:
                continue
            codec, text_bytes = compressed
            ranges = min(share, round(text_bytes / split_bytes), _RANGES_MAX[codec])
            if ranges > 1:
                result[position] = replace(file, cut=TextRanges(ranges, text_bytes))
        return result


def _divides_row_groups(workload: Workload, request: SplitRequest, tasks: int) -> bool:
    """Return True if `tasks` should divide Parquet files by rows, even though each task then decodes extra rows."""
    if tasks == 1 or not (workload.calls_python and workload.may_share_records and workload.format._shares_rows):
        return False
    if workload.scan is None:
        return tasks > 0
    slots = request.usable_slots()
    if 0 < tasks <= slots:  # With a single wave of tasks, the slowest task decides the job's duration.
        return workload.scan.groups < SPLITS_PER_SLOT * tasks
    return workload.scan.groups < max(tasks, slots)


def _is_small(file: InputFile, format: FileInputFormat, *, is_whole: bool) -> bool:
    """Return True if a file is small enough for several tasks to read it all. Uncuttable files may be larger."""
    is_uncuttable = is_whole and not isinstance(file.cut, TextRanges)
    if is_uncuttable or format.has_large_blocks:
        return file.wanted_bytes <= SHARED_BYTES_MAX
    return file.bytes <= _TINY_FILE_BYTES


# --- 3. the splits ----------------------------------------------------------------------------------------------------


def _splits_of(
    files: Mapping[int, InputFile],
    whole: Container[int],
    format: FileInputFormat,
    tasks: int,
    section: InputSection,
    *,
    per_file: int,
) -> Iterable[Split]:
    """Return the splits of one input, whose `files` are given by their index in the plan."""
    if format._chooses_splits:
        return _chosen_splits(files)
    if tasks:
        return _even_splits(files, whole, tasks, section, are_records=format._one_record_per_file, per_file=per_file)
    return _sized_splits(files, whole, section)


def _chosen_splits(files: Mapping[int, InputFile]) -> Iterator[Split]:
    for number, file in files.items():
        assert isinstance(file.cut, SplitStarts)
        for start, end in pairwise((*file.cut.offsets, abs(file.bytes))):
            yield [FileRange(number, start, end - start)]


def _sized_splits(files: Mapping[int, InputFile], whole: Container[int], section: InputSection) -> Iterator[Split]:
    """Cut large files and combine small ones, into splits of `split_bytes`. An empty file is in no split."""
    split = Split()
    filled = 0
    for piece in _sized_pieces(files, whole, section.split_bytes):
        is_full = filled + piece.length > section.split_bytes or len(split) >= section.split_files_max
        if split and (is_full or piece.start):
            yield split
            split = []
            filled = 0
        split.append(piece)
        filled += piece.length
    if split:
        yield split


def _sized_pieces(files: Mapping[int, InputFile], whole: Container[int], split_bytes: int) -> Iterator[FileRange]:
    for number, file in files.items():
        if isinstance(file.cut, TextRanges):
            yield from _pieces(number, file)
            continue
        size = abs(file.wanted_bytes)
        start = 0
        while (size - start) * 10 > split_bytes * _SLOP_TENTHS and number not in whole:
            yield FileRange(number, start, split_bytes)
            start += split_bytes
        if size > start:
            yield FileRange(number, start, size - start)


def _even_splits(
    files: Mapping[int, InputFile],
    whole: Container[int],
    tasks: int,
    section: InputSection,
    *,
    are_records: bool,
    per_file: int = 0,
) -> Iterator[Split]:
    """Yield about `tasks` splits of similar size, or fewer if the files cannot be cut.

    Each file adds `per_file` bytes to a split's size, for the cost of opening it. If each file is one record
    (`are_records`), no file is cut, empty files are included, and splits are balanced equally by the number and by the
    size of their files.
    """
    if are_records:
        per_file = _stored_bytes(files.values()) // max(1, len(files)) + 1
        cuttable = set[int]()
    else:
        compressed = {number for number, file in files.items() if isinstance(file.cut, TextRanges)}
        cuttable = {number for number in files if number not in whole} - compressed
    pieces = list[FileRange]()
    for number, file in files.items():
        if file.bytes or are_records:
            pieces += _pieces(number, file)

    bytes_left = sum(piece.length + per_file for piece in pieces)  # Includes the bytes in the unfinished split.
    split = Split()
    filled = 0
    for piece_index, uncut_piece in enumerate(pieces):
        piece = uncut_piece
        while True:
            target = divide_up(bytes_left, tasks)
            room = target - filled
            slack = target // _SLACK_DIVISOR
            if piece.file in cuttable:
                is_full = room <= slack
            else:
                needs_own_split = not cuttable and len(pieces) - piece_index < tasks
                is_full = needs_own_split or 2 * room < piece.length + per_file
            is_closed = (is_full and tasks > 1) or len(split) >= section.split_files_max
            if split and (is_closed or piece.start):
                yield split
                split = []
                bytes_left -= filled
                filled = 0
                tasks = max(1, tasks - 1)
            elif piece.file in cuttable and piece.length > room + slack:
                split.append(FileRange(piece.file, piece.start, room))
                piece = FileRange(piece.file, piece.start + room, piece.length - room)
                filled = target
            else:
                break
        split.append(piece)
        filled += piece.length + per_file
    if split:
        yield split


def _pieces(number: int, file: InputFile) -> list[FileRange]:
    """Return a file as one range, or as the equal ranges of a compressed file that several tasks read."""
    size = abs(file.wanted_bytes)
    if not isinstance(file.cut, TextRanges):
        return [FileRange(number, 0, size)]
    offsets = sorted({size * step // file.cut.count for step in range(file.cut.count + 1)})
    return [FileRange(number, start, end - start) for start, end in pairwise(offsets)]


def _to_file_offsets(piece: FileRange, file: InputFile) -> FileRange:
    """Convert a range that counts only the bytes in `file.spans` to offsets in the whole file."""
    if not file.spans:
        return piece
    start = _offset_in_file(piece.start, file)
    end = _offset_in_file(piece.start + piece.length, file)
    return FileRange(piece.file, start, end - start)


def _offset_in_file(wanted_offset: int, file: InputFile) -> int:
    if isinstance(file.cut, RecordShares) or not wanted_offset:
        return wanted_offset * file.bytes // file.wanted_bytes
    left = wanted_offset
    for start, end in file.spans:
        if left < end - start:
            return start + left
        left -= end - start
    return file.bytes


def _stored_bytes(files: Iterable[InputFile]) -> int:
    """Return the size of the files. An unknown size counts as 1 byte, so that such a file gets a range."""
    return sum(abs(file.wanted_bytes) for file in files)


def _known_bytes(files: Iterable[InputFile]) -> int:
    return sum(max(0, file.bytes) for file in files)


def _task_bytes(files: Iterable[InputFile], tasks: int) -> int:
    return max(1, _stored_bytes(files) // tasks)
