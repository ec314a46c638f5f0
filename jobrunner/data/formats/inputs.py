"""The interfaces of input formats, and the code that calls them.

                      in the submitter               in a map task
    InputFormat       splits(urls)                   read_split(split)
    FileInputFormat   validate(), is_splittable()    read(stream, byte_range)

For files, `open_range` adds what is common to all formats: version checks, decompression and partition columns.
The planner learns everything else from a format's `DataSource`. The default source is derived from the methods above.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from functools import lru_cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, TypeVar, cast, overload

import msgspec

from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE, detect_compression
from jobrunner.data.formats.lazy_imports import (
    arrow,
    arrow_types,
    compression,
    object_reuse,
    pa,
    value_batches,
    value_texts,
)
from jobrunner.data.formats.options import PublicStructMeta
from jobrunner.data.formats.provenance import Provenance, TableVersion
from jobrunner.data.formats.scans import ScanFilter, TableSize
from jobrunner.data.storage.blobs import read_stored
from jobrunner.data.storage.filesystem import (
    changed_error,
    check_unchanged_if_needed,
    has_checked_reads,
    map_urls,
    open_input,
    read_exactly,
    read_head,
    reading_ahead,
)
from jobrunner.data.storage.listing import PROBLEMS_SHOWN_MAX
from jobrunner.data.storage.partition_columns import file_column_types, file_columns
from jobrunner.data.storage.read_ahead import SMALL_BYTES, FileQueue, RemoteFile
from jobrunner.data.storage.urls import compression_of, is_local, shown_url
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import BadInput, JobrunnerError, SpecError, TaskError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.file_counts import SKIPPED_FILES
from jobrunner.support.spec.plan_values import (
    UNSIZED,
    FileRange,
    InputFile,
    InputPlan,
    PlannedInput,
    RecordShares,
    TextRanges,
)
from jobrunner.support.spec.scan_hints import ScanHints

if TYPE_CHECKING:
    pass

logger = logging.getLogger(__name__)

_LOCAL_OPEN_COST_BYTES = 16 << 10
_REMOTE_OPEN_COST_BYTES = 128 << 10

# Up to this size, tasks may divide a file by records. See `_RecordRangeReader`.
RECORD_SPLIT_BYTES_MAX = 16 << 20

_SAMPLE_MAX = 500  # Maximum number of small (unsplit) files to validate.
_REMOTE_SAMPLE_MAX = 16  # The same for remote files, each of which costs a request.

# Warn about unsplittable files larger than this many splits.
_WARNING_SPLITS = 4

_ARCHIVE_EXTENSIONS = (".zip", ".7z", ".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz", ".tar.zst")
_BUFFER_BYTES = 1 << 16
# The size limits of the lists into which individually yielded records are collected.
_CHUNK_RECORDS = 4_096
_CHUNK_BYTES = 1 << 21

T = TypeVar("T")
# Callback for a skipped record. Receives its position, its text and the reason.
SkipRecord = Callable[[RecordPosition, str, str], None]


class BadRecord(BadInput):
    """An unreadable record that does not affect the records around it. Adds the field `reason`."""

    def as_fatal(self) -> BadInput:
        """Return an equivalent error that fails the job, for a record that cannot be skipped."""
        return BadInput(self.message, url=self.fields["url"], offset=self.fields["offset"])


# --- interfaces ------------------------------------------------------------------------------------------------------


class ScanWork(msgspec.Struct, frozen=True, kw_only=True):
    """The estimated work of a dataset's scan of Parquet files, which determines the number of tasks."""

    share: float  # The fraction of the stored bytes that is in the columns to read.
    groups: int  # The number of row groups to read. With more tasks than this, tasks share row groups.
    rows: int = 0  # The estimated number of rows to read.
    opening_bytes: int = 0  # The cost of opening the files, as an equivalent number of bytes to read.


def opening_bytes(urls: Iterable[str]) -> int:
    """Return the cost of opening these files, expressed as the number of bytes that take equally long to process."""
    return sum(_LOCAL_OPEN_COST_BYTES if is_local(url) else _REMOTE_OPEN_COST_BYTES for url in urls)


# The key of a schema's metadata that lists, as JSON, the columns that are text only because no value was seen.
BLANK_COLUMNS = b"jobrunner:blank"

# The key in a schema's metadata for the columns that a job must not read. Its value is JSON, with the reason by name.
UNREADABLE_COLUMNS = b"jobrunner:unreadable"


class ExpectedColumns(msgspec.Struct, frozen=True, kw_only=True):
    """What the destination table of a dataset implies about the columns of a source."""

    types: Mapping[str, pa.DataType] = {}  # For the columns that reach the table unchanged.
    is_lenient: bool = False  # If true, text is parsed as if the user had declared `types`, so "007" is an integer.
    sequences: frozenset[str] = frozenset()  # The source columns that become a merge's `sequence_by` column.
    optional: frozenset[str] = frozenset()  # The columns that are None if no file has them.
    unparsed: frozenset[str] = frozenset()  # The CSV columns that stay text until they are written.
    recorded: Mapping[str, pa.DataType] = {}  # The types that earlier loads of this source have inferred.
    deciding: frozenset[str] = frozenset()  # The columns that must not be absent, since they decide which rows survive.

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
    scale_split_bytes: Callable[[int], int] | None = None  # Implements `split_bytes_for`.
    expected: ExpectedColumns = ExpectedColumns()
    has_read_footers: bool = False  # A dataset has already found all files to be valid Parquet.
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


