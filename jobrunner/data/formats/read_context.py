"""What a format is given to read: the job's settings, what the planner has found out, and a part of the input."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise

import msgspec

from jobrunner.data.formats.detection import UNBOUNDED_SIZE
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.options import PublicStructMeta
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.file_counts import SKIPPED_FILES
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.support.spec.scan_hints import ScanHints

_LOCAL_OPEN_COST_BYTES = 16 << 10
_REMOTE_OPEN_COST_BYTES = 128 << 10

# Callback for a skipped record. Receives its position, its text and the reason.
SkipRecord = Callable[[RecordPosition, str, str], None]


class BadRecord(BadInput):
    """An unreadable record that does not affect the records around it. Adds the field `reason`."""

    def as_fatal(self) -> BadInput:
        """Return an equivalent error that fails the job, for a record that cannot be skipped."""
        return BadInput(self.message, url=self.fields["url"], offset=self.fields["offset"])


class ScanWork(msgspec.Struct, frozen=True, kw_only=True):
    """The estimated work of a dataset's scan of Parquet files, which determines the number of tasks."""

    share: float  # The fraction of the stored bytes that is in the columns to read.
    groups: int  # The number of row groups to read. With more tasks than this, tasks share row groups.
    rows: int = 0  # The estimated number of rows to read.
    opening_bytes: int = 0  # The cost of opening the files, as an equivalent number of bytes to read.


def opening_bytes(urls: Iterable[str]) -> int:
    """Return the cost of opening these files, expressed as the number of bytes that take equally long to process."""
    return sum(_LOCAL_OPEN_COST_BYTES if is_local(url) else _REMOTE_OPEN_COST_BYTES for url in urls)


class AmbiguousText(msgspec.Struct, frozen=True):
    """A column that looks like numbers or dates, but is text. Or a column of numbers whose last row is their total."""

    message: str  # Names the file, the line, the value and the option that helps.
    has_total: bool = False
    has_open_dates: bool = False  # On another day, the same source may prove a format, and have dates.


class TextNotes(msgspec.Struct, omit_defaults=True):
    """What a sample of CSV shows besides the types. It is JSON in a schema's metadata, under the key TEXT_NOTES."""

    blank: list[str] = []  # The columns that are text only because no value was seen.
    notations: dict[str, str] = {}  # See `values/notations.py`.
    ambiguous: dict[str, AmbiguousText] = {}


TEXT_NOTES = b"jobrunner:text"


@lru_cache(maxsize=256)
def warn_once(message: str) -> None:
    """Log a message about an input only once, although several actions may plan the same source."""
    logging.getLogger(__name__).warning("%s", message)


class ExpectedColumns(msgspec.Struct, frozen=True, kw_only=True):
    """What the destination table of a dataset implies about the columns of a source."""

    types: Mapping[str, pa.DataType] = {}  # For the columns that reach the table unchanged.
    is_lenient: bool = False  # If true, text is parsed as if the user had declared `types`, so "007" is an integer.
    sequences: frozenset[str] = frozenset()  # The source columns that become a merge's `sequence_by` column.
    optional: frozenset[str] = frozenset()  # The columns that are None if no file has them.
    unparsed: frozenset[str] = frozenset()  # The CSV columns that stay text until they are written.
    recorded: Mapping[str, pa.DataType] = {}  # The types that earlier loads of this source have inferred.
    deciding: frozenset[str] = frozenset()  # The columns that must not be absent, since they decide which rows survive.
    texts: frozenset[str] = frozenset()  # The columns that `.str` methods read, for which no notation is inferred.
    notations: Mapping[str, str] = {}  # The date formats and decimal marks that earlier loads have inferred.

    def choose_type(self, name: str, texts: pa.Array, inferred: pa.DataType, *, is_lenient: bool) -> pa.DataType:
        """Return the destination's type if the strings fit it, or the recorded one, or `inferred`. Raises SpecError."""
        kind = inferred
        if name in self.types:
            with suppress(value_texts.TextParseError):
                kind = value_texts.parse_texts(texts, self.types[name], is_inferred=not is_lenient).type
        elif name in self.recorded:
            # Directory names, which are parsed leniently, never become floats.
            kind = self.recorded[name] if is_lenient else value_texts.widened_for(texts, self.recorded[name])
        if name not in self.sequences or kind != pa.string():
            return kind
        detected = value_texts.infer_type(texts)
        are_utc = (text.endswith(("Z", "+00:00")) for text in texts.to_pylist() if text)
        has_offsets = getattr(detected, "tz", None) and not all(are_utc)
        if has_offsets or detected in (pa.int64(), pa.float64()):
            raise SpecError(
                f"sequence_by: the values of {name!r} would be compared as text, in which 10 precedes 9; give the "
                f"column the type {detected}, also in the table, or accept that order with types={{{name!r}: 'string'}}"
            )
        return kind


class ReadPlanning(msgspec.Struct, frozen=True, kw_only=True):
    """What the planner has found out about an input. It is the internal part of a `ReadContext`."""

    scan_tasks: Callable[[int, ScanWork], int] | None = None  # Returns the task count for a scan of this many bytes.
    # Given the rows of an input that is not files, returns the rows for each task, or 0 if `ReadContext.tasks` decides.
    task_rows: Callable[[int], int] | None = None
    scale_split_bytes: Callable[[int], int] | None = None  # Implements `split_bytes_for`.
    expected: ExpectedColumns = ExpectedColumns()
    has_read_footers: bool = False  # A dataset has already found all files to be valid Parquet.
    has_compared_columns: bool = False  # A dataset has already found the files to agree about their names.
    is_read_here: bool = False  # The same format object will read the splits, so they need not carry its data.
    table_scans: Mapping[str, object] = {}  # For incremental reads: each table's new data files, by its location.
    # The ranges of a join's keys, outside which rows may be skipped, and the columns to keep dictionary-encoded.
    hints: ScanHints = msgspec.field(default_factory=ScanHints)
    # Returns the task's directory for temporary files, or None outside a task.
    scratch_directory: Callable[[], str | None] = lambda: None