class RecordReader:
    """A reader that produces many records at once. A format can return one instead of yielding records.

    This is faster, because records are not copied, and lets errors report the exact position of a record.
    """

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of records, which the reader must not modify afterwards."""
        raise NotImplementedError

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches for a `@batch` function. By default, the lists are converted."""
        return chain.from_iterable(map(value_batches.batches_of, filter(None, self)))

    def position(self, record: int) -> RecordPosition | None:
        """Return the position of a record, given its index in the last list or batch, or None if it is unknown."""
        return None

    def positions(self, count: int) -> RecordReader:
        """Return a reader whose `position` still refers to the last list, of `count` records, after the next is read.

        Async map functions need this. Override it if `position` is too slow to be called for every record.
        """
        return KnownPositions([self.position(record) for record in range(count)])


class KnownPositions(RecordReader):
    def __init__(self, positions: list[RecordPosition | None]) -> None:
        self._positions = positions

    def position(self, record: int) -> RecordPosition | None:
        return self._positions[record]


class InputFormat:
    """Base class for input that does not consist of files, such as a database table. See also `FileInputFormat`.

    A format object is pickled and ships with the job, like a map function.

    Attributes:
        preload: Modules that workers import once per job, before they fork the processes that run tasks.
    """

    __slots__ = ()
    preload: ClassVar[tuple[str, ...]] = ()

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        """Divide `urls`, the job's input, into splits, one per map task. Runs in the submitter.

        A split must pin the version of its data, because every attempt of a task must read the same records.
        `context` has the desired size and number of splits. A dataset may call this method more than once.
        """
        return self.open_source().splits(urls, context)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[Any]:
        """Yield the records of `split`, or Arrow record batches, or return a `RecordReader`.

        It runs in a map task, whose settings and callbacks are in `context`.
        """
        return self.open_source().read_split(split, context)

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        """Return the columns of all `files` together, or None if the records are not known to be rows of a table.

        It runs in the submitter, for a dataset. The schema omits partition columns that the files do not store. `files`
        is empty for input that does not consist of files. `context` has the job's settings. Raises SpecError or
        OSError.
        """
        return None

    def with_columns(self, schema: pa.Schema) -> InputFormat:
        """Return a format that reads only the columns of `schema`, a possibly empty subset of `table_schema`.

        Its batches may have other columns too, in any order. The caller selects the columns and widens the types, so
        the default of reading everything is correct. A batch that lacks a column fails the job, unless the
        `table_schema` of its file alone, which the task then asks for, lacks it too. Its values are then None.
        """
        return self

    def open_source(self) -> DataSource:
        """Return the source that reads with these options, without any I/O. Override it to receive filters."""
        return DataSource(self)


class ScanSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an input that a dataset reads.

    Attributes:
        splits: Returns the splits, given the context that has their desired size and number.
        measure: Returns the size, or None if it is unknown. A small input may be broadcast in a join.
        format: The format that reads the splits, if it is not the source's own.
        snapshots: Each `TableSnapshot` that was the latest. A job that overwrites its table requires it to stay so.
        files: The number of files that are read.
        stored_bytes: Their size.
        skipped_files: The number of other files, which the filter rules out.
        is_cheap_to_repeat: True if reading again gives the same rows, and costs less than storing them.
    """

    splits: Callable[[ReadContext], Iterable[InputSplit]]
    measure: Callable[[], TableSize | None] = lambda: None
    format: InputFormat | None = None
    snapshots: Sequence[TableVersion] = ()
    files: int = 0
    stored_bytes: int = 0
    skipped_files: int = 0
    is_cheap_to_repeat: bool = False


class TableScan:
    """One version of an input, whose columns are in the attribute `schema`. It stays in the submitter."""

    schema: pa.Schema

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        """Plan to read these columns. There may be none, and the batches must then still have the right lengths."""
        raise NotImplementedError

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> TableScan:
        """Return a scan that may skip the nested fields that a dataset does not use. By default, return this one.

        `types` has the types of some columns, in which those fields have the null type. A scan that skips them must
        have these types in its `schema` and in its batches.
        """
        return self


class DataSource:
    """How a format is read. A subclass implements `scan` and `read_split`.

    A source is opened whenever it is needed, in any process, so it holds nothing but its format.

    Attributes:
        format: The format, which holds the options.
        pins_versions: Set it to True if a split's `data` names the version of its rows, so that a later run reads the
            same rows from an equal split. Only then does `resume` reuse the finished tasks of this source.
    """

    pins_versions = False

    def __init__(self, format: InputFormat) -> None:
        self.format = format

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan | None:
        """Pin the input's version and find its columns, or return None if they are unknown. Runs in the submitter.

        Raises SpecError or OSError.
        """
        schema = self.format.table_schema((), context)
        return None if schema is None else FormatScan(self.format, urls, schema)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        """Return the splits for a `Job`, which reads all columns and rows."""
        scan = self.scan(urls, context)
        if scan is None:
            raise SpecError(f"input_format: {type(self).__name__} implements neither scan() nor splits()")
        return scan.select(scan.schema.names, ScanFilter()).splits(context)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[Any]:
        """Yield the record batches of a split, in a task.

        Every attempt must get the same rows in the same order. A batch that lacks a selected column fails the job.
        """
        raise NotImplementedError

    def provenance(self, urls: Sequence[str]) -> Provenance:
        """Describe the input for the guards of a write. Do not read it, since it may be gone when a job is repeated."""
        return Provenance(identity=tuple(urls))

    def is_missing(self, urls: Sequence[str]) -> bool:
        """Return True if the input is a table that has not been created yet. Raises SpecError if that is unknown."""
        return False


class FormatScan(TableScan):
    """The scan of a format that implements `table_schema` and `with_columns`. It ignores filters."""

    def __init__(self, format: InputFormat, urls: Sequence[str], schema: pa.Schema) -> None:
        self.schema = schema
        self._format = format
        self._urls = tuple(urls)

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        schema = pa.schema(map(arrow_types.plain_schema(self.schema).field, columns))
        narrowed = self._format.with_columns(schema)
        return ScanSelection(splits=partial(narrowed.splits, self._urls), format=narrowed)


def overrides(format: object, *methods: str) -> bool:
    """Return whether a class of the user's defines one of these methods of a format."""
    users_classes = (cls for cls in type(format).__mro__ if not cls.__module__.startswith("jobrunner."))
    return any(method in vars(cls) for cls in users_classes for method in methods)


def has_own_schema(format: InputFormat) -> bool:
    """Return whether `table_schema` describes a format's records. The user's reader may change those of a built-in."""
    if overrides(format, "read", "read_split"):
        return overrides(format, "table_schema")
    return type(format).table_schema is not InputFormat.table_schema


class FormatWrapper:
    """A format that reads some of the columns of another one, for a dataset."""

    __slots__ = ()
    format: InputFormat


@overload
def unwrapped(format: FileInputFormat) -> FileInputFormat: ...
@overload
def unwrapped(format: InputFormat) -> InputFormat: ...
def unwrapped(format: InputFormat) -> InputFormat:
    """Return the user's format, without a dataset's wrappers."""
    return unwrapped(format.format) if isinstance(format, FormatWrapper) else format


class FileInputFormat(InputFormat):
    """Base class of file formats. A subclass must implement only `read`.

    jobrunner lists the files, plans the splits, checks that the files do not change, decompresses them and adds
    partition columns. It does not call `splits` or `read_split`.

    Attributes:
        decompress: If true, files with an extension such as `.gz` are decompressed, and are not split.
        head_bytes: The size of `head` in `validate` and `is_splittable`. With 0, the submitter opens no file.
        has_large_blocks: True if a small byte range rarely has any records. `TotalOrder()` then samples whole files.
        description: What the format reads, for error messages.
    """

    __slots__ = ()
    decompress: ClassVar[bool] = True
    head_bytes: ClassVar[int] = HEAD_BYTES
    has_large_blocks: ClassVar[bool] = False
    description: ClassVar[str] = ""

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> Iterable[Any]:
        """Yield the records that belong to a byte range, or Arrow record batches, or return a `RecordReader`.

        Args:
            stream: The whole file, buffered and at offset 0. It is seekable unless it is being decompressed.
            byte_range: The part to read. It covers the whole file unless `is_splittable` returned True.

        Raises:
            Exception: Any exception, if the file is truncated or corrupt.
        """
        raise NotImplementedError

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        """Return True if `read` assigns each record to exactly one range, wherever the boundaries fall.

        `head` holds the first bytes of the file. It is empty if the submitter cannot read them.
        """
        return False

    def validate(self, file: InputFile, head: bytes) -> None:
        """Raise ValueError to reject `file`, which starts with the bytes `head`. The message completes "<url> is ...".

        The submitter calls it for every file that is large enough to be split, and up to 500 others (16 if remote),
        except those that are empty or that jobrunner decompresses. So `read` must reject invalid files too.
        """

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        """Return the Hive-style partition columns to add to the rows of `file`, with the names of their Arrow types."""
        return file_column_types(file)

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        """Validate `files` under the settings in `context`, and return the indices of those that cannot be split.

        Override it for checks that involve all files. Raises SpecError.
        """
        unsplittable = {index for index, file in enumerate(files) if file.bytes == UNSIZED or _decompresses(self, file)}
        if planning_of(context).has_read_footers:
            return unsplittable
        problems = []
        for index, head in _read_heads(self, files, context.split_bytes):
            try:
                if head is not None:
                    self.validate(files[index], head)
            except ValueError as error:
                problems.append(f"{shown_url(files[index].url)} is {error}")
                continue
            if not self.is_splittable(files[index], head or b""):
                unsplittable.add(index)
        refuse_files(problems, self.description or f"{type(self).__name__} files")
        read_by_one_task = [files[index] for index in unsplittable if not isinstance(files[index].cut, TextRanges)]
        _warn_if_large(read_by_one_task, context)
        return unsplittable

    def open_source(self) -> FileSource:
        return FileSource(self)