class ReadContext(msgspec.Struct, metaclass=PublicStructMeta, frozen=True, kw_only=True, repr_omit_defaults=True):
    """The job's settings for reading input, and the task's callbacks.

    Attributes:
        split_bytes: The target size of a split, in bytes.
        encoding: The text encoding of the input. "" means UTF-8.
        errors: How to handle undecodable bytes, from the setting `input.errors`.
        line_bytes_max: The size limit of one record, in bytes.
        tasks: In the submitter, the number of map tasks that this input should get, or 0 if `split_bytes` decides.
        batches: Whether the map function takes Arrow record batches.
        partitioned: Whether directory names are read as partition columns.
        counters: The task's input counters.
        skip_record: A function that receives bad records, or None if they fail the job. See `bad_record`.
        progress: A function that resets the task's timeout.
    """

    split_bytes: int = UNBOUNDED_SIZE
    encoding: str = ""
    errors: str = "strict"
    line_bytes_max: int = 1 << 30
    tasks: int = 0
    batches: bool = False
    partitioned: bool = True
    counters: MutableMapping[str, int] = {}
    skip_record: SkipRecord | None = None
    progress: Callable[[], None] | None = None
    _planning: ReadPlanning = ReadPlanning()

    def split_bytes_for(self, input_bytes: int) -> int:
        """Return the split size in bytes for an input of `input_bytes`. It exceeds `split_bytes` for a huge input."""
        if self._planning.scale_split_bytes is None:
            return self.split_bytes
        return self._planning.scale_split_bytes(input_bytes)

    def bad_record(self, url: str, offset: int, *, text: str, reason: str) -> None:
        """Report a record that cannot be parsed. This returns normally only if the job skips or keeps bad records.

        Args:
            url: The file that contains the record.
            offset: The position of the record in the file, in bytes.
            text: The record as text.
            reason: Why the record is invalid.

        Raises:
            TaskError: If bad records fail the job, or if there are too many.
        """
        if self.skip_record is None:
            message = f"{shown_url(url)}: the record at byte {offset}: {reason}"
            raise BadRecord(message, url=url, offset=offset, reason=reason)
        self.skip_record(RecordPosition(url, offset), text, reason)


def planning_of(context: ReadContext) -> ReadPlanning:
    return context._planning


def row_ranges(context: ReadContext, rows: int, tasks: int) -> Iterator[tuple[int, int]]:
    """Return the first row and the end of each split: equal shares, unless a model needs whole batches."""
    choose_rows = planning_of(context).task_rows
    if choose_rows and (task_rows := choose_rows(rows)):
        return pairwise([*range(0, rows, task_rows), rows])
    return pairwise(rows * number // tasks for number in range(tasks + 1))


def count_skipped_files(context: ReadContext, count: int) -> None:
    """Count files that a join's keys rule out. Of the tasks that share a file, the one with its first part does."""
    if count:
        context.counters[SKIPPED_FILES] = context.counters.get(SKIPPED_FILES, 0) + count


def with_planning(context: ReadContext, **changes: object) -> ReadContext:
    """Return a context with some fields of its `ReadPlanning` changed."""
    return msgspec.structs.replace(context, _planning=msgspec.structs.replace(planning_of(context), **changes))


class InputSplit(msgspec.Struct, frozen=True):
    """The input of one map task, for an `InputFormat` that does not read files.

    Attributes:
        name: Identifies the split in errors, in `task().split.path` and in the manifest. It must not contain secrets.
        data: Everything that `read_split` needs, in any encoding. It is stored with the job.
        size: About how many bytes the task will read, or 0 if unknown. The total determines the number of reducers.
    """

    name: str
    data: bytes = b""
    size: int = 0


class ByteRange(msgspec.Struct, frozen=True):
    """The bytes [start, end) of an input file.

    Attributes:
        file: The file, which has a `url` and a size in `bytes`.
        start: The offset of the first byte in the stream.
        end: The offset after the last byte. It exceeds any offset if the size is unknown, as for a compressed file.
        context: The job's settings and the task's callbacks.
    """

    file: InputFile
    start: int
    end: int
    context: ReadContext


def record_index_range(byte_range: ByteRange, count: int) -> tuple[int, int]:
    """Map a byte range proportionally to a range of indices among its file's `count` records."""
    size = byte_range.file.bytes
    # This is count * offset / size, rounded to the nearest integer.
    first, end = ((2 * count * offset + size) // (2 * size) for offset in (byte_range.start, byte_range.end))
    return first, end


def ignore_record(position: RecordPosition, text: str, reason: str) -> None:
    """Skip a bad record that another task or another pass reports."""


def unsplittable_error(url: str) -> BadInput:
    """Return the error for a partial range of a file that turns out to be unsplittable."""
    reason = "can only be read from its start, but was split during planning"
    return BadInput(f"{shown_url(url)} {reason}: increase input.split_bytes", url=url, offset=0)