class FileSource(DataSource):
    """The source of a file format. It is internal, because jobrunner lists, splits and prunes the files itself.

    Attributes:
        is_cheap_to_repeat: True if reading the files again costs less than storing their rows.
    """

    format: FileInputFormat
    pins_versions = True
    is_cheap_to_repeat = False

    def provenance(self, urls: Sequence[str]) -> Provenance:
        return Provenance(identity=tuple(urls), files=tuple(urls))

    @property
    def may_know_columns(self) -> bool:
        return has_own_schema(self.format)

    def table_size(self, files: Sequence[InputFile], schema: pa.Schema, context: ReadContext) -> TableSize | None:
        """Return upper bounds for some columns of the format's `table_schema`, or None if that would be slow."""
        return None

    def declared_types(self) -> dict[str, pa.DataType]:
        """Return the column types that the options state."""
        return {}

    @property
    def infers_types(self) -> bool:
        """False if text, such as the names of directories, stays text unless its type is declared."""
        return self.may_know_columns

    @property
    def chooses_splits(self) -> bool:
        """True if `split_starts`, not the planner, chooses where files are split."""
        return False

    @property
    def can_seek_to_row(self) -> bool:
        """True if, when tasks divide a file by record numbers, each can find its records without reading them all."""
        return False

    def range_reader(self, byte_range: ByteRange) -> RecordReader:
        """Return a range's reader. Formats that open files themselves override it."""
        is_whole_file = byte_range.end - byte_range.start >= byte_range.file.bytes
        # `cut` is how tasks divide the file. With RecordShares, 10% of its bytes stand for 10% of its records.
        if isinstance(byte_range.file.cut, RecordShares) and not (
            is_whole_file or unwrapped(self.format).open_source().can_seek_to_row
        ):
            return _RecordRangeReader(self.format, byte_range)
        return _FileReader(self.format, byte_range)

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange) -> None:
        """Prefetch the first bytes that `read` will need from a remote file, while earlier files are being read."""
        if byte_range.file.cut is None:
            # The file is split by plain byte ranges.
            stream.range_end = byte_range.end
        if byte_range.start == 0:
            stream.expect_start()

    def split_starts(self, file: InputFile, context: ReadContext) -> Sequence[int]:
        """Return the offsets at which a file's splits start. Called only if `chooses_splits`."""
        raise NotImplementedError

    def path_texts(self, file: InputFile) -> dict[str, str | None]:
        """Return the columns that are derived from a file's path, as text."""
        return file_columns(file)

    def directory_columns(self, file: InputFile) -> Iterable[str]:
        """Return the columns that a file's rows get from its directories."""
        return self.format.partition_columns(file)

    def stored_columns_format(self, file: InputFile, names: set[str], context: ReadContext) -> FileInputFormat | None:
        """Return a format that reads at least these columns as a file stores them, or None if it has none of them."""
        return self.format


class SeekingFormat(FileInputFormat):
    """Base class of the built-in binary formats, which need random access and a known file size."""

    __slots__ = ()
    decompress: ClassVar[bool] = False
    head_bytes: ClassVar[int] = 0

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return True

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        compressed = [file for file in files if compression_of(file.url) or is_archive(file.url)]
        problems = [f"{shown_url(file.url)} is compressed: unpack it" for file in compressed]
        problems += [f"{shown_url(file.url)} has an unknown size: copy it" for file in files if file.bytes == UNSIZED]
        refuse_files(problems, "files that are not compressed")
        return super().check_files(files, context)


# --- validation in the submitter -------------------------------------------------------------------------------------


def sample_of(files: Sequence[InputFile]) -> Sequence[InputFile]:
    """Return evenly spaced files, up to the submitter's limit on opened files."""
    count_max = _SAMPLE_MAX if all(is_local(file.url) for file in files) else _REMOTE_SAMPLE_MAX
    step = -(-len(files) // count_max)
    return files[:: max(1, step)]


def map_files(read: Callable[[InputFile], T], files: Sequence[InputFile]) -> Iterator[T]:
    """Yield the results of a function that calls `open_input(file)`, in order. Remote files are read ahead.

    If a file is damaged, the others are still read, and one BadInput then names them all.
    """

    def try_reading(file: InputFile) -> T | TaskError:
        try:
            return read(file)
        except (BadInput, compression.BadCompression) as error:
            return error

    results = _map_reading_ahead(try_reading, files)
    for result in results:
        if isinstance(result, TaskError):
            others = [other.message for other in results if isinstance(other, TaskError)]
            message = first_few([result.message, *others], PROBLEMS_SHOWN_MAX, "; ")
            raise BadInput(message, url=result.fields["url"], offset=0) from result.__cause__
        yield result


def _map_reading_ahead(read: Callable[[InputFile], T], files: Sequence[InputFile]) -> Iterator[T]:
    if any(not has_checked_reads(file) or file.bytes > SMALL_BYTES for file in files):
        yield from map_urls(read, files, urls=[file.url for file in files])
        return
    with reading_ahead((file, RemoteFile.expect_start) for file in files):
        yield from map(read, files)


def is_archive(url: str) -> bool:
    return url.lower().endswith(_ARCHIVE_EXTENSIONS)


def refuse_files(problems: list[str], expected: str) -> None:
    if not problems:
        return
    shown = first_few(problems, PROBLEMS_SHOWN_MAX, "; ")
    raise SpecError(f"input: {shown}. The input must be {expected}", problems=problems)


def _decompresses(format: FileInputFormat, file: InputFile) -> bool:
    return format.decompress and bool(compression_of(file.url))


def _warn_if_large(unsplittable: Sequence[InputFile], context: ReadContext) -> None:
    size_max = _WARNING_SPLITS * context.split_bytes_for(0)
    if context.tasks:
        # A small file is then divided by records, even if it is not splittable.
        size_max = max(size_max, RECORD_SPLIT_BYTES_MAX)
    largest = max(unsplittable, key=lambda file: file.bytes, default=None)
    if largest and largest.bytes > size_max:
        text = "input %s is not splittable, so a single map task reads all %d MiB"
        logger.warning(text, shown_url(largest.url), largest.bytes >> 20)


def _read_heads(
    format: FileInputFormat, files: Sequence[InputFile], split_bytes: int
) -> Iterable[tuple[int, bytes | None]]:
    """Return the index and first bytes of each file to validate, or None for an unreadable file."""
    uncompressed = [index for index, file in enumerate(files) if file.bytes and not _decompresses(format, file)]
    small = [files[index] for index in uncompressed if files[index].bytes <= split_bytes]
    sample = {file.url for file in sample_of(small)}
    selected = [index for index in uncompressed if files[index].bytes > split_bytes or files[index].url in sample]

    if not format.head_bytes:
        return [(index, b"") for index in selected]

    def head_of(file: InputFile) -> bytes | None:
        size = format.head_bytes
        if file.bytes != UNSIZED:
            size = min(size, file.bytes)
        try:
            return read_head(file.url, size)
        except PermissionError:
            # Workers may have permissions that this client lacks.
            return None

    files_to_open = [files[index] for index in selected]
    return zip(selected, map_urls(head_of, files_to_open, urls=[file.url for file in files_to_open]), strict=True)


# --- reading in a task -----------------------------------------------------------------------------------------------


def open_file_range(
    plan: InputPlan,
    files: Sequence[PlannedInput],
    file_range: FileRange,
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
    *,
    batches: bool = False,
    progress: Callable[[], None] | None = None,
    hints: ScanHints | None = None,
    scratch_directory: Callable[[], str | None] = lambda: None,
) -> RecordReader:
    """Open one file range of a planned split. `skip_record` receives bad records unless the policy is "fail"."""
    file = files[file_range.file]
    if plan.bad_records == "fail":
        skip_record = None
    context = ReadContext(
        encoding=plan.encoding,
        errors=plan.errors,
        line_bytes_max=plan.line_bytes_max,
        batches=batches,
        counters=counters,
        skip_record=skip_record,
        progress=progress,
        _planning=ReadPlanning(hints=hints or ScanHints(), scratch_directory=scratch_directory),
    )

    if isinstance(file, InputFile):
        end = file_range.start + file_range.length
        return open_range(plan.format, ByteRange(file, file_range.start, end, context))

    data = file.data
    if file.is_stored:
        # `data` is only a reference to a large blob.
        data = b"".join(read_stored(file.data))
    return open_split(plan.format, InputSplit(file.url, data), context)


def reading_ranges(ranges: Iterable[tuple[FileInputFormat, ByteRange]]) -> FileQueue:
    """Return a context manager that prefetches these ranges. They must be opened in the same order."""
    return reading_ahead(
        (span.file, partial(format.open_source().prefetch_range, byte_range=span)) for format, span in ranges
    )


def open_split(format: InputFormat, split: InputSplit, context: ReadContext) -> RecordReader:
    """Open a split that is not a file. Nothing is read until the result is iterated."""
    return _InputSplitReader(format, split, context)


def open_range(format: FileInputFormat, byte_range: ByteRange) -> RecordReader:
    """Open a byte range. Iteration raises InputChanged, BadInput, OSError, and any error from the format."""
    return format.open_source().range_reader(byte_range)


class _FormatReader(RecordReader):
    """A reader that calls a format when iteration starts, and adds the input's name to the format's exceptions."""

    def __init__(self, format: InputFormat, start: RecordPosition, context: ReadContext) -> None:
        self._format = format
        self._start = start
        self._context = context
        self._reader = RecordReader()

    def __iter__(self) -> Iterator[list[Any]]:
        return self._read(iter)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._read(lambda reader: filter(len, reader.batches()))

    def position(self, record: int) -> RecordPosition:
        return self._reader.position(record) or RecordPosition(self._start.url, -1)

    def positions(self, count: int) -> RecordReader:
        snapshot = copy(self)
        snapshot._reader = self._reader.positions(count)
        return snapshot

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        """Read the input. `iterate` takes the format's RecordReader, and yields either its lists or its batches."""
        raise NotImplementedError

    def _call(self, read: Callable[[], Iterable[Any]], iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        try:
            result = read()
            if isinstance(result, RecordReader):
                self._reader = result
            else:
                self._reader = _YieldedRecords(result, self._context)
            yield from iterate(self._reader)
        except JobrunnerError:
            raise
        except Exception as error:
            name = type(unwrapped(self._format)).__name__
            location = ""
            if self._start.offset:
                location = f" from byte {self._start.offset}"
            error.add_note(f"({name} was reading {shown_url(self._start.url)}{location})")
            raise


class _InputSplitReader(_FormatReader):
    def __init__(self, format: InputFormat, split: InputSplit, context: ReadContext) -> None:
        super().__init__(format, RecordPosition(split.name, 0), context)
        self._split = split

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        return self._call(lambda: self._format.read_split(self._split, self._context), iterate)


class _FileReader(_FormatReader):
    _format: FileInputFormat

    def __init__(self, format: FileInputFormat, byte_range: ByteRange) -> None:
        super().__init__(format, RecordPosition(byte_range.file.url, byte_range.start), byte_range.context)
        self._range = byte_range
        if byte_range.context.partitioned:
            self._partition_types = format.partition_columns(byte_range.file)
        else:
            self._partition_types = {}

    def __iter__(self) -> Iterator[list[Any]]:
        if self._partition_types:
            return map(self._add_partition_fields, super().__iter__())
        return super().__iter__()

    def batches(self) -> Iterator[pa.RecordBatch]:
        if self._partition_types:
            return map(self._add_partition_columns, super().batches())
        return super().batches()

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        planned = self._range.file
        if self._range.end > self._range.start:
            with _open_planned(planned) as file:
                yield from self.read_open_file(file, planned.url, iterate)
        check_unchanged_if_needed(planned)

    def read_open_file(self, file: BinaryIO, name: str, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        """Read the range from an open file. The extension of `name` indicates whether it is compressed."""
        planned = self._range.file
        byte_range = self._range
        is_compressed = self._format.decompress and bool(compression_of(name))
        if is_compressed or planned.bytes == UNSIZED:
            if byte_range.end - byte_range.start < planned.bytes:
                raise unsplittable_error(planned.url)
            byte_range = msgspec.structs.replace(byte_range, end=UNBOUNDED_SIZE)

        if is_compressed:
            codec = detect_compression(read_exactly(file, HEAD_BYTES), name)
            file.seek(0)
            file = cast(BinaryIO, compression.DecompressedFile(file, planned.url, codec))

        raw = _ErrorRecordingFile(file, is_seekable=not is_compressed)
        stream = cast(BinaryIO, io.BufferedReader(raw, _BUFFER_BYTES))
        try:
            yield from self._call(lambda: self._format.read(stream, byte_range), iterate)
        except Exception:
            if raw.error is None:
                raise

        # Drop the format's traceback, so that the error is blamed on the storage.
        if raw.error is not None:
            raise raw.error.with_traceback(None)

    def _add_partition_fields(self, records: list[Any]) -> list[Any]:
        stored_names = {
            name for name in self._partition_types if all(name in record for record in records if type(record) is dict)
        }
        columns = {name: arrow.python_values(value)[0] for name, value in self._partition_values(stored_names).items()}
        if not columns:
            return records
        return [{**columns, **record} if type(record) is dict else record for record in records]

    def _add_partition_columns(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        for name, value in self._partition_values(batch.schema.names).items():
            batch = batch.append_column(name, pa.repeat(value[0], len(batch)))
        return batch

    def _partition_values(self, stored_names: Container[str]) -> dict[str, pa.Array]:
        """Return each partition column that the file does not store, as an array of one value. Raises BadInput."""
        file = self._range.file
        type_names = {name: kind for name, kind in self._partition_types.items() if name not in stored_names}
        types = {name: value_texts.named_type(kind) for name, kind in type_names.items()}
        return {name: path_value(self._format, file, name, kind) for name, kind in types.items()}


@lru_cache(maxsize=64)
def _parsed_text(text: str | None, data_type: pa.DataType) -> pa.Array:
    return value_texts.parse_texts(arrow.text_column([text]), data_type)


def path_value(format: FileInputFormat, file: InputFile, name: str, data_type: pa.DataType) -> pa.Array:
    """Return the value of a file's partition column as an array of length one. Raises BadInput."""
    text = format.open_source().path_texts(file)[name]
    try:
        return _parsed_text(text, data_type)
    except value_texts.TextParseError as error:
        reason = f"column {name} in its path: {text!r} is not a valid {data_type}"
        raise BadInput(f"{file.url}: {reason}", url=file.url, offset=0) from error


def record_index_range(byte_range: ByteRange, count: int) -> tuple[int, int]:
    """Map a byte range proportionally to a range of indices among its file's `count` records."""
    size = byte_range.file.bytes
    # This is count * offset / size, rounded to the nearest integer.
    first, end = ((2 * count * offset + size) // (2 * size) for offset in (byte_range.start, byte_range.end))
    return first, end


class _RecordRangeReader(RecordReader):
    """A reader of a fraction of a small file's records: the same fraction that the byte range covers of the file.

    This divides any file evenly, such as a compressed one or a single row group. It costs each task two passes over the
    file, the first of which counts the records.
    """

    def __init__(self, format: FileInputFormat, byte_range: ByteRange) -> None:
        self._format = format
        self._range = byte_range
        self._reader = RecordReader()
        self._skipped = 0  # How many records were dropped from the start of the current list or batch.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._read(iter)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._read(lambda reader: reader.batches())

    def position(self, record: int) -> RecordPosition | None:
        return self._reader.position(self._skipped + record)

    def positions(self, count: int) -> RecordReader:
        snapshot = copy(self)
        snapshot._reader = self._reader.positions(self._skipped + count)
        return snapshot

    def _read(self, iterate: Callable[[RecordReader], Iterator[Any]]) -> Iterator[Any]:
        byte_range = self._range
        count = sum(map(len, iterate(self._open(is_reporting=byte_range.start == 0))))
        first, end = record_index_range(byte_range, count)
        self._reader = self._open(is_reporting=False)
        if first < end:
            yield from self._slice_chunks(iterate(self._reader), first=first, end=end)
        check_unchanged_if_needed(byte_range.file)

    def _slice_chunks(self, chunks: Iterator[Any], *, first: int, end: int) -> Iterator[Any]:
        position = 0
        for records in chunks:
            self._skipped = max(0, first - position)
            if self._skipped < len(records):
                yield records[self._skipped : end - position]
            position += len(records)
            if position >= end:
                break

    def _open(self, *, is_reporting: bool) -> RecordReader:
        """Open the whole file. Only the pass with `is_reporting` set updates counters and reports bad records."""
        file = self._range.file
        context = self._range.context
        if not is_reporting:
            context = msgspec.structs.replace(context, counters={})
            if context.skip_record is not None:
                context = msgspec.structs.replace(context, skip_record=ignore_record)
        return _FileReader(self._format, ByteRange(file, 0, file.bytes, context))


def ignore_record(position: RecordPosition, text: str, reason: str) -> None:
    """Skip a bad record that another task or another pass reports."""


def read_whole(format: FileInputFormat, stream: BinaryIO, file: InputFile, name: str) -> Iterator[Any]:
    """Yield all records of an open file, without partition columns. `name` has the file's extension."""
    reader = _FileReader(format, ByteRange(file, 0, file.bytes, ReadContext(partitioned=False)))
    return chain.from_iterable(reader.read_open_file(stream, name, iter))


class _ErrorRecordingFile(io.RawIOBase):
    """A file that records its first error, so that a format cannot mistake the error for the end of the file."""

    def __init__(self, file: BinaryIO, *, is_seekable: bool) -> None:
        self.error: Exception | None = None
        self.raw = file
        self._is_seekable = is_seekable
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._is_seekable

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = self.raw.seek(offset, whence)
        return self._position

    def readinto(self, buffer: Any) -> int:
        try:
            if isinstance(self.raw, io.FileIO | RemoteFile):  # Saves a copy.
                count = self.raw.readinto(buffer) or 0
            else:
                data = self.raw.read(len(buffer))
                count = len(data)
                buffer[:count] = data
        except Exception as error:
            self.error = self.error or error
            raise
        self._position += count
        return count


class _YieldedRecords(RecordReader):
    """A reader for a format that yields individual records or record batches.

    The boundaries of the lists depend only on the records, because every attempt must form the same batches.
    """

    def __init__(self, items: Iterable[object], context: ReadContext) -> None:
        self._items = _items_of(items)
        self._progress = context.progress

    def __iter__(self) -> Iterator[list[Any]]:
        for chunk in self._chunks():
            if isinstance(chunk, list):
                yield chunk
            else:
                for start in range(0, len(chunk), _CHUNK_RECORDS):
                    yield rows_of(chunk.slice(start, _CHUNK_RECORDS))

    def batches(self) -> Iterator[pa.RecordBatch]:
        for chunk in self._chunks():
            if isinstance(chunk, list):
                yield from value_batches.batches_of(chunk)
            else:
                yield chunk

    def _chunks(self) -> Iterator[list[object] | pa.RecordBatch]:
        """Yield record batches, and non-empty lists of records. Records are copied, since formats may reuse them."""
        records: list[object] = []
        size = 0
        tables = (pa.RecordBatch, pa.Table)
        for item in self._items:
            if self._progress is not None:
                self._progress()

            if isinstance(item, tables):
                if records:
                    yield records
                if isinstance(item, pa.Table):
                    yield from item.to_batches()
                else:
                    yield item
                records = []
                size = 0
                continue

            records.append(object_reuse.copy_if_mutable(item))
            size += _size_of(item)
            # A mutable record that could not be copied must be yielded before the format can modify it.
            is_shared = records[-1] is item and not object_reuse.is_immutable(item)
            if is_shared or len(records) >= _CHUNK_RECORDS or size >= _CHUNK_BYTES:
                yield records
                records = []
                size = 0

        if records:
            yield records


def _items_of(result: Any) -> Iterator[Any]:
    """Yield the records and tables in the result of a format's `read` or `read_split`. Raises TypeError."""
    # Iteration would give its columns.
    if isinstance(result, pa.RecordBatch | pa.Table):
        yield result
    elif isinstance(result, str | bytes | bytearray | Mapping) or type(result).__name__.endswith("DataFrame"):
        # Iteration would give characters, bytes, names or columns.
        raise TypeError(f"the format returned a {type(result).__name__}, expected records or an Arrow table")
    else:
        returned = yield from result
        if not isinstance(returned, bool | None):
            raise TypeError(
                f"the format's generator returned {returned!r:.100}: yield records instead of returning them"
            )


def _size_of(record: object) -> int:
    fields: Any = getattr(record, "__dict__", record)
    if type(fields) is dict:
        fields = fields.values()
    elif not isinstance(fields, tuple | list):
        fields = [record]
    return sum(len(field) if isinstance(field, str | bytes) else _field_size(field) for field in fields)


def _field_size(field: object) -> int:
    """Estimate a size deterministically. `sys.getsizeof` counts spare capacity, which differs between attempts."""
    if isinstance(field, list | tuple | dict | set | bytearray):
        return 32 * len(field)
    return getattr(field, "nbytes", 16)


class RowConversionError(TaskError):
    """A record batch that cannot be converted to dicts. The field `is_duplicate` is true if column names repeat."""


def rows_of(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    """Convert a record batch to dicts without loss. Raises RowConversionError."""
    if not batch.num_columns:
        return [{} for _ in range(len(batch))]
    if repeated := repeated_name(list(batch.schema)):
        raise RowConversionError(f"has two columns named {repeated}, and a row can hold only one", is_duplicate=True)
    names = batch.schema.names
    columns = []
    for name, column in zip(names, batch.columns, strict=True):
        try:
            columns.append(arrow.python_values(column))
        except arrow.NoPythonValue as error:
            raise RowConversionError(f"column {name}: {error}", is_duplicate=False) from error
    return dicts_of(names, columns)


def dicts_of(names: Sequence[str], columns: Sequence[Iterable[object]]) -> list[dict[str, Any]]:
    """Return one dict per row, given a column of values for each name. There must be at least one column."""
    return _dict_builder(len(names))(zip(*columns, strict=True), *names)


@lru_cache(maxsize=64)
def _dict_builder(width: int) -> Callable[..., list[dict[str, Any]]]:
    """Compile a row builder with a dict literal, twice as fast as dict(zip()). Column names never reach `eval`."""
    names = "".join(f"k{number}, " for number in range(width))
    values = "".join(f"v{number}, " for number in range(width))
    items = ", ".join(f"k{number}: v{number}" for number in range(width))
    source = f"lambda rows, {names}: [{{{items}}} for {values} in rows]"
    return cast(Callable[..., Any], eval(source, {}))


def repeated_name(fields: list[pa.Field]) -> str:
    """Return the first duplicate field name at any depth, quoted, or ""."""
    names = set()
    for field in fields:
        if field.name in names:
            return repr(field.name)
        names.add(field.name)
        children = [field.type.field(number) for number in range(field.type.num_fields)]
        if nested_duplicate := repeated_name(children):
            return f"{nested_duplicate} in {field.name!r}"
    return ""


# --- version checks --------------------------------------------------------------------------------------------------


@contextmanager
def _open_planned(planned: InputFile) -> Iterator[BinaryIO]:
    """Open an input file. Raises InputChanged if it has changed, or OSError with the filename set."""
    check_unchanged_if_needed(planned)
    try:
        opened = open_input(planned)
    except FileNotFoundError as error:
        raise changed_error(planned.url, "is gone", is_missing=True) from error
    with opened as file:
        try:
            yield file
        except OSError as error:
            # Without an errno, setting `filename` would hide the error's message.
            if error.errno is not None:
                error.filename = error.filename or planned.url
            raise


def unsplittable_error(url: str) -> BadInput:
    """Return the error for a partial range of a file that turns out to be unsplittable."""
    reason = "can only be read from its start, but was split during planning"
    return BadInput(f"{shown_url(url)} {reason}: increase input.split_bytes", url=url, offset=0)
